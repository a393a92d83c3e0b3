package netio

import (
	"fmt"

	"felix/netio/flow"
	"felix/netio/udp"
)

// Stats is a snapshot of a Server's gauges (int64) and counters (uint64).
type Stats struct {
	Clients         int64 // clients, including QUIC connections that have not authenticated yet
	Unauthenticated int64 // connections that have not authenticated yet
	TCPConnections  int64 // open TCP connections

	AcceptedPerCore         []uint64 // completed handshakes, indexed by core
	RejectedTotalLimit      uint64   // connections rejected because of Limits.Clients
	RejectedPerIPLimit      uint64   // connections rejected because of Limits.ClientsPerIP
	RejectedUnauthenticated uint64   // connections rejected because too many were unauthenticated
	EvictedUnauthenticated  uint64   // unauthenticated connections closed in favour of newer connections
	RetriesSent             uint64   // QUIC Retry packets sent to validate an address
	AuthTimeouts            uint64   // connections closed because of Limits.AuthTimeout
	SuppressedLogLines      uint64   // lines that the PeerLog omitted

	// Steered is true if the kernel delivers datagrams on the shared port directly to the socket of
	// their connection's core.
	Steered bool
}

// Stats returns the current statistics. The fields are not read atomically as a group.
func (s *Server) Stats() Stats {
	stats := Stats{
		Clients:                 s.limiter.clients.Load() + s.limiter.unauthenticatedQUIC.Load(),
		Unauthenticated:         int64(s.limiter.unauthenticated.Len()),
		TCPConnections:          s.tcpConns.Load(),
		RejectedTotalLimit:      s.limiter.rejectedByClientLimit.Load(),
		RejectedPerIPLimit:      s.limiter.rejectedPerIP.Load(),
		RejectedUnauthenticated: s.limiter.rejectedUnauthenticated.Load(),
		EvictedUnauthenticated:  s.limiter.evictedUnauthenticated.Load(),
		RetriesSent:             s.limiter.retryPacketsSent.Load(),
		AuthTimeouts:            s.authTimeouts.Load(),
		SuppressedLogLines:      s.peerLog.suppressedLines.Load(),
		Steered:                 s.kernelRoutesByConnID,
	}
	for i := range s.acceptedPerCore {
		stats.AcceptedPerCore = append(stats.AcceptedPerCore, s.acceptedPerCore[i].Load())
	}
	return stats
}

// MaxClientsFromOneIP returns the highest number of clients that any one source address has.
func (s *Server) MaxClientsFromOneIP() int64 {
	var highest int64
	for _, count := range s.limiter.perIP.Range {
		highest = max(highest, int64(count.clients))
	}
	return highest
}

// UDPStats returns the statistics of each UDP socket. It returns nil after Close.
func (s *Server) UDPStats() []udp.Stats {
	s.mu.Lock()
	defer s.mu.Unlock()
	var stats []udp.Stats
	for _, sock := range s.sockets {
		stats = append(stats, sock.conn.Stats())
	}
	return stats
}

// GrowUDPBuffers requests the default receive buffer size for the UDP sockets again. This succeeds
// if an operator has raised the kernel's limit since the sockets were opened.
func (s *Server) GrowUDPBuffers() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, sock := range s.sockets {
		sock.conn.GrowReadBuffer(udp.DefaultBufferBytes)
	}
}

// EmitMetrics calls emit with the Prometheus name and the value of each metric. It emits some names
// once per socket, and the caller must sum those values.
func (s *Server) EmitMetrics(emit func(name string, value float64)) {
	count := func(name string, value uint64) { emit(name, float64(value)) }
	gauge := func(name string, value int64) { emit(name, float64(max(value, 0))) }
	st := s.Stats()
	gauge("felix_quic_connections", st.Clients)
	gauge("felix_quic_connections_unauthenticated", st.Unauthenticated)
	gauge("felix_tcp_connections", st.TCPConnections)
	for core, n := range st.AcceptedPerCore {
		count(fmt.Sprintf(`felix_quic_connections_accepted_total{core="%d"}`, core), n)
	}
	count(`felix_quic_connections_rejected_total{reason="limit"}`, st.RejectedTotalLimit)
	count(`felix_quic_connections_rejected_total{reason="per_ip"}`, st.RejectedPerIPLimit)
	count(`felix_quic_connections_rejected_total{reason="unauthenticated"}`, st.RejectedUnauthenticated)
	count("felix_unauthenticated_connections_evicted_total", st.EvictedUnauthenticated)
	count("felix_quic_retries_total", st.RetriesSent)
	count("felix_quic_auth_timeout_total", st.AuthTimeouts)
	count("felix_log_lines_suppressed_total", st.SuppressedLogLines)

	memory := s.memory.Stats()
	emit("felix_memory_held_bytes", float64(memory.Held()))
	for kind := range flow.MemoryKinds {
		emit(fmt.Sprintf("felix_memory_bytes{part=%q}", kind), float64(memory.Bytes[kind]))
	}
	emit("felix_memory_window_growth_rejected_total", float64(memory.GrowthDenied))
	emit("felix_memory_connections_closed_total", float64(memory.ConnectionsClosed))

	gro, gso, readBuffer, writeBuffer := true, true, 0, 0
	for i, u := range s.UDPStats() {
		count("felix_udp_packets_received_total", u.PacketsReceived)
		count("felix_udp_packets_sent_total", u.PacketsSent)
		count("felix_udp_bytes_received_total", u.BytesReceived)
		count("felix_udp_bytes_sent_total", u.BytesSent)
		count("felix_udp_super_buffers_total", u.CoalescedMessages)
		count("felix_udp_foreign_segments_total", u.ForwardedOut)
		count("felix_udp_foreign_segments_dropped_total", u.ForwardDropped)
		count("felix_udp_send_retries_total", u.SendWaits+u.NoBuffers)
		count("felix_udp_kernel_drops_total", u.KernelDrops)
		gro, gso = gro && u.GRO, gso && u.GSO
		if i == 0 {
			readBuffer, writeBuffer = u.ReadBufferBytes, u.WriteBufferBytes
		}
		readBuffer, writeBuffer = min(readBuffer, u.ReadBufferBytes), min(writeBuffer, u.WriteBufferBytes)
	}
	gauge("felix_udp_read_buffer_bytes", int64(readBuffer))
	gauge("felix_udp_write_buffer_bytes", int64(writeBuffer))
	flag := func(name string, on bool) {
		if on {
			emit(name, 1)
		} else {
			emit(name, 0)
		}
	}
	flag("felix_udp_gro", gro)
	flag("felix_udp_gso", gso)
	flag("felix_udp_steered", st.Steered)
}
