package flx

import (
	"slices"
	"time"

	"felix/broker/inner/shard"
	"felix/core"
	"felix/netio/wire"
)

const (
	// maxRefusedBatches bounds the refusals that a stream remembers, besides the publishes that it may have on their
	// way: what was sent behind a refused one, before its answer arrived, is among these. Beyond it the oldest is
	// forgotten, and batches behind that one are answered as the shard does.
	maxRefusedBatches = 1024
	// refusedFor is how long a refusal is remembered, besides the time that a batch may wait: longer than what was sent
	// before its answer arrived is on its way.
	refusedFor = 5 * time.Second
)

// A refusedBatch is a batch of an idempotent producer that was refused for now, wherever that was: by the stream's
// reader, for want of a slot, or by the shard. Until it comes again, the shard finds a gap in front of those sent
// behind it.
type refusedBatch struct {
	producer uint64
	shard    *shard.Shard // nil when none was found: then it stands for all
	why      *refusal
	until    time.Duration // on the clock of the loops; then it is forgotten
}

// keepOrder is called on the session's loop with an idempotent batch that was not appended. One that the shard finds
// out of order behind a refused batch is refused in the same way: sequence_gap and unknown_producer would end the
// producer, which has done nothing wrong.
func (w *responseWriter) keepOrder(l *core.Loop, p *publish) {
	st := p.run.stream
	why := p.failed
	if p.Outcome != shard.Pending {
		why = p.outcome(st.features) // also of a batch that was answered as unacknowledged before
	}
	if why == nil {
		return
	}
	now := l.Now()
	switch class := why.class(); {
	case why.producer.Kind == wire.RefusalSequenceGap, why.producer.Kind == wire.RefusalUnknownProducer:
		i := slices.IndexFunc(w.refused, func(r refusedBatch) bool {
			return r.producer == p.ProducerID && (r.shard == nil || r.shard == p.Shard) && r.until > now
		})
		if i >= 0 && !p.TimedOut() {
			p.failed = w.refused[i].why
		}
	case why.producer.Kind == 0 &&
		(class == wire.RetryRetry || class == wire.RetryAfter || why.code == wire.CodeLeadershipLost):
		w.refused = slices.DeleteFunc(w.refused, func(r refusedBatch) bool {
			return r.producer == p.ProducerID && r.shard == p.Shard
		})
		if len(w.refused) == min(st.conn.server.window(), maxRefusedBatches) {
			w.refused = slices.Delete(w.refused, 0, 1)
		}
		until := now + st.conn.server.limits.Load().QueueWait + refusedFor
		w.refused = append(w.refused, refusedBatch{p.ProducerID, p.Shard, why, until})
	}
}
