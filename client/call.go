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
	"felix/wal/record"
)

// This file implements request-reply: Client.Request and Client.Serve.

const (
	defaultServeConcurrency, maxServeConcurrency = 64, 1 << 16
	// maxQueuedRequests is how many requests a server accepts in addition to those that it is
	// handling. At the limit, the broker sends requests to another server.
	maxQueuedRequests = 256
	// serveStopTimeout is how long Serve waits for an unresponsive broker after its context has
	// ended and all handlers have returned.
	serveStopTimeout = time.Second
)

// A HandlerError is returned by Request when the server's handler returned an error instead of a
// reply. Extract it with [errors.As].
type HandlerError struct {
	Stream  string // stream that the request was sent to
	Message string // text of the handler's error
}

// Error returns the stream name and the handler's message.
func (e *HandlerError) Error() string {
	return fmt.Sprintf("client: request %q: handler failed: %s", e.Stream, e.Message)
}

// An Envelope is a request or a reply with its headers.
type Envelope struct {
	Headers Headers
	Data    []byte // at most 1 MiB, not counting the headers
}

// AddHeader adds a header. All headers together may have 16 KiB, counting 3 extra bytes for each. If
// the name is empty or not UTF-8, or the limit is exceeded,
// the error is ErrInvalid and e is unchanged. Copies of e are not affected.
func (e *Envelope) AddHeader(name, value string) error {
	headers, err := record.AddHeader(e.Headers, name, value)
	if err == nil {
		err = wire.CheckCallHeaders(headers)
	}
	if err != nil {
		return invalidf("add header", "", "%v", err)
	}
	e.Headers = headers
	return nil
}

// Request sends a request to one of the clients that run Serve for the stream, and
// blocks until the reply arrives or the context ends. The broker distributes requests round-robin
// and does not store them. The caller owns the slices of the reply.
//
// If the stream does not exist, because no server has ever registered, the error is ErrNotFound.
// If the stream has no server, Request fails immediately with ErrNoServer, except that it retries
// for 5 s after a lost connection or a leader change, and for 8 s after a shard move, while servers
// reconnect. If the handler fails, the error is a [*HandlerError], which has no headers. If the
// connection is lost or the context ends after the request was sent, the error is ErrOutcomeUnknown,
// because a server may have received it. Requests that certainly reached no server are retried.
func (c *Client) Request(ctx context.Context, stream string, request Envelope) (Envelope, error) {
	const op = "request"
	if n := len(request.Data); n > wire.MaxCallBytes {
		return Envelope{}, invalidf(op, stream, "request has %d bytes; the maximum is %d", n, wire.MaxCallBytes)
	}
	if err := wire.CheckCallHeaders(request.Headers); err != nil {
		return Envelope{}, invalidf(op, stream, "%v", err)
	}
	t := c.getStreamState(c.config.namespace, stream)
	var retries retryState
	for {
		reply, err := t.callOnce(ctx, request)
		switch {
		case err == nil:
			return reply, nil
		case !errors.Is(err, ErrNoServer):
		case int64(c.elapsed()) > c.retryNoServerUntil.Load():
			return Envelope{}, err
		default:
			// Servers may be reconnecting: retry without growing backoff.
			err = unavailableError(op, stream, err)
		}
		if err := c.waitForRetry(ctx, &retries, retryIfNotApplied, op, stream, err); err != nil {
			return Envelope{}, err
		}
	}
}

// A ServeOption configures [Client.Serve].
type ServeOption struct{ concurrency int }

// Concurrency sets how many requests Serve handles at a time, from 1 to 65,536. The default is 64.
// Up to 256 further requests are queued. With 1, the handler runs on the goroutine that reads the
// requests, which reduces the latency of sequential requests by about 10%.
func Concurrency(n int) ServeOption { return ServeOption{concurrency: n} }

// Serve calls handler for each request to the stream and sends its result as the reply, whose data may
// have up to 1 MiB. The handler owns the slices of the request. The requester receives a [*HandlerError] if the
// handler returns an error, if the reply's headers are invalid, or if the broker is too old to relay them.
//
// The handler's context ends when the connection is lost or the requester's timeout has passed. That
// timeout is the time that the requester had left, plus 50 ms, and it starts when Serve reads the request.
// It thus excludes the time in transit, a suspension of the server, and with [Concurrency] 1 the wait for
// earlier requests. A handler can therefore run with a live context after the requester has given up.
//
// Serve blocks until ctx ends, finishes the requests that it has received, and returns nil. It
// reconnects after a lost connection. It returns an error if the broker rejects it, the stream is
// deleted or the client is closed.
//
// After ctx has ended and no handler is running, Serve waits about 1 s for an unresponsive broker,
// or Tuning.CloseTimeout if replies are still being written.
func (c *Client) Serve(ctx context.Context, stream string,
	handler func(context.Context, Envelope) (Envelope, error), options ...ServeOption) error {
	const op = "serve"
	v := &callServer{handler: handler, concurrency: defaultServeConcurrency}
	for _, o := range options {
		v.concurrency = o.concurrency
	}
	if v.concurrency < 1 || v.concurrency > maxServeConcurrency {
		return invalidf(op, stream, "invalid concurrency %d; use 1 to %d", v.concurrency, maxServeConcurrency)
	}
	v.handlerSlots = make(chan struct{}, v.concurrency)
	defer v.streamClosers.Wait()
	t := c.getStreamStateForWrite(c.config.namespace, stream)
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

// A callServer holds the state of one call to Serve.
type callServer struct {
	handler         func(context.Context, Envelope) (Envelope, error)
	concurrency     int
	handlerSlots    chan struct{}  // semaphore that limits concurrent handlers
	streamClosers   sync.WaitGroup // goroutines that shut down the server's request streams
	runningHandlers atomic.Int64   // calls of handler that are in progress
	handledRequests atomic.Uint64  // calls of handler that have returned
}

// serveOnce registers the server with the broker and handles requests over one connection. It
// returns the reason why requests stopped arriving. Requests that were already received are still
// completed in the background.
func (srv *callServer) serveOnce(ctx context.Context, c *Client, t *streamOrCache) error {
	ctx, cancel := c.withCloseCancel(ctx)
	defer cancel()
	b, err := t.brokerForCalls(ctx)
	if err != nil {
		return err
	}
	s, err := b.openRequestStream(ctx, srv)
	if err != nil {
		return err
	}
	srv.streamClosers.Go(func() { srv.abortWhenStuck(ctx, s) })
	f := wire.Call{
		Kind: wire.CallServe, Limit: uint32(srv.concurrency + maxQueuedRequests),
		Tenant: t.tenant, Namespace: t.namespace, Stream: t.stream,
	}
	finalReply, err := s.startRequest(ctx, resendNever, newCallEncoder(&f))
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
	srv.streamClosers.Go(func() {
		s.handlers.Wait()
		s.flushAndClose() // The last replies may still be buffered.
		<-s.ctx.Done()
	})
	_, err = decodeCallResult(s, final, "serve", t)
	if err == nil {
		err = unavailableError("serve", t.scope.Stream, errNoResponse)
	}
	return err
}

// abortWhenStuck keeps an unresponsive broker from blocking the shutdown of Serve. After ctx has
// ended, it aborts s as soon as no handler has run for serveStopTimeout. It returns when s has
// ended.
func (srv *callServer) abortWhenStuck(ctx context.Context, s *requestStream) {
	select {
	case <-ctx.Done():
	case <-s.ctx.Done():
		return
	}
	const interval = serveStopTimeout / 10
	ticker := time.NewTicker(interval)
	defer ticker.Stop()
	handled := srv.handledRequests.Load()
	var idle time.Duration
	for {
		select {
		case <-ticker.C:
		case <-s.ctx.Done():
			return
		}
		previous := handled
		handled = srv.handledRequests.Load()
		idle += interval
		if srv.runningHandlers.Load() > 0 || handled != previous {
			idle = 0
		}
		limit := serveStopTimeout
		s.mu.Lock()
		if s.writing {
			limit = max(limit, s.conn.client.config.CloseTimeout)
		}
		s.mu.Unlock()
		if idle >= limit {
			s.cancel(outcomeUnknownError("serve", "", context.Cause(ctx)))
			s.transport.abort()
			return
		}
	}
}

// handleRequest runs the handler for request f and sends the reply or the error on s. It blocks
// until a handler slot is free.
func (srv *callServer) handleRequest(s *requestStream, f *wire.Call) {
	ctx := s.ctx
	if f.Limit > 0 {
		until, cancel := context.WithTimeout(ctx, time.Duration(f.Limit)*time.Millisecond)
		defer cancel()
		ctx = until
	}
	srv.handlerSlots <- struct{}{}
	defer func() { <-srv.handlerSlots }()
	var result Envelope
	err := ctx.Err()
	if err == nil {
		srv.runningHandlers.Add(1)
		result, err = srv.handler(ctx, Envelope{Headers: f.Headers, Data: f.Payload})
		srv.handledRequests.Add(1)
		srv.runningHandlers.Add(-1)
	}
	if err == nil && len(result.Headers) > 0 {
		err = checkReplyHeaders(result.Headers)
	}
	response := wire.Call{Kind: wire.CallReply, ID: f.ID, Headers: result.Headers, Payload: result.Data}
	if err != nil {
		response = wire.Call{Kind: wire.CallFailure, ID: f.ID, Payload: []byte(err.Error())}
	}
	s.sendOneWay(&response)
}

// checkReplyHeaders returns an error if the broker would reject a reply with these headers. That
// rejection would end the stream and fail the server's other requests too.
func checkReplyHeaders(headers Headers) error {
	if err := wire.CheckCallHeaders(headers); err != nil {
		return fmt.Errorf("invalid reply: %w", err)
	}
	return nil
}

// brokerForCalls returns the owner of the stream's shard 0, which routes the stream's request-reply
// calls.
func (t *streamOrCache) brokerForCalls(ctx context.Context) (*remoteBroker, error) {
	r, err := t.getRoute(ctx, "route")
	if err != nil {
		return nil, err
	}
	return r.holderForShard(t.client, 0).broker, nil
}

// callOnce sends a request without retrying and waits for the reply.
func (t *streamOrCache) callOnce(ctx context.Context, request Envelope) (Envelope, error) {
	const op = "request"
	ctx, cancel := t.client.withCloseCancel(ctx)
	defer cancel()
	b, err := t.brokerForCalls(ctx)
	if err != nil {
		return Envelope{}, err
	}
	s, err := b.getRequestStream(ctx)
	if err != nil {
		return Envelope{}, err
	}
	f := wire.Call{
		Kind: wire.CallRequest, Tenant: t.tenant, Namespace: t.namespace, Stream: t.stream,
		Headers: request.Headers, Payload: request.Data,
	}
	if deadline, ok := ctx.Deadline(); ok {
		// Give the broker a slightly later deadline, so that the caller sees its own context error
		// rather than the broker's timeout.
		f.Limit = uint32(min(max(time.Until(deadline).Milliseconds(), 0)+50, math.MaxUint32))
	}
	response, err := s.startRequest(ctx, resendNever, newCallEncoder(&f))
	if err != nil {
		return Envelope{}, err
	}
	select {
	case a := <-response:
		reply, err := decodeCallResult(s, a, op, t)
		if err != nil && ctx.Err() != nil { // report the ended context as the cause
			err = outcomeUnknownError(op, t.scope.Stream, context.Cause(ctx))
		}
		return reply, err
	case <-ctx.Done():
		return Envelope{}, outcomeUnknownError(op, t.scope.Stream, context.Cause(ctx))
	}
}

// newCallEncoder returns an encoder that assigns the request ID to f and appends its frame.
func newCallEncoder(f *wire.Call) requestEncoder {
	return func(b []byte, id uint64) ([]byte, error) {
		f.ID = id
		return wire.AppendCall(b, f), nil
	}
}

// decodeCallResult converts the reply to a call into an Envelope or an error.
func decodeCallResult(s *requestStream, a reply, op string, t *streamOrCache) (Envelope, error) {
	name := t.scope.Stream
	switch f := a.call; {
	case f == nil:
		return Envelope{}, asError(op, name, context.Cause(s.ctx))
	case f.Kind == wire.CallReply:
		return Envelope{Headers: f.Headers, Data: f.Payload}, nil
	case f.Code == 0:
		return Envelope{}, &HandlerError{Stream: name, Message: string(f.Payload)}
	default:
		e := &Error{
			Op: op, Stream: name, Code: f.Code, Retry: f.Retry, Reason: string(f.Reason),
			RetryAfter: time.Duration(f.RetryAfterMillis) * time.Millisecond, Message: string(f.Payload),
		}
		if e.Code == wire.CodeNotLeader { // the servers must also move to the new leader
			t.invalidateRoute()
			t.client.retryNoServerUntil.Store(int64(t.client.elapsed() + noServerRetryPeriod))
		}
		s.conn.observeError(e)
		return Envelope{}, e
	}
}
