package catalog

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"

	"felix/broker/inner/shard"
)

// rebuildRevisionGap is how far a rebuilt catalog goes beyond the ids in the lanes: those of deleted streams have left no
// trace, and are not used again either.
const rebuildRevisionGap = 1 << 20

// Rebuild returns a journal's only entry, made of what the lanes keep: their ids and logs, the descriptions of streams,
// and the newest id of a stream that any of them names. What is only in the journal is not in it: streams in memory,
// tenants and namespaces without durable streams, display names, and which names were deleted.
func Rebuild(
	lanes []Lane, descriptions [][]byte, maxStreamID uint64,
) (snapshot []byte, streams []*shard.Stream, err error) {
	var found []*entry
	for _, text := range descriptions {
		e := new(entry)
		if err := json.Unmarshal(text, e); err != nil || e.Op != opCreateStream || e.Config == nil {
			return nil, nil, fmt.Errorf("the description of a stream (%.200s) is not of a version that this felix reads; "+
				"use the version that wrote it", text)
		}
		found = append(found, e)
		maxStreamID = max(maxStreamID, e.Revision)
	}
	// Of two streams with one name the older was deleted, and its lane has not heard of it.
	slices.SortFunc(found, func(a, b *entry) int { return cmp.Compare(a.Revision, b.Revision) })
	st := newState()
	st.lanes = lanes
	for _, e := range found {
		if _, _, err := st.applyOp(e); err != nil {
			return nil, nil, err
		}
	}
	st.revision = maxStreamID + rebuildRevisionGap
	for _, e := range found {
		if s := st.streams[e.Revision]; s != nil {
			streams = append(streams, s.Stream)
		}
	}
	return st.snapshot().encode(), streams, nil
}
