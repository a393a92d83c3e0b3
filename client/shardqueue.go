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

	"felix/netio/flow"
	"felix/netio/wire"
)

// A shardQueue holds the client's pending publishes for one shard. It packs records into frames,
// assigns sequence numbers, and keeps each frame until it is acknowledged. It is the only component
// that resends frames, always unchanged and in order.
//
//	addPublish -> [ waiting ] -> nextFrame -> [ in flight ] -> handleResult -> complete
//	                   ^                            |
//	                   +----- rejected or lost -----+
//
// Invariants:
//  1. frames is in the order of the publish calls.
//  2. While the queue is active, in-flight frames are older than waiting frames.
//  3. After a failure the queue is inactive, and writes nothing until no frame is in flight.
//  4. At most maxFramesInFlight frames are in flight.
type shardQueue struct {
	target *streamOrCache
	shard  uint32

	// mu guards all following fields. Unlock it with unlockAndNotify if frames may have
	// completed.
	mu               sync.Mutex
	frames           []*publishFrame // frames that have not completed, oldest first
	nextFrameToWrite int             // index into frames
	lastFrameOpen    bool            // the last frame accepts more records
	framesInFlight   int             // number of frames that are written but not acknowledged
	completedFrames  []*publishFrame // frames whose publishers are notified by unlockAndNotify

	stream     *publishStream // current or most recent stream
	active     bool           // frames are being sent on stream
	scheduled  bool           // the queue is in the stream's ready list
	connecting bool           // connectLoop is running
	retryAt    time.Duration  // earliest time for a resend, on the client clock
	// interimUntil is nil unless stream is an interim stream. It is closed when the regular stream has opened or failed.
	interimUntil <-chan struct{}

	bdp flow.BDPEstimator // of the acknowledged bytes since the queue became active

	producerID, nextSequence uint64 // identify the next idempotent frame
	needsNewProducer         bool   // the sequence has a gap, or the broker lost the producer's state
	storedFrames             uint32 // number of frames that were acknowledged
	// sentOnlyDuplicates is set if the producer has acknowledged frames, but they all consisted of duplicates.
	// Such a producer is not in the shard's log, so the next leader does not know it.
	sentOnlyDuplicates bool

	// NoAck frames get no response, but a response to a later frame proves that the broker has read
	// them. These counters track that for Flush.
	noAckFramesQueued, noAckFramesWritten, noAckFramesConfirmed uint64 // frames created, written, and known to be read
	noAckErr                                                    error  // reason why NoAck frames may have been lost
}

// maxFramesInFlight limits the unacknowledged frames of a shard queue. It equals the number of
// sequence numbers that the broker remembers per producer for deduplication.
const maxFramesInFlight = 64

// shardQueues returns the stream's shard queues, indexed by shard, after creating queues until there
// are at least n. The caller must not modify the slice.
func (t *streamOrCache) shardQueues(n uint32) []*shardQueue {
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
		queues = append(queues, &shardQueue{target: t, shard: uint32(len(queues))})
	}
	t.queues.Store(&queues)
	return queues
}

// addPublish appends m to the newest frame, or to a new frame if it does not fit, and reports
// whether m was added. bytes is the encoded size of m. If existingFrameOnly is true, m is added
// only if it fits into the newest frame and the queue is active.
func (q *shardQueue) addPublish(
	ctx context.Context, m *publishInput, p *pendingPublish, r *route, bytes int, reservedBytes int64, existingFrameOnly bool,
) bool {
	q.mu.Lock()
	defer q.unlockAndNotify()
	var f *publishFrame
	if q.lastFrameOpen {
		f = q.frames[len(q.frames)-1]
	}
	if f == nil || !f.canAppend(m, r, bytes) || existingFrameOnly && !q.active {
		if existingFrameOnly {
			return false
		}
		f = q.target.client.newFrame(q, m, r, bytes)
		if f.hasAttributes {
			q.target.recordQueuedShardCount(f.shardCount)
		}
		if m.guarantee == noAck {
			q.noAckFramesQueued++
		}
		f.precedingNoAckFrames = q.noAckFramesQueued
		q.frames = append(q.frames, f)
		q.lastFrameOpen = true
	}
	f.addPublish(m, p, reservedBytes)
	f.isOnlyPublish = m.guarantee != noAck && p.publisher == nil &&
		len(q.frames) == 1 && len(f.publishes) == 1 && bytes <= maxInlineWriteBytes
	if f.isOnlyPublish && q.active && !q.scheduled && q.stream.tryAcquireInline(ctx) {
		p.inlineStream = q.stream
	}
	q.scheduleWrite()
	return true
}

// nextFrameBytes returns the size up to which a new frame is filled, given the size of its first publish. The number
// of frames in flight is fixed, so the window can only grow with their size. A bulk frame needs a backlog that can fill
// it, and a link that sends it in half a round trip. The caller must hold q.mu.
func (q *shardQueue) nextFrameBytes(firstBytes int) int {
	if !q.lastFrameOpen || q.bdp.Estimate() < 2*maxBulkFrameBytes || firstBytes > maxBulkFrameBytes/2 {
		return maxFrameBytes
	}
	last := q.frames[len(q.frames)-1]
	if len(last.buf)+firstBytes <= last.maxBytes {
		return maxFrameBytes // The size was not the reason for a new frame.
	}
	return maxBulkFrameBytes
}

// removeFrame removes f from the queue. The caller must hold q.mu.
func (q *shardQueue) removeFrame(f *publishFrame) {
	i := slices.Index(q.frames, f)
	q.frames = slices.Delete(q.frames, i, i+1)
	if i < q.nextFrameToWrite {
		q.nextFrameToWrite--
	}
	if i == len(q.frames) {
		q.lastFrameOpen = false
	}
}

// completeFrame removes f from the queue. Its publishers are notified when the caller, which must
// hold q.mu, calls unlockAndNotify.
func (q *shardQueue) completeFrame(f *publishFrame) {
	q.removeFrame(f)
	q.completedFrames = append(q.completedFrames, f)
}

// unlockAndNotify releases q.mu and then notifies the publishers of completed frames, so that
// callbacks do not run under the lock.
func (q *shardQueue) unlockAndNotify() {
	var one [1]*publishFrame // avoids an allocation in the common case of one frame
	completed := append(one[:0], q.completedFrames...)
	clear(q.completedFrames)
	q.completedFrames = q.completedFrames[:0]
	q.mu.Unlock()
	for _, f := range completed {
		f.complete()
	}
}

// scheduleWrite schedules the next frame for writing. If the queue is inactive and has no frame in
// flight, it restarts the queue from its oldest frame, on the stream that now serves the shard. The
// caller must hold q.mu.
func (q *shardQueue) scheduleWrite() {
	if q.active && !q.scheduled && q.nextFrameToWrite < len(q.frames) && q.framesInFlight < maxFramesInFlight {
		q.scheduled = q.stream.schedule(q)
		if !q.scheduled {
			q.deactivate()
		}
	}
	if q.active || q.connecting || q.framesInFlight > 0 || len(q.frames) == 0 {
		return
	}
	c := q.target.client
	if s, _ := q.currentStream(); s != nil && q.retryAt <= c.elapsed() && q.activate(s, nil) {
		return
	}
	q.connecting = c.spawn(q.connectLoop)
	if !q.connecting {
		q.retryOrFailAll(closedError("publish", q.target.scope.Stream))
	}
}

// isActive reports whether frames are being sent on the regular stream of the shard.
func (q *shardQueue) isActive() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.active && q.interimUntil == nil
}

func (q *shardQueue) deactivate() { q.active, q.scheduled = false, false }

// currentStream returns the publish stream that the cached route assigns to the shard, or nil if
// none has been opened. known is false if there is no cached route.
func (q *shardQueue) currentStream() (s *publishStream, known bool) {
	r := q.target.route.Load()
	if r == nil {
		return nil, false
	}
	return q.selectHolder(r, q.noAckFramesQueued > 0).stream.Load(), true
}

// selectHolder returns the holder of the shard's regular stream. A queue that has had NoAck frames does not bypass an
// avoided owner, because no response would show when later frames can no longer overtake them.
func (q *shardQueue) selectHolder(r *route, usesNoAck bool) *publishStreamHolder {
	if usesNoAck {
		return r.holderForShard(q.target.client, q.shard)
	}
	return r.holderOrForwarder(q.target.client, q.shard)
}

// mustLeaveStream reports whether the next frame belongs on another stream. The caller must hold q.mu.
func (q *shardQueue) mustLeaveStream() bool {
	if q.interimUntil != nil {
		return isClosed(q.interimUntil) || q.stream.conn.broker.isBypassed() || !q.allowsInterim(q.nextFrameToWrite)
	}
	current, known := q.currentStream()
	return known && current != q.stream
}

// allowsInterim reports whether the frame at index i, if any, may use an interim stream. The caller must hold q.mu.
func (q *shardQueue) allowsInterim(i int) bool {
	return q.noAckFramesQueued == 0 && (i == len(q.frames) || q.frames[i].guarantee == exactlyOnce)
}

// activate starts sending on s from the oldest frame, with a new producer ID if necessary. It
// returns false if s no longer accepts frames. The caller must hold q.mu.
func (q *shardQueue) activate(s *publishStream, interimUntil <-chan struct{}) bool {
	if !s.schedule(q) {
		return false
	}
	if q.stream != nil && q.stream != s {
		_, failure := q.stream.state()
		q.recordNoAckLoss(failure)
	}
	if q.needsNewProducer || q.producerID == 0 {
		// Frames that may have been stored cannot be resent with a new producer ID, because the
		// broker could not deduplicate them.
		for _, f := range slices.Clone(q.frames) {
			if f.guarantee == exactlyOnce && f.retries.maybeApplied {
				q.failFrame(f, outcomeUnknownError("publish", "", errProducerStateLost))
			}
		}
		q.producerID = 1 + rand.Uint64N(math.MaxUint64)
		q.nextSequence = 0
		q.needsNewProducer = false
		q.sentOnlyDuplicates = false
	}
	q.nextFrameToWrite = 0
	q.bdp = flow.BDPEstimator{}
	q.stream = s
	q.interimUntil = interimUntil
	q.active = true
	q.scheduled = true
	return true
}

// recordNoAckLoss saves an error for the next Flush if NoAck frames may have been lost, that is, if
// the stream has failed while written NoAck frames were unconfirmed. cause is the stream's error;
// if it is nil, nothing is saved. The caller must hold q.mu.
func (q *shardQueue) recordNoAckLoss(cause *Error) {
	if cause != nil && q.noAckFramesWritten != q.noAckFramesConfirmed {
		q.noAckErr = outcomeUnknownError("flush", q.target.scope.Stream, cause)
		q.noAckFramesConfirmed = q.noAckFramesWritten
	}
}

var errProducerStateLost = errors.New(
	"cannot retry safely: the broker lost the state needed to deduplicate an earlier attempt")

// connectLoop looks for a publish stream, with backoff, until the queue is active or all its frames
// have failed.
func (q *shardQueue) connectLoop() {
	c, stream := q.target.client, q.target.scope.Stream
	q.mu.Lock()
	defer q.unlockAndNotify()
	for q.connecting {
		wait := q.retryAt - c.elapsed()
		usesNoAck, allowsInterim := q.noAckFramesQueued > 0, q.allowsInterim(0)
		q.unlockAndNotify()
		var s *publishStream
		var interimUntil <-chan struct{}
		var holder *publishStreamHolder
		err := c.sleep(c.ctx, "publish", stream, wait)
		if err == nil {
			holder, err = q.findHolder(c.ctx, usesNoAck)
		}
		if err == nil && allowsInterim {
			s, interimUntil, err = holder.getStreamOrInterim(c.ctx)
		} else if err == nil {
			s, err = holder.getStream(c.ctx)
		}
		q.mu.Lock()
		if err == nil && q.activate(s, interimUntil) {
			q.connecting = false
			return
		}
		q.retryOrFailAll(asError("publish", stream, cmp.Or(err, errStreamClosed)))
		q.connecting = len(q.frames) > 0
	}
}

// findNoAckStream returns the publish stream for the shard's NoAck frames, and opens it if necessary.
func (q *shardQueue) findNoAckStream(ctx context.Context) (*publishStream, error) {
	holder, err := q.findHolder(ctx, true)
	if err != nil {
		return nil, err
	}
	return holder.getStream(ctx)
}

// findHolder is like selectHolder, and fetches the route if necessary.
func (q *shardQueue) findHolder(ctx context.Context, usesNoAck bool) (*publishStreamHolder, error) {
	r, err := q.target.getRoute(ctx, "publish")
	if err != nil {
		return nil, err
	}
	if q.shard >= r.shardCount {
		return nil, &Error{
			Code: wire.CodeStaleWidth, Retry: RetryRetry,
			Message: fmt.Sprintf("the shard count of the stream has changed to %d", r.shardCount),
		}
	}
	return q.selectHolder(r, usesNoAck), nil
}

// nextFrame returns the next frame to write on s, or nil if no frame can be written now. It assigns
// the sequence number if necessary. more reports whether another frame is ready. That includes a frame
// that is not returned because it is larger than maxBytes.
func (q *shardQueue) nextFrame(s *publishStream, maxBytes int) (f *publishFrame, more bool) {
	q.mu.Lock()
	defer q.unlockAndNotify()
	if q.stream != s || !q.active {
		return nil, false
	}
	if q.mustLeaveStream() {
		q.deactivate()
		q.scheduleWrite()
		return nil, false
	}
	if q.nextFrameToWrite == len(q.frames) || q.framesInFlight == maxFramesInFlight {
		q.scheduled = false
		return nil, false
	}
	f = q.frames[q.nextFrameToWrite]
	if len(f.buf) > maxBytes {
		return nil, true
	}
	q.nextFrameToWrite++
	if q.nextFrameToWrite == len(q.frames) {
		q.lastFrameOpen = false
	}
	if f.guarantee == noAck {
		q.noAckFramesWritten = f.precedingNoAckFrames
		q.removeFrame(f)
	} else {
		q.framesInFlight++
		f.inFlight = true
		f.sentAt = q.target.client.elapsed()
		if f.guarantee == exactlyOnce && f.producerID != q.producerID {
			f.producerID, f.sequence = q.producerID, q.nextSequence
			q.nextSequence++
		}
	}
	q.scheduled = q.nextFrameToWrite < len(q.frames) && q.framesInFlight < maxFramesInFlight
	return f, q.scheduled
}

// handleResult processes the result of an in-flight frame: an acknowledgement, a rejection, or the
// loss of its stream.
func (q *shardQueue) handleResult(f *publishFrame, a *publishResult) {
	q.mu.Lock()
	defer q.unlockAndNotify()
	q.framesInFlight--
	f.inFlight = false
	if a.streamLost {
		q.recordNoAckLoss(a.err)
	} else {
		q.noAckFramesConfirmed = f.precedingNoAckFrames
	}
	if a.err == nil {
		f.baseOffset, f.hasOffset = a.offset, a.hasOffset
		f.duplicates = a.duplicates
		if f.producerID == q.producerID {
			storedNothing := a.duplicates.RecordCount() == f.recordCount
			q.sentOnlyDuplicates = storedNothing && (f.sequence == 0 || q.sentOnlyDuplicates)
		}
		now := q.target.client.elapsed()
		q.bdp.Add(now, now-f.sentAt, int64(len(f.buf)))
		q.storedFrames++
		q.completeFrame(f)
		q.scheduleWrite()
		return
	}
	q.deactivate()
	switch a.sequenceError.Kind {
	case 0:
	case wire.RefusalSequenceGap:
		q.needsNewProducer = true
		for _, g := range q.frames {
			if g.producerID == f.producerID && g.sequence >= a.sequenceError.ExpectedSequence { // g was not stored
				g.retries.maybeApplied = false
				// If the expected frame is still queued, resending it closes the gap.
				q.needsNewProducer = q.needsNewProducer && g.sequence > a.sequenceError.ExpectedSequence
			}
		}
	// This rejection is expected while the producer's first frame awaits a resend.
	case wire.RefusalUnknownProducer:
		first := func(g *publishFrame) bool { return g != f && g.producerID == f.producerID && g.sequence == 0 }
		q.needsNewProducer = q.needsNewProducer || !slices.ContainsFunc(q.frames, first)
		for _, g := range q.frames {
			if q.sentOnlyDuplicates && g.producerID == q.producerID {
				g.retries.maybeApplied = false // a stored frame would have made the producer known
			}
		}
	default:
		q.needsNewProducer = true
		f.retries.maybeApplied = f.retries.maybeApplied || a.sequenceError.Kind == wire.RefusalSequenceExpired
	}
	if q.needsNewProducer && f.guarantee == exactlyOnce && f.retries.maybeApplied {
		q.failFrame(f, outcomeUnknownError("publish", "", errProducerStateLost))
	} else if f.mayFailForMissingKeys(a.err) {
		q.separateKeyless(f)
	} else if f.mayFailForOneDelay(a.err) {
		q.splitFrame(f, len(f.publishes)/2)
	} else {
		q.retryOrFail(f, a.err)
	}
	q.scheduleWrite()
}

// retryOrFailAll calls retryOrFail for every queued frame after the queue has failed to get a
// stream. The caller must hold q.mu.
func (q *shardQueue) retryOrFailAll(e *Error) {
	q.lastFrameOpen = false // later publishes get a new frame with its own retry deadline
	for _, f := range slices.Clone(q.frames) {
		q.retryOrFail(f, e)
	}
}

// retryOrFail keeps f for another attempt after failure e, or fails f if the retry policy gives up.
// The caller must hold q.mu, and the queue must be inactive.
func (q *shardQueue) retryOrFail(f *publishFrame, e *Error) {
	c := q.target.client
	if e.Retry != RetryAfter {
		q.target.invalidateRoute()
	}
	if f.storedFramesAtLastFailure != q.storedFrames {
		// The shard is making progress, so earlier rejections do not count towards the limit.
		f.storedFramesAtLastFailure = q.storedFrames
		f.retries.rejections = 0
	}
	f.lastErr = e
	wait, again := c.shouldRetry(&f.retries, e, retryModeByGuarantee[f.guarantee])
	if !again && e.Code == 0 && e.Retry == RetryAfter {
		// The application cannot act on a rejected sequence number, but it can publish again.
		e = unavailableError("publish", "", fmt.Errorf("the retry timeout has passed; last attempt: %s", e.Message))
	}
	if !again || e.Code == wire.CodeStaleWidth {
		q.failFrame(f, e)
		return
	}
	q.retryAt = max(q.retryAt, c.elapsed()+wait)
}

// retryModeByGuarantee maps each delivery guarantee to the retry mode of its frames.
var retryModeByGuarantee = [...]retryMode{
	exactlyOnce: retryIdempotent, atLeastOnce: retryAtLeastOnce, atMostOnce: retryIfNotApplied, noAck: retryIfNotApplied,
}

// failFrame completes f with error e, which becomes ErrOutcomeUnknown if an earlier attempt may
// have been stored. It reclaims the frame's sequence number if possible, and otherwise requests a
// new producer ID. The caller must hold q.mu.
func (q *shardQueue) failFrame(f *publishFrame, e *Error) {
	e = e.withOp("publish", q.target.scope.Stream)
	if f.retries.maybeApplied {
		e = e.withUnknownOutcome()
	}
	f.err = e
	if f.guarantee == noAck {
		q.noAckErr = e
	}
	if f.producerID != 0 && f.producerID == q.producerID {
		if f.sequence+1 == q.nextSequence && !f.retries.maybeApplied {
			q.nextSequence--
		} else {
			q.needsNewProducer = true
		}
	}
	q.completeFrame(f)
}

// detachStream makes the queue look for a new stream if it was using s, which has ended.
func (q *shardQueue) detachStream(s *publishStream) {
	q.mu.Lock()
	defer q.unlockAndNotify()
	if q.stream == s {
		q.deactivate()
		q.scheduleWrite()
	}
}

// cancelPublish removes p, whose context has ended, from the queue and returns the error for its
// caller. It returns nil if it is too late to cancel, because p is in flight, may have been stored
// or has completed.
func (q *shardQueue) cancelPublish(ctx context.Context, p *pendingPublish) error {
	q.mu.Lock()
	defer q.unlockAndNotify()
	for _, f := range q.frames {
		if f.inFlight || f.retries.maybeApplied {
			continue
		}
		if i := slices.IndexFunc(f.publishes, func(u framedPublish) bool { return u.pending == p }); i >= 0 {
			if f.separatesEqualIDs(i) {
				return nil // its neighbours would merge into one message
			}
			f.removePublish(i)
			e := contextError("publish", q.target.scope.Stream, ctx)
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
func (q *shardQueue) failWaiters(err error) {
	var publishes []framedPublish
	q.mu.Lock()
	for _, f := range q.frames {
		publishes = append(publishes, f.publishes...)
		clear(f.publishes)
		f.publishes = f.publishes[:0]
	}
	q.mu.Unlock()
	for _, u := range publishes {
		q.target.client.completePublish(u.pending, Ack{}, err)
	}
}

// hasUnconfirmedNoAck reports whether any NoAck frame is not yet known to have been read by the
// broker, or may have been lost.
func (q *shardQueue) hasUnconfirmedNoAck() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.noAckFramesQueued != q.noAckFramesConfirmed || q.noAckErr != nil
}

// takeNoAckError returns and clears the reason why NoAck frames may have been lost. It returns nil
// if there is none.
func (q *shardQueue) takeNoAckError() error {
	q.mu.Lock()
	defer q.mu.Unlock()
	err := q.noAckErr
	q.noAckErr = nil
	return err
}
