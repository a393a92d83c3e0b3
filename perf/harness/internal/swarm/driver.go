package swarm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/api"
	"felix/client"
	"felix/core/pace"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

const (
	// DrivenShards is the number of shards of each stream of a Driver.
	DrivenShards = 6
	// maxDrivenBatchRecords keeps the jobs of one key within the rate of a key-ordered group.
	maxDrivenBatchRecords = 32
	// recoveryTime is how long the applications of a Driver may need to continue after an outage.
	recoveryTime = 90 * time.Second

	kip848Group = "kafka-848-group"
)

// DriverConfig describes the trial of a Driver.
type DriverConfig struct {
	// Brokers must be running on their own hosts, and need neither credentials nor TLS for Kafka clients.
	Brokers *load.Cluster
	Seed    uint64
	// Streams has the fsync modes of the streams, after which they are named. The groups use the first stream.
	Streams   []string
	Transport client.Transport
	MaxOutage time.Duration // the longest time for which the caller keeps the brokers from serving
}

// A Driver runs a fixed set of applications against the brokers of its caller, who injects the faults. A failure of the
// trial ends Context at once, and the scenario at the next call of a method. It is not safe for concurrent use.
type Driver struct {
	config      DriverConfig
	trial       *trial
	start       time.Time
	endActivity context.CancelFunc
	kafkaGroups []*kafkaGroup
	isFlooding  atomic.Bool
	isPaused    atomic.Bool
	// shortLivedClients counts the calls of WithShortLivedClient.
	shortLivedClients int
}

// NewDriver creates the streams of a trial that lasts at most as long as ctx. The caller must call Close.
func NewDriver(ctx context.Context, r *scenario.Run, c DriverConfig) *Driver {
	choice := Choice{IsFixed: true, Required: []string{"restarts", "batches", "keys", "headers", "nulls", "delays"}}
	if len(c.Brokers.Nodes) > 1 {
		choice.Required = append(choice.Required, "cluster")
	}
	t := newTrial(ctx, &Environment{run: r, Stall: c.MaxOutage + recoveryTime}, choice.plan(c.Seed))
	d := &Driver{config: c, trial: t, start: time.Now()}
	t.driver = d
	t.dir = c.Brokers.Dir
	t.brokers = &deployment{Cluster: c.Brokers, trial: t, caFile: c.Brokers.Nodes[0].CAFile}
	for _, n := range c.Brokers.Nodes {
		t.brokers.adopt(n)
	}
	t.activity, d.endActivity = context.WithCancel(t.ctx)
	sizes := sizeMix{classes: []func(random) int{func(r random) int {
		if r.chance(0.005) {
			return r.between(600, 200_000)
		}
		return r.between(17, 600)
	}}}
	t.runPhase("start", func(a *app) {
		for _, mode := range c.Streams {
			s := newStream(mode, true, sizes)
			s.budget.set(t, len(c.Streams))
			a.addStream(s, api.StreamRequest{
				Stream: mode, Shards: new(uint32(DrivenShards)), Durable: new(true), FsyncMode: &mode,
				DedupWindowSeconds: new(uint32(3600)),
			})
		}
	})
	return d
}

// Context returns a context that ends when the trial fails.
func (d *Driver) Context() context.Context { return d.trial.ctx }

// runPhase runs a step of the trial, and ends the scenario if the trial has failed.
func (d *Driver) runPhase(name string, run func(*app)) {
	d.trial.runPhase(name, run)
	d.trial.env.run.Must(context.Cause(d.trial.ctx))
}

// StartStreams starts three Go publishers and a subscriber for each stream, and the Kafka clients for the first stream.
func (d *Driver) StartStreams() {
	t := d.trial
	for _, s := range t.streams {
		t.startPublisher("publisher of "+s.name, func(a *app) { publishAsyncTo(a, s) })
		for _, mode := range []string{"at least once", "at most once"} {
			t.startPublisher(mode+" to "+s.name, func(a *app) { publishWeaklyTo(a, s, mode) })
		}
		t.startReader("subscriber of "+s.name, func(a *app) { a.followStream(a.connect(), a.newSequence(s)) })
	}
	s := t.streams[0]
	t.startPublisher("restarting producer", func(a *app) { publishAndRestart(a, s) })
	t.startPublisher("Kafka producer", func(a *app) { produceWithKafkaTo(a, s, 0) })
	// Their first batches meet leader changes.
	t.startPublisher("short-lived Kafka producers", func(a *app) { produceWithKafkaTo(a, s, 0.05) })
	d.startKafkaGroup("kafka-classic-group", kgo.Balancers(kgo.CooperativeStickyBalancer()))
	d.startKafkaGroup(kip848Group, kgo.ServerSideBalancer())
	t.backlog.Wait()
	close(t.started)
}

// startKafkaGroup starts two lasting members, a member that comes and goes, and a watch on each broker's offsets.
func (d *Driver) startKafkaGroup(name string, protocol kgo.Opt) {
	t := d.trial
	g := t.newApp(name).newKafkaGroup(t.streams[0], protocol)
	d.kafkaGroups = append(d.kafkaGroups, g)
	t.startReaderAs(g.app, func(*app) { g.run(2) })
	t.writers.Go(func() {
		g.repeat(2*time.Second, func() { g.runMember(g.activity, g.upTo(2*time.Second)) })
	})
	c := g.newKafkaClient()
	context.AfterFunc(t.ctx, c.Close)
	for _, broker := range c.SeedBrokers() {
		t.writers.Go(func() { g.watchOffsets(broker) })
	}
}

// StartQueuesAndCache adds an unordered and a key-ordered group on the first stream, and the users of ContendedCache.
func (d *Driver) StartQueuesAndCache() {
	t, s := d.trial, d.trial.streams[0]
	t.startReader("consumer", func(a *app) {
		q := a.newDrivenQueue(s, false)
		q.run(q.consumeMessages)
	})
	t.startReader("worker-pool", func(a *app) { a.newDrivenQueue(s, true).runWorkerPools() })
	t.startWriter("contended-cache", contendForKeys)
	d.runPhase("create the cache", func(a *app) { a.awaitResource(namespacePath + "/caches/" + ContendedCache) })
}

// publishSteadily calls publish for about 100 records per second, or for thousands during a flood, until the activity
// ends. A budget would let one publisher starve the others.
func (a *app) publishSteadily(can abilities, publish func()) {
	a.repeat(10*time.Millisecond, func() {
		count := 0
		switch {
		case a.driver.isFlooding.Load():
			count = 32
		case a.chance(0.9):
		case can.batches:
			count = 1
		default:
			count = a.between(1, 8)
		}
		for ; count > 0 && !a.driver.isPaused.Load(); count-- {
			publish()
		}
	})
}

// Flood makes all publishers fill their windows until stop is called. It returns after the given number of acks.
func (d *Driver) Flood(acks int) (stop func()) {
	target := d.trial.ackedMessages.Load() + int64(acks)
	d.isFlooding.Store(true)
	d.runPhase("flood", func(a *app) {
		for a.ackedMessages.Load() < target && pace.Sleep(a.ctx, 100*time.Microsecond) {
		}
	})
	return func() { d.isFlooding.Store(false) }
}

// PausePublishers keeps the publishers from sending further messages, so that their clients must notice an outage while
// they are idle. resume first waits for the acks that the idempotent Go publishers still expect.
func (d *Driver) PausePublishers() (resume func()) {
	d.isPaused.Store(true)
	return func() {
		d.runPhase("wait for idle publishers", func(a *app) {
			a.await(func() error {
				if count := a.pendingMessages.Load(); count > 0 {
					return fmt.Errorf("%d messages are still in flight", count)
				}
				return nil
			})
		})
		d.isPaused.Store(false)
	}
}

// WithShortLivedClient calls outage while a new client floods one stream with each delivery guarantee. It then closes
// the client without waiting for the brokers. Every publish in flight must end, although it cannot be sent again.
func (d *Driver) WithShortLivedClient(outage func()) {
	const closeTimeout = 100 * time.Millisecond
	d.shortLivedClients++
	a := d.trial.newApp(fmt.Sprint("short-lived client ", d.shortLivedClients))
	var c *client.Client
	d.runPhase("connect "+a.name, func(*app) { c = a.dial() })
	defer c.Close()
	ctx, stop := context.WithCancel(a.ctx)
	defer stop()
	s := a.anyStream()
	var publishers, results sync.WaitGroup
	for _, mode := range []string{"idempotent", "at least once", "at most once"} {
		publishers.Go(func() { a.fillWindow(ctx, c, s, mode, &results) })
	}
	outage()
	stop()
	d.runPhase("close "+a.name, func(*app) {
		a.wait(&publishers)
		closing, cancel := context.WithTimeout(a.ctx, closeTimeout)
		defer cancel()
		_ = c.Shutdown(closing) // Unsent messages are expected.
		a.wait(&results)
	})
}

// AwaitProgress blocks until every partition of the first stream has acknowledged a new record to a Kafka producer, and
// both Kafka groups have committed a new record in it.
func (d *Driver) AwaitProgress() {
	s := d.trial.streams[0]
	before := s.kafkaEnds.snapshot()
	d.runPhase("wait for progress", func(a *app) {
		awaitRise := func(name string, o *offsets) {
			for partition := range int32(DrivenShards) {
				a.await(func() error {
					if now := o.snapshot()[partition]; now <= before[partition] {
						return fmt.Errorf("%s is at offset %d of partition %d, which had %d records",
							name, now, partition, before[partition])
					}
					return nil
				})
			}
		}
		awaitRise("the Kafka producer", &s.kafkaEnds)
		for _, g := range d.kafkaGroups {
			awaitRise(g.name, &g.committed)
		}
	})
}

// ReadBack reads all streams from offset 0 while the applications continue. They must have every record that any client
// had seen before.
func (d *Driver) ReadBack() {
	d.runPhase("read back", func(a *app) {
		c := a.connect()
		for _, s := range a.streams {
			known := s.history.positions()
			p := a.readStream(c, s, s.shardCount())
			a.must("stream "+s.name, errors.Join(a.checkDeletions(s, p.shards), s.history.checkDuplicates()))
			for at := range known {
				if !p.found[at] {
					a.failf("stream %s has lost %v; its shards are %+v", s.name, at, p.shards)
					return
				}
			}
		}
	})
}

// Finish ends the activity, drains and audits the streams, and logs a summary. All brokers must be running.
func (d *Driver) Finish() {
	t := d.trial
	// franz-go silently falls back to the classic protocol, and this request fails for a classic group.
	d.runPhase("describe "+kip848Group, func(a *app) {
		c := a.newKafkaClient()
		defer c.Close()
		response, err := (&kmsg.ConsumerGroupDescribeRequest{Groups: []string{kip848Group}}).RequestWith(a.ctx, c)
		if err == nil {
			err = kerr.ErrorForCode(response.Groups[0].ErrorCode)
		}
		a.must("request", err)
	})
	d.endActivity()
	t.wait(&t.writers)
	d.runPhase("drain", (*app).drain)
	d.runPhase("audit", (*app).audit)
	t.env.run.Logf("seed %d: %s", t.seed, t.summarize(time.Since(d.start)))
}

// Close stops the applications. If the trial or the scenario has failed, it first saves the state of the brokers in a
// directory, and returns its path.
func (d *Driver) Close() (evidenceDir string) {
	t, r := d.trial, d.trial.env.run
	if err := context.Cause(t.ctx); err != nil || r.Failed() {
		evidenceDir, err = t.brokers.collectEvidence(cmp.Or(err, errors.New("see the scenario's earlier errors")))
		r.Errorf("seed %d failed: %v\nevidence: %s", t.seed, err, evidenceDir)
	}
	t.fail(nil)
	t.writers.Wait()
	t.readers.Wait()
	return evidenceDir
}
