package participant

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/base/txnindex"
	"felix/broker/internal/cluster/mover"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/dedup"
	"felix/broker/internal/shard/disktest"
	"felix/broker/internal/shard/lane"
	"felix/broker/internal/shard/route/routetest"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

var testKey = txn.Key{Tenant: "t", Namespace: "n", Name: "checkout"}

type fakeCoordinator struct {
	txn.Coordinator
	enlist func(txn.Enlistment) (txn.ID, error)
}

func (c fakeCoordinator) Enlist(_ context.Context, e txn.Enlistment) (txn.ID, error) {
	return c.enlist(e)
}

// A fixture is a broker with a durable shard that syncs only transactions.
type fixture struct {
	*shardtest.Broker
	durable shardtest.Durable
	s       *shard.Shard
}

func open(t testing.TB, d shardtest.Durable) *fixture {
	d.WAL.SegmentBytes = 1 << 20
	d.WAL.SyncInterval = time.Hour
	b := shardtest.Open(t, shardtest.Options{Host: shard.HostConfig{MaxProducersPerShard: 4}}, d)
	return &fixture{b, d, b.TenantStream("t", "s", model.KindStream, 1).Shards()[0]}
}

func (f *fixture) disk() *faultfs.Disk { return f.durable.WAL.FS.(*faultfs.Disk) }

func (f *fixture) want(got, want error) {
	f.T.Helper()
	if !errors.Is(got, want) {
		f.T.Fatalf("got %v, want %v", got, want)
	}
}

func idOf(producerID, number uint64) txn.ID {
	return txn.ID{Producer: txn.Producer{ID: producerID}, Number: number}
}

func (f *fixture) join(id txn.ID, duringEnlist func()) error {
	c := fakeCoordinator{enlist: func(txn.Enlistment) (txn.ID, error) {
		duringEnlist()
		return id, nil
	}}
	_, errs := Join(f.T.Context(), c, txn.Enlistment{Key: testKey, Producer: id.Producer}, []*shard.Shard{f.s})
	return errors.Join(errs...)
}

func (f *fixture) write(id txn.ID, payload string) model.Outcome {
	a := shardtest.Payloads(payload)
	a.Transaction = id
	return f.Publish(f.s, a).Outcome
}

// begin opens a transaction with one record.
func (f *fixture) begin(producerID, number uint64) txn.ID {
	f.T.Helper()
	id := idOf(producerID, number)
	f.want(f.join(id, func() {}), nil)
	shardtest.Check(f.T, "outcome", f.write(id, "x"), model.Appended)
	return id
}

func (f *fixture) end(id txn.ID, d txn.Decision) {
	f.T.Helper()
	f.want(End(f.T.Context(), f.s, txn.Marker{ID: id, Decision: d}), nil)
}

func (f *fixture) trim(below record.Offset) {
	done := make(chan error, 1)
	go func() { done <- f.s.TrimOffCore(f.T.Context(), below, shard.AnyTime) }()
	f.Eventually(f.s, "the trim has ended", func(*core.Loop) bool {
		f.Advance(5 * time.Millisecond) // the trim polls on the loop's clock
		return len(done) > 0
	})
	f.want(<-done, nil)
}

func (f *fixture) checkState(want string) {
	f.T.Helper()
	f.want(f.s.Transactions().Err(), nil)
	f.On(f.s, func(*core.Loop) {}) // completes the delivery
	var got string
	f.On(f.s, func(*core.Loop) {
		start, end := f.s.Bounds()
		got = fmt.Sprintf("[%d, %d) of %d, aborted %v", start, end, f.s.HighWatermark(),
			slices.Collect(f.s.Transactions().Aborted(0, f.s.HighWatermark())))
	})
	shardtest.Check(f.T, "state", got, want)
}

func TestCallFormats(t *testing.T) {
	routetest.CheckCall(t, &guardCall)
	routetest.CheckCall(t, &confirmCall)
	routetest.CheckCall(t, &endCall)
}

func TestLateWritesAndMarkers(t *testing.T) {
	f := open(t, shardtest.OnSimulatedDisk())
	shardtest.Check(t, "write without a join", f.write(idOf(1, 1), "x"), model.NotInTransaction)
	shardtest.Check(t, "view of a shard without transactions", f.s.Transactions(), nil)
	f.want(f.join(idOf(1, 1), func() { f.end(idOf(1, 1), txn.Abort) }), txn.ErrNotOpen)
	f.want(f.join(idOf(1, 2), func() {}), nil)
	f.end(idOf(1, 2), txn.Abort)
	f.end(f.begin(1, 3), txn.Abort)
	current := f.begin(1, 4)
	for number := range uint64(4) {
		shardtest.Check(t, "late write", f.write(idOf(1, number), "x"), model.NotInTransaction)
		f.end(idOf(1, number), txn.Abort)
	}
	f.checkState("[0, 2) of 3, aborted [{1 0 1}]")
	id, _ := Joined(f.s, testKey, current.Producer)
	shardtest.Check(t, "joined transaction", id, current)
	_, ok := Joined(f.s, txn.Key{Name: "other"}, current.Producer)
	shardtest.Check(t, "joined with another key", ok, false)
	f.end(current, txn.Commit)
	f.checkState("[0, 4) of 4, aborted [{1 0 1}]")
}

func TestStandingGuardDetectsAnEarlierAbort(t *testing.T) {
	f := open(t, shardtest.OnSimulatedDisk())
	key := testKey
	key.IsNative = true
	// join returns whether the coordinator was asked, which responds with verdict.
	join := func(id txn.ID, verdict error, afterBegin func(*NativeJoin)) (hasEnlisted bool) {
		j := NewNativeJoin([]*shard.Shard{f.s})
		defer j.Close()
		afterBegin(j)
		c := fakeCoordinator{enlist: func(txn.Enlistment) (txn.ID, error) {
			hasEnlisted = true
			return id, verdict
		}}
		f.want(j.Finish(t.Context(), c, txn.Transaction{Key: key, ID: id}), verdict)
		shardtest.Check(t, "write accepted", f.write(id, "x") == model.Appended, verdict == nil)
		return hasEnlisted
	}
	nothing := func(*NativeJoin) {}
	shardtest.Check(t, "enlisted without a guard", join(idOf(1, 1), nil, nothing), true)
	f.end(idOf(1, 1), txn.Commit)
	shardtest.Check(t, "enlisted under the guard", join(idOf(1, 2), nil, nothing), false)
	join(idOf(2, 1), txn.ErrNotOpen, func(*NativeJoin) {
		f.end(idOf(2, 1), txn.Abort)
		join(idOf(3, 1), nil, nothing) // sets the next guard
	})
	join(idOf(4, 1), nil, nothing)
	join(idOf(5, 2), nil, func(j *NativeJoin) { j.Start(t.Context(), txn.Transaction{Key: key, ID: idOf(5, 1)}) })
	join(idOf(6, 1), txn.ErrNotOpen, func(*NativeJoin) { // Another leader may have received the marker.
		f.On(f.s, func(*core.Loop) { f.s.TransactionState().RollBack(f.s.HighWatermark()) })
	})
}

func TestJoinReportsEachShardAndExpires(t *testing.T) {
	f := open(t, shardtest.OnSimulatedDisk())
	shards := slices.Concat(f.Stream(model.StreamConfig{Name: "memory"}).Shards(),
		f.TenantStream("t", "wide", model.KindStream, 2*maxParallelCalls).Shards())
	c := fakeCoordinator{enlist: func(e txn.Enlistment) (txn.ID, error) {
		shardtest.Check(t, "participants", len(e.Participants), len(shards)-1)
		return idOf(1, 1), nil
	}}
	id, errs := Join(t.Context(), c, txn.Enlistment{Key: testKey, Producer: idOf(1, 1).Producer}, shards)
	f.want(errs[0], txn.ErrInMemory)
	f.want(errors.Join(errs[1:]...), nil)
	hasExpired := func(*core.Loop) bool {
		_, ok := Joined(shards[1], testKey, id.Producer)
		return !ok
	}
	shardtest.Check(t, "expired at once", hasExpired(nil), false)
	f.Advance(txnindex.JoinLifetime)
	f.Eventually(shards[1], "the join has expired", hasExpired)
}

func TestRestartsAndTrims(t *testing.T) {
	for name, restart := range map[string]func(*testing.T, *fixture) *fixture{
		"crash": func(t *testing.T, f *fixture) *fixture { return open(t, f.durable.CrashImage()) },
		"shutdown": func(t *testing.T, f *fixture) *fixture {
			f.want(f.Close(), nil)
			return open(t, f.durable)
		},
		"malformed snapshot": func(t *testing.T, f *fixture) *fixture {
			f.On(f.s, func(*core.Loop) {
				w := f.s.TransactionState().Shard.Writer()
				_ = f.s.TransactionState().Snapshotter().Save(wal.None) // otherwise the shutdown saves it
				_ = w.WriteSlot(w.ID, model.SlotTransactions, f.s.HighWatermark(), []byte{1}, wal.None)
			})
			f.want(f.Close(), nil)
			f = open(t, f.durable)
			shardtest.Check(t, "warnings", len(f.Warnings), 1)
			return f
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := open(t, shardtest.OnSimulatedDisk())
			f.end(f.begin(1, 1), txn.Abort)
			long := f.begin(2, 1)
			f.end(f.begin(1, 2), txn.Abort)
			f = restart(t, f)
			f.checkState("[0, 2) of 5, aborted [{1 0 1} {1 3 4}]")
			f.trim(5)
			f.checkState("[2, 2) of 5, aborted [{1 3 4}]")
			shardtest.Check(t, "write without a new join", f.write(long, "x"), model.Appended)
			f = restart(t, f)
			list, err := New(nil, f.Hosts).ListOpen(t.Context())
			f.want(err, nil)
			want := txn.Open{Transaction: txn.Transaction{Key: testKey, ID: long}, Participant: Participant(f.s), FirstOffset: 2}
			shardtest.Check(t, "open transactions", fmt.Sprint(list), fmt.Sprint([]txn.Open{want}))
			f.end(long, txn.Abort)
			f = restart(t, f)
			f.checkState("[2, 7) of 7, aborted [{1 3 4} {2 2 6}]")
		})
	}
}

// A full disk may accept a trim but not the snapshot before it. The old snapshot then has an ended transaction as open.
func TestTrimWithoutSnapshot(t *testing.T) {
	f := open(t, shardtest.OnSimulatedDisk())
	first := f.begin(1, 1)
	f.want(f.Close(), nil)
	f = open(t, f.durable)
	f.end(first, txn.Commit)
	second := f.begin(2, 1)
	f.write(second, "x")
	f.end(second, txn.Abort)
	f.On(f.s, func(*core.Loop) { _ = f.s.TransactionState().Shard.Writer().SetStart(f.s.ID(), 3, wal.None) })
	f.begin(3, 1)
	open(t, f.durable.CrashImage()).checkState("[3, 5) of 6, aborted [{2 3 4}]")
}

func TestCorruptionInOpenTransaction(t *testing.T) {
	f := open(t, shardtest.OnSimulatedDisk())
	id := f.begin(1, 1)
	f.write(id, "possibly a marker")
	f.end(f.begin(2, 1), txn.Abort)
	image := f.durable.CrashImage()
	disktest.CorruptText(t, image.WAL.FS.(*faultfs.Disk), "possibly a marker")
	for range 2 { // a shutdown must not save the incomplete state
		f.want(f.Close(), nil)
		f = open(t, image)
		f.want(f.s.Transactions().Err(), txnindex.ErrUnreadable)
		f.want(f.join(idOf(3, 1), func() {}), txnindex.ErrUnreadable)
		f.want(End(t.Context(), f.s, txn.Marker{ID: id, Decision: txn.Commit}), txnindex.ErrUnreadable)
	}
	shardtest.Check(t, "the error has the remedy", strings.Contains(f.s.Transactions().Err().Error(), "offset 2 "), true)
	f.trim(2)
	f.end(id, txn.Commit)
	f.end(f.begin(3, 1), txn.Commit)
	open(t, f.durable.CrashImage()).checkState("[2, 6) of 6, aborted [{2 2 3}]")
}

func TestMarkerPassesFullDisk(t *testing.T) {
	f := open(t, shardtest.OnSimulatedDisk())
	id := f.begin(1, 1)
	free, _ := f.disk().FreeBytes("")
	f.disk().ConsumeSpace(free)
	for f.write(id, "x") != model.DiskFull {
		f.write(id, strings.Repeat("x", 16<<10))
	}
	f.end(id, txn.Abort)
	end := f.s.Transactions().HiddenEnd()
	f.trim(end)
	f.checkState(fmt.Sprintf("[%d, %[1]d) of %[1]d, aborted []", end))
}

func TestTransactionsSyncAndBypassTheRing(t *testing.T) {
	f := open(t, shardtest.OnSimulatedDisk())
	f.On(f.s, func(l *core.Loop) { f.s.OnPull(l, 0) })
	id := f.begin(1, 1)
	syncs := f.s.Lane().Log().StatsOffCore().Syncs
	f.write(id, "x")
	shardtest.Check(t, "the write is synced", f.s.Lane().Log().StatsOffCore().Syncs > syncs, true)
	for _, isOpen := range []bool{true, false} {
		f.write(txn.ID{}, "plain")
		f.On(f.s, func(*core.Loop) { shardtest.Check(t, "the ring is empty", f.s.Ring().MemoryBytes() == 0, isOpen) })
		f.end(id, txn.Commit)
	}
}

func TestOpenProducerIsNotEvicted(t *testing.T) {
	f := open(t, shardtest.OnSimulatedDisk())
	produce := func(producerID uint64, id txn.ID) model.Outcome {
		return f.Publish(f.s, &shard.Append{
			Records: record.AppendWithAttributes(nil, "", false, nil, nil), RecordCount: 1, HasAttributes: true,
			FromKafka: true, Idempotent: true, ProducerID: producerID, RecordSequence: dedup.NewRecordSequence(0, 0, 1),
			Transaction: id,
		}).Outcome
	}
	id := f.begin(1, 1)
	shardtest.Check(t, "original", produce(1|txnindex.SequenceIDBit, id), model.Appended)
	for other := range uint64(10) {
		produce(100+other, txn.ID{})
	}
	for range 2 {
		shardtest.Check(t, "retry", produce(1|txnindex.SequenceIDBit, id), model.Duplicate)
		shardtest.Check(t, "plain batch", produce(1, txn.ID{}), model.NotInTransaction)
		f = open(t, f.durable.CrashImage())
	}
	producers, err := DescribeProducers(t.Context(), f.s)
	f.want(err, nil)
	shardtest.Check(t, "producers", len(producers), 4)
	shardtest.Check(t, "open transaction", producers[0].Open.ID, id)
	shardtest.Check(t, "last sequence", producers[0].LastSequence, 0)
}

func TestDeletionEndsTransactions(t *testing.T) {
	f := open(t, shardtest.OnSimulatedDisk())
	id := f.begin(1, 1)
	f.Delete(f.s.Stream().Config.Name)
	f.end(id, txn.Commit)
	f.want(f.s.Transactions().Err(), model.ErrNotLeader)
	list, _ := New(nil, f.Hosts).ListOpen(t.Context())
	shardtest.Check(t, "open transactions", len(list), 0)
}

// A recovery may cut the copy of a move off after any batch, and so leave records that its slots do not describe.
func TestIncompleteCopyReplaysItsRecords(t *testing.T) {
	d := shardtest.OnSimulatedDisk()
	d.Lanes = 2
	f := open(t, d)
	f.end(f.begin(1, 1), txn.Abort)
	f.want(f.Close(), nil) // the slots now state that no replay is needed
	f = open(t, d)
	lanes := slices.DeleteFunc(f.Hosts[0].LaneIDs(), func(id uint64) bool { return id == f.s.LaneID() })
	target := shard.FindLane(f.Hosts, lanes[0])
	_, err := mover.NewCopy(f.s, target, 1).CatchUp(t.Context(), func(int) error { return nil })
	f.want(err, nil)
	id := model.StorageID(f.s.Stream().ID, 0, 1)
	f.want(target.WriteOffCore(t.Context(), func(_ *core.Loop, w *lane.Write) error {
		next := wal.Batch{Kind: wal.KindRecords, Shard: id, Base: 2, Count: 1, Records: record.Append(nil, []byte("x"))}
		txn.BatchInfo{ID: idOf(1, 2)}.Mark(&next)
		return w.Append(&next)
	}, nil), nil)

	f.s.TransactionState().Load(wal.ShardState{Shard: id, End: 3, Slots: []uint8{model.SlotTransactions}},
		changelog.Restorer{
			Log: target.Log(), Warn: func(line string) { t.Error(line) },
			Apply: func(apply func()) { f.On(f.s, func(*core.Loop) { apply() }) },
		})
	shardtest.Check(t, "hidden offsets", f.s.Transactions().CountHidden(0, 3), 2)
	shardtest.Check(t, "last stable offset", f.s.Transactions().StableEnd(3), 2)
}
