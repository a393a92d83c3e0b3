package workloads

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/tests/sim"
)

var storeSeeds = flag.Uint64("store-seeds", 1, "how many seeds the simulation runs with an object store")

func TestObjectStoreUnderRandomFaults(t *testing.T) {
	if testing.Short() {
		t.Skip("the scripted scenarios cover the object store")
	}
	for seed := *sim.FirstSeed; seed < *sim.FirstSeed+*storeSeeds; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			sim.Run(t, seed, randomStoreFaults, sim.WithObjectStore(3*time.Second), sim.WithScrubber)
		})
	}
}

// randomStoreFaults combines the faults of randomFaults with those of the store, while shards are uploaded, read,
// trimmed, moved and deleted.
func randomStoreFaults(w *sim.World, b *sim.History) {
	logs := []*tieredLog{
		newTieredLog(b, trimmedStream, model.Retention{}).start(),
		newTieredLog(b, limitedStream, model.Retention{MaxSizeBytes: 64 << 10}).start(),
	}
	b.Producer(0)
	b.Counter()
	b.Deleter()
	shardMover(b)
	table := startTable(b)
	startStoreFaults(b)
	b.RunClient(func(*sim.Process, *rand.Rand) bool {
		checkPoints(w, logs)
		checkIncompletePoint(w, logs)
		sim.Sleep(time.Second)
		return true
	})
	growWithFaults(w, b)
	chains := startChains(b, 100*time.Millisecond)
	injectFaults(w, b, 7)
	w.Logf("%d tiered objects were swept during the faults", w.Store.SweptObjects.Load())
	b.StopClientsAndVerify()
	chains.requireCheckedPoints(1)
	table.awaitCompacted()
	verifyPurged(b)
	verifyBucket(w, logs...)
}

// hangUpload publishes records whose upload hangs on the leader until resume is called.
func (tl *tieredLog) hangUpload(leader *sim.Machine) (resume func()) {
	view := leader.Process.StoreView
	resume = view.Inject(storetest.Fault{Ops: storetest.Put, Key: "/tier/", Effect: storetest.Hang})
	tl.fill(leader, 4)
	tl.World.Eventually("an upload hangs", func() bool { return view.Hanging() > 0 })
	return resume
}

// expectOrphan resumes a hanging upload, and checks that its object is stored but never committed.
func (tl *tieredLog) expectOrphan(resume func()) {
	w := tl.World
	w.T.Helper()
	before := tieredKeys(w)
	resume()
	sim.Sleep(time.Microsecond)
	added := slices.DeleteFunc(tieredKeys(w), func(key string) bool { return slices.Contains(before, key) })
	sim.Sleep(time.Second)
	if len(added) != 1 || slices.Contains(sim.NeededKeys(w, tl.name), added[0]) {
		w.T.Fatalf("the late upload has added %v, want one orphan", added)
	}
}

// The steps share a cluster, because the deletion of their orphans takes most of the simulated time.
func TestOvertakenUploadsLeaveNoGapAndNoObject(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		tl := newTieredLog(b, trimmedStream, model.Retention{})
		leader, followers := w.AwaitLeader(tl.name)
		tl.fill(leader, 40) // enough objects for a page
		tl.awaitOffloaded()

		w.Logf("failed uploads keep the local records, even on a filling disk")
		uploadedEnd := tl.end()
		w.Store.DiskPressure.Store(100)
		leader.Process.StoreView.Inject(storetest.Fault{Ops: storetest.Put, Key: "/tier/", Effect: storetest.Fail})
		tl.fill(leader, 2)
		sim.Sleep(3 * time.Second)
		if bounds := leader.Process.Shard(tl.name, 0).Log().HistoryBounds(); bounds.End != uploadedEnd {
			w.T.Fatalf("the bounds are %+v, but the uploads have ended at %d", bounds, uploadedEnd)
		}
		leader.Process.StoreView.Clear()
		tl.awaitOffloaded()
		w.Store.DiskPressure.Store(0)

		w.Logf("a deposed leader finishes its upload")
		resume := tl.hangUpload(leader)
		reconnect := w.Partition(func(from, to *sim.Machine) bool { return from == leader || to == leader })
		w.Eventually("a follower leads", func() bool {
			return slices.ContainsFunc(followers, func(m *sim.Machine) bool {
				return m.Process.Shard(tl.name, 0).ServedLocally()
			})
		})
		tl.fill(followers[0], 2)
		reconnect()
		tl.expectOrphan(resume)
		w.AwaitStable()
		tl.awaitOffloaded()

		w.Logf("the shard moves during an upload")
		leader, _ = w.AwaitLeader(tl.name)
		resume = tl.hangUpload(leader)
		lane, _ := w.OtherLane(tl.name)
		w.StartMove(leader, tl.name, lane)
		w.ExpectMoveEnd(leader, "")
		tl.expectOrphan(resume)
		tl.awaitOffloaded()

		w.Logf("a trim overtakes an upload")
		leader, _ = w.AwaitLeader(tl.name)
		resume = tl.hangUpload(leader)
		w.Must(tl.trim(leader.Process, tl.end()-1))
		tl.expectOrphan(resume)
		tl.awaitOffloaded()

		w.Logf("retention overtakes an upload")
		limited := newTieredLog(b, limitedStream, model.Retention{MaxAge: 2 * time.Second})
		sim.Sleep(2 * time.Second) // a new leader allows for clock skew
		leader, _ = w.AwaitLeader(limited.name)
		resume = limited.hangUpload(leader)
		w.Eventually("the records expire", func() bool {
			return leader.Process.Shard(limited.name, 0).Log().HistoryBounds().Start == limited.end()
		})
		limited.expectOrphan(resume)

		w.Logf("the stream is deleted during an upload")
		resume = limited.hangUpload(leader)
		sim.Recreate(w, limited.name)
		limited.expectOrphan(resume)

		checkPoints(w, []*tieredLog{tl})
		verifyBucket(w, tl)
	}, sim.WithObjectStore(10*time.Second))
}
