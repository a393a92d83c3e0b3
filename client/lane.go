package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"felix/netio/wire"
)

// A shardQueue holds the client's pending publishes for one shard. It packs records into frames,
// assigns sequence numbers, and keeps each frame until it is acknowledged. It is the only component
// that resends frames, always unchanged and in order.
//
//	add -> [ waiting ] -> nextFrame -> [ in flight ] -> handleResult -> complete
//	            ^                            |
//	            +----- rejected or lost -----+
//
// Invariants:
//  1. frames is in the order of the publish calls.
//  2. While the queue is active, in-flight frames are older than waiting frames.
//  3. After a failure the queue is inactive, and writes nothing until no frame is in flight.
//  4. At most maxFramesInFlight frames are in flight.
type shardQueue struct {
	topic *topic
	shard uint32

	// mu guards all following fields. Unlock it with the unlock method if frames may have
	// completed.
	mu            sync.Mutex
	frames        []*frame // frames that have not completed, oldest first
	nextToWrite   int      // index into frames
	lastFrameOpen bool     // the last frame accepts more records
	inFlight      int      // number of frames that are written but not acknowledged
	completed     []*frame // frames whose publishers are notified by unlock

	stream     *publishStream // current or most recent stream
	active     bool           // frames are being sent on stream
	scheduled  bool           // the queue is in the stream's ready list
	connecting bool           // connectLoop is running
	retryAt    time.Duration  // earliest time for a resend, on the client clock

	producerID, nextSequence uint64 // identify the next idempotent frame
	needsNewProducer         bool   // the sequence has a gap, or the broker lost the producer's state
	storedFrames             uint32 // number of frames that were acknowledged

	// NoAck frames get no response, but a response to a later frame proves that the broker has read
	// them. These counters track that for Flush.
	noAckQueued, noAckWritten, noAckRead uint32 // frames created, written, and known to be read
	noAckErr                             error  // reason why NoAck frames may have been lost
}

// maxFramesInFlight limits the unacknowledged frames of a shard queue. It equals the number of
// sequence numbers that the broker remembers per producer for deduplication.
const maxFramesInFlight = 64

// shardQueues returns the topic's shard queues, indexed by shard, after creating queues until there
// are at least n. The caller must not modify the slice.
func (t *topic) shardQueues(n uint32) []*shardQueue {
	if queues := t.queues.Load(); queues != nil && len(*queues) >= int(n) {
		return *queues
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	var queues []*shardQueue
	if known := t.queues.Load(); known != nil {
		queues = append(queues, *known...)
	}
	for len(queues) < int(n) {
		queues = append(queues, &shardQueue{topic: t, shard: uint32(len(queues))})
	}
	t.queues.Store(&queues)
	return queues
}

// add appends a publish to the newest frame, or to a new frame if it does not fit. bytes is the
// encoded size of m. If joinOnly is true, add succeeds only if the newest frame can take m and the
// queue is active. It reports whether m was added.
func (l *shardQueue) add(
	ctx context.Context, m *message, p *pendingPublish, r *route, bytes int, reservedBytes int64, joinOnly bool,
) bool {
	l.mu.Lock()
	defer l.unlock()
	var f *frame
	if l.lastFrameOpen {
		f = l.frames[len(l.frames)-1]
	}
	if f == nil || !f.canAppend(m, r, bytes) || joinOnly && !l.active {
		if joinOnly {
			return false
		}
		f = l.topic.client.newFrame(l, m, r, bytes)
		if m.guarantee == noAck {
			l.noAckQueued++
		}
		f.noAckBefore = l.noAckQueued
		l.frames = append(l.frames, f)
		l.lastFrameOpen = true
	}
	f.add(m, p, reservedBytes)
	f.solo = m.guarantee != noAck && p.publisher == nil &&
		len(l.frames) == 1 && len(f.publishes) == 1 && bytes <= maxInlineBytes
	if f.solo && l.active && !l.scheduled && l.stream.tryAcquireInline(ctx) {
		p.inlineStream = l.stream
	}
	l.advance()
	return true
}

// remove removes f from the queue. The caller must hold l.mu.
func (l *shardQueue) remove(f *frame) {
	i := slices.Index(l.frames, f)
	l.frames = slices.Delete(l.frames, i, i+1)
	if i < l.nextToWrite {
		l.nextToWrite--
	}
	if i == len(l.frames) {
		l.lastFrameOpen = false
	}
}

// completeFrame removes f from the queue. Its publishers are notified when the caller, which must
// hold l.mu, calls unlock.
func (l *shardQueue) completeFrame(f *frame) {
	l.remove(f)
	l.completed = append(l.completed, f)
}

// unlock releases l.mu and then notifies the publishers of completed frames, so that callbacks do
// not run under the lock.
func (l *shardQueue) unlock() {
	var one [1]*frame // avoids an allocation in the common case of one frame
	completed := append(one[:0], l.completed...)
	clear(l.completed)
	l.completed = l.completed[:0]
	l.mu.Unlock()
	for _, f := range completed {
		f.complete()
	}
}

// advance schedules the next frame for writing. If the queue is inactive and has no frame in
// flight, advance restarts it from its oldest frame, on the stream that now serves the shard. The
// caller must hold l.mu.
func (l *shardQueue) advance() {
	if l.active && !l.scheduled && l.nextToWrite < len(l.frames) && l.inFlight < maxFramesInFlight {
		l.scheduled = l.stream.schedule(l)
		if !l.scheduled {
			l.deactivate()
		}
	}
	if l.active || l.connecting || l.inFlight > 0 || len(l.frames) == 0 {
		return
	}
	c := l.topic.client
	if s, _ := l.currentStream(); s != nil && l.retryAt <= c.elapsed() && l.activate(s) {
		return
	}
	l.connecting = c.spawn(l.connectLoop)
	if !l.connecting {
		l.retryOrFailAll(closedError("publish", l.topic.scope.Stream))
	}
}

func (l *shardQueue) isActive() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.active
}

func (l *shardQueue) deactivate() { l.active, l.scheduled = false, false }

// currentStream returns the publish stream that the cached route assigns to the shard, or nil if
// none has been opened. known is false if there is no cached route.
func (l *shardQueue) currentStream() (s *publishStream, known bool) {
	r := l.topic.route.Load()
	if r == nil {
		return nil, false
	}
	return r.slotFor(l.topic.client, l.shard).current.Load(), true
}

// activate starts sending on s from the oldest frame, with a new producer ID if necessary. It
// returns false if s no longer accepts frames. The caller must hold l.mu.
func (l *shardQueue) activate(s *publishStream) bool {
	if !s.schedule(l) {
		return false
	}
	if l.stream != nil && l.stream != s {
		_, failure := l.stream.state()
		l.recordNoAckLoss(failure)
	}
	if l.needsNewProducer || l.producerID == 0 {
		// Frames that may have been stored cannot be resent with a new producer ID, because the
		// broker could not deduplicate them.
		for _, f := range slices.Clone(l.frames) {
			if f.guarantee == exactlyOnce && f.retries.maybeApplied {
				l.failFrame(f, outcomeUnknownError("publish", "", errProducerStateLost))
			}
		}
		l.producerID = 1 + rand.Uint64N(math.MaxUint64)
		l.nextSequence = 0
		l.needsNewProducer = false
	}
	l.nextToWrite = 0
	l.stream = s
	l.active = true
	l.scheduled = true
	return true
}

// recordNoAckLoss saves an error for Flush if a stream failed with cause before the broker was
// known to have read all written NoAck frames. A nil cause is ignored. The caller must hold l.mu.
func (l *shardQueue) recordNoAckLoss(cause *Error) {
	if cause != nil && l.noAckWritten != l.noAckRead {
		l.noAckErr = outcomeUnknownError("flush", l.topic.scope.Stream, cause)
		l.noAckRead = l.noAckWritten
	}
}

var errProducerStateLost = errors.New(
	"cannot retry safely: the broker lost the state needed to deduplicate an earlier attempt")

// connectLoop looks for a publish stream, with backoff, until the queue is active or all its frames
// have failed.
func (l *shardQueue) connectLoop() {
	c, stream := l.topic.client, l.topic.scope.Stream
	l.mu.Lock()
	defer l.unlock()
	for l.connecting {
		wait := l.retryAt - c.elapsed()
		l.unlock()
		var s *publishStream
		err := c.sleep(c.ctx, "publish", stream, wait)
		if err == nil {
			s, err = l.findStream(c.ctx)
		}
		l.mu.Lock()
		if err == nil && l.activate(s) {
			l.connecting = false
			return
		}
		l.retryOrFailAll(asError("publish", stream, cmp.Or(err, errStreamClosed)))
		l.connecting = len(l.frames) > 0
	}
}

// findStream returns the publish stream that serves the shard. It fetches the route and opens the
// stream if necessary.
func (l *shardQueue) findStream(ctx context.Context) (*publishStream, error) {
	r, err := l.topic.getRoute(ctx, "publish")
	if err != nil {
		return nil, err
	}
	if l.shard >= r.shardCount {
		return nil, &Error{
			Code: wire.CodeStaleWidth, Retry: RetryRetry,
			Message: fmt.Sprintf("the shard count of the stream has changed to %d", r.shardCount),
		}
	}
	return r.slotFor(l.topic.client, l.shard).getStream(ctx)
}

// nextFrame returns the next frame to write on s, or nil if no frame can be written now. It assigns
// the sequence number if necessary. more reports whether another frame is ready.
func (l *shardQueue) nextFrame(s *publishStream) (f *frame, more bool) {
	l.mu.Lock()
	defer l.unlock()
	if l.stream != s || !l.active {
		return nil, false
	}
	if current, known := l.currentStream(); known && current != s { // the shard has moved
		l.deactivate()
		l.advance()
		return nil, false
	}
	if l.nextToWrite == len(l.frames) || l.inFlight == maxFramesInFlight {
		l.scheduled = false
		return nil, false
	}
	f = l.frames[l.nextToWrite]
	l.nextToWrite++
	if l.nextToWrite == len(l.frames) {
		l.lastFrameOpen = false
	}
	if f.guarantee == noAck {
		l.noAckWritten = f.noAckBefore
		l.remove(f)
	} else {
		l.inFlight++
		f.inFlight = true
		if f.guarantee == exactlyOnce && f.producerID != l.producerID {
			f.producerID, f.sequence = l.producerID, l.nextSequence
			l.nextSequence++
		}
	}
	l.scheduled = l.nextToWrite < len(l.frames) && l.inFlight < maxFramesInFlight
	return f, l.scheduled
}

// handleResult processes the result of an in-flight frame: an acknowledgement, a rejection, or the
// loss of its stream.
func (l *shardQueue) handleResult(f *frame, a *publishResult) {
	l.mu.Lock()
	defer l.unlock()
	l.inFlight--
	f.inFlight = false
	if a.lost {
		l.recordNoAckLoss(a.err)
	} else {
		l.noAckRead = f.noAckBefore
	}
	if a.err == nil {
		f.base, f.hasOffset = a.offset, a.hasOffset
		l.storedFrames++
		l.completeFrame(f)
		l.advance()
		return
	}
	l.deactivate()
	switch a.sequenceError.Kind {
	case 0:
	case wire.RefusalSequenceGap:
		l.needsNewProducer = true
		for _, g := range l.frames {
			if g.producerID == f.producerID && g.sequence >= a.sequenceError.Expected { // g was not stored
				g.retries.maybeApplied = false
				// If the expected frame is still queued, resending it closes the gap.
				l.needsNewProducer = l.needsNewProducer && g.sequence > a.sequenceError.Expected
			}
		}
	// expected while the producer's first frame awaits a resend
	case wire.RefusalUnknownProducer:
		first := func(g *frame) bool { return g != f && g.producerID == f.producerID && g.sequence == 0 }
		l.needsNewProducer = l.needsNewProducer || !slices.ContainsFunc(l.frames, first)
	default:
		l.needsNewProducer = true
		f.retries.maybeApplied = f.retries.maybeApplied || a.sequenceError.Kind == wire.RefusalSequenceExpired
	}
	if l.needsNewProducer && f.guarantee == exactlyOnce && f.retries.maybeApplied {
		l.failFrame(f, outcomeUnknownError("publish", "", errProducerStateLost))
	} else {
		l.retryOrFail(f, a.err)
	}
	l.advance()
}

// retryOrFailAll counts a failure to get a stream against every queued frame. The caller must hold
// l.mu.
func (l *shardQueue) retryOrFailAll(e *Error) {
	l.lastFrameOpen = false // later publishes get a new frame with its own retry deadline
	for _, f := range slices.Clone(l.frames) {
		l.retryOrFail(f, e)
	}
}

// retryOrFail keeps f for another attempt after failure e, or fails f if the retry policy gives up.
// The caller must hold l.mu, and the queue must be inactive.
func (l *shardQueue) retryOrFail(f *frame, e *Error) {
	c := l.topic.client
	if e.Retry != RetryAfter {
		l.topic.route.Store(nil)
	}
	if f.storedAtLastFailure != l.storedFrames {
		// The shard is making progress, so earlier rejections do not count towards the limit.
		f.storedAtLastFailure = l.storedFrames
		f.retries.rejections = 0
	}
	f.lastErr = e
	wait, again := c.shouldRetry(&f.retries, e, retryModes[f.guarantee])
	if !again || e.Code == wire.CodeStaleWidth {
		l.failFrame(f, e)
		return
	}
	l.retryAt = max(l.retryAt, c.elapsed()+wait)
}

// retryModes maps each delivery guarantee to the retry mode of its frames.
var retryModes = [...]retryMode{
	exactlyOnce: retryIdempotent, atLeastOnce: retryAtLeastOnce, atMostOnce: retryIfNotApplied, noAck: retryIfNotApplied,
}

// failFrame completes f with error e, which becomes ErrOutcomeUnknown if an earlier attempt may
// have been stored. It reclaims the frame's sequence number if possible, and otherwise requests a
// new producer ID. The caller must hold l.mu.
func (l *shardQueue) failFrame(f *frame, e *Error) {
	e = e.withOp("publish", l.topic.scope.Stream)
	if f.retries.maybeApplied && e.Retry != RetryOutcomeUnknown {
		unknown := *e
		unknown.Retry = RetryOutcomeUnknown // an earlier attempt may have been applied
		e = &unknown
	}
	f.err = e
	if f.guarantee == noAck {
		l.noAckErr = e
	}
	if f.producerID != 0 && f.producerID == l.producerID {
		if f.sequence+1 == l.nextSequence && !f.retries.maybeApplied {
			l.nextSequence--
		} else {
			l.needsNewProducer = true
		}
	}
	l.completeFrame(f)
}

// detachStream makes the queue look for a new stream if it was using s, which has ended.
func (l *shardQueue) detachStream(s *publishStream) {
	l.mu.Lock()
	defer l.unlock()
	if l.stream == s {
		l.deactivate()
		l.advance()
	}
}

// cancelPublish removes p, whose context has ended, from the queue and returns the error for its
// caller. It returns nil if it is too late to cancel, because p is in flight, may have been stored
// or has completed.
func (l *shardQueue) cancelPublish(ctx context.Context, p *pendingPublish) error {
	l.mu.Lock()
	defer l.unlock()
	for _, f := range l.frames {
		if f.inFlight || f.retries.maybeApplied {
			continue
		}
		if i := slices.IndexFunc(f.publishes, func(u framedPublish) bool { return u.pending == p }); i >= 0 {
			f.remove(i)
			e := contextError("publish", l.topic.scope.Stream, ctx)
			if f.lastErr != nil {
				e.Message += "; last attempt: " + f.lastErr.Error()
			}
			return e
		}
	}
	return nil
}

// failWaiters completes every pending publish with err. The frames stay in the queue and are still
// sent.
func (l *shardQueue) failWaiters(err error) {
	var publishes []framedPublish
	l.mu.Lock()
	for _, f := range l.frames {
		publishes = append(publishes, f.publishes...)
		clear(f.publishes)
		f.publishes = f.publishes[:0]
	}
	l.mu.Unlock()
	for _, u := range publishes {
		l.topic.client.completePublish(u.pending, Ack{}, err)
	}
}

// hasUnconfirmedNoAck reports whether any NoAck frame is not yet known to have been read by the
// broker, or may have been lost.
func (l *shardQueue) hasUnconfirmedNoAck() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.noAckQueued != l.noAckRead || l.noAckErr != nil
}

// takeNoAckError returns and clears the reason why NoAck frames may have been lost. It returns nil
// if there is none.
func (l *shardQueue) takeNoAckError() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	err := l.noAckErr
	l.noAckErr = nil
	return err
}
