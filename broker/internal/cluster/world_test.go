package cluster_test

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

	"felix/broker/internal/backup/continuous"
	"felix/broker/internal/backup/cut"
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
	"felix/core"
	"felix/fanout"
	"felix/replicate"
	"felix/replicate/peer"
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// This file simulates machines, disks and the network. Everything above them is production code.
// Time is that of a synctest bubble, and every delay is derived from the seed.

const (
	diskBytes = 64 << 20
	// simPurgeAfter is so short that lanes defragment and purge their segments during the faults.
	simPurgeAfter = 8 * time.Second
)

type world struct {
	t         *testing.T
	seed      uint64
	rng       *rand.Rand // used only by the scenario
	startedAt time.Time
	tasks     sync.WaitGroup

	publishing    chan struct{} // signals a waiting scenario that a client is about to publish
	moveSteps     chan moveStep // signals a waiting scenario that a mover is about to take a step
	sendingMarker chan struct{} // signals a waiting scenario that a coordinator is about to send a marker
	corrupted     *machine

	scrubInterval time.Duration  // see withScrubber
	clientNetwork *clientNetwork // see withListeners
	store         *simStore      // see withObjectStore
	lacksProbes   bool           // see withoutProbes
	commitDelay   time.Duration  // see lane.Core.SetCommitDelay

	extraDiskBytes int64 // see withLargeDisks

	defrags     atomic.Int64 // defragmented segments that the machines have indexed
	switches    atomic.Int64 // moves that a mover has completed
	rollbacks   atomic.Int64 // moves that a mover or a client has rolled back
	isBalancing atomic.Bool  // the balancers may start moves

	mu          sync.Mutex
	machines    []*machine
	balancers   []*balancer.Balancer                      // of all processes, including stopped processes
	partitioned map[[2]*machine]bool                      // drops frames from the first machine to the second
	flaky       bool                                      // Raft messages are dropped, delayed, duplicated and reordered
	dropsRaft   func(from, to *machine, lane uint64) bool // if not nil, selects Raft messages that are dropped
	addrs       int
	log         strings.Builder
	trace       uint32 // checksum of the time and size of every frame
}

// A machine is a host with a disk that outlives its processes. The scenario holds world.mu to
// change fields that processes read.
type machine struct {
	name, zone, addr  string
	id                cluster.NodeID
	cores             int
	build             catalog.Build
	disk              *faultfs.Disk
	journal           [][]byte
	process           *process
	rejoin            bool
	repairBytesPerSec atomic.Int64
	readBytes         atomic.Int64 // bytes read from the disk
	port              networkPort

	skew         atomic.Int64  // offset of the wall clock, in nanoseconds
	drift        atomic.Int64  // drift of the wall clock, in parts per thousand
	syncDelay    atomic.Int64  // added to each sync, in nanoseconds
	requestDelay atomic.Int64  // added to each frame outside the consensus channel, in nanoseconds
	cutDelay     atomic.Int64  // added to the handling of each request of a cut, in nanoseconds
	distance     atomic.Int64  // added to each frame from or to the machine, in nanoseconds
	cpuQuota     atomic.Int64  // nanoseconds per cpuPeriod in which the process runs; 0 means no limit
	lossPercent  atomic.Int64  // of the incoming packets
	networkBytes atomic.Uint64 // sent and received
	syncFails    atomic.Bool   // syncs fail with EIO
	journalFails atomic.Bool   // the catalog cannot apply entries
}

type process struct {
	w        *world
	m        *machine
	key      string
	ctx      context.Context // done when the process stops
	end      context.CancelFunc
	group    *core.Group
	hosts    []*shard.Host
	clocks   *clocks.Table
	catalog  *catalog.Catalog
	node     *cluster.Node
	balancer *balancer.Balancer
	cleaner  *compaction.Cleaner
	started  chan struct{}
	readers  sync.WaitGroup
	movers   sync.WaitGroup

	coordinator   *groups.Coordinator // see kafkaGroups
	coordinatorMu sync.Mutex          // serializes kafkaGroups
	listeners     *listeners          // see withListeners
	storeUsers                        // see withObjectStore

	links   map[cluster.NodeID]*link // guarded by world.mu
	senders int                      // calls of NewSender
}

// A link holds the connections from one process to a node.
type link struct {
	to     *process // nil while disconnected
	queues map[connection]chan packet
	open   func(connection) // adds a queue; the caller holds world.mu
}

// A connection identifies one connection of a link. Its sender is 0 if the cores share it.
type connection struct{ sender, channel int }

type packet struct {
	due   time.Time
	frame []byte
}

func sleep(d time.Duration) { <-time.After(d) }

// jitter returns a duration below n that depends only on the seed, the time and subject, and not on
// earlier calls.
func (w *world) jitter(subject string, n time.Duration) time.Duration {
	source := rand.NewPCG(w.seed<<32|uint64(crc32.ChecksumIEEE([]byte(subject))), uint64(time.Since(w.startedAt)))
	return time.Duration(source.Uint64() % uint64(n))
}

func (w *world) Write(line []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	fmt.Fprintf(&w.log, "%12.6f %s", time.Since(w.startedAt).Seconds(), line)
	return len(line), nil
}

func (w *world) logf(format string, args ...any) { fmt.Fprintf(w, "== "+format+"\n", args...) }

func (w *world) locked(f func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	f()
}

func (w *world) newAddr() string {
	w.addrs++
	return fmt.Sprintf("10.0.0.%d:1", w.addrs)
}

func (w *world) newMachine(name string) *machine {
	m := &machine{
		name: name, zone: fmt.Sprint("zone", name[0]%3), addr: w.newAddr(), cores: 1 + w.rng.IntN(5)/4,
		build: catalog.ThisBuild(),
		disk:  faultfs.New(diskBytes + w.extraDiskBytes),
	}
	m.drift.Store(w.rng.Int64N(5) - 2)
	m.skew.Store(w.randomSkew(m))
	w.locked(func() { w.machines = append(w.machines, m) })
	return m
}

// Append implements catalog.Journal.
func (p *process) Append(_ uint64, entry []byte) error {
	if p.m.journalFails.Load() {
		return syscall.EIO
	}
	p.w.locked(func() {
		if p.ctx.Err() == nil {
			p.m.journal = append(slices.Clip(p.m.journal), entry)
		}
	})
	return nil
}

// boot starts a broker as package broker does. Without a layout in its journal it is standalone,
// with one lane per core.
func (w *world) boot(m *machine) *process {
	p := &process{
		w: w, m: m, key: fmt.Sprint("key", m.id), links: map[cluster.NodeID]*link{}, started: make(chan struct{}),
	}
	p.ctx, p.end = context.WithCancel(context.Background())
	sleep(1 + w.jitter(m.name, time.Millisecond))
	start := time.Now()
	var err error
	p.group, err = core.NewGroup(core.Config{Cores: m.cores, Now: func() time.Duration { return time.Since(start) + 1 }})
	w.must(err)
	m.disk.InjectFaults(func(op faultfs.Op) error {
		if op.Kind == faultfs.OpRead {
			m.readBytes.Add(int64(op.Len))
		}
		if op.Kind == faultfs.OpCreate && strings.HasSuffix(op.Path, ".compacted.index") {
			w.defrags.Add(1)
		}
		if op.Kind != faultfs.OpSync || p.ctx.Err() != nil {
			return nil
		}
		sleep(50*time.Microsecond + w.jitter(m.name+op.Path, time.Millisecond) + time.Duration(m.syncDelay.Load()))
		if m.syncFails.Load() {
			return syscall.EIO
		}
		return nil
	})
	p.clocks = clocks.NewTable(uint64(w.jitter("process of "+m.name, math.MaxInt64)), p.group.NowOffCore)
	slabs := fanout.NewSlabPool(fanout.SlabPoolConfig{})
	var tenants *quota.Table
	if w.clientNetwork != nil {
		tenants = quota.NewTable(0)
	}
	p.openStore()
	for _, loop := range p.group.Loops() {
		h := shard.NewHost(loop, shard.HostConfig{
			Slabs: slabs, PurgeAfter: 4 * time.Second, NowMicros: func() int64 { return p.now().UnixMicro() },
			Clocks: p.clocks, Tenants: tenants, Tier: p.tierCache,
		})
		h.SetCommitDelay(w.commitDelay)
		cache.Register(h)
		queue.Register(h, queue.Limits{})
		loop.AddPoller(cpuThrottle{p})
		loop.AddPoller(h.LanePoller())
		p.hosts = append(p.hosts, h)
	}
	state, err := catalog.Replay(m.journal)
	w.must(err)
	if len(m.journal) == 0 {
		state.StartAt(thisVersion)
	}
	var lanes []catalog.Lane
	for i := 0; i < m.cores && state.Layout() == nil; i++ {
		log, recovered, err := wal.Open(cluster.LaneDir("lanes", uint64(i)), p.options(m.disk)(uint64(i), p.hosts[i]))
		w.must(err)
		p.hosts[i].AddLane(uint64(i), log, recovered)
		p.standaloneLogs = append(p.standaloneLogs, log)
		lanes = append(lanes, catalog.Lane{ID: uint64(i), LogID: recovered.LogID})
	}
	p.catalog = catalog.New(catalog.Config{
		Hosts: p.hosts, State: state, Journal: p, Build: m.build, Tenants: tenants, AutoCreate: w.clientNetwork != nil,
	})
	if w.clientNetwork != nil {
		p.listen(tenants)
	}
	for _, h := range p.hosts {
		h.Loop().AddPoller(h)
	}
	p.balancer = p.newBalancer(m.disk)
	w.locked(func() { w.balancers = append(w.balancers, p.balancer) })
	storeTasks := p.newStoreUsers()
	p.group.Start()
	if lanes != nil {
		w.must(p.catalog.Lanes.Set(p.ctx, lanes))
	} else {
		p.startNode(func() {})
	}
	p.startMover(storeTasks...)
	w.locked(func() { m.process = p })
	return p
}

// startMover runs the balancer, a cleaner, a mover and the other tasks. The mover copies at the lowest permitted rate,
// which makes the copies long enough to be interrupted.
func (p *process) startMover(otherTasks ...func(context.Context)) {
	start, isStandalone := time.Now(), p.node == nil
	m := mover.New(mover.Config{
		Catalog: p.catalog, Hosts: p.hosts, BytesPerSec: func() int64 { return 4 << 20 },
		Elapsed: func() time.Duration { return time.Since(start) + 1 }, Log: slog.New(moveObserver{slog.DiscardHandler, p}),
	})
	p.cleaner = compaction.New(compaction.Config{
		Hosts: p.hosts, ChunkBytes: 1 << 10, StepBytes: 2 << 10,
		MemoryBytes: func() int64 { return 4 << 10 },
		BytesPerSec: func() int64 { return 200 << 10 },
		Elapsed:     func() time.Duration { return time.Since(start) + 1 },
	})
	for _, run := range append(otherTasks, m.Run, p.balancer.Run, p.cleaner.Run) {
		p.movers.Go(func() {
			if !isStandalone {
				<-p.started
			}
			run(p.ctx)
		})
	}
}

func (p *process) now() time.Time {
	return time.Now().Add(time.Duration(p.m.skew.Load() + int64(time.Since(p.w.startedAt))/1000*p.m.drift.Load()))
}

func (p *process) options(disk *faultfs.Disk) func(uint64, *shard.Host) wal.Options {
	return func(lane uint64, h *shard.Host) wal.Options {
		return wal.Options{
			Lane: lane, Now: p.now, FS: disk, Backend: wal.BackendSync, Notify: h.Loop().WakeOffCore,
			RunOwnerInline: h.Loop().WakeInlineOffCore,
			SegmentBytes:   256 << 10, ZeroAheadBytes: -1, SpareSegments: 1, ReserveBytes: 1, CheckpointBytes: 64 << 10,
			SyncMarkerDelay: 250*time.Millisecond + time.Duration(lane+1),
			DefragDelay:     simPurgeAfter / 8, PurgeAfter: simPurgeAfter,
			ScrubInterval: p.w.scrubInterval, FirstSegmentBytes: 64 << 10,
			KeepsHeadroom: lane != replicate.CatalogLane,
		}
	}
}

// startNode creates the process's cluster node, calls first, and then starts the node.
func (p *process) startNode(first func()) {
	w, m, start := p.w, p.m, time.Now()
	var seeds []string
	for _, other := range w.machines[:min(3, len(w.machines))] {
		seeds = append(seeds, other.addr)
	}
	node := cluster.New(cluster.Config{
		Self: m.id, ProcessID: w.rng.Uint64(), Addr: m.addr,
		SeedAddrs: seeds, Zone: m.zone, Hosts: p.hosts, Clocks: p.clocks,
		Catalog: p.catalog, Network: p, Dir: "lanes", LogOptions: p.options(m.disk), LowOnDisk: func() bool { return false },
		RepairBytesPerSec: func() int64 { return cmp.Or(m.repairBytesPerSec.Load(), 64<<20) },
		Rejoin:            m.rejoin, Now: p.now, Elapsed: func() time.Duration { return time.Since(start) + 1000 },
		AuthorizeForwarded: func(caller []byte, _ *shard.Stream, _ model.Access) bool {
			return string(caller) != "mallory"
		},
		Work:     p.workCounters(),
		Handlers: p.handlers(),
		Log:      p.logger(),
	})
	first()
	w.locked(func() { p.node, m.rejoin = node, false })
	w.tasks.Go(func() {
		node.Start()
		if p.listeners != nil {
			p.listeners.announce(node)
		} else {
			node.SetClientAddrs([]string{"clients"})
		}
		close(p.started)
	})
}

func (p *process) logger() *slog.Logger {
	withoutTime := func(_ []string, a slog.Attr) slog.Attr {
		if a.Key == slog.TimeKey {
			return slog.String("at", p.m.name)
		}
		return a
	}
	return slog.New(slog.NewTextHandler(p.w, &slog.HandlerOptions{ReplaceAttr: withoutTime}))
}

// startedNode returns the cluster node, or nil before it has started.
func (p *process) startedNode() *cluster.Node {
	select {
	case <-p.started:
		return p.node
	default:
		return nil
	}
}

// handlers looks up each component only when it is called, because the node may be created first.
func (p *process) handlers() []cluster.Handler {
	return []cluster.Handler{
		continuous.Method.Handler(func(ctx context.Context, r continuous.Request) (continuous.Response, error) {
			return p.archiver.Handle(ctx, r)
		}),
		cut.Method.Handler(func(ctx context.Context, r cut.Request) (cut.Response, error) {
			if delay := time.Duration(p.m.cutDelay.Load()); delay > 0 {
				sleep(delay)
			}
			return p.cuts.Handle(ctx, r)
		}),
		balancer.Method.Handler(func(ctx context.Context, q bool) (balancer.Measurement, error) {
			return p.balancer.Handle(ctx, q)
		}),
	}
}

// bootstrap turns a standalone machine into a cluster of one node.
func (w *world) bootstrap(m *machine) {
	p := m.process
	m.id, p.key = 1, "key1"
	p.startNode(func() { w.must(p.catalog.BootstrapCluster("sim", m.layoutNode(), nil)) })
}

func (m *machine) layoutNode() placement.Node {
	return placement.Node{Name: m.name, KeyFingerprint: fmt.Sprint("key", m.id), Addr: m.addr, Zone: m.zone, Cores: m.cores}
}

// join admits a machine with an empty disk to the cluster and boots it.
func (w *world) join(m *machine) {
	m.id = 0
	w.eventually(m.name+" is admitted", func() bool {
		p := w.randomProcess(w.rng)
		if p.catalog.CatchUp(p.ctx) != nil {
			return false
		}
		m.id = cmp.Or(m.id, cluster.NodeID(len(p.catalog.Layout().Nodes)+1))
		_, err := p.node.ExecuteCommand(p.ctx, false, func(v *placement.View) (*placement.Step, error) { return v.AdmitNode(m.layoutNode()) })
		m.journal = [][]byte{p.catalog.Snapshot()}
		return err == nil
	})
	w.boot(m)
}

// randomProcess returns a random running process, or nil if there is none.
func (w *world) randomProcess(rng *rand.Rand) *process {
	if all := w.running(); len(all) > 0 {
		return all[rng.IntN(len(all))]
	}
	return nil
}

func (w *world) running() (all []*process) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, m := range w.machines {
		if m.process != nil {
			all = append(all, m.process)
		}
	}
	return all
}

// stop ends the process of a machine. The peers notice a killed process at once, but a power cut
// only by timeout.
func (w *world) stop(m *machine, power bool) {
	p := m.process
	if p == nil {
		return
	}
	w.locked(func() { p.end(); m.process = nil })
	if power {
		m.disk = m.disk.Crash(faultfs.CrashMode(w.rng.IntN(5)), w.rng)
	} else {
		m.disk = m.disk.CrashProcess()
		for _, other := range w.running() {
			if other.node != nil && other.m.id != m.id {
				sleep(w.jitter(other.m.name, time.Millisecond))
				other.node.OnDisconnect(m.id, true)
			}
		}
	}
	w.tasks.Go(func() { // the cleanup is invisible to the other machines
		p.movers.Wait()
		if p.node != nil {
			<-p.started
			p.readers.Wait()
			p.node.Close()
		}
		for _, h := range p.hosts {
			h.CloseOffCore()
		}
		p.group.Close()
	})
}

func (p *process) Flush() {}

// NewSender implements cluster.Network. As in peer.Mesh, each core has its own connections.
func (p *process) NewSender() peer.Sender {
	p.senders++
	return coreSender{p, p.senders}
}

type coreSender struct {
	*process
	number int
}

func (s coreSender) Send(to cluster.NodeID, channel int, head []byte, parts ...[]byte) bool {
	return s.sendOn(to, connection{s.number, channel}, head, parts)
}

func (p *process) KeepConnected(cluster.NodeID) {}

// Send implements cluster.Network.
func (p *process) Send(to cluster.NodeID, channel int, head []byte, parts ...[]byte) bool {
	return p.sendOn(to, connection{0, channel}, head, parts)
}

func (p *process) sendOn(to cluster.NodeID, c connection, head []byte, parts [][]byte) bool {
	w, frame := p.w, slices.Concat(append([][]byte{head}, parts...)...)
	w.mu.Lock()
	defer w.mu.Unlock()
	if p.ctx.Err() != nil {
		return false
	}
	k := p.links[to]
	if k == nil {
		k = new(link)
		p.links[to] = k
		w.tasks.Go(func() { p.dial(to, k) })
	}
	if k.to == nil {
		return false
	}
	if f := record.NewDecoder(frame); w.dropsRaft != nil && f.Uvarint() == 0 && w.dropsRaft(p.m, k.to.m, f.Uvarint()) {
		return true
	}
	way := p.m.name + k.to.m.name + string(rune('0'+c.sender*replicate.NumChannels+c.channel))
	due := time.Now().Add(20*time.Microsecond + w.jitter(way, 300*time.Microsecond))
	due = due.Add(time.Duration(p.m.distance.Load() + k.to.m.distance.Load()))
	if c.channel == replicate.ChannelForward || c.channel == replicate.ChannelBulk {
		due = due.Add(time.Duration(p.m.requestDelay.Load()))
	}
	due = due.Add(w.retransmissionDelay(k.to.m, way))
	w.trace += uint32(due.UnixNano()) ^ uint32(len(frame))
	if luck := w.jitter(way+string(head), 100); w.flaky && frame[0] == 0 && luck < 30 {
		if peer := k.to; luck >= 10 && peer.ctx.Err() == nil {
			peer.readers.Go(func() {
				sleep(w.jitter(way+string(frame), 400*time.Millisecond))
				peer.node.Receive(p.m.id, frame, false)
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
func (p *process) dial(to cluster.NodeID, k *link) {
	w, way := p.w, fmt.Sprint(p.m.name, to)
	for wait := time.Millisecond; p.ctx.Err() == nil; wait = min(2*wait, 500*time.Millisecond) {
		sleep(wait + w.jitter(way, wait))
		addrs := p.node.Addrs(to)
		for _, peer := range w.running() {
			reached := false
			w.locked(func() {
				reached = peer.node != nil && p.ctx.Err() == nil && slices.Contains(addrs, peer.m.addr) &&
					!w.partitioned[[2]*machine{p.m, peer.m}]
			})
			if reached && peer.node.Admit(p.node.Hello(), p.key) == nil && p.node.Admit(peer.node.Hello(), peer.key) == nil &&
				peer.node.Self == to {
				p.connect(k, peer)
				wait = time.Millisecond
				break
			}
		}
	}
}

// connect delivers frames until one is lost. As with TCP, the connections then fail after a delay.
func (p *process) connect(k *link, peer *process) {
	w, broken := p.w, make(chan time.Duration, replicate.NumChannels+1)
	var over atomic.Bool
	var opened []chan packet // in a reproducible order
	w.locked(func() {
		k.to = peer
		k.queues = map[connection]chan packet{}
		k.open = func(c connection) {
			queue := make(chan packet, 512)
			k.queues[c] = queue
			opened = append(opened, queue)
			transfer := transfer{from: p, to: peer, channel: c.channel, isBroken: &over}
			w.tasks.Go(func() {
				for next := range queue {
					if wait := time.Until(next.due); wait > 0 {
						sleep(wait)
					}
					transfer.carry(len(next.frame), next.due)
					if !over.Load() && !p.deliver(peer, next.frame) && !over.Swap(true) {
						broken <- w.jitter(p.m.name+peer.m.name, 2*time.Second)
					}
				}
			})
		}
	})
	p.node.OnConnect(peer.node.Self)
	stop := context.AfterFunc(p.ctx, func() { broken <- 0 })
	sleep(<-broken)
	stop()
	w.locked(func() {
		k.to = nil
		for _, queue := range opened {
			close(queue)
		}
	})
	p.node.OnDisconnect(peer.node.Self, false)
}

func (p *process) deliver(peer *process, frame []byte) (ok bool) {
	peer.awaitCPU(p.m.name)
	p.w.locked(func() {
		if ok = p.ctx.Err() == nil && peer.ctx.Err() == nil && !p.w.partitioned[[2]*machine{p.m, peer.m}]; ok {
			peer.readers.Add(1)
		}
	})
	if !ok {
		return false
	}
	defer peer.readers.Done()
	err := peer.node.Receive(p.node.Self, frame, false)
	if err != nil {
		p.w.logf("%s rejects a frame of %s: %v", peer.m.name, p.m.name, err)
	}
	return err == nil
}

func (w *world) must(err error) {
	w.t.Helper()
	if err != nil {
		w.t.Fatal(err)
	}
}

// eventually polls condition, and fails the test after three simulated minutes.
func (w *world) eventually(description string, condition func() bool) {
	w.t.Helper()
	for start := time.Now(); !condition(); sleep(50*time.Millisecond + time.Since(start)/10 + w.jitter(description, time.Millisecond)) {
		if time.Since(start) > 3*time.Minute {
			for _, p := range w.running() {
				w.logf("%s: %+v", p.m.name, p.node.Report())
				w.logf("%s: %+v", p.m.name, p.node.View().NodeStatuses[p.m.id])
			}
			w.t.Fatalf("timed out waiting until %s", description)
		}
	}
}

// awaitStable waits until every running node reports a stable cluster.
func (w *world) awaitStable() {
	w.t.Helper()
	w.eventually("the cluster is stable", func() bool {
		return !slices.ContainsFunc(w.running(), func(p *process) bool { return !p.node.Report().Stable })
	})
}
