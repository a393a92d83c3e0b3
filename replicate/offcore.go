package replicate

import (
	"context"

	"felix/core"
)

// This file lets the broker itself write to shards, from any goroutine but a loop's.

// AppendOffCore hands a to the shard. The channel gets its outcome; until then the shard owns a. The error is
// core.ErrClosed.
func (s *Shard) AppendOffCore(a *Append) (<-chan Outcome, error) {
	done := make(outcomes, 1)
	a.Done = done
	return done, s.host.loop.PostOffCore(core.Func(func(l *core.Loop) { s.Append(l, a) }))
}

// AskKeyedOffCore hands r to the shard and returns when it has its answer. With an error, which is that of ctx or
// core.ErrClosed, the shard may still own r.
func (s *Shard) AskKeyedOffCore(ctx context.Context, r *KeyedRequest) error {
	done := make(outcomes, 1)
	r.Done = done
	if err := s.host.loop.PostOffCore(core.Func(func(l *core.Loop) { s.AskKeyed(l, r) })); err != nil {
		return err
	}
	select {
	case <-done:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// outcomes has room for the one answer, so that it never blocks a loop.
type outcomes chan Outcome

func (c outcomes) OnAppended(_ *core.Loop, a *Append)       { c <- a.Outcome }
func (c outcomes) OnAnswered(_ *core.Loop, r *KeyedRequest) { c <- r.Outcome }
