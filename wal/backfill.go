package wal

import (
	"cmp"
	"errors"
	"slices"

	"felix/wal/record"
)

// This file transfers committed records and snapshot slots between lanes, by shard and offset.
// Backups use it, as do replicas that are new, lagging or corrupt.

// A MissingRange identifies committed data that a lane needs from another replica: either the
// records [From, To) of a shard, or the version of snapshot slot Slot at offset From.
type MissingRange struct {
	Shard uint64        `json:"shard"`
	From  record.Offset `json:"from"`
	To    record.Offset `json:"to"`
	Slot  uint8         `json:"slot"` // snapshot slot number, or 0 for records
}

// maxCorruptRanges limits the corrupt ranges that a lane accepts for repair at a time. Further
// ranges are dropped, and a later read or scrub detects them again.
const maxCorruptRanges = 256

// A corruptRange is live data that has failed a read.
type corruptRange struct {
	MissingRange
	seg *segment // the segment that holds the data; nil unless the scrubber has found the range
}

// rememberCorruptRange remembers that a read found corrupt data, so that a replica can repair it. It
// does nothing on a standalone lane.
func (l *Lane) rememberCorruptRange(found MissingRange) {
	if l.replicated.Load() {
		l.addCorruptRange(corruptRange{MissingRange: found})
	}
}

// addCorruptRange adds found to the corrupt ranges, unless one of them includes it. It returns false if the
// list is full.
func (l *Lane) addCorruptRange(found corruptRange) bool {
	x := l.idx
	x.mu.Lock()
	defer x.mu.Unlock()
	x.corruptRanges = slices.DeleteFunc(x.corruptRanges, x.isObsolete)
	includesFound := func(k corruptRange) bool {
		return k.Shard == found.Shard && k.Slot == found.Slot && k.From <= found.From && found.To <= k.To
	}
	if slices.ContainsFunc(x.corruptRanges, includesFound) {
		return true
	}
	if len(x.corruptRanges) >= maxCorruptRanges {
		return false
	}
	x.corruptRanges = append(x.corruptRanges, found)
	l.opts.Notify()
	return true
}

// isObsolete reports whether the data of k is dead, or has left its corrupt segment. The caller holds x.mu.
func (x *index) isObsolete(k corruptRange) bool {
	s := x.shards[k.Shard]
	switch {
	case s == nil:
		return true
	case k.Slot != 0:
		at := s.findSlot(k.Slot, k.From)
		return at == nil || k.seg != nil && at.seg != k.seg
	case k.seg != nil:
		return !slices.ContainsFunc(s.overlappingExtents(k.From, k.To), func(e extent) bool { return e.seg == k.seg })
	}
	return k.To <= max(k.From, s.start)
}

// HasCorruptionOffCore reports whether reads or the scrubber have found corruption that has not been
// repaired yet.
func (l *Lane) HasCorruptionOffCore() bool {
	l.idx.mu.RLock()
	defer l.idx.mu.RUnlock()
	return len(l.idx.corruptRanges) > 0
}

// MissingRangesOffCore returns the committed data that is missing or corrupt in this lane, snapshot
// slots first. It does not access the disk.
func (l *Lane) MissingRangesOffCore() []MissingRange {
	x := l.idx
	x.mu.Lock()
	defer x.mu.Unlock()
	x.corruptRanges = slices.DeleteFunc(x.corruptRanges, x.isObsolete)
	var all []MissingRange
	for _, k := range x.corruptRanges {
		all = append(all, k.MissingRange)
	}
	for id, s := range x.shards {
		for _, h := range s.holes() {
			all = append(all, MissingRange{Shard: id, From: h.From, To: h.To})
		}
		for _, r := range s.slots {
			if r.seg == nil {
				all = append(all, MissingRange{Shard: id, From: r.offset, Slot: r.slot})
			}
		}
	}
	slices.SortFunc(all, func(a, b MissingRange) int {
		return cmp.Or(cmp.Compare(b.Slot, a.Slot), cmp.Compare(a.Shard, b.Shard), cmp.Compare(a.From, b.From))
	})
	return all
}

// findSlot returns the location of a snapshot slot if its current version is at offset, and nil
// otherwise.
func (s *shardIndex) findSlot(slot uint8, offset record.Offset) *slotLocation {
	if at := s.slot(slot); at != nil && at.offset == offset {
		return at
	}
	return nil
}

// FetchOffCore reads data that another replica is missing and returns it encoded as Entry.Data. The
// result is limited to about one commit group, and is nil if this lane has none of the data. Snapshot
// slots come first. Each range of records is served from its beginning, and the ranges that begin in the
// oldest segment have priority. A caller that always passes all its remaining ranges therefore reads the
// lane one segment after another. FetchOffCore blocks on disk I/O and returns an error only if a read
// fails.
func (l *Lane) FetchOffCore(ranges []MissingRange) ([]byte, error) {
	var g groupBuffer
	for _, k := range l.inLogOrder(ranges) {
		if len(g.body) >= l.opts.MaxGroupBytes || len(g.directory) == maxGroupBatches {
			break
		}
		if err := l.fetchRange(&g, k); err != nil {
			return nil, err
		}
	}
	if len(g.directory) == 0 {
		return nil, nil
	}
	return packBatches(g.directory, g.body), nil
}

// inLogOrder returns a copy of ranges that is sorted by the segment in which each range begins.
func (l *Lane) inLogOrder(ranges []MissingRange) []MissingRange {
	type keyedRange struct {
		MissingRange
		order uint64
	}
	keyed := make([]keyedRange, len(ranges))
	for i, k := range ranges {
		keyed[i].MissingRange = k
		if e, ok := l.idx.extentAtOrAfter(k.Shard, k.From); ok && k.Slot == 0 {
			keyed[i].order = e.seg.logOrder()
		}
	}
	slices.SortStableFunc(keyed, func(a, b keyedRange) int { return cmp.Compare(a.order, b.order) })
	sorted := make([]MissingRange, len(keyed))
	for i := range keyed {
		sorted[i] = keyed[i].MissingRange
	}
	return sorted
}

// extentAtOrAfter returns the shard's extent that contains offset, or else its next extent. It does not
// acquire the segment.
func (x *index) extentAtOrAfter(shard uint64, offset record.Offset) (extent, bool) {
	x.mu.RLock()
	defer x.mu.RUnlock()
	if s := x.shards[shard]; s != nil {
		return s.extentAtOrAfter(offset)
	}
	return extent{}, false
}

// fetchRange adds the first readable batches of k to g, from a single segment. It skips trimmed and
// corrupt records.
func (l *Lane) fetchRange(g *groupBuffer, k MissingRange) error {
	if k.Slot != 0 {
		value, offset, ok, err := l.ReadSnapshotSlotOffCore(k.Shard, k.Slot)
		if ok && offset == k.From {
			g.add(&Batch{Kind: KindSnapshotSlot, Slot: k.Slot, Shard: k.Shard, Base: offset, Records: value}, OnCommit, 0)
		}
		if errors.As(err, new(*CorruptionError)) {
			return nil
		}
		if _, ok := l.confirmedBadSector(err, k); ok {
			return nil
		}
		return err
	}
	r := l.NewReaderOffCore(k.Shard, k.From)
	defer r.Close()
	for r.Offset() < k.To {
		batches, err := r.readWholeBatches(l.opts.MaxGroupBytes-len(g.body), maxGroupBatches-len(g.directory), k.To)
		if trimmed, ok := errors.AsType[*TrimmedError](err); ok {
			r.Seek(trimmed.Start)
			continue
		}
		if corrupt, ok := errors.AsType[*CorruptionError](err); ok {
			r.Seek(max(corrupt.To, r.Offset()+1))
			continue
		}
		if end, ok := l.confirmedBadSector(err, MissingRange{Shard: k.Shard, From: r.Offset()}); ok {
			r.Seek(end)
			continue
		}
		if errors.Is(err, ErrUnknownShard) {
			break
		}
		for i := range batches {
			g.add(&batches[i], OnCommit, 0)
		}
		return err
	}
	return nil
}

// confirmedBadSector reports whether err, the result of a read at the start of k, is due to a bad sector in
// data that the scrubber could not read either. For records, end is the offset after that data.
func (l *Lane) confirmedBadSector(err error, k MissingRange) (end record.Offset, ok bool) {
	if !isBadSector(err) {
		return 0, false
	}
	for _, f := range l.ScrubFindingsOffCore() {
		if f.Shard == k.Shard && f.Slot == k.Slot && (k.Slot != 0 || f.From <= k.From && k.From < f.To) {
			return f.To, true
		}
	}
	return 0, false
}

// BackfillOffCore writes data returned by FetchOffCore on another replica, and blocks until the
// data is durable. It returns ErrBusy or ErrDiskFull if the caller may retry later. It also fails
// if data is malformed or the lane has stopped.
func (l *Lane) BackfillOffCore(data []byte) error {
	if err := CheckBatches(data); err != nil {
		return err
	}
	if minBytes := l.minRejectedBytes.Load(); l.diskFull.Load() || minBytes > 0 && EntryDiskBytes(data) >= minBytes {
		return ErrDiskFull
	}
	j := &writeJob{kind: jobBackfill, reply: make(chan error, 1)}
	for b := range Batches(data) {
		b.backfilled = true
		j.batches = append(j.batches, *b)
	}
	err := l.writer.submitJob(j)
	if errors.Is(err, ErrBusy) {
		l.neededSegmentBytes.Store(EntryDiskBytes(data))
		l.manager.wakeUp()
	}
	return err
}

// isCommittedBatch reports whether b belongs to the lane's committed state and can therefore be
// backfilled.
func (x *index) isCommittedBatch(b *Batch) bool {
	x.mu.RLock()
	defer x.mu.RUnlock()
	s := x.shards[b.Shard]
	if s != nil && b.Kind == KindSnapshotSlot {
		return s.findSlot(b.Slot, b.Base) != nil
	}
	return s != nil && b.Kind.hasOffsets() && b.End() <= x.shardEndAtIndex(s, 0)
}

// markRepaired removes the offsets or the snapshot slot in b from the list of corrupt ranges. The
// caller holds x.mu for writing.
func (x *index) markRepaired(b *Batch) {
	for i := len(x.corruptRanges) - 1; i >= 0; i-- {
		k := x.corruptRanges[i]
		if k.Shard != b.Shard || k.Slot != b.Slot {
			continue
		}
		// A peer may have had only the middle of the range. A snapshot slot leaves neither part.
		before, after := k, k
		before.To = min(k.To, b.Base)
		after.From = max(k.From, b.End())
		start := x.ensureShard(k.Shard).start
		isEmpty := func(part corruptRange) bool { return part.To <= max(part.From, start) }
		rest := slices.DeleteFunc([]corruptRange{before, after}, isEmpty)
		x.corruptRanges = slices.Replace(x.corruptRanges, i, i+1, rest...)
	}
}
