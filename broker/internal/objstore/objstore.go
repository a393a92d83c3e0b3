package objstore

import (
	"context"
	"errors"
	"iter"
	"time"
)

// ErrNotFound reports that the store itself has stated that the bucket lacks an object. Every other error
// leaves open whether the object exists.
var ErrNotFound = errors.New("the object does not exist")

// ErrForeignResponse reports a response that the store has not made, such as the error page of a proxy.
var ErrForeignResponse = errors.New("the response is not from the object store")

// UnfinishedPrefix starts the keys of the puts that are in progress or that a crash has interrupted, if a backend keeps
// them. Listings of the whole store omit them. Deleting such a key makes its put fail.
const UnfinishedPrefix = ".tmp/felix-put-"

// ErrNoBucket reports that the whole bucket or directory is absent. Its objects may return, for example with a mount.
var ErrNoBucket = errors.New("the bucket or directory does not exist")

// A Store holds the objects below one prefix. Keys are relative to that prefix, and have slashes as separators.
// The methods are safe for concurrent use, and block until the store responds or ctx ends.
type Store interface {
	// Put stores an object durably and atomically. After an error, the object may still appear, and the caller must
	// not modify data.
	Put(ctx context.Context, key string, data []byte) error
	// Get returns up to length bytes from offset on. The result is shorter only if the object ends earlier.
	Get(ctx context.Context, key string, offset, length int64) ([]byte, error)
	// List yields the objects whose keys start with prefix, in the order of their keys. It ends after an error.
	List(ctx context.Context, prefix string) iter.Seq2[Object, error]
	// Delete removes an object. It succeeds if the object does not exist.
	Delete(ctx context.Context, key string) error
}

// An Object is an entry of a listing.
type Object struct {
	Key      string
	Bytes    int64
	Modified time.Time // on the store's clock
}
