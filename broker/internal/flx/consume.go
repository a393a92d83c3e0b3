package flx

import (
	"cmp"
	"math"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/netio/flow"
	"felix/netio/wire"
	"felix/wal/record"
)

// This file serves streaming consumers, a felix extension to FLX1 (see wire.GroupConsume). Each
// consumer has one client stream that carries the records of all shards, except for the direct
// consumers of consume_direct.go.
//
//	shard's loop        completes a shardWait when it has records, and offers the consumer a share
//	connection's loop   claims records from each ready shard in turn, while the client has capacity
//	a goroutine         reads claimed records that are large or only in the log
//	stream's reader     collects the settle frames of one read in a settleBatch
//	connection's loop   distributes the settles to the shards, and responds to the frames in order
//
// Leases outlive the stream, because the application may still be processing the records. They are
// released at the end of the stream only if the consumer has sent wire.SettleClose.

const (
	// maxConsumerRecords is the largest max_records that a consumer may request.
	maxConsumerRecords = 10_000
	// targetClaimBytes is the amount of record data that a consumer asks for in one claim. A claim
	// of more than twice this size is encoded by a goroutine instead of the event loop.
	targetClaimBytes = 256 << 10
)

// A consumer is a client stream that receives the records of a consumer group. It belongs to the
// connection's loop, except for the immutable fields, authorizedEpoch, unpostedSettles and readerDone.
type consumer struct {
	stream            *clientStream  // this field and the fields up to groupExists are immutable
	shards            []*shard.Shard // all shards of the consumed stream
	group             string
	shardMask         string // wire.GroupConsume.Shards
	memberID          uint32 // identifies this consumer's leases; random unless the client chose it
	visibilityTimeout time.Duration
	groupExists       bool // the client has attached before, so the group is not created
	// authorizedEpoch is the session's permission epoch at the last permission check.
	// Server.reauthorizeLoop owns it.
	authorizedEpoch uint64

	unpostedSettles *settleBatch // settles of the current read; owned by the stream's reader
	readerDone      atomic.Bool  // the consumer is no longer a member of its group

	shardWaits       []shardWait            // one for each shard
	readyShards      flow.Turns[*shardWait] // shards that have records
	claim            groupClaim             // at most one claim is in flight
	maxHeldRecords   int                    // limit on the records that the client holds at once
	deliveredRecords uint64                 // includes records that the client held before it reconnected
	finishedRecords  uint64                 // delivered records that the client has finished
	started          bool                   // delivery has started
	// the client holds a record that must be delivered alone, so delivery pauses until it finishes
	soloDeliveryInProgress bool
	stopped                bool // delivery has ended permanently
	isFailing              bool // see onPollFailed
	mustLeaveGroup         bool // the reader has stopped, and the shards have not been notified yet
	pendingShardLeaves     int  // shards that have not released the consumer's leases yet
	releaseLeasesOnClose   bool // the client has sent wire.SettleClose
	appliedLeaves          int  // see wire.MaxLeavesPerStream

	sentBytes uint64 // total size of the records in event frames
	// flow control limit from the client; no claim starts once sentBytes has reached it
	sendLimitBytes      uint64
	settleResponseCount uint64 // number of settle frames that have received a response

	pendingGroupCreates int                     // shards that have not created the group yet
	groupWatches        []*consumerShardRequest // the current watch of each shard; nil until the group exists

	pendingSettles []*settleBatch // batches without a response, oldest first
	inTransit      transitLeases
}

// A shardWait is a request that completes when a shard has records for a consumer. It claims no
// records itself. The shard's loop owns the embedded fields while it is in flight, and the
// connection's loop owns the other fields.
type shardWait struct {
	service.GroupOperation
	queue.Poll         // the operation's Request
	consumer           *consumer
	ignoresSoloRecords bool // the wait ignores records that must be delivered alone
	offerEnded         bool // the shard's offer was claimed or declined, so no records are set aside
	unclaimedRecords   int  // the part of the shard's offer that has not been claimed yet

	// The remaining fields are for direct consumers.
	offered           bool // the client may send a claim
	requestedRecords  int  // the size of the client's claim
	holdsOtherRecords bool // the client's claim must not receive a record that is delivered alone
}

// handleConsume serves a group_consume request, which turns the client stream into a consumer.
// Delivery starts when the client sends an empty settle frame.
func (h *groupHandler) handleConsume(m *wire.GroupConsume) error {
	st := h.stream
	c := &consumer{
		stream: st, group: m.Group, memberID: cmp.Or(m.MemberID, uint32(st.conn.server.randomUint64()), 1),
		sendLimitBytes: math.MaxUint64, deliveredRecords: min(m.HeldRecords, maxConsumerRecords),
		maxHeldRecords: int(min(m.MaxRecords, maxConsumerRecords+1)), visibilityTimeout: durationFromMillis(m.VisibilityMillis),
		groupExists: m.MustExist, shardMask: m.Shards,
	}
	c.inTransit.consumer = c
	rejected := c.route(m)
	if rejected != nil {
		e := st.toWireError(rejected)
		e.RequestID, e.HasRequestID = m.RequestID, true
		return st.outbox.reply(e)
	}
	h.consumer.Store(c)
	return st.outbox.reply(&wire.OK{})
}

// start begins delivery, after creating the group if necessary. Later calls have no effect.
func (c *consumer) start(l *core.Loop) {
	if c.started || c.stopped {
		return
	}
	c.started = true
	if c.groupExists {
		c.attachToGroup(l)
	} else {
		c.createGroup(l)
	}
}

// route validates and authorizes a group_consume request, reserves its shard waits and sets
// c.shards. It returns nil on success.
func (c *consumer) route(m *wire.GroupConsume) *rejection {
	st := c.stream
	if other := st.groupHandler.consumer.Load(); other != nil {
		return invalidRequest("this client stream already consumes group %s; open a new stream", other.group)
	}
	if st.draining.Load() {
		return errDraining
	}
	if err := record.CheckName("group", m.Group); err != nil {
		return invalidRequest("%v", err)
	}
	if c.maxHeldRecords < 1 || c.maxHeldRecords > maxConsumerRecords {
		return invalidRequest("max_records is %d; a consumer may hold 1 to %d records", m.MaxRecords, maxConsumerRecords)
	}
	s, rejected := st.router.resolve(&st.request.requiredPermissions, service.GroupSubresource(m.Group),
		[]byte(m.TenantID), []byte(m.Namespace), []byte(m.Stream))
	if rejected != nil {
		return rejected
	}
	if !s.Config.Durable {
		return nonDurableGroupRejection(m.Stream)
	}
	if err := service.CheckGroupDelay(s.Shards()[0], c.group, c.visibilityTimeout, 1); err != nil {
		return rejectionFor(err)
	}
	shards := s.Shards()
	// The command that added shards may not have reached this group yet, or may have been interrupted.
	if err := st.session.ExtendGroup(s, c.group); err != nil {
		return rejectionFor(err)
	}
	if rejected := checkShardMask(m, len(shards)); rejected != nil {
		return rejected
	}
	if rejected := st.reserveShardWaits(len(shards)); rejected != nil {
		return rejected // after a successful reservation, clientStream.serve releases the waits
	}
	c.shards = shards
	c.shardWaits = make([]shardWait, len(shards))
	c.authorizedEpoch = st.session.LastAuthorizedEpoch()
	for i, shard := range shards {
		c.shardWaits[i].consumer, c.shardWaits[i].Shard = c, shard
	}
	return nil
}

// submit sends the wait to its shard. If the argument is true, the wait ignores records that may be
// delivered only to a consumer that holds no other records.
func (w *shardWait) submit(l *core.Loop, ignoreSoloRecords bool) {
	c := w.consumer
	w.Poll = queue.Poll{Header: c.header(), MemberID: c.memberID, Wait: true, HoldsOtherRecords: ignoreSoloRecords}
	w.MustExist = true
	w.Request = &w.Poll
	w.ignoresSoloRecords = ignoreSoloRecords
	w.offerEnded = false
	c.dispatcher().SubmitGroupDeferred(l, &w.GroupOperation, w)
}

// OnComplete implements service.Completer. The shard has records, or the wait was canceled.
func (w *shardWait) OnComplete(l *core.Loop) {
	c := w.consumer
	w.unclaimedRecords = w.OfferedRecords
	switch {
	case c.stopped:
		w.declineOffer(l)
	case w.Outcome != model.Succeeded:
		c.onPollFailed(l, w.Shard, &w.Header)
	case c.isDirect():
		w.offer(0)
	default:
		c.readyShards.Add(w)
		c.claimNext(l)
	}
}

// cancel makes the wait complete if it is in flight.
func (w *shardWait) cancel(l *core.Loop) { w.consumer.dispatcher().CancelPoll(l, &w.GroupOperation) }

// declineOffer passes the records that the shard has set aside for a completed wait to other
// consumers. It does nothing if the wait is in flight or its offer has ended.
func (w *shardWait) declineOffer(l *core.Loop) {
	if !w.InFlight() && !w.offerEnded {
		w.offerEnded = true
		w.DeclineOffer(l)
	}
}

// dispatcher returns the dispatcher of the consumer's core.
func (c *consumer) dispatcher() *service.Dispatcher { return c.stream.conn.coreState.dispatcher }

// header returns the header for the consumer's requests, which are relayed to the leaders of their shards.
func (c *consumer) header() queue.Header {
	return queue.Header{Group: c.group, ForwardToLeader: true, CallerIdentity: c.stream.session.EncodedIdentity()}
}

// claimNext claims records from the next ready shard if the client has capacity for them. Otherwise
// it declines the shards' offers, so that other consumers get the records.
func (c *consumer) claimNext(l *core.Loop) {
	if c.isDirect() {
		c.claimRequested(l)
		return
	}
	if c.isFailing {
		return
	}
	heldRecords := int(c.deliveredRecords - c.finishedRecords)
	if heldRecords == 0 {
		c.soloDeliveryInProgress = false
		for i := range c.shardWaits {
			if w := &c.shardWaits[i]; w.ignoresSoloRecords {
				w.ignoresSoloRecords = false
				w.cancel(l)
			}
		}
	}
	switch {
	case !c.canClaim():
	case c.soloDeliveryInProgress || heldRecords >= c.maxHeldRecords || c.sentBytes >= c.sendLimitBytes:
		for i := range c.readyShards.Len() {
			c.readyShards.At(i).declineOffer(l)
		}
	default:
		w := c.readyShards.Next(l.Now())
		c.startClaim(l, min(c.maxHeldRecords-heldRecords, max(w.unclaimedRecords, 1)), heldRecords > 0)
	}
}

// canClaim reports whether a shard is ready and the client stream can take its records.
func (c *consumer) canClaim() bool {
	return !c.stopped && !c.claim.inFlight && c.readyShards.Len() > 0 && !c.stream.writer.writeBlocked
}

// startClaim claims up to maxRecords records from the first ready shard.
func (c *consumer) startClaim(l *core.Loop, maxRecords int, holdsOtherRecords bool) {
	claim := &c.claim
	claim.turn = c.readyShards.Take()
	w := claim.turn.Shard
	claim.shardWait, claim.inFlight = w, true
	claim.Poll = queue.Poll{
		Header: c.header(), MemberID: c.memberID, HoldsOtherRecords: holdsOtherRecords, Prefetch: true,
		Lease: c.visibilityTimeout, MaxRecords: maxRecords, MaxBytes: targetClaimBytes,
		PollResult: queue.PollResult{Claims: claim.Claims[:0]},
	}
	claim.MustExist = true
	claim.Request = &claim.Poll
	if !w.offerEnded {
		w.offerEnded = true
		claim.ClaimedOffer = w.OfferedRecords
	}
	claim.Shard = w.Shard
	c.dispatcher().SubmitGroupDeferred(l, &claim.GroupOperation, claim)
}

// A groupClaim is a request that leases records from a shard for a consumer. Each consumer reuses a
// single groupClaim. It belongs to the shard's loop until OnComplete, and then to the connection's
// loop or to fetchRecords. The next claim may overwrite it as soon as finishClaim has been called.
type groupClaim struct {
	service.GroupOperation
	queue.Poll   // the operation's Request
	shardWait    *shardWait
	turn         flow.Turn[*shardWait]
	inFlight     bool // owned by the connection's loop
	records      []queue.Record
	scratch      []byte // reused buffer for records with timestamps
	encodedBytes uint64 // encoded by appendFrames and not yet counted by finishClaim
}

// OnComplete implements service.Completer. It encodes the claimed records for the client.
func (claim *groupClaim) OnComplete(l *core.Loop) {
	c := claim.shardWait.consumer
	out := &c.stream.writer
	switch {
	case claim.Outcome != model.Succeeded:
		c.onPollFailed(l, claim.Shard, &claim.Header)
	case len(claim.Claims) == 0:
	case c.stopped || out.closed || out.sendFailed:
		claim.ReturnClaims(l)
	default:
		size := 0
		if !claim.NeedsDiskRead {
			claim.records = claim.RecordsInMemory(claim.records[:0])
			for i := range claim.records {
				size += len(claim.records[i].Payload)
			}
		}
		if claim.NeedsDiskRead || size > 2*targetClaimBytes || !claim.reserveOnLoop(size) {
			// safe: the reader does not exit before the consumer has left
			c.stream.conn.goroutines.Go(claim.fetchRecords)
			return
		}
		out.encodedResponses = claim.appendFrames(out.encodedResponses, claim.records)
		claim.Release()
	}
	claim.finishClaim(l, len(claim.records))
	clear(claim.records)
	claim.records = claim.records[:0]
}

// reserveOnLoop reserves the memory for a claim of the given size without waiting, and reports
// whether it did. A small claim needs no reservation.
func (claim *groupClaim) reserveOnLoop(sizeBytes int) bool {
	st := claim.shardWait.consumer.stream
	if sizeBytes <= maxOnLoopPollBytes {
		return true
	}
	if !st.shares.Responses.TryReserve(int64(sizeBytes)) {
		return false
	}
	st.writer.reservation.responseBytes += int64(sizeBytes)
	return true
}

// finishClaim is called after n claimed records have been encoded for the client. It updates the
// consumer's counters, resumes the shard's turn or resubmits its wait, and starts the next claim.
func (claim *groupClaim) finishClaim(l *core.Loop, n int) {
	c := claim.shardWait.consumer
	claim.inFlight = false
	c.deliveredRecords += uint64(n)
	c.sentBytes += claim.encodedBytes
	claim.encodedBytes = 0
	c.soloDeliveryInProgress = c.soloDeliveryInProgress || claim.SoloDeliveryReserved
	if n > 0 {
		c.stream.conn.coreState.queueResponses(c.stream)
		if len(c.stream.writer.encodedResponses) > targetClaimBytes {
			c.stream.writer.flush()
		}
	}
	if c.stopped {
		c.leaveIfIdle(l)
		return
	}
	if n > 0 {
		c.inTransit.add(l, claim)
	}
	claim.shardWait.unclaimedRecords -= n
	switch {
	case c.isDirect():
		claim.endRequestedClaim(l, n)
	case claim.leavesOfferedRecords(n):
		c.readyShards.Resume(claim.turn, n)
	default:
		claim.shardWait.submit(l, claim.SoloDeliveryPending)
	}
	c.claimNext(l)
}

// leavesOfferedRecords reports whether the shard probably has more records after a claim that has delivered n.
// The next claim then needs no wait. The rest of the offer is not reserved, so that claim may find nothing.
func (claim *groupClaim) leavesOfferedRecords(n int) bool {
	return n == claim.MaxRecords && claim.shardWait.unclaimedRecords > 0 &&
		!claim.SoloDeliveryPending && !claim.SoloDeliveryReserved
}

// appendFrames encodes claimed records and appends them to dst. Consecutive records with the same
// metadata share one consumer header and one event frame.
func (claim *groupClaim) appendFrames(dst []byte, records []queue.Record) []byte {
	for len(records) > 0 {
		first, n := &records[0], 0
		claim.scratch = claim.scratch[:0]
		for ; n < len(records) && len(claim.scratch) < eventWriteBytes; n++ {
			r := &records[n]
			if r.Attempts != first.Attempts || r.Publisher != first.Publisher || r.HasAttributes != first.HasAttributes ||
				r.Offset != first.Offset+record.Offset(n) || n > 0 && r.Offset == claim.FirstNewOffset ||
				r.IsRedriven != first.IsRedriven {
				break
			}
			claim.scratch = wire.AppendTimedRecord(claim.scratch, uint64(max(r.AppendMicros, 0)), r.Payload)
		}
		e := wire.Events{
			Flags:      wire.EventsHeadFlags | wire.FlagEventTimestamps | wire.FlagEventPublisher,
			BaseOffset: first.Offset, Count: uint32(n), Records: claim.scratch, Publisher: []byte(first.Publisher),
		}
		if first.HasAttributes {
			e.Flags |= wire.FlagEventAttributes
		}
		dst = wire.AppendConsumerHeader(dst, wire.ConsumerHeader{
			DeliveryID: claim.DeliveryID, Shard: claim.Shard.Index(), Attempts: first.Attempts,
			Redelivered: first.Offset < claim.FirstNewOffset, Sequence: claim.DeliverySequence,
			Redriven: first.IsRedriven && claim.shardWait.consumer.stream.features.Has(wire.FeatureGroupLoss),
		})
		claim.encodedBytes += uint64(len(claim.scratch))
		dst = wire.AppendEvents(dst, &e)
		records = records[n:]
	}
	if cap(claim.scratch) > 2*targetClaimBytes {
		claim.scratch = nil
	}
	return dst
}

// fetchRecords reads and encodes claimed records that are large or only in the log, and passes the
// frames to the connection's loop. It runs on a goroutine of its own.
func (claim *groupClaim) fetchRecords() {
	st := claim.shardWait.consumer.stream
	memoryFor := func(records []queue.Record) (bytes int64) {
		for i := range records {
			bytes += int64(len(records[i].Payload) + recordOverheadBytes)
		}
		return 2 * bytes // the records and their frames
	}
	clear(claim.records)
	claim.records = claim.records[:0]
	records, reservedBytes, err := st.shares.ReadClaims(st.send.Context(), &claim.Poll,
		targetClaimBytes, record.LengthPrefixBytes, memoryFor)
	frames := claim.appendFrames(nil, records)
	recordCount := len(records)
	claim.Release()
	reservedBytes = st.resizeReservation(reservedBytes, len(frames))
	_ = st.conn.loop.PostOffCore(core.Func(func(l *core.Loop) {
		if err != nil {
			claim.shardWait.consumer.fail(logReadRejection(err))
		}
		st.writer.appendEncoded(frames)
		st.writer.reservation.responseBytes += reservedBytes
		claim.finishClaim(l, recordCount)
	}))
}

// fail stops delivery, sends the client an error and stops reading the stream.
func (c *consumer) fail(cause *rejection) {
	if c.stopped {
		return
	}
	c.stopped = true
	out := &c.stream.writer
	out.encodedResponses = wire.AppendMessage(out.encodedResponses, c.stream.toWireError(cause))
	c.stream.conn.coreState.queueResponses(c.stream)
	// the responses of this pass may have been written already
	c.stream.conn.loop.WakeOffCore()
	c.stream.recv.CancelRead()
}

// onReaderDone stops the consumer and cancels its waiting requests. The stream's reader calls it
// when it has stopped reading.
func (c *consumer) onReaderDone() {
	c.readerDone.Store(true)
	c.stream.pendingRequests.addRequest()
	c.stream.outbox.enqueue(core.Func(func(l *core.Loop) {
		c.stopped = true
		c.mustLeaveGroup = true
		l.Disarm(&c.inTransit.timer)
		for i, watch := range c.groupWatches {
			if c.consumes(i) {
				c.shardWaits[i].cancel(l)
				c.shardWaits[i].declineOffer(l)
				watch.cancel(l)
			}
		}
		c.leaveIfIdle(l)
	}))
}

// leaveIfIdle notifies the shards that the consumer is gone, provided that the reader has stopped
// and no claim or settle is in flight. It waits for the shards only if they have leases to release.
func (c *consumer) leaveIfIdle(l *core.Loop) {
	if !c.mustLeaveGroup || c.claim.inFlight || len(c.pendingSettles) > 0 {
		return
	}
	c.mustLeaveGroup = false
	if c.releaseLeasesOnClose {
		c.pendingShardLeaves = c.consumedShardCount()
		c.sendToAllShards(l, queue.Leave, c.memberID, service.CompleterFunc(c.onShardLeft))
		return
	}
	c.sendToAllShards(l, queue.Disconnect, c.memberID, nil)
	c.finishLeave()
}

// sendToAllShards sends a request about a group member to every consumed shard. done may be nil if a failure
// would only delay a redelivery.
func (c *consumer) sendToAllShards(l *core.Loop, op queue.MemberOp, member uint32, done service.Completer) {
	for i, sh := range c.shards {
		if !c.consumes(i) {
			continue
		}
		request := &queue.Member{Header: c.header(), Op: op, MemberID: member}
		if op == queue.Disconnect { // The broker reports a disconnection even if the client has lost its permission.
			request.CallerIdentity = nil
		}
		c.dispatcher().SubmitGroupDeferred(l, &service.GroupOperation{Request: request, Shard: sh}, done)
	}
}

// onShardLeft is called when a shard has released the leases of the leaving consumer.
func (c *consumer) onShardLeft(*core.Loop) {
	c.pendingShardLeaves--
	if c.pendingShardLeaves == 0 {
		c.finishLeave()
	}
}

// finishLeave allows the stream to close after the consumer has left its group. It releases the
// pending request with which onReaderDone kept the stream open.
func (c *consumer) finishLeave() {
	c.stream.pendingRequests.release(writeReservation{responseCount: 1})
	c.stream.conn.coreState.queueResponses(c.stream)
	c.stream.conn.loop.WakeOffCore()
}

// A settleBatch holds the settle frames that arrived in one read from a consumer's stream. The
// stream's reader builds the batch, and the connection's loop owns it once it is posted.
type settleBatch struct {
	consumer            *consumer
	frameRejections     []*rejection // one per frame; nil if the frame succeeded
	finishedRecords     uint64       // the client's count of finished records, from the last frame
	startsDelivery      bool         // an empty frame signalled that the client is ready for records
	controls            settleControls
	shardSettles        []*shardSettle
	pendingShardSettles int // parts that their shard has not completed yet

	recordCount    int   // total number of records in the admitted frames
	reservedRanges int64 // ranges charged to the connection and the broker; see admit
}

// A shardSettle is the part of a settleBatch that goes to one shard. It holds either a list of
// settlements or a single dead letter.
type shardSettle struct {
	service.GroupOperation
	queue.SettleBatch // the operation's Request, unless that is a dead letter
	batch             *settleBatch
	frameIndexes      []int // for each settlement, the index of its frame in the batch
}

var settleOps = [...]queue.SettleOp{
	wire.SettleAck: queue.Ack, wire.SettleNack: queue.Nack, wire.SettleDeadLetter: queue.DeadLetter,
	wire.SettleExtend: queue.Extend, wire.SettleStart: queue.StartAttempt,
	wire.SettleRelease: queue.ReleasePrefetched,
}

// settleControls holds the operations of a settleBatch that configure the consumer instead of
// settling records: wire.SettleSetPrefetchLimit, wire.SettleLeave and wire.SettleClose. The latest
// limit wins.
type settleControls struct {
	sendLimitBytes       uint64
	hasSendLimit         bool
	maxHeldRecords       int      // 0 keeps the current limit
	previousMemberIDs    []uint32 // the members that wire.SettleLeave names
	releaseLeasesOnClose bool
	shardControls        []wire.Settle // all wire.SettleClaim and wire.SettleDecline operations, in order
}

// extract stores the control operations from settles in c and returns the remaining entries. It
// filters the slice in place.
func (c *settleControls) extract(settles []wire.Settle) []wire.Settle {
	rest := settles[:0]
	for _, s := range settles {
		switch s.Op {
		case wire.SettleSetPrefetchLimit:
			c.sendLimitBytes = uint64(s.From)
			c.hasSendLimit = true
			c.maxHeldRecords = cmp.Or(int(min(s.RecordCount, maxConsumerRecords)), c.maxHeldRecords)
		case wire.SettleLeave:
			if id := uint32(s.From); id != 0 && len(c.previousMemberIDs) < wire.MaxLeavesPerStream {
				c.previousMemberIDs = append(c.previousMemberIDs, id)
			}
		case wire.SettleClose:
			c.releaseLeasesOnClose = true
		case wire.SettleClaim, wire.SettleDecline:
			c.shardControls = append(c.shardControls, s)
		default:
			rest = append(rest, s)
		}
	}
	return rest
}

// applyControls applies the control operations of a settleBatch. It limits the leaves, because each
// leave costs a request to every shard.
func (c *consumer) applyControls(l *core.Loop, s *settleControls) {
	if s.hasSendLimit {
		c.sendLimitBytes = s.sendLimitBytes
		c.maxHeldRecords = cmp.Or(s.maxHeldRecords, c.maxHeldRecords)
	}
	for _, id := range s.previousMemberIDs {
		if c.appliedLeaves < wire.MaxLeavesPerStream {
			c.appliedLeaves++
			c.sendToAllShards(l, queue.ReleaseAllPrefetched, id, nil)
		}
	}
	c.releaseLeasesOnClose = c.releaseLeasesOnClose || s.releaseLeasesOnClose
	c.applyShardControls(l, s.shardControls)
}

// handleSettle parses and validates a settle frame, and adds it to the consumer's open batch.
func (h *groupHandler) handleSettle(body []byte) error {
	st := h.stream
	c := h.consumer.Load()
	if c == nil {
		return st.outbox.reject(wire.CodeInvalidRequest, "received a settle frame before group_consume")
	}
	rejected := c.checkSettleBytes(len(body))
	if rejected != nil {
		body = body[:wire.SettleFrameBodyBytes(1)] // the count of finished records is still valid
	}
	var few [4]wire.Settle
	settles, done, err := wire.ParseSettles(few[:0], body)
	if err != nil {
		st.reader.reportMalformed(err)
		st.outbox.reject(wire.CodeInvalidRequest, err.Error())
		return errEndStream
	}
	if c.unpostedSettles != nil && c.unpostedSettles.recordCount+len(c.unpostedSettles.controls.shardControls) >= maxSettleRecords {
		st.outbox.flush() // limits the work of one task on a shard's loop
	}
	if c.unpostedSettles == nil {
		c.unpostedSettles = &settleBatch{consumer: c}
	}
	st.pendingRequests.addRequest()
	s := c.unpostedSettles
	s.finishedRecords = done
	s.startsDelivery = s.startsDelivery || len(settles) == 0
	settles = s.controls.extract(settles)
	if rejected == nil {
		rejected = c.validateSettles(settles)
	}
	if rejected == nil {
		rejected = s.admit(settles)
	}
	s.frameRejections = append(s.frameRejections, rejected)
	if rejected == nil {
		for i := range settles {
			s.add(&settles[i], len(s.frameRejections)-1)
		}
	}
	return nil
}

// validateSettles rejects a frame that has an invalid shard, range, delivery ID or delay.
func (c *consumer) validateSettles(settles []wire.Settle) *rejection {
	for i := range settles {
		s := &settles[i]
		switch {
		case int(s.Shard) >= len(c.shards):
			return invalidRequest("group %s: shard %d is out of range: the stream has %d shards",
				c.group, s.Shard, len(c.shards))
		case s.RecordCount == 0 || s.RecordCount > queue.MaxPollRecords:
			return invalidRequest("group %s: a settle names %d records; it must name 1 to %d", c.group, s.RecordCount,
				queue.MaxPollRecords)
		case s.From > math.MaxUint64-record.Offset(s.RecordCount):
			return invalidRequest("group %s: a settle of %d records from offset %d ends beyond the largest offset",
				c.group, s.RecordCount, s.From)
		case s.DeliveryID == 0:
			return invalidRequest("group %s: the settle of offset %d has no delivery ID", c.group, s.From)
		}
		minDelay := time.Duration(0)
		if s.Op == wire.SettleExtend {
			minDelay = time.Millisecond
		}
		delay := durationFromMillis(uint64(s.DelayMillis))
		if rejected := rejectionFor(service.CheckGroupDelay(c.shards[0], c.group, delay, minDelay)); rejected != nil {
			return rejected
		}
		if s.Op == wire.SettleNack {
			if rejected := rejectionFor(service.CheckNackDelay(c.shards[0], c.group, delay)); rejected != nil {
				return rejected
			}
		}
	}
	return nil
}

// add appends a settle to the batch's part for its shard. frame is the index of the settle's frame
// in the batch.
func (s *settleBatch) add(m *wire.Settle, frame int) {
	c, op, sh := s.consumer, settleOps[m.Op], s.consumer.shards[m.Shard]
	part := func() *shardSettle {
		p := &shardSettle{batch: s}
		p.Shard = sh
		p.Header = c.header()
		p.Request = &p.SettleBatch
		s.shardSettles = append(s.shardSettles, p)
		return p
	}
	to := m.From + record.Offset(m.RecordCount)
	if op == queue.DeadLetter {
		p := part()
		p.Request = &queue.Settle{Header: p.Header, Op: op, Offset: m.From, DeliveryID: m.DeliveryID, Resent: m.Resent}
		p.frameIndexes = []int{frame}
		return
	}
	var p *shardSettle // only the shard's newest part may be extended, to preserve order
	for i := len(s.shardSettles) - 1; i >= max(len(s.shardSettles)-len(c.shards), 0) && p == nil; i-- {
		if s.shardSettles[i].Shard == sh {
			p = s.shardSettles[i]
		}
	}
	if p == nil || p.Settlements == nil {
		p = part()
	}
	p.frameIndexes = append(p.frameIndexes, frame)
	p.Settlements = append(p.Settlements, queue.Settlement{
		Op: op, MemberID: c.memberID, DeliveryID: m.DeliveryID, From: m.From, To: to,
		Delay: durationFromMillis(uint64(m.DelayMillis)), Resent: m.Resent,
	})
}

// Run implements core.Task. It submits the batch's parts to their shards, on the connection's loop.
func (s *settleBatch) Run(l *core.Loop) {
	c := s.consumer
	c.finishedRecords = min(max(c.finishedRecords, s.finishedRecords), c.deliveredRecords)
	c.pendingSettles = append(c.pendingSettles, s)
	s.pendingShardSettles = len(s.shardSettles)
	for _, p := range s.shardSettles {
		c.inTransit.removeReceived(p)
		c.dispatcher().SubmitGroupDeferred(l, &p.GroupOperation, p)
	}
	c.applyControls(l, &s.controls)
	if s.startsDelivery {
		c.start(l)
	}
	c.claimNext(l)
	c.respondToSettles()
}

// OnComplete implements service.Completer. It stores the error of each failed settlement as the
// result of the frame that contained it.
func (p *shardSettle) OnComplete(l *core.Loop) {
	s := p.batch
	for i, frame := range p.frameIndexes {
		r := &p.Request.Head().Status
		if r.Outcome == model.Succeeded && p.Settlements != nil {
			r = p.Settlements[i].Rejected
		}
		if r == nil || r.Outcome == model.Succeeded {
			continue
		}
		// A stale claim means that the other records are settled, so any other failure replaces it.
		// Further stale claims are skipped, because a frame may have thousands of them.
		first, isStale := s.frameRejections[frame], r.Outcome == model.StaleClaim || r.Outcome == model.NotDelivered
		if first == nil || first.code == wire.CodeStaleClaim && !isStale {
			s.frameRejections[frame] = rejectionFor(service.GroupError(p.Shard, p.Group, r))
		}
	}
	s.pendingShardSettles--
	s.consumer.respondToSettles()
	s.consumer.leaveIfIdle(l)
}

// respondToSettles encodes the responses for the completed batches at the head of the queue.
// Consecutive successful frames share one response.
func (c *consumer) respondToSettles() {
	n := 0
	out := &c.stream.writer
	for ; n < len(c.pendingSettles) && c.pendingSettles[n].pendingShardSettles == 0; n++ {
		c.pendingSettles[n].release()
		settled := uint32(0)
		flushSettled := func() {
			if settled > 0 {
				header := wire.ConsumerHeader{SettledFrames: settled}
				out.encodedResponses = wire.AppendConsumerHeader(out.encodedResponses, header)
				settled = 0
			}
		}
		for _, rejected := range c.pendingSettles[n].frameRejections {
			c.settleResponseCount++
			if rejected == nil {
				settled++
				continue
			}
			flushSettled()
			e := c.stream.toWireError(rejected)
			e.RequestID, e.HasRequestID = c.settleResponseCount, true
			out.encodedResponses = wire.AppendMessage(out.encodedResponses, e)
		}
		flushSettled()
		out.reservation.responseCount += int32(len(c.pendingSettles[n].frameRejections)) - 1
		c.stream.writer.onResponseQueued(0)
	}
	c.pendingSettles = append(c.pendingSettles[:0], c.pendingSettles[n:]...)
}
