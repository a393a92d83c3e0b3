package full

import (
	"bytes"
	"context"
	"errors"
	"io"
	"slices"

	"felix/broker/internal/backup"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/shard/history"
	"felix/wal"
	"felix/wal/record"
)

// This file takes the backup of a cluster whose version precedes compat.ConsistentCuts. The other legacy files repair
// the changes that would make it inconsistent.
//
// If local retention removes records of a tiered shard before they are copied, the copied directory may not cover them.
// The backup then keeps the lane's file, and adds only the difference to a new snapshot, so the attempts become
// shorter.

// A backupRun is a backup that is being sent.
type backupRun struct {
	source  *Source
	w       io.Writer
	guard   *historyGuard
	written backedUpLanes
	// snapshots holds the latest snapshot of each lane for which the lane's file has all data.
	snapshots map[uint64]*wal.Snapshot
	mayResume bool // backup.FrameFileResume may be sent
}

func (src *Source) newBackupRun(w io.Writer) *backupRun {
	return &backupRun{
		source: src, w: w, guard: newHistoryGuard(src), written: backedUpLanes{}, snapshots: map[uint64]*wal.Snapshot{},
	}
}

// backUpLanes writes every data lane, including lanes that the cluster adds meanwhile. It returns a
// snapshot of the catalog that names only lanes and copies of shards that were written.
func (src *Source) backUpLanes(ctx context.Context, w io.Writer) (snapshot []byte, err error) {
	run := src.newBackupRun(w)
	pending := src.LaneIDs()
	var cause error
	for attempt := 1; attempt <= maxAttempts; attempt++ {
		for _, id := range pending {
			if err := retry(ctx, func() error { return run.backUpLane(ctx, id) }); err != nil {
				return nil, err
			}
		}
		if err := src.Catalog.CatchUp(ctx); err != nil {
			return nil, err
		}
		cause = run.advanceToCut(ctx)
		if isTemporary(cause) && pauseAfter(ctx, attempt) {
			pending = src.LaneIDs() // leaves less to copy after the next cut
			continue
		}
		if cause != nil {
			return nil, cause
		}
		// The lanes and the moves are read after the snapshot, so they include all changes that it has.
		snapshot = src.Catalog.Snapshot()
		pending = run.written.pending(src.LaneIDs(), src.Catalog.Moves.MovedShards())
		cause = errShardsKeepMoving
		if len(pending) == 0 {
			pending = run.guard.changedLanes(ctx)
			cause = history.ErrChanging
		}
		if len(pending) == 0 {
			return snapshot, nil
		}
	}
	return nil, cause
}

// errDataUnavailable reports that data of a shard became unavailable before the backup had
// read it.
var errDataUnavailable = errors.New("is corrupt, or is compacted faster than the backup can read it; " +
	"run `felix doctor`, and try again if it reports no corruption")

// backUpLane brings a lane's file up to the lane's current state.
func (r *backupRun) backUpLane(ctx context.Context, id uint64) error {
	c, err := r.capture(ctx, id, false)
	if err != nil {
		return err
	}
	return r.write(ctx, c)
}

// A capturedLane is a snapshot of a lane whose data has yet to be written.
type capturedLane struct {
	laneBackup
	snapshot *wal.Snapshot // has only the generations of shards that moved names
	moved    movedShards
	// changelogs holds the IDs of the changelogs in snapshot. The catalog forgets them when a cache is deleted.
	changelogs map[uint64]bool
	buffered   bytes.Buffer // the frames that were fetched before backupRun.write
}

func (c *capturedLane) isChangelog(id uint64) bool { return c.changelogs[id] }

// capture takes the snapshot of a lane. It writes nothing.
func (r *backupRun) capture(ctx context.Context, id uint64, confirm bool) (*capturedLane, error) {
	moved := movedShards(r.source.Catalog.Moves.MovedShards())
	snapshot, fetch, err := r.guard.snapshotLane(ctx, id, confirm)
	if err != nil {
		return nil, err
	}
	snapshot.Shards = slices.DeleteFunc(snapshot.Shards, moved.isOtherGeneration)
	snapshot.Members = nil
	c := &capturedLane{snapshot: snapshot, moved: moved, changelogs: map[uint64]bool{}}
	for _, s := range snapshot.Shards {
		c.changelogs[s.ID] = r.source.Catalog.IsChangelog(s.ID)
	}
	c.laneBackup = laneBackup{
		w: &c.buffered, id: id, fetch: fetch, shardName: r.source.Catalog.LogShardName,
		starts: make(map[uint64]record.Offset),
	}
	if previous := r.snapshots[id]; r.mayResume && previous != nil && backup.ContinuesLog(snapshot, previous) {
		c.present = make(map[uint64]wal.SnapshotShard, len(previous.Shards))
		for _, s := range previous.Shards {
			c.present[s.ID] = s
		}
	}
	return c, nil
}

// write sends the data that the lane's file lacks, and then the snapshot.
func (r *backupRun) write(ctx context.Context, c *capturedLane) error {
	opening := byte(backup.FrameFileResume)
	if c.present == nil {
		opening = backup.FrameFileStart
		delete(r.snapshots, c.id)
	}
	if err := backup.WriteFrame(r.w, opening, []byte(datadir.LaneName(c.id))); err != nil {
		return err
	}
	if _, err := c.buffered.WriteTo(r.w); err != nil {
		return err
	}
	c.w = r.w
	c.compacted = r.source.compactedShards(c.snapshot)
	if err := c.writeData(ctx, c.snapshot, c.isChangelog); err != nil {
		return err
	}
	if len(c.starts) > 0 {
		current, _, err := r.source.Snapshot(ctx, c.id, false)
		if err != nil {
			return err
		}
		if err := c.acceptTrims(c.snapshot, current); err != nil {
			if c.wasOvertakenByTiering(current) { // The next attempt adds the new directories to this file.
				c.skipGaps(c.snapshot)
				r.snapshots[c.id] = c.snapshot
				r.mayResume = true
			}
			return err
		}
	}
	r.snapshots[c.id] = c.snapshot
	r.written.add(c.id, c.moved)
	return backup.WriteFrame(r.w, backup.FrameSnapshot, c.snapshot.Append(nil))
}
