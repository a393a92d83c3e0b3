package replicate

import (
	"encoding/binary"
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"felix/wal"
)

// This file covers becoming the leader and confirming leadership. stepdown.go covers losing it.

// Campaign starts an election without waiting for the election timeout. It does nothing if a leader
// is known. It also does nothing while a disk write is pending, because that write may be this
// replica's vote in a running election. Call Work afterwards.
func (r *Replica) Campaign() {
	if r.Err() == nil && r.raft.BasicStatus().Lead == raft.None && len(r.pendingWrites) == 0 {
		_ = r.raft.Campaign() // never fails
	}
}

// learnPromotion lets a learner without a leader commit its promotion when it receives the vote request m. Otherwise,
// learners with longer logs could reject the only candidate forever, and would never campaign themselves.
//
// m.Commit is the last entry that the candidate has applied. If the learner has the candidate's last entry, both
// logs are equal up to there, so the learner's entries up to m.Commit are committed.
func (r *Replica) learnPromotion(m *Message) {
	status := r.raft.BasicStatus()
	if !slices.Contains(r.members.Learners, r.id) || slices.Contains(r.members.OutgoingVoters, r.id) ||
		status.Lead != raft.None {
		return
	}
	change := r.nextConfChange()
	last, ok := r.log.entryID(m.Index)
	if change <= status.Commit || change > min(m.Commit, m.Index) || !ok || uint64(last.Term) != m.LogTerm {
		return
	}
	// Only a leader's message can raise the commit index in the Raft library.
	_ = r.raft.Step(raftpb.Message{Type: raftpb.MsgHeartbeat, From: m.From, To: r.id, Term: status.Term,
		Commit: change})
	_ = r.raft.ForgetLeader() // Neither call fails.
}

// ForgetLeader makes the replica forget a leader that is dead or deposed, so that it can
// grant votes before the election timeout. It returns the remaining voters. Call Work afterwards.
func (r *Replica) ForgetLeader() []uint64 {
	_ = r.raft.ForgetLeader() // never fails
	return subtractIDs(r.members.Voters, []uint64{r.softState.Lead})
}

// depositionTicks is how long a follower ignores a leader that it deposes. It is below the election timeout, so that
// the leader can continue if the election fails.
const depositionTicks = 3

// A deposition is a follower's latest attempt to replace a living leader.
type deposition struct {
	term          uint64
	cooldownTicks int // until the next attempt may start
}

// ignores reports whether the messages of the leader of term must be dropped.
func (d deposition) ignores(term uint64) bool {
	return term == d.term && d.cooldownTicks > minTicksBetweenTransfers-depositionTicks
}

// Depose makes a follower drop the messages of its leader for up to 600 ms, in which the caller treats that leader as
// dead. Unlike a transfer, this needs nothing from the leader. It is as safe as any loss of messages, and the pre-vote
// keeps the term unchanged unless a quorum does the same. It returns false, and does nothing, within 3 s of the
// previous attempt.
func (r *Replica) Depose() bool {
	if r.deposition.cooldownTicks > 0 || r.isLeader() {
		return false
	}
	r.deposition = deposition{term: r.hardState.Term, cooldownTicks: minTicksBetweenTransfers}
	return true
}

// Leader returns the ID of the leader as known to this replica, or 0 if it knows of no leader.
func (r *Replica) Leader() uint64 { return r.softState.Lead }

// LeaderTerm returns the current term if this replica is the leader and has applied an entry of
// that term, which implies that it has applied all entries of earlier terms. Otherwise it returns 0.
func (r *Replica) LeaderTerm() wal.Term {
	if !r.isLeader() || r.err != nil {
		return 0
	}
	status := r.raft.BasicStatus()
	if status.RaftState == raft.StateLeader && status.Term == r.appliedTerm {
		return wal.Term(status.Term)
	}
	return 0
}

// isLeader reports whether this replica was the leader as of Raft's latest Ready batch.
func (r *Replica) isLeader() bool { return r.softState.RaftState == raft.StateLeader }

// StartReadIndex starts a Raft ReadIndex request, which confirms with a quorum that this replica is
// still the leader. It returns a request number; the request has succeeded once
// ConfirmedReadRequest reaches that number. A change of leader drops the pending requests.
func (r *Replica) StartReadIndex() uint64 {
	r.lastReadRequest++
	if r.LeaderTerm() != 0 {
		r.raft.ReadIndex(binary.LittleEndian.AppendUint64(nil, r.lastReadRequest))
		r.processReady()
	}
	return r.lastReadRequest
}

// ConfirmedReadRequest returns the highest request number from StartReadIndex that a quorum has
// confirmed.
func (r *Replica) ConfirmedReadRequest() uint64 { return r.confirmedReadRequest }
