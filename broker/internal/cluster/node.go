package cluster

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/health"
	"felix/broker/internal/base/clocks"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/core/compat"
	"felix/core/pace"
	"felix/replicate"
	"felix/replicate/peer"
	"felix/replicate/placement"
	"felix/wal"
)

// NodeID identifies a node of a cluster.
type NodeID = replicate.NodeID

// CatalogLane is the ID of the lane that replicates the catalog.
const CatalogLane = replicate.CatalogLane

// A Network sends frames to other nodes; peer.Mesh implements it and documents the methods.
// Incoming frames reach the Node through the methods of peer.Host.
type Network interface {
	Send(to NodeID, channel int, head []byte, parts ...[]byte) bool
	Flush()
	NewSender() peer.Sender
}

// Config configures a Node. Every field is required unless it is marked optional.
type Config struct {
	Self      NodeID
	ProcessID uint64   // random, and different at each start
	Addr      string   // host:port at which peers reach this node
	SeedAddrs []string // peer addresses to try besides those in the catalog; optional
	Zone      string   // failure domain; optional

	Hosts   []*shard.Host // one per core
	Catalog *catalog.Catalog
	Network Network

	// Dir is the directory that holds one subdirectory per replica.
	Dir string
	// LogOptions returns the options for a lane's log. Their FS must be set.
	LogOptions func(lane uint64, host *shard.Host) wal.Options
	// OnLogAttached, if set, is called off the loop after host has become the owner of a replica's log.
	OnLogAttached func(lane uint64, log *wal.Lane, host *shard.Host)
	// RecoveryProgress receives the wal.Options.Progress calls of each replica that is opened. An error
	// stops the node, which must then be closed. It is optional.
	RecoveryProgress func(lane uint64, done, total int) error
	// LowOnDisk reports whether the disk is too full to accept another replica.
	LowOnDisk func() bool
	// DiskPressure returns the value for placement.NodeStatus.DiskPressurePercent. It may be nil.
	DiskPressure func() int
	// RepairBytesPerSec returns the rate limit for fetching missing records. It must be positive.
	RepairBytesPerSec func() int64
	// Work returns the CPU time of the process, and the bytes that it has sent and received. It must not block. If
	// it is nil, the node takes no part in the probes.
	Work func() (cpuTime time.Duration, networkBytes uint64)
	// Rejoin marks all local replicas as lost. It is for a disk that was restored from an old image.
	Rejoin bool

	// AuthorizeForwarded checks the permissions of a forwarded request; see shard.Directory.
	AuthorizeForwarded func(caller []byte, stream *shard.Stream, access model.Access) bool

	// Handlers has one element for each method of another package that this node serves.
	Handlers []route.Handler

	Now     func() time.Time     // the wall clock
	Elapsed func() time.Duration // the monotonic clock
	Clocks  *clocks.Table        // receives the peers' clock readings; shared with Hosts
	Log     *slog.Logger
}

// A Node is this broker's membership in a cluster. It tracks the other nodes, and directs the local
// lanes. All points in time in a Node and its parts are values of Config.Elapsed.
type Node struct {
	Config
	ctx    context.Context
	cancel context.CancelFunc
	tasks  sync.WaitGroup

	// Each of these wakes one worker goroutine; see Start.
	wakeReconcile, wakeReplicas, wakeRepair, wakeCatalog, wakePlacement, wakeCopies wakeup

	// The package documentation describes these parts.
	RPC       *route.Endpoint
	transfers *transferTracker
	directory *shardDirectory
	table     *replicaTable
	replicas  *replicaManager
	copies    *copyFinder
	repairer  *repairer
	settler   *copySettler
	follower  *catalogFollower
	recoverer *recoverer
	prober    *prober

	lastHeartbeat     heartbeatState // owned by the reconcile worker
	clockDiffersSince time.Duration  // owned by the reconcile worker; 0 while checkClock finds no fault
	readLags          readLags

	electionsWon atomic.Uint64            // see EmitMetrics
	stopping     atomic.Bool              // TransferLeadership was called
	removed      atomic.Bool              // a peer has reported that this node was removed
	outdated     atomic.Bool              // see IsOutdated
	clientAddrs  atomic.Pointer[[]string] // see SetClientAddrs
	kafkaAddr    atomic.Pointer[string]   // see SetKafkaAddr
	gossip       atomic.Pointer[[]byte]   // see ExchangeGossip

	mu                sync.Mutex               // also guards the contents of table
	peers             map[NodeID]*peerState    // includes the local node
	faults            map[string]health.Fault  // by subject
	leaders           map[uint64]route.Leader  // last known leader, by lane ID
	lanesEmptySince   map[uint64]time.Duration // see measureEmptyLanes
	startedAt         time.Duration
	catalogUpToDateAt time.Duration // when the catalog was last known to be up to date
	slowDiskUntil     time.Duration // the node avoids leadership until then
}

// An environment holds the dependencies that the parts of a Node have in common.
type environment struct {
	*Config
	ctx      context.Context // ends when the node stops
	view     func() *placement.View
	setFault func(code health.Code, subject string, err error)
}

// An ioLock is a lock that is held across disk I/O. It is a channel of capacity 1, because
// testing/synctest does not advance time while a goroutine waits for a mutex.
type ioLock chan struct{}

func (l ioLock) lock()   { l <- struct{}{} }
func (l ioLock) unlock() { <-l }

// A peerState is the local node's knowledge of one node, from its handshakes and heartbeats.
type peerState struct {
	processID uint64
	addr      string // most recently learned peer address
	// status is immutable. It is nil before the first heartbeat and after the process has died.
	status          *placement.NodeStatus
	gossip          []byte
	lastHeartbeatAt time.Duration // arrival of the latest heartbeat
	clockOffset     time.Duration // the node's wall clock minus the local wall clock
	hasClockOffset  bool

	// These fields are kept when status is cleared.
	announcedShutdown bool // the latest heartbeat announced a planned shutdown
	clientAddr        string
	failoverTimes     []time.Duration // see recordFailoversLocked
}

// A wakeup wakes a worker goroutine. Notifications that arrive while the worker is busy are
// coalesced.
type wakeup chan struct{}

func (a wakeup) notify() {
	pace.Wake(a)
}

// New returns a Node and switches the hosts to cluster mode. The catalog must have a layout before
// Start is called.
func New(c Config) *Node {
	n := &Node{
		Config:        c,
		wakeReconcile: make(wakeup, 1),
		wakeReplicas:  make(wakeup, 1),
		wakeRepair:    make(wakeup, 1),
		wakeCatalog:   make(wakeup, 1),
		wakePlacement: make(wakeup, 1),
		wakeCopies:    make(wakeup, 1),
		peers:         map[NodeID]*peerState{},
		faults:        map[string]health.Fault{},
		leaders:       map[uint64]route.Leader{},
		readLags:      readLags{},
		startedAt:     c.Elapsed(),
	}
	n.ctx, n.cancel = context.WithCancel(context.Background())
	n.createParts()
	for _, h := range c.Hosts {
		h.SetTransfersOffCore(n.Transfers())
		h.JoinOffCore(shardPeersAdapter{n, c.Network.NewSender()})
	}
	return n
}

// createParts creates the parts of a new node, each after the parts that it uses.
func (n *Node) createParts() {
	env := environment{Config: &n.Config, ctx: n.ctx, view: n.View, setFault: n.SetFault}
	n.transfers = newTransferTracker(n.Elapsed)
	n.directory = &shardDirectory{environment: env}
	n.RPC = route.NewEndpoint(n.ctx, route.EndpointConfig{
		Self: n.Self, Handlers: append(n.handlers(), n.Handlers...), ProcessID: n.ProcessID, Send: n.send,
		FindTarget: n.directory.findTarget, Transfers: n.Transfers(), Elapsed: n.Elapsed,
		NodeName: func(id NodeID) string { return n.Catalog.Layout().NodeName(id) },
	})
	n.prober = &prober{environment: env, wake: make(wakeup, 1), wakeReconcile: n.wakeReconcile}
	n.table = &replicaTable{mu: &n.mu, byLane: map[uint64]localReplica{}}
	n.copies = &copyFinder{environment: env, endpoint: n.RPC, table: n.table}
	files := &laneFiles{environment: env, stopNode: n.cancel}
	guard := &deletionGuard{
		environment: env, files: files, copies: n.copies, fetchSnapshot: n.FetchSnapshot, wakeReplicas: n.wakeReplicas,
	}
	n.replicas = &replicaManager{
		environment: env, table: n.table, files: files, guard: guard,
		wakeReconcile: n.wakeReconcile, isNodeRemoved: n.Removed, forgetLane: n.forgetLane,
		filesLock: make(ioLock, 1), deletedLanes: map[uint64]bool{},
	}
	n.repairer = &repairer{
		environment: env, endpoint: n.RPC, table: n.table, copies: n.copies, wakeReconcile: n.wakeReconcile,
	}
	n.settler = &copySettler{
		environment: env, endpoint: n.RPC, table: n.table, copies: n.copies, guard: guard,
		checkedForMoves: map[uint64][2]uint64{},
	}
	n.follower = &catalogFollower{environment: env, endpoint: n.RPC, wakeAll: n.wakeAll, applyLock: make(ioLock, 1)}
	n.recoverer = &recoverer{
		environment: env, endpoint: n.RPC, replicas: n.replicas, follower: n.follower,
		executeCommand: n.ExecuteCommand, isNodeOutdated: n.IsOutdated,
	}
}

// Start opens the local replicas, which blocks on the disk, and then starts the worker goroutines.
// The event loops must be running. Start fails only if Config.RecoveryProgress stops the node.
func (n *Node) Start() error {
	n.replicas.syncReplicas()
	if err := n.ctx.Err(); err != nil {
		return err
	}
	n.Rejoin = false
	n.mu.Lock()
	// The node received no heartbeats while it recovered its logs, so restart the peers' timeouts.
	n.startedAt = n.Elapsed()
	for _, p := range n.peers {
		p.lastHeartbeatAt = n.startedAt
	}
	n.mu.Unlock()
	n.Catalog.Freshness.Start(n.Catalog, n.Elapsed)
	n.tasks.Go(func() { n.Catalog.Freshness.Run(n.ctx) })
	if n.Work != nil {
		n.tasks.Go(n.prober.run)
	}
	n.runWorker(n.wakeReconcile, n.reconcile)
	n.runWorker(n.wakeReplicas, n.replicas.syncReplicas)
	n.runWorker(n.wakeRepair, n.repairer.repairReplicas)
	n.runWorker(n.wakeCatalog, n.follower.followCatalog)
	n.runWorker(n.wakePlacement, n.runPlacement)
	n.runWorker(n.wakeCopies, n.settler.settleCopies)
	n.tasks.Go(func() {
		defer n.wakeAll()
		// Heartbeats are aligned with the ticks of the event loops, so that an idle node wakes up
		// rarely.
		for tick := 1; pace.Sleep(n.ctx, heartbeatInterval-n.Elapsed()%heartbeatInterval); tick++ {
			n.Catalog.Freshness.Tick()
			n.wakeReconcile.notify()
			if tick%3 == 0 {
				n.wakeAll()
			}
		}
	})
	return nil
}

// runWorker starts a goroutine that calls the work function once immediately and again after each
// wakeup, until the node closes.
func (n *Node) runWorker(a wakeup, work func()) {
	n.tasks.Go(func() {
		for ; n.ctx.Err() == nil; <-a {
			work()
		}
	})
}

// SetClientAddrs publishes the addresses at which this node serves clients; see
// placement.NodeStatus.ClientAddrs. Until it is called, the node reports that it should not lead.
func (n *Node) SetClientAddrs(clients []string) {
	n.clientAddrs.Store(&clients)
	n.wakeReconcile.notify()
}

// Close stops the node's goroutines and closes its replicas. The network must already be closed,
// and the event loops must still be running.
func (n *Node) Close() error {
	n.cancel()
	n.tasks.Wait()
	n.RPC.Wait()
	var errs []error
	for _, lane := range n.Catalog.Layout().Lanes {
		errs = append(errs, n.replicas.closeReplica(&lane))
	}
	for id := range n.Catalog.Layout().RemovedLanes.NextID {
		errs = append(errs, n.replicas.closeRemovedReplica(id))
	}
	return errors.Join(errs...)
}

// Hello returns this node's handshake message.
func (n *Node) Hello() peer.Hello {
	return peer.Hello{
		ClusterID: n.Catalog.Layout().ClusterID, Node: n.Self, ProcessID: n.ProcessID,
		MaxVersion: n.Catalog.SupportedVersions().Max, Addr: n.Addr,
	}
}

// Admit implements peer.Host. It accepts a peer only if it is a current member with the registered
// key, has a compatible version, and is not a second process of a running node. The error is shown
// to the operators of both nodes.
func (n *Node) Admit(h peer.Hello, key string) error {
	layout := n.Catalog.Layout()
	known := layout.Node(h.Node)
	n.mu.Lock()
	defer n.mu.Unlock()
	switch {
	case h.ClusterID != layout.ClusterID:
		return fmt.Errorf("node at %s has the data of cluster %s, but this is cluster %s; "+
			"start it with an empty data directory to join", h.Addr, h.ClusterID, layout.ClusterID)
	case known == nil:
		// A valid certificate is not enough, because a removed node still has the authority's key.
		return fmt.Errorf("node at %s is %w", h.Addr, peer.ErrUnknownPeer)
	case isRemoved(known) || known.KeyFingerprint != key:
		return fmt.Errorf("node %s at %s %w", known.Name, h.Addr, peer.ErrRemoved)
	}
	if err := compat.CheckPeer(h.MaxVersion); err != nil {
		return fmt.Errorf("node %s at %s %w. It %w", known.Name, h.Addr, peer.ErrOutdated, err)
	}
	// The peer has compared its oldest version with its own catalog, which may be ahead of this one.
	if required := layout.Version().Required; h.MaxVersion < required {
		return fmt.Errorf("cluster version %d: node %s at %s %w", required, known.Name, h.Addr, peer.ErrOutdated)
	}
	p := n.peerLocked(h.Node)
	isClone := p.processID != h.ProcessID && n.isReachable(p)
	if h.Node == n.Self {
		isClone = h.ProcessID != n.ProcessID
	}
	if isClone {
		return fmt.Errorf("process at %s claims to be node %s, which is already running; stop it if it is "+
			"a clone, and never start two brokers from the same disk image", h.Addr, layout.NodeName(h.Node))
	}
	if p.processID != h.ProcessID {
		n.prober.forget(h.Node)
	}
	p.processID, p.addr = h.ProcessID, h.Addr
	return nil
}

// Removed reports whether this node was removed from the cluster, according to the catalog or to
// another member. A removed node runs no replica, because several removed nodes could otherwise
// form a quorum and acknowledge writes that the cluster never receives.
func (n *Node) Removed() bool { return n.removed.Load() || isRemoved(n.Catalog.Layout().Node(n.Self)) }

// peerLocked returns the state of a node, and creates it on first use. The caller holds n.mu.
func (n *Node) peerLocked(id NodeID) *peerState {
	if n.peers[id] == nil {
		n.peers[id] = &peerState{lastHeartbeatAt: n.Elapsed()}
	}
	return n.peers[id]
}

// isReachable reports whether a node has sent a heartbeat within unreachableAfter and is not known
// to be dead. The caller holds n.mu.
func (n *Node) isReachable(p *peerState) bool {
	return p.status != nil && n.Elapsed()-p.lastHeartbeatAt < unreachableAfter
}

// Addrs returns the addresses at which a node may be listening, most likely first. It returns nil
// for a removed node.
func (n *Node) Addrs(id NodeID) (addrs []string) {
	n.mu.Lock()
	hints := []string{n.peerLocked(id).addr}
	n.mu.Unlock()
	if known := n.Catalog.Layout().Node(id); known != nil {
		if isRemoved(known) {
			return nil
		}
		hints = append(hints, known.Addr)
	}
	for _, addr := range append(hints, n.SeedAddrs...) {
		if addr != "" && addr != n.Addr && !slices.Contains(addrs, addr) {
			addrs = append(addrs, addr)
		}
	}
	return addrs
}

// isRemoved reports whether a node is unknown, removed, or declared lost by a recovery.
func isRemoved(n *placement.Node) bool {
	return n == nil || n.State == placement.Removed || n.KeyFingerprint == ""
}

// OnConnect records that a connection to a node is established. It schedules a full status for the
// next heartbeat, because that node may have missed earlier messages.
func (n *Node) OnConnect(id NodeID) {
	n.OnRejected(id, nil)
	n.lastHeartbeat.mustResendStatus.Store(true)
	n.wakeAll()
}

// OnRejected raises a fault for a rejected handshake with a node, or clears that fault if cause is
// nil. If cause wraps peer.ErrRemoved, the local node stops its replicas.
func (n *Node) OnRejected(id NodeID, cause error) {
	n.SetFault(health.PeerRejected, "the node "+n.Catalog.Layout().NodeName(id), cause)
	if errors.Is(cause, peer.ErrOutdated) {
		n.outdated.Store(true)
	}
	if errors.Is(cause, peer.ErrRemoved) {
		n.removed.Store(true)
		n.wakeReplicas.notify()
	}
}

// OnDisconnect fails the requests in flight to a node after a connection to or from it has ended.
// If dead is true, the node's process has exited, and the lanes that it led start an election at
// once.
func (n *Node) OnDisconnect(id NodeID, dead bool) {
	if dead {
		n.mu.Lock()
		n.peerLocked(id).status = nil
		n.mu.Unlock()
		n.prober.forget(id)
	}
	for _, h := range n.Hosts {
		h.PeerLostOffCore(id, dead)
	}
	n.RPC.Abandon(id)
	n.wakeReconcile.notify()
}

// SetFault records err as the current fault of the given subject, such as "the clock", so that
// Report and Faults include it. The error is logged only if the subject had no fault before. A nil
// err clears the fault.
func (n *Node) SetFault(code health.Code, subject string, err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if err == nil {
		delete(n.faults, subject)
		return
	}
	if n.faults[subject].Text == "" && n.ctx.Err() == nil {
		n.Log.Warn("cluster: " + subject + ": " + err.Error())
	}
	if wal.IsOutOfSpace(err) {
		code = health.DiskFull // nothing is wrong with the disk itself
	}
	critical := errors.Is(err, errNoIntactReplica) || errors.Is(err, replicate.ErrDiverged)
	n.faults[subject] = health.Fault{Code: code, Text: subject + ": " + err.Error(), Critical: critical}
}

// shardPeersAdapter adapts a Node and one core's Sender to shard.Peers, which documents the methods.
type shardPeersAdapter struct {
	n *Node
	peer.Sender
}

func (k shardPeersAdapter) Self() NodeID { return k.n.Self }

func (k shardPeersAdapter) NotifyChanged() {
	k.n.wakeReconcile.notify()
	k.n.wakeCatalog.notify()
}

func (k shardPeersAdapter) Warn(message string) { k.n.Log.Warn(message) }

func (k shardPeersAdapter) Stream(id uint64) *shard.Stream { return k.n.Catalog.StreamByID(id) }

func (k shardPeersAdapter) CatalogRevision() uint64 { return k.n.Catalog.Revision() }

func (k shardPeersAdapter) Endpoint() *route.Endpoint { return k.n.RPC }

// Send uses the core's own connections, except that all cores share the connection of the bulk channel.
func (k shardPeersAdapter) Send(to NodeID, channel int, head []byte, parts ...[]byte) bool {
	if channel == replicate.ChannelBulk {
		return k.n.send(to, channel, head, parts...)
	}
	return k.Sender.Send(to, channel, head, parts...)
}

// A shardDirectory resolves the requests that other nodes forward. shard.Directory documents the methods.
type shardDirectory struct {
	environment
	skipCatalogWaitUntil atomic.Int64 // see awaitCatalog
}

func (d *shardDirectory) Lane(id uint64) *shard.Lane { return localLane(d.Catalog, id) }

func (d *shardDirectory) Shard(stream uint64, index uint32) (*shard.Shard, model.Outcome) {
	// A stream's ID is the catalog revision that created it.
	created := func(ctx context.Context) bool { return d.Catalog.WaitForRevision(ctx, stream) == nil }
	if d.Catalog.Revision() < stream && !d.awaitCatalog(created) {
		return nil, model.NoLeader
	}
	s := d.Catalog.StreamByID(stream)
	if s == nil || s.Deleted() {
		return nil, model.StreamDeleted
	}
	// The shard may have been added in a revision that this node has not applied yet.
	caughtUp := func(ctx context.Context) bool { return d.Catalog.CatchUp(ctx) == nil }
	if index >= s.ShardCount() && !d.awaitCatalog(caughtUp) {
		return nil, model.NoLeader
	}
	if shards := s.Shards(); int(index) < len(shards) {
		return shards[index], model.Pending
	}
	return nil, model.StreamDeleted
}

func (d *shardDirectory) AwaitCatalog(isReady func() bool) bool {
	return d.awaitCatalog(func(ctx context.Context) bool {
		for revision := d.Catalog.Revision(); !isReady(); revision = d.Catalog.Revision() {
			if d.Catalog.WaitForRevision(ctx, revision+1) != nil {
				return false
			}
		}
		return true
	})
}

// Authorize repeats a failed check with the latest catalog.
func (d *shardDirectory) Authorize(caller []byte, of *shard.Stream, access model.Access) bool {
	if d.AuthorizeForwarded(caller, of, access) {
		return true
	}
	// The permission may have been granted in a revision that this node has not applied yet.
	return d.awaitCatalog(func(ctx context.Context) bool {
		return d.Catalog.CatchUp(ctx) == nil && d.AuthorizeForwarded(caller, of, access)
	})
}

// findTarget implements route.EndpointConfig.FindTarget.
func (d *shardDirectory) findTarget(id uint64) route.Target {
	stream, index, _ := model.ParseStorageID(id)
	if s, _ := d.Shard(stream, index); s != nil {
		return s.Target()
	}
	return nil
}

// catalogWaitTimeout is how long a forwarded request waits for a catalog entry that its sender has
// already applied.
const catalogWaitTimeout = time.Second

// awaitCatalog calls the given function, which waits for a catalog change, with a timeout of
// catalogWaitTimeout, and returns its result. For one catalogWaitTimeout after a wait has failed,
// it returns false immediately, because each wait delays all later frames on the peer connection.
func (d *shardDirectory) awaitCatalog(wait func(context.Context) bool) bool {
	if d.Elapsed() < time.Duration(d.skipCatalogWaitUntil.Load()) {
		return false
	}
	ctx, cancel := context.WithTimeout(d.ctx, catalogWaitTimeout)
	defer cancel()
	arrived := wait(ctx)
	if !arrived {
		d.skipCatalogWaitUntil.Store(int64(d.Elapsed() + catalogWaitTimeout))
	}
	return arrived
}
