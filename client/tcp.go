package client

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"os"
	"sync/atomic"
	"syscall"
	"time"

	"felix/netio/tcp"
	"felix/netio/wire"
)

// This file is the transport over TLS on TCP. No other one of the package knows netio/tcp.

// A tcpSession is the connections to one broker: each stream is one. It is lost with any of them, and those that live
// go on until their users end them.
type tcpSession struct {
	owner     *conn
	tickets   ticketCache
	openConns atomic.Int32 // connections
}

func (c *conn) dialTCP() { c.session = &tcpSession{owner: c} }

// dial makes one connection, with the current content of the CA and certificate files.
func (t *tcpSession) dial(ctx context.Context) (*tcp.Conn, error) {
	client := t.owner.client
	config, err := client.tlsConfig(t.owner.addr)
	if err != nil {
		return nil, err
	}
	config.ClientSessionCache, err = t.tickets.current(config.RootCAs, client.config.certificateFile)
	if err != nil {
		return nil, err
	}
	return tcp.Dial(ctx, t.owner.remote, config)
}

// isFatalTLS reports that a handshake failed for a reason that does not pass: see isFatalQUIC.
func isFatalTLS(err error) bool {
	var certificate *tls.CertificateVerificationError
	var noTLS tls.RecordHeaderError
	var remote *net.OpError
	return errors.As(err, &certificate) || errors.As(err, &noTLS) ||
		errors.As(err, &remote) && remote.Op == "remote error"
}

func (t *tcpSession) close()           {}
func (t *tcpSession) connections() int { return int(t.openConns.Load()) }

func (t *tcpSession) openStream(ctx context.Context) (transportStream, error) {
	select {
	case <-t.owner.closed:
		return nil, t.owner.cause
	default:
	}
	start, timeout := time.Now(), t.owner.client.config.dialTimeout
	dialCtx, cancel := context.WithTimeout(ctx, timeout) // the kernel would try for minutes
	defer cancel()
	defer context.AfterFunc(t.owner.abortCtx, cancel)()
	c, err := t.dial(dialCtx)
	if err != nil {
		if errors.Is(err, syscall.ECONNREFUSED) {
			err = errConnRefused
		}
		if ctx.Err() == nil || time.Since(start) > timeout/2 { // the caller's patience may end just before
			t.owner.closeAsLost(err)
		}
		return nil, dialError(t.owner.addr, err)
	}
	t.openConns.Add(1)
	s := &tcpStream{Conn: c, session: t}
	// Nobody else would end what is open on a conn that the client has left.
	s.stopClientHook = context.AfterFunc(t.owner.client.ctx, func() { c.Close() })
	s.stopAbortHook = context.AfterFunc(t.owner.abortCtx, func() { c.Close() })
	return s, nil
}

// A tcpStream is a connection.
type tcpStream struct {
	*tcp.Conn
	session        *tcpSession
	stopClientHook func() bool // that the client's end is its end; true for the first who calls it
	stopAbortHook  func() bool // likewise, of conn.abortCtx
	writeClosed    atomic.Bool // this side has said everything
}

func (s *tcpStream) Read(b []byte) (int, error) {
	n, err := s.Conn.Read(b)
	switch {
	case err == io.EOF && s.writeClosed.Load():
		s.abort()
	case err != nil && err != io.EOF && !errors.Is(err, os.ErrDeadlineExceeded) && s.closeOnce():
		if errors.Is(err, tcp.ErrHeartbeatTimeout) {
			s.session.owner.client.retireSilentConns()
		}
		s.session.owner.closeAsLost(err)
	}
	return n, err
}

// retireSilentConns makes new requests use new connections after a heartbeat timeout. The same proxy
// or network probably carries the client's other TCP connections. Their idle streams are not read,
// so each would otherwise cost a further timeout when it is next used. Streams in use continue.
func (c *Client) retireSilentConns() {
	silentSince := c.elapsed() - c.config.HeartbeatTimeout
	for _, b := range c.brokers() {
		conn := b.conn.Load()
		if conn != nil && conn.transport == TCP && conn.createdAt < silentSince {
			conn.retire()
		}
	}
}

// heartbeatInterval returns the time between two heartbeats, in whole milliseconds.
func (c *config) heartbeatInterval() time.Duration {
	return (c.HeartbeatTimeout / wire.MaxMissedHeartbeats).Truncate(time.Millisecond)
}

func (s *tcpStream) sendHeartbeats() {
	s.SendHeartbeats(s.session.owner.client.config.heartbeatInterval(), wire.AppendHeartbeat(nil))
}

func (s *tcpStream) expectHeartbeats() {
	s.ExpectHeartbeats(s.session.owner.client.config.heartbeatInterval(), wire.MaxMissedHeartbeats)
}

func (s *tcpStream) Close() error {
	s.writeClosed.Store(true)
	s.CloseWrite()
	return nil
}

func (s *tcpStream) abort() { s.closeOnce() }

// closeOnce closes the connection. It reports whether it was the first to do so.
func (s *tcpStream) closeOnce() bool {
	first := s.stopClientHook()
	if first {
		s.stopAbortHook()
		s.Conn.Close()
		s.session.openConns.Add(-1)
	}
	return first
}
