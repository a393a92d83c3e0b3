package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"sync"
	"sync/atomic"
	"time"

	"felix/core/pace"
	"felix/netio/wire"
	"felix/wal/record"
)

// A Group is one consumer in a consumer group. The consumers of a group share the records of a
// durable stream as a work queue: each record is delivered to one consumer, and is redelivered to
// any consumer if it is not acknowledged. After [GroupSettings.MaxAttempts], the record
// becomes a dead letter. A Group is safe for concurrent use. Its methods block until the broker
// responds or the context ends.
//
// The consumer holds a lease on each record from Messages until the record is settled with Ack,
// Nack or DeadLetter, or released by Close. The lease is renewed automatically, for an hour at
// most. Settling is idempotent and is retried after a lost response. Redrive, Seek, Create and
// Delete are not retried in that case, and fail with ErrOutcomeUnknown.
//
// Messages yields a record only while its lease is certain to last, however long the delivery was in
// transit. After an idle period of half a lease, that costs one round trip to the broker.
//
// A lease survives a lost connection until it expires; [Claim.Context] ends if the lease is lost. A
// delivery counts as an attempt only if Messages has yielded the record. The last attempt of a
// record is delivered to a consumer that holds no other record, because the record may crash that
// consumer.
type Group struct {
	client            *Client
	stream            string
	name              string
	prefetchBytes     int64
	visibilityTimeout time.Duration    // startLeaseLoop may change it, under mu, before the first delivery
	hasOwnPrefetch    bool             // the consumer has the option Prefetch
	hasOwnVisibility  bool             // the consumer has the option Visibility
	hasWorkerPool     bool             // Run has started the consumer
	onLoss            func(*LossError) // nil selects the log
	onOverload        func(error)      // nil selects the log

	ctx              context.Context // canceled by Close or by a fatal error; the cause is an *Error
	cancel           context.CancelCauseFunc
	startOnce        sync.Once // starts the goroutines in the first Messages; Close disables it
	wg               sync.WaitGroup
	recordsReady     chan struct{} // capacity 1; signals that queue may have records
	directAfter      time.Duration // time before which no links are opened; owned by consumeLoop
	leaseLoopStarted bool          // owned by consumeLoop

	clock               leaseClock
	nextLeaseCheckNanos atomic.Int64 // on clock; no open lease expires before this time

	// mu guards all following fields.
	mu                   sync.Mutex
	deliveryQueue        []*groupDelivery            // deliveries with records to yield, oldest first
	heldDeliveries       map[*groupDelivery]struct{} // deliveries with open leases
	receivedRecords      uint64                      // total number of records received
	releasedRecords      uint64                      // total number of records settled, released or lost
	pendingSettles       []*settleRequest            // requests without a response, oldest first
	hasConcurrentCallers bool                        // the last response woke several callers, so writes are batched
	activeStream         *consumerStream             // nil while disconnected
	stopped              bool                        // consumeLoop has ended, so settles fail

	prefetch        prefetchLimit
	queuedBytes     int64 // total size of the deliveries in queue
	prefetchPaused  bool  // the application has stopped taking records
	prefetchStopped bool  // Run is shutting down, so prefetchPaused stays set
	// leases whose records the application has received, until the broker is notified
	unreportedAttempts     []*lease
	attemptReportsInFlight int  // frames from reportStartedAttempts that have no response yet
	groupExists            bool // the broker has confirmed that the group exists, so a reconnection does not create it
	// streamMissingUntil is the time, on the scale of Client.elapsed, until which the stream counts as deleted.
	streamMissingUntil time.Duration
	previousMemberIDs  []uint32 // of earlier streams, until their wire.SettleLeave has a response

	bypass renewalBypass

	unreportedOverload error             // see unlockAndReportOverload
	unreportedLosses   map[uint32]uint64 // by shard: lost records that onLoss has not received; nil if none
	// transactedLeases holds the leases that a transaction has settled and whose handlers are still running.
	transactedLeases map[*lease]struct{}
}

// A Claim is a record that is leased to this consumer. Settle it with [Group.Ack], [Group.Nack] or
// [Group.DeadLetter].
type Claim struct {
	Msg
	Attempts int // number of times that a program has received the record, starting at 1

	lease *lease
}

// A DeadLetter identifies a record that a group has stopped delivering. [Group.ReadDeadLetters] also
// returns the record.
type DeadLetter struct {
	Shard  uint32
	Offset Offset
	// Incarnation is the incarnation of the stream that Offset belongs to. DeadLetters sets it. If
	// it is 0, Redrive and Discard apply to the dead letter that has that offset now.
	Incarnation Incarnation
}

// A GroupOption configures a consumer created by [Client.Group].
type GroupOption func(*Group) error

const (
	defaultPrefetch, maxPrefetch                   = 64, 10_000
	defaultVisibilityTimeout, minVisibilityTimeout = 30 * time.Second, time.Second
	defaultPrefetchBytes, maxPrefetchBytes         = 16 << 20, 1 << 40
	// maxAutoRenewDuration is how long a lease is renewed automatically if the program neither
	// settles nor extends it.
	maxAutoRenewDuration = time.Hour
	// maxParallelRequests limits the concurrent requests of one forEachParallel call.
	maxParallelRequests = 64
)

// Prefetch sets the maximum number of unsettled records that the consumer holds, including records
// that are being processed. The range is 1 to 10,000. With 1, no record waits in this consumer
// while another consumer is idle.
//
// The default is 64. If the broker is at least 2 ms away, it grows to the number of records that the
// consumer finishes in four round trips, up to 2,000. If the consumer slows down, it returns the surplus.
//
// If a prefetched record waits for longer than [Visibility], all prefetched records return to the
// group, and no more arrive until the program requests the next record from Messages.
func Prefetch(n int) GroupOption {
	return func(g *Group) error {
		g.prefetch.setRange(n, n)
		g.hasOwnPrefetch = true
		if n < 1 || n > maxPrefetch {
			return fmt.Errorf("invalid prefetch %d; use 1 to %d", n, maxPrefetch)
		}
		return nil
	}
}

// PrefetchBytes limits the bytes of the records that have arrived and that Messages has not yielded
// yet. The default is 16 MiB. At the limit the broker stops sending. The last delivery may exceed
// the limit by up to 512 KiB or by one record, so a record of any size still arrives. If the
// shards have several leaders and records suddenly get larger, one delivery per shard may exceed it.
func PrefetchBytes(n int64) GroupOption {
	return func(g *Group) error {
		if n < 1 || n > maxPrefetchBytes {
			return fmt.Errorf("invalid prefetch size of %d bytes; use 1 to %d", n, int64(maxPrefetchBytes))
		}
		g.prefetchBytes = n
		return nil
	}
}

// Visibility sets the duration of this consumer's leases, also known as the visibility timeout. The
// default is the group's [GroupSettings.Lease], and the minimum for both is 1 second. If a consumer
// crashes or cannot reach the broker, its records are redelivered to other consumers after at most this
// time. It does not limit processing time, because the consumer renews its leases.
func Visibility(d time.Duration) GroupOption {
	return func(g *Group) error {
		g.visibilityTimeout = d
		g.hasOwnVisibility = true
		if d < minVisibilityTimeout {
			return fmt.Errorf("invalid visibility timeout %v; use at least %v", d, minVisibilityTimeout)
		}
		return nil
	}
}

// Group returns a consumer in the named consumer group of a stream. It does not contact the broker,
// and fails only with ErrInvalid for an invalid name or option. The group is created on first use
// and starts at the oldest record; use [Group.Create] to start elsewhere. If Messages was called,
// close the consumer before closing the client.
func (c *Client) Group(stream, name string, opts ...GroupOption) (*Group, error) {
	g := &Group{
		client: c, stream: stream, name: name, visibilityTimeout: defaultVisibilityTimeout,
		prefetchBytes: defaultPrefetchBytes,
		recordsReady:  make(chan struct{}, 1), heldDeliveries: make(map[*groupDelivery]struct{}),
	}
	g.clock.start = c.createdAt
	g.prefetch.group = g
	g.prefetch.setRange(defaultPrefetch, maxTunedPrefetch)
	problems := []error{record.CheckName("stream", stream), record.CheckName("group", name)}
	for _, option := range opts {
		problems = append(problems, option(g))
	}
	if err := errors.Join(problems...); err != nil {
		return nil, invalidf("group", stream, "%v", err)
	}
	g.ctx, g.cancel = context.WithCancelCause(c.callCtx)
	return g, nil
}

// Messages iterates over the records that are delivered to this consumer from all shards, blocking
// while there are none. The caller owns the data of each Claim. Several goroutines may iterate at
// once, and each record goes to one of them. Records that a loop leaves unread remain available to
// the next loop.
//
// An error ends the iteration. It is the context's error, ErrClosed after Close, ErrGroupDeleted if
// the group was deleted, ErrStreamDeleted if the stream was deleted, or the failure that stopped the consumer.
// Records that the stream deletes before they are finished do not end the iteration; see [OnLoss]. Neither does an
// [ErrOverloaded], such as that of a full disk: the consumer logs it with [slog.Default] every 30 s, and retries.
func (g *Group) Messages(ctx context.Context) iter.Seq2[Claim, error] {
	return func(yield func(Claim, error) bool) {
		g.startOnce.Do(func() { g.spawn(g.consumeLoop) })
		for {
			m, err := g.nextClaim(ctx)
			if !yield(m, err) || err != nil {
				return
			}
		}
	}
}

// nextClaim blocks until a record can be yielded, ctx ends or the consumer stops.
func (g *Group) nextClaim(ctx context.Context) (Claim, error) {
	for {
		if ctx.Err() != nil {
			g.wakeReader() // pass on a wake-up that this call may have consumed
			return Claim{}, context.Cause(ctx)
		}
		if g.ctx.Err() != nil {
			return Claim{}, g.stopCause()
		}
		g.mu.Lock()
		if g.unreportedLosses != nil {
			g.unlockAndReportLosses()
			continue
		}
		if g.unreportedOverload != nil {
			g.unlockAndReportOverload()
			continue
		}
		g.prefetchPaused = g.prefetchStopped
		m, more := g.dequeueClaim()
		g.updatePrefetchWindow()
		if more {
			g.wakeReader()
		}
		if m.lease != nil {
			if g.startAttempt(ctx, m.lease) {
				return m, nil
			}
			continue
		}
		g.unlockAndFlush(false)
		select {
		case <-g.recordsReady:
		case <-ctx.Done():
		case <-g.ctx.Done():
		}
	}
}

// stopCause returns the reason why the consumer has stopped. g.ctx must have ended.
func (g *Group) stopCause() error {
	if e, ok := errors.AsType[*Error](context.Cause(g.ctx)); ok {
		return e
	}
	return closedError("group", g.stream)
}

// wakeReader wakes one goroutine that is waiting in nextClaim. It does not block.
func (g *Group) wakeReader() { pace.Wake(g.recordsReady) }

// dequeueClaim removes and returns the next queued record whose lease is still open, or a zero
// Claim if there is none or if that record awaits a renewal. more reports whether the queue may hold
// further records to yield now. The caller must hold g.mu.
func (g *Group) dequeueClaim() (m Claim, more bool) {
	done, isWaiting := g.releasedRecords, false
	for m.lease == nil && len(g.deliveryQueue) > 0 {
		h := g.deliveryQueue[0]
		if next := &h.leases[h.unreadEvents.BaseOffset-h.baseOffset]; next.open && next.awaitsRenewal {
			isWaiting = true
			break
		}
		m = h.nextClaim(g.stream)
		g.expireIfDue(m.lease, g.clock.now())
		if !m.lease.open {
			m = Claim{}
		}
		if h.openLeases == 0 || h.unreadEvents.Count == 0 {
			g.freeQueuedBytes(h)
			g.deliveryQueue[0] = nil
			g.deliveryQueue = g.deliveryQueue[1:]
		}
	}
	if g.releasedRecords != done {
		g.enqueueSettle(&settleRequest{}) // lets the broker replace the expired records
	}
	return m, len(g.deliveryQueue) > 0 && !isWaiting
}

// startAttempt reports to the broker that the program is about to receive a record, and returns
// whether the record may be yielded. It waits for the broker only for a redelivered record. The
// caller must hold g.mu, which startAttempt releases.
func (g *Group) startAttempt(ctx context.Context, l *lease) bool {
	if l.delivery.redelivered {
		l.attemptReported = true
		err := g.sendAndWait(ctx, "group consume", &settleRequest{op: wire.SettleStart, leases: []*lease{l}})
		err = cmp.Or(err, ctx.Err())
		g.mu.Lock()
		g.expireIfDue(l, g.clock.now())
		if l.open && err != nil {
			g.releaseLeases(l)
		}
	}
	l.passedToApplication = l.open
	yielded := l.passedToApplication
	if yielded {
		l.renewUntil = g.clock.now() + maxAutoRenewDuration
	}
	if yielded && !l.delivery.redelivered {
		g.unreportedAttempts = append(g.unreportedAttempts, l)
		if g.attemptReportsInFlight == 0 {
			g.reportStartedAttempts()
		}
	}
	// Write now, since the program may crash as soon as it has the record.
	g.unlockAndFlush(true)
	return yielded
}

// spawn runs f in a goroutine that Close waits for.
func (g *Group) spawn(f func()) {
	g.wg.Add(1)
	if !g.client.spawn(func() {
		defer g.wg.Done()
		f()
	}) {
		g.wg.Done()
	}
}

func (g *Group) getStreamState() *streamOrCache {
	return g.client.getStreamState(g.client.config.namespace, g.stream)
}

func (g *Group) wireScope(shard uint32) wire.GroupScope {
	return wire.GroupScope{Scope: g.client.wireScope(g.stream), Shard: shard, Group: g.name}
}

func (g *Group) newRequest(m wire.Message, id *uint64, shard uint32, mode retryMode) *request {
	return &request{message: m, requestID: id, target: g.getStreamState(), shard: shard, retryMode: mode}
}

// Ack acknowledges records so that they are not delivered again. It blocks until the
// acknowledgement is as durable as a publish to the stream.
//
// The error is ErrStaleClaim if one of the records has been redelivered, even if another consumer
// has finished it by now. The other records are still acknowledged. If a response was lost and the
// lease expired before the resent request was confirmed, the error matches both ErrStaleClaim and
// ErrOutcomeUnknown.
func (g *Group) Ack(ctx context.Context, claims ...Claim) error {
	return g.settle(ctx, "group ack", wire.SettleAck, 0, claims)
}

// Nack returns a record to the group for redelivery after delay. A delay of 0 selects the group's
// retry backoff, which by default starts at 1 s and doubles with each attempt up to a minute. Nack
// succeeds even if the record has already been redelivered to another consumer, except in a
// key-ordered group. There the error is ErrStaleClaim, because later records of the key may have run.
//
// The error is ErrInvalid if delay exceeds the broker's limit, which is 12 hours by default, or is not shorter than the
// stream's retention by age. The record is then redelivered after its lease has expired.
func (g *Group) Nack(ctx context.Context, m Claim, delay time.Duration) error {
	err := g.settle(ctx, "group nack", wire.SettleNack, max(delay, 0), []Claim{m})
	if !errors.Is(err, ErrStaleClaim) {
		return err
	}
	describe := &wire.GroupRequest{Type: wire.TypeGroupDescribe, GroupScope: g.wireScope(m.Shard)}
	q := g.newRequest(describe, &describe.RequestID, m.Shard, retryIdempotent)
	if info, failed := g.client.sendRequest[*wire.GroupInfo](ctx, q); failed == nil && !info.Details.Settings.OrderByKey {
		return nil
	}
	return err
}

// DeadLetter makes a record a dead letter immediately. It is not delivered again unless Redrive is
// called. The errors are the same as for Ack.
func (g *Group) DeadLetter(ctx context.Context, m Claim) error {
	return g.settle(ctx, "group dead letter", wire.SettleDeadLetter, 0, []Claim{m})
}

// Extend makes the lease on a record last for at least d from now, even if this consumer crashes or
// loses its connection. If the consumer is still running when d has passed, it renews the lease
// automatically for up to one more hour. The error is ErrStaleClaim if the record was already
// settled or its lease was lost.
func (g *Group) Extend(ctx context.Context, m Claim, d time.Duration) error {
	if d < time.Millisecond {
		return invalidf("group extend", g.stream, "invalid extension %v; use at least 1ms", d)
	}
	err := g.settle(ctx, "group extend", wire.SettleExtend, d, []Claim{m})
	if err == nil {
		g.mu.Lock()
		defer g.mu.Unlock()
		m.lease.renewUntil = max(m.lease.renewUntil, g.clock.now()+d+maxAutoRenewDuration)
	}
	return err
}

// Close ends Messages and releases all unsettled records. Prefetched records become available
// immediately and use no attempt. A record that Messages has yielded is treated as if Nack had been
// called, so let workers finish first.
//
// Close waits for the broker for at most Tuning.CloseTimeout (5 s by default); leases that could
// not be released expire. It always returns nil and may be called more than once.
func (g *Group) Close() error {
	g.startOnce.Do(func() {})
	g.cancel(closedError("group", g.stream))
	late := time.AfterFunc(g.client.config.CloseTimeout, func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		if g.activeStream != nil {
			g.activeStream.abort()
		}
	})
	defer late.Stop()
	g.wg.Wait()
	return nil
}

// forEachParallel calls fn for each of the items, with up to maxParallelRequests calls at a time.
// It waits for all calls and returns the first error in slice order.
func forEachParallel[T any](items []T, fn func(T) error) error {
	return forEachWithParallelism(items, maxParallelRequests, fn)
}

// forEachWithParallelism is like forEachParallel, with at most the given number of concurrent calls. With 1,
// the calls are in the order of items.
func forEachWithParallelism[T any](items []T, parallelism int, fn func(T) error) error {
	if len(items) == 1 {
		return fn(items[0])
	}
	errs := make([]error, len(items))
	var last atomic.Int64
	var wg sync.WaitGroup
	for range min(len(items), parallelism) {
		wg.Go(func() {
			for i := last.Add(1) - 1; i < int64(len(items)); i = last.Add(1) - 1 {
				errs[i] = fn(items[i])
			}
		})
	}
	wg.Wait()
	return cmp.Or(errs...)
}
