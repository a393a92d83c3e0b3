package broker

import (
	"context"

	"felix/broker/internal/bucket"
	"felix/broker/internal/sweeper"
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
		Confirm: b.bucket.Confirm,
		Record:  b.bucket.Record,
		Lanes:   sweptLanes{b},
		Random:  bucket.Random,
		Elapsed: b.uptime,
		Log:     b.log,
	})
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
