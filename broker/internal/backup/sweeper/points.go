package sweeper

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/bucket"
	"felix/wal/record"
)

var errNoPoint = errors.New("the timeline has no restore point")

// pointMarks summarizes the references of the retained points, so that each manifest is downloaded at most once.
type pointMarks struct {
	points map[string]bool // the keys of the manifests that were read
	// runs is indexed by the key of a run's first object. A catalog counts as a run of one object.
	runs map[bucket.Key]runMark
}

type runMark struct {
	objects   uint64
	lastPoint string // the greatest key of a manifest that names the run
}

// retain forgets all points except the given ones, which are sorted and not empty.
func (m *pointMarks) retain(points []listedPoint) {
	oldest := points[0].Key
	maps.DeleteFunc(m.points, func(key string, _ bool) bool { return key < oldest })
	maps.DeleteFunc(m.runs, func(_ bucket.Key, mark runMark) bool { return mark.lastPoint < oldest })
	listed := 0
	for _, point := range points {
		if m.points[point.Key] {
			listed++
		}
	}
	if m.points == nil || listed < len(m.points) { // a manifest has disappeared out of order
		*m = pointMarks{points: map[string]bool{}, runs: map[bucket.Key]runMark{}}
	}
}

// add marks the objects of the point with the given key.
func (m *pointMarks) add(key string, point *backup.Point) {
	mark := func(run bucket.Key, objects int) {
		old := m.runs[run]
		m.runs[run] = runMark{max(old.objects, uint64(objects)), max(old.lastPoint, key)}
	}
	for _, key := range point.Catalogs() {
		if catalog, ok := bucket.ParseKey(key); ok {
			mark(catalog, 1)
		}
	}
	for _, lane := range point.Lanes {
		for _, run := range slices.Concat(lane.Chain.Runs, lane.Pending.Runs) {
			mark(bucket.Key{Kind: bucket.KindLane, Timeline: point.Timeline, Lane: lane.ID, Run: run.ID}, run.Objects)
		}
	}
	m.points[key] = true
}

// A listedPoint is the manifest of a point.
type listedPoint struct {
	objstore.Object
	time time.Time // on the clock of the broker that has stored it
}

// listPoints determines the present.
func (w *sweep) listPoints(ctx context.Context) error {
	err := w.list(ctx, w.timeline.PointsPrefix(), func(object objstore.Object, key bucket.Key) error {
		switch key.Kind {
		case bucket.KindPoint:
			w.points = append(w.points, listedPoint{object, key.Time})
		case bucket.KindIncompletePoint:
			w.incompletePoints = append(w.incompletePoints, listedPoint{object, key.Time})
		}
		return nil
	})
	if err != nil {
		return err
	}
	if len(w.points) == 0 {
		return errNoPoint
	}
	w.now = w.points[len(w.points)-1].Modified
	w.steadyNow = w.now
	var passed time.Duration // on the brokers' clocks
	for i := len(w.points) - 2; i >= 0 && passed < w.config.Settings.Grace; i-- {
		passed += max(w.points[i+1].time.Sub(w.points[i].time), 0)
		if expected := w.points[i].Modified.Add(passed); w.steadyNow.Sub(expected) > w.config.Settings.Grace/2 {
			w.steadyNow = expected
		}
	}
	return nil
}

// firstRetainedPoint returns the index of the oldest point that must stay. It fails if the store does not respond.
func (w *sweep) firstRetainedPoint(ctx context.Context, newest *backup.Point) (int, error) {
	if err := w.checkNewestPoint(ctx, newest); err != nil || w.keepsAllPoints {
		return 0, err
	}
	if err := w.checkLosses(ctx); err != nil || w.keepsAllPoints {
		return 0, err
	}
	first, newestTime := 0, w.points[len(w.points)-1].time
	for i, point := range w.points {
		if min(w.now.Sub(point.Modified), newestTime.Sub(point.time)) >= pointLifetime(w.config.Settings) {
			first = i
		}
	}
	return first, nil
}

// expirePoints marks the objects of the retained points, and deletes the other points.
func (w *sweep) expirePoints(ctx context.Context) error {
	newestKey := w.points[len(w.points)-1].Key
	newest, err := backup.GetPoint(ctx, w.config.Store, newestKey)
	if err != nil {
		return err
	}
	first, err := w.firstRetainedPoint(ctx, newest)
	if err != nil {
		return err
	}
	retained := w.points[first:]
	// The first point is not the earliest if the store's clock was set back.
	byAge := func(a, b listedPoint) int { return a.Modified.Compare(b.Modified) }
	w.oldestPoint = slices.MinFunc(retained, byAge).Modified
	w.inventory.OldestPoint = retained[0].time
	w.inventory.Points = len(retained)

	// An incomplete point expires together with the complete point before it, from which it has its older lanes.
	all := slices.Concat(w.points, w.incompletePoints)
	slices.SortFunc(all, func(a, b listedPoint) int { return strings.Compare(a.Key, b.Key) })
	first = slices.Index(all, retained[0])
	expired, retained := all[:first], all[first:]
	w.marks.retain(retained)
	w.marks.add(newestKey, newest)
	if err := w.markPoints(ctx, retained); err != nil {
		return err
	}
	for _, point := range expired {
		if err := w.delete(ctx, point.Object); err != nil {
			return err
		}
	}
	return nil
}

// markPoints brings the marks up to date. It tolerates unreadable manifests.
func (w *sweep) markPoints(ctx context.Context, retained []listedPoint) error {
	var unread []listedPoint
	for i, point := range retained {
		// A later point with the same objects is retained for at least as long, so its marks cover both points.
		isRepeated := i+1 < len(retained) && haveSameObjects(point.Key, retained[i+1].Key)
		if !w.marks.points[point.Key] && !isRepeated {
			unread = append(unread, point)
		}
	}
	var mu sync.Mutex
	return inParallel(unread, func(object listedPoint) error {
		point, err := backup.GetPoint(ctx, w.config.Store, object.Key)
		mu.Lock()
		defer mu.Unlock()
		switch {
		case err == nil:
			w.marks.add(object.Key, point)
		case isUnreadable(err):
			w.hasUnreadPoint = true
			w.skip(fmt.Errorf("%w; old backups are kept until this restore point expires or you delete it", err))
		default:
			return err
		}
		return nil
	})
}

// haveSameObjects reports whether the keys of two points show that they name the same objects; see package backup.
func haveSameObjects(a, b string) bool {
	first, _ := bucket.ParseKey(a)
	second, _ := bucket.ParseKey(b)
	return first.Random == second.Random
}

// isUnreadable reports whether an error of package backup concerns the object and not the store.
func isUnreadable(err error) bool {
	return errors.Is(err, backup.ErrCorrupt) || errors.Is(err, objstore.ErrNotFound) ||
		errors.Is(err, record.ErrUnknownFormat)
}

// matchPoints reports whether a retained point refers to a listed object. The keys must arrive in their order.
func (w *sweep) matchPoints(key bucket.Key) bool {
	run := key
	run.Number = 0
	if key.Number >= w.marks.runs[run].objects {
		return false
	}
	w.checkListedUpTo(run, key.Number)
	w.listedUpTo[run] = key.Number + 1
	return true
}

// checkListedUpTo reports the objects of a run as missing that follow the last listed object and precede number.
func (w *sweep) checkListedUpTo(run bucket.Key, number uint64) {
	next := run
	next.Number = w.listedUpTo[run]
	if next.Number < number {
		w.reportMissing(next.String(), int(number-next.Number))
	}
}
