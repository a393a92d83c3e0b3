package inspect

import (
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/core"
)

// A Load is the size of a shard and the amount written to it. It is derived from the shard's offsets, so
// it costs the data path nothing, and it does not change when the shard moves.
type Load struct {
	Stream uint64 `json:"stream"`
	Shard  uint32 `json:"shard,omitempty"`
	// DiskBytes is the size of the records and the changelog in the lane.
	DiskBytes int64 `json:"disk_bytes,omitempty"`
	// Writes grows by 1 with each record and each change in the changelog. Only differences are meaningful,
	// and only within one generation of offsets.
	Writes uint64 `json:"writes,omitempty"`
	// MeanWriteBytes is the mean size of the retained records and changes.
	MeanWriteBytes int64 `json:"mean_write_bytes,omitempty"`
	// HasVolatileData is set for an in-memory shard that holds records, keys, IDs or producer state.
	HasVolatileData bool `json:"volatile,omitempty"`
}

// MeasureLoads returns the load of each of the shards that this broker serves, in no particular
// order. It waits for the loops of in-memory shards, and the only error is core.ErrClosed.
func MeasureLoads(hosts []*shard.Host, shards []*shard.Shard) (loads []Load, err error) {
	inMemory := map[*shard.Host][]*shard.Shard{}
	for _, s := range shards {
		switch {
		case !s.ServedLocally():
		case s.Stream().Config.Durable:
			loads = append(loads, durableLoad(s))
		default:
			inMemory[s.Host()] = append(inMemory[s.Host()], s)
		}
	}
	for _, h := range hosts {
		for chunk := range slices.Chunk(inMemory[h], shardsPerSampleTask) {
			err := h.RunOffCore(func(*core.Loop) {
				for _, s := range chunk {
					loads = append(loads, inMemoryLoad(s))
				}
			})
			if err != nil {
				return nil, err
			}
		}
	}
	return loads, nil
}

// durableLoad may be called from any goroutine.
func durableLoad(s *shard.Shard) Load {
	records := s.Log().Contents()
	changes := s.Lane().Log().ContentsOffCore(s.ID() | model.ChangelogIDBit)
	bytes := records.Bytes + changes.Bytes
	writes := uint64(records.End + changes.End)
	writes -= min(uint64(s.Stream().Origin().MinOffset), uint64(records.End)) // a gap is no load
	return Load{
		Stream: s.Stream().ID, Shard: s.Index(), DiskBytes: bytes, Writes: writes,
		MeanWriteBytes: (bytes + RemoteBytes(s)) / int64(max(records.RecordCount+changes.RecordCount, 1)),
	}
}

// inMemoryLoad runs on the shard's loop.
func inMemoryLoad(s *shard.Shard) Load {
	records := ringContents(s)
	return Load{
		Stream: s.Stream().ID, Shard: s.Index(), Writes: uint64(records.End + s.Stats().ChangelogEnd),
		MeanWriteBytes:  records.Bytes / int64(max(records.RecordCount, 1)),
		HasVolatileData: s.HasVolatileData(),
	}
}

// ReplicaBytes returns the size of all logs of a shard on this broker's disk, whether or not the broker leads the shard.
// It returns 0 for an in-memory shard, and leaves out records that are only in the object store. It does not block.
func ReplicaBytes(s *shard.Shard) (bytes int64) {
	if !s.Stream().Config.Durable {
		return 0
	}
	log := s.Lane().Log()
	for _, id := range model.LogIDs(s.ID()) {
		bytes += log.ContentsOffCore(id).Bytes
	}
	return bytes
}
