package cluster

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"sync"

	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal"
)

// laneFiles opens and inspects the logs in Config.Dir, and marks the directories of lost and diverged replicas.
type laneFiles struct {
	environment
	stopNode context.CancelFunc
}

// LaneDir returns the directory under root that holds the log of a lane.
func LaneDir(root string, lane uint64) string {
	if lane == replicate.CatalogLane {
		return root + "/catalog"
	}
	return fmt.Sprintf("%s/lane-%d", root, lane)
}

// dirAndOptions returns the directory and the options with which to open the log of a lane.
func (f *laneFiles) dirAndOptions(lane *placement.Lane) (dir string, opts wal.Options) {
	return LaneDir(f.Dir, lane.ID), f.LogOptions(lane.ID, f.Catalog.Lane(lane).Host())
}

// openLog opens the log of a lane's replica. It logs any tail that recovery discards. If the node
// stops meanwhile, the error wraps context.Canceled.
func (f *laneFiles) openLog(lane *placement.Lane) (log *wal.Lane, recovered *wal.Recovered, err error) {
	dir, opts := f.dirAndOptions(lane)
	opts.Progress = func(done, total int) error {
		if f.RecoveryProgress != nil && f.RecoveryProgress(lane.ID, done, total) != nil {
			f.stopNode()
		}
		return f.ctx.Err()
	}
	// The log's goroutines inherit the label of a separate goroutine, so the caller keeps its own.
	var opener sync.WaitGroup
	opener.Go(func() {
		f.Catalog.Lane(lane).Host().Loop().ID().LabelGoroutine()
		log, recovered, err = wal.Open(dir, opts)
	})
	opener.Wait()
	if err == nil {
		f.logDiscardedTail(lane.ID, recovered)
	}
	return log, recovered, err
}

// logDiscardedTail logs a tail that recovery has discarded, and the consequence for elections.
func (f *laneFiles) logDiscardedTail(lane uint64, recovered *wal.Recovered) {
	if cut := recovered.DiscardedTail; cut != nil {
		f.Log.Warn("log: discarded a torn or corrupt tail", "lane", lane, "segment", cut.Segment,
			"byte", cut.Position, "bytes", cut.Bytes, "synced_groups", cut.SyncedGroupCount)
	}
	if recovered.UncertainTail != nil {
		f.Log.Warn("log: this replica may have lost acknowledged entries; it does not vote for a shorter "+
			"log until it has heard from a leader or from all other replicas", "lane", lane)
	}
}

// A storedLog describes the log in a lane's directory.
type storedLog struct {
	lastEntry       wal.EntryID // including uncommitted entries
	membersRevision uint64
	isEmpty         bool // it has no records, snapshot slots or uncommitted entries
}

// inspectLog opens and closes the log of a closed replica.
func (f *laneFiles) inspectLog(lane *placement.Lane) (stored storedLog, err error) {
	log, recovered, err := f.openLog(lane)
	if err != nil {
		return stored, err
	}
	defer log.Close()
	snapshot := log.SnapshotOffCore()
	stored.lastEntry = snapshot.LastEntry()
	if n := len(recovered.PendingEntries); n > 0 {
		last := recovered.PendingEntries[n-1]
		stored.lastEntry = wal.EntryID{Index: last.Index, Term: last.Term}
	}
	hasData := func(s wal.SnapshotShard) bool { return s.End > s.Start || len(s.Slots) > 0 }
	stored.isEmpty = len(recovered.PendingEntries) == 0 && !slices.ContainsFunc(snapshot.Shards, hasData)
	members, _ := replicate.ParseMembers(snapshot.Members) // Unreadable members count as the oldest.
	stored.membersRevision = members.Revision
	return stored, nil
}

// unreadableLogEnd is the placeholder that is reported as the last entry of an unreadable log. It
// is so low that a forced recovery chooses this log only if there is no other.
var unreadableLogEnd = wal.EntryID{Index: 1}

// lastEntryOnDisk returns the last log entry of a closed replica, or unreadableLogEnd.
func (f *laneFiles) lastEntryOnDisk(lane *placement.Lane) wal.EntryID {
	stored, err := f.inspectLog(lane)
	if err != nil {
		return unreadableLogEnd
	}
	return stored.lastEntry
}

// A marker is an empty file in the directory of a lane. Its name consists of this prefix and the ID of a replica.
type marker string

const (
	// A replica that is marked as lost never rejoins its Raft group.
	lostMarker marker = "lost-"
	// The node neither opens nor deletes the log in a directory with a diverged marker.
	divergedMarker marker = "diverged-"
)

func (m marker) fileName(replicaID uint64) string { return fmt.Sprintf("%s%x", m, replicaID) }

// isAmong reports whether the file names of a lane's directory include the marker of any replica.
func (m marker) isAmong(names ...string) bool {
	return slices.ContainsFunc(names, func(name string) bool { return strings.HasPrefix(name, string(m)) })
}

// createMarkerFile durably creates an empty file in the directory of a lane.
func (f *laneFiles) createMarkerFile(lane *placement.Lane, name string) error {
	dir, opts := f.dirAndOptions(lane)
	if err := opts.FS.MkdirAll(dir); err != nil {
		return err
	}
	file, err := opts.FS.Create(dir + "/" + name)
	if err != nil {
		return err
	}
	return errors.Join(file.Close(), opts.FS.SyncDir(dir))
}

// errStillDiverged is the error for a directory with a diverged marker.
var errStillDiverged = fmt.Errorf("%w (detected before this start)", replicate.ErrDiverged)

// withDivergedAdvice adds the remedy to an error that wraps replicate.ErrDiverged. It returns other
// errors unchanged.
func (f *laneFiles) withDivergedAdvice(lane *placement.Lane, err error) error {
	if !errors.Is(err, replicate.ErrDiverged) {
		return err
	}
	return fmt.Errorf("%w; the replica is stopped, and %s may hold acknowledged records that the cluster "+
		"has lost; stop this broker, move that directory elsewhere for `felix wal` to read, and start the "+
		"broker to rebuild the replica", err, LaneDir(f.Dir, lane.ID))
}

// deleteLaneFiles deletes the files of the replica in dir, and leaves files that felix did not create. It fails with
// replicate.ErrDiverged for a diverged replica. Its callers are in kept.go.
func deleteLaneFiles(fsys wal.FS, dir string) error {
	names, err := fsys.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) || err == nil && len(names) == 0 {
		return nil
	}
	if divergedMarker.isAmong(names...) {
		return errStillDiverged
	}
	for _, name := range names {
		if wal.IsLaneFile(name) || lostMarker.isAmong(name) {
			err = errors.Join(err, fsys.Remove(dir+"/"+name))
		}
	}
	return errors.Join(err, fsys.SyncDir(dir))
}
