package replicate

import (
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"felix/wal"
)

// A logWindow is the newest entries of a copy, stored or on their way to the disk.
type logWindow struct {
	prev    wal.EntryID // the entry in front of the first
	entries []raftpb.Entry
	sums    []uint32 // parallel to entries
	bytes   int
}

func (w *logWindow) lastIndex() uint64 { return w.prev.Index + uint64(len(w.entries)) }

// entryID names the entry at an index; ok is false outside the window.
func (w *logWindow) entryID(index uint64) (id wal.EntryID, ok bool) {
	if index <= w.prev.Index || index > w.lastIndex() {
		return w.prev, index == w.prev.Index
	}
	i := index - w.prev.Index - 1
	return wal.EntryID{Index: index, Term: wal.Term(w.entries[i].Term), Sum: w.sums[i]}, true
}

// append truncates the window at e's index and appends e.
func (w *logWindow) append(e raftpb.Entry) {
	if n := e.Index - w.prev.Index - 1; e.Index <= w.lastIndex() {
		for _, gone := range w.entries[n:] {
			w.bytes -= len(gone.Data)
		}
		w.entries, w.sums = slices.Clone(w.entries[:n]), w.sums[:n] // raft may hold the others
	}
	before, _ := w.entryID(e.Index - 1)
	stored := toWALEntry(&e)
	w.entries, w.sums = append(w.entries, e), append(w.sums, stored.ID(before.Sum).Sum)
	w.bytes += len(e.Data)
}

// compact drops entries up to index upTo while the window exceeds either limit.
func (w *logWindow) compact(upTo uint64, entries, bytes int) {
	for w.prev.Index < upTo && (len(w.entries) > entries || w.bytes > bytes) {
		w.prev, _ = w.entryID(w.prev.Index + 1)
		w.bytes -= len(w.entries[0].Data)
		w.entries[0].Data = nil
		w.entries, w.sums = w.entries[1:], w.sums[1:]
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

// raftStorage implements raft.Storage for a Copy. It never reads the disk.
type raftStorage Replica

func (s *raftStorage) InitialState() (raftpb.HardState, raftpb.ConfState, error) {
	return s.hardState, s.members.confState(), nil
}

func (s *raftStorage) FirstIndex() (uint64, error) { return s.log.prev.Index + 1, nil }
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
	first := s.log.prev.Index + 1
	if from < first {
		return nil, raft.ErrCompacted
	}
	all, n := s.log.entries[from-first:to-first], 0
	for bytes := uint64(0); n < len(all); n++ {
		if bytes += uint64(all[n].Size()); bytes > maxBytes && n > 0 {
			break
		}
	}
	return all[:n:n], nil
}

func (s *raftStorage) Snapshot() (raftpb.Snapshot, error) {
	if !s.lane.Settled(max(s.log.prev.Index, s.membersIndex)) {
		return raftpb.Snapshot{}, raft.ErrSnapshotTemporarilyUnavailable
	}
	all := s.lane.SnapshotOffCore()
	at := all.LastEntry()
	return raftpb.Snapshot{
		Data: all.Append(nil), Metadata: raftpb.SnapshotMetadata{Index: at.Index, Term: uint64(at.Term)},
	}, nil
}
