package flx

import (
	"felix/broker/internal/flx/transact"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/core"
	"felix/netio/flow"
	"felix/netio/wire"
	"felix/wal/record"
)

// This file serves transact requests. A stream may have many of them in flight.
//
//	stream's reader     authorizes, routes and admits all parts
//	a goroutine         executes the transaction
//	connection's loop   encodes the response

// A transactRequest is a transaction that has no response yet.
type transactRequest struct {
	transact.Request
	stream     *clientStream
	requestID  uint64
	chunk      *flow.Chunk // keeps the size of the request charged to the connection
	shardWaits int         // see clientStream.reserveShardWaits

	result    transact.Result
	rejection *rejection
}

// handleTransact admits a transaction that was read into c, and queues it in the outbox.
func (h *publishHandler) handleTransact(c *flow.Chunk, m *wire.Transact) error {
	st := h.stream
	req := &transactRequest{stream: st, requestID: m.RequestID, chunk: c, Request: transact.Request{
		Coordinator: st.conn.server.service.Transactions, Session: st.session,
		Producer: m.Producer, Sequence: m.Sequence,
	}}
	if rejected := req.admit(m); rejected != nil {
		return st.outbox.rejectWith(rejected)
	}
	c.Retain()
	st.pendingRequests.addRequest()
	st.outbox.enqueue(req)
	return nil
}

// admit adds the parts of m to the request. If it succeeds, it has reserved req.shardWaits.
func (req *transactRequest) admit(m *wire.Transact) *rejection {
	st := req.stream
	if st.draining.Load() {
		return errDraining
	}
	if rejected := checkTransactSize(m); rejected != nil {
		return rejected
	}
	if len(m.Batches)+len(m.Acks) == 0 { // Only the session and its producer authorize this request.
		if _, _, err := st.session.Grants(); err != nil {
			return rejectionFor(err)
		}
		if rejected := st.messageHandler.checkRequestRate(); rejected != nil {
			return rejected
		}
	}
	for i := range m.Acks {
		if rejected := req.addAck(&m.Acks[i]); rejected != nil {
			return rejected
		}
	}
	for i := range m.Batches {
		if rejected := req.addBatch(&m.Batches[i]); rejected != nil {
			return rejected
		}
	}
	if err := req.Admit(); err != nil {
		return rejectionFor(err)
	}
	req.shardWaits = req.WorkingBytes() / shardWaitBytes
	if st.reserveShardWaits(req.shardWaits) != nil {
		return rejectf(wire.CodeOverloaded, "the running transactions and the consumers of this connection or tenant "+
			"have used up their memory; nothing was stored, try again or raise memory_budget")
	}
	return nil
}

// checkTransactSize rejects a transaction that exceeds a limit of the protocol.
func checkTransactSize(m *wire.Transact) *rejection {
	var bytes, claims int64
	for i := range m.Batches {
		bytes += int64(len(m.Batches[i].Records))
	}
	for i := range m.Acks {
		for _, r := range m.Acks[i].Ranges {
			claims += int64(r.RecordCount)
		}
	}
	const format = "the transaction has %d %s, and the limit is %d; use smaller transactions"
	switch parts := len(m.Batches) + len(m.Acks); {
	case parts > wire.MaxTransactParts:
		return invalidRequest(format, parts, "shards", wire.MaxTransactParts)
	case bytes > wire.MaxTransactBytes:
		return invalidRequest(format, bytes, "bytes of records", wire.MaxTransactBytes)
	case claims > wire.MaxTransactClaims:
		return invalidRequest(format, claims, "claims", wire.MaxTransactClaims)
	}
	return nil
}

func (req *transactRequest) addBatch(b *wire.TransactBatch) *rejection {
	st := req.stream
	to := newRouteTarget(b.Scope, nil, false, b.Shard, true)
	to.layout = shardLayout{b.Shards, b.Routing}
	sh, rejected := st.router.route(&st.request.requiredPermissions, nil, to)
	if rejected != nil {
		return rejected
	}
	return rejectionFor(req.AddBatch(sh, b.Records, b.Count))
}

func (req *transactRequest) addAck(a *wire.TransactAck) *rejection {
	if err := record.CheckName("group", a.Group); err != nil {
		return invalidRequest("%v", err)
	}
	if len(a.Ranges) == 0 {
		return invalidRequest("group %s: the ack for shard %d has no ranges; omit it", a.Group, a.Shard)
	}
	to := newRouteTarget(a.Scope, nil, false, a.Shard, true)
	sh, rejected := req.stream.router.route(&ackRequirement, service.GroupSubresource(a.Group), to)
	if rejected != nil {
		return rejected
	}
	for _, r := range a.Ranges {
		err := req.AddClaims(sh, queue.ClaimRange{
			Group: a.Group, DeliveryID: r.DeliveryID, From: r.From, To: r.From + record.Offset(r.RecordCount),
		})
		if err != nil {
			return rejectionFor(err)
		}
	}
	return nil
}

// Run implements core.Task. It starts the execution, on the connection's loop.
func (req *transactRequest) Run(*core.Loop) {
	req.stream.conn.goroutines.Go(req.execute) // safe: the reader does not exit before this response
}

func (req *transactRequest) execute() {
	st := req.stream
	result, err := req.Execute(st.conn.transport.Context())
	req.result, req.rejection = result, rejectionFor(err)
	st.releaseShardWaits(req.shardWaits)
	if err := st.conn.loop.PostOffCore(core.Func(req.respond)); err != nil {
		panic("BUG: flx: a loop was closed before its connections: " + err.Error())
	}
}

// respond queues the response, on the connection's loop.
func (req *transactRequest) respond(*core.Loop) {
	st := req.stream
	req.chunk.Release()
	var response wire.Message = &wire.TransactResult{
		IsCommitted: req.result.IsCommitted, NewProducer: req.result.NewProducer, RequestID: req.requestID,
	}
	if req.rejection != nil {
		response = st.rejectionMessage(req.rejection, req.requestID)
	}
	st.writer.encodedResponses = wire.AppendMessage(st.writer.encodedResponses, response)
	st.writer.onResponseQueued(0)
}
