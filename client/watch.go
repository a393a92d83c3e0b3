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
	first, end := uint32(0), r.shardCount
	if o.Key != "" {
		first = r.shardOf(o.Key, true)
		end = first + 1
	}
	ctx, cancel := k.client.withCloseCancel(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	arrived := make(chan watchEvent, watchQueueLen)
	starting := int(end - first)      // shards that the broker has not accepted yet
	allStarted := make(chan struct{}) // closed when starting reaches 0
	syncing := make(map[uint32]bool)  // shards whose values are being delivered
	for shard := first; shard < end; shard++ {
		x := &watchedShard{cache: k, topic: t, options: o, shard: shard, inSnapshot: o.Retained, events: arrived,
			shardCount: r.shardCount, allStarted: allStarted}
		x.next, x.hasPosition = o.From[shard]
		if o.From != nil && !x.hasPosition {
			x.inSnapshot = true
			x.gapPending = true
		}
		if x.inSnapshot {
			syncing[shard] = true
		}
		wg.Go(func() { x.run(ctx) })
	}
	for {
		var n watchEvent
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

// watchQueueLen bounds the changes that wait for a slow reader, of all shards together. Beyond it the transport makes the
// broker hold what follows, and then end the watch, which goes on with what its log has.
const watchQueueLen = 64

// watchEvent is what a shard has to tell.
type watchEvent struct {
	Change
	err error

	started     bool   // the broker has accepted the shard for the first time; there is no Change
	position    Offset // where the shard resumes once this news is processed
	hasPosition bool
}

// A watchedShard follows one shard. Its goroutine owns it.
type watchedShard struct {
	cache           *Cache
	topic           *topic
	options         WatchOptions
	shard           uint32
	events          chan<- watchEvent
	hasPosition     bool   // next counts
	next            Offset // the first change not seen
	inSnapshot      bool   // the values that there are come first, and not all have been delivered
	gapPending      bool   // the changes from next on are gone, which was not said yet
	accepted        bool   // the broker has accepted the watch before
	madeProgress    bool   // something has come since the last failure
	snapshotPartial bool   // some but not all initial values were delivered; next is their position

	shardCount uint32 // of the cache, when the watch began
	allStarted <-chan struct{}
	// snapshotVersions holds the versions of initial values that are newer than changes still to come.
	snapshotVersions map[string]Offset
}

func (x *watchedShard) push(ctx context.Context, n watchEvent) {
	n.Shard = x.shard
	n.position = x.next
	n.hasPosition = x.hasPosition && !x.inSnapshot
	select {
	case x.events <- n: // a select of one case costs a third
		return
	default:
	}
	select {
	case x.events <- n:
	case <-ctx.Done():
	}
}

func (x *watchedShard) run(ctx context.Context) {
	var retries retryState
	for {
		err := x.watchOnce(ctx)
		mode := retryIdempotent
		if x.accepted {
			mode = retryResume
		}
		if x.madeProgress {
			retries, x.madeProgress = retryState{}, false
		}
		err = x.cache.client.waitForRetry(ctx, &retries, mode, watchOp, x.cache.name, err)
		if ctx.Err() != nil {
			return
		}
		if err != nil {
			x.push(ctx, watchEvent{err: err})
			return
		}
	}
}

var errHistoryGone = errors.New("the broker no longer has the changes that follow")

// watchOnce delivers changes until they end, and returns why.
func (x *watchedShard) watchOnce(ctx context.Context) error {
	t, name := x.topic, x.cache.name
	conn, err := t.connForShard(ctx, watchOp, x.shard)
	if x.accepted && errors.Is(err, ErrInvalid) {
		return recreatedError(watchOp, name, "the cache was recreated without shard %d; watch again", x.shard)
	}
	if err != nil {
		return err
	}
	o := &x.options
	events, m, err := conn.sendControlRequest(ctx, &wire.CacheWatch{
		CacheScope: x.cache.scope(), Key: o.Key, HasKey: o.Key != "", Prefix: o.Prefix, HasPrefix: o.Key == "",
		Shard: x.shard, HasShard: o.Key == "",
		Retained: x.inSnapshot, FromOffset: x.next, HasFromOffset: x.hasPosition && !x.inSnapshot,
	})
	if err == nil {
		defer events.releaseBuffer()
		defer events.abort()
	}
	m, err = conn.checkResponse(ctx, watchOp, name, m, err)
	switch m := m.(type) {
	case nil:
		t.route.Store(nil) // another may own the shard by now
		return err
	case *wire.CacheWatchStarted:
		if o.Key == "" && m.Shards != 0 && m.Shards != x.shardCount {
			t.route.Store(nil)
			return recreatedError(watchOp, name, "the cache was recreated with %d shards instead of %d; watch again",
				m.Shards, x.shardCount)
		}
		if !m.Resnapshot {
			defer context.AfterFunc(ctx, events.abort)()
			events.Write(wire.AppendMessage(nil, &wire.Deliver{}))
			return x.readChanges(ctx, m, events)
		}
	case *wire.SubscribeCursorError:
		if !x.accepted {
			return cursorError(watchOp, name, x.shard, m)
		}
	default:
		return errUnexpectedResponse
	}
	x.inSnapshot, x.gapPending = true, true
	return errHistoryGone
}

// readChanges delivers what comes until the end.
func (x *watchedShard) readChanges(ctx context.Context, started *wire.CacheWatchStarted, events *frameStream) error {
	if !x.hasPosition && !x.inSnapshot {
		x.hasPosition, x.next = true, started.ResumeOffset
	}
	if !x.accepted {
		x.accepted = true
		x.push(ctx, watchEvent{started: true})
		select {
		case <-x.allStarted:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	// A key that an interrupted attempt delivered may have been deleted since.
	if x.gapPending || x.snapshotPartial && started.ResumeOffset != x.next {
		gap := &GapError{
			op: watchOp, Stream: x.cache.name, Shard: x.shard, From: x.next, To: started.ResumeOffset,
		}
		if gap.From >= gap.To { // the broker has begun anew
			gap.From = 0
		}
		x.gapPending = false
		x.snapshotPartial = false
		x.push(ctx, watchEvent{err: gap})
	}
	if x.inSnapshot {
		x.hasPosition, x.next = true, started.ResumeOffset
		x.snapshotVersions = make(map[string]Offset)
	}
	for remaining := started.RetainedCount; ; {
		if x.inSnapshot && remaining == 0 {
			x.inSnapshot = false
			x.snapshotPartial = false
			x.push(ctx, watchEvent{Change: Change{Synced: true}})
		}
		m, err := events.readMessage()
		if err != nil {
			return err
		}
		switch m := m.(type) {
		case *wire.CacheEvent:
			x.madeProgress = true
			change := Change{Key: m.Key, Value: m.Value, Offset: m.Offset}
			if m.ExpiresAtMillis > 0 {
				change.Expires = time.UnixMilli(int64(m.ExpiresAtMillis))
			}
			if x.inSnapshot {
				remaining--
				x.snapshotPartial = true
				if m.Offset >= started.ResumeOffset {
					x.snapshotVersions[m.Key] = m.Offset
				}
			} else {
				x.next = m.Offset + 1
				if version, ok := x.snapshotVersions[m.Key]; ok && m.Offset <= version {
					continue
				}
			}
			x.push(ctx, watchEvent{Change: change})
		case *wire.CacheWatchLagged:
			if !x.inSnapshot {
				x.next = m.ResumeFrom
			}
			return errLagged
		case *wire.ShardMoved:
			return errShardMoved
		case *wire.SubscriptionEnded:
			return io.EOF
		case *wire.StreamDeleted:
			return &Error{Op: watchOp, Stream: x.cache.name, Retry: RetryFatal, Err: ErrStreamDeleted}
		case *wire.Error:
			return brokerError(watchOp, x.cache.name, m)
		}
	}
}
