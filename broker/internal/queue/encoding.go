package queue

import (
	"bytes"
	"math"
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/wal/record"
)

// This file encodes the requests of consumers for package route, with the numbers, flags and length-prefixed byte
// strings of record.Decoder. A list starts with its length, and durations are in nanoseconds.
//
//	request   group, flags(must exist), the output of appendArguments
//	response  the details of the Status, the output of appendResult

// A relayable is a Request that is safe to repeat, and needs only the permission to consume its group.
type relayable interface {
	Request
	kind() route.Kind
	appendArguments(dst []byte) []byte
	// parseArguments makes f fail unless the arguments are valid.
	parseArguments(f *route.Decoder)
	appendResult(dst []byte) []byte
	// parseResult makes f fail if the request cannot have caused the result.
	parseResult(f *route.Decoder)
}

// The kinds are part of the peer protocol, which reserves the numbers from 3 to below kindLimit for this package.
const kindLimit = 16

func (*Poll) kind() route.Kind        { return 3 }
func (*Settle) kind() route.Kind      { return 4 }
func (*SettleBatch) kind() route.Kind { return 5 }
func (*Member) kind() route.Kind      { return 6 }
func (*Watch) kind() route.Kind       { return 7 }

func (a *attempt) AppendRequest(dst []byte, _ route.Target) []byte {
	h := a.request.Head()
	dst = record.AppendBytes(dst, h.Group)
	return a.request.appendArguments(record.AppendUvarints(dst, record.PackFlags(h.MustExist)))
}

// decode reads the output of AppendRequest, and adds the request to its frame.
func (in *inbound) decode(f *shard.Forwarded) error {
	h, name := in.request.Head(), f.Bytes()
	if previous, ok := f.Previous().(*inbound); ok {
		h.Group = previous.request.Head().Group // usually saves an allocation
	}
	if h.Group != string(name) {
		h.Group = string(name)
	}
	f.UnpackFlags(&h.MustExist)
	in.request.parseArguments(&f.Decoder)
	if mayLeaseLong(in.request) {
		h.CallerIdentity = bytes.Clone(f.Caller)
	}
	var wait *core.Timer
	if waits(in.request) {
		wait = &in.waitTimer
	}
	return f.AcceptUnordered(in, model.Access{Object: model.AccessGroup, Name: name}, wait)
}

func (in *inbound) AppendResponse(dst []byte) []byte {
	return in.request.appendResult(in.request.Head().appendDetails(dst))
}

func (a *attempt) ParseResponse(body []byte) bool {
	f := &a.decoder
	*f = *route.NewDecoder(body)
	a.request.Head().parseDetails(f)
	a.request.parseResult(f)
	return f.Done()
}

// appendDetails appends all fields except Outcome.
func (s *Status) appendDetails(dst []byte) []byte {
	return record.AppendUvarints(dst, uint64(s.RejectedOffset), s.StaleDelivery, uint64(s.NextOffset),
		uint64(s.OldestOffset), uint64(s.Tail), uint64(s.GroupsPerCoreLimit))
}

func (s *Status) parseDetails(f *route.Decoder) {
	s.RejectedOffset = f.Offset()
	s.StaleDelivery = f.Uvarint()
	s.NextOffset = f.Offset()
	s.OldestOffset, s.Tail = f.Offset(), f.Offset()
	s.GroupsPerCoreLimit = int(f.UpTo(math.MaxInt))
}

// parseRange reads the first offset and the length of a range within one delivery.
func parseRange(f *route.Decoder) (from, to record.Offset) {
	from = f.Offset()
	return from, from + record.Offset(f.UpTo(min(MaxPollRecords, math.MaxUint64-uint64(from))))
}

func (r *Poll) appendArguments(dst []byte) []byte {
	return record.AppendUvarints(dst, record.PackFlags(r.Wait, r.HoldsOtherRecords, r.Prefetch), uint64(r.MemberID),
		uint64(min(r.MaxRecords, MaxPollRecords)), uint64(r.byteLimit()), uint64(r.Lease), uint64(r.ClaimedOffer))
}

func (r *Poll) parseArguments(f *route.Decoder) {
	f.UnpackFlags(&r.Wait, &r.HoldsOtherRecords, &r.Prefetch)
	r.MemberID = uint32(f.UpTo(math.MaxUint32))
	r.MaxRecords = int(f.UpTo(MaxPollRecords))
	r.MaxBytes = int(f.UpTo(logread.MaxPageBytes))
	r.Lease = time.Duration(f.UpTo(math.MaxInt64))
	r.ClaimedOffer = int(f.UpTo(math.MaxInt32))
}

// appendResult omits the publisher of a record if the previous record has the same publisher.
func (r *Poll) appendResult(dst []byte) []byte {
	const recordHeadBytes = 24 // the usual size of a record's other fields
	records := r.forwardedRecords
	dst = slices.Grow(dst, payloadBytes(records)+len(records)*recordHeadBytes)
	dst = record.AppendUvarints(dst, record.PackFlags(r.SoloDeliveryPending, r.SoloDeliveryReserved), r.DeliveryID,
		r.DeliverySequence, uint64(r.FirstNewOffset), uint64(r.OfferedRecords), uint64(len(records)))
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

// parseResult leaves the payloads of the records in the frame.
func (r *Poll) parseResult(f *route.Decoder) {
	f.UnpackFlags(&r.SoloDeliveryPending, &r.SoloDeliveryReserved)
	r.DeliveryID = f.Uvarint()
	r.DeliverySequence = f.Uvarint()
	r.FirstNewOffset = f.Offset()
	r.OfferedRecords = int(f.UpTo(math.MaxInt32))
	records := make([]Record, f.List(min(r.MaxRecords, MaxPollRecords)))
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
	r.forwardedRecords = records
	r.Claims = claimsOf(records)
	r.MemoryBytes = payloadBytes(records)
}

// claimsOf returns the ranges of consecutive records that have the same attempt count.
func claimsOf(records []Record) (claims []queuestate.RecordRange) {
	for i := range records {
		rec := &records[i]
		if last := len(claims) - 1; last >= 0 && claims[last].To == rec.Offset && claims[last].Attempts == rec.Attempts {
			claims[last].To++
			continue
		}
		claims = append(claims, queuestate.RecordRange{
			From: rec.Offset, To: rec.Offset + 1, Attempts: rec.Attempts, LostBefore: rec.LostBefore,
		})
	}
	return claims
}

func (r *Settle) appendArguments(dst []byte) []byte {
	return record.AppendUvarints(dst, uint64(r.Op), record.PackFlags(r.Resent, r.isOversized), uint64(r.Offset),
		r.DeliveryID, uint64(r.Attempts), uint64(r.Delay))
}

func (r *Settle) parseArguments(f *route.Decoder) {
	r.Op = SettleOp(f.UpTo(uint64(DeadLetter)))
	f.UnpackFlags(&r.Resent, &r.isOversized)
	r.Offset = record.Offset(f.UpTo(math.MaxUint64 - 1))
	r.DeliveryID = f.Uvarint()
	r.Attempts = uint32(f.UpTo(math.MaxUint32))
	r.Delay = time.Duration(f.UpTo(math.MaxInt64))
}

func (r *Settle) appendResult(dst []byte) []byte {
	return record.AppendUvarints(dst, uint64(r.GrantedDelay))
}

func (r *Settle) parseResult(f *route.Decoder) { r.GrantedDelay = time.Duration(f.UpTo(math.MaxInt64)) }

func (r *SettleBatch) appendArguments(dst []byte) []byte {
	dst = record.AppendUvarints(dst, uint64(len(r.Settlements)))
	for i := range r.Settlements {
		s := &r.Settlements[i]
		dst = record.AppendUvarints(dst, uint64(s.Op), record.PackFlags(s.Resent), uint64(s.MemberID), s.DeliveryID,
			uint64(s.From), uint64(s.To-s.From), uint64(s.Delay))
	}
	return dst
}

func (r *SettleBatch) parseArguments(f *route.Decoder) {
	r.Settlements = make([]Settlement, f.List(route.MaxListEntries))
	for i := range r.Settlements {
		s := &r.Settlements[i]
		s.Op = SettleOp(f.UpTo(uint64(DeadLetter - 1)))
		f.UnpackFlags(&s.Resent)
		s.MemberID = uint32(f.UpTo(math.MaxUint32))
		s.DeliveryID = f.Uvarint()
		s.From, s.To = parseRange(f)
		s.Delay = time.Duration(f.UpTo(math.MaxInt64))
	}
}

// appendResult appends the outcome of each settlement, followed by the details if it is a rejection.
func (r *SettleBatch) appendResult(dst []byte) []byte {
	for i := range r.Settlements {
		if rejected := r.Settlements[i].Rejected; rejected != nil {
			dst = rejected.appendDetails(record.AppendUvarints(dst, uint64(rejected.Outcome)))
		} else {
			dst = record.AppendUvarints(dst, uint64(model.Succeeded))
		}
	}
	return dst
}

func (r *SettleBatch) parseResult(f *route.Decoder) {
	for i := range r.Settlements {
		s := &r.Settlements[i]
		s.Rejected = nil
		if o := model.Outcome(f.UpTo(uint64(model.NumOutcomes - 1))); o != model.Succeeded {
			s.Rejected = &Status{Outcome: o}
			s.Rejected.parseDetails(f)
		}
	}
}

func (r *Member) appendArguments(dst []byte) []byte {
	dst = record.AppendUvarints(dst, uint64(r.Op), uint64(r.MemberID), uint64(r.offeredRecords), r.DeliveryID,
		uint64(len(r.Claims)))
	for _, c := range r.Claims {
		dst = record.AppendUvarints(dst, uint64(c.From), uint64(c.To-c.From), uint64(c.Attempts))
	}
	return dst
}

func (r *Member) parseArguments(f *route.Decoder) {
	r.Op = MemberOp(f.UpTo(uint64(skipLost - 1)))
	r.MemberID = uint32(f.UpTo(math.MaxUint32))
	r.offeredRecords = int(f.UpTo(math.MaxInt32))
	r.DeliveryID = f.Uvarint()
	r.Claims = make([]queuestate.RecordRange, f.List(MaxPollRecords))
	for i := range r.Claims {
		c := &r.Claims[i]
		c.From, c.To = parseRange(f)
		c.Attempts = uint16(f.UpTo(math.MaxUint16))
	}
}

func (r *Member) appendResult(dst []byte) []byte { return dst }
func (r *Member) parseResult(*route.Decoder)     {}

func (r *Watch) appendArguments(dst []byte) []byte {
	return r.appendResult(record.AppendUvarints(dst, record.PackFlags(r.Wait, r.WatchesLoss)))
}

func (r *Watch) parseArguments(f *route.Decoder) {
	f.UnpackFlags(&r.Wait, &r.WatchesLoss)
	r.parseResult(f)
}

func (r *Watch) appendResult(dst []byte) []byte {
	return record.AppendUvarints(dst, r.RevokedBelowSequence,
		uint64(r.Loss.StartOffset), r.Loss.Records, r.Loss.ReportedRecords, uint64(r.Loss.TrimOffset))
}

func (r *Watch) parseResult(f *route.Decoder) {
	r.RevokedBelowSequence = f.Uvarint()
	r.Loss = Loss{StartOffset: f.Offset(), Records: f.Uvarint(), ReportedRecords: f.Uvarint(), TrimOffset: f.Offset()}
}
