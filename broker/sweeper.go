package broker

import (
	"context"
	"fmt"

	"felix/broker/internal/backup/sweeper"
	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/tier"
	"felix/broker/internal/reclaim/tiering"
	"felix/broker/internal/shard"
	"felix/wal"
)

// newSweeper returns the broker's sweeper, or nil without an object store. The catalog must exist.
func (b *Broker) newSweeper() *sweeper.Sweeper {
	if b.bucket == nil {
		return nil
	}
	return sweeper.New(sweeper.Config{
		Store:    b.bucket.Store(),
		Settings: b.bucket.Settings(),
		IsResponsible: func() bool {
			_, err := b.bucket.Writable()
			return err == nil && (b.catalog.Layout() == nil || b.catalog.StreamByID(0).Shards()[0].Lane().Link().LeadsOffCore())
		},
		Confirm:           b.bucket.Confirm,
		Record:            b.bucket.Record,
		Lanes:             sweptLanes{b},
		BackupCorruption:  func() string { return b.archiver.Status().Corruption },
		RepairBackup:      func(key string, cause error) { b.archiver.ReportCorruption(key, cause) },
		UnreadableObjects: b.unreadableObjects,
		Random:            bucket.Random,
		Elapsed:           b.uptime,
		Log:               b.log,
	})
}

// unreadableObjects returns the keys of the tiered objects that readers have recently failed to read on any broker.
func (b *Broker) unreadableObjects() (keys []string) {
	for _, broker := range b.monitor.LatestStatus().Brokers {
		if key := broker.Bucket.UnreadableObject; key != "" {
			keys = append(keys, key)
		}
	}
	return keys
}

// auditTieredShards makes the leaders of all tiered shards download the objects of their local copies, and replace
// those that are corrupt. It blocks until they have accepted the requests.
func (b *Broker) auditTieredShards(ctx context.Context) error {
	var shards []*shard.Shard
	for stream := range b.catalog.EachStream {
		if stream.Tiering().IsUsed() {
			shards = append(shards, stream.Shards()...)
		}
	}
	for _, s := range shards {
		if err := tiering.Audit(ctx, s, true); err != nil && !s.Stream().Deleted() {
			return fmt.Errorf("start the check of the objects of %s: %w", s.Stream().ShardName(s.Index()), err)
		}
	}
	return nil
}

// sweptLanes implements sweeper.Lanes.
type sweptLanes struct{ broker *Broker }

func (l sweptLanes) Locations(ctx context.Context) (map[uint64]uint64, error) {
	if err := l.broker.catalog.CatchUp(ctx); err != nil {
		return nil, err
	}
	return l.broker.catalog.DurableShardLanes(), nil
}

func (l sweptLanes) Snapshot(ctx context.Context, lane uint64) (*wal.Snapshot, sweeper.Fetch, error) {
	snapshot, fetch, err := l.broker.snapshotLane(ctx, lane, true)
	return snapshot, func(ranges []wal.MissingRange) ([]byte, error) { return fetch(ranges, false) }, err
}

func (l sweptLanes) ShardName(id uint64) string { return l.broker.catalog.LogShardName(id) }

func (l sweptLanes) Repair(ctx context.Context, id uint64, corrupt []tier.Entry) error {
	streamID, index, _ := model.ParseStorageID(id)
	stream := l.broker.catalog.LiveStreamByID(streamID)
	if stream == nil || int(index) >= len(stream.Shards()) {
		return nil
	}
	return tiering.Repair(ctx, stream.Shards()[index], corrupt)
}
