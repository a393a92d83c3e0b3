package sweeper

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"slices"

	"felix/broker/internal/backup"
	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/bucket"
	"felix/wal/record"
)

const (
	garbageVersion = 1
	hashBytes      = 8
	// maxGarbageObjects limits the entries of all garbage lists, to 96 MiB of memory and to 128 TiB in objects of the
	// default size. Further objects wait until earlier lists are finished.
	maxGarbageObjects = 1 << 22
)

// garbage holds the garbage lists during a sweep.
type garbage struct {
	lists   []*garbageList
	entries []garbageEntry // of all lists, sorted by hash
	added   []uint64       // the hashes for this sweep's list
}

type garbageList struct {
	objstore.Object
	isNeeded bool // one of its objects remains
	isWrong  bool // a directory refers to one of its objects
}

type garbageEntry struct {
	hash           uint64
	list           *garbageList
	isUnreferenced bool // the comparison with its shard's directory has shown that
}

func hashKey(key string) uint64 {
	sum := sha256.Sum256([]byte(key))
	return binary.BigEndian.Uint64(sum[:])
}

func encodeGarbage(hashes []uint64) []byte {
	content := append(make([]byte, 0, 1+len(hashes)*hashBytes), garbageVersion)
	for _, hash := range hashes {
		content = binary.BigEndian.AppendUint64(content, hash)
	}
	return content
}

// addEntries decodes the content of a list. It ignores the entries beyond maxGarbageObjects.
func (g *garbage) addEntries(list *garbageList, content []byte) error {
	if len(content) > 0 && content[0] != garbageVersion {
		return fmt.Errorf("read %s: the list has version %d: %w", list.Key, content[0], record.ErrUnknownFormat)
	}
	if len(content)%hashBytes != 1 {
		return fmt.Errorf("read %s: %w: the list has %d bytes", list.Key, backup.ErrCorrupt, len(content))
	}
	count := min(len(content)/hashBytes, maxGarbageObjects-len(g.entries))
	g.entries = slices.Grow(g.entries, count)
	for hash := range slices.Chunk(content[1:][:count*hashBytes], hashBytes) {
		g.entries = append(g.entries, garbageEntry{hash: binary.BigEndian.Uint64(hash), list: list})
	}
	return nil
}

// entryOf returns the entry of key in the earliest stored list that has it, or nil.
func (g *garbage) entryOf(key string) *garbageEntry {
	i, ok := slices.BinarySearchFunc(g.entries, hashKey(key), func(e garbageEntry, hash uint64) int {
		return cmp.Compare(e.hash, hash)
	})
	if !ok {
		return nil
	}
	return &g.entries[i]
}

// listOf returns the earliest stored list that has key, or nil.
func (g *garbage) listOf(key string) *garbageList {
	if e := g.entryOf(key); e != nil {
		return e.list
	}
	return nil
}

func (g *garbage) isUnreferenced(key string) bool {
	e := g.entryOf(key)
	return e != nil && e.isUnreferenced && !e.list.isWrong
}

func (g *garbage) keepListOf(key string) {
	if list := g.listOf(key); list != nil {
		list.isNeeded = true
	}
}

func (g *garbage) discardListOf(key string) {
	if list := g.listOf(key); list != nil {
		list.isWrong = true
	}
}

// loadGarbage reads the timeline's lists. An unreadable list counts as empty, so that its objects enter a new list.
func (w *sweep) loadGarbage(ctx context.Context) error {
	g := &w.garbage
	err := w.list(ctx, w.timeline.GarbagePrefix(), func(object objstore.Object, key bucket.Key) error {
		if key.Kind != bucket.KindGarbage {
			return nil
		}
		list := &garbageList{Object: object}
		g.lists = append(g.lists, list)
		content, err := backup.Get(ctx, w.config.Store, object.Key)
		if err == nil {
			err = g.addEntries(list, content)
		}
		if isUnreadable(err) {
			w.skip(fmt.Errorf("%w; some deletions are delayed, and no action is needed", err))
			return nil
		}
		return err
	})
	slices.SortFunc(g.entries, func(a, b garbageEntry) int {
		if a.hash != b.hash {
			return cmp.Compare(a.hash, b.hash)
		}
		return a.list.Modified.Compare(b.list.Modified)
	})
	return err
}

// markUnreferenced is like admitGarbage, but leaves the deletion to sweepRest, which knows the retained points.
func (w *sweep) markUnreferenced(object objstore.Object, key bucket.Key) {
	if e := w.garbage.entryOf(object.Key); e != nil {
		e.isUnreferenced = true
	} else {
		w.admitGarbage(object, key)
	}
}

// admitGarbage takes a tiered object that no live directory refers to, and reports whether its deletion is due.
// An object that is in no list yet enters this sweep's list.
func (w *sweep) admitGarbage(object objstore.Object, key bucket.Key) (isDue bool) {
	if !w.maySweep(key) || !w.isOld(object) {
		return false
	}
	g := &w.garbage
	if list := g.listOf(object.Key); list != nil {
		return w.oldestPoint.Sub(list.Modified) >= w.config.Settings.Grace
	}
	if len(g.entries)+len(g.added) < maxGarbageObjects {
		g.added = append(g.added, hashKey(object.Key))
	} else if w.skipped == nil {
		w.skip(fmt.Errorf("more than %d objects await their deletion, so the others are deleted late", maxGarbageObjects))
	}
	return false
}

// saveGarbage deletes the finished and the wrong lists, and stores this sweep's list.
func (w *sweep) saveGarbage(ctx context.Context) error {
	for _, list := range w.garbage.lists {
		if list.isNeeded && !list.isWrong {
			continue
		}
		if err := w.delete(ctx, list.Object); err != nil {
			return err
		}
	}
	if len(w.garbage.added) == 0 {
		return nil
	}
	if err := w.confirmOwnership(ctx); err != nil {
		return err
	}
	_, err := backup.Put(ctx, w.config.Store, w.timeline.GarbageKey(w.config.Random()), encodeGarbage(w.garbage.added))
	w.skip(err)
	return nil
}
