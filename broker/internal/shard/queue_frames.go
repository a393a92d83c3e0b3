package shard

import (
	"fmt"
	"math"
	"slices"
	"time"

	"felix/broker/internal/logread"
	"felix/broker/internal/model"
	"felix/broker/internal/route"
	"felix/wal/record"
)

// This file defines the fields of forwarded group requests. They consist of the numbers, flags and
// length-prefixed byte strings of record.Decoder. A list starts with its length.
//
//	request         flags(wait, holds other records, prefetch, must exist, resent, oversized, watches loss), group,
//	                op, member, delivery ID, offset, delay in ns, max records, max bytes, offered records,
//	                revoked below, loss, settlement list, claim list
//	settlement      op, flags(resent), member, delivery ID, from, count, delay in ns
//	loss            start offset, lost records, reported records, trim offset
//	claim           from, count, attempts
//	response        result, flags(solo pending, solo reserved), delivery ID, delivery sequence,
//	                first new offset, offered records, revoked below, loss, rejection list, record list
//	result          outcome, offset, position, oldest offset, tail, limit of groups per core
//	rejection       index of the settlement, result
//	record          offset, attempts, lost before, append time in us, flags(attributed, has publisher, redriven),
//	                [publisher], payload
//
// A record without a publisher has the publisher of the previous record in the response.
// A forwarded GroupSeek creates a missing group at the earliest offset and never moves an existing group.

// forwardedGroupOps lists the operations that a request frame may contain. None of them needs more
// than the permission to consume the group.
var forwardedGroupOps = []GroupOp{
	GroupPoll, GroupSettle, GroupDeadLetter, GroupReturnClaims, GroupLeave, GroupReleaseAllPrefetched,
	GroupDisconnect, GroupWatch, GroupSeek, groupDeclineOffer,
}

// parseOffsetRange reads the first offset and the length of a range within one delivery.
func parseOffsetRange(f *route.Decoder) (from, to record.Offset) {
	from = f.Offset()
	return from, from + record.Offset(f.UpTo(min(MaxPollRecords, math.MaxUint64-uint64(from))))
}

func (loss *GroupLoss) appendEncoded(dst []byte) []byte {
	return record.AppendUvarints(dst, uint64(loss.StartOffset), loss.Records, loss.ReportedRecords, uint64(loss.TrimOffset))
}

func parseLoss(f *route.Decoder) GroupLoss {
	return GroupLoss{StartOffset: f.Offset(), Records: f.Uvarint(), ReportedRecords: f.Uvarint(), TrimOffset: f.Offset()}
}

func (a *groupAttempt) AppendRequest(dst []byte, _ route.Target) []byte {
	r := &a.GroupRequest
	dst = record.AppendUvarints(dst,
		record.PackFlags(r.Wait, r.HoldsOtherRecords, r.Prefetch, r.MustExist, r.Resent, r.isOversized, r.WatchesLoss))
	dst = record.AppendBytes(dst, r.Group)
	dst = record.AppendUvarints(dst, uint64(r.Op), uint64(r.MemberID), r.DeliveryID, uint64(r.Offset),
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

// parseRequest decodes the part of a request that follows its group.
func (r *GroupRequest) parseRequest(f *route.Decoder) {
	r.Op = GroupOp(f.UpTo(math.MaxUint8))
	r.MemberID = uint32(f.UpTo(math.MaxUint32))
	r.DeliveryID = f.Uvarint()
	r.Offset = record.Offset(f.UpTo(math.MaxUint64 - 1))
	r.Delay = time.Duration(f.UpTo(math.MaxInt64))
	r.MaxRecords = int(f.UpTo(MaxPollRecords))
	r.MaxBytes = int(f.UpTo(logread.MaxPageBytes))
	r.OfferedRecords = int(f.UpTo(math.MaxInt32))
	r.RevokedBelowSequence = f.Uvarint()
	r.Loss = parseLoss(f)
	r.Settlements = make([]GroupSettlement, f.List(route.MaxListEntries))
	for i := range r.Settlements {
		s := &r.Settlements[i]
		s.Op = GroupOp(f.UpTo(math.MaxUint8))
		f.UnpackFlags(&s.Resent)
		s.MemberID = uint32(f.UpTo(math.MaxUint32))
		s.DeliveryID = f.Uvarint()
		s.From, s.To = parseOffsetRange(f)
		s.Delay = time.Duration(f.UpTo(math.MaxInt64))
	}
	r.Claims = make([]GroupClaim, f.List(MaxPollRecords))
	for i := range r.Claims {
		c := &r.Claims[i]
		c.From, c.To = parseOffsetRange(f)
		c.Attempts = uint16(f.UpTo(math.MaxUint16))
	}
	if r.Op == GroupSeek {
		r.OnlyIfNewGroup = true
		r.Start = record.Start{Kind: record.StartEarliest}
	}
}

func decodeGroupRequest(f *Forwarded) error {
	in := new(inboundGroupRequest)
	in.Done = in
	f.UnpackFlags(&in.Wait, &in.HoldsOtherRecords, &in.Prefetch, &in.MustExist, &in.Resent, &in.isOversized,
		&in.WatchesLoss)
	if previous, ok := f.Previous().(*inboundGroupRequest); ok {
		in.Group = previous.Group // usually unchanged, which saves an allocation
	}
	group := f.Bytes()
	if string(group) != in.Group {
		in.Group = string(group)
	}
	in.parseRequest(&f.Decoder)
	if !slices.Contains(forwardedGroupOps, in.Op) {
		return fmt.Errorf("group operation %d cannot be forwarded", in.Op)
	}
	return f.AcceptUnordered(in, model.Access{Object: model.AccessGroup, Name: group}, in.Wait)
}

func (r *GroupRequest) appendResult(dst []byte) []byte {
	return record.AppendUvarints(dst, uint64(r.Outcome), uint64(r.Offset), uint64(r.Position),
		uint64(r.OldestOffset), uint64(r.Tail), uint64(r.GroupsPerCoreLimit))
}

func (r *GroupRequest) parseResult(f *route.Decoder) {
	r.Outcome = model.Outcome(f.UpTo(uint64(model.NumOutcomes - 1)))
	r.Offset, r.Position = f.Offset(), f.Offset()
	r.OldestOffset, r.Tail = f.Offset(), f.Offset()
	r.GroupsPerCoreLimit = int(f.UpTo(math.MaxInt))
}

func (in *inboundGroupRequest) AppendResponse(dst []byte) []byte {
	r, records := &in.GroupRequest, in.records
	const recordHeadBytes = 24 // the usual size of a record's other fields
	dst = slices.Grow(dst, payloadBytes(records)+len(records)*recordHeadBytes)
	rejections := 0
	for i := range r.Settlements {
		if r.Settlements[i].Rejected != nil {
			rejections++
		}
	}
	dst = r.appendResult(dst)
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

// ParseResponse also returns false if the response has records or rejections that the request cannot have caused.
func (a *groupAttempt) ParseResponse(body []byte) bool {
	f := route.NewDecoder(body)
	a.parseResult(f)
	f.UnpackFlags(&a.SoloDeliveryPending, &a.SoloDeliveryReserved)
	a.DeliveryID, a.DeliverySequence = f.Uvarint(), f.Uvarint()
	a.FirstNewOffset = f.Offset()
	a.OfferedRecords = int(f.UpTo(math.MaxInt32))
	a.RevokedBelowSequence = f.Uvarint()
	a.Loss = parseLoss(f)
	for range f.List(len(a.Settlements)) {
		s := &a.Settlements[f.UpTo(uint64(len(a.Settlements)-1))]
		s.Rejected = s.request(a.Group)
		s.Rejected.parseResult(f)
	}
	records := make([]GroupRecord, f.List(min(a.MaxRecords, MaxPollRecords)))
	publisher := ""
	for i := range records {
		rec := &records[i]
		rec.Offset = record.Offset(f.UpTo(math.MaxUint64 - 1))
		rec.Attempts = uint16(f.UpTo(math.MaxUint16))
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
			f.Fail()
		}
	}
	if len(records) > 0 {
		a.forwardedRecords = records
		a.Claims = claimsOf(records)
		a.MemoryBytes = payloadBytes(records)
	}
	return f.Done()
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
