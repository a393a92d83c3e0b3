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
func ReadDeadLetterOffCore(
	ctx context.Context, s *shard.Shard, letter queuestate.DeadLetter,
) (*queuestate.DeadRecord, error) {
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

// A deadLetterer executes the DeadLetter requests of a shard. It also submits such requests itself, in rounds, for
// the records that have no attempts left and for the retries that retention will delete.
type deadLetterer struct {
	store   *store
	settler *settler
	watches *groupWatches

	inProgress      int           // the unfinished requests of the current round
	firstInProgress record.Offset // the lowest offset in that round
	roundFailed     bool          // a request of that round has failed
	waiters         []*Admin      // the queries that wait for the end of that round

	// The retries in [expiredFrom, expiredTo) become dead letters. The range is empty unless saveRetries has
	// found work.
	expiredFrom, expiredTo record.Offset
}

// readsRecordFirst reports whether r needs its record before it can be submitted to the changelog. If so, it
// has started the read.
func (dl *deadLetterer) readsRecordFirst(l *core.Loop, r *Settle) bool {
	if r.Op != DeadLetter || r.deadRecord != nil || dl.store.Group(r.Group) == nil {
		return false
	}
	c, o := dl.settler.validateClaim(l, dl.store.Group(r.Group), r.settlement(), r.Offset)
	if o == model.Pending {
		dl.read(r, c.ChangelogCopyOffset)
	}
	return o == model.Pending
}

// read reads the record of a DeadLetter request off the loop, and then submits the request. copied is the
// changelog offset of an existing copy, or 0.
func (dl *deadLetterer) read(r *Settle, copied record.Offset) {
	sv, tenant := dl.store.service, dl.store.shard.Tenant()
	r.readCopyOffset = copied
	if sv.deadLetterQueues[tenant] == nil {
		sv.deadLetterQueues[tenant] = new(deadLetterQueue)
	}
	q := sv.deadLetterQueues[tenant]
	q.waiting = append(q.waiting, func() { dl.startRead(q, r) })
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

func (dl *deadLetterer) startRead(q *deadLetterQueue, r *Settle) {
	s := dl.store.shard
	s.Log().Submit(logread.Small, func() {
		r.deadRecord, r.readErr = readDeadRecord(s, r.Offset, r.readCopyOffset)
		if r.deadRecord != nil {
			r.deadLetterBytes = len(r.deadRecord.Payload) + len(r.deadRecord.Key)
		}
		_ = s.Host().Loop().PostOffCore(core.Func(func(l *core.Loop) {
			q.runningReads--
			q.uncommittedBytes += r.deadLetterBytes
			dl.store.service.startDeadLetterReads(s.Tenant())
			if !dl.awaitTieredRecord(l, r) {
				dl.submit(l, r)
			}
		}))
	})
}

// awaitTieredRecord repeats the read for a consumer's DeadLetter request once its tiered record is cached. It reports
// whether the request needs this. The shard's own requests do not wait, because queries wait for them. Their read has
// requested the record for their next round.
func (dl *deadLetterer) awaitTieredRecord(l *core.Loop, r *Settle) bool {
	if r.isAutomatic || !errors.Is(r.readErr, model.ErrTierUnavailable) {
		return false
	}
	dl.store.shard.Log().WhenCached(l, r.Offset, func(l *core.Loop, err error) {
		r.readErr = err
		if err != nil {
			dl.submit(l, r)
			return
		}
		dl.read(r, r.readCopyOffset)
	})
	return true
}

// deadLetterReason returns why the record of a DeadLetter request becomes a dead letter.
func (r *Settle) deadLetterReason() queuestate.Reason {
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

// submit submits a DeadLetter request whose record has been read.
func (dl *deadLetterer) submit(l *core.Loop, r *Settle) {
	if dl.store.shard.Stream().Deleted() {
		r.finish(l, model.StreamDeleted)
		return
	}
	if !dl.store.shard.ServedLocally() {
		r.finish(l, model.NotLeader)
		return
	}
	side := dl.store.changelog
	if r.deadRecord != nil && side.BlockedRequests()*len(r.deadRecord.Payload) > maxBlockedDeadLetterBytes {
		r.finish(l, model.Overloaded)
		return
	}
	side.Submit(l, (*call)(&r.Header))
}

// serve executes a DeadLetter request, and reports whether it has changed g.
func (dl *deadLetterer) serve(l *core.Loop, g *queuestate.Group, r *Settle) (isChanged bool) {
	c, o := dl.settler.validateClaim(l, g, r.settlement(), r.Offset)
	r.Status = dl.settler.statusOf(g, r.settlement(), r.Offset, o)
	var change []byte
	if o == model.Pending {
		change = dl.changeFor(l, g, r, c.Attempts)
	}
	r.deadRecord = nil // release the record early; the change has its own copy
	if change != nil {
		dl.store.appendChange(l, g, change)
	}
	dl.watches.notifyLoss(l, g) // The record may have been unreadable.
	return change != nil
}

// changeFor returns the change that dead-letters the record of r. If the record is lost, the
// change skips it instead. After a read error or at the size limit, it sets r.Outcome and returns
// nil, except that a record with no attempts left is scheduled for redelivery at the size limit.
func (dl *deadLetterer) changeFor(l *core.Loop, g *queuestate.Group, r *Settle, attempts uint16) []byte {
	buf, now := dl.store.changeBuffer(), dl.store.nowMicros(l)
	d := r.deadRecord
	switch {
	// a rewrite of the changelog moved the copy while it was being read
	case d == nil && copyWasMoved(g, r.Offset, r.readCopyOffset):
		r.Outcome = model.Overloaded
		return nil
	// a later record has superseded this record, so nothing is left to process
	case errors.Is(r.readErr, errRemoved):
		return g.AppendSettle(buf, r.Offset, r.Offset+1)
	case d == nil && isRecordLost(r.readErr):
		dl.store.countLost(g, 1)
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
	d.Reason = r.deadLetterReason()
	if !dl.store.admitsDeadLetter(g, len(d.Payload)) {
		r.Outcome = model.DeadLettersFull
		if !r.isAutomatic || r.isExpired {
			return nil
		}
		delay := deadLettersFullDelay
		if n := len(g.Config.RetryDelays); n > 0 && g.Config.RetryDelays[n-1] > 0 {
			delay = g.Config.RetryDelays[n-1]
		}
		due := now + delay.Microseconds()
		dl.store.scheduleExpiry(l, due)
		return g.AppendReleaseWithoutAttempt(buf, r.Offset, due) // repeat the last attempt later
	}
	dl.store.counters().DeadLettered.Add(1)
	if !r.isAutomatic { // Otherwise the end of the last attempt has been counted.
		g.Outcomes.Failed++
	}
	return g.AppendDeadLetter(buf, d)
}

// startRound starts dead-lettering the records that have used all their attempts, and the
// expired retries, unless an earlier round is still in progress.
func (dl *deadLetterer) startRound(l *core.Loop) {
	if dl.inProgress > 0 {
		return
	}
	var requests []*Settle
	dl.firstInProgress = math.MaxUint64
	for name, g := range dl.store.Groups() {
		limit := maxConcurrentDeadLetters - len(requests)
		offsets := g.AppendExhaustedOffsets(nil, limit)
		exhausted := len(offsets)
		if dl.expiredTo != 0 && dl.store.admitsDeadLetter(g, 0) {
			offsets = g.AppendIdleRetries(offsets, dl.expiredFrom, dl.expiredTo, limit)
		}
		for i, o := range offsets {
			requests = append(requests, &Settle{
				Header: Header{Group: name, Done: dl}, Op: DeadLetter, Offset: o,
				isAutomatic: true, isExpired: i >= exhausted,
			})
			dl.firstInProgress = min(dl.firstInProgress, o)
		}
	}
	if len(requests) == 0 {
		dl.expiredTo = 0
	}
	dl.inProgress = len(requests)
	dl.roundFailed = false
	for _, r := range requests {
		Submit(l, dl.store.shard, r)
	}
}

// OnGroupResponse implements Completer for the requests that the shard submits itself.
func (dl *deadLetterer) OnGroupResponse(l *core.Loop, r Request) {
	pause := leaseCheckInterval
	if o := r.Head().Outcome; o != model.Succeeded && o != model.DeadLettersFull {
		pause = groupRetryInterval // the disk may be full
		dl.roundFailed = true
	}
	if r.Head().Outcome != model.Succeeded && r.(*Settle).isExpired {
		dl.expiredTo = 0 // The next check of the retention tries again.
	}
	dl.inProgress--
	dl.store.scheduleExpiryIn(l, pause)
	if dl.inProgress > 0 {
		return
	}
	waiters, failed := dl.waiters, dl.roundFailed
	dl.waiters = nil
	for _, waiter := range waiters {
		if failed {
			waiter.awaitedDeadLetterRounds = maxAwaitedDeadLetterRounds
		}
		Submit(l, dl.store.shard, waiter)
	}
}

// defersQuery defers a request for the state or the dead letters of g while g has records without
// attempts left, and reports whether it did. The response then includes the dead letters of all attempts that
// failed before the request, and does not depend on the progress of the background work. The wait ends early
// if a record cannot be dead-lettered.
func (dl *deadLetterer) defersQuery(l *core.Loop, g *queuestate.Group, r *Admin) bool {
	if !r.Op.IsQuery() || r.awaitedDeadLetterRounds >= maxAwaitedDeadLetterRounds || !g.HasExhaustedRecords() {
		return false
	}
	r.awaitedDeadLetterRounds++
	dl.waiters = append(dl.waiters, r)
	dl.startRound(l)
	return true
}

// maxAdmittedRetries limits the expired retries that one check of the retention moves into a group's records in flight.
// It is about the number of dead letters that a shard creates between two checks.
const maxAdmittedRetries = 1024

// saveRetries turns the retries in [from, to) into dead letters, except while they are leased. It has the result of
// shard.RetrySaver.SaveRetries.
func (dl *deadLetterer) saveRetries(l *core.Loop, from, to record.Offset) record.Offset {
	if !dl.store.isActive() || dl.store.changelog.FormatErr() != nil {
		return to
	}
	first := to
	for _, g := range dl.store.Groups() {
		retry := g.FirstRetry(from, to)
		if retry == to {
			continue
		}
		first = min(first, retry)
		n := maxAdmittedRetries - len(g.AppendIdleRetries(nil, from, to, maxAdmittedRetries))
		if n = min(n, g.Counts().Delayed); n > 0 && dl.store.reserveForAdmission(l, g, n) == model.Pending {
			g.AdmitRetries(&dl.store.service.plan, retry, to, n, dl.store.changeWriter(l))
			dl.store.shard.UpdateUsage()
		}
	}
	if first < to {
		dl.expiredFrom, dl.expiredTo = first, to
		dl.store.scheduleExpiryIn(l, 0)
	}
	if dl.inProgress > 0 { // Their copies may be uncommitted.
		first = min(first, max(from, dl.firstInProgress))
	}
	return first
}

// reset forgets the expired retries. A round in progress ends when its requests have failed.
func (dl *deadLetterer) reset() { dl.expiredTo = 0 }

// deadLetterReasons holds the names of the values of queuestate.DeadRecord.Reason.
var deadLetterReasons = []string{"", "attempts", "consumer", "too_large"}

// DeadLetterReason returns the name by which clients know d.Reason.
func DeadLetterReason(d *queuestate.DeadRecord) string {
	return record.EnumName(deadLetterReasons, d.Reason)
}
