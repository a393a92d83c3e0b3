package wire

import (
	"encoding/binary"
	"fmt"

	"felix/wal/record"
)

// This file has what felix's own consumers and their broker say to each other (FeatureConsumers). A stream is one
// consumer's, for all shards:
//
//	auth, group_consume        ->
//	                           <-  ok, or an error and the end
//	Settles, one without any   ->  what the consumer still has to say of earlier records; then others may come
//	                           <-  ConsumerHeader, its records as event frames; and so on
//	Settles                    ->  acks and the like, and how many records the consumer has done with
//	                           <-  Settled, or an error: an answer to each Settles, in order
//
// The broker delivers as many records as the consumer may hold, from any shards. Leases outlive the stream: they last
// until they expire or the consumer releases them, and the consumer settles them over its next stream.
//
// The broker creates the group in every shard and sends a notice (ConsumerHeader.IsNotice) before the first record. After that
// the consumer sets GroupConsume.Existing, so that it never recreates a deleted group. Further notices report seeks.
// A deletion ends the stream with ReasonGroupDeleted.
//
// The Settles frames of a stream are numbered from 1. An error that rejects a frame has that number as its request_id.
// Any other error concerns the whole stream and is not a response to a frame.

// GroupConsume makes its stream that of a consumer.
type GroupConsume struct {
	Scope
	Group            string
	MaxRecords       uint64 // that the consumer holds at a time
	HeldRecords      uint64 // so many it holds since an earlier stream
	VisibilityMillis uint64 // how long claims stand that are not extended
	Member           uint32 // identifies the leases of this stream (see SettleLeave); 0 lets the broker choose
	Existing         bool   // the consumer has been attached to the group; do not create it
	RequestID        uint64
}

func (m *GroupConsume) MessageType() string { return TypeGroupConsume }

func (m *GroupConsume) fields(f *fieldCodec) {
	m.Scope.fields(f)
	f.str("group", &m.Group)
	num(f, "max_records", &m.MaxRecords)
	num(f, "held", &m.HeldRecords)
	num(f, "visibility_ms", &m.VisibilityMillis)
	num(f, "member", &m.Member)
	f.optBool("existing", &m.Existing)
	num(f, "request_id", &m.RequestID)
}

// SettleOp is what becomes of records that a consumer holds.
type SettleOp uint8

const (
	SettleAck        SettleOp = iota + 1 // they are finished
	SettleNack                           // they are handed out again, after the delay
	SettleDeadLetter                     // one record is given up
	SettleExtend                         // their leases last for at least the delay
	SettleStart                          // the program has received them, so the delivery counts as an attempt
	SettleRelease                        // the program never received them; they return without using an attempt

	// The following operations concern the consumer, not records. Their only argument is Settle.From.

	// SettleWindow limits prefetching: the broker starts a delivery only while the event frames of this stream have
	// carried fewer than From bytes of records (Events.Records). Before the first window there is no limit.
	SettleWindow
	// SettleLeave returns the unstarted records that are still leased to member From, an earlier stream of this
	// consumer. The consumer sends it after it has extended every lease that it knows of, at most once per stream.
	SettleLeave
	// SettleClose makes the broker release all leases of this stream when the stream ends.
	SettleClose
)

// settleResentBit is the bit of the encoded operation that carries Settle.Resent.
const settleResentBit = 0x80

// A Settle is about records side by side of one delivery. It counts until they are handed out again.
type Settle struct {
	Op          SettleOp
	Shard       uint32
	Delivery    uint64
	From        record.Offset
	Records     uint32
	DelayMillis uint32
	// Resent marks an ack or a dead letter that may have been applied before. It succeeds if the record is already
	// finished; without the mark, that is a stale claim.
	Resent bool
}

const settleBytes = 1 + 4 + 8 + 8 + 4 + 4

// SettlesBytes returns the size of the body of a frame with n settles.
func SettlesBytes(n int) int { return 8 + n*settleBytes }

// AppendSettles appends the frame for what a consumer settles, header included, to dst. done is how many records the
// consumer has done with since its stream began, these included.
//
//	u64 done, (u8 op, u32 shard, u64 delivery, u64 from, u32 records, u32 delay_ms)*
func AppendSettles(dst []byte, done uint64, settles []Settle) []byte {
	dst = AppendHeader(dst, Header{Flags: FlagConsumer, Length: uint32(SettlesBytes(len(settles)))})
	dst = binary.BigEndian.AppendUint64(dst, done)
	for i := range settles {
		s := &settles[i]
		op := byte(s.Op)
		if s.Resent {
			op |= settleResentBit
		}
		dst = append(dst, op)
		dst = binary.BigEndian.AppendUint32(dst, s.Shard)
		dst = binary.BigEndian.AppendUint64(dst, s.Delivery)
		dst = binary.BigEndian.AppendUint64(dst, uint64(s.From))
		dst = binary.BigEndian.AppendUint32(dst, s.Records)
		dst = binary.BigEndian.AppendUint32(dst, s.DelayMillis)
	}
	return dst
}

// ParseSettles reads the body of a frame that a consumer sends, and appends what it says to dst. The error wraps
// ErrMalformed.
func ParseSettles(dst []Settle, body []byte) (settles []Settle, done uint64, err error) {
	r := reader{rest: body}
	done = r.uint64("done")
	for len(r.rest) > 0 {
		s := Settle{
			Op: SettleOp(r.uint8("op")), Shard: r.uint32("shard"), Delivery: r.uint64("delivery"),
			From: record.Offset(r.uint64("from")), Records: r.uint32("records"), DelayMillis: r.uint32("delay_ms"),
		}
		s.Resent = s.Op&settleResentBit != 0
		s.Op &^= settleResentBit
		if r.truncatedField == "" && (s.Op < SettleAck || s.Op > SettleClose) {
			return dst, done, fmt.Errorf("%w: settle of kind %d", ErrMalformed, s.Op)
		}
		dst = append(dst, s)
	}
	return dst, done, r.err()
}

// A ConsumerHeader says what the records of the event frame behind it are to their consumer, or, without a Delivery, how many
// Settles have been carried out, the oldest without an answer first.
type ConsumerHeader struct {
	Delivery      uint64 // names it in its shard
	Sequence      uint64 // orders it with the seeks of its shard; see RevokedBelow
	Shard         uint32
	Attempts      uint16 // deliveries, this one included
	SettledFrames uint32
	// Redelivered is set if the records were delivered before, with or without an attempt. The consumer waits for the
	// response to SettleStart before its program sees such a record.
	Redelivered bool
	// IsNotice is set if the frame has neither records nor responses. It says that the group exists, and that a seek
	// has revoked the deliveries of Shard whose Sequence is below RevokedBelow.
	// Such a delivery may still arrive after the notice.
	IsNotice     bool
	RevokedBelow uint64
}

// AppendConsumerHeader appends the frame for h, header included, to dst.
//
//	u64 delivery, u64 sequence, u32 shard, u16 attempts, u8 redelivered
//	u64 0, u32 settled
//	u64 0, u32 0, u32 shard, u64 revoked_below
func AppendConsumerHeader(dst []byte, h ConsumerHeader) []byte {
	if h.IsNotice {
		dst = AppendHeader(dst, Header{Flags: FlagConsumer, Length: 24})
		dst = binary.BigEndian.AppendUint64(dst, 0)
		dst = binary.BigEndian.AppendUint32(dst, 0)
		dst = binary.BigEndian.AppendUint32(dst, h.Shard)
		return binary.BigEndian.AppendUint64(dst, h.RevokedBelow)
	}
	if h.Delivery == 0 {
		dst = AppendHeader(dst, Header{Flags: FlagConsumer, Length: 12})
		return binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint64(dst, 0), h.SettledFrames)
	}
	dst = AppendHeader(dst, Header{Flags: FlagConsumer, Length: 23})
	dst = binary.BigEndian.AppendUint64(dst, h.Delivery)
	dst = binary.BigEndian.AppendUint64(dst, h.Sequence)
	dst = binary.BigEndian.AppendUint32(dst, h.Shard)
	dst = binary.BigEndian.AppendUint16(dst, h.Attempts)
	if h.Redelivered {
		return append(dst, 1)
	}
	return append(dst, 0)
}

// Parse reads the body of a frame that a broker sends to a consumer. The error wraps ErrMalformed.
func (h *ConsumerHeader) Parse(body []byte) error {
	r := reader{rest: body}
	if *h = (ConsumerHeader{Delivery: r.uint64("delivery")}); h.Delivery == 0 {
		h.SettledFrames = r.uint32("settled")
		if h.SettledFrames == 0 {
			h.IsNotice = true
			h.Shard = r.uint32("shard")
			h.RevokedBelow = r.uint64("revoked_below")
		}
	} else {
		h.Sequence = r.uint64("sequence")
		h.Shard, h.Attempts = r.uint32("shard"), r.uint16("attempts")
		redelivered := r.uint8("redelivered")
		if redelivered > 1 {
			return fmt.Errorf("%w: redelivered is %d, not 0 or 1", ErrMalformed, redelivered)
		}
		h.Redelivered = redelivered == 1
	}
	return r.err()
}
