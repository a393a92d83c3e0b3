package shard

import (
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/lane"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/core/silence"
	"felix/replicate"
	"felix/wal"
	"felix/wal/record"
)

// This file is the interface between a host and the cluster node (broker/internal/cluster).

// NodeID identifies a node of a cluster.
type NodeID = replicate.NodeID

// Peers is a host's interface to the rest of the cluster. KeepConnected must be called on the host's loop.
// The methods after it may be called from any goroutine. Only Warn may block.
type Peers interface {
	route.Peers
	// KeepConnected keeps the connection for Raft messages to a node open for the next few seconds.
	KeepConnected(to NodeID)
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

// JoinOffCore connects the host to a cluster and starts the Raft ticks. It must be called before
// any other cluster method.
func (h *Host) JoinOffCore(peers Peers) {
	h.router.JoinOffCore(peers)
	h.EnqueueOffCore(func(l *core.Loop) {
		h.peers = peers
		h.SetCluster(raftTransport{peers, &h.router})
		var timer core.Timer
		var tick func(*core.Loop)
		tick = func(l *core.Loop) {
			h.CheckLinks()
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

// LaneOffCore returns the host's lane with the given ID, creating it without a local replica if
// necessary. seed seeds the key hashes of the lane's changelogs and must be equal on all nodes.
func (h *Host) LaneOffCore(id, seed uint64) *Lane {
	ln, known := h.lanesByID.LoadOrCompute(id, func() *Lane {
		ln := h.newLane()
		ln.attach(lane.NewFollower(h.Core, ln, id, seed))
		return ln
	})
	if !known {
		h.EnqueueOffCore(func(*core.Loop) { h.lanes = append(h.lanes, ln) })
	}
	return ln
}

// Host returns the host that drives the lane.
func (ln *Lane) Host() *Host { return ln.host }

// MayLoseLeadership reports whether another broker can take the lane over. It runs on the lane's loop.
func (ln *Lane) MayLoseLeadership() bool { return ln.Role() != lane.Standalone }

// IrreparableFindingsOffCore returns the corruption that the scrubber has found and that no replica will repair.
func (ln *Lane) IrreparableFindingsOffCore() []wal.ScrubFinding {
	if log := ln.Log(); log.IsStandaloneOffCore() {
		return log.ScrubFindingsOffCore()
	}
	return nil
}

// Link returns the lane's link to its leader. Any goroutine may call it.
func (ln *Lane) Link() *route.Link { return ln.link }

// SilenceOf returns the silence.Source for requests to the leaders of several shards. It retains the slice.
func SilenceOf(shards []*Shard) silence.Source {
	return func() time.Duration {
		shortest := silence.Forever
		for _, s := range shards {
			shortest = min(shortest, s.Current().Lane().SilenceOffCore())
		}
		return shortest
	}
}

// SilenceOffCore is the silence.Source for a request to the lane's leader. ln may be nil.
func (ln *Lane) SilenceOffCore() time.Duration {
	if ln == nil {
		return silence.Forever
	}
	return ln.link.SilenceOffCore()
}

// A LaneDirective carries the cluster node's decisions and observations about a lane to the lane's
// host.
type LaneDirective struct {
	lane.Directive
	// Zones is nil if this broker has no zone.
	Zones *Zones
	Route route.Leader // the leader, if it is another node
	// Unreachable lists the nodes that have stopped responding, or that respond far too late.
	Unreachable []NodeID
	// KeepsInMemoryShards cancels the change of leader if the lane has an in-memory shard, which it would erase.
	KeepsInMemoryShards bool
	// ForwardsSlowly reports that clients are better served by a redirect than by this node's forwarding.
	ForwardsSlowly bool
}

// ReconcileOffCore applies directives[i] to lanes[i] and returns the status of each lane's replica.
// clockUnreliable reports that this node's clock may be wrong, which suspends key expiry and retention
// by age. It waits for the loop, and the only error is core.ErrClosed.
func (h *Host) ReconcileOffCore(
	lanes []*Lane, directives []LaneDirective, clockUnreliable bool,
) (statuses []replicate.ReplicaStatus, err error) {
	err = h.RunOffCore(func(l *core.Loop) {
		h.clockUnreliable.Store(clockUnreliable)
		for i, ln := range lanes {
			status := ln.reconcile(l, &directives[i])
			ln.setZones(l, directives[i].Zones, &status)
			statuses = append(statuses, status)
		}
	})
	return statuses, err
}

// reconcile applies a directive and returns the status of the local replica, which is zero if there
// is none.
func (ln *Lane) reconcile(l *core.Loop, o *LaneDirective) replicate.ReplicaStatus {
	if ln.Role() >= lane.SteppingDown {
		ln.link.SetLeader(o.Route)
	}
	ln.link.Abandon(l, o.Unreachable...)
	if o.ForwardsSlowly {
		ln.link.EndRedirectDelay()
	}
	if o.KeepsInMemoryShards && ln.hasInMemoryShard() {
		o.Depose = 0
		o.Transferees = nil
	}
	return ln.Reconcile(l, &o.Directive)
}

func (ln *Lane) hasInMemoryShard() bool {
	for _, s := range ln.shards {
		if s.log == nil && !s.deleted {
			return true
		}
	}
	return false
}

// TakeDiskDelay returns the longest result of lane.Lane.TakeDiskDelay among the host's lanes.
func (h *Host) TakeDiskDelay() (longest time.Duration) {
	for _, ln := range h.lanes {
		longest = max(longest, ln.TakeDiskDelay())
	}
	return longest
}

// PeerLostOffCore reports that a connection to node has closed. If dead is true, the node's process
// has exited, and the lanes that it led start an election immediately.
func (h *Host) PeerLostOffCore(node NodeID, dead bool) {
	h.EnqueueOffCore(func(l *core.Loop) {
		for _, ln := range h.lanes {
			ln.link.Abandon(l, node)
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
	// Authorize repeats the permission check for a forwarded request.
	Authorize(caller []byte, stream *Stream, access model.Access) bool
}

// ReceiveOffCore handles a frame about a lane from another node.
// It takes ownership of frame. more reports whether further frames are ready; if it is false, the
// calling goroutine may briefly run the lane's loop itself. After an error the caller must close
// the connection.
func ReceiveOffCore(d Directory, from NodeID, frame []byte, more bool) (err error) {
	f := record.NewDecoder(frame)
	kind, laneID := f.Uvarint(), f.Uvarint()
	ln := d.Lane(laneID)
	if ln == nil {
		return nil // the local catalog does not know the lane yet
	}
	var task core.Task
	switch kind {
	case route.FrameConsensus:
		task, err = ln.parseRaftMessage(from, f.Rest())
	case route.FrameRequests:
		task, err = ln.ParseRequestsOffCore(d, from, f.Rest())
	case route.FrameResponses:
		responses := f.Rest()
		task = core.Func(func(l *core.Loop) { ln.link.OnResponses(l, from, responses) })
	default:
		err = route.ErrBadFrame
	}
	switch {
	case err != nil:
		return err
	case more:
		return ln.host.loop.PostOffCore(task)
	}
	return ln.host.loop.RunOffCore(task)
}

func (ln *Lane) parseRaftMessage(from NodeID, encoded []byte) (*lane.MessageTask, error) {
	m := &lane.MessageTask{Lane: ln.Lane}
	err := replicate.ParseMessage(encoded, &m.Message)
	if replicate.NodeOf(m.From) != from {
		err = route.ErrBadFrame
	}
	return m, err
}

// splitRaftFrame returns a nil lane unless frame holds a Raft message for a known lane.
func splitRaftFrame(d Directory, frame []byte) (ln *Lane, message []byte) {
	f := record.NewDecoder(frame)
	if f.Uvarint() != route.FrameConsensus {
		return nil, nil
	}
	ln = d.Lane(f.Uvarint())
	return ln, f.Rest()
}

// LoopForRaftFrame returns the loop that handles the Raft message in a frame, or nil for any other frame.
func LoopForRaftFrame(d Directory, frame []byte) *core.Loop {
	if ln, _ := splitRaftFrame(d, frame); ln != nil {
		return ln.host.loop
	}
	return nil
}

// TryReceiveRaftFrame is like ReceiveOffCore on any loop. It returns false, and has had no effect, if the frame is not
// a valid Raft message, or if its lane belongs to another core whose inbox is full.
func TryReceiveRaftFrame(l *core.Loop, d Directory, from NodeID, frame []byte) bool {
	ln, encoded := splitRaftFrame(d, frame)
	if ln == nil {
		return false
	}
	task, err := ln.parseRaftMessage(from, encoded)
	switch {
	case err != nil:
		return false
	case ln.host.loop != l:
		return l.TryPost(ln.host.loop.ID(), task)
	}
	task.Run(l)
	return true
}
