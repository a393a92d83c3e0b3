package tiering_test

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster/mover/movetest"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/objstore/tier"
	"felix/broker/internal/reclaim/tiering"
	"felix/broker/internal/shard/disktest"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/wal/record"
)

// loseObject deletes the object that has an offset.
func (f *fixture) loseObject(offset record.Offset) {
	_, d, err := f.shard.Log().TierDirectory()
	f.must(err)
	block, err := d.FindBlock(tier.StoreLoader(f.t.Context(), f.store), offset)
	f.must(err)
	f.must(f.store.Delete(f.t.Context(), block.Key()))
}

func TestLostObjectsAreReplacedBeforeTheirCopiesAreDropped(t *testing.T) {
	f := newFixture(t, keepLastBatch, func(f *fixture) {
		f.settings.TierObjectBytes = 1
		f.store = storetest.Memory(t)
	})
	f.put(1)
	f.put(2)
	f.flush()
	f.change(func(s *model.Settings) { s.Tiering.LocalMaxBytes = 0 })
	for i := range 38 {
		f.put(i * i)
	}
	f.flush()
	f.wantOffsets("0 1 40")
	for _, offset := range []record.Offset{1, 7, 38} { // in a page and in the root
		f.loseObject(offset)
	}
	f.change(func(s *model.Settings) { s.Tiering.LocalMaxBytes = 1 })
	f.awaitOffsets("0 39 40")
	f.crash()
	f.verify()
}

func TestOutageUnderPressureKeepsTheCopyOfALostObject(t *testing.T) {
	f := newFixture(t, keepAll)
	f.put(1)
	f.put(2)
	f.flush()
	f.loseObject(0)
	f.store.Inject(storetest.Fault{Ops: storetest.Put, Effect: storetest.Fail})
	f.change(func(s *model.Settings) { s.Tiering.LocalMaxBytes = 1 })
	f.wantFlushError("replace the lost object")
	f.store.Inject(storetest.Fault{Effect: storetest.Fail})
	f.pressure.Store(100)
	f.await("the outage has lasted", func() bool { return f.offloader.Status().FailingFor > 10*time.Second })
	f.wantOffsets("0 0 2")
	f.store.Clear()
	f.awaitOffsets("0 2 2")
	f.verify()
}

// nodeAt returns the object or the lowest page that has an offset.
func (f *fixture) nodeAt(offset record.Offset, level tier.Level) (node tier.Entry) {
	f.t.Helper()
	_, d, err := f.shard.Log().TierDirectory()
	f.must(err)
	_, err = d.FindBlock(func(e tier.Entry) ([]tier.Entry, error) {
		if e.Level == level {
			node = e
		}
		return tier.StoreLoader(f.t.Context(), f.store.Backend())(e)
	}, offset)
	f.must(err)
	return node
}

// edit changes an object, or deletes it if change returns nil. It returns the function that recovers the object.
func (f *fixture) edit(node tier.Entry, change func([]byte) []byte) (undo func()) {
	ctx, store := f.t.Context(), f.store.Backend()
	data, err := store.Get(ctx, node.Key(), 0, node.ObjectBytes())
	f.must(err)
	if changed := change(slices.Clone(data)); changed != nil {
		f.must(store.Put(ctx, node.Key(), changed))
	} else {
		f.must(store.Delete(ctx, node.Key()))
	}
	return func() { f.must(store.Put(ctx, node.Key(), data)) }
}

func remove([]byte) []byte        { return nil }
func truncate(data []byte) []byte { return data[:len(data)/2] }

func flipLastByte(data []byte) []byte {
	data[len(data)-1] ^= 1
	return data
}

func flipRecord(offset record.Offset) func([]byte) []byte {
	return func(data []byte) []byte {
		data[bytes.Index(data, fmt.Appendf(nil, "<record %d>", offset))] ^= 1
		return data
	}
}

// isStored reports whether the store has intact copies of all uploaded records from an offset on.
func (f *fixture) isStored(from record.Offset) bool {
	bounds, d, err := f.shard.Log().TierDirectory()
	for err == nil && from < bounds.End {
		var block tier.Entry
		block, err = d.FindBlock(tier.StoreLoader(f.t.Context(), f.store.Backend()), from)
		if err == nil {
			_, err = tier.ReadBlock(f.t.Context(), f.store.Backend(), block)
		}
		from = block.To
	}
	return err == nil
}

func (f *fixture) awaitStored(from record.Offset) {
	f.t.Helper()
	f.await("the objects are intact", func() bool { return f.isStored(from) })
}

func (f *fixture) setLocalBytes(bytes int64) {
	f.change(func(s *model.Settings) { s.Tiering.LocalMaxBytes = bytes })
}

func (f *fixture) audit(readsContent bool) {
	f.must(tiering.Audit(f.t.Context(), f.shard, readsContent))
}

func (f *fixture) awaitError(text string) {
	f.t.Helper()
	f.await("the error has "+text, func() bool { return strings.Contains(fmt.Sprint(f.offloader.Status().Err), text) })
}

func withObjectBytes(bytes int64) func(*fixture) {
	return func(f *fixture) {
		f.settings.TierObjectBytes = bytes
		f.store = storetest.Memory(f.t)
	}
}

// newPagedFixture returns a shard with 40 local records, each in its own object. A page lists the offsets 1 to 32.
func newPagedFixture(t *testing.T) *fixture {
	f := newFixture(t, keepAll, withObjectBytes(1))
	for i := range 40 {
		f.put(i * i)
	}
	f.flush()
	f.wantOffsets("0 0 40")
	return f
}

// corruptions apply to newPagedFixture.
var corruptions = map[string]struct {
	offset    record.Offset
	level     tier.Level
	change    func([]byte) []byte
	isVisible bool // in a listing and the pages
}{
	"missing object":           {38, tier.LevelObject, remove, true},
	"missing object in a page": {7, tier.LevelObject, remove, true},
	"truncated object":         {0, tier.LevelObject, truncate, true},
	"corrupt record":           {7, tier.LevelObject, flipRecord(7), false},
	"corrupt index":            {38, tier.LevelObject, flipLastByte, false},
	"missing page":             {7, tier.LevelPage, remove, true},
	"corrupt page":             {7, tier.LevelPage, flipLastByte, true},
}

func TestNoDropGivesUpTheLastGoodCopy(t *testing.T) {
	causes := map[string]func(*fixture){
		"size":     func(f *fixture) { f.setLocalBytes(1) },
		"age":      func(f *fixture) { f.change(func(s *model.Settings) { s.Tiering.LocalMaxAge = time.Second }) },
		"pressure": func(f *fixture) { f.pressure.Store(100) },
	}
	for name, corruption := range corruptions {
		for cause, drop := range causes {
			t.Run(name+"/"+cause, func(t *testing.T) {
				f := newPagedFixture(t)
				f.edit(f.nodeAt(corruption.offset, corruption.level), corruption.change)
				drop(f)
				f.await("the copies are dropped", func() bool { return f.bounds().LiveStart >= 39 })
				f.verify()
			})
		}
	}
}

func TestMoveKeepsTheLocalCopiesOfCorruptObjects(t *testing.T) {
	for name, corruption := range corruptions {
		t.Run(name, func(t *testing.T) {
			f := newPagedFixture(t)
			f.edit(f.nodeAt(corruption.offset, corruption.level), corruption.change)
			movetest.MoveToOtherCore(f.Broker, f.shard)
			f.shard = f.shard.Current()
			f.Eventually(f.shard, "the successor serves", func(*core.Loop) bool { return f.shard.ServedLocally() })
			f.wantOffsets("0 0 40")
			f.pressure.Store(100)
			f.awaitOffsets("0 40 40")
			f.verify()
		})
	}
}

func TestKnownCorruptionIsRepairedBeforeAnyDropIsDue(t *testing.T) {
	causes := map[string]func(*fixture){
		"sweep":     func(f *fixture) { f.audit(false) },
		"base":      func(f *fixture) { f.audit(true) },
		"restart":   (*fixture).crash,
		"take-over": func(f *fixture) { f.owner.takeOvers.Add(1) },
		"sweep without tiering": func(f *fixture) {
			f.change(func(s *model.Settings) { s.Tiering = model.Tiering{WasEnabled: true} })
			f.audit(false)
		},
		"sweep during a move": func(f *fixture) {
			f.shard.Move.Progress.Store(&model.MoveProgress{Generation: 1})
			f.audit(false)
		},
	}
	for name, corruption := range corruptions {
		for cause, notice := range causes {
			if cause != "base" && (!corruption.isVisible || cause != "sweep" && corruption.offset != 7) {
				continue
			}
			t.Run(name+"/"+cause, func(t *testing.T) {
				f := newPagedFixture(t)
				f.edit(f.nodeAt(corruption.offset, corruption.level), corruption.change)
				notice(f)
				f.awaitStored(0)
				f.wantOffsets("0 0 40")
			})
		}
	}
}

func TestOutageUnderPressureDropsNothing(t *testing.T) {
	for name, effect := range map[string]storetest.Effect{"failure": storetest.Fail, "hang": storetest.Hang} {
		t.Run(name, func(t *testing.T) {
			f := newPagedFixture(t)
			for _, key := range f.store.Keys("") {
				f.must(f.store.Delete(t.Context(), key))
			}
			f.store.Inject(storetest.Fault{Effect: effect})
			f.pressure.Store(100)
			end := f.Clock.Load() + int64(time.Minute)
			f.await("a minute has passed", func() bool { return f.Clock.Load() > end })
			f.wantOffsets("0 0 40")
			if effect == storetest.Fail {
				f.awaitError("local copies stay on the disks until their objects can be verified")
			}
			f.store.Clear()
			f.awaitOffsets("0 40 40")
			f.verify()
		})
	}
}

func TestObjectThatVanishesDuringASlowCheckIsNoticed(t *testing.T) {
	f := newPagedFixture(t)
	first := f.nodeAt(0, tier.LevelObject)
	resume := f.store.Inject(storetest.Fault{Key: f.nodeAt(4, tier.LevelObject).Key(), Effect: storetest.Hang})
	f.pressure.Store(100)
	f.await("the request after that of the first object hangs", func() bool { return f.store.Hanging() > 0 })
	f.edit(first, remove)
	f.Advance(time.Minute)
	resume()
	f.awaitOffsets("0 40 40")
	f.verify()
}

func TestStoreThatCorruptsUploadsCostsNoCopy(t *testing.T) {
	f := newFixture(t, keepLastBatch)
	f.store.Inject(storetest.Fault{Ops: storetest.Put, Effect: storetest.Corrupt})
	f.put(1000)
	f.put(1000)
	f.wantFlushError("read the new object back")
	f.wantOffsets("0 0 2")
	shardtest.Check(t, "the corruption is reported", f.offloader.Status().Corruption != nil, true)
	f.store.Clear()
	f.awaitOffsets("0 1 2")
	f.verify()
}

// newBlockFixture returns a shard with one object, whose three blocks have two records each. The records below
// liveStart have left the disk.
func newBlockFixture(t *testing.T, liveStart int64) *fixture {
	const recordBytes = 400 << 10
	largeSegments := func(f *fixture) { f.disk.WAL.SegmentBytes = 4 << 20 }
	f := newFixture(t, keepAll, withObjectBytes(8<<20), largeSegments)
	for range 6 {
		f.put(recordBytes)
	}
	f.setLocalBytes((6-liveStart)*recordBytes - recordBytes/2)
	f.flush()
	f.wantOffsets(fmt.Sprint(0, liveStart, 6))
	f.setLocalBytes(0)
	return f
}

func (f *fixture) readError(offset record.Offset) error {
	_, _, err := f.shard.Log().Read(offset, offset+1, 0, 0)
	return err
}

func TestPartlyLocalObjectIsRepaired(t *testing.T) {
	t.Run("from its intact blocks", func(t *testing.T) {
		f := newBlockFixture(t, 3)
		f.edit(f.nodeAt(0, tier.LevelObject), flipRecord(5))
		f.pressure.Store(100)
		f.awaitOffsets("0 6 6")
		f.verify()
	})
	t.Run("and is marked for the sweeper", func(t *testing.T) {
		f := newBlockFixture(t, 3)
		f.edit(f.nodeAt(0, tier.LevelObject), flipLastByte)
		f.pressure.Store(100)
		marks := f.owner.Record().Timeline.CorruptPrefix()
		f.await("the mark exists", func() bool { return len(f.store.Keys(marks)) == 1 })
	})
	t.Run("without its trimmed records", func(t *testing.T) {
		f := newBlockFixture(t, 3)
		f.edit(f.nodeAt(0, tier.LevelObject), remove)
		f.trim(3)
		f.audit(false)
		f.awaitStored(3)
	})
	t.Run("after a failed read, and stays recoverable", func(t *testing.T) {
		f := newBlockFixture(t, 3)
		undo := f.edit(f.nodeAt(0, tier.LevelObject), remove)
		shardtest.Check(t, "the read fails", errors.Is(f.readError(0), model.ErrTierLost), true)
		f.awaitStored(3)
		f.pressure.Store(100)
		f.awaitOffsets("0 6 6")
		undo()
		f.crash()
		f.verify()
	})
	t.Run("below a missing page", func(t *testing.T) {
		f := newPagedFixture(t)
		f.setLocalBytes(f.shard.Log().Contents().Bytes * 3 / 4)
		f.flush()
		liveStart := f.bounds().LiveStart
		shardtest.Check(t, "the page is partly local", 1 < liveStart && liveStart < 32, true)
		undo := f.edit(f.nodeAt(7, tier.LevelPage), remove)
		f.pressure.Store(100)
		f.awaitOffsets("0 40 40")
		shardtest.Check(t, "the local records were saved", f.isStored(liveStart), true)
		undo()
		f.verify()
	})
}

func TestCorruptLocalCopyAndCorruptObject(t *testing.T) {
	t.Run("complete each other", func(t *testing.T) {
		f := newBlockFixture(t, 0)
		disktest.CorruptText(t, f.files(), "<record 1>")
		f.edit(f.nodeAt(0, tier.LevelObject), flipRecord(4))
		f.audit(true)
		f.awaitStored(0)
		f.pressure.Store(100)
		f.awaitOffsets("0 6 6")
		f.verify()
	})
	t.Run("both stay if they lack the same record", func(t *testing.T) {
		f := newBlockFixture(t, 0)
		disktest.CorruptText(t, f.files(), "<record 2>")
		undo := f.edit(f.nodeAt(0, tier.LevelObject), flipRecord(3))
		shardtest.Check(t, "the read fails", f.readError(2) != nil, true)
		f.awaitError("the local copy is corrupt too")
		f.awaitStored(4)
		shardtest.Check(t, "the corrupt copy stays", f.bounds().LiveStart <= 2, true)
		undo()
		f.pressure.Store(100)
		f.awaitOffsets("0 6 6")
		f.crash()
		f.verify()
	})
}

func TestRecordsThatWereUploadedAsLostAreUploadedAgain(t *testing.T) {
	f := newFixture(t, keepAll)
	for range 3 {
		f.put(100)
	}
	disktest.CorruptText(t, f.files(), "<record 1>")
	f.flush()
	disktest.CorruptText(t, f.files(), ">record 1>") // flips the bit back
	f.crash()
	f.pressure.Store(100)
	f.awaitOffsets("0 3 3")
	f.verify()
}

func TestLaterRecordsOfALostRangeAreUploadedAgain(t *testing.T) {
	f := newFixture(t, keepAll)
	for range 4 {
		f.put(100)
	}
	disktest.CorruptText(t, f.files(), "<record 1>")
	disktest.CorruptText(t, f.files(), "<record 2>")
	f.crash()
	f.flush()
	shardtest.Check(t, "the end of the lost range", f.nodeAt(1, tier.LevelObject).To, 3)
	disktest.CorruptText(t, f.files(), ">record 2>") // flips the bit back
	f.crash()
	f.pressure.Store(100)
	f.awaitOffsets("0 4 4")
	f.forgetBelow(2)
	f.verifyFrom(2)
}

func TestFailingRepairsCostLittle(t *testing.T) {
	corruptUploads := storetest.Fault{Ops: storetest.Put, Effect: storetest.Corrupt}
	for name, test := range map[string]struct {
		cause        func(*fixture)
		maxDownloads int64 // of the whole object
	}{
		"corrupt uploads": {func(f *fixture) { f.store.Inject(corruptUploads) }, 2 * 15},
		"no ownership":    {func(f *fixture) { f.owner.isSuperseded.Store(true) }, 0},
	} {
		t.Run(name, func(t *testing.T) {
			f := newBlockFixture(t, 0)
			object := f.nodeAt(0, tier.LevelObject)
			f.edit(object, flipRecord(5))
			test.cause(f)
			before := f.store.Bytes(storetest.Get)
			f.audit(true)
			end := f.Clock.Load() + int64(10*time.Minute)
			f.await("ten minutes have passed", func() bool { return f.Clock.Load() > end })
			if n := int64(f.store.Bytes(storetest.Get)-before) / object.StoredBytes; n > test.maxDownloads {
				t.Errorf("the repairs have downloaded the object %d times", n)
			}
		})
	}
}

func TestRecordsThatAnotherReplicaHasAreNotUploadedAsLost(t *testing.T) {
	f := newFixture(t, keepLastBatch)
	for range 3 {
		f.put(100)
	}
	f.hasGoodReplica.Store(true)
	disktest.CorruptText(t, f.files(), "<record 1>")
	f.wantFlushError("corrupt")
	shardtest.Check(t, "the uploaded end", f.bounds().End, 1)
}

func TestDropsReadEachObjectAboutOnce(t *testing.T) {
	for name, test := range map[string]struct {
		period   time.Duration // between two records
		maxRatio float64
	}{"steady": {time.Second / 2, 1.25}, "sporadic": {4 * time.Second, 2}} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t, keepAll, withObjectBytes(1<<20))
			const records = 60
			for i := range records {
				f.put(1000)
				f.Advance(test.period)
				f.On(f.shard, func(*core.Loop) {})
				if i%20 == 19 {
					f.flush()
				}
			}
			f.change(func(s *model.Settings) { s.Tiering.LocalMaxAge = records * test.period })
			f.awaitOffsets(fmt.Sprint(0, records, records))
			ratio := float64(f.store.Bytes(storetest.Get)) / float64(f.store.Bytes(storetest.Put))
			if ratio < 1 || ratio > test.maxRatio+0.05 { // the margin covers the indexes
				t.Errorf("the drops have read %.2f times the uploaded bytes", ratio)
			}
		})
	}
}
