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
	i := sort.Search(len(s.extents), func(i int) bool { return s.extents[i].maxTime >= t })
	if i == len(s.extents) {
		x.mu.RUnlock()
		return end, end, nil
	}
	e := &s.extents[i]
	from = max(start, e.from)
	entries, seg := e.entries, e.seg
	if entries == nil {
		seg.acquire()
	}
	from = lastOffsetBefore(entries, t, from, e.to)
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
			return lastOffsetBefore(r.index, t, from, to), end, nil
		}
	}
	return from, end, nil
}

// lastOffsetBefore returns the offset of the last index entry in [from, to) whose time is before t,
// or from if there is no such entry.
func lastOffsetBefore(entries []indexEntry, t int64, from, to record.Offset) record.Offset {
	for _, e := range entries {
		if e.time >= t || e.offset >= to {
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

// RetentionStartOffCore returns the offset to which the shard can be trimmed under r at time now.
// The owner passes it to SetStart if it is above the current start. The result has the granularity
// of the sparse index, so it may retain somewhat more than r requires, but never less. It accesses
// the disk only to load an uncached index.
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
		for i > 0 && sum+s.extents[i-1].bytes <= r.MaxBytes {
			i--
			sum += s.extents[i].bytes
		}
		if i > 0 {
			e := &s.extents[i-1]
			to = max(to, e.from)
			split, splitAt, keep = e.seg, *e, r.MaxBytes-sum
			if splitAt.entries != nil {
				splitAt.entries = append([]indexEntry(nil), splitAt.entries...)
			}
			split.acquire()
		}
	}
	if r.MaxAge > 0 {
		oldest := now.Add(-r.MaxAge).UnixMicro()
		for i := range s.extents {
			e := &s.extents[i]
			if e.maxTime >= oldest {
				to = max(to, lastOffsetBefore(e.entries, oldest, e.from, e.to))
				break
			}
			to = max(to, e.to)
		}
	}
	x.mu.RUnlock()
	if split != nil {
		defer split.release()
		at, err := l.offsetKeepingBytes(split, shard, &splitAt, keep)
		if err != nil {
			return start, err
		}
		to = max(to, at)
	}
	return min(to, end), nil
}

// offsetKeepingBytes returns the highest indexed offset to which extent e can be trimmed while
// retaining at least keep bytes of it.
func (l *Lane) offsetKeepingBytes(s *segment, shard uint64, e *extent, keep int64) (record.Offset, error) {
	entries := e.entries
	if entries == nil {
		ix, err := l.loadIndex(s)
		if err != nil {
			return 0, err
		}
		for _, r := range ix.runs[shard] {
			if r.from <= e.from && e.from < r.to {
				entries = r.index
			}
		}
	}
	at := e.from
	for i, en := range entries {
		// Stop before the first entry at which trimming would retain too little.
		if en.offset >= e.to || e.bytes-int64(en.bytesBefore) < keep {
			break
		}
		if i > 0 {
			at = max(at, en.offset)
		}
	}
	return at, nil
}
