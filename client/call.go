package client

import (
	"context"
	"errors"
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"felix/netio/wire"
)

// This file sends requests to clients that serve a stream, and serves one.

const (
	defaultConcurrency, maxConcurrency = 64, 1 << 16
	// maxQueuedRequests are what a server takes besides. Beyond them the broker gives requests to another one.
	maxQueuedRequests = 256
	// stopGrace is how long a Serve that is stopping waits for the broker while no handler runs.
	stopGrace = time.Second
)

// A HandlerError is what the handler of a server has returned in place of a reply. Get it with errors.As.
type HandlerError struct {
	Stream  string
	Message string
}

func (e *HandlerError) Error() string {
	return fmt.Sprintf("client: request %q: the server says: %s", e.Stream, e.Message)
}

// Request sends data, 1 MiB at most, to one of the clients that serve the stream, and returns its reply. They get
// requests in turn. Nothing is stored: without a server the error is ErrNoServer at once. After a lost connection or
// the end of the context it is ErrOutcomeUnknown, since a server may have the request. What none has seen is sent
// again, as a publish is.
func (c *Client) Request(ctx context.Context, stream string, data []byte) ([]byte, error) {
	const op = "request"
	if len(data) > wire.MaxCallBytes {
		return nil, invalidf(op, stream, "%d bytes; give at most %d", len(data), wire.MaxCallBytes)
	}
	t := c.streamTopic(c.config.namespace, stream)
	var retries retryState
	for {
		reply, err := t.callOnce(ctx, data)
		switch {
		case err == nil:
			return reply, nil
		case !errors.Is(err, ErrNoServer):
		case int64(c.elapsed()) > c.noServerGraceUntil.Load():
			return nil, err
		default:
			err = unavailableError(op, stream, err) // tried again at a steady pace
		}
		if err := c.waitForRetry(ctx, &retries, retryIfNotApplied, op, stream, err); err != nil {
			return nil, err
		}
	}
}

// A ServeOption changes how Serve works.
type ServeOption struct{ concurrency int }

// Concurrency is how many requests Serve handles at a time, 64 without it. 256 more wait for their turn. With 1 they
// are handled where they are read, which saves a lone one a tenth of its time.
func Concurrency(n int) ServeOption { return ServeOption{concurrency: n} }

// Serve answers requests to the stream until the context ends, and returns nil once it has answered those that it has.
// The handler's context ends when nobody waits for the reply any more, as far as that is known. An error reaches the
// caller as a HandlerError. After a lost connection Serve goes on over a new one. It fails when the broker refuses it,
// the stream is deleted or the client is closed.
//
// After the context has ended, Serve waits for its handlers. Once no handler runs, it waits about 1 s for a broker
// that does not respond, or Tuning.CloseTimeout if replies are still being written.
func (c *Client) Serve(ctx context.Context, stream string, handler func(context.Context, []byte) ([]byte, error),
	options ...ServeOption) error {
	const op = "serve"
	v := &server{handler: handler, concurrency: defaultConcurrency}
	for _, o := range options {
		v.concurrency = o.concurrency
	}
	if v.concurrency < 1 || v.concurrency > maxConcurrency {
		return invalidf(op, stream, "concurrency is %d; give 1 to %d", v.concurrency, maxConcurrency)
	}
	v.handlerSlots = make(chan struct{}, v.concurrency)
	defer v.streams.Wait()
	t := c.streamTopic(c.config.namespace, stream)
	var retries retryState
	for {
		start := c.elapsed()
		err := v.serveOnce(ctx, c, t)
		switch {
		case ctx.Err() != nil:
			return nil
		case errors.Is(err, ErrNotFound):
			return err
		case c.elapsed()-start > c.config.MaxBackoff:
			retries = retryState{}
		}
		if err := c.waitForRetry(ctx, &retries, retryResume, op, stream, err); err != nil && ctx.Err() == nil {
			return err
		}
	}
}

// A server is one call of Serve.
type server struct {
	handler      func(context.Context, []byte) ([]byte, error)
	concurrency  int
	handlerSlots chan struct{}  // one per handler that runs
	streams      sync.WaitGroup // that are not finished
	running      atomic.Int64   // calls of handler that are in progress
	handled      atomic.Uint64  // calls of handler that have returned
}

// serveOnce takes requests over one connection. The error says why there are no more; what has come is still answered.
func (v *server) serveOnce(ctx context.Context, c *Client, t *topic) error {
	ctx, cancel := c.withCloseCancel(ctx)
	defer cancel()
	b, err := t.callBroker(ctx)
	if err != nil {
		return err
	}
	s, err := b.openRequestStream(ctx, v)
	if err != nil {
		return err
	}
	v.streams.Go(func() { v.abortWhenStuck(ctx, s) })
	f := wire.Call{
		Kind: wire.CallServe, Limit: uint32(v.concurrency + maxQueuedRequests),
		Tenant: t.tenant, Namespace: t.namespace, Stream: t.stream,
	}
	finalReply, err := s.startRequest(ctx, callEncoder(&f))
	if err != nil {
		return err
	}
	var final reply
	select {
	case final = <-finalReply:
	case <-ctx.Done():
		f.Limit = 0
		s.sendOneWay(&f)
		final = <-finalReply
	}
	v.streams.Go(func() {
		s.handlers.Wait()
		s.io.Close()
		<-s.ctx.Done()
	})
	if _, err = callResult(s, final, "serve", t); err == nil {
		err = unavailableError("serve", t.scope.Stream, errNoResponse)
	}
	return err
}

// abortWhenStuck limits the orderly end of a stream, which needs a responsive broker. After ctx has
// ended it aborts the stream once no handler has run for stopGrace. It returns when the stream has
// ended.
func (v *server) abortWhenStuck(ctx context.Context, s *requestStream) {
	select {
	case <-ctx.Done():
	case <-s.ctx.Done():
		return
	}
	const interval = stopGrace / 10
	ticker := time.NewTicker(interval)
	defer ticker.Stop()
	handled := v.handled.Load()
	var idle time.Duration
	for {
		select {
		case <-ticker.C:
		case <-s.ctx.Done():
			return
		}
		previous := handled
		handled = v.handled.Load()
		idle += interval
		if v.running.Load() > 0 || handled != previous {
			idle = 0
		}
		limit := stopGrace
		s.mu.Lock()
		if s.writing {
			limit = max(limit, s.conn.client.config.CloseTimeout)
		}
		s.mu.Unlock()
		if idle >= limit {
			s.cancel(outcomeUnknownError("serve", "", context.Cause(ctx)))
			s.io.abort()
			return
		}
	}
}

// handle answers a request.
func (v *server) handle(s *requestStream, f *wire.Call) {
	ctx := s.ctx
	if f.Limit > 0 {
		until, cancel := context.WithTimeout(ctx, time.Duration(f.Limit)*time.Millisecond)
		defer cancel()
		ctx = until
	}
	v.handlerSlots <- struct{}{}
	defer func() { <-v.handlerSlots }()
	response := wire.Call{Kind: wire.CallReply, ID: f.ID}
	err := ctx.Err()
	if err == nil {
		v.running.Add(1)
		response.Payload, err = v.handler(ctx, f.Payload)
		v.handled.Add(1)
		v.running.Add(-1)
	}
	if err != nil {
		response.Kind, response.Payload = wire.CallFailure, []byte(err.Error())
	}
	s.sendOneWay(&response)
}

// callBroker returns the owner of the topic's first shard, which knows who serves the topic.
func (t *topic) callBroker(ctx context.Context) (*remoteBroker, error) {
	r, err := t.getRoute(ctx, "route")
	if err != nil {
		return nil, err
	}
	return r.slotFor(t.client, 0).broker, nil
}

// callOnce sends a request once and waits for the reply.
func (t *topic) callOnce(ctx context.Context, data []byte) ([]byte, error) {
	const op = "request"
	ctx, cancel := t.client.withCloseCancel(ctx)
	defer cancel()
	b, err := t.callBroker(ctx)
	if err != nil {
		return nil, err
	}
	s, err := b.getRequestStream(ctx)
	if err != nil {
		return nil, err
	}
	f := wire.Call{Kind: wire.CallRequest, Tenant: t.tenant, Namespace: t.namespace, Stream: t.stream, Payload: data}
	if deadline, ok := ctx.Deadline(); ok {
		// A little later than the caller, whose own end says more than the broker's word for it.
		f.Limit = uint32(min(max(time.Until(deadline).Milliseconds(), 0)+50, math.MaxUint32))
	}
	response, err := s.startRequest(ctx, callEncoder(&f))
	if err != nil {
		return nil, err
	}
	select {
	case a := <-response:
		reply, err := callResult(s, a, op, t)
		if err != nil && ctx.Err() != nil { // which is why there is no reply
			err = outcomeUnknownError(op, t.scope.Stream, context.Cause(ctx))
		}
		return reply, err
	case <-ctx.Done():
		return nil, outcomeUnknownError(op, t.scope.Stream, context.Cause(ctx))
	}
}

func callEncoder(f *wire.Call) requestEncoder {
	return func(b []byte, id uint64) ([]byte, error) {
		f.ID = id
		return wire.AppendCall(b, f), nil
	}
}

// callResult is what the answer to a call says.
func callResult(s *requestStream, a reply, op string, t *topic) ([]byte, error) {
	name := t.scope.Stream
	switch f := a.call; {
	case f == nil:
		return nil, asError(op, name, context.Cause(s.ctx))
	case f.Kind == wire.CallReply:
		return f.Payload, nil
	case f.Code == 0:
		return nil, &HandlerError{Stream: name, Message: string(f.Payload)}
	default:
		e := &Error{
			Op: op, Stream: name, Code: f.Code, Retry: f.Retry, Reason: string(f.Reason),
			RetryAfter: time.Duration(f.RetryAfterMillis) * time.Millisecond, Message: string(f.Payload),
		}
		if e.Code == wire.CodeNotLeader { // those who serve follow, too
			t.route.Store(nil)
			t.client.noServerGraceUntil.Store(int64(t.client.elapsed() + noServerGrace))
		}
		s.conn.observeError(e)
		return nil, e
	}
}
