package flx

import (
	"cmp"
	"math"
	"time"

	"felix/broker/inner/service"
	"felix/broker/inner/shard"
	"felix/core"
	"felix/netio/wire"
	"felix/wal/record"
)

// This file serves felix's own consumers of groups (wire/consumer.go): a stream each, with the records of all shards.
//
//	shard's loop      a wait that is over says that the shard has work, and what the consumer's part of it is
//	session's loop    claims from one such shard after the other, as long as the client may hold more
//	a goroutine       reads what is in the log, or large
//	reader            settles of one read go on together
//	session's loop    shares them out to the shards, and answers them in order
//
// Leases outlive the stream, because the program may still be working on the records. Only a consumer that has sent
// wire.SettleClose releases them when its stream ends.

const (
	// maxConsumerRecords bounds what a consumer may hold.
	maxConsumerRecords = 10_000
	// consumerBytes is about what one claim brings, and what a loop encodes by itself.
	consumerBytes = 256 << 10
	// maxRecordBytes is the largest record that fits an event frame of a consumer.
	maxRecordBytes = wire.MaxFrameBytes - 1024
)

// A consumer is a client's stream that works off a group. Its session's loop owns it, but for what is fixed and for
// settling.
type consumer struct {
	stream     *clientStream  // fixed, as is what follows
	shards     []*shard.Shard // of the stream that it works off
	group      string
	member     uint32 // random: whatever has this number is held over this stream
	most       int    // records that the client holds at a time
	visibility time.Duration
	existing   bool   // the client has been attached to the group, so the group is not created
	judged     uint64 // epoch of its session for which it may consume; owned by Server.judge once it has begun

	settling *settleRun // of the present read; the reader's

	waits    []shardWait  // one for each shard
	ready    []*shardWait // shards that have work, in turn
	claim    groupClaim   // at most one is on its way
	handed   uint64       // records, with those that the client held before
	done     uint64       // of these the client has done with
	begun    bool         // it gets records
	apart    bool         // it gets nothing before it has done with all
	over     bool         // it gets nothing more
	ended    bool         // nothing more is read, and the shards have not been notified yet
	leaving  int          // shards that have not taken back what it holds
	closing  bool         // the client has sent wire.SettleClose
	replaced bool         // the client has sent wire.SettleLeave

	sentBytes   uint64 // of records in event frames
	windowBytes uint64 // no claim starts once sentBytes has reached this value
	responses   uint64 // number of settle frames that have received a response

	creating int             // shards that have not created the group yet
	watches  []*shardRequest // the current watch of each shard; nil until the group exists

	asked []*settleRun // that have no answer, oldest first
}

// A shardWait waits until a shard has work. Its shard's loop has it while it waits.
type shardWait struct {
	service.GroupOperation
	consumer *consumer
	others   bool // it is not for records that are handed out alone; the session's
	passed   bool // the client has no room, and the shard has been told; the session's
}

// handleConsume makes the stream that of a consumer.
func (h *groupHandler) handleConsume(m *wire.GroupConsume) error {
	st := h.stream
	c := &consumer{
		stream: st, group: m.Group, member: cmp.Or(m.Member, uint32(st.conn.server.random()), 1),
		windowBytes: math.MaxUint64, handed: min(m.HeldRecords, maxConsumerRecords),
		most: int(min(m.MaxRecords, maxConsumerRecords+1)), visibility: millis(m.VisibilityMillis),
		existing: m.Existing,
	}
	refused := c.route(m)
	if refused != nil {
		e := st.errorFor(refused)
		e.RequestID, e.HasRequestID = m.RequestID, true
		return st.outbox.reply(e)
	}
	h.consumer.Store(c)
	return st.outbox.reply(&wire.OK{})
}

// begin has records come.
func (c *consumer) begin(l *core.Loop) {
	if c.begun || c.over {
		return
	}
	c.begun = true
	if c.existing {
		c.attach(l)
	} else {
		c.createGroup(l)
	}
}

// route finds the shards, or says why the client cannot consume.
func (c *consumer) route(m *wire.GroupConsume) *refusal {
	st := c.stream
	if other := st.groups.consumer.Load(); other != nil {
		return invalid("the stream consumes group %s already; open another one", other.group)
	}
	if st.drained.Load() {
		return errDraining
	}
	if err := record.CheckName("group", m.Group); err != nil {
		return invalid("%v", err)
	}
	if c.most < 1 || c.most > maxConsumerRecords {
		return invalid("max_records is %d; a consumer may hold 1 to %d records", m.MaxRecords, maxConsumerRecords)
	}
	s, refused := st.router.resolve(&st.request.required, service.GroupSubresource(m.Group), []byte(m.TenantID), []byte(m.Namespace), []byte(m.Stream))
	if refused != nil {
		return refused
	}
	if !s.Config.Durable {
		return inMemory(m.Stream)
	}
	if refused := checkDelay(s.Shards[0], c.group, c.visibility, 1); refused != nil {
		return refused
	}
	if refused := st.conn.reserveShardWaits(len(s.Shards)); refused != nil {
		return refused // after a successful reservation, stream.read releases the waits
	}
	c.shards, c.waits, c.judged = s.Shards, make([]shardWait, len(s.Shards)), st.session.ResolvedEpoch()
	for i, shard := range s.Shards {
		c.waits[i].consumer, c.waits[i].Shard = c, shard
	}
	return nil
}

// checkDelay refuses a time that is below the least one or above what groups allow.
func checkDelay(s *shard.Shard, group string, d, least time.Duration) *refusal {
	if most := s.GroupLimits().MaxVisibility; d < least || d > most {
		return invalid("group %s: records may be held or delayed for up to %v, not for %v", group, most, d)
	}
	return nil
}

// wait asks the shard to say when it has work.
func (w *shardWait) wait(l *core.Loop, others bool) {
	c := w.consumer
	w.GroupRequest = shard.GroupRequest{
		Op: shard.GroupPoll, Group: c.group, Member: c.member, Wait: true, Busy: others, Relay: true,
		MustExist: true,
	}
	w.others, w.passed = others, false
	c.dispatcher().SubmitGroupDeferred(l, &w.GroupOperation, w)
}

// OnComplete implements service.Completer. The shard has records, or the wait was canceled.
func (w *shardWait) OnComplete(l *core.Loop) {
	c := w.consumer
	switch {
	case c.over:
	case w.Outcome != shard.Succeeded:
		c.fail(groupRefusal(w.Shard, &w.GroupRequest))
	default:
		c.ready = append(c.ready, w)
		c.next(l)
	}
}

// end cancels the wait, or passes the records that the shard has offered to other consumers.
func (w *shardWait) end(l *core.Loop) { w.consumer.dispatcher().CancelPoll(l, &w.GroupOperation) }

// dispatcher returns the dispatcher of the consumer's core.
func (c *consumer) dispatcher() *service.Dispatcher { return c.stream.conn.coreState.dispatcher }

// next claims records, if there are some and the client may hold more.
func (c *consumer) next(l *core.Loop) {
	holds := int(c.handed - c.done)
	if holds == 0 {
		c.apart = false
		for i := range c.waits {
			if w := &c.waits[i]; w.others {
				w.others = false
				w.end(l)
			}
		}
	}
	switch {
	case c.over || c.claim.busy || len(c.ready) == 0 || c.stream.writer.waiting:
	case c.apart || holds >= c.most || c.sentBytes >= c.windowBytes:
		for _, w := range c.ready {
			if !w.passed {
				w.passed = true
				w.end(l)
			}
		}
	default:
		w := c.ready[0]
		c.ready = append(c.ready[:0], c.ready[1:]...)
		a := &c.claim
		a.wait, a.Shard, a.busy = w, w.Shard, true
		a.GroupRequest = shard.GroupRequest{
			Op: shard.GroupPoll, Group: c.group, Member: c.member, Busy: holds > 0, Delay: c.visibility,
			MaxRecords: min(c.most-holds, max(w.Offered, 1)), MaxBytes: consumerBytes, Claims: a.Claims[:0],
			Relay: true, Prefetch: true, MustExist: true,
		}
		if !w.passed {
			a.Offered = w.Offered
		}
		c.dispatcher().SubmitGroupDeferred(l, &a.GroupOperation, a)
	}
}

// A groupClaim is records on their way from a shard to a consumer.
type groupClaim struct {
	service.GroupOperation
	wait    *shardWait
	busy    bool // it is on its way; the session's
	records []shard.GroupRecord
	timed   []byte // scratch
	bytes   uint64 // of the records that append has encoded and arrived has not counted yet
}

// OnComplete implements service.Completer. It encodes the claimed records for the client.
func (a *groupClaim) OnComplete(l *core.Loop) {
	c := a.wait.consumer
	out := &c.stream.writer
	switch {
	case a.Outcome != shard.Succeeded:
		c.fail(groupRefusal(a.Shard, &a.GroupRequest))
	case len(a.Claims) == 0:
	case c.over || out.over || out.broken:
		a.Return(l)
	default:
		size := 0
		if !a.NeedsRead {
			a.records = a.RecordsInMemory(a.records[:0])
			for i := range a.records {
				size += len(a.records[i].Payload)
			}
		}
		if a.NeedsRead || size > 2*consumerBytes {
			c.stream.conn.goroutines.Go(a.fetch) // the stream's reader is there, or waits for the consumer to leave
			return
		}
		out.encoded = a.append(out.encoded, a.records)
		a.Release()
	}
	a.arrived(l, len(a.records))
	clear(a.records)
	a.records = a.records[:0]
}

// arrived goes on when the client has n records more.
func (a *groupClaim) arrived(l *core.Loop, n int) {
	c := a.wait.consumer
	a.busy = false
	c.handed += uint64(n)
	c.sentBytes += a.bytes
	a.bytes = 0
	most := c.shards[0].GroupLimits().MaxAttempts
	c.apart = c.apart || a.SoloReserved || n == 1 && a.Claims[0].Attempts > 1 && int(a.Claims[0].Attempts) >= most
	if n > 0 {
		c.stream.conn.coreState.queueResponses(c.stream)
		if len(c.stream.writer.encoded) > consumerBytes {
			c.stream.writer.flush()
		}
	}
	if c.over {
		c.leave(l)
		return
	}
	a.wait.wait(l, a.SoloPending)
	c.next(l)
}

// append appends the frames for records that the claim has brought to dst.
func (a *groupClaim) append(dst []byte, records []shard.GroupRecord) []byte {
	for len(records) > 0 {
		first, n := &records[0], 0
		a.timed = a.timed[:0]
		for ; n < len(records) && len(a.timed) < eventWriteBytes; n++ {
			r := &records[n]
			if r.Attempts != first.Attempts || r.Publisher != first.Publisher || r.Attributed != first.Attributed ||
				r.Offset != first.Offset+record.Offset(n) || n > 0 && r.Offset == a.FirstNew {
				break
			}
			a.timed = wire.AppendTimedRecord(a.timed, uint64(max(r.AppendMicros, 0)), r.Payload)
		}
		e := wire.Events{
			Flags: wire.EventsHeadFlags | wire.FlagEventTimestamps | wire.FlagEventPublisher,
			Base:  first.Offset, Count: uint32(n), Records: a.timed, Publisher: []byte(first.Publisher),
		}
		if first.Attributed {
			e.Flags |= wire.FlagEventAttributes
		}
		dst = wire.AppendConsumerHeader(dst, wire.ConsumerHeader{
			Delivery: a.Delivery, Shard: a.Shard.Index(), Attempts: first.Attempts,
			Redelivered: first.Offset < a.FirstNew, Sequence: a.Sequence,
		})
		a.bytes += uint64(len(a.timed))
		dst = wire.AppendEvents(dst, &e)
		records = records[n:]
	}
	if cap(a.timed) > 2*consumerBytes {
		a.timed = nil
	}
	return dst
}

// fetch brings records that are large or in the log.
func (a *groupClaim) fetch() {
	st := a.wait.consumer.stream
	held := st.conn.server.beginFetch(st.send.Context(), 2*consumerBytes)
	records, err := a.RecordsOffCore(a.records[:0], consumerBytes, record.LengthPrefixBytes)
	if len(records) == 1 && len(records[0].Payload) > maxRecordBytes {
		a.RejectOversizedOffCore(&records[0])
		records = nil
	}
	frames := a.append(nil, records)
	clear(records)
	a.records = records[:0]
	a.Release()
	st.conn.server.endFetch(held, int64(len(frames)))
	_ = st.conn.loop.PostOffCore(core.Func(func(l *core.Loop) {
		if err != nil {
			a.wait.consumer.fail(unreadableLog(err))
		}
		st.writer.encoded = append(st.writer.encoded, frames...)
		st.writer.calls.pages += int64(len(frames))
		a.arrived(l, len(records))
	}))
}

// fail ends the stream with an error.
func (c *consumer) fail(why *refusal) {
	if c.over {
		return
	}
	c.over = true
	out := &c.stream.writer
	out.encoded = wire.AppendMessage(out.encoded, c.stream.errorFor(why))
	c.stream.conn.coreState.queueResponses(c.stream)
	c.stream.conn.loop.WakeOffCore() // answers of this pass may have left
	c.stream.recv.CancelRead()
}

// end is called when nothing more is read from the client.
func (c *consumer) end() {
	c.stream.pending.add()
	c.stream.outbox.enqueue(core.Func(func(l *core.Loop) {
		c.over = true
		c.ended = true
		for i, watch := range c.watches {
			c.waits[i].end(l)
			watch.end(l)
		}
		c.leave(l)
	}))
}

// leave notifies the shards that the consumer is gone, once nothing more is read and no claim or settle is in flight.
// It waits for them only if they have leases to release.
func (c *consumer) leave(l *core.Loop) {
	if !c.ended || c.claim.busy || len(c.asked) > 0 {
		return
	}
	c.ended = false
	if c.closing {
		c.leaving = len(c.shards)
		c.askShards(l, shard.GroupLeave, c.member, service.CompleterFunc(c.onShardLeft))
		return
	}
	c.askShards(l, shard.GroupDisconnect, c.member, nil)
	c.left()
}

// askShards sends a request about a member to every shard. done is nil if a failure would only delay
// a redelivery.
func (c *consumer) askShards(l *core.Loop, op shard.GroupOp, member uint32, done service.Completer) {
	for _, sh := range c.shards {
		request := shard.GroupRequest{Op: op, Group: c.group, Member: member, Relay: true}
		c.dispatcher().SubmitGroupDeferred(l, &service.GroupOperation{GroupRequest: request, Shard: sh}, done)
	}
}

// onShardLeft is called when a shard has released the leases of the leaving consumer.
func (c *consumer) onShardLeft(*core.Loop) {
	c.leaving--
	if c.leaving == 0 {
		c.left()
	}
}

// left lets the stream end.
func (c *consumer) left() {
	c.stream.pending.release(callDebt{answers: 1})
	c.stream.conn.coreState.queueResponses(c.stream)
	c.stream.conn.loop.WakeOffCore()
}

// A settleRun is what one read has brought of a consumer's settles. The session's loop owns it once it is posted.
type settleRun struct {
	consumer *consumer
	refused  []*refusal // by frame; nil for what is carried out
	done     uint64     // what the last frame says
	begins   bool       // the client has said what it had to of earlier records
	controls settleControls
	parts    []*settlePart
	left     int // parts without an answer

	records  int   // named by the admitted frames
	reserved int64 // ranges charged to the connection and the broker; see admit
}

// A settlePart is what goes to one shard: settles, or one dead letter.
type settlePart struct {
	service.GroupOperation
	settling *settleRun
	frames   []int // of each settle
}

var settleOps = [...]shard.GroupOp{
	wire.SettleAck: shard.GroupAck, wire.SettleNack: shard.GroupNack, wire.SettleDeadLetter: shard.GroupDeadLetter,
	wire.SettleExtend: shard.GroupExtend, wire.SettleStart: shard.GroupStart,
	wire.SettleRelease: shard.GroupRelease,
}

// settleControls holds the latest control operation of each kind in a settleRun.
type settleControls struct {
	windowBytes uint64
	hasWindow   bool
	previous    uint32 // the member that wire.SettleLeave names; 0 for none
	closing     bool
}

// extract records the control operations among settles and returns the other settles, in the same array.
func (c *settleControls) extract(settles []wire.Settle) []wire.Settle {
	rest := settles[:0]
	for _, s := range settles {
		switch s.Op {
		case wire.SettleWindow:
			c.windowBytes = uint64(s.From)
			c.hasWindow = true
		case wire.SettleLeave:
			c.previous = uint32(s.From)
		case wire.SettleClose:
			c.closing = true
		default:
			rest = append(rest, s)
		}
	}
	return rest
}

// control applies the control operations of a settleRun. A client has one earlier member per reconnection, and only
// the first wire.SettleLeave of a stream has an effect, which limits the requests to the shards.
func (c *consumer) control(l *core.Loop, s *settleControls) {
	if s.hasWindow {
		c.windowBytes = s.windowBytes
	}
	if s.previous != 0 && !c.replaced {
		c.replaced = true
		c.askShards(l, shard.GroupReturnUnstarted, s.previous, nil)
	}
	c.closing = c.closing || s.closing
}

// handleSettle takes a frame of settles.
func (h *groupHandler) handleSettle(body []byte) error {
	st := h.stream
	c := h.consumer.Load()
	if c == nil {
		return st.outbox.reject(wire.CodeInvalidRequest, "a settle on a stream that consumes no group")
	}
	refused := c.checkSettleBytes(len(body))
	if refused != nil {
		body = body[:wire.SettlesBytes(1)] // the count of finished records is still valid
	}
	var few [4]wire.Settle
	settles, done, err := wire.ParseSettles(few[:0], body)
	if err != nil {
		st.reader.reportMalformed(err)
		st.outbox.reject(wire.CodeInvalidRequest, err.Error())
		return errEndStream
	}
	if c.settling != nil && c.settling.records >= maxSettleRecords {
		st.outbox.flush() // limits the work of one task on a shard's loop
	}
	if c.settling == nil {
		c.settling = &settleRun{consumer: c}
	}
	st.pending.add()
	s := c.settling
	s.done = done
	s.begins = s.begins || len(settles) == 0
	settles = s.controls.extract(settles)
	if refused == nil {
		refused = c.check(settles)
	}
	if refused == nil {
		refused = s.admit(settles)
	}
	s.refused = append(s.refused, refused)
	if refused == nil {
		for i := range settles {
			s.add(&settles[i], len(s.refused)-1)
		}
	}
	return nil
}

// check refuses settles that cannot be meant.
func (c *consumer) check(settles []wire.Settle) *refusal {
	for i := range settles {
		s := &settles[i]
		switch {
		case int(s.Shard) >= len(c.shards):
			return invalid("group %s: shard %d is out of range: there are %d", c.group, s.Shard, len(c.shards))
		case s.Records == 0 || s.Records > shard.MaxPollRecords:
			return invalid("group %s: a settle of %d records; no delivery has more than %d", c.group, s.Records,
				shard.MaxPollRecords)
		case s.From > math.MaxUint64-record.Offset(s.Records):
			return invalid("group %s: a settle of %d records from offset %d ends beyond the largest offset",
				c.group, s.Records, s.From)
		case s.Delivery == 0:
			return invalid("group %s: a settle of offset %d without its delivery", c.group, s.From)
		}
		least := time.Duration(0)
		if s.Op == wire.SettleExtend {
			least = time.Millisecond
		}
		if refused := checkDelay(c.shards[0], c.group, millis(uint64(s.DelayMillis)), least); refused != nil {
			return refused
		}
	}
	return nil
}

// add adds a settle of a frame to the part of its shard.
func (s *settleRun) add(m *wire.Settle, frame int) {
	c, op, sh := s.consumer, settleOps[m.Op], s.consumer.shards[m.Shard]
	part := func(o shard.GroupOp) *settlePart {
		p := &settlePart{settling: s}
		p.Shard = sh
		p.GroupRequest = shard.GroupRequest{Op: o, Group: c.group, Member: c.member, Relay: true}
		s.parts = append(s.parts, p)
		return p
	}
	to := m.From + record.Offset(m.Records)
	if op == shard.GroupDeadLetter {
		p := part(op)
		p.Offset, p.Delivery, p.frames = m.From, m.Delivery, []int{frame}
		p.Resent = m.Resent
		return
	}
	var p *settlePart // the newest of the shard, so that its settles stay in order
	for i := len(s.parts) - 1; i >= max(len(s.parts)-len(c.shards), 0) && p == nil; i-- {
		if s.parts[i].Shard == sh {
			p = s.parts[i]
		}
	}
	if p == nil || p.Op != shard.GroupSettle {
		p = part(shard.GroupSettle)
	}
	p.frames = append(p.frames, frame)
	p.Settlements = append(p.Settlements, shard.GroupSettlement{
		Op: op, Member: c.member, Delivery: m.Delivery, From: m.From, To: to, Delay: millis(uint64(m.DelayMillis)),
		Resent: m.Resent,
	})
}

// Run takes the settles over on the session's loop.
func (s *settleRun) Run(l *core.Loop) {
	c := s.consumer
	c.done = min(max(c.done, s.done), c.handed)
	c.asked = append(c.asked, s)
	s.left = len(s.parts)
	for _, p := range s.parts {
		c.dispatcher().SubmitGroupDeferred(l, &p.GroupOperation, p)
	}
	c.control(l, &s.controls)
	if s.begins {
		c.begin(l)
	}
	c.next(l)
	c.answer()
}

// OnComplete implements service.Completer. It records the result of each settle under its frame.
func (p *settlePart) OnComplete(l *core.Loop) {
	s := p.settling
	for i, frame := range p.frames {
		r := &p.GroupRequest
		if r.Outcome == shard.Succeeded && p.Op == shard.GroupSettle {
			r = p.Settlements[i].Rejected
		}
		if r == nil || r.Outcome == shard.Succeeded {
			continue
		}
		// A stale claim means that the other records are settled, so any other failure replaces it.
		if first := s.refused[frame]; first == nil || first.code == wire.CodeStaleClaim {
			s.refused[frame] = groupRefusal(p.Shard, r)
		}
	}
	s.left--
	s.consumer.answer()
	s.consumer.leave(l)
}

// answer answers the settles that are carried out, in order.
func (c *consumer) answer() {
	n := 0
	out := &c.stream.writer
	for ; n < len(c.asked) && c.asked[n].left == 0; n++ {
		c.asked[n].release()
		settled := uint32(0)
		tell := func() {
			if settled > 0 {
				out.encoded = wire.AppendConsumerHeader(out.encoded, wire.ConsumerHeader{SettledFrames: settled})
				settled = 0
			}
		}
		for _, refused := range c.asked[n].refused {
			c.responses++
			if refused == nil {
				settled++
				continue
			}
			tell()
			e := c.stream.errorFor(refused)
			e.RequestID, e.HasRequestID = c.responses, true
			out.encoded = wire.AppendMessage(out.encoded, e)
		}
		tell()
		out.calls.answers += int32(len(c.asked[n].refused)) - 1
		c.stream.writer.responseQueued(0)
	}
	c.asked = append(c.asked[:0], c.asked[n:]...)
}
