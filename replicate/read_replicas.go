package replicate

import (
	"slices"

	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"
)

// This file controls when the followers that serve reads learn of a commit.

// A ReadReplica is a follower that may serve committed records to clients.
type ReadReplica struct {
	ID uint64
	// HasReaders makes the leader announce each commit at once, instead of with its next entry or heartbeat.
	HasReaders bool
}

// limitCommit keeps a read replica from applying an entry before the leader does, which is possible if the leader has
// the slowest disk. A reader that returned to the leader would otherwise be beyond the end of its shard. The first
// commit of a term and membership changes are not delayed, because other replicas wait for them.
func (r *Replica) limitCommit(m *Message) {
	if len(r.readReplicas) == 0 || m.Commit <= r.appliedIndex || r.appliedTerm != m.Term {
		return
	}
	isReceiver := func(f ReadReplica) bool { return f.ID == m.To }
	if slices.ContainsFunc(r.readReplicas, isReceiver) && !r.hasPendingConfChange() {
		m.Commit = r.appliedIndex
	}
}

// announceApplied sends an empty append with the leader's applied index to the followers that have readers. It omits a
// follower that has not been sent that entry yet, because the entry will carry the index.
func (r *Replica) announceApplied() {
	for _, f := range r.readReplicas {
		if !f.HasReaders || r.LeaderTerm() == 0 {
			continue
		}
		if p := r.progressOf(f.ID); p.State != tracker.StateReplicate || p.Next <= r.appliedIndex {
			continue
		}
		r.mustSendEmptyAppend = true
		r.send(&raftpb.Message{
			Type: raftpb.MsgApp, From: r.id, To: f.ID, Term: r.appliedTerm,
			Index: r.appliedIndex, LogTerm: r.appliedTerm, Commit: r.appliedIndex,
		})
		r.mustSendEmptyAppend = false
	}
}
