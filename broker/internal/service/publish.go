package service

import (
	"fmt"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/core/intrusive"
	"felix/core/silence"
	"felix/netio/kafkabatch"
)

// A Publish is a request to append records to a shard. The caller starts with a zero value and fills
// in WantsAck and the Append, except for Done and Deadline.
type Publish struct {
	shard.Append
	// WantsAck is true if the client waits for a response. A fire-and-forget publish never times out.
	WantsAck bool
	// Err is set before OnComplete if the publish was rejected or shed while it waited for a slot.
	// Otherwise the result is in Append.Outcome.
	Err error

	roundTrip   roundTrip
	slotWaiter  core.SlotWaiter
	handler     Handler
	batch       *Batch
	nextInBatch *Publish

	merge     *merge           // set if the broker has compressed the records
	codec     kafkabatch.Codec // the codec that the broker must apply, if any
	isCarried bool             // a later publish of the batch has the records

	// The following fields belong to the origin core.
	heldBackLink intrusive.Link[Publish] // in slotShare.heldBack
	hasSlot      bool
	timedOut     bool
	completed    bool
}

// TimedOut reports whether OnTimeout has been called. Call it on the core that submitted p.
func (p *Publish) TimedOut() bool { return p.timedOut }

// errShed is the error of a fire-and-forget publish that was dropped because no slot was free and
// Limits.ShedUnacked is set.
var errShed = &Error{Kind: KindQueueFull, Message: "publish queue full"}

// A Batch is a series of publishes of one session that are submitted in one task, so that they can
// share their deadlines. The caller calls Begin, Add for each publish, and End. The Batch and all
// its publishes must stay in place until End has returned and every publish has completed.
type Batch struct {
	dispatcher    *Dispatcher
	account       *Account
	slotShare     *slotShare
	tenantHash    uint64
	arrivedAt     time.Duration
	queueDeadline time.Duration // when Limits.QueueWait ends
	shedUnacked   bool

	first, last       *Publish // the publishes that request an ack, in order
	incompleteCount   int      // publishes that have not completed
	awaitingSlotCount int      // publishes that request an ack and wait for a slot

	inFlightLink, queuedLink deadlineLink[*Batch] // in the lists of the dispatcher
}

// Begin resets the batch so that it can collect the session's publishes. It must be called on the
// dispatcher's core.
func (b *Batch) Begin(l *core.Loop, d *Dispatcher, s *Session) {
	b.begin(l, d, s.Account, s.tenantHash)
}

func (b *Batch) begin(l *core.Loop, d *Dispatcher, account *Account, tenantHash uint64) {
	limits := d.service.limits.Load()
	*b = Batch{
		dispatcher:    d,
		account:       account,
		slotShare:     account.slotShare(d),
		tenantHash:    tenantHash,
		arrivedAt:     l.Now(),
		queueDeadline: l.Now() + limits.QueueWait,
		shedUnacked:   limits.ShedUnacked,
	}
	d.countersDirty = true // so that Stats shows publishes that only wait
}

// Add submits a publish that Session.AdmitPublish has accepted. The publish takes a slot or waits for
// one, and is then dispatched to its shard. h may be called before Add returns.
func (b *Batch) Add(l *core.Loop, p *Publish, h Handler) {
	d := b.dispatcher
	p.batch, p.handler = b, h
	p.slotWaiter.Tenant = b.tenantHash
	p.slotWaiter.Bytes = len(p.Records)
	p.slotWaiter.Handler = (*publishCallbacks)(p)
	b.incompleteCount++
	if p.isCarried {
		return
	}
	if p.WantsAck {
		p.Deadline = b.queueDeadline
		if b.last == nil {
			b.first = p
		} else {
			b.last.nextInBatch = p
		}
		b.last = p
	}
	share := b.slotShare
	withinShare := share.heldBack.Len() == 0 && d.withinSlotShare(share)
	if !p.WantsAck && b.shedUnacked {
		if withinShare && d.slots.TryAcquire(l, b.tenantHash) {
			share.admitted++
			p.dispatch(l)
		} else {
			p.shed(l)
		}
		return
	}
	if withinShare {
		share.admitted++
		if d.slots.Acquire(l, &p.slotWaiter) {
			p.dispatch(l)
			return
		}
	} else {
		d.holdBack(share, p)
	}
	if p.WantsAck {
		b.awaitingSlotCount++
	}
}

// CountRejected counts a publish that the handler has rejected instead of adding it to the batch.
func (b *Batch) CountRejected(acked bool) { b.dispatcher.counters.countFailure(acked) }

// End starts the timeouts of the publishes that have not completed yet.
func (b *Batch) End(l *core.Loop) {
	if b.incompleteCount == 0 {
		return
	}
	d := b.dispatcher
	limits := d.service.limits.Load()
	d.inFlightBatches.push(l, &b.inFlightLink, b)
	d.inFlightBatches.armTimer(l, limits.AckWait)
	if b.awaitingSlotCount > 0 {
		d.queuedBatches.push(l, &b.queuedLink, b)
		d.queuedBatches.armTimer(l, limits.QueueWait)
	}
}

// dispatch sends a publish that has acquired a slot to its shard.
func (p *Publish) dispatch(l *core.Loop) {
	p.hasSlot = true
	p.Shard = p.Shard.Current() // only here, so that the publishes of a core stay in order across a move
	callbacks := (*publishCallbacks)(p)
	p.batch.dispatcher.dispatch(l, &p.roundTrip, p.Shard.Owner(), sendBatched, callbacks, callbacks)
}

// shed drops a fire-and-forget publish that found no free slot.
func (p *Publish) shed(l *core.Loop) {
	p.Err = errShed
	count := uint64(1 + len(p.carried()))
	p.batch.dispatcher.counters.shed += count
	p.batch.account.counters.queueShed.Add(count)
	p.Shard.Stream().CountShedPublish(p.RecordCount)
	for range p.carried() {
		p.Shard.Stream().CountShedPublish(0) // p.RecordCount includes their records
	}
	p.complete(l)
}

// complete counts the publish, notifies its handler and releases its slot, on the origin core.
func (p *Publish) complete(l *core.Loop) {
	if p.completed {
		panic("BUG: service: publish completed twice")
	}
	p.completed = true
	if p.merge != nil {
		p.completeCarried(l)
	}
	b := p.batch
	d, share, hadSlot := b.dispatcher, b.slotShare, p.hasSlot
	d.countersDirty = true
	if !p.timedOut {
		d.counters.countResult(p)
	}
	b.incompleteCount--
	if b.incompleteCount == 0 {
		d.inFlightBatches.remove(&b.inFlightLink)
	}
	p.handler.OnComplete(l) // the handler may reuse p and b from here on
	if hadSlot {
		// last, because these calls may admit and complete other publishes
		share.admitted--
		d.slots.Release(l, 1)
		d.admitHeldBack(l, share)
	}
}

// publishCallbacks is a Publish with the methods that the slots, the round trip and the shard call.
// They are on a separate type so that a handler that embeds Publish does not inherit them.
type publishCallbacks Publish

// OnAdmit implements core.AdmitHandler. It is called when a waiting publish receives its slot.
func (c *publishCallbacks) OnAdmit(l *core.Loop) {
	if b := c.batch; c.WantsAck {
		b.awaitingSlotCount--
		if b.awaitingSlotCount == 0 {
			b.dispatcher.queuedBatches.remove(&b.queuedLink)
		}
	}
	(*Publish)(c).dispatch(l)
}

func (c *publishCallbacks) execute(l *core.Loop) {
	c.Done = c
	c.Shard.Append(l, &c.Append)
}

// OnAppended implements shard.AppendCompleter. It is called on the owner core.
func (c *publishCallbacks) OnAppended(l *core.Loop, _ *shard.Append) {
	if c.Outcome == model.Appended {
		c.Shard.RecordPublishMetrics(&c.Append, l.Now()-c.batch.arrivedAt)
	}
	c.roundTrip.respond(l)
}

// OnComplete implements Completer. It is called when the publish has returned to the origin core.
func (c *publishCallbacks) OnComplete(l *core.Loop) { (*Publish)(c).complete(l) }

// expirePublishes times out the publishes that request an ack and whose shard has not responded
// within Limits.AckWait. They keep their slots, because the shard may still append them.
func (d *Dispatcher) expirePublishes(l *core.Loop) {
	timeout := d.service.limits.Load().AckWait
	for b := d.inFlightBatches.popExpired(l, timeout); b != nil; b = d.inFlightBatches.popExpired(l, timeout) {
		isListed := b.awaitingSlotCount > 0
		if isListed {
			d.inFlightBatches.push(l, &b.inFlightLink, b) // for the publishes that have no slot yet
		}
		for p := b.first; p != nil; p = p.nextInBatch {
			switch {
			case !p.hasSlot || p.completed || p.timedOut:
			case silence.HasExpired(timeout, l.Now()-b.arrivedAt, p.Shard.Current().Lane().SilenceOffCore):
				p.timeOut(l, TimeoutError(p.Shard, timeout))
			case !isListed:
				isListed = true
				d.inFlightBatches.push(l, &b.inFlightLink, b)
			}
		}
	}
	d.inFlightBatches.armTimer(l, timeout)
}

// timeOut reports the unknown outcome of p and of the publishes that it carries.
func (p *Publish) timeOut(l *core.Loop, err error) {
	for _, earlier := range p.carried() {
		earlier.timeOut(l, err)
	}
	d := p.batch.dispatcher
	p.timedOut = true
	d.counters.countFailure(true)
	d.countersDirty = true
	p.handler.OnTimeout(l, err)
}

// rejectQueuedPublishes rejects the publishes that request an ack and have waited Limits.QueueWait
// for a slot.
func (d *Dispatcher) rejectQueuedPublishes(l *core.Loop) {
	timeout := d.service.limits.Load().QueueWait
	for b := d.queuedBatches.popExpired(l, timeout); b != nil; b = d.queuedBatches.popExpired(l, timeout) {
		err := errorf(KindQueueFull, "publish queue full: no slot became free within %s; "+
			"nothing was stored, try again", timeout)
		// The handler may reuse the batch once the last publish has completed, so the loop must
		// not read b or p after that.
		share := b.slotShare
		for p, remaining := b.first, b.awaitingSlotCount; remaining > 0; {
			if p == nil {
				panic(fmt.Sprintf("BUG: service: %d waiting publishes of a batch are not in the slot queue", remaining))
			}
			next := p.nextInBatch
			if d.cancelSlotWait(share, p) {
				remaining--
				b.awaitingSlotCount--
				b.account.counters.queueRejected.Add(uint64(1 + len(p.carried())))
				p.Err = err
				p.complete(l)
			}
			p = next
		}
		d.admitHeldBack(l, share)
	}
	d.queuedBatches.armTimer(l, timeout)
}

// countResult counts a publish that has completed without timing out.
func (c *publishCounters) countResult(p *Publish) {
	if p.Err != nil || p.Outcome != model.Appended && p.Outcome != model.Duplicate {
		c.countFailure(p.WantsAck)
		return
	}
	if p.Outcome == model.Appended {
		c.batches++
		c.records += uint64(p.StoredRecordCount())
		c.payloadBytes += uint64(p.StoredBytes())
		c.duplicates += uint64(p.Duplicates.RecordCount())
	}
	if p.WantsAck {
		c.acked++
	}
}

func (c *publishCounters) countFailure(acked bool) {
	if acked {
		c.rejected++
	} else {
		c.dropped++
	}
}
