package cluster

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/health"
	"felix/broker/inner/catalog"
	"felix/broker/inner/shard"
	"felix/replicate"
	"felix/replicate/peer"
	"felix/replicate/placement"
	"felix/wal"
)

// NodeID names a node.
type NodeID = replicate.NodeID

// CatalogLane is the id of the lane with the entries of the catalog.
const CatalogLane = replicate.CatalogLane

// Version is the version of the peer protocol and log contents. A node supports its own and the previous one. New
// features are used once the layout says that every node supports them.
//
//	2  streams have max_behind, issuers a client for the console; Inquire
//	3  replicas that have discarded a log tail ask their peers where their logs end
//	   streams and caches have an origin
const Version = 4

// A Network carries frames to other nodes, as replicate.Peers says. It calls Hello, Admit, Addrs, Receive and Lost.
type Network interface {
	Send(to NodeID, channel int, head []byte, parts ...[]byte) bool
	Flush()
}

// Config configures a Node. Every field is required unless it says otherwise.
type Config struct {
	Self      NodeID
	ProcessID uint64 // random, another one at each start
	Version   int
	Addr      string   // at which the other nodes reach this one
	Seeds     []string // where others may be, besides what the catalog says; optional
	Zone      string   // optional

	Hosts   []*shard.Host
	Catalog *catalog.Catalog
	Network Network

	// Dir has a directory for each copy. Options returns those of a lane's log, with its FS.
	Dir        string
	LogOptions func(lane uint64, host *shard.Host) wal.Options
	// LowOnDisk reports whether the disk is too full for a further copy.
	LowOnDisk func() bool
	// RepairBytesPerSec returns the bound on what is fetched, in bytes a second.
	RepairBytesPerSec func() int64
	// Rejoin gives up every copy that is here: the disk is from an earlier time.
	Rejoin bool

	// AuthorizeForwarded judges a forwarded request, as replicate.Directory says.
	AuthorizeForwarded func(caller []byte, of *shard.Stream, r *shard.CacheRequest) bool

	// HandleQuery answers what another node asks with Inquire.
	HandleQuery func(ctx context.Context, question json.RawMessage) (any, error)

	Now     func() time.Time     // the wall clock
	Elapsed func() time.Duration // the monotonic one
	Log     *slog.Logger
}

// A Node is this broker in its cluster.
type Node struct {
	Config
	ctx    context.Context
	cancel context.CancelFunc
	tasks  sync.WaitGroup

	wakeReconcile, wakeReplicas, wakeRepair, wakeCatalog, wakePlacement wakeup

	rpcs rpcTable
	sent sentState // owned by steer
	// Locks that are held while the disk is waited for; capacity 1.
	applyLock, filesLock chan struct{}

	electionsWon, fetchedBytes, corruptionsFound, replicasLost atomic.Uint64 // see Metrics

	stopping, lowOnDisk, removed, recovering atomic.Bool
	noCatalogWaitUntil                       atomic.Int64 // see awaitCatalog
	lastRepairAt                             atomic.Int64 // when damage was last
	recoveryEntry                            atomic.Pointer[recoveryEntry]
	clientAddrs                              atomic.Pointer[[]string]
	gossip                                   atomic.Pointer[[]byte]

	mu               sync.Mutex
	peers            map[NodeID]*peerState   // this node, too
	replicas         map[uint64]localReplica // by lane
	faults           map[string]health.Fault // by subject
	leaders          map[uint64]shard.Route  // the last one of each lane
	startedAt        time.Duration
	catalogCurrentAt time.Duration // when the catalog was last known to lack nothing
	diskFailedUntil  time.Duration // until when it takes no copy
	slowDiskUntil    time.Duration // until when it leads nothing
}

// A peerState is what is known of a node.
type peerState struct {
	processID      uint64
	addr           string
	status         *placement.NodeStatus // never changed; nil before it is heard, and when it is known to be dead
	gossip         []byte
	lastHeard      time.Duration
	clockOffset    time.Duration // of its clock from this node's
	hasClockOffset bool          // offset is known

	// These outlast its status.
	stopped    bool // its last word was that it stops
	clientAddr string
	failovers  []time.Duration // see recordFailoversLocked
}

// An wakeup wakes a goroutine. Rings that it has not heard yet count as one.
type wakeup chan struct{}

func (a wakeup) notify() {
	select {
	case a <- struct{}{}:
	default:
	}
}

// New has the hosts join the cluster. The catalog has a layout by the time of Start.
func New(c Config) *Node {
	n := &Node{
		Config: c, peers: map[NodeID]*peerState{}, replicas: map[uint64]localReplica{}, faults: map[string]health.Fault{},
		leaders:   map[uint64]shard.Route{},
		startedAt: c.Elapsed(), applyLock: make(chan struct{}, 1), filesLock: make(chan struct{}, 1),
		rpcs: rpcTable{pending: map[uint64]pendingRPC{}, lastID: c.ProcessID >> 1},
	}
	n.ctx, n.cancel = context.WithCancel(context.Background())
	for _, a := range []*wakeup{&n.wakeReconcile, &n.wakeReplicas, &n.wakeRepair, &n.wakeCatalog, &n.wakePlacement} {
		*a = make(wakeup, 1)
	}
	for _, h := range c.Hosts {
		h.JoinOffCore(hostPeers{n, c.Network})
	}
	return n
}

// Start opens the copies, waiting for the disk, and takes part from then on. The loops run.
func (n *Node) Start() {
	n.syncReplicas()
	n.Rejoin = false
	n.mu.Lock()
	n.startedAt = n.Elapsed() // while it read its logs back, it listened to nobody
	for _, p := range n.peers {
		p.lastHeard = n.startedAt
	}
	n.mu.Unlock()
	n.runWorker(n.wakeReconcile, n.reconcile)
	n.runWorker(n.wakeReplicas, n.syncReplicas)
	n.runWorker(n.wakeRepair, n.repairReplicas)
	n.runWorker(n.wakeCatalog, n.followCatalog)
	n.runWorker(n.wakePlacement, n.runPlacement)
	n.tasks.Go(func() {
		defer n.wakeAll()
		// With the ticks of the cores, so that an idle node wakes seldom.
		for beat := 1; sleep(n.ctx, heartbeatInterval-n.Elapsed()%heartbeatInterval); beat++ {
			if n.wakeReconcile.notify(); beat%3 == 0 {
				n.wakeAll()
			}
		}
	})
}

// runWorker does work at once, and again whenever a rings.
func (n *Node) runWorker(a wakeup, work func()) {
	n.tasks.Go(func() {
		for ; n.ctx.Err() == nil; <-a {
			work()
		}
	})
}

// sleep waits for d, and reports whether ctx still goes on.
func sleep(ctx context.Context, d time.Duration) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// SetClientAddrs says where clients reach this node, as placement.NodeStatus.ClientAddrs. No lane is handed to it before.
func (n *Node) SetClientAddrs(clients []string) {
	n.clientAddrs.Store(&clients)
	n.wakeReconcile.notify()
}

// TransferLeadership transfers the leadership of this node's lanes before a planned stop. It returns when that is done, no other
// node can lead, or ctx ends.
func (n *Node) TransferLeadership(ctx context.Context) {
	n.stopping.Store(true)
	for waiting := true; waiting && sleep(ctx, 2*time.Millisecond); {
		n.wakeReconcile.notify()
		v := n.View()
		waiting = slices.ContainsFunc(v.Lanes, func(lane placement.Lane) bool {
			leader := replicate.NodeOf(v.Leader(&lane).ID)
			return lane.ReplicaOn(n.Self) != nil && (leader == n.Self || leader == 0) && len(n.transferees(v, &lane, true)) > 0
		})
	}
}

// Close ends the node's goroutines and closes its copies. The network calls it no more, and the loops still run.
func (n *Node) Close() error {
	n.cancel()
	n.tasks.Wait()
	var errs []error
	for _, lane := range n.Catalog.Layout().Lanes {
		errs = append(errs, n.closeReplica(&lane))
	}
	return errors.Join(errs...)
}

// Hello returns this node's handshake message.
func (n *Node) Hello() peer.Hello {
	return peer.Hello{
		ClusterID: n.Catalog.Layout().ID, Node: n.Self, ProcessID: n.ProcessID, Version: n.Version, Addr: n.Addr,
	}
}

// Admit decides whether to talk to a process that has shown a certificate of the cluster for a key. The error is for
// the operators of both.
func (n *Node) Admit(h peer.Hello, key string) error {
	layout := n.Catalog.Layout()
	known := layout.Node(h.Node)
	n.mu.Lock()
	defer n.mu.Unlock()
	switch {
	case h.ClusterID != layout.ID:
		return fmt.Errorf("the node at %s has the data of the cluster %s, and this is %s; start it with an empty data "+
			"directory to join", h.Addr, h.ClusterID, layout.ID)
	case known == nil: // a certificate is not enough: the disk of a removed node has the authority's key
		return fmt.Errorf("the node at %s is %w", h.Addr, peer.ErrUnknownPeer)
	case isRemoved(known) || known.KeyFingerprint != key:
		return fmt.Errorf("the node %s at %s %w", known.Name, h.Addr, peer.ErrRemoved)
	}
	if err := CheckVersion(layout, h.Version); err != nil {
		return fmt.Errorf("the node at %s: %w", h.Addr, err)
	}
	p := n.peerLocked(h.Node)
	if h.Node == n.Self && h.ProcessID != n.ProcessID || p.processID != h.ProcessID && n.isReachable(p) && h.Node != n.Self {
		return fmt.Errorf("the process at %s is the node %s, which runs already; stop it if it is a clone, and never start "+
			"two from one disk", h.Addr, layout.NodeName(h.Node))
	}
	p.processID, p.addr = h.ProcessID, h.Addr
	return nil
}

// Removed reports that a member, or the catalog, has said so of this node. It then runs no copy: with other removed
// nodes it could form a majority, and acknowledge what the cluster never gets.
func (n *Node) Removed() bool { return n.removed.Load() || isRemoved(n.Catalog.Layout().Node(n.Self)) }

// CheckVersion refuses a felix of a version that cannot take part in a cluster.
func CheckVersion(layout *placement.Layout, version int) error {
	switch {
	case version < layout.Version:
		return fmt.Errorf("it speaks version %d between nodes and would misread the logs, which are of version %d by now; "+
			"start a newer felix", version, layout.Version)
	case version > layout.Version+1:
		return fmt.Errorf("it speaks version %d between nodes, and the cluster %d; upgrade all nodes one version at a time",
			version, layout.Version)
	}
	return nil
}

// peerLocked returns what is known of a node. The mutex is held.
func (n *Node) peerLocked(id NodeID) *peerState {
	if n.peers[id] == nil {
		n.peers[id] = &peerState{lastHeard: n.Elapsed()}
	}
	return n.peers[id]
}

func (n *Node) isReachable(p *peerState) bool {
	return p.status != nil && n.Elapsed()-p.lastHeard < unreachableAfter
}

// Addrs returns where a node may be, the likeliest place first; nothing for one that is no member any more.
func (n *Node) Addrs(id NodeID) (addrs []string) {
	n.mu.Lock()
	hints := []string{n.peerLocked(id).addr}
	n.mu.Unlock()
	if known := n.Catalog.Layout().Node(id); known != nil {
		if hints = append(hints, known.Addr); isRemoved(known) {
			return nil
		}
	}
	for _, addr := range append(hints, n.Seeds...) {
		if addr != "" && addr != n.Addr && !slices.Contains(addrs, addr) {
			addrs = append(addrs, addr)
		}
	}
	return addrs
}

func isRemoved(n *placement.Node) bool {
	return n == nil || n.State == placement.Removed || n.KeyFingerprint == ""
}

// OnConnect records that a connection to a node is up. That node has missed earlier messages.
func (n *Node) OnConnect(id NodeID) {
	n.OnRejected(id, nil)
	n.sent.mustResend.Store(true)
	n.wakeAll()
}

// OnRejected records why a connection to a node failed.
func (n *Node) OnRejected(id NodeID, cause error) {
	n.SetFault(health.PeerRejected, "the node "+n.Catalog.Layout().NodeName(id), cause)
	if errors.Is(cause, peer.ErrRemoved) {
		n.removed.Store(true)
		n.wakeReplicas.notify()
	}
}

// OnDisconnect says that a connection to or from a node has ended, and with dead that its process is gone.
func (n *Node) OnDisconnect(id NodeID, dead bool) {
	if dead {
		n.mu.Lock()
		n.peerLocked(id).status = nil
		n.mu.Unlock()
	}
	for _, h := range n.Hosts {
		h.PeerLostOffCore(id, dead)
	}
	n.rpcs.failAll(id)
	n.wakeReconcile.notify()
}

// SetFault notes what is wrong about a subject, for Report and Faults, and logs it when it begins. Nil ends it.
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

// hostPeers is a Node as its hosts see it.
type hostPeers struct {
	n *Node
	Network
}

func (k hostPeers) Self() NodeID { return k.n.Self }

func (k hostPeers) NotifyChanged() {
	k.n.wakeReconcile.notify()
	k.n.wakeCatalog.notify()
}

func (k hostPeers) Warn(message string) { k.n.Log.Warn(message) }

func (k hostPeers) DeletedStream(id uint64) *shard.Stream {
	if s := k.n.Catalog.ByID(id); s != nil && s.Deleted() {
		return s
	}
	return nil
}

func (k hostPeers) Call(ctx context.Context, to NodeID, q *shard.RPCRequest) (*shard.RPCResponse, error) {
	a := new(shard.RPCResponse)
	_, err := k.n.call(ctx, to, rpcRequest{Shard: q}, a)
	if errors.Is(err, errNotConnected) || errors.Is(err, errNoResponse) && q.Retryable() && ctx.Err() == nil {
		return &shard.RPCResponse{NotLeader: true}, nil
	}
	return a, err
}

// directory is a Node as the frames of other nodes see it.
type directory Node

func (d *directory) Lane(id uint64) *shard.Lane {
	if lane := d.Catalog.Layout().Lane(id); lane != nil {
		return d.Catalog.Lane(lane)
	}
	return nil
}

func (d *directory) Shard(stream uint64, index uint32) (*shard.Shard, shard.Outcome) {
	created := func(ctx context.Context) bool { return d.Catalog.Await(ctx, stream) == nil } // its id is that revision
	if d.Catalog.Revision() < stream && !(*Node)(d).awaitCatalog(created) {
		return nil, shard.NoLeader
	}
	if s := d.Catalog.ByID(stream); s != nil && !s.Deleted() && int(index) < len(s.Shards) {
		return s.Shards[index], shard.Pending
	}
	return nil, shard.StreamDeleted
}

func (d *directory) Authorize(caller []byte, of *shard.Stream, r *shard.CacheRequest) bool {
	if d.Config.AuthorizeForwarded(caller, of, r) {
		return true
	}
	return (*Node)(d).awaitCatalog(func(ctx context.Context) bool { // the right may be newer than this node's catalog
		return d.Catalog.CatchUp(ctx) == nil && d.Config.AuthorizeForwarded(caller, of, r)
	})
}
