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

// Message types that felix adds to raft's. They are never passed to raft.
const (
	// msgTailRequest asks a replica where its log ends. Context is a nonce.
	msgTailRequest raftpb.MessageType = 64 + iota
	// msgTailResponse returns the nonce, with the end of the log in LogTerm and Index. Reject is set
	// if the sender is the leader of Term.
	msgTailResponse
)

// An uncertainty is the state of a replica whose log may lack entries that it has acknowledged.
type uncertainty struct {
	// limit is an upper bound on the lost entries that may be committed. It only decreases.
	limit    wal.EntryID
	nonce    uint64                 // matches responses to the requests of this process
	synced   wal.EntryID            // the last entry on disk
	peerEnds map[uint64]wal.EntryID // the latest response of each peer
	desired  *DesiredState          // nil before the first Steer
}

// quorumPeers returns the replicas that may have formed a quorum with this one. The desired voters are
// included because the discarded tail may have held a configuration change.
func (c *Replica) quorumPeers() []uint64 {
	all := Members{Voters: c.members.Voters, Outgoing: c.members.Outgoing}
	if w := c.uncertain.desired; w != nil {
		all.Voters = slices.Concat(all.Voters, w.Members.Voters)
	}
	return without(all.All(), []uint64{c.id})
}

// requestTails asks the peers and the leader where their logs end. It is repeated on every tick,
// because messages can be lost, and a peer's log gets shorter if it loses unsynced entries.
func (c *Replica) requestTails() {
	if c.uncertain == nil {
		return
	}
	targets := c.quorumPeers()
	if lead := c.softState.Lead; lead != raft.None && !slices.Contains(targets, lead) {
		targets = append(targets, lead)
	}
	nonce := binary.LittleEndian.AppendUint64(nil, c.uncertain.nonce)
	for _, id := range targets {
		c.send(&raftpb.Message{
			Type: msgTailRequest, From: c.id, To: id, Term: max(c.hardState.Term, 1), Context: nonce,
		})
	}
}

// onTailRequest reports the end of this replica's log. A replica that cannot campaign reports its
// last committed entry instead: the requester would otherwise wait for a log that no candidate has.
func (c *Replica) onTailRequest(m *Message) {
	c.processReady()
	index := c.log.lastIndex()
	leads := c.softState.RaftState == raft.StateLeader
	votes := slices.Contains(c.members.Voters, c.id) || slices.Contains(c.members.Outgoing, c.id)
	if !leads && !votes {
		index = c.hardState.Commit
	}
	end, _ := c.log.entryID(index)
	c.send(&raftpb.Message{
		Type: msgTailResponse, From: c.id, To: m.From, Term: max(c.hardState.Term, 1), Context: m.Context,
		LogTerm: uint64(end.Term), Index: end.Index, Reject: leads,
	})
}

// onTailResponse lowers the limit to the end of a current leader's log, which holds every committed
// entry. It ignores responses to requests from before a restart, because the peer's log may have
// grown since then.
func (c *Replica) onTailResponse(m *Message) {
	u := c.uncertain
	if u == nil || len(m.Context) != 8 || binary.LittleEndian.Uint64(m.Context) != u.nonce {
		return
	}
	end := wal.EntryID{Index: m.Index, Term: wal.Term(m.LogTerm)}
	if slices.Contains(c.quorumPeers(), m.From) {
		u.peerEnds[m.From] = end
	}
	if m.Reject && m.Term >= c.hardState.Term && end.Before(u.limit) {
		u.limit = end
	}
	c.tryResolveUncertainty()
}

// longestPeerLog returns the most up-to-date end among the peers' logs, or false if some peer has
// not reported. A committed entry is on a quorum, so that log holds it unless all replicas of the
// entry are corrupt.
func (c *Replica) longestPeerLog() (longest wal.EntryID, complete bool) {
	u := c.uncertain
	if u.desired == nil {
		return longest, false
	}
	for _, id := range c.quorumPeers() {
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
func (c *Replica) tryResolveUncertainty() {
	u := c.uncertain
	if u == nil {
		return
	}
	if longest, complete := c.longestPeerLog(); complete && longest.Before(u.limit) {
		u.limit = longest
	}
	if u.synced.Before(u.limit) {
		return
	}
	c.uncertain = nil
	c.lane.ResolveUncertainty()
	if c.members.IsSoleVoter(c.id) {
		c.Campaign()
	}
}

// onSynced tracks the last entry on disk, after w has become durable.
func (c *Replica) onSynced(w *wal.Write) {
	switch {
	case c.uncertain == nil:
	case w.Entry.Index != 0:
		c.uncertain.synced = wal.EntryID{Index: w.Entry.Index, Term: w.Entry.Term}
	case w.Snapshot != nil:
		c.uncertain.synced, _, _ = parseSnapshotMeta(w.Snapshot) // ParseMessage has validated it
	}
}

// mustAbstain reports whether an incoming or outgoing message must be dropped because it could help to
// elect a candidate that lacks an entry which this replica has acknowledged. This replica is such a
// candidate itself.
func (c *Replica) mustAbstain(m *raftpb.Message) bool {
	if c.uncertain == nil {
		return false
	}
	switch m.Type {
	case raftpb.MsgVote, raftpb.MsgPreVote:
		candidate := wal.EntryID{Index: m.Index, Term: wal.Term(m.LogTerm)}
		return m.From == c.id || candidate.Before(c.uncertain.limit)
	case raftpb.MsgTimeoutNow:
		return m.To == c.id
	case raftpb.MsgPreVoteResp:
		return m.To == c.id && !m.Reject
	}
	return false
}
