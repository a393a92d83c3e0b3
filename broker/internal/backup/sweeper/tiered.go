package sweeper

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"sync"

	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/tier"
	"felix/broker/internal/shard/history"
	"felix/wal/record"
)

// maxQueuedPages is the number of pages that walk collects before it loads them.
const maxQueuedPages = 4 * parallelRequests

// shardOf returns the part of a tiered object's key that all objects of its shard and timeline share.
func shardOf(key bucket.Key) bucket.Key {
	key.Random = 0
	return key
}

// isOutsideDirectories reports whether it is known that no directory refers to an object in the shard and timeline of key.
func (w *sweep) isOutsideDirectories(key bucket.Key) bool {
	return !w.compared[shardOf(key)] && !w.unknownShards[model.ShardID(key.Stream, key.Shard)]
}

// A mark stands for an object or a page that a directory refers to.
type mark struct {
	random uint64 // of the key
	bytes  int64
}

// references is the result of a walk of a directory.
type references struct {
	marks    map[bucket.Key][]mark // indexed by the result of shardOf
	suspects []tier.Entry          // the objects that have marks or reports
	lost     []tier.Entry          // the objects of the offsets that were lost before their upload
}

// compareShard compares a shard's objects with its encoded directory, in the timelines that the directory refers to. id
// is a model.ShardID. An error ends the sweep.
func (w *sweep) compareShard(ctx context.Context, id uint64, encoded []byte, bounds history.Bounds) error {
	directory, err := tier.ParseDirectory(encoded)
	if err != nil {
		w.skipShard(id, err)
		return nil
	}
	// The recovery of a lane skips a corrupt slot in the active segment, which leaves an earlier directory.
	if bounds.Start < bounds.End && (directory.Start() > bounds.Start || directory.End() < bounds.End) {
		w.skipShard(id, errNoDirectory)
		w.keepsAllPoints = true
		return nil
	}
	missingBefore := w.inventory.MissingObjects
	refs, walkErr := w.markDirectory(ctx, id, directory, bounds.Start)
	switch {
	case walkErr == nil:
		err = w.compareListings(ctx, refs.marks)
	case tier.IsPermanent(walkErr):
		if page, ok := errors.AsType[*tier.ObjectError](walkErr); ok && errors.Is(walkErr, objstore.ErrNotFound) {
			w.reportMissing(page.Key, 1)
		}
		w.skipShard(id, walkErr)
	default:
		err = walkErr
	}
	if err != nil {
		return err
	}
	corrupt, err := w.confirmSuspects(ctx, refs.suspects, bounds.Start)
	var missing []tier.Entry
	if err == nil && (walkErr != nil || w.inventory.MissingObjects > missingBefore) {
		missing, err = directory.FindMissing(ctx, w.config.Store, bounds.Start)
	}
	if err != nil {
		return err
	}
	corrupt = slices.DeleteFunc(corrupt, func(e tier.Entry) bool { return slices.Contains(missing, e) })
	for _, e := range corrupt {
		w.reportMissing(e.Key(), 1)
	}
	corrupt = append(corrupt, missing...)
	w.recordLosses(id, bounds, refs.lost)
	w.recordCorruption(ctx, id, bounds, corrupt)
	return nil
}

func (w *sweep) compareListings(ctx context.Context, marks map[bucket.Key][]mark) error {
	byTimeline := func(a, b bucket.Key) int { return a.Timeline.Compare(b.Timeline) }
	for _, shard := range slices.SortedFunc(maps.Keys(marks), byTimeline) {
		if err := w.compareListing(ctx, shard, marks[shard]); err != nil {
			return err
		}
		w.compared[shard] = true
	}
	return nil
}

// skipShard protects all objects of a shard whose references are unknown. Any of them may be lost, so it also keeps
// the points that have records of the shard which later points lack.
func (w *sweep) skipShard(id uint64, cause error) {
	w.unknownShards[id] = true
	w.losses = append(w.losses, loss{id, 0, math.MaxUint64})
	w.skip(fmt.Errorf("keep all objects of %s, and the restore points with its old records: %w",
		w.config.Lanes.ShardName(id), cause))
}

// markDirectory walks a directory from the oldest retained offset on. After an error, the result is incomplete.
func (w *sweep) markDirectory(
	ctx context.Context, id uint64, directory *tier.Directory, start record.Offset,
) (references, error) {
	refs := references{marks: map[bucket.Key][]mark{}}
	err := walk(directory, tier.StoreLoader(ctx, w.config.Store), start, func(e tier.Entry) error {
		key, _ := bucket.ParseKey(e.Key())
		if key.Kind != bucket.KindTier || model.ShardID(key.Stream, key.Shard) != id {
			return fmt.Errorf("the directory refers to %s, which does not belong to its shard", e.Key())
		}
		shard := shardOf(key)
		refs.marks[shard] = append(refs.marks[shard], mark{key.Random, e.ObjectBytes()})
		if w.suspected[w.markOf(key)] != nil && e.Level == tier.LevelObject {
			refs.suspects = append(refs.suspects, e)
		}
		if e.StoredBytes == 0 {
			refs.lost = append(refs.lost, e)
		}
		return nil
	})
	return refs, err
}

// walk is like Directory.Walk, but loads the pages of the lowest level in parallel. The calls of visit do not overlap.
func walk(directory *tier.Directory, load tier.Loader, start record.Offset, visit func(tier.Entry) error) error {
	var mu sync.Mutex
	walkPage := func(page tier.Entry) error {
		subtree := tier.Directory{Entries: []tier.Entry{page}}
		return subtree.Walk(load, start, func(e tier.Entry) error {
			mu.Lock()
			defer mu.Unlock()
			return visit(e)
		})
	}
	var pages []tier.Entry
	err := directory.Walk(load, start, func(e tier.Entry) error {
		if e.Level != tier.LevelPage {
			return visit(e)
		}
		pages = append(pages, e)
		if len(pages) == maxQueuedPages {
			if err := inParallel(pages, walkPage); err != nil {
				return err
			}
			pages = pages[:0]
		}
		return tier.SkipPage
	})
	if err != nil {
		return err
	}
	return inParallel(pages, walkPage)
}

// compareListing finds the unreferenced and the missing objects of a shard in one timeline. An object of the wrong size
// counts as missing.
func (w *sweep) compareListing(ctx context.Context, shard bucket.Key, marks []mark) error {
	byKey := func(a, b mark) int { return cmp.Compare(a.random, b.random) }
	slices.SortFunc(marks, byKey)
	marks = slices.Compact(marks) // a repair can leave two entries for one node
	isListed := make([]bool, len(marks))
	prefix := shard.Timeline.ShardPrefix(shard.Stream, shard.Shard)
	err := w.list(ctx, prefix, func(object objstore.Object, key bucket.Key) error {
		if shardOf(key) != shard {
			return nil
		}
		if i, ok := slices.BinarySearchFunc(marks, mark{random: key.Random}, byKey); ok {
			isListed[i] = object.Bytes == marks[i].bytes
			w.garbage.discardListOf(object.Key)
		} else {
			w.markUnreferenced(object, key)
		}
		return nil
	})
	if err != nil {
		return err
	}
	for i, m := range marks {
		if !isListed[i] {
			w.reportMissing(shard.Timeline.TierKey(shard.Stream, shard.Shard, m.random), 1)
		}
	}
	return nil
}
