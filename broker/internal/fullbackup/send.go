package fullbackup

import (
	"bytes"
	"context"
	"errors"
	"io"
	"slices"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster"
	"felix/broker/internal/datadir"
	"felix/broker/internal/history"
	"felix/broker/internal/route"
	"felix/core/pace"
	"felix/wal"
	"felix/wal/record"
)

const (
	// maxAttempts limits how often the backup of a lane is restarted; then the backup fails.
	maxAttempts = 10
	// retryStep is by how much the pause grows with each attempt. The pauses add up to more than an election takes.
	retryStep = 100 * time.Millisecond
)

// A Source is a broker's access to the data of its cluster.
type Source struct {
	Catalog      *catalog.Catalog
	Transactions Transactions
	// LaneIDs returns the current data lanes, in a new slice.
	LaneIDs func() []uint64
	// Snapshot returns a snapshot of a local or remote lane, and a function that fetches its data. With confirm, it never
	// returns the outdated snapshot of a deposed leader.
	Snapshot func(ctx context.Context, lane uint64, confirm bool) (*wal.Snapshot, cluster.RangeFetcher, error)
	// ExportCA returns the body of a backup.FrameCA.
	ExportCA func() ([]byte, error)
	// Elapsed is a monotonic clock.
	Elapsed func() time.Duration
}

// Transactions has the methods of txncoord.Coordinator that a cut needs.
type Transactions interface {
	IsInUse() bool
	HoldCommits(ctx context.Context) (release func(context.Context) error, err error)
}

// Send writes a backup to w as frames, and blocks until it is complete. It also sends any error that it returns.
func (src *Source) Send(ctx context.Context, w io.Writer, withCA bool) (err error) {
	defer func() {
		if err != nil { // if this write fails too, the backup is rejected because it has no catalog
			_ = backup.WriteFrame(w, backup.FrameFailure, []byte(err.Error()))
		}
	}()
	if withCA { // fail before the lanes are copied
		if _, err := src.ExportCA(); err != nil {
			return err
		}
	}
	snapshot, err := src.backUpLanes(ctx, w)
	if err != nil {
		return err
	}
	if withCA {
		ca, err := src.ExportCA() // the CA may have been rotated meanwhile
		if err != nil {
			return err
		}
		if err := backup.WriteSingleFrameFile(w, backup.CAFile, backup.FrameCA, ca); err != nil {
			return err
		}
	}
	return backup.WriteSingleFrameFile(w, backup.CatalogFile, backup.FrameCatalog, snapshot)
}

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
		if isTemporary(cause) && pace.Sleep(ctx, time.Duration(attempt)*retryStep) {
			pending = src.LaneIDs() // leaves less to copy after the next cut
			continue
		}
		if cause != nil {
			return nil, cause
		}
		// The lanes and the moves are read after the snapshot, so they include all changes that it has.
		snapshot = src.Catalog.Snapshot()
		pending = run.written.pending(src.LaneIDs(), src.Catalog.MovedShards())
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

// retry calls step until its error is not temporary, at most maxAttempts times.
func retry(ctx context.Context, step func() error) error {
	for attempt := 1; ; attempt++ {
		err := step()
		if !isTemporary(err) || attempt == maxAttempts {
			return err
		}
		if !pace.Sleep(ctx, time.Duration(attempt)*retryStep) {
			return ctx.Err()
		}
	}
}

func isTemporary(err error) bool {
	return errors.Is(err, errDataUnavailable) || errors.Is(err, route.ErrNoLeader) || errors.Is(err, errNoCut)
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
	moved := movedShards(r.source.Catalog.MovedShards())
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
