package shard

import (
	"encoding/binary"
	"errors"

	"felix/wal"
	"felix/wal/record"
)

var _ batchStateMachine = (*producerTable)(nil)

// apply records an idempotent batch read from the log. A large batch may be read in pieces with the
// same sequence number; later pieces extend the digest.
func (ps *producerTable) apply(b *wal.Batch) {
	if b.Producer == 0 && b.Sequence == 0 {
		return
	}
	if b.Sequence&recordSequenceFlag != 0 {
		ps.applyEpochBatch(b)
		return
	}
	ps.applyEmptyBatches(b)
	if p := ps.byID[b.Producer]; p != nil && p.nextSequence == b.Sequence+1 {
		if last := &p.batches[b.Sequence%dedupWindowBatches]; last.baseOffset < b.Base {
			last.digest = extendDigest(last.digest, b.Records)
		}
		return
	}
	ps.recordBatch(b.Producer, b.Sequence, dedupEntry{digest: digest(b.Records), baseOffset: b.Base})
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

func (ps *producerTable) snapshotBytes() int {
	return 1 + ps.shardLRU.length*(producerEntryBytes+dedupWindowBatches*batchEntryBytes)
}

// appendSnapshot appends the encoded table to dst.
func (ps *producerTable) appendSnapshot(dst []byte) []byte {
	le := binary.LittleEndian
	dst = append(dst, producerSnapshotVersion)
	for p := ps.shardLRU.oldest; p != nil; p = p.lruLinks[shardLRULink].newer {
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
			b := p.batches[seq%dedupWindowBatches]
			dst = le.AppendUint64(dst, b.digest)
			dst = le.AppendUint64(dst, uint64(b.baseOffset))
		}
	}
	return dst
}

// restore loads a snapshot into the empty table. After an error the table is empty.
func (ps *producerTable) restore(table []byte) error {
	if !ps.parseSnapshot(table) {
		ps.reset()
		return errors.New("restore idempotent producers: malformed snapshot")
	}
	return nil
}

// parseSnapshot adds all batches of a snapshot to the table and reports whether the snapshot is
// valid.
func (ps *producerTable) parseSnapshot(b []byte) bool {
	le := binary.LittleEndian
	if len(b) == 0 || b[0] != producerSnapshotVersion {
		return false
	}
	for b = b[1:]; len(b) > 0; {
		if len(b) < producerEntryBytes {
			return false
		}
		id, next, n := le.Uint64(b), le.Uint64(b[8:]), uint64(le.Uint32(b[16:]))
		b = b[producerEntryBytes:]
		if n == 0 || n > dedupWindowBatches || n > next || uint64(len(b)) < n*batchEntryBytes {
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
			ps.recordBatch(id, seq, dedupEntry{digest: le.Uint64(b), baseOffset: record.Offset(le.Uint64(b[8:]))})
			b = b[batchEntryBytes:]
		}
	}
	return true
}
