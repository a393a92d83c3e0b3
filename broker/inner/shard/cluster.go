package shard

import (
	"context"
	"errors"
	"slices"
	"time"

	"felix/core"
	"felix/replicate"
	"felix/wal"
	"felix/wal/record"
)

// This file is what hosts and the node of a cluster ask of each other.

// NodeID identifies a node of a cluster.
type NodeID = replicate.NodeID

// A frame between nodes begins with its kind. Those of this package go on with the id of their lane.
const (
	frameConsensus    = 0
	frameForward      = 1
	frameResponses    = 2
	NumLaneFrameKinds = 3 // the first kind that is the caller's
)

// Peers is the rest of a cluster, as a host sees it. Its methods are called from any goroutine; only Ask and
// Warn wait.
type Peers interface {
	Self() NodeID
	// Send queues a frame until Flush, and reports whether there is a way for it. head is copied; parts may be kept.
	Send(to NodeID, channel int, head []byte, parts ...[]byte) bool
	Flush()
	// Call has the shard that q names answer it on another node.
	Call(ctx context.Context, to NodeID, q *RPCRequest) (*RPCResponse, error)
	// NotifyChanged says that Steer has something new to tell, or the catalog's lane an entry.
	NotifyChanged()
	// DeletedStream returns the stream of an id if an entry of the catalog has deleted it.
	DeletedStream(stream uint64) *Stream
	// Warn logs a message for the operator. It may block, so it is not called on a loop.
	Warn(message string)
}

// A Route says who serves the shards of a lane.
type Route struct {
	Node NodeID // 0: nobody, as far as is known
	Core core.ID
	Term wal.Term
}

// JoinOffCore makes the host a part of a cluster. It comes before anything else of this file.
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
			l.Arm(&timer, replicate.TickInterval-l.Now()%replicate.TickInterval, tick) // with the other cores
		}
		tick(l)
	})
	h.sharedPeers.Store(&peers)
}

// enqueueTask queues f to run on the loop, which need not have started. It never blocks, so callers must
// bound what they queue.
func (h *Host) enqueueTask(f func(*core.Loop)) {
	h.mu.Lock()
	h.tasks = append(h.tasks, f)
	h.mu.Unlock()
	h.hasTasks.Store(true)
	h.loop.WakeOffCore()
}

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

// runOnLoop runs f on the loop, behind what later was given, and waits for it. The error is core.ErrClosed.
func (h *Host) runOnLoop(f func(*core.Loop)) error {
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

func (h *Host) send(to NodeID, channel int, head []byte, parts ...[]byte) bool {
	h.unflushed = true
	return h.peers.Send(to, channel, head, parts...)
}

// flushPeers sends the frames queued for other nodes.
func (h *Host) flushPeers() {
	if len(h.responses) > 0 {
		h.sendResponses()
	}
	if h.unflushed {
		h.unflushed = false
		h.peers.Flush()
	}
}

// LaneOffCore returns the host's lane of an id. A new one has no copy here. seed is the same on every node.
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

// Route returns who serves the lane. Any goroutine may ask.
func (ln *Lane) Route() Route { return *ln.route.Load() }

// AdoptOffCore makes a lane that was alone the first copy, while it serves. The errors are those of wal.Lane.Store.
func (ln *Lane) AdoptOffCore(members replicate.Members) (err error) {
	failed := ln.host.runOnLoop(func(*core.Loop) {
		id := members.Voters[0]
		if err = ln.Log().Store(&wal.Write{Term: ln.term, ReplicaID: id, Members: members.Encode()}); err == nil {
			ln.role, ln.adoptedReplicaID, ln.inSync = adopting, id, true
		}
	})
	return errors.Join(failed, err)
}

// AttachOffCore attaches a copy, as returned by wal.Open, to a lane that has none.
func (ln *Lane) AttachOffCore(log *wal.Lane, found *wal.Recovered) (err error) {
	failed := ln.host.runOnLoop(func(*core.Loop) {
		var made *replicate.Replica
		if made, err = replicate.New(log, found, (*raftMachine)(ln)); err == nil {
			ln.replica = made
			ln.currentLog.Store(log)
		}
	})
	return errors.Join(failed, err)
}

// DetachOffCore takes the copy away, and closes its log. It waits for the disk.
func (ln *Lane) DetachOffCore() error {
	log := ln.Log()
	if err := ln.host.runOnLoop(func(l *core.Loop) {
		ln.unloadShards(l)
		ln.replica = nil
		ln.currentLog.Store(wal.NewPlaceholder())
	}); err != nil {
		return err
	}
	return log.Close()
}

// An LaneDirective is what a node knows about a lane that its host does not.
type LaneDirective struct {
	replicate.DesiredState
	Route Route // of another node
	// Unreachable are the nodes that are not heard from.
	Unreachable []NodeID
	// MustNotServe keeps the lane from beginning to serve. Crowded refuses records, since a majority has no room.
	MustNotServe, LowOnDisk bool
	// Unrecoverable says that no other copy has what this one lacked in Life.
	Unrecoverable bool
	Generation    uint64
}

// ReconcileOffCore gives each of the host's lanes its Order and returns their statuses. doubted means that this node's
// clock may be wrong, which suspends expiry by age.
func (h *Host) ReconcileOffCore(lanes []*Lane, orders []LaneDirective, clockSuspect bool) (all []replicate.ReplicaStatus, err error) {
	err = h.runOnLoop(func(l *core.Loop) {
		h.clockSuspect = clockSuspect
		for i, ln := range lanes {
			all = append(all, ln.reconcile(l, &orders[i]))
		}
	})
	return all, err
}

func (ln *Lane) reconcile(l *core.Loop, o *LaneDirective) replicate.ReplicaStatus {
	if ln.role >= steppingDown {
		route := o.Route
		if route.Term <= ln.endedTerm {
			route = Route{Term: ln.endedTerm}
		}
		ln.route.Store(&route)
	}
	if slices.Contains(o.Unreachable, ln.sentTo.Node) {
		ln.abandonInFlight()
	}
	if ln.replica == nil {
		return replicate.ReplicaStatus{}
	}
	log := ln.Log()
	ln.mustNotServe = o.MustNotServe
	ln.unrecoverable.Store(o.Unrecoverable && o.Generation == ln.generation)
	if (!ln.inSync || log.HasCorruptionOffCore()) && !ln.loading {
		ln.inSync = ln.replica.Initialized() && (len(log.MissingRangesOffCore()) == 0 || ln.unrecoverable.Load())
	}
	log.SetQuorumLowOnDisk(o.LowOnDisk)
	ln.replica.Reconcile(o.DesiredState)
	return replicate.ReplicaStatus{
		Status: ln.replica.Status(), Core: l.ID(), Serving: ln.role == leading && ln.replica.LeaderTerm() == ln.term, Generation: ln.generation,
		InSync: ln.inSync && (len(ln.unloaded) == 0 || ln.role == leading), Initialized: ln.replica.Initialized(), Err: ln.replica.Err(),
	}
}

// The surviving voters campaign in turn, campaignStagger apart, a bounded number of times. Then the election
// timeout takes over.
const campaignStagger, maxCampaignAttempts = 15 * time.Millisecond, 10

// PeerLostOffCore says that a connection to a node has ended, and with dead that its process is gone.
func (h *Host) PeerLostOffCore(node NodeID, dead bool) {
	h.enqueueTask(func(l *core.Loop) {
		for _, ln := range h.lanes {
			if ln.sentTo.Node == node {
				ln.abandonInFlight()
			}
			if dead && ln.replica != nil && replicate.NodeOf(ln.replica.Leader()) == node {
				ln.startElection(l)
			}
		}
	})
}

// elect starts an election without waiting for the election timeout. The first candidate depends on the lane.
func (ln *Lane) startElection(l *core.Loop) {
	voters := ln.replica.ForgetLeader()
	index := slices.IndexFunc(voters, func(id uint64) bool { return replicate.NodeOf(id) == ln.host.peers.Self() })
	if index < 0 {
		return
	}
	tries := 0
	var try func(*core.Loop)
	try = func(l *core.Loop) {
		if tries++; ln.replica != nil && ln.replica.Leader() == 0 && tries <= maxCampaignAttempts {
			ln.replica.Campaign()
			l.Arm(&ln.electionTimer, time.Duration(len(voters))*campaignStagger, try)
		}
	}
	rank := (ln.id + uint64(index)) % uint64(len(voters))
	l.Arm(&ln.electionTimer, time.Millisecond+time.Duration(rank)*campaignStagger, try)
}

// A Directory finds what frames of other nodes name. Its methods may wait a moment for the catalog.
type Directory interface {
	// Lane returns nil for an unknown one.
	Lane(id uint64) *Lane
	// Shard returns the shard, or the outcome of what is asked of it.
	Shard(stream uint64, index uint32) (*Shard, Outcome)
	// Authorize authorizes a forwarded request again: a publish, or the cache request r.
	Authorize(caller []byte, of *Stream, r *CacheRequest) bool
}

var errBadFrame = errors.New("replicate: a frame of another node does not parse")

// ReceiveOffCore takes a frame of a kind below NumLaneFrameKinds, which it keeps. Without more behind it the caller's
// goroutine may run the lane's loop for a moment. After an error the connection is of no use.
func ReceiveOffCore(d Directory, from NodeID, frame []byte, more bool) (err error) {
	f := record.NewFields(frame)
	kind, ln := f.Number(), d.Lane(f.Number())
	if ln == nil {
		return nil // the catalog has not come that far
	}
	var task core.Task
	switch kind {
	case frameConsensus:
		m := &raftMessageTask{lane: ln}
		if task, err = m, replicate.ParseMessage(f.Rest(), &m.Message); replicate.NodeOf(m.From) != from {
			err = errBadFrame
		}
	case frameForward:
		task, err = ln.parseForwardFrame(d, from, &f)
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

// raftMessageTask is a message of consensus on its way to the loop.
type raftMessageTask struct {
	replicate.Message
	lane *Lane
}

func (m *raftMessageTask) Run(*core.Loop) {
	if m.lane.replica != nil {
		m.lane.replica.Step(&m.Message)
	}
}
