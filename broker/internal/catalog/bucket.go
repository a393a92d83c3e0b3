package catalog

import (
	"context"

	"felix/broker/internal/objstore/bucket"
	"felix/core/compat"
	"felix/replicate"
)

// This file stores the cluster's timeline in its object store; see package bucket.

// A bucketView is the part of the State on which the ownership of a prefix depends.
type bucketView struct {
	record  bucket.Record
	version compat.Version
	// isEstablished is false for an empty standalone broker, which may still discard its catalog to join a cluster.
	isEstablished bool
}

// Bucket returns the record of the object store.
func (st *State) Bucket() bucket.Record { return st.bucket }

// SetBucket stores the result of bucket.TakeOver in a restored catalog, whose version must allow compat.ObjectStorage.
func (st *State) SetBucket(r bucket.Record) { st.bucket = r }

// Bucket returns the record of the object store that this broker has applied. It may be called on an event loop.
func (c *Catalog) Bucket() bucket.Record { return c.bucketView.Load().record }

// BucketChanged returns a channel for a single receiver. It gets a value when the record or the cluster version has
// changed, and when an empty standalone broker gets data or starts a cluster.
func (c *Catalog) BucketChanged() <-chan struct{} { return c.bucketChanged }

// MayClaimBucket reports whether this broker should claim a free prefix. In a cluster only the catalog's leader does, so
// that the other brokers notice if their URL leads to another store, such as a directory that is not shared.
func (c *Catalog) MayClaimBucket() bool {
	if layout := c.Layout(); layout != nil {
		return c.Lane(layout.Lane(replicate.CatalogLane)).Link().LeadsOffCore()
	}
	return c.bucketView.Load().isEstablished
}

// SwapBucket replaces the record old with next. It returns bucket.ErrRecordChanged if the catalog has neither of them.
func (c *Catalog) SwapBucket(ctx context.Context, old, next bucket.Record) error {
	_, err := c.execute(ctx, func() (*entry, error) {
		switch c.state.bucket {
		case next:
			return nil, nil
		case old:
			return &entry{Op: opSetBucket, Bucket: next}, nil
		}
		return nil, bucket.ErrRecordChanged
	}, nil)
	return err
}

// publishBucketView runs after each change of the state.
func (c *Catalog) publishBucketView() {
	st := c.state
	view := bucketView{record: st.bucket, version: st.version.Active, isEstablished: st.layout != nil || st.HasUserData()}
	if old := c.bucketView.Swap(&view); old == nil || *old == view {
		return
	}
	select {
	case c.bucketChanged <- struct{}{}:
	default:
	}
}
