package sweeper

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"felix/broker/internal/base/parallel"
	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/bucket"
)

const (
	// batchObjects is the number of deletions that share a confirmation of the ownership.
	batchObjects = 256
	// parallelRequests leaves half of objstore.Client's slots for listings and deletions to other users.
	parallelRequests = 8
)

// A sweep holds the state of one call of Sweeper.Sweep. Its times are on the store's clock.
type sweep struct {
	*Sweeper
	timeline    bucket.Timeline
	record      bucket.Record
	points      []listedPoint // in the order of their keys
	now         time.Time     // when the newest point was stored
	steadyNow   time.Time     // like now, but without a recent forward jump of the store's clock
	oldestPoint time.Time     // when the oldest retained point was stored

	incompletePoints []listedPoint     // are not in points
	earlierTimelines []bucket.Timeline // those with a claim

	hasUnreadPoint bool
	listedUpTo     map[bucket.Key]uint64 // the number after the last listed object, by key of pointMarks.runs
	garbage        garbage
	unknownShards  map[uint64]bool     // by model.ShardID; the shard's references could not be determined
	compared       map[bucket.Key]bool // see shardOf; step 2 has handled these objects

	suspected                          map[bucket.Key]*suspect        // see markOf
	backupMarks                        map[bucket.Key]objstore.Object // the marks of chains and catalogs
	losses                             []loss
	keepsAllPoints, hasRequestedRepair bool

	deletions []objstore.Object
	inventory Inventory
	skipped   error // the first reason for which a part of the sweep was omitted
}

// run follows the steps in doc.go. The present is determined before any reference is read.
func (w *sweep) run(ctx context.Context) (err error) {
	w.timeline, err = w.config.Confirm(ctx)
	if err != nil {
		return err
	}
	w.record = w.config.Record()
	steps := []func(context.Context) error{
		w.listPoints, w.loadGarbage, w.loadSuspects, w.compareShards, w.saveSuspects,
		w.expirePoints, w.sweepRest, w.saveGarbage, w.sweepUnfinished,
	}
	for _, step := range steps {
		if err := step(ctx); err != nil {
			return err
		}
		if err := w.flushDeletions(ctx); err != nil {
			return err
		}
	}
	return w.skipped
}

// skip records an error that does not end the sweep. It ignores nil.
func (w *sweep) skip(err error) { w.skipped = cmp.Or(w.skipped, err) }

// list calls visit for each object below prefix. The parsed key is zero if this build would not write it.
func (w *sweep) list(ctx context.Context, prefix string, visit func(objstore.Object, bucket.Key) error) error {
	for object, err := range w.config.Store.List(ctx, prefix) {
		if err != nil {
			return err
		}
		key, _ := bucket.ParseKey(object.Key)
		if err := visit(object, key); err != nil {
			return err
		}
	}
	return nil
}

// sweepRest handles the objects that the earlier steps have not handled, and publishes the inventory.
func (w *sweep) sweepRest(ctx context.Context) error {
	w.listedUpTo = map[bucket.Key]uint64{}
	visit := func(object objstore.Object, key bucket.Key) error {
		if w.isDeletable(object, key) {
			return w.delete(ctx, object)
		}
		w.inventory.Objects++
		w.inventory.Bytes += object.Bytes
		if !key.Timeline.IsZero() && key.Timeline != w.timeline {
			w.inventory.InheritedBytes += object.Bytes
		}
		return nil
	}
	for _, prefix := range []string{bucket.DataPrefix, bucket.ProbesPrefix} {
		if err := w.list(ctx, prefix, visit); err != nil {
			return err
		}
	}
	for run, mark := range w.marks.runs {
		w.checkListedUpTo(run, mark.objects)
	}
	w.update(func(status *Status) { status.Inventory = w.inventory })
	return nil
}

// sweepUnfinished deletes the remains of interrupted puts.
func (w *sweep) sweepUnfinished(ctx context.Context) error {
	return w.list(ctx, objstore.UnfinishedPrefix, func(object objstore.Object, _ bucket.Key) error {
		if !w.isOld(object) {
			return nil
		}
		return w.delete(ctx, object)
	})
}

// isDeletable decides about an object in the listing of sweepRest, and records that it exists.
func (w *sweep) isDeletable(object objstore.Object, key bucket.Key) bool {
	switch {
	case key.Kind == 0:
		return false
	case key.Kind == bucket.KindProbe:
		return w.isOld(object)
	case key.Kind == bucket.KindTier:
		isDue := (w.isOutsideDirectories(key) || w.garbage.isUnreferenced(object.Key)) && w.admitGarbage(object, key)
		if !isDue {
			w.garbage.keepListOf(object.Key)
		}
		return isDue
	case key.Timeline != w.timeline:
		return w.maySweep(key) && w.isOld(object)
	case key.Kind == bucket.KindLane || key.Kind == bucket.KindCatalog:
		return !w.matchPoints(key) && !w.hasUnreadPoint && w.isOld(object)
	}
	return false // points, marks and garbage lists have steps of their own
}

func (w *sweep) isOld(object objstore.Object) bool {
	return !object.Modified.IsZero() && w.steadyNow.Sub(object.Modified) >= w.config.Settings.Grace
}

// maySweep reports whether an object belongs to the cluster's timeline or has been released.
func (w *sweep) maySweep(key bucket.Key) bool {
	if key.Timeline != w.timeline && w.keepsAllPoints {
		return false
	}
	if key.Kind == bucket.KindTier && key.Timeline != w.timeline && w.record.Released != w.timeline {
		return false // the points of a timeline that is still kept may have inherited the object
	}
	return key.Timeline.Compare(w.timeline) <= 0 && w.record.MaySweep(key.Timeline)
}

// reportMissing records count missing objects, the first of which has the given key.
func (w *sweep) reportMissing(key string, count int) {
	w.inventory.MissingObjects += count
	w.inventory.FirstMissing = cmp.Or(w.inventory.FirstMissing, key)
}

// delete queues an object for deletion, and flushes a full queue.
func (w *sweep) delete(ctx context.Context, object objstore.Object) error {
	w.deletions = append(w.deletions, object)
	if len(w.deletions) < batchObjects {
		return nil
	}
	return w.flushDeletions(ctx)
}

func (w *sweep) flushDeletions(ctx context.Context) error {
	batch := w.deletions
	w.deletions = nil
	if len(batch) == 0 {
		return nil
	}
	if err := w.confirmOwnership(ctx); err != nil {
		return err
	}
	return inParallel(batch, func(object objstore.Object) error {
		if err := w.config.Store.Delete(ctx, object.Key); err != nil {
			return err
		}
		w.update(func(status *Status) {
			status.DeletedObjects++
			status.DeletedBytes += uint64(object.Bytes)
		})
		return nil
	})
}

func (w *sweep) confirmOwnership(ctx context.Context) error {
	timeline, err := w.config.Confirm(ctx)
	if err == nil && timeline != w.timeline {
		return fmt.Errorf("sweep timeline %s: the cluster has changed to timeline %s", w.timeline, timeline)
	}
	return err
}

// inParallel divides items among parallelRequests goroutines, each of which stops at its first error. It waits for
// them, and returns one of the errors.
func inParallel[T any](items []T, do func(T) error) error {
	errs := make([]error, min(len(items), parallelRequests))
	parallel.ForEach(len(errs), len(errs), func(worker int) {
		for i := worker; i < len(items) && errs[worker] == nil; i += len(errs) {
			errs[worker] = do(items[i])
		}
	})
	return cmp.Or(errs...)
}
