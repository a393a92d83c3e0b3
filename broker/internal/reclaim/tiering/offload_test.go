package tiering_test

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/cluster/mover/movetest"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/reclaim/compaction/compactiontest"
	"felix/broker/internal/reclaim/tiering"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/disktest"
	"felix/broker/internal/shard/inspect"
	"felix/broker/internal/shard/lane"
	"felix/broker/internal/shard/logread"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// keepLastBatch and keepAll are local limits.
var keepLastBatch, keepAll = model.Tiering{LocalMaxBytes: 1}, model.Tiering{}

func TestRandomOperationsKeepAllRecords(t *testing.T) {
	for seed := range shardtest.Iterations(2, 10, 100) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			rng := rand.New(rand.NewPCG(seed, 1))
			f := newFixture(t, model.Tiering{LocalMaxBytes: 1 + rng.Int64N(2*objectBytes)})
			sizes := func() []int { return []int{rng.IntN(10), 1 << rng.IntN(16), rng.IntN(2000)}[:1+rng.IntN(3)] }
			for range 80 {
				switch rng.IntN(14) {
				case 0:
					f.crash()
					f.verify()
				case 1:
					start, end := f.bounds().Start, f.shard.Log().StableEnd()
					f.trim(start + record.Offset(rng.IntN(int(end-start)+1)))
				case 2, 3:
					end := f.begin([]txn.Decision{txn.Commit, txn.Abort}[rng.IntN(2)], sizes()...)
					f.put(sizes()...)
					end()
				case 4, 5:
					f.flush()
					f.verify()
				case 6:
					f.pressure.Store(max(rng.Int32N(200)-99, 0))
					f.Advance(time.Second)
				case 7, 8:
					f.putCompressed(sizes()...)
				default:
					f.put(sizes()...)
				}
			}
			f.flush()
			f.verify()
		})
	}
}

func TestPowerFailureAtEveryStepKeepsAllRecords(t *testing.T) {
	f := newFixture(t, keepLastBatch)
	f.put(5, objectBytes)
	f.begin(txn.Abort, objectBytes)()
	f.put(100)
	var mu sync.Mutex
	var images []*faultfs.Disk
	disk, rng := f.files(), rand.New(rand.NewPCG(1, 1))
	disk.OnOp(func(op faultfs.Op) {
		if op.Kind == faultfs.OpSync {
			mu.Lock()
			defer mu.Unlock()
			images = append(images, disk.Crash(faultfs.DropUnsynced, rng))
		}
	})
	f.flush()
	f.stop()
	f.Close()
	shardtest.Check(t, "each commit has an image", len(images) >= 3, true)
	for _, image := range images {
		f.restartFrom(image)
		f.verify()
		f.flush()
		f.wantOffsets("0 4 5")
		f.verify()
	}
}

func TestUploadsAreDueBySizeAndByAge(t *testing.T) {
	f := newFixture(t, keepAll)
	for i, want := range []string{"0 0 1", "0 0 3"} { // without and with a directory
		f.put(100)
		f.await("the record is pending", func() bool { return f.offloader.Status().PendingBytes > 0 })
		shardtest.Check(t, "uploads", f.store.Count(storetest.Put), 2*i)
		f.Advance(2 * f.settings.TierUploadAfter)
		f.awaitOffsets(want)
		f.put(100) // the age counts from the last uploaded record
		f.flush()
	}
	f.change(func(s *model.Settings) { s.Tiering.LocalMaxAge = 100 * time.Hour })
	f.awaitOffsets("0 3 4")
	f.put(100)
	f.Advance(101 * time.Hour)
	f.awaitOffsets("0 5 5")
	f.put(100)
	f.flush()
	f.put(4 * objectBytes)
	f.awaitOffsets("0 5 7")
	f.verify()
}

func TestFailedUploadsDropNothing(t *testing.T) {
	for _, effect := range []storetest.Effect{storetest.Fail, storetest.LateSuccess} {
		t.Run(fmt.Sprint(effect), func(t *testing.T) {
			f := newFixture(t, keepLastBatch)
			f.pressure.Store(100)
			f.store.Inject(storetest.Fault{Ops: storetest.Put, Effect: effect})
			f.put(1, objectBytes)
			f.wantFlushError("upload offsets 0 to")
			f.wantOffsets("0 0 0")
			status := f.offloader.Status()
			shardtest.Check(t, "the failure is reported", status.FailingShards == 1 && status.Err != nil, true)
			f.store.Clear()
			f.awaitOffsets("0 2 2")
			f.await("the failure has ended", func() bool { return f.offloader.Status().Err == nil })
			f.verify()
		})
	}
}

func TestHangingUploadDelaysNeitherDropsNorRetention(t *testing.T) {
	f := newFixture(t, keepAll)
	for range 4 {
		f.put(objectBytes)
	}
	f.flush()
	f.store.Inject(storetest.Fault{Ops: storetest.Put, Effect: storetest.Hang})
	f.crash()
	f.put(2 * objectBytes)
	f.pressure.Store(100)
	f.await("an upload hangs", func() bool { return f.store.Hanging() > 0 })
	f.awaitOffsets("0 4 4")
	f.store.Inject(storetest.Fault{Effect: storetest.Hang})
	f.trim(1)
	f.change(func(s *model.Settings) { s.Retention.MaxSizeBytes = 3*objectBytes + objectBytes/2 })
	f.awaitOffsets("2 4 4")
	f.change(func(s *model.Settings) { s.Retention.MaxAge = time.Second })
	f.awaitOffsets("5 5 5")
}

func TestRetentionByAgeReachesObjectsInPages(t *testing.T) {
	f := newFixture(t, keepLastBatch, func(f *fixture) { f.settings.TierObjectBytes = 1 })
	f.owner.isSuperseded.Store(true)
	for range 40 {
		f.Advance(100 * time.Hour)
		f.On(f.shard, func(*core.Loop) {}) // The pass in progress would give the record the previous time.
		f.put(10)
	}
	f.owner.isSuperseded.Store(false)
	f.awaitOffsets("0 39 40")
	f.change(func(s *model.Settings) { s.Retention.MaxAge = 2050 * time.Hour })
	f.awaitOffsets("19 39 40")
	f.await("the directory is pruned", func() bool { return f.shard.Log().PeekTierDirectory().Start() == 19 })
	f.forgetBelow(19)
	f.verify()
}

func TestTrimOvertakesAnUpload(t *testing.T) {
	for start, want := range map[record.Offset]string{1: "1 2 5", 2: "2 2 5", 3: "3 3 5", 5: "5 5 5"} {
		t.Run(want, func(t *testing.T) {
			f := newFixture(t, keepLastBatch)
			f.put(1, 2)
			f.flush()
			f.putCompressed(3, 4, 5)
			f.must(f.flushWithin(func() { f.trim(start) }))
			f.wantOffsets(want)
			f.crash()
			f.put(6)
			f.flush()
			f.verify()
		})
	}
}

func TestUploadIsNotCommitted(t *testing.T) {
	t.Run("after the deletion of the stream", func(t *testing.T) {
		f := newFixture(t, keepAll)
		f.put(1)
		err := f.flushWithin(func() { f.Delete("events") })
		shardtest.Check(t, "the flush has failed", errors.Is(err, fanout.ErrDeleted), true)
		movetest.AwaitLogRemoval(f.Broker, f.shard)
	})
	t.Run("in another timeline", func(t *testing.T) {
		f := newFixture(t, keepAll)
		f.put(1)
		shardtest.Check(t, "the flush has failed", f.flushWithin(func() { f.owner.takeOvers.Add(1) }) != nil, true)
		f.wantOffsets("0 0 0")
	})
	t.Run("after its deadline", func(t *testing.T) {
		f := newFixture(t, keepAll, func(f *fixture) { f.settings.Grace = 2 * time.Millisecond })
		f.store.Intercept(func(ctx context.Context, _ storetest.Op, _ string) error {
			<-ctx.Done()
			return nil
		})
		f.put(1)
		f.wantFlushError("deadline")
		f.put(1)
		f.wantOffsets("0 0 0")
	})
}

func TestAbortedRangesLeaveTheIndexWithTheLiveLog(t *testing.T) {
	f := newFixture(t, keepLastBatch)
	f.put(1)
	end := f.begin(txn.Abort, 2, objectBytes)
	f.put(3)
	f.flush()
	f.wantOffsets("0 1 1")
	end()
	f.put(4)
	f.flush()
	f.wantOffsets("0 5 6")
	f.await("the index is pruned", func() bool {
		return slices.Collect(f.shard.Transactions().Aborted(0, math.MaxInt64)) == nil
	})
	f.verify()
	f.crash()
	f.verify()
}

func TestDuplicatesAreDetectedAfterADropAndACrash(t *testing.T) {
	f := newFixture(t, keepAll)
	f.pressure.Store(100)
	sendBoth := func() {
		a := shardtest.Payloads("numbered")
		a.Idempotent, a.ProducerID = true, 7
		f.Publish(f.shard, a)
		records := record.AppendWithAttributes(nil, "k", true, record.AppendID(nil, "id"), []byte("identified"))
		f.Publish(f.shard, &shard.Append{Records: records, RecordCount: 1, HasAttributes: true, HasIDs: true})
		shardtest.Check(t, "the end of the shard", f.shard.Log().Contents().End, 2)
	}
	sendBoth()
	f.flush()
	f.wantOffsets("0 1 2")
	f.crash()
	sendBoth()
	f.Advance(time.Hour)
	f.awaitOffsets("0 2 2")
}

func TestMoveCopiesOnlyTheLocalRecords(t *testing.T) {
	f := newFixture(t, keepLastBatch)
	f.put(1, 4*objectBytes)
	f.begin(txn.Abort, 10)()
	f.put(10)
	f.flush()
	f.trim(1)
	movetest.MoveToOtherCore(f.Broker, f.shard)
	f.shard = f.shard.Current()
	f.Eventually(f.shard, "the successor serves", func(*core.Loop) bool { return f.shard.ServedLocally() })
	f.wantOffsets("1 4 5")
	shardtest.Check(t, "the copy is small", f.shard.Log().WAL().StatsOffCore().BatchBytes < objectBytes, true)
	f.put(20)
	f.flush()
	f.verify()
	progress, err := inspect.Tiering(t.Context(), f.shard)
	if err != nil || progress.RemoteBytes < objectBytes || progress.PendingBytes != 0 || progress.UploadedEnd != 6 {
		t.Errorf("the progress is %+v: %v", progress, err)
	}
}

func TestOnlyPressureInterruptsAMove(t *testing.T) {
	f := newFixture(t, keepAll)
	f.put(objectBytes / 2)
	f.shard.Move.Progress.Store(&model.MoveProgress{Generation: 1})
	f.On(f.shard, func(l *core.Loop) {
		_, err := f.shard.Durable().TierWriter(l).DropLocal(l, 1)
		shardtest.Check(t, "the error of a drop", err, shard.ErrHistoryPaused)
	})
	f.pressure.Store(100)
	f.awaitOffsets("0 1 1")
}

func TestDisabledStreamKeepsItsTieredRecords(t *testing.T) {
	f := newFixture(t, keepLastBatch)
	f.put(1)
	f.put(2)
	f.flush()
	f.change(func(s *model.Settings) { s.Tiering = model.Tiering{WasEnabled: true} })
	f.pressure.Store(100)
	f.put(objectBytes)
	f.flush()
	err := compactiontest.Start(f.Broker, 1<<20).Compact(t.Context(), f.shard)
	shardtest.Check(t, "the cleaner is rejected", errors.Is(err, shard.ErrMixedHistory), true)
	f.wantOffsets("0 1 2")
	f.verify()
}

func TestLocalCopiesStayUntilTheirObjectsAreFound(t *testing.T) {
	for _, isEmptied := range []bool{false, true} {
		t.Run(fmt.Sprint("emptied=", isEmptied), func(t *testing.T) {
			f := newFixture(t, keepLastBatch)
			f.put(1)
			f.put(2, 3)
			f.flush()
			f.owner.isSuperseded.Store(true)
			f.pressure.Store(100)
			f.put(4)
			f.wantFlushError(bucket.ErrNotOwner.Error())
			f.wantOffsets("0 1 3")
			if isEmptied {
				f.must(f.store.Delete(t.Context(), f.store.Keys("")[0]))
			}
			f.owner.takeOvers.Add(1)
			f.owner.isSuperseded.Store(false)
			if isEmptied {
				f.trim(1) // the first record had no local copy
			}
			f.await("all local copies are dropped", func() bool { return f.bounds().LiveStart == 4 })
			f.verify()
		})
	}
}

func TestCorruptPendingRecordsDoNotStopTheUploads(t *testing.T) {
	f := newFixture(t, keepLastBatch)
	for range 4 {
		f.put(100)
	}
	disktest.CorruptText(t, f.files(), "<record 1>")
	f.flush()
	f.wantOffsets("0 3 4")
	_, _, err := f.shard.Log().Read(1, 0, 0, 0)
	shardtest.Check(t, "the loss is reported", errors.As(err, new(*wal.CorruptionError)), true)
	f.forgetBelow(2)
	f.verifyFrom(2)
}

func TestCorruptLocalCopyIsDropped(t *testing.T) {
	f := newFixture(t, keepAll)
	f.put(100)
	f.put(100)
	f.flush()
	disktest.CorruptText(t, f.files(), "<record 0>")
	_, _, err := f.shard.Log().Read(0, 0, 0, 0)
	shardtest.Check(t, "the store has served the read", err == nil, true)
	f.awaitOffsets("0 1 2")
	f.verify()
}

func TestCorruptDirectory(t *testing.T) {
	corrupt := func(t *testing.T, copies int, options ...func(*fixture)) *fixture {
		f := newFixture(t, keepLastBatch, options...)
		f.put(1)
		f.put(2)
		f.flush()
		f.put(3) // the corruption must not look like a torn write
		for range copies {
			disktest.CorruptText(t, f.files(), "/tier/")
		}
		return f
	}
	t.Run("has a second copy", func(t *testing.T) {
		f := corrupt(t, 1)
		f.crash()
		f.verify()
	})
	t.Run("is written again from memory", func(t *testing.T) {
		f := corrupt(t, 2, func(f *fixture) { f.disk.WAL.ScrubInterval = 10 * time.Millisecond })
		f.await("the slot is readable", func() bool {
			_, _, _, err := f.shard.Log().WAL().ReadSnapshotSlotOffCore(f.shard.ID(), model.SlotTierDirectory)
			return err == nil
		})
		f.crash()
		f.verify()
	})
	t.Run("is an error until a trim", func(t *testing.T) {
		f := corrupt(t, 2)
		f.shard.Log().History.Clear()
		f.wantFlushError(logread.ErrTierDirectory.Error())
		f.trim(1)
		f.flush()
		f.wantOffsets("1 2 3")
		f.verify()
	})
}

func TestDiskThatAnOutageHasFilledIsFreed(t *testing.T) {
	for name, test := range map[string]struct {
		shards                  uint32
		diskBytes, reserveBytes int64
		isLastSegmentUsedUp     bool
	}{
		"with a last segment of the full size": {41, 5 << 20, 1 << 20, false},
		"with a small last segment":            {61, 3 << 20, 0, false},
		"after other maintenance":              {21, 3 << 20, 512 << 10, true},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t, keepAll, func(f *fixture) {
				f.disk.WAL.FS = faultfs.New(test.diskBytes)
				f.disk.WAL.ReserveBytes = test.reserveBytes
				f.disk.WAL.KeepsHeadroom = true
				if test.isLastSegmentUsedUp {
					f.disk.WAL.DefragDelay = time.Hour // after a long outage, no padding is left to remove
				}
				f.settings.TierObjectBytes = 256 << 10
				f.store = storetest.Memory(t)
			})
			tiering := model.Tiering{IsEnabled: true}
			config := model.StreamConfig{Name: "others", Shards: test.shards - 1, Durable: true, Tiering: tiering}
			shards := append(slices.Clone(f.Stream(config).Shards()), f.shard)
			accepts := func() bool {
				return !slices.ContainsFunc(shards, func(s *shard.Shard) bool {
					return f.Publish(s, f.batch(3000+200*int(s.Index()))).Outcome != model.Appended
				})
			}
			for accepts() {
			}
			if test.isLastSegmentUsedUp {
				f.useUpLastSegment(shards[0])
				f.useUpLastSegment(shards[1])
			}
			f.pressure.Store(100)
			f.await("publishes resume", func() bool { return f.offloader.Status().DroppedBytes > 0 && accepts() })
			shardtest.Check(t, "the start", f.bounds().Start, 0)
		})
	}
}

// useUpLastSegment writes to the lane of s with the priority of a consumer group, until a write needs the headroom.
func (f *fixture) useUpLastSegment(s *shard.Shard) {
	ln := shard.FindLane(f.Hosts, s.LaneID())
	step := func(_ *core.Loop, w *lane.Write) error {
		err := w.SetSlot(s.ID(), model.SlotHistoryStart, 0)
		if errors.Is(err, wal.ErrBusy) && ln.Log().DiskFullOffCore() {
			return wal.ErrDiskFull // do not wait
		}
		return err
	}
	var err error
	for err == nil {
		f.Publish(s, f.batch(3000)) // the lane may not be full yet
		err = ln.WriteOffCore(f.t.Context(), step, nil)
	}
	shardtest.Check(f.t, "the disk is full", errors.Is(err, wal.ErrDiskFull), true)
}

func TestPressure(t *testing.T) {
	const miB, giB = 1 << 20, 1 << 30
	for disk, want := range map[tiering.Disk]int{
		{}: 0,
		{CapacityBytes: giB, FreeBytes: 512 * miB}:                              0,
		{CapacityBytes: giB, FreeBytes: 448 * miB}:                              50,
		{CapacityBytes: giB, FreeBytes: 448 * miB, ReclaimableBytes: 64 * miB}:  0,
		{CapacityBytes: giB, FreeBytes: 256 * miB, ReclaimableBytes: 512 * miB}: 100,
		{CapacityBytes: 1000 * giB, FreeBytes: 300 * giB}:                       0,
		{CapacityBytes: 1000 * giB, FreeBytes: 299 * giB}:                       2,
		{CapacityBytes: 1000 * giB, FreeBytes: 200 * giB}:                       100,
	} {
		shardtest.Check(t, fmt.Sprintf("the pressure of %+v", disk), disk.Pressure(), want)
	}
}
