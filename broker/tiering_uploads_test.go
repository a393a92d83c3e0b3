package broker

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/reclaim/tiering"
	"felix/broker/internal/shard/inspect"
	"felix/broker/rbac"
	"felix/client"
	"felix/netio/memnet"
)

// startTieringCluster starts brokers that upload every record within about a second.
func startTieringCluster(t *testing.T, names ...string) (*testCluster, *storetest.Store) {
	store := storetest.Memory(t)
	f := newTestCluster(t)
	for _, name := range names {
		f.config(name).ObjectStore = ObjectStoreConfig{URL: store.URL(), TierUploadAfter: time.Millisecond}
	}
	f.addNodes(names...)
	for _, b := range f.brokers {
		b.disk.forTest.Store(new(tiering.Disk))
	}
	return f, store
}

func (f *testCluster) updateSettings(stream string, update func(*model.Settings)) error {
	patch := catalog.Patch{Update: func(s *model.Settings) error {
		update(s)
		return nil
	}}
	return errorOf(f.brokers["a"].catalog.Streams.Patch(f.ctx, DefaultName, DefaultName, stream, patch))
}

func enableTiering(s *model.Settings) { s.Tiering.IsEnabled = true }

func TestFillingDiskOfAFollowerDropsLocalCopies(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		f, _ := startTieringCluster(t, "a", "b", "c")
		f.moveLeadersTo("b")
		c, follower := f.dial("a"), f.brokers["c"]
		f.publishRange(c, 0, 4)
		f.must(f.updateSettings("orders", enableTiering))
		shards := f.findStream(follower, "orders").Shards()
		for _, s := range shards {
			f.await("the shard is uploaded", func() bool { return inspect.LocalTiering(s).UploadedEnd == 4 })
			if progress := inspect.LocalTiering(s); progress.LocalStart != 0 {
				t.Fatalf("without pressure, the progress is %+v", progress)
			}
		}
		follower.disk.forTest.Store(&tiering.Disk{CapacityBytes: 1 << 30, FreeBytes: 100 << 20})
		for _, s := range shards {
			f.await("the follower drops its copies", func() bool { return inspect.LocalTiering(s).LocalStart == 4 })
		}
		f.moveLeadersTo("c")
		f.publishRange(c, 4, 5)
		f.wantRecords(c, 5)
	})
}

func TestLostObjectsAndAnOutageCostNoRecord(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newRestoreFixture(t, storetest.Memory(t))
		for _, name := range []string{"a", "b", "c"} {
			f.config(name).ObjectStore.TierUploadAfter = time.Millisecond
			f.config(name).ObjectStore.SweepInterval = 4 * time.Second
		}
		f.addNodes("a", "b", "c")
		for _, b := range f.brokers {
			b.disk.forTest.Store(new(tiering.Disk))
		}
		b, c := f.brokers["a"], f.dial("a")
		options := client.StreamOptions{Shards: 1, Tiered: true, LocalMaxAge: 30 * 24 * time.Hour}
		f.must(c.CreateStream(f.ctx, "events", options))
		f.publishEvents(c, "abcdef")
		s := f.findStream(b, "events").Shards()[0]
		f.await("the shard is uploaded", func() bool { return inspect.LocalTiering(s).UploadedEnd == 6 })
		prefix := b.objects.bucket.Record().Timeline.TierPrefix()
		loseObjects := func() {
			for _, key := range f.store.Keys(prefix) {
				f.must(f.store.Backend().Delete(f.ctx, key))
			}
		}
		wantCorruption := func(want bool) {
			t.Helper()
			f.takePoint()
			result, err := Restore(f.ctx, f.store.URL(), "")
			f.must(err)
			if (result.MissingObjects > 0) != want {
				t.Errorf("the verification has found %d corrupt objects: %s", result.MissingObjects, result.Notes)
			}
		}

		loseObjects()
		memnet.Advance(10 * time.Second)
		wantCorruption(false) // a sweep has caused the repair

		for _, key := range f.store.Keys(prefix) {
			f.store.CorruptObject(key)
		}
		wantCorruption(true)
		f.must(b.objects.BackUp(f.ctx, true))
		memnet.Advance(2 * time.Second)
		wantCorruption(false)

		endOutage := f.store.Inject(storetest.Fault{Effect: storetest.Fail})
		loseObjects()
		f.brokers["c"].disk.forTest.Store(&tiering.Disk{CapacityBytes: 1 << 30, FreeBytes: 100 << 20})
		memnet.Advance(25 * time.Second)
		if start := inspect.LocalTiering(s).LocalStart; start != 0 {
			t.Errorf("during the outage, the copies below %d were dropped", start)
		}
		f.wantError(fmt.Errorf("%#v", b.monitor.LatestStatus().Problems), "their objects cannot be verified")
		endOutage()
		f.await("the copies are dropped", func() bool { return inspect.LocalTiering(s).LocalStart == 6 })
		f.wantEvents("abcdef")
	})
}

func TestTieredRecordsCountForTheQuotaAndOnlyPendingRecordsFillTheDisk(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		const recordBytes, count = 10_000, 14
		f, store := startTieringCluster(t, "a")
		b, c := f.brokers["a"], f.dial("a")
		f.must(c.CreateStream(f.ctx, "events", client.StreamOptions{Shards: 1, Tiered: true}))
		publishAndMeasure := func() health.Disk {
			for range count {
				f.must(errorOf(c.Publish(f.ctx, "events", make([]byte, recordBytes))))
				memnet.Advance(time.Second)
			}
			return b.monitor.LatestStatus().Brokers[0].Disk
		}
		if disk := publishAndMeasure(); disk.GrowthBytesPerSec != 0 || disk.DroppableBytes < recordBytes {
			t.Errorf("with a working store, the disk is %+v", disk)
		}
		store.Inject(storetest.Fault{Effect: storetest.Fail})
		if disk := publishAndMeasure(); disk.GrowthBytesPerSec < recordBytes/2 || disk.DroppableBytes != 0 {
			t.Errorf("during an outage, the disk is %+v", disk)
		}

		s := f.findStream(b, "events").Shards()[0]
		b.disk.forTest.Store(&tiering.Disk{CapacityBytes: 1 << 30})
		store.Clear()
		f.await("all records have left the disk", func() bool { return inspect.StoredBytes(s) == 0 })
		change := rbac.Change{Quota: &rbac.Quota{StoredBytes: count * recordBytes}}
		f.must(errorOf(b.catalog.Access.Change(f.ctx, rbac.Identity{Root: true}, DefaultName, change)))
		f.await("the quota is reached", func() bool { return b.service.IsAtStorageLimit(DefaultName) })
		f.must(f.updateSettings("events", func(s *model.Settings) { s.Retention.MaxAge = time.Second }))
		f.await("the quota is lifted", func() bool { return !b.service.IsAtStorageLimit(DefaultName) })
	})
}

func TestStreamThatWasCompactedCannotBeTiered(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		f, _ := startTieringCluster(t, "a")
		b := f.brokers["a"]
		f.createOverwrittenTable("users", 0)
		f.must(b.cleaner.Compact(f.ctx, f.findStream(b, "users").Shards()[2]))
		f.must(f.updateSettings("users", func(s *model.Settings) { s.Compaction = model.Compaction{} }))
		err := f.updateSettings("users", enableTiering)
		f.wantError(err, "was compacted by key")
		if !errors.Is(err, catalog.ErrInvalid) {
			t.Errorf("the error %v does not wrap ErrInvalid", err)
		}
	})
}
