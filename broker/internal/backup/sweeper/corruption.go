package sweeper

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sort"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/tier"
	"felix/broker/internal/shard/history"
	"felix/wal"
	"felix/wal/record"
)

// This file keeps the restore points that may have the last copy of some data. See "Corruption" in the package
// documentation.

// maxSuspects limits the remembered objects that readers have failed to read.
const maxSuspects = 1024

// A loss is a range of retained offsets of which an old point may have the only good copy.
type loss struct {
	shard    uint64 // see logID
	from, to record.Offset
}

// logID returns the model.ShardID for a storage ID, together with its model.LogIDBits.
func logID(storageID uint64) uint64 { return shardID(storageID) | storageID&model.LogIDBits }

// collectSuspects remembers the objects that readers have failed to read, because their reports end before the next
// sweep. A reader's broker also stores a mark, unless the bucket is full.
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

// hasNewMarks reports whether the bucket has a mark that it did not have at the previous call. It ignores failures of
// the store, which the sweeps report.
func (s *Sweeper) hasNewMarks(ctx context.Context) (hasNew bool) {
	marks := map[string]bool{}
	for object, err := range s.config.Store.List(ctx, s.config.Record().Timeline.CorruptPrefix()) {
		if err != nil {
			return false
		}
		marks[object.Key] = true
		hasNew = hasNew || !s.listedMarks[object.Key]
		if len(marks) == maxSuspects {
			break
		}
	}
	s.listedMarks = marks
	return hasNew
}

// A suspect is a tiered object that a sweep downloads.
type suspect struct {
	mark      objstore.Object // zero unless the bucket has a mark
	report    string          // the key in Sweeper.suspects, if any
	isCorrupt bool            // this sweep has confirmed the corruption
}

// markOf returns the key of the mark for a tiered object of any timeline.
func (w *sweep) markOf(key bucket.Key) bucket.Key {
	key.Kind = bucket.KindCorruptMark
	key.Timeline = w.timeline
	return key
}

// suspectFor returns the suspect for a tiered object or its mark, and adds it if necessary.
func (w *sweep) suspectFor(key bucket.Key) *suspect {
	mark := w.markOf(key)
	w.suspected[mark] = cmp.Or(w.suspected[mark], new(suspect))
	return w.suspected[mark]
}

// loadSuspects combines the stored marks with the reports of readers.
func (w *sweep) loadSuspects(ctx context.Context) error {
	w.collectSuspects()
	w.suspected = map[bucket.Key]*suspect{}
	w.backupMarks = map[bucket.Key]objstore.Object{}
	w.mu.Lock()
	for report := range w.suspects {
		key, _ := bucket.ParseKey(report)
		w.suspectFor(key).report = report
	}
	w.mu.Unlock()
	if err := w.loadInheritedMarks(ctx); err != nil {
		return err
	}
	return w.list(ctx, w.timeline.CorruptPrefix(), func(object objstore.Object, key bucket.Key) error {
		switch key.Kind {
		case bucket.KindCorruptMark:
			w.suspectFor(key).mark = object
		case bucket.KindLaneMark, bucket.KindCatalogMark:
			w.backupMarks[key] = object
		}
		return nil
	})
}

// loadInheritedMarks sets w.earlierTimelines, and adds the tiered objects that they have marked to the suspects.
func (w *sweep) loadInheritedMarks(ctx context.Context) error {
	if w.timeline.Number == 1 {
		return nil
	}
	claims, err := bucket.Claims(ctx, w.config.Store)
	if err != nil {
		return err
	}
	w.earlierTimelines = slices.DeleteFunc(claims, func(t bucket.Timeline) bool { return t.Compare(w.timeline) >= 0 })
	for _, timeline := range w.earlierTimelines {
		err := w.list(ctx, timeline.CorruptPrefix(), func(_ objstore.Object, key bucket.Key) error {
			if key.Kind == bucket.KindCorruptMark {
				w.suspectFor(key)
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// saveSuspects stores a mark for each corrupt object, so that the next leader of the catalog knows it too. It forgets
// the suspects that have proved to be intact or unreferenced.
func (w *sweep) saveSuspects(ctx context.Context) error {
	for key, s := range w.suspected {
		isStored := s.mark.Key != ""
		switch {
		case s.isCorrupt && !isStored:
			if err := backup.PutMark(ctx, w.config.Store, key); err != nil {
				w.skip(err) // A full bucket must still be swept, and the report stays in memory.
				continue
			}
		case s.isCorrupt:
		case w.unknownShards[model.ShardID(key.Stream, key.Shard)]:
			continue
		case isStored:
			if err := w.delete(ctx, s.mark); err != nil {
				return err
			}
		}
		w.mu.Lock()
		delete(w.suspects, s.report)
		w.mu.Unlock()
	}
	return nil
}

// confirmSuspects downloads the given objects from start on, and returns those that are corrupt.
func (w *sweep) confirmSuspects(ctx context.Context, objects []tier.Entry, start record.Offset) ([]tier.Entry, error) {
	slices.SortFunc(objects, func(a, b tier.Entry) int { return cmp.Compare(a.From, b.From) })
	corrupt, err := (&tier.Directory{Entries: objects}).FindCorrupt(ctx, w.config.Store, start)
	for _, object := range corrupt {
		key, _ := bucket.ParseKey(object.Key())
		w.suspectFor(key).isCorrupt = true
	}
	return corrupt, err
}

// recordCorruption takes the corrupt objects and pages of a shard. It asks the shard's leader to repair those with
// local copies, and records the others as losses.
func (w *sweep) recordCorruption(ctx context.Context, id uint64, bounds history.Bounds, corrupt []tier.Entry) {
	w.recordLosses(id, bounds, corrupt)
	corrupt = slices.DeleteFunc(corrupt, func(e tier.Entry) bool { return e.To <= bounds.LiveStart })
	if len(corrupt) == 0 {
		return
	}
	w.hasRequestedRepair = true
	if err := w.config.Lanes.Repair(ctx, id, corrupt); err != nil {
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

// checkNewestPoint calls keepAllPoints unless a restore of the point is likely to succeed, and records the losses of
// its chains. It fails if the store does not respond.
func (w *sweep) checkNewestPoint(ctx context.Context, point *backup.Point) error {
	if err := w.checkMarkedObjects(ctx, point); err != nil {
		return err
	}
	if corruption := w.config.BackupCorruption(); corruption != "" {
		w.keepAllPoints(errors.New(corruption))
		return nil
	}
	if err := w.checkListing(ctx, point.Catalog, backup.Run{Objects: 1}, point.Catalog); err != nil {
		return err
	}
	for _, lane := range point.Lanes {
		for _, r := range lane.Chain.Lost {
			w.losses = append(w.losses, loss{logID(r.Shard), r.From, r.To})
		}
		for _, run := range lane.Chain.Runs {
			lastKey := point.Timeline.LaneKey(lane.ID, run.ID, uint64(run.Objects-1))
			if err := w.checkListing(ctx, point.Timeline.RunPrefix(lane.ID, run.ID), run, lastKey); err != nil {
				return err
			}
		}
	}
	return nil
}

// checkMarkedObjects downloads the objects of the newest point that have marks. It reports those that are corrupt to
// the archiver, and deletes all other marks of the backup.
func (w *sweep) checkMarkedObjects(ctx context.Context, point *backup.Point) error {
	if len(w.backupMarks) == 0 {
		return nil
	}
	for object := range point.Keys() {
		if err := ctx.Err(); err != nil {
			return err
		}
		key, _ := bucket.ParseKey(object)
		mark := key.Mark(w.timeline)
		if _, isMarked := w.backupMarks[mark]; !isMarked {
			continue
		}
		_, err := backup.Get(ctx, w.config.Store, object)
		if isUnreadable(err) {
			delete(w.backupMarks, mark)
			w.keepAllPoints(err)
			w.config.RepairBackup(object, err)
			w.hasRequestedRepair = true
		} else if err != nil {
			return err
		}
	}
	byKey := func(a, b objstore.Object) int { return cmp.Compare(a.Key, b.Key) }
	for _, mark := range slices.SortedFunc(maps.Values(w.backupMarks), byKey) {
		if err := w.delete(ctx, mark); err != nil {
			return err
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

// isAfterStartOf reports whether the log may lack a part of l that an earlier point has.
func (log storedLog) isAfterStartOf(l loss) bool {
	overlaps := func(r wal.MissingRange) bool { return max(r.From, l.from) < min(r.To, l.to) }
	return log.from > l.from || slices.ContainsFunc(log.lost, overlaps)
}

// A pointSearch finds the points that have lost records. It reads each point at most once.
type pointSearch struct {
	*sweep
	logs map[int]map[uint64]storedLog // by the index of the point, and by logID
	err  error
}

// checkLosses calls keepAllPoints if a point may have the only copy of lost records. It keeps the earlier points too,
// because the point that it finds can depend on a corrupt object. It fails if the store does not respond.
func (w *sweep) checkLosses(ctx context.Context) error {
	if len(w.losses) == 0 {
		return nil
	}
	s := pointSearch{sweep: w, logs: map[int]map[uint64]storedLog{}}
	for _, l := range w.losses {
		if i, found := s.pointWith(ctx, l); found {
			w.keepAllPoints(w.lastCopyError(w.points[i], l))
			return nil
		}
	}
	if isUnreadable(s.err) {
		w.keepAllPoints(fmt.Errorf("records may be lost, and an old point is corrupt: %w", s.err))
		return nil
	}
	if s.err != nil {
		return s.err
	}
	return w.checkReleasedTimelines(ctx)
}

// checkReleasedTimelines calls keepAllPoints if a released timeline still has points. The sweep has found a loss, which
// the operator may not have known at the release.
func (w *sweep) checkReleasedTimelines(ctx context.Context) error {
	for _, timeline := range w.earlierTimelines {
		if !w.record.MaySweep(timeline) {
			continue
		}
		for _, err := range w.config.Store.List(ctx, timeline.PointsPrefix()) {
			if err == nil {
				w.keepAllPoints(fmt.Errorf("records of %s may be lost, and timeline %s was released; %s, or delete %s",
					w.config.Lanes.ShardName(w.losses[0].shard), timeline, lossRemedy, timeline.PointsPrefix()))
			}
			return err
		}
	}
	return nil
}

// pointWith returns the index of a point that has a part of a loss which no later point has.
func (s *pointSearch) pointWith(ctx context.Context, l loss) (index int, found bool) {
	newest := len(s.points) - 1
	for newest > 0 && l.from < l.to && s.err == nil {
		// A live log only moves forward, so the point before next has all that earlier points have.
		next := sort.Search(newest+1, func(i int) bool { return s.logOf(ctx, i, l.shard).isAfterStartOf(l) })
		for i := max(next-1, 0); i <= next && i < newest; i++ {
			if s.logOf(ctx, i, l.shard).hasPartOf(l) {
				return i, true
			}
		}
		if next >= newest {
			break
		}
		l.from = max(l.from+1, s.logOf(ctx, next, l.shard).to) // Later points may have the rest.
	}
	return 0, false
}

const lossRemedy = "recover any tiered objects, or copy the records from a restore and then trim the shard"

func (w *sweep) lastCopyError(point listedPoint, l loss) error {
	return fmt.Errorf("offsets %d to %d of %s may be lost, and the last point with such records is %s; %s, "+
		"or delete the manifests up to %s",
		l.from, l.to-1, w.config.Lanes.ShardName(l.shard), point.time.Format(time.RFC3339Nano), lossRemedy, point.Key)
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
			if log.End < all[logID(log.ID)].to {
				continue
			}
			isOfOtherLog := func(r wal.MissingRange) bool { return r.Shard != log.ID }
			lost := slices.DeleteFunc(slices.Clone(lane.Chain.Lost), isOfOtherLog)
			all[logID(log.ID)] = storedLog{log.Start, log.End, lost}
		}
	}
	logs := map[uint64]storedLog{}
	for _, l := range s.losses {
		logs[l.shard] = all[l.shard]
	}
	return logs, nil
}
