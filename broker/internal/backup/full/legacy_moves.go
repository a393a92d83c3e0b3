package full

import (
	"fmt"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/wal"
)

// A backup reads its lanes at different times, and the catalog last. A lane's file has a complete copy of a
// moved shard only if the shard had been switched to that lane before the lane was read. The backup
// therefore reads a lane again if a shard has moved into it since.

// errShardsKeepMoving ends a backup after maxAttempts rounds.
var errShardsKeepMoving = fmt.Errorf("shards moved into lanes that had already been copied, %d times in a row; "+
	"try again when `felix shard moves ls` lists no running move, or turn the setting balancer off first", maxAttempts)

// movedShards is a result of catalog.Moves.MovedShards.
type movedShards map[uint64]catalog.ShardLocation

// isOtherGeneration reports whether a lane's log is an obsolete or unfinished copy of a shard.
func (m movedShards) isOtherGeneration(log wal.SnapshotShard) bool {
	stream, index, generation := model.ParseStorageID(log.ID)
	return m[model.StorageID(stream, index, 0)].Generation != generation
}

// backedUpLanes maps each lane that a backup has written to the moved shards of which its file has the
// current copy.
type backedUpLanes map[uint64]movedShards

// add records a lane. moved must have been read before the lane's snapshot.
func (b backedUpLanes) add(lane uint64, moved movedShards) {
	b[lane] = movedShards{}
	for id, location := range moved {
		if location.Lane == lane {
			b[lane][id] = location
		}
	}
}

// pending returns the lanes that have not been written, or whose files lack one of the moved shards.
func (b backedUpLanes) pending(lanes []uint64, moved movedShards) []uint64 {
	isOutdated := make(map[uint64]bool)
	for id, location := range moved {
		if b[location.Lane][id] != location {
			isOutdated[location.Lane] = true
		}
	}
	return slices.DeleteFunc(lanes, func(id uint64) bool { return b[id] != nil && !isOutdated[id] })
}
