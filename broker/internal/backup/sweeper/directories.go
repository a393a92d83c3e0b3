package sweeper

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/tier"
	"felix/broker/internal/shard/history"
	"felix/core/pace"
	"felix/wal"
	"felix/wal/record"
)

const (
	// maxIdleAttempts limits the attempts that obtain no directory. The remaining shards then wait for the next sweep.
	maxIdleAttempts = 5
	// retryStep is by how much the pause grows with each such attempt. The pauses add up to more than an election takes.
	retryStep = 300 * time.Millisecond
	// directoriesPerFetch is far below the limit of a request, and about fills a response.
	directoriesPerFetch = 256
)

var errNoDirectory = errors.New("its directory is corrupt or keeps changing; run `felix doctor`")

// Lanes gives access to the shards of the whole cluster.
type Lanes interface {
	// Locations returns the lane of the current copy of every durable shard, by storage ID. The result includes every
	// change of the catalog that was acknowledged before the call.
	Locations(ctx context.Context) (map[uint64]uint64, error)
	// Snapshot returns a snapshot that includes every write that the lane has acknowledged before the call.
	Snapshot(ctx context.Context, lane uint64) (*wal.Snapshot, Fetch, error)
	// ShardName returns the display name for a model.ShardID.
	ShardName(id uint64) string
	// Repair asks the leader of a shard to replace the given objects, and any missing objects of its local copies. id
	// is a model.ShardID.
	Repair(ctx context.Context, id uint64, corrupt []tier.Entry) error
}

// Fetch is wal.Lane.FetchOffCore on the replica that has supplied a snapshot.
type Fetch func([]wal.MissingRange) ([]byte, error)

// shardID returns the model.ShardID for a storage ID.
func shardID(storageID uint64) uint64 {
	stream, index, _ := model.ParseStorageID(storageID)
	return model.ShardID(stream, index)
}

// A directoryScan obtains one state of each shard's directory. Any state after the start of the sweep suffices, because
// later states add only young objects. For the same reason, it ignores the shards that are created meanwhile.
type directoryScan struct {
	*sweep
	locations map[uint64]uint64 // the latest result of Lanes.Locations
	isPending map[uint64]bool   // by model.ShardID
	failures  map[uint64]error  // of the latest attempt, by lane
}

// compareShards calls compareShard for each shard with a directory. It tries again for the shards that move or change
// meanwhile, and for lanes without a leader.
func (w *sweep) compareShards(ctx context.Context) error {
	w.unknownShards = map[uint64]bool{}
	w.compared = map[bucket.Key]bool{}
	locations, err := w.config.Lanes.Locations(ctx)
	if err != nil {
		return err
	}
	s := directoryScan{sweep: w, locations: locations, isPending: map[uint64]bool{}, failures: map[uint64]error{}}
	for id := range locations {
		s.isPending[shardID(id)] = true
	}
	pending := s.pendingByLane()
	for idle := 0; len(pending) > 0 && idle < maxIdleAttempts; pending = s.pendingByLane() {
		if idle > 0 && !pace.Sleep(ctx, time.Duration(idle)*retryStep) {
			return ctx.Err()
		}
		before := len(s.isPending)
		for _, lane := range slices.Sorted(maps.Keys(pending)) {
			if err := s.scanLane(ctx, lane, pending[lane]); err != nil {
				return err
			}
		}
		if len(s.isPending) == before {
			idle++
		}
	}
	for lane, ids := range pending {
		for _, id := range ids {
			w.skipShard(shardID(id), cmp.Or(s.failures[lane], errNoDirectory))
		}
	}
	return nil
}

// pendingByLane returns the sorted storage IDs of the pending shards that still exist.
func (s *directoryScan) pendingByLane() map[uint64][]uint64 {
	pending := map[uint64][]uint64{}
	for _, id := range slices.Sorted(maps.Keys(s.locations)) {
		if lane := s.locations[id]; s.isPending[shardID(id)] {
			pending[lane] = append(pending[lane], id)
		}
	}
	return pending
}

// scanLane makes one attempt for the shards of a lane. A failure of the lane is recorded and not returned.
func (s *directoryScan) scanLane(ctx context.Context, lane uint64, ids []uint64) error {
	snapshot, fetch, err := s.config.Lanes.Snapshot(ctx, lane)
	s.failures[lane] = err
	if err != nil {
		return nil
	}
	// The snapshot describes a shard only if the same copy was current before and after it.
	s.locations, err = s.config.Lanes.Locations(ctx)
	if err != nil {
		return err
	}
	var slots []wal.MissingRange
	for _, id := range ids {
		if current, ok := s.locations[id]; !ok || current != lane {
			continue
		}
		log, hasLog := findLog(snapshot, id)
		if slot, ok := directorySlot(log); ok {
			slots = append(slots, slot)
			continue
		}
		delete(s.isPending, shardID(id))
		if !hasLog || history.BoundsOf(log).Exists {
			// The shard is empty or compacted by key. If it has objects nevertheless, its directory was lost.
			s.unknownShards[shardID(id)] = true
		}
	}

	for requested := range slices.Chunk(slots, directoriesPerFetch) {
		data, err := fetch(requested)
		s.failures[lane] = cmp.Or(err, wal.CheckBatches(data))
		if s.failures[lane] != nil {
			return nil
		}
		// The response omits the directories that have changed, and those beyond its size limit. They stay pending.
		for b := range wal.Batches(data) {
			log, _ := findLog(snapshot, b.Shard)
			if err := s.compareShard(ctx, shardID(b.Shard), b.Records, history.BoundsOf(log)); err != nil {
				return err
			}
			delete(s.isPending, shardID(b.Shard))
		}
	}
	return nil
}

// directorySlot returns the argument with which a Fetch obtains the directory of a log, if the log has one.
func directorySlot(log wal.SnapshotShard) (wal.MissingRange, bool) {
	revision, ok := model.FindSlot(log, model.SlotTierDirectory)
	return wal.MissingRange{Shard: log.ID, Slot: model.SlotTierDirectory, From: record.Offset(revision)}, ok
}

func findLog(snapshot *wal.Snapshot, id uint64) (wal.SnapshotShard, bool) {
	if log := backup.FindLog(snapshot, id); log != nil {
		return *log, true
	}
	return wal.SnapshotShard{}, false
}
