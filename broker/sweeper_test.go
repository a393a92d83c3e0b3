package broker

import (
	"math"
	"slices"
	"testing"
	"time"

	"felix/broker/internal/backup/sweeper"
	"felix/broker/internal/monitor"
	"felix/broker/internal/objstore/storetest"
	"felix/netio/memnet"
)

// The sweeper and the cleaner start before the monitor, whose first evaluation can wait for a slow disk.
func TestWorkersCanRunBeforeTheFirstStatus(t *testing.T) {
	t.Parallel()
	objects := objectStorage{monitor: monitor.New(monitor.Config{})}
	if keys := objects.unreadableObjects(); len(keys) > 0 {
		t.Errorf("the unreadable objects are %v, want none", keys)
	}
	if limit := activeSegmentLimit(objects.monitor.LatestStatus(), nil, 0); limit != math.MaxInt64 {
		t.Errorf("active segments are limited to %d bytes, want no limit", limit)
	}
}

func TestDeletionReachesTheBucket(t *testing.T) {
	t.Parallel()
	memnet.Run(t, "standalone", func(t *testing.T) { testDeletionReachesTheBucket(t, "a") })
	if !testing.Short() {
		memnet.Run(t, "cluster", func(t *testing.T) { testDeletionReachesTheBucket(t, "a", "b", "c") })
	}
}

func testDeletionReachesTheBucket(t *testing.T, names ...string) {
	const retention = 6 * time.Second
	f := newRestoreFixture(t, storetest.Memory(t))
	for _, name := range names {
		f.config(name).ObjectStore = ObjectStoreConfig{
			URL: f.store.URL(), BackupInterval: time.Second, BackupRetention: retention,
			Grace: 2 * time.Second, SweepInterval: time.Second,
		}
	}
	f.addNodes("a")
	b, c := f.brokers["a"], f.dial("a")
	f.createTieredStream(c)
	f.publishEvents(c, "abcd")
	f.offloadEvents()
	timeline := b.objects.bucket.Record().Timeline
	tiered := f.store.Keys(timeline.TierPrefix())
	orphan := timeline.TierKey(f.findStream(b, "events").ID, 0, 1)
	f.must(f.store.Put(f.ctx, orphan, []byte("upload of a deposed leader")))
	if len(names) > 1 {
		f.addNodes(names[1:]...)
		f.moveToNextLane(b, "events", uint64(len(b.node.LaneIDs())))
	}
	const baseTime = 3 * time.Second // the rounds that start and adopt a base
	deletionTime := sweeper.DeletionTime(b.objects.bucket.Settings()) + baseTime
	memnet.Advance(deletionTime)
	if got := f.store.Keys(timeline.TierPrefix()); len(got) == 0 || !slices.Equal(got, tiered) {
		t.Fatalf("the tiered objects are %v, want %v", got, tiered)
	}

	beforeDeletion := f.takePoint()
	old := f.store.Keys(timeline.Prefix())
	f.must(c.DeleteStream(f.ctx, "events"))
	memnet.Advance(retention - time.Second)
	drill, _ := f.restore(f.store.URL(), WithRestoreTime(beforeDeletion))
	drill.wantEvents("abcd")
	drill.stop("a")

	memnet.Advance(deletionTime - time.Since(beforeDeletion))
	for _, key := range f.store.Keys(timeline.Prefix()) {
		if slices.Contains(old, key) {
			t.Errorf("%s remains", key)
		}
	}
	f.must(errorOf(Restore(f.ctx, f.store.URL(), "")))
	active := 0
	for name, b := range f.brokers {
		status := b.objects.sweeper.Status()
		if status.IsActive {
			active++
		}
		if status.LastError != "" || status.MissingObjects > 0 {
			t.Errorf("the status of broker %s is %+v", name, status)
		}
	}
	if active != 1 {
		t.Errorf("%d brokers sweep", active)
	}
}
