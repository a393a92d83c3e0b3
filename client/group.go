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

	"felix/netio/wire"
	"felix/wal/record"
)

// A Group is a consumer of a group. The consumers of a group share the work of a durable stream: each record goes to
// one of them, and to any of them again when it is not acked. After 5 attempts, or as the broker is set, it becomes a
// dead letter. All methods may be called from any goroutine, and wait for the broker until their context ends.
//
// The consumer holds a lease on each record from Messages until the record is settled with Ack, Nack or DeadLetter, or
// released by Close. The lease is renewed automatically, for an hour at most. These requests are sent again after a
// lost response, which is harmless. Redrive, Seek, Create and Delete are not, and end with ErrOutcomeUnknown.
//
// A lease survives a lost connection until it expires; Claim.Context ends if it is lost. A delivery counts as an
// attempt only if Messages has yielded the record. The last attempt of a record is delivered alone, to a consumer that
// holds no other record, because it may crash that consumer.
type Group struct {
	client        *Client
	stream        string
	name          string
	prefetch      int
	prefetchBytes int64
	visibility    time.Duration

	ctx       context.Context // ends with Close, or with an *Error as its cause when no more records come
	cancel    context.CancelCauseFunc
	startOnce sync.Once // of the first Messages, or Close
	wg        sync.WaitGroup
	ready     chan struct{} // capacity 1: there may be records to take

	mu                               sync.Mutex
	queue                            []*groupDelivery            // may have records that nobody has taken, oldest first; guarded by mu
	held                             map[*groupDelivery]struct{} // with records that the consumer has not done with; guarded by mu
	receivedRecords, releasedRecords uint64                      // records that came, and those it has done with; guarded by mu
	pendingSettles                   []*settleRequest            // that have no answer, oldest first; guarded by mu
	concurrentCallers                bool                        // several had their answers at once, and ask again together; guarded by mu
	activeStream                     *consumerStream             // nil while there is none; guarded by mu
	stopped                          bool                        // nothing is asked any more; guarded by mu

	// mu also guards the following fields.
	queuedBytes      int64    // of the deliveries in queue
	paused           bool     // the program has stopped taking records, so prefetching is suspended
	unreportedStarts []*lease // yielded and not yet reported to the broker
	startsInFlight   int      // frames from sendStarts that have no response yet
	attached         bool     // the broker has confirmed that the group exists, so a reconnection does not create it
	previousMember   uint32   // the member of an earlier stream, until wire.SettleLeave is sent; 0 for none
}

// A Claim is a record that was handed out to this consumer.
type Claim struct {
	Msg
	Attempts int // how often a program has received the record, this time included

	lease *lease
}

// A DeadLetter is a record that a group has given up. ReadPage has it for as long as the stream keeps it.
type DeadLetter struct {
	Shard  uint32
	Offset Offset
	// Incarnation is the incarnation of the stream that Offset belongs to. DeadLetters sets it. If it
	// is 0, Redrive and Discard apply to whichever dead letter has that offset now.
	Incarnation Incarnation
}

// A GroupOption changes how a Group consumes.
type GroupOption func(*Group) error

const (
	defaultPrefetch, maxPrefetch           = 64, 10_000
	defaultVisibility, minVisibility       = 30 * time.Second, time.Second
	defaultPrefetchBytes, maxPrefetchBytes = 16 << 20, 1 << 40
	// maxExtension is how long a claim is extended of which nothing is heard.
	maxExtension = time.Hour
	// maxParallelRequests bounds the requests of one call that are under way.
	maxParallelRequests = 64
)

// Prefetch is how many records the consumer has at a time, with those that are worked on: 64 without it, at most
// 10,000. With 1 none waits here that another consumer could take. If a prefetched record waits for longer than
// Visibility, all prefetched records return to the group, and no more arrive until Messages is asked for the next one.
func Prefetch(n int) GroupOption {
	return func(g *Group) error {
		if g.prefetch = n; n < 1 || n > maxPrefetch {
			return fmt.Errorf("prefetch %d; give 1 to %d", n, maxPrefetch)
		}
		return nil
	}
}

// PrefetchBytes limits the bytes of the records that have arrived and that Messages has not yielded yet. The default
// is 16 MiB. At the limit the broker stops sending. The last delivery may exceed the limit by up to 512 KiB or by one
// record, so a record of any size still arrives.
func PrefetchBytes(n int64) GroupOption {
	return func(g *Group) error {
		if n < 1 || n > maxPrefetchBytes {
			return fmt.Errorf("prefetch of %d bytes; give 1 to %d", n, int64(maxPrefetchBytes))
		}
		g.prefetchBytes = n
		return nil
	}
}

// Visibility is the duration of a lease: 30 s by default, at least 1 s. The records of a consumer that has crashed or
// cannot reach the broker go to others after at most this time. It does not limit the work on a record, because the
// consumer renews its leases.
func Visibility(d time.Duration) GroupOption {
	return func(g *Group) error {
		if g.visibility = d; d < minVisibility {
			return fmt.Errorf("visibility %v; give at least %v", d, minVisibility)
		}
		return nil
	}
}

// Group returns a consumer of a group of the stream's. The group begins with the oldest record when it is first used;
// see Create. Group sends nothing. Close the consumer, before the client, when Messages was called.
func (c *Client) Group(stream, name string, opts ...GroupOption) (*Group, error) {
	g := &Group{
		client: c, stream: stream, name: name, prefetch: defaultPrefetch, visibility: defaultVisibility,
		prefetchBytes: defaultPrefetchBytes,
		ready:         make(chan struct{}, 1), held: make(map[*groupDelivery]struct{}),
	}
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

// Messages ranges over the records that the group has for this consumer, from all shards. An error is the last: the
// context's, ErrClosed after Close, ErrGroupDeleted after the group was deleted, or why
// no more can come. Several goroutines may range at once, each over other
// records; those that a loop leaves unread are for the next one.
func (g *Group) Messages(ctx context.Context) iter.Seq2[Claim, error] {
	return func(yield func(Claim, error) bool) {
		g.startOnce.Do(func() {
			g.spawn(g.consumeLoop)
			g.spawn(g.leaseLoop)
		})
		for {
			m, err := g.nextClaim(ctx)
			if !yield(m, err) || err != nil {
				return
			}
		}
	}
}

func (g *Group) nextClaim(ctx context.Context) (Claim, error) {
	for {
		if ctx.Err() != nil {
			g.wakeReader() // another loop, in the place of this one
			return Claim{}, context.Cause(ctx)
		}
		if g.ctx.Err() != nil {
			var e *Error
			if errors.As(context.Cause(g.ctx), &e) {
				return Claim{}, e
			}
			return Claim{}, closedError("group", g.stream)
		}
		g.mu.Lock()
		g.paused = false
		m, more := g.dequeueClaim()
		g.updateWindow()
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
		case <-g.ready:
		case <-ctx.Done():
		case <-g.ctx.Done():
		}
	}
}

// wakeReader has somebody look for records.
func (g *Group) wakeReader() {
	select {
	case g.ready <- struct{}{}:
	default:
	}
}

// dequeueClaim returns the next record that is still leased, if there is one, and whether there may be more. The mutex is held.
func (g *Group) dequeueClaim() (m Claim, more bool) {
	done := g.releasedRecords
	for m.lease == nil && len(g.queue) > 0 {
		h := g.queue[0]
		m = h.nextClaim(g.stream)
		g.expireIfDue(m.lease, g.client.elapsed())
		if !m.lease.open {
			m = Claim{}
		}
		if h.openLeases == 0 || h.events.Count == 0 {
			g.freeQueuedBytes(h)
			g.queue[0] = nil
			g.queue = g.queue[1:]
		}
	}
	if g.releasedRecords != done {
		g.enqueueSettle(&settleRequest{}) // tells the broker that it may replace the expired records
	}
	return m, len(g.queue) > 0
}

// startAttempt reports to the broker that the program receives a record, and returns whether the record may be yielded. It
// waits for the broker only for a redelivered record. It is called with the mutex held and releases it.
func (g *Group) startAttempt(ctx context.Context, l *lease) bool {
	if l.delivery.redelivered {
		l.startSent = true
		err := g.sendAndWait(ctx, "group consume", &settleRequest{op: wire.SettleStart, leases: []*lease{l}})
		g.mu.Lock()
		g.expireIfDue(l, g.client.elapsed())
		if l.open && (err != nil || ctx.Err() != nil) {
			g.releaseLeases(l)
		}
	}
	l.yielded = l.open
	yielded := l.yielded
	if yielded {
		l.renewUntil = g.client.elapsed() + maxExtension
	}
	if yielded && !l.delivery.redelivered {
		g.unreportedStarts = append(g.unreportedStarts, l)
		if g.startsInFlight == 0 {
			g.sendStarts()
		}
	}
	g.unlockAndFlush(true) // the program may crash as soon as it has the record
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

func (g *Group) topic() *topic { return g.client.streamTopic(g.client.config.namespace, g.stream) }

func (g *Group) scope(shard uint32) wire.GroupScope {
	return wire.GroupScope{Scope: g.client.scope(g.stream), Shard: shard, Group: g.name}
}

func (g *Group) newRequest(m wire.Message, id *uint64, shard uint32, required wire.Features, mode retryMode) *request {
	return &request{
		message: m, id: id, topic: g.topic(), shard: shard, requiredFeatures: wire.FeatureConsumerGroup | required, retryMode: mode,
	}
}

// Ack finishes records: they are not handed out again. It returns when that is as durable as what is published to the
// stream. The error is ErrStaleClaim if one of them was redelivered since, even if another consumer has finished it by
// now; the others are finished all the same. If a response was lost and the lease expired before the request could be
// repeated, the error matches both ErrStaleClaim and ErrOutcomeUnknown.
func (g *Group) Ack(ctx context.Context, claims ...Claim) error {
	return g.settle(ctx, "group ack", wire.SettleAck, 0, claims)
}

// Nack gives a record back, to be handed out again after a delay. With 0 that is the group's retry delay for the
// attempt; by default 1 s, doubling up to a minute. It is no error when another consumer has the record by now.
func (g *Group) Nack(ctx context.Context, m Claim, delay time.Duration) error {
	err := g.settle(ctx, "group nack", wire.SettleNack, max(delay, 0), []Claim{m})
	if errors.Is(err, ErrStaleClaim) {
		return nil
	}
	return err
}

// DeadLetter gives a record up: it is handed out again only after Redrive. The error is as with Ack.
func (g *Group) DeadLetter(ctx context.Context, m Claim) error {
	return g.settle(ctx, "group dead letter", wire.SettleDeadLetter, 0, []Claim{m})
}

// Extend makes the lease on a record last for at least d from now, even if this consumer crashes or loses its
// connection. A live consumer renews it for an hour after that. The error is ErrStaleClaim if the
// record was already settled or its lease was lost.
func (g *Group) Extend(ctx context.Context, m Claim, d time.Duration) error {
	if d < time.Millisecond {
		return invalidf("group extend", g.stream, "by %v; give at least 1ms", d)
	}
	err := g.settle(ctx, "group extend", wire.SettleExtend, d, []Claim{m})
	if err == nil {
		g.mu.Lock()
		defer g.mu.Unlock()
		m.lease.renewUntil = max(m.lease.renewUntil, g.client.elapsed()+d+maxExtension)
	}
	return err
}

// Close ends Messages and releases all records that are not settled. Prefetched records are available at once and use
// no attempt. A record that Messages has yielded is treated as by Nack, so workers should have finished before. Close
// waits for the broker, 5 s at most or as Tuning.CloseTimeout says; leases that could not be released expire. Calling
// it again does nothing.
func (g *Group) Close() error {
	g.startOnce.Do(func() {})
	g.cancel(closedError("group", g.stream))
	late := time.AfterFunc(g.client.config.CloseTimeout, func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		if g.activeStream != nil {
			g.activeStream.io.abort()
		}
	})
	defer late.Stop()
	g.wg.Wait()
	return nil
}

// forEachParallel does something with each of all, maxParallelRequests at a time. It returns the first error.
func forEachParallel[T any](all []T, do func(T) error) error {
	if len(all) == 1 {
		return do(all[0])
	}
	errs := make([]error, len(all))
	var last atomic.Int64
	var wg sync.WaitGroup
	for range min(len(all), maxParallelRequests) {
		wg.Go(func() {
			for i := last.Add(1) - 1; i < int64(len(all)); i = last.Add(1) - 1 {
				errs[i] = do(all[i])
			}
		})
	}
	wg.Wait()
	return cmp.Or(errs...)
}
