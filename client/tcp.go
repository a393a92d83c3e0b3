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
)

// This file is the transport over TLS on TCP. No other one of the package knows netio/tcp.

// A tcpSession is the connections to one broker: each stream is one. It is lost with any of them, and those that live
// go on until their users end them.
type tcpSession struct {
	owner *conn
	tls   *tls.Config
	open  atomic.Int32 // connections
}

func (c *conn) dialTCP() {
	config := c.client.tlsConfig(c.addr)
	config.ClientSessionCache = tls.NewLRUClientSessionCache(1)
	c.session = &tcpSession{owner: c, tls: config}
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
func (t *tcpSession) connections() int { return int(t.open.Load()) }

func (t *tcpSession) openStream(ctx context.Context) (stream, error) {
	select {
	case <-t.owner.ended:
		return nil, t.owner.cause
	default:
	}
	began, most := time.Now(), t.owner.client.config.dialTimeout
	dialling, cancel := context.WithTimeout(ctx, most) // the kernel would try for minutes
	defer cancel()
	defer context.AfterFunc(t.owner.severed, cancel)()
	c, err := tcp.Dial(dialling, t.owner.remote, t.tls)
	if err != nil {
		if errors.Is(err, syscall.ECONNREFUSED) {
			err = errNobodyListens
		}
		if ctx.Err() == nil || time.Since(began) > most/2 { // the caller's patience may end just before
			t.owner.lost(err)
		}
		return nil, dialError(t.owner.addr, err)
	}
	t.open.Add(1)
	s := &tcpStream{Conn: c, session: t}
	// Nobody else would end what is open on a conn that the client has left.
	s.forget = context.AfterFunc(t.owner.client.ctx, func() { c.Close() })
	s.spare = context.AfterFunc(t.owner.severed, func() { c.Close() })
	return s, nil
}

// A tcpStream is a connection.
type tcpStream struct {
	*tcp.Conn
	session  *tcpSession
	forget   func() bool // that the client's end is its end; true for the first who calls it
	spare    func() bool // likewise, of conn.severed
	finished atomic.Bool // this side has said everything
}

func (s *tcpStream) Read(b []byte) (int, error) {
	n, err := s.Conn.Read(b)
	switch {
	case err == io.EOF && s.finished.Load():
		s.abort()
	case err != nil && err != io.EOF && !errors.Is(err, os.ErrDeadlineExceeded) && s.end():
		s.session.owner.lost(err)
	}
	return n, err
}

func (s *tcpStream) Close() error {
	s.finished.Store(true)
	s.CloseWrite()
	return nil
}

func (s *tcpStream) abort() { s.end() }

// end closes the connection. It reports whether it was the first to do so.
func (s *tcpStream) end() bool {
	first := s.forget()
	if first {
		s.spare()
		s.Conn.Close()
		s.session.open.Add(-1)
	}
	return first
}
