package shard

import (
	"context"
	"fmt"

	"felix/broker/internal/shard/dedup"
	"felix/broker/internal/shard/lane"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/wal/record"
)

// This file declares this package's calls that a shard's leader executes.

var (
	trimCall    = route.Method[trimRequest, struct{}]{Name: "trim"}
	findIDsCall = route.Method[*dedup.IDRequest, *dedup.IDResponse]{Name: "find_ids"}
)

// A trimRequest holds the arguments of Shard.TrimOffCore.
type trimRequest struct {
	Below      record.Offset `json:"below,omitzero"`
	TimeMicros int64         `json:"micros,omitzero"`
}

func init() {
	Handle(&trimCall, func(ctx context.Context, s *Shard, q trimRequest) (struct{}, error) {
		return struct{}{}, s.TrimOffCore(ctx, q.Below, q.TimeMicros)
	})
	Handle(&findIDsCall, func(ctx context.Context, s *Shard, q *dedup.IDRequest) (*dedup.IDResponse, error) {
		if q == nil || len(q.IDs) > dedup.MaxLookupIDs {
			return nil, fmt.Errorf("a lookup requires a request for at most %d IDs", dedup.MaxLookupIDs)
		}
		return s.ids.handleRPC(ctx, q)
	})
}

// Handle registers the handler of a method of shards; see route.Method.Register.
func Handle[Q, R any](m *route.Method[Q, R], handle func(context.Context, *Shard, Q) (R, error)) {
	m.Register(func(ctx context.Context, t route.Target, q Q) (R, error) { return handle(ctx, Of(t), q) })
}

// ServedLocally reports whether this broker currently serves the shard. Any goroutine may call it.
func (s *Shard) ServedLocally() bool { return !s.notServing.Load() }

// FirstNode is the ID of a standalone broker, which it keeps if it bootstraps a cluster.
const FirstNode NodeID = 1

// Route returns the shard's current leader. On a standalone broker, that is FirstNode in term 0, and ok is false. Any
// goroutine may call it.
func (s *Shard) Route() (r route.Leader, ok bool) {
	if ln := s.raftLane.Load(); ln != nil {
		return ln.link.Leader(), true
	}
	return route.Leader{Node: FirstNode}, false
}

// LaneID returns the ID of the shard's lane. It must not be called for an in-memory shard of a standalone
// broker, which has no lane.
func (s *Shard) LaneID() uint64 { return s.Lane().ID() }

// LinearizableEndOffCore returns VisibleEnd after confirming that this node is still the leader.
func (s *Shard) LinearizableEndOffCore(ctx context.Context) (record.Offset, error) {
	return s.readLinearizable(ctx, s.VisibleEnd)
}

// LinearizableHighWatermarkOffCore is like LinearizableEndOffCore, but returns HighWatermark.
func (s *Shard) LinearizableHighWatermarkOffCore(ctx context.Context) (record.Offset, error) {
	return s.readLinearizable(ctx, s.HighWatermark)
}

func (s *Shard) readLinearizable(ctx context.Context, read func() record.Offset) (end record.Offset, err error) {
	done := make(lane.LeadershipChan, 1)
	if err := s.host.RunOffCore(func(l *core.Loop) {
		end = read()
		s.CheckLeadership(l, s.Term(), done)
	}); err != nil {
		return 0, err
	}
	return end, done.Await(ctx)
}

// ConfirmLeaderOffCore blocks until a quorum has confirmed that this node leads the lane. Otherwise it returns
// model.ErrNotLeader or the error of ctx.
func (ln *Lane) ConfirmLeaderOffCore(ctx context.Context) error {
	done := make(lane.LeadershipChan, 1)
	if err := ln.host.RunOffCore(func(l *core.Loop) { ln.CheckLeadership(l, ln.Term(), done) }); err != nil {
		return err
	}
	return done.Await(ctx)
}
