package wal

import (
	"errors"
	"iter"
	"slices"

	"felix/wal/record"
)

// An Entry is a raft log entry: one group, identical on all copies of a lane.
type Entry struct {
	Index uint64
	Term  Term
	// Data is a u32 with the number of batches, their directory, and the batches; empty for an entry without any. It is
	// never changed, so that log, consensus and folds share it.
	Data []byte
	// IsConfChange marks a configuration change: Data holds the lane's members in the caller's encoding, not batches.
	IsConfChange bool
}

// An EntryID identifies an entry and, by a chained checksum, all entries before it.
type EntryID struct {
	Index uint64 `json:"index"` // Raft log index, starting at 1
	Term  Term   `json:"term"`  // term in which the entry was created
	// Sum is a checksum of the entry's content and the previous entry's Sum. It is the same on
	// every replica.
	Sum uint32 `json:"sum"`
}

var errBadEntry = errors.New("wal: the batches of an entry do not parse, or have other checksums than it names")

// packBatches returns the Data of an entry. It sets the checksums in dir.
func packBatches(dir []dirEntry, body []byte) []byte {
	setChecksums(dir, body)
	head := le.AppendUint32(make([]byte, 0, 4+len(dir)*dirEntrySize), uint32(len(dir)))
	return append(appendDirectory(head, dir), body...)
}

// splitBatches returns the encoded directory and the body of Data that was checked.
func splitBatches(data []byte) (dir, body []byte) {
	if len(data) == 0 {
		return nil, nil
	}
	end := 4 + int(le.Uint32(data))*dirEntrySize
	return data[4:end], data[end:]
}

// CheckBatches checks the Data of an entry that comes from elsewhere: its form, and the checksum of every batch.
func CheckBatches(data []byte) error {
	if len(data) == 0 {
		return nil
	}
	if len(data) < 4 || le.Uint32(data) > maxGroupEntries || len(data) < 4+int(le.Uint32(data))*dirEntrySize {
		return errBadEntry
	}
	var b Batch
	dir, body := splitBatches(data)
	for raw := range slices.Chunk(dir, dirEntrySize) {
		e, ok := parseDirEntry(raw)
		if !ok || int(e.size) > len(body) || checksum(body[:e.size]) != e.crc || parseBatch(body[:e.size], &b) != nil ||
			b.Kind > kindDelete || b.Kind != e.kind || b.Shard != e.shard || b.Base != e.base || b.Count != e.count {
			return errBadEntry
		}
		body = body[e.size:]
	}
	if len(body) > 0 {
		return errBadEntry
	}
	return nil
}

// Batches ranges over Data that was checked. Each batch lives until the next one; its slices point into data.
func Batches(data []byte) iter.Seq[*Batch] {
	return func(yield func(*Batch) bool) {
		var b Batch
		dir, body := splitBatches(data)
		for ; len(dir) > 0; dir = dir[dirEntrySize:] {
			size := le.Uint32(dir[20:])
			if parseBatch(body[:size], &b) != nil || !yield(&b) {
				return
			}
			body = body[size:]
		}
	}
}

// packedBatches returns Data as the log has it.
func (e *Entry) packedBatches() []byte {
	if !e.IsConfChange {
		return e.Data
	}
	return packSingleBatch(&Batch{Kind: kindMembers, Records: e.Data})
}

func packSingleBatch(b *Batch) []byte {
	var g openGroup
	g.add(b, OnCommit, 0)
	return packBatches(g.dir, g.body)
}

// ID returns the id of e, given the checksum of the preceding entry.
func (e *Entry) ID(prevSum uint32) EntryID {
	dir, _ := splitBatches(e.packedBatches())
	return EntryID{e.Index, e.Term, entrySum(e.Index, e.Term, prevSum, dir)}
}

// EntryCost is the most that the Data of an entry takes in a segment.
func EntryCost(data []byte) int64 {
	dir, body := splitBatches(data)
	return int64(len(body) + len(dir)/dirEntrySize*batchOverhead + groupOverhead)
}

// A Snapshot is what a lane has at a committed entry, without the records and values themselves.
type Snapshot struct {
	// Terms has the last entry of each of the newest terms, oldest first. The last one is the place of the snapshot.
	Terms   []EntryID
	Members []byte
	Shards  []SnapshotShard // by id
}

// A SnapshotShard is a shard in a Snapshot.
type SnapshotShard struct {
	ID             uint64
	Start, End     record.Offset
	LastTimeMicros int64
	Slots          []SnapshotSlot
}

// A SnapshotSlot names a value by the offset up to which it folds.
type SnapshotSlot struct {
	Slot   uint8
	Offset record.Offset
}

// LastEntry returns the newest entry that s stands for.
func (s *Snapshot) LastEntry() EntryID { return lastEntryID(s.Terms) }

func lastEntryID(terms []EntryID) EntryID {
	if len(terms) == 0 {
		return EntryID{}
	}
	return terms[len(terms)-1]
}

// Append appends s to dst, as numbers of variable length. ParseSnapshot reads it back.
func (s *Snapshot) Append(dst []byte) []byte {
	dst = record.AppendBytes(appendTerms(dst, s.Terms), s.Members)
	dst = record.AppendNumbers(dst, uint64(len(s.Shards)))
	for _, t := range s.Shards {
		dst = record.AppendNumbers(dst, t.ID, uint64(t.Start), uint64(t.End-t.Start), uint64(t.LastTimeMicros),
			uint64(len(t.Slots)))
		for _, r := range t.Slots {
			dst = record.AppendNumbers(dst, uint64(r.Slot), uint64(r.Offset))
		}
	}
	return dst
}

// ParseSnapshot reads the snapshot that fills p. Nothing of it points into p.
func ParseSnapshot(p []byte) (*Snapshot, error) {
	f := record.NewFields(p)
	s := &Snapshot{Terms: parseTerms(&f), Members: slices.Clone(f.Bytes())}
	for range f.Count() {
		t := SnapshotShard{ID: f.Number(), Start: f.Offset()}
		t.End, t.LastTimeMicros = t.Start+f.Offset(), int64(f.Number())
		for range f.Count() {
			t.Slots = append(t.Slots, SnapshotSlot{uint8(f.Number()), f.Offset()})
		}
		s.Shards = append(s.Shards, t)
	}
	if !f.Done() {
		return nil, errBadMetadata
	}
	return s, nil
}

func appendTerms(dst []byte, terms []EntryID) []byte {
	dst = record.AppendNumbers(dst, uint64(len(terms)))
	for _, t := range terms {
		dst = record.AppendNumbers(dst, t.Index, uint64(t.Term), uint64(t.Sum))
	}
	return dst
}

func parseTerms(f *record.Fields) (terms []EntryID) {
	for range f.Count() {
		terms = append(terms, EntryID{f.Number(), Term(f.Number()), uint32(f.Number())})
	}
	return terms
}
