package catalog

import (
	"context"
	"sync/atomic"

	"felix/broker/internal/objstore/bucket"
	"felix/core/pace"
	"felix/replicate"
)

// A BucketOwnership stores the cluster's timeline in its object store. It implements bucket.RecordStore.
type BucketOwnership struct {
	catalog *Catalog
	view    atomic.Pointer[bucketView]
	changed chan struct{} // capacity 1; see Changed
}

// A bucketView is the part of the State on which the ownership of a prefix depends.
type bucketView struct {
	record bucket.Record
	// isEstablished is false for an empty standalone broker, which may still discard its catalog to join a cluster.
	isEstablished bool
}

// Bucket returns the record of the object store.
func (st *State) Bucket() bucket.Record { return st.bucket }

// SetBucket replaces the record of a restored catalog.
func (st *State) SetBucket(r bucket.Record) { st.bucket = r }

// Record returns the record of the object store that this broker has applied. It may be called on an event loop.
func (b *BucketOwnership) Record() bucket.Record { return b.view.Load().record }

// Changed returns a channel for a single receiver. It gets a value when the record has changed, and when
// an empty standalone broker gets data or starts a cluster.
func (b *BucketOwnership) Changed() <-chan struct{} { return b.changed }

// MayClaim reports whether this broker should claim a free prefix. In a cluster only the catalog's leader does, so
// that the other brokers notice if their URL leads to another store, such as a directory that is not shared.
func (b *BucketOwnership) MayClaim() bool {
	if layout := b.catalog.Layout(); layout != nil {
		return b.catalog.Lane(layout.Lane(replicate.CatalogLane)).Link().LeadsOffCore()
	}
	return b.view.Load().isEstablished
}

// Swap replaces the record old with next. It returns bucket.ErrRecordChanged if the catalog has neither of them.
func (b *BucketOwnership) Swap(ctx context.Context, old, next bucket.Record) error {
	_, err := b.catalog.execute(ctx, func() (*entry, error) {
		switch b.catalog.state.bucket {
		case next:
			return nil, nil
		case old:
			return &entry{Op: opSetBucket, Bucket: next}, nil
		}
		return nil, bucket.ErrRecordChanged
	}, nil)
	return err
}

// publish runs after each change of the state.
func (b *BucketOwnership) publish() {
	st := b.catalog.state
	view := bucketView{record: st.bucket, isEstablished: st.layout != nil || st.HasUserData()}
	if old := b.view.Swap(&view); old == nil || *old == view {
		return
	}
	pace.Wake(b.changed)
}
