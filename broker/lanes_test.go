package broker

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"testing"
	"time"

	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/cluster/mover/movetest"
	"felix/client"
	"felix/wal"
	"felix/wal/record"
)

// A resizedBroker is a standalone broker that is restarted with different numbers of cores.
type resizedBroker struct {
	*Broker
	t    *testing.T
	next Config // for the next start
}

func newResizedBroker(t *testing.T) *resizedBroker {
	return &resizedBroker{t: t, next: Config{
		DataDir: t.TempDir(), DisableBalancer: true, Log: LogConfig{SegmentBytes: 1 << 20}}}
}

func (r *resizedBroker) must(err error) {
	r.t.Helper()
	if err != nil {
		r.t.Fatal(err)
	}
}

func (r *resizedBroker) restart(cores int) {
	r.t.Helper()
	if r.Broker != nil {
		r.must(r.Close())
	}
	r.next.Cores = cores
	r.Broker = mustStart(r.t, r.next)
}

func (r *resizedBroker) lanePath(id uint64) string {
	return datadir.LanePath(filepath.Join(r.next.DataDir, "lanes"), id)
}

// restartWithLostLane deletes a lane and accepts the loss.
func (r *resizedBroker) restartWithLostLane(id uint64) {
	r.t.Helper()
	r.must(r.Close())
	r.must(os.RemoveAll(r.lanePath(id)))
	_, err := startInTestMode(testContext(r.t), r.next)
	r.next.Log.AcceptLostLane = regexp.MustCompile(`\d+:[0-9a-f]{16}`).FindString(fmt.Sprint(err))
	r.restart(r.next.Cores)
}

// create creates a durable stream with four shards, and checks the set of their lanes.
func (r *resizedBroker) create(name string, wantLanes ...uint64) {
	r.t.Helper()
	before := r.catalog.Lanes.ShardCounts()
	r.must(r.CreateStream(testContext(r.t), StreamConfig{Name: name, Durable: true, Shards: 4}))
	var lanes []uint64
	for id, count := range r.catalog.Lanes.ShardCounts() {
		if count > before[id] {
			lanes = append(lanes, id)
		}
	}
	slices.Sort(lanes)
	if !slices.Equal(lanes, wantLanes) {
		r.t.Fatalf("stream %s is in lanes %v, want %v", name, lanes, wantLanes)
	}
}

// checkLanes checks the open lanes and the directories.
func (r *resizedBroker) checkLanes(want ...uint64) {
	r.t.Helper()
	var wantDirs []string
	for _, id := range want {
		wantDirs = append(wantDirs, r.lanePath(id))
	}
	dirs, err := filepath.Glob(filepath.Join(r.next.DataDir, "lanes", "*"))
	r.must(err)
	if ids := r.store.StandaloneLaneIDs(); !slices.Equal(ids, want) || !slices.Equal(dirs, wantDirs) {
		r.t.Fatalf("the lanes are %v in %v, want %v", ids, dirs, want)
	}
}

// removeLanesDownTo removes empty lanes until the given number remain. Lanes delete shards in the
// background.
func (r *resizedBroker) removeLanesDownTo(count int) {
	r.t.Helper()
	ctx := longContext(r.t)
	for len(r.store.StandaloneLaneIDs()) > count {
		<-time.After(time.Millisecond)
		r.must(ctx.Err())
		r.must(r.store.RemoveEmptyLanes(ctx))
	}
	r.must(r.store.RemoveEmptyLanes(ctx)) // waits for a removal by the broker itself
}

// leaveEmptyLane creates the directory that an interrupted addition or removal of a lane leaves.
func (r *resizedBroker) leaveEmptyLane(id uint64) {
	r.t.Helper()
	log, _, err := wal.Open(r.lanePath(id), wal.Options{Lane: id, Now: time.Now, SegmentBytes: 1 << 20})
	r.must(err)
	r.must(log.Close())
}

func TestStandaloneLanesFollowCores(t *testing.T) {
	t.Parallel()
	ctx := longContext(t)
	r := newResizedBroker(t)
	r.restart(2)
	r.create("two", 0, 1)
	r.leaveEmptyLane(2)
	r.leaveEmptyLane(7)
	r.restart(4)
	r.checkLanes(0, 1, 2, 3)
	r.create("four", 0, 1, 2, 3)

	r.restartWithLostLane(3) // lane 3 gets offset generation 1
	r.must(r.catalog.Streams.Delete(ctx, DefaultName, DefaultName, "four"))
	r.restart(1)
	r.create("one", 0)
	r.removeLanesDownTo(2)
	r.checkLanes(0, 1) // lane 1 still has shards

	r.leaveEmptyLane(3)
	r.restart(3)
	r.checkLanes(0, 1, 4)
	r.create("three", 0, 1, 4)

	r.restartWithLostLane(0)
	ack, err := mustDial(t, r.Broker).Publish(ctx, "one", []byte("x"), client.ToShard(0))
	if err != nil || ack.Offset != 2*record.OffsetsPerGeneration {
		t.Errorf("got %+v, %v; want an offset above the generation of the removed lane", ack, err)
	}
}

// The shards that leave a retiring lane keep their offsets after the lane is removed.
func TestShardsOutliveRetiringLanes(t *testing.T) {
	t.Parallel()
	ctx := longContext(t)
	r := newResizedBroker(t)
	r.restart(4)
	r.create("orders", 0, 1, 2, 3)
	publishToAll := func(want client.Offset) {
		t.Helper()
		c := mustDial(t, r.Broker)
		for index := range uint32(4) {
			ack, err := c.Publish(ctx, "orders", []byte("x"), client.ToShard(index))
			if err != nil || ack.Offset != want {
				t.Fatalf("shard %d: %+v, %v, want offset %d", index, ack, err, want)
			}
		}
	}
	publishToAll(0)

	r.restart(1)
	orders, err := r.catalog.Streams.Get(DefaultName, DefaultName, "orders")
	r.must(err)
	for _, s := range orders.Shards() {
		request := catalog.MoveRequest{Stream: orders, Shard: s.Index(), ToLane: 1}
		if _, err := r.catalog.Moves.Start(ctx, request); err == nil {
			t.Errorf("shard %d moves to a retiring lane", s.Index())
		}
		if s.LaneID() != 0 {
			request.ToLane = 0
			r.must(movetest.Complete(ctx, r.catalog, request))
		}
	}
	r.removeLanesDownTo(1)
	r.checkLanes(0)
	publishToAll(1)
	r.restart(1)
	publishToAll(2)
}

func TestBrokerStartsIfLaneCannotBeAdded(t *testing.T) {
	t.Parallel()
	r := newResizedBroker(t)
	r.restart(1)
	r.must(os.WriteFile(r.lanePath(2), nil, 0o600)) // prevents the creation of the directory
	r.restart(4)
	r.create("orders", 0, 1)
}
