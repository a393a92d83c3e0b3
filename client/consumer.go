package client

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"time"

	"felix/netio/wire"
	"felix/wal/record"
)

// This file is the stream of a consumer (wire/consumer.go): records come, and what is settled goes.

// A consumerStream is the way to the broker that hands records out.
type consumerStream struct {
	outbox
	before uint64 // Group.done when it began
	member uint32 // identifies the leases of this stream at the broker

	// Group.mu guards the following fields.
	receivedBytes int64 // of records
	windowBytes   int64 // the last wire.SettleWindow
	hasWindow     bool
	pending       bool              // frames were added since the last flush
	closed        bool              // wire.SettleClose was sent, and nothing may follow it
	responses     uint64            // settle frames that have a response
	openingFrames uint64            // frames that were sent when the stream was opened
	scratch       []wire.Settle     // for encoding
	revoked       map[uint32]uint64 // by shard: lower sequences were revoked by a seek
}

// A handOut is records side by side that came together. The mutex of its group guards it.
type handOut struct {
	shard    uint32
	delivery uint64
	sequence uint64 // see wire.HandOut.Sequence
	attempts int
	base     Offset
	events   wire.Events // those that nobody has taken; all have a time
	by       string      // publisher
	group    *Group
	leases   []lease       // one for each record
	left     int           // leases that are open
	bytes    int64         // of the records, counted against PrefetchBytes while the delivery is queued
	arrived  time.Duration // on Client.since
	renewing bool          // a renewal has no response yet
	// redelivered is set if the records were delivered before. A crash may have lost the start of that delivery, so
	// the broker has to confirm this start before the program sees a record. Otherwise a record that crashes its
	// consumer might never use an attempt.
	redelivered bool
}

// next returns the next record, whose lease may have ended.
func (h *handOut) next(stream string) Claim {
	e := &h.events
	m := Claim{Attempts: h.attempts, Msg: Msg{
		Stream: stream, Shard: h.shard, Offset: e.Base, Publisher: h.by,
		Time: time.UnixMicro(int64(binary.BigEndian.Uint64(e.Records))),
	}}
	m.Data, e.Records = record.Next(e.Records[8:])
	if e.Flags.Has(wire.FlagEventAttributes) {
		m.Key, m.Headers, m.Data = record.Split(m.Data)
	}
	e.Base++
	e.Count--
	m.lease = &h.leases[m.Offset-h.base]
	return m
}

// A settling is one frame of settles. It is sent again over the next stream if its response was lost.
type settling struct {
	op       wire.SettleOp // 0 for a frame without settles
	delay    time.Duration
	leases   []*lease
	argument uint64        // of an operation that concerns the consumer instead of leases
	answer   chan error    // capacity 1; nil when no caller waits
	sent     time.Duration // when it was last sent, on Client.since
	batched  bool          // the frame was sent by sendStarts and counts in Group.starting
	// uncertain is set if a record may have been finished by an earlier try, and its lease has expired since. The
	// broker then cannot tell whether this consumer or another one finished it.
	uncertain bool
}

// finishes reports whether s is an ack or a dead letter.
func (s *settling) finishes() bool { return s.op == wire.SettleAck || s.op == wire.SettleDeadLetter }

// encode appends the settles of s to dst, and records that they are sent now.
func (s *settling) encode(dst []wire.Settle, now time.Duration) []wire.Settle {
	s.sent = now
	if s.op != 0 && len(s.leases) == 0 {
		return append(dst, wire.Settle{Op: s.op, From: Offset(s.argument)})
	}
	millis := uint32(min(s.delay.Milliseconds(), maxDelayMillis))
	for _, l := range s.leases {
		resent := false
		if s.finishes() {
			// While the lease lasts, only this consumer can have finished the record.
			resent = l.finished || l.finishSent && now < l.until
			s.uncertain = s.uncertain || l.finishSent && !resent
			l.finishSent = true
		}
		h := l.from
		if len(dst) > 0 && s.op != wire.SettleDeadLetter {
			last := &dst[len(dst)-1]
			if last.Delivery == h.delivery && last.Shard == h.shard && last.From+Offset(last.Records) == l.offset &&
				last.Records < maxRun && last.Resent == resent {
				last.Records++
				continue
			}
		}
		dst = append(dst, wire.Settle{
			Op: s.op, Shard: h.shard, Delivery: h.delivery, From: l.offset, Records: 1, DelayMillis: millis, Resent: resent,
		})
	}
	return dst
}

const (
	// maxRun is how many records one settle is about at most.
	maxRun = 1000
	// maxDelayMillis is the longest time that can be said. Brokers allow less.
	maxDelayMillis = 1<<32 - 1
	// maxLoneSettles is how many a caller writes itself, as with requestStream.flush.
	maxLoneSettles = 100
)

// settle applies an operation to claims and waits for the response. Except for an extension, it ends their contexts.
func (g *Group) settle(ctx context.Context, op string, kind wire.SettleOp, delay time.Duration, claims []Claim) error {
	if len(claims) == 0 {
		return nil
	}
	if delay > 0 {
		delay = max(delay, time.Millisecond)
	}
	leases := make([]*lease, len(claims))
	for i := range claims {
		m := &claims[i]
		if m.lease == nil || m.lease.from.group != g {
			return invalidf(op, g.stream, "offset %d of shard %d did not come from this consumer's Messages", m.Offset, m.Shard)
		}
		leases[i] = m.lease
	}
	g.mu.Lock()
	if kind == wire.SettleExtend {
		g.sendStarts()
	} else {
		for _, l := range leases {
			g.drop(l)
			if kind == wire.SettleNack {
				l.until = 0
			}
		}
	}
	err := g.await(ctx, op, &settling{op: kind, delay: delay, leases: leases})
	if kind != wire.SettleExtend {
		g.mu.Lock()
		defer g.mu.Unlock()
		for _, l := range leases {
			l.end(context.Canceled)
		}
	}
	if err != nil && slices.ContainsFunc(claims, func(m Claim) bool { return m.Shard != claims[0].Shard }) {
		return possiblyPartial(err)
	}
	return err
}

// possiblyPartial marks the failure of a settle over several shards as having an unknown outcome,
// because each shard applies its part independently. ErrStaleClaim already says that the other
// records are settled.
func possiblyPartial(err error) error {
	e, ok := errors.AsType[*Error](err)
	if !ok || errors.Is(e, ErrStaleClaim) || errors.Is(e, ErrClosed) {
		return err
	}
	unknown := *e
	unknown.Retry = RetryOutcomeUnknown
	return &unknown
}

// await sends s until it has a response or the retry policy gives up. It is called with the mutex held and releases it.
func (g *Group) await(ctx context.Context, op string, s *settling) error {
	s.answer = make(chan error, 1)
	var tried trial
	for {
		err := g.checkExtend(s)
		if err != nil {
			g.unlockAndFlush(false)
			return err
		}
		g.ask(s)
		g.unlockAndFlush(len(g.asked) == 1+g.starting && !g.crowd && len(s.leases) <= maxLoneSettles)
		select {
		case err = <-s.answer:
		case <-ctx.Done():
			return lost(op, g.stream, context.Cause(ctx))
		}
		if err == nil {
			return nil
		}
		err = g.client.pass(ctx, &tried, isWanted, op, g.stream, err)
		if err != nil {
			var e *Error
			if s.uncertain && errors.Is(err, ErrStaleClaim) && errors.As(err, &e) {
				e.Retry = RetryOutcomeUnknown
			}
			return err
		}
		g.mu.Lock()
	}
}

// ask has s sent and its answer awaited, once unlockAndFlush is called. The mutex is held.
func (g *Group) ask(s *settling) {
	switch {
	case !g.finished:
		g.asked = append(g.asked, s)
		g.put(s)
	case s.answer == nil:
	case errors.Is(context.Cause(g.ctx), ErrGroupDeleted):
		s.answer <- context.Cause(g.ctx)
	default:
		s.answer <- closedError("group", g.stream)
	}
}

// put adds s to the output of the current stream. Without a stream, s is sent over the next one. The mutex is held.
func (g *Group) put(s *settling) {
	link := g.link
	if link == nil || link.closed {
		return
	}
	link.pending = true
	link.scratch = s.encode(link.scratch[:0], g.client.since())
	link.mu.Lock()
	defer link.mu.Unlock()
	link.out = wire.AppendSettles(link.out, g.done-link.before, link.scratch)
}

// unlockAndFlush releases the mutex and writes the frames that put has added. With mayWait the calling goroutine
// writes them itself, unless a write is in progress.
func (g *Group) unlockAndFlush(mayWait bool) {
	link := g.link
	if link == nil || !link.pending {
		g.mu.Unlock()
		return
	}
	link.pending = false
	g.mu.Unlock()
	link.mu.Lock()
	link.release(g.client, mayWait)
}

// answered delivers a response to the n oldest frames that have none.
func (g *Group) answered(link *consumerStream, n int, err error) error {
	g.mu.Lock()
	if n > len(g.asked) {
		g.mu.Unlock()
		return errWrongAnswer
	}
	done := g.asked[:n]
	g.asked = g.asked[n:]
	link.responses += uint64(n)
	callers := 0
	for _, s := range done {
		g.apply(s, err)
		if s.answer != nil {
			callers++
		}
	}
	if callers > 0 {
		g.crowd = callers > 1
	}
	if g.starting == 0 {
		g.sendStarts()
	}
	g.leavePrevious()
	g.unlockAndFlush(false)
	for i, s := range done { // without the mutex, which they take next
		done[i] = nil
		if s.answer != nil {
			s.answer <- err
		}
	}
	return nil
}

// apply updates the leases of s with its response. The mutex is held.
func (g *Group) apply(s *settling, err error) {
	if s.batched {
		g.starting--
	}
	if s.op == wire.SettleExtend && s.answer == nil {
		s.leases[0].from.renewing = false
	}
	switch {
	case err == nil:
		for _, l := range s.leases {
			l.finished = l.finished || s.finishes()
			if s.op == wire.SettleExtend && l.open {
				l.until = max(l.until, s.sent+s.delay)
				l.member = g.link.member
			}
		}
	case !errors.Is(err, ErrStaleClaim):
	case len(s.leases) == 1:
		if s.finishes() && !s.uncertain {
			s.leases[0].finishSent = false // no earlier request has finished the record
		}
		wasOpen := s.leases[0].open
		g.lose(s.leases[0], "the broker reports that it has ended")
		if wasOpen {
			g.ask(&settling{}) // tells the broker that it may send another record
		}
	default:
		// The response does not say which leases are lost, so each is tried on its own.
		for _, l := range s.leases {
			if l.open {
				g.ask(&settling{op: s.op, delay: s.delay, leases: []*lease{l}})
			}
		}
	}
}

// rejected handles an error from the broker. It is a response only if it has the number of a settle frame; any other
// error concerns the whole stream and is returned as streamErr.
func (g *Group) rejected(link *consumerStream, op string, m *wire.Error) (streamErr, err error) {
	e := refusal(op, g.stream, m)
	if m.RequestID == 0 {
		if errors.Is(e, ErrGroupDeleted) {
			g.cancel(e) // at once, so that no prefetched record is yielded
		}
		return e, nil
	}
	if m.RequestID != link.responses+1 { // only the reader writes responses
		return nil, fmt.Errorf("%w: error for settle frame %d, expected %d", errWrongAnswer, m.RequestID, link.responses+1)
	}
	return nil, g.answered(link, 1, e)
}

// run has records come until Close, over one stream after the other.
func (g *Group) run() {
	const op = "group consume"
	var tried trial
	repeat := isHarmless
	for g.ctx.Err() == nil {
		began := g.client.since()
		link, err := g.open(op)
		if err == nil {
			repeat = resumes
			err = g.read(link, op)
			if g.client.since()-began > g.client.config.MaxBackoff {
				tried = trial{}
			}
		}
		if err = g.client.pass(g.ctx, &tried, repeat, op, g.stream, err); err != nil {
			g.cancel(err)
		}
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	g.finished = true
	for _, s := range g.asked {
		if s.answer != nil {
			s.answer <- lost(op, g.stream, ErrClosed)
		}
	}
	g.asked = nil
}

// open opens a stream, and sends what has no answer. What the consumer has not done with is extended, which says whose
// it is by now.
func (g *Group) open(op string) (*consumerStream, error) {
	t := g.topic()
	r, err := t.current(g.ctx, op)
	if err != nil {
		return nil, err
	}
	conn, err := t.connTo(g.ctx, op, rand.Uint32N(r.shards))
	if err != nil {
		t.route.Store(nil)
		return nil, err
	}
	g.mu.Lock()
	link, held := &consumerStream{before: g.done}, g.got-g.done
	existing := g.attached
	g.mu.Unlock()
	link.member = max(rand.Uint32(), 1)
	st, err := conn.authenticate(g.ctx, clientFlags, clientFeatures, &wire.GroupConsume{
		Scope: t.scope, Group: g.name, MaxRecords: uint64(g.prefetch), Held: held,
		VisibilityMillis: uint64(g.visibility.Milliseconds()), Member: link.member, Existing: existing,
	})
	if err != nil {
		return nil, err
	}
	m, err := conn.exchange(g.ctx, st, nil)
	m, err = conn.answer(g.ctx, op, g.stream, m, err)
	if _, err = expect[*wire.OK](op, g.stream, m, err); err != nil {
		st.abort()
		return nil, err
	}
	link.io = st
	g.mu.Lock()
	g.link = link
	// Operations on the consumer and renewals belonged to the previous stream. An extension of a
	// lease that was lost in the meantime fails.
	g.asked = slices.DeleteFunc(g.asked, func(s *settling) bool {
		err := g.checkExtend(s)
		if err != nil {
			s.answer <- err
			return true
		}
		return len(s.leases) == 0 || s.op == wire.SettleExtend && s.answer == nil
	})
	for _, s := range g.asked {
		g.put(s)
	}
	g.sendStarts()
	for h := range g.held {
		g.renew(h, g.client.since())
	}
	g.updateWindow()
	g.ask(&settling{}) // from here on others may come
	link.openingFrames = uint64(len(g.asked))
	g.unlockAndFlush(false)
	return link, nil
}

// closeStream ends the stream after the last settle. The broker responds to all settles, releases the remaining
// leases and then ends its side.
func (g *Group) closeStream(link *consumerStream) {
	g.mu.Lock()
	if g.link == link {
		g.paused = true
		g.updateWindow()
		g.releaseUnyielded()
		g.sendStarts()
		g.ask(&settling{op: wire.SettleClose})
		link.closed = true
	}
	g.mu.Unlock()
	link.finish()
}

// read takes what the broker sends until the stream ends.
func (g *Group) read(link *consumerStream, op string) error {
	defer link.io.free()
	defer context.AfterFunc(g.ctx, func() { g.closeStream(link) })()
	var said error
	var h wire.HandOut
	var by string
	for {
		head, body, err := link.io.next()
		switch {
		case err != nil:
		case head.Flags == wire.FlagConsumer:
			err = h.Parse(body)
			if err == nil && h.Notice {
				g.noticed(&h)
			} else if err == nil && h.Delivery == 0 {
				err = g.answered(link, int(h.Settled), nil)
			}
		case head.Flags == 0:
			var m wire.Message
			m, err = wire.ParseMessage(body)
			refused, isError := m.(*wire.Error)
			switch {
			case err != nil:
			case !isError:
				err = fmt.Errorf("message %q among records", m.MessageType())
			default:
				var streamErr error
				streamErr, err = g.rejected(link, op, refused)
				said = cmp.Or(said, streamErr)
			}
		default:
			var e wire.Events
			if err = e.Parse(head.Flags, body); err == nil {
				if by != string(e.Publisher) {
					by = string(e.Publisher)
				}
				link.io.chunk.Use()
				g.add(link, &h, &e, by)
			}
		}
		if err != nil {
			link.io.abort()
			g.mu.Lock()
			g.link = nil
			g.previous = cmp.Or(g.previous, link.member)
			g.mu.Unlock()
			if said != nil {
				return said
			}
			if err == io.EOF {
				err = errNoAnswer
			}
			return unavailable(op, g.stream, err)
		}
	}
}

// add takes in records that were handed out.
func (g *Group) add(link *consumerStream, h *wire.HandOut, e *wire.Events, by string) {
	now, n := g.client.since(), int(e.Count)
	out := &handOut{
		shard: h.Shard, delivery: h.Delivery, attempts: int(h.Attempts), base: e.Base, events: *e, by: by, left: n,
		group: g, leases: make([]lease, n), bytes: int64(len(e.Records)), arrived: now, redelivered: h.Redelivered,
		sequence: h.Sequence,
	}
	for i := range out.leases {
		out.leases[i] = lease{
			from: out, offset: e.Base + Offset(i), until: now + g.visibility, renewUntil: now + maxExtension,
			member: link.member, open: true,
		}
	}
	g.mu.Lock()
	g.got += uint64(n)
	g.queuedBytes += out.bytes
	link.receivedBytes += out.bytes
	g.held[out] = struct{}{}
	g.queue = append(g.queue, out)
	if h.Sequence < link.revoked[h.Shard] {
		g.revoke(h.Shard, link.revoked[h.Shard])
	}
	g.unlockAndFlush(false)
	g.wake()
}

// noticed handles a notice: the group exists, and a seek may have revoked deliveries.
func (g *Group) noticed(h *wire.HandOut) {
	g.mu.Lock()
	g.attached = true
	g.revoke(h.Shard, h.RevokedBelow)
	g.unlockAndFlush(false)
}
