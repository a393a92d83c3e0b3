// Package groupstest lets the tests of other packages act as consumers without a client.
package groupstest

import (
	"context"

	"felix/broker/internal/groups"
	"felix/broker/internal/shard"
	"felix/core"
)

// Do executes r on the leader of s, and blocks until it has completed or ctx ends. It releases the records of a poll.
// After an error, the shard may still own r.
func Do(ctx context.Context, s *shard.Shard, r groups.Request) error {
	if admin, ok := r.(*groups.Admin); ok && !s.ServedLocally() {
		return admin.CallLeaderOffCore(ctx, s)
	}
	done := make(chan struct{})
	r.Head().ForwardToLeader = true
	r.Head().Done = groups.CompleterFunc(func(*core.Loop) {
		if poll, ok := r.(*groups.Poll); ok {
			poll.Release()
		}
		close(done)
	})
	if err := s.Host().Loop().PostOffCore(core.Func(func(l *core.Loop) { groups.Submit(l, s, r) })); err != nil {
		return err
	}
	select {
	case <-done:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
