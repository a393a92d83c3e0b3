package broker

import (
	"context"
	"math"

	"felix/broker/api"
	"felix/broker/internal/monitor"
	"felix/broker/internal/objstore/bucket"
	"felix/wal/record"
)

// monitorStatus collects the state of the components that use the object store. It does not block.
func (o *objectStorage) monitorStatus() monitor.BucketStatus {
	s := monitor.BucketStatus{Status: o.status()}
	if o.bucket != nil {
		s.Settings = o.bucket.Settings()
		s.Backup = o.archiver.Status()
		s.Uploads = o.offloader.Status()
		s.Cache = o.tierCache.Status()
		s.Sweeps = o.sweeper.Status()
		if e := s.Cache.Unreadable; e != nil && o.hasDeletedRecords(e.Key, e.To) {
			s.Cache.Unreadable = nil
		}
		if s.Sweeps.MissingObjects == 1 && o.hasDeletedRecords(s.Sweeps.FirstMissing, math.MaxUint64) {
			s.Sweeps.MissingObjects = 0 // Only the next sweep can clear several objects.
		}
	}
	return s
}

// hasDeletedRecords reports whether an object belongs to a tiered shard that was deleted, or was trimmed up to end or
// beyond the object.
func (o *objectStorage) hasDeletedRecords(objectKey string, end record.Offset) bool {
	key, _ := bucket.ParseKey(objectKey)
	if key.Kind != bucket.KindTier {
		return false
	}
	for stream := range o.catalog.Streams.Each { // LiveStreamByID may block
		if shards := stream.Shards(); stream.ID == key.Stream && int(key.Shard) < len(shards) {
			s := shards[key.Shard]
			return s.ServedLocally() && (s.Log().HistoryBounds().Start >= end || !s.Log().MayNeedObject(objectKey))
		}
	}
	return true
}

// The remaining methods implement admin.Bucket. Only Report and IsConfigured may be called without a store.

func (o *objectStorage) Report() api.Bucket                { return o.monitor.BucketReport() }
func (o *objectStorage) IsConfigured() bool                { return o.bucket != nil }
func (o *objectStorage) Check(ctx context.Context) error   { return o.bucket.Check(ctx) }
func (o *objectStorage) Release(ctx context.Context) error { return o.bucket.Release(ctx) }

func (o *objectStorage) BackUp(ctx context.Context, base bool) error {
	_, err := o.archiver.BackUp(ctx, base)
	if err != nil || !base {
		return err
	}
	return o.auditTieredShards(ctx)
}

func (o *objectStorage) TakeOver(ctx context.Context, force bool) error {
	_, err := o.bucket.TakeOver(ctx, force)
	return err
}
