package replicate

import (
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/tracker"

	"felix/core"
	"felix/wal"
)

// This file handles ticks, elections, configuration changes and leadership transfer. Work is called after each of them.

// slowDiskScore is the lateness from which on a leader's disk is too slow: 10 s behind the majority, or 1 s without a sync.
const slowDiskScore = 50

// stalledCommitTicks is the ticks without a commit after which a leader calls on full copies. A slow disk should not do that.
const stalledCommitTicks = 10

// Tick advances raft's clock by one TickInterval.
func (c *Replica) Tick() {
	if c.Err() != nil {
		return
	}
	c.raft.Tick()
	c.requestTails()
	c.lane.Settled(c.appliedIndex)
	c.updateDiskLag()
	if c.ticksWithoutCommit++; c.softState.RaftState != raft.StateLeader || c.log.lastIndex() == c.hardState.Commit || c.commitAtLastTick < c.hardState.Commit {
		c.ticksWithoutCommit = 0
	}
	c.transferCooldownTicks, c.snapshotDeclined = max(c.transferCooldownTicks-1, 0), false
	c.commitAtLastTick = c.hardState.Commit
}

// updateDiskLag counts the ticks at which the others have committed what the leader's own disk has not.
func (c *Replica) updateDiskLag() {
	switch {
	case c.softState.RaftState != raft.StateLeader:
		c.diskLagScore = 0
	case c.storedIndex < c.commitAtLastTick:
		c.diskLagScore += 10
	case c.storedIndex < c.hardState.Commit:
		c.diskLagScore++
	default:
		c.diskLagScore = max(c.diskLagScore-5, 0)
	}
}

// Leader returns the copy that this one takes for the leader, 0 for none.
func (c *Replica) Leader() uint64 { return c.softState.Lead }

// ForgetLeader gives up a leader that is known to be dead, and returns the voters that are left.
func (c *Replica) ForgetLeader() []uint64 {
	_ = c.raft.ForgetLeader() // it has no error for this
	return without(c.members.Voters, []uint64{c.softState.Lead})
}

// Campaign asks for votes, unless there is a leader, or an election has begun whose votes are on their way to the disk.
func (c *Replica) Campaign() {
	if now := c.raft.BasicStatus(); c.Err() == nil && now.Lead == raft.None && len(c.writes) == 0 {
		_ = c.raft.Campaign() // as above
	}
}

// A DesiredState is the configuration and leadership that the leader should converge to.
type DesiredState struct {
	Members Members
	// InSync are the copies that have every committed record, Full those without room.
	InSync, DiskFull []uint64
	// Transferees are the targets of a leadership transfer, in order of preference.
	Transferees []uint64
	// Retired holds the last remaining log entry of each member that is lost or removed. An uncertain
	// replica uses these entries instead of waiting for responses from those members.
	Retired map[uint64]wal.EntryID
}

// Reconcile takes the next step towards w, if this copy leads. An uncertain replica stores w,
// which tells it whose responses to wait for.
func (c *Replica) Reconcile(desired DesiredState) {
	if c.uncertain != nil && c.Err() == nil {
		retained := desired
		c.uncertain.desired = &retained
		c.tryResolveUncertainty()
	}
	if now := c.raft.BasicStatus(); c.Err() != nil || now.RaftState != raft.StateLeader ||
		now.LeadTransferee != raft.None {
		return
	}
	isCaughtUp := func(id uint64) bool {
		p := c.progressOf(id)
		return slices.Contains(desired.InSync, id) && p.State == tracker.StateReplicate && p.Match+retainedEntries >= c.appliedIndex
	}
	leaving := !slices.Contains(c.members.Voters, c.id)
	if leaving {
		desired.Transferees = slices.Concat(desired.Transferees, c.members.Voters)
	}
	for _, id := range desired.Transferees {
		if c.transferCooldownTicks == 0 && id != c.id && slices.Contains(c.members.Voters, id) && isCaughtUp(id) {
			c.raft.TransferLeader(id)
			c.transferCooldownTicks = 3 * electionTicks
			return
		}
	}
	if c.LeaderTerm() == 0 {
		return
	}
	c.processReady()
	for _, id := range desired.DiskFull { // a snapshot brings it the starts, ahead of the entries that do not fit
		if match := c.progressOf(id).Match; match < c.commitAtLastTick {
			c.log.compact(min(match+1, c.appliedIndex), 0, 0)
		}
	}
	if change := c.members.nextChange(desired.Members, isCaughtUp); change != nil && !leaving && !c.hasPendingConfChange() {
		_ = c.raft.ProposeConfChange(*change) // the next call tries again
	}
}

// hasPendingConfChange says whether a change of members is in the log and not applied.
func (c *Replica) hasPendingConfChange() bool {
	for i := c.appliedIndex - c.log.prev.Index; i < uint64(len(c.log.entries)); i++ {
		if toWALEntry(&c.log.entries[i]).IsConfChange {
			return true
		}
	}
	return false
}

// An Summary is a cheap, comparable summary of a copy. A change means that Status should be read again.
type Summary struct {
	membersIndex, appliedTerm uint64
	state                     raft.StateType
	initialized, stopped      bool
	uncertain                 bool
}

// Summary returns the copy's current Outline.
func (c *Replica) Summary() Summary {
	return Summary{c.membersIndex, c.appliedTerm, c.softState.RaftState, c.Initialized(), c.err != nil, c.uncertain != nil}
}

// Status is the raft state of a copy.
type Status struct {
	ID         uint64      `json:"id"`
	Term       wal.Term    `json:"term"`
	Last       wal.EntryID `json:"last"`
	Applied    uint64      `json:"applied"`
	Members    Members     `json:"members"`
	SlowDisk   bool        `json:"slow_disk,omitempty"`  // it leads, and its disk is behind those of the majority
	Campaigned bool        `json:"campaigned,omitempty"` // it leads since it missed a leader, and not by a handover
	// Uncertain is set while the replica may lack entries that it has acknowledged, and so cannot be
	// counted on for an election.
	Uncertain bool `json:"uncertain,omitempty"`
	// LagEntries holds, on a leader, the number of committed entries missing from each copy that lags by more than a tick.
	LagEntries map[uint64]uint64 `json:"lag_entries,omitempty"`
}

// Status returns the copy's raft state.
func (c *Replica) Status() Status {
	s := Status{ID: c.id, Term: wal.Term(c.hardState.Term), Applied: c.appliedIndex, Members: c.members}
	s.Uncertain = c.uncertain != nil
	s.Last, _ = c.log.entryID(c.log.lastIndex())
	if c.softState.RaftState != raft.StateLeader {
		return s
	}
	s.SlowDisk, s.Campaigned, s.LagEntries = c.diskLagScore >= slowDiskScore, c.campaigned, map[uint64]uint64{}
	c.raft.WithProgress(func(id uint64, _ raft.ProgressType, p tracker.Progress) {
		if p.Match < c.commitAtLastTick {
			s.LagEntries[id] = c.hardState.Commit - p.Match
		}
	})
	return s
}

// A ReplicaStatus is the Raft state of a replica together with the state of the lane that it serves.
// The owner of the lane fills it in.
type ReplicaStatus struct {
	Status
	Core        core.ID `json:"core,omitempty"`
	Serving     bool    `json:"serving,omitempty"`
	Initialized bool    `json:"initialized,omitempty"` // it has a place in the log
	InSync      bool    `json:"in_sync,omitempty"`     // it has every committed record, and could serve
	Generation  uint64  `json:"-"`
	Err         error   `json:"-"` // that has ended it
}
