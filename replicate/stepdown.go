package replicate

import (
	"slices"

	"go.etcd.io/raft/v3"
)

// This file is where a leader steps down. That happens in four cases:
//
//  1. It has not heard from a quorum for an election timeout (Raft's CheckQuorum).
//  2. It receives a message with a higher term, for example after its followers have called Depose.
//  3. A membership change removes or demotes it (Raft's StepDownOnRemoval).
//  4. It transfers leadership to one of DesiredState.Transferees; see tryTransferLeadership.
//     Package broker/internal/cluster chooses the transferees in its own stepdown.go.
//
// Every case passes through onRoleChange, and LeaderTerm returns 0 from then on. The owner of the
// lane, in broker/internal/shard/lane, then stops serving and resolves the requests in flight.

const (
	// minTicksBetweenTransfers is the minimum number of ticks between two attempts to transfer
	// leadership. A failed attempt blocks proposals for an election timeout, which is one second.
	minTicksBetweenTransfers = 3 * electionTicks

	// slowDiskThreshold is the value of Replica.diskLagScore at which a leader reports
	// Status.SlowDisk. The score reaches it after the leader's disk has trailed the quorum for 10
	// s, or has synced nothing for 1 s.
	slowDiskThreshold = 50
)

// onRoleChange records a change of this replica's Raft role or of the known leader.
func (r *Replica) onRoleChange(state raft.SoftState) {
	r.softState = state
	r.transferCooldownTicks = 0
	// The target of a leadership transfer skips the pre-vote, so only a replica that has lost its
	// leader becomes a pre-candidate.
	switch state.RaftState {
	case raft.StatePreCandidate:
		r.electedByFailover = true
	case raft.StateFollower:
		r.electedByFailover = false
	}
}

// tryTransferLeadership starts a leadership transfer to the first replica in desired.Transferees
// that is a voter and has caught up. It reports whether a transfer started. If the leader itself is
// no longer a voter, any other voter is also a candidate.
func (r *Replica) tryTransferLeadership(desired *DesiredState) bool {
	if r.transferCooldownTicks != 0 {
		return false
	}
	candidates := desired.Transferees
	if !slices.Contains(r.members.Voters, r.id) {
		candidates = slices.Concat(candidates, r.members.Voters)
	}
	for _, id := range candidates {
		if id != r.id && slices.Contains(r.members.Voters, id) && r.isCaughtUp(id, desired) {
			r.raft.TransferLeader(id)
			r.transferCooldownTicks = minTicksBetweenTransfers
			return true
		}
	}
	return false
}

// updateDiskLag updates diskLagScore on each tick. The score rises while the followers commit
// entries that the leader's own disk has not synced, and falls otherwise.
func (r *Replica) updateDiskLag() {
	switch {
	case !r.isLeader():
		r.diskLagScore = 0
	case r.storedIndex < r.commitAtLastTick: // the disk lags by more than a tick
		r.diskLagScore += 10
	case r.storedIndex < r.hardState.Commit:
		r.diskLagScore++
	default:
		r.diskLagScore = max(r.diskLagScore-5, 0)
	}
}
