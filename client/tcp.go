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

	"felix/netio/flow"
	"felix/netio/tcp"
	"felix/netio/wire"
)

// This file implements the TLS-over-TCP transport. It is the only file of the package that uses
// netio/tcp.

// A tcpSession is the set of TCP connections to one broker, with one connection per stream. If any
// connection fails, the conn counts as lost, but the remaining connections stay open until their
// users close them.
type tcpSession struct {
	conn      *conn
	tickets   tlsTicketCache
	openConns atomic.Int32
}

// initTCPSession sets c.session to a TCP session. Connections are dialed later, when streams are
// opened.
func (c *conn) initTCPSession() { c.session = &tcpSession{conn: c} }

// dial makes one connection, with the current content of the CA and certificate files.
func (t *tcpSession) dial(ctx context.Context) (*tcp.Conn, error) {
	client := t.conn.client
	config, err := client.tlsConfig(t.conn.addr)
	if err != nil {
		return nil, err
	}
	config.ClientSessionCache, err = t.tickets.validTickets(config.RootCAs, client.config.certificateFile)
	if err != nil {
		return nil, err
	}
	return tcp.Dial(ctx, client.config.network, t.conn.remoteAddr, config)
}

// isFatalTLS reports whether a TLS handshake failed for a reason that a retry cannot fix, such as
// an untrusted certificate or a peer that does not speak TLS.
func isFatalTLS(err error) bool {
	var certificate *tls.CertificateVerificationError
	var noTLS tls.RecordHeaderError
	var remote *net.OpError
	return errors.As(err, &certificate) || errors.As(err, &noTLS) ||
		errors.As(err, &remote) && remote.Op == "remote error"
}

func (t *tcpSession) close()               {}
func (t *tcpSession) connectionCount() int { return int(t.openConns.Load()) }

func (t *tcpSession) openStream(ctx context.Context) (transportStream, error) {
	select {
	case <-t.conn.closed:
		return nil, t.conn.closeCause
	default:
	}
	start, timeout := time.Now(), t.conn.client.config.dialTimeout
	dialCtx, cancel := context.WithTimeout(ctx, timeout) // the kernel would try for minutes
	defer cancel()
	defer context.AfterFunc(t.conn.abortCtx, cancel)()
	c, err := t.dial(dialCtx)
	if err != nil {
		if errors.Is(err, syscall.ECONNREFUSED) {
			err = errConnRefused
		}
		// A long wait counts as a failure even if ctx ended first.
		if ctx.Err() == nil || time.Since(start) > timeout/2 {
			t.conn.closeAsLost(err)
		}
		return nil, dialError(t.conn.addr, err)
	}
	t.openConns.Add(1)
	s := &tcpStream{Conn: c, session: t}
	// Close the connection with the client, because shutdown does not see the streams of a conn
	// that has been replaced.
	s.stopCloseOnShutdown = context.AfterFunc(t.conn.client.ctx, func() { c.Close() })
	s.stopCloseOnAbort = context.AfterFunc(t.conn.abortCtx, func() { c.Close() })
	return s, nil
}

// A tcpStream is a transportStream that has its own TCP connection.
type tcpStream struct {
	*tcp.Conn
	session             *tcpSession
	stopCloseOnShutdown func() bool // unregisters the close on Client.ctx; returns true at most once
	stopCloseOnAbort    func() bool // unregisters the close on conn.abortCtx
	writeClosed         atomic.Bool // Close was called
}

func (s *tcpStream) Read(b []byte) (int, error) {
	n, err := s.Conn.Read(b)
	switch {
	case err == io.EOF && s.writeClosed.Load():
		s.abort()
	case err != nil && err != io.EOF && !errors.Is(err, os.ErrDeadlineExceeded) && s.closeOnce():
		if errors.Is(err, tcp.ErrHeartbeatTimeout) {
			s.session.conn.client.retireSilentConns(s.session.conn)
		}
		s.session.conn.closeAsLost(err)
	}
	return n, err
}

// retireSilentConns is called after a heartbeat timeout and makes new requests use new TCP
// connections. The client's other connections probably pass through the same failed proxy or
// network. Because idle streams are not read, each of them would otherwise cause another timeout
// when it is next used. Streams that are in use continue. If the client has been avoiding the node
// of the failed connection, the other nodes are known to work, and keep their connections.
func (c *Client) retireSilentConns(failed *conn) {
	silentSince := c.elapsed() - c.config.HeartbeatTimeout
	for _, b := range c.brokers() {
		conn := b.conn.Load()
		if conn == nil || failed.wasAvoided.Load() && conn.node != failed.node {
			continue
		}
		if conn.transport == TCP && conn.createdAt < silentSince {
			conn.retire()
		}
	}
}

// heartbeatInterval returns the time between two heartbeats, in whole milliseconds.
func (c *config) heartbeatInterval() time.Duration {
	return (c.HeartbeatTimeout / wire.MaxMissedHeartbeats).Truncate(time.Millisecond)
}

func (s *tcpStream) sendHeartbeats() {
	s.SendHeartbeats(s.session.conn.client.config.heartbeatInterval(), wire.AppendHeartbeat(nil))
}

func (s *tcpStream) expectHeartbeats() {
	s.ExpectHeartbeats(s.session.conn.client.config.heartbeatInterval(), wire.MaxMissedHeartbeats)
}

func (s *tcpStream) sendProgress() flow.SendProgress {
	acked, unacked := s.Progress()
	return flow.SendProgress{DeliveredBytes: acked, PendingBytes: unacked}
}

func (s *tcpStream) Close() error {
	s.writeClosed.Store(true)
	s.CloseWrite()
	return nil
}

func (s *tcpStream) abort() { s.closeOnce() }

// closeOnce closes the connection and reports whether this call was the first to do so.
func (s *tcpStream) closeOnce() bool {
	first := s.stopCloseOnShutdown()
	if first {
		s.stopCloseOnAbort()
		s.Conn.Close()
		s.session.openConns.Add(-1)
	}
	return first
}
