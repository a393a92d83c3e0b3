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
//	                           <-  HandOut, its records as event frames; and so on
//	Settles                    ->  acks and the like, and how many records the consumer has done with
//	                           <-  Settled, or an error: an answer to each Settles, in order
//
// The broker hands out so many records as the consumer may hold, whatever shards they are from. When the stream ends, it
// gives back what the consumer holds; a broker that stops does not, and the consumer settles over the next stream.

// GroupConsume makes its stream that of a consumer.
type GroupConsume struct {
	Scope
	Group            string
	MaxRecords       uint64 // that the consumer holds at a time
	Held             uint64 // so many it holds since an earlier stream
	VisibilityMillis uint64 // how long claims stand that are not extended
	RequestID        uint64
}

func (m *GroupConsume) MessageType() string { return TypeGroupConsume }

func (m *GroupConsume) fields(f *fields) {
	m.Scope.fields(f)
	f.str("group", &m.Group)
	num(f, "max_records", &m.MaxRecords)
	num(f, "held", &m.Held)
	num(f, "visibility_ms", &m.VisibilityMillis)
	num(f, "request_id", &m.RequestID)
}

// SettleOp is what becomes of records that a consumer holds.
type SettleOp uint8

const (
	SettleAck        SettleOp = iota + 1 // they are finished
	SettleNack                           // they are handed out again, after the delay
	SettleDeadLetter                     // one record is given up
	SettleExtend                         // they stay with the consumer for the delay
)

// A Settle is about records side by side of one delivery. It counts until they are handed out again.
type Settle struct {
	Op          SettleOp
	Shard       uint32
	Delivery    uint64
	From        record.Offset
	Records     uint32
	DelayMillis uint32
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
		dst = append(dst, byte(s.Op))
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
	r := reader{b: body}
	done = r.uint64("done")
	for len(r.b) > 0 {
		s := Settle{
			Op: SettleOp(r.uint8("op")), Shard: r.uint32("shard"), Delivery: r.uint64("delivery"),
			From: record.Offset(r.uint64("from")), Records: r.uint32("records"), DelayMillis: r.uint32("delay_ms"),
		}
		if r.bad == "" && (s.Op < SettleAck || s.Op > SettleExtend) {
			return dst, done, fmt.Errorf("%w: settle of kind %d", ErrMalformed, s.Op)
		}
		dst = append(dst, s)
	}
	return dst, done, r.err()
}

// A HandOut says what the records of the event frame behind it are to their consumer, or, without a Delivery, how many
// Settles have been carried out, the oldest without an answer first.
type HandOut struct {
	Delivery uint64 // names it in its shard
	Shard    uint32
	Attempts uint16 // deliveries, this one included
	Settled  uint32
}

// AppendHandOut appends the frame for h, header included, to dst.
//
//	u64 delivery, u32 shard, u16 attempts
//	u64 0, u32 settled
func AppendHandOut(dst []byte, h HandOut) []byte {
	if h.Delivery == 0 {
		dst = AppendHeader(dst, Header{Flags: FlagConsumer, Length: 12})
		return binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint64(dst, 0), h.Settled)
	}
	dst = AppendHeader(dst, Header{Flags: FlagConsumer, Length: 14})
	dst = binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint64(dst, h.Delivery), h.Shard)
	return binary.BigEndian.AppendUint16(dst, h.Attempts)
}

// Parse reads the body of a frame that a broker sends to a consumer. The error wraps ErrMalformed.
func (h *HandOut) Parse(body []byte) error {
	r := reader{b: body}
	if *h = (HandOut{Delivery: r.uint64("delivery")}); h.Delivery == 0 {
		h.Settled = r.uint32("settled")
	} else {
		h.Shard, h.Attempts = r.uint32("shard"), r.uint16("attempts")
	}
	return r.err()
}
