package datadir

import (
	"errors"
	"fmt"
	"iter"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/core/compat"
	"felix/wal"
	"felix/wal/record"
)

// A RebuildResult describes the catalog that RebuildCatalog has written, or would write.
type RebuildResult struct {
	// Streams lists the recovered streams and caches, ordered by ID.
	Streams []RebuiltStream `json:"streams"`
	// UnnamedStreams lists the streams that have shards in the log but whose description is missing or
	// corrupt. Their records are kept but not served.
	UnnamedStreams []RebuiltStream `json:"unnamed,omitempty"`
	// JournalPath is the path of the catalog journal.
	JournalPath string `json:"journal"`
	// OldJournalPath is the path under which the previous journal was kept, if there was a journal.
	OldJournalPath string `json:"replaced,omitempty"`
}

// A RebuiltStream describes a stream or cache that RebuildCatalog found in the log.
type RebuiltStream struct {
	ID          uint64 `json:"id"`
	Path        string `json:"path,omitempty"` // tenant/namespace/stream
	IsCache     bool   `json:"cache,omitempty"`
	ShardCount  uint32 `json:"shards"` // for an unnamed stream, the number of shards found
	RecordCount uint64 `json:"records"`
	// HasCompactedRecords is set if the stream also has records that are compacted by key, which are not counted.
	HasCompactedRecords bool `json:"has_compacted_records,omitempty"`
}

// RebuildCatalog reconstructs the catalog of a standalone broker from the lanes in the data
// directory at path, and keeps the previous journal under another name. It fails if a broker is
// using the directory or if the catalog is intact. If dryRun is true, the catalog is not changed.
func RebuildCatalog(path string, supported compat.Range, dryRun bool, now func() time.Time) (*RebuildResult, error) {
	root := filepath.Join(path, "lanes")
	ids, err := listLaneIDs(root)
	if err != nil {
		return nil, err
	}
	if len(ids) == 0 {
		return nil, fmt.Errorf("no lanes in %s; specify the data directory of a broker", root)
	}
	dir, err := Open(path, supported)
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	// If meta/version is lost, only the catalog shows that it is unsupported rather than corrupt.
	if j, _, err := dir.LoadJournal(); err == nil {
		j.Close()
	} else if errors.As(err, new(*compat.IncompatibleError)) || errors.Is(err, record.ErrUnknownFormat) {
		return nil, err
	}
	if _, err := os.Stat(filepath.Join(root, "catalog")); err == nil {
		return nil, fmt.Errorf("%s belongs to a cluster, whose other brokers have the catalog; move it "+
			"elsewhere, and rejoin under the same node name with an empty data directory", path)
	}

	var lanes []catalog.Lane
	var logs []catalog.StoredLog
	var descriptions [][]byte
	found := map[uint64]*RebuiltStream{} // by stream ID
	recordCounts := map[uint64]uint64{}  // by storage ID
	for _, id := range ids {
		log, err := wal.Inspect(nil, LanePath(root, id))
		if err != nil {
			return nil, withPermissionAdvice(err)
		}
		slots, err := wal.ReadSnapshotSlots(nil, LanePath(root, id), model.SlotDescription)
		if err != nil {
			return nil, withPermissionAdvice(err)
		}
		// The offsets show how often the lane was lost, but the IDs of the lost logs are unknown.
		losses := record.Offset(0)
		for _, shard := range log.Shards {
			losses = max(losses, shard.Start/record.OffsetsPerGeneration)
		}
		lanes = append(lanes, catalog.Lane{ID: id, LogID: log.LogID, LostLogIDs: make([]uint64, losses)})
		descriptions = slices.AppendSeq(descriptions, maps.Values(slots))
		for _, shard := range log.Shards {
			stream, _, isState := DecodeLogShardID(shard.Shard)
			if stream == 0 {
				continue // the lane's own state
			}
			logs = append(logs, catalog.StoredLog{Lane: id, ShardState: shard})
			if found[stream] == nil {
				found[stream] = &RebuiltStream{ID: stream}
			}
			if shard.Shard&model.CleanedLogIDBit != 0 {
				found[stream].HasCompactedRecords = found[stream].HasCompactedRecords || shard.RecordCount > 0
			} else if !isState {
				found[stream].ShardCount++
				found[stream].RecordCount += shard.RecordCount
				recordCounts[shard.Shard] = shard.RecordCount
			}
		}
	}

	result := &RebuildResult{JournalPath: dir.MetaPath(JournalFile), Streams: []RebuiltStream{}}
	if dir.catalogHasAllStreams(maps.Keys(found)) {
		return nil, fmt.Errorf("catalog %s is intact and lists every stream in the log; nothing was changed",
			result.JournalPath)
	}
	revision := dir.LastCatalogRevision()
	for id := range found {
		revision = max(revision, id)
	}
	snapshot, streams, err := catalog.Rebuild(lanes, descriptions, revision, logs...)
	if err != nil {
		return nil, err
	}
	state, err := catalog.Replay([][]byte{snapshot})
	if err != nil {
		return nil, fmt.Errorf("the lanes in %s are not complete: %w", root, err)
	}
	state.SkipForgottenOffsets(entropyOf(now))
	state.StartAt(max(dir.markedVersion(), supported.Min))
	for _, s := range streams {
		c := &s.Config
		records := uint64(0) // without the obsolete and unfinished copies of moves
		for index := range c.Shards {
			records += recordCounts[model.StorageID(s.ID, index, state.PlacementOf(s.ID, index).Generation)]
		}
		result.Streams = append(result.Streams, RebuiltStream{
			ID:          s.ID,
			Path:        c.Tenant + "/" + c.Namespace + "/" + c.Name,
			IsCache:     c.Kind == model.KindCache,
			ShardCount:  c.Shards,
			RecordCount: records,

			HasCompactedRecords: found[s.ID] != nil && found[s.ID].HasCompactedRecords,
		})
	}
	for _, id := range slices.Sorted(maps.Keys(found)) {
		if !state.HasStreamID(id) {
			result.UnnamedStreams = append(result.UnnamedStreams, *found[id])
		}
	}
	if dryRun {
		return result, nil
	}
	result.OldJournalPath, err = dir.ReplaceCatalog(state)
	if err != nil {
		return nil, err
	}
	return result, nil
}

// catalogHasAllStreams reports whether the journal is intact and knows all of the given stream IDs.
func (d *Dir) catalogHasAllStreams(streamIDs iter.Seq[uint64]) bool {
	j, state, err := d.LoadJournal()
	if err != nil {
		return false
	}
	defer j.Close()
	if len(state.Lanes()) == 0 || j.checkNotTruncated(state.Revision()) != nil {
		return false
	}
	for id := range streamIDs {
		if !state.HasStreamID(id) {
			return false
		}
	}
	return true
}
