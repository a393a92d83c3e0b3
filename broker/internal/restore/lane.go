package restore

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sort"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/datadir"
	"felix/broker/internal/model"
	"felix/core/pace"
	"felix/wal"
	"felix/wal/record"
)

// The limits of one backfill, which costs a sync. They equal the defaults for a commit group of package wal.
const (
	maxBackfillBytes   = 1 << 20
	maxBackfillBatches = 4096
)

// A Lane is the backup of one lane.
type Lane struct {
	ID uint64
	// Snapshot lists the data to restore. It is nil for a lane that starts empty.
	Snapshot *wal.Snapshot
	// Lost lists the records that the frames may lack. Reads of them fail in the restored lane.
	Lost []wal.MissingRange
	// Frames calls handle for each frame of the lane.
	Frames func(ctx context.Context, handle backup.FrameHandler) error

	tierDirectories map[uint64][]byte // by storage ID; set by readLiveBatches
}

// Create writes the lane into dir, and returns the ID of its log. It fails if the frames lack any data of the snapshot.
func (l *Lane) Create(ctx context.Context, dir string, now func() time.Time) (logID uint64, err error) {
	// Each write is awaited, so io_uring would gain nothing.
	opts := wal.Options{Lane: l.ID, Now: now, ZeroAheadBytes: -1, Backend: wal.BackendSync}
	if l.Snapshot != nil {
		install := &wal.RaftWrite{Term: l.Snapshot.LastEntry().Term, Snapshot: l.Snapshot.Append(nil)}
		if err := wal.StoreOffline(dir, opts, install); err != nil {
			return 0, err
		}
	}
	log, found, err := wal.Open(dir, opts)
	if err != nil {
		return 0, err
	}
	w := backfiller{log: log}
	if l.Snapshot != nil {
		err = l.readLiveBatches(ctx, func(b *wal.Batch) error { return w.add(ctx, b) })
	}
	if err == nil {
		err = w.flush(ctx)
	}
	for _, missing := range log.MissingRangesOffCore() {
		if err == nil && (missing.Slot != 0 || !l.isLost(missing.Shard, hole{missing.From, missing.To})) {
			err = l.missingDataError(missing.Shard, missing.From)
		}
	}
	return found.LogID, errors.Join(err, log.Close())
}

// readLiveBatches verifies the frames, and calls use for the batches that the snapshot needs. A batch is valid only during the call.
func (l *Lane) readLiveBatches(ctx context.Context, use func(*wal.Batch) error) error {
	logs := make(map[uint64]*logProgress, len(l.Snapshot.Shards))
	for _, s := range l.Snapshot.Shards {
		logs[s.ID] = newLogProgress(s)
	}
	l.tierDirectories = map[uint64][]byte{}
	err := l.Frames(ctx, func(kind byte, body []byte) error {
		if kind == backup.FrameSnapshot {
			return nil
		}
		if kind != backup.FrameData {
			return backup.CheckUnknownFrame(kind)
		}
		if err := wal.CheckBatches(body); err != nil {
			return err
		}
		for b := range wal.Batches(body) {
			if log := logs[b.Shard]; log == nil || !log.accept(b) {
				continue
			}
			if b.Slot == model.SlotTierDirectory {
				l.tierDirectories[b.Shard] = slices.Clone(b.Records)
			}
			if err := use(b); err != nil {
				return err
			}
		}
		return ctx.Err()
	})
	if err != nil {
		return err
	}
	for _, s := range l.Snapshot.Shards {
		log := logs[s.ID]
		log.holes = slices.DeleteFunc(log.holes, func(h hole) bool { return l.isLost(s.ID, h) })
		switch {
		case len(log.missingSlots) > 0:
			return l.missingDataError(s.ID, log.missingSlots[0].Offset)
		case len(log.holes) > 0:
			return l.missingDataError(s.ID, log.holes[0].from)
		}
	}
	return nil
}

// isLost reports whether the lost ranges cover a hole in a log.
func (l *Lane) isLost(log uint64, h hole) bool {
	for h.from < h.to {
		i := slices.IndexFunc(l.Lost, func(r wal.MissingRange) bool { return r.Shard == log && r.From <= h.from && h.from < r.To })
		if i < 0 {
			return false
		}
		h.from = l.Lost[i].To
	}
	return true
}

func (l *Lane) missingDataError(log uint64, offset record.Offset) error {
	return fmt.Errorf("%s is missing the data of shard %d at offset %d; use another backup", datadir.LaneName(l.ID), log, offset)
}

// A logProgress tracks the data of one log that has not been found yet.
type logProgress struct {
	wal.SnapshotShard
	holes        []hole // in ascending order
	missingSlots []wal.SnapshotSlot
}

// A hole is the non-empty range of offsets [from, to).
type hole struct{ from, to record.Offset }

func newLogProgress(s wal.SnapshotShard) *logProgress {
	p := &logProgress{SnapshotShard: s, missingSlots: slices.Clone(s.Slots)}
	if s.Start < s.End {
		p.holes = []hole{{s.Start, s.End}}
	}
	return p
}

// accept reports whether b must be written, and if so, counts its data as found.
func (p *logProgress) accept(b *wal.Batch) bool {
	if b.Kind == wal.KindSnapshotSlot { // A later value with the same offset replaces the earlier value.
		slot := wal.SnapshotSlot{Slot: b.Slot, Offset: b.Base}
		p.missingSlots = slices.DeleteFunc(p.missingSlots, func(s wal.SnapshotSlot) bool { return s == slot })
		return slices.Contains(p.Slots, slot)
	}
	if b.Kind != wal.KindRecords || b.End() > p.End { // A backfill would ignore the batch.
		return false
	}
	first := sort.Search(len(p.holes), func(i int) bool { return p.holes[i].to > b.Base })
	end := sort.Search(len(p.holes), func(i int) bool { return p.holes[i].from >= b.End() })
	if first >= end {
		return false
	}
	rest := []hole{{p.holes[first].from, b.Base}, {b.End(), p.holes[end-1].to}}
	rest = slices.DeleteFunc(rest, func(h hole) bool { return h.from >= h.to })
	p.holes = slices.Replace(p.holes, first, end, rest...)
	return true
}

// A backfiller combines batches into large writes. A chain has thousands of small frames, each of which would otherwise
// take a sync and a block of its own.
type backfiller struct {
	log     *wal.Lane
	batches []wal.Batch
	bodies  []byte // holds the slices of batches
}

func (w *backfiller) add(ctx context.Context, b *wal.Batch) error {
	if len(w.batches) == maxBackfillBatches || len(w.bodies)+len(b.Extensions)+len(b.Records) > maxBackfillBytes {
		if err := w.flush(ctx); err != nil {
			return err
		}
	}
	retained := *b
	retained.Extensions = w.retain(b.Extensions)
	retained.Records = w.retain(b.Records)
	w.batches = append(w.batches, retained)
	return nil
}

// retain returns a copy of data that is valid until the next flush.
func (w *backfiller) retain(data []byte) []byte {
	w.bodies = append(w.bodies, data...)
	return w.bodies[len(w.bodies)-len(data):]
}

// flush blocks until the added batches are durable.
func (w *backfiller) flush(ctx context.Context) error {
	if len(w.batches) == 0 {
		return nil
	}
	data := wal.EntryData(w.batches...)
	w.batches, w.bodies = w.batches[:0], w.bodies[:0]
	for {
		err := w.log.BackfillOffCore(data)
		if errors.Is(err, wal.ErrDiskFull) {
			return fmt.Errorf("%w; restore to a disk that can hold the local data of all lanes", err)
		}
		if !errors.Is(err, wal.ErrBusy) {
			return err
		}
		if !pace.Sleep(ctx, time.Millisecond) { // The next segment is not ready yet.
			return ctx.Err()
		}
	}
}
