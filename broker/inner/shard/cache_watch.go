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
	// watchHold is how long compaction waits for what a retained start still has to read.
	watchHold = time.Minute
	// watchCopyBytes bounds the values that a start takes along from memory. Those of all starts of a core may take an
	// eighth of the budget of event frames. The log has the others; of a cache in memory, a start that needs more fails.
	watchCopyBytes = 16 << 20
	// maxGatheredEvents is how many events are gathered in a pass, counted once for each watch that gets them.
	maxGatheredEvents = 1 << 16
	// watchReadBytes is about how much of what comes first is read at a time, watchWriteBytes how much is written:
	// the client takes one piece in while the next is encoded.
	watchReadBytes, watchWriteBytes = 256 << 10, 32 << 10
	// maxWatchReads limits the watches of a core that read the log at a time. Each read can bring a
	// value of many megabytes, which is only accounted for once it is written. Further watches wait.
	maxWatchReads = 2

	// A lap looks at lapKeys keys every lapInterval, or at fewer for several starts, of which it takes lapWatches.
	lapKeys     = 4096
	lapInterval = time.Millisecond
	lapWatches  = 32
)

// Errors of Shard.Watch, besides those of fanout.Topic.Subscribe.
var (
	ErrLogFailed   = errors.New("the disk of this shard has failed: what it holds is not certain before the next start")
	ErrDoubtful    = errors.New("the log of this shard has lost changes, perhaps to a key of the watch: write its keys again")
	ErrTooManyKeys = errors.New("the live values of this cache, which is in memory, are too many to begin with: " +
		"watch longer prefixes, or fewer at a time")
)

// A Watch has the changes of one key of a cache's shard, or of all keys with a prefix. They are encoded once, as
// cache_event, and come through the queue of a subscription. What stands before them is read by whoever empties that
// queue, and takes no part of it:
//
//	Shard.Watch         changes from Resume on go to Queue
//	OnWatching          what comes first is known, and committed
//	Watch.FirstOffCore  the live values, or the changes from From up to Resume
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
	// and those in an error of FirstOffCore are offsets in the log.
	Base       record.Offset
	Resume     record.Offset // the first change that goes to Queue
	Resnapshot bool          // the log has let go of changes since From: the live values come in their place
	Values     uint64        // that come first

	ws      *watches
	node    *watchNode // where the tree has it, at place; nil when it is not there
	place   int
	started bool // OnWatching was called

	// What a start has found.
	copied  [][]byte        // live values that were in memory, as records with a change each
	copies  int             // the memory for them
	values  []record.Offset // of the others, in the log
	seen    record.Offset   // the end of the changes that were looked at
	needs   atomic.Uint64   // the oldest of values that is still to be read; MaxUint64 when there is none
	until   time.Duration   // for how long compaction waits for it
	failure error
}

// watches are the watches of a cache's shard. They are owned by its loop.
type watches struct {
	shard *Shard
	book  *ledger
	tree  watchNode
	n     int

	encoders []EventEncoder // the distinct encoders of all watches registered so far

	// Events of changes that were committed in this pass. Those of to up to its end, and not of the one before, get each.
	packer  *fanout.Packer
	bytes   int // in packer
	to      []*fanout.Subscription
	ends    []int
	found   []*Watch // scratch, as is encoded
	encoded []byte

	// Starts that look for live values share a lap around the store. Others wait for the next one.
	lap     []*Watch
	waiting []*Watch
	place   uint64 // where the lap goes on
	timer   core.Timer

	reading map[*Watch]struct{} // starts that may have values to read from the log
}

// Watch registers w. Without an error from OnWatching it is there until Unwatch. Errors: fanout.ErrDeleted and
// ErrTooMany, *fanout.CursorError for a From in the future, ErrLogFailed, ErrDoubtful, ErrTooManyKeys.
func (s *Shard) Watch(l *core.Loop, w *Watch) {
	l.AssertOwner()
	if err := s.absence(); err != nil {
		w.Done.OnWatching(l, err)
		return
	}
	if s.watches == nil {
		s.watches = &watches{shard: s, book: s.ledger(), packer: fanout.NewPacker(s.host.local.Slabs(), fanout.Limits{}),
			reading: make(map[*Watch]struct{})}
	}
	ws := s.watches
	start, end := ws.book.start, ws.book.committed
	if s.log == nil {
		start = end // nothing is kept but the values
	}
	w.Base = s.versionBase
	switch {
	case ws.n >= s.host.local.Limits().Subscriptions:
		w.Done.OnWatching(l, fanout.ErrTooMany)
		return
	case w.HasFrom && w.From > w.Base+end:
		w.Done.OnWatching(l, &fanout.CursorError{Reason: record.CursorInFuture, Requested: w.From,
			Available: w.Base + end})
		return
	}
	w.ws, w.Resume = ws, end
	w.needs.Store(math.MaxUint64)
	s.host.local.Open(w.Queue, end)
	ws.tree.add(w)
	ws.n++
	if !slices.Contains(ws.encoders, w.Encoder) {
		ws.encoders = append(ws.encoders, w.Encoder)
	}
	s.store.OnCommitted = ws.onCommitted
	w.From = cmp.Or(w.From, w.Base)
	w.Resnapshot = w.HasFrom && w.From < w.Base+start // also if From is of an earlier incarnation
	w.From -= min(w.From, w.Base)
	if !w.Retained && !w.Resnapshot {
		w.start(l, nil)
		return
	}
	w.HasFrom = false
	w.until = l.Now() + watchHold
	ws.reading[w] = struct{}{}
	if w.Prefix {
		ws.waiting = append(ws.waiting, w)
		if len(ws.lap)+len(ws.waiting) == 1 {
			ws.goOn(l)
		}
		return
	}
	if e := s.store.Look(false, []byte(w.Key), s.host.steadyMicros(l)/1000); e.Found || e.Doubtful {
		w.take([]byte(w.Key), &e)
	}
	ws.book.wait(l, w.seen, w)
}

// start says that w has begun, or why it has not.
func (w *Watch) start(l *core.Loop, err error) {
	w.started = true
	if err != nil {
		w.ws.shard.Unwatch(l, w)
	}
	w.Done.OnWatching(l, err)
}

// OnCommitted implements committer: what the start has seen stands.
func (w *Watch) OnCommitted(l *core.Loop, ok bool) {
	if w.node == nil {
		return // it has left
	}
	if !ok {
		w.failure = cmp.Or(w.ws.shard.absence(), ErrLogFailed)
	}
	w.start(l, w.failure)
}

// Unwatch removes w. What is queued is gone. It may be called again.
func (s *Shard) Unwatch(l *core.Loop, w *Watch) {
	l.AssertOwner()
	if w.node != nil {
		w.remove()
		w.forget()
		delete(w.ws.reading, w)
		if w.ws.n--; w.ws.n == 0 && s.watches == w.ws {
			s.store.OnCommitted = nil
		}
	}
	s.host.local.Leave(w.Queue)
}

// forget gives back the memory of what was copied. FirstOffCore has returned, or never runs.
func (w *Watch) forget() {
	w.ws.shard.host.chargeCopy(-w.copies)
	w.copied, w.copies, w.values = nil, 0, nil
}

func (h *Host) chargeCopy(bytes int) {
	h.copied.Add(int64(bytes))
	h.local.Slabs().Charge(int64(bytes))
}

// goOn looks at the next keys of the lap, or begins one.
func (ws *watches) goOn(l *core.Loop) {
	if len(ws.lap) == 0 {
		n := min(len(ws.waiting), lapWatches)
		ws.lap = append(ws.lap, ws.waiting[:n]...)
		ws.waiting = slices.Delete(ws.waiting, 0, n)
	}
	s, prefix := ws.shard, ws.lap[0].Key
	for _, w := range ws.lap {
		for !strings.HasPrefix(w.Key, prefix) {
			prefix = prefix[:len(prefix)-1]
		}
	}
	now, keys := s.host.steadyMicros(l)/1000, lapKeys/len(ws.lap)
	ws.place = s.store.Walk(ws.place, []byte(prefix), now, keys, func(key []byte, e cache.Entry) {
		for _, w := range ws.lap {
			if hasPrefix(key, w.Key) {
				w.take(key, &e)
			}
		}
	})
	if ws.place == 1<<32 {
		lap := ws.lap
		ws.lap, ws.place = nil, 0
		for _, w := range lap {
			ws.book.wait(l, w.seen, w)
		}
	}
	if len(ws.lap)+len(ws.waiting) > 0 {
		l.Arm(&ws.timer, lapInterval, ws.goOn)
	}
}

// take notes a live value for a start. It is copied when it is in memory, and read later when it is not.
func (w *Watch) take(key []byte, e *cache.Entry) {
	if w.node == nil || w.failure != nil {
		return
	}
	s := w.ws.shard
	value, inMemory := s.store.Value(e)
	room := w.copies < watchCopyBytes && s.host.copied.Load() < s.host.local.Limits().BudgetBytes/8
	switch {
	case e.Doubtful:
		w.failure = ErrDoubtful
	case inMemory && room:
		w.copy(&cache.Change{Op: cache.Put, Key: key, Value: value, Expires: e.Expires, Version: e.Version, HasVersion: true})
	case s.log == nil:
		w.failure = ErrTooManyKeys
	default:
		w.values = append(w.values, e.At)
		w.needs.Store(min(w.needs.Load(), uint64(e.At)))
		w.seen = max(w.seen, e.At+1) // it may be a copy that cannot be read yet
	}
	w.Values++
	w.seen = max(w.seen, e.Wait)
}

// copy takes a live value along, in pieces of memory that grow with what there is.
func (w *Watch) copy(c *cache.Change) {
	need := record.LengthPrefixBytes + keyedOverhead + len(c.Key) + len(c.Value)
	last := len(w.copied) - 1
	if last < 0 || cap(w.copied[last])-len(w.copied[last]) < need {
		size := max(need, min(1<<10+w.copies, watchReadBytes))
		w.copied = append(w.copied, make([]byte, 0, size))
		w.copies += size
		w.ws.shard.host.chargeCopy(size)
		last++
	}
	b := w.copied[last]
	at := len(b)
	b = c.Append(append(b, make([]byte, record.LengthPrefixBytes)...))
	binary.BigEndian.PutUint32(b[at:], uint32(len(b)-at-record.LengthPrefixBytes))
	w.copied[last] = b
}

// oldest returns the oldest change that a start still has to read, for watchHold at most: compaction leaves it there.
func (ws *watches) oldest(now time.Duration) record.Offset {
	least := uint64(math.MaxUint64)
	for w := range ws.reading {
		if at := w.needs.Load(); now < w.until && (at != math.MaxUint64 || !w.started) {
			least = min(least, at)
		} else {
			delete(ws.reading, w)
		}
	}
	return record.Offset(least)
}

// onCommitted encodes a change for the watches that it matches.
func (ws *watches) onCommitted(c *cache.Change) {
	if c.Op == cache.SetSum {
		return
	}
	ws.found = ws.tree.find(ws.found[:0], c.Key)
	for _, encoder := range ws.encoders {
		before := len(ws.to)
		for _, w := range ws.found {
			if w.Encoder == encoder {
				ws.to = append(ws.to, w.Queue)
			}
		}
		if len(ws.to) == before {
			continue
		}
		ws.encoded = encoder.AppendEvent(ws.encoded[:0], newCacheEvent(c, ws.shard.versionBase))
		ws.packer.AddEncoded(c.At, ws.encoded, ws.bytes)
		ws.bytes += len(ws.encoded)
		ws.ends = append(ws.ends, len(ws.to))
		if len(ws.ends) == 1 {
			ws.shard.host.deliverLater(ws)
		}
	}
	if len(ws.to) > maxGatheredEvents {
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

// deliverLater has Work deliver the events of ws.
func (h *Host) deliverLater(ws *watches) {
	h.watched = append(h.watched, ws)
	if h.worked == h.loop.Now() {
		h.loop.WakeOffCore() // Work may have run in this pass already
	}
}

// deliver queues the events of the pass.
func (ws *watches) deliver() {
	if len(ws.ends) == 0 {
		return
	}
	local, frames, from := ws.shard.host.local, ws.packer.Take(), 0
	for i, f := range frames {
		local.Deliver(f, ws.to[from:ws.ends[i]])
		from = ws.ends[i]
	}
	local.Wake()
	fanout.ReleaseAll(frames)
	clear(ws.to)
	ws.to, ws.ends, ws.bytes = ws.to[:0], ws.ends[:0], 0
	if cap(ws.encoded) > watchReadBytes {
		ws.encoded = nil
	}
}

// close ends the watches of a deleted cache, behind what was committed.
func (ws *watches) close(l *core.Loop, why fanout.EndReason) {
	ws.deliver()
	l.Disarm(&ws.timer)
	ws.lap, ws.waiting = nil, nil
	var all []*Watch
	ws.tree.each(func(w *Watch) { all = append(all, w) })
	for _, w := range all {
		if w.started {
			ws.shard.host.local.End(w.Queue, why)
		} else {
			w.start(l, ws.shard.absence())
		}
	}
	ws.shard.host.local.Wake()
}

// FirstOffCore gives write the events that come before the queue, about watchWriteBytes at a time, until it returns an
// error. It waits for the disk and runs once, on any goroutine but a loop's. Errors: that of write, *fanout.CursorError
// when compaction has overtaken the changes since From, of which those below Requested were written, *wal.CorruptionError,
// or the failed read.
func (w *Watch) FirstOffCore(write func(events []byte) error) error {
	var events []byte
	var failed error
	for c, err := range w.first {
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

// first yields what comes before the queue.
func (w *Watch) first(yield func(*cache.Change, error) bool) {
	var c cache.Change
	s := w.ws.shard
	for _, copied := range w.copied {
		for change := range record.All(copied) {
			if c.Parse(0, change); !yield(&c, nil) {
				return
			}
		}
	}
	slices.Sort(w.values)
	for left := w.values; len(left) > 0; {
		w.needs.Store(uint64(left[0]))
		page, err := w.read(left)
		if err == nil && (len(page) == 0 || page[0].Offset != left[0]) {
			err = fmt.Errorf("%s has no change at %d", w.ws.book.name(), left[0])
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
	w.forget()
	w.needs.Store(math.MaxUint64)
	for w.HasFrom && w.From < w.Resume {
		s.host.watchReads <- struct{}{}
		page, next, err := s.read(w.From, w.Resume, 0, watchReadBytes)
		<-s.host.watchReads
		if err != nil {
			yield(nil, err)
			return
		}
		for _, r := range page {
			isValue := kindOf(r.Payload[0]) == changeKeyed && c.Parse(r.Offset, r.Payload[1:]) && c.Op != cache.SetSum
			if isValue && !c.Copied && w.matches(c.Key) && !yield(&c, nil) {
				return
			}
		}
		w.From = next
	}
}

// read returns the first of the changes at some offsets, and more of them where they lie close together.
func (w *Watch) read(at []record.Offset) (page []Record, err error) {
	const near = 64
	turns := w.ws.shard.host.watchReads
	turns <- struct{}{}
	defer func() { <-turns }()
	if len(at) > near && at[near]-at[0] < 4*near {
		page, _, err = w.ws.shard.read(at[0], at[len(at)-1]+1, 0, watchReadBytes)
		for i := range page {
			page[i].Payload = page[i].Payload[1:] // without the slot
		}
	} else {
		page = []Record{{Offset: at[0]}}
		page[0].Payload, err = w.ws.book.ReadOffCore(at[0])
	}
	if errors.As(err, new(*wal.TrimmedError)) || errors.As(err, new(*fanout.CursorError)) {
		err = fmt.Errorf("the values were not taken within %s and have been moved; watch again", watchHold)
	}
	return page, err
}

func (w *Watch) matches(key []byte) bool {
	return hasPrefix(key, w.Key) && (w.Prefix || len(key) == len(w.Key))
}
