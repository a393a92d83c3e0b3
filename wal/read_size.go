package wal

import "felix/wal/record"

// This file finds the start of a shard for retention by size. The size of a shard is the total size of the
// batches that hold its records. The extents add up to that size only if none of them is an estimate, so
// the estimated extents are measured in their segments' indexes.

// A sizeCheck is the input and the result of startForSize.
type sizeCheck struct {
	sizeCheckInput
	result record.Offset
}

// A sizeCheckInput identifies the content of a shard and its limit.
type sizeCheckInput struct {
	end           record.Offset
	storedRecords int64
	storedBytes   int64
	maxBytes      int64
}

// startForSize returns the highest batch boundary after which the shard still has maxBytes, or the
// shard's start if it is smaller than that.
func (l *Lane) startForSize(s *shardIndex, maxBytes int64) (record.Offset, error) {
	measured := map[extent]int64{}
	for {
		l.idx.mu.RLock()
		check := sizeCheck{sizeCheckInput{s.end, s.storedRecords, s.storedBytes, maxBytes}, s.start}
		if last := s.lastSizeCheck.Load(); last != nil && last.sizeCheckInput == check.sizeCheckInput {
			l.idx.mu.RUnlock()
			return last.result, nil
		}
		if s.maxPossibleBytes() <= maxBytes {
			l.idx.mu.RUnlock()
			return check.result, nil
		}
		e, laterBytes, needsMeasuring := s.extentAtLimit(maxBytes, measured)
		isFirst := e == s.extents[0]
		e.seg.acquire()
		l.idx.mu.RUnlock()

		bytes, err := l.measureExtent(s.id, e)
		excessBytes := laterBytes + bytes - maxBytes
		isWithinLimit := isFirst && excessBytes <= 0
		if err == nil && !needsMeasuring && !isWithinLimit {
			check.result, err = l.startWithinExtent(s.id, e, excessBytes)
		}
		e.seg.release()
		if err != nil {
			return 0, err
		}
		if !needsMeasuring {
			s.lastSizeCheck.Store(&check)
			return check.result, nil
		}
		measured[e] = bytes
	}
}

// maxPossibleBytes returns an upper bound on the size of the shard. The caller holds index.mu.
func (s *shardIndex) maxPossibleBytes() int64 {
	bytes := s.storedBytes
	for _, at := range s.estimatedAt {
		e, _ := s.extentAtOrAfter(at)
		bytes += e.seg.size
	}
	return bytes
}

// extentAtLimit returns the oldest extent that is needed to keep maxBytes, and the exact size of the
// later extents. If that depends on an estimated extent whose size is neither in measured nor in memory,
// it returns that extent with needsMeasuring set. The shard has extents, and the caller holds index.mu.
func (s *shardIndex) extentAtLimit(
	maxBytes int64, measured map[extent]int64,
) (e extent, laterBytes int64, needsMeasuring bool) {
	// The size of the first extent does not matter here, and it is usually the only estimate.
	laterBytes = s.storedBytes - int64(s.extents[0].bytes)
	corrections := map[extent]int64{}
	for _, at := range s.estimatedAt {
		e, _ := s.extentAtOrAfter(at)
		if _, isDone := corrections[e]; isDone || e == s.extents[0] {
			continue
		}
		bytes, ok := measured[e]
		if !ok && e.seg.batchRefs == nil {
			return e, 0, true
		}
		if !ok {
			// An extent of the active segment may grow as soon as the lock is released.
			bytes = e.seg.batchRefs.batchBytes(s.id, e.from, e.to())
		}
		corrections[e] = bytes - int64(e.bytes)
		laterBytes += corrections[e]
	}
	i := 0
	for laterBytes >= maxBytes {
		i++
		laterBytes -= int64(s.extents[i].bytes) + corrections[s.extents[i]]
	}
	return s.extents[i], laterBytes, false
}

// measureExtent returns the total size of the batches of e. The caller holds a reference to e.seg.
func (l *Lane) measureExtent(shard uint64, e extent) (bytes int64, err error) {
	err = l.visitRefs(e.seg, shard, e.from, e.to(), func(ref batchRef) bool {
		bytes += int64(ref.size)
		return true
	})
	return bytes, err
}

// startWithinExtent returns the offset after the leading batches of e that have at most excessBytes in
// total. The caller holds a reference to e.seg.
func (l *Lane) startWithinExtent(shard uint64, e extent, excessBytes int64) (record.Offset, error) {
	start := e.from
	err := l.visitRefs(e.seg, shard, e.from, e.to(), func(ref batchRef) bool {
		excessBytes -= int64(ref.size)
		if excessBytes < 0 {
			return false
		}
		start = ref.to()
		return true
	})
	return start, err
}

// RangeBytesOffCore returns the size of the batches that hold the offsets [from, to) of a shard, or limit if that is
// less. It does not access the disk, so it counts all of the shard's batches in a segment whose index is not in memory.
func (l *Lane) RangeBytesOffCore(shard uint64, from, to record.Offset, limit int) (bytes int) {
	l.idx.mu.RLock()
	defer l.idx.mu.RUnlock()
	s := l.idx.shards[shard]
	if s == nil {
		return 0
	}
	for _, e := range s.overlappingExtents(from, to) {
		if refs := e.seg.batchRefs[shard]; refs != nil {
			for _, ref := range (*refs)[searchRefs(*refs, shard, max(from, e.from)):] {
				if ref.from >= min(to, e.to()) || bytes >= limit {
					break
				}
				bytes += int(ref.size)
			}
		} else {
			bytes += int(e.bytes)
		}
		if bytes >= limit {
			return limit
		}
	}
	return bytes
}

// EstimateBytesOffCore returns the approximate size of the offsets [from, to) of a shard. It assumes that the shard's
// records in one segment have equal sizes, and does not access the disk.
func (l *Lane) EstimateBytesOffCore(shard uint64, from, to record.Offset) (bytes int64) {
	l.idx.mu.RLock()
	defer l.idx.mu.RUnlock()
	s := l.idx.shards[shard]
	if s == nil || from >= to {
		return 0
	}
	for _, e := range s.overlappingExtents(from, to) {
		overlap := min(to, e.to()) - max(from, e.from)
		bytes += int64(e.bytes) * int64(overlap) / int64(e.to()-e.from)
	}
	return bytes
}

// MeasureBytesOffCore is like EstimateBytesOffCore, but measures the batches of the first segment in its index, which
// may block on the disk.
func (l *Lane) MeasureBytesOffCore(shard uint64, from, to record.Offset) (bytes int64, err error) {
	var e extent
	l.idx.mu.RLock()
	if s := l.idx.shards[shard]; s != nil {
		e, _ = s.extentAtOrAfter(from)
	}
	if e.seg == nil || max(from, e.from) >= to {
		l.idx.mu.RUnlock()
		return 0, nil
	}
	e.seg.acquire()
	l.idx.mu.RUnlock()
	defer e.seg.release()
	err = l.visitRefs(e.seg, shard, max(from, e.from), min(to, e.to()), func(ref batchRef) bool {
		bytes += int64(ref.size)
		return true
	})
	return bytes + l.EstimateBytesOffCore(shard, e.to(), to), err
}
