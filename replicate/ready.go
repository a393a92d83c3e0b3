package replicate

import (
	"encoding/binary"
	"fmt"
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"

	"felix/wal"
)

// This file takes entries from proposal to application: it proposes them, writes them to the lane,
// sends Raft's messages and applies the committed entries.

// A pendingWrite is a disk write together with the responses to send once it is durable.
type pendingWrite struct {
	*wal.RaftWrite
	responses []raftpb.Message
}

// Propose proposes the commit groups that were appended to the lane, each as one Raft entry. It
// does nothing unless this replica is the leader of the given non-zero term and no leadership
// transfer is in progress. A group that is not full stays open while the disk is busy or onlyFull
// is true. Propose returns the number of new entries. Call wal.Lane.Commit afterwards.
func (r *Replica) Propose(term wal.Term, onlyFull bool) (proposed int) {
	for !r.lane.AllCompleted() && r.LeaderTerm() == term &&
		r.raft.BasicStatus().LeadTransferee == raft.None {
		diskIdle := len(r.pendingWrites) == 0
		data := r.lane.TakeProposal(diskIdle && !onlyFull)
		if data == nil {
			break
		}
		proposed++
		r.reservedBytes += wal.EntryDiskBytes(data)
		if err := r.raft.Propose(data); err != nil {
			panic(fmt.Sprintf("BUG: replicate: propose on leader %x in term %d: %v", r.id, term, err))
		}
		r.processReady()
	}
	return proposed
}

// Work sends the responses for writes that have become durable, processes Raft's output and applies
// committed entries. It returns the number of completed writes and applied batches of entries, so 0
// means that the replica is idle. Call it after wal.Lane.Drain.
func (r *Replica) Work() (workDone int) {
	r.stepWaitingAppends()
	if r.Err() != nil {
		return 0
	}
	synced := r.lane.TakeStoredWriteCount()
	for _, w := range r.pendingWrites[:synced] {
		if w.Entry.Index != 0 {
			r.storedIndex = w.Entry.Index
		}
		if w.Snapshot != nil {
			r.pendingSnapshots--
		}
		r.updateLastSynced(w.RaftWrite)
		r.deliverResponses(w.responses)
	}
	r.pendingWrites = slices.Delete(r.pendingWrites, 0, synced)
	r.submittedWriteCount -= synced
	r.syncedWriteCount += uint64(synced)
	if synced > 0 {
		r.tryFinishTailRecovery()
	}

	workDone = synced
	r.processReady()
	for len(r.pendingApplies) > 0 && !r.stateMachine.Paused() {
		r.applyEntries(&r.pendingApplies[0])
		r.pendingApplies = slices.Delete(r.pendingApplies, 0, 1)
		workDone++
		r.processReady()
	}
	if workDone > synced {
		r.announceApplied()
	}
	if workDone > 0 {
		r.truncateLog()
	}
	return workDone
}

// processReady processes all of Raft's Ready batches and submits the queued writes to the lane.
func (r *Replica) processReady() {
	for r.raft.HasReady() {
		rd := r.raft.Ready()
		if rd.SoftState != nil {
			r.onRoleChange(*rd.SoftState)
		}
		for _, read := range rd.ReadStates {
			request := binary.LittleEndian.Uint64(read.RequestCtx)
			r.confirmedReadRequest = max(r.confirmedReadRequest, request)
		}
		// New entries enter the log first, because outgoing messages carry their checksums.
		for i := range rd.Messages {
			if m := &rd.Messages[i]; m.Type == raftpb.MsgStorageAppend {
				r.queueWrites(m)
			}
		}
		for i := range rd.Messages {
			if m := &rd.Messages[i]; m.Type == raftpb.MsgStorageApply {
				r.pendingApplies = append(r.pendingApplies, *m)
			} else if m.Type != raftpb.MsgStorageAppend {
				r.send(m)
			}
		}
		r.mustSendEmptyAppend = false
	}
	if r.reservedBytes != 0 { // reserved for entries that Raft did not append
		r.lane.Unreserve(r.reservedBytes)
		r.reservedBytes = 0
	}
	for r.submittedWriteCount < len(r.pendingWrites) {
		if err := r.lane.Store(r.pendingWrites[r.submittedWriteCount].RaftWrite); err != nil {
			break // the next call retries
		}
		r.submittedWriteCount++
	}
}

// queueWrites queues the snapshot, entries, term and vote of the MsgStorageAppend m for writing.
// The responses of m are held back until all writes that are queued so far are durable.
func (r *Replica) queueWrites(m *raftpb.Message) {
	voteChanged := m.Term != 0 && (m.Term != r.hardState.Term || m.Vote != r.hardState.Vote)
	if m.Term != 0 {
		r.hardState = raftpb.HardState{Term: m.Term, Vote: m.Vote, Commit: m.Commit}
	}
	if m.Snapshot != nil {
		r.installSnapshot(m.Snapshot.Data)
		r.queueWrite(&wal.RaftWrite{Snapshot: m.Snapshot.Data})
	}
	for i := range m.Entries {
		e := &m.Entries[i]
		if hasBatches(e) {
			r.reservedBytes -= wal.EntryDiskBytes(e.Data)
		}
		r.log.append(*e)
		r.queueWrite(&wal.RaftWrite{Entry: toWALEntry(e)})
	}
	if voteChanged && m.Snapshot == nil && len(m.Entries) == 0 {
		r.queueWrite(&wal.RaftWrite{})
	}
	switch n := len(r.pendingWrites); {
	case n == 0:
		r.deliverResponses(m.Responses)
	case r.pendingWrites[n-1].responses == nil:
		r.pendingWrites[n-1].responses = m.Responses
	default:
		r.pendingWrites[n-1].responses = append(r.pendingWrites[n-1].responses, m.Responses...)
	}
}

// queueWrite adds the current term and vote to w and queues it.
func (r *Replica) queueWrite(w *wal.RaftWrite) {
	w.Term, w.Vote = wal.Term(r.hardState.Term), r.hardState.Vote
	r.pendingWrites = append(r.pendingWrites, pendingWrite{RaftWrite: w})
}

// installSnapshot resets the in-memory log and the configuration to those of an encoded snapshot.
// Committed entries that are not yet applied are discarded.
func (r *Replica) installSnapshot(snapshot []byte) {
	last, members, _ := parseSnapshotMeta(snapshot) // ParseMessage has validated it
	for i := range r.pendingApplies {
		r.deliverResponses(r.pendingApplies[i].Responses)
	}
	r.pendingApplies = nil
	r.log = logWindow{baseEntry: last}
	r.members = members
	r.storedIndex, r.appliedIndex = last.Index, last.Index
	r.pendingSnapshots++
	r.stateMachine.OnSnapshot()
}

// deliverResponses sends the responses that are addressed to other replicas, and passes the
// remaining responses to the local Raft node.
func (r *Replica) deliverResponses(responses []raftpb.Message) {
	for i := range responses {
		if m := &responses[i]; m.To != r.id {
			r.send(m)
		} else if !r.mustAbstain(m) {
			_ = r.raft.Step(*m) // fails if this replica is no longer a member
		}
	}
}

// send adds the checksums of the entries that m refers to, and sends it to another replica.
func (r *Replica) send(m *raftpb.Message) {
	if r.mustAbstain(m) {
		return
	}
	r.scratchMessage = Message{Message: *m}
	switch m.Type {
	case raftpb.MsgApp:
		if m.Term != r.hardState.Term || r.isRedundantAppend(m) {
			return
		}
		if r.isLargeProbe(m) {
			r.scratchMessage.Entries = nil // Raft sends them again after the follower has accepted the probe.
		}
		r.limitCommit(&r.scratchMessage)
		prev, _ := r.log.entryID(m.Index)
		last, _ := r.log.entryID(m.Index + uint64(len(r.scratchMessage.Entries)))
		r.scratchMessage.baseChecksum, r.scratchMessage.lastEntryChecksum = prev.Checksum, last.Checksum
	case raftpb.MsgHeartbeat:
		r.limitCommit(&r.scratchMessage)
		committed, ok := r.log.entryID(r.scratchMessage.Commit)
		r.scratchMessage.baseChecksum, r.scratchMessage.hasCommitChecksum = committed.Checksum, ok
		isVoter := !slices.Contains(r.members.Learners, m.To)
		r.scratchMessage.Reject = isVoter && r.ticksWithoutCommit >= stalledCommitTicks
	case raftpb.MsgPreVote:
		r.scratchMessage.Commit = r.appliedIndex // for learnPromotion; the Raft library ignores it
	case raftpb.MsgSnap:
		// Assume delivery. If the snapshot is lost, the follower rejects the next append.
		defer r.raft.ReportSnapshot(m.To, raft.SnapshotFinish)
	}
	if !r.stateMachine.Send(&r.scratchMessage) {
		r.raft.ReportUnreachable(m.To)
	}
}

// isRedundantAppend reports whether the append message m carries only a new commit index, which the
// next entry or heartbeat will deliver anyway. The first commit of a term is never redundant,
// because the previous leader waits for that commit before it responds to its pending requests.
func (r *Replica) isRedundantAppend(m *raftpb.Message) bool {
	if len(m.Entries) > 0 || r.mustSendEmptyAppend || r.hasPendingConfChange() {
		return false
	}
	beforeCommit, _ := r.log.entryID(m.Commit - 1)
	return uint64(beforeCommit.Term) == m.Term && r.progressOf(m.To).State == tracker.StateReplicate
}

// applyEntries applies the committed entries of the MsgStorageApply m to the configuration, the
// lane and the state machine.
func (r *Replica) applyEntries(m *raftpb.Message) {
	for i := range m.Entries {
		e := &m.Entries[i]
		var data []byte
		if e.Type == raftpb.EntryNormal {
			data = e.Data
		} else {
			members, change, _ := parseConfChange(e.Data) // validated when it was received
			r.members, r.membersIndex = members, e.Index
			r.raft.ApplyConfChange(change)
			// An empty write persists the commit index. Without it, a restarted replica would
			// still need a quorum of the old configuration.
			r.queueWrite(&wal.RaftWrite{})
		}
		r.appliedIndex, r.appliedTerm = e.Index, e.Term
		r.lane.SetCommitIndex(e.Index)
		r.stateMachine.OnEntry(wal.Term(e.Term), data)
	}
	r.deliverResponses(m.Responses)
}

// truncateLog drops from memory the applied entries that no follower is likely to need. It must be
// called only after all of Raft's messages have been sent, because they may refer to those entries.
func (r *Replica) truncateLog() {
	replicated := r.appliedIndex
	if r.isLeader() {
		r.raft.WithProgress(func(_ uint64, _ raft.ProgressType, p tracker.Progress) {
			replicated = min(replicated, p.Match)
		})
	}
	r.log.truncate(replicated, retainedEntries, retainedBytes)
	r.log.truncate(r.appliedIndex, maxRetainedEntries, maxRetainedBytes)
}
