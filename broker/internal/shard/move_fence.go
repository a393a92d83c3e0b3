package shard

import (
	"context"
	"errors"
	"maps"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/lane"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/wal"
)

// This file stops the source of a move.

// SyncOffCore returns when the data that a durable shard has stored so far would survive a power failure.
// A standalone lane could otherwise lose records that have been copied, and reuse their offsets.
func (m *Move) SyncOffCore(ctx context.Context) error {
	s := m.shard
	if !s.log.lane.Log().IsStandaloneOffCore() {
		return nil
	}
	sync := func(_ *core.Loop, w *lane.Write) error {
		if s.deleted || s.order.IsRetired || !s.loaded {
			return model.ErrMoveEnded
		}
		return m.writeFenceSlot(w, s.order.FenceGeneration)
	}
	return s.log.lane.WriteOffCore(ctx, sync, nil)
}

func (m *Move) writeFenceSlot(w *lane.Write, generation uint32) error {
	if err := m.shard.log.writeFirstOffset(); err != nil {
		return err
	}
	return w.SetSlot(m.shard.log.id, model.SlotFence, uint64(generation))
}

// FenceOffCore stops a durable shard in its lane, also for future leaders. When it returns nil, the logs
// no longer change. The requests that the shard has accepted complete first. It may be repeated.
func (m *Move) FenceOffCore(ctx context.Context, generation uint32) error {
	s := m.shard
	hasStopped := false // this call has stopped the shard
	begin := func(l *core.Loop, w *lane.Write) error {
		if m.HasEnded(generation) || generation < s.order.FenceGeneration || !s.loaded {
			return model.ErrMoveEnded
		}
		wasServing := s.ServedLocally()
		err := m.beginFence(l, w, generation)
		hasStopped = wasServing && err == nil
		return err
	}
	finish := func(l *core.Loop, _ error) {
		if hasStopped && m.isFencing {
			m.finishFence(l)
		}
	}
	if err := s.log.lane.WriteOffCore(ctx, begin, finish); err != nil {
		return err
	}
	return s.log.lane.AwaitAppliedOffCore(ctx)
}

// beginFence appends the shard's buffered state and the fence, and stops accepting requests. After an
// error the shard still serves.
func (m *Move) beginFence(l *core.Loop, w *lane.Write, generation uint32) error {
	s := m.shard
	wasServing := s.ServedLocally()
	if wasServing {
		if s.changelog != nil && !s.changelog.Flush(l) {
			return wal.ErrBusy
		}
		// A current snapshot saves the destination a replay.
		for _, snapshotter := range s.log.allSnapshotters() {
			if snapshotter.IsCurrent() {
				continue
			}
			if err := snapshotter.Save(wal.None); err != nil {
				return err
			}
		}
	}
	if err := m.writeFenceSlot(w, generation); err != nil {
		return err
	}
	m.setFence(generation)
	if !wasServing {
		return nil
	}
	m.isFencing = true
	s.notServing.Store(true)
	s.log.lane.link.GiveBack(func() {
		s.appender.forwardBlocked(l)
		if s.changelog != nil {
			s.changelog.RejectBlockedRequests(l, model.NotLeader)
		}
	})
	return nil
}

// finishFence disconnects the clients of a shard whose accepted requests have all completed.
func (m *Move) finishFence(l *core.Loop) {
	s := m.shard
	m.isFencing = false
	if ln := s.log.lane; ln.Role() != lane.Following && !s.deleted { // otherwise the shard is already stopped
		ln.link.GiveBack(func() { s.stopServing(l, model.NotLeader) })
		s.startServing(l) // the move may have been rolled back in the meantime
	}
}

// loadFence reads the shard's fence from the log, and reports whether it keeps the shard from serving.
func (m *Move) loadFence() (isFenced bool) {
	s := m.shard
	if s.log == nil {
		return s.order.FenceGeneration > m.lastMove.Load()
	}
	generation, _ := s.log.lane.StoredSlotOffset(s.log.id, model.SlotFence)
	return m.setFence(uint32(generation))
}

// setFence records a fence, and reports whether the shard is fenced by a move that has not ended.
func (m *Move) setFence(generation uint32) (isFenced bool) {
	s := m.shard
	s.order.FenceGeneration = max(s.order.FenceGeneration, generation)
	if s.order.FenceGeneration <= m.lastMove.Load() {
		return false
	}
	h := s.host
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.fences == nil {
		h.fences = make(map[*Shard]uint32)
	}
	h.fences[s] = s.order.FenceGeneration
	return true
}

// FencesOffCore returns the shards that this host has found fenced by a move that has not ended, with
// the generation of that move.
func (h *Host) FencesOffCore() map[*Shard]uint32 {
	h.mu.Lock()
	defer h.mu.Unlock()
	maps.DeleteFunc(h.fences, func(s *Shard, generation uint32) bool { return s.Move.HasEnded(generation) })
	return maps.Clone(h.fences)
}

// A fenceRequest is the argument of fenceIfEmptyCall.
type fenceRequest struct {
	SourceID   uint64 `json:"source"` // storage ID of the shard in the source lane
	Generation uint32 `json:"generation"`
}

var fenceIfEmptyCall = route.Method[fenceRequest, struct{}]{Name: "fence_if_empty", ToLane: true}

func init() {
	Handle(&fenceIfEmptyCall, func(_ context.Context, s *Shard, q fenceRequest) (struct{}, error) {
		if s.ID() != q.SourceID || q.Generation > model.MaxGeneration || s.log != nil {
			return struct{}{}, model.ErrMoveEnded
		}
		return struct{}{}, s.Move.fenceInMemory(q.Generation)
	})
}

// FenceIfEmptyOffCore asks the leader of an in-memory shard of a cluster to stop the shard for the move with
// the given generation. It fails if the shard holds data. Requests then wait until the catalog switches the
// shard or rolls the move back. The fence is not replicated, like the shard's data.
func (m *Move) FenceIfEmptyOffCore(ctx context.Context, generation uint32) error {
	_, err := fenceIfEmptyCall.Call(ctx, m.shard.Target(), fenceRequest{SourceID: m.shard.ID(), Generation: generation})
	return err
}

// fenceInMemory implements FenceIfEmptyOffCore on the leader.
func (m *Move) fenceInMemory(generation uint32) (err error) {
	s := m.shard
	failed := s.host.RunOffCore(func(*core.Loop) {
		hasUnfinishedWrites := s.delivered < s.appended || s.appender.blocked.length > 0 ||
			s.changelog != nil && s.changelog.CommittedOffset() < s.changelog.NextOffset()
		switch {
		case m.HasEnded(generation):
			err = model.ErrMoveEnded
		case !s.ServedLocally():
			err = model.ErrNotLeader
		case s.HasVolatileData() || hasUnfinishedWrites:
			err = errors.New("it is in memory and holds data, which the move would lose")
		default:
			m.setFence(generation)
			m.isSuspended = true
			s.notServing.Store(true)
		}
	})
	return errors.Join(failed, err)
}
