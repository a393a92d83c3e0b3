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

// A shardQueue is the way of a client's records into one shard. It packs them into frames, numbers these, keeps each until it
// is answered, and is the only place that sends one again: whole, and in its turn.
//
//	add -> [ frames that wait ] -> take -> [ written ] -> answered -> end
//	                ^                          |
//	                +---- refused or lost -----+   nothing else is written until all that is out has come back
//
// Invariants: frames are in the order of the calls. Those that are out are older than those that wait, unless the lane
// has stopped; and then nothing is written before none is out. At most maxFramesInFlight are out.
type shardQueue struct {
	topic *topic
	shard uint32

	mu            sync.Mutex
	frames        []*frame // that have not ended
	nextToWrite   int      // of them to be written
	lastFrameOpen bool     // the last one takes more records
	inFlight      int      // frames that are written and not answered
	completed     []*frame // that got their outcome under the mutex; unlock ends them

	stream     *publishStream // that the frames go to, or went to last
	active     bool           // they do
	scheduled  bool           // stream will take one
	connecting bool           // run looks for a stream
	retryAt    time.Duration  // on the client's clock: nothing is sent again before it

	producerID, nextSequence uint64 // of the next frame with a number
	needsNewProducer         bool   // there is a hole in the numbers, or the broker has forgotten them: new ones are due
	storedFrames             uint32 // count of frames that were stored

	// Frames without answer are counted, to know what the broker has read: some answer behind them says so.
	noAckQueued, noAckWritten, noAckRead uint32 // opened, written, known to be read
	noAckErr                             error  // of the stream of some that were not known to be
}

// maxFramesInFlight is how many frames of a lane are out at most: as many as the broker remembers by their numbers.
const maxFramesInFlight = 64

// shardQueues returns the lanes of a topic, one per shard and at least n.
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

// add puts a publish into the newest frame, or into a new one. With join it does so only where that frame takes it and
// is about to be written; it reports whether it did.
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
		l.frames, l.lastFrameOpen = append(l.frames, f), true
	}
	f.add(m, p, reservedBytes)
	f.solo = m.guarantee != noAck && p.publisher == nil && len(l.frames) == 1 && len(f.publishes) == 1 && bytes <= maxInlineBytes
	if f.solo && l.active && !l.scheduled && l.stream.tryAcquireInline(ctx) {
		p.inlineStream = l.stream
	}
	l.advance()
	return true
}

// remove takes a frame out of the lane.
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

// completeFrame ends a frame, once the mutex is free.
func (l *shardQueue) completeFrame(f *frame) {
	l.remove(f)
	l.completed = append(l.completed, f)
}

// unlock releases the mutex and ends the frames that got their outcome under it.
func (l *shardQueue) unlock() {
	var one [1]*frame // mostly it is one, which needs no memory
	completed := append(one[:0], l.completed...)
	clear(l.completed)
	l.completed = l.completed[:0]
	l.mu.Unlock()
	for _, f := range completed {
		f.complete()
	}
}

// advance has the next frame written. A lane that has stopped starts again once nothing is out any more: with its
// oldest frame, over whatever stream serves the shard by then. The mutex is held.
func (l *shardQueue) advance() {
	if l.active && !l.scheduled && l.nextToWrite < len(l.frames) && l.inFlight < maxFramesInFlight {
		if l.scheduled = l.stream.schedule(l); !l.scheduled {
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
	if l.connecting = c.spawn(l.connectLoop); !l.connecting {
		l.retryOrFailAll(closedError("publish", l.topic.scope.Stream))
	}
}

func (l *shardQueue) isActive() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.active
}

func (l *shardQueue) deactivate() { l.active, l.scheduled = false, false }

// currentStream returns the stream that serves the shard now, nil when none is open; known is false while the route is not.
func (l *shardQueue) currentStream() (s *publishStream, known bool) {
	r := l.topic.route.Load()
	if r == nil {
		return nil, false
	}
	return r.slotFor(l.topic.client, l.shard).current.Load(), true
}

// activate lets the frames go to s, from the oldest one on. It reports false when s takes none. The mutex is held.
func (l *shardQueue) activate(s *publishStream) bool {
	if !s.schedule(l) {
		return false
	}
	if l.stream != nil && l.stream != s {
		_, failure := l.stream.state()
		l.recordNoAckLoss(failure)
	}
	if l.needsNewProducer || l.producerID == 0 {
		// Under new numbers the broker would store once more what it has under the old ones.
		for _, f := range slices.Clone(l.frames) {
			if f.guarantee == exactlyOnce && f.retries.maybeApplied {
				l.failFrame(f, outcomeUnknownError("publish", "", errProducerStateLost))
			}
		}
		l.producerID, l.nextSequence, l.needsNewProducer = 1+rand.Uint64N(math.MaxUint64), 0, false
	}
	l.nextToWrite, l.stream, l.active, l.scheduled = 0, s, true, true
	return true
}

// recordNoAckLoss notes that frames without answer may be lost, if a stream has failed that the broker may not have read.
func (l *shardQueue) recordNoAckLoss(cause *Error) {
	if cause != nil && l.noAckWritten != l.noAckRead {
		l.noAckErr = outcomeUnknownError("flush", l.topic.scope.Stream, cause)
		l.noAckRead = l.noAckWritten
	}
}

var errProducerStateLost = errors.New("it was sent before, and the broker cannot tell any more whether it was stored")

// connectLoop finds a stream for the lane. It ends with that, or when no frame is left.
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

// findStream returns the stream that serves the shard, opening one if need be.
func (l *shardQueue) findStream(ctx context.Context) (*publishStream, error) {
	r, err := l.topic.getRoute(ctx, "publish")
	if err != nil {
		return nil, err
	}
	if l.shard >= r.shardCount {
		return nil, &Error{
			Code: wire.CodeStaleWidth, Retry: RetryRetry, Message: fmt.Sprintf("the stream has %d shards by now", r.shardCount),
		}
	}
	return r.slotFor(l.topic.client, l.shard).getStream(ctx)
}

// nextFrame returns the next frame to write on s, nil when there is none for now. more says that another one may follow.
func (l *shardQueue) nextFrame(s *publishStream) (f *frame, more bool) {
	l.mu.Lock()
	defer l.unlock()
	if l.stream != s || !l.active {
		return nil, false
	}
	if current, known := l.currentStream(); known && current != s { // the shard is served elsewhere by now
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

// handleResult takes up the answer to a frame that was out, or the loss of the stream that it was on.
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
			if g.producerID == f.producerID && g.sequence >= a.sequenceError.Expected { // these were not stored
				g.retries.maybeApplied = false
				l.needsNewProducer = l.needsNewProducer && g.sequence > a.sequenceError.Expected // else it comes again, and closes the gap
			}
		}
	case wire.RefusalUnknownProducer: // as it has to be, while its first frame is still to come again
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

// retryOrFailAll is a failure on the way to a stream, which counts for every frame. The mutex is held.
func (l *shardQueue) retryOrFailAll(e *Error) {
	l.lastFrameOpen = false // what is published from now on has a patience of its own
	for _, f := range slices.Clone(l.frames) {
		l.retryOrFail(f, e)
	}
}

// retryOrFail keeps a frame that was not stored for another try, or ends it. The mutex is held, and the lane has stopped.
func (l *shardQueue) retryOrFail(f *frame, e *Error) {
	c := l.topic.client
	if e.Retry != RetryAfter {
		l.topic.route.Store(nil)
	}
	if f.storedAtLastFailure != l.storedFrames {
		f.storedAtLastFailure, f.retries.rejections = l.storedFrames, 0 // what is refused while others are stored is near its turn
	}
	f.lastErr = e
	wait, again := c.shouldRetry(&f.retries, e, retryModes[f.guarantee])
	if !again || e.Code == wire.CodeStaleWidth {
		l.failFrame(f, e)
		return
	}
	l.retryAt = max(l.retryAt, c.elapsed()+wait)
}

// retryModes say what it does to send a frame again.
var retryModes = [...]retryMode{
	exactlyOnce: retryIdempotent, atLeastOnce: retryAtLeastOnce, atMostOnce: retryIfNotApplied, noAck: retryIfNotApplied,
}

// failFrame ends a frame that was not stored, as far as anybody knows.
func (l *shardQueue) failFrame(f *frame, e *Error) {
	e = e.withOp("publish", l.topic.scope.Stream)
	if f.retries.maybeApplied && e.Retry != RetryOutcomeUnknown {
		unknown := *e
		unknown.Retry = RetryOutcomeUnknown // an earlier try may have been applied, and the last one does not change that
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

// detachStream is called when s has ended and takes nothing more.
func (l *shardQueue) detachStream(s *publishStream) {
	l.mu.Lock()
	defer l.unlock()
	if l.stream == s {
		l.deactivate()
		l.advance()
	}
}

// cancelPublish takes a publish out of the lane whose context has ended, and returns the error for its caller; nil when it
// may have been applied, or will be.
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
				e.Message += "; the last try: " + f.lastErr.Error()
			}
			return e
		}
	}
	return nil
}

// failWaiters ends every publish, while the frames stay where they are.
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

// hasUnconfirmedNoAck reports that the broker may not have read everything that was published without an answer, or never will.
func (l *shardQueue) hasUnconfirmedNoAck() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.noAckQueued != l.noAckRead || l.noAckErr != nil
}

// takeNoAckError returns why publishes without an answer may be lost, once; nil when none are.
func (l *shardQueue) takeNoAckError() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	err := l.noAckErr
	l.noAckErr = nil
	return err
}
