package sim

import (
	"context"
	"flag"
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
	"felix/core"
	"felix/core/pace"
	"felix/replicate/placement"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// FirstSeed and Seeds are the flags that select the seeds.
var (
	FirstSeed = flag.Uint64("seed", 1, "first seed of the simulation")
	Seeds     = flag.Uint64("seeds", 3, "how many seeds it runs")
)

// Run runs a scenario in a new simulated world, and returns a checksum of the time and size of
// every frame sent. It uses one processor and disables garbage collection, so that goroutines run
// in a reproducible order.
func Run(t *testing.T, seed uint64, scenario func(*World, *History), options ...func(*World)) (trace uint32) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(2 << 30))
	defer debug.SetGCPercent(debug.SetGCPercent(-1))
	runtime.GC()
	cryptotest.SetGlobalRandom(t, seed) // Raft draws its election timeouts from crypto/rand
	synctest.Test(t, func(t *testing.T) {
		w := &World{T: t, Seed: seed, Rand: rand.New(rand.NewPCG(seed, 0)), StartedAt: time.Now(),
			Partitioned: map[[2]*Machine]bool{}}
		w.publishing = make(chan struct{})
		w.SendingMarker = make(chan struct{})
		w.MoveSteps = make(chan moveStep)
		for _, apply := range options {
			apply(w)
		}
		b := &History{
			World: w, Records: map[Position]string{}, rejected: map[string]bool{}, finished: map[record.Offset]bool{},
		}
		defer func() {
			w.Locked(func() { trace = w.trace })
			for _, m := range w.Machines {
				w.Stop(m, true)
			}
			b.Clients.Wait()
			w.Tasks.Wait()
			if t.Failed() || testing.Verbose() && *Seeds == 1 {
				t.Logf("seed %d, again with -run '^%s$' -seed %[1]d -seeds 1\n%[3]s", seed, t.Name(), &w.Log)
			}
		}()
		first := w.Boot(w.NewMachine("a"))
		for _, c := range []model.StreamConfig{
			{Name: "long", Shards: Shards, Retention: model.Retention{MaxAge: 24 * time.Hour}},
			{Name: "short"}, {Name: "cache", Kind: model.KindCache},
		} {
			c.Tenant, c.Namespace, c.Durable = "t", "n", true
			w.Must(first.Catalog.CreateStreamWithParents(first.Ctx, c))
		}
		scenario(w, b)
	})
	return trace
}

func (b *History) StartClients() {
	for shard := range Shards {
		b.Producer(shard)
	}
	b.Publisher("long", 0)
	b.Publisher("short", 0)
	b.Deleter()
	b.subscriber(0)
	b.Worker(1)
	b.Counter()
	b.reader()
	b.reader()
}

func (b *History) StopClients() {
	b.World.AwaitStable()
	b.Done.Store(true)
	var ended atomic.Bool
	b.World.Tasks.Go(func() { b.Clients.Wait(); ended.Store(true) })
	b.World.Eventually("every client gets a response", ended.Load)
}

func (b *History) StopClientsAndVerify() {
	b.StopClients()
	awaitBalancerAtRest(b.World)
	b.World.AwaitMovesAtRest()
	for shard := range b.World.Running()[0].Stream("long").Shards() {
		b.VerifyShard("long", shard)
	}
	b.VerifyShard("short", 0)
	b.World.AwaitStable()
	b.World.Logf("%d records were acknowledged or seen", b.Responses)
}

// WaitUpTo sleeps for a random time up to most. Half of the time it then waits for a publish to be
// in flight.
func (w *World) WaitUpTo(most time.Duration) {
	d := time.Duration(w.Rand.Int64N(int64(most)))
	if Sleep(d); w.Rand.IntN(2) == 0 {
		select {
		case <-w.publishing:
			Sleep(w.Jitter("scenario", 2*time.Millisecond))
		case <-time.After(most - d):
		}
	}
}

// PickMachine returns a random machine, with a bias towards the leader of a busy lane.
func (w *World) PickMachine() *Machine {
	for _, p := range w.Running() {
		if p.Shard("long", 0).ServedLocally() && w.Rand.IntN(2) == 0 {
			return p.Machine
		}
	}
	return w.Machines[w.Rand.IntN(len(w.Machines))]
}

// The following faults lose no data. Each returns a function that undoes it.

func (w *World) Restart(m *Machine) func() {
	return func() {
		if m.Process == nil {
			w.Logf("%s starts", m.Name)
			w.Boot(m)
		}
	}
}

func (w *World) Kill(m *Machine) func() {
	w.Logf("%s is killed", m.Name)
	w.Stop(m, false)
	return w.Restart(m)
}

func (w *World) PowerCut(m *Machine) func() {
	w.Logf("%s loses power", m.Name)
	w.Stop(m, true)
	return w.Restart(m)
}

func (w *World) PlannedStop(m *Machine) func() {
	if p := m.Process; p != nil {
		w.Logf("%s transfers leadership", m.Name)
		ctx, cancel := context.WithTimeout(p.Ctx, 3*time.Second+1)
		defer cancel()
		p.Node.TransferLeadership(ctx)
	}
	return w.Kill(m)
}

func (w *World) Partition(condition func(from, to *Machine) bool) func() {
	w.Locked(func() {
		for _, from := range w.Machines {
			for _, to := range w.Machines {
				w.Partitioned[[2]*Machine{from, to}] = condition(from, to)
			}
		}
	})
	return func() {
		w.Logf("the partition ends")
		w.Locked(func() { clear(w.Partitioned) })
	}
}

// Isolate partitions a running machine from the others, in one or both directions.
func (w *World) Isolate(m *Machine) func() {
	ways := 1 + w.Rand.IntN(3)
	w.Logf("%s is cut off, ways %02b", m.Name, ways)
	return w.Partition(func(from, to *Machine) bool { return from == m && ways&1 != 0 || to == m && ways&2 != 0 })
}

func (w *World) PartitionRandomly(*Machine) func() {
	w.Logf("the network falls apart")
	return w.Partition(func(_, _ *Machine) bool { return w.Rand.IntN(3) == 0 })
}

func (w *World) MakeNetworkFlaky(*Machine) func() {
	w.Logf("the network drops, delays, repeats and reorders")
	w.Locked(func() { w.flaky = true })
	return func() { w.Locked(func() { w.flaky = false }) }
}

func (w *World) SlowDisk(m *Machine) func() {
	m.SyncDelay.Store(w.Rand.Int64N(int64(time.Millisecond) << w.Rand.IntN(13)))
	w.Logf("the disk of %s takes %v", m.Name, time.Duration(m.SyncDelay.Load()))
	return func() { m.SyncDelay.Store(0) }
}

func (w *World) FillDisk(m *Machine) func() {
	w.Logf("the disk of %s is full", m.Name)
	m.Disk.ConsumeSpace(DiskBytes)
	w.WaitUpTo(15 * time.Second)
	return func() { m.Disk.ConsumeSpace(-DiskBytes) }
}

// StallCatalog lets a machine's catalog fall behind its lanes.
func (w *World) StallCatalog(m *Machine) func() {
	w.Logf("the catalog of %s stalls", m.Name)
	m.JournalFails.Store(true)
	return func() { m.JournalFails.Store(false) }
}

// StallLane lets a machine's replica of one lane fall behind its catalog.
func (w *World) StallLane(m *Machine) func() {
	p := w.RandomProcess(w.Rand)
	if p == nil {
		return func() {}
	}
	lanes := p.Catalog.Layout().DataLanes()
	lane := lanes[w.Rand.IntN(len(lanes))].ID
	w.Logf("lane %d on %s exchanges no Raft messages", lane, m.Name)
	return w.DropRaft(lane, m)
}

func (w *World) StepClock(m *Machine) func() {
	m.Skew.Store(-w.Rand.Int64N(int64(time.Second) << w.Rand.IntN(13)))
	w.Logf("the clock of %s steps by %v", m.Name, time.Duration(m.Skew.Load()))
	return func() { m.Skew.Store(w.randomSkew(m)) }
}

func (w *World) Move(m *Machine) func() {
	if p := w.RandomProcess(w.Rand); p != nil {
		lane := p.Shard([]string{"long", "short", "cache"}[w.Rand.IntN(3)], 0).LaneID()
		_, err := p.Node.ExecuteCommand(p.Ctx, false, func(v *placement.View) (*placement.Step, error) {
			return v.PinLeader(lane, m.Name)
		})
		w.Logf("lane %d is to move to %s: %v", lane, m.Name, err)
		if w.WaitUpTo(20 * time.Millisecond); w.Rand.IntN(2) == 0 {
			return w.PowerCut(w.PickMachine())
		}
	}
	return func() {}
}

// ChangeAllAddrs cuts the power of all machines, which restart with new addresses.
func (w *World) ChangeAllAddrs(*Machine) func() {
	for _, m := range w.Machines {
		w.PowerCut(m)
		w.Locked(func() { m.addr = w.newAddr() })
	}
	return func() {
		for _, m := range w.Machines {
			w.Restart(m)()
		}
	}
}

// The following faults lose data or take long to recover from.

// RestoreOldImage reverts a disk to its state of a few seconds earlier. With --rejoin it also cuts
// the power of a random machine.
func (w *World) RestoreOldImage(_ *History, m *Machine) {
	var journal [][]byte
	w.Locked(func() { journal = m.Journal })
	disk := m.Disk.Crash(faultfs.KeepUnsynced, w.Rand)
	w.WaitUpTo(5 * time.Second)
	w.Kill(m)
	rejoin := w.Rand.IntN(2) == 0
	if !rejoin { // without --rejoin, only a surviving leader can detect the loss
		Sleep(5 * time.Second)
	}
	w.Logf("%s is put back from an image, rejoin %v", m.Name, rejoin)
	m.Disk, m.Journal, m.Rejoin = disk, journal, rejoin
	if <-w.Boot(m).Started; rejoin {
		defer w.PowerCut(w.PickMachine())()
	}
	Sleep(4 * time.Second)
}

// CorruptSegments flips bits in a machine's segments and index files, and lets a restart or a read
// detect them.
func (w *World) CorruptSegments(_ *History, m *Machine) {
	w.Logf("the disk of %s is corrupted", m.Name)
	lane := cluster.LaneDir("lanes", m.Process.Shard("long", 0).LaneID()) + "/"
	for _, name := range m.Disk.FileNames() {
		isData := slices.Contains([]string{".seg", ".compacted", ".index"}, path.Ext(name))
		if strings.HasPrefix(name, lane) && isData && w.Rand.IntN(2) == 0 && w.corrupted == nil {
			// corruption that is never read stays unrepaired
			defer func() { w.corrupted = m }()
			blocks := max(int64(len(m.Disk.ReadFile(name)))/4096, 1)
			m.Disk.FlipBit(name, 4096*((2+w.Rand.Int64N(14))%blocks)+w.Rand.Int64N(300), 3)
		}
	}
	if w.Rand.IntN(2) == 0 {
		start := w.Kill(m)
		Sleep(5 * time.Second)
		start()
	}
	Sleep(4 * time.Second)
	m.Process.Contents(m.Process.Shard("long", 0))
	w.Kill(m) // a restart detects the remaining corruption before the next fault
	Sleep(5 * time.Second)
	w.Boot(m)
	Sleep(4 * time.Second)
}

func (w *World) EmptyDisk(_ *History, m *Machine) {
	w.PowerCut(m)
	w.Logf("%s comes back empty", m.Name)
	m.Disk = faultfs.New(DiskBytes)
	w.Join(m)
}

// Clone starts a second process from a disk image of a running machine.
func (w *World) Clone(_ *History, m *Machine) {
	w.Logf("%s is cloned", m.Name)
	twin := w.NewMachine(m.Name + "'")
	w.Locked(func() { twin.ID, twin.Journal = m.ID, m.Journal })
	twin.Disk = m.Disk.Crash(faultfs.KeepUnsynced, w.Rand)
	w.Boot(twin)
	w.WaitUpTo(6 * time.Second)
	w.Stop(twin, true)
	w.Locked(func() { w.Machines = w.Machines[:len(w.Machines)-1] })
}

func (w *World) SetClockYearAhead(_ *History, m *Machine) {
	w.Kill(m)
	w.Logf("the clock of %s is a year ahead", m.Name)
	m.Skew.Store(int64(365 * 24 * time.Hour))
	w.Boot(m)
	w.WaitUpTo(3 * time.Second)
	defer w.Kill(w.PickMachine())()
	w.WaitUpTo(5 * time.Second)
	w.Kill(m)
	m.Skew.Store(w.randomSkew(m))
	w.Boot(m)
}

func (w *World) FailingDisk(_ *History, m *Machine) {
	w.Logf("the disk of %s fails", m.Name)
	m.syncFails.Store(true)
	w.WaitUpTo(5 * time.Second)
	defer w.PowerCut(m)()
	m.syncFails.Store(false)
}

// Drain removes a node, or drains and undrains it.
func (w *World) Drain(_ *History, m *Machine) {
	if len(w.Machines) > 3 && slices.Index(w.Machines, m) > 2 {
		w.Command(func(v *placement.View) (*placement.Step, error) { return v.RemoveNode(m.Name) })
		w.Eventually(m.Name+" is removed", func() bool {
			return w.Machines[0].Process.Catalog.Layout().Node(m.ID).State == placement.Removed
		})
		w.Kill(m)
		w.Locked(func() { w.Machines = slices.DeleteFunc(w.Machines, func(o *Machine) bool { return o == m }) })
		return
	}
	w.Command(func(v *placement.View) (*placement.Step, error) { return v.DrainNode(m.Name) })
	w.WaitUpTo(100 * time.Millisecond)
	w.PowerCut(w.PickMachine())()
	w.Command(func(v *placement.View) (*placement.Step, error) { return v.UndrainNode(m.Name) })
}

// Command retries an operator command until it succeeds.
func (w *World) Command(c cluster.Command) {
	w.Eventually("a command is taken", func() bool {
		p := w.Running()[0]
		_, err := p.Node.ExecuteCommand(p.Ctx, false, c)
		return err == nil && p.Catalog.CatchUp(p.Ctx) == nil
	})
}

// Pause blocks the event loops of a machine for a few seconds.
func (w *World) Pause(m *Machine) func() {
	if p := m.Process; p != nil {
		duration := time.Duration(w.Rand.Int64N(int64(5 * time.Second)))
		w.Logf("%s pauses for %v", m.Name, duration)
		for _, loop := range p.Group.Loops() {
			w.Must(loop.PostOffCore(core.Func(func(*core.Loop) { pace.Sleep(p.Ctx, duration) })))
		}
	}
	return func() {}
}

// DelayRequests delays the requests and responses that a machine sends to its peers, but not its Raft messages.
func (w *World) DelayRequests(m *Machine) func() {
	m.RequestDelay.Store(w.Rand.Int64N(int64(4*time.Second) >> w.Rand.IntN(8)))
	w.Logf("the requests of %s take %v", m.Name, time.Duration(m.RequestDelay.Load()))
	return func() { m.RequestDelay.Store(0) }
}
