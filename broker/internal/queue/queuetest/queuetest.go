// Package queuetest lets the tests of other packages act as consumers without a client.
package queuetest

import (
	"context"

	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
	"felix/core"
)

// Do executes r on the leader of s, and blocks until it has completed or ctx ends. It releases the records of a poll.
// After an error, the shard may still own r.
func Do(ctx context.Context, s *shard.Shard, r queue.Request) error {
	if admin, ok := r.(*queue.Admin); ok && !s.ServedLocally() {
		return admin.CallLeaderOffCore(ctx, s)
	}
	done := make(chan struct{})
	r.Head().ForwardToLeader = true
	r.Head().Done = queue.CompleterFunc(func(*core.Loop) {
		if poll, ok := r.(*queue.Poll); ok {
			poll.Release()
		}
		close(done)
	})
	if err := s.Host().Loop().PostOffCore(core.Func(func(l *core.Loop) { queue.Submit(l, s, r) })); err != nil {
		return err
	}
	select {
	case <-done:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
