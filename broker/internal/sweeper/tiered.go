package sweeper

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"

	"felix/broker/internal/bucket"
	"felix/broker/internal/model"
	"felix/broker/internal/objstore"
	"felix/broker/internal/tier"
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

// compareShard sweeps a shard's objects in the timelines that its encoded directory refers to. id is a model.ShardID, and
// start is the oldest retained offset. An error ends the sweep.
func (w *sweep) compareShard(ctx context.Context, id uint64, encoded []byte, start record.Offset) error {
	marks, err := w.markDirectory(ctx, id, encoded, start)
	if tier.IsPermanent(err) {
		if page, ok := errors.AsType[*tier.ObjectError](err); ok && errors.Is(err, objstore.ErrNotFound) {
			w.reportMissing(page.Key, 1)
		}
		w.skipShard(id, err)
		return nil
	}
	if err != nil {
		return err
	}
	byTimeline := func(a, b bucket.Key) int { return a.Timeline.Compare(b.Timeline) }
	for _, shard := range slices.SortedFunc(maps.Keys(marks), byTimeline) {
		if err := w.compareListing(ctx, shard, marks[shard]); err != nil {
			return err
		}
		w.compared[shard] = true
	}
	return nil
}

// skipShard protects all objects of a shard whose references are unknown.
func (w *sweep) skipShard(id uint64, cause error) {
	w.unknownShards[id] = true
	w.skip(fmt.Errorf("keep all objects of %s: %w", w.config.Lanes.ShardName(id), cause))
}

// markDirectory returns the random parts of the keys that a directory refers to, indexed by the result of shardOf.
func (w *sweep) markDirectory(ctx context.Context, id uint64, encoded []byte, start record.Offset) (map[bucket.Key][]uint64, error) {
	directory, err := tier.ParseDirectory(encoded)
	if err != nil {
		return nil, err
	}
	marks := map[bucket.Key][]uint64{}
	err = walk(directory, tier.StoreLoader(ctx, w.config.Store), start, func(e tier.Entry) error {
		key, _ := bucket.ParseKey(e.Key())
		if key.Kind != bucket.KindTier || model.ShardID(key.Stream, key.Shard) != id {
			return fmt.Errorf("the directory refers to %s, which does not belong to its shard", e.Key())
		}
		shard := shardOf(key)
		marks[shard] = append(marks[shard], key.Random)
		return nil
	})
	return marks, err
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

// compareListing sweeps the objects of a shard in one timeline, given the random parts of the referenced keys.
func (w *sweep) compareListing(ctx context.Context, shard bucket.Key, marks []uint64) error {
	slices.Sort(marks)
	isListed := make([]bool, len(marks))
	prefix := shard.Timeline.ShardPrefix(shard.Stream, shard.Shard)
	err := w.list(ctx, prefix, func(object objstore.Object, key bucket.Key) error {
		if shardOf(key) != shard {
			return nil
		}
		if i, ok := slices.BinarySearch(marks, key.Random); ok {
			isListed[i] = true
			w.garbage.discardListOf(object.Key)
		} else if w.admitGarbage(object, key) {
			return w.delete(ctx, object)
		}
		return nil
	})
	if err != nil {
		return err
	}
	for i, random := range marks {
		if !isListed[i] {
			w.reportMissing(shard.Timeline.TierKey(shard.Stream, shard.Shard, random), 1)
		}
	}
	return nil
}
