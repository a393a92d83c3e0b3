package broker

import (
	"errors"
	"testing"
	"time"

	"felix/broker/internal/catalog"
	"felix/broker/internal/inspect"
	"felix/broker/internal/model"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/offload"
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
		b.diskForTest.Store(new(offload.Disk))
	}
	return f, store
}

func (f *testCluster) updateSettings(stream string, update func(*model.Settings)) error {
	patch := catalog.Patch{Update: func(s *model.Settings) error {
		update(s)
		return nil
	}}
	return errorOf(f.brokers["a"].catalog.PatchStream(f.ctx, DefaultName, DefaultName, stream, patch))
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
		follower.diskForTest.Store(&offload.Disk{CapacityBytes: 1 << 30, FreeBytes: 100 << 20})
		for _, s := range shards {
			f.await("the follower drops its copies", func() bool { return inspect.LocalTiering(s).LocalStart == 4 })
		}
		f.moveLeadersTo("c")
		f.publishRange(c, 4, 5)
		f.wantRecords(c, 5)
	})
}

func TestTieredRecordsCountForTheQuotaAndOnlyPendingRecordsFillTheDisk(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		const recordBytes, count = 10_000, 14
		f, store := startTieringCluster(t, "a")
		b, c := f.brokers["a"], f.dial("a")
		f.must(c.CreateStream(f.ctx, "events", client.StreamOptions{Shards: 1, Tiered: true}))
		publishAndMeasureGrowth := func() float64 {
			for range count {
				f.must(errorOf(c.Publish(f.ctx, "events", make([]byte, recordBytes))))
				memnet.Advance(time.Second)
			}
			disk := b.monitor.LatestStatus().Brokers[0].Disk
			if disk.DroppableBytes < recordBytes {
				t.Errorf("only %d bytes are droppable", disk.DroppableBytes)
			}
			return disk.GrowthBytesPerSec
		}
		if growth := publishAndMeasureGrowth(); growth != 0 {
			t.Errorf("with a working store, the disk fills at %.0f bytes/s", growth)
		}
		store.Inject(storetest.Fault{Effect: storetest.Fail})
		if growth := publishAndMeasureGrowth(); growth < recordBytes/2 {
			t.Errorf("during an outage, the disk fills at only %.0f bytes/s", growth)
		}

		s := f.findStream(b, "events").Shards()[0]
		b.diskForTest.Store(&offload.Disk{CapacityBytes: 1 << 30})
		f.await("copies are dropped during the outage", func() bool { return inspect.RemoteBytes(s) > 0 })
		store.Clear()
		f.await("all records have left the disk", func() bool { return inspect.StoredBytes(s) == 0 })
		change := rbac.Change{Quota: &rbac.Quota{StoredBytes: count * recordBytes}}
		f.must(errorOf(b.catalog.ChangeAccess(f.ctx, rbac.Identity{Root: true}, DefaultName, change)))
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
