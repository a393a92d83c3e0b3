package kafka

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/service"
	"felix/core"
	"felix/core/pace"
	"felix/netio"
	"felix/netio/flow"
)

const (
	// readBufferBytes is the size of the buffer for headers and small requests. Larger reads bypass it.
	readBufferBytes = 4 << 10
	// connBytes is charged for a conn, its read buffer and its session.
	connBytes = 12 << 10
)

// A conn is one client connection. Its goroutine, the reader, owns all fields that are not atomic and whose
// comments name no other owner.
type conn struct {
	server    *Server
	number    uint64 // higher than that of all earlier connections of the server
	transport *netio.Conn
	loop      *core.Loop // the event loop of the connection's core
	input     countingReader
	reader    *bufio.Reader // reads input
	send      netio.SendStream

	// ctx is passed to handlers. It ends with the connection, and when the connection starts to drain.
	ctx    context.Context
	cancel context.CancelFunc
	done   chan struct{} // closed when the connection's last response has been written or dropped

	// These fields are set once, before the field authenticated is set. Any goroutine may read them afterwards.
	session       *service.Session
	namespace     string
	memory        *flow.Meter // the connection's meter in the tenant's meter
	shares        service.Shares
	authenticated atomic.Bool

	clientID       string // from the header of the latest request
	sasl           saslState
	closeReason    error // if not nil, the connection closes after the current response
	requestRate    flow.RequestRateLimiter
	request        request // the request that is being executed
	resources      requestResources
	producer       producerState
	responses      responseQueue
	tenantBytes    []byte // session.Tenant, for lookups
	namespaceBytes []byte // namespace, for lookups
	topicScratch   []byte // the name of the topic that was looked up last
	lastRegexMatch regexMatch
	fetchSession   *fetchSession // nil unless the client has opened one
	// tierMissTime is the time of the last Fetch if that lacked tiered records, and otherwise 0; see Server.now.
	tierMissTime time.Duration

	reading, writing timedTransfer
	// handlerStart is the time at which the current request was dispatched. It is 0 between requests
	// and during Produce, except for awaitProduceTurn.
	handlerStart atomic.Int64
	// shareSession is nil unless the client has opened one. Other goroutines may only call its method StreamIDs, and
	// read the fields that identify its member.
	shareSession atomic.Pointer[shareSession]
	// checkedEpoch is the permission epoch for which Server.Run has verified the session.
	checkedEpoch    atomic.Uint64
	checkingSession atomic.Bool
}

// A countingReader counts the bytes that it has read. Any goroutine may load the count.
type countingReader struct {
	netio.ReceiveStream
	bytesRead atomic.Int64
}

func (r *countingReader) Read(b []byte) (int, error) {
	n, err := r.ReceiveStream.Read(b)
	r.bytesRead.Add(int64(n))
	return n, err
}

// A timedTransfer is a read or a write that holds memory and has a deadline.
type timedTransfer struct {
	flow.Transfer
	deadline atomic.Int64 // in the time of the event loops; 0 while idle
}

// transferBytesPerSecond is the lowest rate at which a large request or response meets its deadline.
const transferBytesPerSecond = 64 << 10

func (t *timedTransfer) begin(now, timeout time.Duration, sizeBytes int) {
	t.Begin(int64(sizeBytes))
	t.deadline.Store(int64(now + timeout + time.Duration(sizeBytes/transferBytesPerSecond)*time.Second))
}

func (t *timedTransfer) end() {
	t.deadline.Store(0)
	t.End()
}

func (t *timedTransfer) isOverdue(now time.Duration) bool {
	deadline := t.deadline.Load()
	return deadline != 0 && int64(now) > deadline
}

// connHandler implements netio.Handler for a Server.
type connHandler struct{ server *Server }

// CloseMessage returns nothing, because the Kafka protocol cannot tell a client why it was disconnected.
func (connHandler) CloseMessage(netio.CloseCode, string) []byte { return nil }

// ServeConn executes the requests of a connection until it ends.
func (h connHandler) ServeConn(transport *netio.Conn) {
	transport.AcceptStreams(func(recv netio.ReceiveStream, send netio.SendStream) bool {
		c := &conn{
			server:    h.server,
			transport: transport,
			loop:      h.server.config.Group.Loop(transport.Core()),
			send:      send,
			done:      make(chan struct{}),
		}
		c.input.ReceiveStream = recv
		c.reader = bufio.NewReaderSize(&c.input, readBufferBytes)
		c.responses.init(c)
		c.producer.init()
		c.ctx, c.cancel = context.WithCancel(transport.Context())
		defer c.cancel()
		if h.server.addConn(c) {
			c.serve()
		}
		return false
	})
}

// serve executes requests until an error occurs, and then releases the connection's resources.
func (c *conn) serve() {
	c.transport.AddFixedBytes(connBytes)
	var err error
	for err == nil {
		err = c.serveRequest()
	}
	if invalid, ok := errors.AsType[*protocolError](err); ok {
		c.server.protocolErrors.Add(1)
		c.warn(invalid.cause, "%v", invalid)
	}
	c.responses.awaitIdle(c.transport.Context())
	c.producer.awaitRunCount(context.Background(), 0) // the runs use the session
	c.server.removeConn(c)
	if c.session != nil {
		c.rememberRegexMatch(regexMatch{})
		c.closeFetchSession()
		c.closeShareSession(false)
		c.session.Release()
	}
	close(c.done)
}

// A protocolError is an invalid request, which closes its connection and is logged.
type protocolError struct {
	cause   netio.LogCause
	message string
}

func (e *protocolError) Error() string { return e.message }

// malformedf returns the error for a request that cannot be parsed or is not allowed at present.
func malformedf(format string, args ...any) error {
	return &protocolError{netio.LogMalformedFrame, fmt.Sprintf(format, args...)}
}

// closeDelay is the time between the response to a failed authentication and the closing of the connection.
// kafka-python discards a response if the connection closes at the same moment, and then cannot log the cause.
const closeDelay = 100 * time.Millisecond

// serveRequest reads and executes one request. It returns an error if the connection must close.
func (c *conn) serveRequest() error {
	if c.sasl.expectsRawToken {
		return c.authenticateWithRawToken()
	}
	if c.session == nil && c.sasl.mechanism == "" {
		if err := c.authenticateIfIdle(); err != nil {
			return err
		}
	}
	r := &c.request
	if err := r.readHeader(c); err != nil {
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
		c.handlerStart.Store(int64(c.server.now()))
	}
	err := r.api.handle(c, c.ctx, r)
	c.releaseResources()
	c.handlerStart.Store(0)
	if err != nil {
		return err
	}
	if c.closeReason != nil {
		pace.Sleep(c.ctx, closeDelay)
		return c.closeReason
	}
	if err := r.discard(r.remaining); err != nil {
		return err
	}
	return c.ctx.Err()
}

// admit returns an error unless the client may send the request in the connection's current state.
func (c *conn) admit(r *request) error {
	switch {
	case c.sasl.mechanism != "" && !r.api.beforeAuth:
		return malformedf("the client sent %s instead of completing its SASL authentication", r.api.key.Name())
	case r.api.beforeAuth:
		if limit := service.MaxPreauthBytes; r.remaining > limit {
			return r.oversizedError(limit)
		}
		return nil
	case c.session == nil:
		return c.authenticateWithoutSASL()
	}
	if err := c.session.AwaitReturn(); err != nil {
		c.warn(netio.LogRejected, "%v", err)
		return err // Clients retry after a closed connection.
	}
	_, _, err := c.session.Grants()
	return err
}

// awaitRequestRate blocks until the connection's request rate allows another request, or ctx ends.
func (c *conn) awaitRequestRate(ctx context.Context) error {
	limit := c.server.service.Limits().RequestsPerSecond
	for limit > 0 {
		wait := c.requestRate.Take(c.server.now(), limit)
		if wait == 0 {
			break
		}
		c.warn(netio.LogRequestRate, "the connection exceeds %d requests per second and is slowed down", limit)
		if !pace.Sleep(ctx, wait) {
			return ctx.Err()
		}
	}
	return nil
}

// drain makes the reader stop after the current request. It is safe for concurrent use.
func (c *conn) drain() {
	c.cancel()
	c.input.CancelRead()
}

// close ends the connection without waiting for its responses. It is safe for concurrent use and does not
// block, so an event loop may call it.
func (c *conn) close() { c.send.CancelWrite() }

// abort logs a problem that the client has caused, and closes the connection.
func (c *conn) abort(cause netio.LogCause, format string, args ...any) {
	c.warn(cause, format, args...)
	c.close()
}

// closeIfDenialIsRetriable makes the client retry a request whose response could only report a denial as final.
func (c *conn) closeIfDenialIsRetriable(denial error) {
	if isRetriableDenial(denial) {
		c.abort(netio.LogRejected, "%v", denial)
	}
}

// warn writes a rate-limited log line about the connection's client. It is safe for concurrent use.
func (c *conn) warn(cause netio.LogCause, format string, args ...any) {
	c.server.config.Listener.PeerLog().Warn(cause, c.transport.RemoteAddr(), "Kafka listener: "+format, args...)
}

// checkProgress closes the connection if it has missed a deadline, or if its client has left while the
// reader waits in a handler and cannot notice that. Server.Run calls it.
func (c *conn) checkProgress(now time.Duration) {
	start := time.Duration(c.handlerStart.Load())
	switch {
	case c.reading.isOverdue(now):
		c.abort(netio.LogSlowFrame, "the rest of a request did not arrive in time")
	case c.writing.isOverdue(now):
		c.abort(netio.LogUnreadResponses, "the client did not read a response in time")
	case start != 0 && now-start > checkInterval && c.clientHasClosed():
		c.close()
	}
}

// clientHasClosed reports whether the client has closed the connection, which the reader cannot notice while it runs a
// handler. It makes a system call, and is safe for concurrent use.
func (c *conn) clientHasClosed() bool {
	return c.transport.Transport.(netio.CloseDetector).PeerHasClosed()
}

// needsSessionCheck reports whether the session's permissions may have changed since their last check. If
// it returns true, the caller must call checkSession.
func (c *conn) needsSessionCheck() bool {
	return c.authenticated.Load() && c.session.PermissionEpoch() != c.checkedEpoch.Load() &&
		!c.checkingSession.Swap(true)
}

// checkSession closes the connection if its session was revoked or has expired. It may block as
// service.Session.Grants does.
func (c *conn) checkSession() {
	defer c.checkingSession.Store(false)
	_, epoch, err := c.session.Grants()
	if err != nil {
		c.abort(netio.LogAuthFailed, "the session of %s has ended: %v", c.session.Principal, err)
	}
	c.checkedEpoch.Store(epoch)
}

// readFull fills b from the connection. If it has to wait for the client, it does so as a timed transfer
// that holds heldBytes of memory.
func (c *conn) readFull(b []byte, heldBytes int) error {
	if c.reader.Buffered() < len(b) {
		c.reading.begin(c.server.now(), c.server.service.Limits().FrameTimeout, heldBytes)
		defer c.reading.end()
	}
	_, err := io.ReadFull(c.reader, b)
	return err
}
