package client

import (
	"slices"
	"time"
)

// BrokerStats describes the client's connections to one broker address.
type BrokerStats struct {
	Addr        string    // host:port as dialed
	Transport   Transport // transport of the most recent connection
	Connections int       // number of open TCP or QUIC connections
	Reconnects  int       // number of times that a lost connection was re-established
	// RoundTrip is the latency of the most recent control request, such as a route lookup.
	RoundTrip time.Duration
}

// Stats returns connection statistics for each address that the client has connected to. The first
// element is the broker that the client uses for metadata lookups. Stats sends no request, and the
// caller owns the returned slice.
func (c *Client) Stats() []BrokerStats {
	var all []BrokerStats
	for _, b := range c.brokers() {
		conn := b.conn.Load()
		if conn == nil {
			continue
		}
		i := slices.IndexFunc(all, func(s BrokerStats) bool { return s.Addr == conn.addr })
		if i < 0 {
			i = len(all)
			all = append(all, BrokerStats{Addr: conn.addr})
		}
		s := &all[i]
		s.Transport, s.RoundTrip = conn.transport, time.Duration(conn.roundTripNanos.Load())
		s.Connections += conn.session.connectionCount()
		s.Reconnects += int(b.reconnects.Load())
	}
	return all
}
