package fanout

import (
	"errors"
	"fmt"
	"math"

	"felix/core"
	"felix/wal/record"
)

// A Log gives a topic access to the records of its shard. Its methods are called on the shard's
// loop.
type Log interface {
	// Bounds returns the oldest retained offset and the high watermark. Readers see the offsets in
	// [start, end).
	Bounds() (start, end record.Offset)
	// ReadFrames appends to dst consecutive frames, starting with the frame that contains the
	// offset from. It appends at most maxFrames frames and about maxBytes bytes, but at least one
	// frame if start <= from < end. The caller owns one reference to each frame.
	ReadFrames(dst []*Frame, from record.Offset, maxFrames, maxBytes int) []*Frame
}

// An Archive is a Log whose older records are on disk. Its ReadFrames returns no frames for these
// records, because the loop must not block; the topic then calls ReadArchive.
type Archive interface {
	Log
	// Committed returns the offset after the last committed record, where a subscription from
	// "latest" starts. It may exceed the end that Bounds returns, which advances by whole frames.
	// Offsets between the two are valid start offsets.
	Committed() record.Offset
	// ReadArchive is an asynchronous ReadFrames. It calls done on the loop exactly once, unless the
	// loop closes first. done receives one reference to each frame and must not retain the slice.
	// The first frame may start after from if records are missing. If from is no longer retained,
	// err is a *CursorError; any other error ends the subscription. If wholeBatches is set, each
	// frame holds a single batch.
	ReadArchive(
		l *core.Loop, from record.Offset, wholeBatches bool, maxFrames, maxBytes int,
		done func(l *core.Loop, frames []*Frame, err error),
	)
}

// A Gate is notified when a topic stops blocking appends.
type Gate interface {
	// OnResume is called on the loop when the last subscription stops blocking appends. It must not
	// call the topic and should only schedule work.
	OnResume(l *core.Loop)
}

// Errors that Subscribe returns, in addition to *CursorError.
var (
	ErrDeleted              = errors.New("fanout: the stream was deleted")
	ErrTooManySubscriptions = errors.New("fanout: too many subscriptions on this shard; close some or raise Limits.Subscriptions")
)

// A CursorError reports a start offset that is outside the retained range.
type CursorError struct {
	Reason record.CursorReason `json:"reason"`
	// Requested is the rejected offset. Available is the nearest valid offset: the oldest retained
	// offset, or the tail if Requested is in the future.
	Requested record.Offset `json:"requested"`
	Available record.Offset `json:"available"`
}

func (e *CursorError) Error() string {
	if e.Reason == record.CursorInFuture {
		return fmt.Sprintf("start offset %d is in the future: the next record gets offset %d; start at or below it",
			e.Requested, e.Available)
	}
	return fmt.Sprintf("start offset %d is too old: the oldest record kept is %d; start there or at \"earliest\"",
		e.Requested, e.Available)
}

// A Topic manages the subscriptions of one shard. All methods must be called on the shard's loop.
type Topic struct {
	local   *Local
	log     Log
	archive Archive // log as an Archive, or nil
	gate    Gate
	subs    []*Subscription // at most Limits.Subscriptions

	notLive  int // number of subscriptions that are not live
	blocking int // number of subscriptions that block appends; at most notLive
	closed   bool

	// subscriptions that lagged during this offer and already have space again
	needRefill []*Subscription
	removed    Totals // totals of the subscriptions that have been removed
}

// Totals counts the records of all past and present subscriptions of a topic. Invariant: Offered =
// Taken + Dropped + Discarded + Queued.
type Totals struct {
	Offered, Taken, Dropped, Discarded, Queued uint64
}

// Init prepares a zero Topic for use. gate may be nil if no subscription uses the policy Block.
func (t *Topic) Init(local *Local, log Log, gate Gate) {
	t.local, t.log, t.gate = local, log, gate
	t.archive, _ = log.(Archive)
}

// Subscriptions returns the subscriptions in no particular order. The caller must not modify the
// slice, which is valid only until the next call on the topic.
func (t *Topic) Subscriptions() []*Subscription { return t.subs }

// BlocksAppends reports whether any subscription is blocking appends.
func (t *Topic) BlocksAppends() bool { return t.blocking > 0 }

// Subscribe registers s and returns its start offset and the high watermark. No frames are queued
// until Start is called; records that are appended in between are then read from the log. It fails
// with *CursorError, ErrDeleted or ErrTooManySubscriptions.
func (t *Topic) Subscribe(l *core.Loop, s *Subscription, start record.Start) (from, tail record.Offset, err error) {
	l.AssertOwner()
	if t.closed {
		return 0, 0, ErrDeleted
	}
	if len(t.subs) >= t.local.limits.Subscriptions {
		return 0, 0, ErrTooManySubscriptions
	}
	first, tail := t.log.Bounds()
	if t.archive != nil {
		tail = t.archive.Committed()
	}
	switch start.Kind {
	case record.StartEarliest:
		from = first
	case record.StartOffset:
		from = start.Offset
		if from < first {
			return 0, 0, &CursorError{Reason: record.CursorTooOld, Requested: from, Available: first}
		}
		if from > tail {
			return 0, 0, &CursorError{Reason: record.CursorInFuture, Requested: from, Available: tail}
		}
	default:
		from = tail
	}
	s.open(from)
	s.topic, s.index = t, len(t.subs)
	t.subs = append(t.subs, s)
	t.notLive++
	return from, tail, nil
}

// Start begins delivery to s, first from the log and then live. It does nothing if s was already
// started or removed.
func (t *Topic) Start(l *core.Loop, s *Subscription) {
	l.AssertOwner()
	if s.topic != t || s.started {
		return
	}
	s.started = true
	if !s.blocking {
		s.state.Store(uint32(CatchingUp))
	}
	t.refill(l, s)
}

// Refill continues to read the log for a lagging subscription after its writer has freed queue
// space. It does nothing for other subscriptions.
func (t *Topic) Refill(l *core.Loop, s *Subscription) {
	l.AssertOwner()
	if s.topic != t || !s.started || s.isLive() {
		return
	}
	t.refill(l, s)
}

// refill queues frames from the log while the queue has space. When s reaches the high watermark,
// it becomes live, and the next offered frame contains its next offset. If an archive read is in
// flight, the read's callback continues instead.
func (t *Topic) refill(l *core.Loop, s *Subscription) {
	if s.reading || s.hasEnded() {
		return
	}
	for {
		start, end := t.log.Bounds()
		if s.offset() < start {
			t.local.Counters.EventsDropped.Add(s.skip(start))
		}
		if s.offset() >= end {
			t.goLive(l, s)
			break
		}
		maxFrames := min(max(s.Capacity-s.q.depth(), 1), refillBatchFrames)
		frames := t.log.ReadFrames(t.local.scratch[:0], s.offset(), maxFrames, max(s.QueueBytes-s.queuedBytes(), 0))
		if len(frames) == 0 {
			if t.archive == nil {
				panic(fmt.Sprintf("BUG: fanout: log with [%d, %d) has no frame for %d", start, end, s.offset()))
			}
			if t.readArchive(l, s) {
				break
			}
			continue
		}
		t.local.scratch = frames
		size := t.pushFrames(s, frames)
		if size > 0 && !s.pauseRefill(size) {
			break
		}
	}
	t.wake(s)
}

// refillBatchFrames is the largest number of frames that refill reads at a time.
const refillBatchFrames = 128

// Limits on the bytes of one archive read and on the queued bytes at which further reads pause.
// Frames from an archive are not shared, so a slow subscriber must not fill all of QueueBytes with
// them.
const (
	archiveReadBytes  = 256 << 10
	archiveQueueBytes = 1 << 20
)

// readArchive starts an archive read, or pauses the refill if the queue is full. It returns false
// if the writer freed space concurrently and the caller should retry.
func (t *Topic) readArchive(l *core.Loop, s *Subscription) bool {
	limit := min(s.QueueBytes, archiveQueueBytes)
	frames, bytes := s.Capacity-s.q.depth(), limit-s.queuedBytes()
	if s.q.depth() > 0 && (frames <= 0 || bytes <= 0) {
		return !s.pauseRefillAt(1, limit)
	}
	if s.onArchiveRead == nil {
		s.onArchiveRead = func(l *core.Loop, frames []*Frame, err error) { t.onArchiveRead(l, s, frames, err) }
	}
	s.reading = true
	t.archive.ReadArchive(l, s.offset(), s.WholeBatches, max(frames, 1), min(max(bytes, 1), archiveReadBytes), s.onArchiveRead)
	return true
}

// onArchiveRead handles the result of an archive read. The subscription may have ended or become
// live in the meantime.
func (t *Topic) onArchiveRead(l *core.Loop, s *Subscription, frames []*Frame, err error) {
	l.AssertOwner()
	s.reading = false
	if s.topic != t || s.isLive() || s.hasEnded() {
		ReleaseAll(frames)
		return
	}
	t.local.Counters.Encodes.Add(uint64(len(frames)))
	if len(frames) > 0 && frames[0].Base > s.offset() {
		t.local.Counters.EventsDropped.Add(s.skip(frames[0].Base))
	}
	size := t.pushFrames(s, frames)
	if cursorErr := (*CursorError)(nil); errors.As(err, &cursorErr) {
		if cursorErr.Available > s.offset() {
			t.local.Counters.EventsDropped.Add(s.skip(cursorErr.Available))
		}
		err = nil
	}
	if err != nil {
		t.fail(l, s, err)
		return
	}
	if size > 0 && !s.pauseRefill(size) {
		t.wake(s)
		return
	}
	t.refill(l, s)
}

// fail ends s because its log cannot be read.
func (t *Topic) fail(l *core.Loop, s *Subscription, err error) {
	s.failure = err
	t.end(l, s, Failed)
	t.local.wakeups.wake()
}

// endLagged ends s because its queue is full. The caller must wake the writers.
func (t *Topic) endLagged(l *core.Loop, s *Subscription) {
	t.local.Counters.Lagged.Add(1)
	t.end(l, s, Lagged)
}

// end ends s after its queued frames. It remains registered, and counts as not live, until
// Unsubscribe.
func (t *Topic) end(l *core.Loop, s *Subscription, reason EndReason) {
	t.stopBlocking(l, s)
	s.blockTimedOut = true
	s.state.Store(uint32(Ended))
	s.ended.Store(uint32(reason))
	t.local.wakeups.add(s)
}

// pushFrames queues frames that were read from the log and releases the frames that it does not
// queue. It returns the size of the first frame that did not fit, or 0 if all fit.
func (t *Topic) pushFrames(s *Subscription, frames []*Frame) (size int) {
	for i, f := range frames {
		frames[i] = nil
		if size == 0 && f.End() > s.offset() {
			f = t.frameFrom(f, s.offset())
			if s.fits(f.Size()) {
				t.push(s, f)
				continue
			}
			size = f.Size()
		}
		f.Release()
	}
	return size
}

// frameFrom returns a frame with the records of f from the offset next onward. It consumes the
// reference to f and returns a reference to the result.
func (t *Topic) frameFrom(f *Frame, next record.Offset) *Frame {
	if f.Base == next {
		return f
	}
	if f.Base > next {
		panic(fmt.Sprintf("BUG: fanout: frame [%d, %d) follows %d", f.Base, f.End(), next))
	}
	part := t.local.slabs.copySuffix(f, next)
	t.local.Counters.Encodes.Add(1)
	f.Release()
	return part
}

func (t *Topic) push(s *Subscription, f *Frame) {
	t.local.Counters.FramesDelivered.Add(1)
	t.local.Counters.EventsDelivered.Add(uint64(f.Count))
	s.push(f)
}

// goLive switches s from reading the log to live delivery.
func (t *Topic) goLive(l *core.Loop, s *Subscription) {
	s.state.Store(uint32(Live))
	s.wasLive, s.blockTimedOut = false, false
	s.wantsRefill.Store(false)
	t.notLive--
	t.stopBlocking(l, s)
}

// OfferAll offers the next sealed frames, in offset order, to every live subscription. It wakes
// each writer at most once.
func (t *Topic) OfferAll(l *core.Loop, frames []*Frame) {
	l.AssertOwner()
	for _, f := range frames {
		t.offer(l, f, len(frames) == 1)
	}
	if len(frames) > 1 {
		for _, s := range t.subs {
			t.local.wakeups.add(s)
		}
	}
	t.local.wakeups.wake()
}

// wake wakes the writer of s if it is parked.
func (t *Topic) wake(s *Subscription) {
	t.local.wakeups.add(s)
	t.local.wakeups.wake()
}

// offer offers f to every live subscription. If collectWriters is set, it also adds parked writers
// to the wake list, which saves a second iteration.
func (t *Topic) offer(l *core.Loop, f *Frame, collectWriters bool) {
	live := int32(len(t.subs) - t.notLive)
	if live == 0 {
		return
	}
	// Take all references in one atomic operation, and release the unused references in another.
	f.Retain(live)
	pushed, size := int32(0), f.Size()
	for _, s := range t.subs {
		if !s.isLive() {
			continue
		}
		if s.offset() == f.Base && !s.blockTimedOut && s.fits(size) {
			s.push(f)
			pushed++
		} else if t.offerSlow(l, s, f) {
			pushed++
		}
		if collectWriters {
			t.local.wakeups.add(s)
		}
	}
	t.local.Counters.FramesDelivered.Add(uint64(pushed))
	t.local.Counters.EventsDelivered.Add(uint64(pushed) * uint64(f.Count))
	if pushed < live {
		f.slab.release(live - pushed)
	}
	for i, s := range t.needRefill {
		t.needRefill[i] = nil
		t.refill(l, s)
	}
	t.needRefill = t.needRefill[:0]
}

// offerSlow handles a frame that does not fit or does not start at the subscription's next offset.
// It reports whether it used a reference to f.
func (t *Topic) offerSlow(l *core.Loop, s *Subscription, f *Frame) (used bool) {
	next := s.offset()
	if f.End() <= next {
		return false // s already read these records from the log
	}
	part, queued := f, true
	if f.Base != next {
		f.Retain(1)
		part = t.frameFrom(f, next)
	}
	switch {
	case s.fits(part.Size()):
		s.blockTimedOut = false
	case s.Policy == CatchUp, s.Policy == Block && !s.blockTimedOut:
		t.fallBehind(l, s, part.Size())
		queued = false
	case s.EndOnDrop:
		t.notLive++
		t.endLagged(l, s)
		queued = false
	case s.Policy == DropOld:
		t.dropOld(s, part.Size())
	default:
		t.local.Counters.FramesDropped.Add(1)
		t.local.Counters.EventsDropped.Add(s.skip(f.End()))
		queued = false
	}
	if !queued {
		if part != f {
			part.Release()
		}
		return false
	}
	s.push(part)
	if part != f {
		t.local.Counters.FramesDelivered.Add(1)
		t.local.Counters.EventsDelivered.Add(uint64(part.Count))
		return false
	}
	return true
}

// dropOld removes the oldest queued frames until a frame of size bytes fits.
func (t *Topic) dropOld(s *Subscription, size int) {
	for !s.fits(size) {
		f := s.q.pop()
		if f == nil {
			return // the writer emptied the queue concurrently
		}
		s.countRemoved(f)
		s.dropped.Add(uint64(f.Count))
		t.local.Counters.FramesDropped.Add(1)
		t.local.Counters.EventsDropped.Add(uint64(f.Count))
		f.Release()
	}
}

// fallBehind switches a live subscription to reading the log, because a frame of size bytes did not
// fit.
func (t *Topic) fallBehind(l *core.Loop, s *Subscription, size int) {
	s.state.Store(uint32(CatchingUp))
	s.wasLive = true
	t.notLive++
	if s.Policy == Block {
		t.startBlocking(l, s)
	}
	if s.pauseRefill(size) {
		t.needRefill = append(t.needRefill, s)
	}
}

// startBlocking makes s block appends until it is live again or MaxBlock expires.
func (t *Topic) startBlocking(l *core.Loop, s *Subscription) {
	s.blocking = true
	s.state.Store(uint32(Blocked))
	t.blocking++
	t.local.Counters.Stalls.Add(1)
	if s.onBlockTimeout == nil {
		s.onBlockTimeout = func(l *core.Loop) { t.onBlockTimeout(l, s) }
	}
	l.Arm(&s.timer, t.local.limits.MaxBlock, s.onBlockTimeout)
}

func (t *Topic) stopBlocking(l *core.Loop, s *Subscription) {
	if !s.blocking {
		return
	}
	s.blocking = false
	l.Disarm(&s.timer)
	t.blocking--
	if t.blocking == 0 && t.gate != nil {
		t.gate.OnResume(l)
	}
}

// onBlockTimeout lets appends resume although s has not caught up. A subscription that was live
// before skips the missed records, becomes live and drops frames until a frame fits. A subscription
// that is still reading its initial history continues, but the ring may now evict records that it
// has not read.
func (t *Topic) onBlockTimeout(l *core.Loop, s *Subscription) {
	t.local.Counters.StallsExpired.Add(1)
	_, end := t.log.Bounds()
	switch {
	case s.wasLive && s.EndOnDrop && s.offset() < end:
		t.endLagged(l, s)
		t.local.wakeups.wake()
	case s.wasLive:
		if s.offset() < end {
			t.local.Counters.EventsDropped.Add(s.skip(end))
		}
		t.goLive(l, s)
	default:
		s.state.Store(uint32(Joining))
		if s.started {
			s.state.Store(uint32(CatchingUp))
		}
		t.stopBlocking(l, s)
	}
	s.blockTimedOut = true
}

// lowestPinnedOffset returns the lowest offset that a subscription with the policy Block prevents
// the ring from evicting, or the largest offset if there is none.
func (t *Topic) lowestPinnedOffset() record.Offset {
	lowest := record.Offset(math.MaxUint64)
	if t.notLive == 0 {
		return lowest
	}
	for _, s := range t.subs {
		if s.pinsRing() {
			lowest = min(lowest, s.offset())
		}
	}
	return lowest
}

// BlockAppends is called when Ring.Trim could not get below its limits. It makes the subscriptions
// that prevent eviction block appends for up to MaxBlock, so that the ring stops growing.
func (t *Topic) BlockAppends(l *core.Loop) {
	for _, s := range t.subs {
		if s.pinsRing() && !s.blocking {
			t.startBlocking(l, s)
		}
	}
}

// pinsRing reports whether the ring must retain the records that s has not read.
func (s *Subscription) pinsRing() bool { return s.Policy == Block && !s.blockTimedOut && !s.isLive() }

// Unsubscribe removes s and counts its queued frames as discarded. It may be called repeatedly and
// after Close. The totals are exact only if the writer has already stopped.
func (t *Topic) Unsubscribe(l *core.Loop, s *Subscription) {
	l.AssertOwner()
	registered := s.topic == t
	if registered {
		last := len(t.subs) - 1
		t.subs[s.index] = t.subs[last]
		t.subs[s.index].index = s.index
		t.subs[last] = nil
		t.subs = t.subs[:last]
		if !s.isLive() {
			t.notLive--
		}
		s.topic = nil
		t.stopBlocking(l, s)
	}
	s.ended.CompareAndSwap(uint32(NotEnded), uint32(Unsubscribed))
	s.state.Store(uint32(Ended))
	s.discard()
	if registered {
		t.removed.add(s.Stats())
	}
	t.wake(s)
}

// Close ends every subscription as Deleted after its queued frames. The topic stops blocking
// appends without notifying the gate.
func (t *Topic) Close(l *core.Loop) { t.End(l, Deleted) }

// End ends every subscription after its queued frames. New subscriptions are accepted afterwards
// unless the reason is Deleted.
func (t *Topic) End(l *core.Loop, reason EndReason) {
	l.AssertOwner()
	for i, s := range t.subs {
		t.subs[i] = nil
		s.topic, s.blocking = nil, false
		l.Disarm(&s.timer)
		s.ended.Store(uint32(reason))
		s.state.Store(uint32(Ended))
		t.local.wakeups.add(s)
	}
	t.local.wakeups.wake()
	t.subs = nil
	t.notLive, t.blocking = 0, 0
	t.closed = reason == Deleted
}

// Totals returns the record counts of all past and present subscriptions. They are exactly
// consistent only while no writer is taking frames.
func (t *Topic) Totals() Totals {
	sum := t.removed
	for _, s := range t.subs {
		st := s.Stats()
		sum.add(st)
		sum.Queued += s.pushedRecords - s.removedRecords - st.Taken
	}
	return sum
}

func (b *Totals) add(s Stats) {
	b.Offered += uint64(s.Next - s.From)
	b.Taken += s.Taken
	b.Dropped += s.Dropped
	b.Discarded += s.Discarded
}
