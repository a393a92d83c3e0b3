package flx

import (
	"felix/broker/internal/base/quota"
	"felix/broker/internal/service"
	"felix/netio"
	"felix/netio/flow"
	"felix/netio/wire"
)

// This file charges connections to service.Budgets, and ends the transfers of clients that keep
// others waiting for them. Package flow describes how a budget is divided.

// shardWaitBytes is the memory that is charged for each unit of service.Budgets.ShardWaits.
const shardWaitBytes = 1 << 10

// sharesFor returns the connection's shares for a tenant. meter is the connection's meter for that
// tenant.
func (c *conn) sharesFor(tenant *quota.Tenant, meter *flow.Meter) *service.Shares {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.shares[tenant] == nil {
		c.shares[tenant] = c.server.service.Budgets().NewShares(c.transport.FlowCore(), tenant.Memory, meter)
	}
	return c.shares[tenant]
}

// chargeMemory charges memory that no budget limits to the stream's meter, and wakes the evictor if
// the tenant now holds too much. deltaBytes is negative for freed memory.
func (st *clientStream) chargeMemory(kind flow.MemoryKind, deltaBytes int64) {
	st.memory.Add(kind, deltaBytes)
	if deltaBytes > 0 {
		st.conn.server.service.Tenants().MemoryLimit.Check(st.session.Account.Usage.Memory)
	}
}

// reserveShardWaits reserves n shard waits and charges their memory. The caller releases them with
// releaseShardWaits.
func (st *clientStream) reserveShardWaits(n int) *rejection {
	if rejected := st.checkMemoryShare(int64(n) * shardWaitBytes); rejected != nil {
		return rejected
	}
	if st.shares.ShardWaits.TryReserve(int64(n)) {
		st.memory.Add(flow.MemoryConnections, int64(n)*shardWaitBytes)
		return nil
	}
	st.session.Account.Usage.RecordHit(quota.Memory)
	return rejectf(wire.CodeOverloaded, "too many consumers and polls are waiting for records (each counts "+
		"once per shard, limit %d per connection); close some, use another connection or raise memory_budget",
		service.MaxShardWaitsPerConn)
}

func (st *clientStream) releaseShardWaits(n int) {
	st.shares.ShardWaits.Release(int64(n))
	st.memory.Add(flow.MemoryConnections, -int64(n)*shardWaitBytes)
}

// endStalledTransfers ends the client streams that hold memory for which other clients wait, and
// that send their frames or read their responses too slowly. It is a service.StallHandler.
func (s *Server) endStalledTransfers(requests, responses *flow.Contention) {
	streams := s.authenticatedStreams()
	unblockStalledFrames(streams)
	for _, st := range streams {
		frame := &st.reader.frameTimer
		switch {
		case requests != nil && requests.MustEnd(st.shares.Requests, &frame.transfer, frame.bytesRead.Load()):
			st.reader.expireFrame()
		case st.send != nil && st.hasStalledResponses(requests, responses):
			st.conn.warn(netio.LogUnreadResponses, "tenant %q held memory for which other clients waited",
				st.session.Account.Usage.Name)
			st.reset()
		default:
			continue
		}
		st.session.Account.Usage.RecordHit(quota.Memory)
	}
}

// authenticatedStreams returns the authenticated client streams of all connections.
func (s *Server) authenticatedStreams() []*clientStream {
	var streams []*clientStream
	for _, c := range s.connections() {
		c.mu.Lock()
		for st := range c.streams {
			if st.authenticated.Load() {
				streams = append(streams, st)
			}
		}
		c.mu.Unlock()
	}
	return streams
}

// RecordUnreadResponses records a hit of the memory quota for each client stream that has used up
// its share of the memory for responses, and has read nothing since the previous call. Such a stream
// delays only itself and is not ended, but operators should learn about it.
func (s *Server) RecordUnreadResponses() {
	if s.service.Budgets().Responses.WaiterCount() == 0 {
		return
	}
	for _, st := range s.authenticatedStreams() {
		if st.send == nil || !st.shares.Responses.HasWaiters() || st.writer.transfer.SizeBytes() == 0 {
			continue
		}
		written := st.send.WrittenBytes()
		if st.writtenAtLastSample.Swap(written) == written {
			st.session.Account.Usage.RecordHit(quota.Memory)
		}
	}
}

// hasStalledResponses reports whether the stream must end because its unread responses hold
// contended memory. They hold a chunk too if the reader waits for them. A nil argument means that
// the budget is not contended.
func (st *clientStream) hasStalledResponses(requests, responses *flow.Contention) bool {
	if st.writer.transfer.SizeBytes() == 0 && st.reader.chunkInUse.SizeBytes() <= flow.MaxPooledBytes {
		return false // saves the system call
	}
	delivered := st.send.SendProgress().DeliveredBytes
	if responses != nil && responses.MustEnd(st.shares.Responses, &st.writer.transfer, delivered) {
		return true
	}
	chunk := &st.reader.chunkInUse
	waitsForResponses := st.writer.transfer.SizeBytes() > 0 ||
		chunk.SizeBytes() > flow.MaxPooledBytes && st.shares.Responses.HasWaiters()
	return requests != nil && waitsForResponses && requests.MustEnd(st.shares.Requests, chunk, delivered)
}

// TopIngressClient returns the client whose connections hold the most ingress bytes, and that amount.
func (s *Server) TopIngressClient() (name string, bytes int64) {
	held := map[string]int64{}
	for _, c := range s.connections() {
		c.mu.Lock()
		for st := range c.streams {
			if st.authenticated.Load() {
				client := st.session.ClientName
				held[client] += st.shares.Requests.Held()
				if held[client] > bytes {
					name, bytes = client, held[client]
				}
				break
			}
		}
		c.mu.Unlock()
	}
	return name, bytes
}
