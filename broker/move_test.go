package broker

import (
	"context"
	"fmt"
	"iter"
	"slices"
	"strconv"
	"sync"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster/mover/movetest"
	"felix/broker/internal/shard"
	"felix/client"
)

func (f *testCluster) findStream(b *Broker, name string) *shard.Stream {
	f.t.Helper()
	var s *shard.Stream
	f.await(name+" exists", func() bool {
		s = b.catalog.Streams.Resolve([]byte("default"), []byte("default"), []byte(name))
		if s == nil {
			s = b.catalog.Caches.Resolve([]byte("default"), []byte("default"), []byte(name))
		}
		return s != nil
	})
	return s
}

// moveToNextLane moves shard 0 of a stream or cache to the next of the lanes 0 to lanes-1, and waits for
// the switch.
func (f *testCluster) moveToNextLane(b *Broker, name string, lanes uint64) {
	f.t.Helper()
	s := f.findStream(b, name)
	request := catalog.MoveRequest{Stream: s, ToLane: (s.Shards()[0].LaneID() + 1) % lanes}
	f.must(movetest.Complete(f.ctx, b.catalog, request))
}

// awaitNoObsoleteCopies waits until the lanes of b store each shard of a stream or cache only once.
func (f *testCluster) awaitNoObsoleteCopies(b *Broker, name string, lanes uint64) {
	f.t.Helper()
	s := f.findStream(b, name)
	f.await("the old copies are deleted", func() bool {
		for id := range lanes {
			for _, stored := range shard.FindLane(b.cores.hosts, id).Log().SnapshotOffCore().Shards {
				stream, index, generation := model.ParseStorageID(stored.ID)
				if stream == s.ID && generation != s.Shards()[index].Placement().Generation {
					return false
				}
			}
		}
		return true
	})
}

// keepPublishing publishes consecutive numbers with many in flight. stop returns their count, and
// fails the test unless each was acknowledged at the offset that equals it.
func (f *testCluster) keepPublishing(
	c *client.Client, stream string, options ...client.PublisherOption,
) (stop func() int) {
	p, err := c.Publisher(stream, options...)
	f.must(err)
	ctx, cancel := context.WithCancel(f.ctx)
	inFlight := make(chan struct{}, 32)
	count := 0
	var running sync.WaitGroup
	running.Go(func() {
		for ; ctx.Err() == nil; count++ {
			inFlight <- struct{}{}
			number := count
			p.PublishAsync(f.ctx, []byte(strconv.Itoa(number)), func(ack client.Ack, err error) {
				<-inFlight
				if ctx.Err() == nil && (err != nil || int(ack.Offset) != number) {
					f.t.Errorf("record %d of %s: offset %d, error %v", number, stream, ack.Offset, err)
					cancel()
				}
			})
		}
	})
	f.t.Cleanup(cancel)
	return func() int {
		cancel()
		running.Wait()
		f.must(p.Close(f.ctx))
		return count
	}
}

// testMovesUnderLoad moves a stream with a consumer group and a cache around all lanes, while clients use them.
func testMovesUnderLoad(f *testCluster, lanes uint64) {
	b, c := f.brokers["a"], f.dial("a")
	f.must(c.CreateStream(f.ctx, "numbers", client.StreamOptions{}))
	cache := model.StreamConfig{Tenant: "default", Namespace: "default", Name: "keys", Kind: model.KindCache, Durable: true}
	f.must(b.catalog.CreateStreamWithParents(f.ctx, cache))
	sub, err := c.Subscribe(f.ctx, "numbers", client.FromEarliest())
	f.must(err)
	defer sub.Close()
	group, err := c.Group("numbers", "workers")
	f.must(err)
	defer group.Close()
	nextJob, stopJobs := iter.Pull2(group.Messages(f.ctx))
	defer stopJobs()

	stop := f.keepPublishing(c, "numbers")
	var acked []client.Offset
	for round := range 2 * int(lanes) {
		m, err, _ := nextJob()
		f.must(err)
		if slices.Contains(acked, m.Offset) {
			f.t.Errorf("offset %d was delivered again after its ack", m.Offset)
		}
		f.must(c.Cache("keys").Put(f.ctx, fmt.Sprint("key", round), []byte{byte(round)}, 0))
		f.moveToNextLane(b, "numbers", lanes)
		f.moveToNextLane(b, "keys", lanes)
		f.must(group.Ack(f.ctx, m)) // the lease has moved with the shard
		acked = append(acked, m.Offset)
	}
	for number := range stop() {
		m, err := sub.Next(f.ctx)
		if f.must(err); string(m.Data) != strconv.Itoa(number) {
			f.t.Fatalf("the subscriber got %q instead of %d", m.Data, number)
		}
	}
	for _, b := range f.brokers {
		f.awaitNoObsoleteCopies(b, "numbers", lanes)
		f.awaitNoObsoleteCopies(b, "keys", lanes)
	}
}

func (f *testCluster) wantMovedKeys(c *client.Client, count int) {
	f.t.Helper()
	for i := range count {
		value, _, err := c.Cache("keys").Get(f.ctx, fmt.Sprint("key", i))
		if f.must(err); len(value) != 1 || int(value[0]) != i {
			f.t.Errorf("key %d has the value %v", i, value)
		}
	}
}

func TestShardsMoveBetweenCores(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t)
	f.config("a").Cores = 2
	f.addNodes("a")
	testMovesUnderLoad(f, 2)
	f.wantMovedKeys(f.dial("a"), 4)
	f.stop("a")
	f.restart("a")
	f.wantMovedKeys(f.dial("a"), 4)
}

func TestShardsMoveBetweenBrokers(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a", "b", "c")
	testMovesUnderLoad(f, 3)
	f.moveLeadersTo("b")
	f.wantMovedKeys(f.dial("c"), 6)
}
