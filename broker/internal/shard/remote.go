package shard

import (
	"cmp"
	"context"
	"fmt"

	"felix/broker/internal/dedup"
	"felix/broker/internal/model"
	"felix/broker/internal/route"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// This file declares the reads and administrative operations that a shard's leader executes.

var (
	endOffsetCall     = route.Method[struct{}, record.Offset]{Name: "end"}
	readCall          = route.Method[readRequest, readResult]{Name: "read"}
	offsetForTimeCall = route.Method[int64, foundOffset]{Name: "offset_for_time"}
	trimCall          = route.Method[trimRequest, struct{}]{Name: "trim"}
	contentsCall      = route.Method[struct{}, wal.ShardContents]{Name: "contents"}
	findIDsCall       = route.Method[*dedup.IDRequest, *dedup.IDResponse]{Name: "find_ids"}
)

// A readRequest holds the arguments of Shard.ReadOffCore.
type readRequest struct {
	From       record.Offset `json:"from,omitzero"`
	To         record.Offset `json:"to,omitzero"`
	MaxRecords int           `json:"max_records,omitzero"`
	MaxBytes   int           `json:"max_bytes,omitzero"`
	TimesOnly  bool          `json:"times_only,omitzero"` // return only offsets and append times
}

type readResult struct {
	Page []model.Record `json:"page,omitzero"`
	Next record.Offset  `json:"next,omitzero"`
}

type foundOffset struct {
	Offset record.Offset `json:"offset,omitzero"`
	Found  bool          `json:"found,omitzero"`
}

// A trimRequest holds the arguments of Shard.TrimOffCore.
type trimRequest struct {
	Below      record.Offset `json:"below,omitzero"`
	TimeMicros int64         `json:"micros,omitzero"`
}

func init() {
	Handle(&endOffsetCall, func(ctx context.Context, s *Shard, _ struct{}) (record.Offset, error) {
		return s.LinearizableEndOffCore(ctx)
	})
	Handle(&readCall, serveRead)
	Handle(&offsetForTimeCall, func(_ context.Context, s *Shard, micros int64) (r foundOffset, err error) {
		r.Offset, r.Found, err = s.Log().OffsetForTime(micros)
		return r, err
	})
	Handle(&trimCall, func(ctx context.Context, s *Shard, q trimRequest) (struct{}, error) {
		return struct{}{}, s.TrimOffCore(ctx, q.Below, q.TimeMicros)
	})
	Handle(&contentsCall, serveContents)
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

// OnLoop returns a handler that calls inspect on the shard's loop. A shard that is not served has no state,
// so the decision to serve the request is made in the same task.
func OnLoop[Q, R any](inspect func(*Shard, Q) R) func(context.Context, *Shard, Q) (R, error) {
	return func(_ context.Context, s *Shard, q Q) (result R, _ error) {
		err := model.ErrNotLeader
		failed := s.host.RunOffCore(func(*core.Loop) {
			if s.ServedLocally() {
				result, err = inspect(s, q), nil
			}
		})
		return result, cmp.Or(failed, err)
	}
}

func serveRead(_ context.Context, s *Shard, q readRequest) (r readResult, err error) {
	r.Page, r.Next, err = s.Log().Read(q.From, q.To, q.MaxRecords, q.MaxBytes)
	if q.TimesOnly {
		for i, found := range r.Page {
			r.Page[i] = model.Record{Offset: found.Offset, AppendMicros: found.AppendMicros}
		}
	}
	return r, err
}

func ringContentsOf(s *Shard, _ struct{}) wal.ShardContents { return s.ringContents() }

func serveContents(ctx context.Context, s *Shard, q struct{}) (wal.ShardContents, error) {
	contents, err := OnLoop(ringContentsOf)(ctx, s, q)
	if s.log == nil || err != nil {
		return contents, err
	}
	contents = s.logContents()
	if !s.ServedLocally() { // A move may have deleted the log meanwhile.
		return wal.ShardContents{}, model.ErrNotLeader
	}
	return contents, nil
}

// ServedLocally reports whether this broker currently serves the shard. Any goroutine may call it.
func (s *Shard) ServedLocally() bool { return !s.notServing.Load() }

// Route returns the shard's current leader. ok is false on a standalone broker. Any goroutine may
// call it.
func (s *Shard) Route() (r route.Leader, ok bool) {
	if ln := s.raftLane.Load(); ln != nil {
		return ln.link.Leader(), true
	}
	return r, false
}

// LaneID returns the ID of the shard's lane. It must not be called for an in-memory shard of a standalone
// broker, which has no lane.
func (s *Shard) LaneID() uint64 { return s.Lane().ID() }

// EndOffCore returns the shard's end offset as confirmed by its leader. Every record that any node
// acknowledged before the call is below that offset.
func (s *Shard) EndOffCore(ctx context.Context) (record.Offset, error) {
	return endOffsetCall.Call(ctx, s.Target(), struct{}{})
}

// LinearizableEndOffCore returns the commit offset after confirming that this node is still the leader.
func (s *Shard) LinearizableEndOffCore(ctx context.Context) (end record.Offset, err error) {
	done := make(leadershipChan, 1)
	if err := s.host.RunOffCore(func(l *core.Loop) {
		end = s.committed
		s.CheckLeadership(l, s.Term(), done)
	}); err != nil {
		return 0, err
	}
	select {
	case ok := <-done:
		if !ok {
			err = model.ErrNotLeader
		}
		return end, err
	case <-ctx.Done():
		return 0, ctx.Err()
	}
}

// A leadershipChan receives the result of one leadership check. It must have capacity 1 so that a
// send never blocks the loop.
type leadershipChan chan bool

func (c leadershipChan) OnLeadershipChecked(_ *core.Loop, ok bool) { c <- ok }

type localOnlyKey struct{}

// LocalOnly returns a context that makes Stream.Contents and Inspect omit the shards that other nodes serve.
func LocalOnly(ctx context.Context) context.Context {
	return context.WithValue(ctx, localOnlyKey{}, true)
}

// Inspect returns the result of m for each shard of a stream. It calls inspect, which must be equivalent, for the
// local shards, in one task per core. After the first error, the results of the remaining remote shards are zero.
// It must not be called on an event loop.
func Inspect[Q, R any](
	ctx context.Context, shards []*Shard, m *route.Method[Q, R], inspect func(*Shard, Q) R, q Q,
) ([]R, error) {
	all, isLocal := make([]R, len(shards)), make([]bool, len(shards))
	err := onHostsOf(ctx, shards, func(_ *core.Loop, shards []*Shard) {
		for _, s := range shards {
			if s.ServedLocally() {
				all[s.index], isLocal[s.index] = inspect(s, q), true
			}
		}
	})
	if err != nil {
		return nil, err // the loops may still write to the slice
	}
	for i, s := range shards {
		if !isLocal[i] && err == nil {
			all[i], err = inspectAtLeader(ctx, s, m, q)
		}
	}
	return all, err
}

// inspectAtLeader calls m on the leader of s. Under LocalOnly, it returns a zero result instead.
func inspectAtLeader[Q, R any](ctx context.Context, s *Shard, m *route.Method[Q, R], q Q) (none R, _ error) {
	if ctx.Value(localOnlyKey{}) != nil {
		return none, nil
	}
	return m.Call(ctx, s.Target(), q)
}
