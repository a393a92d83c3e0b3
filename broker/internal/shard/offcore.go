package shard

import (
	"time"

	"felix/broker/internal/base/model"
	"felix/core"
)

// This file lets the broker's own goroutines write to shards. Its
// functions must not be called on an event loop.

// AppendOffCore submits a batch to the shard and returns a channel that receives the outcome. The
// caller must not access the Append until then. The only error is core.ErrClosed.
func (s *Shard) AppendOffCore(a *Append) (<-chan model.Outcome, error) {
	done := make(outcomeChan, 1)
	return done, s.host.loop.PostOffCore(core.Func(func(l *core.Loop) {
		a.Done = metricsCompleter{s, l.Now(), done}
		s.Append(l, a)
	}))
}

// A metricsCompleter adds a batch to its shard's traffic metrics and sends the outcome to a
// channel.
type metricsCompleter struct {
	shard       *Shard
	submittedAt time.Duration
	done        outcomeChan
}

func (o metricsCompleter) OnAppended(l *core.Loop, a *Append) {
	if a.Outcome == model.Appended {
		o.shard.RecordPublishMetrics(a, l.Now()-o.submittedAt)
	}
	o.done <- a.Outcome
}

// An outcomeChan receives one outcome. It must have capacity 1 so that a send never blocks the
// loop.
type outcomeChan chan model.Outcome
