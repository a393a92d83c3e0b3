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

// WatchOptions selects the changes that [Cache.Watch] delivers. The zero value selects future
// changes to all keys.
type WatchOptions struct {
	Key    string // watch only this key; cannot be combined with Prefix
	Prefix string // watch only keys with this prefix
	// Retained first delivers the current values, followed by a Change with Synced set. That Change
	// is sent even if there are no values.
	Retained bool
	// From resumes an earlier watch. It holds the offset of the first unseen change in each shard,
	// as recorded in Positions. A watched shard that is missing from a non-nil From may have
	// changed, so it starts with a *GapError and its current values. A shard that the cache does
	// not have ends the watch with ErrIncarnationChanged. From cannot be combined with Retained.
	From map[uint32]Offset
	// Positions, if not nil, is kept up to date with the position of every watched shard, including
	// idle ones. It is written by the goroutine that ranges over the watch, before each Change is
	// yielded, and covers that Change. A shard is absent until its initial values are complete. It
	// may be the same map as From.
	Positions map[uint32]Offset
}

// A Change reports that a key of a cache was written, was deleted or has expired.
type Change struct {
	Key     string
	Value   []byte    // new value, owned by the caller; nil if the key was deleted or has expired
	Expires time.Time // expiry time; zero if the value does not expire
	Shard   uint32
	// Offset is the position of the change in its shard, and the version of the value. Offsets are
	// not consecutive, and a gap between them does not mean that changes were missed.
	Offset Offset
	// Synced is set on a marker Change without a key, which follows the last initial value.
	Synced bool
}

// Watch iterates over the changes to a cache, in order per key, and blocks between changes until
// the context ends. After a lost connection it reconnects and resumes after the last change. No
// change is delivered until the watch has started on every shard.
//
// A [*GapError] reports that changes of a shard may have been missed: the broker no longer has
// them, the cache was recreated or restored, or the connection was lost during the shard's initial
// values. The iteration then continues with all current values of that shard and a Change with
// Synced set. Keys of the shard that are not among those values were deleted. Any other error,
// including the context's, ends the iteration.
func (k *Cache) Watch(ctx context.Context, o WatchOptions) iter.Seq2[Change, error] {
	return func(yield func(Change, error) bool) {
		if err := k.watch(ctx, o, yield); err != nil {
			yield(Change{}, err)
		}
	}
}

const watchOp = "cache watch"

// watch implements Watch. It returns nil if yield returns false, and otherwise the error that ended
// the watch.
func (k *Cache) watch(ctx context.Context, o WatchOptions, yield func(Change, error) bool) error {
	t, err := k.getCacheState()
	switch {
	case err != nil:
		return err
	case o.Key != "" && o.Prefix != "":
		return invalidf(watchOp, k.name, "both Key %q and Prefix %q are set; set only one", o.Key, o.Prefix)
	case !utf8.ValidString(o.Key + o.Prefix):
		return invalidf(watchOp, k.name, "the key or prefix %q is not valid UTF-8; "+
			"encode binary data as hex or base64", o.Key+o.Prefix)
	case o.Retained && o.From != nil:
		return invalidf(watchOp, k.name, "both Retained and From are set; set only one")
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
	arrived := make(chan watchEvent, maxBufferedChanges)
	starting := int(end - first)      // shards that the broker has not accepted yet
	allStarted := make(chan struct{}) // closed when starting reaches 0
	syncing := make(map[uint32]bool)  // shards whose values are being delivered
	for shard := first; shard < end; shard++ {
		x := &watchedShard{cache: k, target: t, options: o, shard: shard, inSnapshot: o.Retained, events: arrived,
			shardCount: r.shardCount, allShardsStarted: allStarted}
		x.nextOffset, x.hasNextOffset = o.From[shard]
		if o.From != nil && !x.hasNextOffset {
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
		if n.hasResumeOffset && o.Positions != nil {
			o.Positions[n.Shard] = n.resumeOffset
		}
		switch {
		case n.shardStarted:
			if !n.hasResumeOffset {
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

// maxBufferedChanges limits the buffered changes of a watch, over all its shards. At the limit, flow
// control applies backpressure to the broker. If the broker then ends the watch because it lags,
// the client resumes it from the cache's log.
const maxBufferedChanges = 64

// A watchEvent is a change, an error or a start notification that a shard's goroutine sends to the
// iterator.
type watchEvent struct {
	Change
	err error

	shardStarted    bool   // the broker has accepted the shard for the first time; there is no Change
	resumeOffset    Offset // offset at which the shard resumes after this event
	hasResumeOffset bool
}

// A watchedShard is the state of one shard of a watch. Its goroutine owns it.
type watchedShard struct {
	cache            *Cache
	target           *streamOrCache
	options          WatchOptions
	shard            uint32
	events           chan<- watchEvent
	hasNextOffset    bool   // nextOffset is valid
	nextOffset       Offset // offset of the first unseen change
	inSnapshot       bool   // the initial values have not all been delivered yet
	gapPending       bool   // changes from nextOffset onward were lost, and the gap is not reported yet
	acceptedByBroker bool   // the broker has accepted the watch before
	madeProgress     bool   // a change has arrived since the last failure
	snapshotPartial  bool   // some but not all initial values were delivered; nextOffset is their position

	shardCount       uint32 // shard count of the cache when the watch started
	allShardsStarted <-chan struct{}
	// snapshotVersions holds, by key, the versions of initial values that were written after the
	// watch's resume offset. Later changes up to that version are skipped, because the initial
	// value already includes them.
	snapshotVersions map[string]Offset
}

// pushEvent sends n, with the shard's current position, to the iterator. It blocks while the queue is
// full, until ctx ends.
func (w *watchedShard) pushEvent(ctx context.Context, n watchEvent) {
	n.Shard = w.shard
	n.resumeOffset = w.nextOffset
	n.hasResumeOffset = w.hasNextOffset && !w.inSnapshot
	select {
	case w.events <- n: // fast path: a single-case select costs a third as much
		return
	default:
	}
	select {
	case w.events <- n:
	case <-ctx.Done():
	}
}

// run watches the shard and resumes after failures, until ctx ends or the retry policy gives up.
func (w *watchedShard) run(ctx context.Context) {
	var retries retryState
	for {
		err := w.watchOnce(ctx)
		mode := retryIdempotent
		if w.acceptedByBroker {
			mode = retryResume
		}
		if w.madeProgress {
			retries = retryState{}
			w.madeProgress = false
		}
		err = w.cache.client.waitForRetry(ctx, &retries, mode, watchOp, w.cache.name, err)
		if ctx.Err() != nil {
			return
		}
		if err != nil {
			w.pushEvent(ctx, watchEvent{err: err})
			return
		}
	}
}

var errHistoryGone = errors.New("the broker no longer has the changes needed to resume the watch")

// watchOnce starts the watch on the shard's owner and delivers changes until it is interrupted. It
// returns the reason.
func (w *watchedShard) watchOnce(ctx context.Context) error {
	t, name := w.target, w.cache.name
	conn, err := t.connForShard(ctx, watchOp, w.shard)
	if w.acceptedByBroker && errors.Is(err, ErrInvalid) {
		return recreatedError(watchOp, name, "the cache was recreated without shard %d; watch again", w.shard)
	}
	if err != nil {
		return err
	}
	o := &w.options
	request := &wire.CacheWatch{
		CacheScope: w.cache.wireScope(), Key: o.Key, HasKey: o.Key != "", Prefix: o.Prefix, HasPrefix: o.Key == "",
		Shard: w.shard, HasShard: o.Key == "",
		Retained: w.inSnapshot, FromOffset: w.nextOffset, HasFromOffset: w.hasNextOffset && !w.inSnapshot,
	}
	var events *frameStream
	m, err := runMonitored(ctx, conn, func(ctx context.Context) (m wire.Message, err error) {
		events, m, err = conn.sendControlRequest(ctx, request)
		return m, err
	})
	if err == nil {
		defer events.releaseBuffer()
		defer events.abort()
	}
	m, err = conn.checkResponse(ctx, watchOp, name, m, err)
	switch m := m.(type) {
	case nil:
		t.invalidateRoute() // the shard may have moved
		return err
	case *wire.CacheWatchStarted:
		if o.Key == "" && m.Shards != 0 && m.Shards != w.shardCount {
			t.invalidateRoute()
			return recreatedError(watchOp, name, "the cache was recreated with %d shards instead of %d; watch again",
				m.Shards, w.shardCount)
		}
		if !m.Resnapshot {
			defer context.AfterFunc(ctx, events.abort)()
			defer events.abortOnInterrupt()()
			events.Write(wire.AppendMessage(nil, &wire.Deliver{}))
			return w.readChanges(ctx, m, events)
		}
	case *wire.SubscribeCursorError:
		if !w.acceptedByBroker {
			return cursorError(watchOp, name, w.shard, m)
		}
	default:
		return errUnexpectedResponse
	}
	w.inSnapshot, w.gapPending = true, true
	return errHistoryGone
}

// readChanges delivers the initial values, if any, and then live changes until the stream ends. It
// returns the reason.
func (w *watchedShard) readChanges(ctx context.Context, started *wire.CacheWatchStarted, events *frameStream) error {
	if !w.hasNextOffset && !w.inSnapshot {
		w.hasNextOffset, w.nextOffset = true, started.ResumeOffset
	}
	if !w.acceptedByBroker {
		w.acceptedByBroker = true
		w.pushEvent(ctx, watchEvent{shardStarted: true})
		select {
		case <-w.allShardsStarted:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	// A key that an interrupted attempt delivered is delivered again, unless it has been deleted since.
	if w.gapPending || w.snapshotPartial {
		gap := &GapError{
			op: watchOp, Stream: w.cache.name, Shard: w.shard, From: w.nextOffset, To: started.ResumeOffset,
		}
		if gap.From >= gap.To { // the shard is unchanged, or its offsets have restarted
			gap.From = 0
		}
		w.gapPending = false
		w.snapshotPartial = false
		w.pushEvent(ctx, watchEvent{err: gap})
	}
	if w.inSnapshot {
		w.hasNextOffset, w.nextOffset = true, started.ResumeOffset
		w.snapshotVersions = make(map[string]Offset)
	}
	for remaining := started.RetainedCount; ; {
		if w.inSnapshot && remaining == 0 {
			w.inSnapshot = false
			w.snapshotPartial = false
			w.pushEvent(ctx, watchEvent{Change: Change{Synced: true}})
		}
		m, err := events.readMessage()
		if err != nil {
			return err
		}
		events.recordDelivery()
		switch m := m.(type) {
		case *wire.CacheEvent:
			w.madeProgress = true
			change := Change{Key: m.Key, Value: m.Value, Offset: m.Offset}
			if m.ExpiresAtMillis > 0 {
				change.Expires = time.UnixMilli(int64(m.ExpiresAtMillis))
			}
			if w.inSnapshot {
				remaining--
				w.snapshotPartial = true
				if m.Offset >= started.ResumeOffset {
					w.snapshotVersions[m.Key] = m.Offset
				}
			} else {
				w.nextOffset = m.Offset + 1
				if version, ok := w.snapshotVersions[m.Key]; ok && m.Offset <= version {
					continue
				}
			}
			w.pushEvent(ctx, watchEvent{Change: change})
		case *wire.CacheWatchLagged:
			if !w.inSnapshot {
				w.nextOffset = m.ResumeFrom
			}
			return errLagged
		case *wire.ShardMoved:
			return errShardMoved
		case *wire.SubscriptionEnded:
			return io.EOF
		case *wire.StreamDeleted:
			return &Error{Op: watchOp, Stream: w.cache.name, Retry: RetryFatal, Err: ErrStreamDeleted}
		case *wire.Error:
			return brokerError(watchOp, w.cache.name, m)
		}
	}
}
