package catalog

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/wal"
	"felix/wal/record"
)

// rebuildRevisionGap is added to the highest known stream ID to get the revision of a rebuilt
// catalog. Deleted streams leave no trace in the lanes, and the gap keeps their IDs from being
// reused.
const rebuildRevisionGap = 1 << 20

// Rebuild reconstructs a lost catalog from the stream descriptions stored in the lanes. maxStreamID
// is the highest stream ID or revision known to have been used. Rebuild returns a snapshot entry
// for a new journal, and the streams that the snapshot contains. It fails if a description is in
// another format version. logs lists the contents of the lanes, which reveal the moves that have ended
// after a description was written.
//
// Data that only the journal holds is not recovered: in-memory streams, tenants and namespaces
// without durable streams, their display names, access state, and tombstones.
//
// Retention is paused, because a description is written after its change has been acknowledged, and so can be stale.
func Rebuild(
	lanes []Lane, descriptions [][]byte, maxStreamID uint64, logs ...StoredLog,
) (snapshot []byte, streams []*shard.Stream, err error) {
	var found []*entry
	for _, text := range descriptions {
		e, err := parseStreamDescription(text)
		if err != nil {
			return nil, nil, fmt.Errorf("rebuild catalog: stream description %.200s is not in the format "+
				"that this felix reads (%w); rebuild with the felix version that wrote the lanes", text, err)
		}
		found = append(found, e)
		maxStreamID = max(maxStreamID, e.Revision)
	}
	// Apply the descriptions in creation order. If two streams have the same name, the older was
	// deleted before its lane recorded the deletion, and the newer replaces it.
	// An obsolete copy of a moved shard has an older description of the same stream, which is dropped.
	slices.SortFunc(found, func(a, b *entry) int {
		return cmp.Or(cmp.Compare(a.Revision, b.Revision), cmp.Compare(countEndedMoves(b), countEndedMoves(a)))
	})
	found = slices.CompactFunc(found, func(a, b *entry) bool { return a.Revision == b.Revision })
	st := newState()
	st.lanes = lanes
	copies := summarizeCopies(logs)
	for _, e := range found {
		applyUnrecordedMoves(e, lanes, copies)
		if _, _, err := st.applyOp(e); err != nil {
			return nil, nil, err
		}
	}
	st.revision = maxStreamID + rebuildRevisionGap
	st.pauseRetention()
	for _, e := range found {
		if s := st.streams[e.Revision]; s != nil {
			streams = append(streams, s.Stream)
		}
	}
	return st.snapshot().encode(), streams, nil
}

// A StoredLog is the log of a shard or of its changelog in a lane.
type StoredLog struct {
	Lane uint64
	wal.ShardState
}

// A copySummary describes one generation of a shard.
type copySummary struct {
	lane       uint64
	progress   record.Offset // the sum of the bounds of its logs, which every write and trim increases
	isComplete bool          // a move has copied all of it
}

// summarizeCopies returns the copies of each shard by generation.
func summarizeCopies(logs []StoredLog) map[shardKey]map[uint32]copySummary {
	copies := map[shardKey]map[uint32]copySummary{}
	for _, log := range logs {
		stream, index, generation := model.ParseStorageID(log.Shard)
		key := shardKey{stream, index}
		if copies[key] == nil {
			copies[key] = map[uint32]copySummary{}
		}
		c := copies[key][generation]
		c.lane = log.Lane
		c.progress += log.Start + log.End
		if log.Shard&model.LogIDBits == 0 {
			c.isComplete = slices.Contains(log.Slots, model.SlotCopyComplete)
		}
		copies[key][generation] = c
	}
	return copies
}

// applyUnrecordedMoves adds to a stream description the moves whose outcome it does not show. A complete copy
// equals its fenced source, and only one of the two is written afterwards. The move therefore counts as switched
// unless the source is ahead. An incomplete copy counts as rolled back.
func applyUnrecordedMoves(description *entry, lanes []Lane, all map[shardKey]map[uint32]copySummary) {
	for index := range uint32(len(description.ShardLanes)) {
		copies := all[shardKey{description.Revision, index}]
		for _, generation := range slices.Sorted(maps.Keys(copies)) {
			p := description.Placements[index]
			source := slices.IndexFunc(lanes, func(l Lane) bool { return l.ID == description.ShardLanes[index] })
			if generation <= p.LastMove || source < 0 { // Replay reports a missing lane
				continue
			}
			if c := copies[generation]; c.isComplete && c.progress >= copies[p.Generation].progress {
				p = p.AfterUnrecordedMoves(generation, lanes[source].LogID)
				description.ShardLanes[index] = c.lane
			}
			p.LastMove = generation
			if description.Placements == nil {
				description.Placements = map[uint32]model.Placement{}
			}
			description.Placements[index] = p
		}
	}
}

// countEndedMoves returns the number of moves that had ended when a stream description was written.
func countEndedMoves(description *entry) (count uint64) {
	for _, p := range description.Placements {
		count += uint64(p.LastMove)
	}
	return count
}

// parseStreamDescription decodes a stream description.
func parseStreamDescription(text []byte) (*entry, error) {
	e, err := parseEntry(text)
	if err != nil {
		return nil, err
	}
	if e.Op != opCreateStream || e.Config == nil {
		return nil, errors.New("not a create_stream entry with a config")
	}
	return e, nil
}
