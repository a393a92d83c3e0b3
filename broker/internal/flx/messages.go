package flx

import (
	"errors"
	"fmt"
	"time"

	"felix/broker/internal/shard"
	"felix/netio"
	"felix/netio/flow"
	"felix/netio/wire"
	"felix/wal/record"
)

// A messageHandler parses JSON messages and passes each to the handler for its type. It runs on the
// stream's reader goroutine.
type messageHandler struct {
	stream *clientStream
}

// handle serves a JSON message on an authenticated stream. c is the chunk it was read into.
func (h *messageHandler) handle(c *flow.Chunk, body []byte) error {
	st := h.stream
	m, id, err := wire.ParseExpectedMessage(body, isSentByClients)
	st.request.id = id
	if err != nil {
		return h.rejectMalformed(err)
	}
	var known bool
	st.request.requiredPermissions, known = requestRequirements[m.MessageType()]
	if st.send == nil {
		return h.handleUnidirectional(c, m)
	}
	if !known {
		return h.handleNonRequest(m)
	}
	switch m := m.(type) {
	case *wire.PublishMessage:
		return st.publishHandler.handleBatch(c, singleRecordBatch(m))
	case *wire.PublishBatch:
		return st.publishHandler.handleBatch(c, m)
	case *wire.PublishIdempotent:
		return st.publishHandler.handleIdempotent(c, m)
	case *wire.PublishIf:
		return st.publishHandler.handlePublishIf(c, m)
	case *wire.Commit:
		return st.publishHandler.handleCommit(c, m)
	case *wire.Transact:
		return st.publishHandler.handleTransact(c, m)
	case *wire.PublishWidth:
		st.router.setShardLayout(m)
		return nil
	case *wire.NamedRequest:
		st.groupHandler.handleNamed(m)
		return nil
	case *wire.CacheGet, *wire.CachePut, *wire.CacheDelete, *wire.CachePutIf, *wire.CacheDeleteIf, *wire.CounterGet,
		*wire.CounterAdd, *wire.CounterDelete, *wire.CounterList, *wire.StateGet:
		st.cacheHandler.handle(c, m, wire.FrameMessage, nil)
		return nil
	case *wire.GroupPoll, *wire.GroupSettle, *wire.GroupExtend, *wire.GroupRequest, *wire.GroupSeek:
		st.groupHandler.handle(m)
		return nil
	}
	if _, ok := m.(*wire.Deliver); ok {
		if f := st.subscribeHandler.inlineEventMux(); f != nil {
			f.startDelivery()
			return nil
		}
	}
	if rejected := h.checkRequestRate(); rejected != nil {
		return st.outbox.rejectWith(rejected)
	}
	switch m := m.(type) {
	case *wire.ProducerInit:
		return st.outbox.reply(&wire.ProducerInitOK{RequestID: m.RequestID, ProducerID: st.conn.server.randomUint64()})
	case *wire.Subscribe:
		return st.subscribeHandler.handleSubscribe(m)
	case *wire.CacheWatch:
		return st.subscribeHandler.handleWatch(m)
	case *wire.NamedList:
		return st.groupHandler.listNamed(m)
	case *wire.GroupConsume:
		return st.groupHandler.handleConsume(m)
	case *wire.GroupConfigure:
		return st.groupHandler.handleConfigure(m)
	case *wire.GroupDeadRead:
		return st.groupHandler.handleDeadRead(m)
	case *wire.StreamCreate:
		return st.metadataHandler.createStream(m)
	case *wire.StreamGrow:
		return st.metadataHandler.growStream(m)
	case *wire.StreamDelete:
		return st.metadataHandler.deleteStream(m)
	case *wire.StreamList:
		return st.metadataHandler.listStreams(m)
	case *wire.StreamListWait:
		return st.metadataHandler.waitForStreamList(m)
	case *wire.StreamShards:
		return st.metadataHandler.handleStreamShards(m)
	case *wire.CacheShards:
		return st.metadataHandler.handleCacheShards(m)
	case *wire.ShardOwners:
		return st.metadataHandler.handleShardOwners(m)
	case *wire.StreamRead:
		return st.readHandler.handleRead(m)
	case *wire.OffsetForTime:
		return st.readHandler.handleOffsetForTime(m)
	case *wire.ShardInspect:
		return st.metadataHandler.inspectShard(m)
	case *wire.SubscriptionsList:
		return st.metadataHandler.listSubscriptions(m)
	case *wire.Topology:
		return st.outbox.reply(&wire.TopologyView{Brokers: st.conn.server.topologyFor(st.features)})
	case *wire.Extension:
		return h.replyUnsupported(m.Unsupported())
	}
	return st.outbox.reject(wire.CodeInvalidRequest, fmt.Sprintf("%s is not supported on this stream", m.MessageType()))
}

// isSentByClients reports whether a client may send messages of the given type. The fields of other
// messages are not decoded.
func isSentByClients(messageType string) bool {
	_, isRequest := requestRequirements[messageType]
	return isRequest || messageType == wire.TypeAuth
}

// handleNonRequest handles a message whose type has no entry in requestRequirements.
func (h *messageHandler) handleNonRequest(m wire.Message) error {
	st := h.stream
	if auth, ok := m.(*wire.Auth); ok {
		return st.authenticator.renewSession(auth)
	}
	if rejected := h.checkRequestRate(); rejected != nil {
		return st.outbox.rejectWith(rejected)
	}
	if m, ok := m.(*wire.Unknown); ok {
		return h.replyUnsupported(m.Unsupported())
	}
	return st.outbox.reject(wire.CodeInvalidRequest, fmt.Sprintf("%s is not a request", m.MessageType()))
}

// checkRequestRate counts a control request, and rejects it if the connection exceeds
// Limits.RequestsPerSecond.
func (h *messageHandler) checkRequestRate() *rejection {
	st := h.stream
	server := st.conn.server
	limit := server.service.Limits().RequestsPerSecond
	if limit < 0 {
		return nil
	}
	wait := st.conn.requestRateLimiter.Take(server.coreGroup.NowOffCore(), limit)
	if wait == 0 {
		return nil
	}
	server.counters.requestsRejected.Add(1)
	cause := fmt.Sprintf("connection exceeded %d requests per second; reduce the rate or use more connections",
		limit)
	st.conn.warn(netio.LogRequestRate, "%s", cause)
	return &rejection{
		code: wire.CodeLimitExceeded, retryOverride: wire.RetryAfter, message: cause,
		retryAfterMillis: uint64((wait + time.Millisecond - 1) / time.Millisecond),
	}
}

// handleUnidirectional handles a message on a unidirectional stream. Anything other than a
// fire-and-forget publish or publish_width ends the stream.
func (h *messageHandler) handleUnidirectional(c *flow.Chunk, m wire.Message) error {
	st := h.stream
	switch m := m.(type) {
	case *wire.PublishMessage:
		if m.Ack == wire.AckNone {
			return st.publishHandler.handleBatch(c, singleRecordBatch(m))
		}
	case *wire.PublishBatch:
		if m.Ack == wire.AckNone {
			return st.publishHandler.handleBatch(c, m)
		}
	case *wire.PublishWidth:
		st.router.setShardLayout(m)
		return nil
	}
	return errEndStream
}

func (h *messageHandler) rejectMalformed(err error) error {
	st := h.stream
	st.reader.reportMalformed(err)
	if st.send == nil {
		return errEndStream
	}
	bad, ok := errors.AsType[*wire.MessageError](err)
	if ok {
		switch bad.Type {
		case wire.TypePublishWidth:
			return nil // no response, because an error would end the client's publish stream
		case wire.TypePublish, wire.TypePublishBatch, wire.TypePublishIdempotent, wire.TypePublishIf:
			if bad.HasRequestID {
				return st.publishHandler.rejectPublish(bad.RequestID, true,
					&rejection{code: wire.CodeInvalidRequest, message: err.Error()})
			}
		}
	}
	e := st.toWireError(&rejection{code: wire.CodeInvalidRequest, message: err.Error()})
	if bad != nil && st.features.Has(wire.FeatureMultiplexedRequests) {
		e.RequestID, e.HasRequestID = bad.RequestID, bad.HasRequestID
	}
	return st.outbox.reply(e)
}

// maxEchoedNameBytes limits the request type and extension name that an unsupported response repeats. All
// known types are shorter than 32 bytes.
const maxEchoedNameBytes = 256

func (h *messageHandler) replyUnsupported(m *wire.Unsupported) error {
	st := h.stream
	if !st.features.Has(wire.FeatureUnsupported) {
		return errEndStream
	}
	if n := len(m.RequestType) + len(m.Extension); n > maxEchoedNameBytes {
		return st.outbox.reject(wire.CodeInvalidRequest, fmt.Sprintf("unknown request type of %d bytes", n))
	}
	return st.outbox.reply(m)
}

// singleRecordBatch converts a publish message to a batch with one record.
func singleRecordBatch(m *wire.PublishMessage) *wire.PublishBatch {
	return &wire.PublishBatch{
		Scope: m.Scope, Count: 1, Records: record.Append(nil, m.Payload),
		Key: m.Key, HasKey: m.HasKey, Shard: m.Shard, HasShard: m.HasShard,
		RequestID: m.RequestID, HasRequestID: m.HasRequestID, Ack: m.Ack,
	}
}

// ownerOf returns a shard's entry for a shard_owners response.
func (s *Server) ownerOf(shard *shard.Shard) wire.ShardOwner {
	endpoint, generation, isAvailable := s.config.Node.OwnerOf(shard)
	owner := wire.ShardOwner{Shard: shard.Index(), NodeID: endpoint.NodeID, Addr: endpoint.Addr, Generation: generation}
	if !isAvailable {
		owner.Unavailable = wire.ReasonOwnerUnavailable
	}
	return owner
}
