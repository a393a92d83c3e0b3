package kafka

import (
	"context"
	"errors"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/service"
	"felix/core/pace"
	"felix/netio"
)

// connBytes is charged for a conn, its read buffer and its session.
const connBytes = 12 << 10

// A conn is one client connection. It reads requests, dispatches them to their APIs, and writes the responses.
//
// Its goroutine, the reader, owns all fields of the conn and of its families that are not atomic and whose comments
// name no other owner. Only loopReader refers to the conn; see "Parts of a connection" in doc.go.
type conn struct {
	connection.Parts
	server *Server
	done   chan struct{} // closed when the connection's last response has been written or dropped

	apis       apiFamilies
	loopReader loopReader
}

func newConn(server *Server, transport *netio.Conn, recv netio.ReceiveStream, send netio.SendStream) *conn {
	c := &conn{server: server, done: make(chan struct{})}
	c.Init(&server.port, transport, recv, send)
	c.apis.init(c)
	c.loopReader.conn, c.loopReader.onFetched = c, c.loopReader.finishFetch
	c.loopReader.stream, _ = recv.(netio.LoopReadable)
	return c
}

// connHandler implements netio.Handler for a Server.
type connHandler struct{ server *Server }

// CloseMessage returns nothing, because the Kafka protocol cannot tell a client why it was disconnected.
func (connHandler) CloseMessage(netio.CloseCode, string) []byte { return nil }

// ServeConn executes the requests of a connection until it ends.
func (h connHandler) ServeConn(transport *netio.Conn) {
	transport.AcceptStreams(func(recv netio.ReceiveStream, send netio.SendStream) bool {
		c := newConn(h.server, transport, recv, send)
		defer c.Socket.Cancel()
		if h.server.addConn(c) {
			c.serve()
		}
		return false
	})
}

// serve executes requests until an error occurs, and then releases the connection's resources.
func (c *conn) serve() {
	c.Socket.Transport.AddFixedBytes(connBytes)
	var err error
	for err == nil {
		c.loopReader.lend()
		err = c.serveRequest()
	}
	c.Socket.Input.DropUnread()
	if invalid, ok := errors.AsType[*connection.ProtocolError](err); ok {
		c.server.protocolErrors.Add(1)
		c.Socket.Warn(invalid.Cause, "%v", invalid)
	}
	c.Responses.AwaitIdle(c.Socket.Transport.Context())
	c.apis.produce.awaitRunCount(context.Background(), 0) // the runs use the session
	c.server.removeConn(c)
	if c.Client.Session != nil {
		c.apis.close()
		c.Client.Session.Release()
	}
	close(c.done)
}

// closeDelay is the time between the response to a failed authentication and the closing of the connection.
// kafka-python discards a response if the connection closes at the same moment, and then cannot log the cause.
const closeDelay = 100 * time.Millisecond

// serveRequest reads and executes one request. It returns an error if the connection must close.
func (c *conn) serveRequest() error {
	auth := &c.apis.auth
	if auth.expectsRawToken() {
		return auth.authenticateWithRawToken()
	}
	if c.Client.Session == nil && !auth.isExchanging() {
		if err := auth.authenticateIfIdle(); err != nil {
			return err
		}
	}
	r := &c.Request
	if err := r.ReadHeader(); err != nil {
		return err
	}
	if r.API == nil {
		return c.rejectAPIVersionsRequest(r)
	}
	if err := c.admit(r); err != nil {
		return err
	}
	c.server.requestCounts[r.API.Key].Add(1)
	if r.API.Key != kmsg.Produce { // with acks=0, a client may leave before the broker has read its batches
		c.Socket.HandlerStart.Store(int64(c.Socket.Now()))
	}
	err := handlers[r.API.Key](c, c.Socket.Ctx, r)
	c.Resources.Release()
	c.Socket.HandlerStart.Store(0)
	if err != nil {
		return err
	}
	if auth.closeReason != nil {
		pace.Sleep(c.Socket.Ctx, closeDelay)
		return auth.closeReason
	}
	if err := r.Discard(r.Remaining); err != nil {
		return err
	}
	return c.Socket.Ctx.Err()
}

// admit returns an error unless the client may send the request in the connection's current state.
func (c *conn) admit(r *connection.Request) error {
	switch {
	case c.apis.auth.isExchanging() && !r.API.BeforeAuth:
		return connection.Malformedf("the client sent %s instead of completing its SASL authentication",
			r.API.Key.Name())
	case r.API.BeforeAuth:
		if limit := service.MaxPreauthBytes; r.Remaining > limit {
			return r.OversizedError(limit)
		}
		return nil
	case c.Client.Session == nil:
		return c.apis.auth.authenticateWithoutSASL()
	}
	if err := c.Client.Session.AwaitReturn(); err != nil {
		c.Socket.Warn(netio.LogRejected, "%v", err)
		return err // Clients retry after a closed connection.
	}
	_, _, err := c.Client.Session.Grants()
	return err
}

// rejectAPIVersionsRequest responds to an ApiVersions request of an unknown version. The response has the
// layout of version 0 and names the versions that the client can try instead (KIP-511).
func (c *conn) rejectAPIVersionsRequest(r *connection.Request) error {
	if err := r.Discard(r.Remaining); err != nil {
		return err
	}
	if err := c.Responses.AwaitIdle(c.Socket.Ctx); err != nil {
		return err
	}
	if err := c.Socket.AwaitRequestRate(c.Socket.Ctx); err != nil {
		return err
	}
	response := kmsg.NewPtrApiVersionsResponse()
	response.ErrorCode = codes.UnsupportedVersion
	response.ApiKeys = append(response.ApiKeys, apisByKey[kmsg.ApiVersions].Versions())
	r.Version = 0
	return r.Respond(response)
}
