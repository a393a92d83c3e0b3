package flx

import (
	"errors"
	"fmt"

	"felix/netio/flow"
	"felix/netio/kafkabatch"
	"felix/netio/wire"
)

// This file handles compressed publishes. The stream's goroutine decompresses and validates them, so they keep
// their order among the stream's other publishes and never delay an event loop.
//
// The frame declares the size of its decoded records. The publish is authorized, and that size is charged to the
// tenant's rate and memory, before anything is decompressed. The reader holds the chunk with the frame while it
// waits for this memory, which therefore comes from a separate budget, service.Budgets.Expansions. The holders of
// that budget wait only for their shards, so readers cannot deadlock.

// handleCompressed is the part of handleFrame for a compressed publish f, which was parsed from body.
func (h *publishHandler) handleCompressed(c *flow.Chunk, f *wire.Publish, body []byte) error {
	st := h.stream
	st.reader.suitsLoop = false
	decodedBytes, batch := wire.SplitCompressed(f.Records)
	switch limit := st.conn.server.service.Limits().FrameBytes; {
	case !st.features.Has(wire.FeatureCompression):
		return h.rejectFrame(f.Flags, body, "the publish is compressed; offer the feature COMPRESSION first")
	case f.HasKey():
		return h.rejectFrame(f.Flags, body, "a compressed publish has a routing key; put the key into its records")
	case decodedBytes > limit:
		return h.rejectFrame(f.Flags, body, fmt.Sprintf(
			"the batch expands to %d bytes, and max_frame_bytes is %d; publish smaller batches", decodedBytes, limit))
	}
	chargedBytes := max(decodedBytes, len(body))
	if !f.Acked() {
		// One read can hold hundreds of large batches, so the pause between reads would not enforce the quota.
		if st.session.NeedsThrottle() {
			st.outbox.flush()
			st.session.Throttle(st.drainStarted)
			if st.reader.mustStopForDrain() {
				return errEndStream
			}
		}
		if !st.session.ChargeUnacked(chargedBytes, f.Count) {
			h.countShedPublish(f.Tenant, f.Namespace, f.Stream, f.Count)
			return nil
		}
	}
	if err := st.outbox.awaitWindowCredit(h.windowFor(f.Acked())); err != nil {
		return err
	}
	to := frameTarget(f)
	to.keepsEarlierLayout = !f.Acked() || f.Idempotent()
	target, rejected := st.router.route(&publishRequirement, nil, to)
	if rejected == nil && f.Acked() {
		rejected = rejectionFor(st.session.Rates.ChargePublish(st.session.Core, chargedBytes, f.Count))
	}
	var expansion *flow.Chunk
	if rejected == nil {
		var err error
		expansion, err = h.borrowExpansion(decodedBytes)
		if err != nil {
			return err
		}
	}
	// The entry is added only now, because each wait above may have flushed the current run.
	p := h.addPublish(c, f.Acked())
	p.copyFrame(f)
	p.Shard, p.rejection = target, rejected
	p.expansion = expansion
	if rejected != nil {
		return nil
	}
	if err := h.expand(p, batch, decodedBytes); err != nil {
		st.reader.reportMalformed(err)
		p.rejection = invalidRequest("invalid compressed batch: %v", err)
		return nil
	}
	p.rejection = rejectionFor(st.session.AdmitUncharged(&p.Publish))
	h.scheduleCompression(p)
	return nil
}

// borrowExpansion blocks until a chunk for decoded records is available, or until the connection ends.
func (h *publishHandler) borrowExpansion(size int) (*flow.Chunk, error) {
	st := h.stream
	pool := &st.conn.server.chunkPool
	if c := pool.TryBorrow(st.shares.Expansions, size); c != nil {
		return c, nil
	}
	st.outbox.flush() // Earlier publishes may hold the memory.
	return pool.Borrow(st.conn.transport.Context(), st.shares.Expansions, size)
}

// expand validates batch and decodes it into p.expansion. It returns an error unless the batch matches the
// size, the count and the attributes that its frame declares.
func (h *publishHandler) expand(p *publish, batch []byte, decodedBytes int) error {
	header, err := kafkabatch.ParseHeader(batch)
	switch {
	case err != nil:
		return err
	case header.IsControl || header.IsTransactional || header.Codec == kafkabatch.CodecNone:
		return errors.New("it must have a codec, and must not be a transactional or control batch")
	case uint32(header.RecordCount) != p.RecordCount || kafkabatch.HasAttributes(batch) != p.HasAttributes:
		return fmt.Errorf("it has %d records (attributes: %t), but its frame declares %d (attributes: %t)",
			header.RecordCount, kafkabatch.HasAttributes(batch), p.RecordCount, p.HasAttributes)
	}
	// The decompressor uses its own buffer, but only during the call.
	scratchBytes := int64(kafkabatch.ScratchBytes(batch, decodedBytes))
	h.stream.memory.Add(flow.MemoryRequests, scratchBytes)
	defer h.stream.memory.Add(flow.MemoryRequests, -scratchBytes)
	p.Records, p.Compressed, err = kafkabatch.Validate(p.expansion.Buf[:0], batch, decodedBytes)
	if err == nil && len(p.Records) != decodedBytes {
		return fmt.Errorf("it expands to %d bytes, but its frame declares %d", len(p.Records), decodedBytes)
	}
	return err
}
