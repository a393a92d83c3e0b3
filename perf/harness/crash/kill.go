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
	"time"

	"felix/client"
	"felix/perf/load"
	"felix/wal"
)

// Config says what Run does.
type Config struct {
	Felixd string // the program
	Dir    string // gets a data directory; what is in it when Run fails is left there
	Cycles int    // kills under load
	Seed   uint64
	Args   []string // further arguments of felixd
}

// A Report is what Run has seen.
type Report struct {
	Kills, StartKills int   // under load; of brokers that were starting
	Acked             int64 // records acknowledged
	Seen              int64 // records that subscriptions delivered
	Read              int64 // records read back, again in each cycle
	TornEnds          int   // lanes whose end was torn by a kill
}

const (
	shards        = 6
	cycleTimeout  = 1 * time.Minute // a cycle takes seconds; this ends one that hangs
	maxAcks       = 2000            // batches acknowledged before a kill, at most
	maxKillDelay  = 3 * time.Millisecond
	maxStartDelay = 60 * time.Millisecond
)

// modes are the names of the streams, and how they are synced.
var modes = [...]load.Durability{load.OnCommit, load.Periodic, load.NoSync}

type run struct {
	c      Config
	rand   *rand.Rand
	report Report

	host       *host
	ledger     *ledger
	survivor   *client.Client // lives through the kills
	publishers []*publisher   // its, one per mode
	followers  []*follower    // its, one per mode
}

// Run kills brokers on one data directory. The first thing that does not hold ends it. What is read back in each cycle
// is all of the directory: beyond some 20 cycles take another one.
func Run(ctx context.Context, c Config) (_ Report, err error) {
	r := &run{c: c, rand: rand.New(rand.NewPCG(c.Seed, 0)), ledger: newLedger()}
	r.host = &host{felixd: c.Felixd, dir: c.Dir, args: c.Args}
	if err := r.bounded(ctx, r.create); err != nil {
		return r.report, fmt.Errorf("create the streams: %w", err)
	}
	defer func() { err = errors.Join(err, r.endSurvivors()) }()
	for i := range c.Cycles {
		if err := r.bounded(ctx, r.cycle); err != nil {
			return r.report, fmt.Errorf("cycle %d: %w", i, err)
		}
	}
	err = r.bounded(ctx, r.last)
	l := &r.ledger.counts
	r.report.Acked, r.report.Seen, r.report.Read = l.acked, l.seen, l.read
	return r.report, err
}

func (r *run) bounded(ctx context.Context, f func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, cycleTimeout)
	defer cancel()
	return f(ctx)
}

// create makes a stream per mode and kills the broker at once: the catalog must then hold them.
func (r *run) create(ctx context.Context) error {
	b, err := r.host.start(ctx)
	if err != nil {
		return err
	}
	for _, mode := range modes {
		err = errors.Join(err, b.Felix().CreateStream(ctx, string(mode), load.Config{Shards: shards, Durability: mode}))
	}
	return errors.Join(err, kill(b))
}

func (r *run) dial(ctx context.Context, opts ...client.Option) (*client.Client, error) {
	opts = append(opts, client.WithTransport(transport))
	return client.Dial(ctx, r.host.ready.Listen,
		append(opts, client.WithCAFile(r.host.ready.CAFile), client.WithTuning(client.Tuning{CloseTimeout: 100 * time.Millisecond}))...)
}

// startSurvivors makes the client that lives as long as the directory.
func (r *run) startSurvivors(ctx context.Context) (err error) {
	r.survivor, err = r.dial(ctx, client.WithTuning(client.Tuning{Deadline: settleTimeout}))
	if err != nil {
		return err
	}
	for _, mode := range modes {
		p, err := newPublisher(r.ledger, r.survivor, string(mode), idempotent, r.rand)
		if err != nil {
			return err
		}
		p.mustAnswer = true
		r.publishers = append(r.publishers, p)
		f, err := follow(ctx, r.ledger, r.survivor, string(mode))
		if err != nil {
			return err
		}
		r.followers = append(r.followers, f)
	}
	return nil
}

// endSurvivors closes what lives as long as the directory. Only the first call does something.
func (r *run) endSurvivors() error {
	if r.survivor == nil {
		return nil
	}
	var errs []error
	for _, f := range r.followers {
		errs = append(errs, f.close())
	}
	errs = append(errs, r.survivor.Close())
	r.survivor = nil
	return errors.Join(errs...)
}

// cycle starts the broker, verifies what the last one left, loads it and kills it.
func (r *run) cycle(ctx context.Context) error {
	if r.rand.IntN(4) == 0 {
		if err := r.killStarting(ctx); err != nil {
			return err
		}
	}
	b, err := r.host.start(ctx)
	if err != nil {
		return err
	}
	if err := r.verify(ctx); err != nil {
		return errors.Join(err, dump(b))
	}
	mode := r.rand.IntN(len(modes))
	if r.rand.IntN(3) > 0 {
		mode = 0
	}
	acks := int64(math.Exp(r.rand.Float64() * math.Log(maxAcks))) // as often 1 to 10 as 200 to 2,000
	delay := time.Duration(r.rand.Int64N(int64(maxKillDelay)))
	if err := r.load(ctx, b, mode, acks, delay); err != nil {
		return err
	}
	r.report.Kills++
	return r.offline()
}

// killStarting kills a broker some time after its start, ready or not.
func (r *run) killStarting(ctx context.Context) error {
	b, err := load.LaunchProcess(r.host.config())
	if err != nil {
		return err
	}
	<-time.After(time.Duration(r.rand.Int64N(int64(maxStartDelay))))
	r.report.StartKills++
	_ = kill(b) // a broker that had ended by itself found a port taken, or the start that follows says why
	return nil
}

// verify lets everything that lived through the kill settle, and reads all streams back.
func (r *run) verify(ctx context.Context) error {
	if r.survivor == nil {
		if err := r.startSurvivors(ctx); err != nil {
			return err
		}
	}
	// A client that only waits learns of the kill by its idle timeout of 6 s; one that sends is told by the new broker.
	active := r.rand.IntN(5) > 0
	for _, p := range r.publishers {
		if active {
			for i := range p.keys {
				p.sendTo(ctx, i)
			}
		}
		if err := p.settle(ctx); err != nil {
			return err
		}
	}
	c, err := r.dial(ctx)
	if err != nil {
		return err
	}
	defer c.Close()
	for _, mode := range modes {
		if err := verify(ctx, r.ledger, c, string(mode), shards); err != nil {
			return err
		}
	}
	for _, f := range r.followers {
		select {
		case <-f.ended:
			return errors.Join(f.err, fmt.Errorf("the subscription of %s has ended", f.stream))
		default:
		}
	}
	return nil
}

// load publishes until the broker has acknowledged acks batches, and kills it a moment later.
func (r *run) load(ctx context.Context, b *load.Process, mode int, acks int64, delay time.Duration) (err error) {
	c, err := r.dial(ctx)
	if err != nil {
		return err
	}
	defer c.Close()
	var mortals []*publisher
	for _, m := range []manner{plain, plain, plain, atLeastOnce, idempotent} {
		p, err := newPublisher(r.ledger, c, string(modes[mode]), m, r.rand)
		if err != nil {
			return err
		}
		mortals = append(mortals, p)
	}
	stop, end := context.WithCancel(ctx)
	defer end()
	var (
		acked   atomic.Int64
		enough  = make(chan struct{})
		wait    sync.WaitGroup
		fails   = make(chan error, len(mortals)+len(r.publishers))
		onAcked = func() {
			if acked.Add(1) == acks {
				close(enough)
			}
		}
	)
	for _, p := range append(append([]*publisher(nil), mortals...), r.publishers...) {
		wait.Go(func() {
			if err := p.run(ctx, stop, onAcked); err != nil {
				fails <- err
			}
		})
	}
	select {
	case <-enough:
		<-time.After(delay)
	case err = <-fails:
	case <-b.Ended():
	case <-ctx.Done():
		err = fmt.Errorf("%d of %d batches acknowledged: %w", acked.Load(), acks, ctx.Err())
	}
	if err == nil {
		err = kill(b)
	} else {
		err = errors.Join(err, dump(b))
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
	// The mortals' client ends with what it knows.
	_ = c.Close() // that nobody took the rest is the point
	for _, p := range mortals {
		if err := p.settle(ctx); err != nil {
			return err
		}
	}
	return nil
}

// offline reads the lanes as a killed broker left them.
func (r *run) offline() error {
	lanes, err := filepath.Glob(filepath.Join(r.host.dir, "data", "lanes", "lane-*"))
	if err != nil || len(lanes) == 0 {
		return fmt.Errorf("lanes in %s: %v, %w", r.host.dir, lanes, err)
	}
	for _, lane := range lanes {
		v, err := wal.Verify(nil, lane)
		if err != nil {
			return fmt.Errorf("offline: %w", err)
		}
		if v.DiscardedTail != nil {
			r.report.TornEnds++
		}
		if len(v.Corruption) > 0 {
			return fmt.Errorf("offline: %s is damaged after a kill: %+v", lane, v.Corruption)
		}
	}
	return nil
}

// last verifies what the last kill left and ends a broker in order.
func (r *run) last(ctx context.Context) error {
	b, err := r.host.start(ctx)
	if err != nil {
		return err
	}
	// The subscriptions' books: contiguous up to where they are, and all of it read back, or the ledger had objected.
	if err := errors.Join(r.verify(ctx), r.endSurvivors()); err != nil {
		return errors.Join(err, dump(b))
	}
	if err := b.Stop(); err != nil {
		return err
	}
	return r.offline()
}
