package client

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"runtime"
	"strings"
	"sync"
	"time"

	"felix/core/poison"
	"felix/netio/wire"
)

// This file implements multiplexed requests, whose responses may arrive in any order. Cache, group
// and commit requests are encoded as messages, and request-reply calls as call frames. The frequent
// cache messages use cache frames instead of JSON if the broker supports them.

// A request is a message for the owner of a shard, with its routing and retry state.
type request struct {
	message   wire.Message
	requestID *uint64        // points to the request ID field of message
	target    *streamOrCache // target stream or cache
	shard     uint32
	key       string // selects the shard if keyed is set
	hasKey    bool
	retryMode retryMode

	op string // operation name for errors; sendRequest derives it from the message if it is empty

	// These fields are used by idempotent writes; see sendIdempotent.
	idempotencyKey *wire.IdempotencyKey // points to the producer ID and sequence in message, or is nil
	producerShard  uint32               // shard that the producer belongs to
	maybeApplied   bool                 // an earlier attempt may have been applied
}

// sendRequest sends q, retrying according to the retry policy, and returns a response of type T.
func (c *Client) sendRequest[T wire.Message](ctx context.Context, q *request) (T, error) {
	if q.op == "" {
		q.op = strings.ReplaceAll(q.message.MessageType(), "_", " ")
	}
	if m, ok := q.message.(idempotentMessage); ok {
		q.idempotencyKey = m.Idempotency()
		m, err := q.sendIdempotent(c, ctx)
		return expectResponse[T](q.op, q.target.scope.Stream, m, err)
	}
	m, err := retryLoop(c, ctx, q.retryMode, q.op, q.target.scope.Stream, q.sendOnce)
	return expectResponse[T](q.op, q.target.scope.Stream, m, err)
}

// sendOnce routes q to the owner of its shard and makes a single attempt.
func (q *request) sendOnce(ctx context.Context) (wire.Message, error) {
	t := q.target
	if ctx.Err() != nil || t.client.callCtx.Err() != nil {
		return nil, t.client.canceledError(ctx, q.op, t.scope.Stream)
	}
	r, err := t.getRoute(ctx, q.op)
	if err == nil && !q.hasKey {
		r, err = t.routeWithShard(ctx, q.op, r, q.shard)
	}
	if err != nil {
		return nil, err
	}
	if q.hasKey {
		q.shard = r.shardOf(q.key, true)
	}
	if q.shard >= r.shardCount {
		return nil, invalidf(q.op, t.scope.Stream, "shard %d does not exist; the shard count is %d", q.shard, r.shardCount)
	}
	s, err := q.selectStream(ctx, r)
	if err != nil {
		return nil, err
	}
	if err := q.assignProducer(); err != nil {
		return nil, err
	}
	m, err := q.roundTrip(ctx, s, t.scope.Stream)
	if err != nil {
		t.invalidateRoute() // the shard may have moved
	}
	return m, err
}

// resendScope returns the brokers to which q may be resent.
func (q *request) resendScope() resendScope {
	_, isTransaction := q.message.(*wire.Transact)
	switch {
	case isTransaction:
		return resendAnywhere
	case q.idempotencyKey == nil && q.retryMode == retryIfNotApplied:
		return resendNever
	case q.target.isCache:
		return resendAnywhere
	}
	return resendToLeader
}

// selectStream returns the request stream for the shard of q.
func (q *request) selectStream(ctx context.Context, r *route) (*requestStream, error) {
	c := q.target.client
	if q.resendScope() == resendAnywhere {
		return r.holderOrForwarder(c, q.shard).broker.getRequestStreamOrInterim(ctx)
	}
	return r.holderForShard(c, q.shard).broker.getRequestStream(ctx)
}

// roundTrip sends q on s and waits for the response. An error response is returned as an *Error. name is
// the stream or cache name for errors.
func (q *request) roundTrip(ctx context.Context, s *requestStream, name string) (wire.Message, error) {
	response, err := s.startRequest(ctx, q.resendScope(), func(b []byte, id uint64) ([]byte, error) {
		*q.requestID = id
		if s.conn.features.Has(wire.FeatureBinaryCacheRequests) {
			if out, ok := wire.AppendCacheFrame(b, q.message); ok {
				return out, nil
			}
		}
		return wire.AppendRequest(b, q.message)
	})
	if err != nil {
		return nil, asError(q.op, name, err)
	}
	select {
	case a := <-response:
		m := a.message
		switch e := m.(type) {
		case nil:
			return nil, asError(q.op, name, context.Cause(s.ctx))
		case *wire.PublishError:
			m = &e.Error
		}
		return s.conn.checkResponse(context.Background(), q.op, name, m, nil)
	case <-ctx.Done():
	case <-s.conn.client.closing:
	}
	if q.retryMode == retryIdempotent {
		return nil, s.conn.client.canceledError(ctx, q.op, name)
	}
	return nil, outcomeUnknownError(q.op, name, cmp.Or(context.Cause(ctx), ErrClosed))
}

// A requestStream is a transport stream that multiplexes the requests of many callers, or that
// delivers requests to one Serve call. It is safe for concurrent use.
type requestStream struct {
	outbox
	readHandoff
	conn     *conn
	server   *callServer     // nil unless the stream belongs to Serve
	handlers sync.WaitGroup  // running request handlers
	ctx      context.Context // canceled when the stream ends; the cause is an *Error
	cancel   context.CancelCauseFunc

	hasConcurrentCallers bool   // several callers were active recently, so writes are batched; guarded by mu
	lastRequestID        uint64 // guarded by mu
	// pendingReplies holds the waiting callers by request ID. It is nil once the stream has ended,
	// and is guarded by mu.
	pendingReplies map[uint64]pendingReply
	waitTimer      waitTimer
}

// A pendingReply is a request that waits for its response.
type pendingReply struct {
	response chan<- reply // capacity 1
	scope    resendScope
}

// An outbox buffers outgoing frames for a stream. At most one goroutine writes at a time, and it
// also writes the frames that other goroutines add meanwhile.
type outbox struct {
	transport       *frameStream
	mu              sync.Mutex
	buf             []byte // frames to write; guarded by mu
	spareBuf        []byte // previous buffer, kept for reuse; guarded by mu
	writing         bool   // a goroutine is writing; guarded by mu
	closeAfterFlush bool   // close the sending side once buf is written; guarded by mu
}

// A reply is the response to a request: either a message or a call frame. If both are nil, the
// stream ended before the response arrived.
type reply struct {
	message wire.Message
	call    *wire.Call
}

const (
	// maxSpareBufferBytes is the largest buffer that an outbox keeps for reuse.
	maxSpareBufferBytes = 64 << 10
	// maxInlineWriteBytes is the largest request that a caller writes on its own goroutine.
	maxInlineWriteBytes = 4 << 10
	// noServerRetryPeriod is how long ErrNoServer is retried after a request stream has ended or the
	// leader has changed, because the servers may be reconnecting too.
	noServerRetryPeriod = 5 * time.Second
)

// getRequestStream returns the broker's shared request stream, opening a new stream if necessary.
func (b *remoteBroker) getRequestStream(ctx context.Context) (*requestStream, error) {
	slot := &b.requests
	if s := slot.current.Load(); s.isUsable() {
		return s, nil
	}
	return slot.opening.startOrJoin(b.client, b.ensureRequestStream).wait(ctx, b.client, "connect", "")
}

// ensureRequestStream replaces the shared request stream unless it is usable. It must run through b.requests.opening.
func (b *remoteBroker) ensureRequestStream() (*requestStream, error) {
	if s := b.requests.current.Load(); s.isUsable() {
		return s, nil
	}
	s, err := b.openRequestStream(b.client.callCtx, nil)
	if err == nil {
		if old := b.requests.current.Swap(s); old != nil {
			old.retire()
		}
	}
	return s, err
}

// isUsable reports whether s, which may be nil, accepts new requests.
func (s *requestStream) isUsable() bool {
	return s != nil && s.ctx.Err() == nil && !s.conn.retired.Load()
}

// openRequestStream opens a new request stream. If v is not nil, incoming requests are passed to
// it.
func (b *remoteBroker) openRequestStream(ctx context.Context, v *callServer) (*requestStream, error) {
	conn, err := b.getConn(ctx)
	if err != nil {
		return nil, err
	}
	st, err := conn.openStream(ctx)
	if err != nil {
		return nil, err
	}
	s := &requestStream{
		outbox: outbox{transport: st}, conn: conn, server: v, pendingReplies: make(map[uint64]pendingReply),
	}
	s.readHandoff = newReadHandoff(b.client, st, &s.mu,
		func() bool { return s.pendingReplies != nil && len(s.pendingReplies) == 0 })
	s.ctx, s.cancel = context.WithCancelCause(context.Background())
	if !b.client.spawn(s.readLoop) || v != nil && v.concurrency == 1 && !b.client.spawn(s.abortOnConnClose) {
		st.abort()
		return nil, closedError("request", "")
	}
	return s, nil
}

// A requestEncoder appends the frame of a request with the given id to b.
type requestEncoder func(b []byte, id uint64) ([]byte, error)

// startRequest assigns a request ID, sends the frame that encode appends, and returns the channel
// for the reply. If the stream's reader is parked, it also reads the reply before returning. After
// an error, nothing was sent.
func (s *requestStream) startRequest(
	ctx context.Context, scope resendScope, encode requestEncoder,
) (<-chan reply, error) {
	response := make(chan reply, 1)
	s.mu.Lock()
	if s.pendingReplies == nil {
		s.mu.Unlock()
		return nil, unavailableError("request", "", errNoResponse)
	}
	s.lastRequestID++
	out, err := encode(s.buf, s.lastRequestID)
	if err == nil {
		err = s.acceptFrameLocked(out)
	}
	if err != nil {
		s.mu.Unlock()
		return nil, invalidf("request", "", "%v", err)
	}
	s.pendingReplies[s.lastRequestID] = pendingReply{response, scope}
	inline := s.tryAcquireRead(ctx)
	s.unlockAndFlush()
	if inline {
		s.releaseRead(s.dispatchNext())
	}
	return response, nil
}

// acceptFrameLocked replaces s.buf with extended, which has one more frame, unless that frame exceeds the broker's
// limit. The broker would close the stream, which fails all other requests on it.
func (s *requestStream) acceptFrameLocked(extended []byte) error {
	if size := len(extended) - len(s.buf) - wire.HeaderBytes; size > s.conn.brokerFrameBytes {
		return fmt.Errorf("the encoded message has %d bytes; the maximum is %d (the broker's max_frame_bytes)",
			size, s.conn.brokerFrameBytes)
	}
	s.buf = extended
	return nil
}

// sendOneWay sends a call frame that has no response. If the reply or the error of a handler is too large, it
// sends a failure that says so.
func (s *requestStream) sendOneWay(f *wire.Call) {
	s.mu.Lock()
	if err := s.acceptFrameLocked(wire.AppendCall(s.buf, f)); err != nil {
		failure := wire.Call{Kind: wire.CallFailure, ID: f.ID, Payload: fmt.Append(nil, "invalid reply: ", err)}
		s.buf = wire.AppendCall(s.buf, &failure)
	}
	s.unlockAndFlush()
}

// unlockAndFlush releases s.mu and writes the buffered frames. The write normally runs in the
// background, so that it cannot block a caller whose context has ended. It runs on the calling
// goroutine in two cases: on a stream of Serve, and for a small request while no other request is
// pending, because the transport then has buffer space.
func (s *requestStream) unlockAndFlush() {
	smallAndSolo := len(s.pendingReplies) == 1 && !s.hasConcurrentCallers && len(s.buf) <= maxInlineWriteBytes
	s.unlockAndWrite(s.conn.client, s.server != nil || smallAndSolo)
}

// unlockAndWrite releases s.mu and starts writing the buffered frames, unless a write is already in
// progress. If mayBlock is true, it writes them on the calling goroutine and may block. Frames that
// other callers add meanwhile are written in the background, because they can have any size.
func (s *outbox) unlockAndWrite(c *Client, mayBlock bool) {
	if s.writing {
		s.mu.Unlock()
		return
	}
	s.writing = true
	if mayBlock {
		s.writeOnceLocked()
	}
	if len(s.buf) == 0 {
		s.finishWritingLocked()
		s.mu.Unlock()
		return
	}
	s.mu.Unlock()
	started := c.spawn(func() {
		runtime.Gosched() // let callers that were woken by the same read add their requests
		s.writeBuffered()
	})
	if !started {
		s.writeBuffered()
	}
}

// writeBuffered writes until the buffer is empty and then clears s.writing, which the caller must
// have set.
func (s *outbox) writeBuffered() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(s.buf) > 0 {
		s.writeOnceLocked()
	}
	s.finishWritingLocked()
}

// writeOnceLocked writes the frames that are buffered now. It releases s.mu during the write.
func (s *outbox) writeOnceLocked() {
	b := s.buf
	if len(b) == 0 {
		return
	}
	s.buf = s.spareBuf[:0]
	s.mu.Unlock()
	if _, err := s.transport.Write(b); err != nil {
		s.transport.abort()
	}
	poison.Fill(b)
	s.mu.Lock()
	s.spareBuf = b
	if cap(b) > maxSpareBufferBytes {
		s.spareBuf = nil
	}
}

func (s *outbox) finishWritingLocked() {
	s.writing = false
	if s.closeAfterFlush {
		s.transport.Close()
	}
}

// flushAndClose closes the sending side after the buffered frames have been written.
func (s *outbox) flushAndClose() {
	s.mu.Lock()
	s.closeAfterFlush = true
	idle := !s.writing
	s.writing = true
	s.mu.Unlock()
	if idle {
		s.writeBuffered()
	}
}

// readLoop dispatches incoming frames until the stream ends.
func (s *requestStream) readLoop() {
	defer s.transport.releaseBuffer()
	var err error
	for err == nil {
		err = s.dispatchNext()
		if err == nil {
			err = s.parkIfIdle()
		}
	}
	s.fail(err)
}

// dispatchNext reads one frame. It passes a reply to the waiting caller, and a request to the
// server.
func (s *requestStream) dispatchNext() error {
	a, id, err := s.readReply()
	switch {
	case err != nil:
		return err
	case a.call == nil || a.call.Kind != wire.CallRequest || s.server == nil:
		s.mu.Lock()
		s.sequentialResponses++
		if len(s.pendingReplies) > 1 {
			s.sequentialResponses = 0
		}
		s.responseCount++
		s.hasConcurrentCallers = s.sequentialResponses < 2
		response := s.pendingReplies[id].response
		delete(s.pendingReplies, id)
		s.mu.Unlock()
		if response != nil {
			response <- a
		}
		if s.server == nil && s.conn.retired.Load() {
			s.retire()
		}
	case s.server.concurrency == 1:
		s.server.handleRequest(s, a.call)
	default:
		s.handlers.Go(func() { s.server.handleRequest(s, a.call) })
	}
	return nil
}

// readReply reads the next reply or incoming call and returns it with its request ID. Any other
// message is converted to an error, which ends the stream.
func (s *requestStream) readReply() (a reply, id uint64, err error) {
	h, body, err := s.transport.readFrame()
	if err != nil {
		return a, 0, err
	}
	if h.Flags == wire.FlagCall {
		a.call = new(wire.Call)
		// Clone the body, because the handler or caller owns the payload.
		err = a.call.Parse(bytes.Clone(body))
		return a, a.call.ID, err
	}
	if h.Flags == wire.FlagCache {
		a.message, id, err = wire.ParseCacheResponse(body)
		return a, id, err
	}
	a.message, id, err = wire.ParseMessageWithID(body)
	if err != nil || id > 0 {
		return a, id, err
	}
	_, err = s.conn.checkResponse(context.Background(), "request", "", a.message, nil)
	return a, 0, cmp.Or(err, errUnexpectedResponse)
}

// retire closes a stream that is being replaced, unless requests are pending. In that case
// dispatchNext calls it again after each reply.
func (s *requestStream) retire() {
	s.mu.Lock()
	idle := s.pendingReplies != nil && len(s.pendingReplies) == 0
	if idle {
		s.pendingReplies = nil // late callers fail without sending and retry on the new stream
	}
	s.mu.Unlock()
	if idle {
		s.fail(io.EOF)
	}
}

// abortOnConnClose aborts the stream when its conn or the client closes. It is needed with
// Concurrency(1), where the reader may be busy in a handler and would not notice.
func (s *requestStream) abortOnConnClose() {
	cause := ErrClosed
	select {
	case <-s.conn.closed:
		cause = s.conn.closeCause
	case <-s.conn.client.ctx.Done():
	case <-s.ctx.Done():
		return
	}
	s.cancel(outcomeUnknownError("request", "", cause))
	s.transport.abort()
}

// fail ends the stream and wakes all waiting callers. If err is io.EOF, their requests can be
// retried safely, because the broker responds to every request that it has read before it closes a
// stream.
func (s *requestStream) fail(err error) {
	cause := outcomeUnknownError("request", "", err)
	if err == io.EOF {
		cause = unavailableError("request", "", errNoResponse)
	}
	s.cancel(cause)
	s.transport.abort()
	s.conn.client.retryNoServerUntil.Store(int64(s.conn.client.elapsed() + noServerRetryPeriod))
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, pending := range s.pendingReplies {
		close(pending.response)
	}
	s.pendingReplies = nil
}
