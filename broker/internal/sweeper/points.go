package sweeper

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"

	"felix/broker/internal/backup"
	"felix/broker/internal/bucket"
	"felix/broker/internal/clocks"
	"felix/broker/internal/objstore"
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
func (m *pointMarks) retain(points []objstore.Object) {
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
	if catalog, ok := bucket.ParseKey(point.Catalog); ok {
		mark(catalog, 1)
	}
	for _, lane := range point.Lanes {
		for _, run := range slices.Concat(lane.Chain.Runs, lane.Pending.Runs) {
			mark(bucket.Key{Kind: bucket.KindLane, Timeline: point.Timeline, Lane: lane.ID, Run: run.ID}, run.Objects)
		}
	}
	m.points[key] = true
}

// expirePoints determines the present, marks the objects of the retained points, and deletes the other points.
func (w *sweep) expirePoints(ctx context.Context) error {
	var points []objstore.Object
	err := w.list(ctx, w.timeline.PointsPrefix(), func(object objstore.Object, key bucket.Key) error {
		if key.Kind == bucket.KindPoint {
			points = append(points, object)
		}
		return nil
	})
	if err != nil {
		return err
	}
	if len(points) == 0 {
		return errNoPoint
	}
	w.now = points[len(points)-1].Modified
	newest, _ := bucket.ParseKey(points[len(points)-1].Key)
	first, lifetime := 0, pointLifetime(w.config.Settings)
	for i, point := range points {
		// The brokers' clocks must agree, because the store's clock may have jumped forward.
		key, _ := bucket.ParseKey(point.Key)
		if w.now.Sub(point.Modified) >= lifetime && newest.Time.Sub(key.Time).Abs() >= lifetime-clocks.MaxSkew {
			first = i
		}
	}
	expired, retained := points[:first], points[first:]
	// The first point is not the earliest if the store's clock was set back.
	w.oldestPoint = slices.MinFunc(retained, func(a, b objstore.Object) int { return a.Modified.Compare(b.Modified) }).Modified
	oldest, _ := bucket.ParseKey(retained[0].Key)
	w.inventory.OldestPoint = oldest.Time
	w.inventory.Points = len(retained)

	if err := w.markPoints(ctx, retained); err != nil {
		return err
	}
	for _, point := range expired {
		if err := w.delete(ctx, point); err != nil {
			return err
		}
	}
	return nil
}

// markPoints brings the marks up to date. It tolerates unreadable manifests, except for the newest.
func (w *sweep) markPoints(ctx context.Context, retained []objstore.Object) error {
	w.marks.retain(retained)
	newest := retained[len(retained)-1].Key
	var unread []objstore.Object
	for i, point := range retained {
		// A later point with the same objects is retained for at least as long, so its marks cover both points.
		isRepeated := i+1 < len(retained) && haveSameObjects(point.Key, retained[i+1].Key)
		if !w.marks.points[point.Key] && !isRepeated {
			unread = append(unread, point)
		}
	}
	var mu sync.Mutex
	return inParallel(unread, func(object objstore.Object) error {
		point, err := backup.GetPoint(ctx, w.config.Store, object.Key)
		mu.Lock()
		defer mu.Unlock()
		switch {
		case err == nil:
			w.marks.add(object.Key, point)
		case isUnreadable(err) && object.Key != newest:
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
