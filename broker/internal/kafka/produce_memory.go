package kafka

import (
	"context"
	"errors"

	"felix/broker/internal/base/fair"
	"felix/broker/internal/kafka/codes"
	"felix/netio/flow"
	"felix/netio/kafkabatch"
)

// This file converts batches into chunks that are charged to the connection's request budget. A compressed batch
// is converted too, to validate it and for the readers at the end of its shard, but it is stored as it has arrived.
//
// The reader needs such a chunk while it holds the chunk with the client's batch. If it waited for the budget
// then, the readers could fill the budget and deadlock. It therefore waits only for events that need no memory: first
// for its own earlier runs to finish, and then for Server.conversionOverdraft, which allows one chunk at a time to
// exceed the budget, across all connections. That chunk and the decompressor's buffer are charged only to the
// tenant's memory. In the budget, they would displace the requests of all other tenants.

const (
	// maxUnpackedProduceBytes limits the records that the batches of one request expand to, including the
	// batches that turn out to be invalid. Further batches get a retriable error. An uncompressed request of
	// maxRequestBytes stays below the limit.
	maxUnpackedProduceBytes = 256 << 20
	// recordGrowthBytes is the most that a typical uncompressed record grows when it is converted.
	recordGrowthBytes = 8
	// initialExpansion is the assumed compression ratio of a connection's first compressed batch.
	initialExpansion = 4
	// expansionMargin allows a batch to be better compressed than the previous batch.
	expansionMargin = 1.25
	// retryGrowthFactor enlarges the space for a batch that did not fit. All failed attempts together then cost
	// at most 4/3 of the last failed attempt.
	retryGrowthFactor = 4
)

var errQuotaExhausted = produceErrorf(codes.NotEnoughReplicas,
	"earlier batches have exhausted the tenant's rate quota; nothing was stored, send the batch again")

// convert sets b.Records to the converted records of batch, which are in the chunk of the current run, or it sets
// b.rejection. It returns an error if ctx ends while it waits for memory.
func (p *produceReader) convert(ctx context.Context, b *produceBatch, batch []byte) error {
	if p.unpackedBytes >= maxUnpackedProduceBytes {
		b.rejection = produceErrorf(codes.NotEnoughReplicas, "the earlier batches of the request expand to more than "+
			"%d bytes; nothing was stored, send the batch again", maxUnpackedProduceBytes)
		return nil
	}
	if !p.checkAllowance(b, 1) {
		return nil
	}
	a := p.api
	limit := a.service.Limits().FrameBytes
	bound, isUncompressed := kafkabatch.DecodedBytesBound(batch)
	if isUncompressed {
		limit = min(limit, bound)
	}
	size := min(a.estimateConvertedBytes(len(batch), int(b.RecordCount), isUncompressed), limit)
	for {
		if err := p.ensureSpace(ctx, size, len(batch)); err != nil {
			return err
		}
		size = min(len(p.run.free), limit)
		records, body, err := a.decodeBatch(p.run.free[:0:size], batch, b)
		needsMoreSpace := size < limit && errors.Is(err, kafkabatch.ErrTooLarge)
		bytes := size
		if err == nil {
			bytes = len(records)
		}
		switch {
		case !p.checkAllowance(b, bytes):
			return nil
		case err == nil:
			b.Records, p.run.free = records, p.run.free[len(records):]
			b.Compressed = body
			p.chargeUnpacked(bytes)
			a.lastConvertedBytes = len(records)
			if !isUncompressed {
				a.lastExpansion = float64(len(records)) / float64(len(batch))
			}
			return nil
		case !needsMoreSpace:
			p.chargeUnpacked(bytes)
			b.rejection = conversionError(err)
			return nil
		}
		size = min(size*retryGrowthFactor, limit)
	}
}

// checkAllowance reports whether the tenant's rate quota allows b, whose converted records have at least the
// given bytes. Otherwise it sets b.rejection.
func (p *produceReader) checkAllowance(b *produceBatch, bytes int) bool {
	volume := flow.Volume{Bytes: int64(bytes), Records: int64(b.RecordCount)}
	if !p.isOverQuota && volume.Exceeds(p.api.client.Session.PublishAllowance()) {
		p.api.client.Session.RejectForAllowance(volume)
		p.isOverQuota = true
	}
	if p.isOverQuota {
		b.rejection = errQuotaExhausted
	}
	return !p.isOverQuota
}

// chargeUnpacked charges the output of a conversion to the request and to the tenant's rate quota.
func (p *produceReader) chargeUnpacked(bytes int) {
	p.unpackedBytes += int64(bytes)
	p.api.client.Session.ChargeAccepted(flow.Volume{Bytes: int64(bytes)})
}

// decodeBatch converts a batch for b into the capacity of the empty slice dst. body is nil unless the batch is to be
// stored compressed.
func (a *produceAPI) decodeBatch(dst, batch []byte, b *produceBatch) (records, body []byte, err error) {
	if kafkabatch.CodecOf(batch) != kafkabatch.CodecNone {
		// The decompressor uses a buffer of a similar size, but only during the call.
		scratchBytes := int64(kafkabatch.ScratchBytes(batch, cap(dst)))
		a.client.Memory.Add(flow.MemoryRequests, scratchBytes)
		defer a.client.Memory.Add(flow.MemoryRequests, -scratchBytes)
		// Like Kafka, Decode ignores the attribute bits with which felix marks its own bodies.
		if b.MayStoreCompressed() && kafkabatch.HasTimestamps(batch) {
			return kafkabatch.Validate(dst, batch, cap(dst))
		}
	}
	records, err = kafkabatch.Decode(dst, batch, cap(dst))
	return records, nil, err
}

// holdCompressed keeps the compressed body of a batch valid and charged until the run ends. The body is nil, or the
// received batch within input, or a separate allocation. All batches of a run have the same input.
func (r *produceRun) holdCompressed(body, received []byte, input *flow.Chunk) {
	switch {
	case body == nil:
	case &body[0] != &received[0]:
		r.reservedBytes += int64(len(body))
	case r.input == nil:
		input.Retain()
		r.input = input
	}
}

// estimateConvertedBytes returns the space in which a batch probably fits after its conversion.
func (a *produceAPI) estimateConvertedBytes(batchBytes, recordCount int, isUncompressed bool) int {
	estimate := batchBytes + recordCount*recordGrowthBytes
	if !isUncompressed {
		estimate = max(estimate, int(float64(batchBytes)*a.lastExpansion*expansionMargin))
	}
	// Clients limit their batches to just under 1 MiB by default, and larger chunks are not pooled.
	if max(batchBytes, a.lastConvertedBytes) <= flow.MaxPooledBytes {
		return min(estimate, flow.MaxPooledBytes)
	}
	return estimate
}

// ensureSpace gives the current run size free bytes, for a batch of batchBytes. It starts another run if the
// chunk of the current run is too full. It blocks until there is memory, or until ctx ends.
func (p *produceReader) ensureSpace(ctx context.Context, size, batchBytes int) error {
	if len(p.run.free) >= size {
		return nil
	}
	if p.run.chunk != nil {
		p.submitRun()
	}
	if r := p.request; r.Body != nil {
		// The rest of the request probably expands as much as this batch, and can share the chunk.
		size = max(size, min(size*(batchBytes+r.Remaining)/batchBytes, flow.MaxPooledBytes))
	}
	a, run := p.api, p.run
	for {
		earlierRuns := int(a.runCount.Load())
		run.chunk = a.chunkPool.TryBorrow(a.client.Shares.Requests, size)
		if run.chunk != nil || earlierRuns == 0 {
			break
		}
		if err := a.awaitRunCount(ctx, earlierRuns-1); err != nil {
			return err
		}
	}
	if run.chunk == nil {
		release, err := a.conversionOverdraft.Acquire(ctx, fair.Owner{Name: a.client.Session.Tenant})
		if err != nil {
			return err
		}
		run.endOverdraft = release
		run.chunk = a.chunkPool.TryBorrow(nil, size)
		a.client.Memory.Add(flow.MemoryRequests, int64(len(run.chunk.Buf)))
	}
	run.free = run.chunk.Buf
	return nil
}
