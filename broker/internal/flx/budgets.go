package flx

import (
	"cmp"
	"time"

	"felix/broker/internal/quota"
	"felix/netio"
	"felix/netio/flow"
	"felix/netio/wire"
)

// This file holds the budgets that all clients share, and ends the transfers of clients that keep
// others waiting for them. Package flow describes how a budget is divided.

const (
	// A shard wait is a pending request for records. A consumer has one per shard, and a long poll
	// has one. Each is charged shardWaitBytes. The broker admits one per budgetBytesPerShardWait bytes
	// of its memory budget, but at least minShardWaits, and a connection may have
	// maxShardWaitsPerConn. At either limit the request is rejected as overloaded.
	shardWaitBytes          = 1 << 10
	minShardWaits           = 1 << 16
	maxShardWaitsPerConn    = 1 << 14
	budgetBytesPerShardWait = 8 << 10

	// The size of records is unknown until they are read, so a read can exceed its reservation by a
	// page or by one record. The broker runs one read per budgetBytesPerRead bytes of its memory
	// budget, from minConcurrentReads to maxConcurrentReads. Further reads wait. Consumer groups and
	// stream_read each have this limit, so that leased records never wait for replays.
	minConcurrentReads, maxConcurrentReads = 4, 16
	budgetBytesPerRead                     = 128 << 20

	// unlimitedBudgetBytes determines the size of the budgets on a server without a memory budget.
	unlimitedBudgetBytes = 512 << 20
)

// budgets holds the budgets of a Server.
type budgets struct {
	requests     *flow.SharedBudget // bytes of chunks
	spareChunks  *flow.SharedBudget // bytes of the chunks of unblockStalledFrames
	responses    *flow.SharedBudget // bytes of responses that are being built or are not yet written
	calls        *flow.SharedBudget // bytes of call payloads that are not yet written
	settleRanges *flow.SharedBudget // settle ranges that wait for their shards
	shardWaits   *flow.SharedBudget // consumers and polls that wait for records
	groupReads   *flow.SharedBudget // running disk reads of claimed records
	pageReads    *flow.SharedBudget // running disk reads of stream_read

	contended chan struct{} // wakes endStalledTransfersLoop; capacity 1
}

// connShares holds the shares of one connection in each field of budgets. A connection that carries
// the streams of several tenants has separate shares for each tenant.
type connShares struct {
	requests, spareChunks, responses, calls, settleRanges, shardWaits, groupReads, pageReads *flow.Share
}

// newBudgets returns the budgets of a server. Responses get three sixteenths of the memory budget,
// and calls get one sixteenth.
func newBudgets(limits *Limits, tenants *quota.Table) *budgets {
	memoryBytes := cmp.Or(tenants.BudgetBytes(), unlimitedBudgetBytes)
	b := &budgets{contended: make(chan struct{}, 1)}
	onWait := func() {
		select {
		case b.contended <- struct{}{}:
		default:
		}
	}
	bytes := func(kind flow.MemoryKind, limit, connLimit int64) *flow.SharedBudget {
		return flow.NewSharedBudget(flow.SharedBudgetConfig{
			Limit: limit, ShareLimit: connLimit, HasTenants: tenants.IsShared,
			Overdraft: true, Memory: tenants.MemoryLimit, Kind: kind, PausesSenders: kind == flow.MemoryRequests,
			OnWait: onWait,
		})
	}
	count := func(limit, connLimit int64) *flow.SharedBudget {
		return flow.NewSharedBudget(flow.SharedBudgetConfig{Limit: limit, ShareLimit: connLimit, HasTenants: tenants.IsShared})
	}
	reads := min(max(memoryBytes/budgetBytesPerRead, minConcurrentReads), maxConcurrentReads)
	b.requests = bytes(flow.MemoryRequests, limits.IngressBytes, limits.ConnectionBytes)
	b.spareChunks = flow.NewSharedBudget(flow.SharedBudgetConfig{
		Limit: memoryBytes / 2, HasTenants: tenants.IsShared, Kind: flow.MemoryRequests,
	})
	b.responses = bytes(flow.MemoryResponses, memoryBytes/16*3, 0)
	b.calls = bytes(flow.MemoryResponses, memoryBytes/16, 0)
	b.settleRanges = count(maxPendingSettleRanges, maxPendingSettleRangesPerConn)
	b.shardWaits = count(max(minShardWaits, memoryBytes/budgetBytesPerShardWait), maxShardWaitsPerConn)
	b.groupReads = count(reads, 0)
	b.pageReads = count(reads, 0)
	return b
}

// newShares returns the shares of a connection. Its memory is charged to meter.
func (b *budgets) newShares(core flow.Core, tenant, meter *flow.Meter) *connShares {
	return &connShares{
		requests:     b.requests.NewShareOnCore(core, tenant, meter),
		spareChunks:  b.spareChunks.NewShareOnCore(core, tenant, meter),
		responses:    b.responses.NewShareOnCore(core, tenant, meter),
		calls:        b.calls.NewShareOnCore(core, tenant, meter),
		settleRanges: b.settleRanges.NewShareOnCore(core, tenant, nil),
		shardWaits:   b.shardWaits.NewShareOnCore(core, tenant, nil),
		groupReads:   b.groupReads.NewShareOnCore(core, tenant, nil),
		pageReads:    b.pageReads.NewShareOnCore(core, tenant, nil),
	}
}

// sharesFor returns the connection's shares for a tenant. meter is the connection's meter for that
// tenant.
func (c *conn) sharesFor(tenant *quota.Tenant, meter *flow.Meter) *connShares {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.shares[tenant] == nil {
		c.shares[tenant] = c.server.budgets.newShares(c.transport.FlowCore(), tenant.Memory, meter)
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
	if st.shares.shardWaits.TryReserve(int64(n)) {
		st.memory.Add(flow.MemoryConnections, int64(n)*shardWaitBytes)
		return nil
	}
	st.session.Account.Usage.RecordHit(quota.Memory)
	return rejectf(wire.CodeOverloaded, "too many consumers and polls are waiting for records (each counts "+
		"once per shard, limit %d per connection); close some, use another connection or raise memory_budget",
		maxShardWaitsPerConn)
}

func (st *clientStream) releaseShardWaits(n int) {
	st.shares.shardWaits.Release(int64(n))
	st.memory.Add(flow.MemoryConnections, -int64(n)*shardWaitBytes)
}

// Budgets returns the budgets that the handlers of other protocols must share with this server.
func (s *Server) Budgets() netio.Budgets {
	b := s.budgets
	return netio.Budgets{Requests: b.requests, Responses: b.responses, ShardWaits: b.shardWaits, DiskReads: b.pageReads}
}

// OnContention sets a function that ends the stalled transfers of another protocol. It is called once per
// flow.TickInterval while clients wait for memory. An argument is nil if its budget is not contended.
// OnContention must be called before Start.
func (s *Server) OnContention(endStalledTransfers func(requests, responses *flow.Contention)) {
	s.endOtherStalledTransfers = endStalledTransfers
}

// endStalledTransfersLoop calls endStalledTransfers periodically while requests wait for memory. It
// returns when the server closes.
func (s *Server) endStalledTransfersLoop() {
	b := s.budgets
	for {
		if b.requests.WaiterCount() == 0 && b.responses.WaiterCount() == 0 {
			select {
			case <-b.contended:
			case <-s.ctx.Done():
				return
			}
		}
		select {
		case <-time.After(flow.TickInterval):
			s.endStalledTransfers()
		case <-s.ctx.Done():
			return
		}
	}
}

// endStalledTransfers ends the client streams that hold memory for which other clients wait, and
// that send their frames or read their responses too slowly.
func (s *Server) endStalledTransfers() {
	requests, responses := s.budgets.requests.Tick(), s.budgets.responses.Tick()
	if s.budgets.requests.WaiterCount() == 0 && responses == nil {
		return
	}
	if s.endOtherStalledTransfers != nil {
		s.endOtherStalledTransfers(requests, responses)
	}
	streams := s.authenticatedStreams()
	unblockStalledFrames(streams)
	for _, st := range streams {
		frame := &st.reader.frameTimer
		switch {
		case requests != nil && requests.MustEnd(st.shares.requests, &frame.transfer, frame.bytesRead.Load()):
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

// recordUnreadResponses records a hit of the memory quota for each client stream that has used up
// its share of the memory for responses, and has read nothing since the previous call. Such a stream
// delays only itself and is not ended, but operators should learn about it.
func (s *Server) recordUnreadResponses() {
	if s.budgets.responses.WaiterCount() == 0 {
		return
	}
	for _, st := range s.authenticatedStreams() {
		if st.send == nil || !st.shares.responses.HasWaiters() || st.writer.transfer.SizeBytes() == 0 {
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
	written := st.send.WrittenBytes()
	if responses != nil && responses.MustEnd(st.shares.responses, &st.writer.transfer, written) {
		return true
	}
	chunk := &st.reader.chunkInUse
	waitsForResponses := st.writer.transfer.SizeBytes() > 0 ||
		chunk.SizeBytes() > flow.MaxPooledBytes && st.shares.responses.HasWaiters()
	return requests != nil && waitsForResponses && requests.MustEnd(st.shares.requests, chunk, written)
}
