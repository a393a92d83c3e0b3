package cluster_test

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"felix/broker/internal/base/txn"
	"felix/broker/internal/catalog"
	"felix/client"
	"felix/core"
	"felix/core/compat"
	"felix/core/pace"
	"felix/perf/txncheck"
)

var logRequests = flag.Bool("requests", false, "add the requests of transactional producers to the simulation's log")

// coordinatorStores lists the internal streams of the two coordinators.
var coordinatorStores = []string{"transactions", "kafka-groups"}

// The test runs one seed unless -seeds is set. A seed repeats its faults but not its exact history, because the listeners
// and the Go client draw their own random numbers.
func TestTransactionsUnderRandomFaults(t *testing.T) {
	count := uint64(1)
	flag.Visit(func(f *flag.Flag) {
		if f.Name == "seeds" {
			count = *seeds
		}
	})
	for seed := *firstSeed; seed < *firstSeed+count; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			simulate(t, seed, transactionsUnderFaults, withListeners, withCommitDelayBySeed)
		})
	}
}

// transactionsUnderFaults runs the workload of package txncheck while shards move, streams grow and faults occur.
func transactionsUnderFaults(w *world, b *history) {
	first := w.machines[0].process
	w.must(first.catalog.FinalizeStandalone(first.ctx, compat.Transactions.Since))
	w.bootstrap(first.m)
	for _, name := range []string{"b", "c", "d"}[:2+w.rng.IntN(2)] {
		w.join(w.newMachine(name))
	}
	w.awaitStable()
	config := txncheck.Config{Seed: w.seed, MaxPause: 600 * time.Millisecond, MaxRecordBytes: 80 << 10}
	if *logRequests {
		config.Logf = w.logf
	}
	for _, m := range w.machines {
		config.KafkaAddrs = append(config.KafkaAddrs, m.clientAddr(kafkaPort).String())
	}
	for i, options := range [][]client.Option{nil, {client.WithZone(w.machines[1].zone)}} {
		c := w.dial(w.machines[i], options...)
		defer c.Close()
		config.Clients = append(config.Clients, c)
	}
	workload, err := txncheck.Start(w.clientContext(), config)
	w.must(err)
	defer workload.Close()
	w.must(workload.AwaitProgress())
	b.moveContinuously(txncheck.Streams)
	b.moveContinuously(coordinatorStores)

	const rounds = 3
	growthRound := w.rng.IntN(rounds)
	for round := range rounds {
		if round == growthRound {
			w.must(workload.Grow())
		}
		w.crashDuringMarkers()
		w.disturbTransactions(b)
		w.must(workload.AwaitProgress())
	}
	b.stopClients()
	w.must(workload.Finish())
	w.awaitNoOpenTransaction()
	w.t.Logf("%s, %d moves", workload.Summary(), w.switches.Load())
}

// crashDuringMarkers stops up to three machines in turn, each shortly after some coordinator has begun to send a marker.
func (w *world) crashDuringMarkers() {
	for range w.rng.IntN(4) {
		select {
		case <-w.sendingMarker:
			sleep(w.jitter("scenario", 2*time.Millisecond))
		case <-time.After(3 * time.Second):
		}
		stop := []func(*machine) func(){w.kill, w.powerCut}[w.rng.IntN(2)]
		restart := stop(w.machines[w.rng.IntN(len(w.machines))])
		w.waitUpTo(300 * time.Millisecond)
		restart()
		w.waitUpTo(time.Second)
	}
}

// disturbTransactions injects one loss of data or several overlapping faults, and ends them.
func (w *world) disturbTransactions(b *history) {
	randomMachine := func() *machine { return w.machines[w.rng.IntN(len(w.machines))] }
	if w.rng.IntN(5) == 0 {
		losses := []func(*history, *machine){w.restoreOldImage, w.emptyDisk, w.setClockYearAhead, w.failingDisk, w.drain}
		w.awaitStable()
		losses[w.rng.IntN(len(losses))](b, randomMachine())
		w.awaitStable()
		return
	}
	faults := []func(*machine) func(){
		w.kill, w.powerCut, w.plannedStop, w.pause, w.isolate, w.partitionRandomly, w.makeNetworkFlaky, w.delayRequests,
		w.slowDisk, w.fillDisk, w.stepClock, w.changeAllAddrs, w.stallCatalog, w.stallLane,
	}
	var undos []func()
	for range 1 + w.rng.IntN(3) {
		undos = append(undos, faults[w.rng.IntN(len(faults))](randomMachine()))
		w.waitUpTo(4 * time.Second)
	}
	for _, i := range w.rng.Perm(len(undos)) {
		undos[i]()
		w.waitUpTo(time.Second)
	}
}

// pause blocks the event loops of a machine for a few seconds.
func (w *world) pause(m *machine) func() {
	if p := m.process; p != nil {
		duration := time.Duration(w.rng.Int64N(int64(5 * time.Second)))
		w.logf("%s pauses for %v", m.name, duration)
		for _, loop := range p.group.Loops() {
			w.must(loop.PostOffCore(core.Func(func(*core.Loop) { pace.Sleep(p.ctx, duration) })))
		}
	}
	return func() {}
}

// delayRequests delays the requests and responses that a machine sends to its peers, but not its Raft messages.
func (w *world) delayRequests(m *machine) func() {
	m.requestDelay.Store(w.rng.Int64N(int64(4*time.Second) >> w.rng.IntN(8)))
	w.logf("the requests of %s take %v", m.name, time.Duration(m.requestDelay.Load()))
	return func() { m.requestDelay.Store(0) }
}

// moveContinuously starts a client that moves random shards of the named streams, which may be internal. The client
// does not end before it has started a move.
func (b *history) moveContinuously(names []string) {
	hasMoved := false
	b.runClient(func(p *process, rng *rand.Rand) bool {
		name := names[rng.IntN(len(names))]
		stream := cmp.Or(p.stream(name), p.catalog.InternalStream(name))
		if stream == nil {
			return false
		}
		lanes := p.catalog.Layout().DataLanes()
		_, err := p.catalog.Moves.Start(p.ctx, catalog.MoveRequest{
			Stream: stream, Shard: rng.Uint32N(stream.ShardCount()), ToLane: lanes[rng.IntN(len(lanes))].ID,
		})
		hasMoved = hasMoved || err == nil
		return hasMoved
	})
}

// awaitNoOpenTransaction also finds the hanging transactions that do not block a client.
func (w *world) awaitNoOpenTransaction() {
	w.eventually("no participant has a "+string(txncheck.Hanging), func() bool {
		for _, p := range w.running() {
			for _, resource := range p.listeners.resources {
				if open, err := resource.ListOpen(p.ctx); err != nil || len(open) > 0 {
					w.logf("%s has the open transactions %+v: %v", p.m.name, open, err)
					return false
				}
			}
		}
		return true
	})
}

// delaySometimes sleeps for up to 200 ms in one of eight calls.
func (p *process) delaySometimes(subject string) {
	if p.w.jitter("whether "+subject, 8) == 0 {
		pace.Sleep(p.ctx, p.w.jitter(subject, 200*time.Millisecond))
	}
}

// A slowCoordinator lets markers overtake the responses to Enlist.
type slowCoordinator struct {
	txn.Coordinator
	p *process
}

func (c slowCoordinator) Enlist(ctx context.Context, e txn.Enlistment) (txn.ID, error) {
	defer c.p.delaySometimes(e.Key.Name)
	return c.Coordinator.Enlist(ctx, e)
}

// unreliableMarkers delays some markers, and repeats others during later transactions.
type unreliableMarkers struct {
	txn.Resource
	p *process
}

func (r unreliableMarkers) End(ctx context.Context, key txn.Key, participant txn.Participant, m txn.Marker) error {
	p, subject := r.p, fmt.Sprint(participant, m)
	select {
	case p.w.sendingMarker <- struct{}{}:
	default:
	}
	p.delaySometimes(subject)
	if p.w.jitter("repeat "+subject, 4) == 0 {
		p.movers.Go(func() {
			pace.Sleep(p.ctx, p.w.jitter(subject, time.Second))
			_ = r.Resource.End(p.ctx, key, participant, m) // the coordinator does not wait for this copy
		})
	}
	return r.Resource.End(ctx, key, participant, m)
}
