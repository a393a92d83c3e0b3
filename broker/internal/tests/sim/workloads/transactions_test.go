package workloads

import (
	"cmp"
	"flag"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"felix/broker/internal/catalog"
	"felix/broker/internal/tests/sim"
	"felix/client"
	"felix/perf/txncheck"
)

var logRequests = flag.Bool("requests", false, "add the requests of transactional producers to the simulation's log")

// coordinatorStores lists the internal streams of the two coordinators.
var coordinatorStores = []string{"transactions", "kafka-groups"}

// The test runs one seed unless -seeds is set. A seed repeats its faults but not its exact history, because the
// listeners and the Go client draw their own random numbers.
func TestTransactionsUnderRandomFaults(t *testing.T) {
	count := uint64(1)
	flag.Visit(func(f *flag.Flag) {
		if f.Name == "seeds" {
			count = *sim.Seeds
		}
	})
	for seed := *sim.FirstSeed; seed < *sim.FirstSeed+count; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			sim.Run(t, seed, transactionsUnderFaults, sim.WithListeners, sim.WithCommitDelayBySeed)
		})
	}
}

// transactionsUnderFaults runs the workload of package txncheck while shards move, streams grow and faults occur.
func transactionsUnderFaults(w *sim.World, b *sim.History) {
	first := w.Machines[0].Process
	w.Bootstrap(first.Machine)
	for _, name := range []string{"b", "c", "d"}[:2+w.Rand.IntN(2)] {
		w.Join(w.NewMachine(name))
	}
	w.AwaitStable()
	config := txncheck.Config{Seed: w.Seed, MaxPause: 600 * time.Millisecond, MaxRecordBytes: 80 << 10}
	if *logRequests {
		config.Logf = w.Logf
	}
	for _, m := range w.Machines {
		config.KafkaAddrs = append(config.KafkaAddrs, m.ClientAddr(sim.KafkaPort).String())
	}
	for i, options := range [][]client.Option{nil, {client.WithZone(w.Machines[1].Zone)}} {
		c := w.Dial(w.Machines[i], options...)
		defer c.Close()
		config.Clients = append(config.Clients, c)
	}
	workload, err := txncheck.Start(w.ClientContext(), config)
	w.Must(err)
	defer workload.Close()
	w.Must(workload.AwaitProgress())
	moveContinuously(b, txncheck.Streams)
	moveContinuously(b, coordinatorStores)

	const rounds = 3
	growthRound := w.Rand.IntN(rounds)
	for round := range rounds {
		if round == growthRound {
			w.Must(workload.Grow())
		}
		crashDuringMarkers(w)
		disturbTransactions(w, b)
		w.Must(workload.AwaitProgress())
	}
	b.StopClients()
	w.Must(workload.Finish())
	awaitNoOpenTransaction(w)
	w.T.Logf("%s, %d moves", workload.Summary(), w.Switches.Load())
}

// crashDuringMarkers stops up to three machines in turn, each shortly after some coordinator has begun to send a
// marker.
func crashDuringMarkers(w *sim.World) {
	for range w.Rand.IntN(4) {
		select {
		case <-w.SendingMarker:
			sim.Sleep(w.Jitter("scenario", 2*time.Millisecond))
		case <-time.After(3 * time.Second):
		}
		stop := []func(*sim.Machine) func(){w.Kill, w.PowerCut}[w.Rand.IntN(2)]
		restart := stop(w.Machines[w.Rand.IntN(len(w.Machines))])
		w.WaitUpTo(300 * time.Millisecond)
		restart()
		w.WaitUpTo(time.Second)
	}
}

// disturbTransactions injects one loss of data or several overlapping faults, and ends them.
func disturbTransactions(w *sim.World, b *sim.History) {
	randomMachine := func() *sim.Machine { return w.Machines[w.Rand.IntN(len(w.Machines))] }
	if w.Rand.IntN(5) == 0 {
		losses := []func(*sim.History, *sim.Machine){
			w.RestoreOldImage, w.EmptyDisk, w.SetClockYearAhead, w.FailingDisk, w.Drain,
		}
		w.AwaitStable()
		losses[w.Rand.IntN(len(losses))](b, randomMachine())
		w.AwaitStable()
		return
	}
	faults := []func(*sim.Machine) func(){
		w.Kill, w.PowerCut, w.PlannedStop, w.Pause, w.Isolate, w.PartitionRandomly, w.MakeNetworkFlaky, w.DelayRequests,
		w.SlowDisk, w.FillDisk, w.StepClock, w.ChangeAllAddrs, w.StallCatalog, w.StallLane,
	}
	var undos []func()
	for range 1 + w.Rand.IntN(3) {
		undos = append(undos, faults[w.Rand.IntN(len(faults))](randomMachine()))
		w.WaitUpTo(4 * time.Second)
	}
	for _, i := range w.Rand.Perm(len(undos)) {
		undos[i]()
		w.WaitUpTo(time.Second)
	}
}

// moveContinuously starts a client that moves random shards of the named streams, which may be internal. The client
// does not end before it has started a move.
func moveContinuously(b *sim.History, names []string) {
	hasMoved := false
	b.RunClient(func(p *sim.Process, rng *rand.Rand) bool {
		name := names[rng.IntN(len(names))]
		stream := cmp.Or(p.Stream(name), p.Catalog.InternalStream(name))
		if stream == nil {
			return false
		}
		lanes := p.Catalog.Layout().DataLanes()
		_, err := p.Catalog.Moves.Start(p.Ctx, catalog.MoveRequest{
			Stream: stream, Shard: rng.Uint32N(stream.ShardCount()), ToLane: lanes[rng.IntN(len(lanes))].ID,
		})
		hasMoved = hasMoved || err == nil
		return hasMoved
	})
}

// awaitNoOpenTransaction also finds the hanging transactions that do not block a client.
func awaitNoOpenTransaction(w *sim.World) {
	w.Eventually("no participant has a "+string(txncheck.Hanging), func() bool {
		for _, p := range w.Running() {
			for _, resource := range p.Listeners.Resources {
				if open, err := resource.ListOpen(p.Ctx); err != nil || len(open) > 0 {
					w.Logf("%s has the open transactions %+v: %v", p.Machine.Name, open, err)
					return false
				}
			}
		}
		return true
	})
}
