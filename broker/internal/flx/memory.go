package flx

import (
	"cmp"
	"fmt"
	"slices"

	"felix/broker/internal/quota"
	"felix/broker/internal/service"
	"felix/netio"
	"felix/netio/flow"
	"felix/netio/wire"
)

// This file charges the fixed costs of client streams and subscriptions, and connects the evictor of
// package netio with the tenants.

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

	// maxMemoryLabels limits the tenants whose memory the metrics show by name.
	maxMemoryLabels = 100
)

// newMemory returns the netio.Memory that charges the service's tenants.
func (s *Server) newMemory() *netio.Memory {
	tenants := s.service.Tenants()
	return netio.NewMemory(netio.MemoryConfig{
		Process:         tenants.Memory,
		Limit:           tenants.MemoryLimit,
		WeighDeliveries: s.weighDeliveries,
		OnEvict:         s.recordEviction,
	})
}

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

// weighDeliveries implements netio.MemoryConfig.WeighDeliveries.
func (s *Server) weighDeliveries(add func(*netio.Conn, *flow.Meter, int64)) {
	s.subscribers.list(func(sub *subscription) bool {
		add(sub.conn.transport, sub.clientStream.session.Account.Usage.Memory, sub.HeldBytesEstimate())
		return false
	})
}

// recordEviction implements netio.MemoryConfig.OnEvict.
func (s *Server) recordEviction(meter *flow.Meter) (name string) {
	for _, tenant := range s.service.Tenants().Tenants() {
		if tenant.Memory == meter {
			tenant.RecordHit(quota.Memory)
			return tenant.Name
		}
	}
	return ""
}

// A tenantMemory is the memory of one tenant, of all kinds.
type tenantMemory struct {
	name  string
	bytes int64
}

// memoryByTenant returns the tenants that hold memory, largest first.
func (s *Server) memoryByTenant() (list []tenantMemory) {
	for _, tenant := range s.service.Tenants().Tenants() {
		if bytes := tenant.Memory.TotalBytes(); bytes > 0 {
			list = append(list, tenantMemory{tenant.Name, bytes})
		}
	}
	slices.SortFunc(list, func(a, b tenantMemory) int { return cmp.Compare(b.bytes, a.bytes) })
	return list
}

// emitMemoryMetrics emits the memory by kind and by tenant.
func (s *Server) emitMemoryMetrics(emit func(name string, value float64)) {
	stats := s.memory.Stats()
	emit("felix_memory_held_bytes", float64(stats.Held()))
	for kind := range flow.MemoryKinds {
		emit(fmt.Sprintf("felix_memory_bytes{part=%q}", kind), float64(stats.Bytes[kind]))
	}
	emit("felix_memory_window_growth_rejected_total", float64(stats.GrowthDenied))
	emit("felix_memory_connections_closed_total", float64(stats.ConnectionsClosed))
	emit("felix_memory_requests_rejected_total", float64(s.counters.memoryRejections.Load()))

	const series = "felix_tenant_memory_bytes{tenant=%q}"
	var overflowBytes int64
	for i, tenant := range s.memoryByTenant() {
		if i < maxMemoryLabels && tenant.name != service.OverflowTenant {
			emit(fmt.Sprintf(series, tenant.name), float64(tenant.bytes))
		} else {
			overflowBytes += tenant.bytes
		}
	}
	emit(fmt.Sprintf(series, service.OverflowTenant), float64(overflowBytes))
}

// UnreadyReasons returns the reasons why the server cannot accept work. It does not block.
func (s *Server) UnreadyReasons() []string {
	if !s.memory.IsExhausted() {
		return nil
	}
	return []string{"memory_budget is used up, and closing connections cannot free it"}
}
