package wal

import (
	"errors"
	"fmt"
	"slices"

	"felix/wal/record"
)

// reclaimSegments frees the segments without live data. It also compacts sparse segments by moving
// their live batches to the end of the log, and then frees them too. It runs on the segment manager
// goroutine. It returns ErrBusy if there was no space to write, and is then retried.
func (l *Lane) reclaimSegments() error {
	if err := l.releaseEmptySegments(); err != nil {
		return err
	}
	if l.opts.CompactBelowLivePercent <= 0 {
		return nil
	}
	moved := false
	sealed := l.reclaimCandidates()
	live := l.liveBytes(sealed, nil)
	for i, s := range sealed {
		// Skip the newest sealed segment, whose remaining data may soon be trimmed anyway.
		if i >= len(sealed)-1 || live[i] == 0 || s.corrupt.Load() || !l.needsCompaction(s, live[i]) {
			continue
		}
		err := l.moveLiveBatches(s)
		if errors.As(err, new(*CorruptionError)) {
			l.opts.Log(fmt.Sprintf("lane %d: cannot compact segment %s: %v", l.opts.Lane, s.name, err))
			continue // the Reader has flagged the segment, so it is not retried
		}
		if err != nil {
			return err
		}
		moved = true
	}
	if moved {
		return l.releaseEmptySegments()
	}
	return nil
}

// needsCompaction reports whether a sealed segment with the given number of live bytes is below the
// compaction threshold.
func (l *Lane) needsCompaction(s *segment, live int64) bool {
	return live*100 < s.contentBytes*int64(l.opts.CompactBelowLivePercent)
}

// reclaimCandidates returns the sealed segments that may be freed or compacted, oldest first. It
// excludes segments with uncommitted entries. It also excludes corrupt segments while any shard has
// missing offsets.
func (l *Lane) reclaimCandidates() []*segment {
	holes := l.idx.hasHoles()
	l.manager.mu.Lock()
	var out []*segment
	for _, s := range l.manager.segments[:len(l.manager.segments)-1] {
		if !holes || !s.corrupt.Load() {
			out = append(out, s)
		}
	}
	l.manager.mu.Unlock()

	x := l.idx
	x.mu.RLock()
	defer x.mu.RUnlock()
	return slices.DeleteFunc(out, func(s *segment) bool { return x.hasPendingIn(s) })
}

// hasHoles reports whether any shard has missing offsets. It locks x.mu.
func (x *index) hasHoles() bool {
	x.mu.RLock()
	defer x.mu.RUnlock()
	for _, s := range x.shards {
		if len(s.holes()) > 0 {
			return true
		}
	}
	return false
}

// liveBytes estimates how many bytes of each sealed segment are still in use. A result of zero is
// exact and final, because a sealed segment receives no more records. That guarantee holds only if
// the segments were already sealed before the call.
//
// If starts is not nil, it maps shard IDs to start offsets. Only those shards are then counted, as
// if they were trimmed to those offsets.
func (l *Lane) liveBytes(sealed []*segment, starts map[uint64]record.Offset) []int64 {
	l.idx.mu.RLock()
	live := make(map[*segment]int64, len(sealed))
	for id, s := range l.idx.shards {
		start, stays := starts[id]
		if starts != nil && !stays {
			continue
		}
		for i := range s.extents {
			e := &s.extents[i]
			live[e.seg] += e.liveBytes(max(s.start, start))
		}
		for i := range s.slots {
			if r := &s.slots[i]; r.seg != nil {
				live[r.seg] += max(int64(r.size), 1)
			}
		}
	}
	l.idx.mu.RUnlock()
	bytes := make([]int64, len(sealed))
	for i, s := range sealed {
		bytes[i] = live[s]
	}
	return bytes
}

// liveBytes estimates the encoded size of e's records at and after start. It returns zero only if
// there are no such records.
func (e *extent) liveBytes(start record.Offset) int64 {
	switch {
	case e.to <= start:
		return 0
	case e.from < start:
		return max(e.encodedBytes*int64(e.to-start)/int64(e.to-e.from), 1)
	}
	return max(e.encodedBytes, 1)
}

// releaseEmptySegments frees the segments without live data. It first records their release durably
// in the log, and then drops the lane's reference to them.
func (l *Lane) releaseEmptySegments() error {
	sealed := l.reclaimCandidates()
	live := l.liveBytes(sealed, nil)
	var empty []*segment
	j := &writeJob{useControlReserve: true, reply: make(chan error, 1)}
	for i, s := range sealed {
		if live[i] == 0 && len(empty) < maxGroupBatches {
			empty = append(empty, s)
			j.batches = append(j.batches, Batch{Kind: kindReleaseSegment, Base: record.Offset(s.epoch),
				Time: l.now().UnixMicro()})
		}
	}
	if len(empty) == 0 {
		return nil
	}
	if err := l.submitJob(j); err != nil {
		return err
	}
	l.manager.mu.Lock()
	l.manager.segments = slices.DeleteFunc(l.manager.segments, func(s *segment) bool { return slices.Contains(empty, s) })
	l.manager.mu.Unlock()
	for _, s := range empty {
		l.stats.releasedSegments.Add(1)
		s.release()
	}
	return nil
}

// submitJob sends j to the writer goroutine and waits for the result.
func (l *Lane) submitJob(j *writeJob) error {
	select {
	case l.w.jobs <- j:
		return <-j.reply
	case <-l.stop:
		return ErrClosed
	}
}

// A liveRange is a range of a shard's retained offsets within a segment.
type liveRange struct {
	shard    uint64
	from, to record.Offset
}

// liveData returns the offset ranges and snapshot slots whose current location is s. It uses the
// index instead of the segment's content, because the segment may contain both a truncated batch
// and its replacement.
func (x *index) liveData(s *segment) (ranges []liveRange, slots []checkpointSlot) {
	x.mu.RLock()
	defer x.mu.RUnlock()
	for id, sh := range x.shards {
		for i := range sh.extents {
			if e := &sh.extents[i]; e.seg == s && e.to > sh.start {
				ranges = append(ranges, liveRange{id, max(e.from, sh.start), e.to})
			}
		}
		for _, r := range sh.slots {
			if r.seg == s {
				slots = append(slots, checkpointSlot{shard: id, snapshotSlotIndex: r.slot})
			}
		}
	}
	return ranges, slots
}

// A batchMover collects the live batches of a segment that is being compacted, and submits them to
// the writer goroutine one group at a time.
type batchMover struct {
	l            *Lane
	job          *writeJob
	pendingBytes int
}

// moveLiveBatches rewrites the live batches of s at the end of the log. Records keep their append
// times.
func (l *Lane) moveLiveBatches(s *segment) error {
	m := batchMover{l: l, job: &writeJob{compactedSegment: s, reply: make(chan error, 1)}}
	ranges, slots := l.idx.liveData(s)
	for _, r := range ranges {
		if err := m.moveRange(r); err != nil {
			return fmt.Errorf("move shard %d out of %s: %w", r.shard, s.name, err)
		}
	}
	for _, r := range slots {
		value, offset, ok, err := l.ReadSnapshotSlotOffCore(r.shard, r.snapshotSlotIndex)
		if err != nil {
			return err
		}
		if ok {
			b := Batch{Kind: KindSnapshotSlot, Slot: r.snapshotSlotIndex, Shard: r.shard, Base: offset, Records: value,
				Time: l.now().UnixMicro()}
			if err := m.add(&b); err != nil {
				return err
			}
		}
	}
	return m.flush()
}

func (m *batchMover) moveRange(r liveRange) error {
	reader := m.l.NewReaderOffCore(r.shard, r.from)
	defer reader.Close()
	for reader.Offset() < r.to {
		batches, err := reader.Read(ReadLimits{Bytes: m.l.opts.MaxGroupBytes, Records: 1 << 30, To: r.to})
		var trimmed *TrimmedError
		if errors.As(err, &trimmed) || errors.Is(err, ErrUnknownShard) {
			return nil // trimmed or deleted in the meantime
		}
		if err != nil {
			return err
		}
		if len(batches) == 0 {
			return nil
		}
		for i := range batches {
			if err := m.add(&batches[i]); err != nil {
				return err
			}
		}
	}
	return nil
}

func (m *batchMover) add(b *Batch) error {
	n := b.encodedSize()
	if m.pendingBytes > 0 && m.pendingBytes+n > m.l.opts.MaxGroupBytes || len(m.job.batches) >= maxGroupBatches {
		if err := m.flush(); err != nil {
			return err
		}
	}
	c := *b
	c.relocated = true
	c.Extensions = append([]byte(nil), b.Extensions...)
	c.Records = append([]byte(nil), b.Records...)
	m.job.batches = append(m.job.batches, c)
	m.pendingBytes += n
	return nil
}

func (m *batchMover) flush() error {
	if len(m.job.batches) == 0 {
		return nil
	}
	n := len(m.job.batches)
	err := m.l.submitJob(m.job)
	if err == nil {
		m.l.stats.relocatedBatches.Add(uint64(n))
	}
	m.job.batches, m.pendingBytes = m.job.batches[:0], 0
	return err
}
