package replicate

import (
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"felix/wal"
)

// A logWindow holds the newest entries of a replica's log in memory, including entries that are not
// yet durable. It is the only part of the log that Raft can read.
type logWindow struct {
	baseEntry wal.EntryID // the entry that precedes entries[0]
	entries   []raftpb.Entry
	checksums []uint32 // chained checksum of each element of entries
	dataBytes int      // total size of the entries' Data
}

func (w *logWindow) lastIndex() uint64 { return w.baseEntry.Index + uint64(len(w.entries)) }

// entryID returns the index, term and checksum of the entry at index, which may be w.prev. ok is
// false if index is outside the window.
func (w *logWindow) entryID(index uint64) (id wal.EntryID, ok bool) {
	if index <= w.baseEntry.Index || index > w.lastIndex() {
		return w.baseEntry, index == w.baseEntry.Index
	}
	i := index - w.baseEntry.Index - 1
	return wal.EntryID{Index: index, Term: wal.Term(w.entries[i].Term), Checksum: w.checksums[i]}, true
}

// append adds e to the window. It first removes any entries at or after e.Index.
func (w *logWindow) append(e raftpb.Entry) {
	if n := e.Index - w.baseEntry.Index - 1; e.Index <= w.lastIndex() {
		for _, removed := range w.entries[n:] {
			w.dataBytes -= len(removed.Data)
		}
		// Raft may still reference the removed entries, so their array must not be overwritten.
		w.entries = slices.Clone(w.entries[:n])
		w.checksums = w.checksums[:n]
	}
	prev, _ := w.entryID(e.Index - 1)
	stored := toWALEntry(&e)
	w.entries = append(w.entries, e)
	w.checksums = append(w.checksums, stored.ID(prev.Checksum).Checksum)
	w.dataBytes += len(e.Data)
}

// truncate drops the oldest entries until the window is within both limits, but drops no entry
// after index upTo.
func (w *logWindow) truncate(upTo uint64, maxEntries, maxBytes int) {
	for w.baseEntry.Index < upTo && (len(w.entries) > maxEntries || w.dataBytes > maxBytes) {
		w.baseEntry, _ = w.entryID(w.baseEntry.Index + 1)
		w.dataBytes -= len(w.entries[0].Data)
		w.entries[0].Data = nil
		w.entries, w.checksums = w.entries[1:], w.checksums[1:]
	}
}

func toWALEntry(e *raftpb.Entry) wal.Entry {
	return wal.Entry{Index: e.Index, Term: wal.Term(e.Term), Data: e.Data, IsConfChange: e.Type != raftpb.EntryNormal}
}

func toRaftEntry(e wal.Entry) raftpb.Entry {
	kind := raftpb.EntryNormal
	if e.IsConfChange {
		kind = raftpb.EntryConfChangeV2
	}
	return raftpb.Entry{Index: e.Index, Term: uint64(e.Term), Type: kind, Data: e.Data}
}

// raftStorage implements raft.Storage on top of a Replica's logWindow. It never reads the disk.
type raftStorage Replica

func (s *raftStorage) InitialState() (raftpb.HardState, raftpb.ConfState, error) {
	return s.hardState, s.members.confState(), nil
}

func (s *raftStorage) FirstIndex() (uint64, error) { return s.log.baseEntry.Index + 1, nil }
func (s *raftStorage) LastIndex() (uint64, error)  { return s.log.lastIndex(), nil }

func (s *raftStorage) Term(index uint64) (uint64, error) {
	switch id, ok := s.log.entryID(index); {
	case ok:
		return uint64(id.Term), nil
	case index > s.log.lastIndex():
		return 0, raft.ErrUnavailable
	}
	return 0, raft.ErrCompacted
}

func (s *raftStorage) Entries(from, to, maxBytes uint64) ([]raftpb.Entry, error) {
	first := s.log.baseEntry.Index + 1
	if from < first {
		return nil, raft.ErrCompacted
	}
	all := s.log.entries[from-first : to-first]
	n := 0
	for bytes := uint64(0); n < len(all); n++ {
		bytes += uint64(all[n].Size())
		if bytes > maxBytes && n > 0 {
			break
		}
	}
	return all[:n:n], nil
}

// Snapshot returns the lane's current snapshot. The snapshot is temporarily unavailable until it
// covers all truncated entries and the latest membership change.
func (s *raftStorage) Snapshot() (raftpb.Snapshot, error) {
	if !s.lane.PollApplied(max(s.log.baseEntry.Index, s.membersIndex)) {
		return raftpb.Snapshot{}, raft.ErrSnapshotTemporarilyUnavailable
	}
	snapshot := s.lane.SnapshotOffCore()
	last := snapshot.LastEntry()
	return raftpb.Snapshot{
		Data:     snapshot.Append(nil),
		Metadata: raftpb.SnapshotMetadata{Index: last.Index, Term: uint64(last.Term)},
	}, nil
}
