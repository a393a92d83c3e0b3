package replicate

import (
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/raft/v3/raftpb"

	"felix/wal"
)

// ErrDiverged stops a replica whose committed entries conflict with a leader's log. The replica may
// be the only holder of acknowledged records, so its files must not be deleted or overwritten.
var ErrDiverged = errors.New("committed entries of this replica conflict with the leader's log")

// checkDivergence returns an error that wraps ErrDiverged if the leader's message m shows that the
// leader lacks an entry that this replica has committed.
func (r *Replica) checkDivergence(m *Message) error {
	committed, ok := r.log.entryID(r.hardState.Commit)
	if !ok || committed.Index == 0 {
		return nil
	}
	// conflicts reports whether an entry of the leader differs from a committed entry. Terms never
	// decrease along a log, so an entry of a later term is a conflict even if this replica's entry at
	// that index is no longer in memory.
	conflicts := func(theirs wal.EntryID, hasSum bool) bool {
		if theirs.Index > committed.Index {
			return false
		}
		ours, ok := r.log.entryID(theirs.Index)
		if !ok {
			return theirs.Term > committed.Term
		}
		return ours.Term != theirs.Term || hasSum && ours.Checksum != theirs.Checksum
	}
	found := false
	switch m.Type {
	case raftpb.MsgHeartbeat:
		ours, ok := r.log.entryID(m.Commit)
		found = ok && m.hasCommitChecksum && m.Commit <= committed.Index && ours.Checksum != m.baseChecksum
	case raftpb.MsgApp:
		found = conflicts(wal.EntryID{Index: m.Index, Term: wal.Term(m.LogTerm), Checksum: m.baseChecksum}, true) ||
			slices.ContainsFunc(m.Entries, func(e raftpb.Entry) bool {
				return conflicts(wal.EntryID{Index: e.Index, Term: wal.Term(e.Term)}, false)
			})
	case raftpb.MsgSnap:
		snapshot, err := wal.ParseSnapshot(m.Snapshot.Data)
		if err != nil {
			return nil // ParseMessage has validated it
		}
		found = logLacksEntry(snapshot.TermEnds, committed) ||
			slices.ContainsFunc(snapshot.TermEnds, func(id wal.EntryID) bool { return conflicts(id, true) })
	}
	if !found {
		return nil
	}
	return fmt.Errorf("%w: the leader of term %d lacks entries up to %d of term %d",
		ErrDiverged, m.Term, committed.Index, committed.Term)
}

// logLacksEntry reports whether a log has moved on to a later term without containing the given
// entry. The log is described by termEnds, the last entry of each of its recent terms, oldest
// first.
func logLacksEntry(termEnds []wal.EntryID, id wal.EntryID) bool {
	later := slices.IndexFunc(termEnds, func(end wal.EntryID) bool { return end.Term > id.Term })
	return later > 0 && termEnds[later-1].Before(id)
}
