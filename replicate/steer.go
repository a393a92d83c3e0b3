package replicate

import (
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/tracker"

	"felix/core"
	"felix/wal"
)

// This file handles ticks, elections, configuration changes and leadership transfer. Work is called after each of them.

// slowAfter is the lateness from which on a leader's disk is too slow: 10 s behind the majority, or 1 s without a sync.
const slowAfter = 50

// stuckAfter is the ticks without a commit after which a leader calls on full copies. A slow disk should not do that.
const stuckAfter = 10

// Tick advances raft's clock by one TickInterval.
func (c *Copy) Tick() {
	if c.Err() != nil {
		return
	}
	c.raft.Tick()
	c.requestTails()
	c.lane.Settled(c.applied)
	c.watchDisk()
	if c.stuck++; c.soft.RaftState != raft.StateLeader || c.log.last() == c.hard.Commit || c.commitAtTick < c.hard.Commit {
		c.stuck = 0
	}
	c.rest, c.declined = max(c.rest-1, 0), false
	c.commitAtTick = c.hard.Commit
}

// watchDisk counts the ticks at which the others have committed what the leader's own disk has not.
func (c *Copy) watchDisk() {
	switch {
	case c.soft.RaftState != raft.StateLeader:
		c.lateness = 0
	case c.stored < c.commitAtTick:
		c.lateness += 10
	case c.stored < c.hard.Commit:
		c.lateness++
	default:
		c.lateness = max(c.lateness-5, 0)
	}
}

// Leader returns the copy that this one takes for the leader, 0 for none.
func (c *Copy) Leader() uint64 { return c.soft.Lead }

// Forget gives up a leader that is known to be dead, and returns the voters that are left.
func (c *Copy) Forget() []uint64 {
	_ = c.raft.ForgetLeader() // it has no error for this
	return without(c.members.Voters, []uint64{c.soft.Lead})
}

// Campaign asks for votes, unless there is a leader, or an election has begun whose votes are on their way to the disk.
func (c *Copy) Campaign() {
	if now := c.raft.BasicStatus(); c.Err() == nil && now.Lead == raft.None && len(c.writes) == 0 {
		_ = c.raft.Campaign() // as above
	}
}

// A Wish is the configuration and leadership that the leader should converge to.
type Wish struct {
	Members Members
	// Whole are the copies that have every committed record, Full those without room.
	Whole, Full []uint64
	// Heirs are the targets of a leadership transfer, in order of preference.
	Heirs []uint64
	// Retired holds the last remaining log entry of each member that is lost or removed. An uncertain
	// replica uses these entries instead of waiting for responses from those members.
	Retired map[uint64]wal.EntryID
}

// Steer takes the next step towards w, if this copy leads. An uncertain replica stores w,
// which tells it whose responses to wait for.
func (c *Copy) Steer(w Wish) {
	if c.uncertain != nil && c.Err() == nil {
		retained := w
		c.uncertain.wish = &retained
		c.resolve()
	}
	if now := c.raft.BasicStatus(); c.Err() != nil || now.RaftState != raft.StateLeader ||
		now.LeadTransferee != raft.None {
		return
	}
	ready := func(id uint64) bool {
		p := c.progress(id)
		return slices.Contains(w.Whole, id) && p.State == tracker.StateReplicate && p.Match+keptEntries >= c.applied
	}
	leaving := !slices.Contains(c.members.Voters, c.id)
	if leaving {
		w.Heirs = slices.Concat(w.Heirs, c.members.Voters)
	}
	for _, id := range w.Heirs {
		if c.rest == 0 && id != c.id && slices.Contains(c.members.Voters, id) && ready(id) {
			c.raft.TransferLeader(id)
			c.rest = 3 * electionTicks
			return
		}
	}
	if c.Leads() == 0 {
		return
	}
	c.ready()
	for _, id := range w.Full { // a snapshot brings it the starts, ahead of the entries that do not fit
		if match := c.progress(id).Match; match < c.commitAtTick {
			c.log.shrink(min(match+1, c.applied), 0, 0)
		}
	}
	if change := c.members.towards(w.Members, ready); change != nil && !leaving && !c.changing() {
		_ = c.raft.ProposeConfChange(*change) // the next call tries again
	}
}

// changing says whether a change of members is in the log and not applied.
func (c *Copy) changing() bool {
	for i := c.applied - c.log.before.Index; i < uint64(len(c.log.entries)); i++ {
		if toLog(&c.log.entries[i]).IsConfChange {
			return true
		}
	}
	return false
}

// An Outline is a cheap, comparable summary of a copy. A change means that Status should be read again.
type Outline struct {
	changed, appliedTerm uint64
	state                raft.StateType
	placed, ended        bool
	uncertain            bool
}

// Outline returns the copy's current Outline.
func (c *Copy) Outline() Outline {
	return Outline{c.changed, c.appliedTerm, c.soft.RaftState, c.Placed(), c.err != nil, c.uncertain != nil}
}

// Status is the raft state of a copy.
type Status struct {
	ID         uint64
	Term       wal.Term
	Last       wal.EntryID
	Applied    uint64
	Members    Members
	Slow       bool `json:",omitempty"` // it leads, and its disk is behind those of the majority
	Campaigned bool `json:",omitempty"` // it leads since it missed a leader, and not by a handover
	// Uncertain is set while the replica may lack entries that it has acknowledged, and so cannot be
	// counted on for an election.
	Uncertain bool `json:",omitempty"`
	// Behind holds, on a leader, the number of committed entries missing from each copy that lags by more than a tick.
	Behind map[uint64]uint64 `json:",omitempty"`
}

// Status returns the copy's raft state.
func (c *Copy) Status() Status {
	s := Status{ID: c.id, Term: wal.Term(c.hard.Term), Applied: c.applied, Members: c.members}
	s.Uncertain = c.uncertain != nil
	s.Last, _ = c.log.at(c.log.last())
	if c.soft.RaftState != raft.StateLeader {
		return s
	}
	s.Slow, s.Campaigned, s.Behind = c.lateness >= slowAfter, c.campaigned, map[uint64]uint64{}
	c.raft.WithProgress(func(id uint64, _ raft.ProgressType, p tracker.Progress) {
		if p.Match < c.commitAtTick {
			s.Behind[id] = c.hard.Commit - p.Match
		}
	})
	return s
}

// A CopyStatus is the Raft state of a replica together with the state of the lane that it serves.
// The owner of the lane fills it in.
type CopyStatus struct {
	Status
	Core    core.ID `json:",omitempty"`
	Serving bool    `json:",omitempty"`
	Placed  bool    `json:",omitempty"` // it has a place in the log
	Whole   bool    `json:",omitempty"` // it has every committed record, and could serve
	Life    uint64  `json:"-"`
	Err     error   `json:"-"` // that has ended it
}
