package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/netio/flow"
	"felix/netio/sockets"
	"felix/netio/wire"
)

// A Client is a connection to a felix broker or cluster. Create it with [Dial] and release it with
// [Client.Close]. It is safe for concurrent use. It connects to the dialed address and to the owner
// of each shard in use, and reconnects automatically.
type Client struct {
	config    config
	dialAddrs []string // addresses given to Dial
	pin       *clusterPin
	createdAt time.Time

	ctx         context.Context // for background work; canceled at the end of shutdown
	cancel      context.CancelFunc
	closing     <-chan struct{} // callCtx.Done()
	callCtx     context.Context // canceled early in shutdown, to unblock waiting calls
	cancelCalls context.CancelFunc
	closed      chan struct{} // closed when shutdown has finished

	entryBroker      *remoteBroker // resolves routes, and serves shards whose owner is unreachable
	streamsAndCaches atomic.Pointer[map[streamOrCacheKey]*streamOrCache]
	// substituteEntry is a shard owner that does the work of entryBroker while that is avoided; see Client.entry.
	substituteEntry atomic.Pointer[remoteBroker]

	// retryNoServerUntil is the time on the client clock until which ErrNoServer is retried,
	// because servers may be reconnecting.
	retryNoServerUntil atomic.Int64

	closeCalled atomic.Bool // set by Close and Shutdown; new operations are rejected

	// mu guards the fields of this block, except wg.
	mu                 sync.Mutex
	spawnDisabled      bool                        // shutdown has begun, so spawn fails
	wg                 sync.WaitGroup              // all goroutines; add under mu or from a counted goroutine
	clusterTopology    []wire.Broker               // last topology with several nodes; nil if standalone
	knownAddrs         []string                    // seed addresses, starting with addrs
	preferredTransport map[string]Transport        // transport to try first, by address; TCP if absent
	sessionSecret      string                      // conn.sessionSecret of the most recent TCP connection
	shardOwners        map[string]*remoteBroker    // shard owners by address
	subscriptions      map[*Subscription]struct{}  // open subscriptions
	trackedStreamSet   map[*trackedStream]struct{} // streams to renew tokens on, or to abort on close

	txProducers txProducerPool

	pendingPublishPool        sync.Pool // of *pendingPublish
	framePool, largeFramePool sync.Pool // of *frame
	chunkPool                 flow.ChunkPool
}

// Dial connects to a broker and authenticates. addr is host:port, or a comma-separated list of up
// to 64 addresses of one cluster. Dial tries the addresses in order, and every IP address of each
// DNS name. It starts the next attempt after a failure or after 250 ms, and keeps the first
// connection that succeeds. After a lost connection the client resolves the names again and tries
// all addresses, including those that the cluster advertises.
//
// The client stays with the cluster that it reached first, and ignores addresses that lead to a
// different cluster.
//
// Dial blocks until it has connected, every attempt has failed, or the context ends. Each attempt
// takes at most 6 s. The context does not affect the client after Dial returns. Invalid options are
// reported together, before anything is sent. The caller must close the client.
func Dial(ctx context.Context, addr string, opts ...Option) (*Client, error) {
	return dial(ctx, addr, defaultConfig(sockets.FromContext(ctx)), opts)
}

func dial[O Option](ctx context.Context, addr string, config config, opts []O) (*Client, error) {
	var problems []error
	for _, option := range opts {
		if err := option.apply(&config); err != nil {
			problems = append(problems, err)
		}
	}
	addrs, err := parseAddrs(addr)
	problems = append(problems, err)
	if err := errors.Join(problems...); err != nil {
		return nil, &Error{Op: "dial", Retry: RetryFatal, Err: err}
	}
	c := newClient(config)
	c.dialAddrs = addrs
	c.knownAddrs = addrs
	if config.parent != nil {
		c.pin = config.parent.pin
	}
	if _, err := c.entryBroker.getConn(ctx); err != nil {
		c.Close()
		return nil, asError("dial", "", err)
	}
	c.spawn(c.maintenanceLoop)
	c.spawn(c.shardCountLoop)
	if config.renewsToken {
		c.spawn(c.renewTokenLoop)
	}
	return c, nil
}

func newClient(config config) *Client {
	c := &Client{
		config: config, createdAt: time.Now(), closed: make(chan struct{}), trackedStreamSet: make(map[*trackedStream]struct{}),
		preferredTransport: make(map[string]Transport),
		shardOwners:        make(map[string]*remoteBroker), subscriptions: make(map[*Subscription]struct{}),
	}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.callCtx, c.cancelCalls = context.WithCancel(c.ctx)
	c.closing = c.callCtx.Done()
	c.pin = new(clusterPin)
	c.txProducers.slots = make(chan struct{}, maxTxProducers)
	c.streamsAndCaches.Store(&map[streamOrCacheKey]*streamOrCache{})
	c.entryBroker = newRemoteBroker(c, "")
	return c
}

// spawn runs f in a goroutine that Close waits for. Once the client is closing, it returns false
// without running f.
func (c *Client) spawn(f func()) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.spawnDisabled {
		return false
	}
	c.wg.Go(f)
	return true
}

// maintenanceLoop runs until the client closes. Every routeRefreshInterval it redials unreachable
// owners, fails publish streams that have timed out, and refreshes the topology and the routes in
// use.
func (c *Client) maintenanceLoop() {
	for c.sleep(c.ctx, "", "", routeRefreshInterval+rand.N(routeRefreshInterval/5)) == nil {
		now := time.Now()
		for _, b := range c.brokers() {
			b.runMaintenance(now)
		}
		if conn := c.entry().liveConn(); conn != nil {
			// Detecting a dead node takes 8 s.
			ctx, cancel := context.WithTimeout(c.ctx, 2*routeRefreshInterval)
			m, _ := conn.query(ctx, "topology", "", &wire.Topology{})
			conn.recordPeers(m)
			c.updateTopology(m)
			cancel()
		}
		for _, t := range *c.streamsAndCaches.Load() {
			if t.recentlyUsed.Swap(false) {
				ctx, cancel := context.WithTimeout(c.ctx, routeRefreshInterval)
				// On failure, keep the old route.
				t.routeFetch.startOrJoin(c, t.fetchRoute).wait(ctx, c, "", "")
				cancel()
			}
		}
	}
}

// brokers returns the entry broker, followed by all known shard owners.
func (c *Client) brokers() []*remoteBroker {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.AppendSeq([]*remoteBroker{c.entryBroker}, maps.Values(c.shardOwners))
}

// elapsed returns the time since the client was created. Comments call this the client clock.
func (c *Client) elapsed() time.Duration { return time.Since(c.createdAt) }

// withCloseCancel returns a child of ctx that is also canceled, with cause ErrClosed, when the
// client closes.
func (c *Client) withCloseCancel(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(c.callCtx, func() { cancel(ErrClosed) })
	return ctx, func() { stop(); cancel(nil) }
}

// A singleFlightCall is one execution of a singleFlight function. result and err are valid once
// done is closed.
type singleFlightCall[T any] struct {
	done   chan struct{}
	result T
	err    error
}

// A singleFlight lets concurrent callers share one execution of a function.
type singleFlight[T any] struct {
	mu          sync.Mutex
	running     *singleFlightCall[T] // guarded by mu
	failedUntil time.Duration        // on the client clock; see hasJustFailed; guarded by mu
}

// hasJustFailed reports whether a call has failed within the longest backoff.
func (f *singleFlight[T]) hasJustFailed(c *Client) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return c.elapsed() < f.failedUntil
}

// runningCall returns the running call, or nil.
func (f *singleFlight[T]) runningCall() *singleFlightCall[T] {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.running
}

// startOrJoin returns the running call, or starts fn in a new goroutine if no call is running.
func (f *singleFlight[T]) startOrJoin(c *Client, fn func() (T, error)) *singleFlightCall[T] {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.running != nil {
		return f.running
	}
	a := &singleFlightCall[T]{done: make(chan struct{})}
	if c.spawn(func() {
		a.result, a.err = fn()
		f.mu.Lock()
		f.running = nil
		if a.err != nil {
			f.failedUntil = c.elapsed() + c.config.MaxBackoff
		}
		f.mu.Unlock()
		close(a.done)
	}) {
		f.running = a
	} else {
		a.err = ErrClosed
		close(a.done)
	}
	return a
}

// wait blocks until the call has finished and returns its result. It fails early if ctx ends or the
// client closes.
func (a *singleFlightCall[T]) wait(ctx context.Context, c *Client, op, stream string) (result T, err error) {
	select {
	case <-a.done:
		if a.err != nil {
			return result, asError(op, stream, a.err)
		}
		return a.result, nil
	case <-ctx.Done():
	case <-c.closing:
	}
	return result, c.canceledError(ctx, op, stream)
}

// canceledError returns the error for an operation that stopped waiting without having changed
// anything: a context error if ctx has ended, and ErrClosed otherwise.
func (c *Client) canceledError(ctx context.Context, op, stream string) *Error {
	if ctx.Err() != nil {
		return contextError(op, stream, ctx)
	}
	return closedError(op, stream)
}

// closeAckTimeout is how long Close waits for the acknowledgements of in-flight publishes before it
// fails them with ErrOutcomeUnknown.
const closeAckTimeout = 60 * time.Millisecond

// Close closes the client and all its connections. Within 100 ms, subscriptions and blocked calls
// end with ErrClosed, and publishes that are still unacknowledged end with ErrOutcomeUnknown. To
// receive every acknowledgement, call [Publisher.Flush] first or use [Client.Shutdown].
//
// Close still sends buffered records, and blocks until the broker has received them or
// Tuning.CloseTimeout (5 s by default) expires. It returns an error on timeout. Later calls wait
// for the first call to finish and return nil.
func (c *Client) Close() error {
	ctx, cancel := context.WithTimeoutCause(context.Background(), c.config.CloseTimeout,
		fmt.Errorf("the broker did not accept all buffered records within %v", c.config.CloseTimeout))
	defer cancel()
	ackCtx, cancel := context.WithTimeout(ctx, closeAckTimeout)
	defer cancel()
	return c.shutdown(ctx, ackCtx)
}

// Shutdown closes the client gracefully. Unlike Close, it waits for the acknowledgements of
// in-flight publishes until ctx ends. If it has to abort a publish stream, the error wraps the
// context's error.
func (c *Client) Shutdown(ctx context.Context) error { return c.shutdown(ctx, ctx) }

// shutdown implements Close and Shutdown. Unacknowledged publishes fail with ErrOutcomeUnknown when
// ackCtx ends, and unsent records are discarded when ctx ends.
func (c *Client) shutdown(ctx, ackCtx context.Context) error {
	if c.closeCalled.Swap(true) {
		<-c.closed
		return nil
	}
	defer close(c.closed)
	streamsAndCaches := slices.Collect(maps.Values(*c.streamsAndCaches.Load()))
	// Wait before stopping anything, because retries and new streams need a running client.
	waitForPublishes(ackCtx, streamsAndCaches)
	commitErr := c.commitSubscriptions(ctx)
	c.mu.Lock()
	c.spawnDisabled = true
	subs := slices.Collect(maps.Keys(c.subscriptions))
	c.mu.Unlock()
	c.cancelCalls()
	for _, s := range subs {
		s.stop(closedError("subscribe", s.stream))
	}
	for _, t := range streamsAndCaches {
		for _, l := range t.shardQueues(0) {
			l.failWaiters(outcomeUnknownError("publish", t.scope.Stream, ErrClosed))
		}
	}
	waitForPublishes(ctx, streamsAndCaches)
	var streams []*publishStream
	for _, b := range c.brokers() {
		for p := range b.publishStreams {
			streams = append(streams, p)
			p.beginShutdown()
		}
	}
	err := commitErr
	for _, p := range streams {
		select {
		case <-p.done:
		case <-ctx.Done():
			err = &Error{Op: "close", Retry: RetryOutcomeUnknown, Err: context.Cause(ctx)}
			p.fail(outcomeUnknownError("publish", "", ErrClosed))
		}
	}
	for _, b := range c.brokers() {
		if conn := b.conn.Load(); conn != nil {
			conn.close(ErrClosed)
		}
	}
	c.cancel()
	c.wg.Wait()
	return err
}

// waitForPublishes blocks until the given streams have no pending publishes or ctx ends.
func waitForPublishes(ctx context.Context, streamsAndCaches []*streamOrCache) {
	for _, t := range streamsAndCaches {
		// This amount exceeds the budget, so it is granted only when the budget is unused.
		const all = math.MaxInt32
		if t.bufferBudget.Reserve(ctx, all) == nil {
			t.bufferBudget.Release(all)
		}
	}
}

// A retryState tracks the failed attempts of one request. It is not safe for concurrent use.
type retryState struct {
	failures       int           // number of failed attempts
	rejections     int           // failures that count towards Tuning.Attempts
	firstFailureAt time.Duration // on the client clock
	maybeApplied   bool          // a failed attempt may have been applied
}

// A retryMode selects the failures after which a request is retried.
type retryMode uint8

const (
	retryIfNotApplied retryMode = iota // not idempotent: retry only if nothing was applied
	retryAtLeastOnce                   // duplicates are acceptable; Tuning.Attempts does not apply
	retryIdempotent                    // a read, or a write whose caller tracks its outcome
	retryRepeatable                    // a write that has the same effect if it is applied twice
	retryResume                        // an interrupted subscription, watch, consumer or server
)

// shouldRetry is the retry policy for all requests. It records failure e in state, and reports
// whether to retry and how long to wait first:
//
//	retry class        retried
//	fatal              never
//	outcome unknown    unless the mode is retryIfNotApplied
//	not applied        always
//
// Retries stop when Tuning.RetryTimeout has passed since the first failure. The limit is
// ResumeTimeout in mode retryResume, and NotFoundRetryTimeout for an unknown stream.
// Tuning.Attempts also limits the number of rejections, and the backoff doubles with each
// rejection. A lost connection, a draining broker, a leader change, a moving shard and an exceeded
// connection limit do not count as rejections, and are retried at a constant rate.
func (c *Client) shouldRetry(state *retryState, e *Error, mode retryMode) (wait time.Duration, ok bool) {
	now := c.elapsed()
	if state.failures == 0 {
		state.firstFailureAt = now
	}
	state.failures++
	switch e.Code {
	case 0, wire.CodeNotLeader, wire.CodeDraining, wire.CodeLimitExceeded:
	default:
		if e.Reason != wire.ReasonMoving {
			state.rejections++
		}
	}
	state.maybeApplied = state.maybeApplied || e.Retry == RetryOutcomeUnknown
	policy := &c.config.Tuning
	timeLimit := policy.RetryTimeout
	switch {
	case e.Retry == RetryFatal, e.Retry == RetryOutcomeUnknown && mode == retryIfNotApplied:
		return 0, false
	case e.Code == wire.CodeNotFound && mode == retryResume:
		timeLimit = maxNotFoundRetryTimeout
	case e.Code == wire.CodeNotFound:
		timeLimit = c.config.NotFoundRetryTimeout
	case mode == retryResume:
		timeLimit = cmp.Or(policy.ResumeTimeout, math.MaxInt64)
	case mode != retryAtLeastOnce && state.rejections >= policy.Attempts:
		return 0, false
	}
	// In a cluster, failover is usually quick, so the first retries come early.
	if state.rejections == 0 && state.failures <= maxFastRetries && c.inCluster() {
		wait = time.Millisecond << state.failures >> 2
	} else if state.failures > 1 || state.rejections > 0 { // the first lost connection is retried immediately
		wait = c.backoff(max(1, state.rejections), e.RetryAfter)
	}
	return wait, now-state.firstFailureAt < timeLimit
}

// backoff returns the wait after the given number of rejections (at least 1). The wait grows
// exponentially up to Tuning.MaxBackoff, has a jitter of up to half its length, and is at least
// minWait.
func (c *Client) backoff(rejections int, minWait time.Duration) time.Duration {
	r := &c.config.Tuning
	wait := r.MaxBackoff
	if rejections < 16 {
		wait = min(r.Backoff<<(rejections-1), r.MaxBackoff)
	}
	if wait > 1 {
		wait = wait/2 + rand.N(wait/2)
	}
	return max(wait, minWait)
}

// sleep blocks for d. It returns an error early if ctx ends or the client closes.
func (c *Client) sleep(ctx context.Context, op, stream string, d time.Duration) error {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return nil
	case <-ctx.Done():
	case <-c.closing:
	}
	return c.canceledError(ctx, op, stream)
}

// waitForRetry applies the retry policy to failure. It returns nil after the backoff if the caller
// should retry, and otherwise the request's final error.
func (c *Client) waitForRetry(ctx context.Context, state *retryState, mode retryMode, op, stream string, failure error) error {
	switch failure.(type) {
	case *CursorError, *HandlerError: // valid responses, which a retry would not change
		return failure
	}
	e := asError(op, stream, failure)
	wait, ok := c.shouldRetry(state, e, mode)
	if ok {
		if c.sleep(ctx, op, stream, wait) == nil {
			return nil
		}
		last := e
		e = c.canceledError(ctx, op, stream)
		if ctx.Err() != nil {
			e.Message += "; last attempt: " + last.Error()
		}
	}
	// The failure of the last attempt says nothing about an earlier attempt that may have been applied.
	isWrite := mode == retryAtLeastOnce || mode == retryRepeatable
	switch {
	case !isWrite || !state.maybeApplied:
	case ctx.Err() != nil:
		return outcomeUnknownError(op, stream, context.Cause(ctx))
	case e.Is(ErrUnavailable), e.Is(ErrOverloaded), errors.Is(e, ErrClosed):
		return e.withUnknownOutcome()
	}
	return e
}

// retry calls attempt until it succeeds or the retry policy gives up. The context passed to attempt
// also ends when the client closes.
func retry[T any](
	c *Client, ctx context.Context, mode retryMode, op, stream string, attempt func(context.Context) (T, error),
) (T, error) {
	ctx, cancel := c.withCloseCancel(ctx)
	defer cancel()
	return retryLoop(c, ctx, mode, op, stream, attempt)
}

// retryLoop is like retry but passes ctx unchanged, which saves an allocation. attempt must return on
// its own when the client closes.
func retryLoop[T any](
	c *Client, ctx context.Context, mode retryMode, op, stream string, attempt func(context.Context) (T, error),
) (T, error) {
	var retries retryState
	for {
		result, err := attempt(ctx)
		if err == nil {
			return result, nil
		}
		if err := c.waitForRetry(ctx, &retries, mode, op, stream, err); err != nil {
			return result, err
		}
	}
}
