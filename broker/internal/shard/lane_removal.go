package shard

import (
	"errors"
	"slices"

	"felix/broker/internal/lane"
	"felix/core"
)

// RemoveLaneOffCore makes the host forget a lane that has no shards, and closes the log of a
// standalone lane. A replica must have been detached. It waits for the loop, and reports whether the
// host is now without the lane. In a cluster the lane stays while requests are queued for its leader,
// and the caller must try again later.
func (h *Host) RemoveLaneOffCore(id uint64) (removed bool, err error) {
	ln, known := h.lanesByID.Load(id)
	if !known {
		return true, nil
	}
	failed := h.RunOffCore(func(l *core.Loop) {
		i := slices.Index(h.lanes, ln)
		if i < 0 || ln.link.HasQueued() {
			return
		}
		if ln.Role() == lane.Standalone && !ln.closed {
			ln.closed = true
			err = ln.Log().Close()
			ln.DrainCompletions(l)
		}
		// The loop may be iterating over the old slice.
		h.lanes = slices.Delete(slices.Clone(h.lanes), i, i+1)
		h.lanesByID.Delete(id)
		removed = true
	})
	return removed, errors.Join(failed, err)
}

// FindLaneOffCore returns the host's lane with the given ID, or nil if the host has no such lane.
func (h *Host) FindLaneOffCore(id uint64) *Lane {
	ln, _ := h.lanesByID.Load(id)
	return ln
}
