package queue

import (
	"cmp"
	"context"
	"errors"
	"math"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// This file creates dead letters. A dead letter is a change in the changelog that includes a copy of
// the record, so it survives the stream's retention. The record is first read off the loop.

const (
	// deadLettersFullDelay is the redelivery delay for a record that cannot be dead-lettered
	// because its group is at the size limit. It applies if the group has no retry delays.
	deadLettersFullDelay = time.Minute
	// maxConcurrentDeadLetters limits how many records that have used all attempts a shard
	// dead-letters at a time.
	maxConcurrentDeadLetters = 16
	// maxAwaitedDeadLetterRounds limits how many rounds of maxConcurrentDeadLetters a request for a group's
	// state waits for. At the limit, the response counts the remaining records as awaiting redelivery.
	maxAwaitedDeadLetterRounds = 8
	// maxDeadLetterReads limits the records that one tenant reads at a time on one core, in order to
	// dead-letter them. No read starts while maxUncommittedDeadLetterBytes wait for their commit.
	maxDeadLetterReads            = 2
	maxUncommittedDeadLetterBytes = 4 << 20
	// maxBlockedDeadLetterBytes limits the memory of dead-letter requests that wait for a busy log. A
	// request is rejected with Overloaded if its record size times the number of blocked requests
	// exceeds it.
	maxBlockedDeadLetterBytes = 8 << 20
)

var errRemoved = errors.New("compaction by key has removed the record")

// ReadDeadLetterOffCore reads the record of a dead letter. It blocks on the disk or the shard's leader,
// and must not be called on an event loop. ctx limits the wait for the leader.
func ReadDeadLetterOffCore(ctx context.Context, s *shard.Shard, letter queuestate.DeadLetter) (*queuestate.DeadRecord, error) {
	return deadLetterCall.Call(ctx, s.Target(), letter)
}

// readDeadRecordOffCore reads the record at offset o for a dead letter. If copied is not 0, it is
// the changelog offset of a copy of the record, which is tried first.
func readDeadRecordOffCore(s *shard.Shard, o, copied record.Offset) (*queuestate.DeadRecord, error) {
	release := s.Log().Acquire(logread.Small)
	defer release()
	return readDeadRecord(s, o, copied)
}

// readDeadRecord implements readDeadRecordOffCore. The caller has a turn to read.
func readDeadRecord(s *shard.Shard, o, copied record.Offset) (*queuestate.DeadRecord, error) {
	if copied != 0 {
		change, err := s.Log().Changelog().ReadRecord(copied)
		if err == nil {
			_, letter, err := queuestate.ParseDeadRecord(change[1:]) // without the slot byte
			return letter, err
		}
		if !isRecordLost(err) {
			return nil, err
		}
	}
	// the stream may still have the original if the copy is corrupt
	page, next, err := s.Log().ReadPage(o, o+1, 1, 1)
	if err != nil {
		return nil, err
	}
	if len(page) == 0 && next > o && copied == 0 {
		return nil, errRemoved
	}
	if len(page) == 0 {
		return nil, &wal.TrimmedError{Start: o + 1}
	}
	return toDeadRecord(&page[0]), nil
}

// toDeadRecord converts r to the form that a dead letter stores. The result shares r's slices.
func toDeadRecord(r *model.Record) *queuestate.DeadRecord {
	return &queuestate.DeadRecord{
		Offset: r.Offset, AppendedMicros: r.AppendMicros, Key: r.Key, Publisher: r.Publisher,
		HasAttributes: r.HasAttributes, Payload: r.Payload,
	}
}

// isRecordLost reports whether err means that the record is permanently lost to retention or
// corruption.
func isRecordLost(err error) bool {
	return errors.As(err, new(*fanout.CursorError)) || errors.As(err, new(*wal.TrimmedError)) ||
		errors.As(err, new(*wal.CorruptionError))
}

// A deadLetterQueue limits the memory of the records that one tenant is dead-lettering on one core.
// The requests are small, so the limits on requests do not cover it. It is owned by the host's loop.
type deadLetterQueue struct {
	waiting          []func() // each starts the read of a request; oldest first
	runningReads     int
	uncommittedBytes int // records that have been read, until their requests finish
}

// readsRecordFirst reports whether r needs its record before it can be submitted to the changelog. If so, it
// has started the read.
func (gs *consumerGroups) readsRecordFirst(l *core.Loop, r *Settle) bool {
	if r.Op != DeadLetter || r.deadRecord != nil || gs.Group(r.Group) == nil {
		return false
	}
	c, o := gs.validateClaim(l, gs.Group(r.Group), r.settlement(), r.Offset)
	if o == model.Pending {
		gs.readForDeadLetter(r, c.ChangelogCopyOffset)
	}
	return o == model.Pending
}

// readForDeadLetter reads the record of a DeadLetter request off the loop, and then submits
// the request. copied is the changelog offset of an existing copy, or 0.
func (gs *consumerGroups) readForDeadLetter(r *Settle, copied record.Offset) {
	sv, tenant := gs.service, gs.shard.Tenant()
	r.readCopyOffset = copied
	if sv.deadLetterQueues[tenant] == nil {
		sv.deadLetterQueues[tenant] = new(deadLetterQueue)
	}
	q := sv.deadLetterQueues[tenant]
	q.waiting = append(q.waiting, func() { gs.startDeadLetterRead(q, r) })
	sv.startDeadLetterReads(tenant)
}

// startDeadLetterReads starts the tenant's waiting reads as far as the limits allow. It removes the
// tenant's queue if that is idle.
func (sv *service) startDeadLetterReads(tenant *quota.Tenant) {
	q := sv.deadLetterQueues[tenant]
	for len(q.waiting) > 0 && q.runningReads < maxDeadLetterReads && q.uncommittedBytes < maxUncommittedDeadLetterBytes {
		start := q.waiting[0]
		q.waiting[0] = nil
		q.waiting = q.waiting[1:]
		q.runningReads++
		start()
	}
	if q.runningReads == 0 && q.uncommittedBytes == 0 {
		delete(sv.deadLetterQueues, tenant)
	}
}

func (gs *consumerGroups) startDeadLetterRead(q *deadLetterQueue, r *Settle) {
	s := gs.shard
	s.Log().Submit(logread.Small, func() {
		r.deadRecord, r.readErr = readDeadRecord(s, r.Offset, r.readCopyOffset)
		if r.deadRecord != nil {
			r.deadLetterBytes = len(r.deadRecord.Payload) + len(r.deadRecord.Key)
		}
		_ = s.Host().Loop().PostOffCore(core.Func(func(l *core.Loop) {
			q.runningReads--
			q.uncommittedBytes += r.deadLetterBytes
			gs.service.startDeadLetterReads(s.Tenant())
			if !gs.awaitDeadRecord(l, r) {
				gs.submitDeadLetter(l, r)
			}
		}))
	})
}

// deadLetterReason returns why the record of a DeadLetter request becomes a dead letter.
func (gs *consumerGroups) deadLetterReason(r *Settle) queuestate.Reason {
	switch {
	case r.isOversized:
		return queuestate.ReasonTooLarge
	case r.isAutomatic:
		return queuestate.ReasonMaxAttempts
	}
	return queuestate.ReasonRejected
}

// onFinished removes the record of a finished request from its deadLetterQueue.
func (r *Settle) onFinished(*core.Loop, model.Outcome) {
	r.deadRecord = nil
	if r.deadLetterBytes == 0 {
		return
	}
	sv, tenant := serviceOf(r.shard.Host()), r.shard.Tenant()
	sv.deadLetterQueues[tenant].uncommittedBytes -= r.deadLetterBytes
	r.deadLetterBytes = 0
	sv.startDeadLetterReads(tenant)
}

// submitDeadLetter submits a DeadLetter request whose record has been read.
func (gs *consumerGroups) submitDeadLetter(l *core.Loop, r *Settle) {
	if gs.shard.Stream().Deleted() {
		r.finish(l, model.StreamDeleted)
		return
	}
	if !gs.shard.ServedLocally() {
		r.finish(l, model.NotLeader)
		return
	}
	side := gs.changelog
	if r.deadRecord != nil && side.BlockedRequests()*len(r.deadRecord.Payload) > maxBlockedDeadLetterBytes {
		r.finish(l, model.Overloaded)
		return
	}
	side.Submit(l, (*call)(&r.Header))
}

// serveDeadLetter executes a DeadLetter request.
func (gs *consumerGroups) serveDeadLetter(l *core.Loop, g *queuestate.Group, r *Settle) {
	c, o := gs.validateClaim(l, g, r.settlement(), r.Offset)
	r.Status = gs.statusOf(g, r.settlement(), r.Offset, o)
	var change []byte
	if o == model.Pending {
		change = gs.deadLetterChange(l, g, r, c.Attempts)
	}
	r.deadRecord = nil // release the record early; the change has its own copy
	if change != nil {
		gs.appendChange(l, g, change)
	}
	gs.notifyLoss(l, g) // The record may have been unreadable.
	gs.finishOnCommit(l, &r.Header, change != nil)
}

// deadLetterChange returns the change that dead-letters the record of r. If the record is lost, the
// change skips it instead. After a read error or at the size limit, it sets r.Outcome and returns
// nil, except that a record with no attempts left is scheduled for redelivery at the size limit.
func (gs *consumerGroups) deadLetterChange(l *core.Loop, g *queuestate.Group, r *Settle, attempts uint16) []byte {
	buf, now := gs.service.changeBuf[:0], gs.nowMicros(l)
	d := r.deadRecord
	switch {
	// compaction moved the copy while it was being read
	case d == nil && copyWasMoved(g, r.Offset, r.readCopyOffset):
		r.Outcome = model.Overloaded
		return nil
	// a later record has superseded this record, so nothing is left to process
	case errors.Is(r.readErr, errRemoved):
		return g.AppendSettle(buf, r.Offset, r.Offset+1)
	case d == nil && isRecordLost(r.readErr):
		gs.service.counters.Lost.Add(1)
		if r.DeliveryID != 0 {
			r.Outcome = model.StaleClaim // The consumer must not assume that a dead letter exists.
		}
		return g.AppendMarkLost(buf, r.Offset, r.Offset+1, true)
	// the record was delivered after r was submitted, so it was not read
	case d == nil && r.readErr == nil:
		r.Outcome = model.Overloaded
		return nil
	case d == nil:
		r.Outcome = cmp.Or(tierOutcome(r.readErr), model.StorageFailed)
		return nil
	}
	d.Attempts, d.DeadLetteredMicros = attempts, now
	d.Reason = gs.deadLetterReason(r)
	if !gs.admitsDeadLetter(g, len(d.Payload)) {
		r.Outcome = model.DeadLettersFull
		if !r.isAutomatic || r.isExpired {
			return nil
		}
		delay := deadLettersFullDelay
		if n := len(g.Config.RetryDelays); n > 0 && g.Config.RetryDelays[n-1] > 0 {
			delay = g.Config.RetryDelays[n-1]
		}
		due := now + delay.Microseconds()
		gs.scheduleExpiry(l, due)
		return g.AppendReleaseWithoutAttempt(buf, r.Offset, due) // repeat the last attempt later
	}
	gs.service.counters.DeadLettered.Add(1)
	return g.AppendDeadLetter(buf, d)
}

// deadLetterExhaustedRecords starts dead-lettering the records that have used all their attempts, and the
// expired retries, unless an earlier round is still in progress.
func (gs *consumerGroups) deadLetterExhaustedRecords(l *core.Loop) {
	if gs.deadLettersInProgress > 0 {
		return
	}
	var requests []*Settle
	gs.firstDeadLetterInProgress = math.MaxUint64
	for name, g := range gs.Groups() {
		limit := maxConcurrentDeadLetters - len(requests)
		offsets := g.AppendExhaustedOffsets(nil, limit)
		exhausted := len(offsets)
		if gs.expiredTo != 0 && gs.admitsDeadLetter(g, 0) {
			offsets = g.AppendIdleRetries(offsets, gs.expiredFrom, gs.expiredTo, limit)
		}
		for i, o := range offsets {
			requests = append(requests, &Settle{
				Header: Header{Group: name, Done: gs}, Op: DeadLetter, Offset: o,
				isAutomatic: true, isExpired: i >= exhausted,
			})
			gs.firstDeadLetterInProgress = min(gs.firstDeadLetterInProgress, o)
		}
	}
	if len(requests) == 0 {
		gs.expiredTo = 0
	}
	gs.deadLettersInProgress = len(requests)
	gs.deadLetterRoundFailed = false
	for _, r := range requests {
		Submit(l, gs.shard, r)
	}
}

// OnGroupResponse implements Completer for the requests that the shard submits itself.
func (gs *consumerGroups) OnGroupResponse(l *core.Loop, r Request) {
	pause := leaseCheckInterval
	if o := r.Head().Outcome; o != model.Succeeded && o != model.DeadLettersFull {
		pause = groupRetryInterval // the disk may be full
		gs.deadLetterRoundFailed = true
	}
	if r.Head().Outcome != model.Succeeded && r.(*Settle).isExpired {
		gs.expiredTo = 0 // The next check of the retention tries again.
	}
	gs.deadLettersInProgress--
	gs.scheduleExpiry(l, gs.nowMicros(l)+pause.Microseconds())
	if gs.deadLettersInProgress > 0 {
		return
	}
	waiters, failed := gs.deadLetterWaiters, gs.deadLetterRoundFailed
	gs.deadLetterWaiters = nil
	for _, waiter := range waiters {
		if failed {
			waiter.awaitedDeadLetterRounds = maxAwaitedDeadLetterRounds
		}
		Submit(l, gs.shard, waiter)
	}
}

// awaitDeadLetters defers a request for the state or the dead letters of g while g has records without
// attempts left, and reports whether it did. The response then includes the dead letters of all attempts that
// failed before the request, and does not depend on the progress of the background work. The wait ends early
// if a record cannot be dead-lettered.
func (gs *consumerGroups) awaitDeadLetters(l *core.Loop, g *queuestate.Group, r *Admin) bool {
	if !r.Op.IsQuery() || r.awaitedDeadLetterRounds >= maxAwaitedDeadLetterRounds || !g.HasExhaustedRecords() {
		return false
	}
	r.awaitedDeadLetterRounds++
	gs.deadLetterWaiters = append(gs.deadLetterWaiters, r)
	gs.deadLetterExhaustedRecords(l)
	return true
}

// copyWasMoved reports whether the record in flight at offset o has a copy in the changelog that is
// not at copyOffset. A failed read of copyOffset then does not mean that the record is lost.
func copyWasMoved(g *queuestate.Group, o, copyOffset record.Offset) bool {
	claim, _ := g.Claim(o)
	return claim.ChangelogCopyOffset != 0 && claim.ChangelogCopyOffset != copyOffset
}

// OldestNeededOffset implements changelog.StateMachine. Compaction skips a corrupt copy, which must not keep
// the changelog from being trimmed.
func (gs *consumerGroups) OldestNeededOffset() record.Offset {
	return max(gs.State.OldestNeededOffset(), gs.changelog.CopiedUpTo())
}

// RewriteIfLive returns a change that writes a dead letter again, or nil if the change stored at the
// given offset is not a dead letter that a group still refers to.
func (gs *consumerGroups) RewriteIfLive(at record.Offset, stored []byte) []byte {
	name, dead, err := queuestate.ParseDeadRecord(stored)
	if err != nil {
		return nil // another kind of change
	}
	g := gs.Group(name)
	if g == nil {
		return nil
	}
	letter, _ := g.DeadLetter(dead.Offset)
	redriven, _ := g.Claim(dead.Offset)
	if letter.ChangelogCopyOffset != at && redriven.ChangelogCopyOffset != at {
		return nil
	}
	return g.AppendRelocateDeadLetter(nil, dead)
}

// OldestLiveOffset implements changelog.StateMachine.
func (gs *consumerGroups) OldestLiveOffset() record.Offset { return gs.OldestNeededOffset() }

// LiveSize implements changelog.StateMachine.
func (gs *consumerGroups) LiveSize() (logBytes int64, entries int) {
	for _, g := range gs.Groups() {
		_, deadLetterBytes := g.DeadLetterTotals()
		counts := g.Counts()
		logBytes += deadLetterBytes
		entries += 1 + g.InFlight() + counts.Delayed + counts.KeyBlocked
	}
	return logBytes, entries
}

// CheckChange implements changelog.StateMachine.
func (gs *consumerGroups) CheckChange(change []byte) error { return queuestate.CheckChange(change) }

// HasDeadlines implements changelog.StateMachine.
func (gs *consumerGroups) HasDeadlines() bool { return true }

// deadLetterReasons holds the names of the values of queuestate.DeadRecord.Reason.
var deadLetterReasons = []string{"", "attempts", "consumer", "too_large"}

// DeadLetterReason returns the name by which clients know d.Reason.
func DeadLetterReason(d *queuestate.DeadRecord) string {
	return record.EnumName(deadLetterReasons, d.Reason)
}
