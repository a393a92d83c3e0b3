package wire

import (
	"bytes"
	"encoding/base64"
	"io"

	"felix/wal/record"
)

// GroupScope identifies a consumer group on a single shard of a stream.
type GroupScope struct {
	Scope
	Shard uint32
	Group string
}

func (g *GroupScope) encodeOrDecode(f *fieldCodec) {
	g.Scope.encodeOrDecode(f)
	f.uintField("shard", &g.Shard)
	f.stringField("group", &g.Group)
}

// GroupPoll claims up to MaxRecords records from a consumer group. The response is GroupRecords.
type GroupPoll struct {
	GroupScope
	MaxRecords       uint64
	WaitMillis       uint64 // maximum time to wait for the first record
	RequestID        uint64
	Consumer         string // consumer name; identifies a group member together with the principal
	HasConsumer      bool
	Reclaim          bool   // first redeliver the records that the member claimed on older connections
	VisibilityMillis uint64 // duration of the claims; 0 selects the broker's default
}

func (m *GroupPoll) MessageType() string { return TypeGroupPoll }

func (m *GroupPoll) encodeOrDecode(f *fieldCodec) {
	m.GroupScope.encodeOrDecode(f)
	f.uintField("max_records", &m.MaxRecords)
	f.uintField("wait_ms", &m.WaitMillis)
	f.uintField("request_id", &m.RequestID)
	if f.isPresent("consumer", &m.HasConsumer) {
		f.stringField("consumer", &m.Consumer)
	}
	f.optionalBoolField("reclaim", &m.Reclaim)
	f.omitZeroUintField("visibility_ms", &m.VisibilityMillis)
}

// GroupRecords is the response to GroupPoll.
type GroupRecords struct {
	Records   []GroupRecord // in ascending offset order
	RequestID uint64
}

// GroupRecord is a claimed record in a GroupRecords response.
type GroupRecord struct {
	Offset   record.Offset
	Payload  []byte
	Attempts uint32 // number of delivery attempts, including the current attempt
	// SkippedBefore is the number of preceding offsets that were finished without a delivery. It
	// needs FeatureGroupSkipped.
	SkippedBefore uint64
	// Publisher is the principal that published the record. It is empty without
	// FeatureGroupPublisher.
	Publisher string
	// TimestampMicros is the append time in Unix microseconds. It is 0 without
	// FeatureRecordTimestamps.
	TimestampMicros uint64
}

func (m *GroupRecords) MessageType() string { return TypeGroupRecords }

func (m *GroupRecords) encodeOrDecode(f *fieldCodec) {
	f.objectArrayField("records", &m.Records, len(`{"offset":0,"payload":"","attempts":0}`), (*GroupRecord).encodeOrDecode)
	f.uintField("request_id", &m.RequestID)
}

// groupRecordsChunkBytes is the number of payload bytes that WriteGroupRecords encodes at a time,
// and the amount of output that triggers a write. It is a multiple of 3, so that chunks can be
// base64-encoded separately without padding between them.
const groupRecordsChunkBytes = 48 << 10

// WriteGroupRecords writes m to w as a complete frame, with the same bytes as AppendMessage. It
// encodes the payloads in chunks, so that transmission overlaps with encoding.
func WriteGroupRecords(w io.Writer, m *GroupRecords) error {
	const payloadKey = `"payload":"`

	// Encode the message with empty payloads, then insert each payload while writing.
	skeleton := GroupRecords{Records: make([]GroupRecord, len(m.Records)), RequestID: m.RequestID}
	base64Bytes := 0
	for i, r := range m.Records {
		base64Bytes += base64.StdEncoding.EncodedLen(len(r.Payload))
		r.Payload = nil
		skeleton.Records[i] = r
	}
	rest := AppendMessage(nil, &skeleton)
	PutHeader(rest, Header{Length: uint32(len(rest) - HeaderBytes + base64Bytes)})
	chunk := make([]byte, 0, min(base64Bytes+len(rest), 2*groupRecordsChunkBytes))
	for _, r := range m.Records {
		// A publisher name cannot match payloadKey, because its quotes are escaped.
		pos := bytes.Index(rest, []byte(payloadKey)) + len(payloadKey)
		chunk = append(chunk, rest[:pos]...)
		rest = rest[pos:]
		for left := r.Payload; len(left) > 0; {
			n := min(len(left), groupRecordsChunkBytes)
			chunk = base64.StdEncoding.AppendEncode(chunk, left[:n])
			left = left[n:]
			if len(chunk) < groupRecordsChunkBytes {
				break
			}
			if _, err := w.Write(chunk); err != nil {
				return err
			}
			chunk = chunk[:0]
		}
	}
	chunk = append(chunk, rest...)
	// Ignore an error after a complete write: a client that has read the whole frame may close the
	// stream before Write returns.
	n, err := w.Write(chunk)
	if n < len(chunk) {
		return err
	}
	return nil
}

func (r *GroupRecord) encodeOrDecode(f *fieldCodec) {
	f.uintField("offset", &r.Offset)
	f.base64Field("payload", &r.Payload)
	f.uintField("attempts", &r.Attempts)
	f.omitZeroUintField("skipped_before", &r.SkippedBefore)
	f.optionalStringField("publisher", &r.Publisher)
	f.omitZeroUintField("timestamp_micros", &r.TimestampMicros)
}

// GroupSettle is a consumer group request for a single record. Type selects the operation:
// TypeGroupAck, TypeGroupNack and TypeGroupDeadLetter end a claim, and TypeGroupDiscard and
// TypeGroupRedrive remove a record from the dead-letter list. The success response is CacheOK.
type GroupSettle struct {
	Type string
	GroupScope
	Offset      record.Offset
	RequestID   uint64
	DelayMillis uint64 // for TypeGroupNack: the delay before redelivery
	// Attempts, if nonzero, identifies the delivery by its attempt number, and the request fails
	// unless that delivery is still current. This keeps a late request from settling another
	// consumer's delivery. Published clients send it only with TypeGroupNack.
	Attempts uint32
	// MustExist makes TypeGroupDiscard fail if there is no such dead letter, as TypeGroupRedrive
	// always does. It needs FeatureExactResults.
	MustExist bool
}

// newGroupSettle returns a constructor for GroupSettle messages of the given type.
func newGroupSettle(messageType string) func() Message {
	return func() Message { return &GroupSettle{Type: messageType} }
}

func (m *GroupSettle) MessageType() string { return m.Type }

func (m *GroupSettle) encodeOrDecode(f *fieldCodec) {
	m.GroupScope.encodeOrDecode(f)
	f.uintField("offset", &m.Offset)
	f.uintField("request_id", &m.RequestID)
	if m.Type == TypeGroupNack {
		f.omitZeroUintField("delay_ms", &m.DelayMillis)
	}
	f.omitZeroUintField("attempts", &m.Attempts)
	if m.Type == TypeGroupDiscard {
		f.optionalBoolField("must_exist", &m.MustExist)
	}
}

// GroupExtend extends the claim on a record, which postpones its redelivery.
type GroupExtend struct {
	GroupScope
	Offset       record.Offset
	Attempts     uint32 // attempt number of the delivery, which must still be current
	ExtendMillis uint64 // new duration of the claim, measured from now
	RequestID    uint64
}

func (m *GroupExtend) MessageType() string { return TypeGroupExtend }

func (m *GroupExtend) encodeOrDecode(f *fieldCodec) {
	m.GroupScope.encodeOrDecode(f)
	f.uintField("offset", &m.Offset)
	f.uintField("attempts", &m.Attempts)
	f.uintField("extend_ms", &m.ExtendMillis)
	f.uintField("request_id", &m.RequestID)
}

// GroupExtended is the response to GroupExtend.
type GroupExtended struct {
	VisibleMillis uint64 // granted duration of the claim
	RequestID     uint64
}

func (m *GroupExtended) MessageType() string { return TypeGroupExtended }

func (m *GroupExtended) encodeOrDecode(f *fieldCodec) {
	f.uintField("visible_ms", &m.VisibleMillis)
	f.uintField("request_id", &m.RequestID)
}

// GroupRequest is a request that applies to a whole consumer group. Type selects the operation:
// TypeGroupDeadLetters, TypeGroupDescribe or TypeGroupDelete.
type GroupRequest struct {
	Type string
	GroupScope
	RequestID uint64
}

// newGroupRequest returns a constructor for GroupRequest messages of the given type.
func newGroupRequest(messageType string) func() Message {
	return func() Message { return &GroupRequest{Type: messageType} }
}

func (m *GroupRequest) MessageType() string { return m.Type }

func (m *GroupRequest) encodeOrDecode(f *fieldCodec) {
	m.GroupScope.encodeOrDecode(f)
	f.uintField("request_id", &m.RequestID)
}

// GroupDeadLetterList is the response to a group_dead_letters request.
type GroupDeadLetterList struct {
	Offsets     []record.Offset // offsets of the dead-lettered records, in ascending order
	RequestID   uint64
	Incarnation record.Incarnation // the stream's incarnation; 0 without FeatureIncarnations
}

func (m *GroupDeadLetterList) MessageType() string { return TypeGroupDeadLetterList }

func (m *GroupDeadLetterList) encodeOrDecode(f *fieldCodec) {
	f.uintArrayField("offsets", &m.Offsets)
	f.uintField("request_id", &m.RequestID)
	f.omitZeroUintField("incarnation", &m.Incarnation)
}

// GroupInfo is the response to a group_describe request.
type GroupInfo struct {
	Committed          record.Offset // all records below this offset are finished
	HasCommitted       bool          // false if the group has no position yet
	Tail               record.Offset
	InFlight           uint64 // number of records delivered but not yet settled
	AwaitingRedelivery uint64 // number of records that will be delivered again
	DeadLetters        uint64
	RequestID          uint64
	// Details needs FeatureGroupSettings. Without that feature, InFlight includes the delayed records.
	Details    GroupDetails
	HasDetails bool
}

func (m *GroupInfo) MessageType() string { return TypeGroupInfo }

func (m *GroupInfo) encodeOrDecode(f *fieldCodec) {
	f.optionalUintField("committed", &m.Committed, &m.HasCommitted)
	f.uintField("tail", &m.Tail)
	f.uintField("in_flight", &m.InFlight)
	f.uintField("owed", &m.AwaitingRedelivery)
	f.uintField("dead_letters", &m.DeadLetters)
	f.uintField("request_id", &m.RequestID)
	f.optionalObjectField("details", &m.HasDetails, m.Details.encodeOrDecode)
}

// GroupDeleted is the response to a group_delete request.
type GroupDeleted struct {
	Existed   bool
	RequestID uint64
}

func (m *GroupDeleted) MessageType() string { return TypeGroupDeleted }

func (m *GroupDeleted) encodeOrDecode(f *fieldCodec) {
	f.boolField("existed", &m.Existed)
	f.uintField("request_id", &m.RequestID)
}

// GroupSeek moves a consumer group to a new position. It revokes all claims and keeps the dead
// letters.
type GroupSeek struct {
	GroupScope
	Start          record.Start // required; must not be StartDefault
	OnlyIfNewGroup bool         // seek only if the group has no position and has delivered no records
	RequestID      uint64
}

func (m *GroupSeek) MessageType() string { return TypeGroupSeek }

func (m *GroupSeek) encodeOrDecode(f *fieldCodec) {
	m.GroupScope.encodeOrDecode(f)
	f.startPositionField("start", &m.Start)
	if m.Start.Kind == record.StartDefault {
		f.fail("start", "is missing")
	}
	f.optionalBoolField("if_new", &m.OnlyIfNewGroup)
	f.uintField("request_id", &m.RequestID)
}

// GroupPosition is the response to GroupSeek.
type GroupPosition struct {
	Offset    record.Offset // the group's position after the request
	Moved     bool
	RequestID uint64
	// RevokedBelowSequence reports that the seek revoked all deliveries with a lower
	// ConsumerHeader.Sequence. It is sent only to clients that offered FeaturePushConsumers.
	RevokedBelowSequence uint64
}

func (m *GroupPosition) MessageType() string { return TypeGroupPosition }

func (m *GroupPosition) encodeOrDecode(f *fieldCodec) {
	f.uintField("offset", &m.Offset)
	f.boolField("moved", &m.Moved)
	f.omitZeroUintField("revoked_below", &m.RevokedBelowSequence)
	f.uintField("request_id", &m.RequestID)
}
