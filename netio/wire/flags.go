package wire

import (
	"fmt"
	"strings"

	"felix/wal/record"
)

// Flags is the bit set in a frame header that selects the layout of the payload. A frame without
// flags holds a JSON message. In the handshake, the same bits list the layouts that a peer
// understands.
type Flags uint16

// The frame flags. A sender sets a flag only if the receiver has offered it.
const (
	FlagPublishBatch      Flags = 0x0001 // the body is a Publish
	FlagEventBatch        Flags = 0x0002 // the body is an Events with a subscription ID; legacy, only decoded
	FlagEventBatchShared  Flags = 0x0004 // the body is an Events without a subscription ID
	FlagPublishAcked      Flags = 0x0008 // the publish has a request ID and an ack mode, and expects an ack
	FlagPublishAck        Flags = 0x0010 // the body is an Ack, sent by the broker
	FlagEventOffsets      Flags = 0x0020 // the events have a base offset
	FlagPublishKeyed      Flags = 0x0040 // the publish has a routing key
	FlagAckOwner          Flags = 0x0080 // the ack identifies the broker that owns the shard
	FlagPublishIdempotent Flags = 0x0100 // the publish has a producer ID and a sequence; needs FlagPublishAcked
	FlagAckCode           Flags = 0x0200 // the failed ack has an error code and a retry class
	FlagAckDetail         Flags = 0x0400 // the failed ack has a reason and a retry delay; needs FlagAckCode
	FlagEventSkipped      Flags = 0x0800 // the events report a gap before the base offset; needs FlagEventOffsets
	FlagAckOffset         Flags = 0x1000 // the successful ack has the offset of the first record
	FlagEventPublisher    Flags = 0x2000 // the events identify their publisher
	FlagEventTimestamps   Flags = 0x4000 // each event is preceded by its append time

	// FlagPublishShard marks a publish that specifies its shard, along with the shard count and
	// routing that the client used to choose it. It is a felix extension and requires
	// FeatureBinaryPublishShard.
	FlagPublishShard Flags = 0x8000

	// FlagEventAttributes marks an event frame in which every record starts with its key and headers
	// (see record.SplitAttributes). It is a felix extension, sent only to clients that offered
	// FeatureRecordAttributes. It shares its bit with FlagPublishShard.
	FlagEventAttributes Flags = 0x8000

	// FlagEventCompressed marks an event frame with a compressed section in place of its records (see
	// SplitCompressed). It is a felix extension, sent only to clients that offered FeatureCompression. It
	// shares its bit with FlagPublishIdempotent.
	FlagEventCompressed Flags = 0x0100

	// FlagCall, with no other flag set, marks a request-reply frame (see Call). It is a felix
	// extension and requires FeatureRequestReply. It shares its bit with FlagPublishShard.
	FlagCall Flags = 0x8000

	// FlagConsumer, with no other flag set, marks a frame of the consumer protocol (see
	// GroupConsume). It is a felix extension and requires FeaturePushConsumers. It combines the
	// bits of FlagPublishShard and FlagPublishAck, which never occur together otherwise.
	FlagConsumer Flags = 0x8010

	// FlagCache, with no other flag set, marks a binary cache request or response (see
	// AppendCacheFrame). It is a felix extension and requires FeatureBinaryCacheRequests. It combines
	// the bits of FlagPublishShard and FlagAckOwner, which never occur together otherwise.
	FlagCache Flags = 0x8080
)

const (
	// KnownFlags is the set of flags in the published protocol. It excludes the bit of the felix
	// extensions.
	KnownFlags Flags = 0x7FFF
	// OriginalV1Flags is the set of flags assumed for a peer that sends none in the handshake. It
	// must never change.
	OriginalV1Flags Flags = 0x0007
	// DefaultClientFlags is the set of flags that the published clients offer by default.
	DefaultClientFlags Flags = 0x1FFF

	// PublishFlags, AckFlags and EventFlags are the flags allowed in a publish, ack and event frame
	// respectively.
	PublishFlags = FlagPublishBatch | FlagPublishAcked | FlagPublishKeyed | FlagPublishIdempotent | FlagPublishShard
	AckFlags     = FlagPublishAck | FlagAckOwner | FlagAckCode | FlagAckDetail | FlagAckOffset
	EventFlags   = FlagEventBatch | FlagEventBatchShared | FlagEventOffsets | FlagEventSkipped |
		FlagEventPublisher | FlagEventTimestamps | FlagEventAttributes | FlagEventCompressed
)

// FrameKind is the type of a frame's payload, as determined by the flags in its header.
type FrameKind uint8

// The frame kinds. They are derived from the flags and are not sent on the wire.
const (
	FrameInvalid  FrameKind = 0 // an invalid combination of flags
	FrameMessage  FrameKind = 1 // a JSON message; decode with ParseMessage
	FramePublish  FrameKind = 2 // decode with Publish.Parse
	FrameAck      FrameKind = 3 // decode with Ack.Parse
	FrameEvents   FrameKind = 4 // decode with Events.Parse
	FrameCall     FrameKind = 5 // decode with Call.Parse
	FrameConsumer FrameKind = 6 // decode with ParseSettles or ConsumerHeader.Parse
	FrameCache    FrameKind = 7 // decode with ParseCacheRequest or ParseCacheResponse
)

var frameNames = []string{"invalid", "message", "publish", "ack", "events", "call", "consumer", "cache"}

// String returns the name of the kind, for logs and errors.
func (k FrameKind) String() string { return record.EnumName(frameNames, k) }

// Has reports whether all bits of want are set.
func (f Flags) Has(want Flags) bool { return f&want == want }

// Unknown returns the bits of f that are not in KnownFlags. Such a bit makes a frame invalid unless
// a felix extension defines it for that kind of frame.
func (f Flags) Unknown() Flags { return f &^ KnownFlags }

// Kind returns the kind of frame that f describes. It returns FrameInvalid if f selects no body
// layout or several, has a flag that the layout does not allow, or has a flag without its
// prerequisite. Err describes the problem.
func (f Flags) Kind() FrameKind {
	switch {
	case f == 0:
		return FrameMessage
	case f == FlagCall:
		return FrameCall
	case f == FlagConsumer:
		return FrameConsumer
	case f == FlagCache:
		return FrameCache
	case f.Has(FlagPublishBatch):
		if f&^PublishFlags == 0 && (!f.Has(FlagPublishIdempotent) || f.Has(FlagPublishAcked)) {
			return FramePublish
		}
	case f.Has(FlagPublishAck):
		// Only a failed ack has a code and only a successful ack has an offset, so the two flags
		// are mutually exclusive.
		if f&^AckFlags == 0 && (!f.Has(FlagAckDetail) || f.Has(FlagAckCode)) && !f.Has(FlagAckCode|FlagAckOffset) {
			return FrameAck
		}
	case f&(FlagEventBatch|FlagEventBatchShared) != 0:
		if f&^EventFlags == 0 && !f.Has(FlagEventBatch|FlagEventBatchShared) &&
			(!f.Has(FlagEventSkipped) || f.Has(FlagEventOffsets)) {
			return FrameEvents
		}
	}
	return FrameInvalid
}

// Err returns an error that wraps ErrMalformed if f is not a valid combination of flags, and nil
// otherwise.
func (f Flags) Err() error {
	if f.Kind() != FrameInvalid {
		return nil
	}
	if u := f.Unknown(); u != 0 {
		return fmt.Errorf("%w: unknown flags %#04x in %#04x", ErrMalformed, uint16(u), uint16(f))
	}
	return fmt.Errorf("%w: invalid combination of flags %#04x (%s)", ErrMalformed, uint16(f), f)
}

// flagNames holds the protocol name of each flag, indexed by bit position.
var flagNames = [16]string{
	"PUBLISH_BATCH", "EVENT_BATCH", "EVENT_BATCH_SHARED", "PUBLISH_ACKED",
	"PUBLISH_ACK", "EVENT_OFFSETS", "PUBLISH_KEYED", "ACK_OWNER",
	"PUBLISH_IDEMPOTENT", "ACK_CODE", "ACK_DETAIL", "EVENT_SKIPPED",
	"ACK_OFFSET", "EVENT_PUBLISHER", "EVENT_TIMESTAMPS", "PUBLISH_SHARD",
}

// String returns the names of the set flags joined by "|", or "0" if no flag is set.
func (f Flags) String() string {
	if f == 0 {
		return "0"
	}
	var b strings.Builder
	for i, name := range flagNames {
		if f&(1<<i) == 0 {
			continue
		}
		if b.Len() > 0 {
			b.WriteByte('|')
		}
		b.WriteString(name)
	}
	return b.String()
}
