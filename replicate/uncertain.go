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
	// msgTailRequest asks a replica where its log ends. Context is a nonce.
	msgTailRequest raftpb.MessageType = 64
	// msgTailResponse returns the nonce, with the end of the log in LogTerm and Index. Reject is set
	// if the sender is the leader of Term.
	msgTailResponse raftpb.MessageType = 65
)

// An uncertainty is the state of a replica whose log may lack entries that it has acknowledged.
type uncertainty struct {
	// limit is an upper bound on the lost entries that may be committed. It only decreases.
	limit    wal.EntryID
	nonce    uint64                 // matches responses to the requests of this process
	synced   wal.EntryID            // the last entry on disk
	peerEnds map[uint64]wal.EntryID // the latest response of each peer
	desired  *DesiredState          // nil before the first call of Reconcile
}

// quorumPeers returns the other replicas that may have formed a quorum with this replica. The
// desired voters are included because the discarded tail may have held a membership change.
func (r *Replica) quorumPeers() []uint64 {
	all := Members{Voters: r.members.Voters, Outgoing: r.members.Outgoing}
	if w := r.uncertain.desired; w != nil {
		all.Voters = slices.Concat(all.Voters, w.Members.Voters)
	}
	return without(all.All(), []uint64{r.id})
}

// requestTails asks the peers and the leader where their logs end. It is repeated on every tick,
// because messages can be lost, and a peer's log gets shorter if it loses unsynced entries.
func (r *Replica) requestTails() {
	if r.uncertain == nil {
		return
	}
	targets := r.quorumPeers()
	if lead := r.softState.Lead; lead != raft.None && !slices.Contains(targets, lead) {
		targets = append(targets, lead)
	}
	nonce := binary.LittleEndian.AppendUint64(nil, r.uncertain.nonce)
	for _, id := range targets {
		r.send(&raftpb.Message{
			Type: msgTailRequest, From: r.id, To: id, Term: max(r.hardState.Term, 1), Context: nonce,
		})
	}
}

// onTailRequest reports the end of this replica's log. A replica that cannot campaign reports its
// last committed entry instead: the requester would otherwise wait for a log that no candidate has.
func (r *Replica) onTailRequest(m *Message) {
	r.processReady()
	index := r.log.lastIndex()
	leads := r.softState.RaftState == raft.StateLeader
	votes := slices.Contains(r.members.Voters, r.id) || slices.Contains(r.members.Outgoing, r.id)
	if !leads && !votes {
		index = r.hardState.Commit
	}
	end, _ := r.log.entryID(index)
	r.send(&raftpb.Message{
		Type: msgTailResponse, From: r.id, To: m.From, Term: max(r.hardState.Term, 1), Context: m.Context,
		LogTerm: uint64(end.Term), Index: end.Index, Reject: leads,
	})
}

// onTailResponse lowers the limit to the end of a current leader's log, which holds every committed
// entry. It ignores responses to requests from before a restart, because the peer's log may have
// grown since then.
func (r *Replica) onTailResponse(m *Message) {
	u := r.uncertain
	if u == nil || len(m.Context) != 8 || binary.LittleEndian.Uint64(m.Context) != u.nonce {
		return
	}
	end := wal.EntryID{Index: m.Index, Term: wal.Term(m.LogTerm)}
	if slices.Contains(r.quorumPeers(), m.From) {
		u.peerEnds[m.From] = end
	}
	if m.Reject && m.Term >= r.hardState.Term && end.Before(u.limit) {
		u.limit = end
	}
	r.tryResolveUncertainty()
}

// longestPeerLog returns the most up-to-date end among the peers' logs, or false if some peer has
// not reported. A committed entry is on a quorum, so that log holds it unless all replicas of the
// entry are corrupt.
func (r *Replica) longestPeerLog() (longest wal.EntryID, complete bool) {
	u := r.uncertain
	if u.desired == nil {
		return longest, false
	}
	for _, id := range r.quorumPeers() {
		end, ok := u.desired.Retired[id]
		if !ok {
			end, ok = u.peerEnds[id]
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

// tryResolveUncertainty ends the uncertainty once the log on disk has reached the limit.
func (r *Replica) tryResolveUncertainty() {
	u := r.uncertain
	if u == nil {
		return
	}
	if longest, complete := r.longestPeerLog(); complete && longest.Before(u.limit) {
		u.limit = longest
	}
	if u.synced.Before(u.limit) {
		return
	}
	r.uncertain = nil
	r.lane.ClearUncertainTail()
	if r.members.IsSoleVoter(r.id) {
		r.Campaign()
	}
}

// onSynced tracks the last entry on disk, after w has become durable.
func (r *Replica) onSynced(w *wal.RaftWrite) {
	switch {
	case r.uncertain == nil:
	case w.Entry.Index != 0:
		r.uncertain.synced = wal.EntryID{Index: w.Entry.Index, Term: w.Entry.Term}
	case w.Snapshot != nil:
		r.uncertain.synced, _, _ = parseSnapshotMeta(w.Snapshot) // ParseMessage has validated it
	}
}

// mustAbstain reports whether an incoming or outgoing message must be dropped because it could help
// to elect a candidate that lacks an entry which this replica has acknowledged. While this replica
// is uncertain, that includes its own candidacy.
func (r *Replica) mustAbstain(m *raftpb.Message) bool {
	if r.uncertain == nil {
		return false
	}
	switch m.Type {
	case raftpb.MsgVote, raftpb.MsgPreVote:
		candidate := wal.EntryID{Index: m.Index, Term: wal.Term(m.LogTerm)}
		return m.From == r.id || candidate.Before(r.uncertain.limit)
	case raftpb.MsgTimeoutNow:
		return m.To == r.id
	case raftpb.MsgPreVoteResp:
		return m.To == r.id && !m.Reject
	}
	return false
}
