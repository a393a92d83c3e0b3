package client

import (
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
	"felix/netio/wire"
)

// A Client publishes to and subscribes from a broker or a cluster. All its methods may be called from any goroutine. It
// holds one connection to the address dialled and one to each owner of a shard in use; Close ends them.
type Client struct {
	config  config
	addrs   []string // given to Dial
	pin     *clusterPin
	started time.Time

	ctx         context.Context // ends last, with everything that runs in the background
	cancel      context.CancelFunc
	closing     <-chan struct{} // closed when the client ends: no call waits any longer
	callCtx     context.Context // ends with closing, for calls that wait for a context
	cancelCalls context.CancelFunc
	closed      chan struct{} // closed when it has returned

	entry  *remoteBroker // any broker that answers
	topics atomic.Pointer[map[topicKey]*topic]

	noServerGraceUntil atomic.Int64 // on the client's clock: until then those who serve a stream may be on their way back

	closeCalled atomic.Bool // Close or Shutdown was called: nothing new is taken

	mu                 sync.Mutex
	spawnDisabled      bool                       // no goroutine starts any more; guarded by mu
	wg                 sync.WaitGroup             // every goroutine; Add is called under mu, and once shut by those counted only
	cluster            []wire.Broker              // the last topology with several machines; guarded by mu
	knownAddrs         []string                   // seeds; addrs come first; guarded by mu
	preferredTransport map[string]Transport       // to be tried at an address; TCP where there is none; guarded by mu
	sessionSecret      string                     // of the last connection over TCP, see conn; guarded by mu
	owners             map[string]*remoteBroker   // of shards, by address; guarded by mu
	subs               map[*Subscription]struct{} // open subscriptions; guarded by mu
	sharedStreamSet    map[*sharedStream]struct{} // guarded by mu

	pendingPool               sync.Pool // of *pending
	framePool, largeFramePool sync.Pool // of *frame
	chunkPool                 flow.ChunkPool
}

// Dial connects to a broker and authenticates. addr is host:port, or a comma-separated list of up to 64 addresses of
// one cluster. Dial tries the addresses in order, and every IP address of each DNS name. It starts the next attempt
// after a failure or after 250 ms, and keeps the first connection that succeeds. After a lost connection the client
// resolves the names again and tries all addresses, including those that the cluster advertises.
//
// The client stays with the cluster that it reached first: it does not use another address that leads elsewhere.
//
// Dial waits until the context ends or every attempt has failed, which takes each at most 6 s. Bad options are reported
// together before anything is sent. Close the client when it is no longer used.
func Dial(ctx context.Context, addr string, opts ...Option) (*Client, error) {
	return dial(ctx, addr, defaultConfig(), opts)
}

func dial(ctx context.Context, addr string, config config, opts []Option) (*Client, error) {
	var problems []error
	for _, option := range opts {
		if err := option(&config); err != nil {
			problems = append(problems, err)
		}
	}
	addrs, err := parseAddrs(addr)
	problems = append(problems, err)
	if err := errors.Join(problems...); err != nil {
		return nil, &Error{Op: "dial", Retry: RetryFatal, Err: err}
	}
	c := newClient(config)
	c.addrs = addrs
	c.knownAddrs = addrs
	if config.parent != nil {
		c.pin = config.parent.pin
	}
	if _, err := c.entry.getConn(ctx); err != nil {
		c.Close()
		return nil, asError("dial", "", err)
	}
	c.spawn(c.maintain)
	if config.renewsToken {
		c.spawn(c.renewTokenLoop)
	}
	return c, nil
}

func newClient(config config) *Client {
	c := &Client{
		config: config, started: time.Now(), closed: make(chan struct{}), sharedStreamSet: make(map[*sharedStream]struct{}),
		preferredTransport: make(map[string]Transport), owners: make(map[string]*remoteBroker), subs: make(map[*Subscription]struct{}),
	}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.callCtx, c.cancelCalls = context.WithCancel(c.ctx)
	c.closing = c.callCtx.Done()
	c.pin = new(clusterPin)
	c.topics.Store(&map[topicKey]*topic{})
	c.entry = newRemoteBroker(c, "")
	return c
}

// spawn runs f in a goroutine that Close waits for. It reports false, and does nothing, once the client is closing.
func (c *Client) spawn(f func()) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.spawnDisabled {
		return false
	}
	c.wg.Go(f)
	return true
}

// maintain keeps what is in use up to date: routes, topology, owners that were down, streams that have stopped
// answering.
func (c *Client) maintain() {
	for c.sleep(c.ctx, "", "", refreshInterval+rand.N(refreshInterval/5)) == nil {
		now := time.Now()
		for _, b := range c.brokers() {
			b.maintain(now)
		}
		if conn := c.entry.liveConn(); conn != nil {
			ctx, cancel := context.WithTimeout(c.ctx, 2*refreshInterval) // it takes 8 s to see that a machine is gone
			m, _ := conn.query(ctx, "topology", "", &wire.Topology{})
			c.updateTopology(m)
			cancel()
		}
		for _, t := range *c.topics.Load() {
			if t.used.Swap(false) {
				ctx, cancel := context.WithTimeout(c.ctx, refreshInterval)
				t.fetching.join(c, t.fetchRoute).wait(ctx, c, "", "") // a failure changes nothing: a publish will notice
				cancel()
			}
		}
	}
}

func (c *Client) brokers() []*remoteBroker {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.AppendSeq([]*remoteBroker{c.entry}, maps.Values(c.owners))
}

// elapsed is the client's clock: time since it was made.
func (c *Client) elapsed() time.Duration { return time.Since(c.started) }

// withCloseCancel is the context of a call that ends with the client as well.
func (c *Client) withCloseCancel(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(c.callCtx, func() { cancel(ErrClosed) })
	return ctx, func() { stop(); cancel(nil) }
}

// A flightCall is done by one goroutine for all that want its result at the same time.
type flightCall[T any] struct {
	done   chan struct{}
	result T
	err    error
}

// A singleFlight is calls of which one runs at a time.
type singleFlight[T any] struct {
	mu      sync.Mutex
	running *flightCall[T] // guarded by mu
}

// join returns the call that runs, and starts one when there is none.
func (f *singleFlight[T]) join(c *Client, do func() (T, error)) *flightCall[T] {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.running != nil {
		return f.running
	}
	a := &flightCall[T]{done: make(chan struct{})}
	if c.spawn(func() {
		a.result, a.err = do()
		f.mu.Lock()
		f.running = nil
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

// wait returns the result. It gives up when the context or the client ends.
func (a *flightCall[T]) wait(ctx context.Context, c *Client, op, stream string) (result T, err error) {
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

// canceledError says why a call that has sent nothing waits no longer: its context has ended, or the client.
func (c *Client) canceledError(ctx context.Context, op, stream string) *Error {
	if ctx.Err() != nil {
		return contextError(op, stream, ctx)
	}
	return closedError(op, stream)
}

// closeAckGrace is how long Close lets publishes that are under way have their answers before their callers are told
// ErrOutcomeUnknown.
const closeAckGrace = 60 * time.Millisecond

// Close ends the client: subscriptions and calls that wait end within 100 ms with ErrClosed, and publishes that have no
// answer by then with ErrOutcomeUnknown. It still sends what was published, and waits until the broker has taken it, 5
// s at most or as Tuning.CloseTimeout says; when that is too short the error says so. Flush or Shutdown before it to
// see every answer. Calling it again waits and returns nil.
func (c *Client) Close() error {
	ctx, cancel := context.WithTimeoutCause(context.Background(), c.config.CloseTimeout,
		fmt.Errorf("the broker has not taken everything within %v", c.config.CloseTimeout))
	defer cancel()
	ackCtx, cancel := context.WithTimeout(ctx, closeAckGrace)
	defer cancel()
	return c.shutdown(ctx, ackCtx)
}

// Shutdown closes the client as Close does, but lets publishes that are under way have their answers until the context
// ends. The error is the context's when something was cut off.
func (c *Client) Shutdown(ctx context.Context) error { return c.shutdown(ctx, ctx) }

// shutdown closes the client. Callers whose publishes have no answer hear that when patience ends, and what is not sent
// when ctx ends is cut off.
func (c *Client) shutdown(ctx, ackCtx context.Context) error {
	if c.closeCalled.Swap(true) {
		<-c.closed
		return nil
	}
	defer close(c.closed)
	topics := slices.Collect(maps.Values(*c.topics.Load()))
	waitForPublishes(ackCtx, topics) // what is sent again, or has no stream yet, needs the client as it is
	c.mu.Lock()
	c.spawnDisabled = true
	subs := slices.Collect(maps.Keys(c.subs))
	c.mu.Unlock()
	c.cancelCalls()
	for _, s := range subs {
		s.stop(closedError("subscribe", s.stream))
	}
	for _, t := range topics {
		for _, l := range t.shardQueues(0) {
			l.failWaiters(outcomeUnknownError("publish", t.scope.Stream, ErrClosed))
		}
	}
	waitForPublishes(ctx, topics)
	var streams []*publishStream
	for _, b := range c.brokers() {
		for _, s := range b.publishSlots {
			if p := s.current.Load(); p != nil {
				streams = append(streams, p)
				p.finish()
			}
		}
	}
	var err error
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

// waitForPublishes returns when none is under way, or with the context.
func waitForPublishes(ctx context.Context, topics []*topic) {
	for _, t := range topics {
		const all = math.MaxInt32 // more than there may be, which goes alone
		if t.budget.Reserve(ctx, all) == nil {
			t.budget.Release(all)
		}
	}
}

// A retryState is one request on its way through failures. Whoever holds the request owns it.
type retryState struct {
	failures       int           // so far
	rejections     int           // of them, by a broker that has no room for it
	firstFailureAt time.Duration // when the first was, on the client's clock
	maybeApplied   bool          // after one of them the request may have been applied
}

// A retryMode says what sending a request once more may do.
type retryMode uint8

const (
	retryIfNotApplied retryMode = iota // a publish without a number: it is repeated only when nothing was applied
	retryAtLeastOnce                   // a publish that may be stored several times
	retryIdempotent                    // a question, or a publish with a number
	retryResume                        // a subscription that was interrupted
)

// shouldRetry is the one rule for repeating a request. It counts a failure and says whether the request is sent once more,
// and after what wait:
//
//	class of the failure (WIRE section 14)   repeated
//	fatal                                    never
//	outcome unknown                          unless that could store a record twice
//	nothing was applied                      always
//
// All of it ends when Tuning.Deadline has passed since the first failure; for a subscription that goes on it is
// SubscriptionDeadline, and for a stream that the broker does not know NotFoundRetry. Tuning.Attempts bounds the
// refusals besides, and waits double with them. A lost connection, a broker that drains or no longer serves the shard, and
// more requests than a connection may send are none: they are tried again at a steady pace.
func (c *Client) shouldRetry(t *retryState, e *Error, r retryMode) (wait time.Duration, ok bool) {
	now := c.elapsed()
	if t.failures == 0 {
		t.firstFailureAt = now
	}
	t.failures++
	switch e.Code {
	case 0, wire.CodeNotLeader, wire.CodeDraining, wire.CodeLimitExceeded:
	default:
		t.rejections++
	}
	t.maybeApplied = t.maybeApplied || e.Retry == RetryOutcomeUnknown
	policy := &c.config.Tuning
	timeLimit := policy.Deadline
	switch {
	case e.Retry == RetryFatal, e.Retry == RetryOutcomeUnknown && r == retryIfNotApplied:
		return 0, false
	case e.Code == wire.CodeNotFound && r == retryResume:
		timeLimit = maxNotFoundRetry
	case e.Code == wire.CodeNotFound:
		timeLimit = c.config.NotFoundRetry
	case r == retryResume:
		if timeLimit = policy.SubscriptionDeadline; timeLimit == 0 {
			timeLimit = math.MaxInt64
		}
	case r != retryAtLeastOnce && t.rejections >= policy.Attempts:
		return 0, false
	}
	if t.rejections == 0 && t.failures <= fastRetries && c.inCluster() { // another broker takes over within moments
		wait = time.Millisecond << t.failures >> 2
	} else if t.failures > 1 || t.rejections > 0 { // else a new connection may be there at once
		wait = c.backoff(max(1, t.rejections), e.RetryAfter)
	}
	return wait, now-t.firstFailureAt < timeLimit
}

// backoff returns the wait before try number try+1: doubling, drawn between half and all, and at least what the broker
// named.
func (c *Client) backoff(try int, minWait time.Duration) time.Duration {
	r := &c.config.Tuning
	wait := r.MaxBackoff
	if try < 16 {
		wait = min(r.Backoff<<(try-1), r.MaxBackoff)
	}
	if wait > 1 {
		wait = wait/2 + rand.N(wait/2)
	}
	return max(wait, minWait)
}

// sleep waits for d, or until the context or the client ends, which it reports.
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

// waitForRetry waits out a failure as the rule says. An error is what the request ends with.
func (c *Client) waitForRetry(ctx context.Context, t *retryState, r retryMode, op, stream string, failure error) error {
	switch failure.(type) {
	case *CursorError, *HandlerError: // the answer
		return failure
	}
	e := asError(op, stream, failure)
	wait, ok := c.shouldRetry(t, e, r)
	if !ok {
		return e
	}
	if err := c.sleep(ctx, op, stream, wait); err != nil {
		if last := asError(op, stream, err); ctx.Err() != nil {
			last.Message += "; the last try: " + e.Error()
		}
		return err
	}
	return nil
}

// retry does something until it succeeds, or the rule for repeating it ends that.
func retry[T any](
	c *Client, ctx context.Context, r retryMode, op, stream string, do func(context.Context) (T, error),
) (T, error) {
	ctx, cancel := c.withCloseCancel(ctx)
	defer cancel()
	return retryLoop(c, ctx, r, op, stream, do)
}

// retryLoop is retry for what ends with the client by itself, and so needs no context of its own.
func retryLoop[T any](
	c *Client, ctx context.Context, r retryMode, op, stream string, do func(context.Context) (T, error),
) (T, error) {
	var retries retryState
	for {
		result, err := do(ctx)
		if err == nil {
			return result, nil
		}
		if err := c.waitForRetry(ctx, &retries, r, op, stream, err); err != nil {
			return result, err
		}
	}
}
