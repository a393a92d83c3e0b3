package netio

import (
	"cmp"
	"net/netip"
	"slices"
	"time"

	"felix/core/pace"
	"felix/netio/flow"
)

// evictionInterval is the shortest time between two passes of the evictor, which visit every
// connection and subscription. Large allocations wait in flow.MemoryLimit.Await meanwhile.
const evictionInterval = 5 * time.Millisecond

// ordinaryNewConnBytes is the memory up to which an unauthenticated connection is never closed for
// its memory. Limits.Unauthenticated limits the number of such connections.
const ordinaryNewConnBytes = 2 * unauthenticatedConnBytes

// A holder is a tenant whose connections the evictor may close.
type holder struct {
	tenant       *flow.Meter
	closingBytes int64       // memory of the connections that are closing
	conns        []connShare // open connections, smallest first
}

// bytes returns the tenant's current connection memory, without the connections that are closing.
// The evictor compares it with the current free memory. With an older value, the tenant's growth
// during a pass would close the connections of other tenants.
func (h *holder) bytes() int64 { return h.tenant.ConnectionBytes() - h.closingBytes }

// A connShare is the memory that one connection holds for one tenant.
type connShare struct {
	conn  *Conn
	bytes int64
}

// runEvictor closes connections whenever the memory limit signals pressure, until the server
// closes.
func (s *Server) runEvictor() {
	for {
		select {
		case <-s.ctx.Done():
			return
		case <-s.memory.config.Limit.Pressure():
		}
		if s.evict() {
			// Shared frames stay in use if other connections hold them too, so check again.
			s.memory.config.Limit.Signal()
		}
		if !pace.Sleep(s.ctx, evictionInterval) {
			return
		}
	}
}

// evict closes the largest connections of the tenant that holds the most, until the memory that is
// about to be freed covers the excess. It reports whether the limit is still exceeded until then.
func (s *Server) evict() (isWaiting bool) {
	m, limit := s.memory, s.memory.config.Limit
	holders, releasedBytes := s.measureHolders()
	unconnectedBytes := m.unconnectedBytes(holders)
	for len(holders) > 0 {
		h := holders[m.unauthenticated]
		if h == nil || h.bytes() <= m.unauthenticatedLimitBytes() {
			h = largestHolder(holders)
			ignoredBytes := releasedBytes
			if unconnectedBytes > h.bytes() {
				ignoredBytes += unconnectedBytes // A smaller tenant must not pay for this memory.
			}
			if !limit.IsExceededAfter(h.bytes(), ignoredBytes) {
				break
			}
		}
		if h.tenant == m.unauthenticated && (len(h.conns) == 0 || h.conns[len(h.conns)-1].bytes <= ordinaryNewConnBytes) {
			delete(holders, h.tenant)
			continue
		}
		if len(h.conns) == 0 {
			// The rest of its memory is not held by connections. Smaller tenants must not pay for it.
			break
		}
		victim := h.conns[len(h.conns)-1]
		h.conns = h.conns[:len(h.conns)-1]
		s.closeForMemory(h, victim)
		h.closingBytes += victim.bytes
		releasedBytes += victim.bytes
	}
	m.exhausted.Store(limit.FreeBytes()+releasedBytes < 0)
	for tenant := range holders {
		isWaiting = isWaiting || releasedBytes > 0 && limit.IsExceeded(tenant)
	}
	return isWaiting
}

// unconnectedBytes returns the connection memory of the tenants that have no connection, such as their unread
// HTTP responses and the buffers that their closed connections have yet to free.
func (m *Memory) unconnectedBytes(holders map[*flow.Meter]*holder) int64 {
	bytes := m.config.Process.ConnectionBytes()
	for tenant := range holders {
		bytes -= tenant.ConnectionBytes()
	}
	return max(bytes, 0)
}

// largestHolder returns the holder with the most bytes. holders is not empty.
func largestHolder(holders map[*flow.Meter]*holder) (largest *holder) {
	var largestBytes int64
	for _, h := range holders {
		if bytes := h.bytes(); largest == nil || bytes > largestBytes {
			largest, largestBytes = h, bytes
		}
	}
	return largest
}

// measureHolders returns the tenants that have connections, keyed by their meters, and the memory
// of the connections that have ended but not yet freed it.
func (s *Server) measureHolders() (holders map[*flow.Meter]*holder, releasedBytes int64) {
	type connAndTenant struct {
		conn   *Conn
		tenant *flow.Meter
	}
	weights, totalWeights := map[connAndTenant]int64{}, map[*flow.Meter]int64{}
	if weigh := s.memory.config.WeighDeliveries; weigh != nil {
		weigh(func(c *Conn, tenant *flow.Meter, bytes int64) {
			weights[connAndTenant{c, tenant}] += bytes
			totalWeights[tenant] += bytes
		})
	}
	holders = map[*flow.Meter]*holder{}
	sharedBytes := map[*flow.Meter]int64{} // deliveries that are charged to no connection
	for _, c := range s.Connections() {
		c.reservation.memory.eachMeter(func(tenant, meter *flow.Meter) {
			if holders[tenant] == nil {
				holders[tenant] = &holder{tenant: tenant}
				sharedBytes[tenant] = tenant.Bytes(flow.MemoryDeliveries)
			}
			holders[tenant].conns = append(holders[tenant].conns, connShare{c, meter.ConnectionBytes()})
			sharedBytes[tenant] -= meter.Bytes(flow.MemoryDeliveries)
		})
	}
	for tenant, h := range holders {
		bytesPerWeight := float64(max(sharedBytes[tenant], 0)) / float64(max(totalWeights[tenant], 1))
		open := h.conns[:0]
		for _, share := range h.conns {
			share.bytes += int64(bytesPerWeight * float64(weights[connAndTenant{share.conn, tenant}]))
			if share.conn.Context().Err() == nil {
				open = append(open, share)
				continue
			}
			h.closingBytes += share.bytes
			releasedBytes += share.bytes
		}
		slices.SortFunc(open, func(a, b connShare) int { return cmp.Compare(a.bytes, b.bytes) })
		h.conns = open
	}
	return holders, releasedBytes
}

// closeForMemory closes a connection of h, and counts and logs the eviction.
func (s *Server) closeForMemory(h *holder, victim connShare) {
	m := s.memory
	owner := "unauthenticated clients"
	if h.tenant != m.unauthenticated && m.config.OnEvict != nil {
		owner = "tenant " + m.config.OnEvict(h.tenant)
	}
	if h.tenant == m.unauthenticated {
		victim.conn.reportEviction()
	}
	m.connsClosed.Add(1)
	s.peerLog.Warn(LogEvicted, victim.conn.RemoteAddr(),
		"it holds %d of the %d bytes of %s, and memory_budget is %d bytes",
		victim.bytes, h.bytes(), owner, m.config.Limit.BudgetBytes())
	victim.conn.wasEvicted.Store(true)
	victim.conn.Close(CloseOverloaded, "overloaded")
}

// EvictUnauthenticated closes a connection that has not authenticated and holds too much memory, and
// reports its address to Config.OnEvict. It may block until the connection is closed.
func (c *Conn) EvictUnauthenticated(reason string) {
	c.server.memory.connsClosed.Add(1)
	c.server.peerLog.Warn(LogEvicted, c.RemoteAddr(), "%s", reason)
	c.reportEviction()
	c.Close(CloseOverloaded, reason)
}

// reportEviction passes the address of an unauthenticated connection to Config.OnEvict.
func (c *Conn) reportEviction() {
	remote, err := netip.ParseAddrPort(c.RemoteAddr().String())
	if onEvict := c.server.config.OnEvict; err == nil && onEvict != nil {
		onEvict(flow.SourceKey(remote.Addr()))
	}
}
