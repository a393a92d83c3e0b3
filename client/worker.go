package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/netio/wire"
)

// This file implements Group.Run. Workers call the handler and queue its results. Settlers send all
// queued results together, so that no worker waits for a commit.

const (
	defaultGracePeriod = 30 * time.Second
	// prefetchPerWorker is the default of Prefetch for each worker of Run. The spare records keep the
	// workers busy while acks and deliveries are committed.
	prefetchPerWorker = 4
	// settlerCount is the number of batches of results that may wait for the broker at a time.
	settlerCount = 4
)

// ErrGracePeriodExpired is returned by [Group.Run] if handlers were still running at the end of the grace
// period. It is also the cause with which their contexts end.
var ErrGracePeriodExpired = errors.New("client: the grace period expired while handlers were running")

// A RunOption configures [Group.Run].
type RunOption func(*workerPool) error

// Workers sets how many handlers run at a time. The range is 1 to 10,000, and the default is 1.
func Workers(n int) RunOption {
	return func(p *workerPool) error {
		if n < 1 || n > maxPrefetch {
			return fmt.Errorf("invalid worker count %d; use 1 to %d", n, maxPrefetch)
		}
		p.concurrency = n
		return nil
	}
}

// GracePeriod sets how long handlers may continue after the context of Run has ended. The default is 30 s.
func GracePeriod(d time.Duration) RunOption {
	return func(p *workerPool) error {
		if d < 0 {
			return fmt.Errorf("invalid grace period %v; it must not be negative", d)
		}
		p.gracePeriod = d
		return nil
	}
}

// OnError sets the function that receives the errors that do not stop Run: errors and panics of the
// handler, results that the broker did not accept, and a [LossError] unless the consumer has [OnLoss]. It also receives
// an [ErrOverloaded] every 30 s while the broker cannot deliver records, for example because its disk is full.
// Several goroutines may call report at once. By default, these errors are logged with [slog.Default].
func OnError(report func(error)) RunOption {
	return func(p *workerPool) error {
		if report == nil {
			return errors.New("the function of OnError is nil")
		}
		p.report = report
		return nil
	}
}

// A settleError is an error of a handler that selects how its record is settled.
type settleError struct {
	error
	op    wire.SettleOp
	delay time.Duration
}

func (e *settleError) Unwrap() error { return e.error }

// RedeliverAfter wraps the error of a handler, so that [Group.Run] redelivers the record after delay
// instead of the group's retry delay. The attempt counts as failed. The broker rejects the same delays as
// for [Group.Nack], and Run then reports that error. RedeliverAfter returns nil if err is nil.
func RedeliverAfter(delay time.Duration, err error) error {
	if err == nil {
		return nil
	}
	return &settleError{error: err, op: wire.SettleNack, delay: max(delay, time.Millisecond)}
}

// Permanent wraps the error of a handler, so that [Group.Run] makes the record a dead letter without
// further attempts. It returns nil if err is nil.
func Permanent(err error) error {
	if err == nil {
		return nil
	}
	return &settleError{error: err, op: wire.SettleDeadLetter}
}

// A workerPool is the state of one call of Group.Run.
type workerPool struct {
	group       *Group
	handler     func(context.Context, Claim) error
	concurrency int
	gracePeriod time.Duration
	report      func(error)

	runningHandlers atomic.Int64
	// results has room for all records that the consumer may hold. Workers block while it is full.
	results chan handlerResult
}

// A handlerResult is a record whose handler has returned, and the operation that settles it.
type handlerResult struct {
	lease *lease
	op    wire.SettleOp
	delay time.Duration
}

// Run calls handler for each record of this consumer, on up to [Workers] goroutines, and blocks until
// ctx ends or the consumer fails. It closes g before it returns. Run can be called once, and not after
// Messages. Unless g has the option [Prefetch], it holds up to 4 records per handler, and at least 64.
// That limit grows on a long link, as Prefetch describes.
//
// Run settles each record by the handler's result, so the handler must not settle it, except with [Tx.Ack]:
//
//   - nil acknowledges the record. The ack is sent in the background, so a crash can repeat records whose
//     handlers have just returned.
//   - An error fails the attempt, as Nack does. [RedeliverAfter] selects the delay, and [Permanent] makes
//     the record a dead letter.
//   - A panic is recovered, and counts as an error that includes the stack trace.
//
// The lease is renewed while the handler runs, for up to an hour unless the handler calls Extend. The
// handler's context has the values of ctx, and ends like [Claim.Context] if the lease is lost.
//
// When ctx ends, Run returns the prefetched records to the group, lets the running handlers finish, settles
// their records, and returns nil. If handlers are still running after [GracePeriod], Run cancels their
// contexts, waits up to Tuning.CloseTimeout for them to return and as long again for the broker, and returns
// [ErrGracePeriodExpired]. Its other errors are the same as for [Group.Messages].
func (g *Group) Run(ctx context.Context, handler func(context.Context, Claim) error, opts ...RunOption) error {
	const op = "group run"
	p := &workerPool{
		group: g, handler: handler, concurrency: 1, gracePeriod: defaultGracePeriod,
		report: func(err error) { slog.Warn("client: worker", "stream", g.stream, "group", g.name, "err", err) },
	}
	if handler == nil {
		return invalidf(op, g.stream, "the handler is nil")
	}
	for _, option := range opts {
		if err := option(p); err != nil {
			return invalidf(op, g.stream, "%v", err)
		}
	}
	started := false
	g.startOnce.Do(func() {
		if !g.hasOwnPrefetch {
			records := min(max(prefetchPerWorker*p.concurrency, defaultPrefetch), maxPrefetch)
			g.prefetch.setRange(records, maxTunedPrefetch)
		}
		if g.onLoss == nil {
			g.onLoss = func(loss *LossError) { p.report(loss) }
		}
		g.onOverload = p.report
		g.hasWorkerPool = true
		g.spawn(g.consumeLoop)
		started = true
	})
	if !started && g.ctx.Err() != nil {
		return closedError(op, g.stream)
	}
	if !started {
		return invalidf(op, g.stream, "Run or Messages was called before; create another consumer with Client.Group")
	}
	p.results = make(chan handlerResult, g.prefetch.maxRecords)
	return p.run(ctx)
}

// run starts the workers and the settlers, and shuts them down when ctx ends or the consumer stops.
func (p *workerPool) run(ctx context.Context) error {
	g := p.group
	handlersDone := make(chan struct{})
	workersExited := startGoroutines(p.concurrency, func() { p.workLoop(ctx) })
	settlersExited := startGoroutines(settlerCount, func() { p.settleLoop(handlersDone) })
	var err error
	select {
	case <-ctx.Done():
	case <-g.ctx.Done():
		err = g.stopCause()
	}
	g.stopPrefetching()
	if !closesWithin(workersExited, p.gracePeriod) && p.runningHandlers.Load() > 0 {
		g.cancelRunningClaims(ErrGracePeriodExpired)
		err = cmp.Or(err, ErrGracePeriodExpired)
	}
	closesWithin(workersExited, g.client.config.CloseTimeout)
	close(handlersDone)
	closesWithin(settlersExited, g.client.config.CloseTimeout)
	g.Close() // fails the batches that still have no response
	<-settlersExited
	return err
}

// startGoroutines runs f on n goroutines, and returns a channel that is closed when all have returned.
func startGoroutines(n int, f func()) <-chan struct{} {
	var wg sync.WaitGroup
	for range n {
		wg.Go(f)
	}
	exited := make(chan struct{})
	go func() {
		wg.Wait()
		close(exited)
	}()
	return exited
}

// closesWithin waits until c is closed, and returns false if that takes longer than timeout.
func closesWithin(c <-chan struct{}, timeout time.Duration) bool {
	timer := time.NewTimer(timeout)
	defer timer.Stop()
	select {
	case <-c:
		return true
	case <-timer.C:
		return false
	}
}

// workLoop handles one record at a time, until ctx ends or the consumer stops.
func (p *workerPool) workLoop(ctx context.Context) {
	for {
		m, err := p.group.nextClaim(ctx)
		if err != nil {
			return
		}
		result := handlerResult{lease: m.lease, op: wire.SettleAck}
		if err := p.callHandler(handlerContext{m.Context(), ctx}, m); err != nil {
			result.op = wire.SettleNack
			if e, ok := errors.AsType[*settleError](err); ok {
				result.op, result.delay = e.op, e.delay
			}
			p.report(fmt.Errorf("handle offset %d of shard %d, attempt %d: %w", m.Offset, m.Shard, m.Attempts, err))
		}
		select {
		case p.results <- result:
		case <-p.group.ctx.Done():
		}
	}
}

// callHandler calls the handler and converts a panic to an error.
func (p *workerPool) callHandler(ctx context.Context, m Claim) (err error) {
	p.runningHandlers.Add(1)
	defer func() {
		p.runningHandlers.Add(-1)
		if value := recover(); value != nil {
			err = fmt.Errorf("panic: %v\n%s", value, debug.Stack())
		}
	}()
	return p.handler(ctx, m)
}

// A handlerContext ends with a lease, and has the values of the context that was passed to Run.
type handlerContext struct {
	context.Context
	values context.Context
}

// Value implements context.Context. It asks the lease's context first, which context.Cause relies on.
func (c handlerContext) Value(key any) any {
	if value := c.Context.Value(key); value != nil {
		return value
	}
	return c.values.Value(key)
}

// settleLoop sends the queued results in batches, until handlersDone is closed and the queue is empty.
func (p *workerPool) settleLoop(handlersDone <-chan struct{}) {
	var batch []handlerResult
	for {
		select {
		case result := <-p.results:
			batch = append(batch, result)
		case <-handlersDone:
		}
		for queued := true; queued && len(batch) < maxRecordsPerSettle; {
			select {
			case result := <-p.results:
				batch = append(batch, result)
			default:
				queued = false
			}
		}
		if len(batch) == 0 {
			return
		}
		p.settleBatch(p.group.dropTransacted(batch))
		clear(batch) // The leases keep their deliveries in memory.
		batch = batch[:0]
	}
}

// settleBatch sends one request for each distinct operation and delay, and waits for the responses.
func (p *workerPool) settleBatch(batch []handlerResult) {
	type request struct {
		op     wire.SettleOp
		delay  time.Duration
		claims []Claim
	}
	// Consecutive offsets are encoded as one range.
	slices.SortFunc(batch, func(a, b handlerResult) int {
		return cmp.Or(cmp.Compare(a.op, b.op), cmp.Compare(a.delay, b.delay),
			cmp.Compare(a.lease.delivery.shard, b.lease.delivery.shard), cmp.Compare(a.lease.offset, b.lease.offset))
	})
	var requests []request
	for i := range batch {
		result := &batch[i]
		if i == 0 || result.op != batch[i-1].op || result.delay != batch[i-1].delay {
			requests = append(requests, request{op: result.op, delay: result.delay})
		}
		last := &requests[len(requests)-1]
		l := result.lease
		last.claims = append(last.claims, Claim{Msg: Msg{Shard: l.delivery.shard, Offset: l.offset}, lease: l})
	}
	_ = forEachParallel(requests, func(r request) error {
		err := p.group.settle(p.group.ctx, "group settle", r.op, r.delay, r.claims)
		// As for Group.Nack, a record that was redelivered needs no nack.
		if err != nil && (r.op != wire.SettleNack || !errors.Is(err, ErrStaleClaim)) {
			p.report(fmt.Errorf("up to %d records may be redelivered: %w", len(r.claims), err))
		}
		return nil
	})
}

// stopPrefetching returns the prefetched records to the group, and ends deliveries for good.
func (g *Group) stopPrefetching() {
	g.mu.Lock()
	g.prefetchStopped = true
	g.prefetchPaused = true
	g.updatePrefetchWindow() // first, or the broker would send the same records back
	g.releasePrefetched()
	g.unlockAndFlush(false)
}

// cancelRunningClaims cancels the contexts of the unsettled records that the program has received.
// Their leases are still renewed.
func (g *Group) cancelRunningClaims(cause error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for l := range g.transactedLeases {
		l.cancelContext(cause)
	}
	for h := range g.heldDeliveries {
		for i := range h.leases {
			if l := &h.leases[i]; l.open && l.passedToApplication {
				l.cancelContext(cause)
			}
		}
	}
}
