package client

import (
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"felix/netio/memnet"
	"felix/netio/wire"
)

// A fakeCluster presents three listeners of a fakeBroker as nodes. Node 0 is the entry broker. Node i leads shard i of
// the stream "orders" unless it is omitted.
type fakeCluster struct {
	*fakeBroker
	client *Client
	links  []*memnet.Link
	thaw   chan struct{} // closing it ends the freeze

	omittedNode, frozenNode atomic.Int64 // -1 for none; a frozen node serves everything except publishes
	lastNode                atomic.Int64 // has received the latest publish
	firstNode               atomic.Int64 // is first in the topology, so the client assumes that a new connection reaches it
	frames, probes          atomic.Int64
}

var fastPath = memnet.Shape{Delay: time.Millisecond}

func newFakeCluster(t *testing.T, b *fakeBroker) *fakeCluster {
	f := &fakeCluster{fakeBroker: b, thaw: make(chan struct{})}
	f.omittedNode.Store(-1)
	f.frozenNode.Store(-1)
	b.stream("orders", 3)
	b.listen()
	b.listen()
	for _, l := range b.listeners {
		f.links = append(f.links, memnet.NewLink(t, fastPath, l.addr))
	}
	b.set(func() { b.onRequest = f.describe })
	b.setPublishHook(func(p *fakePublish) fakeVerdict {
		f.frames.Add(1)
		f.lastNode.Store(int64(p.listener))
		if int64(p.listener) == f.frozenNode.Load() {
			return fakeVerdict{wait: f.thaw}
		}
		return fakeVerdict{}
	})
	f.client = b.dial()
	for shard := range 3 {
		check(t, <-f.publish(shard, "first"))
	}
	return f
}

func (f *fakeCluster) describe(m wire.Message) wire.Message {
	topology, owners := new(wire.TopologyView), new(wire.ShardOwnersView)
	for shard := range 3 {
		node := shard
		if int64(node) == f.omittedNode.Load() {
			node = 2
		}
		leader := wire.Broker{NodeID: fmt.Sprintf("node%d.0", node), Addr: f.listeners[node].addr}
		owners.Owners = append(owners.Owners, ShardOwner{Shard: uint32(shard), NodeID: leader.NodeID, Addr: leader.Addr})
		if node == shard {
			topology.Brokers = append(topology.Brokers, leader)
		}
	}
	switch m.(type) {
	case *wire.Topology:
		f.probes.Add(1)
		first := f.firstNode.Load()
		topology.Brokers = slices.Concat(topology.Brokers[first:], topology.Brokers[:first])
		return topology
	case *wire.ShardOwners:
		return owners
	}
	return nil
}

func (f *fakeCluster) publish(shard int, data string, options ...PublishOption) <-chan error {
	result := make(chan error, 1)
	go func() {
		_, err := f.client.Publish(f.t.Context(), "orders", []byte(data), append(options, ToShard(uint32(shard)))...)
		result <- err
	}()
	return result
}

// publishFor publishes to a shard every 20 ms, and returns the node that has received the last record.
func (f *fakeCluster) publishFor(shard int, period time.Duration) int {
	for start := time.Now(); time.Since(start) < period; memnet.Advance(20 * time.Millisecond) {
		check(f.t, <-f.publish(shard, "steady"))
	}
	return int(f.lastNode.Load())
}

// forEachSickNode runs a test for the entry broker and for another node, over each transport.
func forEachSickNode(t *testing.T, test func(t *testing.T, f *fakeCluster, sick int)) {
	for sick, name := range []string{"entry", "owner"} {
		t.Run(name, func(t *testing.T) {
			forEachTransportInBubble(t, func(t *testing.T, b *fakeBroker) { test(t, newFakeCluster(t, b), sick) })
		})
	}
}

func checkWithin(t *testing.T, start time.Time, limit time.Duration) {
	t.Helper()
	if took := memnet.Since(start); took > limit {
		t.Errorf("it took %v, want at most %v", took, limit)
	}
}

func TestPublishLeavesAnOmittedBrokerAndReturns(t *testing.T) {
	forEachSickNode(t, func(t *testing.T, f *fakeCluster, sick int) {
		f.frozenNode.Store(int64(sick))
		result := f.publish(sick, "second")
		memnet.Advance(700 * time.Millisecond)
		f.omittedNode.Store(int64(sick))
		start := time.Now()
		check(t, <-result)
		checkWithin(t, start, 150*time.Millisecond)
		close(f.thaw)
		f.omittedNode.Store(-1)
		memnet.Advance(time.Second)
		if got := f.records("orders", sick); !slices.Equal(got, []string{"first", "second"}) {
			t.Errorf("the shard has %q", got)
		}
		if node := f.publishFor(sick, time.Millisecond); node != sick {
			t.Errorf("node %d still gets the publishes of node %d", node, sick)
		}
	})
}

func TestAtMostOncePublishWaitsForALiveBroker(t *testing.T) {
	forEachSickNode(t, func(t *testing.T, f *fakeCluster, sick int) {
		f.frozenNode.Store(int64(sick))
		result := f.publish(sick, "second", AtMostOnce())
		memnet.Advance(700 * time.Millisecond)
		f.omittedNode.Store(int64(sick))
		memnet.Advance(4 * time.Second)
		close(f.thaw)
		check(t, <-result)
	})
}

func TestAtMostOncePublishFailsWithADeadBroker(t *testing.T) {
	forEachSickNode(t, func(t *testing.T, f *fakeCluster, sick int) {
		f.links[sick].Set(memnet.Shape{BlackHole: true})
		defer f.links[sick].Set(fastPath)
		f.omittedNode.Store(int64(sick))
		start := time.Now()
		if err := <-f.publish(sick, "lost", AtMostOnce()); !errors.Is(err, ErrOutcomeUnknown) {
			t.Errorf("got %v, want an unknown outcome", err)
		}
		check(t, <-f.publish(sick, "second", AtMostOnce()))
		checkWithin(t, start, 1400*time.Millisecond)
	})
}

func TestPublishBypassesAMuchSlowerPathAndReturns(t *testing.T) {
	forEachSickNode(t, func(t *testing.T, f *fakeCluster, sick int) {
		f.links[sick].Set(memnet.Shape{Delay: 150 * time.Millisecond})
		for range 7 {
			if f.publishFor(sick, 1200*time.Millisecond) == sick {
				t.Fatal("the client uses the slow path")
			}
		}
		f.links[sick].Set(fastPath)
		if node := f.publishFor(sick, 6*time.Second); node != sick {
			t.Errorf("node %d still gets the publishes of node %d", node, sick)
		}
	})
}

// The entry broker reconnects to another node before the monitor has noticed that its connection is lost.
func TestFormerEntryBrokerRemainsAvoided(t *testing.T) {
	forEachTransportInBubble(t, func(t *testing.T, b *fakeBroker) {
		f := newFakeCluster(t, b)
		f.links[0].Set(memnet.Shape{BlackHole: true})
		defer f.links[0].Set(fastPath)
		f.publishFor(0, time.Second)
		f.firstNode.Store(1)
		f.client.entryBroker.liveConn().closeAsLost(errNodeUnreachable)
		_, err := f.client.entryBroker.getConn(t.Context())
		check(t, err)
		start := time.Now()
		check(t, <-f.publish(0, "before the next check"))
		checkWithin(t, start, checkInterval/2)
		memnet.Advance(checkInterval)
		start = time.Now()
		check(t, <-f.publish(0, "after the next check"))
		checkWithin(t, start, checkInterval/2)
	})
}

func TestWaitingAloneCausesNoResend(t *testing.T) {
	for name, slowDown := range map[string]func(*fakeCluster){
		"backpressure": func(f *fakeCluster) {
			f.frozenNode.Store(1)
			time.AfterFunc(10*time.Second, func() { close(f.thaw) })
		},
		"all paths are slow": func(f *fakeCluster) {
			for _, link := range f.links {
				link.Set(memnet.Shape{Delay: 600 * time.Millisecond})
			}
		},
		"a slow path makes progress": func(f *fakeCluster) {
			f.links[1].Set(memnet.Shape{Delay: 100 * time.Millisecond, BytesPerSecond: 125_000})
		},
	} {
		memnet.Run(t, name, func(t *testing.T) {
			f := newFakeCluster(t, newFakeBroker(t))
			slowDown(f)
			start := time.Now()
			check(t, <-f.publish(1, string(make([]byte, 1<<20)), AtLeastOnce()))
			if f.frames.Load() != 4 || f.lastNode.Load() != 1 {
				t.Errorf("%d frames arrived, the last at node %d", f.frames.Load(), f.lastNode.Load())
			}
			if limit := 130 + 12*memnet.Since(start).Seconds(); float64(f.probes.Load()) > limit {
				t.Errorf("%d probes, want at most %.0f", f.probes.Load(), limit)
			}
		})
	}
}

func TestHealthyClusterGetsNoProbes(t *testing.T) {
	forEachTransportInBubble(t, func(t *testing.T, b *fakeBroker) {
		f := newFakeCluster(t, b)
		before := f.probes.Load()
		f.publishFor(1, 2*time.Second)
		memnet.Advance(2 * time.Second)
		if probes := f.probes.Load() - before; probes != 0 {
			t.Errorf("the client has sent %d probes", probes)
		}
	})
}

func TestSubscriberLeavesASilentBroker(t *testing.T) {
	forEachSickNode(t, func(t *testing.T, f *fakeCluster, sick int) {
		ctx := within(t)
		sub, err := f.dial().Subscribe(ctx, "orders", Shard(uint32(sick)))
		check(t, err)
		exchange := func(offset Offset) {
			check(t, <-f.publish(sick, "record"))
			if m, err := sub.Next(ctx); err != nil || m.Offset != offset {
				t.Fatalf("got offset %d and %v, want offset %d", m.Offset, err, offset)
			}
		}
		for i := range Offset(40) {
			memnet.Advance(20 * time.Millisecond)
			exchange(1 + i)
		}
		f.links[sick].Set(memnet.Shape{BlackHole: true})
		defer f.links[sick].Set(fastPath)
		time.AfterFunc(800*time.Millisecond, func() { f.omittedNode.Store(int64(sick)) })
		start := time.Now()
		exchange(41)
		checkWithin(t, start, 950*time.Millisecond)
	})
}
