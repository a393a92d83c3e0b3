package wal

import (
	"errors"
	"fmt"
	"iter"
	"slices"

	"felix/wal/record"
)

// An Entry is a Raft log entry. It corresponds to a commit group and is identical on all replicas
// of a lane.
type Entry struct {
	Index uint64
	Term  Term
	// Data holds a u32 batch count, the directory and the batches. It is empty if the entry has no
	// batches. Data is immutable, so the log, Raft and the state machines can share it.
	Data []byte
	// IsConfChange marks a membership change. Data then holds the lane's members in the caller's
	// encoding instead of batches.
	IsConfChange bool
}

// An EntryID identifies an entry and, by a chained checksum, all entries before it.
type EntryID struct {
	Index uint64 `json:"index"` // Raft log index, starting at 1
	Term  Term   `json:"term"`  // term in which the entry was created
	// Checksum covers the entry's content and the previous entry's Checksum. It is the same on
	// every replica.
	Checksum uint32 `json:"sum"`
}

var errBadEntry = errors.New("wal: entry contains a malformed batch or a batch with a checksum mismatch")

// packBatches encodes a directory and a body as Entry.Data. It fills in the checksums in dir.
func packBatches(dir []dirEntry, body []byte) []byte {
	return appendPackedBatches(make([]byte, 0, 4+len(dir)*dirEntrySize), dir, body)
}

// appendPackedBatches appends the result of packBatches to dst.
func appendPackedBatches(dst []byte, dir []dirEntry, body []byte) []byte {
	setChecksums(dir, body)
	dst = le.AppendUint32(dst, uint32(len(dir)))
	return append(appendDirectory(dst, dir), body...)
}

// splitBatches splits valid Entry.Data into the encoded directory and the body.
func splitBatches(data []byte) (dir, body []byte) {
	if len(data) == 0 {
		return nil, nil
	}
	end := 4 + int(le.Uint32(data))*dirEntrySize
	return data[4:end], data[end:]
}

// CheckBatches validates the structure of Entry.Data and the checksum of every batch. It must be
// called on data received from a peer or read from a backup. For a batch of a later build, the error wraps
// record.ErrUnknownFormat.
func CheckBatches(data []byte) error {
	if len(data) == 0 {
		return nil
	}
	if len(data) < 4 || le.Uint32(data) > maxGroupBatches || len(data) < 4+int(le.Uint32(data))*dirEntrySize {
		return errBadEntry
	}
	var b Batch
	dir, body := splitBatches(data)
	for raw := range slices.Chunk(dir, dirEntrySize) {
		e, dirErr := parseDirEntry(raw)
		if int(e.size) > len(body) || checksum(body[:e.size]) != e.crc {
			return errBadEntry
		}
		// No checksum covers the directory here, so only the batch itself can prove an unknown format.
		err := parseBatch(body[:e.size], &b)
		if errors.Is(err, record.ErrUnknownFormat) {
			return fmt.Errorf("wal: check entry: %w", err)
		}
		if err != nil || dirErr != nil ||
			b.Kind > kindDelete || b.Kind != e.kind || b.Shard != e.shard || b.Base != e.baseOffset ||
			b.Count != e.recordCount || b.Gap != e.gap {
			return errBadEntry
		}
		body = body[e.size:]
	}
	if len(body) > 0 {
		return errBadEntry
	}
	return nil
}

// Batches iterates over the batches in data, which must be valid Entry.Data. The yielded Batch is
// reused for each iteration, and its slices point into data.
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

// packedBatches returns e.Data in the form that is written to the log, in which a membership change
// is a batch of kindMembers.
func (e *Entry) packedBatches() []byte {
	if !e.IsConfChange {
		return e.Data
	}
	return packSingleBatch(&Batch{Kind: kindMembers, Records: e.Data})
}

// EntryData encodes batches as Entry.Data, in a new slice. They must fit into one commit group.
func EntryData(batches ...Batch) []byte {
	var g groupBuffer
	for i := range batches {
		g.add(&batches[i], OnCommit, 0)
	}
	return packBatches(g.directory, g.body)
}

// packSingleBatch encodes b as Entry.Data.
func packSingleBatch(b *Batch) []byte {
	var g groupBuffer
	g.add(b, OnCommit, 0)
	return packBatches(g.directory, g.body)
}

// ID returns the EntryID of e. prevSum is the Checksum of the previous entry.
func (e *Entry) ID(prevSum uint32) EntryID {
	dir, _ := splitBatches(e.packedBatches())
	return EntryID{e.Index, e.Term, entryChecksum(e.Index, e.Term, prevSum, dir)}
}

// EntryDiskBytes returns the maximum number of segment bytes needed to store an entry whose Data is
// data.
func EntryDiskBytes(data []byte) int64 {
	dir, body := splitBatches(data)
	return int64(len(body) + len(dir)/dirEntrySize*batchOverhead + groupOverhead)
}

// A Snapshot is a lane's metadata as of a committed entry. It lists offset ranges and snapshot
// slots, but contains neither records nor slot values.
type Snapshot struct {
	// TermEnds holds the last entry of each recent term, oldest first. Its final element is the entry
	// at which the snapshot was taken.
	TermEnds []EntryID
	Members  []byte          // Raft membership, in the caller's encoding
	Shards   []SnapshotShard // sorted by ID
}

// A SnapshotShard describes a shard in a Snapshot: its offset range [Start, End), its last append
// time and its snapshot slots.
type SnapshotShard struct {
	ID             uint64
	Start, End     record.Offset
	LastTimeMicros int64
	Slots          []SnapshotSlot
}

// A SnapshotSlot identifies one version of the value in a shard's snapshot slot. The writer chooses
// Offset, which is usually the offset up to which the value reflects the shard's records. A replica that
// installs a Snapshot keeps its own value if the offsets are equal. A write must therefore use a new offset,
// unless the previous value is an acceptable substitute.
type SnapshotSlot struct {
	Slot   uint8
	Offset record.Offset
}

// LastEntry returns the last entry that s covers.
func (s *Snapshot) LastEntry() EntryID { return lastEntryID(s.TermEnds) }

func lastEntryID(terms []EntryID) EntryID {
	if len(terms) == 0 {
		return EntryID{}
	}
	return terms[len(terms)-1]
}

// Append appends the varint encoding of s to dst. ParseSnapshot decodes it.
func (s *Snapshot) Append(dst []byte) []byte {
	dst = record.AppendBytes(appendTermEnds(dst, s.TermEnds), s.Members)
	dst = record.AppendUvarints(dst, uint64(len(s.Shards)))
	for _, t := range s.Shards {
		dst = record.AppendUvarints(dst, t.ID, uint64(t.Start), uint64(t.End-t.Start), uint64(t.LastTimeMicros),
			uint64(len(t.Slots)))
		for _, r := range t.Slots {
			dst = record.AppendUvarints(dst, uint64(r.Slot), uint64(r.Offset))
		}
	}
	return dst
}

// ParseSnapshot decodes p, which must contain exactly one snapshot. The result does not reference
// p.
func ParseSnapshot(p []byte) (*Snapshot, error) {
	f := record.NewDecoder(p)
	s := &Snapshot{TermEnds: parseTermEnds(&f), Members: slices.Clone(f.Bytes())}
	for range f.ListLen() {
		t := SnapshotShard{ID: f.Uvarint(), Start: f.Offset()}
		t.End = t.Start + f.Offset()
		t.LastTimeMicros = int64(f.Uvarint())
		for range f.ListLen() {
			t.Slots = append(t.Slots, SnapshotSlot{uint8(f.Uvarint()), f.Offset()})
		}
		s.Shards = append(s.Shards, t)
	}
	if !f.Done() {
		return nil, errBadMetadata
	}
	return s, nil
}

func appendTermEnds(dst []byte, terms []EntryID) []byte {
	dst = record.AppendUvarints(dst, uint64(len(terms)))
	for _, t := range terms {
		dst = record.AppendUvarints(dst, t.Index, uint64(t.Term), uint64(t.Checksum))
	}
	return dst
}

func parseTermEnds(f *record.Decoder) (terms []EntryID) {
	for range f.ListLen() {
		terms = append(terms, EntryID{f.Uvarint(), Term(f.Uvarint()), uint32(f.Uvarint())})
	}
	return terms
}
