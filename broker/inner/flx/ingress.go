package flx

import (
	"sync/atomic"

	"felix/broker/inner/shard"
	"felix/core"
	"felix/netio/wire"
)

// An ingress is a core's side of the publish path: its slots, the batches for other cores, and the streams with answers
// to write. It is an agent of its core's loop and owned by it.
type ingress struct {
	server *Server
	slots  *core.Slots

	toOwner     []*coreBatch // by core: publishes of this core's sessions, to be pushed at the end of the pass
	toSession   []*coreBatch // by core: publishes this core has appended
	coreBatches int          // number of open ones in both
	dirty       []*stream    // streams with answers to write; each is in here once

	waits  waitList[*run]       // runs with publishes that have no answer yet
	queued waitList[*run]       // of these, runs with acked publishes that wait for a slot
	asks   waitList[overdueAsk] // requests to caches and groups, without polls

	owners map[shard.Route]wire.Owner // see forwardedTo

	counts ingressCounts // the owner's copies
	stale  bool          // counts have changed since seen was written
	seen   ingressSeen
}

// ingressCounts are what an ingress counts as it works.
type ingressCounts struct {
	publishFrames, publishRecords, publishBytes uint64
	acked, refused, dropped, shed, json         uint64
	calls                                       [callResults]uint64
}

// ingressSeen is ingressCounts as other goroutines may read them, brought up to date once per pass.
type ingressSeen struct {
	publishFrames, publishRecords, publishBytes atomic.Uint64
	acked, refused, dropped, shed, json         atomic.Uint64
	slotsInUse, slotsWaiting                    atomic.Int64
	admitted, freedWhileWaiting, freed          atomic.Uint64
	calls                                       [callResults]atomic.Uint64
}

func newIngress(s *Server, cores int) *ingress {
	in := &ingress{
		server:    s,
		slots:     core.NewSlots(s.limits.Load().Slots),
		toOwner:   make([]*coreBatch, cores),
		toSession: make([]*coreBatch, cores),
	}
	in.waits.onTimer, in.queued.onTimer, in.asks.onTimer = in.giveUp, in.refuseQueued, in.giveUpAsks
	return in
}

// A coreBatch carries the publishes of one pass from one core to another: to the owner of their shards, or back to
// their session.
type coreBatch struct {
	back        bool // to the session
	first, last *publish
}

// enclose adds p to the open batch, which may be nil, and returns it.
func (in *ingress) enclose(open *coreBatch, p *publish, back bool) *coreBatch {
	p.hop = nil
	if open != nil {
		open.last.hop = p
		open.last = p
		return open
	}
	in.coreBatches++
	open, _ = in.server.coreBatches.Get().(*coreBatch)
	if open == nil {
		open = new(coreBatch)
	}
	open.back, open.first, open.last = back, p, p
	return open
}

// Run takes the publishes over where they have arrived.
func (b *coreBatch) Run(l *core.Loop) {
	p, back := b.first, b.back
	b.first, b.last = nil, nil
	p.run.stream.conn.server.coreBatches.Put(b)
	for p != nil {
		next := p.hop
		p.hop = nil
		if back {
			p.run.stream.conn.ingress.finish(l, p)
		} else {
			p.Shard.Append(l, &p.Append)
		}
		p = next
	}
}

// finish ends a publish on its session's loop: the slot comes back, and the answer may leave when its turn comes.
func (in *ingress) finish(l *core.Loop, p *publish) {
	in.stale = true
	if p.Idempotent && p.Commit == nil && p.Outcome != shard.Appended {
		p.run.stream.answers.keepOrder(l, p)
	}
	if p.late {
		p.run.finished() // it has its answer already
		in.slots.Release(l, 1)
		return
	}
	if p.answered {
		panic("BUG: netio: publish finished twice")
	}
	p.answered = true
	st := p.run.stream
	if p.raw == nil {
		in.count(p)
	}
	hadSlot := p.slot
	if p.acked || p.raw != nil {
		in.settle(st)
	} else {
		st.unacked.GiveBack(1)
		p.run.finished()
		if st.answers.readerDone {
			in.settle(st)
		}
	}
	if hadSlot {
		in.slots.Release(l, 1) // may admit waiters, which may finish at once: last, so that p's memory may be reused
	}
}

func (in *ingress) count(p *publish) {
	if p.json {
		in.counts.json++
	}
	if p.failed == nil && (p.Outcome == shard.Appended || p.Outcome == shard.Duplicate) {
		if p.Outcome == shard.Appended {
			in.counts.publishFrames++
			in.counts.publishRecords += uint64(p.Count)
			in.counts.publishBytes += uint64(len(p.Records) - 4*int(p.Count))
		}
		if p.acked {
			in.counts.acked++
		}
		return
	}
	if p.acked {
		in.counts.refused++
	} else {
		in.counts.dropped++
	}
}

// settle encodes the answers at the front of the stream's order that are ready.
func (in *ingress) settle(st *stream) {
	a := &st.answers
	for p := a.oldest; p != nil && p.answered; p = a.oldest {
		a.oldest = p.after
		if a.oldest == nil {
			a.newest = nil
		}
		a.encoded = p.appendAnswer(a.encoded)
		a.count++
		if !p.late {
			p.run.finished()
		}
	}
	if !a.dirty && (len(a.encoded) > 0 || st.endable()) {
		a.dirty = true
		in.dirty = append(in.dirty, st)
	}
}

// Poll sends what the pass has for other cores, and its answers.
func (in *ingress) Poll(l *core.Loop) (did int) {
	if in.coreBatches > 0 {
		did += in.coreBatches
		in.coreBatches = 0
		sendAll(l, in.toOwner)
		sendAll(l, in.toSession)
	}
	// Before the answers leave: whoever has one finds it counted.
	if did > 0 || in.stale || len(in.dirty) > 0 {
		in.stale = false
		in.publishCounts()
		in.server.memory.CheckBudget()
	}
	if len(in.dirty) > 0 {
		did += len(in.dirty)
		for i, st := range in.dirty {
			in.dirty[i] = nil
			st.answers.dirty = false
			st.write()
		}
		in.dirty = in.dirty[:0]
	}
	return did
}

func sendAll(l *core.Loop, batches []*coreBatch) {
	for to, b := range batches {
		if b != nil {
			batches[to] = nil
			l.Send(core.ID(to), b)
		}
	}
}

func (in *ingress) publishCounts() {
	c, seen, slots := &in.counts, &in.seen, in.slots.Stats()
	seen.publishFrames.Store(c.publishFrames)
	seen.publishRecords.Store(c.publishRecords)
	seen.publishBytes.Store(c.publishBytes)
	seen.acked.Store(c.acked)
	seen.refused.Store(c.refused)
	seen.dropped.Store(c.dropped)
	seen.shed.Store(c.shed)
	seen.json.Store(c.json)
	seen.slotsInUse.Store(int64(slots.InUse))
	seen.slotsWaiting.Store(int64(slots.Waiting))
	seen.admitted.Store(slots.Admitted)
	seen.freedWhileWaiting.Store(slots.FreedWhileWaiting)
	seen.freed.Store(slots.Freed)
	for result, n := range c.calls {
		if n != seen.calls[result].Load() {
			seen.calls[result].Store(n)
		}
	}
}
