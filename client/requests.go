package client

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"runtime"
	"strings"
	"sync"
	"time"

	"felix/netio/wire"
)

// This file carries requests of which each is answered when it is done, whatever waits before it: those to caches,
// groups and commits, which are messages, and those to other clients, which are calls.

// A request goes to the owner of a shard.
type request struct {
	message          wire.Message
	id               *uint64 // of message
	topic            *topic  // of a stream or a cache
	shard            uint32
	key              string // picks the shard when keyed
	keyed            bool
	requiredFeatures wire.Features // in the broker
	retryMode        retryMode

	op string // message type for people; send fills it in

	// Of a write that is applied once; see write.
	number        *wire.IdempotencyKey // of message; nil for others
	producerShard uint32               // the shard that knows the number
	maybeApplied  bool                 // a try may have been applied
}

// sendRequest sends a request until it is answered, or the rule for repeating it ends that.
func sendRequest[T wire.Message](c *Client, ctx context.Context, q *request) (T, error) {
	q.op = strings.ReplaceAll(q.message.MessageType(), "_", " ")
	if m, ok := q.message.(interface{ Number() *wire.IdempotencyKey }); ok {
		q.number, q.requiredFeatures = m.Number(), q.requiredFeatures|wire.FeatureIdempotentWrites
		m, err := q.sendIdempotent(c, ctx)
		return expectResponse[T](q.op, q.topic.scope.Stream, m, err)
	}
	m, err := retryLoop(c, ctx, q.retryMode, q.op, q.topic.scope.Stream, q.sendOnce)
	return expectResponse[T](q.op, q.topic.scope.Stream, m, err)
}

func (q *request) sendOnce(ctx context.Context) (wire.Message, error) {
	t := q.topic
	if ctx.Err() != nil || t.client.callCtx.Err() != nil {
		return nil, t.client.canceledError(ctx, q.op, t.scope.Stream)
	}
	r, err := t.getRoute(ctx, q.op)
	if err != nil {
		return nil, err
	}
	if q.keyed {
		q.shard = r.shardOf(q.key, true)
	}
	if q.shard >= r.shardCount {
		return nil, invalidf(q.op, t.scope.Stream, "shard %d; there are %d", q.shard, r.shardCount)
	}
	s, err := r.slotFor(t.client, q.shard).broker.getRequestStream(ctx)
	if err != nil {
		return nil, err
	}
	if !s.conn.features.Has(q.requiredFeatures) {
		return nil, unsupportedError(q.op, t.scope.Stream, q.op)
	}
	if err := q.assignProducer(); err != nil {
		return nil, err
	}
	m, err := q.roundTrip(ctx, s)
	if err != nil {
		t.route.Store(nil) // another may own the shard by now
	}
	return m, err
}

// roundTrip waits for the answer, which is an error when it is a refusal.
func (q *request) roundTrip(ctx context.Context, s *requestStream) (wire.Message, error) {
	name := q.topic.scope.Stream
	response, err := s.startRequest(ctx, func(b []byte, id uint64) ([]byte, error) {
		*q.id = id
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

// A getRequestStream carries requests of many callers, or those that one Serve answers. It may be used from any goroutine.
type requestStream struct {
	outbox
	readHandoff
	conn     *conn
	server   *server         // nil where no requests come
	handlers sync.WaitGroup  // of requests that came
	ctx      context.Context // its cause is an *Error
	cancel   context.CancelCauseFunc

	concurrentCallers bool                    // the last answers came to several, who ask again together; guarded by mu
	lastID            uint64                  // guarded by mu
	pending           map[uint64]chan<- reply // that the broker has not answered, by id; nil at the end; guarded by mu
}

// An outbox gathers frames for a stream. Whoever finds nobody writing writes for all.
type outbox struct {
	io              *frameStream
	mu              sync.Mutex
	buf             []byte // to be written; guarded by mu
	spare           []byte // written before; guarded by mu
	writing         bool   // somebody writes out; guarded by mu
	closeAfterFlush bool   // the stream ends behind what there is; guarded by mu
}

// A reply is what answers a request: a message or a call. With neither the stream has ended before.
type reply struct {
	message wire.Message
	call    *wire.Call
}

const (
	// maxSpareBytes bounds the buffer that a stream keeps between writes.
	maxSpareBytes = 64 << 10
	// maxInlineBytes bounds a request that its caller writes itself.
	maxInlineBytes = 4 << 10
	// noServerGrace is how long after the end of a stream for requests the servers may be on their way back, too. Until
	// then ErrNoServer is not final.
	noServerGrace = 5 * time.Second
)

// getRequestStream returns the broker's stream for requests.
func (b *remoteBroker) getRequestStream(ctx context.Context) (*requestStream, error) {
	slot := &b.requests
	if s := slot.current.Load(); s.isUsable() {
		return s, nil
	}
	return slot.opening.join(b.client, func() (*requestStream, error) {
		if s := slot.current.Load(); s.isUsable() {
			return s, nil
		}
		s, err := b.openRequestStream(b.client.callCtx, nil)
		if err == nil {
			if old := slot.current.Swap(s); old != nil {
				old.retire()
			}
		}
		return s, err
	}).wait(ctx, b.client, "connect", "")
}

func (s *requestStream) isUsable() bool {
	return s != nil && s.ctx.Err() == nil && !s.conn.retired.Load()
}

// openRequestStream opens a stream for requests, or one on which v takes them.
func (b *remoteBroker) openRequestStream(ctx context.Context, v *server) (*requestStream, error) {
	conn, err := b.getConn(ctx)
	if err != nil {
		return nil, err
	}
	st, err := conn.openStream(ctx)
	if err != nil {
		return nil, err
	}
	s := &requestStream{outbox: outbox{io: st}, conn: conn, server: v, pending: make(map[uint64]chan<- reply)}
	s.readHandoff = newReadHandoff(b.client, st, &s.mu, func() bool { return s.pending != nil && len(s.pending) == 0 })
	s.ctx, s.cancel = context.WithCancelCause(context.Background())
	if !b.client.spawn(s.readLoop) || v != nil && v.concurrency == 1 && !b.client.spawn(s.abortOnConnClose) {
		st.abort()
		return nil, closedError("request", "")
	}
	return s, nil
}

// A requestEncoder appends the frame of a request with the given id to b.
type requestEncoder func(b []byte, id uint64) ([]byte, error)

// startRequest sends what encode appends under an id of its own. An error means that nothing was sent. The answer comes on the
// channel; a caller that is alone reads it here.
func (s *requestStream) startRequest(ctx context.Context, encode requestEncoder) (<-chan reply, error) {
	response := make(chan reply, 1)
	s.mu.Lock()
	if s.pending == nil {
		s.mu.Unlock()
		return nil, unavailableError("request", "", errNoResponse)
	}
	s.lastID++
	before := len(s.buf)
	out, err := encode(s.buf, s.lastID)
	if err != nil {
		s.mu.Unlock()
		return nil, invalidf("request", "", "%v", err)
	}
	s.buf = out
	if size := len(s.buf) - before - wire.HeaderBytes; size > wire.MaxFrameBytes {
		s.buf = s.buf[:before]
		s.mu.Unlock()
		return nil, invalidf("request", "", "it takes %d bytes in a frame, at most %d fit", size, wire.MaxFrameBytes)
	}
	s.pending[s.lastID] = response
	inline := s.tryAcquireRead(ctx)
	s.unlockAndFlush()
	if inline {
		s.releaseRead(s.dispatchNext())
	}
	return response, nil
}

// sendOneWay sends a call that gets no answer of its own.
func (s *requestStream) sendOneWay(f *wire.Call) {
	s.mu.Lock()
	s.buf = wire.AppendCall(s.buf, f)
	s.unlockAndFlush()
}

// unlockAndFlush releases the mutex, and has out written with what others add meanwhile: whoever finds nobody writing writes for
// all. Of callers only one whose request is small and alone does: the broker has answered everything before, so there
// is room. A full stream would keep a caller beyond the end of its context.
func (s *requestStream) unlockAndFlush() {
	s.unlockAndWrite(s.conn.client, s.server != nil || len(s.pending) == 1 && !s.concurrentCallers && len(s.buf) <= maxInlineBytes)
}

// unlockAndWrite is flush for whoever knows whether the caller may wait until the stream has room.
func (s *outbox) unlockAndWrite(c *Client, mayWait bool) {
	idle := !s.writing
	s.writing = true
	s.mu.Unlock()
	if idle && (mayWait || !c.spawn(func() {
		runtime.Gosched() // callers who have their answers from the same read ask again first
		s.writeBuffered()
	})) {
		s.writeBuffered()
	}
}

func (s *outbox) writeBuffered() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(s.buf) > 0 {
		b := s.buf
		s.buf = s.spare[:0]
		s.mu.Unlock()
		if _, err := s.io.Write(b); err != nil {
			s.io.abort()
		}
		s.mu.Lock()
		if s.spare = b; cap(b) > maxSpareBytes {
			s.spare = nil
		}
	}
	s.writing = false
	if s.closeAfterFlush {
		s.io.Close()
	}
}

// flushAndClose ends the stream behind what there is.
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

func (s *requestStream) readLoop() {
	defer s.io.releaseBuffer()
	var err error
	for err == nil {
		if err = s.dispatchNext(); err == nil {
			err = s.parkIfIdle()
		}
	}
	s.fail(err)
}

// dispatchNext reads a reply and gives it to its caller, or a request to the server.
func (s *requestStream) dispatchNext() error {
	a, id, err := s.readReply()
	switch {
	case err != nil:
		return err
	case a.call == nil || a.call.Kind != wire.CallRequest || s.server == nil:
		s.mu.Lock()
		if s.soloResponses++; len(s.pending) > 1 {
			s.soloResponses = 0
		}
		s.responses++
		s.concurrentCallers = s.soloResponses < 2
		response := s.pending[id]
		delete(s.pending, id)
		s.mu.Unlock()
		if response != nil {
			response <- a
		}
		if s.server == nil && s.conn.retired.Load() {
			s.retire()
		}
	case s.server.concurrency == 1:
		s.server.handle(s, a.call)
	default:
		s.handlers.Go(func() { s.server.handle(s, a.call) })
	}
	return nil
}

// readReply reads a reply or a call to the server. Anything else ends the stream, and says why.
func (s *requestStream) readReply() (a reply, id uint64, err error) {
	h, body, err := s.io.readFrame()
	if err != nil {
		return a, 0, err
	}
	if h.Flags == wire.FlagCall {
		a.call = new(wire.Call)
		err = a.call.Parse(bytes.Clone(body)) // the payload is for the handler or caller to keep
		return a, a.call.ID, err
	}
	if a.message, id, err = wire.ParseMessageWithID(body); err != nil || id > 0 {
		return a, id, err
	}
	_, err = s.conn.checkResponse(context.Background(), "request", "", a.message, nil)
	return a, 0, cmp.Or(err, errUnexpectedResponse)
}

// retire ends a stream whose place another one takes, unless answers are owed: then read does so behind the last one.
func (s *requestStream) retire() {
	s.mu.Lock()
	idle := s.pending != nil && len(s.pending) == 0
	if idle {
		s.pending = nil // who comes late has sent nothing, and goes to the other one
	}
	s.mu.Unlock()
	if idle {
		s.fail(io.EOF)
	}
}

// abortOnConnClose ends the stream with its conn or the client where the reader may not notice, since a handler keeps it.
func (s *requestStream) abortOnConnClose() {
	cause := ErrClosed
	select {
	case <-s.conn.closed:
		cause = s.conn.cause
	case <-s.conn.client.ctx.Done():
	case <-s.ctx.Done():
		return
	}
	s.cancel(outcomeUnknownError("request", "", cause))
	s.io.abort()
}

// fail ends the stream. After a clean end the broker has answered every request that it has read.
func (s *requestStream) fail(err error) {
	cause := outcomeUnknownError("request", "", err)
	if err == io.EOF {
		cause = unavailableError("request", "", errNoResponse)
	}
	s.cancel(cause)
	s.io.abort()
	s.conn.client.noServerGraceUntil.Store(int64(s.conn.client.elapsed() + noServerGrace))
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, response := range s.pending {
		close(response)
	}
	s.pending = nil
}
