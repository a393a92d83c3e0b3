//go:build !linux

package udp

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"

	"github.com/quic-go/quic-go"
)

// A Conn is a UDP socket for a quic.Transport. On systems other than Linux it is a plain
// net.UDPConn: it has no receive offload, datagrams longer than 1,452 bytes are truncated, and it
// keeps no counters.
type Conn struct {
	*net.UDPConn
	buffers struct{ read, write int }
}

var _ quic.OOBCapablePacketConn = (*Conn)(nil)

// Listen opens a UDP socket on addr. Port 0 selects a free port. As in package net, the address
// [::] accepts both IPv4 and IPv6.
func Listen(addr netip.AddrPort, o Options) (*Conn, error) {
	if err := o.validate(); err != nil {
		return nil, err
	}
	if !addr.IsValid() {
		return nil, errNoAddress
	}
	o = o.withDefaults()
	addr = netip.AddrPortFrom(addr.Addr().Unmap(), addr.Port())
	pc, err := (&net.ListenConfig{}).ListenPacket(context.Background(), network(addr), addr.String())
	if err != nil {
		return nil, ListenError(addr, err)
	}
	c := &Conn{UDPConn: pc.(*net.UDPConn)}
	c.buffers.read, c.buffers.write = o.ReadBufferBytes, o.WriteBufferBytes
	err = errors.Join(c.SetReadBuffer(o.ReadBufferBytes), c.SetWriteBuffer(o.WriteBufferBytes))
	if err != nil {
		o.Logger.Warn("udp: socket buffers are smaller than requested, so bursts may be dropped",
			"addr", c.LocalAddr(), "err", err)
	}
	return c, nil
}

// ListenShared opens a single socket whatever n is, because only Linux can route the packets of a
// shared port by connection ID. The boolean result is true only if n is 1.
func ListenShared(addr netip.AddrPort, n int, o Options) ([]*Conn, bool, error) {
	if n < 1 || n > MaxSharedSockets {
		return nil, false, fmt.Errorf("udp: invalid socket count %d: use 1 to %d", n, MaxSharedSockets)
	}
	c, err := Listen(addr, o)
	if err != nil {
		return nil, false, err
	}
	if n > 1 {
		o.withDefaults().Logger.Warn("udp: this system cannot route packets by connection ID, "+
			"so a single socket serves the port; configure a separate port for each core",
			"addr", c.LocalAddr(), "sockets", n)
	}
	return []*Conn{c}, n == 1, nil
}

// AddrPort returns the bound address.
func (c *Conn) AddrPort() netip.AddrPort {
	a := c.LocalAddr().(*net.UDPAddr).AddrPort()
	return netip.AddrPortFrom(a.Addr().Unmap(), a.Port())
}

// Stats returns only the requested buffer sizes. All other fields are zero on this system.
func (c *Conn) Stats() Stats {
	return Stats{ReadBufferBytes: c.buffers.read, WriteBufferBytes: c.buffers.write}
}

// GrowReadBuffer requests a larger receive buffer. If the system rejects the size, the buffer stays
// as it is.
func (c *Conn) GrowReadBuffer(bytes int) { _ = c.SetReadBuffer(bytes) }
