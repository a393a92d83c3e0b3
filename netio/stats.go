package netio

import "felix/netio/udp"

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
