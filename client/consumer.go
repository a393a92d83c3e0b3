package client

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"felix/netio/flow"
	"felix/netio/wire"
	"felix/wal/record"
)

// This file implements the transport stream of a consumer. The broker sends deliveries on it, and
// the client sends settles: acks, nacks, lease extensions and other updates. Package wire defines
// the frames.

// A consumerStream is the transport stream on which a Group receives records and sends settles. In
// direct mode it has no transport itself, and each of its links is another consumerStream.
type consumerStream struct {
	outbox
	direct                *directConsumer // nil unless the stream is in direct mode
	parent                *consumerStream // nil unless the stream is a link
	leaders               []string        // by shard: the node that the stream asks; nil if the leaders are not known or not used
	directAfter           time.Duration   // the stream is not rerouted before this time
	releasedRecordsAtOpen uint64          // Group.releasedRecords when the stream was opened
	memberID              uint32          // identifies the leases of this stream at the broker
	settleFrames          requestCounter  // for the monitor

	// Group.mu guards the following fields.
	grants               grantBound        // unused in direct mode
	receivedBytes        int64             // total size of the records received
	windowBytes          int64             // most recent limit sent with wire.SettleSetPrefetchLimit
	windowRecords        int               // the limit on records that was sent with it; 0 before the first limit
	needsFlush           bool              // frames were added since the last flush
	closed               bool              // the sending side is closing, and nothing more may be sent
	rerouted             bool              // the stream was closed because leaders have changed
	inFlight             []*settleRequest  // for a link: the requests of the frames without a response
	settleResponses      uint64            // settle frames that have a response
	initialSettleFrames  uint64            // frames that were sent when the stream was opened
	hasSentLeaves        bool              // see releasePreviousMemberLeases
	settleScratch        []wire.Settle     // for encoding
	revokedBelowSequence map[uint32]uint64 // by shard: a seek revoked deliveries with lower sequences

	losses map[uint32]wire.ConsumerLoss // by shard: the latest loss that the broker has sent
}

// forEachTransport calls f for cs, or in direct mode for each of its links.
func (cs *consumerStream) forEachTransport(f func(*consumerStream)) {
	if cs.direct == nil {
		f(cs)
		return
	}
	for _, link := range cs.direct.links {
		f(link)
	}
}

// abort ends the stream in both directions.
func (cs *consumerStream) abort() {
	cs.forEachTransport(func(t *consumerStream) { t.transport.abort() })
}

// closeSendingSides closes the sending side of each transport after its buffered frames.
func (cs *consumerStream) closeSendingSides() {
	cs.forEachTransport(func(t *consumerStream) { t.flushAndClose() })
}

// hasInitialResponses reports whether all frames that were sent when the stream was opened have a
// response. The caller must hold Group.mu.
func (cs *consumerStream) hasInitialResponses() bool {
	all := true
	cs.forEachTransport(func(t *consumerStream) { all = all && t.settleResponses >= t.initialSettleFrames })
	return all
}

// appendSettles adds a frame with cs.settleScratch to the output buffer. The caller must hold Group.mu.
func (cs *consumerStream) appendSettles(finishedRecords uint64) {
	cs.needsFlush = true
	cs.settleFrames.started.Add(1)
	cs.mu.Lock()
	defer cs.mu.Unlock()
	cs.buf = wire.AppendSettles(cs.buf, finishedRecords, cs.settleScratch)
}

// A groupDelivery is a run of consecutive records of one shard that the broker delivered together.
// Group.mu guards it.
type groupDelivery struct {
	shard           uint32
	id              uint64
	sequence        uint64 // orders the delivery relative to seeks; see revokeDeliveries
	attempts        int
	baseOffset      Offset
	unreadEvents    wire.Events // records not yet dequeued; each has a timestamp
	publisher       string      // principal that published the records
	group           *Group
	leases          []lease       // one for each record
	openLeases      int           // number of leases that are neither settled nor lost
	recordBytes     int64         // size of the records; counts against PrefetchBytes while queued
	arrivedAt       time.Duration // on Group.clock
	renewalInFlight bool          // a renewal has no response yet
	// redelivered is set if the records were delivered before. The consumer then waits until the
	// broker has counted the new attempt before it passes a record to the application. Otherwise a
	// record that crashes its consumer might never reach the attempt limit.
	redelivered bool
	redriven    bool // the records are copies of dead letters, which outlive a trim
}

// nextClaim removes the next record from the delivery and returns it. Its lease may already have
// been lost.
func (h *groupDelivery) nextClaim(stream string) Claim {
	e := &h.unreadEvents
	m := Claim{Attempts: h.attempts, Msg: Msg{
		Stream: stream, Shard: h.shard, Offset: e.BaseOffset, Publisher: h.publisher,
		Time: time.UnixMicro(int64(binary.BigEndian.Uint64(e.Records))),
	}}
	m.Data, e.Records = record.Next(e.Records[8:])
	if e.Flags.Has(wire.FlagEventAttributes) {
		m.splitAttributes()
	}
	e.BaseOffset++
	e.Count--
	m.lease = &h.leases[m.Offset-h.baseOffset]
	return m
}

// A settleRequest is one frame of settles. If its response is lost, it is resent on the next
// stream.
type settleRequest struct {
	op              wire.SettleOp // 0 for an empty frame, which only reports released records
	delay           time.Duration
	leases          []*lease
	opArgument      uint64        // argument of an operation that has no leases
	response        chan error    // capacity 1; nil when no caller waits
	sentAt          time.Duration // time of the last send, on Group.clock
	isAttemptReport bool          // the frame was sent by reportStartedAttempts and counts in Group.attemptReportsInFlight
	// outcomeUnknown is set if the request was resent after the lease of a record had expired. The
	// earlier send may have finished that record, but the broker can no longer determine which
	// consumer finished it.
	outcomeUnknown bool
	// resentUntil is the earliest expiry of the leases whose settles the last send has marked as resent, or 0. The broker
	// accepts such a settle even if another consumer has finished the record, so a later response proves nothing.
	resentUntil time.Duration
	result      error // the response; in direct mode, the most serious error that a link has reported

	shard, recordCount uint32 // further arguments of an operation that has no leases
	pendingLinks       int    // in direct mode: links that have not responded to their part of the request
}

// finishesRecords reports whether s finishes its records, that is, whether it is an ack or a
// dead-letter request.
func (s *settleRequest) finishesRecords() bool {
	return s.op == wire.SettleAck || s.op == wire.SettleDeadLetter
}

// encode appends the settles of s to dst, merging consecutive records of a delivery, and records
// now as the send time.
func (s *settleRequest) encode(dst []wire.Settle, now time.Duration) []wire.Settle {
	s.sentAt, s.resentUntil = now, 0
	if s.op != 0 && len(s.leases) == 0 {
		return append(dst, wire.Settle{Op: s.op, Shard: s.shard, From: Offset(s.opArgument), RecordCount: s.recordCount})
	}
	millis := uint32(min(s.delay.Milliseconds(), maxDelayMillis))
	for _, l := range s.leases {
		resent := false
		if s.finishesRecords() {
			// While the lease lasts, only this consumer can have finished the record.
			resent = l.finalSettleConfirmed || l.finalSettleSent && now < l.expiresAt
			s.outcomeUnknown = s.outcomeUnknown || l.finalSettleSent && !resent
			l.finalSettleSent = true
			if resent && !l.finalSettleConfirmed {
				s.resentUntil = min(cmp.Or(s.resentUntil, l.expiresAt), l.expiresAt)
			}
		}
		h := l.delivery
		if len(dst) > 0 && s.op != wire.SettleDeadLetter {
			last := &dst[len(dst)-1]
			if last.DeliveryID == h.id && last.Shard == h.shard && last.From+Offset(last.RecordCount) == l.offset &&
				last.RecordCount < maxRecordsPerSettle && last.Resent == resent {
				last.RecordCount++
				continue
			}
		}
		dst = append(dst, wire.Settle{
			Op: s.op, Shard: h.shard, DeliveryID: h.id, From: l.offset, RecordCount: 1, DelayMillis: millis, Resent: resent,
		})
	}
	return dst
}

const (
	// maxRecordsPerSettle is the maximum number of records that one settle covers.
	maxRecordsPerSettle = 1000
	// maxDelayMillis is the longest delay that the protocol can encode. Brokers enforce a lower
	// limit.
	maxDelayMillis = 1<<32 - 1
	// maxInlineSettles is the maximum number of leases for which a caller writes the frame on its
	// own goroutine. See requestStream.unlockAndFlush for the reason.
	maxInlineSettles = 100
)

// settle sends a settle operation, such as an ack, for the given claims and waits for the response.
// Every operation except a lease extension also cancels the contexts of the claims. op is the
// operation name for errors.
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
		if m.lease == nil || m.lease.delivery.group != g {
			return invalidf(op, g.stream, "offset %d of shard %d did not come from this consumer's Messages", m.Offset, m.Shard)
		}
		leases[i] = m.lease
	}
	g.mu.Lock()
	if kind == wire.SettleExtend {
		g.reportStartedAttempts()
	} else {
		for _, l := range leases {
			g.closeLease(l)
			if kind == wire.SettleNack {
				l.expiresAt = 0
			}
		}
	}
	if kind == wire.SettleNack {
		g.bypass.await(ctx, g)
	}
	err := g.sendAndWait(ctx, op, &settleRequest{op: kind, delay: delay, leases: leases})
	if kind != wire.SettleExtend {
		g.mu.Lock()
		defer g.mu.Unlock()
		for _, l := range leases {
			l.cancelContext(context.Canceled)
		}
	}
	if err != nil && slices.ContainsFunc(claims, func(m Claim) bool { return m.Shard != claims[0].Shard }) {
		return markOutcomeUnknown(err)
	}
	return err
}

// markOutcomeUnknown returns a form of err that matches ErrOutcomeUnknown. It is used when a settle
// that spans several shards fails, because some of the shards may have applied it. ErrClosed is
// returned unchanged, and so is ErrStaleClaim, which implies that the other records were settled.
func markOutcomeUnknown(err error) error {
	e, ok := errors.AsType[*Error](err)
	if !ok || errors.Is(e, ErrStaleClaim) || errors.Is(e, ErrClosed) {
		return err
	}
	return e.withUnknownOutcome()
}

// sendAndWait sends s and waits for the response, retrying according to the retry policy. The
// caller must hold g.mu, which sendAndWait releases.
func (g *Group) sendAndWait(ctx context.Context, op string, s *settleRequest) error {
	s.response = make(chan error, 1)
	var retries retryState
	for {
		err := g.checkLeaseExtendable(s)
		if err != nil {
			g.unlockAndFlush(false)
			return err
		}
		g.enqueueSettle(s)
		g.unlockAndFlush(len(g.pendingSettles) == 1+g.attemptReportsInFlight &&
			!g.hasConcurrentCallers && len(s.leases) <= maxInlineSettles)
		select {
		case err = <-s.response:
		case <-ctx.Done():
			return outcomeUnknownError(op, g.stream, context.Cause(ctx))
		}
		if err == nil {
			return nil
		}
		err = g.client.waitForRetry(ctx, &retries, retryAtLeastOnce, op, g.stream, err)
		if err != nil {
			if e, ok := errors.AsType[*Error](err); ok && s.outcomeUnknown && errors.Is(err, ErrStaleClaim) {
				e.Retry = RetryOutcomeUnknown
			}
			return err
		}
		g.mu.Lock()
	}
}

// enqueueSettle queues s for the next unlockAndFlush and registers it for a response. If the
// consumer has stopped, it fails s instead. The caller must hold g.mu.
func (g *Group) enqueueSettle(s *settleRequest) {
	switch cs := g.activeStream; {
	case s.op == 0 && cs != nil && cs.direct != nil && cs.direct.started: // claimOffers uses the capacity
	case !g.stopped:
		g.pendingSettles = append(g.pendingSettles, s)
		g.bufferSettle(s)
	case s.response == nil:
	case errors.Is(context.Cause(g.ctx), ErrGroupDeleted), errors.Is(context.Cause(g.ctx), ErrStorage):
		s.response <- context.Cause(g.ctx)
	default:
		s.response <- closedError("group", g.stream)
	}
}

// bufferSettle encodes s into the output buffer of the current stream. If there is no stream,
// openStream sends s later. The caller must hold g.mu.
func (g *Group) bufferSettle(s *settleRequest) {
	cs := g.activeStream
	if cs == nil || cs.closed {
		return
	}
	cs.settleScratch = s.encode(cs.settleScratch[:0], g.clock.now())
	if cs.direct != nil {
		cs.direct.bufferSettle(s, cs.settleScratch)
		return
	}
	cs.appendSettles(g.releasedRecords - cs.releasedRecordsAtOpen)
}

// unlockAndFlush releases g.mu and writes the buffered settles. If mayBlock is true, the calling
// goroutine performs the write itself and may block, unless a write is already in progress.
func (g *Group) unlockAndFlush(mayBlock bool) {
	cs := g.activeStream
	if cs != nil && cs.direct != nil {
		g.unlockAndFlushLinks(cs, mayBlock)
		return
	}
	if cs == nil || !cs.needsFlush {
		g.mu.Unlock()
		return
	}
	cs.needsFlush = false
	g.mu.Unlock()
	cs.mu.Lock()
	cs.unlockAndWrite(g.client, mayBlock)
}

// completeSettles completes the n oldest pending settle requests with the result err. It fails if
// fewer than n are pending.
func (g *Group) completeSettles(cs *consumerStream, n int, err error) error {
	g.mu.Lock()
	var done []*settleRequest
	switch {
	case cs.parent != nil && n <= len(cs.inFlight):
		done = g.takeLinkResponses(cs, n, err)
	case cs.parent == nil && n <= len(g.pendingSettles):
		done = g.pendingSettles[:n]
		g.pendingSettles = g.pendingSettles[n:]
		for _, s := range done {
			s.result = err
		}
	default:
		g.mu.Unlock()
		return errUnexpectedResponse
	}
	cs.settleResponses += uint64(n)
	cs.settleFrames.ended.Add(uint64(n))
	callers := 0
	for _, s := range done {
		cs.grants.confirmedSentAt = max(cs.grants.confirmedSentAt, s.sentAt)
		if s.result == nil && s.resentUntil != 0 && g.clock.now() >= s.resentUntil {
			s.outcomeUnknown = true
			s.result = &Error{
				Op: "group settle", Stream: g.stream, Code: wire.CodeStaleClaim, Retry: RetryFatal,
				Message: "the lease expired before a resent request was confirmed; another consumer may have finished the record",
			}
		}
		g.applySettleResponse(s, s.result)
		g.prefetch.onResponse(s)
		if s.response != nil {
			callers++
		}
	}
	if callers > 0 {
		g.hasConcurrentCallers = callers > 1
	}
	if g.attemptReportsInFlight == 0 {
		g.reportStartedAttempts()
	}
	g.releasePreviousMemberLeases()
	g.unlockAndFlush(false)
	for i, s := range done { // outside g.mu, which the woken callers lock next
		done[i] = nil
		if s.response != nil {
			s.response <- s.result
		}
	}
	return nil
}

// applySettleResponse updates the leases of s according to its result err. The caller must hold
// g.mu.
func (g *Group) applySettleResponse(s *settleRequest, err error) {
	if s.isAttemptReport {
		g.attemptReportsInFlight--
	}
	if s.op == wire.SettleLeave && err == nil {
		g.previousMemberIDs = slices.DeleteFunc(g.previousMemberIDs, func(id uint32) bool { return uint64(id) == s.opArgument })
	}
	if s.op == wire.SettleExtend && s.response == nil {
		s.leases[0].delivery.renewalInFlight = false
	}
	switch {
	case err == nil:
		for _, l := range s.leases {
			l.finalSettleConfirmed = l.finalSettleConfirmed || s.finishesRecords()
			if s.op == wire.SettleExtend && l.open {
				l.confirmUntil(s.sentAt + s.delay)
				l.memberID = g.activeStream.memberID
			}
		}
	case !errors.Is(err, ErrStaleClaim):
	case len(s.leases) == 1:
		if s.finishesRecords() && !s.outcomeUnknown {
			s.leases[0].finalSettleSent = false // no earlier request has finished the record
		}
		wasOpen := s.leases[0].open
		g.markLeaseLost(s.leases[0], "the broker reports that it is no longer valid")
		if wasOpen {
			g.enqueueSettle(&settleRequest{}) // lets the broker send another record
		}
	default:
		// The response does not identify the lost leases, so retry each lease separately.
		for _, l := range s.leases {
			if l.open {
				g.enqueueSettle(&settleRequest{op: s.op, delay: s.delay, leases: []*lease{l}})
			}
		}
	}
}

// handleBrokerError handles an error message on the stream. A message with a request ID is the
// response to that settle frame. Any other message applies to the whole stream and is returned as
// streamErr. err reports a protocol violation.
func (g *Group) handleBrokerError(cs *consumerStream, op string, m *wire.Error) (streamErr, err error) {
	e := brokerError(op, g.stream, m)
	if m.RequestID == 0 {
		if errors.Is(e, ErrGroupDeleted) {
			g.cancel(g.explainNotFound(e)) // immediately, so that no prefetched record is yielded
		}
		return e, nil
	}
	if m.RequestID != cs.settleResponses+1 { // only the reader writes responses
		return nil, fmt.Errorf("%w: error for settle frame %d, expected %d", errUnexpectedResponse,
			m.RequestID, cs.settleResponses+1)
	}
	return nil, g.completeSettles(cs, 1, e)
}

// consumeLoop receives records and reopens the stream after failures, until the consumer is closed
// or the retry policy gives up. It then fails all pending settles.
func (g *Group) consumeLoop() {
	const op = "group consume"
	var retries retryState
	var nextReportAt time.Duration
	mode := retryIdempotent
	for g.ctx.Err() == nil {
		start := g.client.elapsed()
		cs, err := g.openStream(op)
		if err == nil {
			mode = retryResume
			err = g.readLoop(cs, op)
			if g.client.elapsed()-start > g.client.config.MaxBackoff {
				retries = retryState{}
			}
			if cs.rerouted {
				continue
			}
			if cs.leaders != nil {
				g.getStreamState().invalidateRoute() // A leader may have failed.
			}
		}
		if errors.Is(err, ErrNotFound) {
			g.dropLeasesOfDeletedStream() // The retries would otherwise keep the records alive.
			g.markStreamMissing(err)
		}
		if now := g.client.elapsed(); errors.Is(err, ErrOverloaded) && now >= nextReportAt {
			nextReportAt = now + overloadReportInterval
			// The report may close the consumer, so a goroutine that waits for records makes it.
			g.mu.Lock()
			g.unreportedOverload = err
			g.mu.Unlock()
			g.wakeReader()
		}
		err = g.client.waitForRetry(g.ctx, &retries, mode, op, g.stream, err)
		if err != nil {
			g.cancel(g.explainNotFound(err))
		}
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	g.stopped = true
	for _, s := range g.pendingSettles {
		if s.response != nil {
			s.response <- outcomeUnknownError(op, g.stream, ErrClosed)
		}
	}
	g.pendingSettles = nil
}

// overloadReportInterval is how often a consumer reports that the broker lacks the resources to deliver records.
const overloadReportInterval = 30 * time.Second

// unlockAndReportOverload releases g.mu and passes the queued error to the application.
func (g *Group) unlockAndReportOverload() {
	err := g.unreportedOverload
	g.unreportedOverload = nil
	g.mu.Unlock()
	if g.onOverload == nil {
		slog.Warn("client: the broker cannot deliver records; retrying", "group", g.name, "err", err)
		return
	}
	g.onOverload(err)
}

// openStream opens a consumer stream and resends the settles that have no response. It also renews
// all open leases, which transfers them to the new stream.
func (g *Group) openStream(op string) (*consumerStream, error) {
	t := g.getStreamState()
	r, err := t.getRoute(g.ctx, op)
	if err != nil {
		return nil, err
	}
	if err := g.startLeaseLoop(op); err != nil {
		return nil, err
	}
	g.mu.Lock()
	cs := &consumerStream{releasedRecordsAtOpen: g.releasedRecords}
	held := g.receivedRecords - g.releasedRecords
	existing := g.groupExists
	g.mu.Unlock()
	cs.memberID = max(rand.Uint32(), 1)
	err = g.connectStream(op, cs, r, &wire.GroupConsume{
		Scope: t.scope, Group: g.name, MaxRecords: uint64(g.prefetch.minRecords), HeldRecords: held,
		VisibilityMillis: uint64(g.visibilityTimeout.Milliseconds()), MemberID: cs.memberID, MustExist: existing,
	})
	if err != nil {
		return nil, err
	}
	g.mu.Lock()
	g.activeStream = cs
	cs.grants = newGrantBound(g.clock.now())
	g.prefetch.bdp = flow.BDPEstimator{}
	// Drop automatic renewals and requests without leases, which applied only to the previous
	// stream. Fail the extensions of leases that were lost in the meantime.
	g.pendingSettles = slices.DeleteFunc(g.pendingSettles, func(s *settleRequest) bool {
		err := g.checkLeaseExtendable(s)
		if err != nil {
			s.response <- err
			return true
		}
		return len(s.leases) == 0 || s.op == wire.SettleExtend && s.response == nil
	})
	for _, s := range g.pendingSettles {
		g.bufferSettle(s)
	}
	g.reportStartedAttempts()
	for h := range g.heldDeliveries {
		g.renewLeases(h, g.clock.now())
	}
	g.updatePrefetchWindow()
	g.enqueueSettle(&settleRequest{}) // lets the broker start to deliver new records
	cs.initialSettleFrames = uint64(len(g.pendingSettles))
	if cs.direct != nil {
		cs.direct.started = true
		cs.forEachTransport(func(link *consumerStream) { link.initialSettleFrames = uint64(len(link.inFlight)) })
	}
	g.unlockAndFlush(false)
	return cs, nil
}

// connectStream sends m to the leaders of the shards, and gives cs its transport or its links. If there are
// several leaders but a link cannot be opened, the entry broker serves all shards for directRetryDelay.
func (g *Group) connectStream(op string, cs *consumerStream, r *route, m *wire.GroupConsume) error {
	t := g.getStreamState()
	leaders := g.leadersOf(r)
	hasSeveralLeaders := slices.ContainsFunc(leaders, func(node string) bool { return node != leaders[0] })
	if hasSeveralLeaders && g.client.elapsed() >= g.directAfter {
		err := g.openLinks(op, cs, r, leaders, *m)
		if err == nil {
			cs.leaders = leaders
			return nil
		}
		g.directAfter = g.client.elapsed() + directRetryDelay
		g.client.config.logger.Debug("client: cannot consume from every leader; using the entry broker",
			"stream", g.stream, "group", g.name, "err", err)
	}
	b := r.holderOrForwarder(g.client, rand.Uint32N(r.shardCount)).broker
	cs.leaders = leaders
	if hasSeveralLeaders {
		b = g.client.entry()
		cs.leaders = nil
		cs.directAfter = g.directAfter
	}
	conn, err := b.getConn(g.ctx)
	if err != nil {
		t.invalidateRoute()
		return err
	}
	cs.transport, err = g.requestConsume(op, conn, m)
	return err
}

// requestConsume opens a transport stream on conn and dedicates it to the consumer.
func (g *Group) requestConsume(op string, conn *conn, request *wire.GroupConsume) (*frameStream, error) {
	st, err := conn.openAuthenticatedStream(g.ctx, clientFlags, clientFeatures, request)
	if err != nil {
		return nil, err
	}
	m, err := runMonitored(g.ctx, conn, func(ctx context.Context) (wire.Message, error) {
		return conn.roundTrip(ctx, st, nil)
	})
	m, err = conn.checkResponse(g.ctx, op, g.stream, m, err)
	_, err = expectResponse[*wire.OK](op, g.stream, m, err)
	if err != nil {
		st.abort()
		return nil, err
	}
	return st, nil
}

// closeStream ends the stream after the last settle. The broker responds to all settles, releases
// the remaining leases and then ends its side.
func (g *Group) closeStream(cs *consumerStream) {
	g.mu.Lock()
	if g.activeStream == cs {
		g.prefetchPaused = true
		g.updatePrefetchWindow()
		g.releasePrefetched()
		g.reportStartedAttempts()
		g.enqueueSettle(&settleRequest{op: wire.SettleClose})
		cs.closed = true
	}
	g.mu.Unlock()
	cs.closeSendingSides()
}

// readLoop processes deliveries and settle responses until the stream ends, and returns the reason.
func (g *Group) readLoop(cs *consumerStream, op string) (err error) {
	defer context.AfterFunc(g.ctx, func() { g.closeStream(cs) })()
	ctx, cancel := context.WithCancel(context.WithoutCancel(g.ctx))
	var follower sync.WaitGroup
	follower.Go(func() { g.followLeaders(ctx, cs) })
	if cs.direct != nil {
		err = g.readLinks(cs, op)
	} else {
		err = g.readFrames(cs, op)
	}
	cancel()
	follower.Wait()
	g.mu.Lock()
	defer g.mu.Unlock()
	g.activeStream = nil
	g.previousMemberIDs = append(g.previousMemberIDs, cs.memberID)
	if len(g.previousMemberIDs) > wire.MaxLeavesPerStream {
		g.previousMemberIDs = g.previousMemberIDs[1:] // The leases of the oldest stream expire first.
	}
	return err
}

// readFrames processes the frames of the transport of cs until it ends, and returns the reason.
func (g *Group) readFrames(cs *consumerStream, op string) error {
	defer cs.transport.releaseBuffer()
	defer cs.transport.monitorConsumer(&cs.settleFrames)()
	var brokerErr error
	var h wire.ConsumerHeader
	var publisher string
	for {
		head, body, err := cs.transport.readFrame()
		switch {
		case err != nil:
		case head.Flags == wire.FlagConsumer:
			err = h.Parse(body)
			if err == nil && h.IsNotice {
				g.handleNotice(&h)
			} else if err == nil && h.HasLoss {
				g.handleLoss(cmp.Or(cs.parent, cs), h.Shard, h.Loss)
			} else if err == nil && h.Status != 0 {
				err = g.handleShardStatus(cs, &h)
			} else if err == nil && h.DeliveryID == 0 {
				err = g.completeSettles(cs, int(h.SettledFrames), nil)
			}
		case head.Flags == 0:
			var m wire.Message
			m, err = wire.ParseMessage(body)
			rejected, isError := m.(*wire.Error)
			switch {
			case err != nil:
			case !isError:
				err = fmt.Errorf("unexpected message %q on a consumer stream", m.MessageType())
			default:
				var streamErr error
				streamErr, err = g.handleBrokerError(cs, op, rejected)
				brokerErr = cmp.Or(brokerErr, streamErr)
			}
		default:
			var e wire.Events
			if err := e.Parse(head.Flags, body); err != nil {
				cs.transport.abort()
				return undecodableEventsError(op, g.stream, err)
			}
			if publisher != string(e.Publisher) {
				publisher = string(e.Publisher)
			}
			cs.transport.recordDelivery()
			cs.transport.chunk.Retain()
			g.addDelivery(cmp.Or(cs.parent, cs), &h, &e, publisher)
		}
		if err != nil {
			cs.transport.abort()
			if brokerErr != nil {
				return brokerErr
			}
			if err == io.EOF {
				err = errNoResponse
			}
			return unavailableError(op, g.stream, err)
		}
	}
}

// addDelivery creates leases for the delivered records, queues them and wakes a reader.
func (g *Group) addDelivery(cs *consumerStream, h *wire.ConsumerHeader, e *wire.Events, publisher string) {
	now, n := g.clock.now(), int(e.Count)
	out := &groupDelivery{
		shard: h.Shard, id: h.DeliveryID, attempts: int(h.Attempts), baseOffset: e.BaseOffset,
		unreadEvents: *e, publisher: publisher, openLeases: n,
		group: g, leases: make([]lease, n), recordBytes: int64(len(e.Records)), arrivedAt: now, redelivered: h.Redelivered,
		sequence: h.Sequence, redriven: h.Redriven,
	}
	g.mu.Lock()
	grantedAfter := cs.grants.onDelivery(h.Shard, h.DeliveryID)
	if d := cs.direct; d != nil && int(h.Shard) < len(d.shards) {
		d.shards[h.Shard].claimedBytes += out.recordBytes
		grantedAfter = d.shards[h.Shard].claimedAt
	}
	// The bound of an idle consumer is old although its leases are new. Only a renewal can tell that from a late delivery.
	awaitsRenewal := now-grantedAfter > g.visibilityTimeout/2
	if awaitsRenewal {
		grantedAfter = now
	}
	for i := range out.leases {
		out.leases[i] = lease{
			delivery: out, offset: e.BaseOffset + Offset(i), expiresAt: grantedAfter + g.visibilityTimeout,
			renewUntil: now + maxAutoRenewDuration,
			memberID:   cs.memberID, open: true, awaitsRenewal: awaitsRenewal,
		}
	}
	g.receivedRecords += uint64(n)
	g.queuedBytes += out.recordBytes
	cs.receivedBytes += out.recordBytes
	g.heldDeliveries[out] = struct{}{}
	g.deliveryQueue = append(g.deliveryQueue, out)
	if h.Sequence < cs.revokedBelowSequence[h.Shard] {
		g.revokeDeliveries(h.Shard, cs.revokedBelowSequence[h.Shard])
	}
	g.dropDeletedRecords(out, cs.losses[h.Shard])
	if g.prefetchStopped {
		g.releasePrefetched()
	}
	g.prefetch.releaseSurplus()
	if awaitsRenewal {
		g.renewLeases(out, now)
	}
	g.unlockAndFlush(false)
	g.wakeReader()
}

// handleNotice processes a notice from the broker, which confirms that the group exists and may
// revoke deliveries after a seek.
func (g *Group) handleNotice(h *wire.ConsumerHeader) {
	g.mu.Lock()
	g.groupExists = g.groupExists || g.activeStream.confirmGroup(h)
	g.revokeDeliveries(h.Shard, h.RevokedBelowSequence)
	g.unlockAndFlush(false)
}
