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
	message wire.Message
	id      *uint64 // of message
	topic   *topic  // of a stream or a cache
	shard   uint32
	key     string // picks the shard when keyed
	keyed   bool
	needs   wire.Features // in the broker
	repeat  repetition

	op string // message type for people; send fills it in

	// Of a write that is applied once; see write.
	number   *wire.WriteNumber // of message; nil for others
	writesTo uint32            // the shard that knows the number
	unknown  bool              // a try may have been applied
}

// send sends a request until it is answered, or the rule for repeating it ends that.
func send[T wire.Message](c *Client, ctx context.Context, q *request) (T, error) {
	q.op = strings.ReplaceAll(q.message.MessageType(), "_", " ")
	if m, ok := q.message.(interface{ Number() *wire.WriteNumber }); ok {
		q.number, q.needs = m.Number(), q.needs|wire.FeatureNumberedWrites
		m, err := q.write(c, ctx)
		return expect[T](q.op, q.topic.scope.Stream, m, err)
	}
	m, err := persist(c, ctx, q.repeat, q.op, q.topic.scope.Stream, q.once)
	return expect[T](q.op, q.topic.scope.Stream, m, err)
}

func (q *request) once(ctx context.Context) (wire.Message, error) {
	t := q.topic
	if ctx.Err() != nil || t.client.calls.Err() != nil {
		return nil, t.client.gaveUp(ctx, q.op, t.scope.Stream)
	}
	r, err := t.current(ctx, q.op)
	if err != nil {
		return nil, err
	}
	if q.keyed {
		q.shard = r.shardOf(q.key, true)
	}
	if q.shard >= r.shards {
		return nil, invalidf(q.op, t.scope.Stream, "shard %d; there are %d", q.shard, r.shards)
	}
	s, err := r.owner(t.client, q.shard).broker.requestStream(ctx)
	if err != nil {
		return nil, err
	}
	if !s.conn.features.Has(q.needs) {
		return nil, unsupported(q.op, t.scope.Stream, q.op)
	}
	if err := q.enumerate(); err != nil {
		return nil, err
	}
	m, err := q.ask(ctx, s)
	if err != nil {
		t.route.Store(nil) // another may own the shard by now
	}
	return m, err
}

// ask waits for the answer, which is an error when it is a refusal.
func (q *request) ask(ctx context.Context, s *requestStream) (wire.Message, error) {
	name := q.topic.scope.Stream
	answer, err := s.ask(ctx, func(b []byte, id uint64) ([]byte, error) {
		*q.id = id
		return wire.AppendRequest(b, q.message)
	})
	if err != nil {
		return nil, asError(q.op, name, err)
	}
	select {
	case a := <-answer:
		m := a.message
		switch e := m.(type) {
		case nil:
			return nil, asError(q.op, name, context.Cause(s.ended))
		case *wire.PublishError:
			m = &e.Error
		}
		return s.conn.answer(context.Background(), q.op, name, m, nil)
	case <-ctx.Done():
	case <-s.conn.client.closing:
	}
	if q.repeat == isHarmless {
		return nil, s.conn.client.gaveUp(ctx, q.op, name)
	}
	return nil, lost(q.op, name, cmp.Or(context.Cause(ctx), ErrClosed))
}

// A requestStream carries requests of many callers, or those that one Serve answers. It may be used from any goroutine.
type requestStream struct {
	outbox
	baton
	conn     *conn
	server   *server         // nil where no requests come
	handlers sync.WaitGroup  // of requests that came
	ended    context.Context // its cause is an *Error
	end      context.CancelCauseFunc

	crowd  bool                    // the last answers came to several, who ask again together; guarded by mu
	lastID uint64                  // guarded by mu
	open   map[uint64]chan<- reply // that the broker has not answered, by id; nil at the end; guarded by mu
}

// An outbox gathers frames for a stream. Whoever finds nobody writing writes for all.
type outbox struct {
	io      *frameStream
	mu      sync.Mutex
	out     []byte // to be written; guarded by mu
	spare   []byte // written before; guarded by mu
	writing bool   // somebody writes out; guarded by mu
	last    bool   // the stream ends behind what there is; guarded by mu
}

// A reply is what answers a request: a message or a call. With neither the stream has ended before.
type reply struct {
	message wire.Message
	call    *wire.Call
}

const (
	// maxSpare bounds the buffer that a stream keeps between writes.
	maxSpare = 64 << 10
	// maxLone bounds a request that its caller writes itself.
	maxLone = 4 << 10
	// serversReturn is how long after the end of a stream for requests the servers may be on their way back, too. Until
	// then ErrNoServer is not final.
	serversReturn = 5 * time.Second
)

// requestStream returns the broker's stream for requests.
func (b *remoteBroker) requestStream(ctx context.Context) (*requestStream, error) {
	slot := &b.requests
	if s := slot.current.Load(); s.isGood() {
		return s, nil
	}
	return slot.opening.join(b.client, func() (*requestStream, error) {
		if s := slot.current.Load(); s.isGood() {
			return s, nil
		}
		s, err := b.openRequests(b.client.calls, nil)
		if err == nil {
			if old := slot.current.Swap(s); old != nil {
				old.retire()
			}
		}
		return s, err
	}).wait(ctx, b.client, "connect", "")
}

func (s *requestStream) isGood() bool { return s != nil && s.ended.Err() == nil && !s.conn.left.Load() }

// openRequests opens a stream for requests, or one on which v takes them.
func (b *remoteBroker) openRequests(ctx context.Context, v *server) (*requestStream, error) {
	conn, err := b.get(ctx)
	if err != nil {
		return nil, err
	}
	st, err := conn.openStream(ctx)
	if err != nil {
		return nil, err
	}
	s := &requestStream{outbox: outbox{io: st}, conn: conn, server: v, open: make(map[uint64]chan<- reply)}
	s.baton = newBaton(b.client, st, &s.mu, func() bool { return s.open != nil && len(s.open) == 0 })
	s.ended, s.end = context.WithCancelCause(context.Background())
	if !b.client.spawn(s.read) || v != nil && v.concurrency == 1 && !b.client.spawn(s.watch) {
		st.abort()
		return nil, closedError("request", "")
	}
	return s, nil
}

// A requestEncoder appends the frame of a request with the given id to b.
type requestEncoder func(b []byte, id uint64) ([]byte, error)

// ask sends what encode appends under an id of its own. An error means that nothing was sent. The answer comes on the
// channel; a caller that is alone reads it here.
func (s *requestStream) ask(ctx context.Context, encode requestEncoder) (<-chan reply, error) {
	answer := make(chan reply, 1)
	s.mu.Lock()
	if s.open == nil {
		s.mu.Unlock()
		return nil, unavailable("request", "", errNoAnswer)
	}
	s.lastID++
	before := len(s.out)
	out, err := encode(s.out, s.lastID)
	if err != nil {
		s.mu.Unlock()
		return nil, invalidf("request", "", "%v", err)
	}
	s.out = out
	if size := len(s.out) - before - wire.HeaderBytes; size > wire.MaxFrameBytes {
		s.out = s.out[:before]
		s.mu.Unlock()
		return nil, invalidf("request", "", "it takes %d bytes in a frame, at most %d fit", size, wire.MaxFrameBytes)
	}
	s.open[s.lastID] = answer
	lone := s.borrow(ctx)
	s.flush()
	if lone {
		s.giveBack(s.take())
	}
	return answer, nil
}

// send sends a call that gets no answer of its own.
func (s *requestStream) send(f *wire.Call) {
	s.mu.Lock()
	s.out = wire.AppendCall(s.out, f)
	s.flush()
}

// flush releases the mutex, and has out written with what others add meanwhile: whoever finds nobody writing writes for
// all. Of callers only one whose request is small and alone does: the broker has answered everything before, so there
// is room. A full stream would keep a caller beyond the end of its context.
func (s *requestStream) flush() {
	s.release(s.conn.client, s.server != nil || len(s.open) == 1 && !s.crowd && len(s.out) <= maxLone)
}

// release is flush for whoever knows whether the caller may wait until the stream has room.
func (s *outbox) release(c *Client, mayWait bool) {
	idle := !s.writing
	s.writing = true
	s.mu.Unlock()
	if idle && (mayWait || !c.spawn(func() {
		runtime.Gosched() // callers who have their answers from the same read ask again first
		s.write()
	})) {
		s.write()
	}
}

func (s *outbox) write() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(s.out) > 0 {
		b := s.out
		s.out = s.spare[:0]
		s.mu.Unlock()
		if _, err := s.io.Write(b); err != nil {
			s.io.abort()
		}
		s.mu.Lock()
		if s.spare = b; cap(b) > maxSpare {
			s.spare = nil
		}
	}
	s.writing = false
	if s.last {
		s.io.Close()
	}
}

// finish ends the stream behind what there is.
func (s *outbox) finish() {
	s.mu.Lock()
	s.last = true
	idle := !s.writing
	s.writing = true
	s.mu.Unlock()
	if idle {
		s.write()
	}
}

func (s *requestStream) read() {
	defer s.io.free()
	var err error
	for err == nil {
		if err = s.take(); err == nil {
			err = s.rest()
		}
	}
	s.fail(err)
}

// take reads a reply and gives it to its caller, or a request to the server.
func (s *requestStream) take() error {
	a, id, err := s.next()
	switch {
	case err != nil:
		return err
	case a.call == nil || a.call.Kind != wire.CallRequest || s.server == nil:
		s.mu.Lock()
		if s.alone++; len(s.open) > 1 {
			s.alone = 0
		}
		s.answers++
		s.crowd = s.alone < 2
		answer := s.open[id]
		delete(s.open, id)
		s.mu.Unlock()
		if answer != nil {
			answer <- a
		}
		if s.server == nil && s.conn.left.Load() {
			s.retire()
		}
	case s.server.concurrency == 1:
		s.server.handle(s, a.call)
	default:
		s.handlers.Go(func() { s.server.handle(s, a.call) })
	}
	return nil
}

// next reads a reply or a call to the server. Anything else ends the stream, and says why.
func (s *requestStream) next() (a reply, id uint64, err error) {
	h, body, err := s.io.next()
	if err != nil {
		return a, 0, err
	}
	if h.Flags == wire.FlagCall {
		a.call = new(wire.Call)
		err = a.call.Parse(bytes.Clone(body)) // the payload is for the handler or caller to keep
		return a, a.call.ID, err
	}
	if a.message, id, err = wire.ParseNumbered(body); err != nil || id > 0 {
		return a, id, err
	}
	_, err = s.conn.answer(context.Background(), "request", "", a.message, nil)
	return a, 0, cmp.Or(err, errWrongAnswer)
}

// retire ends a stream whose place another one takes, unless answers are owed: then read does so behind the last one.
func (s *requestStream) retire() {
	s.mu.Lock()
	idle := s.open != nil && len(s.open) == 0
	if idle {
		s.open = nil // who comes late has sent nothing, and goes to the other one
	}
	s.mu.Unlock()
	if idle {
		s.fail(io.EOF)
	}
}

// watch ends the stream with its conn or the client where the reader may not notice, since a handler keeps it.
func (s *requestStream) watch() {
	cause := ErrClosed
	select {
	case <-s.conn.ended:
		cause = s.conn.cause
	case <-s.conn.client.ctx.Done():
	case <-s.ended.Done():
		return
	}
	s.end(lost("request", "", cause))
	s.io.abort()
}

// fail ends the stream. After a clean end the broker has answered every request that it has read.
func (s *requestStream) fail(err error) {
	cause := lost("request", "", err)
	if err == io.EOF {
		cause = unavailable("request", "", errNoAnswer)
	}
	s.end(cause)
	s.io.abort()
	s.conn.client.serversBack.Store(int64(s.conn.client.since() + serversReturn))
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, answer := range s.open {
		close(answer)
	}
	s.open = nil
}
