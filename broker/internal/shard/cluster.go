package shard

import (
	"context"
	"errors"
	"slices"
	"time"

	"felix/broker/internal/model"
	"felix/core"
	"felix/replicate"
	"felix/wal"
	"felix/wal/record"
)

// This file is the interface between a host and the cluster node (broker/internal/cluster).

// NodeID identifies a node of a cluster.
type NodeID = replicate.NodeID

// The kinds of frames that nodes exchange about a lane. Such a frame starts with its kind and the
// lane ID. The numbers are part of the peer protocol.
const (
	frameConsensus    = 0
	frameForward      = 1
	frameResponses    = 2
	NumLaneFrameKinds = 3 // kinds from here to 15 belong to the cluster package
)

// The kinds of the frames of forwarded group requests. They also start with a lane ID.
const (
	frameGroupRequests  = 16
	frameGroupResponses = 17
)

// IsLaneFrame reports whether ReceiveOffCore handles frames of the given kind.
func IsLaneFrame(kind uint64) bool {
	return kind < NumLaneFrameKinds || kind == frameGroupRequests || kind == frameGroupResponses
}

// Peers is a host's interface to the rest of the cluster. Send, Flush and KeepConnected use the
// connections of the host's core and must be called on its loop. The other methods may be called from
// any goroutine. Only Call and Warn may block.
type Peers interface {
	// Self returns the ID of this node.
	Self() NodeID
	// Send queues a frame until Flush. It returns false if the node is unreachable. head is copied,
	// but parts may be retained.
	Send(to NodeID, channel int, head []byte, parts ...[]byte) bool
	// Flush transmits the queued frames.
	Flush()
	// KeepConnected keeps the connection for Raft messages to a node open for the next few seconds.
	KeepConnected(to NodeID)
	// Call sends q to the given node and waits for the response.
	Call(ctx context.Context, to NodeID, q *RPCRequest) (*RPCResponse, error)
	// NotifyChanged signals that a lane's status has changed or that the catalog lane has a new
	// entry.
	NotifyChanged()
	// Stream returns the stream with the given ID, even if it was deleted recently, or nil.
	Stream(id uint64) *Stream
	// CatalogRevision returns the latest catalog revision that this node has applied.
	CatalogRevision() uint64
	// Warn logs a message for the operator. It may block, so it is not called on a loop.
	Warn(message string)
}

// A Route identifies the leader of a lane, which serves the lane's shards.
type Route struct {
	Node NodeID // 0 if no leader is known
	Core core.ID
	Term wal.Term
}

// JoinOffCore connects the host to a cluster and starts the Raft ticks. It must be called before
// any other cluster method.
func (h *Host) JoinOffCore(peers Peers) {
	h.enqueueTask(func(l *core.Loop) {
		h.peers = peers
		var timer core.Timer
		var tick func(*core.Loop)
		tick = func(l *core.Loop) {
			for _, ln := range h.lanes {
				if ln.replica != nil {
					ln.replica.Tick()
				}
			}
			// aligned, so all cores tick together
			l.Arm(&timer, replicate.TickInterval-l.Now()%replicate.TickInterval, tick)
		}
		tick(l)
	})
	h.peersOffCore.Store(&peers)
}

// enqueueTask queues f to run on the loop, which need not have started. It never blocks, so callers must
// limit the number of tasks that they queue.
func (h *Host) enqueueTask(f func(*core.Loop)) {
	h.mu.Lock()
	h.tasks = append(h.tasks, f)
	h.mu.Unlock()
	h.hasTasks.Store(true)
	h.loop.WakeOffCore()
}

// runTasks runs the functions that enqueueTask has queued.
func (h *Host) runTasks(l *core.Loop) {
	if !h.hasTasks.Load() {
		return
	}
	h.hasTasks.Store(false)
	h.mu.Lock()
	tasks := h.tasks
	h.tasks = nil
	h.mu.Unlock()
	for _, f := range tasks {
		f(l)
	}
}

// RunOffCore runs f on the loop, after the tasks already queued, and waits for it to return. The
// only error is core.ErrClosed.
func (h *Host) RunOffCore(f func(*core.Loop)) error {
	done := make(chan struct{})
	err := h.loop.PostOffCore(core.Func(func(l *core.Loop) {
		h.runTasks(l)
		f(l)
		close(done)
	}))
	if err == nil {
		<-done
	}
	return err
}

// send queues a frame for another node until flushPeers. It returns false if the node is
// unreachable.
func (h *Host) send(to NodeID, channel int, head []byte, parts ...[]byte) bool {
	h.hasUnflushedFrames = true
	return h.peers.Send(to, channel, head, parts...)
}

// flushPeers sends the frames queued for other nodes.
func (h *Host) flushPeers() {
	if len(h.responses) > 0 {
		h.sendResponses()
	}
	if len(h.groupFrames) > 0 {
		h.sendGroupFrames()
	}
	if h.hasUnflushedFrames {
		h.hasUnflushedFrames = false
		h.peers.Flush()
	}
}

// LaneOffCore returns the host's lane with the given ID, creating it without a local replica if
// necessary. seed seeds the key hashes of the lane's changelogs and must be equal on all nodes.
func (h *Host) LaneOffCore(id, seed uint64) *Lane {
	ln, known := h.lanesByID.LoadOrCompute(id, func() *Lane {
		ln := h.newLane(id, seed, wal.NewPlaceholder())
		ln.role = following
		return ln
	})
	if !known {
		h.enqueueTask(func(*core.Loop) { h.lanes = append(h.lanes, ln) })
	}
	return ln
}

// Host returns the host that drives the lane.
func (ln *Lane) Host() *Host { return ln.host }

// Loop returns the host's loop.
func (h *Host) Loop() *core.Loop { return h.loop }

// Route returns the lane's current leader. Any goroutine may call it.
func (ln *Lane) Route() Route { return *ln.route.Load() }

// BootstrapRaftOffCore turns a standalone lane into the first replica of a Raft group, without interrupting
// service. It returns the errors of wal.Lane.Store.
func (ln *Lane) BootstrapRaftOffCore(members replicate.Members) (err error) {
	failed := ln.host.RunOffCore(func(*core.Loop) {
		id := members.Voters[0]
		err = ln.Log().Store(&wal.RaftWrite{Term: ln.term, ReplicaID: id, Members: members.Encode()})
		if err == nil {
			ln.role = bootstrapping
			ln.bootstrapReplicaID = id
			ln.inSync = true
		}
	})
	return errors.Join(failed, err)
}

// AttachReplicaOffCore makes the given log the local replica of a lane that has no replica yet. The
// arguments are the results of wal.Open.
func (ln *Lane) AttachReplicaOffCore(log *wal.Lane, found *wal.Recovered) (err error) {
	failed := ln.host.RunOffCore(func(*core.Loop) {
		var replica *replicate.Replica
		replica, err = replicate.New(log, found, (*raftStateMachine)(ln))
		if err == nil {
			ln.replica = replica
			ln.currentLog.Store(log)
		}
	})
	return errors.Join(failed, err)
}

// DetachReplicaOffCore removes the local replica from the lane and closes its log. It blocks on the disk.
func (ln *Lane) DetachReplicaOffCore() error {
	log := ln.Log()
	if err := ln.host.RunOffCore(func(l *core.Loop) {
		ln.unloadShards(l)
		ln.replica = nil
		ln.currentLog.Store(wal.NewPlaceholder())
	}); err != nil {
		return err
	}
	return log.Close()
}

// A LaneDirective carries the cluster node's decisions and observations about a lane to the lane's
// host.
type LaneDirective struct {
	replicate.DesiredState
	Route Route // the leader, if it is another node
	// Unreachable lists the nodes that have stopped responding.
	Unreachable []NodeID
	// MustNotServe keeps the lane from starting to serve requests, even if it wins an election.
	MustNotServe bool
	// LowOnDisk makes the lane reject new records because a quorum of replicas is low on disk space.
	LowOnDisk bool
	// Unrecoverable reports that no other replica has the records that the local replica is
	// missing. It is ignored unless Generation equals the lane's current loadGeneration.
	Unrecoverable bool
	Generation    uint64
}

// ReconcileOffCore applies directives[i] to lanes[i] and returns the status of each lane's replica.
// clockUnreliable reports that this node's clock may be wrong, which suspends key expiry and retention
// by age. It waits for the loop, and the only error is core.ErrClosed.
func (h *Host) ReconcileOffCore(
	lanes []*Lane, directives []LaneDirective, clockSuspect bool,
) (statuses []replicate.ReplicaStatus, err error) {
	err = h.RunOffCore(func(l *core.Loop) {
		h.clockUnreliable.Store(clockSuspect)
		for i, ln := range lanes {
			statuses = append(statuses, ln.reconcile(l, &directives[i]))
		}
	})
	return statuses, err
}

// reconcile applies a directive and returns the status of the local replica, which is zero if there
// is none.
func (ln *Lane) reconcile(l *core.Loop, o *LaneDirective) replicate.ReplicaStatus {
	if ln.role >= steppingDown {
		route := o.Route
		if route.Term <= ln.lastEndedTerm {
			route = Route{Term: ln.lastEndedTerm}
		}
		ln.route.Store(&route)
	}
	if slices.Contains(o.Unreachable, ln.forwardTarget.Node) {
		ln.abandonInFlight()
	}
	ln.abandonGroupAttempts(l, o.Unreachable...)
	if ln.replica == nil {
		return replicate.ReplicaStatus{}
	}
	// Followers send nothing to each other, but an election must not wait for their handshakes.
	for _, id := range o.Members.Voters {
		if node := replicate.NodeOf(id); node != ln.host.peers.Self() {
			ln.host.peers.KeepConnected(node)
		}
	}
	log := ln.Log()
	ln.mustNotServe = o.MustNotServe
	ln.unrecoverable.Store(o.Unrecoverable && o.Generation == ln.loadGeneration)
	if (!ln.inSync || log.HasCorruptionOffCore()) && !ln.loadingShards {
		ln.inSync = ln.replica.Initialized() && (len(log.MissingRangesOffCore()) == 0 || ln.unrecoverable.Load())
	}
	log.SetQuorumLowOnDisk(o.LowOnDisk)
	ln.replica.Reconcile(o.DesiredState)
	return replicate.ReplicaStatus{
		Status:          ln.replica.Status(),
		Core:            l.ID(),
		ServingAsLeader: ln.role == leading && ln.replica.LeaderTerm() == ln.term,
		LogGeneration:   ln.loadGeneration,
		InSync:          ln.inSync && (len(ln.unloadedShards) == 0 || ln.role == leading),
		Initialized:     ln.replica.Initialized(),
		Err:             ln.replica.Err(),
	}
}

// After a leader dies, the surviving voters campaign in turn, campaignStagger apart. Each tries at
// most maxCampaignAttempts times and then falls back to the normal election timeout.
const (
	campaignStagger     = 15 * time.Millisecond
	maxCampaignAttempts = 10
)

// PeerLostOffCore reports that a connection to node has closed. If dead is true, the node's process
// has exited, and the lanes that it led start an election immediately.
func (h *Host) PeerLostOffCore(node NodeID, dead bool) {
	h.enqueueTask(func(l *core.Loop) {
		for _, ln := range h.lanes {
			if ln.forwardTarget.Node == node {
				ln.abandonInFlight()
			}
			ln.abandonGroupAttempts(l, node)
			if dead && ln.replica != nil && replicate.NodeOf(ln.replica.Leader()) == node {
				ln.startElection(l)
			}
		}
	})
}

// startElection starts an election without waiting for the election timeout. The order of
// candidates depends on the lane ID, which spreads the new leaders over the nodes.
func (ln *Lane) startElection(l *core.Loop) {
	voters := ln.replica.ForgetLeader()
	index := slices.IndexFunc(voters, func(id uint64) bool { return replicate.NodeOf(id) == ln.host.peers.Self() })
	if index < 0 {
		return
	}
	tries := 0
	var try func(*core.Loop)
	try = func(l *core.Loop) {
		tries++
		if ln.replica != nil && ln.replica.Leader() == 0 && tries <= maxCampaignAttempts {
			ln.replica.Campaign()
			l.Arm(&ln.electionTimer, time.Duration(len(voters))*campaignStagger, try)
		}
	}
	rank := (ln.id + uint64(index)) % uint64(len(voters))
	l.Arm(&ln.electionTimer, time.Millisecond+time.Duration(rank)*campaignStagger, try)
}

// A Directory resolves the lanes and shards named in frames from other nodes. Its methods may block
// briefly while the catalog catches up.
type Directory interface {
	// Lane returns the lane with the given ID, or nil if it is unknown.
	Lane(id uint64) *Lane
	// Shard returns a shard of a stream. If there is no such shard, it returns nil and the outcome
	// with which to reject the request.
	Shard(stream uint64, index uint32) (*Shard, model.Outcome)
	// AwaitCatalog waits briefly until a catalog change makes isReady true, and returns its last result.
	AwaitCatalog(isReady func() bool) bool
	// Authorize repeats the permission check for a forwarded request. r is the cache request, or
	// nil for a publish.
	Authorize(caller []byte, stream *Stream, r *CacheRequest) bool
	// AuthorizeGroup repeats the check that the caller may consume a group of the stream.
	AuthorizeGroup(caller []byte, stream *Stream, group string) bool
}

var errBadFrame = errors.New("malformed frame from peer")

// ReceiveOffCore handles a Raft message, forwarded requests or their responses from another node.
// It takes ownership of frame. more reports whether further frames are ready; if it is false, the
// calling goroutine may briefly run the lane's loop itself. After an error the caller must close
// the connection.
func ReceiveOffCore(d Directory, from NodeID, frame []byte, more bool) (err error) {
	f := record.NewDecoder(frame)
	kind, ln := f.Uvarint(), d.Lane(f.Uvarint())
	if ln == nil {
		return nil // the local catalog does not know the lane yet
	}
	var task core.Task
	switch kind {
	case frameConsensus:
		m := &raftMessageTask{lane: ln}
		task = m
		err = replicate.ParseMessage(f.Rest(), &m.Message)
		if replicate.NodeOf(m.From) != from {
			err = errBadFrame
		}
	case frameForward:
		task, err = ln.parseForwardFrame(d, from, &f)
	case frameGroupRequests:
		task, err = ln.parseGroupRequests(d, from, &f)
	case frameGroupResponses:
		task, err = ln.parseGroupResponses(from, &f)
	default:
		responses := f.Rest()
		task = core.Func(func(l *core.Loop) { ln.onResponses(l, from, responses) })
	}
	switch {
	case err != nil:
		return err
	case more:
		return ln.host.loop.PostOffCore(task)
	}
	return ln.host.loop.RunOffCore(task)
}

// A raftMessageTask delivers a received Raft message to the lane's loop.
type raftMessageTask struct {
	replicate.Message
	lane *Lane
}

func (m *raftMessageTask) Run(*core.Loop) {
	if m.lane.replica != nil {
		m.lane.replica.Step(&m.Message)
	}
}
