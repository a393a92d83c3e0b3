package broker

import (
	"fmt"
	"sync"
	"testing"
	"time"

	"felix/client"
	"felix/netio/memnet"
	"felix/netio/sockets"
)

// shapeClientPath returns a link for the traffic between all clients and one broker.
func (f *testCluster) shapeClientPath(name string, shape memnet.Shape) *memnet.Link {
	return memnet.NewLink(f.t, shape, f.brokers[name].listeners.flx.Addrs(f.host)...)
}

func TestColdClientNeedsFewRoundTrips(t *testing.T) {
	memnet.Test(t, testColdClientNeedsFewRoundTrips)
}

func testColdClientNeedsFewRoundTrips(t *testing.T) {
	const roundTrip = 40 * time.Millisecond
	f := newTestCluster(t)
	for _, name := range []string{"a", "b", "c"} {
		f.config(name).Cores = 2
	}
	f.addNodes("a", "b", "c")
	f.must(f.dial("a").CreateStream(f.ctx, "orders", client.StreamOptions{Shards: 12}))
	f.awaitStable()
	entry := f.shapeClientPath("a", memnet.Shape{Delay: roundTrip / 2})
	f.shapeClientPath("b", memnet.Shape{Delay: roundTrip / 2})
	f.shapeClientPath("c", memnet.Shape{Delay: roundTrip / 2})
	for _, transport := range []client.Transport{client.Auto, client.QUIC} {
		start := time.Now()
		c := f.dial("a", client.WithTransport(transport))
		for shard := range uint32(12) {
			f.must(errorOf(c.Publish(f.ctx, "orders", nil, client.ToShard(shard))))
			if got := uint32(memnet.Since(start).Round(roundTrip) / roundTrip); got > 5+shard {
				t.Errorf("%v: %d publishes took %d round trips, want %d", transport, shard+1, got, 5+shard)
			}
		}
		memnet.Advance(10 * roundTrip)
		before := entry.BytesToServer()
		for shard := range uint32(12) {
			f.must(errorOf(c.Publish(f.ctx, "orders", make([]byte, 10_000), client.ToShard(shard))))
		}
		if got := (entry.BytesToServer() - before) / 10_000; got > 6 {
			t.Errorf("%v: the entry broker still gets the records of %d shards", transport, got)
		}
	}
}

// The entry broker a forwards to b while the client connects to b.
func TestSwitchFromAForwarderKeepsOrder(t *testing.T) {
	memnet.Test(t, testSwitchFromAForwarderKeepsOrder)
}

func testSwitchFromAForwarderKeepsOrder(t *testing.T) {
	f := newTestCluster(t, "a", "b", "c")
	f.moveLeadersTo("b")
	far := memnet.Shape{Delay: 15 * time.Millisecond}
	forwarder := f.shapeClientPath("a", far)
	f.shapeClientPath("b", far)
	for _, stream := range []string{"healthy", "responses-lost", "all-lost"} {
		c := f.dial("a")
		f.must(c.CreateStream(f.ctx, stream, client.StreamOptions{}))
		p, err := c.Publisher(stream)
		f.must(err)
		for i := range client.Offset(60) {
			p.PublishAsync(f.ctx, nil, func(ack client.Ack, err error) {
				if err != nil || ack.Offset != i {
					t.Errorf("%s: record %d has offset %d and error %v", stream, i, ack.Offset, err)
				}
			})
			memnet.Advance(5 * time.Millisecond)
			if i == 10 && stream != "healthy" {
				requests := memnet.Shape{Delay: far.Delay, BlackHole: stream == "all-lost"}
				forwarder.SetEach(requests, memnet.Shape{BlackHole: true})
			}
		}
		f.must(p.Close(f.ctx))
		forwarder.Set(far)
		memnet.Advance(time.Second) // The forwarder may still receive old frames.
		if ack, err := c.Publish(f.ctx, stream, nil); err != nil || ack.Offset != 60 {
			t.Errorf("%s has %d records, want 60: %v", stream, ack.Offset, err)
		}
	}
}

// newSteadyOperations returns a publish, a counter update, a transaction and a job, each with a client of its own.
// Each operation must be called with 0, 1, 2 and so on, and fails unless the earlier calls have taken effect once.
func (f *testCluster) newSteadyOperations(entry string) map[string]func(int) error {
	publisher, counter, transactor, worker := f.dial(entry), f.dial(entry), f.dial(entry), f.dial(entry)
	orders, results, jobs := "orders-"+entry, "results-"+entry, "jobs-"+entry
	for _, stream := range []string{orders, results, jobs} {
		f.must(publisher.CreateStream(f.ctx, stream, client.StreamOptions{}))
	}
	f.must(errorOf(publisher.PublishBatch(f.ctx, jobs, make([]client.BatchRecord, 500))))
	group, err := worker.Group(jobs, "workers")
	f.must(err)
	compare := func(got, want int, err error) error {
		if err == nil && got != want {
			return fmt.Errorf("got %d, want %d", got, want)
		}
		return err
	}
	return map[string]func(int) error{
		"publish": func(i int) error {
			ack, err := publisher.Publish(f.ctx, orders, nil)
			return compare(int(ack.Offset), i, err)
		},
		"counter": func(i int) error {
			sum, err := counter.Cache("visits").Add(f.ctx, entry, 1, 0)
			return compare(int(sum), i+1, err)
		},
		"transaction": func(int) error {
			return transactor.Transact(f.ctx, func(tx *client.Tx) error { return tx.Publish(results, nil) })
		},
		"job": func(int) error {
			for m, err := range group.Messages(f.ctx) {
				if err != nil {
					return err
				}
				return group.Ack(f.ctx, m)
			}
			return f.ctx.Err()
		},
	}
}

// runThroughFault runs steady operations through the brokers a and b, and calls inject after one second. No operation
// may take more than a second, or be slow two seconds after the fault.
func (f *testCluster) runThroughFault(period time.Duration, inject func()) {
	var tasks sync.WaitGroup
	operations := map[string]map[string]func(int) error{"a": f.newSteadyOperations("a"), "b": f.newSteadyOperations("b")}
	began := time.Now()
	for entry := range operations {
		for name, operation := range operations[entry] {
			tasks.Go(func() {
				var longest time.Duration
				ticks := time.Tick(100 * time.Millisecond)
				for i := 0; time.Since(began) < period; i++ {
					<-ticks
					start, limit := time.Now(), time.Second
					if time.Since(began) > 3*time.Second {
						limit = 50 * time.Millisecond
					}
					if err := operation(i); err != nil || time.Since(start) > limit {
						f.t.Errorf("%s %d through %s took %v: %v", name, i, entry, time.Since(start), err)
					}
					longest = max(longest, time.Since(start))
				}
				f.t.Logf("%s through %s: at most %v", name, entry, longest)
			})
		}
	}
	memnet.Advance(time.Second)
	inject()
	tasks.Wait()
}

func TestClientGoesAroundItsBrokenPath(t *testing.T) {
	memnet.Test(t, testClientGoesAroundItsBrokenPath)
}

func testClientGoesAroundItsBrokenPath(t *testing.T) {
	f := newTestCluster(t, "a", "b", "c")
	f.moveLeadersTo("b")
	path := f.shapeClientPath("b", memnet.Shape{})
	defer path.Set(memnet.Shape{})
	// The period includes the heartbeat timeout of the abandoned connections.
	f.runThroughFault(12*time.Second, func() { path.Set(memnet.Shape{BlackHole: true}) })
}

// The leader takes seconds to notice that the worker has left, and has credit for further jobs until then.
func TestAbandonedConsumerStreamKeepsNoJobs(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testAbandonedConsumerStreamKeepsNoJobs)
}

func testAbandonedConsumerStreamKeepsNoJobs(t *testing.T) {
	f := newTestCluster(t, "a", "b", "c")
	f.moveLeadersTo("b")
	path := f.shapeClientPath("b", memnet.Shape{})
	defer path.Set(memnet.Shape{})
	c := f.dial("a")
	f.must(c.CreateStream(f.ctx, "jobs", client.StreamOptions{}))
	group, err := c.Group("jobs", "workers")
	f.must(err)
	for i := range 6 {
		start := time.Now()
		f.must(errorOf(c.Publish(f.ctx, "jobs", nil)))
		for job, err := range group.Messages(f.ctx) {
			f.must(err)
			f.must(group.Ack(f.ctx, job))
			break
		}
		if took := memnet.Since(start); took > 1500*time.Millisecond {
			t.Fatalf("job %d took %v", i, took)
		}
		path.Set(memnet.Shape{BlackHole: true})
	}
}

// Each fault outlasts the connections, so the next fault finds their replacements and the streams that have survived them.
func TestClientGoesAroundSuccessiveBrokenPaths(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testClientGoesAroundSuccessiveBrokenPaths)
}

func testClientGoesAroundSuccessiveBrokenPaths(t *testing.T) {
	const shards = 6
	f := newTestCluster(t, "a", "b", "c")
	paths := []*memnet.Link{f.shapeClientPath("a", memnet.Shape{}), f.shapeClientPath("b", memnet.Shape{})}
	clients := []*client.Client{f.dial("a"), f.dial("b"), f.dial("c")}
	f.must(clients[0].CreateStream(f.ctx, "orders", client.StreamOptions{Shards: shards}))
	publishFor := func(period time.Duration) {
		var tasks sync.WaitGroup
		for i, c := range clients {
			tasks.Go(func() {
				for n, began := uint32(0), time.Now(); time.Since(began) < period; n++ {
					start := time.Now()
					_, err := c.Publish(f.ctx, "orders", nil, client.ToShard(n%shards))
					if took := time.Since(start); err != nil || took > time.Second {
						t.Errorf("a publish of client %d at %s took %v: %v", i, start.Format(time.TimeOnly), took, err)
					}
					<-time.After(300 * time.Millisecond)
				}
			})
		}
		tasks.Wait()
	}
	for _, path := range paths {
		publishFor(3 * time.Second)
		path.Set(memnet.Shape{BlackHole: true})
		publishFor(11 * time.Second)
		path.Set(memnet.Shape{})
	}
}

func TestClientLeavesASilentLeader(t *testing.T) { memnet.Test(t, testClientLeavesASilentLeader) }

func testClientLeavesASilentLeader(t *testing.T) {
	f := newTestCluster(t, "a", "c")
	outgoing := &lossyNetwork{Network: memnet.For(t)}
	f.ctx = sockets.NewContext(f.ctx, outgoing)
	f.addNodes("b")
	f.moveLeadersTo("b")
	addrs := f.brokers["b"].listeners.flx.Addrs(f.host)
	for _, node := range f.brokers["a"].ClusterReport().Nodes {
		if node.Name == "b" {
			addrs = append(addrs, node.PeerAddr)
		}
	}
	incoming := memnet.NewLink(t, memnet.Shape{}, addrs...)
	memnet.Advance(3 * time.Second)
	f.runThroughFault(5*time.Second, func() {
		incoming.Set(memnet.Shape{BlackHole: true})
		outgoing.blocksAll.Store(true)
	})
	incoming.Set(memnet.Shape{})
	outgoing.blocksAll.Store(false)
}
