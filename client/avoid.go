package client

import (
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"felix/netio/wire"
)

// This file measures how long requests have waited for a broker, and moves them away from a broker that the monitor
// avoids (monitor.go). The connection stays open, so a request that cannot be resent still gets its response.

var errBrokerAvoided = errors.New("the broker is slow or unreachable, so the client has stopped waiting for it")

// entry returns the broker that currently does the work of the entry broker.
func (c *Client) entry() *remoteBroker {
	if b := c.substituteEntry.Load(); b != nil && b.liveConn() != nil {
		return b
	}
	return c.entryBroker
}

// isBypassed reports whether the entry broker takes the requests for b that it can forward.
func (b *remoteBroker) isBypassed() bool { return b.avoided.Load() && !b.client.entry().avoided.Load() }

// nodeName returns the name of the broker's node, or "" if it is unknown.
func (b *remoteBroker) nodeName() string {
	if name := b.advertisedNode.Load(); name != nil {
		return *name
	}
	if conn := b.conn.Load(); conn != nil {
		return conn.node
	}
	return ""
}

// A waitTimer estimates the age of the oldest pending request from periodic samples, so that requests need not read
// the clock. It belongs to the monitor.
type waitTimer struct {
	nextID   uint64        // the requests before this ID were sent before markedAt
	markedAt time.Duration // on the client clock
}

// update returns a lower bound for the age of the request oldestID, which equals nextID if no request is pending.
func (w *waitTimer) update(now time.Duration, oldestID, nextID uint64) time.Duration {
	if oldestID >= w.nextID {
		*w = waitTimer{nextID: nextID, markedAt: now}
	}
	return now - w.markedAt
}

// A requestCounter numbers requests that have no IDs of their own.
type requestCounter struct {
	started, ended atomic.Uint64
	timer          waitTimer
}

// connActivity holds the observations that the users of a conn make for the monitor.
type connActivity struct {
	receivedBytes atomic.Uint64  // since the last check
	hasDeliveries atomic.Bool    // a subscription, watch or consumer has received data since the last check
	queries       requestCounter // also counts the streams that are being opened
	consumers     sync.Map       // the keys are the *requestCounter of each consumer's settle frames
}

// recordDelivery tells the monitor that the stream has received records or changes.
func (st *frameStream) recordDelivery() {
	if st.conn != nil && !st.conn.activity.hasDeliveries.Load() {
		st.conn.activity.hasDeliveries.Store(true)
	}
}

// monitorConsumer shows a consumer's settle frames to the monitor and makes its stream interruptible, until stop is
// called.
func (st *frameStream) monitorConsumer(settleFrames *requestCounter) (stop func()) {
	if st.conn == nil {
		return func() {}
	}
	stopAbort := st.abortOnInterrupt()
	st.conn.activity.consumers.Store(settleFrames, nil)
	return func() {
		stopAbort()
		st.conn.activity.consumers.Delete(settleFrames)
	}
}

// minRoundTrip returns the shortest latency of a control request on this connection.
func (c *conn) minRoundTrip() time.Duration { return time.Duration(c.minRoundTripNanos.Load()) }

// recordRoundTrip lowers the result of minRoundTrip to a positive latency.
func (c *conn) recordRoundTrip(latency time.Duration) {
	if shortest := c.minRoundTrip(); latency > 0 && (shortest == 0 || latency < shortest) {
		c.minRoundTripNanos.CompareAndSwap(int64(shortest), int64(latency))
	}
}

// shareRoundTrip gives two connections to a node the shorter of their round trips, if they use the same IP address. A
// connection that only carries publishes has few samples, and all of them may come from a busy moment.
func shareRoundTrip(a, b *conn) {
	hostOfA, _, _ := net.SplitHostPort(a.remoteAddr)
	hostOfB, _, _ := net.SplitHostPort(b.remoteAddr)
	if hostOfA == hostOfB {
		a.recordRoundTrip(b.minRoundTrip())
		b.recordRoundTrip(a.minRoundTrip())
	}
}

// overdueAfter returns the wait after which a response is overdue.
func (c *conn) overdueAfter() time.Duration {
	return checkInterval/2 + allowedRoundTrips*c.minRoundTrip()
}

// longestWait returns the age of the oldest pending request to the broker, whose latest connection is c. Only the
// monitor may call it.
func (b *remoteBroker) longestWait(c *conn, now time.Duration) (longest time.Duration, isWaiting bool) {
	observe := func(timer *waitTimer, oldestID, nextID uint64) {
		longest = max(longest, timer.update(now, oldestID, nextID))
		isWaiting = isWaiting || oldestID < nextID
	}
	observeCounter := func(r *requestCounter) { observe(&r.timer, r.ended.Load(), r.started.Load()) }
	observeCounter(&c.activity.queries)
	for settles := range c.activity.consumers.Range {
		observeCounter(settles.(*requestCounter))
	}
	for s := range b.publishStreams {
		s.mu.Lock()
		observe(&s.waitTimer, s.oldestUnackedRequestID, s.nextRequestID)
		s.mu.Unlock()
	}
	if s := b.requests.current.Load(); s != nil {
		s.mu.Lock()
		oldestID := s.lastRequestID + 1
		for id := range s.pendingReplies {
			oldestID = min(oldestID, id)
		}
		observe(&s.waitTimer, oldestID, s.lastRequestID+1)
		s.mu.Unlock()
	}
	return longest, isWaiting
}

// isUploading reports whether a large backlog of requests to the broker has moved since the previous call. Only the
// monitor may call it.
func (b *remoteBroker) isUploading() (hasAdvanced bool) {
	observe := func(st *frameStream) {
		earlier := st.monitoredProgress
		st.monitoredProgress = st.progress().sent
		if earlier.PendingBytes >= progressBytes && st.monitoredProgress.HasAdvancedSince(earlier) {
			hasAdvanced = true
		}
	}
	for s := range b.publishStreams {
		observe(s.transport)
	}
	if s := b.requests.current.Load(); s != nil {
		observe(s.transport)
	}
	return hasAdvanced
}

// abandonOverdueRequests makes the senders of overdue requests retry them, if that is safe and another broker can serve
// them. Only the monitor may call it.
func (b *remoteBroker) abandonOverdueRequests(now time.Duration) {
	for s := range b.publishStreams {
		s.mu.Lock()
		isOverdue := s.waitTimer.update(now, s.oldestUnackedRequestID, s.nextRequestID) >= s.conn.overdueAfter()
		canResendAll := s.oldestUnackedRequestID > s.lastUnrepeatableID
		s.mu.Unlock()
		if isOverdue && canResendAll {
			s.fail(outcomeUnknownError("publish", "", errBrokerAvoided))
		}
	}
	if s := b.requests.current.Load(); s != nil && now-s.waitTimer.markedAt >= s.conn.overdueAfter() {
		if b.verdict == nodeOmitted {
			s.abandon(resendToLeader)
		} else {
			s.abandon(resendAnywhere)
		}
	}
}

// endUnprobedStreams ends overdue publish streams whose path no probe covers, if their frames can be resent. A stream of
// a retired connection may lead to another node than b does, and also ends when it is idle. A converted stream depends on
// the links between brokers. Only the monitor may call it.
func (b *remoteBroker) endUnprobedStreams(now time.Duration) {
	for s := range b.publishStreams {
		isRetired := s.conn.retired.Load()
		if !isRetired && !s.isConverted {
			continue
		}
		s.mu.Lock()
		wait := s.waitTimer.update(now, s.oldestUnackedRequestID, s.nextRequestID)
		isOverdue := !s.shuttingDown && wait >= s.conn.overdueAfter()+minSuspicion
		mustEnd := (isRetired && s.isIdle() || isOverdue) && s.oldestUnackedRequestID > s.lastUnrepeatableID
		s.shuttingDown = s.shuttingDown || mustEnd
		s.mu.Unlock()
		if mustEnd {
			s.fail(outcomeUnknownError("publish", "", errBrokerAvoided))
		}
	}
}

// A resendScope states which brokers may receive a request again while its outcome is unknown.
type resendScope uint8

const (
	resendNever    resendScope = iota
	resendToLeader             // brokers do not forward the request
	resendAnywhere
)

// abandon ends the pending requests that have at least the given scope with an unknown outcome. If no request remains,
// it ends the stream, on which one of the callers may be reading.
func (s *requestStream) abandon(minScope resendScope) {
	s.mu.Lock()
	hadRequests := len(s.pendingReplies) > 0
	for id, pending := range s.pendingReplies {
		if pending.scope >= minScope {
			delete(s.pendingReplies, id)
			pending.response <- reply{message: &wire.Error{Message: errBrokerAvoided.Error()}}
		}
	}
	s.mu.Unlock()
	if hadRequests {
		s.retire()
	}
}

// An interrupter ends the operations on a broker that their callers restart by themselves: queries, subscriptions,
// watches, consumers, and the waits for new connections and streams. It is safe for concurrent use.
type interrupter struct {
	mu     sync.Mutex
	ctx    context.Context // nil until an operation has registered since the last interrupt; guarded by mu
	cancel context.CancelFunc
}

// afterInterrupt is like context.AfterFunc for the next interrupt.
func (i *interrupter) afterInterrupt(f func()) (stop func() bool) {
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.ctx == nil {
		i.ctx, i.cancel = context.WithCancel(context.Background())
	}
	return context.AfterFunc(i.ctx, f)
}

func (i *interrupter) interrupt() {
	i.mu.Lock()
	defer i.mu.Unlock()
	if i.ctx != nil {
		i.cancel()
		i.ctx = nil
	}
}

// runInterruptibly calls f with a context that also ends at the next interrupt of b. The error is then retryable.
func runInterruptibly[T any](ctx context.Context, b *remoteBroker, f func(context.Context) (T, error)) (T, error) {
	inner, cancel := context.WithCancel(ctx)
	defer cancel()
	defer b.interrupter.afterInterrupt(cancel)()
	result, err := f(inner)
	if err != nil && inner.Err() != nil && ctx.Err() == nil {
		err = unavailableError("connect", "", errBrokerAvoided)
	}
	return result, err
}

// runMonitored is like runInterruptibly, and lets the monitor see the wait.
func runMonitored[T any](ctx context.Context, c *conn, f func(context.Context) (T, error)) (T, error) {
	c.mu.Lock() // The goroutine of a QUIC session starts before the broker is set.
	b := c.broker
	c.mu.Unlock()
	if b == nil { // The connection is still being established.
		return f(ctx)
	}
	c.activity.queries.started.Add(1)
	defer c.activity.queries.ended.Add(1)
	return runInterruptibly(ctx, b, f)
}

// abortOnInterrupt aborts the stream at the next interrupt of its broker, unless stop was called.
func (st *frameStream) abortOnInterrupt() (stop func() bool) {
	return st.conn.broker.interrupter.afterInterrupt(st.abort)
}
