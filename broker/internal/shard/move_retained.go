package shard

import (
	"context"
	"slices"

	"felix/broker/internal/lane"
	"felix/broker/internal/model"
	"felix/core"
	"felix/wal"
)

// This file keeps the source copies of moved shards until the cluster node releases them, and lets the node
// complete a copy that a recovery has cut off.

// retainCopy keeps the copy that a move has left on a lane's leader until ReleaseCopiesOffCore. It discards
// the copy at once if no replica can need it.
func (ln *Lane) retainCopy(l *core.Loop, c obsoleteCopy) {
	_, _, generation := model.ParseStorageID(c.id)
	wasRolledBack := generation > c.currentShard().Placement().Generation
	if ln.Role() != lane.Leading || wasRolledBack {
		ln.discardCopy(l, c)
		return
	}
	ln.retainedCopies = append(ln.retainedCopies, c)
	ln.host.hasPendingCopies.Store(true)
}

func (c obsoleteCopy) currentShard() *Shard {
	_, index, _ := model.ParseStorageID(c.id)
	return c.stream.Shards()[index]
}

// PendingCopiesOffCore returns the current shards for which a lane that this host leads retains an earlier copy,
// and the shards that wait for CompleteCopyOffCore. It waits for the loop only if there may be any.
func (h *Host) PendingCopiesOffCore() (moved, incomplete []*Shard) {
	if !h.hasPendingCopies.Load() {
		return nil, nil
	}
	_ = h.RunOffCore(func(*core.Loop) { // a closed loop leads no lane
		for _, ln := range h.lanes {
			for _, c := range ln.retainedCopies {
				moved = append(moved, c.currentShard())
			}
			ln.incompleteShards = slices.DeleteFunc(ln.incompleteShards, func(s *Shard) bool {
				return !s.awaitsCopy || s.deleted || s.order.IsRetired
			})
			incomplete = append(incomplete, ln.incompleteShards...)
		}
		h.hasPendingCopies.Store(len(moved)+len(incomplete) > 0)
	})
	return moved, incomplete
}

// ReleaseCopiesOffCore schedules the deletion of the earlier copies of the shards whose value is true. It
// ignores a shard that has moved again. It waits for the loop.
func (h *Host) ReleaseCopiesOffCore(shards map[*Shard]bool) {
	_ = h.RunOffCore(func(l *core.Loop) { // the next leader finds the copies itself
		for _, ln := range h.lanes {
			ln.retainedCopies = slices.DeleteFunc(ln.retainedCopies, func(c obsoleteCopy) bool {
				isReleased := shards[c.currentShard()]
				if isReleased {
					ln.discardCopy(l, c)
				}
				return isReleased
			})
		}
	})
}

// CompleteCopyOffCore appends the rest of an earlier copy to a shard that PendingCopiesOffCore has returned as
// incomplete, and lets the shard serve. logs describes the earlier copy, and is empty if none has survived. fetch
// reads it like wal.Lane.FetchOffCore. Both use the storage IDs of s. The call blocks until the data is
// committed, and may be repeated after an error.
func (s *Shard) CompleteCopyOffCore(
	ctx context.Context, logs []wal.SnapshotShard, fetch func([]wal.MissingRange) ([]byte, error),
) error {
	if len(logs) == 0 {
		stored, _ := s.log.lane.Log().ShardSnapshotOffCore(s.log.id)
		first := s.stream.FirstOffset()
		logs = []wal.SnapshotShard{{ID: s.log.id, Start: max(stored.Start, first), End: max(stored.End, first)}}
	}
	c := NewCopy(s, s.log.lane, s.placement.Generation)
	c.hasEnded = func() bool { return s.stream.Deleted() || s.Current() != s }
	c.call = func(_ context.Context, method string, ranges []wal.MissingRange) ([]byte, error) {
		if method == rpcMoveFetch {
			return fetch(ranges)
		}
		return (&wal.Snapshot{Shards: logs}).Append(nil), nil
	}
	if err := c.Finish(ctx); err != nil {
		return err
	}
	return s.host.RunOffCore(func(l *core.Loop) {
		s.log.lane.onCopyComplete(s)
		l.WakeOffCore()
	})
}

// IsCompleteCopy reports whether a log has reached the last batch that its move has copied. A replica may still
// have to fetch earlier batches.
func IsCompleteCopy(log wal.SnapshotShard) bool {
	_, isComplete := model.FindSlot(log, model.SlotCopyComplete)
	return isComplete
}
