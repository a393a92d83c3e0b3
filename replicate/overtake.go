package replicate

import (
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"
)

// This file lets small messages overtake large messages; see "Slow links" in doc.go.

// largeMessageBytes is the payload from which a message is large. It takes about a tick at 1 Mbit/s.
const largeMessageBytes = 32 << 10

// IsLarge reports whether m would delay later messages noticeably on a slow link.
func (m *Message) IsLarge() bool {
	return areLarge(m.Entries) || m.Snapshot != nil && len(m.Snapshot.Data) >= largeMessageBytes
}

func areLarge(entries []raftpb.Entry) bool {
	bytes := 0
	for i := 0; i < len(entries) && bytes < largeMessageBytes; i++ {
		bytes += len(entries[i].Data)
	}
	return bytes >= largeMessageBytes
}

// ExtendsLog reports whether m is an append or a snapshot. If such messages arrive out of order, the leader must
// send entries again. The order of the other messages does not matter.
func (m *Message) ExtendsLog() bool { return m.Type == raftpb.MsgApp || m.Type == raftpb.MsgSnap }

// IsCheapToResend reports whether the outgoing message m is an append for a follower that lacks little data.
func (r *Replica) IsCheapToResend(m *Message) bool {
	if m.Type != raftpb.MsgApp {
		return false
	}
	match, base := r.progressOf(m.To).Match, r.log.baseEntry.Index
	return match >= base && match <= r.log.lastIndex() && !areLarge(r.log.entries[match-base:])
}

// isLargeProbe reports whether the append m has large entries for a follower whose log end is unknown. Raft repeats
// such an append after every heartbeat response, even if the previous copy is still in flight.
func (r *Replica) isLargeProbe(m *raftpb.Message) bool {
	return areLarge(m.Entries) && r.progressOf(m.To).State == tracker.StateProbe
}
