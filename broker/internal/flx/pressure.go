package flx

import (
	"felix/broker/health"
	"felix/netio"
	"felix/netio/udp"
)

// This file reports which limits are slowing down or rejecting clients.

// Pressure is a snapshot of the server's resource use relative to its limits, for health checks.
type Pressure struct {
	Memory     health.Memory
	Limits     []health.ResourceLimit
	Rejections []health.AuthRejection

	UDP health.UDP // sizes of the receive buffers
	// totals since start; SentBytes counts payloads sent to subscribers
	Datagrams, DroppedDatagrams, SentBytes uint64
}

// Pressure returns the current resource use. It does not wait for the event loops.
func (s *Server) Pressure() Pressure {
	s.recordUnreadResponses()
	limits, conns, memory := s.limits.Load(), s.listener.Stats(), s.memory.Stats()
	p := Pressure{
		Memory: health.Memory{
			UsedBytes: memory.Held(), BudgetBytes: memory.Budget, PublishInFlightLimitBytes: limits.IngressBytes,
			WaitingPublishers: s.budgets.requests.WaiterCount(),
		},
		Limits: []health.ResourceLimit{
			{Resource: "clients", Setting: "max_client_connections", Used: conns.Clients,
				Max: int64(limits.Connections)},
			{Resource: "clients from one address", Setting: "max_connections_per_ip", Used: s.listener.MaxClientsFromOneIP(),
				Max: int64(limits.ConnectionsPerIP)},
			{Resource: "TCP connections", Setting: health.OpenFilesSetting, Used: conns.TCPConnections,
				Max: netio.MaxTCPConnections()},
		},
		Rejections: s.service.Rejections(),
	}
	if tenants := s.memoryByTenant(); len(tenants) > 0 {
		p.Memory.TopTenant, p.Memory.TopTenantBytes = tenants[0].name, tenants[0].bytes
	}
	if p.Memory.WaitingPublishers > 0 {
		p.Memory.TopClient, p.Memory.TopClientBytes = s.topIngressClient()
	}
	for _, u := range s.listener.UDPStats() {
		p.Datagrams += u.PacketsReceived
		p.DroppedDatagrams += u.KernelDrops
		p.UDP = health.UDP{BufferBytes: u.ReadBufferBytes / 2, RequestedBufferBytes: udp.DefaultBufferBytes}
	}
	for i := range s.counters.deliveredPerCore {
		p.SentBytes += s.counters.deliveredPerCore[i].bytes.Load()
	}
	return p
}

// topIngressClient returns the client whose connections hold the most ingress bytes, and that
// amount.
func (s *Server) topIngressClient() (name string, bytes int64) {
	held := map[string]int64{}
	for _, c := range s.connections() {
		c.mu.Lock()
		for st := range c.streams {
			if st.authenticated.Load() {
				client := st.session.ClientName
				held[client] += st.shares.requests.Held()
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

// GrowUDPBuffers requests the configured UDP receive buffer sizes again, in case the kernel's limit
// has been raised.
func (s *Server) GrowUDPBuffers() {
	s.listener.GrowUDPBuffers()
}
