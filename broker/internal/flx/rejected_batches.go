package flx

import (
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/netio/wire"
)

const (
	// maxRejectedBatches limits how many rejected idempotent batches a stream remembers. A stream
	// also remembers no more than the size of its publish window. At the limit the oldest entry is
	// forgotten, and the batches that followed it fail with the shard's sequence error.
	maxRejectedBatches = 1024
	// rejectedBatchTTL plus Limits.QueueWait is how long a stream remembers a rejected batch. That
	// is long enough for all batches that the client sent before it learned of the rejection to
	// complete.
	rejectedBatchTTL = 5 * time.Second
)

// A rejectedBatch records that an idempotent producer's batch was rejected with a retryable error.
// Until the client resends it, the shard sees a sequence gap before the producer's later batches.
type rejectedBatch struct {
	producerID uint64
	shard      *shard.Shard // nil if the batch was not routed; matches every shard
	rejection  *rejection
	expiresAt  time.Duration // on the clock of the event loops
}

// propagateRejection handles an idempotent batch that was not appended. It remembers a retryable
// rejection, and gives the same error to later batches that the shard finds out of sequence.
// Otherwise they would fail with sequence_gap or unknown_producer, which stop the producer although
// it did nothing wrong. It runs on the connection's loop.
func (w *responseWriter) propagateRejection(l *core.Loop, p *publish) {
	st := p.run.stream
	cause := p.rejection
	if p.Outcome != model.Pending {
		cause = p.outcomeRejection(st.features) // even if the batch has already timed out
	}
	if cause == nil {
		return
	}
	now := l.Now()
	switch class := cause.retryClass(); {
	case cause.publishRefusalReason.Kind == wire.RefusalSequenceGap,
		cause.publishRefusalReason.Kind == wire.RefusalUnknownProducer:
		i := slices.IndexFunc(w.rejectedBatches, func(r rejectedBatch) bool {
			return r.producerID == p.ProducerID && (r.shard == nil || r.shard == p.Shard) && r.expiresAt > now
		})
		if i >= 0 && !p.TimedOut() {
			p.rejection = w.rejectedBatches[i].rejection
		}
	case cause.publishRefusalReason.Kind == 0 &&
		(class == wire.RetryRetry || class == wire.RetryAfter || cause.code == wire.CodeLeadershipLost):
		w.rejectedBatches = slices.DeleteFunc(w.rejectedBatches, func(r rejectedBatch) bool {
			return r.producerID == p.ProducerID && r.shard == p.Shard
		})
		if len(w.rejectedBatches) == min(st.conn.server.publishWindow(), maxRejectedBatches) {
			w.rejectedBatches = slices.Delete(w.rejectedBatches, 0, 1)
		}
		until := now + st.conn.server.service.Limits().QueueWait + rejectedBatchTTL
		w.rejectedBatches = append(w.rejectedBatches, rejectedBatch{p.ProducerID, p.Shard, cause, until})
	}
}
