package logread

import (
	"slices"
	"sync"

	"felix/broker/internal/shard/history"
	"felix/wal"
)

// maxTrackedCorruptions limits the corrupt ranges that a core tracks. Reads still report ranges
// beyond the limit.
const maxTrackedCorruptions = 100

// A corruption is a corrupt range of a lane that a read has found.
type corruption struct {
	lane *wal.Lane
	*wal.CorruptionError
	revision uint64 // of the shard's directory at that time
}

// A corruptionList holds the corrupt ranges that a core's reads have found. It is safe for
// concurrent use.
type corruptionList struct {
	mu     sync.Mutex
	ranges []corruption // at most maxTrackedCorruptions
}

// add sets the log's name in found, and tracks the corrupt range unless it overlaps a
// known range.
func (r *corruptionList) add(lane *wal.Lane, found *wal.CorruptionError, name string) {
	found.ShardName = name
	r.mu.Lock()
	defer r.mu.Unlock()
	known := slices.ContainsFunc(r.ranges, func(d corruption) bool {
		return d.Shard == found.Shard && d.From < found.To && found.From < d.To
	})
	if !known && found.From < found.To && len(r.ranges) < maxTrackedCorruptions {
		r.ranges = append(r.ranges, corruption{lane, found, history.ReadBounds(lane, found.Shard).Revision})
	}
}

// Corruptions returns the corrupt ranges that reads have found and that have not been trimmed
// or deleted since.
func (s *Scheduler) Corruptions() (list []*wal.CorruptionError) {
	r := &s.corruptions
	r.mu.Lock()
	defer r.mu.Unlock()
	r.ranges = slices.DeleteFunc(r.ranges, func(d corruption) bool {
		stored, known := d.lane.ShardSnapshotOffCore(d.Shard)
		bounds := history.BoundsOf(stored)
		isRebuilt := d.Reason == history.UnreadableDirectory && bounds.Revision != d.revision
		isDropped := d.Reason != lostBeforeUpload && remoteEnd(bounds) >= d.To
		return !known || bounds.Start >= d.To || isRebuilt || isDropped
	})
	for _, d := range r.ranges {
		list = append(list, d.CorruptionError)
	}
	return list
}
