package tier

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"slices"

	"felix/broker/internal/objstore"
	"felix/wal/record"
)

// ErrCorrupt reports a node that is truncated, fails its checksum or is malformed.
var ErrCorrupt = errors.New("the tiered data is corrupt")

// An ObjectError reports that the node with the offsets [From, To) could not be read. It never wraps a
// *wal.CorruptionError, because some readers skip the offsets of such an error.
type ObjectError struct {
	Key      string
	From, To record.Offset
	Err      error
}

func (e *ObjectError) Error() string {
	text := fmt.Sprintf("read offsets %d to %d from object %s: %v", e.From, e.To-1, e.Key, e.Err)
	if errors.Is(e.Err, ErrCorrupt) || errors.Is(e.Err, objstore.ErrNotFound) {
		text += fmt.Sprintf("; restore the object in the bucket, or continue at offset %d", e.To)
	}
	return text
}

func (e *ObjectError) Unwrap() error { return e.Err }

// IsPermanent reports whether err means that a node is missing, is corrupt or has an unknown format. Such an error needs
// an operator, whereas the other errors of the store end with its outage.
func IsPermanent(err error) bool {
	return errors.Is(err, objstore.ErrNotFound) || errors.Is(err, ErrCorrupt) || errors.Is(err, record.ErrUnknownFormat)
}

// A Loader returns the entries of a page or of an object's index. The caller must not modify them.
type Loader func(Entry) ([]Entry, error)

// children returns the entries of a node, as far as its own entry covers them. Blocks are never clipped.
func (load Loader) children(e Entry) ([]Entry, error) {
	entries, err := load(e)
	if len(entries) == 0 || e.From <= entries[0].From && entries[len(entries)-1].To <= e.To {
		return entries, err
	}
	var covered []Entry
	for _, child := range EntriesFrom(entries, e.From) {
		if child.From >= e.To {
			break
		}
		if child.Level != LevelBlock {
			child = child.clip(max(child.From, e.From), min(child.To, e.To))
		}
		covered = append(covered, child)
	}
	return covered, nil
}

// StoreLoader returns a Loader that blocks on one request per call. Its errors have the type *ObjectError.
func StoreLoader(ctx context.Context, store objstore.Store) Loader {
	return func(e Entry) ([]Entry, error) { return readNode(ctx, store, e, parseChildren) }
}

// ReadBlock reads and verifies a block. It blocks on one request, and its errors have the type *ObjectError.
func ReadBlock(ctx context.Context, store objstore.Store, e Entry) (*Block, error) {
	return readNode(ctx, store, e, parseBlock)
}

func readNode[T any](
	ctx context.Context, store objstore.Store, e Entry, parse func(Entry, []byte) (T, error),
) (node T, err error) {
	data, err := store.Get(ctx, e.key, e.Position, e.Length)
	if err == nil {
		err = e.check(data)
	}
	if err == nil {
		node, err = parse(e, data)
	}
	if err != nil {
		return node, e.errorOf(err)
	}
	return node, nil
}

// check returns an error that wraps ErrCorrupt unless data is the node of r.
func (r Ref) check(data []byte) error {
	if int64(len(data)) != r.Length {
		return fmt.Errorf("%w: position %d has %d bytes instead of %d", ErrCorrupt, r.Position, len(data), r.Length)
	}
	if crc32.Checksum(data, castagnoli) != r.checksum {
		return fmt.Errorf("%w: the %d bytes at position %d fail their checksum", ErrCorrupt, r.Length, r.Position)
	}
	return nil
}

func (e *Entry) errorOf(cause error) error {
	return &ObjectError{Key: e.key, From: e.From, To: e.To, Err: cause}
}

// parseChildren decodes the list that parent describes.
func parseChildren(parent Entry, data []byte) ([]Entry, error) {
	entries, err := parseList(data)
	if err != nil {
		return nil, err
	}
	hasOtherLevel := slices.ContainsFunc(entries, func(e Entry) bool { return e.Level != parent.Level-1 })
	if len(entries) == 0 || hasOtherLevel || !parent.isPartOf(parentOf(entries, parent.Ref)) {
		return nil, fmt.Errorf("%w: a list does not match its entry in the directory", ErrCorrupt)
	}
	return entries, nil
}
