package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sort"
	"syscall"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/objstore/tier"
	"felix/core/pace"
	"felix/wal"
	"felix/wal/record"
)

// The limits of one backfill, which costs a sync. They equal the defaults for a commit group of package wal.
const (
	maxBackfillBytes   = 1 << 20
	maxBackfillBatches = 4096
)

// A lane stores its progress, which costs three syncs, when it has read this much since the last time.
const (
	progressBytes = 4 << 20
	progressParts = 64
)

var (
	errMissingData  = errors.New("missing the data")
	errLaneUnusable = errors.New("open the partly restored lane")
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

	// objects replaces Frames for a chain. It has the contract of readParts.
	objects         func(ctx context.Context, first int, handle backup.FrameHandler, endPart func() error) error
	tierDirectories map[uint64][]byte // by storage ID; set by readLiveBatches
	gaps            backup.Gaps       // likewise
}

// readParts calls handle for the frames of each part from the index first on, and endPart after each of these parts.
// A part is an object of a chain, or a frame of a file.
func (l *Lane) readParts(ctx context.Context, first int, handle backup.FrameHandler, endPart func() error) error {
	if l.objects != nil {
		return l.objects(ctx, first, handle, endPart)
	}
	return l.Frames(ctx, func(kind byte, body []byte) error {
		if first > 0 {
			first--
			return ctx.Err()
		}
		if err := handle(kind, body); err != nil {
			return err
		}
		return endPart()
	})
}

func (l *Lane) options(now func() time.Time) wal.Options {
	// Each write is awaited, so io_uring would gain nothing.
	return wal.Options{Lane: l.ID, Now: now, ZeroAheadBytes: -1, Backend: wal.BackendSync}
}

func (l *Lane) installSnapshot(dir string, now func() time.Time) error {
	if l.Snapshot == nil {
		return nil
	}
	install := &wal.RaftWrite{Term: l.Snapshot.LastEntry().Term, Snapshot: l.Snapshot.Append(nil)}
	return wal.StoreOffline(dir, l.options(now), install)
}

// backfill writes the parts that follow earlier into the lane in dir, which has installed the snapshot. It passes its
// progress to save, also before it fails.
func (l *Lane) backfill(
	ctx context.Context, dir string, now func() time.Time, earlier laneProgress, save func(laneProgress) error,
) (logID uint64, err error) {
	log, found, err := wal.Open(dir, l.options(now))
	if errors.Is(err, wal.ErrDiskFull) || errors.Is(err, syscall.ENOSPC) {
		return 0, err
	}
	if err != nil {
		return 0, fmt.Errorf("%w: %w", errLaneUnusable, err)
	}
	defer func() { err = errors.Join(err, log.Close()) }()
	if earlier.LogID != 0 && (found.LogID != earlier.LogID || found.RaftStateLost) {
		return 0, errLaneUnusable
	}
	if l.Snapshot == nil {
		return found.LogID, nil
	}
	logs, err := l.remainingData(log)
	if err != nil {
		return 0, fmt.Errorf("%w: %w", errLaneUnusable, err)
	}
	w := backfiller{log: log, save: save, progress: laneProgress{found.LogID, earlier.Parts}}
	err = l.readLiveBatches(ctx, logs, earlier.Parts,
		func(b *wal.Batch) error { return w.add(ctx, b) },
		func(bytes int) error { return w.endPart(ctx, bytes) })
	if err := cmp.Or(err, w.saveProgress(ctx)); err != nil {
		return 0, err
	}
	for _, missing := range log.MissingRangesOffCore() {
		if missing.Slot != 0 || !l.isLost(missing.Shard, hole{missing.From, missing.To}) {
			return 0, l.missingDataError(missing.Shard, missing.From)
		}
	}
	return found.LogID, nil
}

// remainingData returns the data of the snapshot that log lacks, and loads the tier directories that log has.
func (l *Lane) remainingData(log *wal.Lane) (map[uint64]*logProgress, error) {
	logs := make(map[uint64]*logProgress, len(l.Snapshot.Shards))
	l.tierDirectories = map[uint64][]byte{}
	for _, s := range l.Snapshot.Shards {
		logs[s.ID] = &logProgress{SnapshotShard: s}
		directory, _, exists, err := log.ReadSnapshotSlotOffCore(s.ID, model.SlotTierDirectory)
		if err != nil {
			return nil, err
		}
		if exists {
			l.tierDirectories[s.ID] = directory
		}
	}
	for _, missing := range log.MissingRangesOffCore() {
		switch p := logs[missing.Shard]; {
		case p == nil:
			return nil, fmt.Errorf("the backup has no shard %d", missing.Shard)
		case missing.Slot != 0:
			p.missingSlots = append(p.missingSlots, wal.SnapshotSlot{Slot: missing.Slot, Offset: missing.From})
		default:
			p.holes = append(p.holes, hole{missing.From, missing.To})
		}
	}
	return logs, nil
}

// verify reads all frames, and fails if they lack any data of the snapshot.
func (l *Lane) verify(ctx context.Context) error {
	logs := make(map[uint64]*logProgress, len(l.Snapshot.Shards))
	for _, s := range l.Snapshot.Shards {
		logs[s.ID] = newLogProgress(s)
	}
	l.tierDirectories = map[uint64][]byte{}
	return l.readLiveBatches(ctx, logs, 0, func(*wal.Batch) error { return nil }, func(int) error { return nil })
}

// readLiveBatches verifies the parts from the index first on. It calls use for the batches that logs needs, and endPart
// with the size of each part. A batch is valid only during the call.
func (l *Lane) readLiveBatches(
	ctx context.Context, logs map[uint64]*logProgress, first int,
	use func(*wal.Batch) error, endPart func(bytes int) error,
) error {
	partBytes := 0
	err := l.readParts(ctx, first, func(kind byte, body []byte) error {
		partBytes += len(body)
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
			l.gaps.Add(b)
			if b.Slot == model.SlotTierDirectory {
				l.tierDirectories[b.Shard] = slices.Clone(b.Records)
			}
			if err := use(b); err != nil {
				return err
			}
		}
		return ctx.Err()
	}, func() error {
		bytes := partBytes
		partBytes = 0
		return endPart(bytes)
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

// countTiered returns backup.File.TieredRecords for a lane that has been read. It omits large gaps.
func (l *Lane) countTiered() (records uint64) {
	for _, log := range l.Snapshot.Shards {
		var f backup.File
		backup.SetCounts(&f, &wal.Snapshot{Shards: []wal.SnapshotShard{log}})
		if d, err := tier.ParseDirectory(l.tierDirectories[log.ID]); err == nil {
			f.TieredRecords = min(f.TieredRecords, uint64(d.SizeFrom(0).Records))
		}
		records += f.TieredRecords
	}
	return records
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
	return fmt.Errorf("%s is %w of shard %d at offset %d; use another backup",
		datadir.LaneName(l.ID), errMissingData, log, offset)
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
	err     error  // of a flush, whose batches are lost

	save                       func(laneProgress) error
	progress                   laneProgress // includes the unsaved parts
	unsavedParts, unsavedBytes int
}

// endPart counts a part whose batches have all been added.
func (w *backfiller) endPart(ctx context.Context, bytes int) error {
	w.progress.Parts++
	w.unsavedParts++
	w.unsavedBytes += bytes
	if w.unsavedParts < progressParts && w.unsavedBytes < progressBytes {
		return nil
	}
	return w.saveProgress(ctx)
}

// saveProgress makes the added batches durable, and then stores the number of complete parts.
func (w *backfiller) saveProgress(ctx context.Context) error {
	if err := w.flush(ctx); err != nil || w.unsavedParts == 0 {
		return err
	}
	w.unsavedParts, w.unsavedBytes = 0, 0
	return w.save(w.progress)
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

// flush blocks until the added batches are durable. After an error, every later call fails too.
func (w *backfiller) flush(ctx context.Context) error {
	if len(w.batches) > 0 && w.err == nil {
		w.err = w.write(ctx, wal.EntryData(w.batches...))
	}
	w.batches, w.bodies = w.batches[:0], w.bodies[:0]
	return w.err
}

func (w *backfiller) write(ctx context.Context, data []byte) error {
	for {
		err := w.log.BackfillOffCore(data)
		if errors.Is(err, wal.ErrDiskFull) {
			return fmt.Errorf("%w; free space for the local data of all lanes, or restore to a larger disk", err)
		}
		if !errors.Is(err, wal.ErrBusy) {
			return err
		}
		if !pace.Sleep(ctx, time.Millisecond) { // The next segment is not ready yet.
			return ctx.Err()
		}
	}
}
