package cluster_test

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"path"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/cryptotest"
	"testing/synctest"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster"
	"felix/replicate/placement"
	"felix/wal/faultfs"
	"felix/wal/record"
)

var (
	firstSeed = flag.Uint64("seed", 1, "first seed of the simulation")
	seeds     = flag.Uint64("seeds", 3, "how many seeds it runs")
)

// simulate runs a scenario in a new simulated world, and returns a checksum of the time and size of
// every frame sent. It uses one processor and disables garbage collection, so that goroutines run
// in a reproducible order.
func simulate(t *testing.T, seed uint64, scenario func(*world, *history), options ...func(*world)) (trace uint32) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(2 << 30))
	defer debug.SetGCPercent(debug.SetGCPercent(-1))
	runtime.GC()
	cryptotest.SetGlobalRandom(t, seed) // Raft draws its election timeouts from crypto/rand
	synctest.Test(t, func(t *testing.T) {
		w := &world{t: t, seed: seed, rng: rand.New(rand.NewPCG(seed, 0)), startedAt: time.Now(),
			partitioned: map[[2]*machine]bool{}}
		w.publishing = make(chan struct{})
		w.sendingMarker = make(chan struct{})
		w.moveSteps = make(chan moveStep)
		for _, apply := range options {
			apply(w)
		}
		b := &history{w: w, records: map[position]string{}, rejected: map[string]bool{}, finished: map[record.Offset]bool{}}
		defer func() {
			w.locked(func() { trace = w.trace })
			for _, m := range w.machines {
				w.stop(m, true)
			}
			b.clients.Wait()
			w.tasks.Wait()
			if t.Failed() || testing.Verbose() && *seeds == 1 {
				t.Logf("seed %d, again with -run '^%s$' -seed %[1]d -seeds 1\n%[3]s", seed, t.Name(), &w.log)
			}
		}()
		first := w.boot(w.newMachine("a"))
		for _, c := range []model.StreamConfig{
			{Name: "long", Shards: simShards, Retention: model.Retention{MaxAge: 24 * time.Hour}},
			{Name: "short"}, {Name: "cache", Kind: model.KindCache},
		} {
			c.Tenant, c.Namespace, c.Durable = "t", "n", true
			w.must(first.catalog.CreateStreamWithParents(first.ctx, c))
		}
		scenario(w, b)
	})
	return trace
}

func TestSimulation(t *testing.T) {
	for seed := *firstSeed; seed < *firstSeed+*seeds; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) { simulate(t, seed, randomFaults, withScrubber, withCommitDelayBySeed) })
	}
}

// randomFaults grows a standalone broker into a cluster under load, moves, balances and adds shards,
// injects random faults, and verifies the history.
func randomFaults(w *world, b *history) {
	b.startClients()
	b.zoneFetcher(0)
	b.locker()
	jobs := b.startJobs()
	table := b.startTable()
	b.startShardChanges()
	w.growWithFaults(b)
	w.injectFaults(b, 4)
	b.stopClientsAndVerify()
	jobs.verify()
	table.awaitCompacted()
	b.verifyPurged()
	table.verifyPurged()
	b.verifyShardsChanged()
}

// growWithFaults turns the first machine into a cluster, with power cuts in between.
func (w *world) growWithFaults(b *history) {
	w.waitUpTo(time.Second)
	b.pickMachineDuringMove()
	w.bootstrap(w.machines[0])
	for _, name := range []string{"b", "c", "d", "e"}[:2+w.rng.IntN(3)] {
		w.join(w.newMachine(name))
		for w.rng.IntN(2) == 0 { // while the lanes grow from one replica to three
			w.waitUpTo(100 * time.Millisecond)
			w.powerCut(b.pickMachineDuringMove())()
		}
	}
	w.awaitStable()
}

// injectFaults injects and undoes random faults, up to three in each round.
func (w *world) injectFaults(b *history, rounds int) {
	for range rounds {
		if w.rng.IntN(3) == 0 {
			losses := []func(*history, *machine){
				w.restoreOldImage, w.corruptSegments, w.emptyDisk, w.clone, w.setClockYearAhead,
				w.failingDisk, w.drain, w.corruptTail, w.corruptTail, w.corruptOldRecord,
				w.moveDuringOutage, w.moveDuringOutage,
			}
			w.awaitStable() // three replicas tolerate one loss of data at a time
			losses[w.rng.IntN(len(losses))](b, b.pickMachineDuringMove())
			w.awaitStable()
			continue
		}
		var undos []func()
		for range 1 + w.rng.IntN(3) {
			faults := []func(*machine) func(){
				w.kill, w.powerCut, w.plannedStop, w.isolate, w.partitionRandomly, w.makeNetworkFlaky, w.limitLink,
				w.slowDisk, w.fillDisk, w.stepClock, w.move, w.changeAllAddrs, w.stallCatalog, w.stallLane,
				w.starve, w.losePackets,
			}
			undos = append(undos, faults[w.rng.IntN(len(faults))](b.pickMachineDuringMove()))
			w.waitUpTo(4 * time.Second)
		}
		for _, i := range w.rng.Perm(len(undos)) {
			undos[i]()
			w.waitUpTo(time.Second)
		}
	}
}

func (b *history) startClients() {
	for shard := range simShards {
		b.producer(shard)
	}
	b.publisher("long", 0)
	b.publisher("short", 0)
	b.deleter()
	b.subscriber(0)
	b.worker(1)
	b.counter()
	b.reader()
	b.reader()
}

func (b *history) stopClients() {
	b.w.awaitStable()
	b.done.Store(true)
	var ended atomic.Bool
	b.w.tasks.Go(func() { b.clients.Wait(); ended.Store(true) })
	b.w.eventually("every client gets a response", ended.Load)
}

func (b *history) stopClientsAndVerify() {
	b.stopClients()
	b.w.awaitBalancerAtRest()
	b.w.awaitMovesAtRest()
	for shard := range b.w.running()[0].stream("long").Shards() {
		b.verifyShard("long", shard)
	}
	b.verifyShard("short", 0)
	b.w.awaitStable()
	b.w.logf("%d records were acknowledged or seen", b.responses)
}

// waitUpTo sleeps for a random time up to most. Half of the time it then waits for a publish to be
// in flight.
func (w *world) waitUpTo(most time.Duration) {
	d := time.Duration(w.rng.Int64N(int64(most)))
	if sleep(d); w.rng.IntN(2) == 0 {
		select {
		case <-w.publishing:
			sleep(w.jitter("scenario", 2*time.Millisecond))
		case <-time.After(most - d):
		}
	}
}

// pickMachine returns a random machine, with a bias towards the leader of a busy lane.
func (w *world) pickMachine() *machine {
	for _, p := range w.running() {
		if p.shard("long", 0).ServedLocally() && w.rng.IntN(2) == 0 {
			return p.m
		}
	}
	return w.machines[w.rng.IntN(len(w.machines))]
}

// The following faults lose no data. Each returns a function that undoes it.

func (w *world) restart(m *machine) func() {
	return func() {
		if m.process == nil {
			w.logf("%s starts", m.name)
			w.boot(m)
		}
	}
}

func (w *world) kill(m *machine) func() {
	w.logf("%s is killed", m.name)
	w.stop(m, false)
	return w.restart(m)
}

func (w *world) powerCut(m *machine) func() {
	w.logf("%s loses power", m.name)
	w.stop(m, true)
	return w.restart(m)
}

func (w *world) plannedStop(m *machine) func() {
	if p := m.process; p != nil {
		w.logf("%s transfers leadership", m.name)
		ctx, cancel := context.WithTimeout(p.ctx, 3*time.Second+1)
		defer cancel()
		p.node.TransferLeadership(ctx)
	}
	return w.kill(m)
}

func (w *world) partition(condition func(from, to *machine) bool) func() {
	w.locked(func() {
		for _, from := range w.machines {
			for _, to := range w.machines {
				w.partitioned[[2]*machine{from, to}] = condition(from, to)
			}
		}
	})
	return func() {
		w.logf("the partition ends")
		w.locked(func() { clear(w.partitioned) })
	}
}

// isolate partitions a running machine from the others, in one or both directions.
func (w *world) isolate(m *machine) func() {
	ways := 1 + w.rng.IntN(3)
	w.logf("%s is cut off, ways %02b", m.name, ways)
	return w.partition(func(from, to *machine) bool { return from == m && ways&1 != 0 || to == m && ways&2 != 0 })
}

func (w *world) partitionRandomly(*machine) func() {
	w.logf("the network falls apart")
	return w.partition(func(_, _ *machine) bool { return w.rng.IntN(3) == 0 })
}

func (w *world) makeNetworkFlaky(*machine) func() {
	w.logf("the network drops, delays, repeats and reorders")
	w.locked(func() { w.flaky = true })
	return func() { w.locked(func() { w.flaky = false }) }
}

func (w *world) slowDisk(m *machine) func() {
	m.syncDelay.Store(w.rng.Int64N(int64(time.Millisecond) << w.rng.IntN(13)))
	w.logf("the disk of %s takes %v", m.name, time.Duration(m.syncDelay.Load()))
	return func() { m.syncDelay.Store(0) }
}

func (w *world) fillDisk(m *machine) func() {
	w.logf("the disk of %s is full", m.name)
	m.disk.ConsumeSpace(diskBytes)
	w.waitUpTo(15 * time.Second)
	return func() { m.disk.ConsumeSpace(-diskBytes) }
}

// stallCatalog lets a machine's catalog fall behind its lanes.
func (w *world) stallCatalog(m *machine) func() {
	w.logf("the catalog of %s stalls", m.name)
	m.journalFails.Store(true)
	return func() { m.journalFails.Store(false) }
}

// stallLane lets a machine's replica of one lane fall behind its catalog.
func (w *world) stallLane(m *machine) func() {
	p := w.randomProcess(w.rng)
	if p == nil {
		return func() {}
	}
	lanes := p.catalog.Layout().DataLanes()
	lane := lanes[w.rng.IntN(len(lanes))].ID
	w.logf("lane %d on %s exchanges no Raft messages", lane, m.name)
	return w.dropRaft(lane, m)
}

func (w *world) stepClock(m *machine) func() {
	m.skew.Store(-w.rng.Int64N(int64(time.Second) << w.rng.IntN(13)))
	w.logf("the clock of %s steps by %v", m.name, time.Duration(m.skew.Load()))
	return func() { m.skew.Store(w.randomSkew(m)) }
}

func (w *world) move(m *machine) func() {
	if p := w.randomProcess(w.rng); p != nil {
		lane := p.shard([]string{"long", "short", "cache"}[w.rng.IntN(3)], 0).LaneID()
		_, err := p.node.ExecuteCommand(p.ctx, false, func(v *placement.View) (*placement.Step, error) { return v.PinLeader(lane, m.name) })
		w.logf("lane %d is to move to %s: %v", lane, m.name, err)
		if w.waitUpTo(20 * time.Millisecond); w.rng.IntN(2) == 0 {
			return w.powerCut(w.pickMachine())
		}
	}
	return func() {}
}

// changeAllAddrs cuts the power of all machines, which restart with new addresses.
func (w *world) changeAllAddrs(*machine) func() {
	for _, m := range w.machines {
		w.powerCut(m)
		w.locked(func() { m.addr = w.newAddr() })
	}
	return func() {
		for _, m := range w.machines {
			w.restart(m)()
		}
	}
}

// The following faults lose data or take long to recover from.

// restoreOldImage reverts a disk to its state of a few seconds earlier. With --rejoin it also cuts
// the power of a random machine.
func (w *world) restoreOldImage(_ *history, m *machine) {
	var journal [][]byte
	w.locked(func() { journal = m.journal })
	disk := m.disk.Crash(faultfs.KeepUnsynced, w.rng)
	w.waitUpTo(5 * time.Second)
	w.kill(m)
	rejoin := w.rng.IntN(2) == 0
	if !rejoin { // without --rejoin, only a surviving leader can detect the loss
		sleep(5 * time.Second)
	}
	w.logf("%s is put back from an image, rejoin %v", m.name, rejoin)
	m.disk, m.journal, m.rejoin = disk, journal, rejoin
	if <-w.boot(m).started; rejoin {
		defer w.powerCut(w.pickMachine())()
	}
	sleep(4 * time.Second)
}

// corruptSegments flips bits in a machine's segments and index files, and lets a restart or a read
// detect them.
func (w *world) corruptSegments(_ *history, m *machine) {
	w.logf("the disk of %s is corrupted", m.name)
	lane := cluster.LaneDir("lanes", m.process.shard("long", 0).LaneID()) + "/"
	for _, name := range m.disk.FileNames() {
		isData := slices.Contains([]string{".seg", ".compacted", ".index"}, path.Ext(name))
		if strings.HasPrefix(name, lane) && isData && w.rng.IntN(2) == 0 && w.corrupted == nil {
			// corruption that is never read stays unrepaired
			defer func() { w.corrupted = m }()
			blocks := max(int64(len(m.disk.ReadFile(name)))/4096, 1)
			m.disk.FlipBit(name, 4096*((2+w.rng.Int64N(14))%blocks)+w.rng.Int64N(300), 3)
		}
	}
	if w.rng.IntN(2) == 0 {
		start := w.kill(m)
		sleep(5 * time.Second)
		start()
	}
	sleep(4 * time.Second)
	m.process.contents(m.process.shard("long", 0))
	w.kill(m) // a restart detects the remaining corruption before the next fault
	sleep(5 * time.Second)
	w.boot(m)
	sleep(4 * time.Second)
}

func (w *world) emptyDisk(_ *history, m *machine) {
	w.powerCut(m)
	w.logf("%s comes back empty", m.name)
	m.disk = faultfs.New(diskBytes)
	w.join(m)
}

// clone starts a second process from a disk image of a running machine.
func (w *world) clone(_ *history, m *machine) {
	w.logf("%s is cloned", m.name)
	twin := w.newMachine(m.name + "'")
	w.locked(func() { twin.id, twin.journal = m.id, m.journal })
	twin.disk = m.disk.Crash(faultfs.KeepUnsynced, w.rng)
	w.boot(twin)
	w.waitUpTo(6 * time.Second)
	w.stop(twin, true)
	w.locked(func() { w.machines = w.machines[:len(w.machines)-1] })
}

func (w *world) setClockYearAhead(_ *history, m *machine) {
	w.kill(m)
	w.logf("the clock of %s is a year ahead", m.name)
	m.skew.Store(int64(365 * 24 * time.Hour))
	w.boot(m)
	w.waitUpTo(3 * time.Second)
	defer w.kill(w.pickMachine())()
	w.waitUpTo(5 * time.Second)
	w.kill(m)
	m.skew.Store(w.randomSkew(m))
	w.boot(m)
}

func (w *world) failingDisk(_ *history, m *machine) {
	w.logf("the disk of %s fails", m.name)
	m.syncFails.Store(true)
	w.waitUpTo(5 * time.Second)
	defer w.powerCut(m)()
	m.syncFails.Store(false)
}

// drain removes a node, or drains and undrains it.
func (w *world) drain(_ *history, m *machine) {
	if len(w.machines) > 3 && slices.Index(w.machines, m) > 2 {
		w.command(func(v *placement.View) (*placement.Step, error) { return v.RemoveNode(m.name) })
		w.eventually(m.name+" is removed", func() bool {
			return w.machines[0].process.catalog.Layout().Node(m.id).State == placement.Removed
		})
		w.kill(m)
		w.locked(func() { w.machines = slices.DeleteFunc(w.machines, func(o *machine) bool { return o == m }) })
		return
	}
	w.command(func(v *placement.View) (*placement.Step, error) { return v.DrainNode(m.name) })
	w.waitUpTo(100 * time.Millisecond)
	w.powerCut(w.pickMachine())()
	w.command(func(v *placement.View) (*placement.Step, error) { return v.UndrainNode(m.name) })
}

// command retries an operator command until it succeeds.
func (w *world) command(c cluster.Command) {
	w.eventually("a command is taken", func() bool {
		p := w.running()[0]
		_, err := p.node.ExecuteCommand(p.ctx, false, c)
		return err == nil && p.catalog.CatchUp(p.ctx) == nil
	})
}
