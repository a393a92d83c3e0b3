package flx

import (
	"encoding/base64"
	"io"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/shard/logread"
	"felix/broker/rbac"
	"felix/core"
	"felix/netio/wire"
	"felix/wal/record"
)

// This file serves consumer group requests. A stream may have many of them in flight. Each is
// executed on arrival and gets its response on completion, so it can overtake an earlier long poll.
//
//	stream's reader     authorizes, validates and routes
//	connection's loop   arms the timer of a long poll, and submits the request
//	shard's loop        executes the request
//	connection's loop   encodes the response, which is written at the end of the pass
//	a goroutine         for records above maxOnLoopPollBytes or only in the log: reads and encodes them,
//	                    directly to the stream if no other response is queued
//
// A poll completes without records when it times out, when the broker drains, or when its client
// disconnects. If the response cannot be written, the claimed records are returned to the group.

// maxOnLoopPollBytes is the largest poll response that an event loop encodes itself.
const maxOnLoopPollBytes = 8 << 10

// A response that lists more than maxUnchargedDeadLetters dead letters reserves
// deadLetterEntryBytes per entry from the connection's share of the response budget. The request is rejected
// as overloaded if that share is exhausted.
const maxUnchargedDeadLetters, deadLetterEntryBytes = 256, len("18446744073709551615,")

// A groupRequest is an in-flight request for a consumer group. It belongs to the goroutine or event
// loop that is currently processing it.
type groupRequest struct {
	service.GroupOperation
	*queue.Header               // of the operation's Request
	poll            *queue.Poll // the Request if it is a poll, and otherwise nil
	stream          *clientStream
	requestID       uint64
	maxWait         time.Duration // how long a poll may wait for records
	authorizedEpoch uint64        // session epoch in which the request was authorized
	pollTimer       core.Timer    // cancels a poll after maxWait
	waitDeadline    time.Duration // the loop time at which maxWait ends
	rejection       *rejection

	holdsShardWait bool // see clientStream.reserveShardWaits
	isNamed        bool // the request is for a named subscription

	incarnation         record.Incarnation // the stream's incarnation when the request was routed
	deadLetterMustExist bool               // a discard fails if there is no such dead letter
	wasRerouted         bool               // see rerouteOnce
}

// newGroupRequest returns a groupRequest for the stream's current request and its empty Request of type T, which
// share one allocation.
func newGroupRequest[T any, P interface {
	*T
	queue.Request
}](st *clientStream) (*groupRequest, P) {
	both := new(struct {
		groupRequest
		request T
	})
	both.stream, both.requestID = st, st.request.id
	both.Request = P(&both.request)
	both.Header = both.Request.Head()
	return &both.groupRequest, &both.request
}

// These tables map the message types of wire.GroupSettle and wire.GroupRequest to operations.
var (
	groupSettleOps = map[string]queue.SettleOp{
		wire.TypeGroupAck: queue.Ack, wire.TypeGroupNack: queue.Nack, wire.TypeGroupDeadLetter: queue.DeadLetter,
	}
	groupAdminOps = map[string]queue.AdminOp{
		wire.TypeGroupDiscard:     queue.DiscardDeadLetter,
		wire.TypeGroupRedrive:     queue.Redrive,
		wire.TypeGroupDeadLetters: queue.ListDeadLetters,
		wire.TypeGroupDescribe:    queue.Describe,
		wire.TypeGroupDelete:      queue.Delete,
	}
)

// parseGroupRequest converts a client's message. It also returns the visibility timeout or delay that must be
// within the shard's limit.
func parseGroupRequest(st *clientStream, m wire.Message) (*groupRequest, *wire.GroupScope, time.Duration) {
	switch m := m.(type) {
	case *wire.GroupPoll:
		req, r := newGroupRequest[queue.Poll](st)
		req.poll, req.maxWait = r, durationFromMillis(m.WaitMillis)
		r.MaxRecords = int(min(m.MaxRecords, queue.MaxPollRecords))
		r.Lease = durationFromMillis(m.VisibilityMillis)
		if n := len(m.Consumer); m.HasConsumer && (n == 0 || n > wire.MaxNameBytes) {
			req.rejection = invalidRequest("the consumer name has %d bytes; it must have 1 to %d, or be omitted",
				n, wire.MaxNameBytes)
		} else if m.HasConsumer {
			r.MemberID, r.ReclaimLeases = queue.MemberID(st.session.Principal, m.Consumer), m.Reclaim
			r.ConnectionID = st.conn.clientID()
		}
		return req, &m.GroupScope, r.Lease
	case *wire.GroupSettle:
		delay := durationFromMillis(m.DelayMillis)
		if op, ok := groupSettleOps[m.Type]; ok {
			req, r := newGroupRequest[queue.Settle](st)
			*r = queue.Settle{Op: op, Offset: m.Offset, Attempts: m.Attempts, Delay: delay}
			return req, &m.GroupScope, delay
		}
		req, r := newGroupRequest[queue.Admin](st)
		r.Op, r.Offset = groupAdminOps[m.Type], m.Offset
		req.deadLetterMustExist = m.MustExist && st.features.Has(wire.FeatureExactResults)
		return req, &m.GroupScope, delay
	case *wire.GroupExtend:
		req, r := newGroupRequest[queue.Settle](st)
		*r = queue.Settle{Op: queue.Extend, Offset: m.Offset, Attempts: m.Attempts}
		r.Delay = durationFromMillis(m.ExtendMillis)
		if r.Delay == 0 {
			req.rejection = invalidRequest("extend_ms is 0; it must be positive, or use group_nack to release the record")
		}
		return req, &m.GroupScope, 0 // The shard caps an extension and reports the result.
	case *wire.GroupSeek:
		req, r := newGroupRequest[queue.Admin](st)
		*r = queue.Admin{Op: queue.Seek, Start: m.Start, OnlyIfNewGroup: m.OnlyIfNewGroup}
		return req, &m.GroupScope, 0
	}
	req, r := newGroupRequest[queue.Admin](st)
	r.Op = groupAdminOps[m.MessageType()]
	return req, &m.(*wire.GroupRequest).GroupScope, 0
}

// A groupHandler serves a stream's requests for consumer groups.
type groupHandler struct {
	stream *clientStream

	waitingPolls map[*groupRequest]struct{} // polls that wait at their shards; owned by the connection's loop
	consumer     atomic.Pointer[consumer]   // nil unless the stream consumes a group
}

// handle validates and routes a consumer group request, and queues it in the outbox.
func (h *groupHandler) handle(m wire.Message) {
	st := h.stream
	req, g, delay := parseGroupRequest(st, m)
	req.Group = g.Group
	if req.rejection == nil {
		req.rejection = req.route(g, delay)
	}
	if req.rejection == nil && req.poll != nil {
		st.conn.recordPoller(req)
	}
	if req.rejection == nil && st.request.requiredPermissions.Actions == rbac.GroupManage {
		h.audit(m, service.PermissionObject(req.Shard.Stream(), req.Group))
	}
	st.pendingRequests.addRequest()
	st.outbox.enqueue(req)
}

// audit records a request that changes the object. It does not record the outcome, which is known only on a loop that
// must not take locks.
func (h *groupHandler) audit(m wire.Message, object rbac.Object) {
	h.stream.session.Audit(catalog.AuditEvent{
		Tenant: h.stream.session.Tenant,
		Action: "request_" + m.MessageType(),
		Object: object.String(),
		After:  wire.AppendMessage(nil, m)[wire.HeaderBytes:],
	})
}

// route validates and authorizes the request, and sets req.Shard. It returns nil on success.
func (req *groupRequest) route(g *wire.GroupScope, delay time.Duration) *rejection {
	st := req.stream
	if st.draining.Load() {
		return errDraining
	}
	sh, rejected := st.groupHandler.resolveShard(*g, service.GroupSubresource(g.Group))
	if rejected == nil {
		rejected = rejectionFor(service.CheckGroupDelay(sh, g.Group, delay, 0))
	}
	if settle, ok := req.Request.(*queue.Settle); ok && rejected == nil && settle.Op == queue.Nack {
		rejected = rejectionFor(service.CheckNackDelay(sh, g.Group, delay))
	}
	if rejected == nil {
		sh, rejected = st.router.requireLeader(sh)
	}
	if rejected == nil && req.maxWait > 0 {
		rejected = st.reserveShardWaits(1)
		req.holdsShardWait = rejected == nil
	}
	if rejected == nil {
		req.Shard = sh
		req.maxWait = min(req.maxWait, queue.LimitsOf(sh).MaxWait)
		req.authorizedEpoch = st.session.LastAuthorizedEpoch()
		req.incarnation = sh.Stream().Incarnation()
	}
	return rejected
}

func nonDurableGroupRejection(stream string) *rejection {
	return invalidRequest("consumer groups require a durable stream, but stream %s is in memory; "+
		"create a durable stream, or subscribe", stream)
}

// durationFromMillis converts milliseconds to a Duration, and saturates instead of overflowing.
func durationFromMillis(n uint64) time.Duration {
	return time.Duration(min(n, math.MaxInt64/uint64(time.Millisecond))) * time.Millisecond
}

// clientID returns a number that identifies the connection's client. All TCP connections of one
// client have the same number.
func (c *conn) clientID() uint64 {
	if secret := c.transport.ClientSecret(); secret != "" {
		return record.KeyHash([]byte(secret))
	}
	return c.id
}

// Run implements core.Task. It submits the request, on the connection's loop.
func (req *groupRequest) Run(l *core.Loop) {
	st := req.stream
	if req.rejection != nil {
		req.OnComplete(l)
		return
	}
	if req.maxWait > 0 {
		if st.groupHandler.waitingPolls == nil {
			st.groupHandler.waitingPolls = make(map[*groupRequest]struct{})
		}
		st.groupHandler.waitingPolls[req] = struct{}{}
		req.waitDeadline = l.Now() + req.maxWait
		l.Arm(&req.pollTimer, req.maxWait, req.cancelPoll)
		// The stream may have drained or lost the permission before the poll was registered.
		req.poll.Wait = !st.draining.Load() && req.authorizedEpoch == st.session.PermissionEpoch()
	}
	st.conn.coreState.dispatcher.SubmitGroup(l, &req.GroupOperation, req)
}

// pollAgain resubmits a poll whose claimed records compaction by key has removed, with the rest of its waiting time.
// It runs on the connection's loop.
func (req *groupRequest) pollAgain(l *core.Loop) {
	st := req.stream
	req.poll.PollResult = queue.PollResult{}
	req.poll.Wait = false
	req.holdsShardWait = false
	if st.writer.sendFailed || req.authorizedEpoch != st.session.PermissionEpoch() {
		req.OnComplete(l)
		return
	}
	req.maxWait = req.waitDeadline - l.Now()
	if req.maxWait > 0 {
		req.rejection = st.reserveShardWaits(1)
		req.holdsShardWait = req.rejection == nil
	}
	req.Run(l)
}

// cancelPoll makes a waiting poll complete.
func (req *groupRequest) cancelPoll(l *core.Loop) {
	req.stream.conn.coreState.dispatcher.CancelPoll(l, &req.GroupOperation)
}

// cancelPolls makes all waiting polls of the stream complete.
func (h *groupHandler) cancelPolls(l *core.Loop) {
	for poll := range h.waitingPolls {
		poll.cancelPoll(l)
	}
}

// OnTimeout implements service.Handler.
func (req *groupRequest) OnTimeout(_ *core.Loop, err error) {
	req.stream.writer.respondTimeout(req.requestID, true, false, err)
}

// OnComplete implements service.Handler. It queues the response for the next write.
func (req *groupRequest) OnComplete(l *core.Loop) {
	st := req.stream
	l.Disarm(&req.pollTimer)
	delete(st.groupHandler.waitingPolls, req)
	if req.holdsShardWait {
		st.releaseShardWaits(1)
	}
	if req.TimedOut() || req.rerouteOnce() {
		return
	}
	out := &st.writer
	reservedBytes := int64(0)
	if r, ok := req.Request.(*queue.Admin); ok && len(r.DeadLetters) > maxUnchargedDeadLetters {
		reservedBytes = int64(len(r.DeadLetters) * deadLetterEntryBytes)
		if !st.shares.Responses.TryReserve(reservedBytes) {
			reservedBytes = 0
			req.rejection = rejectf(wire.CodeOverloaded,
				"group %s: not enough memory to list %d dead letters; try again", req.Group, len(r.DeadLetters))
		}
	}
	switch {
	case req.poll == nil:
		out.encodedResponses = wire.AppendMessage(out.encodedResponses, req.buildResponse())
	case len(req.poll.Claims) == 0 || req.Outcome != model.Succeeded:
		req.poll.Release()
		out.encodedResponses = wire.AppendMessage(out.encodedResponses, req.buildResponse())
	case out.closed || out.sendFailed:
		req.poll.ReturnClaims(l)
	case !req.canEncodeOnLoop():
		st.conn.goroutines.Go(req.fetchRecords) // safe: the reader does not exit before this response
		return
	default:
		records := req.poll.RecordsInMemory(nil)
		out.encodedResponses = wire.AppendMessage(out.encodedResponses, req.buildPollResponse(records))
		req.poll.Release()
	}
	st.writer.onResponseQueued(reservedBytes)
}

// buildResponse returns the response message for a request that returns no records.
func (req *groupRequest) buildResponse() wire.Message {
	if req.isNamed {
		return req.buildNamedResponse()
	}
	admin, _ := req.Request.(*queue.Admin)
	if req.deadLetterMustExist && req.Outcome == model.Succeeded && !admin.Applied {
		req.Status = queue.Status{Outcome: model.DeadLetterNotFound, RejectedOffset: admin.Offset}
	}
	// the next poll gets the redirect
	moved := req.poll != nil && req.Outcome == model.NotLeader
	if req.rejection == nil && req.Outcome != model.Succeeded && !moved {
		req.rejection = groupRejection(req.Shard, req.Header)
	}
	if req.rejection != nil {
		return req.stream.rejectionMessage(req.rejection, req.requestID)
	}
	switch r := req.Request.(type) {
	case *queue.Poll:
		return &wire.GroupRecords{RequestID: req.requestID}
	case *queue.Settle:
		if r.Op == queue.Extend {
			return &wire.GroupExtended{VisibleMillis: uint64(r.GrantedDelay.Milliseconds()), RequestID: req.requestID}
		}
		return &wire.CacheOK{RequestID: req.requestID}
	}
	switch admin.Op {
	case queue.Seek:
		position := &wire.GroupPosition{Offset: admin.Position, Moved: admin.Applied, RequestID: req.requestID}
		if req.stream.features.Has(wire.FeaturePushConsumers) {
			position.RevokedBelowSequence = admin.RevokedBelowSequence
		}
		return position
	case queue.Delete:
		return &wire.GroupDeleted{Existed: admin.Applied, RequestID: req.requestID}
	case queue.ListDeadLetters:
		list := &wire.GroupDeadLetterList{
			Offsets: make([]record.Offset, len(admin.DeadLetters)), RequestID: req.requestID,
		}
		for i, letter := range admin.DeadLetters {
			list.Offsets[i] = letter.Offset
		}
		if req.stream.features.Has(wire.FeatureIncarnations) {
			list.Incarnation = req.incarnation
		}
		return list
	case queue.Describe:
		return req.buildGroupInfo(&admin.Info)
	}
	return &wire.CacheOK{RequestID: req.requestID}
}

// buildPollResponse returns the response to a poll that has claimed records. The response refers to
// the records' payloads, which are valid until req.poll.Release.
func (req *groupRequest) buildPollResponse(records []queue.Record) *wire.GroupRecords {
	features := req.stream.features
	response := &wire.GroupRecords{Records: make([]wire.GroupRecord, len(records)), RequestID: req.requestID}
	for i := range records {
		r, to := &records[i], &response.Records[i]
		to.Offset, to.Attempts = r.Offset, uint32(r.Attempts)
		_, _, to.Payload = r.Split()
		if features.Has(wire.FeatureGroupSkipped) {
			to.SkippedBefore = r.LostBefore
		}
		if features.Has(wire.FeatureGroupPublisher) {
			to.Publisher = r.Publisher
		}
		if features.Has(wire.FeatureRecordTimestamps) {
			to.TimestampMicros = uint64(max(r.AppendMicros, 0))
		}
	}
	return response
}

// canEncodeOnLoop reports whether the claimed records are in memory and small enough to encode on the event
// loop.
func (req *groupRequest) canEncodeOnLoop() bool {
	bytes := req.poll.MemoryBytes
	for _, run := range req.poll.Claims {
		bytes += int(run.To-run.From) * recordOverheadBytes
	}
	frameBytes := req.stream.conn.server.service.Limits().FrameBytes
	return !req.poll.NeedsDiskRead && bytes <= min(maxOnLoopPollBytes, frameBytes/2)
}

// fetchRecords reads and encodes the response to a poll whose records are large or only in the log.
// It runs on a goroutine of its own.
func (req *groupRequest) fetchRecords() {
	st, server := req.stream, req.stream.conn.server
	maxFrameBytes := server.service.Limits().FrameBytes
	memoryFor := func(records []queue.Record) (bytes int64) {
		for i := range records {
			bytes += int64(recordJSONBytes(&records[i].Record) + len(records[i].Payload))
		}
		return bytes
	}
	records, reservedBytes, err := st.shares.ReadClaims(st.send.Context(), req.poll,
		min(logread.MaxPageBytes, maxFrameBytes/4*3), recordOverheadBytes, memoryFor)
	if len(records) == 0 && err == nil && req.poll.HasRemovedRecords {
		req.poll.Release()
		st.shares.Responses.Release(reservedBytes)
		_ = st.conn.loop.PostOffCore(core.Func(req.pollAgain))
		return
	}
	// A single record may exceed max_frame_bytes. It can exceed the client's limit only if a broker without
	// service.MaxDurableRecordBytes has stored it.
	maxFrameBytes = wire.MaxFrameBytes
	if st.features.Has(wire.FeatureExtendedResponses) {
		maxFrameBytes = wire.MaxStreamRecordsBytes
	}
	records = slices.DeleteFunc(records, func(r queue.Record) bool {
		tooLarge := base64.StdEncoding.EncodedLen(len(r.Payload))+recordOverheadBytes > maxFrameBytes
		if tooLarge {
			req.poll.RejectOversizedOffCore(&r)
		}
		return tooLarge
	})
	response := req.buildPollResponse(records)
	if err == nil && st.writer.tryAcquireSendStream() {
		stopWatching := st.resetIfWriteStalls()
		stopRenewing := req.renewWhileWriting()
		st.writer.transfer.Begin(reservedBytes / 2) // about the size of the response
		// Inline events and heartbeats do not go through the loop, and must not interrupt the frame.
		err = st.send.WriteParts(func(w io.Writer) error {
			return wire.WriteGroupRecords(chargingWriter{st, w}, response)
		})
		st.writer.transfer.End()
		stopRenewing()
		stopWatching()
		if err != nil {
			req.poll.ReturnClaimsOffCore()
		}
		req.poll.Release()
		st.shares.Responses.Release(reservedBytes)
		st.writer.releaseSendStream(err)
		return
	}
	message := wire.Message(response)
	if err != nil {
		req.rejection = logReadRejection(err)
		message = req.buildResponse()
	}
	frame := wire.AppendMessage(nil, message)
	req.poll.Release()
	reservedBytes = st.resizeReservation(reservedBytes, len(frame))
	_ = st.conn.loop.PostOffCore(core.Func(func(l *core.Loop) {
		if st.writer.closed || st.writer.sendFailed {
			req.poll.ReturnClaims(l)
		}
		st.writer.appendEncoded(frame)
		st.writer.onResponseQueued(reservedBytes)
	}))
}
