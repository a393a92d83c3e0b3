package wal

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"felix/wal/record"
)

// This file moves committed records and registers from one lane to another, by shard and offset: for a copy that is
// new, late or damaged, and for backups.

// A MissingRange is what a lane should have and has not: the records [From, To) of a shard, or the register in Slot that folds
// up to From.
type MissingRange struct {
	Shard uint64        `json:"shard"`
	From  record.Offset `json:"from"`
	To    record.Offset `json:"to"`
	Slot  uint8         `json:"slot"` // snapshot slot number, or 0 for records
}

// maxCorruptRanges bounds the damage that a lane remembers of its reads. More is found again.
const maxCorruptRanges = 256

// recordCorruptRange remembers what a read has found damaged.
func (l *Lane) recordCorruptRange(found MissingRange) {
	x := l.idx
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.replicaID != 0 && len(x.corruptRanges) < maxCorruptRanges && !slices.Contains(x.corruptRanges, found) {
		x.corruptRanges = append(x.corruptRanges, found)
		l.opts.Notify()
	}
}

// HasCorruptionOffCore reports whether reads have found damage that is not filled in yet.
func (l *Lane) HasCorruptionOffCore() bool {
	l.idx.mu.RLock()
	defer l.idx.mu.RUnlock()
	return len(l.idx.corruptRanges) > 0
}

// MissingRangesOffCore lists what the lane lacks of its committed entries, registers first. It waits for no disk.
func (l *Lane) MissingRangesOffCore() []MissingRange {
	x := l.idx
	x.mu.Lock()
	defer x.mu.Unlock()
	x.corruptRanges = slices.DeleteFunc(x.corruptRanges, func(k MissingRange) bool {
		s := x.shards[k.Shard]
		return s == nil || k.Slot == 0 && k.To <= max(k.From, s.start) || k.Slot != 0 && s.findSlot(k.Slot, k.From) == nil
	})
	all := slices.Clone(x.corruptRanges)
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

// findSlot returns the one in a slot if it folds up to an offset, else nil.
func (s *shardIndex) findSlot(slot uint8, offset record.Offset) *slotLocation {
	for i := range s.slots {
		if r := &s.slots[i]; r.slot == slot && r.offset == offset {
			return r
		}
	}
	return nil
}

// FetchOffCore returns what the lane has of lacks, in their order and in the form of an entry's Data: about one group,
// and nothing when it has none of them. It blocks for the disk. The error is a failed read.
func (l *Lane) FetchOffCore(ranges []MissingRange) ([]byte, error) {
	var g openGroup
	for _, k := range ranges {
		if len(g.body) >= l.opts.MaxGroupBytes || len(g.dir) == maxGroupEntries {
			break
		}
		if err := l.fetchRange(&g, k); err != nil {
			return nil, err
		}
	}
	if len(g.dir) == 0 {
		return nil, nil
	}
	return packBatches(g.dir, g.body), nil
}

// fetchRange adds the beginning of what the lane has of k to g.
func (l *Lane) fetchRange(g *openGroup, k MissingRange) error {
	if k.Slot != 0 {
		value, offset, ok, err := l.ReadSnapshotSlotOffCore(k.Shard, k.Slot)
		if ok && offset == k.From {
			g.add(&Batch{Kind: KindSnapshotSlot, Slot: k.Slot, Shard: k.Shard, Base: offset, Records: value}, OnCommit, 0)
		}
		if errors.As(err, new(*CorruptionError)) {
			return nil
		}
		return err
	}
	r := l.NewReaderOffCore(k.Shard, k.From)
	defer r.Close()
	for r.Offset() < k.To {
		batches, err := r.Read(ReadLimits{Bytes: l.opts.MaxGroupBytes - len(g.body), Records: 1 << 30, To: k.To})
		if trimmed, ok := errors.AsType[*TrimmedError](err); ok {
			r.Seek(trimmed.Start)
			continue
		}
		if corrupt, ok := errors.AsType[*CorruptionError](err); ok {
			r.Seek(max(corrupt.To, r.Offset()+1))
			continue
		}
		if errors.Is(err, ErrUnknownShard) {
			break
		}
		for i := range min(len(batches), maxGroupEntries-len(g.dir)) {
			g.add(&batches[i], OnCommit, 0)
		}
		return err
	}
	return nil
}

// BackfillOffCore writes what FetchOffCore of another copy has returned, and blocks until it is on disk. Errors: ErrBusy or
// ErrDiskFull, after which it may be tried again, that of CheckBatches, or that of a stopped lane.
func (l *Lane) BackfillOffCore(data []byte) error {
	if err := CheckBatches(data); err != nil {
		return err
	}
	if minBytes := l.minRejectedCost.Load(); l.diskFull.Load() || minBytes > 0 && EntryCost(data) >= minBytes {
		return ErrDiskFull
	}
	j := &writeJob{backfill: true, reply: make(chan error, 1)}
	for b := range Batches(data) {
		b.moved = true
		j.batches = append(j.batches, *b)
	}
	err := l.submitJob(j)
	if errors.Is(err, ErrBusy) {
		l.wantedCapacity.Store(EntryCost(data))
		l.manager.wakeUp()
	}
	return err
}

// isCommittedBatch says whether b is a part of what the lane has committed.
func (l *Lane) isCommittedBatch(b *Batch) bool {
	x := l.idx
	x.mu.RLock()
	defer x.mu.RUnlock()
	s := x.shards[b.Shard]
	if s != nil && b.Kind == KindSnapshotSlot {
		return s.findSlot(b.Slot, b.Base) != nil
	}
	return s != nil && b.Kind.hasOffsets() && b.End() <= x.endAt(s, 0)
}

// markRepaired removes what b has replaced from the known damage. Caller holds mu for writing.
func (x *index) markRepaired(b *Batch) {
	for i := len(x.corruptRanges) - 1; i >= 0; i-- {
		if k := &x.corruptRanges[i]; k.Shard == b.Shard && k.Slot == b.Slot && b.Base <= max(k.From, x.ensureShard(k.Shard).start) {
			if k.From = max(k.From, b.End()); k.From >= k.To {
				x.corruptRanges = slices.Delete(x.corruptRanges, i, i+1)
			}
		}
	}
}

// compactionPauseDuration is how long a hold lasts that is not renewed.
const compactionPauseDuration = 30 * time.Second

// PauseCompactionOffCore asks the owner to put off compaction for compactionPauseDuration: somebody reads what a Snapshot names.
func (l *Lane) PauseCompactionOffCore() {
	if !l.IsPlaceholderOffCore() {
		l.compactionPausedUntil.Store(l.opts.Now().Add(compactionPauseDuration).UnixNano())
	}
}

// CompactionPaused reports whether a hold lasts. A full disk ends it.
func (l *Lane) CompactionPaused() bool {
	until := l.compactionPausedUntil.Load()
	if until != 0 && (l.diskFull.Load() || l.quorumLowOnDisk || l.opts.Now().UnixNano() > until) {
		return !l.compactionPausedUntil.CompareAndSwap(until, 0)
	}
	return until != 0
}
