// Package proxied gives the TCP connections from trusted load balancers the addresses of their clients. It accepts
// versions 1 and 2 of HAProxy's PROXY protocol, which github.com/pires/go-proxyproto parses.
//
// A connection from a trusted address must begin with a header. Any other connection is passed on unread, so a header
// on it fails the handshake. The library's own listener buffers data behind the header, which an event loop that reads
// the descriptor would miss. This package therefore reads exactly the header.
//
// # Threading
//
// A listener has one goroutine that accepts, and one for each connection whose header is pending.
//
// # Limits
//
// A header has at most 4 KiB and must arrive within 5 s. A listener closes further connections from trusted addresses
// while 1,024 are waiting for their header or for Accept.
package proxied

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/pires/go-proxyproto"

	"felix/netio/sockets"
)

const (
	headerTimeout   = 5 * time.Second
	maxPendingConns = 1024
	maxHeaderBytes  = 4 << 10
	// These sizes come from sections 2.1 and 2.2 of the specification.
	maxTextHeaderBytes = 107
	binaryPrefixBytes  = 16
)

// ParseTrusted parses a comma-separated list of IP addresses and networks in CIDR notation. The list may be empty.
func ParseTrusted(list string) (trusted []netip.Prefix, err error) {
	for text := range strings.FieldsSeq(strings.ReplaceAll(list, ",", " ")) {
		if addr, err := netip.ParseAddr(text); err == nil {
			text = fmt.Sprintf("%s/%d", addr.Unmap(), addr.Unmap().BitLen())
		}
		network, err := netip.ParsePrefix(text)
		if err != nil {
			return nil, err
		}
		trusted = append(trusted, network)
	}
	return trusted, nil
}

// A Network is a sockets.Network whose TCP listeners expect the PROXY protocol from some addresses.
type Network struct {
	sockets.Network
	Trusted []netip.Prefix
	// OnRejected is called on any goroutine for a connection from a trusted address that has no valid header. It is not
	// called for a health check that closes the connection without data.
	OnRejected func(balancer net.Addr, err error)
}

// Listen implements sockets.Network. The listener returns a sockets.ProxiedConn for each header with a TCP address.
func (n Network) Listen(network string, addr netip.AddrPort) (net.Listener, error) {
	inner, err := n.Network.Listen(network, addr)
	if err != nil || len(n.Trusted) == 0 {
		return inner, err
	}
	l := &listener{
		Listener: inner, network: n, results: make(chan acceptResult), pending: make(chan struct{}, maxPendingConns),
	}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	return l, nil
}

type listener struct {
	net.Listener
	network Network
	results chan acceptResult
	pending chan struct{} // has an element for each goroutine of serveTrusted
	start   sync.Once
	ctx     context.Context // ends with Close
	cancel  context.CancelFunc
}

type acceptResult struct {
	conn net.Conn
	err  error
}

func (l *listener) Accept() (net.Conn, error) {
	l.start.Do(func() { go l.acceptAll() })
	select {
	case r := <-l.results:
		return r.conn, r.err
	case <-l.ctx.Done():
		return nil, net.ErrClosed
	}
}

func (l *listener) Close() error {
	l.cancel()
	return l.Listener.Close()
}

func (l *listener) acceptAll() {
	for l.ctx.Err() == nil {
		conn, err := l.Listener.Accept()
		if err != nil || !l.isTrusted(conn) {
			l.deliver(acceptResult{conn, err})
			continue
		}
		select {
		case l.pending <- struct{}{}:
			go l.serveTrusted(conn.(sockets.TCPConn))
		default:
			l.network.OnRejected(conn.RemoteAddr(), fmt.Errorf("%d other connections are waiting", maxPendingConns))
			conn.Close()
		}
	}
}

func (l *listener) isTrusted(conn net.Conn) bool {
	addr := conn.RemoteAddr().(*net.TCPAddr).AddrPort().Addr().Unmap().WithZone("")
	return slices.ContainsFunc(l.network.Trusted, func(p netip.Prefix) bool { return p.Contains(addr) })
}

// deliver blocks until Accept has taken r or the listener is closed.
func (l *listener) deliver(r acceptResult) {
	select {
	case l.results <- r:
	case <-l.ctx.Done():
		if r.err == nil {
			r.conn.Close()
		}
	}
}

func (l *listener) serveTrusted(conn sockets.TCPConn) {
	defer func() { <-l.pending }()
	ctx, cancel := context.WithTimeout(l.ctx, headerTimeout)
	defer cancel()
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	header, err := readHeader(conn)
	if !stop() {
		err = ctx.Err()
	}
	if err != nil {
		if err != errNoData && l.ctx.Err() == nil {
			l.network.OnRejected(conn.RemoteAddr(), err)
		}
		conn.Close()
		return
	}
	if client, _, isTCP := header.TCPAddrs(); isTCP && header.Command.IsProxy() {
		conn = sockets.ProxiedConn{TCPConn: conn, Client: client}
	}
	l.deliver(acceptResult{conn: conn})
}

var errNoData = errors.New("the connection has ended without data")

// readHeader reads a header, and no byte behind it.
func readHeader(r io.Reader) (*proxyproto.Header, error) {
	var header []byte
	read := func(n int) error {
		header = append(header, make([]byte, n)...)
		_, err := io.ReadFull(r, header[len(header)-n:])
		return err
	}
	if read(1) != nil {
		return nil, errNoData
	}
	switch header[0] {
	case proxyproto.SIGV1[0]:
		for header[len(header)-1] != '\n' && len(header) < maxTextHeaderBytes {
			if err := read(1); err != nil {
				return nil, err
			}
		}
	case proxyproto.SIGV2[0]:
		if err := read(binaryPrefixBytes - 1); err != nil {
			return nil, err
		}
		restBytes := int(binary.BigEndian.Uint16(header[binaryPrefixBytes-2:]))
		if size := binaryPrefixBytes + restBytes; size > maxHeaderBytes {
			return nil, fmt.Errorf("the header has %d bytes; the limit is %d", size, maxHeaderBytes)
		}
		if err := read(restBytes); err != nil {
			return nil, err
		}
	}
	return proxyproto.Read(bufio.NewReaderSize(bytes.NewReader(header), maxHeaderBytes))
}
