package inspect

import (
	"cmp"
	"context"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/parallel"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/core"
)

// Shards returns the result of m for each shard of a stream. It calls inspect, which must be equivalent, for the
// local shards, in one task per core. After an error, the results of other remote shards may be zero.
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
	err = forEachShard(len(shards), func(i int) (err error) {
		if !isLocal[i] {
			all[i], err = inspectAtLeader(ctx, shards[i], m, q)
		}
		return err
	})
	return all, err
}

// shardsPerSequence is the number of shards that forEachShard visits one after another. Further sequences run
// concurrently, so that the round trips for a stream with model.MaxShards shards fit in a request's timeout.
const shardsPerSequence = 1024

// forEachShard calls visit for the indexes below count, and waits for all calls. An error ends only its own sequence.
func forEachShard(count int, visit func(index int) error) error {
	errs := make([]error, 1+count/shardsPerSequence)
	parallel.ForEach(len(errs), len(errs), func(n int) {
		end := min((n+1)*shardsPerSequence, count)
		for i := n * shardsPerSequence; i < end && errs[n] == nil; i++ {
			errs[n] = visit(i)
		}
	})
	return cmp.Or(errs...)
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
