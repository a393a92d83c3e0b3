package wire

import (
	"encoding/binary"
	"fmt"
	"slices"

	"felix/wal/record"
)

// This file defines the consumer protocol, a felix extension (FeaturePushConsumers). Each consumer
// has a dedicated client stream, which covers all shards:
//
//	consumer                        broker
//	Auth, GroupConsume          ->
//	                            <-  OK, or an Error, after which the stream stays open
//	settle frames               ->  (for records of an earlier stream; an empty frame starts delivery)
//	                            <-  ConsumerHeader, then an event frame with the records; repeated
//	settle frame                ->  (acks, nacks and so on, and the count of finished records)
//	                            <-  ConsumerHeader.SettledFrames or an Error, in the order of the frames
//
// The broker delivers records from any shard, up to the number that the consumer may hold. Leases
// outlive the stream: they last until they expire or the consumer releases them, and the consumer
// settles them over its next stream.
//
// The broker creates the group in every shard and sends a notice (ConsumerHeader.IsNotice) before
// the first record. After that the consumer sets GroupConsume.MustExist, so that it never recreates
// a deleted group. Further notices report seeks. A deletion ends the stream with
// ReasonGroupDeleted.
//
// The settle frames of a stream are numbered from 1. An error that rejects a frame has that number
// as its request_id. Any other error concerns the whole stream and is not a response to a frame.
//
// A direct consumer (FeatureDirectConsumers) has a client stream to each leader, and divides the shards
// among them with GroupConsume.Shards. The broker then delivers records only on request:
//
//	                            <-  ShardReady, with the number of records that the shard offers
//	SettleClaim                 ->
//	                            <-  the deliveries, then ShardClaimEnded

// GroupConsume dedicates a client stream to a consumer of a group. The broker then pushes records
// from all shards on that stream. It is a felix extension (FeaturePushConsumers).
type GroupConsume struct {
	Scope
	Group      string
	MaxRecords uint64 // maximum number of records that the consumer holds at a time
	// HeldRecords is the number of records that the consumer still holds from an earlier stream.
	HeldRecords      uint64
	VisibilityMillis uint64 // duration of a lease that is not extended
	MemberID         uint32 // identifies the leases of this stream (see SettleLeave); 0 lets the broker choose
	MustExist        bool   // the consumer has been attached to the group; do not create it
	// Shards makes the consumer direct, unless it is empty. It has one digit for each shard of the stream:
	// 1 if this client stream receives the shard's records, and otherwise 0.
	Shards    string
	RequestID uint64
}

func (m *GroupConsume) MessageType() string { return TypeGroupConsume }

func (m *GroupConsume) encodeOrDecode(f *fieldCodec) {
	m.Scope.encodeOrDecode(f)
	f.stringField("group", &m.Group)
	f.uintField("max_records", &m.MaxRecords)
	f.uintField("held", &m.HeldRecords)
	f.uintField("visibility_ms", &m.VisibilityMillis)
	f.uintField("member", &m.MemberID)
	f.optionalBoolField("existing", &m.MustExist)
	f.optionalStringField("shards", &m.Shards)
	f.uintField("request_id", &m.RequestID)
}

// SettleOp is the operation that a Settle performs, such as acknowledging records.
type SettleOp uint8

const (
	SettleAck        SettleOp = 1 // marks the records as processed
	SettleNack       SettleOp = 2 // redelivers the records after the delay
	SettleDeadLetter SettleOp = 3 // moves a single record to the dead-letter list
	SettleExtend     SettleOp = 4 // extends the leases to last for at least the delay
	SettleStart      SettleOp = 5 // counts an attempt, because the application has received the records
	SettleRelease    SettleOp = 6 // returns records that the application never received; counts no attempt

	// The following operations concern the consumer, not records. Their argument is Settle.From.

	// SettleSetPrefetchLimit limits prefetching: the broker starts a delivery only while the event
	// frames of this stream have carried fewer than From bytes of records (Events.Records). Before
	// the first window there is no limit. A RecordCount other than 0 replaces GroupConsume.MaxRecords.
	SettleSetPrefetchLimit SettleOp = 7
	// SettleLeave returns the unstarted records that are still leased to member From, an earlier
	// stream of this consumer. The consumer sends it after it has extended every lease that it
	// knows of, at most MaxLeavesPerStream times per stream.
	SettleLeave SettleOp = 8
	// SettleClose makes the broker release all leases of this stream when the stream ends.
	SettleClose SettleOp = 9

	// The following operations are for direct consumers, and concern Settle.Shard.

	// SettleClaim asks for up to RecordCount records from a shard that has reported ShardReady. From is 0
	// if the consumer holds no records and starts no other claim before ShardClaimEnded, and otherwise 1.
	SettleClaim SettleOp = 10
	// SettleDecline lets other consumers have the records that the shard has offered. The consumer may
	// still claim from the shard. After ShardSkipsSoloRecords, it asks for a new offer instead.
	SettleDecline SettleOp = 11
)

// settleResentBit is the bit of the encoded operation that carries Settle.Resent.
const settleResentBit = 0x80

// A Settle applies an operation, such as an ack, to a range of consecutive records from a single
// delivery. It is valid until the records are redelivered.
type Settle struct {
	Op          SettleOp
	Shard       uint32
	DeliveryID  uint64        // ConsumerHeader.DeliveryID of the records
	From        record.Offset // offset of the first record
	RecordCount uint32        // number of records
	DelayMillis uint32        // argument of SettleNack and SettleExtend
	// Resent is set on an ack or a dead-letter request that may have been applied before. Such a
	// request succeeds if the record is already finished, whereas a first request would fail with a
	// stale claim.
	Resent bool
}

// settleBytes is the encoded size of a Settle.
const settleBytes = 1 + 4 + 8 + 8 + 4 + 4

// SettleFrameBodyBytes returns the body size of a settle frame that holds n settles.
func SettleFrameBodyBytes(n int) int { return 8 + n*settleBytes }

// AppendSettles appends a complete settle frame to dst. finishedRecords is the total number of
// records that the consumer has finished with since its stream began, including the records in this
// frame; the broker uses it for flow control. The body is:
//
//	u64 finished_records, (u8 op, u32 shard, u64 delivery, u64 from, u32 records, u32 delay_ms)*
func AppendSettles(dst []byte, finishedRecords uint64, settles []Settle) []byte {
	dst = AppendHeader(dst, Header{Flags: FlagConsumer, Length: uint32(SettleFrameBodyBytes(len(settles)))})
	dst = binary.BigEndian.AppendUint64(dst, finishedRecords)
	for i := range settles {
		s := &settles[i]
		op := byte(s.Op)
		if s.Resent {
			op |= settleResentBit
		}
		dst = append(dst, op)
		dst = binary.BigEndian.AppendUint32(dst, s.Shard)
		dst = binary.BigEndian.AppendUint64(dst, s.DeliveryID)
		dst = binary.BigEndian.AppendUint64(dst, uint64(s.From))
		dst = binary.BigEndian.AppendUint32(dst, s.RecordCount)
		dst = binary.BigEndian.AppendUint32(dst, s.DelayMillis)
	}
	return dst
}

// ParseSettles decodes the body of a settle frame and appends its settles to dst. AppendSettles
// describes finishedRecords. Errors wrap ErrMalformed.
func ParseSettles(dst []Settle, body []byte) (settles []Settle, finishedRecords uint64, err error) {
	r := binaryReader{unread: body}
	finishedRecords = r.readUint64("done")
	dst = slices.Grow(dst, len(r.unread)/settleBytes)
	for len(r.unread) > 0 {
		s := Settle{
			Op:          SettleOp(r.readUint8("op")),
			Shard:       r.readUint32("shard"),
			DeliveryID:  r.readUint64("delivery"),
			From:        record.Offset(r.readUint64("from")),
			RecordCount: r.readUint32("records"),
			DelayMillis: r.readUint32("delay_ms"),
		}
		s.Resent = s.Op&settleResentBit != 0
		s.Op &^= settleResentBit
		if r.truncatedField == "" && (s.Op < SettleAck || s.Op > SettleDecline) {
			return dst, finishedRecords, fmt.Errorf("%w: unknown settle operation %d", ErrMalformed, s.Op)
		}
		dst = append(dst, s)
	}
	return dst, finishedRecords, r.err()
}

// ShardStatus is a set of flags that reports the state of a shard to a direct consumer.
type ShardStatus uint8

const (
	// ShardReady allows one SettleClaim. Without ShardClaimEnded, the broker also withholds the offered
	// records from other consumers for a short time, or until SettleDecline.
	ShardReady ShardStatus = 1
	// ShardClaimEnded follows the last delivery of a SettleClaim, which may have had no records.
	ShardClaimEnded ShardStatus = 2
	// ShardSoloDelivery asks the consumer to claim from no shard until it holds no records, because a
	// record's last attempt is delivered alone.
	ShardSoloDelivery ShardStatus = 4
	// ShardSkipsSoloRecords reports that the shard does not offer last attempts. The consumer sends
	// SettleDecline once it holds no records.
	ShardSkipsSoloRecords ShardStatus = 8
)

// A ConsumerHeader is the body of a frame that the broker sends to a consumer. It has five forms:
//
//   - If DeliveryID is nonzero, it describes the delivery of the records in the next event frame.
//   - If SettledFrames is nonzero, it confirms that many settle frames, starting with the oldest
//     frame that has no response yet.
//   - If IsNotice is set, it reports the state of the group.
//   - If Status is nonzero, it reports the state of Shard to a direct consumer.
//   - If HasLoss is set, it reports that the group has lost records of Shard.
type ConsumerHeader struct {
	DeliveryID    uint64 // ID of the delivery, unique within its shard
	Sequence      uint64 // orders the delivery relative to seeks in its shard; see RevokedBelowSequence
	Shard         uint32
	Attempts      uint16 // number of delivery attempts, including the current attempt
	SettledFrames uint32
	// Redelivered is set if the records were delivered before, whether or not that counted as an
	// attempt. The consumer waits for the response to SettleStart before it passes such a record to
	// the application. A first delivery that its consumer has released need not count.
	Redelivered bool
	// Redriven is set if the records are copies of dead letters, to which ConsumerLoss.StartOffset does not apply.
	Redriven bool
	// IsNotice is set if the frame carries neither a delivery nor a response. A notice confirms
	// that the group exists, and reports that a seek has revoked the deliveries of Shard whose
	// Sequence is below RevokedBelowSequence. Such a delivery may still arrive after the notice.
	IsNotice             bool
	RevokedBelowSequence uint64

	Status         ShardStatus
	OfferedRecords uint32 // with ShardReady: the consumer's share of the available records; may be 0

	HasLoss bool
	Loss    ConsumerLoss
}

// A ConsumerLoss describes the records that a group has lost in one shard. It replaces the shard's previous
// ConsumerLoss. Its values can decrease after a failover.
type ConsumerLoss struct {
	// StartOffset is the shard's oldest offset. A delivery of deleted records may still arrive afterwards.
	StartOffset     record.Offset
	Records         uint64 // total of the records that were removed before the group settled them
	ReportedRecords uint64 // the part of Records that was reported earlier, to any consumer
	// TrimOffset is the offset below which a trim, as opposed to retention, has deleted the records.
	TrimOffset record.Offset
}

// consumerLossBytes is the body size of a loss, which distinguishes it from a notice.
const consumerLossBytes = 48

// The flags of a delivery.
const (
	deliveryRedelivered = 1
	deliveryRedriven    = 2
)

// shardStatusBytes is the body size of a status, which distinguishes it from a notice.
const shardStatusBytes = 21

// AppendConsumerHeader appends h to dst as a complete frame. The body depends on the form of h:
//
//	delivery  u64 delivery, u64 sequence, u32 shard, u16 attempts, u8 flags
//	response  u64 0, u32 settled frames
//	notice    u64 0, u32 0, u32 shard, u64 revoked_below
//	status    u64 0, u32 0, u32 shard, u32 offered, u8 status
//	loss      u64 0, u32 0, u32 shard, u64 start offset, u64 lost, u64 reported, u64 trim offset
func AppendConsumerHeader(dst []byte, h ConsumerHeader) []byte {
	if h.Status != 0 {
		dst = AppendHeader(dst, Header{Flags: FlagConsumer, Length: shardStatusBytes})
		dst = binary.BigEndian.AppendUint64(dst, 0)
		dst = binary.BigEndian.AppendUint32(dst, 0)
		dst = binary.BigEndian.AppendUint32(dst, h.Shard)
		dst = binary.BigEndian.AppendUint32(dst, h.OfferedRecords)
		return append(dst, byte(h.Status))
	}
	if h.HasLoss {
		dst = AppendHeader(dst, Header{Flags: FlagConsumer, Length: consumerLossBytes})
		dst = binary.BigEndian.AppendUint64(dst, 0)
		dst = binary.BigEndian.AppendUint32(dst, 0)
		dst = binary.BigEndian.AppendUint32(dst, h.Shard)
		dst = binary.BigEndian.AppendUint64(dst, uint64(h.Loss.StartOffset))
		dst = binary.BigEndian.AppendUint64(dst, h.Loss.Records)
		dst = binary.BigEndian.AppendUint64(dst, h.Loss.ReportedRecords)
		return binary.BigEndian.AppendUint64(dst, uint64(h.Loss.TrimOffset))
	}
	if h.IsNotice {
		dst = AppendHeader(dst, Header{Flags: FlagConsumer, Length: 24})
		dst = binary.BigEndian.AppendUint64(dst, 0)
		dst = binary.BigEndian.AppendUint32(dst, 0)
		dst = binary.BigEndian.AppendUint32(dst, h.Shard)
		return binary.BigEndian.AppendUint64(dst, h.RevokedBelowSequence)
	}
	if h.DeliveryID == 0 {
		dst = AppendHeader(dst, Header{Flags: FlagConsumer, Length: 12})
		dst = binary.BigEndian.AppendUint64(dst, 0)
		return binary.BigEndian.AppendUint32(dst, h.SettledFrames)
	}
	dst = AppendHeader(dst, Header{Flags: FlagConsumer, Length: 23})
	dst = binary.BigEndian.AppendUint64(dst, h.DeliveryID)
	dst = binary.BigEndian.AppendUint64(dst, h.Sequence)
	dst = binary.BigEndian.AppendUint32(dst, h.Shard)
	dst = binary.BigEndian.AppendUint16(dst, h.Attempts)
	var flags byte
	if h.Redelivered {
		flags |= deliveryRedelivered
	}
	if h.Redriven {
		flags |= deliveryRedriven
	}
	return append(dst, flags)
}

// Parse decodes the body of a consumer frame from the broker into h. Errors wrap ErrMalformed.
func (h *ConsumerHeader) Parse(body []byte) error {
	r := binaryReader{unread: body}
	*h = ConsumerHeader{DeliveryID: r.readUint64("delivery")}
	if h.DeliveryID == 0 {
		h.SettledFrames = r.readUint32("settled")
		if h.SettledFrames == 0 && len(body) == shardStatusBytes {
			h.Shard = r.readUint32("shard")
			h.OfferedRecords = r.readUint32("offered")
			h.Status = ShardStatus(r.readUint8("status"))
			if h.Status == 0 {
				return fmt.Errorf("%w: the status of shard %d has no flags", ErrMalformed, h.Shard)
			}
		} else if h.SettledFrames == 0 && len(body) == consumerLossBytes {
			h.HasLoss = true
			h.Shard = r.readUint32("shard")
			h.Loss.StartOffset = record.Offset(r.readUint64("start"))
			h.Loss.Records = r.readUint64("lost")
			h.Loss.ReportedRecords = r.readUint64("reported")
			h.Loss.TrimOffset = record.Offset(r.readUint64("trim"))
		} else if h.SettledFrames == 0 {
			h.IsNotice = true
			h.Shard = r.readUint32("shard")
			h.RevokedBelowSequence = r.readUint64("revoked_below")
		}
	} else {
		h.Sequence = r.readUint64("sequence")
		h.Shard = r.readUint32("shard")
		h.Attempts = r.readUint16("attempts")
		flags := r.readUint8("flags")
		if flags&^(deliveryRedelivered|deliveryRedriven) != 0 {
			return fmt.Errorf("%w: unknown delivery flags %#x", ErrMalformed, flags)
		}
		h.Redelivered = flags&deliveryRedelivered != 0
		h.Redriven = flags&deliveryRedriven != 0
	}
	return r.err()
}

// MaxLeavesPerStream is the number of SettleLeave operations that take effect on one stream.
const MaxLeavesPerStream = 8
