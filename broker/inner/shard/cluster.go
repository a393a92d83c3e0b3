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
	frameConsensus = iota
	frameForward
	frameAnswers
	LaneFrames // the first kind that is the caller's
)

// Peers is the rest of a cluster, as a host sees it. Its methods are called from any goroutine; only Ask and
// Warn wait.
type Peers interface {
	Self() NodeID
	// Send queues a frame until Flush, and reports whether there is a way for it. head is copied; parts may be kept.
	Send(to NodeID, channel int, head []byte, parts ...[]byte) bool
	Flush()
	// Ask has the shard that q names answer it on another node.
	Ask(ctx context.Context, to NodeID, q *Question) (*Answer, error)
	// Changed says that Steer has something new to tell, or the catalog's lane an entry.
	Changed()
	// Deleted returns the stream of an id if an entry of the catalog has deleted it.
	Deleted(stream uint64) *Stream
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
	h.later(func(l *core.Loop) {
		h.peers = peers
		var timer core.Timer
		var tick func(*core.Loop)
		tick = func(l *core.Loop) {
			for _, hl := range h.lanes {
				if hl.copy != nil {
					hl.copy.Tick()
				}
			}
			l.Arm(&timer, replicate.TickInterval-l.Now()%replicate.TickInterval, tick) // with the other cores
		}
		tick(l)
	})
	h.cluster.Store(&peers)
}

// later queues f to run on the loop, which need not have started. It never blocks, so callers must
// bound what they queue.
func (h *Host) later(f func(*core.Loop)) {
	h.mu.Lock()
	h.errands = append(h.errands, f)
	h.mu.Unlock()
	h.asked.Store(true)
	h.loop.WakeOffCore()
}

func (h *Host) runErrands(l *core.Loop) {
	if !h.asked.Load() {
		return
	}
	h.asked.Store(false)
	h.mu.Lock()
	errands := h.errands
	h.errands = nil
	h.mu.Unlock()
	for _, f := range errands {
		f(l)
	}
}

// call runs f on the loop, behind what later was given, and waits for it. The error is core.ErrClosed.
func (h *Host) call(f func(*core.Loop)) error {
	done := make(chan struct{})
	err := h.loop.PostOffCore(core.Func(func(l *core.Loop) {
		h.runErrands(l)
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

// flush sends the frames queued for other nodes.
func (h *Host) flush() {
	if len(h.answers) > 0 {
		h.sendAnswers()
	}
	if h.unflushed {
		h.unflushed = false
		h.peers.Flush()
	}
}

// LaneOffCore returns the host's lane of an id. A new one has no copy here. seed is the same on every node.
func (h *Host) LaneOffCore(id, seed uint64) *Lane {
	hl, known := h.byID.LoadOrCompute(id, func() *Lane {
		hl := h.newLane(id, seed, wal.NewPlaceholder())
		hl.role = following
		return hl
	})
	if !known {
		h.later(func(*core.Loop) { h.lanes = append(h.lanes, hl) })
	}
	return hl
}

// Host returns the host that drives the lane.
func (hl *Lane) Host() *Host { return hl.host }

// Loop returns the host's loop.
func (h *Host) Loop() *core.Loop { return h.loop }

// Route returns who serves the lane. Any goroutine may ask.
func (hl *Lane) Route() Route { return *hl.route.Load() }

// AdoptOffCore makes a lane that was alone the first copy, while it serves. The errors are those of wal.Lane.Store.
func (hl *Lane) AdoptOffCore(members replicate.Members) (err error) {
	failed := hl.host.call(func(*core.Loop) {
		id := members.Voters[0]
		if err = hl.Log().Store(&wal.Write{Term: hl.term, ReplicaID: id, Members: members.Encode()}); err == nil {
			hl.role, hl.adopted, hl.whole = adopting, id, true
		}
	})
	return errors.Join(failed, err)
}

// AttachOffCore attaches a copy, as returned by wal.Open, to a lane that has none.
func (hl *Lane) AttachOffCore(log *wal.Lane, found *wal.Recovered) (err error) {
	failed := hl.host.call(func(*core.Loop) {
		var made *replicate.Replica
		if made, err = replicate.New(log, found, (*machine)(hl)); err == nil {
			hl.copy = made
			hl.opened.Store(log)
		}
	})
	return errors.Join(failed, err)
}

// DetachOffCore takes the copy away, and closes its log. It waits for the disk.
func (hl *Lane) DetachOffCore() error {
	log := hl.Log()
	if err := hl.host.call(func(l *core.Loop) {
		hl.forget(l)
		hl.copy = nil
		hl.opened.Store(wal.NewPlaceholder())
	}); err != nil {
		return err
	}
	return log.Close()
}

// An Order is what a node knows about a lane that its host does not.
type Order struct {
	replicate.DesiredState
	Route Route // of another node
	// Silent are the nodes that are not heard from.
	Silent []NodeID
	// Unfit keeps the lane from beginning to serve. Crowded refuses records, since a majority has no room.
	Unfit, Crowded bool
	// Hopeless says that no other copy has what this one lacked in Life.
	Hopeless bool
	Life     uint64
}

// SteerOffCore gives each of the host's lanes its Order and returns their statuses. doubted means that this node's
// clock may be wrong, which suspends expiry by age.
func (h *Host) SteerOffCore(lanes []*Lane, orders []Order, doubted bool) (all []replicate.ReplicaStatus, err error) {
	err = h.call(func(l *core.Loop) {
		h.doubted = doubted
		for i, hl := range lanes {
			all = append(all, hl.steer(l, &orders[i]))
		}
	})
	return all, err
}

func (hl *Lane) steer(l *core.Loop, o *Order) replicate.ReplicaStatus {
	if hl.role >= resigning {
		route := o.Route
		if route.Term <= hl.over {
			route = Route{Term: hl.over}
		}
		hl.route.Store(&route)
	}
	if slices.Contains(o.Silent, hl.sentTo.Node) {
		hl.recall()
	}
	if hl.copy == nil {
		return replicate.ReplicaStatus{}
	}
	log := hl.Log()
	hl.unfit = o.Unfit
	hl.hopeless.Store(o.Hopeless && o.Life == hl.life)
	if (!hl.whole || log.HasCorruptionOffCore()) && !hl.loading {
		hl.whole = hl.copy.Initialized() && (len(log.MissingRangesOffCore()) == 0 || hl.hopeless.Load())
	}
	log.SetQuorumLowOnDisk(o.Crowded)
	hl.copy.Reconcile(o.DesiredState)
	return replicate.ReplicaStatus{
		Status: hl.copy.Status(), Core: l.ID(), Serving: hl.role == leading && hl.copy.LeaderTerm() == hl.term, Generation: hl.life,
		InSync: hl.whole && (len(hl.unloaded) == 0 || hl.role == leading), Initialized: hl.copy.Initialized(), Err: hl.copy.Err(),
	}
}

// The surviving voters campaign in turn, electionTurn apart, a bounded number of times. Then the election
// timeout takes over.
const electionTurn, electionTries = 15 * time.Millisecond, 10

// LostOffCore says that a connection to a node has ended, and with dead that its process is gone.
func (h *Host) LostOffCore(node NodeID, dead bool) {
	h.later(func(l *core.Loop) {
		for _, hl := range h.lanes {
			if hl.sentTo.Node == node {
				hl.recall()
			}
			if dead && hl.copy != nil && replicate.NodeOf(hl.copy.Leader()) == node {
				hl.elect(l)
			}
		}
	})
}

// elect starts an election without waiting for the election timeout. The first candidate depends on the lane.
func (hl *Lane) elect(l *core.Loop) {
	left := hl.copy.ForgetLeader()
	place := slices.IndexFunc(left, func(id uint64) bool { return replicate.NodeOf(id) == hl.host.peers.Self() })
	if place < 0 {
		return
	}
	tries := 0
	var try func(*core.Loop)
	try = func(l *core.Loop) {
		if tries++; hl.copy != nil && hl.copy.Leader() == 0 && tries <= electionTries {
			hl.copy.Campaign()
			l.Arm(&hl.election, time.Duration(len(left))*electionTurn, try)
		}
	}
	turn := (hl.id + uint64(place)) % uint64(len(left))
	l.Arm(&hl.election, time.Millisecond+time.Duration(turn)*electionTurn, try)
}

// A Directory finds what frames of other nodes name. Its methods may wait a moment for the catalog.
type Directory interface {
	// Lane returns nil for an unknown one.
	Lane(id uint64) *Lane
	// Shard returns the shard, or the outcome of what is asked of it.
	Shard(stream uint64, index uint32) (*Shard, Outcome)
	// May authorizes a forwarded request again: a publish, or the cache request r.
	May(caller []byte, of *Stream, r *KeyedRequest) bool
}

var errBadFrame = errors.New("replicate: a frame of another node does not parse")

// ReceiveOffCore takes a frame of a kind below LaneFrames, which it keeps. Without more behind it the caller's
// goroutine may run the lane's loop for a moment. After an error the connection is of no use.
func ReceiveOffCore(d Directory, from NodeID, frame []byte, more bool) (err error) {
	f := record.NewFields(frame)
	kind, hl := f.Number(), d.Lane(f.Number())
	if hl == nil {
		return nil // the catalog has not come that far
	}
	var task core.Task
	switch kind {
	case frameConsensus:
		m := &received{lane: hl}
		if task, err = m, replicate.ParseMessage(f.Rest(), &m.Message); replicate.NodeOf(m.From) != from {
			err = errBadFrame
		}
	case frameForward:
		task, err = hl.parseForwards(d, from, &f)
	default:
		answers := f.Rest()
		task = core.Func(func(l *core.Loop) { hl.onAnswers(l, from, answers) })
	}
	switch {
	case err != nil:
		return err
	case more:
		return hl.host.loop.PostOffCore(task)
	}
	return hl.host.loop.RunOffCore(task)
}

// received is a message of consensus on its way to the loop.
type received struct {
	replicate.Message
	lane *Lane
}

func (m *received) Run(*core.Loop) {
	if m.lane.copy != nil {
		m.lane.copy.Step(&m.Message)
	}
}
