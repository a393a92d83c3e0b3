package flx

import (
	"felix/broker/inner/service"
	"felix/broker/inner/shard"
	"felix/broker/rbac"
	"felix/netio/flow"
	"felix/netio/wire"
	"felix/wal/record"
)

// This file is the publish intake: parsed frames become entries of a run, or refusals in their place.

// publishFrame takes a binary publish, whose bytes lie in c.
func (st *stream) publishFrame(c *flow.Chunk, flags wire.Flags, body []byte) error {
	var f wire.Publish
	if err := f.Parse(flags, body); err != nil {
		st.sawMalformed(err)
		return st.refuseFrame(flags, body, err.Error())
	}
	if st.send == nil && f.Acked() {
		return errEndStream // there is nowhere to answer
	}
	if !f.Acked() && !st.session.ChargeUnacked(len(body), f.Count) {
		st.countShed(f.Tenant, f.Namespace, f.Stream, f.Count)
		return nil
	}
	p, err := st.entry(c, f.Acked())
	if err != nil {
		return err
	}
	p.requestID = f.RequestID
	p.Records, p.Count, p.Attributed = f.Records, f.Count, f.Attributed
	p.Idempotent, p.ProducerID, p.Sequence = f.Idempotent(), f.ProducerID, f.Sequence
	to := target{
		tenant: f.Tenant, namespace: f.Namespace, stream: f.Stream, key: f.Key, hasKey: f.HasKey(),
		shard: f.Shard, hasShard: f.HasShard(), width: width{f.Shards, f.Routing},
	}
	st.address(p, &publishing, to, len(body))
	return nil
}

// address routes p to its shard and admits it. bytes is the size that counts towards the quota.
func (st *stream) address(p *publish, need *rbac.Requirement, to target, bytes int) {
	p.Key = to.key
	p.Shard, p.failed = st.route(need, nil, to)
	if p.failed == nil {
		p.failed = refusalFor(st.session.AdmitPublish(&p.Publish, bytes))
	}
}

// countShed counts an unacknowledged publish that was dropped because of the tenant's quota.
func (st *stream) countShed(tenant, namespace, name []byte, records uint32) {
	target, _ := st.resolve(&publishing, nil, tenant, namespace, name)
	st.session.CountShedForQuota(target, records)
}

// entry returns the next place in the run, once the window has room.
func (st *stream) entry(c *flow.Chunk, acked bool) (*publish, error) {
	w := &st.unacked
	if acked {
		w = &st.acked
	}
	if err := st.room(w); err != nil {
		return nil, err
	}
	r := st.openRun()
	if r.chunk == nil {
		r.chunk = c
		c.Retain()
	}
	w.Acquire()
	p := r.add()
	p.Acked = acked
	return p, nil
}

// refuseFrame answers a publish frame that is not taken, by the request id at the front of its body. An acked one that
// is too short for an id ends the stream, since its client waits for an answer that cannot be given.
func (st *stream) refuseFrame(flags wire.Flags, body []byte, reason string) error {
	if !flags.Has(wire.FlagPublishAcked) {
		return nil // nobody waits for an answer
	}
	id, ok := wire.PublishRequestID(body)
	if !ok {
		return errEndStream
	}
	why := &refusal{code: wire.CodeInvalidRequest, message: reason}
	return st.refusePublish(id, flags.Has(wire.FlagPublishIdempotent) && !st.features.Has(wire.FeatureNamedShard), why)
}

// refusePublish puts a failed answer in the place of a publish that could not be read.
func (st *stream) refusePublish(requestID uint64, asJSON bool, why *refusal) error {
	if st.send == nil {
		return errEndStream
	}
	if err := st.room(&st.acked); err != nil {
		return err
	}
	st.acked.Acquire()
	p := st.openRun().add()
	p.Acked, p.requestID, p.json, p.failed = true, requestID, asJSON, why
	return nil
}

// A target is what a request says about the shard it is for.
type target struct {
	tenant, namespace, stream []byte
	key                       []byte
	hasKey                    bool // an empty key is a key
	shard                     uint32
	hasShard                  bool
	width                     width              // by which shard was chosen; zero when it is not known
	incarnation               record.Incarnation // that the client expects; zero accepts any
}

func targetOf(s wire.Scope, key []byte, hasKey bool, shard uint32, hasShard bool) target {
	return target{[]byte(s.TenantID), []byte(s.Namespace), []byte(s.Stream), key, hasKey, shard, hasShard, width{},
		s.Incarnation}
}

// checkIncarnation rejects a request whose offsets belong to another incarnation of s.
func checkIncarnation(s *shard.Stream, expected record.Incarnation) *refusal {
	if expected == 0 || expected == s.Incarnation() {
		return nil
	}
	r := refusef(wire.CodeInvalidRequest, "stream %s is incarnation %d, not %d: it was recreated, "+
		"restored or emptied by a restart; discard saved offsets and start again from the earliest "+
		"or latest record", s.Config.Name, s.Incarnation(), expected)
	r.reason = wire.ReasonIncarnation
	return r
}

// route picks the shard. An explicit shard beats the key; no key is shard 0.
func (st *stream) route(need *rbac.Requirement, of service.Subresource, to target) (*shard.Shard, *refusal) {
	s, refused := st.resolve(need, of, to.tenant, to.namespace, to.stream)
	if refused == nil {
		refused = checkIncarnation(s, to.incarnation)
	}
	if refused != nil {
		return nil, refused
	}
	shards := uint32(len(s.Shards))
	if s != st.widthStream {
		st.widthStream, st.width = s, width{}
		if len(st.widths) > 0 {
			st.width = st.widths[scopeKey(to.tenant, to.namespace, to.stream)]
		}
	}
	w := st.width
	if to.hasShard {
		w = to.width
	}
	stale := w.shards != 0 && (w.shards != shards || w.routing != s.Config.Routing)
	switch {
	case len(to.key) > shard.MaxKeyBytes:
		return nil, refusef(wire.CodeInvalidRequest, "the key has %d bytes; give at most %d", len(to.key),
			shard.MaxKeyBytes)
	case stale && (to.hasShard || to.hasKey):
		return nil, refusef(wire.CodeStaleWidth,
			"stream %s has %d shards (%s), the client routed by %d (%s); ask the width again",
			to.stream, shards, s.Config.Routing, w.shards, w.routing)
	case to.hasShard && to.shard >= shards:
		return nil, noShard(s, to.shard)
	case to.hasShard:
		return s.Shards[to.shard], nil
	case !to.hasKey:
		return s.Shards[0], nil
	}
	return s.ShardFor(to.key, true), nil
}

func noShard(s *shard.Stream, shard uint32) *refusal {
	return refusef(wire.CodeInvalidRequest, "shard %d is out of range: stream %s has %d", shard, s.Config.Name,
		len(s.Shards))
}

// setWidth remembers the width that the client routes the keyed batches of this stream by. It is not answered.
func (st *stream) setWidth(m *wire.PublishWidth) {
	if m.TenantID != st.session.Tenant || len(m.Namespace) > wire.MaxNameBytes || len(m.Stream) > wire.MaxNameBytes {
		return // no batch of this stream reaches such a name
	}
	if st.widths == nil || len(st.widths) >= maxWidths {
		st.widths = make(map[string]width)
	}
	st.widths[scopeKey(m.TenantID, m.Namespace, m.Stream)] = width{m.Shards, m.Routing}
	st.widthStream = nil // the next request looks its width up again
}

// publishMessage takes a publish in JSON. Its records were made from the message and lie in memory of their own.
func (st *stream) publishMessage(c *flow.Chunk, m *wire.PublishBatch) error {
	acked := m.Ack != wire.AckNone
	if acked && !m.HasRequestID {
		return st.refuse(wire.CodeInvalidRequest, "an acked publish needs a request_id")
	}
	if !acked && !st.session.ChargeUnacked(len(m.Records), m.Count) {
		st.countShed([]byte(m.TenantID), []byte(m.Namespace), []byte(m.Stream), m.Count)
		return nil
	}
	p, err := st.entry(c, acked)
	if err != nil {
		return err
	}
	p.json, p.requestID = true, m.RequestID
	p.Records, p.Count = m.Records, m.Count
	st.address(p, &st.need, targetOf(m.Scope, m.Key, m.HasKey, m.Shard, m.HasShard), len(m.Records))
	return nil
}

func (st *stream) publishIdempotent(c *flow.Chunk, m *wire.PublishIdempotent) error {
	p, err := st.entry(c, true)
	if err != nil {
		return err
	}
	p.json, p.requestID = true, m.RequestID
	p.Records, p.Count = m.Records, m.Count
	p.Idempotent, p.ProducerID, p.Sequence = true, m.ProducerID, m.Sequence
	st.address(p, &st.need, targetOf(m.Scope, m.Key, m.HasKey, m.Shard, m.HasShard), len(m.Records))
	return nil
}
