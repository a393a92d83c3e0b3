package tier

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"path"
	"slices"

	"felix/broker/internal/base/parallel"
	"felix/broker/internal/objstore"
	"felix/wal/record"
)

const (
	// Verify reads verifyRequests objects at a time, in requests of up to verifyRequestBytes or one block.
	verifyRequests     = 4
	verifyRequestBytes = 4 << 20
	// VerifyMemoryBytes is the memory that a call of Verify needs, unless it meets very large blocks.
	VerifyMemoryBytes = verifyRequests * verifyRequestBytes
)

// Verified is the result of Verify for one object.
type Verified struct {
	End  record.Offset // of the intact blocks
	Next Entry         // the first block that was not wanted, or zero
	Err  error         // nil or an *ObjectError
}

// Verify downloads the index of each object, and compares its blocks with their checksums. It starts with the block
// that contains from, and stops at the first block of an object for which isWanted is false. It blocks on the store,
// and calls isWanted concurrently.
func Verify(
	ctx context.Context, store objstore.Store, objects []Entry, from record.Offset, isWanted func(Entry) bool,
) []Verified {
	results := make([]Verified, len(objects))
	parallel.ForEach(len(objects), verifyRequests, func(i int) {
		results[i] = verifyObject(ctx, store, objects[i], from, isWanted)
	})
	return results
}

func verifyObject(
	ctx context.Context, store objstore.Store, object Entry, from record.Offset, isWanted func(Entry) bool,
) Verified {
	v := Verified{End: max(from, object.From)}
	blocks, err := StoreLoader(ctx, store).children(object)
	if err != nil {
		v.Err = err
		return v
	}
	blocks[len(blocks)-1].To = object.To // the last block can extend beyond a clipped entry
	blocks = EntriesFrom(blocks, from)
	if i := slices.IndexFunc(blocks, func(block Entry) bool { return !isWanted(block) }); i >= 0 {
		v.Next = blocks[i]
		blocks = blocks[:i]
	}
	for len(blocks) > 0 {
		count := 1
		for count < len(blocks) && blocks[count].ObjectBytes()-blocks[0].Position <= verifyRequestBytes {
			count++
		}
		if err := verifyBlocks(ctx, store, blocks[:count]); err != nil {
			v.Err = err
			return v
		}
		v.End = blocks[count-1].To
		blocks = blocks[count:]
	}
	return v
}

// verifyBlocks reads consecutive blocks of an object in one request.
func verifyBlocks(ctx context.Context, store objstore.Store, blocks []Entry) error {
	first, last := blocks[0], blocks[len(blocks)-1]
	data, err := store.Get(ctx, first.key, first.Position, last.ObjectBytes()-first.Position)
	if err != nil {
		return first.errorOf(err)
	}
	for _, block := range blocks {
		length := min(block.Length, int64(len(data)))
		if err := block.check(data[:length]); err != nil {
			return block.errorOf(err)
		}
		data = data[length:]
	}
	return nil
}

// FindMissing returns the unreadable pages and the objects that listings of the store lack or show with another size.
// It covers the offsets from start on, orders the result by offset, and downloads only pages. It blocks on the store,
// and fails if the store does not respond.
func (d *Directory) FindMissing(ctx context.Context, store objstore.Store, start record.Offset) ([]Entry, error) {
	unlisted := map[string][]Entry{} // by key
	prefixes := map[string]bool{}    // a shard has one in each timeline
	missing, err := d.walkObjects(ctx, store, start, func(e Entry) error {
		prefix, _ := path.Split(e.key)
		prefixes[prefix] = true
		unlisted[e.key] = append(unlisted[e.key], e)
		return nil
	})
	if err != nil {
		return nil, err
	}
	for _, prefix := range slices.Sorted(maps.Keys(prefixes)) {
		for object, err := range store.List(ctx, prefix) {
			if err != nil {
				return nil, fmt.Errorf("look for the tiered objects: %w", err)
			}
			if entries := unlisted[object.Key]; entries != nil && entries[0].ObjectBytes() == object.Bytes {
				delete(unlisted, object.Key)
			}
		}
	}
	for _, entries := range unlisted {
		missing = append(missing, entries...)
	}
	slices.SortFunc(missing, compareOffsets)
	return missing, nil
}

// FindCorrupt is like FindMissing, but downloads the objects, and so also returns those that are corrupt.
func (d *Directory) FindCorrupt(ctx context.Context, store objstore.Store, start record.Offset) ([]Entry, error) {
	var queued, corrupt []Entry
	verifyQueued := func() error {
		for i, v := range Verify(ctx, store, queued, start, func(Entry) bool { return true }) {
			if IsPermanent(v.Err) {
				corrupt = append(corrupt, queued[i])
			} else if v.Err != nil {
				return v.Err
			}
		}
		queued = queued[:0]
		return nil
	}
	pages, err := d.walkObjects(ctx, store, start, func(e Entry) error {
		queued = append(queued, e)
		if len(queued) < pageEntries {
			return nil
		}
		return verifyQueued()
	})
	if err == nil {
		err = verifyQueued()
	}
	if err != nil {
		return nil, err
	}
	return slices.SortedFunc(slices.Values(append(corrupt, pages...)), compareOffsets), nil
}

// VerifyRange downloads the blocks with the offsets [from, to), and stops at the first error. A record that the
// directory lacks or lists as lost counts as ErrCorrupt.
func (d *Directory) VerifyRange(ctx context.Context, store objstore.Store, from, to record.Offset) error {
	if from < d.Start() || to > d.End() {
		return fmt.Errorf("%w: the directory lacks some of the offsets %d to %d", ErrCorrupt, from, to-1)
	}
	isWanted := func(e Entry) bool { return e.From < to }
	return d.Walk(StoreLoader(ctx, store), from, func(e Entry) error {
		switch {
		case e.Level != LevelObject && !isWanted(e):
			return SkipPage
		case e.Level != LevelObject || !isWanted(e):
			return nil
		case e.StoredBytes == 0:
			return fmt.Errorf("%w: the offsets %d to %d were lost before their upload", ErrCorrupt, e.From, e.To-1)
		}
		return verifyObject(ctx, store, e, from, isWanted).Err
	})
}

func compareOffsets(a, b Entry) int { return cmp.Compare(a.From, b.From) }

// walkObjects visits the objects that have offsets from start on, and returns the unreadable pages.
func (d *Directory) walkObjects(
	ctx context.Context, store objstore.Store, start record.Offset, visit func(Entry) error,
) (unreadable []Entry, _ error) {
	loadPage := func(page Entry) ([]Entry, error) {
		entries, err := StoreLoader(ctx, store)(page)
		if IsPermanent(err) {
			unreadable = append(unreadable, page)
			return nil, nil
		}
		return entries, err
	}
	err := d.Walk(loadPage, start, func(e Entry) error {
		if e.Level != LevelObject {
			return nil
		}
		return visit(e)
	})
	return unreadable, err
}
