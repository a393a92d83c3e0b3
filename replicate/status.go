package replicate

import (
	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/tracker"

	"felix/core"
	"felix/wal"
)

// Initialized reports whether the replica knows its voters and is not installing a snapshot. A new
// replica is uninitialized until it has received its first snapshot or membership entry.
func (r *Replica) Initialized() bool { return r.pendingSnapshots == 0 && len(r.members.Voters) > 0 }

// PollApplied reports whether the lane has carried out all applied entries, including their trims
// and deletions. If it has not, it calls wal.Options.Notify when it is done.
func (r *Replica) PollApplied() bool {
	return r.pendingSnapshots == 0 && r.lane.PollApplied(r.appliedIndex)
}

// DiskProgress returns the number of writes that have become durable, and whether the replica waits for its disk. A
// stopped replica or a full disk does not count as waiting.
func (r *Replica) DiskProgress() (syncedWrites uint64, isWaiting bool) {
	hasWrites := len(r.pendingWrites) > 0 || len(r.waitingAppends) > 0
	return r.syncedWriteCount, hasWrites && r.err == nil && !r.lane.DiskFullOffCore()
}

// A StatusDigest is an opaque, comparable digest of a replica's role and membership that is cheap to
// compute. When it changes, the caller should read Status again.
type StatusDigest struct {
	membersIndex  uint64
	appliedTerm   uint64
	raftState     raft.StateType
	initialized   bool
	stopped       bool
	tailUncertain bool
}

// StatusDigest returns the replica's current StatusDigest.
func (r *Replica) StatusDigest() StatusDigest {
	return StatusDigest{
		membersIndex:  r.membersIndex,
		appliedTerm:   r.appliedTerm,
		raftState:     r.softState.RaftState,
		initialized:   r.Initialized(),
		stopped:       r.err != nil,
		tailUncertain: r.tailRecovery != nil,
	}
}

// Status is the Raft state of a replica. Nodes exchange it in their heartbeats.
type Status struct {
	ID           uint64      `json:"id"`
	Term         wal.Term    `json:"term"`
	LastEntry    wal.EntryID `json:"last"`    // last entry of the log, which may not be durable yet
	AppliedIndex uint64      `json:"applied"` // index of the last applied entry
	Members      Members     `json:"members"`
	// SlowDisk is set on a leader whose disk persistently lags behind the disks of the quorum.
	SlowDisk bool `json:"slow_disk,omitempty"`
	// ElectedByFailover is set on a leader that won an election after the previous leader failed,
	// as opposed to receiving a leadership transfer.
	ElectedByFailover bool `json:"campaigned,omitempty"`
	// TailUncertain is set while the replica may have lost entries that it acknowledged, because
	// recovery discarded the end of its log. Its vote cannot be relied on during that time.
	TailUncertain bool `json:"uncertain,omitempty"`
	// LagEntries is set on a leader. It maps the ID of each replica that lags by more than a tick to
	// the number of committed entries that the replica lacks.
	LagEntries map[uint64]uint64 `json:"lag_entries,omitempty"`
	// ReadRequests counts the calls of StartReadIndex. It is not sent to peers.
	ReadRequests uint64 `json:"-"`
}

// Status returns the replica's Raft state.
func (r *Replica) Status() Status {
	s := Status{
		ID:            r.id,
		Term:          wal.Term(r.hardState.Term),
		AppliedIndex:  r.appliedIndex,
		Members:       r.members,
		ReadRequests:  r.lastReadRequest,
		TailUncertain: r.tailRecovery != nil,
	}
	s.LastEntry, _ = r.log.entryID(r.log.lastIndex())
	if !r.isLeader() {
		return s
	}
	s.SlowDisk = r.diskLagScore >= slowDiskThreshold
	s.ElectedByFailover = r.electedByFailover
	s.LagEntries = map[uint64]uint64{}
	r.raft.WithProgress(func(id uint64, _ raft.ProgressType, p tracker.Progress) {
		if p.Match < r.commitAtLastTick {
			s.LagEntries[id] = r.hardState.Commit - p.Match
		}
	})
	return s
}

// A ReplicaStatus is the Raft state of a replica together with the state of the lane that it serves.
// The owner of the lane fills it in.
type ReplicaStatus struct {
	Status
	// Core is the core whose event loop runs the replica.
	Core core.ID `json:"core,omitempty"`
	// ServingAsLeader is set if the replica is the leader and accepts client requests.
	ServingAsLeader bool `json:"serving,omitempty"`
	// Initialized is the result of Replica.Initialized.
	Initialized bool `json:"initialized,omitempty"`
	// InSync is set if the replica has every committed record, and so could serve as the leader.
	InSync bool `json:"in_sync,omitempty"`
	// IsLogComplete is like InSync, but stays set while the replica loads a shard. Other nodes do not receive it.
	IsLogComplete bool `json:"-"`
	// ServesReads is set if the replica accepts the readers in its zone.
	ServesReads bool `json:"serves_reads,omitempty"`
	// HasReaders is set on a follower that has such readers.
	HasReaders bool `json:"has_readers,omitempty"`
	// LogGeneration changes whenever the replica's log is opened or is replaced by a snapshot. It
	// is not sent to peers.
	LogGeneration uint64 `json:"-"`
	// Err is the result of Replica.Err. It is not sent to peers.
	Err error `json:"-"`
}
