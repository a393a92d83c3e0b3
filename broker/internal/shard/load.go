package shard

import (
	"slices"

	"felix/broker/internal/model"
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

// MeasureLoadsOffCore returns the load of each of the shards that this broker serves, in no particular
// order. It waits for the loops of in-memory shards, and the only error is core.ErrClosed.
func MeasureLoadsOffCore(hosts []*Host, shards []*Shard) (loads []Load, err error) {
	inMemory := map[*Host][]*Shard{}
	for _, s := range shards {
		switch {
		case !s.ServedLocally():
		case s.log != nil:
			loads = append(loads, s.durableLoad())
		default:
			inMemory[s.host] = append(inMemory[s.host], s)
		}
	}
	for _, h := range hosts {
		for chunk := range slices.Chunk(inMemory[h], shardsPerSampleTask) {
			err := h.RunOffCore(func(*core.Loop) {
				for _, s := range chunk {
					loads = append(loads, s.inMemoryLoad())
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
func (s *Shard) durableLoad() Load {
	records := s.Log().Contents()
	changes := s.log.lane.Log().ContentsOffCore(s.log.id | model.ChangelogIDBit)
	bytes := records.Bytes + changes.Bytes
	return Load{
		Stream: s.stream.ID, Shard: s.index, DiskBytes: bytes, Writes: uint64(records.End + changes.End),
		MeanWriteBytes: bytes / int64(max(records.RecordCount+changes.RecordCount, 1)),
	}
}

// inMemoryLoad runs on the shard's loop.
func (s *Shard) inMemoryLoad() Load {
	records := s.ringContents()
	load := Load{
		Stream: s.stream.ID, Shard: s.index, Writes: uint64(records.End),
		MeanWriteBytes: records.Bytes / int64(max(records.RecordCount, 1)),
		HasVolatileData: records.RecordCount > 0 || s.measureUsage().Keys > 0 || s.producers.Len() > 0 ||
			s.ids.Table != nil,
	}
	if s.changelog != nil {
		load.Writes += uint64(s.changelog.NextOffset())
	}
	return load
}
