package wal

import (
	"errors"
	"fmt"
	"sort"
	"time"

	"felix/wal/record"
)

// OffsetForTimeOffCore returns the offset of the shard's first record appended at or after t (microseconds since 1970),
// or its visible end when there is none. Within a shard append times never run backwards. It blocks for the disk and
// reads at most about one index distance of log.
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
			r.Seek(trimmed.Start) // retention went past it meanwhile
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

// seekIndexByTime returns an offset at or before the first record of time t or later, from the sparse index.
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

// lastOffsetBefore returns the offset of the last entry in [source, to) whose time is before t, at least from.
func lastOffsetBefore(entries []indexEntry, t int64, from, to record.Offset) record.Offset {
	for _, e := range entries {
		if e.time >= t || e.offset >= to {
			break
		}
		from = max(from, e.offset)
	}
	return from
}

// Retention bounds what a shard keeps. Zero fields do not bound.
type Retention struct {
	MaxAge   time.Duration `json:"max_age_nanos"`
	MaxBytes int64         `json:"max_bytes"` // total encoded size of the shard's batches
}

// RetentionStartOffCore returns where the shard may start under r at the given time: the owner passes it to SetStart
// when it is above the present start. It goes by the index, so it keeps up to one index distance more than asked for,
// and never anything less. It reads the disk only for an index that is not in memory.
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
	var split *segment // holds the extent that the size bound falls into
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

// offsetKeepingBytes returns the first index offset of the extent after which no more than keep bytes follow; the extent's
// last entry is as far as it goes.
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
		// Cutting at this entry keeps what follows it. Keep at least what was asked for.
		if en.offset >= e.to || e.bytes-int64(en.bytesBefore) < keep {
			break
		}
		if i > 0 {
			at = max(at, en.offset)
		}
	}
	return at, nil
}
