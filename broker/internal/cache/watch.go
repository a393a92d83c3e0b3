package cache

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync/atomic"
	"time"
	"unsafe"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/cache/cachestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/logread"
	"felix/core"
	"felix/fanout"
	"felix/netio/flow"
	"felix/wal"
	"felix/wal/record"
)

const (
	// initialValuesReadTimeout is how long a starting watch may keep its unread initial values from being
	// trimmed.
	initialValuesReadTimeout = time.Minute
	// maxInitialValueCopyBytes limits the initial values that one watch copies from memory. The
	// copies also count towards the tenant's share of memory. Further values are read from the log;
	// for an in-memory cache, the watch fails with ErrTooManyKeys.
	maxInitialValueCopyBytes = 16 << 20
	// maxPendingEvents limits the events buffered in a loop pass, counted once per receiving watch.
	// At the limit they are delivered early.
	maxPendingEvents = 1 << 16
	// maxIdleRecipients is the capacity of the lists of buffered events that a shard keeps between
	// loop passes. That memory is not charged, and a tenant can have thousands of shards.
	maxIdleRecipients = 64
	// watchReadBytes is the approximate size of one log read for a watch's initial events.
	watchReadBytes = 256 << 10
	// laggingWatchReadBytes replaces watchReadBytes while the tenant holds too many events.
	laggingWatchReadBytes = 16 << 10
	// watchWriteBytes is the approximate size of one write of initial events. It is small so that
	// the client can process one chunk while the next is encoded.
	watchWriteBytes = 32 << 10

	// A scan for initial values serves up to maxWatchesPerScan prefix watches. Every
	// scanStepInterval it visits scanKeysPerStep keys, divided by the number of watches.
	scanKeysPerStep   = 4096
	scanStepInterval  = time.Millisecond
	maxWatchesPerScan = 32
)

// Errors that StartWatch reports in addition to the errors of fanout.Topic.Subscribe.
var (
	ErrLogFailed     = errors.New("the shard's disk has failed; its contents are unknown until the broker restarts")
	ErrPossiblyStale = errors.New("watched keys may be stale because the shard's log lost changes; " +
		"write the keys again")
	ErrTooManyKeys = errors.New("too many initial values for a watch on an in-memory cache, " +
		"or for the tenant's share of memory; use a longer prefix or start fewer watches at a time")
)

// A Watch subscribes to the changes of one key of a cache shard, or of all keys with a prefix. Live
// changes arrive through a subscription queue. Initial events, which are the current values or the
// changes since FromVersion, bypass the queue: the goroutine that drains the queue reads them
// first.
//
//	StartWatch                       changes from FirstLiveOffset on are sent to Queue
//	OnWatching                       the initial events are determined and committed
//	Watch.WriteInitialEventsOffCore  writes the initial events
//	Queue                            delivers live changes; ends with Lagged on overflow
//
// The caller sets the fields Queue to Done, and must not access the Watch again until OnWatching is
// called.
type Watch struct {
	Queue             *fanout.Subscription
	Key               string
	IsPrefix          bool          // Key is a prefix
	SendCurrentValues bool          // start with the current values
	Encoder           EventEncoder  // encodes the events for the client's protocol; required
	HasFromVersion    bool          // start with the changes since FromVersion
	FromVersion       record.Offset // a version; 0 stands for the first change of the cache
	Done              interface {
		// OnWatching reports whether the watch has started. It is called once, on the shard's loop,
		// unless StopWatch was called first.
		OnWatching(l *core.Loop, err error)
	}

	// VersionBase is added to a log offset to form a version. FirstLiveOffset, the offsets of
	// Queue and the offsets in errors of WriteInitialEventsOffCore are log offsets.
	VersionBase       record.Offset
	FirstLiveOffset   record.Offset // offset of the first change that is sent to Queue
	HistoryTrimmed    bool          // the requested changes were trimmed; current values are sent instead
	InitialValueCount uint64        // number of current values among the initial events

	set       *watchSet
	node      *watchNode // the tree node that lists the watch; nil if it is not registered
	nodeIndex int        // index in the node's list
	started   bool       // OnWatching was called

	// The initial values.
	copiedValues         [][]byte        // values copied from memory, as length-prefixed changes
	copiedBytes          int             // capacity of copiedValues
	chargedBytes         int64           // memory of copiedValues and valueOffsets
	pageBytes            int64           // memory of the page from the log that is being written
	valueOffsets         []record.Offset // log offsets of the values that were not copied
	requiredCommitOffset record.Offset   // the log must be committed up to here before the watch starts
	// oldestNeededOffset is the lowest unread offset in valueOffsets, or MaxUint64 if there is
	// none.
	oldestNeededOffset     atomic.Uint64
	trimProtectionDeadline time.Duration // loop time after which trimming ignores oldestNeededOffset
	err                    error         // why the watch cannot start

	clockOffsetMicros int64 // changelog.Log.ClockOffsetMicros, for the goroutine that reads the history
}

// A watchSet holds the watches of a cache shard. It is owned by the shard's loop.
type watchSet struct {
	store     *store
	shard     *shard.Shard
	changelog *changelog.Log
	tree      watchNode
	count     int

	encoders []EventEncoder // the distinct encoders of all watches registered so far

	// Events of the changes committed in this loop pass. Event i goes to
	// recipients[recipientEndByEvent[i-1]:recipientEndByEvent[i]].
	frameBuilder        *fanout.FrameBuilder
	bufferedEventBytes  int // size of the events in frameBuilder
	recipients          []*fanout.Subscription
	recipientEndByEvent []int

	// Prefix watches that need current values share one scan of the store. Watches that arrive
	// during a scan wait for the next scan.
	inCurrentScan []*Watch
	awaitingScan  []*Watch
	scanCursor    uint64 // position of the current scan
	scanTimer     core.Timer

	readingInitialValues map[*Watch]struct{} // watches that may still read initial values from the log
}

// StartWatch registers w and reports the result to w.Done. If there is no error, w stays registered
// until StopWatch. It runs on the shard's loop.
//
// The errors are fanout.ErrDeleted, fanout.ErrTooManySubscriptions, ErrNotLeader, ErrLogFailed,
// ErrPossiblyStale, ErrTooManyKeys, and a *fanout.CursorError if FromVersion is in the future.
func StartWatch(l *core.Loop, s *shard.Shard, w *Watch) {
	l.AssertOwner()
	if err := s.UnavailableErr(); err != nil {
		w.Done.OnWatching(l, err)
		return
	}
	c := storeOf(s)
	if c.watches == nil {
		slabs := s.Host().Fanout.SlabPool()
		c.watches = &watchSet{
			store:                c,
			shard:                s,
			changelog:            c.changelog,
			frameBuilder:         fanout.NewFrameBuilder(slabs, s.Tenant().Memory, fanout.Limits{}),
			readingInitialValues: make(map[*Watch]struct{}),
		}
	}
	ws := c.watches
	start, end := ws.changelog.StartOffset(), ws.changelog.CommittedOffset()
	if !s.Stream().Config.Durable {
		start = end // an in-memory cache keeps no history
	}
	w.VersionBase = s.VersionBase
	w.clockOffsetMicros = c.changelog.ClockOffsetMicros(l)
	switch {
	case ws.count >= s.Host().Fanout.Limits().Subscriptions:
		w.Done.OnWatching(l, fanout.ErrTooManySubscriptions)
		return
	case w.HasFromVersion && w.FromVersion > w.VersionBase+end:
		w.Done.OnWatching(l, &fanout.CursorError{Reason: record.CursorInFuture, Requested: w.FromVersion,
			Available: w.VersionBase + end})
		return
	}
	w.set, w.FirstLiveOffset = ws, end
	w.oldestNeededOffset.Store(math.MaxUint64)
	s.Host().Fanout.OpenSubscription(w.Queue, end)
	ws.tree.add(w)
	w.Queue.Memory.Add(flow.MemoryConnections, int64(len(w.Key)))
	ws.count++
	if !slices.Contains(ws.encoders, w.Encoder) {
		ws.encoders = append(ws.encoders, w.Encoder)
	}
	c.OnCommitted = ws.onCommitted
	w.FromVersion = cmp.Or(w.FromVersion, w.VersionBase)
	// A version of an earlier incarnation also counts as trimmed.
	w.HistoryTrimmed = w.HasFromVersion && w.FromVersion < w.VersionBase+start
	w.FromVersion -= min(w.FromVersion, w.VersionBase)
	if !w.SendCurrentValues && !w.HistoryTrimmed {
		w.finishStart(l, nil)
		return
	}
	w.HasFromVersion = false
	w.trimProtectionDeadline = l.Now() + initialValuesReadTimeout
	ws.readingInitialValues[w] = struct{}{}
	if w.IsPrefix {
		ws.awaitingScan = append(ws.awaitingScan, w)
		if len(ws.inCurrentScan)+len(ws.awaitingScan) == 1 {
			ws.continueScan(l)
		}
		return
	}
	if e := c.Lookup(false, []byte(w.Key), ws.changelog.NowMicros(l)/1000); e.Found || e.PossiblyStale {
		w.addInitialValue([]byte(w.Key), &e)
	}
	ws.changelog.WaitForCommit(l, w.requiredCommitOffset, w)
}

// finishStart calls OnWatching. If err is not nil, it first unregisters the watch.
func (w *Watch) finishStart(l *core.Loop, err error) {
	w.started = true
	if err != nil {
		StopWatch(l, w.set.shard, w)
	}
	w.Done.OnWatching(l, err)
}

// OnCommitted implements changelog.CommitWaiter. It starts the watch once its initial values are committed.
func (w *Watch) OnCommitted(l *core.Loop, ok bool) {
	if w.node == nil {
		return // StopWatch was called
	}
	if !ok {
		w.err = cmp.Or(w.set.shard.UnavailableErr(), ErrLogFailed)
	}
	w.finishStart(l, w.err)
}

// StopWatch unregisters w and discards its queued events. It is idempotent and runs on the shard's
// loop.
func StopWatch(l *core.Loop, s *shard.Shard, w *Watch) {
	l.AssertOwner()
	if w.node != nil {
		w.removeFromTree()
		w.Queue.Memory.Add(flow.MemoryConnections, -int64(len(w.Key)))
		w.releaseInitialValues()
		delete(w.set.readingInitialValues, w)
		w.set.count--
		if w.set.count == 0 && w.set.store.watches == w.set {
			w.set.store.OnCommitted = nil
		}
	}
	s.Host().Fanout.Unsubscribe(w.Queue)
}

// releaseInitialValues frees the copied values. It must not run concurrently with
// WriteInitialEventsOffCore on another goroutine.
func (w *Watch) releaseInitialValues() {
	w.charge(-w.chargedBytes)
	w.copiedValues, w.copiedBytes, w.valueOffsets = nil, 0, nil
}

// charge adds deltaBytes to the memory of the initial values.
func (w *Watch) charge(deltaBytes int64) {
	w.chargedBytes += deltaBytes
	w.Queue.Memory.Add(flow.MemoryDeliveries, deltaBytes)
}

// allowsCopy reports whether the watch may copy an initial value of the given size. Copies stop before
// the tenant's share is used up, which leaves memory for the offsets of the remaining values.
func (w *Watch) allowsCopy(bytes int) bool {
	if n := len(w.copiedValues); n > 0 {
		last := w.copiedValues[n-1]
		if record.LengthPrefixBytes+changeOverheadBytes+bytes <= cap(last)-len(last) {
			return true
		}
	}
	limit, tenant := w.memoryLimit()
	return limit.Allows(tenant, int64(bytes)) && !limit.IsLagging(tenant)
}

// memoryLimit returns the memory limit of the process and the meter of the watch's tenant.
func (w *Watch) memoryLimit() (*flow.MemoryLimit, *flow.Meter) {
	s := w.set.shard
	return s.Host().Config().Tenants.MemoryLimit, s.Tenant().Memory
}

// growValueOffsets makes space for another element of valueOffsets. It returns false if the tenant
// has no memory for it.
func (w *Watch) growValueOffsets() bool {
	const offsetBytes = 8
	before := cap(w.valueOffsets)
	if len(w.valueOffsets) < before {
		return true
	}
	if limit, tenant := w.memoryLimit(); !limit.Allows(tenant, int64(offsetBytes*before)) {
		return false
	}
	w.valueOffsets = slices.Grow(w.valueOffsets, 1)
	w.charge(int64(offsetBytes * (cap(w.valueOffsets) - before)))
	return true
}

// continueScan runs one step of the scan for initial values, starting a new scan if none is in
// progress.
func (ws *watchSet) continueScan(l *core.Loop) {
	if len(ws.inCurrentScan) == 0 {
		n := min(len(ws.awaitingScan), maxWatchesPerScan)
		ws.inCurrentScan = append(ws.inCurrentScan, ws.awaitingScan[:n]...)
		ws.awaitingScan = slices.Delete(ws.awaitingScan, 0, n)
	}
	prefix := ws.inCurrentScan[0].Key
	for _, w := range ws.inCurrentScan {
		prefix = prefix[:commonPrefixLength(prefix, w.Key)]
	}
	now, keys := ws.changelog.NowMicros(l)/1000, scanKeysPerStep/len(ws.inCurrentScan)
	ws.scanCursor = ws.store.Scan(ws.scanCursor, []byte(prefix), now, keys, func(key []byte, e cachestate.Entry) {
		for _, w := range ws.inCurrentScan {
			if hasPrefix(key, w.Key) {
				w.addInitialValue(key, &e)
			}
		}
	})
	if ws.scanCursor == 1<<32 {
		finished := ws.inCurrentScan
		ws.inCurrentScan, ws.scanCursor = nil, 0
		for _, w := range finished {
			ws.changelog.WaitForCommit(l, w.requiredCommitOffset, w)
		}
	}
	if len(ws.inCurrentScan)+len(ws.awaitingScan) > 0 {
		l.Arm(&ws.scanTimer, scanStepInterval, ws.continueScan)
	}
}

// addInitialValue adds the value of key to the watch's initial events. It copies the value if it is
// in memory and the budget allows. Otherwise it records the offset for a later log read.
func (w *Watch) addInitialValue(key []byte, e *cachestate.Entry) {
	if w.node == nil || w.err != nil {
		return
	}
	s := w.set.shard
	value, inMemory := w.set.store.Value(e)
	switch {
	case e.PossiblyStale:
		w.err = ErrPossiblyStale
	case inMemory && w.copiedBytes < maxInitialValueCopyBytes && w.allowsCopy(len(key)+len(value)):
		w.copyValue(&cachestate.Change{
			Op: cachestate.Put, Key: key, Value: value, ExpiresMillis: e.ExpiresMillis, Version: e.Version,
			HasVersion: true,
		})
	case !s.Stream().Config.Durable, !w.growValueOffsets():
		w.err = ErrTooManyKeys
	default:
		w.valueOffsets = append(w.valueOffsets, e.Offset)
		w.oldestNeededOffset.Store(min(w.oldestNeededOffset.Load(), uint64(e.Offset)))
		// a copy made by a rewrite is readable only after its commit
		w.requiredCommitOffset = max(w.requiredCommitOffset, e.Offset+1)
	}
	w.InitialValueCount++
	w.requiredCommitOffset = max(w.requiredCommitOffset, e.RequiredCommitOffset)
}

// copyValue appends c to copiedValues. Each new chunk is sized by the amount copied so far, so
// small watches stay small.
func (w *Watch) copyValue(c *cachestate.Change) {
	need := record.LengthPrefixBytes + changeOverheadBytes + len(c.Key) + len(c.Value)
	last := len(w.copiedValues) - 1
	if last < 0 || cap(w.copiedValues[last])-len(w.copiedValues[last]) < need {
		size := max(need, min(1<<10+w.copiedBytes, watchReadBytes))
		w.copiedValues = append(w.copiedValues, make([]byte, 0, size))
		w.copiedBytes += size
		w.charge(int64(size))
		last++
	}
	b := w.copiedValues[last]
	at := len(b)
	b = c.Append(append(b, make([]byte, record.LengthPrefixBytes)...))
	binary.BigEndian.PutUint32(b[at:], uint32(len(b)-at-record.LengthPrefixBytes))
	w.copiedValues[last] = b
}

// oldestNeededOffset returns the lowest offset that a starting watch has yet to read, or MaxUint64
// if there is none. The log must not be trimmed past it. A watch is ignored after
// initialValuesReadTimeout.
func (ws *watchSet) oldestNeededOffset(now time.Duration) record.Offset {
	least := uint64(math.MaxUint64)
	for w := range ws.readingInitialValues {
		if at := w.oldestNeededOffset.Load(); now < w.trimProtectionDeadline && (at != math.MaxUint64 || !w.started) {
			least = min(least, at)
		} else {
			delete(ws.readingInitialValues, w)
		}
	}
	return record.Offset(least)
}

// onCommitted encodes a committed change, once per encoder, for the watches that match its key.
func (ws *watchSet) onCommitted(c *cachestate.Change) {
	if c.Op.IsForCounter() {
		return
	}
	h, state := ws.shard.Host(), ws.store.core
	state.watchMatchBuf = ws.tree.find(state.watchMatchBuf[:0], c.Key)
	defer clear(state.watchMatchBuf)
	for _, encoder := range ws.encoders {
		before := len(ws.recipients)
		for _, w := range state.watchMatchBuf {
			if w.Encoder == encoder {
				ws.recipients = append(ws.recipients, w.Queue)
			}
		}
		if len(ws.recipients) == before {
			continue
		}
		clockOffsetMicros := ws.changelog.ClockOffsetMicros(h.Loop())
		event := encoder.AppendEvent(state.watchEventBuf[:0], newEvent(c, ws.shard.VersionBase, clockOffsetMicros))
		if cap(event) <= model.MaxScratchBytes {
			state.watchEventBuf = event
		}
		ws.frameBuilder.AddEncoded(c.Offset, event, ws.bufferedEventBytes)
		ws.bufferedEventBytes += len(event)
		ws.recipientEndByEvent = append(ws.recipientEndByEvent, len(ws.recipients))
		if len(ws.recipientEndByEvent) == 1 {
			state.pendingWatches = append(state.pendingWatches, ws)
			h.RequestPoll(h.Loop())
		}
	}
	if len(ws.recipients) > maxPendingEvents {
		ws.deliver()
	}
}

// An Event is a change of a key, as reported to a watch.
type Event struct {
	Key, Value      []byte        // valid only during the call of AppendEvent
	HasValue        bool          // false if the key was deleted
	Version         record.Offset // the version that clients see
	ExpiresAtMillis uint64        // Unix time; 0 if the value does not expire
}

// An EventEncoder encodes cache events for a client protocol. Each event is encoded once for all
// watches whose encoders are equal, so implementations must be comparable and have few distinct
// values. They must be safe for concurrent use.
type EventEncoder interface {
	// AppendEvent appends e to dst as a complete frame.
	AppendEvent(dst []byte, e Event) []byte
}

// newEvent returns the event for c. base is the shard's version base.
func newEvent(c *cachestate.Change, base record.Offset, clockOffsetMicros int64) Event {
	return Event{
		Key: c.Key, Value: c.Value, HasValue: c.Op == cachestate.Put,
		Version:         base + c.Version,
		ExpiresAtMillis: uint64(cachestate.UnixExpiry(c.ExpiresMillis, clockOffsetMicros/1000)),
	}
}

// deliver sends the buffered events to the queues of their watches.
func (ws *watchSet) deliver() {
	if len(ws.recipientEndByEvent) == 0 {
		return
	}
	local, frames, from := ws.shard.Host().Fanout, ws.frameBuilder.TakeFrames(), 0
	shedBefore := local.Counters.QueuesShed.Load()
	for i, f := range frames {
		local.Deliver(f, ws.recipients[from:ws.recipientEndByEvent[i]])
		from = ws.recipientEndByEvent[i]
	}
	if local.Counters.QueuesShed.Load() != shedBefore {
		ws.shard.Tenant().RecordHit(quota.Memory)
	}
	local.WakeWriters()
	fanout.ReleaseAll(frames)
	clear(ws.recipients)
	ws.recipients, ws.recipientEndByEvent, ws.bufferedEventBytes = ws.recipients[:0], ws.recipientEndByEvent[:0], 0
	if cap(ws.recipients) > maxIdleRecipients {
		ws.recipients, ws.recipientEndByEvent = nil, nil
	}
}

// close delivers the buffered events and then ends all watches.
func (ws *watchSet) close(l *core.Loop) {
	reason := fanout.LeaderMoved
	if ws.shard.Closed() {
		reason = fanout.Deleted
	}
	ws.deliver()
	l.Disarm(&ws.scanTimer)
	ws.inCurrentScan, ws.awaitingScan = nil, nil
	var all []*Watch
	ws.tree.each(func(w *Watch) { all = append(all, w) })
	for _, w := range all {
		if w.started {
			ws.shard.Host().Fanout.EndSubscription(w.Queue, reason)
		} else {
			w.finishStart(l, ws.shard.UnavailableErr())
		}
	}
	ws.shard.Host().Fanout.WakeWriters()
}

// WriteInitialEventsOffCore passes the encoded initial events to write, in chunks of about
// watchWriteBytes. It blocks on disk reads, must be called at most once, and must not be called on
// an event loop. Its buffers are charged to Queue.Memory, and it waits while the tenant exceeds the
// memory limit.
//
// It returns the error of ctx, the first error of write, a *wal.CorruptionError, or a read error. If a rewrite has
// trimmed changes since FromVersion, it returns a *fanout.CursorError; all changes below the error's
// Requested offset have been written.
func (w *Watch) WriteInitialEventsOffCore(ctx context.Context, write func(events []byte) error) error {
	var events []byte
	var failed error
	defer func() {
		w.Queue.Memory.Add(flow.MemoryDeliveries, -int64(cap(events))-w.pageBytes)
	}()
	changes := func(yield func(*cachestate.Change, error) bool) { w.initialChanges(ctx, yield) }
	for c, err := range changes {
		if err == nil {
			events, err = w.growEvents(ctx, events, c)
		}
		if err != nil {
			failed = err
			break
		}
		events = w.Encoder.AppendEvent(events, newEvent(c, w.VersionBase, w.clockOffsetMicros))
		if len(events) >= watchWriteBytes {
			if err := write(events); err != nil {
				return err
			}
			events = events[:0]
		}
	}
	if len(events) > 0 {
		if err := write(events); err != nil {
			return err
		}
	}
	return failed
}

// growEvents returns events with enough capacity to append the encoding of c. It charges a larger
// buffer before it allocates it.
func (w *Watch) growEvents(ctx context.Context, events []byte, c *cachestate.Change) ([]byte, error) {
	// JSON is the largest encoding: it escapes keys and has values in base64.
	const overheadBytes, maxBytesPerKeyByte = 256, 6
	need := len(events) + overheadBytes + maxBytesPerKeyByte*len(c.Key) + len(c.Value)/3*4
	if need <= cap(events) {
		return events, nil
	}
	limit, tenant := w.memoryLimit()
	if err := limit.Await(ctx, tenant); err != nil {
		return events, err
	}
	size := need + min(need, watchWriteBytes)
	w.Queue.Memory.Add(flow.MemoryDeliveries, int64(size-cap(events)))
	limit.Check(tenant)
	return append(make([]byte, 0, size), events...), nil
}

// readPage calls read with the size limit of a page, once the tenant has memory and a turn for it.
// It charges the result in place of the previous page.
func (w *Watch) readPage(ctx context.Context, read func(maxBytes int) ([]model.Record, error)) ([]model.Record, error) {
	w.Queue.Memory.Add(flow.MemoryDeliveries, -w.pageBytes)
	w.pageBytes = 0
	release, err := w.set.shard.Tenant().AcquireWatchRead(ctx)
	if err != nil {
		return nil, context.Cause(ctx)
	}
	defer release()
	limit, tenant := w.memoryLimit()
	if err := limit.Await(ctx, tenant); err != nil {
		return nil, err
	}
	maxBytes := watchReadBytes
	if limit.IsLagging(tenant) {
		maxBytes = laggingWatchReadBytes
	}
	page, err := read(maxBytes)
	w.pageBytes = int64(cap(page)) * int64(unsafe.Sizeof(model.Record{}))
	for i := range page {
		w.pageBytes += int64(len(page[i].Payload))
	}
	w.Queue.Memory.Add(flow.MemoryDeliveries, w.pageBytes)
	limit.Check(tenant)
	return page, err
}

// initialChanges yields the initial values or history, which precede the live events.
func (w *Watch) initialChanges(ctx context.Context, yield func(*cachestate.Change, error) bool) {
	var c cachestate.Change
	s := w.set.shard
	for _, copied := range w.copiedValues {
		for change := range record.All(copied) {
			c.Parse(0, change)
			if !yield(&c, nil) {
				return
			}
		}
	}
	slices.Sort(w.valueOffsets)
	for left := w.valueOffsets; len(left) > 0; {
		w.oldestNeededOffset.Store(uint64(left[0]))
		page, err := w.readPage(ctx, func(maxBytes int) ([]model.Record, error) { return w.readValues(left, maxBytes) })
		if err == nil && (len(page) == 0 || page[0].Offset != left[0]) {
			err = fmt.Errorf("read initial watch value: %s has no change at offset %d", s.Log().Name(), left[0])
		}
		if err != nil {
			yield(nil, err)
			return
		}
		for _, r := range page {
			if r.Offset != left[0] {
				continue
			}
			c.Parse(r.Offset, r.Payload)
			if !yield(&c, nil) {
				return
			}
			left = left[1:]
			if len(left) == 0 {
				break
			}
		}
	}
	w.releaseInitialValues()
	w.oldestNeededOffset.Store(math.MaxUint64)
	for w.HasFromVersion && w.FromVersion < w.FirstLiveOffset {
		var next record.Offset
		page, err := w.readPage(ctx, func(maxBytes int) (page []model.Record, err error) {
			page, next, err = s.Log().Read(w.FromVersion, w.FirstLiveOffset, 0, maxBytes)
			return page, err
		})
		if err != nil {
			yield(nil, err)
			return
		}
		for _, r := range page {
			isValue := changelog.KindOf(r.Payload[0]) == changelog.KindCache &&
				c.Parse(r.Offset, r.Payload[1:]) && !c.Op.IsForCounter()
			if isValue && !c.IsRewritten && w.matches(c.Key) && !yield(&c, nil) {
				return
			}
		}
		w.FromVersion = next
	}
}

// readValues reads the change at the first of the given sorted offsets. If the following offsets
// are close together, it reads a whole page of consecutive changes instead.
func (w *Watch) readValues(at []record.Offset, maxBytes int) (page []model.Record, err error) {
	const near = 64
	s := w.set.shard
	if len(at) > near && at[near]-at[0] < 4*near {
		page, _, err = s.Log().Read(at[0], at[len(at)-1]+1, 0, maxBytes)
		for i := range page {
			page[i].Payload = page[i].Payload[1:] // strip the slot byte
		}
	} else {
		page, err = w.readFirstValue(at)
	}
	if errors.As(err, new(*wal.TrimmedError)) || errors.As(err, new(*fanout.CursorError)) {
		err = fmt.Errorf("initial values were not read within %s and have left the changelog; start the watch again",
			initialValuesReadTimeout)
	}
	return page, err
}

// readFirstValue reads only the change at the first of the given sorted offsets. It leaves its
// reader at the second offset, so that values in the same batch share one disk read.
func (w *Watch) readFirstValue(at []record.Offset) ([]model.Record, error) {
	log := w.set.shard.Log()
	release := log.Acquire(logread.Small)
	defer release()
	cursor := log.Open(at[0])
	defer cursor.Close()
	change, err := cursor.ReadRecord(at[0], at[0]+1)
	if err != nil {
		return nil, err
	}
	page := []model.Record{{Offset: at[0], Payload: slices.Clone(change[1:])}} // without the slot byte
	if len(at) > 1 {
		cursor.Seek(at[1])
		cursor.Suspend()
	}
	return page, nil
}

func (w *Watch) matches(key []byte) bool {
	return hasPrefix(key, w.Key) && (w.IsPrefix || len(key) == len(w.Key))
}
