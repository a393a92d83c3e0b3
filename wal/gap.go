package wal

import (
	"math"

	"felix/wal/record"
)

// This file has the parts of batches and of the index that are specific to gaps; see "Gaps" in the package
// documentation.

// MaxGap is the largest Batch.Gap, which has 48 bits in a directory entry.
const MaxGap = 1<<48 - 1

// gapStartBytes is the size of the payload that SetGap writes. Other markers have an empty payload.
const gapStartBytes = 8

// SetGap makes b a marker that occupies the offsets from b.Base up to end. Its record holds b.Base, which therefore
// stays known when the batch is cut.
func (b *Batch) SetGap(end record.Offset) {
	b.IsMarker = true
	b.Gap, b.Count = end-b.Base-1, 1
	b.Records = record.Append(nil, le.AppendUint64(nil, uint64(b.Base)))
}

// GapStart returns the first offset of the gap that b is a part of, and false unless SetGap has made b.
func (b *Batch) GapStart() (record.Offset, bool) {
	if !b.IsMarker || len(b.Records) != record.LengthPrefixBytes+gapStartBytes {
		return 0, false
	}
	return record.Offset(le.Uint64(b.Records[record.LengthPrefixBytes:])), true
}

// HasValidGap reports whether b has no gap, or is a marker whose gap can be stored.
func (b *Batch) HasValidGap() bool {
	return b.Gap == 0 || b.Gap <= MaxGap && b.IsMarker && b.Count == 1 && !b.IsOpaque
}

// ClipGap reduces a marker that has a gap to the offsets [from, to), which must overlap it. The marker's record moves
// to the last of these offsets. Other batches stay unchanged.
func (b *Batch) ClipGap(from, to record.Offset) {
	if b.Gap > 0 {
		to = min(to, b.End())
		b.Base = max(from, b.Base)
		b.Gap = to - b.Base - 1
	}
}

// indexedOffsets returns the number of offsets of an extent, a footer's run or a batchRef. For a batch with a gap,
// these have a count of 0, and that number in place of the largest timestamp.
func indexedOffsets(count uint32, maxTimestampMillis int64) record.Offset {
	if count == 0 {
		return record.Offset(maxTimestampMillis)
	}
	return record.Offset(count)
}

// indexedTimestamp returns the largest timestamp of the same entries. No search stops at a gap.
func indexedTimestamp(count uint32, maxTimestampMillis int64) int64 {
	if count == 0 {
		return math.MinInt64
	}
	return maxTimestampMillis
}

// hasValidOffsets reports whether the stored fields of such an entry describe at least one offset.
func hasValidOffsets(from record.Offset, count uint32, maxTimestampMillis int64) bool {
	offsets := indexedOffsets(count, maxTimestampMillis)
	return from+offsets > from && offsets <= MaxGap+1
}
