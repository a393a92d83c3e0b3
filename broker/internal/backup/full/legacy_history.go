package full

import (
	"context"
	"maps"
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster"
	"felix/broker/internal/shard/history"
	"felix/wal"
)

// This file keeps a backup consistent while streams are compacted by key.

// pauseRenewalInterval is a third of the duration of wal.Lane.PauseCompactionOffCore.
const pauseRenewalInterval = 10 * time.Second

// compactedShards returns the storage IDs of the shards in snapshot whose logs the cleaner may trim.
func (src *Source) compactedShards(snapshot *wal.Snapshot) map[uint64]bool {
	streams, shards := map[uint64]bool{}, map[uint64]bool{}
	for stream := range src.Catalog.Streams.Each {
		streams[stream.ID] = stream.Compaction().IsEnabled()
	}
	for _, log := range snapshot.Shards {
		stream, _, _ := model.ParseStorageID(log.ID)
		if streams[stream] || log.ID&model.CleanedLogIDBit != 0 {
			shards[log.ID&^model.LogIDBits] = true
		}
	}
	return shards
}

// A historyGuard makes a backup capture all histories of a stream that has gained shards in the same state. The cleaner
// removes a record from one such shard because of a record in another, so histories from different times could lack
// a key or revive it. The guard pauses compaction in their lanes. A failover or a full disk ends a pause, so the guard
// also checks afterwards that the histories have not changed.
type historyGuard struct {
	source  *Source
	renewAt time.Duration     // a reading of Source.Elapsed
	written map[uint64]uint64 // the revisions of the directories in the backup, by storage ID
}

func newHistoryGuard(src *Source) *historyGuard {
	return &historyGuard{source: src, written: map[uint64]uint64{}}
}

// shardsByLane returns the storage IDs of the guarded shards.
func (g *historyGuard) shardsByLane() map[uint64]map[uint64]bool {
	lanes := map[uint64]map[uint64]bool{}
	for stream := range g.source.Catalog.Streams.Each {
		if !stream.Compaction().IsEnabled() || len(stream.KeyHistory().Growths) == 0 {
			continue
		}
		for _, s := range stream.Shards() {
			if lanes[s.LaneID()] == nil {
				lanes[s.LaneID()] = map[uint64]bool{}
			}
			lanes[s.LaneID()][s.ID()] = true
		}
	}
	return lanes
}

// renewPauses pauses the lanes unless it has done so recently. It ignores errors, which changedLanes makes harmless.
func (g *historyGuard) renewPauses(ctx context.Context) {
	if g.source.Elapsed() < g.renewAt {
		return
	}
	for id := range g.shardsByLane() {
		if _, fetch, err := g.source.Snapshot(ctx, id, false); err == nil && fetch != nil {
			_, _ = fetch(nil, true)
		}
	}
	g.renewAt = g.source.Elapsed() + pauseRenewalInterval
}

// snapshotLane calls Source.Snapshot for a lane that is about to be written.
func (g *historyGuard) snapshotLane(
	ctx context.Context, id uint64, confirm bool,
) (*wal.Snapshot, cluster.RangeFetcher, error) {
	g.renewPauses(ctx)
	snapshot, fetch, err := g.source.Snapshot(ctx, id, confirm)
	if err != nil {
		return nil, nil, err
	}
	for _, log := range snapshot.Shards {
		g.written[log.ID] = history.BoundsOf(log).Revision
	}
	return snapshot, func(ranges []wal.MissingRange, pauseCompaction bool) ([]byte, error) {
		g.renewPauses(ctx)
		return fetch(ranges, pauseCompaction)
	}, nil
}

// changedLanes returns the lanes that must be written again, because a guarded history may have changed.
func (g *historyGuard) changedLanes(ctx context.Context) (ids []uint64) {
	lanes := g.shardsByLane()
	for _, id := range slices.Sorted(maps.Keys(lanes)) {
		hasChanged := func(log wal.SnapshotShard) bool {
			return lanes[id][log.ID] && history.BoundsOf(log).Revision != g.written[log.ID]
		}
		current, _, err := g.source.Snapshot(ctx, id, false)
		if err != nil || slices.ContainsFunc(current.Shards, hasChanged) {
			ids = append(ids, id)
			g.renewAt = 0
		}
	}
	return ids
}
