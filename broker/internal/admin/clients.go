package admin

import (
	"crypto/tls"
	"fmt"
	"net"
	"sync/atomic"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/admin/connections"
	"felix/broker/internal/admin/web"
	"felix/broker/rest"
	"felix/netio/sockets"
)

// This file lists and closes the connections of clients, and describes the server's own connections for that list.

// maxUserAgentRunes limits the name of an HTTP client, like that of other clients.
const maxUserAgentRunes = 128

func (s *Server) listConnections(r *web.Request, _ rest.None) (api.ConnectionList, error) {
	q := connections.Query{
		Tenant: r.PathValue("tenant"), Principal: r.FormValue("principal"), Cursor: r.FormValue("cursor"),
		Limit: connections.MaxPageSize,
	}
	if err := r.ParseInt("limit", 1, connections.MaxPageSize, &q.Limit); err != nil {
		return api.ConnectionList{}, err
	}
	return s.config.Connections.List(r.Context(), q), nil
}

func (s *Server) closeConnection(r *web.Request, _ rest.None) (api.Connection, error) {
	closed, err := s.config.Connections.Close(r.Context(), r.PathValue("tenant"), r.PathValue("connection"))
	r.Writer.AuditBody = closed
	return closed, err
}

// Connections returns a snapshot of the server's TCP connections.
func (s *Server) Connections() (entries []connections.Entry) {
	s.conns.mu.Lock()
	defer s.conns.mu.Unlock()
	for conn, c := range s.conns.byConn {
		if secure, ok := conn.(*tls.Conn); ok {
			conn = secure.NetConn()
		}
		counted, ok := conn.(*countingConn)
		if !ok {
			continue
		}
		entries = append(entries, connections.Entry{Close: c.abort, Connection: api.Connection{
			ID: connections.FormatID(c.id), Protocol: "http", Address: conn.RemoteAddr().String(),
			TenantID: c.tenant, Principal: c.principal,
			ClientName:    health.Sanitize(fmt.Sprintf("%.*s", maxUserAgentRunes, c.userAgent)),
			AgeSeconds:    int64(s.config.localNow().Sub(counted.openedAt).Seconds()),
			ReceivedBytes: counted.receivedBytes.Load(), SentBytes: counted.sentBytes.Load(),
		}})
	}
	return entries
}

// A countingListener accepts countingConns.
type countingListener struct {
	net.Listener
	now func() time.Time
}

func (l countingListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &countingConn{TCPConn: conn.(sockets.TCPConn), openedAt: l.now()}, nil
}

// A countingConn counts its traffic.
type countingConn struct {
	sockets.TCPConn
	openedAt                 time.Time
	receivedBytes, sentBytes atomic.Uint64
}

func (c *countingConn) Read(b []byte) (int, error) {
	n, err := c.TCPConn.Read(b)
	c.receivedBytes.Add(uint64(n))
	return n, err
}

func (c *countingConn) Write(b []byte) (int, error) {
	n, err := c.TCPConn.Write(b)
	c.sentBytes.Add(uint64(n))
	return n, err
}
