package wal

import (
	"fmt"
	"time"

	"felix/wal/record"
)

// OffsetForTimeOffCore returns the offset of the shard's first record appended at or after t, in
// Unix microseconds, or the visible end if there is no such record. Append times never decrease
// within a shard. It searches the index, which may block on disk I/O, and reads no records.
func (l *Lane) OffsetForTimeOffCore(shard uint64, t int64) (record.Offset, error) {
	start, end, ok := l.RangeOffCore(shard)
	if !ok {
		return 0, fmt.Errorf("%w: %d", ErrUnknownShard, shard)
	}
	olderEnd, err := l.searchTime(shard, t, start, end)
	if err != nil {
		return 0, err
	}
	ref, ok, err := l.nextRef(shard, olderEnd, end) // skips missing records
	if !ok {
		return end, err
	}
	return ref.from, nil
}

// searchTime returns the offset after the last record in [from, to) that was appended before time t,
// or from if there is no such record. It probes at growing distances and then bisects, so a result
// near from needs few pages of the index.
func (l *Lane) searchTime(shard uint64, t int64, from, to record.Offset) (record.Offset, error) {
	end := to
	for distance := record.Offset(0); from < to; {
		probe := from + min(distance, (to-from)/2)
		ref, ok, err := l.nextRef(shard, probe, end)
		switch {
		case err != nil:
			return 0, err
		case ok && ref.timeMicros < t:
			from = ref.to()
			distance = min(2*distance+ref.to()-ref.from, end)
		default:
			to = probe
		}
	}
	return from, nil
}

// nextRef returns the first batch with a known time that holds any of the shard's offsets [from, to),
// clipped to that range. ok is false if there is no such batch.
func (l *Lane) nextRef(shard uint64, from, to record.Offset) (ref batchRef, ok bool, err error) {
	for from < to && !ok && err == nil {
		var e extent
		l.idx.mu.RLock()
		if s := l.idx.shards[shard]; s != nil {
			e, _ = s.extentAtOrAfter(from)
		}
		if e.seg == nil || e.from >= to {
			l.idx.mu.RUnlock()
			break
		}
		e.seg.acquire()
		l.idx.mu.RUnlock()
		err = l.visitRefs(e.seg, shard, max(from, e.from), min(to, e.to()), func(next batchRef) bool {
			ref, ok = next, next.timeMicros != unknownTime
			return !ok
		})
		e.seg.release()
		from = e.to()
	}
	return ref, ok, err
}

// A recordTime is the append time of a shard's first readable record, when the shard had a given start.
type recordTime struct {
	start  record.Offset
	micros int64
}

// firstTimeInMemory returns the append time of the shard's first record, if it is known without a disk
// read. The caller holds index.mu.
func (s *shardIndex) firstTimeInMemory() (micros int64, ok bool) {
	if known := s.firstRecord.Load(); known != nil && known.start == s.start {
		return known.micros, true
	}
	if len(s.extents) == 0 {
		return 0, false
	}
	first := &s.extents[0]
	if list := first.seg.batchRefs[s.id]; list != nil {
		if i := searchRefs(*list, s.id, first.from); i < len(*list) && (*list)[i].timeMicros != unknownTime {
			return (*list)[i].timeMicros, true
		}
	}
	return 0, false
}

// Retention limits the age and size of a shard's records. A zero field means no limit.
type Retention struct {
	MaxAge   time.Duration `json:"max_age_nanos"`
	MaxBytes int64         `json:"max_bytes"` // total encoded size of the shard's batches
}

// Records may exceed their maximum age by a sixteenth, but by at most maxRetentionSlack. A shard is
// then trimmed once per slack instead of once per expired batch.
const (
	retentionSlackDivisor = 16
	maxRetentionSlack     = time.Minute
)

// Slack returns the time by which records may exceed MaxAge.
func (r Retention) Slack() time.Duration {
	return min(r.MaxAge/retentionSlackDivisor, maxRetentionSlack)
}

// RetentionStartOffCore returns the first offset that the shard must keep to satisfy the retention
// limits r at the given time. The caller trims the shard by passing the result to SetStart. Only
// whole batches are dropped, so the shard may keep one batch more than r.MaxBytes. The call blocks on
// reads of the index only if the shard has changed or has records to drop.
func (l *Lane) RetentionStartOffCore(shard uint64, r Retention, now time.Time) (record.Offset, error) {
	l.idx.mu.RLock()
	s := l.idx.shards[shard]
	if s == nil {
		l.idx.mu.RUnlock()
		return 0, fmt.Errorf("%w: %d", ErrUnknownShard, shard)
	}
	start, end := s.start, l.idx.visibleEnd(s)
	l.idx.mu.RUnlock()

	byAge, bySize := start, start
	var err error
	if r.MaxAge > 0 {
		byAge, err = l.startForAge(s, start, end, r.MaxAge, now)
	}
	if r.MaxBytes > 0 && err == nil {
		bySize, err = l.startForSize(s, r.MaxBytes)
	}
	if err != nil {
		return start, err
	}
	return min(max(byAge, bySize), end), nil
}

// startForAge returns the offset after the last expired record in [start, end), or start if no record
// has exceeded maxAge by more than the slack.
func (l *Lane) startForAge(
	s *shardIndex, start, end record.Offset, maxAge time.Duration, now time.Time,
) (record.Offset, error) {
	first := s.firstRecord.Load()
	if first == nil || first.start != start {
		ref, ok, err := l.nextRef(s.id, start, end)
		if !ok {
			return start, err
		}
		first = &recordTime{start, ref.timeMicros}
		s.firstRecord.Store(first)
	}
	cutoff := now.Add(-maxAge)
	slack := Retention{MaxAge: maxAge}.Slack()
	if first.micros >= cutoff.Add(-slack).UnixMicro() {
		return start, nil
	}
	return l.searchTime(s.id, cutoff.UnixMicro(), start, end)
}
