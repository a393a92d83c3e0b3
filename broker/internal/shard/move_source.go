package shard

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"felix/broker/internal/lane"
	"felix/broker/internal/model"
	"felix/broker/internal/route"
	"felix/core"
	"felix/wal"
)

// This file serves the requests that the destination of a move sends to the leader of the source lane.

// The steps of a MoveRequest. The first two return the offsets and slots of the shard's logs as an encoded
// wal.Snapshot.
const (
	rpcMoveDescribe = "move_describe"
	rpcMoveFence    = "move_fence" // first stops the shard durably
	rpcMoveFetch    = "move_fetch" // returns the result of wal.Lane.FetchOffCore
)

var (
	moveStepCall     = route.Method[MoveRequest, []byte]{Name: "move_step", ToLane: true}
	moveProgressCall = route.Method[MoveRequest, MoveProgress]{Name: "move_progress", ToLane: true}
)

func init() {
	Handle(&moveStepCall, serveMoveStep)
	Handle(&moveProgressCall, serveMoveProgress)
}

// A MoveRequest is a call to the leader of the source lane of a move.
type MoveRequest struct {
	Step        string             `json:"step,omitzero"`
	SourceID    uint64             `json:"source"` // storage ID of the shard in the source lane
	Generation  uint32             `json:"generation"`
	CopiedBytes int64              `json:"copied_bytes,omitzero"`
	Ranges      []wal.MissingRange `json:"ranges,omitzero"`
}

// A MoveProgress describes a running move. Sizes include the shard's changelog, and are approximate.
type MoveProgress struct {
	Generation  uint32 `json:"generation"`
	CopiedBytes int64  `json:"copied_bytes"`
	TotalBytes  int64  `json:"total_bytes"`
	// Fenced is set once the source has been asked to stop for the last part of the copy.
	Fenced bool `json:"fenced,omitzero"`
}

// errMoveEnded reports that a broker does not know the move, or knows that it has ended.
var errMoveEnded = errors.New("the move has ended, or a broker's catalog is out of date")

// MoveProgressOffCore asks the shard's leader for the progress of the move with the given generation.
// With generation 0, or before the copy has begun, only TotalBytes is set.
func (s *Shard) MoveProgressOffCore(ctx context.Context, generation uint32) (MoveProgress, error) {
	if s.log == nil {
		return MoveProgress{}, nil
	}
	return moveProgressCall.Call(ctx, s.Target(), MoveRequest{SourceID: s.ID(), Generation: generation})
}

// LatestMoveRequest returns a value that changes whenever this broker serves a request of the shard's
// move. Any goroutine may call it.
func (s *Shard) LatestMoveRequest() *MoveProgress { return s.copyProgress.Load() }

func serveMoveProgress(_ context.Context, s *Shard, move MoveRequest) (progress MoveProgress, _ error) {
	if s.ID() != move.SourceID || move.Generation > model.MaxGeneration || s.log == nil {
		return progress, errMoveEnded
	}
	if latest := s.copyProgress.Load(); latest != nil && latest.Generation == move.Generation {
		progress = *latest
	}
	progress.TotalBytes = s.log.lane.storedBytes(s.log.id)
	return progress, nil
}

func serveMoveStep(ctx context.Context, s *Shard, move MoveRequest) ([]byte, error) {
	switch {
	case s.ID() != move.SourceID || move.Generation > model.MaxGeneration || s.log == nil && move.Step != rpcMoveFence:
		return nil, errMoveEnded
	case s.log == nil:
		return nil, s.handleInMemoryFence(move.Generation)
	case !s.log.lane.link.LeadsOffCore():
		return nil, model.ErrNotLeader
	case s.hasEndedMove(move.Generation):
		return nil, errMoveEnded
	}
	progress := &MoveProgress{Generation: move.Generation, CopiedBytes: move.CopiedBytes, Fenced: move.Step == rpcMoveFence}
	if earlier := s.copyProgress.Load(); earlier != nil && earlier.Generation == move.Generation {
		progress.Fenced = progress.Fenced || earlier.Fenced
	}
	s.copyProgress.Store(progress)
	switch move.Step {
	case rpcMoveDescribe:
		return s.describeDurableLogs(ctx)
	case rpcMoveFence:
		return s.fenceOffCore(ctx, move.Generation)
	case rpcMoveFetch:
		if slices.ContainsFunc(move.Ranges, func(r wal.MissingRange) bool { return r.Shard&^model.ChangelogIDBit != s.log.id }) {
			return nil, errors.New("a move has asked for the data of another shard")
		}
		return s.log.lane.Log().FetchOffCore(move.Ranges)
	}
	return nil, fmt.Errorf("unknown step %q of a move; upgrade this broker", move.Step)
}

// hasEndedMove reports whether this broker knows that a move is over. Any goroutine may call it.
func (s *Shard) hasEndedMove(generation uint32) bool {
	return s.Current().lastMove.Load() >= generation || s.stream.Deleted()
}

// storedBytes returns the size of a shard and its changelog in the local log.
func (ln *Lane) storedBytes(id uint64) int64 {
	return ln.Log().ContentsOffCore(id).Bytes + ln.Log().ContentsOffCore(id|model.ChangelogIDBit).Bytes
}

// describeLogs encodes the offsets and slots of the shard and its changelog.
func (s *Shard) describeLogs() []byte {
	var logs wal.Snapshot
	for _, id := range []uint64{s.log.id, s.log.id | model.ChangelogIDBit} {
		if log, exists := s.log.lane.Log().ShardSnapshotOffCore(id); exists {
			logs.Shards = append(logs.Shards, log)
		}
	}
	return logs.Append(nil)
}

// describeDurableLogs is like describeLogs, but returns only when the described data would survive a power
// failure. A standalone lane could otherwise lose records that have been copied, and reuse their offsets.
func (s *Shard) describeDurableLogs(ctx context.Context) ([]byte, error) {
	logs := s.describeLogs()
	if !s.log.lane.Log().IsStandaloneOffCore() {
		return logs, nil
	}
	sync := func(_ *core.Loop, w *lane.Write) error {
		if s.deleted || s.order.IsRetired || !s.loaded {
			return errMoveEnded
		}
		return s.writeFenceSlot(w, s.order.FenceGeneration)
	}
	return logs, s.log.lane.WriteOffCore(ctx, sync, nil)
}

func (s *Shard) writeFenceSlot(w *lane.Write, generation uint32) error {
	if err := s.writeFirstOffset(); err != nil {
		return err
	}
	return w.SetSlot(s.log.id, model.SlotFence, uint64(generation))
}

// fenceOffCore stops the shard in its lane, also for future leaders, and then describes its logs, which
// no longer change. The requests that the shard has accepted complete first. It may be repeated.
func (s *Shard) fenceOffCore(ctx context.Context, generation uint32) ([]byte, error) {
	hasStopped := false // this call has stopped the shard
	begin := func(l *core.Loop, w *lane.Write) error {
		if s.hasEndedMove(generation) || generation < s.order.FenceGeneration || !s.loaded {
			return errMoveEnded
		}
		wasServing := s.ServedLocally()
		err := s.beginFence(l, w, generation)
		hasStopped = wasServing && err == nil
		return err
	}
	finish := func(l *core.Loop, _ error) {
		if hasStopped && s.isFencing {
			s.finishFence(l)
		}
	}
	if err := s.log.lane.WriteOffCore(ctx, begin, finish); err != nil {
		return nil, err
	}
	if err := s.log.lane.AwaitAppliedOffCore(ctx); err != nil {
		return nil, err
	}
	return s.describeLogs(), nil
}

// beginFence appends the shard's buffered state and the fence, and stops accepting requests. After an
// error the shard still serves.
func (s *Shard) beginFence(l *core.Loop, w *lane.Write, generation uint32) error {
	wasServing := s.ServedLocally()
	if wasServing {
		if s.changelog != nil && !s.changelog.Flush(l) {
			return wal.ErrBusy
		}
		// A current snapshot saves the destination a replay.
		if producers := &s.log.producerSnapshotter; !producers.IsCurrent() {
			if err := producers.Save(wal.None); err != nil {
				return err
			}
		}
	}
	if err := s.writeFenceSlot(w, generation); err != nil {
		return err
	}
	s.setFence(generation)
	if !wasServing {
		return nil
	}
	s.isFencing = true
	s.notServing.Store(true)
	s.log.lane.link.GiveBack(func() {
		for s.blockedAppends.length > 0 {
			s.blockedAppends.pop().enqueue(l, s, false)
		}
		if s.changelog != nil {
			s.changelog.RejectBlockedRequests(l, model.NotLeader)
		}
	})
	return nil
}

// finishFence disconnects the clients of a shard whose accepted requests have all completed.
func (s *Shard) finishFence(l *core.Loop) {
	s.isFencing = false
	if ln := s.log.lane; ln.Role() != lane.Following && !s.deleted { // becomeFollower has already stopped the shard
		ln.link.GiveBack(func() { s.stopServing(l, model.NotLeader) })
		s.startServing(l) // the move may have been rolled back in the meantime
	}
}

// loadFence reads the shard's fence from the log, and reports whether it keeps the shard from serving.
func (s *Shard) loadFence() (isFenced bool) {
	if s.log == nil {
		return s.order.FenceGeneration > s.lastMove.Load()
	}
	generation, _ := s.log.lane.StoredSlotOffset(s.log.id, model.SlotFence)
	return s.setFence(uint32(generation))
}

// setFence records a fence, and reports whether the shard is fenced by a move that has not ended.
func (s *Shard) setFence(generation uint32) (isFenced bool) {
	s.order.FenceGeneration = max(s.order.FenceGeneration, generation)
	if s.order.FenceGeneration <= s.lastMove.Load() {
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
	maps.DeleteFunc(h.fences, (*Shard).hasEndedMove)
	return maps.Clone(h.fences)
}
