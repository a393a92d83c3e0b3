package client

import (
	"context"
	"fmt"
	"slices"
	"time"

	"felix/netio/wire"
)

// This file tracks the leases of a consumer: it renews them, detects their loss, and limits
// prefetching. Times are on Group.clock. Every unexported method of Group except leaseLoop and
// maintainLeasesIfOverdue requires that Group.mu is held.

// leaseChecksPerTimeout is how often leases are checked per visibility timeout.
const leaseChecksPerTimeout = 10

// A lease is the consumer's view of one delivered record.
type lease struct {
	delivery   *groupDelivery
	offset     Offset
	expiresAt  time.Duration // the broker has confirmed the lease up to this time
	renewUntil time.Duration // the lease is not renewed after this time
	memberID   uint32        // member ID of the stream on which the broker last confirmed the lease
	open       bool          // neither settled nor lost
	// awaitsRenewal is set if the age of the lease is unknown. The record is then not yielded, and expiresAt only limits
	// the wait for a renewal.
	awaitsRenewal bool
	// the attempt of a redelivery was reported, so the broker may have counted it
	attemptReported      bool
	passedToApplication  bool // the program has received the record
	finalSettleSent      bool // an ack or a dead letter was sent
	finalSettleConfirmed bool // an ack or a dead letter has succeeded

	isTransacted     bool  // a transaction has acknowledged the record
	hasPostponedLoss bool  // the lease ended while runningCommits was positive
	runningCommits   uint8 // transactions that are committing the record; at most maxTxProducers

	ctx         context.Context // nil until Claim.Context is called
	cancel      context.CancelCauseFunc
	cancelCause error // the cause of ctx; nil while the context is live
}

// Context returns a context that ends when this consumer no longer holds the record. Work that must
// not overlap with a redelivery should run under it.
//
// If the lease is lost, context.Cause returns an error that matches ErrStaleClaim. That happens
// after a seek, when a trim deletes the record,
// when the broker rejects a renewal, or shortly before the lease expires if no renewal is confirmed
// in time, also if the process was suspended meanwhile. The context also ends when Ack, Nack or
// DeadLetter returns and when the Group is closed. A lost connection alone does not end it. For a Claim
// that did not come from Messages, the context has already ended.
func (m Claim) Context() context.Context {
	l := m.lease
	if l == nil {
		ctx, cancel := context.WithCancelCause(context.Background())
		cancel(ErrStaleClaim)
		return ctx
	}
	g := l.delivery.group
	g.mu.Lock()
	defer g.mu.Unlock()
	if l.ctx == nil {
		ctx, cancel := context.WithCancelCause(g.ctx)
		l.ctx, l.cancel = &leaseContext{ctx, g}, cancel
		if l.cancelCause != nil {
			l.cancel(l.cancelCause)
		}
	}
	return l.ctx
}

// A leaseContext is the context of a claim. After a suspension of the process, the application can run before leaseLoop
// does, so the context checks the leases itself. Its methods must not be called with Group.mu held.
type leaseContext struct {
	context.Context
	group *Group
}

// Done implements context.Context.
func (c *leaseContext) Done() <-chan struct{} {
	c.group.maintainLeasesIfOverdue()
	return c.Context.Done()
}

// Err implements context.Context.
func (c *leaseContext) Err() error {
	c.group.maintainLeasesIfOverdue()
	return c.Context.Err()
}

// cancelContext cancels the lease's context. Only the first cause is kept.
func (l *lease) cancelContext(cause error) {
	if l.cancelCause != nil {
		return
	}
	l.cancelCause = cause
	if l.isTransacted {
		delete(l.delivery.group.transactedLeases, l)
	}
	if l.cancel != nil {
		l.cancel(cause)
	}
}

// isAging reports whether a third of the lease has passed, or its age is unknown.
func (l *lease) isAging(now time.Duration) bool {
	return l.awaitsRenewal || l.expiresAt-now < l.delivery.group.visibilityTimeout*2/3
}

// confirmUntil records that the broker has renewed an open lease.
func (l *lease) confirmUntil(expiresAt time.Duration) {
	if l.awaitsRenewal {
		l.awaitsRenewal, l.expiresAt = false, 0
		l.delivery.group.wakeReader()
	}
	l.expiresAt = max(l.expiresAt, expiresAt)
}

// closeLease stops renewing a lease, which then no longer counts towards Prefetch.
func (g *Group) closeLease(l *lease) {
	if !l.open {
		return
	}
	l.open = false
	if l.awaitsRenewal {
		g.wakeReader() // The record no longer holds up the queue.
	}
	g.releasedRecords++
	l.delivery.openLeases--
	if l.delivery.openLeases == 0 {
		delete(g.heldDeliveries, l.delivery)
	}
}

// markLeaseLost closes a lease that the consumer no longer holds, and cancels its context with
// ErrStaleClaim.
func (g *Group) markLeaseLost(l *lease, reason string) {
	g.closeLease(l)
	l.expiresAt = 0
	l.hasPostponedLoss = l.runningCommits > 0
	if l.passedToApplication && !l.hasPostponedLoss && !l.isTransacted {
		l.cancelContext(&Error{
			Op: "group consume", Stream: g.stream, Code: wire.CodeStaleClaim, Retry: RetryFatal,
			Message: fmt.Sprintf("lost the lease on offset %d of shard %d: %s", l.offset, l.delivery.shard, reason),
		})
	}
}

// revokeDeliveries drops the leases that a seek has revoked: those of the shard's deliveries with a
// sequence number below sequenceLimit. It also stores the limit in the current stream, so that
// revoked deliveries that arrive later are dropped too.
func (g *Group) revokeDeliveries(shard uint32, sequenceLimit uint64) {
	if cs := g.activeStream; cs != nil {
		if cs.revokedBelowSequence == nil {
			cs.revokedBelowSequence = make(map[uint32]uint64)
		}
		cs.revokedBelowSequence[shard] = max(cs.revokedBelowSequence[shard], sequenceLimit)
	}
	done := g.releasedRecords
	for h := range g.heldDeliveries {
		if h.shard != shard || h.sequence >= sequenceLimit {
			continue
		}
		for i := range h.leases {
			if h.leases[i].open {
				g.markLeaseLost(&h.leases[i], "the group was moved by a seek")
			}
		}
	}
	if g.releasedRecords != done {
		g.enqueueSettle(&settleRequest{}) // lets the broker send more records
		g.wakeReader()                    // a waiting reader frees the bytes of the queue
	}
}

// expireIfDue treats an open lease as lost if it would expire before the next check.
func (g *Group) expireIfDue(l *lease, now time.Duration) {
	if l.open && l.expiresAt-now <= g.visibilityTimeout/leaseChecksPerTimeout {
		g.markLeaseLost(l, "the broker did not confirm a renewal in time")
		if l.attemptReported && !l.passedToApplication {
			g.releaseLeases(l) // refunds the attempt, unless the record has been redelivered by then
		}
	}
}

// checkLeaseExtendable returns ErrStaleClaim if s is a request from Group.Extend whose lease was
// already settled or lost. Sending such a request would make the broker lease the record again,
// although no application is processing it.
func (g *Group) checkLeaseExtendable(s *settleRequest) error {
	if s.op != wire.SettleExtend || s.response == nil || s.leases[0].open {
		return nil
	}
	l := s.leases[0]
	return &Error{
		Op: "group extend", Stream: g.stream, Code: wire.CodeStaleClaim, Retry: RetryFatal,
		Message: fmt.Sprintf("the lease on offset %d of shard %d was already settled or lost", l.offset, l.delivery.shard),
	}
}

// leaseLoop calls maintainLeases periodically until the consumer stops.
func (g *Group) leaseLoop() {
	ticker := time.NewTicker(g.visibilityTimeout / leaseChecksPerTimeout)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
			g.mu.Lock()
			g.maintainLeases(g.clock.now())
			g.bypass.startIfNeeded(g, g.clock.now())
			g.unlockAndFlush(false)
		case <-g.ctx.Done():
			return
		}
	}
}

// maintainLeasesIfOverdue calls maintainLeases if an open lease may have expired since its last call.
func (g *Group) maintainLeasesIfOverdue() {
	if g.clock.now() <= time.Duration(g.nextLeaseCheckNanos.Load()) || g.ctx.Err() != nil {
		return
	}
	g.mu.Lock()
	g.maintainLeases(g.clock.now())
	g.unlockAndFlush(false)
}

// maintainLeases drops expired leases, returns prefetched records that have waited for a whole
// visibility timeout, and renews the remaining leases.
func (g *Group) maintainLeases(now time.Duration) {
	done := g.releasedRecords
	for h := range g.heldDeliveries {
		for i := range h.leases {
			g.expireIfDue(&h.leases[i], now)
		}
	}
	g.nextLeaseCheckNanos.Store(int64(now + g.visibilityTimeout/leaseChecksPerTimeout))
	g.deliveryQueue = slices.DeleteFunc(g.deliveryQueue, func(h *groupDelivery) bool {
		if h.openLeases == 0 {
			g.freeQueuedBytes(h)
		}
		return h.openLeases == 0
	})
	if len(g.deliveryQueue) > 0 && (g.prefetchPaused || now-g.deliveryQueue[0].arrivedAt >= g.visibilityTimeout) {
		g.prefetchPaused = true
		g.updatePrefetchWindow() // first, or the broker would send the same records back
		g.releasePrefetched()
	}
	g.updatePrefetchWindow()
	if g.activeStream == nil {
		return
	}
	for h := range g.heldDeliveries {
		if !h.renewalInFlight {
			g.renewLeases(h, now)
		}
	}
	g.releasePreviousMemberLeases()
	if g.releasedRecords != done {
		g.enqueueSettle(&settleRequest{}) // lets the broker send more records
	}
}

// renewLeases extends the leases of a delivery. It renews a lease if a third of the visibility
// timeout has passed, if its age is unknown, or if it still belongs to an earlier stream.
func (g *Group) renewLeases(h *groupDelivery, now time.Duration) {
	var due []*lease
	for i := range h.leases {
		l := &h.leases[i]
		if l.open && now < l.renewUntil && (l.isAging(now) || l.memberID != g.activeStream.memberID) {
			due = append(due, l)
		}
	}
	h.renewalInFlight = len(due) > 0
	if h.renewalInFlight {
		g.enqueueSettle(&settleRequest{op: wire.SettleExtend, delay: g.visibilityTimeout, leases: due})
	}
}

// releasePreviousMemberLeases asks the broker to release the records that were lost in transit when
// earlier streams ended. The broker cannot distinguish them from the records that arrived.
// Therefore this method does nothing until all resent settles have a response and all known leases
// have moved to the current stream.
func (g *Group) releasePreviousMemberLeases() {
	cs := g.activeStream
	if len(g.previousMemberIDs) == 0 || cs == nil || cs.closed || cs.hasSentLeaves || !cs.hasInitialResponses() {
		return
	}
	for h := range g.heldDeliveries {
		for i := range h.leases {
			l := &h.leases[i]
			if l.open && l.memberID != cs.memberID {
				return
			}
		}
	}
	cs.hasSentLeaves = true
	for _, id := range g.previousMemberIDs {
		g.enqueueSettle(&settleRequest{op: wire.SettleLeave, opArgument: uint64(id)})
	}
}

// releaseLeases returns records that the application has not received to the group. Their
// deliveries do not count as attempts.
func (g *Group) releaseLeases(leases ...*lease) {
	for _, l := range leases {
		g.closeLease(l)
	}
	for part := range slices.Chunk(leases, maxRecordsPerSettle) {
		g.enqueueSettle(&settleRequest{op: wire.SettleRelease, leases: part})
	}
}

// releasePrefetched returns all prefetched records to the group and empties the queue.
func (g *Group) releasePrefetched() {
	var waiting []*lease
	for h := range g.heldDeliveries {
		for i := range h.leases {
			l := &h.leases[i]
			if l.open && !l.passedToApplication {
				waiting = append(waiting, l)
			}
		}
	}
	g.releaseLeases(waiting...)
	for _, h := range g.deliveryQueue {
		g.freeQueuedBytes(h)
	}
	g.deliveryQueue = nil
}

// reportStartedAttempts notifies the broker of the records that the application has received since
// the last call, so that their deliveries count as attempts. It skips leases that are no longer
// open.
func (g *Group) reportStartedAttempts() {
	open := slices.DeleteFunc(g.unreportedAttempts, func(l *lease) bool { return !l.open })
	g.unreportedAttempts = nil
	for part := range slices.Chunk(open, maxRecordsPerSettle) {
		g.attemptReportsInFlight++
		g.enqueueSettle(&settleRequest{op: wire.SettleStart, leases: part, isAttemptReport: true})
	}
}

// freeQueuedBytes stops counting a delivery towards PrefetchBytes after it has left the queue, and
// drops its records.
func (g *Group) freeQueuedBytes(h *groupDelivery) {
	g.queuedBytes -= h.recordBytes
	h.unreadEvents = wire.Events{}
}

// updatePrefetchWindow sends the broker a new limit on the bytes that it may deliver
// (wire.SettleSetPrefetchLimit). To save frames, it sends the limit only if it has shrunk, or has
// grown by at least half of PrefetchBytes, or if the limit on records has changed.
func (g *Group) updatePrefetchWindow() {
	cs := g.activeStream
	if cs == nil || cs.direct != nil { // In direct mode, claimOffers applies the limit.
		return
	}
	window := max(cs.receivedBytes+g.prefetchBytes-g.queuedBytes, 0)
	if g.prefetchPaused {
		window = 0
	}
	isCurrent := window >= cs.windowBytes && window-cs.windowBytes <= (g.prefetchBytes-1)/2
	if isCurrent && cs.windowRecords == g.prefetch.records {
		return
	}
	cs.windowRecords = g.prefetch.records
	cs.windowBytes = window
	g.enqueueSettle(&settleRequest{
		op: wire.SettleSetPrefetchLimit, opArgument: uint64(window), recordCount: uint32(cs.windowRecords),
	})
}
