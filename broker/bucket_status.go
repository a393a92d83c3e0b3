package broker

import (
	"context"
	"math"

	"felix/broker/api"
	"felix/broker/internal/monitor"
	"felix/broker/internal/objstore/bucket"
	"felix/core/compat"
	"felix/wal/record"
)

// monitorBucket collects the state of the components that use the object store. It does not block.
func (b *Broker) monitorBucket() monitor.BucketStatus {
	s := monitor.BucketStatus{Status: b.bucketStatus()}
	if b.bucket != nil {
		s.Settings = b.bucket.Settings()
		s.Backup = b.archiver.Status()
		s.Uploads = b.offloader.Status()
		s.Cache = b.tierCache.Status()
		s.Sweeps = b.sweeper.Status()
		if e := s.Cache.Unreadable; e != nil && b.hasDeletedRecords(e.Key, e.To) {
			s.Cache.Unreadable = nil
		}
		if s.Sweeps.MissingObjects == 1 && b.hasDeletedRecords(s.Sweeps.FirstMissing, math.MaxUint64) {
			s.Sweeps.MissingObjects = 0 // Only the next sweep can clear several objects.
		}
	}
	return s
}

// hasDeletedRecords reports whether an object belongs to a tiered shard that was deleted, or was trimmed up to end or
// beyond the object.
func (b *Broker) hasDeletedRecords(objectKey string, end record.Offset) bool {
	key, _ := bucket.ParseKey(objectKey)
	if key.Kind != bucket.KindTier {
		return false
	}
	for stream := range b.catalog.EachStream { // LiveStreamByID may block
		if shards := stream.Shards(); stream.ID == key.Stream && int(key.Shard) < len(shards) {
			s := shards[key.Shard]
			return s.ServedLocally() && (s.Log().HistoryBounds().Start >= end || !s.Log().MayNeedObject(objectKey))
		}
	}
	return true
}

// bucketAdmin implements admin.Bucket.
type bucketAdmin struct{ broker *Broker }

func (a bucketAdmin) Report() api.Bucket                { return a.broker.monitor.BucketReport() }
func (a bucketAdmin) IsConfigured() bool                { return a.broker.bucket != nil }
func (a bucketAdmin) Check(ctx context.Context) error   { return a.broker.bucket.Check(ctx) }
func (a bucketAdmin) Release(ctx context.Context) error { return a.broker.bucket.Release(ctx) }

func (a bucketAdmin) BackUp(ctx context.Context, base bool) error {
	_, err := a.broker.archiver.BackUp(ctx, base)
	if err != nil || !base {
		return err
	}
	err = a.broker.auditTieredShards(ctx)
	if err != nil && a.broker.catalog.Version().Allow(compat.PartialTierRepairs) != nil { // a leader may be too old
		a.broker.log.Warn("the base is complete, but not all tiered objects are checked during an upgrade", "error", err)
		return nil
	}
	return err
}

func (a bucketAdmin) TakeOver(ctx context.Context, force bool) error {
	_, err := a.broker.bucket.TakeOver(ctx, force)
	return err
}
