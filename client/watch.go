package client

import (
	"context"
	"errors"
	"io"
	"iter"
	"sync"
	"time"
	"unicode/utf8"

	"felix/netio/wire"
)

// WatchOptions say which changes Cache.Watch delivers. The zero value stands for those of all keys, from now on.
type WatchOptions struct {
	Key    string // of this key alone; not with Prefix
	Prefix string // of keys that begin so
	// Retained delivers the values that there are first, and behind the last of them a Change with Synced, also when
	// there are none.
	Retained bool
	// From continues where another watch ended: it holds the first unseen change of each shard, as
	// Positions records it. A watched shard that is missing from a non-nil From may have changed, so it
	// starts with a *GapError and its current values. A shard that the cache does not have ends the
	// watch with ErrIncarnationChanged. Not with Retained.
	From map[uint32]Offset
	// Positions, if not nil, is kept up to date with the position of every watched shard, including
	// idle ones. It is written by the goroutine that ranges over the watch, before each Change is
	// yielded, and covers that Change. A shard is absent until its initial values are complete. It may
	// be the same map as From.
	Positions map[uint32]Offset
}

// A Change is a value that was put, deleted or has expired.
type Change struct {
	Key     string
	Value   []byte    // nil when there is none any more
	Expires time.Time // zero: never
	Shard   uint32
	Offset  Offset // of the change in its shard: the version of the value. Offsets have holes, which hide nothing
	// Synced is set in a Change of no key: all values that there were have been delivered.
	Synced bool
}

// Watch ranges over the changes of a cache, in order per key, until the context ends. A lost connection is made again
// and the watch resumed behind the last change.
//
// A *GapError says that changes of a shard may have been missed: the broker no longer has them, the cache was
// recreated or restored, or the connection was lost during the shard's initial values. Then all values of the
// shard follow, and a Change with Synced: keys of the shard that are not among them were deleted. Any other error is
// the last and says why. No change is delivered until the watch has started on every shard.
func (k *Cache) Watch(ctx context.Context, o WatchOptions) iter.Seq2[Change, error] {
	return func(yield func(Change, error) bool) {
		if err := k.watch(ctx, o, yield); err != nil {
			yield(Change{}, err)
		}
	}
}

const watchOp = "cache watch"

// watch returns nil when yield has had enough.
func (k *Cache) watch(ctx context.Context, o WatchOptions, yield func(Change, error) bool) error {
	t, err := k.topic()
	switch {
	case err != nil:
		return err
	case o.Key != "" && o.Prefix != "":
		return invalidf(watchOp, k.name, "key %q and prefix %q; give one of them", o.Key, o.Prefix)
	case !utf8.ValidString(o.Key + o.Prefix):
		return invalidf(watchOp, k.name, "the key or prefix %q is not valid UTF-8; "+
			"encode binary data as hex or base64", o.Key+o.Prefix)
	case o.Retained && o.From != nil:
		return invalidf(watchOp, k.name, "Retained and From; give one of them")
	}
	r, err := k.client.freshRoute(ctx, t, watchOp)
	if err != nil {
		return err
	}
	if err := r.checkPositions(watchOp, k.name, o.From); err != nil {
		return err
	}
	first, end := uint32(0), r.shards
	if o.Key != "" {
		first = r.shardOf(o.Key, true)
		end = first + 1
	}
	ctx, cancel := k.client.untilClosing(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	arrived := make(chan news, watchQueue)
	starting := int(end - first)      // shards that the broker has not accepted yet
	allStarted := make(chan struct{}) // closed when starting reaches 0
	syncing := make(map[uint32]bool)  // shards whose values are being delivered
	for shard := first; shard < end; shard++ {
		x := &watchedShard{cache: k, topic: t, options: o, shard: shard, retained: o.Retained, news: arrived,
			shardCount: r.shards, allStarted: allStarted}
		x.next, x.started = o.From[shard]
		if o.From != nil && !x.started {
			x.retained = true
			x.missed = true
		}
		if x.retained {
			syncing[shard] = true
		}
		wg.Go(func() { x.run(ctx) })
	}
	for {
		var n news
		select {
		case n = <-arrived:
		case <-ctx.Done():
			if err := context.Cause(ctx); err != ErrClosed {
				return err
			}
			return closedError(watchOp, k.name)
		}
		if n.hasPosition && o.Positions != nil {
			o.Positions[n.Shard] = n.position
		}
		switch {
		case n.started:
			if !n.hasPosition {
				delete(o.Positions, n.Shard)
			}
			starting--
			if starting == 0 {
				close(allStarted)
			}
			continue
		case n.Synced:
			delete(syncing, n.Shard)
			if len(syncing) > 0 {
				continue
			}
		case errors.As(n.err, new(*GapError)):
			syncing[n.Shard] = true
			delete(o.Positions, n.Shard)
		case n.err != nil:
			return n.err
		}
		if !yield(n.Change, n.err) {
			return nil
		}
	}
}

// watchQueue bounds the changes that wait for a slow reader, of all shards together. Beyond it the transport makes the
// broker hold what follows, and then end the watch, which goes on with what its log has.
const watchQueue = 64

// news is what a shard has to tell.
type news struct {
	Change
	err error

	started     bool   // the broker has accepted the shard for the first time; there is no Change
	position    Offset // where the shard resumes once this news is processed
	hasPosition bool
}

// A watchedShard follows one shard. Its goroutine owns it.
type watchedShard struct {
	cache    *Cache
	topic    *topic
	options  WatchOptions
	shard    uint32
	news     chan<- news
	started  bool   // next counts
	next     Offset // the first change not seen
	retained bool   // the values that there are come first, and not all have been delivered
	missed   bool   // the changes from next on are gone, which was not said yet
	begun    bool   // the broker has accepted the watch before
	heard    bool   // something has come since the last failure
	partial  bool   // some but not all initial values were delivered; next is their position

	shardCount uint32 // of the cache, when the watch began
	allStarted <-chan struct{}
	// ahead holds the versions of initial values that are newer than changes still to come.
	ahead map[string]Offset
}

func (x *watchedShard) push(ctx context.Context, n news) {
	n.Shard = x.shard
	n.position = x.next
	n.hasPosition = x.started && !x.retained
	select {
	case x.news <- n: // a select of one case costs a third
		return
	default:
	}
	select {
	case x.news <- n:
	case <-ctx.Done():
	}
}

func (x *watchedShard) run(ctx context.Context) {
	var tried trial
	for {
		err := x.follow(ctx)
		repeat := isHarmless
		if x.begun {
			repeat = resumes
		}
		if x.heard {
			tried, x.heard = trial{}, false
		}
		err = x.cache.client.pass(ctx, &tried, repeat, watchOp, x.cache.name, err)
		if ctx.Err() != nil {
			return
		}
		if err != nil {
			x.push(ctx, news{err: err})
			return
		}
	}
}

var errHistoryGone = errors.New("the broker no longer has the changes that follow")

// follow delivers changes until they end, and returns why.
func (x *watchedShard) follow(ctx context.Context) error {
	t, name := x.topic, x.cache.name
	conn, err := t.connTo(ctx, watchOp, x.shard)
	if x.begun && errors.Is(err, ErrInvalid) {
		return recreated(watchOp, name, "the cache was recreated without shard %d; watch again", x.shard)
	}
	if err != nil {
		return err
	}
	o := &x.options
	events, m, err := conn.control(ctx, &wire.CacheWatch{
		CacheScope: x.cache.scope(), Key: o.Key, HasKey: o.Key != "", Prefix: o.Prefix, HasPrefix: o.Key == "",
		Shard: x.shard, HasShard: o.Key == "",
		Retained: x.retained, FromOffset: x.next, HasFromOffset: x.started && !x.retained,
	})
	if err == nil {
		defer events.free()
		defer events.abort()
	}
	m, err = conn.answer(ctx, watchOp, name, m, err)
	switch m := m.(type) {
	case nil:
		t.route.Store(nil) // another may own the shard by now
		return err
	case *wire.CacheWatchStarted:
		if o.Key == "" && m.Shards != 0 && m.Shards != x.shardCount {
			t.route.Store(nil)
			return recreated(watchOp, name, "the cache was recreated with %d shards instead of %d; watch again",
				m.Shards, x.shardCount)
		}
		if !m.Resnapshot {
			defer context.AfterFunc(ctx, events.abort)()
			events.Write(wire.AppendMessage(nil, &wire.Deliver{}))
			return x.read(ctx, m, events)
		}
	case *wire.SubscribeCursorError:
		if !x.begun {
			return cursorError(watchOp, name, x.shard, m)
		}
	default:
		return errWrongAnswer
	}
	x.retained, x.missed = true, true
	return errHistoryGone
}

// read delivers what comes until the end.
func (x *watchedShard) read(ctx context.Context, started *wire.CacheWatchStarted, events *frameStream) error {
	if !x.started && !x.retained {
		x.started, x.next = true, started.ResumeOffset
	}
	if !x.begun {
		x.begun = true
		x.push(ctx, news{started: true})
		select {
		case <-x.allStarted:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	// A key that an interrupted attempt delivered may have been deleted since.
	if x.missed || x.partial && started.ResumeOffset != x.next {
		gap := &GapError{
			op: watchOp, Stream: x.cache.name, Shard: x.shard, From: x.next, To: started.ResumeOffset,
		}
		if gap.From >= gap.To { // the broker has begun anew
			gap.From = 0
		}
		x.missed = false
		x.partial = false
		x.push(ctx, news{err: gap})
	}
	if x.retained {
		x.started, x.next = true, started.ResumeOffset
		x.ahead = make(map[string]Offset)
	}
	for left := started.RetainedCount; ; {
		if x.retained && left == 0 {
			x.retained = false
			x.partial = false
			x.push(ctx, news{Change: Change{Synced: true}})
		}
		m, err := events.message()
		if err != nil {
			return err
		}
		switch m := m.(type) {
		case *wire.CacheEvent:
			x.heard = true
			change := Change{Key: m.Key, Value: m.Value, Offset: m.Offset}
			if m.ExpiresAtMillis > 0 {
				change.Expires = time.UnixMilli(int64(m.ExpiresAtMillis))
			}
			if x.retained {
				left--
				x.partial = true
				if m.Offset >= started.ResumeOffset {
					x.ahead[m.Key] = m.Offset
				}
			} else {
				x.next = m.Offset + 1
				if at, ok := x.ahead[m.Key]; ok && m.Offset <= at {
					continue
				}
			}
			x.push(ctx, news{Change: change})
		case *wire.CacheWatchLagged:
			if !x.retained {
				x.next = m.ResumeFrom
			}
			return errLagged
		case *wire.ShardMoved:
			return errMoved
		case *wire.SubscriptionEnded:
			return io.EOF
		case *wire.StreamDeleted:
			return &Error{Op: watchOp, Stream: x.cache.name, Retry: RetryFatal, Err: ErrStreamDeleted}
		case *wire.Error:
			return refusal(watchOp, x.cache.name, m)
		}
	}
}
