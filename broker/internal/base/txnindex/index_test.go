package txnindex

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"slices"
	"testing"

	"felix/broker/internal/base/txn"
	"felix/core/golden"
	"felix/wal"
	"felix/wal/record"
)

func check[T comparable](t testing.TB, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("%s: got %v, want %v", what, got, want)
	}
}

func checkErr(t testing.TB, what string, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Fatalf("%s: got %v, want %v", what, got, want)
	}
}

func transaction(producerID, number uint64) txn.Transaction {
	return txn.Transaction{
		Key: txn.Key{Tenant: "t", Namespace: "n", Name: "app"},
		ID:  txn.ID{Producer: txn.Producer{ID: producerID, Epoch: 2}, Number: number},
	}
}

// A leader is an index together with its log.
type leader struct {
	*Index
	log      []wal.Batch
	appended record.Offset
}

func newLeader() *leader { return &leader{Index: New("s")} }

func (x *leader) join(t txn.Transaction) error {
	token, err := x.Guard(t.ID.Producer.ID, 1, 0)
	if err != nil {
		return err
	}
	return x.Confirm(t, token, 0)
}

// write appends a batch, which is plain if id is zero.
func (x *leader) write(id txn.ID, count uint32, d txn.Decision) (e *Ending) {
	b := wal.Batch{Kind: wal.KindRecords, Base: x.appended, Count: count}
	if id != (txn.ID{}) {
		x.Mark(&b, id, d)
		e = x.Add(&b, id, d)
	}
	x.log = append(x.log, b)
	x.appended = b.End()
	return e
}

// checkView compares v with the result of scanning a committed log. It reports whether all counts were exact.
func checkView(t *testing.T, v *View, log []wal.Batch) (isExact bool) {
	ids := make([]txn.ID, len(log))
	decisions, firsts := map[txn.ID]txn.Decision{{}: txn.Commit}, map[txn.ID]record.Offset{}
	var aborted []Aborted
	for i, b := range log {
		info, _ := txn.InfoOf(&b)
		ids[i] = info.ID
		if _, seen := firsts[info.ID]; !seen {
			firsts[info.ID] = b.Base
		}
		if b.IsMarker {
			decisions[info.ID] = info.Decision
		}
		if info.Decision == txn.Abort {
			aborted = append(aborted, Aborted{info.ID.Producer.ID, firsts[info.ID], b.Base})
		}
	}
	end := log[len(log)-1].End()
	stable := end
	for id, first := range firsts {
		if decisions[id] == txn.Undecided {
			stable = min(stable, first)
		}
	}
	check(t, "last stable offset", v.StableEnd(end), stable)
	isExact = true
	var hidden uint64
	for i, b := range slices.Backward(log) {
		want := Visible
		if b.IsMarker || decisions[ids[i]] == txn.Abort {
			want = Hidden
			hidden += uint64(b.Count)
		} else if v.SkipHidden(b.Base) != b.Base {
			t.Fatalf("SkipHidden passes offset %d", b.Base)
		}
		if b.Base >= stable {
			want = Unstable
		}
		if got, err := v.Classify(&b); got != want || err != nil {
			t.Fatalf("offset %d: got %v, %v, want %v", b.Base, got, err, want)
		}
		got := v.CountHidden(b.Base, end)
		if got < hidden || got-hidden > uint64(end-b.Base)/10 {
			t.Fatalf("[%d, %d) has %d hidden offsets, but the count is %d", b.Base, end, hidden, got)
		}
		isExact = isExact && got == hidden
		if to := min(b.Base+20, stable); i%97 == 0 && b.Base < to {
			want := slices.DeleteFunc(slices.Clone(aborted), func(a Aborted) bool { return a.Marker < b.Base || a.First >= to })
			check(t, "the aborted transactions match", slices.Equal(slices.Collect(v.Aborted(b.Base, to)), want), true)
		}
	}
	check(t, "total of hidden offsets", v.CountHidden(0, end), hidden)
	return isExact
}

// Leaders, followers and snapshots agree with a scan of the log, and later changes do not affect a view.
func TestRandomHistories(t *testing.T) {
	for seed, steps := range []int{100, 300, 1000, 1500, 20_000} {
		rng := rand.New(rand.NewPCG(uint64(seed), 0))
		x, follower := newLeader(), New("s")
		committed := 0 // batches
		views := map[*View]int{}
		for step := 1; step <= steps; step++ {
			producerID := 1 + rng.Uint64N(4)
			switch m, n := x.members[producerID], rng.IntN(100); {
			case n < 10 || step == 1:
				x.write(txn.ID{}, 2, txn.Undecided)
			case n < 12 && committed > 0:
				x.log = x.log[:committed]
				x.appended = x.log[committed-1].End()
				x.RollBack(x.appended)
			case n < 35:
				for end := len(x.log) - rng.IntN(3); committed < end; committed++ {
					x.Commit(x.log[committed].End())
					follower.Apply(&x.log[committed])
					follower.Apply(&x.log[committed])
				}
			case m == nil:
				checkErr(t, "join", x.join(transaction(producerID, uint64(step))), nil)
			case !x.Accepts(m.ID):
			case n < 60 && x.IsOpen(producerID):
				x.write(m.ID, 1, txn.Commit+txn.Decision(n%2))
			default:
				x.write(m.ID, 1+rng.Uint32N(5), txn.Undecided)
			}
			if step%(steps/4) == 0 && committed > 0 {
				views[x.View()], views[follower.View()] = committed, committed
				restored := New("s")
				checkErr(t, "restore", restored.Restore(x.AppendSnapshot(nil)), nil)
				checkView(t, restored.View(), x.log)
			}
		}
		isExact := true
		for v, batches := range views {
			isExact = checkView(t, v, x.log[:batches]) && isExact
		}
		check(t, "the counts are exact", isExact, steps < 20_000)
		check(t, "the runs are limited", len(x.hidden) < maxRuns, true)
	}
}

func TestLongInterleavedAbort(t *testing.T) {
	x, aborted, committed := newLeader(), transaction(1, 1), transaction(2, 1)
	checkErr(t, "join", errors.Join(x.join(aborted), x.join(committed)), nil)
	for range 5 * maxRuns {
		x.write(committed.ID, 3, txn.Undecided)
		x.write(aborted.ID, 2, txn.Undecided)
		x.Commit(x.appended)
	}
	check(t, "the memory is limited", x.MemoryBytes() < 80<<10, true)
	x.write(committed.ID, 1, txn.Commit)
	x.write(aborted.ID, 1, txn.Abort)
	x.Commit(x.appended)
	checkView(t, x.View(), x.log)
	check(t, "end of the hidden tail", x.View().SkipHidden(x.appended-4), x.appended)
	check(t, "lag before the hidden tail", x.View().CountVisible(x.appended-5, x.appended), 1)
	check(t, "memory of members", x.memberBytes, 0)
}

func TestJoinRaces(t *testing.T) {
	first, second := transaction(1, 1), transaction(1, 2)
	for name, c := range map[string]struct {
		during func(*leader)
		want   error
	}{
		"own marker":      {func(x *leader) { x.Leave(second.ID) }, txn.ErrNotOpen},
		"previous marker": {func(x *leader) { x.Leave(first.ID) }, nil},
		"parallel join":   {func(x *leader) { _ = x.join(second) }, nil},
		"leader change":   {func(x *leader) { x.RollBack(0) }, ErrGuardLost},
		"short wait":      {func(x *leader) { x.Expire(JoinLifetime-1, nil) }, nil},
		"forgotten marker": {func(x *leader) {
			x.Leave(second.ID)
			x.Expire(JoinLifetime, nil)
			_, _ = x.Guard(1, 8, JoinLifetime)
		}, ErrGuardLost},
	} {
		x := newLeader()
		token, _ := x.Guard(1, 7, 0)
		c.during(x)
		checkErr(t, name, x.Confirm(second, token, 0), c.want)
		check(t, name, x.Accepts(second.ID), c.want == nil)
		x.Expire(2*JoinLifetime, nil)
		check(t, name+": memory after the expiry", x.MemoryBytes(), New("s").MemoryBytes())
	}
}

func TestUncommittedMarker(t *testing.T) {
	x, first := newLeader(), transaction(1, 1)
	checkErr(t, "join", x.join(first), nil)
	x.write(first.ID, 2, txn.Undecided)
	ending := x.write(first.ID, 1, txn.Abort)
	x.Commit(2)
	check(t, "last stable offset", x.View().StableEnd(2), 0)
	check(t, "accepts batches", x.Accepts(first.ID), false)
	check(t, "result of a repeated marker", x.Leave(first.ID), ending)
	checkErr(t, "repeated join", x.join(first), txn.ErrNotOpen)
	checkErr(t, "next join", x.join(transaction(1, 2)), txn.ErrStillEnding)
	x.RollBack(2)
	<-ending.Done
	check(t, "committed", ending.IsCommitted, false)
	x.Expire(JoinLifetime, nil)
	check(t, "open", x.IsOpen(1), true)
}

func TestLimits(t *testing.T) {
	x := newLeader()
	for id := uint64(1); id <= MaxOpen; id++ {
		checkErr(t, "join", x.join(transaction(id, 1)), nil)
	}
	checkErr(t, "join at the limit", x.join(transaction(MaxOpen+1, 1)), txn.ErrQuotaReached)
	for id := range uint64(MaxOpen + 1) {
		_, err := x.Guard(id, 1, 0)
		check(t, "the guard is rejected", errors.Is(err, txn.ErrQuotaReached), id == MaxOpen)
	}
	x.Expire(JoinLifetime, nil)
	for number := uint64(1); number <= MaxAborted+1 && x.join(transaction(1, number)) == nil; number++ {
		x.log = x.log[:0]
		x.write(transaction(1, number).ID, 1, txn.Undecided)
		x.write(transaction(1, number).ID, 1, txn.Abort)
		x.Commit(x.appended)
	}
	check(t, "aborted transactions", len(x.aborted), MaxAborted)
	x.Prune(x.appended - 1)
	check(t, "aborted transactions after a trim", len(x.aborted), 1)
	check(t, "the memory is freed", x.MemoryBytes() < 64<<10, true)
	check(t, "trimmed records", x.View().CountVisible(0, x.appended), 0)
	checkErr(t, "join after a trim", x.join(transaction(2, 1)), nil)
	_, err := x.View().Classify(&x.log[0])
	check(t, "a pruned batch counts as trimmed", errors.As(err, new(*wal.TrimmedError)), true)
}

func sampleSnapshot(t testing.TB) []byte {
	x := newLeader()
	for i, d := range []txn.Decision{txn.Undecided, txn.Commit, txn.Abort, txn.Abort} {
		tx := transaction(uint64(10+i), 3)
		checkErr(t, "join", x.join(tx), nil)
		x.write(tx.ID, 4, txn.Undecided)
		x.Commit(x.appended)
		x.write(tx.ID, 1, d)
	}
	return x.AppendSnapshot(nil)
}

func TestSnapshotFormat(t *testing.T) {
	snapshot := golden.Hex(t, "testdata/snapshot.hex", sampleSnapshot(t))
	x := New("s")
	for n := range snapshot {
		checkErr(t, "truncated snapshot", x.Restore(snapshot[:n]), errMalformed)
	}
	checkErr(t, "later version", x.Restore([]byte{snapshotVersion + 1}), record.ErrUnknownFormat)
	checkErr(t, "restore", x.Restore(snapshot), nil)
	check(t, "open transaction", x.ListOpen(1, 1)[0].Transaction, transaction(10, 3))
	check(t, "hidden offsets", x.View().CountHidden(0, 20), 11)
}

func FuzzRestore(f *testing.F) {
	f.Add(sampleSnapshot(f))
	f.Fuzz(func(t *testing.T, snapshot []byte) {
		x := New("s")
		if x.Restore(snapshot) != nil && !bytes.Equal(x.AppendSnapshot(nil), New("s").AppendSnapshot(nil)) {
			t.Error("the index is not empty after an error")
		}
	})
}
