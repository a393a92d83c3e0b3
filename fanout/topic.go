package fanout

import (
	"errors"
	"fmt"
	"math"
	"time"

	"felix/core"
	"felix/netio/flow"
	"felix/wal/record"
)

// A Log gives a topic access to the records of its shard. Its methods are called on the shard's
// loop.
type Log interface {
	// Bounds returns the oldest retained offset and the high watermark. Readers see the offsets in
	// [start, end).
	Bounds() (start, end record.Offset)
	// ReadFrames appends consecutive frames to dst, starting with the frame that contains the given
	// offset. It appends at most maxFrames frames and about maxBytes bytes, but at least one frame
	// if the offset is within Bounds. The caller owns one reference to each frame.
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
	// HistoryEnd returns the offset below which compaction by key may have removed records, or 0. Frames
	// report the removed offsets; see Frame.RemovedBefore.
	HistoryEnd() record.Offset
	// ReadArchive is an asynchronous ReadFrames that reads from disk. It calls done on the loop
	// exactly once, unless the loop closes first. done receives one reference to each frame and
	// must not retain the slice. If records are lost, the first frame may start after the
	// requested offset. If that offset is no longer retained, err is a *CursorError; any other
	// error ends the subscription. The frames have the given format. If done
	// receives neither frames nor an error, the topic repeats the read when there is memory for it.
	ReadArchive(
		l *core.Loop, from record.Offset, format Format, maxFrames, maxBytes int,
		done func(l *core.Loop, frames []*Frame, err error),
	)
}

// A BackpressureListener is notified when a topic stops blocking appends.
type BackpressureListener interface {
	// OnBackpressureEnded is called on the loop when the last subscription stops blocking appends. It must not
	// call the topic and should only schedule work.
	OnBackpressureEnded(l *core.Loop)
}

// Errors that Subscribe returns, in addition to *CursorError.
var (
	ErrDeleted              = errors.New("fanout: the stream was deleted")
	ErrTooManySubscriptions = errors.New("fanout: too many subscriptions on this shard; close some or raise Limits.Subscriptions")
)

// A CursorError reports a start offset that is outside the retained range.
type CursorError struct {
	Reason record.CursorErrorReason `json:"reason"`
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
	coreState            *CoreState
	tenant               *flow.Meter // see Ring.SetOwner
	log                  Log
	archive              Archive // log as an Archive, or nil
	backpressureListener BackpressureListener
	subs                 []*Subscription // at most Limits.Subscriptions

	notLiveCount  int // number of subscriptions that are not live
	blockingCount int // number of subscriptions that block appends; at most notLiveCount
	closed        bool

	// subscriptions that lagged during this offer and already have space again
	needRefill         []*Subscription
	unsubscribedTotals RecordTotals // totals of the subscriptions that have been removed
}

// RecordTotals counts the records of all past and present subscriptions of a topic. Invariant:
// Offered = TakenByWriters + Dropped + DiscardedAtUnsubscribe + Queued.
type RecordTotals struct {
	Offered, TakenByWriters, Dropped, DiscardedAtUnsubscribe, Queued uint64
}

// Init prepares a zero Topic for use. listener may be nil if no subscription uses the policy Block.
func (t *Topic) Init(local *CoreState, log Log, listener BackpressureListener) {
	t.coreState, t.log, t.backpressureListener = local, log, listener
	t.archive, _ = log.(Archive)
}

// Subscriptions returns the subscriptions in no particular order. The caller must not modify the
// slice, which is valid only until the next call on the topic.
func (t *Topic) Subscriptions() []*Subscription { return t.subs }

// HasLiveSubscriptions reports whether any subscription waits for the next offered frame.
func (t *Topic) HasLiveSubscriptions() bool { return len(t.subs) > t.notLiveCount }

// NoReader stands for the position of a reader that does not exist. It is greater than every offset.
const NoReader record.Offset = math.MaxUint64

// OldestWantedOffset returns the lowest offset that the writer of a subscription has yet to take, or NoReader. It
// ignores subscriptions that have ended or have not reached the offset from.
func (t *Topic) OldestWantedOffset(from record.Offset) record.Offset {
	oldest := NoReader
	for _, s := range t.subs {
		next := s.loadNextOffset()
		if next < from || s.hasEnded() {
			continue
		}
		if s.queue.depth() > 0 {
			next = record.Offset(s.takenEndOffset.Load())
		}
		oldest = min(oldest, next)
	}
	return oldest
}

// BlocksAppends reports whether any subscription is blocking appends.
func (t *Topic) BlocksAppends() bool { return t.blockingCount > 0 }

// Subscribe registers s and returns its start offset and the high watermark. No frames are queued
// until Start is called; records that are appended in between are then read from the log. It fails
// with *CursorError, ErrDeleted or ErrTooManySubscriptions.
func (t *Topic) Subscribe(l *core.Loop, s *Subscription, start record.Start) (from, tail record.Offset, err error) {
	l.AssertOwner()
	if t.closed {
		return 0, 0, ErrDeleted
	}
	if len(t.subs) >= t.coreState.limits.Subscriptions {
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
		if t.hasLostRecords(from, first) {
			return 0, 0, &CursorError{Reason: record.CursorTooOld, Requested: from, Available: first}
		}
		if t.isInFuture(from, tail) {
			return 0, 0, &CursorError{Reason: record.CursorInFuture, Requested: from, Available: tail}
		}
	default:
		from = tail
	}
	if t.archive != nil && from <= first {
		s.CompactedBefore = t.archive.HistoryEnd()
	}
	s.open(from)
	s.topic, s.indexInTopic = t, len(t.subs)
	t.subs = append(t.subs, s)
	t.notLiveCount++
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
	if !s.blocksAppends {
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

// refill reads frames from the log into the queue of s while the queue has space. When s reaches
// the high watermark, it switches to live delivery. If an archive read is in flight, refill does
// nothing, and the read's callback continues the work.
func (t *Topic) refill(l *core.Loop, s *Subscription) {
	if s.archiveReadInFlight || s.hasEnded() {
		return
	}
	for {
		start, end := t.log.Bounds()
		if t.hasLostRecords(s.loadNextOffset(), start) {
			t.dropUpTo(s, start)
		}
		// A read of the history may have overfilled the queue, which the policy must not treat as lag.
		if s.queue.depth() > s.QueueFrames && !s.pauseRefill(1) {
			break
		}
		if s.loadNextOffset() >= end {
			if s.EndOnTrailingGap && s.hasTrailingGap(start) {
				t.endSubscription(l, s, Lagged)
			} else if !s.drainsBeforeLive || s.pauseRefill(1) {
				t.switchToLive(l, s)
			}
			break
		}
		maxFrames := min(max(s.QueueFrames-s.queue.depth(), 1), refillBatchFrames)
		frames := t.log.ReadFrames(t.coreState.frameBuf[:0], s.loadNextOffset(), maxFrames, max(s.QueueBytes-s.queuedBytes(), 0))
		if len(frames) == 0 {
			if t.archive == nil {
				panic(fmt.Sprintf("BUG: fanout: log with [%d, %d) has no frame for %d", start, end, s.loadNextOffset()))
			}
			if t.readArchive(l, s) {
				break
			}
			continue
		}
		t.coreState.frameBuf = frames
		size := t.pushFrames(s, frames)
		if size > 0 && !s.pauseRefill(size) {
			break
		}
	}
	t.wakeWriter(s)
}

// refillBatchFrames is the largest number of frames that refill reads at a time.
const refillBatchFrames = 128

// Limits on the bytes of one archive read and on the queued bytes at which further reads pause.
// Frames from an archive are not shared, so a slow subscriber must not fill all of QueueBytes with
// them.
const (
	archiveReadBytes  = 256 << 10
	archiveQueueBytes = 1 << 20
	// laggingReadBytes replaces both limits while the tenant holds too many frames. A read of this
	// size fits into a slab of 64 KiB.
	laggingReadBytes = 48 << 10
)

// archiveRetryDelay is the pause of a subscription that may not read because its tenant exceeds the
// memory limit.
const archiveRetryDelay = 5 * time.Millisecond

// readArchive starts an archive read, or pauses the refill if the queue is full. It returns false
// if the writer freed space concurrently and the caller should retry.
func (t *Topic) readArchive(l *core.Loop, s *Subscription) bool {
	memory := t.coreState.slabs.limit
	if memory.IsExceeded(t.tenant) {
		memory.Signal()
		l.Arm(&s.retryTimer, archiveRetryDelay, func(l *core.Loop) { t.Refill(l, s) })
		return true
	}
	limit := min(s.QueueBytes, archiveQueueBytes)
	if memory.IsLagging(t.tenant) {
		limit = min(limit, laggingReadBytes)
	}
	frames, bytes := s.QueueFrames-s.queue.depth(), limit-s.queuedBytes()
	if s.queue.depth() > 0 && (frames <= 0 || bytes <= 0) {
		return !s.pauseRefillWithLimit(1, limit)
	}
	if s.onArchiveRead == nil {
		s.onArchiveRead = func(l *core.Loop, frames []*Frame, err error) { t.onArchiveRead(l, s, frames, err) }
	}
	bytes = min(max(bytes, 1), archiveReadBytes)
	if t.readsHistory(s) {
		frames = bytes / slabBytesPerFrame
	}
	s.archiveReadInFlight = true
	t.archive.ReadArchive(l, s.loadNextOffset(), s.Format, max(frames, 1), bytes, s.onArchiveRead)
	return true
}

// onArchiveRead handles the result of an archive read. The subscription may have ended or become
// live in the meantime.
func (t *Topic) onArchiveRead(l *core.Loop, s *Subscription, frames []*Frame, err error) {
	l.AssertOwner()
	s.archiveReadInFlight = false
	if s.topic != t || s.isLive() || s.hasEnded() {
		ReleaseAll(frames)
		return
	}
	t.coreState.Counters.FramesEncoded.Add(uint64(len(frames)))
	if len(frames) > 0 && frames[0].Start() > s.loadNextOffset() {
		t.dropUpTo(s, frames[0].Start())
		if frames[0].Start() == frames[0].End() { // see FrameBuilder.AddGap
			t.push(s, frames[0])
			frames = frames[1:]
		}
	}
	size := t.pushFrames(s, frames)
	if cursorErr, ok := errors.AsType[*CursorError](err); ok {
		if cursorErr.Available > s.loadNextOffset() {
			t.dropUpTo(s, cursorErr.Available)
		}
		err = nil
	}
	if err != nil {
		t.failSubscription(l, s, err)
		return
	}
	if size > 0 && !s.pauseRefill(size) {
		t.wakeWriter(s)
		return
	}
	t.refill(l, s)
}

// failSubscription ends s because its log cannot be read.
func (t *Topic) failSubscription(l *core.Loop, s *Subscription, err error) {
	s.failure = err
	t.endSubscription(l, s, Failed)
	t.coreState.wakeups.wake()
}

// endLagged ends s because its queue is full. The caller must wake the writers.
func (t *Topic) endLagged(l *core.Loop, s *Subscription) {
	t.coreState.Counters.LaggedSubscriptions.Add(1)
	t.endSubscription(l, s, Lagged)
}

// endSubscription ends s; the writer still receives the frames that are already queued. The
// subscription stays registered, and counts as not live, until Unsubscribe.
func (t *Topic) endSubscription(l *core.Loop, s *Subscription, reason EndReason) {
	t.stopBlocking(l, s)
	s.blockTimedOut = true
	s.state.Store(uint32(Ended))
	s.endReason.Store(uint32(reason))
	t.coreState.wakeups.add(s)
}

// pushFrames queues frames that were read from the log and releases the frames that it does not
// queue. It returns the size of the first frame that did not fit, or 0 if all fit.
func (t *Topic) pushFrames(s *Subscription, frames []*Frame) (size int) {
	mayOverfill := t.readsHistory(s)
	for i, f := range frames {
		next := s.loadNextOffset()
		if f.Start() < next && next < f.End() && (next <= f.BaseOffset || f.IsCompressedOnly()) {
			// The subscription has advanced during the read, to where f cannot be cut. The next read starts there.
			ReleaseAll(frames[i:])
			break
		}
		frames[i] = nil
		if size == 0 && f.End() > next {
			f = t.sliceFrameFrom(f, next)
			if s.hasSpaceFor(f.Size()) || mayOverfill && s.queuedBytes()+f.Size() <= s.QueueBytes {
				t.push(s, f)
				continue
			}
			size = f.Size()
		}
		f.Release()
	}
	return size
}

// sliceFrameFrom returns a frame with the records of f that are at or after the given offset. It
// consumes the reference to f and returns a reference to the result.
func (t *Topic) sliceFrameFrom(f *Frame, next record.Offset) *Frame {
	if f.Start() == next {
		return f
	}
	if f.BaseOffset > next {
		panic(fmt.Sprintf("BUG: fanout: frame [%d, %d) follows %d", f.BaseOffset, f.End(), next))
	}
	part := t.coreState.slabs.copyFrameSuffix(f, next)
	t.coreState.Counters.FramesEncoded.Add(1)
	f.Release()
	return part
}

// push counts f and then queues it. The writer of s may release f at once.
func (t *Topic) push(s *Subscription, f *Frame) {
	t.coreState.Counters.FramesDelivered.Add(1)
	t.coreState.Counters.EventsDelivered.Add(uint64(f.RecordCount))
	s.removedOffsets += f.RemovedBefore()
	s.push(f)
}

// switchToLive switches s from reading the log to live delivery.
func (t *Topic) switchToLive(l *core.Loop, s *Subscription) {
	s.state.Store(uint32(Live))
	s.wasLive, s.blockTimedOut = false, false
	s.drainsBeforeLive = false
	s.wantsRefill.Store(false)
	t.notLiveCount--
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
			t.coreState.wakeups.add(s)
		}
	}
	t.coreState.wakeups.wake()
}

// OfferArchived takes the place of OfferAll for new records that only the Archive has. Every live subscription
// catches up to the end of the log without losing a record, whatever its policy, and then becomes live again.
func (t *Topic) OfferArchived(l *core.Loop) {
	if !t.HasLiveSubscriptions() {
		return
	}
	for _, s := range t.subs {
		if s.isLive() {
			s.state.Store(uint32(CatchingUp))
			s.drainsBeforeLive = t.countHidden(s.loadNextOffset(), math.MaxUint64) > 0
			t.notLiveCount++
			t.refill(l, s)
		}
	}
}

// wakeWriter wakes the writer of s if it is parked.
func (t *Topic) wakeWriter(s *Subscription) {
	t.coreState.wakeups.add(s)
	t.coreState.wakeups.wake()
}

// offer queues f for every live subscription, subject to each subscription's policy. If
// collectWriters is set, it also adds parked writers to the wake list, which saves a second
// iteration over the subscriptions.
func (t *Topic) offer(l *core.Loop, f *Frame, collectWriters bool) {
	live := int32(len(t.subs) - t.notLiveCount)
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
		if s.loadNextOffset() == f.BaseOffset && !s.blockTimedOut && s.hasSpaceFor(size) {
			s.push(f)
			pushed++
		} else if t.offerSlowPath(l, s, f) {
			pushed++
		}
		if collectWriters {
			t.coreState.wakeups.add(s)
		}
	}
	t.coreState.Counters.FramesDelivered.Add(uint64(pushed))
	t.coreState.Counters.EventsDelivered.Add(uint64(pushed) * uint64(f.RecordCount))
	if pushed < live {
		f.slab.release(live - pushed)
	}
	for i, s := range t.needRefill {
		t.needRefill[i] = nil
		t.refill(l, s)
	}
	t.needRefill = t.needRefill[:0]
}

// offerSlowPath handles a frame that does not fit or does not start at the subscription's next offset.
// It reports whether it used a reference to f.
func (t *Topic) offerSlowPath(l *core.Loop, s *Subscription, f *Frame) (used bool) {
	next := s.loadNextOffset()
	if f.End() <= next {
		return false // s already read these records from the log
	}
	part, queued := f, true
	if f.BaseOffset != next {
		f.Retain(1)
		part = t.sliceFrameFrom(f, next)
	}
	switch {
	case s.hasSpaceFor(part.Size()):
		s.blockTimedOut = false
	case s.Policy == CatchUp, s.Policy == Block && !s.blockTimedOut:
		t.startCatchUp(l, s, part.Size())
		queued = false
	case s.EndOnDrop:
		t.notLiveCount++
		t.endLagged(l, s)
		queued = false
	case s.Policy == DropOld:
		t.dropOldestFrames(s, part.Size())
	default:
		t.coreState.Counters.FramesDropped.Add(1)
		t.coreState.Counters.EventsDropped.Add(s.skipTo(f.End()))
		queued = false
	}
	if !queued {
		if part != f {
			part.Release()
		}
		return false
	}
	if part != f {
		t.push(s, part)
		return false
	}
	s.push(f)
	return true
}

// dropOldestFrames removes the oldest queued frames until a frame of size bytes fits.
func (t *Topic) dropOldestFrames(s *Subscription, size int) {
	for !s.hasSpaceFor(size) {
		f := s.queue.pop()
		if f == nil {
			return // the writer emptied the queue concurrently
		}
		s.countUnsent(f)
		s.droppedRecords.Add(uint64(f.RecordCount))
		t.coreState.Counters.FramesDropped.Add(1)
		t.coreState.Counters.EventsDropped.Add(uint64(f.RecordCount))
		f.Release()
	}
}

// startCatchUp switches a live subscription to reading the log, because a frame of size bytes did not
// fit.
func (t *Topic) startCatchUp(l *core.Loop, s *Subscription, size int) {
	s.state.Store(uint32(CatchingUp))
	s.wasLive = true
	t.notLiveCount++
	if s.Policy == Block {
		t.startBlocking(l, s)
	}
	if s.pauseRefill(size) {
		t.needRefill = append(t.needRefill, s)
	}
}

// startBlocking makes s block appends until it is live again or MaxBlock expires.
func (t *Topic) startBlocking(l *core.Loop, s *Subscription) {
	s.blocksAppends = true
	s.state.Store(uint32(Blocked))
	t.blockingCount++
	t.coreState.Counters.BackpressureStalls.Add(1)
	if s.onBlockTimeout == nil {
		s.onBlockTimeout = func(l *core.Loop) { t.onBlockTimeout(l, s) }
	}
	l.Arm(&s.blockTimer, t.coreState.limits.MaxBlock, s.onBlockTimeout)
}

func (t *Topic) stopBlocking(l *core.Loop, s *Subscription) {
	if !s.blocksAppends {
		return
	}
	s.blocksAppends = false
	l.Disarm(&s.blockTimer)
	t.blockingCount--
	if t.blockingCount == 0 && t.backpressureListener != nil {
		t.backpressureListener.OnBackpressureEnded(l)
	}
}

// onBlockTimeout lets appends resume although s has not caught up. A subscription that was live
// before skips the missed records, becomes live and drops frames until a frame fits. A subscription
// that is still reading its initial history continues, but the ring may now evict records that it
// has not read.
func (t *Topic) onBlockTimeout(l *core.Loop, s *Subscription) {
	t.coreState.Counters.BackpressureTimeouts.Add(1)
	_, end := t.log.Bounds()
	switch {
	case s.wasLive && s.EndOnDrop && s.loadNextOffset() < end:
		t.endLagged(l, s)
		t.coreState.wakeups.wake()
	case s.wasLive:
		if s.loadNextOffset() < end {
			t.dropUpTo(s, end)
		}
		t.switchToLive(l, s)
	default:
		s.state.Store(uint32(Joining))
		if s.started {
			s.state.Store(uint32(CatchingUp))
		}
		t.stopBlocking(l, s)
	}
	s.blockTimedOut = true
}

// lowestPinnedOffset returns the lowest offset that a lagging subscription with the policy Block
// still has to read. The ring must not evict it. If there is no such subscription, the result is
// the largest possible offset.
func (t *Topic) lowestPinnedOffset() record.Offset {
	lowest := record.Offset(math.MaxUint64)
	if t.notLiveCount == 0 {
		return lowest
	}
	for _, s := range t.subs {
		if s.preventsEviction() {
			lowest = min(lowest, s.loadNextOffset())
		}
	}
	return lowest
}

// BlockAppends is called when Ring.Trim could not get below its limits. It makes the subscriptions
// that prevent eviction block appends for up to MaxBlock, so that the ring stops growing.
func (t *Topic) BlockAppends(l *core.Loop) {
	for _, s := range t.subs {
		if s.preventsEviction() && !s.blocksAppends {
			t.startBlocking(l, s)
		}
	}
}

// preventsEviction reports whether the ring must retain the records that s has not read.
func (s *Subscription) preventsEviction() bool {
	return s.Policy == Block && !s.blockTimedOut && !s.isLive()
}

// Unsubscribe removes s and counts its queued frames as discarded. It may be called repeatedly and
// after EndAll. The totals are exact only if the writer has already stopped.
func (t *Topic) Unsubscribe(l *core.Loop, s *Subscription) {
	l.AssertOwner()
	registered := s.topic == t
	if registered {
		last := len(t.subs) - 1
		t.subs[s.indexInTopic] = t.subs[last]
		t.subs[s.indexInTopic].indexInTopic = s.indexInTopic
		t.subs[last] = nil
		t.subs = t.subs[:last]
		if !s.isLive() {
			t.notLiveCount--
		}
		s.topic = nil
		l.Disarm(&s.retryTimer)
		t.stopBlocking(l, s)
	}
	s.endReason.CompareAndSwap(uint32(NotEnded), uint32(Unsubscribed))
	s.state.Store(uint32(Ended))
	s.discardQueuedFrames()
	if registered {
		t.unsubscribedTotals.add(s.Stats(), s.removedOffsets)
	}
	t.wakeWriter(s)
}

// EndAll ends every subscription after its queued frames. New subscriptions are accepted afterwards
// unless the reason is Deleted. The topic stops blocking appends without notifying its
// BackpressureListener.
func (t *Topic) EndAll(l *core.Loop, reason EndReason) {
	l.AssertOwner()
	for i, s := range t.subs {
		t.subs[i] = nil
		s.topic, s.blocksAppends = nil, false
		l.Disarm(&s.blockTimer)
		l.Disarm(&s.retryTimer)
		s.endReason.Store(uint32(reason))
		s.state.Store(uint32(Ended))
		t.coreState.wakeups.add(s)
	}
	t.coreState.wakeups.wake()
	t.subs = nil
	t.notLiveCount, t.blockingCount = 0, 0
	t.closed = reason == Deleted
}

// Totals returns the record counts of all past and present subscriptions. They are exactly
// consistent only while no writer is taking frames.
func (t *Topic) Totals() RecordTotals {
	sum := t.unsubscribedTotals
	for _, s := range t.subs {
		st := s.Stats()
		sum.add(st, s.removedOffsets)
		sum.Queued += s.pushedRecords - s.unsentRecords - st.TakenRecords
	}
	return sum
}

func (b *RecordTotals) add(s Stats, removedOffsets uint64) {
	b.Offered += uint64(s.Next-s.StartOffset) - removedOffsets
	b.TakenByWriters += s.TakenRecords
	b.Dropped += s.DroppedRecords
	b.DiscardedAtUnsubscribe += s.DiscardedAtUnsubscribe
}
