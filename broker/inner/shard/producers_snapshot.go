package shard

import (
	"encoding/binary"
	"errors"

	"felix/wal"
	"felix/wal/record"
)

var _ batchFold = (*producers)(nil)

// apply notes an idempotent batch. A part with the sequence of the last batch goes on with that one.
func (ps *producers) apply(b *wal.Batch) {
	if b.Producer == 0 && b.Sequence == 0 {
		return
	}
	if p := ps.byID[b.Producer]; p != nil && p.expected == b.Sequence+1 {
		if last := &p.batches[b.Sequence%rememberedBatches]; last.base < b.Base {
			last.digest = extendDigest(last.digest, b.Records)
		}
		return
	}
	ps.note(b.Producer, b.Sequence, rememberedBatch{digest: digest(b.Records), base: b.Base})
}

// A table is a byte with its version and, per producer, oldest batch first (little-endian):
//
//	u64 id, u64 next sequence, u32 n, n x (u64 digest, u64 base) for the n sequences before the next
const (
	tableVersion   = 1
	tableFixed     = 8 + 8 + 4
	tableBatchSize = 16
)

func (ps *producers) size() int {
	return 1 + ps.list.n*(tableFixed+rememberedBatches*tableBatchSize)
}

// appendSnapshot appends the table to dst. restore reads it back.
func (ps *producers) appendSnapshot(dst []byte) []byte {
	le := binary.LittleEndian
	dst = append(dst, tableVersion)
	for p := ps.list.oldest; p != nil; p = p.links[inShard].newer {
		from := p.oldestSequence()
		dst = le.AppendUint64(dst, p.id)
		dst = le.AppendUint64(dst, p.expected)
		dst = le.AppendUint32(dst, uint32(p.expected-from))
		for seq := from; seq < p.expected; seq++ {
			b := p.batches[seq%rememberedBatches]
			dst = le.AppendUint64(dst, b.digest)
			dst = le.AppendUint64(dst, uint64(b.base))
		}
	}
	return dst
}

func (ps *producers) restore(table []byte) error {
	if !ps.parse(table) {
		ps.forget()
		return errors.New("the table of producers does not parse")
	}
	return nil
}

// parse notes every batch of a table.
func (ps *producers) parse(b []byte) bool {
	le := binary.LittleEndian
	if len(b) == 0 || b[0] != tableVersion {
		return false
	}
	for b = b[1:]; len(b) > 0; {
		if len(b) < tableFixed {
			return false
		}
		id, next, n := le.Uint64(b), le.Uint64(b[8:]), uint64(le.Uint32(b[16:]))
		b = b[tableFixed:]
		if n == 0 || n > rememberedBatches || n > next || uint64(len(b)) < n*tableBatchSize {
			return false
		}
		for seq := next - n; seq < next; seq++ {
			ps.note(id, seq, rememberedBatch{digest: le.Uint64(b), base: record.Offset(le.Uint64(b[8:]))})
			b = b[tableBatchSize:]
		}
	}
	return true
}
