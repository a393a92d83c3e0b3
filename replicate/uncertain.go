package replicate

import (
	"encoding/binary"
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"felix/wal"
)

// This file implements protocol-aware recovery for a replica that has discarded a log tail which it
// may have acknowledged. See "Recovery of a discarded tail" in doc.go.

// Message types that felix adds to those of Raft. They are never passed to the Raft library. The
// numbers are part of the peer protocol.
const (
	// msgLogEndRequest asks a replica where its log ends. The message's Context is a nonce.
	msgLogEndRequest raftpb.MessageType = 64
	// msgLogEndResponse is the response to a msgLogEndRequest. Context repeats the nonce, and
	// LogTerm and Index identify the last entry of the sender's log. Reject is set if the sender is
	// the leader of Term.
	msgLogEndResponse raftpb.MessageType = 65
)

// A tailRecovery is the state of a replica that has discarded the end of its log and may therefore
// lack entries that it acknowledged.
type tailRecovery struct {
	// maxLostEntry is an upper bound on the lost entries that may have been committed. It only
	// decreases.
	maxLostEntry wal.EntryID
	nonce        uint64                 // matches responses to the requests of this process
	lastSynced   wal.EntryID            // the last entry on disk
	peerLogEnds  map[uint64]wal.EntryID // the latest response of each peer
	desired      *DesiredState          // nil before the first call of Reconcile
}

// quorumPeers returns the other replicas that may have formed a quorum with this replica. The
// desired voters are included because the discarded tail may have held a membership change.
func (r *Replica) quorumPeers() []uint64 {
	all := Members{Voters: r.members.Voters, OutgoingVoters: r.members.OutgoingVoters}
	if w := r.tailRecovery.desired; w != nil {
		all.Voters = slices.Concat(all.Voters, w.Members.Voters)
	}
	return subtractIDs(all.All(), []uint64{r.id})
}

// requestLogEnds asks the peers and the leader where their logs end. It is repeated on every tick,
// because messages can be lost, and a peer's log gets shorter if it loses unsynced entries.
func (r *Replica) requestLogEnds() {
	if r.tailRecovery == nil {
		return
	}
	targets := r.quorumPeers()
	if lead := r.softState.Lead; lead != raft.None && !slices.Contains(targets, lead) {
		targets = append(targets, lead)
	}
	nonce := binary.LittleEndian.AppendUint64(nil, r.tailRecovery.nonce)
	for _, id := range targets {
		r.send(&raftpb.Message{
			Type: msgLogEndRequest, From: r.id, To: id, Term: max(r.hardState.Term, 1), Context: nonce,
		})
	}
}

// onLogEndRequest responds to a peer with the last entry of this replica's log. A replica that
// cannot campaign responds with its last committed entry instead. Otherwise the peer could wait
// forever for a candidate with a log as long as this replica's.
func (r *Replica) onLogEndRequest(m *Message) {
	r.processReady()
	index := r.log.lastIndex()
	leads := r.softState.RaftState == raft.StateLeader
	votes := slices.Contains(r.members.Voters, r.id) || slices.Contains(r.members.OutgoingVoters, r.id)
	if !leads && !votes {
		index = r.hardState.Commit
	}
	end, _ := r.log.entryID(index)
	r.send(&raftpb.Message{
		Type: msgLogEndResponse, From: r.id, To: m.From, Term: max(r.hardState.Term, 1), Context: m.Context,
		LogTerm: uint64(end.Term), Index: end.Index, Reject: leads,
	})
}

// onLogEndResponse records where a peer's log ends. A current leader has every committed entry, so
// the end of its log becomes the new upper bound on this replica's lost entries. Responses to
// requests from before a restart are ignored, because the peer's log may have grown since then.
func (r *Replica) onLogEndResponse(m *Message) {
	u := r.tailRecovery
	if u == nil || len(m.Context) != 8 || binary.LittleEndian.Uint64(m.Context) != u.nonce {
		return
	}
	end := wal.EntryID{Index: m.Index, Term: wal.Term(m.LogTerm)}
	if slices.Contains(r.quorumPeers(), m.From) {
		u.peerLogEnds[m.From] = end
	}
	if m.Reject && m.Term >= r.hardState.Term && end.Before(u.maxLostEntry) {
		u.maxLostEntry = end
	}
	r.tryFinishTailRecovery()
}

// longestPeerLog returns the last entry of the most up-to-date log among the peers. complete is
// false if some peer has not responded yet. Because a quorum stores each committed entry, that log
// holds all committed entries, unless every copy of an entry is corrupt.
func (r *Replica) longestPeerLog() (longest wal.EntryID, complete bool) {
	u := r.tailRecovery
	if u.desired == nil {
		return longest, false
	}
	for _, id := range r.quorumPeers() {
		end, ok := u.desired.RetiredLogEnds[id]
		if !ok {
			end, ok = u.peerLogEnds[id]
		}
		if !ok {
			return longest, false
		}
		if longest.Before(end) {
			longest = end
		}
	}
	return longest, true
}

// tryFinishTailRecovery lets the replica take full part in elections again, once its synced log
// extends past every committed entry that it may have lost.
func (r *Replica) tryFinishTailRecovery() {
	u := r.tailRecovery
	if u == nil {
		return
	}
	if longest, complete := r.longestPeerLog(); complete && longest.Before(u.maxLostEntry) {
		u.maxLostEntry = longest
	}
	if u.lastSynced.Before(u.maxLostEntry) {
		return
	}
	r.tailRecovery = nil
	r.lane.ClearUncertainTail()
	if r.members.IsSoleVoter(r.id) {
		r.Campaign()
	}
}

// updateLastSynced records the last entry on disk after w has become durable. It does nothing
// unless the replica is recovering a discarded log tail.
func (r *Replica) updateLastSynced(w *wal.RaftWrite) {
	switch {
	case r.tailRecovery == nil:
	case w.Entry.Index != 0:
		r.tailRecovery.lastSynced = wal.EntryID{Index: w.Entry.Index, Term: w.Entry.Term}
	case w.Snapshot != nil:
		r.tailRecovery.lastSynced, _, _ = parseSnapshotMeta(w.Snapshot) // ParseMessage has validated it
	}
}

// mustAbstain reports whether an election message must be dropped because this replica may have
// lost acknowledged entries. Such a replica neither campaigns nor votes for a candidate that might
// also lack those entries.
func (r *Replica) mustAbstain(m *raftpb.Message) bool {
	if r.tailRecovery == nil {
		return false
	}
	switch m.Type {
	case raftpb.MsgVote, raftpb.MsgPreVote:
		candidate := wal.EntryID{Index: m.Index, Term: wal.Term(m.LogTerm)}
		return m.From == r.id || candidate.Before(r.tailRecovery.maxLostEntry)
	case raftpb.MsgTimeoutNow:
		return m.To == r.id
	case raftpb.MsgPreVoteResp:
		return m.To == r.id && !m.Reject
	}
	return false
}
