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

// A lane is the way of a client's records into one shard. It packs them into frames, numbers these, keeps each until it
// is answered, and is the only place that sends one again: whole, and in its turn.
//
//	add -> [ frames that wait ] -> take -> [ written ] -> answered -> end
//	                ^                          |
//	                +---- refused or lost -----+   nothing else is written until all that is out has come back
//
// Invariants: frames are in the order of the calls. Those that are out are older than those that wait, unless the lane
// has stopped; and then nothing is written before none is out. At most laneWindow are out.
type lane struct {
	topic *topic
	shard uint32

	mu     sync.Mutex
	frames []*frame // that have not ended
	next   int      // of them to be written
	open   bool     // the last one takes more records
	out    int      // frames that are written and not answered
	over   []*frame // that got their outcome under the mutex; unlock ends them

	stream  *pubStream    // that the frames go to, or went to last
	flowing bool          // they do
	ready   bool          // stream will take one
	running bool          // run looks for a stream
	due     time.Duration // on the client's clock: nothing is sent again before it

	producer, sequence uint64 // of the next frame with a number
	broken             bool   // there is a hole in the numbers, or the broker has forgotten them: new ones are due
	served             uint32 // count of frames that were stored

	// Frames without answer are counted, to know what the broker has read: some answer behind them says so.
	plain, written, read uint32 // opened, written, known to be read
	loss                 error  // of the stream of some that were not known to be
}

// laneWindow is how many frames of a lane are out at most: as many as the broker remembers by their numbers.
const laneWindow = 64

// lanesFor returns the lanes of a topic, one per shard and at least n.
func (t *topic) lanesFor(n uint32) []*lane {
	if lanes := t.lanes.Load(); lanes != nil && len(*lanes) >= int(n) {
		return *lanes
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	var lanes []*lane
	if known := t.lanes.Load(); known != nil {
		lanes = append(lanes, *known...)
	}
	for len(lanes) < int(n) {
		lanes = append(lanes, &lane{topic: t, shard: uint32(len(lanes))})
	}
	t.lanes.Store(&lanes)
	return lanes
}

// add puts a publish into the newest frame, or into a new one. With join it does so only where that frame takes it and
// is about to be written; it reports whether it did.
func (l *lane) add(
	ctx context.Context, m *message, p *pending, r *route, bytes int, room int64, join bool,
) bool {
	l.mu.Lock()
	defer l.unlock()
	var f *frame
	if l.open {
		f = l.frames[len(l.frames)-1]
	}
	if f == nil || !f.takes(m, r, bytes) || join && !l.flowing {
		if join {
			return false
		}
		f = l.topic.client.newFrame(l, m, r, bytes)
		if m.promise == unanswered {
			l.plain++
		}
		f.behind = l.plain
		l.frames, l.open = append(l.frames, f), true
	}
	f.add(m, p, room)
	f.lone = m.promise != unanswered && p.publisher == nil && len(l.frames) == 1 && len(f.under) == 1 && bytes <= maxLone
	if f.lone && l.flowing && !l.ready && l.stream.lend(ctx) {
		p.lent = l.stream
	}
	l.proceed()
	return true
}

// remove takes a frame out of the lane.
func (l *lane) remove(f *frame) {
	i := slices.Index(l.frames, f)
	l.frames = slices.Delete(l.frames, i, i+1)
	if i < l.next {
		l.next--
	}
	if i == len(l.frames) {
		l.open = false
	}
}

// conclude ends a frame, once the mutex is free.
func (l *lane) conclude(f *frame) {
	l.remove(f)
	l.over = append(l.over, f)
}

// unlock releases the mutex and ends the frames that got their outcome under it.
func (l *lane) unlock() {
	var one [1]*frame // mostly it is one, which needs no memory
	over := append(one[:0], l.over...)
	clear(l.over)
	l.over = l.over[:0]
	l.mu.Unlock()
	for _, f := range over {
		f.end()
	}
}

// proceed has the next frame written. A lane that has stopped starts again once nothing is out any more: with its
// oldest frame, over whatever stream serves the shard by then. The mutex is held.
func (l *lane) proceed() {
	if l.flowing && !l.ready && l.next < len(l.frames) && l.out < laneWindow {
		if l.ready = l.stream.enqueue(l); !l.ready {
			l.stop()
		}
	}
	if l.flowing || l.running || l.out > 0 || len(l.frames) == 0 {
		return
	}
	c := l.topic.client
	if s, _ := l.home(); s != nil && l.due <= c.since() && l.flowTo(s) {
		return
	}
	if l.running = c.spawn(l.run); !l.running {
		l.fail(closedError("publish", l.topic.scope.Stream))
	}
}

func (l *lane) flows() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.flowing
}

func (l *lane) stop() { l.flowing, l.ready = false, false }

// home returns the stream that serves the shard now, nil when none is open; known is false while the route is not.
func (l *lane) home() (s *pubStream, known bool) {
	r := l.topic.route.Load()
	if r == nil {
		return nil, false
	}
	return r.owner(l.topic.client, l.shard).current.Load(), true
}

// flowTo lets the frames go to s, from the oldest one on. It reports false when s takes none. The mutex is held.
func (l *lane) flowTo(s *pubStream) bool {
	if !s.enqueue(l) {
		return false
	}
	if l.stream != nil && l.stream != s {
		_, failure := l.stream.state()
		l.lose(failure)
	}
	if l.broken || l.producer == 0 {
		// Under new numbers the broker would store once more what it has under the old ones.
		for _, f := range slices.Clone(l.frames) {
			if f.promise == exactlyOnce && f.trial.unknown {
				l.giveUp(f, lost("publish", "", errForgotten))
			}
		}
		l.producer, l.sequence, l.broken = 1+rand.Uint64N(math.MaxUint64), 0, false
	}
	l.next, l.stream, l.flowing, l.ready = 0, s, true, true
	return true
}

// lose notes that frames without answer may be lost, if a stream has failed that the broker may not have read.
func (l *lane) lose(cause *Error) {
	if cause != nil && l.written != l.read {
		l.loss = lost("flush", l.topic.scope.Stream, cause)
		l.read = l.written
	}
}

var errForgotten = errors.New("it was sent before, and the broker cannot tell any more whether it was stored")

// run finds a stream for the lane. It ends with that, or when no frame is left.
func (l *lane) run() {
	c, stream := l.topic.client, l.topic.scope.Stream
	l.mu.Lock()
	defer l.unlock()
	for l.running {
		wait := l.due - c.since()
		l.unlock()
		var s *pubStream
		err := c.pause(c.ctx, "publish", stream, wait)
		if err == nil {
			s, err = l.find(c.ctx)
		}
		l.mu.Lock()
		if err == nil && l.flowTo(s) {
			l.running = false
			return
		}
		l.fail(asError("publish", stream, cmp.Or(err, errStreamClosed)))
		l.running = len(l.frames) > 0
	}
}

// find returns the stream that serves the shard, opening one if need be.
func (l *lane) find(ctx context.Context) (*pubStream, error) {
	r, err := l.topic.current(ctx, "publish")
	if err != nil {
		return nil, err
	}
	if l.shard >= r.shards {
		return nil, &Error{
			Code: wire.CodeStaleWidth, Retry: RetryRetry, Message: fmt.Sprintf("the stream has %d shards by now", r.shards),
		}
	}
	return r.owner(l.topic.client, l.shard).stream(ctx)
}

// take returns the next frame to write on s, nil when there is none for now. more says that another one may follow.
func (l *lane) take(s *pubStream) (f *frame, more bool) {
	l.mu.Lock()
	defer l.unlock()
	if l.stream != s || !l.flowing {
		return nil, false
	}
	if home, known := l.home(); known && home != s { // the shard is served elsewhere by now
		l.stop()
		l.proceed()
		return nil, false
	}
	if l.next == len(l.frames) || l.out == laneWindow {
		l.ready = false
		return nil, false
	}
	f = l.frames[l.next]
	l.next++
	if l.next == len(l.frames) {
		l.open = false
	}
	if f.promise == unanswered {
		l.written = f.behind
		l.remove(f)
	} else {
		l.out++
		f.out = true
		if f.promise == exactlyOnce && f.producer != l.producer {
			f.producer, f.sequence = l.producer, l.sequence
			l.sequence++
		}
	}
	l.ready = l.next < len(l.frames) && l.out < laneWindow
	return f, l.ready
}

// settle takes up the answer to a frame that was out, or the loss of the stream that it was on.
func (l *lane) settle(f *frame, a *answer) {
	l.mu.Lock()
	defer l.unlock()
	l.out--
	f.out = false
	if a.lost {
		l.lose(a.refused)
	} else {
		l.read = f.behind
	}
	if a.refused == nil {
		f.base, f.hasOffset = a.offset, a.hasOffset
		l.served++
		l.conclude(f)
		l.proceed()
		return
	}
	l.stop()
	switch a.order.Kind {
	case 0:
	case wire.RefusalSequenceGap:
		l.broken = true
		for _, g := range l.frames {
			if g.producer == f.producer && g.sequence >= a.order.Expected { // these were not stored
				g.trial.unknown = false
				l.broken = l.broken && g.sequence > a.order.Expected // else it comes again, and closes the gap
			}
		}
	case wire.RefusalUnknownProducer: // as it has to be, while its first frame is still to come again
		first := func(g *frame) bool { return g != f && g.producer == f.producer && g.sequence == 0 }
		l.broken = l.broken || !slices.ContainsFunc(l.frames, first)
	default:
		l.broken = true
		f.trial.unknown = f.trial.unknown || a.order.Kind == wire.RefusalSequenceExpired
	}
	if l.broken && f.promise == exactlyOnce && f.trial.unknown {
		l.giveUp(f, lost("publish", "", errForgotten))
	} else {
		l.back(f, a.refused)
	}
	l.proceed()
}

// fail is a failure on the way to a stream, which counts for every frame. The mutex is held.
func (l *lane) fail(e *Error) {
	l.open = false // what is published from now on has a patience of its own
	for _, f := range slices.Clone(l.frames) {
		l.back(f, e)
	}
}

// back keeps a frame that was not stored for another try, or ends it. The mutex is held, and the lane has stopped.
func (l *lane) back(f *frame, e *Error) {
	c := l.topic.client
	if e.Retry != RetryAfter {
		l.topic.route.Store(nil)
	}
	if f.served != l.served {
		f.served, f.trial.refusals = l.served, 0 // what is refused while others are stored is near its turn
	}
	f.last = e
	wait, again := c.again(&f.trial, e, repetitions[f.promise])
	if !again || e.Code == wire.CodeStaleWidth {
		l.giveUp(f, e)
		return
	}
	l.due = max(l.due, c.since()+wait)
}

// repetitions say what it does to send a frame again.
var repetitions = [...]repetition{
	exactlyOnce: isHarmless, atLeastOnce: isWanted, atMostOnce: storesTwice, unanswered: storesTwice,
}

// giveUp ends a frame that was not stored, as far as anybody knows.
func (l *lane) giveUp(f *frame, e *Error) {
	e = e.withOp("publish", l.topic.scope.Stream)
	if f.trial.unknown && e.Retry != RetryOutcomeUnknown {
		unknown := *e
		unknown.Retry = RetryOutcomeUnknown // an earlier try may have been applied, and the last one does not change that
		e = &unknown
	}
	f.err = e
	if f.promise == unanswered {
		l.loss = e
	}
	if f.producer != 0 && f.producer == l.producer {
		if f.sequence+1 == l.sequence && !f.trial.unknown {
			l.sequence--
		} else {
			l.broken = true
		}
	}
	l.conclude(f)
}

// left is called when s has ended and takes nothing more.
func (l *lane) left(s *pubStream) {
	l.mu.Lock()
	defer l.unlock()
	if l.stream == s {
		l.stop()
		l.proceed()
	}
}

// takeBack takes a publish out of the lane whose context has ended, and returns the error for its caller; nil when it
// may have been applied, or will be.
func (l *lane) takeBack(ctx context.Context, p *pending) error {
	l.mu.Lock()
	defer l.unlock()
	for _, f := range l.frames {
		if f.out || f.trial.unknown {
			continue
		}
		if i := slices.IndexFunc(f.under, func(u underway) bool { return u.pending == p }); i >= 0 {
			f.remove(i)
			e := contextError("publish", l.topic.scope.Stream, ctx)
			if f.last != nil {
				e.Message += "; the last try: " + f.last.Error()
			}
			return e
		}
	}
	return nil
}

// disown ends every publish, while the frames stay where they are.
func (l *lane) disown(err error) {
	var under []underway
	l.mu.Lock()
	for _, f := range l.frames {
		under = append(under, f.under...)
		clear(f.under)
		f.under = f.under[:0]
	}
	l.mu.Unlock()
	for _, u := range under {
		l.topic.client.end(u.pending, Ack{}, err)
	}
}

// owesRead reports that the broker may not have read everything that was published without an answer, or never will.
func (l *lane) owesRead() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.plain != l.read || l.loss != nil
}

// takeLoss returns why publishes without an answer may be lost, once; nil when none are.
func (l *lane) takeLoss() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	err := l.loss
	l.loss = nil
	return err
}
