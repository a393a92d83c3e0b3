package shard

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"felix/broker/inner/cache"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

const (
	// watchPinTimeout is how long compaction waits for what a retained start still has to read.
	watchPinTimeout = time.Minute
	// maxWatchCopyBytes bounds the values that a start takes along from memory. Those of all starts of a core may take an
	// eighth of the budget of event frames. The log has the others; of a cache in memory, a start that needs more fails.
	maxWatchCopyBytes = 16 << 20
	// maxPendingEvents is how many events are gathered in a pass, counted once for each watch that gets them.
	maxPendingEvents = 1 << 16
	// watchReadBytes is about how much of what comes first is read at a time, watchWriteBytes how much is written:
	// the client takes one piece in while the next is encoded.
	watchReadBytes, watchWriteBytes = 256 << 10, 32 << 10
	// maxWatchReads limits the watches of a core that read the log at a time. Each read can bring a
	// value of many megabytes, which is only accounted for once it is written. Further watches wait.
	maxWatchReads = 2

	// A lap looks at scanKeysPerStep keys every scanStepInterval, or at fewer for several starts, of which it takes maxWatchesPerScan.
	scanKeysPerStep   = 4096
	scanStepInterval  = time.Millisecond
	maxWatchesPerScan = 32
)

// Errors of Shard.Watch, besides those of fanout.Topic.Subscribe.
var (
	ErrLogFailed     = errors.New("the disk of this shard has failed: what it holds is not certain before the next start")
	ErrPossiblyStale = errors.New("the log of this shard has lost changes, perhaps to a key of the watch: write its keys again")
	ErrTooManyKeys   = errors.New("the live values of this cache, which is in memory, are too many to begin with: " +
		"watch longer prefixes, or fewer at a time")
)

// A Watch has the changes of one key of a cache's shard, or of all keys with a prefix. They are encoded once, as
// cache_event, and come through the queue of a subscription. What stands before them is read by whoever empties that
// queue, and takes no part of it:
//
//	Shard.Watch         changes from Resume on go to Queue
//	OnWatching          what comes first is known, and committed
//	Watch.InitialEventsOffCore  the live values, or the changes from From up to Resume
//	Queue               the rest; Lagged behind what there was room for
//
// The caller fills in the first group and leaves it alone until OnWatching is called.
type Watch struct {
	Queue    *fanout.Subscription
	Key      string
	Prefix   bool          // Key is a prefix
	Retained bool          // the live values come first
	Encoder  EventEncoder  // encodes the events for the client's protocol; required
	HasFrom  bool          // the changes since From come first
	From     record.Offset // a version; 0 stands for the first change of the cache
	Done     interface {
		// OnWatching runs once, on the loop of the shard, unless Unwatch was called before.
		OnWatching(l *core.Loop, err error)
	}

	// Base is the difference between versions and offsets in the log. Resume, the offsets of Queue
	// and those in an error of InitialEventsOffCore are offsets in the log.
	Base          record.Offset
	Resume        record.Offset // the first change that goes to Queue
	Resnapshot    bool          // the log has let go of changes since From: the live values come in their place
	InitialValues uint64        // that come first

	set       *watchSet
	node      *watchNode // where the tree has it, at place; nil when it is not there
	nodeIndex int
	started   bool // OnWatching was called

	// What a start has found.
	copiedValues [][]byte        // live values that were in memory, as records with a change each
	copiedBytes  int             // the memory for them
	valueOffsets []record.Offset // of the others, in the log
	seenUpTo     record.Offset   // the end of the changes that were looked at
	oldestNeeded atomic.Uint64   // the oldest of values that is still to be read; MaxUint64 when there is none
	pinDeadline  time.Duration   // for how long compaction waits for it
	err          error
}

// watchSet are the watches of a cache's shard. They are owned by its loop.
type watchSet struct {
	shard     *Shard
	changelog *changelog
	tree      watchNode
	count     int

	encoders []EventEncoder // the distinct encoders of all watches registered so far

	// Events of changes that were committed in this pass. Those of to up to its end, and not of the one before, get each.
	packer        *fanout.Packer
	packedBytes   int // in packer
	recipients    []*fanout.Subscription
	recipientEnds []int
	matchBuf      []*Watch // scratch, as is encoded
	encodeBuf     []byte

	// Starts that look for live values share a lap around the store. Others wait for the next one.
	scanning   []*Watch
	waiting    []*Watch
	scanCursor uint64 // where the lap goes on
	scanTimer  core.Timer

	pinning map[*Watch]struct{} // starts that may have values to read from the log
}

// Watch registers w. Without an error from OnWatching it is there until Unwatch. Errors: fanout.ErrDeleted and
// ErrTooMany, *fanout.CursorError for a From in the future, ErrLogFailed, ErrPossiblyStale, ErrTooManyKeys.
func (s *Shard) Watch(l *core.Loop, w *Watch) {
	l.AssertOwner()
	if err := s.unavailableErr(); err != nil {
		w.Done.OnWatching(l, err)
		return
	}
	if s.watches == nil {
		s.watches = &watchSet{shard: s, changelog: s.ensureChangelog(), packer: fanout.NewPacker(s.host.local.SlabPool(), fanout.Limits{}),
			pinning: make(map[*Watch]struct{})}
	}
	ws := s.watches
	start, end := ws.changelog.start, ws.changelog.committed
	if s.log == nil {
		start = end // nothing is kept but the values
	}
	w.Base = s.versionBase
	switch {
	case ws.count >= s.host.local.Limits().Subscriptions:
		w.Done.OnWatching(l, fanout.ErrTooManySubscriptions)
		return
	case w.HasFrom && w.From > w.Base+end:
		w.Done.OnWatching(l, &fanout.CursorError{Reason: record.CursorInFuture, Requested: w.From,
			Available: w.Base + end})
		return
	}
	w.set, w.Resume = ws, end
	w.oldestNeeded.Store(math.MaxUint64)
	s.host.local.Open(w.Queue, end)
	ws.tree.add(w)
	ws.count++
	if !slices.Contains(ws.encoders, w.Encoder) {
		ws.encoders = append(ws.encoders, w.Encoder)
	}
	s.store.OnCommitted = ws.onCommitted
	w.From = cmp.Or(w.From, w.Base)
	w.Resnapshot = w.HasFrom && w.From < w.Base+start // also if From is of an earlier incarnation
	w.From -= min(w.From, w.Base)
	if !w.Retained && !w.Resnapshot {
		w.finishStart(l, nil)
		return
	}
	w.HasFrom = false
	w.pinDeadline = l.Now() + watchPinTimeout
	ws.pinning[w] = struct{}{}
	if w.Prefix {
		ws.waiting = append(ws.waiting, w)
		if len(ws.scanning)+len(ws.waiting) == 1 {
			ws.continueScan(l)
		}
		return
	}
	if e := s.store.Look(false, []byte(w.Key), s.host.steadyMicros(l)/1000); e.Found || e.Doubtful {
		w.addInitialValue([]byte(w.Key), &e)
	}
	ws.changelog.waitForCommit(l, w.seenUpTo, w)
}

// finishStart says that w has begun, or why it has not.
func (w *Watch) finishStart(l *core.Loop, err error) {
	w.started = true
	if err != nil {
		w.set.shard.Unwatch(l, w)
	}
	w.Done.OnWatching(l, err)
}

// OnCommitted implements committer: what the start has seen stands.
func (w *Watch) OnCommitted(l *core.Loop, ok bool) {
	if w.node == nil {
		return // it has left
	}
	if !ok {
		w.err = cmp.Or(w.set.shard.unavailableErr(), ErrLogFailed)
	}
	w.finishStart(l, w.err)
}

// Unwatch removes w. What is queued is gone. It may be called again.
func (s *Shard) Unwatch(l *core.Loop, w *Watch) {
	l.AssertOwner()
	if w.node != nil {
		w.removeFromTree()
		w.releaseInitialValues()
		delete(w.set.pinning, w)
		if w.set.count--; w.set.count == 0 && s.watches == w.set {
			s.store.OnCommitted = nil
		}
	}
	s.host.local.Unsubscribe(w.Queue)
}

// releaseInitialValues gives back the memory of what was copied. InitialEventsOffCore has returned, or never runs.
func (w *Watch) releaseInitialValues() {
	w.set.shard.host.chargeWatchCopy(-w.copiedBytes)
	w.copiedValues, w.copiedBytes, w.valueOffsets = nil, 0, nil
}

func (h *Host) chargeWatchCopy(bytes int) {
	h.watchCopyBytes.Add(int64(bytes))
	h.local.SlabPool().Charge(int64(bytes))
}

// continueScan looks at the next keys of the lap, or begins one.
func (ws *watchSet) continueScan(l *core.Loop) {
	if len(ws.scanning) == 0 {
		n := min(len(ws.waiting), maxWatchesPerScan)
		ws.scanning = append(ws.scanning, ws.waiting[:n]...)
		ws.waiting = slices.Delete(ws.waiting, 0, n)
	}
	s, prefix := ws.shard, ws.scanning[0].Key
	for _, w := range ws.scanning {
		for !strings.HasPrefix(w.Key, prefix) {
			prefix = prefix[:len(prefix)-1]
		}
	}
	now, keys := s.host.steadyMicros(l)/1000, scanKeysPerStep/len(ws.scanning)
	ws.scanCursor = s.store.Walk(ws.scanCursor, []byte(prefix), now, keys, func(key []byte, e cache.Entry) {
		for _, w := range ws.scanning {
			if hasPrefix(key, w.Key) {
				w.addInitialValue(key, &e)
			}
		}
	})
	if ws.scanCursor == 1<<32 {
		lap := ws.scanning
		ws.scanning, ws.scanCursor = nil, 0
		for _, w := range lap {
			ws.changelog.waitForCommit(l, w.seenUpTo, w)
		}
	}
	if len(ws.scanning)+len(ws.waiting) > 0 {
		l.Arm(&ws.scanTimer, scanStepInterval, ws.continueScan)
	}
}

// addInitialValue notes a live value for a start. It is copied when it is in memory, and read later when it is not.
func (w *Watch) addInitialValue(key []byte, e *cache.Entry) {
	if w.node == nil || w.err != nil {
		return
	}
	s := w.set.shard
	value, inMemory := s.store.Value(e)
	withinBudget := w.copiedBytes < maxWatchCopyBytes && s.host.watchCopyBytes.Load() < s.host.local.Limits().BudgetBytes/8
	switch {
	case e.Doubtful:
		w.err = ErrPossiblyStale
	case inMemory && withinBudget:
		w.copyValue(&cache.Change{Op: cache.Put, Key: key, Value: value, Expires: e.Expires, Version: e.Version, HasVersion: true})
	case s.log == nil:
		w.err = ErrTooManyKeys
	default:
		w.valueOffsets = append(w.valueOffsets, e.At)
		w.oldestNeeded.Store(min(w.oldestNeeded.Load(), uint64(e.At)))
		w.seenUpTo = max(w.seenUpTo, e.At+1) // it may be a copy that cannot be read yet
	}
	w.InitialValues++
	w.seenUpTo = max(w.seenUpTo, e.Wait)
}

// copyValue takes a live value along, in pieces of memory that grow with what there is.
func (w *Watch) copyValue(c *cache.Change) {
	need := record.LengthPrefixBytes + cacheChangeOverheadBytes + len(c.Key) + len(c.Value)
	last := len(w.copiedValues) - 1
	if last < 0 || cap(w.copiedValues[last])-len(w.copiedValues[last]) < need {
		size := max(need, min(1<<10+w.copiedBytes, watchReadBytes))
		w.copiedValues = append(w.copiedValues, make([]byte, 0, size))
		w.copiedBytes += size
		w.set.shard.host.chargeWatchCopy(size)
		last++
	}
	b := w.copiedValues[last]
	at := len(b)
	b = c.Append(append(b, make([]byte, record.LengthPrefixBytes)...))
	binary.BigEndian.PutUint32(b[at:], uint32(len(b)-at-record.LengthPrefixBytes))
	w.copiedValues[last] = b
}

// oldestPinned returns the oldest change that a start still has to read, for watchPinTimeout at most: compaction leaves it there.
func (ws *watchSet) oldestPinned(now time.Duration) record.Offset {
	least := uint64(math.MaxUint64)
	for w := range ws.pinning {
		if at := w.oldestNeeded.Load(); now < w.pinDeadline && (at != math.MaxUint64 || !w.started) {
			least = min(least, at)
		} else {
			delete(ws.pinning, w)
		}
	}
	return record.Offset(least)
}

// onCommitted encodes a change for the watches that it matches.
func (ws *watchSet) onCommitted(c *cache.Change) {
	if c.Op == cache.SetSum {
		return
	}
	ws.matchBuf = ws.tree.find(ws.matchBuf[:0], c.Key)
	for _, encoder := range ws.encoders {
		before := len(ws.recipients)
		for _, w := range ws.matchBuf {
			if w.Encoder == encoder {
				ws.recipients = append(ws.recipients, w.Queue)
			}
		}
		if len(ws.recipients) == before {
			continue
		}
		ws.encodeBuf = encoder.AppendEvent(ws.encodeBuf[:0], newCacheEvent(c, ws.shard.versionBase))
		ws.packer.AddEncoded(c.At, ws.encodeBuf, ws.packedBytes)
		ws.packedBytes += len(ws.encodeBuf)
		ws.recipientEnds = append(ws.recipientEnds, len(ws.recipients))
		if len(ws.recipientEnds) == 1 {
			ws.shard.host.scheduleWatchDelivery(ws)
		}
	}
	if len(ws.recipients) > maxPendingEvents {
		ws.deliver()
	}
}

// A CacheEvent is a change of a key, as reported to a watch.
type CacheEvent struct {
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
	AppendEvent(dst []byte, e CacheEvent) []byte
}

// newCacheEvent returns the event for c. base is the shard's version base.
func newCacheEvent(c *cache.Change, base record.Offset) CacheEvent {
	return CacheEvent{
		Key: c.Key, Value: c.Value, HasValue: c.Op == cache.Put,
		Version: base + c.Version, ExpiresAtMillis: uint64(c.Expires),
	}
}

// scheduleWatchDelivery has Work deliver the events of ws.
func (h *Host) scheduleWatchDelivery(ws *watchSet) {
	h.pendingWatches = append(h.pendingWatches, ws)
	if h.lastWorkPass == h.loop.Now() {
		h.loop.WakeOffCore() // Work may have run in this pass already
	}
}

// deliver queues the events of the pass.
func (ws *watchSet) deliver() {
	if len(ws.recipientEnds) == 0 {
		return
	}
	local, frames, from := ws.shard.host.local, ws.packer.Take(), 0
	for i, f := range frames {
		local.Deliver(f, ws.recipients[from:ws.recipientEnds[i]])
		from = ws.recipientEnds[i]
	}
	local.Wake()
	fanout.ReleaseAll(frames)
	clear(ws.recipients)
	ws.recipients, ws.recipientEnds, ws.packedBytes = ws.recipients[:0], ws.recipientEnds[:0], 0
	if cap(ws.encodeBuf) > watchReadBytes {
		ws.encodeBuf = nil
	}
}

// close ends the watches of a deleted cache, behind what was committed.
func (ws *watchSet) close(l *core.Loop, reason fanout.EndReason) {
	ws.deliver()
	l.Disarm(&ws.scanTimer)
	ws.scanning, ws.waiting = nil, nil
	var all []*Watch
	ws.tree.each(func(w *Watch) { all = append(all, w) })
	for _, w := range all {
		if w.started {
			ws.shard.host.local.End(w.Queue, reason)
		} else {
			w.finishStart(l, ws.shard.unavailableErr())
		}
	}
	ws.shard.host.local.Wake()
}

// InitialEventsOffCore gives write the events that come before the queue, about watchWriteBytes at a time, until it returns an
// error. It waits for the disk and runs once, on any goroutine but a loop's. Errors: that of write, *fanout.CursorError
// when compaction has overtaken the changes since From, of which those below Requested were written, *wal.CorruptionError,
// or the failed read.
func (w *Watch) InitialEventsOffCore(write func(events []byte) error) error {
	var events []byte
	var failed error
	for c, err := range w.initialChanges {
		if err != nil {
			failed = err
			break
		}
		events = w.Encoder.AppendEvent(events, newCacheEvent(c, w.Base))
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

// initialChanges yields what comes before the queue.
func (w *Watch) initialChanges(yield func(*cache.Change, error) bool) {
	var c cache.Change
	s := w.set.shard
	for _, copied := range w.copiedValues {
		for change := range record.All(copied) {
			if c.Parse(0, change); !yield(&c, nil) {
				return
			}
		}
	}
	slices.Sort(w.valueOffsets)
	for left := w.valueOffsets; len(left) > 0; {
		w.oldestNeeded.Store(uint64(left[0]))
		page, err := w.readValues(left)
		if err == nil && (len(page) == 0 || page[0].Offset != left[0]) {
			err = fmt.Errorf("%s has no change at %d", w.set.changelog.displayName(), left[0])
		}
		if err != nil {
			yield(nil, err)
			return
		}
		for _, r := range page {
			if r.Offset != left[0] {
				continue
			}
			if c.Parse(r.Offset, r.Payload); !yield(&c, nil) {
				return
			}
			if left = left[1:]; len(left) == 0 {
				break
			}
		}
	}
	w.releaseInitialValues()
	w.oldestNeeded.Store(math.MaxUint64)
	for w.HasFrom && w.From < w.Resume {
		s.host.watchReads <- struct{}{}
		page, next, err := s.readLocal(w.From, w.Resume, 0, watchReadBytes)
		<-s.host.watchReads
		if err != nil {
			yield(nil, err)
			return
		}
		for _, r := range page {
			isValue := kindOf(r.Payload[0]) == changeCache && c.Parse(r.Offset, r.Payload[1:]) && c.Op != cache.SetSum
			if isValue && !c.Copied && w.matches(c.Key) && !yield(&c, nil) {
				return
			}
		}
		w.From = next
	}
}

// readValues returns the first of the changes at some offsets, and more of them where they lie close together.
func (w *Watch) readValues(at []record.Offset) (page []Record, err error) {
	const near = 64
	semaphore := w.set.shard.host.watchReads
	semaphore <- struct{}{}
	defer func() { <-semaphore }()
	if len(at) > near && at[near]-at[0] < 4*near {
		page, _, err = w.set.shard.readLocal(at[0], at[len(at)-1]+1, 0, watchReadBytes)
		for i := range page {
			page[i].Payload = page[i].Payload[1:] // without the slot
		}
	} else {
		page = []Record{{Offset: at[0]}}
		page[0].Payload, err = w.set.changelog.ReadOffCore(at[0])
	}
	if errors.As(err, new(*wal.TrimmedError)) || errors.As(err, new(*fanout.CursorError)) {
		err = fmt.Errorf("the values were not taken within %s and have been moved; watch again", watchPinTimeout)
	}
	return page, err
}

func (w *Watch) matches(key []byte) bool {
	return hasPrefix(key, w.Key) && (w.Prefix || len(key) == len(w.Key))
}
