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
)

// A Group is a consumer of a group. The consumers of a group share the work of a durable stream: each record goes to
// one of them, and to any of them again when it is not acked. After 5 attempts, or as the broker is set, it becomes a
// dead letter. All methods may be called from any goroutine, and wait for the broker until their context ends.
//
// What Messages hands out is this consumer's until it is settled, with Ack, Nack or DeadLetter, or given back by Close:
// its claim is extended meanwhile, for an hour at most. These requests are sent again after a lost answer, which
// changes nothing more. Redrive, Seek, Create and Delete are not, and end with ErrOutcomeUnknown.
//
// A consumer whose connection is lost keeps what it works on, unless another one gets it meanwhile. A record that may
// take its consumer down, since its next attempt is the last one, comes when the consumer has nothing else, and alone.
type Group struct {
	client     *Client
	stream     string
	name       string
	prefetch   int
	visibility time.Duration

	ctx    context.Context // ends with Close, or with an *Error as its cause when no more records come
	cancel context.CancelCauseFunc
	begin  sync.Once // of the first Messages, or Close
	wg     sync.WaitGroup
	ready  chan struct{} // capacity 1: there may be records to take

	mu        sync.Mutex
	queue     []*handOut            // may have records that nobody has taken, oldest first; guarded by mu
	held      map[*handOut]struct{} // with records that the consumer has not done with; guarded by mu
	got, done uint64                // records that came, and those it has done with; guarded by mu
	asked     []*settling           // that have no answer, oldest first; guarded by mu
	crowd     bool                  // several had their answers at once, and ask again together; guarded by mu
	link      *consumerStream       // nil while there is none; guarded by mu
	finished  bool                  // nothing is asked any more; guarded by mu
}

// A Claim is a record that was handed out to this consumer.
type Claim struct {
	Msg
	Attempts int // how often the record was handed out, this time included

	from *handOut
}

// A DeadLetter is a record that a group has given up. ReadPage has it for as long as the stream keeps it.
type DeadLetter struct {
	Shard  uint32
	Offset Offset
}

// A GroupOption changes how a Group consumes.
type GroupOption func(*Group) error

const (
	defaultPrefetch, maxPrefetch       = 64, 10_000
	defaultVisibility, leastVisibility = 30 * time.Second, time.Second
	// maxExtension is how long a claim is extended of which nothing is heard.
	maxExtension = time.Hour
	// sentAtOnce bounds the requests of one call that are under way.
	sentAtOnce = 64
)

// Prefetch is how many records the consumer has at a time, with those that are worked on: 64 without it, at most
// 10,000. With 1 none waits here that another consumer could take.
func Prefetch(n int) GroupOption {
	return func(g *Group) error {
		if g.prefetch = n; n < 1 || n > maxPrefetch {
			return fmt.Errorf("prefetch %d; give 1 to %d", n, maxPrefetch)
		}
		return nil
	}
}

// Visibility is how long after the end of a consumer its records go to others: 30 s without it, at least 1 s. It does
// not bound the work on a record.
func Visibility(d time.Duration) GroupOption {
	return func(g *Group) error {
		if g.visibility = d; d < leastVisibility {
			return fmt.Errorf("visibility %v; give at least %v", d, leastVisibility)
		}
		return nil
	}
}

// Group returns a consumer of a group of the stream's. The group begins with the oldest record when it is first used;
// see Create. Group sends nothing. Close the consumer, before the client, when Messages was called.
func (c *Client) Group(stream, name string, opts ...GroupOption) (*Group, error) {
	g := &Group{
		client: c, stream: stream, name: name, prefetch: defaultPrefetch, visibility: defaultVisibility,
		ready: make(chan struct{}, 1), held: make(map[*handOut]struct{}),
	}
	problems := []error{wire.CheckName("stream", stream), wire.CheckName("group", name)}
	for _, option := range opts {
		problems = append(problems, option(g))
	}
	if err := errors.Join(problems...); err != nil {
		return nil, invalidf("group", stream, "%v", err)
	}
	g.ctx, g.cancel = context.WithCancelCause(c.calls)
	return g, nil
}

// Messages ranges over the records that the group has for this consumer, from all shards. An error is the last: the
// context's, ErrClosed after Close, or why no more can come. Several goroutines may range at once, each over other
// records; those that a loop leaves unread are for the next one.
func (g *Group) Messages(ctx context.Context) iter.Seq2[Claim, error] {
	return func(yield func(Claim, error) bool) {
		g.begin.Do(func() {
			g.spawn(g.run)
			g.spawn(g.keep)
		})
		for {
			m, err := g.next(ctx)
			if !yield(m, err) || err != nil {
				return
			}
		}
	}
}

func (g *Group) next(ctx context.Context) (Claim, error) {
	for {
		if ctx.Err() != nil {
			g.wake() // another loop, in the place of this one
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
		m, more := g.take()
		g.mu.Unlock()
		if more {
			g.wake()
		}
		if m.from != nil {
			return m, nil
		}
		select {
		case <-g.ready:
		case <-ctx.Done():
		case <-g.ctx.Done():
		}
	}
}

// wake has somebody look for records.
func (g *Group) wake() {
	select {
	case g.ready <- struct{}{}:
	default:
	}
}

// take returns the next record that is still the consumer's, if there is one, and whether there may be more. The mutex
// is held.
func (g *Group) take() (m Claim, more bool) {
	for m.from == nil && len(g.queue) > 0 {
		h := g.queue[0]
		if h.left == 0 || h.events.Count == 0 {
			g.queue[0] = nil
			g.queue = g.queue[1:]
			continue
		}
		m = h.next(g.stream)
	}
	return m, len(g.queue) > 0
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

func (g *Group) topic() *topic { return g.client.topicFor(g.client.config.namespace, g.stream) }

func (g *Group) scope(shard uint32) wire.GroupScope {
	return wire.GroupScope{Scope: g.client.scope(g.stream), Shard: shard, Group: g.name}
}

func (g *Group) request(m wire.Message, id *uint64, shard uint32, needs wire.Features, repeat repetition) *request {
	return &request{
		message: m, id: id, topic: g.topic(), shard: shard, needs: wire.FeatureConsumerGroup | needs, repeat: repeat,
	}
}

// Ack finishes records: they are not handed out again. It returns when that is as durable as what is published to the
// stream. The error is ErrStaleClaim when one of them was handed out to another consumer since; the others are finished
// all the same.
func (g *Group) Ack(ctx context.Context, claims ...Claim) error {
	return g.settle(ctx, "group ack", wire.SettleAck, 0, claims)
}

// Nack gives a record back, to be handed out again after a delay. With 0 that is what the group has for the attempt, or
// at once. It is no error when another consumer has the record by now.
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

// Extend keeps a record for d from now on, whatever becomes of this consumer, and for as long as it lives for an hour
// more. Only work that takes longer than an hour needs it. The error is as with Ack.
func (g *Group) Extend(ctx context.Context, m Claim, d time.Duration) error {
	if d < time.Millisecond {
		return invalidf("group extend", g.stream, "by %v; give at least 1ms", d)
	}
	err := g.settle(ctx, "group extend", wire.SettleExtend, d, []Claim{m})
	if err == nil {
		g.mu.Lock()
		defer g.mu.Unlock()
		if m.from.longer == nil {
			m.from.longer = make(map[Offset]time.Time)
		}
		m.from.longer[m.Offset] = time.Now().Add(d)
	}
	return err
}

// Close ends Messages and gives back all that is not settled, which others get at once and as one more attempt. Workers
// should have finished before. It waits for the broker, 5 s at most or as Tuning.CloseTimeout says; what could not be
// given back goes to others when Visibility has passed. Calling it again does nothing.
func (g *Group) Close() error {
	g.begin.Do(func() {})
	g.cancel(closedError("group", g.stream))
	late := time.AfterFunc(g.client.config.CloseTimeout, func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		if g.link != nil {
			g.link.io.abort()
		}
	})
	defer late.Stop()
	g.wg.Wait()
	return nil
}

// atOnce does something with each of all, sentAtOnce at a time. It returns the first error.
func atOnce[T any](all []T, do func(T) error) error {
	if len(all) == 1 {
		return do(all[0])
	}
	errs := make([]error, len(all))
	var last atomic.Int64
	var wg sync.WaitGroup
	for range min(len(all), sentAtOnce) {
		wg.Go(func() {
			for i := last.Add(1) - 1; i < int64(len(all)); i = last.Add(1) - 1 {
				errs[i] = do(all[i])
			}
		})
	}
	wg.Wait()
	return cmp.Or(errs...)
}
