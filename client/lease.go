package client

import (
	"context"
	"fmt"
	"slices"
	"time"

	"felix/netio/wire"
)

// This file tracks the leases of a consumer: it renews them, detects their loss, and limits prefetching. Times are
// those of Client.since. Group.mu is held in every unexported method except keep.

// leaseChecks is how often leases are checked per visibility timeout.
const leaseChecks = 10

// A lease is the consumer's view of one delivered record.
type lease struct {
	from       *handOut
	offset     Offset
	until      time.Duration // the broker has confirmed the lease up to this time
	renewUntil time.Duration // the lease is not renewed after this time
	member     uint32        // of the stream over which the broker last confirmed the lease
	open       bool          // neither settled nor lost
	startSent  bool          // the start of a redelivery was sent, so the broker may have counted the attempt
	yielded    bool          // the program has received the record
	finishSent bool          // an ack or a dead letter was sent
	finished   bool          // an ack or a dead letter has succeeded

	ctx    context.Context // nil until Claim.Context is called
	cancel context.CancelCauseFunc
	ended  error // the cause of ctx; nil while the context is live
}

// Context returns a context that ends when this consumer no longer holds the record. Work that must not overlap with
// a redelivery should run under it.
//
// If the lease is lost, context.Cause returns an error that matches ErrStaleClaim. That happens when the broker
// rejects a renewal, or shortly before the lease expires if no renewal is confirmed in time. The context also ends
// when Ack, Nack or DeadLetter returns and when the Group is closed. A lost connection alone does not end it.
// For a Claim that did not come from Messages, the context has already ended.
func (m Claim) Context() context.Context {
	l := m.lease
	if l == nil {
		ctx, cancel := context.WithCancelCause(context.Background())
		cancel(ErrStaleClaim)
		return ctx
	}
	g := l.from.group
	g.mu.Lock()
	defer g.mu.Unlock()
	if l.ctx == nil {
		l.ctx, l.cancel = context.WithCancelCause(g.ctx)
		if l.ended != nil {
			l.cancel(l.ended)
		}
	}
	return l.ctx
}

// end ends the context of the lease. The first cause is kept.
func (l *lease) end(cause error) {
	if l.ended != nil {
		return
	}
	l.ended = cause
	if l.cancel != nil {
		l.cancel(cause)
	}
}

// drop stops renewing a lease, which then no longer counts towards Prefetch.
func (g *Group) drop(l *lease) {
	if !l.open {
		return
	}
	l.open = false
	g.done++
	l.from.left--
	if l.from.left == 0 {
		delete(g.held, l.from)
	}
}

// lose drops a lease that the consumer no longer holds and ends its context.
func (g *Group) lose(l *lease, reason string) {
	g.drop(l)
	l.until = 0
	if l.yielded {
		l.end(&Error{
			Op: "group consume", Stream: g.stream, Code: wire.CodeStaleClaim, Retry: RetryFatal,
			Message: fmt.Sprintf("lost the lease on offset %d of shard %d: %s", l.offset, l.from.shard, reason),
		})
	}
}

// revoke loses the leases of all deliveries of a shard with a sequence below the given
// one, after a seek. The current stream remembers the limit for deliveries that are still in flight.
func (g *Group) revoke(shard uint32, below uint64) {
	if link := g.link; link != nil {
		if link.revoked == nil {
			link.revoked = make(map[uint32]uint64)
		}
		link.revoked[shard] = max(link.revoked[shard], below)
	}
	done := g.done
	for h := range g.held {
		if h.shard != shard || h.sequence >= below {
			continue
		}
		for i := range h.leases {
			if h.leases[i].open {
				g.lose(&h.leases[i], "the group was moved by a seek")
			}
		}
	}
	if g.done != done {
		g.ask(&settling{}) // tells the broker that it may send more records
		g.wake()           // a waiting reader frees the bytes of the queue
	}
}

// expire treats an open lease as lost if it would expire before the next check.
func (g *Group) expire(l *lease, now time.Duration) {
	if l.open && l.until-now <= g.visibility/leaseChecks {
		g.lose(l, "the broker did not confirm a renewal in time")
		if l.startSent && !l.yielded {
			g.release(l) // takes back the attempt, unless the record has been redelivered by then
		}
	}
}

// checkExtend returns an error if s is a call of Extend for a lease that was settled or lost. The
// broker would lease a failed record again, although no program is working on it.
func (g *Group) checkExtend(s *settling) error {
	if s.op != wire.SettleExtend || s.answer == nil || s.leases[0].open {
		return nil
	}
	l := s.leases[0]
	return &Error{
		Op: "group extend", Stream: g.stream, Code: wire.CodeStaleClaim, Retry: RetryFatal,
		Message: fmt.Sprintf("the lease on offset %d of shard %d was already settled or lost", l.offset, l.from.shard),
	}
}

// keep maintains the leases until Close.
func (g *Group) keep() {
	ticker := time.NewTicker(g.visibility / leaseChecks)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
			g.mu.Lock()
			g.maintain(g.client.since())
			g.unlockAndFlush(false)
		case <-g.ctx.Done():
			return
		}
	}
}

// maintain drops expired leases, returns prefetched records that have waited for a whole visibility timeout, and
// renews the remaining leases.
func (g *Group) maintain(now time.Duration) {
	done := g.done
	for h := range g.held {
		for i := range h.leases {
			g.expire(&h.leases[i], now)
		}
	}
	g.queue = slices.DeleteFunc(g.queue, func(h *handOut) bool {
		if h.left == 0 {
			g.dequeued(h)
		}
		return h.left == 0
	})
	if len(g.queue) > 0 && (g.paused || now-g.queue[0].arrived >= g.visibility) {
		g.paused = true
		g.updateWindow() // first, or the broker would send the same records back
		g.releaseUnyielded()
	}
	g.updateWindow()
	if g.link == nil {
		return
	}
	for h := range g.held {
		if !h.renewing {
			g.renew(h, now)
		}
	}
	g.leavePrevious()
	if g.done != done {
		g.ask(&settling{}) // tells the broker that it may send more records
	}
}

// renew extends the leases of h that have used a third of their time or belong to an earlier stream.
func (g *Group) renew(h *handOut, now time.Duration) {
	var due []*lease
	for i := range h.leases {
		l := &h.leases[i]
		if l.open && now < l.renewUntil && (l.until-now < g.visibility*2/3 || l.member != g.link.member) {
			due = append(due, l)
		}
	}
	h.renewing = len(due) > 0
	if h.renewing {
		g.ask(&settling{op: wire.SettleExtend, delay: g.visibility, leases: due})
	}
}

// leavePrevious returns the records that the broker sent over the previous stream and that never arrived. It waits
// until the resent settles have their responses and every known lease has moved to the current stream, because the
// broker cannot tell the records that arrived from the others.
func (g *Group) leavePrevious() {
	if g.previous == 0 || g.link == nil || g.link.responses < g.link.openingFrames {
		return
	}
	for h := range g.held {
		for i := range h.leases {
			l := &h.leases[i]
			if l.open && l.member != g.link.member {
				return
			}
		}
	}
	g.ask(&settling{op: wire.SettleLeave, argument: uint64(g.previous)})
	g.previous = 0
}

// release returns records that the program has not received. They use no attempt.
func (g *Group) release(leases ...*lease) {
	for _, l := range leases {
		g.drop(l)
	}
	for part := range slices.Chunk(leases, maxRun) {
		g.ask(&settling{op: wire.SettleRelease, leases: part})
	}
}

// releaseUnyielded returns all prefetched records.
func (g *Group) releaseUnyielded() {
	var waiting []*lease
	for h := range g.held {
		for i := range h.leases {
			l := &h.leases[i]
			if l.open && !l.yielded {
				waiting = append(waiting, l)
			}
		}
	}
	g.release(waiting...)
	for _, h := range g.queue {
		g.dequeued(h)
	}
	g.queue = nil
}

// sendStarts tells the broker which of the leases in g.starts are still open, so that their attempts count.
func (g *Group) sendStarts() {
	open := slices.DeleteFunc(g.starts, func(l *lease) bool { return !l.open })
	g.starts = nil
	for part := range slices.Chunk(open, maxRun) {
		g.starting++
		g.ask(&settling{op: wire.SettleStart, leases: part, batched: true})
	}
}

// dequeued frees the bytes of a delivery that has left the queue.
func (g *Group) dequeued(h *handOut) {
	g.queuedBytes -= h.bytes
	h.events = wire.Events{}
}

// updateWindow sends the byte limit of the stream (wire.SettleWindow) if the limit has shrunk, or has
// grown by half of PrefetchBytes.
func (g *Group) updateWindow() {
	link := g.link
	if link == nil {
		return
	}
	window := max(link.receivedBytes+g.prefetchBytes-g.queuedBytes, 0)
	if g.paused {
		window = 0
	}
	if link.hasWindow && window >= link.windowBytes && window-link.windowBytes <= (g.prefetchBytes-1)/2 {
		return
	}
	link.hasWindow = true
	link.windowBytes = window
	g.ask(&settling{op: wire.SettleWindow, argument: uint64(window)})
}
