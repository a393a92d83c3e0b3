package client

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"felix/netio/wire"
)

// roundTrip writes frame, which may be nil, and returns the next message on st. It aborts st on any
// error.
func (c *conn) roundTrip(ctx context.Context, st *frameStream, frame []byte) (wire.Message, error) {
	start := time.Now()
	stop := context.AfterFunc(ctx, st.abort)
	st.Write(frame) // ignore errors: the read returns the broker's reason, or fails too
	m, err := st.readMessage()
	if !stop() {
		err = context.Cause(ctx)
	}
	if err != nil {
		st.abort()
		return nil, err
	}
	if frame != nil {
		latency := time.Since(start)
		c.roundTripNanos.Store(int64(latency))
		c.recordRoundTrip(max(latency, 1))
	}
	return m, nil
}

// query sends an idempotent request on a control stream and waits for the response. name is the
// stream or cache name for errors. An error response is returned as an *Error.
func (c *conn) query(ctx context.Context, op, name string, request wire.Message) (wire.Message, error) {
	return c.runQuery(ctx, op, name, func(ctx context.Context) (wire.Message, error) {
		return c.exchange(ctx, op, name, request)
	})
}

// queryOnce is like query for a change that must not be applied twice. It sends the request at most once, and returns
// ErrOutcomeUnknown after any failure that may have applied it. It costs an extra round trip.
func (c *conn) queryOnce(ctx context.Context, op, name string, request wire.Message) (wire.Message, error) {
	isSent := false
	m, err := c.runQuery(ctx, op, name, func(interruptible context.Context) (wire.Message, error) {
		// An idle stream may have ended. A read finds that out, so that the outcome of the change is not needlessly unknown.
		st, m, err := c.sendControlRequest(interruptible, &wire.Topology{})
		if _, isSent = m.(*wire.TopologyView); isSent {
			m, err = c.roundTrip(ctx, st, wire.AppendMessage(nil, request))
		}
		if err == nil {
			c.putIdleStream(st)
		}
		return c.checkResponse(ctx, op, name, m, err)
	})
	e, isError := errors.AsType[*Error](err)
	if !isSent || !isError {
		return m, err
	}
	switch e.Code {
	case wire.CodeShardUnavailable, wire.CodeStorage, wire.CodeInternal:
		// The broker asks for a retry, although its catalog may still apply the change.
		return nil, e.withUnknownOutcome()
	}
	return nil, lostResponseToUnknown(ctx, op, name, e)
}

// lostResponseToUnknown converts the error of a query that got no response into ErrOutcomeUnknown. It returns other
// errors unchanged.
func lostResponseToUnknown(ctx context.Context, op, name string, err error) error {
	if e, ok := errors.AsType[*Error](err); ok && e.Code == 0 && (e.Retry == RetryRetry || ctx.Err() != nil) {
		return outcomeUnknownError(op, name, e.Err)
	}
	return err
}

// runQuery calls send while it holds one of the connection's query slots.
func (c *conn) runQuery(
	ctx context.Context, op, name string, send func(context.Context) (wire.Message, error),
) (wire.Message, error) {
	return runMonitored(ctx, c, func(ctx context.Context) (wire.Message, error) {
		select {
		case c.querySlots <- struct{}{}:
			defer func() { <-c.querySlots }()
			return send(ctx)
		case <-ctx.Done():
			return nil, contextError(op, name, ctx)
		}
	})
}

// queryRoute is like query for a request for the shard count. In the same round trip it requests the owners, which are
// nil if they do not follow within shardOwnersTimeout.
func (c *conn) queryRoute(ctx context.Context, op string, request wire.Message, ownersRequest *wire.ShardOwners) (
	shards, owners wire.Message, err error,
) {
	shards, err = c.runQuery(ctx, op, ownersRequest.Name, func(ctx context.Context) (wire.Message, error) {
		st, m, err := c.sendControlRequest(ctx, request, ownersRequest)
		if err == nil {
			short, cancel := context.WithTimeout(ctx, shardOwnersTimeout)
			defer cancel()
			if response, err := c.roundTrip(short, st, nil); err == nil {
				c.putIdleStream(st)
				owners, _ = c.checkResponse(ctx, op, ownersRequest.Name, response, nil)
			}
		}
		return c.checkResponse(ctx, op, ownersRequest.Name, m, err)
	})
	return shards, owners, err
}

// exchange implements query, without its limit on concurrency.
func (c *conn) exchange(ctx context.Context, op, name string, request wire.Message) (wire.Message, error) {
	st, m, err := c.sendControlRequest(ctx, request)
	if err == nil {
		c.putIdleStream(st)
	}
	return c.checkResponse(ctx, op, name, m, err)
}

// sendControlRequest sends a request on an idle or new control stream and returns the stream and
// the response. On success the caller owns the stream, and must read the responses to the pipelined requests.
func (c *conn) sendControlRequest(
	ctx context.Context, request wire.Message, pipelined ...wire.Message,
) (*frameStream, wire.Message, error) {
	frames := wire.AppendMessage(nil, request)
	for _, m := range pipelined {
		frames = wire.AppendMessage(frames, m)
	}
	st := c.takeIdleStream()
	var m wire.Message
	err := errNoResponse
	if st != nil {
		m, err = c.roundTrip(ctx, st, frames)
	}
	// If the token of the idle stream was revoked, retry on a new stream with the current token.
	if e, ok := m.(*wire.Error); ok && e.Code == wire.CodeRevoked {
		st.abort()
		err = errNoResponse
	}
	if err != nil { // there was no idle stream, or it had ended
		st, err = c.openControlStream(ctx, 0)
		if err == nil {
			m, err = c.roundTrip(ctx, st, frames)
		}
	}
	return st, m, err
}

// takeIdleStream removes and returns the most recently used control stream, or nil if no stream is idle.
func (c *conn) takeIdleStream() *frameStream { return c.takeStreamUsedWithin(forever) }

// takeStreamUsedWithin is like takeIdleStream, but ignores streams that have been idle for longer than maxIdleTime.
func (c *conn) takeStreamUsedWithin(maxIdleTime time.Duration) *frameStream {
	c.mu.Lock()
	defer c.mu.Unlock()
	last := len(c.idleControlStreams) - 1
	if last < 0 || c.client.elapsed()-c.idleControlStreams[last].idleSince > maxIdleTime {
		return nil
	}
	st := c.idleControlStreams[last]
	c.idleControlStreams = c.idleControlStreams[:last]
	return st
}

// putIdleStream keeps a control stream for reuse. It aborts the stream instead if the pool is full
// or the connection is retired.
func (c *conn) putIdleStream(st *frameStream) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.retired.Load() || len(c.idleControlStreams) == maxIdleControlStreams {
		st.abort()
		return
	}
	st.idleSince = c.client.elapsed()
	c.idleControlStreams = append(c.idleControlStreams, st)
}

// errNoResponse reports that a stream ended before the response arrived.
var errNoResponse = errors.New("the broker closed the stream without responding")

// checkResponse returns m if it is a successful response. It converts an error response, or the
// transport error err, to an *Error. Transport errors are classified as retryable, so callers may
// pass them only for idempotent requests.
func (c *conn) checkResponse(ctx context.Context, op, name string, m wire.Message, err error) (wire.Message, error) {
	switch m := m.(type) {
	case *wire.Error:
		err = brokerError(op, name, m)
	case *wire.NotLeader:
		err = &Error{Code: wire.CodeNotLeader, Retry: RetryRedirect, Message: "another broker serves the shard"}
	case *wire.Unsupported:
		err = unsupportedError(op, name, m.RequestType)
	case *wire.Goodbye:
		c.retire()
		err = errNoResponse
	}
	var e *Error
	switch {
	case err == nil:
		return m, nil
	case ctx.Err() != nil:
		return nil, contextError(op, name, ctx)
	case errors.As(err, &e):
		c.observeError(e)
		return nil, e.withOp(op, name)
	case err == io.EOF:
		err = errNoResponse
	}
	return nil, unavailableError(op, name, fmt.Errorf("%s: %w", c.addr, err))
}

var errUnexpectedResponse = errors.New("unexpected response from the broker")

// expectResponse returns m as a T. It passes err through, and returns an error if m has a different
// type.
func expectResponse[T wire.Message](op, name string, m wire.Message, err error) (T, error) {
	response, ok := m.(T)
	if err == nil && !ok {
		err = unavailableError(op, name, errUnexpectedResponse)
	}
	return response, err
}
