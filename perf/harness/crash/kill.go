package main

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"path/filepath"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"felix/broker/brokertest"
	"felix/client"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
	"felix/wal"
)

// killConfig configures runKillCycles.
type killConfig struct {
	FelixdPath string // path of the executable
	Dir        string // parent of the data directory
	KillCycles int    // number of kills under load
	Seed       uint64
	Args       []string // additional arguments of felixd
}

// A killReport counts the work that runKillCycles did.
type killReport struct {
	Kills, StartupKills int   // kills under load, and during startup
	Acked               int64 // records acknowledged
	Delivered           int64 // records that subscriptions delivered
	Read                int64 // records read back, counted again in each cycle
	Moves               int   // shard moves that were started under load
	TornTails           int   // lanes left with a torn tail by a kill

	KafkaSummary string
}

const (
	shardsPerStream     = 6
	cycleTimeout        = 1 * time.Minute // a cycle normally takes seconds
	maxAcksBeforeKill   = 2000            // maximum number of acknowledged batches before a kill
	maxKillDelay        = 3 * time.Millisecond
	maxStartupKillDelay = 60 * time.Millisecond
)

// fsyncModes lists the fsync modes. Each has one stream, named after the mode.
var fsyncModes = [...]load.Durability{load.SyncOnCommit, load.SyncPeriodically, load.NoSync}

// A killScenario is the state of the kill cycles on one data directory.
type killScenario struct {
	config killConfig
	rand   *rand.Rand
	report killReport

	broker          *scenario.Broker
	oracle          *oracle
	longLivedClient *client.Client            // reconnects after every kill
	publishers      []*publisher              // of longLivedClient, one per fsync mode
	subscribers     []*reconnectingSubscriber // of longLivedClient, one per fsync mode
	kafka           *kafkaLoad                // its clients reconnect after every kill
}

// runKillCycles repeatedly kills and restarts a broker on one data directory, and returns at the
// first violation. Each cycle reads the whole directory back, so callers should switch to a new
// directory after about 20 cycles.
func runKillCycles(ctx context.Context, c killConfig) (_ killReport, err error) {
	r := &killScenario{config: c, rand: rand.New(rand.NewPCG(c.Seed, 0)), oracle: newOracle()}
	kafkaAddrs, err := chooseKafkaAddrs(1, nil)
	if err != nil {
		return r.report, err
	}
	r.broker = &scenario.Broker{KeepPorts: true, Config: load.ProcessConfig{
		Command: []string{c.FelixdPath}, Args: c.Args, DataDir: filepath.Join(c.Dir, "data"),
		Env: append(brokertest.DaemonEnv(), kafkaEnv(kafkaAddrs[0])...),
	}}
	if err := r.withCycleTimeout(ctx, r.createStreams); err != nil {
		return r.report, fmt.Errorf("create the streams: %w", err)
	}
	r.kafka = startKafkaLoad(ctx, kafkaAddrs)
	defer r.kafka.close()
	defer func() { err = errors.Join(err, r.closeLongLivedClient()) }()
	for i := range c.KillCycles {
		if err := r.withCycleTimeout(ctx, r.runCycle); err != nil {
			return r.report, fmt.Errorf("cycle %d: %w", i, err)
		}
	}
	err = r.withCycleTimeout(ctx, r.verifyAndShutDown)
	l := &r.oracle.counts
	r.report.Acked, r.report.Delivered, r.report.Read = l.acked, l.seen, l.read
	return r.report, err
}

func (r *killScenario) withCycleTimeout(ctx context.Context, f func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, cycleTimeout)
	defer cancel()
	return f(ctx)
}

// createStreams creates one stream per fsync mode and the Kafka topic, and kills the broker
// immediately. The streams must survive in the catalog.
func (r *killScenario) createStreams(ctx context.Context) error {
	err := r.broker.Start(ctx)
	if err != nil {
		return err
	}
	for _, mode := range fsyncModes {
		err = errors.Join(err, r.broker.Process().FelixTarget().CreateStream(ctx, string(mode),
			load.Config{Shards: shardsPerStream, Durability: mode}))
	}
	return errors.Join(err, createKafkaTopic(ctx, r.broker.Kafka), r.broker.Stop(syscall.SIGKILL))
}

func (r *killScenario) dial(ctx context.Context, opts ...client.Option) (*client.Client, error) {
	opts = append(opts, client.WithTransport(transport), client.WithCAFile(r.broker.CAFile),
		client.WithTuning(client.Tuning{CloseTimeout: 100 * time.Millisecond}))
	return client.Dial(ctx, r.broker.Listen, opts...)
}

// startLongLivedClient starts the client, publishers and subscriptions that outlive the kills.
func (r *killScenario) startLongLivedClient(ctx context.Context) (err error) {
	r.longLivedClient, err = r.dial(ctx, client.WithTuning(client.Tuning{RetryTimeout: publishRetryTimeout}))
	if err != nil {
		return err
	}
	for _, mode := range fsyncModes {
		p, err := newPublisher(r.oracle, r.longLivedClient, string(mode), idempotent, r.rand)
		if err != nil {
			return err
		}
		p.mustSucceed = true
		r.publishers = append(r.publishers, p)
		f, err := startSubscriber(ctx, r.oracle, r.longLivedClient, string(mode))
		if err != nil {
			return err
		}
		r.subscribers = append(r.subscribers, f)
	}
	return nil
}

// closeLongLivedClient closes everything that startLongLivedClient started. Later calls do nothing.
func (r *killScenario) closeLongLivedClient() error {
	if r.longLivedClient == nil {
		return nil
	}
	var errs []error
	for _, f := range r.subscribers {
		errs = append(errs, f.close())
	}
	errs = append(errs, r.longLivedClient.Close())
	r.longLivedClient = nil
	return errors.Join(errs...)
}

// runCycle starts the broker, verifies the data that the previous broker left, applies load and kills
// the broker.
func (r *killScenario) runCycle(ctx context.Context) error {
	if r.rand.IntN(4) == 0 {
		if err := r.killDuringStartup(ctx); err != nil {
			return err
		}
	}
	err := r.broker.Start(ctx)
	if err != nil {
		return err
	}
	if err := r.verifyStreams(ctx); err != nil {
		return errors.Join(err, r.killWithStackDump())
	}
	mode := r.rand.IntN(len(fsyncModes))
	if r.rand.IntN(3) > 0 {
		mode = 0
	}
	acks := int64(math.Exp(r.rand.Float64() * math.Log(maxAcksBeforeKill))) // log-uniform
	delay := time.Duration(r.rand.Int64N(int64(maxKillDelay)))
	if err := r.loadAndKill(ctx, r.broker.Process(), mode, acks, delay); err != nil {
		return err
	}
	r.report.Kills++
	return r.verifyOffline()
}

// killDuringStartup starts a broker and kills it after a random delay, whether or not it is ready.
func (r *killScenario) killDuringStartup(ctx context.Context) error {
	b, err := load.LaunchProcess(r.broker.Config)
	if err != nil {
		return err
	}
	<-time.After(time.Duration(r.rand.Int64N(int64(maxStartupKillDelay))))
	r.report.StartupKills++
	_ = b.StopWithSignal(syscall.SIGKILL) // an early exit means a port was in use, or the next start reports the cause
	return nil
}

// verifyStreams waits for the long-lived client's batches in flight, then reads all streams back
// and checks them against the oracle.
func (r *killScenario) verifyStreams(ctx context.Context) error {
	if r.longLivedClient == nil {
		if err := r.startLongLivedClient(ctx); err != nil {
			return err
		}
	}
	// Cover both ways to detect the kill: an idle client notices it by its idle timeout of 6 s, and
	// a sending client gets a reset from the new broker.
	active := r.rand.IntN(5) > 0
	for _, p := range r.publishers {
		if active {
			for i := range p.keys {
				p.sendWithKey(ctx, i)
			}
		}
		if err := p.awaitPendingBatches(ctx); err != nil {
			return err
		}
	}
	c, err := r.dial(ctx)
	if err != nil {
		return err
	}
	defer c.Close()
	for _, mode := range fsyncModes {
		if err := verifyStream(ctx, r.oracle, c, string(mode), shardsPerStream); err != nil {
			return err
		}
	}
	for _, f := range r.subscribers {
		select {
		case <-f.done:
			return errors.Join(f.err, fmt.Errorf("subscription to %s ended unexpectedly", f.stream))
		default:
		}
	}
	return r.kafka.awaitProgress(ctx)
}

// loadAndKill publishes until the broker has acknowledged the given number of batches, keeps
// publishing for the given delay, and then kills the broker.
func (r *killScenario) loadAndKill(ctx context.Context, b *load.Process, mode int, acks int64, delay time.Duration) (err error) {
	c, err := r.dial(ctx)
	if err != nil {
		return err
	}
	defer c.Close()
	var shortLived []*publisher
	for _, m := range []deliveryGuarantee{atMostOnce, atMostOnce, atMostOnce, atLeastOnce, idempotent} {
		p, err := newPublisher(r.oracle, c, string(fsyncModes[mode]), m, r.rand)
		if err != nil {
			return err
		}
		shortLived = append(shortLived, p)
	}
	stop, end := context.WithCancel(ctx)
	defer end()
	var (
		acked   atomic.Int64
		enough  = make(chan struct{})
		wait    sync.WaitGroup
		fails   = make(chan error, len(shortLived)+len(r.publishers))
		onAcked = func() {
			if acked.Add(1) == acks {
				close(enough)
			}
		}
	)
	for _, p := range append(append([]*publisher(nil), shortLived...), r.publishers...) {
		wait.Go(func() {
			if err := p.run(ctx, stop, onAcked); err != nil {
				fails <- err
			}
		})
	}
	wait.Go(func() { r.report.Moves += moveRandomShards(stop, b) })
	select {
	case <-enough:
		<-time.After(delay)
	case err = <-fails:
	case <-b.Exited():
	case <-ctx.Done():
		err = fmt.Errorf("%d of %d batches acknowledged: %w", acked.Load(), acks, ctx.Err())
	}
	if err == nil {
		err = r.broker.Stop(syscall.SIGKILL)
	} else {
		err = errors.Join(err, r.killWithStackDump())
	}
	end()
	wait.Wait()
	close(fails)
	for failure := range fails {
		err = errors.Join(err, failure)
	}
	if err != nil {
		return err
	}
	// Close the short-lived client, so that its batches in flight complete without being resent.
	_ = c.Close() // unsent batches are expected
	for _, p := range shortLived {
		if err := p.awaitPendingBatches(ctx); err != nil {
			return err
		}
	}
	return nil
}

// verifyOffline checks the lanes' files while no broker is running.
func (r *killScenario) verifyOffline() error {
	lanes, err := filepath.Glob(filepath.Join(r.broker.Config.DataDir, "lanes", "lane-*"))
	if err != nil || len(lanes) == 0 {
		return fmt.Errorf("no lanes found in %s (error: %v)", r.config.Dir, err)
	}
	for _, lane := range lanes {
		v, err := wal.Verify(nil, lane)
		if err != nil {
			return fmt.Errorf("offline verification: %w", err)
		}
		if v.DiscardedTail != nil {
			r.report.TornTails++
		}
		if len(v.Corruption) > 0 {
			return fmt.Errorf("offline verification: %s is corrupt after a kill: %+v", lane, v.Corruption)
		}
	}
	return nil
}

// verifyAndShutDown verifies the data that the last kill left, and shuts the broker down gracefully.
func (r *killScenario) verifyAndShutDown(ctx context.Context) error {
	err := r.broker.Start(ctx)
	if err != nil {
		return err
	}
	// The subscriptions need no separate check: the oracle has verified that their records are
	// contiguous and were read back.
	if err := errors.Join(r.verifyStreams(ctx), r.closeLongLivedClient()); err != nil {
		return errors.Join(err, r.killWithStackDump())
	}
	r.report.KafkaSummary, err = r.kafka.check(ctx)
	if err != nil {
		return errors.Join(err, r.killWithStackDump())
	}
	if err := r.broker.Stop(syscall.SIGTERM); err != nil {
		return err
	}
	return r.verifyOffline()
}

// killWithStackDump terminates the broker. The returned error contains the stacks of its goroutines.
func (r *killScenario) killWithStackDump() error { return r.broker.Stop(syscall.SIGQUIT) }
