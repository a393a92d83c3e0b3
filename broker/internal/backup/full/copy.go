package full

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync"

	"felix/broker/internal/backup"
	"felix/broker/internal/backup/cut"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/cluster"
	"felix/core/pace"
	"felix/wal"
)

const (
	// maxPasses limits the passes over all lanes before a cut. If clients write faster than the backup reads, more
	// would not help.
	maxPasses = 4
	// shortPassBytes is the size of a pass after which so little has changed that the cut may follow.
	shortPassBytes = 16 << 20
)

var errLanesChanged = temporaryError{errors.New("the cluster keeps changing its lanes; try again when it is stable")}

// A copier sends a backup that ends at a consistent cut.
type copier struct {
	source    *Source
	w         io.Writer
	files     map[uint64]*laneFile // by lane ID
	sentBytes int64
	state     *catalog.State // at the cut
}

// A laneFile describes the records that have been sent for a lane. They are those of snapshot, except for missing.
type laneFile struct {
	snapshot        *wal.Snapshot
	missing         []wal.MissingRange
	tierDirectories tierDirectories // at the cut
}

// copyToCut writes every data lane up to a cut, and returns the snapshot of the catalog at that cut.
func (c *copier) copyToCut(ctx context.Context) ([]byte, error) {
	for attempt := 1; ; attempt++ {
		if err := c.catchUp(ctx); err != nil {
			return nil, err
		}
		snapshot, err := c.finishAtCut(ctx)
		if !isTemporary(err) || attempt == maxAttempts || !pauseAfter(ctx, attempt) {
			return snapshot, err
		}
	}
}

// catchUp copies records until a pass is short, or is not much shorter than the previous pass.
func (c *copier) catchUp(ctx context.Context) error {
	var previousBytes int64
	for pass := range maxPasses {
		before := c.sentBytes
		for _, id := range c.source.LaneIDs() {
			if err := retry(ctx, func() error { return c.copyRecords(ctx, id) }); err != nil {
				return err
			}
		}
		bytes := c.sentBytes - before
		if bytes <= shortPassBytes || pass > 0 && bytes > previousBytes/2 {
			break
		}
		previousBytes = bytes
	}
	return nil
}

// copyRecords sends the current records of a lane that its file lacks, as far as they stay readable.
func (c *copier) copyRecords(ctx context.Context, id uint64) error {
	moved := c.source.Catalog.Moves.MovedShards()
	snapshot, fetch, err := c.source.Snapshot(ctx, id)
	if err != nil {
		return err
	}
	keepCurrentCopies(snapshot, func(stream uint64, index uint32) uint32 {
		return moved[model.StorageID(stream, index, 0)]
	})
	f, err := c.openFile(id, snapshot)
	if err != nil {
		return err
	}
	f.missing, err = c.copyRanges(ctx, f.missing, fetch)
	return err
}

// keepCurrentCopies removes the obsolete and the unfinished copies of moved shards from a snapshot.
func keepCurrentCopies(snapshot *wal.Snapshot, generationOf func(stream uint64, index uint32) uint32) {
	snapshot.Shards = slices.DeleteFunc(snapshot.Shards, func(log wal.SnapshotShard) bool {
		stream, index, generation := model.ParseStorageID(log.ID)
		return generation != generationOf(stream, index)
	})
}

// finishAtCut takes a cut, completes the file of every lane, and returns the snapshot of the catalog.
func (c *copier) finishAtCut(ctx context.Context) ([]byte, error) {
	cuts, ids := c.source.Cuts, c.source.LaneIDs()
	var parts []cut.Part
	for _, id := range ids {
		part, err := cuts.NewPart(id)
		if err != nil {
			return nil, err
		}
		parts = append(parts, part)
	}
	atCut, err := cuts.Take(ctx, parts, 0)
	if err != nil {
		return nil, temporaryError{err}
	}
	defer c.keepPins(ctx, parts)()
	if !slices.Equal(ids, c.source.LaneIDs()) {
		return nil, errLanesChanged
	}
	c.state, err = catalog.Replay([][]byte{atCut.Snapshot})
	if err != nil {
		return nil, err
	}
	for _, part := range parts {
		if err := c.finishLane(ctx, part); err != nil {
			return nil, err
		}
	}
	for _, id := range slices.Sorted(maps.Keys(c.files)) {
		if !slices.Contains(ids, id) {
			if err := c.emptyFile(id); err != nil {
				return nil, err
			}
		}
	}
	return atCut.Snapshot, nil
}

// keepPins renews pins, however long the receiver takes, until the caller releases them with the result.
func (c *copier) keepPins(ctx context.Context, parts []cut.Part) (release func()) {
	ctx, cancel := context.WithCancel(ctx)
	var renewal sync.WaitGroup
	renewal.Go(func() {
		for pace.Sleep(ctx, cut.Lease/4) {
			c.source.Cuts.Renew(ctx, parts)
		}
	})
	return func() {
		cancel()
		renewal.Wait()
		c.source.Cuts.Drop(ctx, parts)
	}
}

// finishLane sends the pinned data that a lane's file lacks, and then the snapshot.
func (c *copier) finishLane(ctx context.Context, part cut.Part) error {
	failed := func(err error) error { return temporaryError{fmt.Errorf("back up lane %d: %w", part.Lane, err)} }
	snapshot, err := c.source.Cuts.Snapshot(ctx, part)
	if err != nil {
		return failed(err)
	}
	snapshot.Members = nil
	keepCurrentCopies(snapshot, func(stream uint64, index uint32) uint32 {
		return c.state.PlacementOf(stream, index).Generation
	})
	f, err := c.openFile(part.Lane, snapshot)
	if err != nil {
		return err
	}
	f.tierDirectories = tierDirectories{}
	fetch := func(ranges []wal.MissingRange) ([]byte, error) {
		data, err := c.source.Cuts.Fetch(ctx, part, ranges)
		if err != nil {
			return nil, failed(err)
		}
		if ranges[0].Slot != 0 && len(data) > 0 && wal.CheckBatches(data) == nil { // copyRanges reports that error
			f.tierDirectories.add(data)
		}
		return data, nil
	}
	slots, err := c.copyRanges(ctx, backup.NewSlots(snapshot, new(wal.Snapshot)), fetch)
	if err != nil {
		return err
	}
	f.missing, err = c.copyRanges(ctx, f.missing, fetch)
	if err != nil {
		return err
	}
	if skipped := append(slots, f.missing...); len(skipped) > 0 {
		name := c.state.LogShardName(skipped[0].Shard)
		return failed(fmt.Errorf("the leader has skipped data of %s; run `felix doctor`", name))
	}
	return backup.WriteFrame(c.w, backup.FrameSnapshot, snapshot.Append(nil))
}

// emptyFile completes the file of a lane that the cluster has removed.
func (c *copier) emptyFile(id uint64) error {
	delete(c.files, id)
	return backup.WriteSingleFrameFile(c.w, datadir.LaneName(id), backup.FrameSnapshot, new(wal.Snapshot).Append(nil))
}

// openFile directs the next frames to a lane's file, and lists the records of snapshot that it lacks. It starts the
// file again if the lane has lost entries, whose offsets it may since have reused.
func (c *copier) openFile(id uint64, snapshot *wal.Snapshot) (*laneFile, error) {
	opening := byte(backup.FrameFileResume)
	f := c.files[id]
	if f == nil || !backup.Extends(snapshot, f.snapshot) {
		opening = backup.FrameFileStart
		f = &laneFile{snapshot: new(wal.Snapshot)}
		c.files[id] = f
	}
	f.advance(snapshot)
	return f, backup.WriteFrame(c.w, opening, []byte(datadir.LaneName(id)))
}

// advance replaces the snapshot of f by a later snapshot.
func (f *laneFile) advance(later *wal.Snapshot) {
	var missing []wal.MissingRange
	for _, r := range f.missing {
		if log := backup.FindLog(later, r.Shard); log != nil && log.Start < r.To {
			r.From = max(r.From, log.Start)
			missing = append(missing, r)
		}
	}
	f.missing = append(missing, backup.NewRecords(later, f.snapshot)...)
	f.snapshot = later
}

// copyRanges sends the data of ranges. It returns the ranges that fetch has skipped, and after an error also the unread
// rest.
func (c *copier) copyRanges(
	ctx context.Context, ranges []wal.MissingRange, fetch cluster.RangeFetcher,
) (missing []wal.MissingRange, err error) {
	for remaining := range slices.Chunk(ranges, cluster.MaxRangesPerFetch) {
		for len(remaining) > 0 && err == nil {
			var data []byte
			data, err = fetch(remaining)
			err = cmp.Or(ctx.Err(), err, wal.CheckBatches(data))
			if err != nil || len(data) == 0 {
				break
			}
			rest, skipped := cluster.RemainingRanges(remaining, data)
			if slices.Equal(rest, remaining) {
				err = errors.New("the leader of a lane has returned none of the requested data; run `felix doctor`")
				break
			}
			remaining = rest
			missing = append(missing, skipped...)
			c.sentBytes += int64(len(data))
			err = backup.WriteFrame(c.w, backup.FrameData, data)
		}
		missing = append(missing, remaining...)
	}
	return missing, err
}
