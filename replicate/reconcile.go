package replicate

import (
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/tracker"

	"felix/wal"
)

// A DesiredState is the membership and leadership that a lane should converge to, together with the
// facts about other replicas that Raft does not track.
type DesiredState struct {
	// Members is the desired configuration.
	Members Members
	// InSyncReplicas lists the replicas that have every committed record. Only these replicas can become
	// voters or receive leadership.
	InSyncReplicas []uint64
	// DiskFullReplicas lists the replicas that have no disk space for more entries.
	DiskFullReplicas []uint64
	// ReadReplicas lists the other replicas that may serve reads. The replica retains the slice.
	ReadReplicas []ReadReplica
	// Transferees lists the targets of a leadership transfer, in order of preference. It is empty
	// if the current leader should stay.
	Transferees []uint64
	// RetiredLogEnds maps each lost or removed member to the last entry that remains of its log. A
	// replica that is recovering a discarded log tail uses these values instead of waiting for
	// those members to respond.
	RetiredLogEnds map[uint64]wal.EntryID
}

// Reconcile makes a leader take one step towards the desired state: a leadership transfer or a
// membership change. The caller repeats the call until the lane has converged, and calls Work after
// each call.
//
// A replica that is recovering a discarded log tail also uses the desired state, even as a
// follower, to determine which peers it must hear from.
func (r *Replica) Reconcile(desired DesiredState) {
	r.readReplicas = desired.ReadReplicas
	if r.tailRecovery != nil && r.Err() == nil {
		retained := desired // keeps desired from escaping to the heap in the common case
		r.tailRecovery.desired = &retained
		r.tryFinishTailRecovery()
	}
	status := r.raft.BasicStatus()
	if r.Err() != nil || status.RaftState != raft.StateLeader || status.LeadTransferee != raft.None {
		return
	}
	if r.tryTransferLeadership(&desired) || r.LeaderTerm() == 0 {
		return
	}
	r.processReady()

	// Force a snapshot on each lagging replica whose disk is full, by truncating the entry that it
	// needs next. The snapshot carries the shards' start offsets, which let the replica free space
	// without first storing the entries that do not fit.
	for _, id := range desired.DiskFullReplicas {
		if match := r.progressOf(id).Match; match < r.commitAtLastTick {
			r.log.truncate(min(match+1, r.appliedIndex), 0, 0)
		}
	}

	// A leader that is being removed leaves further changes to its successor.
	if !slices.Contains(r.members.Voters, r.id) || r.hasPendingConfChange() {
		return
	}
	isCaughtUp := func(id uint64) bool { return r.isCaughtUp(id, &desired) }
	if change := r.members.nextChange(desired.Members, isCaughtUp); change != nil {
		_ = r.raft.ProposeConfChange(*change) // the next call retries a dropped proposal
	}
}

// isCaughtUp reports whether a replica has every committed record and its log trails the leader's
// by at most retainedEntries.
func (r *Replica) isCaughtUp(id uint64, desired *DesiredState) bool {
	p := r.progressOf(id)
	return slices.Contains(desired.InSyncReplicas, id) && p.State == tracker.StateReplicate &&
		p.Match+retainedEntries >= r.appliedIndex
}

// hasPendingConfChange reports whether the log holds a membership change that is not yet applied.
func (r *Replica) hasPendingConfChange() bool { return r.nextConfChange() != 0 }

// nextConfChange returns the index of the first membership change that is not yet applied, or 0.
func (r *Replica) nextConfChange() uint64 {
	for i := r.appliedIndex - r.log.baseEntry.Index; i < uint64(len(r.log.entries)); i++ {
		if toWALEntry(&r.log.entries[i]).IsConfChange {
			return r.log.entries[i].Index
		}
	}
	return 0
}
