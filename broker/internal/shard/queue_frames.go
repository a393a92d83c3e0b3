package shard

import (
	"fmt"
	"math"
	"slices"
	"time"

	"felix/broker/internal/logread"
	"felix/broker/internal/model"
	"felix/core"
	"felix/wal/record"
)

// This file defines the frames of forwarded group requests. They consist of the numbers, flags and
// length-prefixed byte strings of record.Decoder. A list starts with its length.
//
//	request frame   frameGroupRequests, lane, requests and cancellations
//	cancellation    request ID, flags(cancel)
//	request         request ID, flags(cancel, has caller, wait, holds other records, prefetch, must exist,
//	                resent, oversized, watches loss), [caller], group, shard ID, op, member, delivery ID, offset, delay in ns,
//	                max records, max bytes, offered records, revoked below, loss, settlement list, claim list
//	settlement      op, flags(resent), member, delivery ID, from, count, delay in ns
//	loss            start offset, lost records, reported records, trim offset
//	claim           from, count, attempts
//	response frame  frameGroupResponses, lane, responses
//	response        request ID, result, flags(solo pending, solo reserved), delivery ID, delivery sequence,
//	                first new offset, offered records, revoked below, loss, rejection list, record list
//	result          outcome, offset, position, oldest offset, tail, limit of groups per core
//	rejection       index of the settlement, result
//	record          offset, attempts, lost before, append time in us, flags(attributed, has publisher, redriven),
//	                [publisher], payload
//
// A request without a caller has the caller of the previous request in the frame, and a record without
// a publisher has the publisher of the previous record in the response. A forwarded GroupSeek creates a
// missing group at the earliest offset and never moves an existing group.

const (
	// maxGroupFrameEntries limits the requests or responses of one frame.
	maxGroupFrameEntries = 1024
	// maxGroupFrameListEntries limits the total length of the lists in one frame, and thereby the memory
	// of its decoded form. A sender stays below it, because it starts a new frame at forwardFrameBytes,
	// and a client's settle frames hold far fewer settlements.
	maxGroupFrameListEntries = 1 << 18
)

// forwardedGroupOps lists the operations that a request frame may contain. None of them needs more
// than the permission to consume the group.
var forwardedGroupOps = []GroupOp{
	GroupPoll, GroupSettle, GroupDeadLetter, GroupReturnClaims, GroupLeave, GroupReleaseAllPrefetched,
	GroupDisconnect, GroupWatch, GroupSeek, groupDeclineOffer,
}

// A groupFrameDecoder decodes a frame and checks the range of each number.
type groupFrameDecoder struct {
	*record.Decoder
	listEntries int
	outOfRange  bool
}

// upTo reads a number that must not exceed limit.
func (f *groupFrameDecoder) upTo(limit uint64) uint64 {
	n := f.Uvarint()
	if n > limit {
		f.outOfRange = true
		return 0
	}
	return n
}

// listLen reads the length of a list that has at most limit entries.
func (f *groupFrameDecoder) listLen(limit int) int {
	n := int(f.upTo(uint64(min(limit, maxGroupFrameListEntries-f.listEntries, len(f.Rest())))))
	f.listEntries += n
	return n
}

// offsetRange reads the first offset and the length of a range within one delivery.
func (f *groupFrameDecoder) offsetRange() (from, to record.Offset) {
	from = f.Offset()
	return from, from + record.Offset(f.upTo(min(MaxPollRecords, math.MaxUint64-uint64(from))))
}

func (f *groupFrameDecoder) failed() bool { return f.outOfRange || f.Failed() }

func (loss *GroupLoss) appendEncoded(dst []byte) []byte {
	return record.AppendUvarints(dst, uint64(loss.StartOffset), loss.Records, loss.ReportedRecords, uint64(loss.TrimOffset))
}

func (f *groupFrameDecoder) loss() GroupLoss {
	return GroupLoss{StartOffset: f.Offset(), Records: f.Uvarint(), ReportedRecords: f.Uvarint(), TrimOffset: f.Offset()}
}

// appendRequest appends the forwarded encoding of r to dst.
func (r *GroupRequest) appendRequest(dst []byte, id, shardID uint64, withCaller bool) []byte {
	flags := record.PackFlags(false, withCaller, r.Wait, r.HoldsOtherRecords, r.Prefetch, r.MustExist, r.Resent,
		r.isOversized, r.WatchesLoss)
	dst = record.AppendUvarints(dst, id, flags)
	if withCaller {
		dst = record.AppendBytes(dst, r.CallerIdentity)
	}
	dst = record.AppendBytes(dst, r.Group)
	dst = record.AppendUvarints(dst, shardID, uint64(r.Op), uint64(r.MemberID), r.DeliveryID, uint64(r.Offset),
		uint64(r.Delay), uint64(min(r.MaxRecords, MaxPollRecords)), uint64(r.byteLimit()), uint64(r.OfferedRecords),
		r.RevokedBelowSequence)
	dst = r.Loss.appendEncoded(dst)
	dst = record.AppendUvarints(dst, uint64(len(r.Settlements)))
	for i := range r.Settlements {
		s := &r.Settlements[i]
		dst = record.AppendUvarints(dst, uint64(s.Op), record.PackFlags(s.Resent), uint64(s.MemberID), s.DeliveryID,
			uint64(s.From), uint64(s.To-s.From), uint64(s.Delay))
	}
	dst = record.AppendUvarints(dst, uint64(len(r.Claims)))
	for _, c := range r.Claims {
		dst = record.AppendUvarints(dst, uint64(c.From), uint64(c.To-c.From), uint64(c.Attempts))
	}
	return dst
}

// parseRequest decodes the part of a request that follows its shard ID.
func (r *GroupRequest) parseRequest(f *groupFrameDecoder) {
	r.Op = GroupOp(f.upTo(math.MaxUint8))
	r.MemberID = uint32(f.upTo(math.MaxUint32))
	r.DeliveryID = f.Uvarint()
	r.Offset = record.Offset(f.upTo(math.MaxUint64 - 1))
	r.Delay = time.Duration(f.upTo(math.MaxInt64))
	r.MaxRecords = int(f.upTo(MaxPollRecords))
	r.MaxBytes = int(f.upTo(logread.MaxPageBytes))
	r.OfferedRecords = int(f.upTo(math.MaxInt32))
	r.RevokedBelowSequence = f.Uvarint()
	r.Loss = f.loss()
	r.Settlements = make([]GroupSettlement, f.listLen(maxGroupFrameListEntries))
	for i := range r.Settlements {
		s := &r.Settlements[i]
		s.Op = GroupOp(f.upTo(math.MaxUint8))
		f.UnpackFlags(&s.Resent)
		s.MemberID = uint32(f.upTo(math.MaxUint32))
		s.DeliveryID = f.Uvarint()
		s.From, s.To = f.offsetRange()
		s.Delay = time.Duration(f.upTo(math.MaxInt64))
	}
	r.Claims = make([]GroupClaim, f.listLen(MaxPollRecords))
	for i := range r.Claims {
		c := &r.Claims[i]
		c.From, c.To = f.offsetRange()
		c.Attempts = uint16(f.upTo(math.MaxUint16))
	}
	if r.Op == GroupSeek {
		r.OnlyIfNewGroup = true
		r.Start = record.Start{Kind: record.StartEarliest}
	}
}

// parseGroupRequests decodes, validates and authorizes the requests of a frame. It runs off the loop
// and returns a task that executes the requests.
func (ln *Lane) parseGroupRequests(d Directory, from NodeID, fields *record.Decoder) (core.Task, error) {
	f := &groupFrameDecoder{Decoder: fields}
	var requests []*inboundGroupRequest
	var caller []byte
	var group string
	var allowed *Stream // the last stream whose group the caller was authorized to consume
	for len(f.Rest()) > 0 && len(requests) < maxGroupFrameEntries {
		in := &inboundGroupRequest{key: inboundGroupKey{from, f.Uvarint()}, lane: ln}
		requests = append(requests, in)
		var newCaller bool
		f.UnpackFlags(&in.isCancel, &newCaller, &in.Wait, &in.HoldsOtherRecords, &in.Prefetch, &in.MustExist, &in.Resent,
			&in.isOversized, &in.WatchesLoss)
		if in.isCancel {
			continue
		}
		if newCaller {
			caller, allowed = f.Bytes(), nil
		}
		if name := f.Bytes(); string(name) != group {
			group, allowed = string(name), nil
		}
		in.Group = group
		in.Done = in
		id := f.Uvarint()
		in.parseRequest(f)
		if f.failed() || !slices.Contains(forwardedGroupOps, in.Op) {
			return nil, errBadFrame
		}
		in.shard, in.Outcome = d.Shard(id/model.MaxShards, uint32(id%model.MaxShards))
		if in.shard == nil {
			continue
		}
		if err := in.validate(in.shard); err != nil {
			return nil, fmt.Errorf("%w: forwarded group request: %w", errBadFrame, err)
		}
		switch {
		case in.shard.raftLane.Load() != ln: // One of the two nodes has not applied a move yet.
			in.Outcome = model.NotLeader
		case len(caller) == 0 || in.shard.stream == allowed:
		case d.AuthorizeGroup(caller, in.shard.stream, group):
			allowed = in.shard.stream
		default:
			in.Outcome = model.Forbidden
		}
	}
	if !f.Done() {
		return nil, errBadFrame
	}
	return core.Func(func(l *core.Loop) { ln.executeGroupRequests(l, requests) }), nil
}

// A groupResult holds the outcome of a request or settlement, and the details that its error reports.
type groupResult struct {
	outcome                              model.Outcome
	offset, position, oldestOffset, tail record.Offset
	groupsPerCoreLimit                   int
}

func (r *GroupRequest) appendResult(dst []byte) []byte {
	return record.AppendUvarints(dst, uint64(r.Outcome), uint64(r.Offset), uint64(r.Position),
		uint64(r.OldestOffset), uint64(r.Tail), uint64(r.GroupsPerCoreLimit))
}

func (f *groupFrameDecoder) result() groupResult {
	return groupResult{
		outcome: model.Outcome(f.upTo(uint64(model.NumOutcomes - 1))),
		offset:  f.Offset(), position: f.Offset(), oldestOffset: f.Offset(), tail: f.Offset(),
		groupsPerCoreLimit: int(f.upTo(math.MaxInt)),
	}
}

func (res *groupResult) copyTo(r *GroupRequest) {
	r.Outcome = res.outcome
	r.Offset, r.Position = res.offset, res.position
	r.OldestOffset, r.Tail = res.oldestOffset, res.tail
	r.GroupsPerCoreLimit = res.groupsPerCoreLimit
}

// A groupResponse is the decoded response to a forwarded group request.
type groupResponse struct {
	id                                                 uint64
	result                                             groupResult
	soloPending, soloReserved                          bool
	deliveryID, deliverySequence, revokedBelowSequence uint64
	loss                                               GroupLoss
	firstNewOffset                                     record.Offset
	offeredRecords                                     int
	rejections                                         []settlementRejection
	records                                            []GroupRecord // the payloads point into the frame
}

// A settlementRejection is the result of the settlement with the given index in its request.
type settlementRejection struct {
	index  int
	result groupResult
}

// appendResponse appends the forwarded encoding of the response to r, with the records of a poll, to dst.
func (r *GroupRequest) appendResponse(dst []byte, id uint64, records []GroupRecord) []byte {
	const recordHeadBytes = 24 // the usual size of a record's other fields
	dst = slices.Grow(dst, payloadBytes(records)+len(records)*recordHeadBytes)
	rejections := 0
	for i := range r.Settlements {
		if r.Settlements[i].Rejected != nil {
			rejections++
		}
	}
	dst = r.appendResult(record.AppendUvarints(dst, id))
	dst = record.AppendUvarints(dst, record.PackFlags(r.SoloDeliveryPending, r.SoloDeliveryReserved), r.DeliveryID,
		r.DeliverySequence, uint64(r.FirstNewOffset), uint64(r.OfferedRecords), r.RevokedBelowSequence)
	dst = r.Loss.appendEncoded(dst)
	dst = record.AppendUvarints(dst, uint64(rejections))
	for i := range r.Settlements {
		if rejected := r.Settlements[i].Rejected; rejected != nil {
			dst = rejected.appendResult(record.AppendUvarints(dst, uint64(i)))
		}
	}
	dst = record.AppendUvarints(dst, uint64(len(records)))
	publisher := ""
	for i := range records {
		rec := &records[i]
		newPublisher := rec.Publisher != publisher
		publisher = rec.Publisher
		dst = record.AppendUvarints(dst, uint64(rec.Offset), uint64(rec.Attempts), rec.LostBefore,
			uint64(rec.AppendMicros), record.PackFlags(rec.HasAttributes, newPublisher, rec.IsRedriven))
		if newPublisher {
			dst = record.AppendBytes(dst, publisher)
		}
		dst = record.AppendBytes(dst, rec.Payload)
	}
	return dst
}

// parse decodes the output of appendResponse.
func (resp *groupResponse) parse(f *groupFrameDecoder) {
	resp.id = f.Uvarint()
	resp.result = f.result()
	f.UnpackFlags(&resp.soloPending, &resp.soloReserved)
	resp.deliveryID = f.Uvarint()
	resp.deliverySequence = f.Uvarint()
	resp.firstNewOffset = f.Offset()
	resp.offeredRecords = int(f.upTo(math.MaxInt32))
	resp.revokedBelowSequence = f.Uvarint()
	resp.loss = f.loss()
	resp.rejections = make([]settlementRejection, f.listLen(maxGroupFrameListEntries))
	for i := range resp.rejections {
		resp.rejections[i] = settlementRejection{int(f.upTo(maxGroupFrameListEntries)), f.result()}
	}
	resp.records = make([]GroupRecord, f.listLen(MaxPollRecords))
	publisher := ""
	for i := range resp.records {
		rec := &resp.records[i]
		rec.Offset = record.Offset(f.upTo(math.MaxUint64 - 1))
		rec.Attempts = uint16(f.upTo(math.MaxUint16))
		rec.LostBefore = f.Uvarint()
		rec.AppendMicros = int64(f.Uvarint())
		var newPublisher bool
		f.UnpackFlags(&rec.HasAttributes, &newPublisher, &rec.IsRedriven)
		if newPublisher {
			publisher = string(f.Bytes())
		}
		rec.Publisher = publisher
		rec.Payload = f.Bytes()
		if len(publisher) > record.MaxPublisherBytes {
			f.outOfRange = true
		}
	}
}

// parseGroupResponses decodes the responses of a frame. It runs off the loop and returns a task that
// completes their requests.
func (ln *Lane) parseGroupResponses(from NodeID, fields *record.Decoder) (core.Task, error) {
	f := &groupFrameDecoder{Decoder: fields}
	var responses []groupResponse
	for len(f.Rest()) > 0 && len(responses) < maxGroupFrameEntries && !f.failed() {
		responses = append(responses, groupResponse{})
		responses[len(responses)-1].parse(f)
	}
	if f.failed() || !f.Done() {
		return nil, errBadFrame
	}
	return core.Func(func(l *core.Loop) { ln.onGroupResponses(l, from, responses) }), nil
}

// copyTo stores the response in its request. It returns false, and leaves r unchanged, if the response
// has records or rejections that r cannot have caused.
func (resp *groupResponse) copyTo(r *GroupRequest) bool {
	isUnknown := func(rejection settlementRejection) bool { return rejection.index >= len(r.Settlements) }
	if len(resp.records) > r.MaxRecords || slices.ContainsFunc(resp.rejections, isUnknown) {
		return false
	}
	resp.result.copyTo(r)
	r.SoloDeliveryPending, r.SoloDeliveryReserved = resp.soloPending, resp.soloReserved
	r.DeliveryID, r.DeliverySequence = resp.deliveryID, resp.deliverySequence
	r.FirstNewOffset = resp.firstNewOffset
	r.OfferedRecords = resp.offeredRecords
	r.RevokedBelowSequence = resp.revokedBelowSequence
	r.Loss = resp.loss
	for _, rejection := range resp.rejections {
		s := &r.Settlements[rejection.index]
		s.Rejected = s.request(r.Group)
		rejection.result.copyTo(s.Rejected)
	}
	if len(resp.records) > 0 {
		r.forwardedRecords = resp.records
		r.Claims = claimsOf(resp.records)
		r.MemoryBytes = payloadBytes(resp.records)
	}
	return true
}

// claimsOf returns the ranges of consecutive records that have the same attempt count.
func claimsOf(records []GroupRecord) (claims []GroupClaim) {
	for i := range records {
		rec := &records[i]
		if last := len(claims) - 1; last >= 0 && claims[last].To == rec.Offset && claims[last].Attempts == rec.Attempts {
			claims[last].To++
			continue
		}
		claims = append(claims, GroupClaim{From: rec.Offset, To: rec.Offset + 1, Attempts: rec.Attempts, LostBefore: rec.LostBefore})
	}
	return claims
}
