package tier

import (
	"cmp"
	"fmt"
	"math"
	"sort"

	"felix/wal"
	"felix/wal/record"
)

const (
	// markSpacingBytes is the least distance between two marks of a block, which therefore add at most 5 % to its memory.
	markSpacingBytes = 512
	markBytes        = 24 // the size of a mark in memory
	// defaultReadRecords is the default of wal.ReadLimits.Records.
	defaultReadRecords = 10000
)

// A Block holds the verified batches of the offsets [From, To). It keeps them encoded, because a wal.Batch can be many
// times larger than its records.
type Block struct {
	From, To record.Offset

	data       []byte
	marks      []mark // the first mark is that of the first batch
	hasAborted bool
}

// IsLost reports whether the block has no batches, because they were lost before the upload; see Builder.AddLost.
func (k *Block) IsLost() bool { return len(k.data) == 0 }

// A mark is the state that is needed to decode a block from one of its batches on.
type mark struct {
	position       int
	base           record.Offset
	previousMicros int64
}

// A storedBatch is a batch with the outcome of its transaction.
type storedBatch struct {
	wal.Batch
	isAborted   bool
	abortedFrom record.Offset
}

// append appends the encoding of b to dst. previousMicros is the time of the block's previous batch, or 0.
func (b *storedBatch) append(dst []byte, previousMicros int64) []byte {
	hasProducer := b.Producer != 0 || b.Sequence != 0
	flags := record.PackFlags(b.IsOpaque, b.IsTransactional, b.IsMarker, hasProducer, b.isAborted, b.Gap > 0)
	dst = record.AppendUvarints(dst, flags, uint64(b.Count), uint64(b.Time-previousMicros))
	if b.IsOpaque {
		dst = record.AppendUvarints(dst, uint64(b.Skip))
	}
	if hasProducer {
		dst = record.AppendUvarints(dst, b.Producer, b.Sequence)
	}
	if b.isAborted {
		dst = record.AppendUvarints(dst, uint64(b.Base-b.abortedFrom))
	}
	if b.Gap > 0 {
		dst = record.AppendUvarints(dst, uint64(b.Gap))
	}
	dst = record.AppendBytes(dst, b.Extensions)
	return record.AppendBytes(dst, b.Records)
}

// next decodes the batch at a mark, and advances the mark. It returns false at the block's end or if a field is malformed.
func (k *Block) next(at *mark) (b storedBatch, ok bool) {
	f := record.NewDecoder(k.data[at.position:])
	var hasProducer, hasGap bool
	f.UnpackFlags(&b.IsOpaque, &b.IsTransactional, &b.IsMarker, &hasProducer, &b.isAborted, &hasGap)
	b.Kind = wal.KindRecords
	b.Base = at.base
	b.Count = uint32(f.Uvarint())
	b.Time = at.previousMicros + int64(f.Uvarint())
	if b.IsOpaque {
		b.Skip = uint32(f.Uvarint())
	}
	if hasProducer {
		b.Producer, b.Sequence = f.Uvarint(), f.Uvarint()
	}
	if b.isAborted {
		b.abortedFrom = b.Base - f.Offset()
	}
	if hasGap {
		b.Gap = f.Offset()
	}
	b.Extensions, b.Records = f.Bytes(), f.Bytes()
	*at = mark{len(k.data) - len(f.Rest()), b.End(), b.Time}
	return b, !f.Failed()
}

// parseBlock decodes the block that e describes. It accepts untrusted input, and takes ownership of data.
func parseBlock(e Entry, data []byte) (*Block, error) {
	f := record.NewDecoder(data)
	if err := readVersion(&f); err != nil {
		return nil, err
	}
	at := mark{base: e.From}
	k := &Block{From: e.From, To: e.To, data: f.Rest(), marks: []mark{at}}
	for at.position < len(k.data) {
		if at.position-k.marks[len(k.marks)-1].position >= markSpacingBytes {
			k.marks = append(k.marks, at)
		}
		b, ok := k.next(&at)
		if !ok || !isWellFormed(&b.Batch) {
			return nil, fmt.Errorf("%w: the batch at offset %d is malformed", ErrCorrupt, b.Base)
		}
		k.hasAborted = k.hasAborted || b.isAborted
	}
	if at.base != e.To && !k.IsLost() {
		return nil, fmt.Errorf("%w: a block ends at offset %d instead of %d", ErrCorrupt, at.base, e.To)
	}
	return k, nil
}

// isWellFormed reports whether b has offsets and, unless it is opaque, exactly Count records.
func isWellFormed(b *wal.Batch) bool {
	if b.End() <= b.Base || !b.HasValidGap() {
		return false
	}
	if b.IsOpaque {
		return true
	}
	size, err := record.Check(b.Records, b.Count)
	return err == nil && size == len(b.Records)
}

// MemoryBytes estimates the memory that the node needs once it has been read.
func (e *Entry) MemoryBytes() int64 {
	if e.Level == LevelBlock {
		return e.Length + e.Length/markSpacingBytes*markBytes
	}
	const listExpansion = 4 // an entry of 45 bytes takes about 180 bytes with its key
	return e.Length * listExpansion
}

// seek returns the first batch that ends after offset and the mark of the following batch, or false from k.To on.
func (k *Block) seek(offset record.Offset) (b storedBatch, following mark, ok bool) {
	i := sort.Search(len(k.marks), func(i int) bool { return k.marks[i].base > offset })
	at := k.marks[max(i-1, 0)]
	for {
		b, ok = k.next(&at)
		if !ok || b.End() > offset {
			return b, at, ok
		}
	}
}

// Read appends the batches from an offset on to dst, including hidden batches. It applies the limits as wal.Reader.Read
// does, but never calls limits.BeforeLoad. The batches have no Shard. They point into the block, and the caller must not
// modify their bytes.
func (k *Block) Read(dst []wal.Batch, from record.Offset, limits wal.ReadLimits) []wal.Batch {
	bytesLeft := cmp.Or(max(limits.Bytes, 0), wal.DefaultReadBytes)
	recordsLeft := cmp.Or(max(limits.Records, 0), defaultReadRecords)
	to := cmp.Or(limits.To, math.MaxUint64)
	isFirst := true
	for stored, at, ok := k.seek(from); ok && max(stored.Base, from) < to; stored, ok = k.next(&at) {
		b := stored.Batch
		b.ClipGap(from, to)
		cutFront(&b, from)
		if !isFirst && len(b.Records) > bytesLeft && (b.IsOpaque || limits.WholeBatches) {
			break
		}
		if isFirst && b.IsOpaque && limits.WholeOpaque {
			recordsLeft = max(recordsLeft, int(b.Count))
		}
		count := min(record.Offset(b.Count), to-b.Base, record.Offset(recordsLeft))
		cutBack(&b, uint32(count), bytesLeft, isFirst)
		if b.Count > 0 {
			dst = append(dst, b)
		}
		if b.End() < stored.End() {
			break
		}
		bytesLeft -= len(b.Records)
		recordsLeft -= int(b.Count)
		isFirst = false
	}
	return dst
}

// cutFront removes the records below an offset from b.
func cutFront(b *wal.Batch, from record.Offset) {
	count := uint32(max(from, b.Base) - b.Base)
	b.Base += record.Offset(count)
	b.Count -= count
	if b.IsOpaque {
		b.Skip += count
		return
	}
	for range count {
		_, b.Records = record.Next(b.Records)
	}
}

// cutBack shortens b to count records. It also limits plain records to maxBytes, except for the first if keepsOne is set.
func cutBack(b *wal.Batch, count uint32, maxBytes int, keepsOne bool) {
	if b.IsOpaque || count == b.Count && len(b.Records) <= maxBytes {
		b.Count = count
		return
	}
	size := 0
	for b.Count = 0; b.Count < count; b.Count++ {
		_, rest := record.Next(b.Records[size:])
		end := len(b.Records) - len(rest)
		if end > maxBytes && (b.Count > 0 || !keepsOne) {
			break
		}
		size = end
	}
	b.Records = b.Records[:size:size]
}

// IsHidden reports whether a batch from Read is a marker or belongs to an aborted transaction.
func (k *Block) IsHidden(b *wal.Batch) bool {
	if b.IsMarker || !b.IsTransactional {
		return b.IsMarker
	}
	_, isAborted := k.AbortedFrom(b.Base)
	return isAborted
}

// AbortedFrom returns the first offset of the aborted transaction to which a record or marker of the block belongs.
func (k *Block) AbortedFrom(offset record.Offset) (first record.Offset, isAborted bool) {
	if !k.hasAborted {
		return 0, false
	}
	b, _, _ := k.seek(offset)
	return b.abortedFrom, b.isAborted
}

// FindTime returns the first offset from the given one on that was appended at or after micros. That offset may be
// hidden. If there is none, it returns k.To and false.
func (k *Block) FindTime(from record.Offset, micros int64) (record.Offset, bool) {
	for b, at, ok := k.seek(from); ok; b, ok = k.next(&at) {
		if b.Time >= micros {
			return max(b.Base, from), true
		}
	}
	return k.To, false
}
