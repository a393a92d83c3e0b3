package kafka

import (
	"context"
	"errors"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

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
	parts
	server *Server
	done   chan struct{} // closed when the connection's last response has been written or dropped

	apis       apiFamilies
	loopReader loopReader
}

func newConn(server *Server, transport *netio.Conn, recv netio.ReceiveStream, send netio.SendStream) *conn {
	c := &conn{server: server, done: make(chan struct{})}
	c.init(&server.port, transport, recv, send)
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
		defer c.socket.cancel()
		if h.server.addConn(c) {
			c.serve()
		}
		return false
	})
}

// serve executes requests until an error occurs, and then releases the connection's resources.
func (c *conn) serve() {
	c.socket.transport.AddFixedBytes(connBytes)
	var err error
	for err == nil {
		c.loopReader.lend()
		err = c.serveRequest()
	}
	c.socket.input.dropUnread()
	if invalid, ok := errors.AsType[*protocolError](err); ok {
		c.server.protocolErrors.Add(1)
		c.socket.warn(invalid.cause, "%v", invalid)
	}
	c.responses.awaitIdle(c.socket.transport.Context())
	c.apis.produce.awaitRunCount(context.Background(), 0) // the runs use the session
	c.server.removeConn(c)
	if c.client.session != nil {
		c.apis.close()
		c.client.session.Release()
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
	if c.client.session == nil && !auth.isExchanging() {
		if err := auth.authenticateIfIdle(); err != nil {
			return err
		}
	}
	r := &c.request
	if err := r.readHeader(); err != nil {
		return err
	}
	if r.api == nil {
		return c.rejectAPIVersionsRequest(r)
	}
	if err := c.admit(r); err != nil {
		return err
	}
	c.server.requestCounts[r.api.key].Add(1)
	if r.api.key != kmsg.Produce { // with acks=0, a client may leave before the broker has read its batches
		c.socket.handlerStart.Store(int64(c.socket.now()))
	}
	err := handlers[r.api.key](c, c.socket.ctx, r)
	c.resources.release()
	c.socket.handlerStart.Store(0)
	if err != nil {
		return err
	}
	if auth.closeReason != nil {
		pace.Sleep(c.socket.ctx, closeDelay)
		return auth.closeReason
	}
	if err := r.discard(r.remaining); err != nil {
		return err
	}
	return c.socket.ctx.Err()
}

// admit returns an error unless the client may send the request in the connection's current state.
func (c *conn) admit(r *request) error {
	switch {
	case c.apis.auth.isExchanging() && !r.api.beforeAuth:
		return malformedf("the client sent %s instead of completing its SASL authentication", r.api.key.Name())
	case r.api.beforeAuth:
		if limit := service.MaxPreauthBytes; r.remaining > limit {
			return r.oversizedError(limit)
		}
		return nil
	case c.client.session == nil:
		return c.apis.auth.authenticateWithoutSASL()
	}
	if err := c.client.session.AwaitReturn(); err != nil {
		c.socket.warn(netio.LogRejected, "%v", err)
		return err // Clients retry after a closed connection.
	}
	_, _, err := c.client.session.Grants()
	return err
}

// rejectAPIVersionsRequest responds to an ApiVersions request of an unknown version. The response has the
// layout of version 0 and names the versions that the client can try instead (KIP-511).
func (c *conn) rejectAPIVersionsRequest(r *request) error {
	if err := r.discard(r.remaining); err != nil {
		return err
	}
	if err := c.responses.awaitIdle(c.socket.ctx); err != nil {
		return err
	}
	if err := c.socket.awaitRequestRate(c.socket.ctx); err != nil {
		return err
	}
	response := kmsg.NewPtrApiVersionsResponse()
	response.ErrorCode = codeUnsupportedVersion
	response.ApiKeys = append(response.ApiKeys, apisByKey[kmsg.ApiVersions].versions())
	r.version = 0
	return r.respond(response)
}
