package broker

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/backup/restore"
	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/reclaim/tiering"
	"felix/broker/internal/shard/inspect"
	"felix/client"
	"felix/netio/memnet"
)

// A corruptionFixture is a standalone broker whose points expire after two seconds, but which sweeps only once an hour.
// The records of its stream "events" are uploaded, and still on the disk.
type corruptionFixture struct {
	restoreFixture
	object string // has the first record
}

func newCorruptionFixture(t *testing.T) corruptionFixture {
	f := corruptionFixture{restoreFixture: newRestoreFixture(t, storetest.Memory(t))}
	f.config("a").ObjectStore.BackupRetention = 2 * time.Second
	f.config("a").ObjectStore.Grace = 2 * time.Second
	f.config("a").ObjectStore.BackupInterval = time.Second
	f.addNodes("a")
	b, c := f.brokers["a"], f.dial("a")
	b.disk.forTest.Store(new(tiering.Disk))
	f.must(c.CreateStream(f.ctx, "events", client.StreamOptions{Shards: 1, Tiered: true, LocalMaxAge: 24 * time.Hour}))
	f.publishEvents(c, "c")
	f.offloadEvents()
	f.object = f.store.Keys(b.objects.bucket.Record().Timeline.TierPrefix())[0]
	f.publishEvents(c, "d")
	return f
}

func (f corruptionFixture) dropLocalCopies() {
	stream := f.findStream(f.brokers["a"], "events")
	f.brokers["a"].disk.forTest.Store(&tiering.Disk{CapacityBytes: 1 << 30, FreeBytes: 100 << 20})
	f.await("the copies are dropped", func() bool { return inspect.LocalTiering(stream.Shards()[0]).LocalStart > 0 })
}

func (f corruptionFixture) failToRead() {
	_, _, err := f.findStream(f.brokers["a"], "events").Shards()[0].Log().Read(0, 0, 0, 0)
	f.wantError(err, model.ErrTierLost.Error())
}

func (f corruptionFixture) verify() *RestoreResult {
	f.takePoint()
	result, err := Restore(f.ctx, f.store.URL(), "")
	f.must(err)
	return result
}

func (f corruptionFixture) restart() {
	f.stop("a")
	f.must(f.start("a"))
}

func (f corruptionFixture) rejectMarks() (end func()) {
	return f.store.Inject(storetest.Fault{Ops: storetest.Put, Key: "/corrupt/", Effect: storetest.Fail})
}

func TestReportOfCorruptionOutlastsARestart(t *testing.T) {
	t.Parallel()
	for name, find := range map[string]func(corruptionFixture){
		"reader":       corruptionFixture.failToRead,
		"verification": func(f corruptionFixture) { f.verify() },
		"reader, while uploads fail": func(f corruptionFixture) {
			end := f.rejectMarks()
			f.failToRead()
			memnet.Advance(3 * time.Second)
			end()
			memnet.Advance(10 * time.Second)
		},
		"reader, with a slow upload": func(f corruptionFixture) {
			f.store.Inject(storetest.Fault{Ops: storetest.Put, Key: "/corrupt/", Latency: time.Second})
			f.failToRead()
		},
	} {
		memnet.Run(t, name, func(t *testing.T) {
			f := newCorruptionFixture(t)
			lastCopy := f.takePoint()
			f.dropLocalCopies()
			f.store.CorruptObject(f.object)
			find(f)
			f.restart()
			memnet.Advance(5 * time.Second)
			f.takePoint()
			f.wantError(f.brokers["a"].objects.sweeper.Sweep(f.ctx), "the only good copy")
			f.wantError(fmt.Errorf("%+v", f.brokers["a"].monitor.BucketReport()), f.object)

			drill, _ := f.restore(f.store.URL(), WithRestoreTime(lastCopy))
			drill.wantEvents("cd")
		})
	}
}

func TestVerificationCausesTheRepairOfATieredObject(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newCorruptionFixture(t)
		memnet.Advance(61 * time.Second) // The first sweep is over.
		f.store.CorruptObject(f.object)

		end := f.rejectMarks()
		result := f.verify()
		f.wantError(fmt.Errorf("%d corrupt: %s", result.MissingObjects, result.Notes),
			"1 corrupt", "could not be reported", "write access")
		end()

		f.wantError(fmt.Errorf("%s", f.verify().Notes), "was reported")
		memnet.Advance(65 * time.Second)
		if result := f.verify(); result.MissingObjects > 0 {
			t.Errorf("the object was not replaced: %s", result.Notes)
		}
	})
}

// The corruption changes neither the size nor the time of the object, so the broker would find it only within a day.
func TestVerificationCausesTheRepairOfTheBackup(t *testing.T) {
	t.Parallel()
	for _, folder := range []string{"/lanes/", "/catalogs/"} {
		memnet.Run(t, strings.Trim(folder, "/"), func(t *testing.T) {
			f := newCorruptionFixture(t)
			memnet.Advance(61 * time.Second) // The broker has read its backup back.
			points, _, err := restore.ListPoints(f.ctx, f.store)
			f.must(err)
			point, err := backup.GetPoint(f.ctx, f.store, points[len(points)-1].Key)
			f.must(err)
			keys := slices.Collect(point.Keys())
			key := keys[slices.IndexFunc(keys, func(key string) bool { return strings.Contains(key, folder) })]
			f.store.Inject(storetest.Fault{Ops: storetest.Get, Key: key, Effect: storetest.Corrupt})

			end := f.rejectMarks()
			f.wantError(errorOf(Restore(f.ctx, f.store.URL(), "")), key, "could not be reported")
			end()
			f.wantError(errorOf(Restore(f.ctx, f.store.URL(), "")), key, "was reported")
			f.wantError(f.brokers["a"].objects.sweeper.Sweep(f.ctx), "keep all restore points", key)
			memnet.Advance(5 * time.Second)
			f.verify()
			f.must(f.brokers["a"].objects.sweeper.Sweep(f.ctx))
			if marks := f.store.Keys(point.Timeline.CorruptPrefix()); len(marks) > 0 {
				t.Errorf("the marks %v remain", marks)
			}
		})
	}
}

func TestFindingOfTheBackupOutlastsARestart(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newCorruptionFixture(t)
		f.takePoint()
		lanes := f.brokers["a"].objects.bucket.Record().Timeline.LanesPrefix()
		key := f.store.Keys(lanes)[0]
		f.store.Inject(storetest.Fault{Ops: storetest.Get, Key: key, Effect: storetest.Corrupt})
		f.takePoint()
		f.store.Inject(storetest.Fault{Ops: storetest.Put, Key: lanes, Effect: storetest.Fail}) // prevents a base
		f.await("the corruption is found", func() bool {
			return f.brokers["a"].objects.archiver.Status().Corruption != ""
		})
		memnet.Advance(time.Second)
		f.restart()
		f.wantError(f.brokers["a"].objects.sweeper.Sweep(f.ctx), "keep all restore points", key)
	})
}
