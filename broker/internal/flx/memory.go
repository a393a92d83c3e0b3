package flx

import (
	"felix/broker/internal/base/quota"
	"felix/netio"
	"felix/netio/flow"
	"felix/netio/wire"
)

// This file charges the fixed costs of client streams and subscriptions.

const (
	// waitingStreamBytes covers the transport's state of a client stream that has no reader yet.
	waitingStreamBytes = 2 << 10
	// clientStreamBytes also covers the clientStream, its session, its idle buffers and the stack of
	// its reader.
	clientStreamBytes = 16 << 10
	// maxUnchargedBufferBytes is the part of an idle response buffer that clientStreamBytes covers.
	maxUnchargedBufferBytes = 2 << 10
	// subscriptionBytes covers a subscription or watch with an empty queue, its event stream, its
	// idle encoding buffer and the stack of its writer.
	subscriptionBytes = 12 << 10
)

// checkMemoryShare rejects a new client stream, subscription, consumer or long poll of the given size
// if the stream's tenant has used up its share of the memory budget.
func (st *clientStream) checkMemoryShare(bytes int64) *rejection {
	server, tenant := st.conn.server, st.session.Account.Usage
	if server.service.Tenants().MemoryLimit.AllowsFixedCost(tenant.Memory, bytes) {
		return nil
	}
	tenant.RecordHit(quota.Memory)
	server.counters.memoryRejections.Add(1)
	return rejectf(wire.CodeOverloaded, "the connections and subscriptions of tenant %s hold %d bytes, which is its "+
		"whole share of this broker's memory; close some of them or raise memory_budget",
		st.session.Tenant, tenant.Memory.ConnectionBytes())
}

// WeighDeliveries implements netio.MemoryConfig.WeighDeliveries.
func (s *Server) WeighDeliveries(add func(*netio.Conn, *flow.Meter, int64)) {
	s.subscribers.list(func(sub *subscription) bool {
		add(sub.conn.transport, sub.clientStream.session.Account.Usage.Memory, sub.HeldBytesEstimate())
		return false
	})
}
