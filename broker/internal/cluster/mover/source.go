package mover

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/wal"
)

// This file serves the requests that the destination of a move sends to the leader of the source lane.

// The steps of a sourceRequest. The first two return the offsets and slots of the shard's logs as an encoded
// wal.Snapshot.
const (
	stepDescribe = "move_describe"
	stepFence    = "move_fence" // first stops the shard durably
	stepFetch    = "move_fetch" // returns the result of wal.Lane.FetchOffCore
)

var (
	stepCall     = route.Method[sourceRequest, []byte]{Name: "move_step", ToLane: true}
	progressCall = route.Method[sourceRequest, model.MoveProgress]{Name: "move_progress", ToLane: true}
)

func init() {
	shard.Handle(&stepCall, serveStep)
	shard.Handle(&progressCall, serveProgress)
}

// A sourceRequest is a call to the leader of the source lane of a move.
type sourceRequest struct {
	Step        string             `json:"step,omitzero"`
	SourceID    uint64             `json:"source"` // storage ID of the shard in the source lane
	Generation  uint32             `json:"generation"`
	CopiedBytes int64              `json:"copied_bytes,omitzero"`
	Ranges      []wal.MissingRange `json:"ranges,omitzero"`
}

// Progress asks the shard's leader for the progress of the move with the given generation.
// With generation 0, or before the copy has begun, only TotalBytes is set.
func Progress(ctx context.Context, s *shard.Shard, generation uint32) (model.MoveProgress, error) {
	if !s.Stream().Config.Durable {
		return model.MoveProgress{}, nil
	}
	return progressCall.Call(ctx, s.Target(), sourceRequest{SourceID: s.ID(), Generation: generation})
}

func serveProgress(_ context.Context, s *shard.Shard, move sourceRequest) (progress model.MoveProgress, _ error) {
	if s.ID() != move.SourceID || move.Generation > model.MaxGeneration || !s.Stream().Config.Durable {
		return progress, model.ErrMoveEnded
	}
	if latest := s.Move.Progress.Load(); latest != nil && latest.Generation == move.Generation {
		progress = *latest
	}
	progress.TotalBytes = storedBytes(s.Lane().Log(), s.ID())
	return progress, nil
}

func serveStep(ctx context.Context, s *shard.Shard, move sourceRequest) ([]byte, error) {
	switch {
	case s.ID() != move.SourceID || move.Generation > model.MaxGeneration || !s.Stream().Config.Durable:
		return nil, model.ErrMoveEnded
	case !s.Lane().Link().LeadsOffCore():
		return nil, model.ErrNotLeader
	case s.Move.HasEnded(move.Generation):
		return nil, model.ErrMoveEnded
	}
	progress := &model.MoveProgress{Generation: move.Generation, CopiedBytes: move.CopiedBytes}
	progress.Fenced = move.Step == stepFence
	if earlier := s.Move.Progress.Load(); earlier != nil && earlier.Generation == move.Generation {
		progress.Fenced = progress.Fenced || earlier.Fenced
	}
	s.Move.Progress.Store(progress)
	switch move.Step {
	case stepDescribe:
		logs := describeLogs(s) // before the sync, which must cover all described data
		return logs, s.Move.SyncOffCore(ctx)
	case stepFence:
		if err := s.Move.FenceOffCore(ctx, move.Generation); err != nil {
			return nil, err
		}
		return describeLogs(s), nil
	case stepFetch:
		isForeign := func(r wal.MissingRange) bool { return r.Shard&^model.LogIDBits != s.ID() }
		if slices.ContainsFunc(move.Ranges, isForeign) {
			return nil, errors.New("a move has asked for the data of another shard")
		}
		return s.Lane().Log().FetchOffCore(move.Ranges)
	}
	return nil, fmt.Errorf("unknown step %q of a move; upgrade this broker", move.Step)
}

// storedBytes returns the size of a shard's logs in the local lane.
func storedBytes(log *wal.Lane, id uint64) (bytes int64) {
	for _, id := range model.LogIDs(id) {
		bytes += log.ContentsOffCore(id).Bytes
	}
	return bytes
}

// describeLogs encodes the offsets and slots of the shard's logs.
func describeLogs(s *shard.Shard) []byte {
	var logs wal.Snapshot
	for _, id := range model.LogIDs(s.ID()) {
		if log, exists := s.Lane().Log().ShardSnapshotOffCore(id); exists {
			logs.Shards = append(logs.Shards, log)
		}
	}
	return logs.Append(nil)
}
