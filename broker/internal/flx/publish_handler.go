package flx

import (
	"felix/broker/rbac"
	"felix/netio/flow"
	"felix/netio/wire"
)

// A publishHandler converts publish frames, publish messages and commits to entries of a
// publishRun. It runs on the stream's reader goroutine.
type publishHandler struct {
	stream *clientStream
}

// handleFrame handles a binary publish frame that was read into c.
func (h *publishHandler) handleFrame(c *flow.Chunk, flags wire.Flags, body []byte) error {
	st := h.stream
	var f wire.Publish
	if err := f.Parse(flags, body); err != nil {
		st.reader.reportMalformed(err)
		return h.rejectFrame(flags, body, err.Error())
	}
	if st.send == nil && f.Acked() {
		return errEndStream // a unidirectional stream cannot carry the ack
	}
	if f.IsCompressed {
		return h.handleCompressed(c, &f, body)
	}
	if !f.Acked() && !st.session.ChargeUnacked(len(body), f.Count) {
		h.countShedPublish(f.Tenant, f.Namespace, f.Stream, f.Count)
		return nil
	}
	p, err := h.newPublish(c, f.Acked())
	if err != nil {
		return err
	}
	p.copyFrame(&f)
	h.admit(p, &publishRequirement, frameTarget(&f), len(body))
	return nil
}

// maxLoopPublishBytes limits a publish that the loop validates itself. A frame of 16 MiB can hold millions of
// records or headers, and validation visits each of them several times.
const maxLoopPublishBytes = flow.MaxPooledBytes

// tryHandleFrame is like handleFrame, but never blocks. It returns false, and has no effect, if the frame
// is invalid, large or compressed, its stream or permissions are not at hand, or the publish window is full.
func (h *publishHandler) tryHandleFrame(c *flow.Chunk, flags wire.Flags, body []byte) bool {
	st := h.stream
	if len(body) > maxLoopPublishBytes {
		return false
	}
	var f wire.Publish
	if f.Parse(flags, body) != nil || f.IsCompressed || f.HasShard() &&
		!st.features.Has(wire.FeatureBinaryPublishShard) {
		return false
	}
	target := st.session.TryLookupStream(&publishRequirement, f.Tenant, f.Namespace, f.Stream)
	if target == nil || h.windowFor(f.Acked()).Full() {
		return false
	}
	if target.Compression().IsCodec() {
		return false // The loop must not compress.
	}
	to := frameTarget(&f)
	if st.router.assumedShards(target, &to) > target.ShardCount() {
		return false // The catalog may have to catch up.
	}
	if !f.Acked() && !st.session.ChargeUnacked(len(body), f.Count) {
		st.session.CountShedForQuota(target, f.Count)
		return true
	}
	p := h.addPublish(c, f.Acked())
	p.copyFrame(&f)
	p.Key = to.key
	to.keepsEarlierLayout = p.keepsEarlierLayout()
	p.Shard, p.rejection = st.router.selectShard(target, &to)
	if p.rejection == nil {
		p.rejection = rejectionFor(st.session.AdmitPublish(&p.Publish, len(body)))
	}
	return true
}

// copyFrame fills in p from a binary frame.
func (p *publish) copyFrame(f *wire.Publish) {
	p.requestID = f.RequestID
	p.Records, p.RecordCount, p.HasAttributes = f.Records, f.Count, f.HasAttributes
	p.Idempotent, p.ProducerID, p.Sequence = f.Idempotent(), f.ProducerID, f.Sequence
}

// keepsEarlierLayout reports whether the client could not safely route p again after a stale_width
// error. A publish without an ack would be lost. An idempotent publish may be a retry, which only
// its original shard can deduplicate.
func (p *publish) keepsEarlierLayout() bool { return !p.WantsAck || p.Idempotent && p.Commit == nil }

// frameTarget returns the fields of a binary frame that select its shard.
func frameTarget(f *wire.Publish) routeTarget {
	return routeTarget{
		tenant: f.Tenant, namespace: f.Namespace, stream: f.Stream, key: f.Key, hasKey: f.HasKey(),
		shard: f.Shard, hasShard: f.HasShard(), layout: shardLayout{f.Shards, f.Routing},
	}
}

// admit authorizes the publish, selects its shard and charges the given number of bytes to the
// tenant's quota.
func (h *publishHandler) admit(p *publish, need *rbac.Requirement, to routeTarget, bytes int) {
	p.Key = to.key
	to.keepsEarlierLayout = p.keepsEarlierLayout()
	p.Shard, p.rejection = h.stream.router.route(need, nil, to)
	if p.rejection == nil {
		p.rejection = rejectionFor(h.stream.session.AdmitPublish(&p.Publish, bytes))
	}
	h.scheduleCompression(p)
}

// scheduleCompression marks the current run if the broker must compress p, its last publish.
func (h *publishHandler) scheduleCompression(p *publish) {
	if p.rejection == nil && p.NeedsCompression() {
		h.stream.outbox.unpostedRun.needsCompression = true
		h.stream.reader.suitsLoop = false
	}
}

// countShedPublish counts a fire-and-forget publish that was dropped because of the tenant's quota.
func (h *publishHandler) countShedPublish(tenant, namespace, name []byte, records uint32) {
	target, _ := h.stream.router.resolve(&publishRequirement, nil, tenant, namespace, name)
	h.stream.session.CountShedForQuota(target, records)
}

// newPublish adds an entry to the current publishRun and returns it. It blocks while the stream's
// publish window is full.
func (h *publishHandler) newPublish(c *flow.Chunk, acked bool) (*publish, error) {
	if err := h.stream.outbox.awaitWindowCredit(h.windowFor(acked)); err != nil {
		return nil, err
	}
	return h.addPublish(c, acked), nil
}

// windowFor returns the window that limits the publishes with or without an ack.
func (h *publishHandler) windowFor(acked bool) *flow.Window {
	if acked {
		return &h.stream.outbox.ackedPublishWindow
	}
	return &h.stream.outbox.unackedPublishWindow
}

// addPublish is like newPublish for a caller that knows that the window is not full.
func (h *publishHandler) addPublish(c *flow.Chunk, acked bool) *publish {
	r := h.stream.outbox.currentPublishRun()
	if r.chunk == nil {
		r.chunk = c
		c.Retain()
	}
	h.windowFor(acked).Acquire()
	p := r.add()
	p.WantsAck = acked
	return p
}

// rejectFrame rejects a publish frame, using the request ID at the start of its body. If a publish
// that requests an ack is too short to contain an ID, the client stream ends, because the client
// would wait for its ack forever.
func (h *publishHandler) rejectFrame(flags wire.Flags, body []byte, reason string) error {
	if !flags.Has(wire.FlagPublishAcked) {
		return nil // the client expects no response
	}
	id, ok := wire.PublishRequestID(body)
	if !ok {
		return errEndStream
	}
	cause := &rejection{code: wire.CodeInvalidRequest, message: reason}
	asJSON := flags.Has(wire.FlagPublishIdempotent) && !h.stream.features.Has(wire.FeatureBinaryPublishShard)
	return h.rejectPublish(id, asJSON, cause)
}

// rejectPublish queues an error response for a publish that could not be parsed, in request order.
func (h *publishHandler) rejectPublish(requestID uint64, asJSON bool, cause *rejection) error {
	st := h.stream
	if st.send == nil {
		return errEndStream
	}
	if err := st.outbox.awaitWindowCredit(&st.outbox.ackedPublishWindow); err != nil {
		return err
	}
	st.outbox.ackedPublishWindow.Acquire()
	p := st.outbox.currentPublishRun().add()
	p.WantsAck, p.requestID, p.respondInJSON, p.rejection = true, requestID, asJSON, cause
	return nil
}

// handleBatch handles a JSON publish. Its records were decoded into newly allocated memory, so they
// do not refer to the chunk.
func (h *publishHandler) handleBatch(c *flow.Chunk, m *wire.PublishBatch) error {
	st := h.stream
	acked := m.Ack != wire.AckNone
	if acked && !m.HasRequestID {
		return st.outbox.reject(wire.CodeInvalidRequest, "an acked publish needs a request_id")
	}
	if !acked && !st.session.ChargeUnacked(len(m.Records), m.Count) {
		h.countShedPublish([]byte(m.TenantID), []byte(m.Namespace), []byte(m.Stream), m.Count)
		return nil
	}
	p, err := h.newPublish(c, acked)
	if err != nil {
		return err
	}
	p.respondInJSON, p.requestID = true, m.RequestID
	p.Records, p.RecordCount = m.Records, m.Count
	h.admit(p, &st.request.requiredPermissions, newRouteTarget(m.Scope, m.Key, m.HasKey, m.Shard, m.HasShard), len(m.Records))
	return nil
}

func (h *publishHandler) handleIdempotent(c *flow.Chunk, m *wire.PublishIdempotent) error {
	p, err := h.newPublish(c, true)
	if err != nil {
		return err
	}
	p.respondInJSON, p.requestID = true, m.RequestID
	p.Records, p.RecordCount = m.Records, m.Count
	p.Idempotent, p.ProducerID, p.Sequence = true, m.ProducerID, m.Sequence
	h.admit(p, &h.stream.request.requiredPermissions,
		newRouteTarget(m.Scope, m.Key, m.HasKey, m.Shard, m.HasShard), len(m.Records))
	return nil
}
