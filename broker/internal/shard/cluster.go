package shard

import (
	"context"
	"errors"
	"slices"

	"felix/broker/internal/lane"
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
	h.EnqueueOffCore(func(l *core.Loop) {
		h.peers = peers
		h.SetCluster(raftTransport{peers, h})
		var timer core.Timer
		var tick func(*core.Loop)
		tick = func(l *core.Loop) {
			for _, ln := range h.lanes {
				ln.Tick()
			}
			// aligned, so all cores tick together
			l.Arm(&timer, replicate.TickInterval-l.Now()%replicate.TickInterval, tick)
		}
		tick(l)
	})
	h.peersOffCore.Store(&peers)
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
		ln := h.newLane()
		ln.Lane = lane.NewFollower(h.Core, ln, id, seed)
		return ln
	})
	if !known {
		h.EnqueueOffCore(func(*core.Loop) { h.lanes = append(h.lanes, ln) })
	}
	return ln
}

// Host returns the host that drives the lane.
func (ln *Lane) Host() *Host { return ln.host }

// LeadsOffCore reports whether this broker serves the lane, as its Raft leader or without a cluster.
func (ln *Lane) LeadsOffCore() bool {
	if ln.Log().IsStandaloneOffCore() {
		return true
	}
	peers := ln.host.peersOffCore.Load()
	return peers != nil && ln.Route().Node == (*peers).Self()
}

// Route returns the lane's current leader. Any goroutine may call it.
func (ln *Lane) Route() Route { return *ln.route.Load() }

// A LaneDirective carries the cluster node's decisions and observations about a lane to the lane's
// host.
type LaneDirective struct {
	lane.Directive
	Route Route // the leader, if it is another node
	// Unreachable lists the nodes that have stopped responding.
	Unreachable []NodeID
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
	if ln.Role() >= lane.SteppingDown {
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
	return ln.Reconcile(l, &o.Directive)
}

// PeerLostOffCore reports that a connection to node has closed. If dead is true, the node's process
// has exited, and the lanes that it led start an election immediately.
func (h *Host) PeerLostOffCore(node NodeID, dead bool) {
	h.EnqueueOffCore(func(l *core.Loop) {
		for _, ln := range h.lanes {
			if ln.forwardTarget.Node == node {
				ln.abandonInFlight()
			}
			ln.abandonGroupAttempts(l, node)
			if dead {
				ln.OnPeerDied(l, node)
			}
		}
	})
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
		m := &lane.MessageTask{Lane: ln.Lane}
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
