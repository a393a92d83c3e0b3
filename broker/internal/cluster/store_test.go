package cluster_test

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore/storetest"
)

var storeSeeds = flag.Uint64("store-seeds", 1, "how many seeds the simulation runs with an object store")

func TestObjectStoreUnderRandomFaults(t *testing.T) {
	if testing.Short() {
		t.Skip("the scripted scenarios cover the object store")
	}
	for seed := *firstSeed; seed < *firstSeed+*storeSeeds; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			simulate(t, seed, randomStoreFaults, withObjectStore(3*time.Second), withScrubber)
		})
	}
}

// randomStoreFaults combines the faults of randomFaults with those of the store, while shards are uploaded, read, trimmed,
// moved and deleted.
func randomStoreFaults(w *world, b *history) {
	logs := []*tieredLog{
		b.newTieredLog(trimmedStream, model.Retention{}).start(),
		b.newTieredLog(limitedStream, model.Retention{MaxSizeBytes: 64 << 10}).start(),
	}
	b.producer(0)
	b.counter()
	b.deleter()
	b.shardMover()
	table := b.startTable()
	b.startStoreFaults()
	b.runClient(func(*process, *rand.Rand) bool {
		w.checkPoints(logs)
		w.checkIncompletePoint(logs)
		sleep(time.Second)
		return true
	})
	w.growWithFaults(b)
	chains := b.startChains(100 * time.Millisecond)
	w.injectFaults(b, 7)
	w.logf("%d tiered objects were swept during the faults", w.store.sweptObjects.Load())
	b.stopClientsAndVerify()
	chains.requireCheckedPoints(1)
	table.awaitCompacted()
	b.verifyPurged()
	w.verifyBucket(logs...)
}

// hangUpload publishes records whose upload hangs on the leader until resume is called.
func (tl *tieredLog) hangUpload(leader *machine) (resume func()) {
	view := leader.process.storeView
	resume = view.Inject(storetest.Fault{Ops: storetest.Put, Key: "/tier/", Effect: storetest.Hang})
	tl.fill(leader, 4)
	tl.w.eventually("an upload hangs", func() bool { return view.Hanging() > 0 })
	return resume
}

// expectOrphan resumes a hanging upload, and checks that its object is stored but never committed.
func (tl *tieredLog) expectOrphan(resume func()) {
	w := tl.w
	w.t.Helper()
	before := w.tieredKeys()
	resume()
	sleep(time.Microsecond)
	added := slices.DeleteFunc(w.tieredKeys(), func(key string) bool { return slices.Contains(before, key) })
	sleep(time.Second)
	if len(added) != 1 || slices.Contains(tl.neededKeys(), added[0]) {
		w.t.Fatalf("the late upload has added %v, want one orphan", added)
	}
}

// The steps share a cluster, because the deletion of their orphans takes most of the simulated time.
func TestOvertakenUploadsLeaveNoGapAndNoObject(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		tl := b.newTieredLog(trimmedStream, model.Retention{})
		leader, followers := tl.awaitLeader()
		tl.fill(leader, 40) // enough objects for a page
		tl.awaitOffloaded()

		w.logf("failed uploads keep the local records, even on a filling disk")
		uploadedEnd := tl.end()
		w.store.diskPressure.Store(100)
		leader.process.storeView.Inject(storetest.Fault{Ops: storetest.Put, Key: "/tier/", Effect: storetest.Fail})
		tl.fill(leader, 2)
		sleep(3 * time.Second)
		if bounds := leader.process.shard(tl.name, 0).Log().HistoryBounds(); bounds.End != uploadedEnd {
			w.t.Fatalf("the bounds are %+v, but the uploads have ended at %d", bounds, uploadedEnd)
		}
		leader.process.storeView.Clear()
		tl.awaitOffloaded()
		w.store.diskPressure.Store(0)

		w.logf("a deposed leader finishes its upload")
		resume := tl.hangUpload(leader)
		reconnect := w.partition(func(from, to *machine) bool { return from == leader || to == leader })
		w.eventually("a follower leads", func() bool {
			return slices.ContainsFunc(followers, func(m *machine) bool { return m.process.shard(tl.name, 0).ServedLocally() })
		})
		tl.fill(followers[0], 2)
		reconnect()
		tl.expectOrphan(resume)
		w.awaitStable()
		tl.awaitOffloaded()

		w.logf("the shard moves during an upload")
		leader, _ = tl.awaitLeader()
		resume = tl.hangUpload(leader)
		lane, _ := w.otherLane(tl.name)
		w.startMove(leader, tl.name, lane)
		w.expectMoveEnd(leader, "")
		tl.expectOrphan(resume)
		tl.awaitOffloaded()

		w.logf("a trim overtakes an upload")
		leader, _ = tl.awaitLeader()
		resume = tl.hangUpload(leader)
		w.must(tl.trim(leader.process, tl.end()-1))
		tl.expectOrphan(resume)
		tl.awaitOffloaded()

		w.logf("retention overtakes an upload")
		limited := b.newTieredLog(limitedStream, model.Retention{MaxAge: 2 * time.Second})
		sleep(2 * time.Second) // a new leader allows for clock skew
		leader, _ = limited.awaitLeader()
		resume = limited.hangUpload(leader)
		w.eventually("the records expire", func() bool {
			return leader.process.shard(limited.name, 0).Log().HistoryBounds().Start == limited.end()
		})
		limited.expectOrphan(resume)

		w.logf("the stream is deleted during an upload")
		resume = limited.hangUpload(leader)
		w.recreate(limited.name)
		limited.expectOrphan(resume)

		w.checkPoints([]*tieredLog{tl})
		w.verifyBucket(tl)
	}, withObjectStore(10*time.Second))
}
