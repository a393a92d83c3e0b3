package client

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/bits"
	"math/rand/v2"
	"time"

	"felix/netio/wire"
	"felix/wal/record"
)

// This file is the stream of a consumer (wire/consumer.go): records come, and what is settled goes.

// A consumerStream is the way to the broker that hands records out.
type consumerStream struct {
	outbox
	before uint64 // Group.done when it began
}

// A handOut is records side by side that came together. The mutex of its group guards it.
type handOut struct {
	shard    uint32
	delivery uint64
	attempts int
	base     Offset
	events   wire.Events // those that nobody has taken; all have a time
	by       string      // publisher
	open     []uint64    // a bit for each record that the consumer has not done with
	left     int         // how many these are
	until    time.Time   // then the broker hands them out again
	forsaken time.Time   // then they are extended no more
	longer   map[Offset]time.Time
}

// next returns the next record; without from it is not the consumer's any more.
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
	if h.has(m.Offset) {
		m.from = h
	}
	return m
}

func (h *handOut) has(o Offset) bool { return h.open[(o-h.base)/64]&(1<<((o-h.base)%64)) != 0 }

// drop notes that the consumer has done with a record. The mutex is held.
func (g *Group) drop(h *handOut, o Offset) {
	if !h.has(o) {
		return
	}
	h.open[(o-h.base)/64] &^= 1 << ((o - h.base) % 64)
	delete(h.longer, o)
	g.done++
	if h.left--; h.left == 0 {
		delete(g.held, h)
	}
}

// A settling is something that the consumer has said of records, and that is said again over the next stream when the
// answer was lost.
type settling struct {
	settles []wire.Settle
	answer  chan error // capacity 1; nil when nobody waits
	of      *handOut   // which is extended because its time was over; nil for what was asked from outside
}

// add adds a record, to the last settle if that fits.
func (s *settling) add(op wire.SettleOp, h *handOut, o Offset, delay time.Duration) {
	millis := uint32(min(delay.Milliseconds(), maxDelayMillis))
	if n := len(s.settles) - 1; n >= 0 && op != wire.SettleDeadLetter {
		last := &s.settles[n]
		if last.Delivery == h.delivery && last.Shard == h.shard && last.From+Offset(last.Records) == o &&
			last.Records < maxRun && last.DelayMillis == millis {
			last.Records++
			return
		}
	}
	s.settles = append(s.settles, wire.Settle{
		Op: op, Shard: h.shard, Delivery: h.delivery, From: o, Records: 1, DelayMillis: millis,
	})
}

const (
	// maxRun is how many records one settle is about at most.
	maxRun = 1000
	// maxDelayMillis is the longest time that can be said. Brokers allow less.
	maxDelayMillis = 1<<32 - 1
	// maxLoneSettles is how many a caller writes itself, as with requestStream.flush.
	maxLoneSettles = 100
)

// settle says something of records until it is answered, or the rule for repeating it ends that.
func (g *Group) settle(ctx context.Context, op string, kind wire.SettleOp, delay time.Duration, claims []Claim) error {
	if len(claims) == 0 {
		return nil
	}
	s := &settling{answer: make(chan error, 1)}
	if delay > 0 {
		delay = max(delay, time.Millisecond)
	}
	g.mu.Lock()
	for i := range claims {
		m := &claims[i]
		if m.from == nil {
			g.mu.Unlock()
			return invalidf(op, g.stream, "offset %d of shard %d did not come from Messages", m.Offset, m.Shard)
		}
		if kind != wire.SettleExtend {
			g.drop(m.from, m.Offset)
		}
		s.add(kind, m.from, m.Offset, delay)
	}
	var tried trial
	for {
		g.ask(s)
		link, lone := g.link, len(g.asked) == 1 && !g.crowd && len(s.settles) <= maxLoneSettles
		g.mu.Unlock()
		link.flush(g.client, lone)
		var err error
		select {
		case err = <-s.answer:
		case <-ctx.Done():
			return lost(op, g.stream, context.Cause(ctx))
		}
		if err == nil {
			return nil
		}
		if err := g.client.pass(ctx, &tried, isWanted, op, g.stream, err); err != nil {
			return err
		}
		g.mu.Lock()
	}
}

// ask has s sent and its answer awaited, once flush is called. The mutex is held.
func (g *Group) ask(s *settling) {
	switch {
	case !g.finished:
		g.asked = append(g.asked, s)
		g.link.put(s, g.done)
	case s.answer != nil:
		s.answer <- closedError("group", g.stream)
	}
}

// put adds s to what is sent over a stream. Without one it is sent over the next.
func (link *consumerStream) put(s *settling, done uint64) {
	if link != nil {
		link.mu.Lock()
		defer link.mu.Unlock()
		link.out = wire.AppendSettles(link.out, done-link.before, s.settles)
	}
}

// flush has what was asked written. The mutex of the group is not held.
func (link *consumerStream) flush(c *Client, mayWait bool) {
	if link != nil {
		link.mu.Lock()
		link.release(c, mayWait)
	}
}

// answered takes the answer to the n oldest that have none.
func (g *Group) answered(n int, err error) error {
	g.mu.Lock()
	if n > len(g.asked) {
		g.mu.Unlock()
		return errWrongAnswer
	}
	done, missed := g.asked[:n], false
	g.asked, g.crowd = g.asked[n:], n > 1
	if errors.Is(err, ErrStaleClaim) {
		for _, s := range done {
			if s.answer == nil {
				g.miss(s)
				missed = true
			}
		}
	}
	link := g.link
	g.mu.Unlock()
	if missed {
		link.flush(g.client, false)
	}
	for i, s := range done { // without the mutex, which they take next
		done[i] = nil
		if s.answer != nil {
			s.answer <- err
		}
	}
	return nil
}

// miss looks for the records that others have by now, one by one.
func (g *Group) miss(s *settling) {
	if len(s.settles) == 1 && s.settles[0].Records == 1 {
		g.drop(s.of, s.settles[0].From)
		return
	}
	for _, run := range s.settles {
		for o := run.From; o < run.From+Offset(run.Records); o++ {
			one := &settling{of: s.of}
			one.add(run.Op, s.of, o, g.visibility)
			g.ask(one)
		}
	}
}

// keep extends the claims that the consumer has had for a third of their time, until Close.
func (g *Group) keep() {
	ticker := time.NewTicker(g.visibility / 3)
	defer ticker.Stop()
	for {
		select {
		case now := <-ticker.C:
			g.mu.Lock()
			for h := range g.held {
				if h.until.Sub(now) < g.visibility*2/3 {
					g.extend(h, now)
				}
			}
			link := g.link
			g.mu.Unlock()
			link.flush(g.client, false)
		case <-g.ctx.Done():
			return
		}
	}
}

// extend has the consumer keep the records of h that it has not done with. The mutex is held.
func (g *Group) extend(h *handOut, now time.Time) {
	s := &settling{of: h}
	for i, word := range h.open {
		for ; word != 0; word &= word - 1 {
			o := h.base + Offset(64*i+bits.TrailingZeros64(word))
			until, forsaken := h.longer[o], h.forsaken
			if !until.IsZero() {
				forsaken = until.Add(maxExtension)
			}
			if now.After(forsaken) {
				g.drop(h, o)
			} else {
				s.add(wire.SettleExtend, h, o, max(g.visibility, until.Sub(now)))
			}
		}
	}
	h.until = now.Add(g.visibility)
	if len(s.settles) > 0 {
		g.ask(s)
	}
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
	g.mu.Unlock()
	st, err := conn.authenticate(g.ctx, clientFlags, clientFeatures, &wire.GroupConsume{
		Scope: t.scope, Group: g.name, MaxRecords: uint64(g.prefetch), Held: held,
		VisibilityMillis: uint64(g.visibility.Milliseconds()),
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
	for _, s := range g.asked {
		link.put(s, g.done)
	}
	for h := range g.held {
		g.extend(h, time.Now())
	}
	g.ask(&settling{}) // from here on others may come
	g.mu.Unlock()
	link.flush(g.client, false)
	return link, nil
}

// read takes what the broker sends until the stream ends.
func (g *Group) read(link *consumerStream, op string) error {
	defer link.io.free()
	// Behind the last settle. The broker answers all, and ends its side once it has taken back what is left.
	defer context.AfterFunc(g.ctx, link.finish)()
	var said error
	var h wire.HandOut
	var by string
	for {
		head, body, err := link.io.next()
		switch {
		case err != nil:
		case head.Flags == wire.FlagConsumer:
			if err = h.Parse(body); err == nil && h.Delivery == 0 {
				err = g.answered(int(h.Settled), nil)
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
				e := refusal(op, g.stream, refused)
				if g.answered(1, e) != nil {
					said = e // it is about the stream, and the last word
				}
			}
		default:
			var e wire.Events
			if err = e.Parse(head.Flags, body); err == nil {
				if by != string(e.Publisher) {
					by = string(e.Publisher)
				}
				link.io.chunk.Use()
				g.add(&h, &e, by)
			}
		}
		if err != nil {
			link.io.abort()
			g.mu.Lock()
			g.link = nil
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
func (g *Group) add(h *wire.HandOut, e *wire.Events, by string) {
	now, n := time.Now(), int(e.Count)
	out := &handOut{
		shard: h.Shard, delivery: h.Delivery, attempts: int(h.Attempts), base: e.Base, events: *e, by: by, left: n,
		open: make([]uint64, (n+63)/64), until: now.Add(g.visibility), forsaken: now.Add(maxExtension),
	}
	for i := range n {
		out.open[i/64] |= 1 << (i % 64)
	}
	g.mu.Lock()
	g.got += uint64(n)
	g.held[out] = struct{}{}
	g.queue = append(g.queue, out)
	g.mu.Unlock()
	g.wake()
}
