package flx

import (
	"felix/broker/health"
	"felix/netio"
	"felix/netio/udp"
)

// This file tells who is held back or refused, by name.

// Pressure is where a server's clients meet its bounds.
type Pressure struct {
	Memory     health.Memory
	Limits     []health.ResourceLimit
	Rejections []health.AuthRejection
	QuotaHits  map[string]uint64 // by tenant: times that its quota has held it back since the last call

	UDP                                    health.UDP // its buffers
	Datagrams, DroppedDatagrams, SentBytes uint64     // since the start; the last is of payloads, to subscriptions
}

// Pressure returns the pressure now. One goroutine calls it. It waits for nobody.
func (s *Server) Pressure() Pressure {
	limits, conns, memory := s.limits.Load(), s.listener.Stats(), s.memory.Stats()
	p := Pressure{
		Memory: health.Memory{
			UsedBytes: memory.Held(), BudgetBytes: memory.Budget, PublishInFlightLimitBytes: limits.IngressBytes,
			WaitingPublishers: s.ingressBytes.WaiterCount() + s.largeFrameBytes.WaiterCount() + s.hugeFrameBytes.WaiterCount(),
		},
		Limits: []health.ResourceLimit{
			{Resource: "clients", Setting: "max_client_connections", Used: conns.Clients,
				Max: int64(limits.Connections)},
			{Resource: "clients of one address", Setting: "max_connections_per_ip", Used: s.listener.MaxClientsFromOneIP(),
				Max: int64(limits.ConnectionsPerIP)},
			{Resource: "TCP connections", Setting: health.OpenFilesSetting, Used: conns.TCPConnections, Max: netio.MaxTCPConnections()},
		},
		Rejections: s.service.Rejections(), QuotaHits: s.service.TakeQuotaHits(),
	}
	if p.Memory.WaitingPublishers > 0 {
		p.Memory.TopClient, p.Memory.TopClientBytes = s.topIngressClient()
		p.Memory.TopClientBytes = min(p.Memory.TopClientBytes, s.ingressBytes.Held()) // a connection is charged while it waits
	}
	for _, u := range s.listener.UDPStats() {
		p.Datagrams, p.DroppedDatagrams = p.Datagrams+u.PacketsReceived, p.DroppedDatagrams+u.KernelDrops
		p.UDP = health.UDP{BufferBytes: u.ReadBufferBytes / 2, RequestedBufferBytes: udp.DefaultBufferBytes}
	}
	for i := range s.counters.events {
		p.SentBytes += s.counters.events[i].bytes.Load()
	}
	return p
}

// topIngressClient returns the client whose connections hold most publish bytes.
func (s *Server) topIngressClient() (name string, bytes int64) {
	held := map[string]int64{}
	for _, c := range s.connections() {
		c.mu.Lock()
		for st := range c.streams {
			if st.authenticated.Load() {
				if held[st.session.ClientName] += c.ingressBytes.Held(); held[st.session.ClientName] > bytes {
					name, bytes = st.session.ClientName, held[st.session.ClientName]
				}
				break
			}
		}
		c.mu.Unlock()
	}
	return name, bytes
}

// GrowUDPBuffers asks the kernel again for the receive buffers of the UDP sockets: its limit may have been raised.
func (s *Server) GrowUDPBuffers() {
	s.listener.GrowUDPBuffers()
}
