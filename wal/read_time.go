package wal

import (
	"errors"
	"fmt"
	"sort"
	"time"

	"felix/wal/record"
)

// OffsetForTimeOffCore returns the offset of the shard's first record appended at or after t, in
// Unix microseconds, or the visible end if there is no such record. Append times never decrease
// within a shard. It blocks on disk I/O and reads about 256 KiB of log at most.
func (l *Lane) OffsetForTimeOffCore(shard uint64, t int64) (record.Offset, error) {
	from, end, err := l.seekIndexByTime(shard, t)
	if err != nil {
		return 0, err
	}
	r := l.NewReaderOffCore(shard, from)
	defer r.Close()
	for r.Offset() < end {
		batches, err := r.Read(ReadLimits{Bytes: 64 << 10, To: end})
		var trimmed *TrimmedError
		var corrupt *CorruptionError
		switch {
		case errors.As(err, &trimmed):
			r.Seek(trimmed.Start) // trimmed in the meantime
			continue
		case errors.As(err, &corrupt):
			r.Seek(corrupt.To)
			continue
		case err != nil:
			return 0, err
		}
		for i := range batches {
			if batches[i].Time >= t {
				return batches[i].Base, nil
			}
		}
	}
	return end, nil
}

// seekIndexByTime uses the sparse index to find an offset at or before the first record with time t
// or later. It also returns the shard's visible end.
func (l *Lane) seekIndexByTime(shard uint64, t int64) (from, end record.Offset, err error) {
	x := l.idx
	x.mu.RLock()
	s := x.shards[shard]
	if s == nil {
		x.mu.RUnlock()
		return 0, 0, fmt.Errorf("%w: %d", ErrUnknownShard, shard)
	}
	start, end := s.start, l.idx.visibleEnd(s)
	i := sort.Search(len(s.extents), func(i int) bool { return s.extents[i].maxTimeMicros >= t })
	if i == len(s.extents) {
		x.mu.RUnlock()
		return end, end, nil
	}
	e := &s.extents[i]
	from = max(start, e.from)
	entries, seg := e.sparseIndex, e.seg
	if entries == nil {
		seg.acquire()
	}
	from = lastOffsetBeforeTime(entries, t, from, e.to)
	to := e.to
	x.mu.RUnlock()
	if entries != nil {
		return from, end, nil
	}
	defer seg.release()
	ix, err := l.loadIndex(seg)
	if err != nil {
		return 0, 0, err
	}
	for _, r := range ix.runs[shard] {
		if r.from <= from && from < r.to {
			return lastOffsetBeforeTime(r.sparseIndex, t, from, to), end, nil
		}
	}
	return from, end, nil
}

// lastOffsetBeforeTime returns the highest indexed offset in the range [from, to) that was appended
// before time t. If there is no such offset, it returns the start of the range.
func lastOffsetBeforeTime(entries []indexEntry, t int64, from, to record.Offset) record.Offset {
	for _, e := range entries {
		if e.timeMicros >= t || e.offset >= to {
			break
		}
		from = max(from, e.offset)
	}
	return from
}

// Retention limits the age and size of a shard's records. A zero field means no limit.
type Retention struct {
	MaxAge   time.Duration `json:"max_age_nanos"`
	MaxBytes int64         `json:"max_bytes"` // total encoded size of the shard's batches
}

// RetentionStartOffCore returns the first offset that the shard must keep to satisfy the retention
// limits r at the given time. The caller trims the shard by passing the result to SetStart. The
// result is rounded down to an entry of the sparse index, so the shard may keep somewhat more than
// r requires. The disk is accessed only to load an uncached index.
func (l *Lane) RetentionStartOffCore(shard uint64, r Retention, now time.Time) (record.Offset, error) {
	x := l.idx
	x.mu.RLock()
	s := x.shards[shard]
	if s == nil {
		x.mu.RUnlock()
		return 0, fmt.Errorf("%w: %d", ErrUnknownShard, shard)
	}
	start, end := s.start, l.idx.visibleEnd(s)
	to := start
	var split *segment // segment of the extent in which the size limit is reached
	var splitAt extent
	var keep int64
	if r.MaxBytes > 0 {
		var sum int64
		i := len(s.extents)
		for i > 0 && sum+s.extents[i-1].encodedBytes <= r.MaxBytes {
			i--
			sum += s.extents[i].encodedBytes
		}
		if i > 0 {
			e := &s.extents[i-1]
			to = max(to, e.from)
			split, splitAt, keep = e.seg, *e, r.MaxBytes-sum
			if splitAt.sparseIndex != nil {
				splitAt.sparseIndex = append([]indexEntry(nil), splitAt.sparseIndex...)
			}
			split.acquire()
		}
	}
	if r.MaxAge > 0 {
		oldest := now.Add(-r.MaxAge).UnixMicro()
		for i := range s.extents {
			e := &s.extents[i]
			if e.maxTimeMicros >= oldest {
				to = max(to, lastOffsetBeforeTime(e.sparseIndex, oldest, e.from, e.to))
				break
			}
			to = max(to, e.to)
		}
	}
	x.mu.RUnlock()
	if split != nil {
		defer split.release()
		at, err := l.trimOffsetForSize(split, shard, &splitAt, keep)
		if err != nil {
			return start, err
		}
		to = max(to, at)
	}
	return min(to, end), nil
}

// trimOffsetForSize returns the highest indexed offset to which extent e can be trimmed so that at
// least minBytes of the extent remain.
func (l *Lane) trimOffsetForSize(s *segment, shard uint64, e *extent, minBytes int64) (record.Offset, error) {
	entries := e.sparseIndex
	if entries == nil {
		ix, err := l.loadIndex(s)
		if err != nil {
			return 0, err
		}
		for _, r := range ix.runs[shard] {
			if r.from <= e.from && e.from < r.to {
				entries = r.sparseIndex
			}
		}
	}
	at := e.from
	for i, en := range entries {
		// Stop before the first entry at which trimming would retain too little.
		if en.offset >= e.to || e.encodedBytes-int64(en.runBytesBefore) < minBytes {
			break
		}
		if i > 0 {
			at = max(at, en.offset)
		}
	}
	return at, nil
}
