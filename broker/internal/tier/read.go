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
	switch {
	case err != nil:
	case int64(len(data)) != e.Length:
		err = fmt.Errorf("%w: position %d has %d bytes instead of %d", ErrCorrupt, e.Position, len(data), e.Length)
	case crc32.Checksum(data, castagnoli) != e.checksum:
		err = fmt.Errorf("%w: the %d bytes at position %d fail their checksum", ErrCorrupt, e.Length, e.Position)
	default:
		node, err = parse(e, data)
	}
	if err != nil {
		return node, &ObjectError{Key: e.key, From: e.From, To: e.To, Err: err}
	}
	return node, nil
}

// parseChildren decodes the list that parent describes.
func parseChildren(parent Entry, data []byte) ([]Entry, error) {
	entries, err := parseList(data)
	if err != nil {
		return nil, err
	}
	hasOtherLevel := slices.ContainsFunc(entries, func(e Entry) bool { return e.Level != parent.Level-1 })
	if len(entries) == 0 || hasOtherLevel || parentOf(entries, parent.Ref) != parent {
		return nil, fmt.Errorf("%w: a list does not match its entry in the directory", ErrCorrupt)
	}
	return entries, nil
}
