package replicate

import (
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"felix/wal"
)

// This file checks incoming messages before it passes them to Raft.

// Step processes a message from another replica, and may modify m and retain its slices. If the message
// proves that this replica has lost entries or has diverged, the replica stops; see Err.
// Call Work afterwards.
func (r *Replica) Step(m *Message) {
	mustWait := m.Type == raftpb.MsgApp && len(r.waitingAppends) > 0 // keeps the appends in order
	if !mustWait {
		mustWait = r.step(m)
	}
	if mustWait {
		r.keepAppend(m)
	}
}

// keepAppend queues an append until the lane has a segment with space for it. If the append were dropped,
// the leader might resend it only after its next heartbeat. Appends beyond the leader's limits for
// messages in flight are dropped.
func (r *Replica) keepAppend(m *Message) {
	bytes := 0
	for i := range r.waitingAppends {
		bytes += r.waitingAppends[i].Size()
	}
	if len(r.waitingAppends) < maxInflightMessages && bytes < maxInflightBytes {
		r.waitingAppends = append(r.waitingAppends, *m)
	}
}

// stepWaitingAppends processes the queued appends until the lane is busy. It drops those of earlier terms.
func (r *Replica) stepWaitingAppends() {
	for len(r.waitingAppends) > 0 {
		if m := &r.waitingAppends[0]; m.Term >= r.hardState.Term {
			if isLaneBusy := r.step(m); isLaneBusy {
				return
			}
		}
		r.waitingAppends = slices.Delete(r.waitingAppends, 0, 1)
	}
}

// step checks m and passes it to Raft, unless the lane is too busy for its first entry.
func (r *Replica) step(m *Message) (isLaneBusy bool) {
	// A learner that acknowledges an entry beyond the end of the leader's log has committed that
	// entry. An entry commits only after the sole voter has synced it, so the voter has lost it.
	if m.To == r.id && m.Type == raftpb.MsgAppResp && !r.shouldStep(m) &&
		r.members.IsSoleVoter(r.id) && slices.Contains(r.members.Learners, m.From) {
		r.err = fmt.Errorf("%w: log ends at entry %d, but a learner has entry %d",
			ErrStateLost, r.log.lastIndex(), m.Index)
	}
	if r.Err() != nil || m.To != r.id || !r.shouldStep(m) {
		return false
	}
	switch m.Type {
	case msgLogEndRequest:
		r.onLogEndRequest(m)
		return false
	case msgLogEndResponse:
		r.onLogEndResponse(m)
		return false
	}
	if m.Term >= r.hardState.Term {
		r.err = r.checkDivergence(m)
		if r.err == nil {
			r.err = r.checkLostEntries(m)
		}
		if r.err != nil {
			return false
		}
	}
	if m.Type == raftpb.MsgHeartbeat {
		r.lane.SetNeededForQuorum(m.Reject) // also for a learner, which may have missed its promotion
		r.lane.SetLearner(!slices.Contains(r.members.Voters, r.id))
		if !m.hasCommitChecksum {
			m.Commit = 0 // do not commit entries that cannot be compared with the leader's
		}
	}
	if m.Type == raftpb.MsgPreVote {
		r.learnPromotion(m)
	}
	if m.Type == raftpb.MsgHeartbeatResp || m.Reject {
		r.mustSendEmptyAppend = true
	}
	if m.Type == raftpb.MsgSnap && !r.lane.AcceptsSnapshot(m.Snapshot.Data) {
		r.snapshotDeclined = true
		return false // to the leader, this looks like a lost message
	}

	// After it has declined a snapshot, a replica with a full disk receives appends that leave a
	// gap in its log. Raft must reject them even if no entry fits on the disk, so that the leader
	// offers a newer snapshot. That happens at most once per tick.
	leavesGap := m.Type == raftpb.MsgApp && m.Index > r.log.lastIndex()
	if leavesGap && r.snapshotDeclined {
		return false
	}
	reserved, err := r.reserveEntries(m.Entries)
	if reserved == 0 && errors.Is(err, wal.ErrBusy) {
		return true
	}
	if reserved > 0 || len(m.Entries) == 0 || leavesGap && r.lane.DiskFullOffCore() {
		m.Entries = m.Entries[:reserved]
		_ = r.raft.Step(m.Message) // fails for a response from a non-member, which can be ignored
	}
	if !raft.IsResponseMsg(m.Type) {
		r.processReady() // the checks of the next message must see this message's entries
	}
	return false
}

// shouldStep reports whether m may be passed to Raft.
func (r *Replica) shouldStep(m *Message) bool {
	if r.mustAbstain(&m.Message) {
		return false
	}
	switch m.Type {
	case raftpb.MsgVote, raftpb.MsgPreVote, raftpb.MsgTimeoutNow:
		// An uninitialized replica takes no part in elections.
		return len(r.members.Voters) > 0
	case raftpb.MsgApp, raftpb.MsgHeartbeat, raftpb.MsgSnap:
		return !r.deposition.ignores(m.Term)
	case raftpb.MsgAppResp:
		// A follower that acknowledges an entry beyond the leader's log has diverged. It detects
		// that itself from the leader's next messages.
		return m.Reject || m.Index <= r.log.lastIndex()
	}
	return true
}

// checkLostEntries returns an error that wraps ErrStateLost if the leader's message m proves that
// this replica's log has lost entries. The caller has already compared the committed entries with
// checkDivergence.
func (r *Replica) checkLostEntries(m *Message) error {
	switch m.Type {
	case raftpb.MsgSnap:
		isVoter := slices.Contains(m.Snapshot.Metadata.ConfState.Voters, r.id)
		if len(r.members.Voters) == 0 && isVoter {
			return fmt.Errorf("%w: log is empty, but the replica is a voter", ErrStateLost)
		}
	case raftpb.MsgHeartbeat:
		// A leader never sends a commit index beyond the entries that the follower acknowledged.
		if m.Commit > r.log.lastIndex() {
			return fmt.Errorf("%w: log ends at entry %d, but entry %d was acknowledged",
				ErrStateLost, r.log.lastIndex(), m.Commit)
		}
		if local, ok := r.log.entryID(m.Commit); ok && m.hasCommitChecksum && local.Checksum != m.baseChecksum {
			return fmt.Errorf("%w: entry %d differs from the leader's", ErrStateLost, m.Commit)
		}
	case raftpb.MsgApp:
		local, ok := r.log.entryID(m.Index)
		if ok && local.Checksum != m.baseChecksum && uint64(local.Term) == m.LogTerm {
			return fmt.Errorf("%w: entry %d differs from the leader's", ErrStateLost, m.Index)
		}
	}
	return nil
}

// reserveEntries reserves disk space for as many leading entries as possible and returns their
// number, with the lane's error for the next entry. The leader resends entries that the caller drops.
//
// A write without batches reserves its space only when the lane accepts it. Later entries must wait for that. They could
// otherwise take all space, and would never release it, because they are written after that write.
func (r *Replica) reserveEntries(entries []raftpb.Entry) (int, error) {
	mustWait := slices.ContainsFunc(r.pendingWrites[r.submittedWriteCount:], pendingWrite.IsUnreserved)
	for i := range entries {
		e := &entries[i]
		if !hasBatches(e) {
			mustWait = true
			continue
		}
		if mustWait {
			return i, wal.ErrBusy
		}
		if r.log.dataBytes > maxUnappliedBytes && r.stateMachine.Paused() {
			return i, nil
		}
		if err := r.lane.ReserveEntry(e.Data); err != nil {
			return i, err
		}
		r.reservedBytes += wal.EntryDiskBytes(e.Data)
	}
	return len(entries), nil
}

// hasBatches reports whether e holds a commit group, as opposed to a membership change or no data.
func hasBatches(e *raftpb.Entry) bool { return e.Type == raftpb.EntryNormal && len(e.Data) > 0 }
