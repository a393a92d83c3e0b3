package inspect

import (
	"cmp"
	"context"

	"felix/broker/internal/model"
	"felix/broker/internal/route"
	"felix/broker/internal/shard"
	"felix/core"
)

// Shards returns the result of m for each shard of a stream. It calls inspect, which must be equivalent, for the
// local shards, in one task per core. After the first error, the results of the remaining remote shards are zero.
// It must not be called on an event loop.
func Shards[Q, R any](
	ctx context.Context, shards []*shard.Shard, m *route.Method[Q, R], inspect func(*shard.Shard, Q) R, q Q,
) ([]R, error) {
	all, isLocal := make([]R, len(shards)), make([]bool, len(shards))
	err := shard.RunOnHostsOffCore(ctx, shards, func(_ *core.Loop, shards []*shard.Shard) {
		for _, s := range shards {
			if s.ServedLocally() {
				all[s.Index()], isLocal[s.Index()] = inspect(s, q), true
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
func inspectAtLeader[Q, R any](ctx context.Context, s *shard.Shard, m *route.Method[Q, R], q Q) (none R, _ error) {
	if ctx.Value(localOnlyKey{}) != nil {
		return none, nil
	}
	return m.Call(ctx, s.Target(), q)
}

// OnLoop returns a handler that calls inspect on the shard's loop. A shard that is not served has no state,
// so the decision to serve the request is made in the same task.
func OnLoop[Q, R any](inspect func(*shard.Shard, Q) R) func(context.Context, *shard.Shard, Q) (R, error) {
	return func(_ context.Context, s *shard.Shard, q Q) (result R, _ error) {
		err := model.ErrNotLeader
		failed := s.Host().RunOffCore(func(*core.Loop) {
			if s.ServedLocally() {
				result, err = inspect(s, q), nil
			}
		})
		return result, cmp.Or(failed, err)
	}
}

type localOnlyKey struct{}

// LocalOnly returns a context that makes Shards, and the functions that are based on it,
// omit the shards that other nodes serve.
func LocalOnly(ctx context.Context) context.Context {
	return context.WithValue(ctx, localOnlyKey{}, true)
}
