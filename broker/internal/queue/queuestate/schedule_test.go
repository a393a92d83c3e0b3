package queuestate

import (
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"runtime"
	"slices"
	"testing"

	"felix/wal/record"
)

// A storedChange is a change together with its checkpoint partition.
type storedChange struct {
	partition int
	change    []byte
}

// An orderedRun drives one key-ordered group with random operations, as a shard would.
type orderedRun struct {
	t       *testing.T
	rng     *rand.Rand
	state   *State
	plan    Plan
	now     int64
	base    record.Offset   // the offset of records[0]
	records []ScannedRecord // the shard's log
	log     []storedChange

	finished          map[record.Offset]bool // acknowledged, discarded, lost or skipped
	committed         int                    // length of the committed changelog
	committedFinished map[record.Offset]bool
	partitions        [Partitions][]byte
	savedUpTo         [Partitions]int
}

func (r *orderedRun) group() *Group { return r.state.Group("g") }

func (r *orderedRun) write(partition int, change []byte) {
	if err := CheckChange(change); err != nil {
		r.t.Fatal(err)
	}
	r.log = append(r.log, storedChange{partition, slices.Clone(change)})
	r.state.Apply(record.Offset(len(r.log)-1), change)
}

func (r *orderedRun) apply(change []byte) { r.write(PartitionOf("g"), change) }

func (r *orderedRun) admit(limit int) {
	g := r.group()
	g.Admit(&r.plan, Admission{
		NowMicros: r.now, Scanned: r.records[g.NextOffset-r.base:], ScannedTo: r.base + record.Offset(len(r.records)),
		MaxAdmitted: limit, MaxDeferred: limit, MaxKeyBlocked: limit,
	}, r.write)
}

// pickEntry returns a random entry of l that has the given state.
func (r *orderedRun) pickEntry(l *entryList, state entryState) (entry, bool) {
	all := slices.DeleteFunc(slices.Clone(l.entries), func(e entry) bool { return e.state != state })
	if len(all) == 0 {
		return entry{}, false
	}
	return all[r.rng.IntN(len(all))], true
}

func (r *orderedRun) step() {
	g, rng := r.group(), r.rng
	r.now += rng.Int64N(10)
	g.ExpireLeases(r.now)
	leased, hasLease := r.pickEntry(&g.inFlight, stateLeased)
	letter, hasLetter := r.pickEntry(&g.deadLetters, stateDeadLetter)
	switch choice := rng.IntN(24); {
	case choice < 3:
		for range rng.IntN(6) {
			scanned := ScannedRecord{Offset: r.base + record.Offset(len(r.records)), KeyHash: rng.Uint64N(5)}
			if rng.IntN(5) == 0 {
				scanned.DueMicros = r.now + rng.Int64N(200)
			}
			r.records = append(r.records, scanned)
		}
	case choice < 7:
		r.admit(1 + rng.IntN(8))
	case choice < 11:
		if runs := g.SelectRecords(nil, Poll{MaxRecords: 4, EndOffset: g.NextOffset, MaxInFlight: 12}); len(runs) > 0 {
			r.apply(g.AppendLease(nil, runs, Claim{DeadlineMicros: r.now + 100, LeaseMillis: 1}))
		}
	case choice < 15 && hasLease:
		r.apply(g.AppendSettle(nil, leased.offset, leased.offset+1))
		r.finished[leased.offset] = true
	case choice == 15 && hasLease:
		run := RecordRange{From: leased.offset, To: leased.offset + 1, ChangelogCopyOffset: leased.changelogCopyOffset}
		r.apply(g.AppendRelease(nil, run, r.now+50))
	case choice == 16 && hasLease:
		r.apply(g.AppendDeadLetter(nil, &DeadRecord{Offset: leased.offset}))
	case choice == 17 && hasLetter:
		r.apply(g.AppendRedrive(nil, letter.offset))
	case choice == 18 && hasLetter:
		r.apply(g.AppendDiscardDeadLetter(nil, letter.offset))
		r.finished[letter.offset] = true
	case choice == 19:
		g.DeferRetries(&r.plan, 3, r.write)
	case choice == 20 && rng.IntN(8) == 0:
		r.loseRecords(min(g.Position()+record.Offset(rng.IntN(8)), r.base+record.Offset(len(r.records))))
	case choice == 21:
		r.state.Shrink()
	case choice > 21:
		r.commitOrFail()
	}
}

// loseRecords removes the records below end, as retention does.
func (r *orderedRun) loseRecords(end record.Offset) {
	g := r.group()
	keepsLeases := r.rng.IntN(2) == 0
	wantLost := g.LostRecords
	for o := r.base; o < end; o++ {
		e := g.inFlight.get(o)
		isKept := e.changelogCopyOffset != 0 || keepsLeases && e.state == stateLeased
		if !isKept && !r.finished[o] && g.deadLetters.get(o).state == stateRemoved {
			r.finished[o] = true
			wantLost++
		}
	}
	g.WriteTrim(g.PlanTrim(end, keepsLeases), r.write)
	if g.LostRecords != wantLost {
		r.t.Fatalf("%d records are lost, want %d", g.LostRecords, wantLost)
	}
}

// commitOrFail commits, saves checkpoint partitions, rolls back or restarts.
func (r *orderedRun) commitOrFail() {
	switch r.rng.IntN(5) {
	case 0, 1:
		r.committed, r.committedFinished = len(r.log), maps.Clone(r.finished)
		r.state.Commit(record.Offset(r.committed))
		return
	case 2:
		own := PartitionOf("g")
		for _, p := range []int{own, blockPartition(own, r.base+blockOffsets), blockPartition(own, r.base)} {
			if r.rng.IntN(2) == 0 {
				r.partitions[p], r.savedUpTo[p] = r.state.AppendPartition(nil, p), r.committed
			}
		}
		return
	case 3:
		r.state.Rollback(record.Offset(r.committed))
	case 4:
		r.state = New(math.MaxUint16)
		for p, saved := range r.partitions {
			if err := r.state.RestorePartition(p, saved); err != nil {
				r.t.Fatal(err)
			}
		}
		for at, c := range r.log[:r.committed] {
			if at >= r.savedUpTo[c.partition] {
				r.state.Apply(record.Offset(at), c.change)
			}
		}
		r.state.Commit(math.MaxUint64)
	}
	r.log, r.finished = r.log[:r.committed], maps.Clone(r.committedFinished)
}

// check verifies that every record is in exactly one place, and that no record in flight is early or out of order.
// If isExhaustive is set, it also verifies that no other record could be in flight.
func (r *orderedRun) check(isExhaustive bool) {
	g := r.group()
	keysInFlight := map[uint64]bool{}
	for _, e := range g.inFlight.entries {
		if key := r.records[e.offset-r.base].KeyHash; e.state != stateRemoved && key != 0 {
			if keysInFlight[key] || e.keyHash != key {
				r.t.Fatalf("key %d has two records in flight, or %+v has lost its key", key, e)
			}
			keysInFlight[key] = true
		}
	}
	blocked := map[uint64]bool{} // keys with an earlier record that must finish first
	for o := r.base; o < g.NextOffset; o++ {
		scanned, e, letter := r.records[o-r.base], g.inFlight.get(o), g.deadLetters.get(o)
		deferred, isDeferred := g.deferred().get(o)
		isInFlight, isLetter := e.state != stateRemoved, letter.state != stateRemoved
		places := []bool{isInFlight, isLetter, isDeferred, r.finished[o]}
		if len(slices.DeleteFunc(slices.Clone(places), func(b bool) bool { return !b })) != 1 {
			r.t.Fatalf("record %d is in flight, dead, deferred, finished: %v", o, places)
		}
		if (isInFlight || isLetter) && scanned.DueMicros > r.now {
			r.t.Fatalf("record %d is early", o)
		}
		if (isInFlight || r.finished[o]) && blocked[scanned.KeyHash] && (isInFlight || g.Config.BlockOnDeadLetter) &&
			e.changelogCopyOffset == 0 && g.LostRecords == 0 {
			r.t.Fatalf("record %d has overtaken an earlier record of key %d", o, scanned.KeyHash)
		}
		isFree := !blocked[scanned.KeyHash] && !keysInFlight[scanned.KeyHash]
		if isExhaustive && isFree && (isDeferred && deferred.dueMicros <= r.now || letter.state == stateRedriveWaiting) {
			r.t.Fatalf("record %d of key %d was not admitted", o, scanned.KeyHash)
		}
		if scanned.KeyHash != 0 && (isDeferred || isLetter && g.Config.BlockOnDeadLetter) {
			blocked[scanned.KeyHash] = true
		}
	}
}

// Under random operations, rollbacks and restarts, a key-ordered group loses no record, admits no record early or out
// of order, and leaves no record waiting without a reason.
func TestAdmissionKeepsOrder(t *testing.T) {
	for seed := range iterations(30, 100, 3000) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			r := &orderedRun{t: t, rng: rand.New(rand.NewPCG(seed, 4)), state: New(math.MaxUint16), now: 1}
			r.base = 5*blockOffsets - 20 // the records span two blocks
			r.finished, r.committedFinished = map[record.Offset]bool{}, map[record.Offset]bool{}
			r.apply(r.state.NewGroup("g", 0).AppendSeek(nil, r.base))
			r.apply(r.group().AppendConfig(nil, &Config{Ordering: OrderingKey, BlockOnDeadLetter: seed%2 == 0}))
			r.committed = len(r.log)
			r.state.Commit(record.Offset(r.committed))
			for i := range 400 {
				r.step()
				if i%25 == 0 {
					r.admit(math.MaxInt)
				}
				r.check(i%25 == 0)
			}
		})
	}
}

// A delayed record takes at most 64 bytes, which are charged, and a checkpoint spreads the records over partitions.
func TestMemoryOfDelayedRecords(t *testing.T) {
	count := int(iterations(100_000, 300_000, 5_000_000))
	heap := func() int64 {
		var m runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&m)
		return int64(m.HeapAlloc)
	}
	state, plan, scanned := New(5), new(Plan), make([]ScannedRecord, 4000)
	at := record.Offset(0)
	write := func(_ int, change []byte) {
		state.Apply(at, change)
		at++
		state.Commit(at)
	}
	write(0, state.NewGroup("g", 0).AppendSeek(nil, 0))
	g, before := state.Group("g"), heap()
	for int(g.NextOffset) < count {
		for i := range scanned {
			scanned[i].Offset = g.NextOffset + record.Offset(i)
			scanned[i].DueMicros = 1e15 + rand.Int64N(1e13)
		}
		to := g.NextOffset + record.Offset(len(scanned))
		g.Admit(plan, Admission{NowMicros: 1, Scanned: scanned, ScannedTo: to, MaxAdmitted: 1,
			MaxDeferred: count}, write)
	}
	state.Shrink()
	used, charged := heap()-before, state.MemoryBytes()
	t.Logf("%d bytes per record, %d charged", used/int64(count), charged/int64(count))
	if g.Counts().Delayed != count || used > 64*int64(count) || charged < used*9/10 || charged > used*11/10 {
		t.Errorf("%+v take %d bytes, and %d are charged", g.Counts(), used, charged)
	}
	const maxBlockBytes = 10 * blockOffsets
	blocksPerPartition := count/blockOffsets/Partitions + 1
	for p := range Partitions {
		if n := len(state.AppendPartition(nil, p)); n > blocksPerPartition*maxBlockBytes {
			t.Errorf("partition %d has %d bytes", p, n)
		}
	}
}
