package flx

import (
	"errors"
	"fmt"
	"time"

	"felix/broker/inner/shard"
	"felix/netio"
	"felix/netio/flow"
	"felix/netio/wire"
	"felix/wal/record"
)

// message serves a JSON message on an authenticated stream. c is the chunk it was read into.
func (st *stream) message(c *flow.Chunk, body []byte) error {
	m, id, err := wire.ParseNumbered(body)
	st.requestID = id
	if err != nil {
		return st.malformedMessage(err)
	}
	var known bool
	if st.need, known = requestRequirements[m.MessageType()]; st.send == nil {
		return st.unidirectional(c, m)
	}
	if !known {
		return st.notServed(m)
	}
	switch m := m.(type) {
	case *wire.PublishMessage:
		return st.publishMessage(c, batchOf(m))
	case *wire.PublishBatch:
		return st.publishMessage(c, m)
	case *wire.PublishIdempotent:
		return st.publishIdempotent(c, m)
	case *wire.PublishIf:
		return st.publishIf(c, m)
	case *wire.Commit:
		return st.commit(c, m)
	case *wire.PublishWidth:
		st.setWidth(m)
		return nil
	case *wire.CacheGet, *wire.CachePut, *wire.CacheDelete, *wire.CachePutIf, *wire.CacheDeleteIf, *wire.CounterGet,
		*wire.CounterAdd, *wire.StateGet:
		st.askCache(c, m)
		return nil
	case *wire.GroupPoll, *wire.GroupSettle, *wire.GroupExtend, *wire.GroupAsk, *wire.GroupSeek:
		st.askGroup(m)
		return nil
	}
	if _, ok := m.(*wire.Deliver); ok {
		if f := st.theFeed(); f != nil {
			f.deliver()
			return nil
		}
	}
	if refused := st.mayAsk(); refused != nil {
		return st.refuseFor(refused)
	}
	switch m := m.(type) {
	case *wire.ProducerInit:
		return st.reply(&wire.ProducerInitOK{RequestID: m.RequestID, ProducerID: st.conn.server.random()})
	case *wire.Subscribe:
		return st.subscribe(m)
	case *wire.CacheWatch:
		return st.cacheWatch(m)
	case *wire.GroupConsume:
		return st.consume(m)
	case *wire.StreamCreate:
		return st.createStream(m)
	case *wire.StreamDelete:
		return st.deleteStream(m)
	case *wire.StreamShards:
		return st.streamShards(m)
	case *wire.CacheShards:
		return st.cacheShards(m)
	case *wire.ShardOwners:
		return st.shardOwners(m)
	case *wire.StreamRead:
		return st.streamRead(m)
	case *wire.OffsetForTime:
		return st.offsetForTime(m)
	case *wire.ShardInspect:
		return st.shardInspect(m)
	case *wire.SubscriptionsList:
		return st.subscriptionsList(m)
	case *wire.Topology:
		return st.reply(&wire.TopologyView{Brokers: st.conn.server.topology()})
	case *wire.Extension:
		return st.unsupported(m.Unsupported())
	}
	return st.refuse(wire.CodeInvalidRequest, fmt.Sprintf("%s is not served here", m.MessageType()))
}

// notServed answers a message that has no row in rights.Requests.
func (st *stream) notServed(m wire.Message) error {
	if auth, ok := m.(*wire.Auth); ok {
		return st.renew(auth)
	}
	if refused := st.mayAsk(); refused != nil {
		return st.refuseFor(refused)
	}
	if m, ok := m.(*wire.Unknown); ok {
		return st.unsupported(m.Unsupported())
	}
	return st.refuse(wire.CodeInvalidRequest, fmt.Sprintf("%s is not a request", m.MessageType()))
}

// mayAsk counts a request that is no publish against what a connection may ask in a second.
func (st *stream) mayAsk() *refusal {
	server := st.conn.server
	limit := server.limits.Load().Requests
	if limit < 0 {
		return nil
	}
	wait := st.conn.requests.Take(server.group.NowOffCore(), limit)
	if wait == 0 {
		return nil
	}
	server.counts.requestsRefused.Add(1)
	why := fmt.Sprintf("more than %d requests a second on one connection; ask less often, or over more connections",
		limit)
	st.conn.warn(netio.LogRequestRate, "%s", why)
	return &refusal{
		code: wire.CodeLimitExceeded, retry: wire.RetryAfter, message: why,
		retryAfterMillis: uint64((wait + time.Millisecond - 1) / time.Millisecond),
	}
}

// unidirectional serves the one thing a client's unidirectional stream may carry: publishes without ack.
func (st *stream) unidirectional(c *flow.Chunk, m wire.Message) error {
	switch m := m.(type) {
	case *wire.PublishMessage:
		if m.Ack == wire.AckNone {
			return st.publishMessage(c, batchOf(m))
		}
	case *wire.PublishBatch:
		if m.Ack == wire.AckNone {
			return st.publishMessage(c, m)
		}
	case *wire.PublishWidth:
		st.setWidth(m)
		return nil
	}
	return errEndStream
}

func (st *stream) malformedMessage(err error) error {
	st.sawMalformed(err)
	if st.send == nil {
		return errEndStream
	}
	var bad *wire.MessageError
	if errors.As(err, &bad) {
		switch bad.Type {
		case wire.TypePublishWidth:
			return nil // never answered: an error would end the client's publish stream
		case wire.TypePublish, wire.TypePublishBatch, wire.TypePublishIdempotent, wire.TypePublishIf:
			if bad.HasRequestID {
				return st.refusePublish(bad.RequestID, true,
					&refusal{code: wire.CodeInvalidRequest, message: err.Error()})
			}
		}
	}
	e := st.errorFor(&refusal{code: wire.CodeInvalidRequest, message: err.Error()})
	if bad != nil && st.features.Has(wire.FeatureSharedStream) {
		e.RequestID, e.HasRequestID = bad.RequestID, bad.HasRequestID
	}
	return st.reply(e)
}

// maxEchoBytes bounds the type and the name that unsupported repeats; every type that there is takes less than 32.
const maxEchoBytes = 256

func (st *stream) unsupported(m *wire.Unsupported) error {
	if !st.features.Has(wire.FeatureUnsupported) {
		return errEndStream
	}
	if n := len(m.RequestType) + len(m.Extension); n > maxEchoBytes {
		return st.refuse(wire.CodeInvalidRequest, fmt.Sprintf("a request type of %d bytes is not known", n))
	}
	return st.reply(m)
}

// batchOf is a publish of one record as a batch.
func batchOf(m *wire.PublishMessage) *wire.PublishBatch {
	return &wire.PublishBatch{
		Scope: m.Scope, Count: 1, Records: record.Append(nil, m.Payload),
		Key: m.Key, HasKey: m.HasKey, Shard: m.Shard, HasShard: m.HasShard,
		RequestID: m.RequestID, HasRequestID: m.HasRequestID, Ack: m.Ack,
	}
}

func (st *stream) streamShards(m *wire.StreamShards) error {
	view := &wire.StreamShardsView{RequestID: m.RequestID}
	s, refused := st.resolve(&st.need, nil, []byte(m.TenantID), []byte(m.Namespace), []byte(m.Stream))
	switch {
	case refused == nil:
		view.Shards, view.Routing = uint32(len(s.Shards)), s.Config.Routing
	case refused.denies():
		return st.refuse(refused.code, refused.message)
	case st.features.Has(wire.FeatureWholeAnswers):
		view.Refused = *st.errorFor(refused)
	}
	return st.reply(view) // 0 shards: not known here
}

func (st *stream) cacheShards(m *wire.CacheShards) error {
	view := &wire.CacheShardsView{RequestID: m.RequestID}
	s, refused := st.resolve(&st.need, nil, []byte(m.TenantID), []byte(m.Namespace), []byte(m.Cache))
	switch {
	case refused == nil:
		view.Shards = uint32(len(s.Shards))
	case refused.denies():
		return st.refuse(refused.code, refused.message)
	}
	return st.reply(view)
}

// shardOwners names the core that owns each shard as if it were a broker, so that clients which know clusters dial the
// owner's port. In a cluster the owner is on the node that leads the shard's lane.
func (st *stream) shardOwners(m *wire.ShardOwners) error {
	view := &wire.ShardOwnersView{RequestID: m.RequestID}
	need := requestRequirements[wire.TypeStreamShards]
	if m.Kind == wire.ShardKindCache {
		need = requestRequirements[wire.TypeCacheShards]
	}
	s, refused := st.resolve(&need, nil, []byte(m.TenantID), []byte(m.Namespace), []byte(m.Name))
	switch {
	case refused == nil:
		view.Owners = make([]wire.ShardOwner, len(s.Shards))
		for i, shard := range s.Shards {
			view.Owners[i] = st.conn.server.ownerOf(shard)
		}
	case refused.denies():
		return st.refuse(refused.code, refused.message)
	}
	return st.reply(view)
}

// ownerOf is the announcement of a shard's owner; without announced ports only its number.
func (s *Server) ownerOf(shard *shard.Shard) wire.ShardOwner {
	owner := wire.ShardOwner{Shard: shard.Index()}
	if leader, ok := s.leaderOf(shard); ok {
		if owner.NodeID, owner.Addr, owner.Generation = leader.NodeID, leader.Addr, leader.Generation; leader.NodeID == "" {
			owner.Unavailable = wire.ReasonOwnerUnavailable
		}
	} else if s.announced() {
		b := s.brokers[int(shard.Owner())%len(s.brokers)]
		owner.NodeID, owner.Addr, owner.Generation = b.NodeID, b.Addr, 1
	}
	return owner
}
