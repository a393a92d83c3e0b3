package broker

import (
	"context"
	"fmt"

	"felix/broker/internal/backup/sweeper"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/tier"
	"felix/broker/internal/reclaim/tiering"
	"felix/broker/internal/shard"
	"felix/wal"
)

// newSweeper returns the broker's sweeper.
func (o *objectStorage) newSweeper(node *cluster.LocalNode) *sweeper.Sweeper {
	return sweeper.New(sweeper.Config{
		Store:    o.bucket.Store(),
		Settings: o.bucket.Settings(),
		IsResponsible: func() bool {
			_, err := o.bucket.Writable()
			_, leads := node.LeadsCatalog()
			return err == nil && leads
		},
		Confirm:           o.bucket.Confirm,
		Record:            o.bucket.Record,
		Lanes:             sweptLanes{o.catalog, node},
		BackupCorruption:  func() string { return o.archiver.Status().Corruption },
		RepairBackup:      func(key string, cause error) { o.archiver.ReportCorruption(key, cause) },
		UnreadableObjects: o.unreadableObjects,
		Random:            bucket.Random,
		Elapsed:           o.uptime,
		Log:               o.log,
	})
}

// unreadableObjects returns the keys of the tiered objects that readers have recently failed to read on any broker.
func (o *objectStorage) unreadableObjects() (keys []string) {
	for _, broker := range o.monitor.LatestStatus().Brokers {
		if key := broker.Bucket.UnreadableObject; key != "" {
			keys = append(keys, key)
		}
	}
	return keys
}

// auditTieredShards makes the leaders of all tiered shards download the objects of their local copies, and replace
// those that are corrupt. It blocks until they have accepted the requests.
func (o *objectStorage) auditTieredShards(ctx context.Context) error {
	var shards []*shard.Shard
	for stream := range o.catalog.Streams.Each {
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
type sweptLanes struct {
	catalog *catalog.Catalog
	node    *cluster.LocalNode
}

func (l sweptLanes) Locations(ctx context.Context) (map[uint64]uint64, error) {
	if err := l.catalog.CatchUp(ctx); err != nil {
		return nil, err
	}
	return l.catalog.Lanes.OfDurableShards(), nil
}

func (l sweptLanes) Snapshot(ctx context.Context, lane uint64) (*wal.Snapshot, sweeper.Fetch, error) {
	return l.node.FetchSnapshot(ctx, lane)
}

func (l sweptLanes) ShardName(id uint64) string { return l.catalog.LogShardName(id) }

func (l sweptLanes) Repair(ctx context.Context, id uint64, corrupt []tier.Entry) error {
	streamID, index, _ := model.ParseStorageID(id)
	stream := l.catalog.LiveStreamByID(streamID)
	if stream == nil || int(index) >= len(stream.Shards()) {
		return nil
	}
	return tiering.Repair(ctx, stream.Shards()[index], corrupt)
}
