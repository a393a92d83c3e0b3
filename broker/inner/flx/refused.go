package flx

import (
	"slices"
	"time"

	"felix/broker/inner/shard"
	"felix/core"
	"felix/netio/wire"
)

const (
	// maxRejectedBatches bounds the refusals that a stream remembers, besides the publishes that it may have on their
	// way: what was sent behind a refused one, before its answer arrived, is among these. Beyond it the oldest is
	// forgotten, and batches behind that one are answered as the shard does.
	maxRejectedBatches = 1024
	// rejectedBatchTTL is how long a refusal is remembered, besides the time that a batch may wait: longer than what was sent
	// before its answer arrived is on its way.
	rejectedBatchTTL = 5 * time.Second
)

// A rejectedBatch is a batch of an idempotent producer that was refused for now, wherever that was: by the stream's
// reader, for want of a slot, or by the shard. Until it comes again, the shard finds a gap in front of those sent
// behind it.
type rejectedBatch struct {
	producerID uint64
	shard      *shard.Shard // nil when none was found: then it stands for all
	reason     *rejection
	expiresAt  time.Duration // on the clock of the loops; then it is forgotten
}

// propagateRejection is called on the session's loop with an idempotent batch that was not appended. One that the shard finds
// out of order behind a refused batch is refused in the same way: sequence_gap and unknown_producer would end the
// producer, which has done nothing wrong.
func (w *responseWriter) propagateRejection(l *core.Loop, p *publish) {
	st := p.run.stream
	cause := p.rejected
	if p.Outcome != shard.Pending {
		cause = p.outcomeRejection(st.features) // also of a batch that was answered as unacknowledged before
	}
	if cause == nil {
		return
	}
	now := l.Now()
	switch class := cause.retryClass(); {
	case cause.producerReason.Kind == wire.RefusalSequenceGap, cause.producerReason.Kind == wire.RefusalUnknownProducer:
		i := slices.IndexFunc(w.rejectedBatches, func(r rejectedBatch) bool {
			return r.producerID == p.ProducerID && (r.shard == nil || r.shard == p.Shard) && r.expiresAt > now
		})
		if i >= 0 && !p.TimedOut() {
			p.rejected = w.rejectedBatches[i].reason
		}
	case cause.producerReason.Kind == 0 &&
		(class == wire.RetryRetry || class == wire.RetryAfter || cause.code == wire.CodeLeadershipLost):
		w.rejectedBatches = slices.DeleteFunc(w.rejectedBatches, func(r rejectedBatch) bool {
			return r.producerID == p.ProducerID && r.shard == p.Shard
		})
		if len(w.rejectedBatches) == min(st.conn.server.publishWindow(), maxRejectedBatches) {
			w.rejectedBatches = slices.Delete(w.rejectedBatches, 0, 1)
		}
		until := now + st.conn.server.limits.Load().QueueWait + rejectedBatchTTL
		w.rejectedBatches = append(w.rejectedBatches, rejectedBatch{p.ProducerID, p.Shard, cause, until})
	}
}
