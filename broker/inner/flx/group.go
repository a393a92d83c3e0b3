package flx

import (
	"encoding/base64"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"felix/broker/inner/catalog"
	"felix/broker/inner/service"
	"felix/broker/inner/shard"
	"felix/broker/rbac"
	"felix/core"
	"felix/netio/wire"
	"felix/wal/record"
)

// This file serves the requests about consumer groups. Any number may be on its way on a stream: each is carried out as
// it arrives and answered when it is done, also before an earlier poll that waits.
//
//	reader            rights, bounds, shard
//	session's loop    a poll that may wait gets its timer
//	owner's loop      replicate.Shard.SubmitGroup, which calls groupRequest.OnGroup
//	session's loop    the answer leaves with what the pass writes
//	a goroutine       for records of more than smallPoll bytes, or in the log: reads them, and writes the answer while it
//	                  is made, if the stream has no other one to write
//
// A poll ends without records when its time is over, when the broker drains, and with its client. What it has got goes
// back when the answer cannot be written.

// smallPoll is up to how many bytes of records a loop encodes by itself.
const smallPoll = 8 << 10

// A list of more than smallLetterList dead letters reserves listedLetterBytes for each from the
// pages, and is rejected as overloaded if they are used up.
const smallLetterList, listedLetterBytes = 256, len("18446744073709551615,")

// A groupRequest is a request about a group on its way. Whoever runs it owns it.
type groupRequest struct {
	service.GroupOperation
	stream  *clientStream
	id      uint64
	wait    time.Duration // of a poll
	judged  uint64        // epoch of its session for which it was allowed
	timer   core.Timer    // its end
	refused *refusal

	counted bool // it holds one of the connection's shard waits

	incarnation record.Incarnation // of the stream when the request was routed
	mustExist   bool               // a discard fails if there is no such dead letter
}

// groupOps are the requests about one record or a whole group, by type.
var groupOps = map[string]shard.GroupOp{
	wire.TypeGroupAck:         shard.GroupAck,
	wire.TypeGroupNack:        shard.GroupNack,
	wire.TypeGroupDeadLetter:  shard.GroupDeadLetter,
	wire.TypeGroupDiscard:     shard.GroupDiscard,
	wire.TypeGroupRedrive:     shard.GroupRedrive,
	wire.TypeGroupDeadLetters: shard.GroupListDeadLetters,
	wire.TypeGroupDescribe:    shard.GroupDescribe,
	wire.TypeGroupDelete:      shard.GroupDelete,
}

// A groupHandler serves a stream's requests for consumer groups.
type groupHandler struct {
	stream *clientStream

	polls    map[*groupRequest]struct{} // polls that wait at their shards; owned by the connection's loop
	consumer atomic.Pointer[consumer]   // nil unless the stream consumes a group
}

// handle takes a request about a group.
func (h *groupHandler) handle(m wire.Message) {
	st := h.stream
	a := &groupRequest{stream: st, id: st.request.id}
	var g *wire.GroupScope
	switch m := m.(type) {
	case *wire.GroupPoll:
		g, a.wait = &m.GroupScope, millis(m.WaitMillis)
		a.MaxRecords, a.Delay = int(min(m.MaxRecords, shard.MaxPollRecords)), millis(m.VisibilityMillis)
		if n := len(m.Consumer); m.HasConsumer && (n == 0 || n > wire.MaxNameBytes) {
			a.refused = invalid("consumer has %d bytes; give a name of 1 to %d, or leave it out", n, wire.MaxNameBytes)
		} else if m.HasConsumer {
			a.Member, a.Reclaim = shard.GroupMember(st.session.Principal, m.Consumer), m.Reclaim
			a.Connection = st.conn.identity()
		}
	case *wire.GroupSettle:
		g, a.Offset, a.Delay, a.Attempts = &m.GroupScope, m.Offset, millis(m.DelayMillis), m.Attempts
		a.Op = groupOps[m.Type]
		a.mustExist = m.MustExist && st.features.Has(wire.FeatureExactResults)
	case *wire.GroupExtend:
		g, a.Op, a.Offset, a.Attempts = &m.GroupScope, shard.GroupExtend, m.Offset, m.Attempts
		if a.Delay = millis(m.ExtendMillis); a.Delay == 0 {
			a.refused = invalid("extend_ms is 0; say for how long the claim is to stand, or give the record back with nack")
		}
	case *wire.GroupSeek:
		g, a.Op, a.Start, a.IfNew = &m.GroupScope, shard.GroupSeek, m.Start, m.IfNew
	case *wire.GroupRequest:
		g, a.Op = &m.GroupScope, groupOps[m.Type]
	}
	a.Group = g.Group
	if a.refused == nil {
		a.refused = a.route(g)
	}
	if a.refused == nil && st.request.required.Actions == rbac.GroupManage { // the outcome is known on a loop, which takes no lock
		st.session.Audit(catalog.AuditEvent{
			Tenant: st.session.Tenant, Action: "ask_" + m.MessageType(), Object: service.ObjectOf(a.Shard.Stream(), a.Group).String(),
			After: wire.AppendMessage(nil, m)[wire.HeaderBytes:],
		})
	}
	st.pending.add()
	st.outbox.enqueue(a)
}

// route finds the shard for a request, or says why it is not asked.
func (a *groupRequest) route(g *wire.GroupScope) *refusal {
	st := a.stream
	if st.drained.Load() {
		return errDraining
	}
	if err := record.CheckName("group", g.Group); err != nil {
		return invalid("%v", err)
	}
	sh, refused := st.router.route(&st.request.required, service.GroupSubresource(g.Group), targetOf(g.Scope, nil, false, g.Shard, true))
	if refused == nil && !sh.Stream().Config.Durable {
		refused = inMemory(g.Stream)
	}
	if refused == nil && a.Op != shard.GroupExtend { // whose answer says how much it has got
		refused = checkDelay(sh, g.Group, a.Delay, 0)
	}
	if refused == nil {
		refused = st.router.requireLeader(sh)
	}
	if refused == nil && a.wait > 0 {
		refused = st.conn.reserveShardWaits(1)
		a.counted = refused == nil
	}
	if refused == nil {
		a.Shard, a.wait = sh, min(a.wait, sh.GroupLimits().MaxWait)
		a.Wait, a.judged = a.wait > 0, st.session.ResolvedEpoch()
		a.incarnation = sh.Stream().Incarnation()
	}
	return refused
}

func inMemory(stream string) *refusal {
	return invalid("consumer groups need the log of a durable stream, and stream %s is in memory; create a durable one, or "+
		"subscribe", stream)
}

// millis is a time that a client names; it is cut to what fits.
func millis(n uint64) time.Duration {
	return time.Duration(min(n, math.MaxInt64/uint64(time.Millisecond))) * time.Millisecond
}

// identity tells connections of different clients apart, those of one client over TCP not.
func (c *conn) identity() uint64 {
	if secret := c.transport.ClientSecret(); secret != "" {
		return record.KeyHash([]byte(secret))
	}
	return c.number
}

// Run implements core.Task. It submits the request, on the connection's loop.
func (a *groupRequest) Run(l *core.Loop) {
	st := a.stream
	if a.refused != nil {
		a.OnComplete(l)
		return
	}
	if a.Wait {
		if st.groups.polls == nil {
			st.groups.polls = make(map[*groupRequest]struct{})
		}
		st.groups.polls[a] = struct{}{}
		l.Arm(&a.timer, a.wait, a.end)
		// The stream may have drained or lost the permission before the poll was registered.
		a.Wait = !st.drained.Load() && a.judged == st.session.Epoch()
	}
	st.conn.coreState.dispatcher.SubmitGroup(l, &a.GroupOperation, a)
}

// end makes a waiting poll complete.
func (a *groupRequest) end(l *core.Loop) {
	a.stream.conn.coreState.dispatcher.CancelPoll(l, &a.GroupOperation)
}

// endPolls ends the polls of the stream that wait.
func (h *groupHandler) endPolls(l *core.Loop) {
	for a := range h.polls {
		a.end(l)
	}
}

// OnTimeout implements service.Handler.
func (a *groupRequest) OnTimeout(_ *core.Loop, err error) {
	a.stream.writer.respondTimeout(a.id, true, false, err)
}

// OnComplete implements service.Handler. It queues the response for the next write.
func (a *groupRequest) OnComplete(l *core.Loop) {
	st := a.stream
	l.Disarm(&a.timer)
	delete(st.groups.polls, a)
	if a.counted {
		st.conn.releaseShardWaits(1)
	}
	if a.TimedOut() {
		return
	}
	out := &st.writer
	held := int64(0)
	if len(a.DeadLetters) > smallLetterList {
		held = int64(len(a.DeadLetters) * listedLetterBytes)
		if !st.conn.server.pages.Try(held) {
			held = 0
			a.refused = refusef(wire.CodeOverloaded,
				"group %s: no memory to list %d dead letters now; try again", a.Group, len(a.DeadLetters))
		}
	}
	switch {
	case len(a.Claims) == 0 || a.Outcome != shard.Succeeded:
		a.Release()
		out.encoded = wire.AppendMessage(out.encoded, a.answer())
	case out.over || out.broken:
		a.Return(l)
	case !a.isSmall():
		st.conn.goroutines.Go(a.fetch) // the stream's reader is there, or waits for the answer
		return
	default:
		out.encoded = wire.AppendMessage(out.encoded, a.shown(a.RecordsInMemory(nil)))
		a.Release()
	}
	st.writer.responseQueued(held)
}

// answer is the message that answers the request when it brings no records.
func (a *groupRequest) answer() wire.Message {
	if a.mustExist && a.Outcome == shard.Succeeded && !a.Applied {
		a.Outcome = shard.DeadLetterNotFound
	}
	moved := a.Op == shard.GroupPoll && a.Outcome == shard.NotLeader // while it waited: the next one is redirected
	if a.refused == nil && a.Outcome != shard.Succeeded && !moved {
		a.refused = groupRefusal(a.Shard, &a.GroupRequest)
	}
	if a.refused != nil {
		return a.stream.refusalMessage(a.refused, a.id)
	}
	switch a.Op {
	case shard.GroupPoll:
		return &wire.GroupRecords{RequestID: a.id}
	case shard.GroupExtend:
		return &wire.GroupExtended{VisibleMillis: uint64(a.GrantedDelay.Milliseconds()), RequestID: a.id}
	case shard.GroupSeek:
		position := &wire.GroupPosition{Offset: a.Position, Moved: a.Applied, RequestID: a.id}
		if a.stream.features.Has(wire.FeatureConsumers) {
			position.RevokedBelow = a.RevokedBelow
		}
		return position
	case shard.GroupDelete:
		return &wire.GroupDeleted{Existed: a.Applied, RequestID: a.id}
	case shard.GroupListDeadLetters:
		list := &wire.GroupDeadLetterList{Offsets: make([]record.Offset, len(a.DeadLetters)), RequestID: a.id}
		for i, letter := range a.DeadLetters {
			list.Offsets[i] = letter.Offset
		}
		if a.stream.features.Has(wire.FeatureIncarnations) {
			list.Incarnation = a.incarnation
		}
		return list
	case shard.GroupDescribe:
		i := &a.Info
		return &wire.GroupInfo{
			Committed: i.Position, HasCommitted: i.Exists, Tail: i.Tail, InFlight: i.InFlight, AwaitingRedelivery: i.AwaitingRedelivery,
			DeadLetters: i.DeadLetters, RequestID: a.id,
		}
	}
	return &wire.CacheOK{RequestID: a.id}
}

// shown is the answer to a poll that has claimed records. They are good until Release.
func (a *groupRequest) shown(records []shard.GroupRecord) *wire.GroupRecords {
	features := a.stream.features
	answer := &wire.GroupRecords{Records: make([]wire.GroupRecord, len(records)), RequestID: a.id}
	for i := range records {
		r, to := &records[i], &answer.Records[i]
		to.Offset, to.Attempts = r.Offset, uint32(r.Attempts)
		_, _, to.Payload = r.Split()
		if features.Has(wire.FeatureGroupSkipped) {
			to.SkippedBefore = r.Skipped
		}
		if features.Has(wire.FeatureGroupPublisher) {
			to.Publisher = r.Publisher
		}
		if features.Has(wire.FeatureRecordTimestamps) {
			to.TimestampMicros = uint64(max(r.AppendMicros, 0))
		}
	}
	return answer
}

// isSmall reports that a loop may encode the answer to a poll.
func (a *groupRequest) isSmall() bool {
	bytes := a.MemoryBytes
	for _, run := range a.Claims {
		bytes += int(run.To-run.From) * pageRecordBytes
	}
	return !a.NeedsRead && bytes <= min(smallPoll, a.stream.conn.server.limits.Load().FrameBytes/2)
}

// fetch answers a poll whose records are many, large or in the log.
func (a *groupRequest) fetch() {
	st, server := a.stream, a.stream.conn.server
	held, most := int64(0), server.limits.Load().FrameBytes
	if a.NeedsRead {
		held = server.beginFetch(st.send.Context(), pageMakeBytes/2)
	}
	records, err := a.RecordsOffCore(nil, min(shard.MaxReadBytes, most/4*3), pageRecordBytes)
	size := int64(0) // of the records as JSON
	for i := range records {
		size += int64(base64.StdEncoding.EncodedLen(len(records[i].Payload)) + pageRecordBytes)
	}
	if a.NeedsRead {
		server.endFetch(held, 2*size) // as read and as encoded
		held = 2 * size
	}
	if st.features.Has(wire.FeatureFullResponses) {
		most = wire.MaxStreamRecordsBytes
	}
	records = slices.DeleteFunc(records, func(r shard.GroupRecord) bool {
		tooLarge := base64.StdEncoding.EncodedLen(len(r.Payload))+pageRecordBytes > most
		if tooLarge {
			a.RejectOversizedOffCore(&r)
		}
		return tooLarge
	})
	answer := a.shown(records)
	if err == nil && st.writer.acquireStream() {
		late := time.AfterFunc(pageTimeout, st.send.CancelWrite)
		err = wire.WriteGroupRecords(st.send, answer)
		late.Stop()
		if err != nil {
			a.ReturnOffCore()
		}
		a.Release()
		server.pages.Release(held)
		st.writer.releaseStream(err)
		return
	}
	message := wire.Message(answer)
	if err != nil {
		a.refused = unreadableLog(err)
		message = a.answer()
	}
	if !a.NeedsRead { // until here the records were shared with the ring
		held = server.beginFetch(st.send.Context(), size)
	}
	frame := wire.AppendMessage(nil, message)
	a.Release()
	if a.NeedsRead {
		server.pages.ForceReserve(int64(len(frame)))
		server.pages.Release(held)
	} else {
		server.endFetch(held, int64(len(frame)))
	}
	_ = st.conn.loop.PostOffCore(core.Func(func(l *core.Loop) {
		if st.writer.over || st.writer.broken {
			a.Return(l)
		}
		st.writer.encoded = append(st.writer.encoded, frame...)
		st.writer.responseQueued(int64(len(frame)))
	}))
}
