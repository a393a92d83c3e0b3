package wal

import (
	"errors"
	"fmt"
	"slices"

	"felix/wal/record"
)

// reclaimSegments frees the segments that hold nothing live, and moves the live batches of sparse ones to the tail so that they
// can be freed too. It runs on the keeper goroutine. ErrBusy means that there was no room to write; it is tried again.
func (l *Lane) reclaimSegments() error {
	if err := l.releaseEmptySegments(); err != nil {
		return err
	}
	if l.opts.SparsePercent <= 0 {
		return nil
	}
	moved := false
	sealed := l.reclaimCandidates()
	live := l.liveBytes(sealed, nil)
	for i, s := range sealed {
		// The newest segments are left alone: what is sparse in them may be gone before it is worth moving.
		if i >= len(sealed)-1 || live[i] == 0 || s.corrupt.Load() || !l.isSparse(s, live[i]) {
			continue
		}
		err := l.moveLiveBatches(s)
		if errors.As(err, new(*CorruptionError)) {
			l.opts.Log(fmt.Sprintf("lane %d: %s is kept: %v", l.opts.Lane, s.name, err))
			continue // the reader has marked it, so it is not tried again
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

// isSparse reports whether a sealed segment with so many live bytes is worth moving.
func (l *Lane) isSparse(s *segment, live int64) bool {
	return live*100 < s.contentBytes*int64(l.opts.SparsePercent)
}

// reclaimCandidates lists the segments that may be freed, oldest first. It is the one place that bounds what is freed and
// moved: a segment with damage stays while any shard of the lane misses offsets, and one with entries that are
// not committed.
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

// liveBytes estimates the live bytes of each of these segments. Zero is exact and final for a sealed segment, since it
// takes no more records. The caller lists the segments first: one that was active during the count may have been sealed
// since. With starts, it counts as if there were only these shards, and they began there.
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

// liveBytes estimates the bytes of what e has from start on. Zero is exact.
func (e *extent) liveBytes(start record.Offset) int64 {
	switch {
	case e.to <= start:
		return 0
	case e.from < start:
		return max(e.bytes*int64(e.to-start)/int64(e.to-e.from), 1)
	}
	return max(e.bytes, 1)
}

// releaseEmptySegments writes release records for the segments without live data, syncs them, and retires the segments.
func (l *Lane) releaseEmptySegments() error {
	sealed := l.reclaimCandidates()
	live := l.liveBytes(sealed, nil)
	var empty []*segment
	j := &writeJob{useControlReserve: true, reply: make(chan error, 1)}
	for i, s := range sealed {
		if live[i] == 0 && len(empty) < maxGroupEntries {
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
		l.stats.released.Add(1)
		s.release()
	}
	return nil
}

// submitJob has the lane's goroutine do a job and waits for the result.
func (l *Lane) submitJob(j *writeJob) error {
	select {
	case l.w.jobs <- j:
		return <-j.reply
	case <-l.stop:
		return ErrClosed
	}
}

// liveRange is what a shard still has in a segment.
type liveRange struct {
	shard    uint64
	from, to record.Offset
}

// liveData lists what is wanted of s. It goes by the index, not by what the segment holds: a truncated batch still stands
// there beside the one that replaced it.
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
				slots = append(slots, checkpointSlot{shard: id, slot: r.slot})
			}
		}
	}
	return ranges, slots
}

// batchMover collects moved batches into jobs for the lane's goroutine.
type batchMover struct {
	l    *Lane
	job  *writeJob
	size int
}

// moveLiveBatches writes the live batches of s again at the tail, with their times kept.
func (l *Lane) moveLiveBatches(s *segment) error {
	m := batchMover{l: l, job: &writeJob{source: s, reply: make(chan error, 1)}}
	ranges, slots := l.idx.liveData(s)
	for _, r := range ranges {
		if err := m.moveRange(r); err != nil {
			return fmt.Errorf("move shard %d out of %s: %w", r.shard, s.name, err)
		}
	}
	for _, r := range slots {
		value, offset, ok, err := l.ReadSnapshotSlotOffCore(r.shard, r.slot)
		if err != nil {
			return err
		}
		if ok {
			b := Batch{Kind: KindSnapshotSlot, Slot: r.slot, Shard: r.shard, Base: offset, Records: value,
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
			return nil // gone since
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
	if m.size > 0 && m.size+n > m.l.opts.MaxGroupBytes || len(m.job.batches) >= maxGroupEntries {
		if err := m.flush(); err != nil {
			return err
		}
	}
	c := *b
	c.moved = true
	c.Extensions = append([]byte(nil), b.Extensions...)
	c.Records = append([]byte(nil), b.Records...)
	m.job.batches = append(m.job.batches, c)
	m.size += n
	return nil
}

func (m *batchMover) flush() error {
	if len(m.job.batches) == 0 {
		return nil
	}
	n := len(m.job.batches)
	err := m.l.submitJob(m.job)
	if err == nil {
		m.l.stats.movedBatches.Add(uint64(n))
	}
	m.job.batches, m.size = m.job.batches[:0], 0
	return err
}
