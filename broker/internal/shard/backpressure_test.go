package shard

import (
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/fanout"
	"felix/wal/record"
)

// blockedShard returns a shard with two records and a subscription that applies backpressure.
func blockedShard(t *testing.T, b *broker) (*Shard, *fanout.Subscription) {
	t.Helper()
	s := b.stream(model.StreamConfig{Name: "s", OnSlow: fanout.Block}).Shards()[0]
	sub := &fanout.Subscription{QueueFrames: 1, Policy: fanout.Block}
	b.on(s, func(l *core.Loop) { subscribe(t, l, s, sub, record.StartLatest) })
	for i := range 2 {
		b.append(s, &Append{Records: records(record.Offset(i), 1), RecordCount: 1})
	}
	return s, sub
}

// Held appends are rejected at their deadline, and appends without a deadline keep waiting. After a
// rejected idempotent batch, the shard accepts no later batch of that producer until the rejected
// batch is resent.
func TestHeldAppendsHaveADeadline(t *testing.T) {
	b := newBroker(t, options{})
	s, sub := blockedShard(t, b)
	done := make(completion, 20)
	held := func(number, producer, sequence uint64, deadline time.Duration) {
		a := &Append{Records: records(record.Offset(number), 1), RecordCount: 1, Done: done, Deadline: deadline}
		a.Idempotent, a.ProducerID, a.Sequence = producer != 0, producer, sequence
		b.on(s, func(l *core.Loop) { s.Append(l, a) })
	}
	now := time.Duration(b.clock.Load())
	held(2, 0, 0, 0)
	held(3, 7, 0, now+time.Second)
	held(4, 8, 0, now+2*time.Second)
	held(5, 7, 1, now+2*time.Second)
	b.advance(time.Second - 1)
	b.on(s, func(*core.Loop) {})
	check(t, "responses before the deadline", len(done), 0)
	b.advance(1)
	a := <-done
	check(t, "producer", a.ProducerID, 7)
	check(t, "sequence", a.Sequence, 0)
	check(t, "outcome", a.Outcome, model.Overloaded)
	held(6, 7, 2, now+2*time.Second)
	b.on(s, func(*core.Loop) { check(t, "held", s.Stats().BlockedAppends, 4) })
	feed := func() {
		drain(sub)
		b.on(s, func(l *core.Loop) { s.Topic().Refill(l, sub) })
	}
	for range 4 {
		feed()
		a := <-done
		switch {
		case a.ProducerID == 7:
			check(t, "the one behind", a.Outcome, model.UnknownProducer)
		default:
			check(t, "others", a.Outcome, model.Appended)
		}
	}
	for sequence := range uint64(3) {
		feed()
		check(t, "sent again", b.appendIdempotent(s, 7, sequence, "x").Outcome, model.Appended)
	}
}
