package shard

import (
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/lane"
	"felix/core"
	"felix/wal/record"
)

// This file keeps the source copies of moved shards until the cluster node releases them, and lets the node
// complete a copy that a recovery has cut off.

// retainCopy keeps the copy that a move has left on a lane's leader until ReleaseCopiesOffCore. A standalone broker
// discards the copy at once.
func (ln *Lane) retainCopy(l *core.Loop, c obsoleteCopy) {
	if ln.Role() != lane.Leading {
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

// wasRolledBack reports whether c is the destination of a move that did not switch.
func (c obsoleteCopy) wasRolledBack() bool {
	_, _, generation := model.ParseStorageID(c.id)
	return generation > c.currentShard().Placement().Generation
}

// outlivesLostLane reports whether c has records from before its shard restarted empty in a recreated lane. It is then
// their last copy. Only a standalone broker may call it, because a cluster member need not have the shard's lane.
func (ln *Lane) outlivesLostLane(c obsoleteCopy) bool {
	current := c.currentShard()
	start, _, _ := current.Lane().Log().RangeOffCore(current.ID())
	_, end, _ := ln.Log().RangeOffCore(c.id)
	return end > 0 && start/record.OffsetsPerGeneration > end/record.OffsetsPerGeneration
}

// PendingCopiesOffCore returns the current shards for which a lane that this host leads retains an earlier copy,
// and the shards that wait for Move.LoadCopyOffCore. It waits for the loop only if there may be any.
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
				return !s.Move.awaitsCopy || s.deleted || s.order.IsRetired
			})
			incomplete = append(incomplete, ln.incompleteShards...)
		}
		h.hasPendingCopies.Store(len(moved)+len(incomplete) > 0)
	})
	return moved, incomplete
}

// ReleaseCopiesOffCore schedules the deletion of the earlier copies of the shards whose value is true, and of
// the copies of the rolled-back moves of all given shards. It ignores a shard that has moved again. It waits for the
// loop.
func (h *Host) ReleaseCopiesOffCore(shards map[*Shard]bool) {
	_ = h.RunOffCore(func(l *core.Loop) { // the next leader finds the copies itself
		for _, ln := range h.lanes {
			ln.retainedCopies = slices.DeleteFunc(ln.retainedCopies, func(c obsoleteCopy) bool {
				isConfirmed, isListed := shards[c.currentShard()]
				isReleased := isConfirmed || isListed && c.wasRolledBack()
				if isReleased {
					ln.discardCopy(l, c)
				}
				return isReleased
			})
		}
	})
}

// LoadCopyOffCore lets a shard that PendingCopiesOffCore has returned as incomplete load its state and serve, after
// its copy has been completed. It waits for the loop, and the only error is core.ErrClosed.
func (m *Move) LoadCopyOffCore() error {
	return m.shard.host.RunOffCore(func(l *core.Loop) {
		m.shard.log.lane.onCopyComplete(m.shard)
		l.WakeOffCore()
	})
}
