package dedup

import (
	"encoding/binary"
	"errors"
	"fmt"

	"felix/wal"
	"felix/wal/record"
)

// Apply records an idempotent batch read from the log. A large batch may be read in pieces with the
// same sequence number; later pieces extend the digest.
func (ps *Producers) Apply(b *wal.Batch) {
	if b.Producer == 0 && b.Sequence == 0 {
		return
	}
	if b.Sequence&recordSequenceFlag != 0 {
		ps.applyEpochBatch(b)
		return
	}
	ps.applyEmptyBatches(b)
	if p := ps.byID[b.Producer]; p != nil && p.nextSequence == b.Sequence+1 {
		if last := &p.batches[b.Sequence%windowBatches]; last.baseOffset < b.Base && !b.IsOpaque {
			last.digest = ExtendDigest(last.digest, b.Records)
		}
		return
	}
	ps.recordBatch(b.Producer, b.Sequence,
		batchEntry{digest: storedDigest(b), baseOffset: b.Base - record.Offset(b.Skip)})
}

// storedDigest returns the digest of a batch from the log. That of a compressed batch covers its decoded records.
func storedDigest(b *wal.Batch) uint64 {
	if value, _ := b.Extension(wal.ExtDigest); len(value) == 8 {
		return binary.LittleEndian.Uint64(value)
	}
	return digest(b.Records)
}

// A batch that consists of duplicates consumes a sequence number of its producer, but is not in the log. The
// producer's next stored batch therefore has the extension wal.ExtEmptyBatches. Otherwise other replicas would
// see a gap, and forget the producer's earlier batches.

// AppendEmptyBatches appends wal.ExtEmptyBatches to extensions if the producer's latest batches were empty.
func (ps *Producers) AppendEmptyBatches(extensions []byte, id uint64) []byte {
	p := ps.byID[id]
	if p == nil {
		return extensions
	}
	first := p.nextSequence
	for first > p.oldestSequence() && p.batches[(first-1)%windowBatches].digest == emptyDigest {
		first--
	}
	if first == p.nextSequence {
		return extensions
	}
	return wal.AppendExtension(extensions, wal.ExtEmptyBatches, []byte{byte(p.nextSequence - first)})
}

// emptyDigest is the digest of a batch without records.
const emptyDigest = 0

// applyEmptyBatches prepares the table for a batch from the log. It records the empty batches before b. It
// also forgets empty batches from b's sequence number on, which only this broker has seen as leader.
func (ps *Producers) applyEmptyBatches(b *wal.Batch) {
	p := ps.byID[b.Producer]
	if p != nil && b.Sequence >= p.oldestSequence() && b.Sequence < p.nextSequence &&
		p.batches[b.Sequence%windowBatches].digest == emptyDigest {
		ps.RollBack(Sequence{Producer: b.Producer, Number: b.Sequence}, b.Base)
	}
	if count, _ := b.Extension(wal.ExtEmptyBatches); len(count) == 1 {
		for sequence := b.Sequence - min(b.Sequence, uint64(count[0])); sequence < b.Sequence; sequence++ {
			ps.recordBatch(b.Producer, sequence, batchEntry{digest: emptyDigest, baseOffset: b.Base})
		}
	}
}

// A producer snapshot is a version byte followed by one little-endian entry per producer, least
// recently active first:
//
//	u64 id, u64 next sequence, u32 n, n x (u64 digest, u64 base offset)
//
// The n pairs describe the batches just before the next sequence, oldest first. The entry of a
// producer with epochs has bit 63 set in its second field:
//
//	u64 id, u64 older records with bit 63, u32 n, n x (u64 RecordSequence, u64 base offset)
const (
	producerSnapshotVersion = 1
	producerEntryBytes      = 8 + 8 + 4
	batchEntryBytes         = 16
)

// SnapshotBytes returns the approximate size of a snapshot.
func (ps *Producers) SnapshotBytes() int {
	return 1 + ps.shardLRU.Len()*(producerEntryBytes+windowBatches*batchEntryBytes)
}

// AppendSnapshot appends the encoded table to dst.
func (ps *Producers) AppendSnapshot(dst []byte) []byte {
	le := binary.LittleEndian
	dst = append(dst, producerSnapshotVersion)
	for p := ps.shardLRU.Front(); p != nil; p = p.shardLink.Next() {
		if p.epochs != nil {
			dst = p.epochs.appendSnapshotEntry(dst, p.id)
			if p.nextSequence == 0 {
				continue // otherwise a producer without epochs has the same ID
			}
		}
		from := p.oldestSequence()
		dst = le.AppendUint64(dst, p.id)
		dst = le.AppendUint64(dst, p.nextSequence)
		dst = le.AppendUint32(dst, uint32(p.nextSequence-from))
		for seq := from; seq < p.nextSequence; seq++ {
			b := p.batches[seq%windowBatches]
			dst = le.AppendUint64(dst, b.digest)
			dst = le.AppendUint64(dst, uint64(b.baseOffset))
		}
	}
	return dst
}

// Restore loads a snapshot into the empty table. After an error the table is empty. The error for another version
// wraps record.ErrUnknownFormat.
func (ps *Producers) Restore(table []byte) error {
	if len(table) > 0 && table[0] != producerSnapshotVersion {
		return fmt.Errorf("%w of a producer snapshot: version %d", record.ErrUnknownFormat, table[0])
	}
	if !ps.parseSnapshot(table) {
		ps.Reset()
		return errors.New("restore idempotent producers: malformed snapshot")
	}
	return nil
}

// parseSnapshot adds all batches of a snapshot to the table and reports whether the snapshot is
// valid.
func (ps *Producers) parseSnapshot(b []byte) bool {
	le := binary.LittleEndian
	if len(b) == 0 {
		return false
	}
	for b = b[1:]; len(b) > 0; {
		if len(b) < producerEntryBytes {
			return false
		}
		id, next, n := le.Uint64(b), le.Uint64(b[8:]), uint64(le.Uint32(b[16:]))
		b = b[producerEntryBytes:]
		if n == 0 || n > windowBatches || n > next || uint64(len(b)) < n*batchEntryBytes {
			return false
		}
		if next&recordSequenceFlag != 0 {
			if !ps.restoreEpochHistory(id, next&^recordSequenceFlag, b[:n*batchEntryBytes]) {
				return false
			}
			b = b[n*batchEntryBytes:]
			continue
		}
		for seq := next - n; seq < next; seq++ {
			ps.recordBatch(id, seq, batchEntry{digest: le.Uint64(b), baseOffset: record.Offset(le.Uint64(b[8:]))})
			b = b[batchEntryBytes:]
		}
	}
	return true
}
