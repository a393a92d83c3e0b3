package restore

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"felix/broker/internal/backup"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/objstore"
	"felix/wal"
)

// maxNamesPerNote limits the streams or shards that one note names. Further names are only counted.
const maxNamesPerNote = 100

const inconsistencyNote = "The lanes do not fit together: a transaction may be restored only in part, a job may be " +
	"acknowledged without its result, a consumer's position may be beyond the restored records, and a compacted " +
	"stream with added shards may lack a key or have a deleted key."

// olderLanes describes the lanes that an incomplete point has taken from earlier points.
type olderLanes struct {
	notes []string
	// isMoved has the storage IDs of the shards that have moved into such a lane since. The lane may have a part of
	// their copies, which is not restored.
	isMoved map[uint64]bool
}

// DescribeIncomplete returns sentences that name the older lanes and streams of an incomplete point, and its possible
// inconsistencies. It downloads only the manifest and snapshots of the catalog.
func DescribeIncomplete(ctx context.Context, store objstore.Store, key string) ([]string, error) {
	store = retryingStore{store}
	point, err := backup.GetPoint(ctx, store, key)
	if err != nil {
		return nil, err
	}
	state, err := previewCatalog(ctx, store, point.Catalog)
	if err != nil {
		return nil, err
	}
	older, err := findOlderLanes(ctx, store, point, state)
	return older.notes, err
}

// previewCatalog returns the state that a restore of a stored catalog would have.
func previewCatalog(ctx context.Context, store objstore.Store, key string) (_ *catalog.State, err error) {
	defer reportMalformedCatalog(&err)
	snapshot, err := backup.GetCatalog(ctx, store, key)
	if err != nil {
		return nil, err
	}
	return catalog.RestoreStandalone(snapshot, catalog.Entropy{}, func(uint64, bool) (uint64, error) { return 0, nil })
}

// findOlderLanes compares the state of a point's catalog with the catalogs that belong to its older lanes.
func findOlderLanes(
	ctx context.Context, store objstore.Store, point *backup.Point, state *catalog.State,
) (olderLanes, error) {
	older := olderLanes{isMoved: map[uint64]bool{}}
	generations := map[string]map[uint64]uint32{"": nil} // by the key of the catalog
	for _, lane := range point.Lanes {
		if lane.Older == nil {
			continue
		}
		if _, isLoaded := generations[lane.Older.Catalog]; !isLoaded {
			earlier, err := previewCatalog(ctx, store, lane.Older.Catalog)
			if err != nil {
				return olderLanes{}, err
			}
			generations[lane.Older.Catalog] = shardGenerations(earlier)
		}
		older.add(lane, state, generations[lane.Older.Catalog])
	}
	older.notes = append(older.notes, inconsistencyNote)
	return older, nil
}

// shardGenerations returns the generation of each durable shard, by model.ShardID.
func shardGenerations(state *catalog.State) map[uint64]uint32 {
	generations := map[uint64]uint32{}
	for _, lane := range state.Lanes() {
		for stream, index := range state.ShardsIn(lane.ID) {
			generations[model.ShardID(stream, index)] = state.PlacementOf(stream, index).Generation
		}
	}
	return generations
}

// add describes one lane. earlier has the generations of all shards at the time of the lane's state.
func (o *olderLanes) add(lane backup.Lane, state *catalog.State, earlier map[uint64]uint32) {
	streams, created, moved := map[string]bool{}, map[string]bool{}, map[string]bool{}
	for stream, index := range state.ShardsIn(lane.ID) {
		streams[state.StreamName(stream)] = true
		generation := state.PlacementOf(stream, index).Generation
		switch before, existed := earlier[model.ShardID(stream, index)]; {
		case lane.Older.Time.IsZero():
		case generation != before:
			moved[state.ShardName(stream, index)] = true
			o.isMoved[model.StorageID(stream, index, generation)] = true
		case !existed:
			created[state.ShardName(stream, index)] = true
		}
	}
	age := "has no backup yet, and starts empty"
	if !lane.Older.Time.IsZero() {
		age = "has only the writes before " + formatTime(lane.Older.Time)
	}
	o.notes = append(o.notes, fmt.Sprintf("Lane %d %s. It has shards of: %s.", lane.ID, age, listNames(streams)))
	if len(created) > 0 {
		o.notes = append(o.notes, fmt.Sprintf(
			"These shards were created in lane %d after that time, and start empty: %s.",
			lane.ID, listNames(created)))
	}
	if len(moved) > 0 {
		o.notes = append(o.notes, fmt.Sprintf("These shards moved to lane %d after that time, and start empty, "+
			"so only an earlier point has their data: %s.", lane.ID, listNames(moved)))
	}
}

func listNames(set map[string]bool) string {
	names := slices.Sorted(maps.Keys(set))
	switch {
	case len(names) == 0:
		return "no stream"
	case len(names) > maxNamesPerNote:
		return fmt.Sprintf("%s and %d more", strings.Join(names[:maxNamesPerNote], ", "), len(names)-maxNamesPerNote)
	}
	return strings.Join(names, ", ")
}

// applyOlderLanes adds the notes of an incomplete point, and drops the unfinished copies of its moved shards.
func (b *Backup) applyOlderLanes(ctx context.Context, point *backup.Point) error {
	older, err := findOlderLanes(ctx, b.store, point, b.State)
	if err != nil {
		return err
	}
	b.Notes = append(older.notes, b.Notes...)
	isMoved := func(log wal.SnapshotShard) bool { return older.isMoved[log.ID&^model.LogIDBits] }
	for _, lane := range b.lanes {
		lane.Snapshot.Shards = slices.DeleteFunc(lane.Snapshot.Shards, isMoved)
	}
	return nil
}
