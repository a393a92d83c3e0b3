package sweeper

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sort"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/bucket"
	"felix/broker/internal/history"
	"felix/broker/internal/model"
	"felix/broker/internal/objstore"
	"felix/broker/internal/tier"
	"felix/wal"
	"felix/wal/record"
)

// This file keeps the restore points that may have the last copy of some data. See "Corruption" in the package
// documentation.

// maxSuspects limits the remembered objects that readers have failed to read.
const maxSuspects = 1024

// A loss is a range of retained offsets that neither the disks nor an intact tiered object have.
type loss struct {
	shard    uint64 // see model.ShardID
	from, to record.Offset
}

// collectSuspects remembers the objects that readers have failed to read, because their reports end before the next
// sweep.
func (s *Sweeper) collectSuspects() {
	keys := s.config.UnreadableObjects()
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, key := range keys {
		if len(s.suspects) < maxSuspects {
			s.suspects[key] = true
		}
	}
}

// loadSuspects copies the suspects into the sweep.
func (w *sweep) loadSuspects(context.Context) error {
	w.collectSuspects()
	w.mu.Lock()
	defer w.mu.Unlock()
	w.isCorrupt = map[string]bool{}
	for key := range w.suspects {
		w.isCorrupt[key] = false
	}
	return nil
}

// clearSuspects forgets the suspects that have proved to be intact or unreferenced.
func (w *sweep) clearSuspects(context.Context) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	for key, isCorrupt := range w.isCorrupt {
		parsed, _ := bucket.ParseKey(key)
		if !isCorrupt && !w.unknownShards[model.ShardID(parsed.Stream, parsed.Shard)] {
			delete(w.suspects, key)
		}
	}
	return nil
}

// confirmSuspects downloads the given objects from start on, and returns those that are corrupt.
func (w *sweep) confirmSuspects(ctx context.Context, objects []tier.Entry, start record.Offset) ([]tier.Entry, error) {
	slices.SortFunc(objects, func(a, b tier.Entry) int { return cmp.Compare(a.From, b.From) })
	corrupt, err := (&tier.Directory{Entries: objects}).FindCorrupt(ctx, w.config.Store, start)
	for _, object := range corrupt {
		w.isCorrupt[object.Key()] = true
	}
	return corrupt, err
}

// recordCorruption takes the corrupt objects and pages of a shard. It asks the shard's leader to repair those with
// local copies, and records the others as losses.
func (w *sweep) recordCorruption(ctx context.Context, id uint64, bounds history.Bounds, corrupt []tier.Entry) {
	w.recordLosses(id, bounds, corrupt)
	if !slices.ContainsFunc(corrupt, func(e tier.Entry) bool { return e.To > bounds.LiveStart }) {
		return
	}
	w.hasRequestedRepair = true
	if err := w.config.Lanes.Audit(ctx, id); err != nil {
		w.skip(fmt.Errorf("request the repair of the objects of %s: %w", w.config.Lanes.ShardName(id), err))
	}
}

func (w *sweep) recordLosses(id uint64, bounds history.Bounds, entries []tier.Entry) {
	for _, e := range entries {
		l := loss{id, max(e.From, bounds.Start), min(e.To, bounds.LiveStart)}
		if l.from >= l.to {
			continue
		}
		if last := len(w.losses) - 1; last >= 0 && w.losses[last].shard == id && w.losses[last].to == l.from {
			w.losses[last].to = l.to
		} else {
			w.losses = append(w.losses, l)
		}
	}
}

// keepAllPoints stops the expiry of points and the deletion of released timelines for this sweep.
func (w *sweep) keepAllPoints(cause error) {
	w.keepsAllPoints = true
	w.skip(fmt.Errorf("keep all restore points, because an old point may have the only good copy: %w", cause))
}

// checkNewestPoint calls keepAllPoints unless a restore of the point is likely to succeed. It fails if the store does
// not respond.
func (w *sweep) checkNewestPoint(ctx context.Context, point *backup.Point) error {
	if corruption := w.config.BackupCorruption(); corruption != "" {
		w.keepAllPoints(errors.New(corruption))
		return nil
	}
	if err := w.checkListing(ctx, point.Catalog, backup.Run{Objects: 1}, point.Catalog); err != nil {
		return err
	}
	for _, lane := range point.Lanes {
		for _, run := range lane.Chain.Runs {
			lastKey := point.Timeline.LaneKey(lane.ID, run.ID, uint64(run.Objects-1))
			if err := w.checkListing(ctx, point.Timeline.RunPrefix(lane.ID, run.ID), run, lastKey); err != nil {
				return err
			}
		}
	}
	return nil
}

// checkListing compares the objects below prefix, up to lastKey, with the number and the known size of a run.
func (w *sweep) checkListing(ctx context.Context, prefix string, want backup.Run, lastKey string) error {
	if want.Objects == 0 {
		return nil
	}
	var found backup.Run
	err := w.list(ctx, prefix, func(object objstore.Object, key bucket.Key) error {
		if key.Kind != 0 && object.Key <= lastKey {
			found.Objects++
			found.Bytes += object.Bytes
		}
		return nil
	})
	if err == nil && (found.Objects != want.Objects || want.Bytes != 0 && found.Bytes != want.Bytes) {
		w.keepAllPoints(fmt.Errorf("an object of the newest point in %s is missing or has the wrong size", prefix))
	}
	return err
}

// A storedLog describes the records of a shard that a point has in its chains.
type storedLog struct {
	from, to record.Offset
	lost     []wal.MissingRange
}

func (log storedLog) hasPartOf(l loss) bool {
	from, to := max(log.from, l.from), min(log.to, l.to)
	isLost := func(r wal.MissingRange) bool { return r.From <= from && to <= r.To }
	return from < to && !slices.ContainsFunc(log.lost, isLost)
}

// A pointSearch finds the points that have lost records. It reads each point at most once.
type pointSearch struct {
	*sweep
	logs map[int]map[uint64]storedLog // by the index of the point, and by model.ShardID
	err  error
}

// firstNeededPoint returns the index of the first point that has a part of a loss which no later point has, or first if
// that is lower. It fails if the store does not respond.
func (w *sweep) firstNeededPoint(ctx context.Context, first int) (int, error) {
	s := pointSearch{sweep: w, logs: map[int]map[uint64]storedLog{}}
	for _, l := range w.losses {
		if first == 0 {
			break
		}
		// A live log only moves forward, so the last point that starts before the loss has all that earlier points
		// have.
		next := sort.Search(first+1, func(i int) bool { return s.logOf(ctx, i, l.shard).from > l.from })
		for i := max(next-1, 0); i <= next && i < first; i++ {
			if s.logOf(ctx, i, l.shard).hasPartOf(l) {
				first = i
				w.skip(w.lastCopyError(w.points[i], l))
			}
		}
	}
	if isUnreadable(s.err) {
		w.keepAllPoints(fmt.Errorf("tiered objects are corrupt, and so is an old point: %w", s.err))
		return 0, nil
	}
	return first, s.err
}

func (w *sweep) lastCopyError(point listedPoint, l loss) error {
	return fmt.Errorf("keep the restore points from %s on, because they may have the only copy of "+
		"offsets %d to %d of %s; recover the tiered objects, or copy the records from a restore of that time "+
		"and then trim the shard or delete %s",
		point.time.Format(time.RFC3339Nano), l.from, l.to-1, w.config.Lanes.ShardName(l.shard), point.Key)
}

// logOf returns the zero value if the point lacks the shard, and after an error, which it records.
func (s *pointSearch) logOf(ctx context.Context, index int, shard uint64) storedLog {
	if s.logs[index] == nil && s.err == nil {
		s.logs[index], s.err = s.readLogs(ctx, s.points[index].Key)
	}
	return s.logs[index][shard]
}

// readLogs returns the logs of the shards with losses.
func (s *pointSearch) readLogs(ctx context.Context, key string) (map[uint64]storedLog, error) {
	point, err := backup.GetPoint(ctx, s.config.Store, key)
	if err != nil {
		return nil, err
	}
	all := map[uint64]storedLog{}
	for _, lane := range point.Lanes {
		snapshot, err := backup.LastSnapshot(ctx, s.config.Store, point.Timeline, lane)
		if err != nil {
			return nil, err
		}
		for _, log := range snapshot.Shards {
			// The unfinished copy of a move ends earlier than its source.
			if log.ID&model.LogIDBits != 0 || log.End < all[shardID(log.ID)].to {
				continue
			}
			isOfOtherLog := func(r wal.MissingRange) bool { return r.Shard != log.ID }
			lost := slices.DeleteFunc(slices.Clone(lane.Chain.Lost), isOfOtherLog)
			all[shardID(log.ID)] = storedLog{log.Start, log.End, lost}
		}
	}
	logs := map[uint64]storedLog{}
	for _, l := range s.losses {
		logs[l.shard] = all[l.shard]
	}
	return logs, nil
}
