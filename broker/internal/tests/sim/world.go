package sim

import (
	"cmp"
	"context"
	"fmt"
	"hash/crc32"
	"log/slog"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"felix/broker/internal/base/clocks"
	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/cache"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster"
	"felix/broker/internal/cluster/balancer"
	"felix/broker/internal/cluster/mover"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/queue"
	"felix/broker/internal/reclaim/compaction"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/fanout"
	"felix/replicate"
	"felix/replicate/peer"
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// This file simulates machines, disks and the network.

const (
	DiskBytes = 64 << 20
	// PurgeAfter is so short that lanes defragment and purge their segments during the faults.
	PurgeAfter = 8 * time.Second
)

// A World is one run of a simulation: its machines, the network between them, and its log.
type World struct {
	T         *testing.T
	Seed      uint64
	Rand      *rand.Rand // used only by the scenario
	StartedAt time.Time
	Tasks     sync.WaitGroup

	publishing    chan struct{} // signals a waiting scenario that a client is about to publish
	MoveSteps     chan moveStep // signals a waiting scenario that a mover is about to take a step
	SendingMarker chan struct{} // signals a waiting scenario that a coordinator is about to send a marker
	corrupted     *Machine

	scrubInterval time.Duration  // see WithScrubber
	ClientNetwork *clientNetwork // see WithListeners
	Store         *simStore      // see WithObjectStore
	lacksProbes   bool           // see WithoutProbes
	CommitDelay   time.Duration  // see lane.Core.SetCommitDelay

	extraDiskBytes int64 // see WithLargeDisks

	Defrags     atomic.Int64 // defragmented segments that the machines have indexed
	Switches    atomic.Int64 // moves that a mover has completed
	Rollbacks   atomic.Int64 // moves that a mover or a client has rolled back
	IsBalancing atomic.Bool  // the balancers may start moves

	mu          sync.Mutex
	Machines    []*Machine
	balancers   []*balancer.Balancer                      // of all processes, including stopped processes
	Partitioned map[[2]*Machine]bool                      // drops frames from the first machine to the second
	flaky       bool                                      // drops, delays, repeats and reorders Raft messages
	DropsRaft   func(from, to *Machine, lane uint64) bool // if not nil, selects Raft messages that are dropped
	addrs       int
	Log         strings.Builder
	trace       uint32 // checksum of the time and size of every frame
}

// A Machine is a host with a disk that outlives its processes. The scenario holds World.Mu to
// change fields that processes read.
type Machine struct {
	Name, Zone, addr  string
	ID                cluster.NodeID
	Cores             int
	Build             catalog.Build
	Disk              *faultfs.Disk
	Journal           [][]byte
	Process           *Process
	Rejoin            bool
	RepairBytesPerSec atomic.Int64
	ReadBytes         atomic.Int64 // bytes read from the disk
	Port              networkPort

	Skew         atomic.Int64  // offset of the wall clock, in nanoseconds
	Drift        atomic.Int64  // drift of the wall clock, in parts per thousand
	SyncDelay    atomic.Int64  // added to each sync, in nanoseconds
	RequestDelay atomic.Int64  // added to each frame outside the consensus channel, in nanoseconds
	CutDelay     atomic.Int64  // added to each request of a cut from another node, in nanoseconds
	Distance     atomic.Int64  // added to each frame from or to the machine, in nanoseconds
	cpuQuota     atomic.Int64  // nanoseconds per cpuPeriod in which the process runs; 0 means no limit
	lossPercent  atomic.Int64  // of the incoming packets
	networkBytes atomic.Uint64 // sent and received
	syncFails    atomic.Bool   // syncs fail with EIO
	JournalFails atomic.Bool   // the catalog cannot apply entries
}

// A Process is one broker on a Machine, from its boot until it stops.
type Process struct {
	World    *World
	Machine  *Machine
	Key      string
	Ctx      context.Context // done when the process stops
	end      context.CancelFunc
	Group    *core.Group
	Hosts    []*shard.Host
	clocks   *clocks.Table
	Catalog  *catalog.Catalog
	local    *cluster.LocalNode
	Node     *cluster.Node
	balancer *balancer.Balancer
	Cleaner  *compaction.Cleaner
	Started  chan struct{}
	readers  sync.WaitGroup
	Movers   sync.WaitGroup

	Coordinator   *groups.Coordinator // see kafkaGroups
	CoordinatorMu sync.Mutex          // serializes kafkaGroups
	Listeners     *listeners          // see WithListeners
	storeUsers                        // see WithObjectStore

	links   map[cluster.NodeID]*link // guarded by World.Mu
	senders int                      // calls of NewSender
}

// A link holds the connections from one process to a node.
type link struct {
	to     *Process // nil while disconnected
	queues map[connection]chan packet
	open   func(connection) // adds a queue; the caller holds World.Mu
}

// A connection identifies one connection of a link. Its sender is 0 if the cores share it.
type connection struct{ sender, channel int }

type packet struct {
	due   time.Time
	frame []byte
}

// Sleep waits for simulated time.
func Sleep(d time.Duration) { <-time.After(d) }

// Jitter returns a duration below n that depends only on the seed, the time and subject, and not on
// earlier calls.
func (w *World) Jitter(subject string, n time.Duration) time.Duration {
	source := rand.NewPCG(w.Seed<<32|uint64(crc32.ChecksumIEEE([]byte(subject))), uint64(time.Since(w.StartedAt)))
	return time.Duration(source.Uint64() % uint64(n))
}

func (w *World) Write(line []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	fmt.Fprintf(&w.Log, "%12.6f %s", time.Since(w.StartedAt).Seconds(), line)
	return len(line), nil
}

func (w *World) Logf(format string, args ...any) { fmt.Fprintf(w, "== "+format+"\n", args...) }

func (w *World) Locked(f func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	f()
}

func (w *World) newAddr() string {
	w.addrs++
	return fmt.Sprintf("10.0.0.%d:1", w.addrs)
}

func (w *World) NewMachine(name string) *Machine {
	m := &Machine{
		Name: name, Zone: fmt.Sprint("zone", name[0]%3), addr: w.newAddr(), Cores: 1 + w.Rand.IntN(5)/4,
		Build: catalog.ThisBuild(),
		Disk:  faultfs.New(DiskBytes + w.extraDiskBytes),
	}
	m.Drift.Store(w.Rand.Int64N(5) - 2)
	m.Skew.Store(w.randomSkew(m))
	w.Locked(func() { w.Machines = append(w.Machines, m) })
	return m
}

// Append implements catalog.Journal.
func (p *Process) Append(_ uint64, entry []byte) error {
	if p.Machine.JournalFails.Load() {
		return syscall.EIO
	}
	p.World.Locked(func() {
		if p.Ctx.Err() == nil {
			p.Machine.Journal = append(slices.Clip(p.Machine.Journal), entry)
		}
	})
	return nil
}

// Boot starts a broker as package broker does. Without a layout in its journal it is standalone,
// with one lane per core.
func (w *World) Boot(m *Machine) *Process {
	p := &Process{
		World: w, Machine: m, Key: fmt.Sprint("key", m.ID), links: map[cluster.NodeID]*link{},
		Started: make(chan struct{}),
	}
	p.Ctx, p.end = context.WithCancel(context.Background())
	Sleep(1 + w.Jitter(m.Name, time.Millisecond))
	start := time.Now()
	var err error
	elapsed := func() time.Duration { return time.Since(start) + 1 }
	p.Group, err = core.NewGroup(core.Config{Cores: m.Cores, Now: elapsed})
	w.Must(err)
	m.Disk.InjectFaults(func(op faultfs.Op) error {
		if op.Kind == faultfs.OpRead {
			m.ReadBytes.Add(int64(op.Len))
		}
		if op.Kind == faultfs.OpCreate && strings.HasSuffix(op.Path, ".compacted.index") {
			w.Defrags.Add(1)
		}
		if op.Kind != faultfs.OpSync || p.Ctx.Err() != nil {
			return nil
		}
		Sleep(50*time.Microsecond + w.Jitter(m.Name+op.Path, time.Millisecond) + time.Duration(m.SyncDelay.Load()))
		if m.syncFails.Load() {
			return syscall.EIO
		}
		return nil
	})
	p.clocks = clocks.NewTable(uint64(w.Jitter("process of "+m.Name, math.MaxInt64)), p.Group.NowOffCore)
	slabs := fanout.NewSlabPool(fanout.SlabPoolConfig{})
	var tenants *quota.Table
	if w.ClientNetwork != nil {
		tenants = quota.NewTable(0)
	}
	p.openStore()
	for _, loop := range p.Group.Loops() {
		h := shard.NewHost(loop, shard.HostConfig{
			Slabs: slabs, PurgeAfter: 4 * time.Second, NowMicros: func() int64 { return p.Now().UnixMicro() },
			Clocks: p.clocks, Tenants: tenants, Tier: p.tierCache,
		})
		h.SetCommitDelay(w.CommitDelay)
		cache.Register(h)
		queue.Register(h, queue.Limits{})
		loop.AddPoller(cpuThrottle{p})
		loop.AddPoller(h.LanePoller())
		p.Hosts = append(p.Hosts, h)
	}
	state, err := catalog.Replay(m.Journal)
	w.Must(err)
	if len(m.Journal) == 0 {
		state.StartAt(ThisVersion)
	}
	var lanes []catalog.Lane
	for i := 0; i < m.Cores && state.Layout() == nil; i++ {
		log, recovered, err := wal.Open(cluster.LaneDir("lanes", uint64(i)), p.options(m.Disk)(uint64(i), p.Hosts[i]))
		w.Must(err)
		p.Hosts[i].AddLane(uint64(i), log, recovered)
		lanes = append(lanes, catalog.Lane{ID: uint64(i), LogID: recovered.LogID})
	}
	p.Catalog = catalog.New(catalog.Config{
		Hosts: p.Hosts, State: state, Journal: p, Build: m.Build, Tenants: tenants, AutoCreate: w.ClientNetwork != nil,
	})
	p.local = cluster.NewLocalNode(cluster.LocalConfig{Name: m.Name, Catalog: p.Catalog, Hosts: p.Hosts})
	if w.ClientNetwork != nil {
		p.listen(tenants)
	}
	for _, h := range p.Hosts {
		h.Loop().AddPoller(h)
	}
	p.balancer = p.newBalancer(m.Disk)
	w.Locked(func() { w.balancers = append(w.balancers, p.balancer) })
	storeTasks := p.newStoreUsers()
	p.local.SetHandlers(p.handlers()...)
	p.Group.Start()
	if lanes != nil {
		w.Must(p.Catalog.Lanes.Set(p.Ctx, lanes))
	} else {
		p.startNode(func() {})
	}
	p.startMover(storeTasks...)
	w.Locked(func() { m.Process = p })
	return p
}

// startMover runs the balancer, a cleaner, a mover and the other tasks. The mover copies at the lowest permitted rate,
// which makes the copies long enough to be interrupted.
func (p *Process) startMover(otherTasks ...func(context.Context)) {
	start, isStandalone := time.Now(), p.Node == nil
	m := mover.New(mover.Config{
		Catalog: p.Catalog, Hosts: p.Hosts, BytesPerSec: func() int64 { return 4 << 20 },
		Elapsed: func() time.Duration { return time.Since(start) + 1 },
		Log:     slog.New(moveObserver{slog.DiscardHandler, p}),
	})
	p.Cleaner = compaction.New(compaction.Config{
		Hosts: p.Hosts, ChunkBytes: 1 << 10, StepBytes: 2 << 10,
		MemoryBytes: func() int64 { return 4 << 10 },
		BytesPerSec: func() int64 { return 200 << 10 },
		Elapsed:     func() time.Duration { return time.Since(start) + 1 },
	})
	for _, run := range append(otherTasks, m.Run, p.balancer.Run, p.Cleaner.Run) {
		p.Movers.Go(func() {
			if !isStandalone {
				<-p.Started
			}
			run(p.Ctx)
		})
	}
}

func (p *Process) Now() time.Time {
	drift := int64(time.Since(p.World.StartedAt)) / 1000 * p.Machine.Drift.Load()
	return time.Now().Add(time.Duration(p.Machine.Skew.Load() + drift))
}

func (p *Process) options(disk *faultfs.Disk) func(uint64, *shard.Host) wal.Options {
	return func(lane uint64, h *shard.Host) wal.Options {
		return wal.Options{
			Lane: lane, Now: p.Now, FS: disk, Backend: wal.BackendSync, Notify: h.Loop().WakeOffCore,
			RunOwnerInline: h.Loop().WakeInlineOffCore,
			SegmentBytes:   256 << 10, ZeroAheadBytes: -1, SpareSegments: 1, ReserveBytes: 1, CheckpointBytes: 64 << 10,
			SyncMarkerDelay: 250*time.Millisecond + time.Duration(lane+1),
			DefragDelay:     PurgeAfter / 8, PurgeAfter: PurgeAfter,
			ScrubInterval: p.World.scrubInterval, FirstSegmentBytes: 64 << 10,
			KeepsHeadroom: lane != replicate.CatalogLane,
		}
	}
}

// startNode creates the process's cluster node, calls first, and then starts the node.
func (p *Process) startNode(first func()) {
	w, m, start := p.World, p.Machine, time.Now()
	var seeds []string
	for _, other := range w.Machines[:min(3, len(w.Machines))] {
		seeds = append(seeds, other.addr)
	}
	node := cluster.New(cluster.Config{
		Self: m.ID, ProcessID: w.Rand.Uint64(), Addr: m.addr,
		SeedAddrs: seeds, Zone: m.Zone, Hosts: p.Hosts, Clocks: p.clocks,
		Catalog: p.Catalog, Network: p, Dir: "lanes", LogOptions: p.options(m.Disk),
		LowOnDisk:         func() bool { return false },
		RepairBytesPerSec: func() int64 { return cmp.Or(m.RepairBytesPerSec.Load(), 64<<20) },
		Rejoin:            m.Rejoin, Now: p.Now, Elapsed: func() time.Duration { return time.Since(start) + 1000 },
		AuthorizeForwarded: func(caller []byte, _ *shard.Stream, _ model.Access) bool {
			return string(caller) != "mallory"
		},
		Work:     p.workCounters(),
		Handlers: p.handlers(),
		Log:      p.logger(),
	})
	p.local.Attach(node)
	first()
	w.Locked(func() { p.Node, m.Rejoin = node, false })
	w.Tasks.Go(func() {
		node.Start()
		if p.Listeners != nil {
			p.Listeners.announce(node)
		} else {
			node.SetClientAddrs([]string{"clients"})
		}
		close(p.Started)
	})
}

func (p *Process) logger() *slog.Logger {
	withoutTime := func(_ []string, a slog.Attr) slog.Attr {
		if a.Key == slog.TimeKey {
			return slog.String("at", p.Machine.Name)
		}
		return a
	}
	return slog.New(slog.NewTextHandler(p.World, &slog.HandlerOptions{ReplaceAttr: withoutTime}))
}

func (p *Process) handlers() []route.Handler {
	measure := balancer.Method.Handler(p.balancer.Handle)
	return append(slices.Concat(p.Archiver.Handlers(), p.Cuts.Handlers()), measure)
}

// Bootstrap turns a standalone machine into a cluster of one node.
func (w *World) Bootstrap(m *Machine) {
	p := m.Process
	m.ID, p.Key = 1, "key1"
	p.startNode(func() { w.Must(p.Catalog.BootstrapCluster("sim", m.layoutNode(), nil)) })
}

func (m *Machine) layoutNode() placement.Node {
	return placement.Node{
		Name: m.Name, KeyFingerprint: fmt.Sprint("key", m.ID), Addr: m.addr, Zone: m.Zone, Cores: m.Cores,
	}
}

// Join admits a machine with an empty disk to the cluster and boots it.
func (w *World) Join(m *Machine) {
	m.ID = 0
	w.Eventually(m.Name+" is admitted", func() bool {
		p := w.RandomProcess(w.Rand)
		if p.Catalog.CatchUp(p.Ctx) != nil {
			return false
		}
		m.ID = cmp.Or(m.ID, cluster.NodeID(len(p.Catalog.Layout().Nodes)+1))
		_, err := p.Node.ExecuteCommand(p.Ctx, false, func(v *placement.View) (*placement.Step, error) {
			return v.AdmitNode(m.layoutNode())
		})
		m.Journal = [][]byte{p.Catalog.Snapshot()}
		return err == nil
	})
	w.Boot(m)
}

// RandomProcess returns a random running process, or nil if there is none.
func (w *World) RandomProcess(rng *rand.Rand) *Process {
	if all := w.Running(); len(all) > 0 {
		return all[rng.IntN(len(all))]
	}
	return nil
}

func (w *World) Running() (all []*Process) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, m := range w.Machines {
		if m.Process != nil {
			all = append(all, m.Process)
		}
	}
	return all
}

// Stop ends the process of a machine. The peers notice a killed process at once, but a power cut
// only by timeout.
func (w *World) Stop(m *Machine, power bool) {
	p := m.Process
	if p == nil {
		return
	}
	w.Locked(func() { p.end(); m.Process = nil })
	if power {
		m.Disk = m.Disk.Crash(faultfs.CrashMode(w.Rand.IntN(5)), w.Rand)
	} else {
		m.Disk = m.Disk.CrashProcess()
		for _, other := range w.Running() {
			if other.Node != nil && other.Machine.ID != m.ID {
				Sleep(w.Jitter(other.Machine.Name, time.Millisecond))
				other.Node.OnDisconnect(m.ID, true)
			}
		}
	}
	w.Tasks.Go(func() { // the cleanup is invisible to the other machines
		p.Movers.Wait()
		if p.Node != nil {
			<-p.Started
			p.readers.Wait()
			p.Node.Close()
		}
		for _, h := range p.Hosts {
			h.CloseOffCore()
		}
		p.Group.Close()
	})
}

func (p *Process) Flush() {}

// NewSender implements cluster.Network. As in peer.Mesh, each core has its own connections.
func (p *Process) NewSender() peer.Sender {
	p.senders++
	return coreSender{p, p.senders}
}

type coreSender struct {
	*Process
	number int
}

func (s coreSender) Send(to cluster.NodeID, channel int, head []byte, parts ...[]byte) bool {
	return s.sendOn(to, connection{s.number, channel}, head, parts)
}

func (p *Process) KeepConnected(cluster.NodeID) {}

// Send implements cluster.Network.
func (p *Process) Send(to cluster.NodeID, channel int, head []byte, parts ...[]byte) bool {
	return p.sendOn(to, connection{0, channel}, head, parts)
}

func (p *Process) sendOn(to cluster.NodeID, c connection, head []byte, parts [][]byte) bool {
	w, frame := p.World, slices.Concat(append([][]byte{head}, parts...)...)
	w.mu.Lock()
	defer w.mu.Unlock()
	if p.Ctx.Err() != nil {
		return false
	}
	k := p.links[to]
	if k == nil {
		k = new(link)
		p.links[to] = k
		w.Tasks.Go(func() { p.dial(to, k) })
	}
	if k.to == nil {
		return false
	}
	if f := record.NewDecoder(frame); w.DropsRaft != nil && f.Uvarint() == 0 &&
		w.DropsRaft(p.Machine, k.to.Machine, f.Uvarint()) {
		return true
	}
	way := p.Machine.Name + k.to.Machine.Name + string(rune('0'+c.sender*replicate.NumChannels+c.channel))
	due := time.Now().Add(20*time.Microsecond + w.Jitter(way, 300*time.Microsecond))
	due = due.Add(time.Duration(p.Machine.Distance.Load() + k.to.Machine.Distance.Load()))
	if c.channel == replicate.ChannelForward || c.channel == replicate.ChannelBulk {
		due = due.Add(time.Duration(p.Machine.RequestDelay.Load()))
	}
	due = due.Add(w.retransmissionDelay(k.to.Machine, way))
	w.trace += uint32(due.UnixNano()) ^ uint32(len(frame))
	if luck := w.Jitter(way+string(head), 100); w.flaky && frame[0] == 0 && luck < 30 {
		if peer := k.to; luck >= 10 && peer.Ctx.Err() == nil {
			peer.readers.Go(func() {
				Sleep(w.Jitter(way+string(frame), 400*time.Millisecond))
				peer.Node.Receive(p.Machine.ID, frame, false)
			})
		}
		if luck < 20 {
			return true
		}
	}
	if k.queues[c] == nil {
		k.open(c)
	}
	select {
	case k.queues[c] <- packet{due, frame}:
		return true
	default:
		return false
	}
}

// dial keeps reconnecting to a node until the process stops.
func (p *Process) dial(to cluster.NodeID, k *link) {
	w, way := p.World, fmt.Sprint(p.Machine.Name, to)
	for wait := time.Millisecond; p.Ctx.Err() == nil; wait = min(2*wait, 500*time.Millisecond) {
		Sleep(wait + w.Jitter(way, wait))
		addrs := p.Node.Addrs(to)
		for _, peer := range w.Running() {
			reached := false
			w.Locked(func() {
				reached = peer.Node != nil && p.Ctx.Err() == nil && slices.Contains(addrs, peer.Machine.addr) &&
					!w.Partitioned[[2]*Machine{p.Machine, peer.Machine}]
			})
			if reached && peer.Node.Admit(p.Node.Hello(), p.Key) == nil &&
				p.Node.Admit(peer.Node.Hello(), peer.Key) == nil &&
				peer.Node.Self == to {
				p.connect(k, peer)
				wait = time.Millisecond
				break
			}
		}
	}
}

// connect delivers frames until one is lost. As with TCP, the connections then fail after a delay.
func (p *Process) connect(k *link, peer *Process) {
	w, broken := p.World, make(chan time.Duration, replicate.NumChannels+1)
	var over atomic.Bool
	var opened []chan packet // in a reproducible order
	w.Locked(func() {
		k.to = peer
		k.queues = map[connection]chan packet{}
		k.open = func(c connection) {
			queue := make(chan packet, 512)
			k.queues[c] = queue
			opened = append(opened, queue)
			transfer := transfer{from: p, to: peer, channel: c.channel, isBroken: &over}
			w.Tasks.Go(func() {
				for next := range queue {
					if wait := time.Until(next.due); wait > 0 {
						Sleep(wait)
					}
					transfer.carry(len(next.frame), next.due)
					if !over.Load() && !p.deliver(peer, next.frame) && !over.Swap(true) {
						broken <- w.Jitter(p.Machine.Name+peer.Machine.Name, 2*time.Second)
					}
				}
			})
		}
	})
	p.Node.OnConnect(peer.Node.Self)
	stop := context.AfterFunc(p.Ctx, func() { broken <- 0 })
	Sleep(<-broken)
	stop()
	w.Locked(func() {
		k.to = nil
		for _, queue := range opened {
			close(queue)
		}
	})
	p.Node.OnDisconnect(peer.Node.Self, false)
}

func (p *Process) deliver(peer *Process, frame []byte) (ok bool) {
	peer.awaitCPU(p.Machine.Name)
	p.World.Locked(func() {
		if ok = p.Ctx.Err() == nil && peer.Ctx.Err() == nil &&
			!p.World.Partitioned[[2]*Machine{p.Machine, peer.Machine}]; ok {
			peer.readers.Add(1)
		}
	})
	if !ok {
		return false
	}
	defer peer.readers.Done()
	if delay := time.Duration(peer.Machine.CutDelay.Load()); delay > 0 && callsCut(frame) {
		peer.readers.Go(func() {
			Sleep(delay)
			peer.Node.Receive(p.Node.Self, frame, false)
		})
		return true
	}
	err := peer.Node.Receive(p.Node.Self, frame, false)
	if err != nil {
		p.World.Logf("%s rejects a frame of %s: %v", peer.Machine.Name, p.Machine.Name, err)
	}
	return err == nil
}

// callsCut reports whether a frame is a call of package cut.
func callsCut(frame []byte) bool {
	f := record.NewDecoder(frame)
	kind, _, _, _ := f.Uvarint(), f.Uvarint(), f.Uvarint(), f.Uvarint() // also the ID, the flags and the target
	return kind == route.FrameCall && strings.HasPrefix(string(f.Bytes()), "cut")
}

func (w *World) Must(err error) {
	w.T.Helper()
	if err != nil {
		w.T.Fatal(err)
	}
}

// Eventually polls condition, and fails the test after three simulated minutes.
func (w *World) Eventually(description string, condition func() bool) {
	w.T.Helper()
	for start := time.Now(); !condition(); {
		if time.Since(start) > 3*time.Minute {
			for _, p := range w.Running() {
				w.Logf("%s: %+v", p.Machine.Name, p.Node.Report())
				w.Logf("%s: %+v", p.Machine.Name, p.Node.View().NodeStatuses[p.Machine.ID])
			}
			w.T.Fatalf("timed out waiting until %s", description)
		}
		Sleep(50*time.Millisecond + time.Since(start)/10 + w.Jitter(description, time.Millisecond))
	}
}

// AwaitStable waits until every running node reports a stable cluster.
func (w *World) AwaitStable() {
	w.T.Helper()
	w.Eventually("the cluster is stable", func() bool {
		return !slices.ContainsFunc(w.Running(), func(p *Process) bool { return !p.Node.Report().Stable })
	})
}
