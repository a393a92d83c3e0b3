package wire

import (
	"bytes"
	"encoding/base64"
	"io"

	"felix/wal/record"
)

// GroupScope names a consumer group of one shard.
type GroupScope struct {
	Scope
	Shard uint32
	Group string
}

func (g *GroupScope) fields(f *fieldCodec) {
	g.Scope.fields(f)
	num(f, "shard", &g.Shard)
	f.str("group", &g.Group)
}

// GroupPoll claims records.
type GroupPoll struct {
	GroupScope
	MaxRecords       uint64
	WaitMillis       uint64 // for the first record
	RequestID        uint64
	Consumer         string // names a member, together with the principal
	HasConsumer      bool
	Reclaim          bool   // hand out first what the member holds over older connections
	VisibilityMillis uint64 // of the claims; 0 is absent: the broker's setting
}

func (m *GroupPoll) MessageType() string { return TypeGroupPoll }

func (m *GroupPoll) fields(f *fieldCodec) {
	m.GroupScope.fields(f)
	num(f, "max_records", &m.MaxRecords)
	num(f, "wait_ms", &m.WaitMillis)
	num(f, "request_id", &m.RequestID)
	if f.present("consumer", &m.HasConsumer) {
		f.str("consumer", &m.Consumer)
	}
	f.optBool("reclaim", &m.Reclaim)
	optNonzero(f, "visibility_ms", &m.VisibilityMillis)
}

// GroupRecords answers GroupPoll.
type GroupRecords struct {
	Records   []GroupRecord // lowest offset first
	RequestID uint64
}

// GroupRecord is one entry of a GroupRecords.
type GroupRecord struct {
	Offset          record.Offset
	Payload         []byte
	Attempts        uint32 // deliveries, this one included
	SkippedBefore   uint64 // offsets below it that were finished without a delivery; only with FeatureGroupSkipped
	Publisher       string // empty is absent; only with FeatureGroupPublisher
	TimestampMicros uint64 // append time since 1970; 0 is absent; only with FeatureRecordTimestamps
}

func (m *GroupRecords) MessageType() string { return TypeGroupRecords }

func (m *GroupRecords) fields(f *fieldCodec) {
	objectList(f, "records", &m.Records, len(`{"offset":0,"payload":"","attempts":0}`), (*GroupRecord).fields)
	num(f, "request_id", &m.RequestID)
}

// groupChunkBytes is the size of the pieces in which WriteGroupRecords makes a frame. It is a multiple of 3, so that
// each piece of a payload has a base64 text of its own.
const groupChunkBytes = 48 << 10

// WriteGroupRecords writes the frame for m to w while it is made, so that its beginning travels while the rest is
// encoded. The bytes are those of AppendMessage.
func WriteGroupRecords(w io.Writer, m *GroupRecords) error {
	const before = `"payload":"`
	bare, size := GroupRecords{make([]GroupRecord, len(m.Records)), m.RequestID}, 0
	for i, r := range m.Records {
		size += base64.StdEncoding.EncodedLen(len(r.Payload))
		r.Payload = nil
		bare.Records[i] = r
	}
	rest := AppendMessage(nil, &bare) // all but the payloads
	PutHeader(rest, Header{Length: uint32(len(rest) - HeaderBytes + size)})
	piece := make([]byte, 0, min(size+len(rest), 2*groupChunkBytes))
	for _, r := range m.Records {
		// Publishers cannot be taken for it: their quotes are escaped.
		pos := bytes.Index(rest, []byte(before)) + len(before)
		piece, rest = append(piece, rest[:pos]...), rest[pos:]
		for left := r.Payload; len(left) > 0; {
			n := min(len(left), groupChunkBytes)
			piece, left = base64.StdEncoding.AppendEncode(piece, left[:n]), left[n:]
			if len(piece) < groupChunkBytes {
				break
			}
			if _, err := w.Write(piece); err != nil {
				return err
			}
			piece = piece[:0]
		}
	}
	piece = append(piece, rest...)
	if n, err := w.Write(piece); n < len(piece) {
		return err // a reader that has everything may give up the stream before Write returns
	}
	return nil
}

func (r *GroupRecord) fields(f *fieldCodec) {
	num(f, "offset", &r.Offset)
	f.bytes("payload", &r.Payload)
	num(f, "attempts", &r.Attempts)
	optNonzero(f, "skipped_before", &r.SkippedBefore)
	f.optStr("publisher", &r.Publisher)
	optNonzero(f, "timestamp_micros", &r.TimestampMicros)
}

// GroupSettle is a request about one record. Type says which: TypeGroupAck, TypeGroupNack and TypeGroupDeadLetter end a
// claim, TypeGroupDiscard and TypeGroupRedrive take a dead letter off the list. All are answered with CacheOK.
type GroupSettle struct {
	Type string
	GroupScope
	Offset      record.Offset
	RequestID   uint64
	DelayMillis uint64 // TypeGroupNack: until the record is handed out again
	// Attempts names the delivery that must still stand; 0 is absent. Published clients send it with TypeGroupNack
	// only, ours with all that end a claim, so that a late one does not finish another's work.
	Attempts uint32
	// MustExist makes TypeGroupDiscard fail if there is no such dead letter, as TypeGroupRedrive
	// always does. It needs FeatureExactResults.
	MustExist bool
}

func newGroupSettle(messageType string) func() Message {
	return func() Message { return &GroupSettle{Type: messageType} }
}

func (m *GroupSettle) MessageType() string { return m.Type }

func (m *GroupSettle) fields(f *fieldCodec) {
	m.GroupScope.fields(f)
	num(f, "offset", &m.Offset)
	num(f, "request_id", &m.RequestID)
	if m.Type == TypeGroupNack {
		optNonzero(f, "delay_ms", &m.DelayMillis)
	}
	optNonzero(f, "attempts", &m.Attempts)
	if m.Type == TypeGroupDiscard {
		f.optBool("must_exist", &m.MustExist)
	}
}

// GroupExtend lets a claim stand for longer.
type GroupExtend struct {
	GroupScope
	Offset       record.Offset
	Attempts     uint32 // names the delivery, which must still stand
	ExtendMillis uint64 // from now on
	RequestID    uint64
}

func (m *GroupExtend) MessageType() string { return TypeGroupExtend }

func (m *GroupExtend) fields(f *fieldCodec) {
	m.GroupScope.fields(f)
	num(f, "offset", &m.Offset)
	num(f, "attempts", &m.Attempts)
	num(f, "extend_ms", &m.ExtendMillis)
	num(f, "request_id", &m.RequestID)
}

// GroupExtended answers GroupExtend.
type GroupExtended struct {
	VisibleMillis uint64 // what was granted
	RequestID     uint64
}

func (m *GroupExtended) MessageType() string { return TypeGroupExtended }

func (m *GroupExtended) fields(f *fieldCodec) {
	num(f, "visible_ms", &m.VisibleMillis)
	num(f, "request_id", &m.RequestID)
}

// GroupRequest is a request about a whole group. Type says which: TypeGroupDeadLetters, TypeGroupDescribe or
// TypeGroupDelete.
type GroupRequest struct {
	Type string
	GroupScope
	RequestID uint64
}

func newGroupRequest(messageType string) func() Message {
	return func() Message { return &GroupRequest{Type: messageType} }
}

func (m *GroupRequest) MessageType() string { return m.Type }

func (m *GroupRequest) fields(f *fieldCodec) {
	m.GroupScope.fields(f)
	num(f, "request_id", &m.RequestID)
}

// GroupDeadLetterList answers TypeGroupDeadLetters.
type GroupDeadLetterList struct {
	Offsets     []record.Offset // lowest first
	RequestID   uint64
	Incarnation record.Incarnation // of the stream; needs FeatureIncarnations; 0 is absent
}

func (m *GroupDeadLetterList) MessageType() string { return TypeGroupDeadLetterList }

func (m *GroupDeadLetterList) fields(f *fieldCodec) {
	numbers(f, "offsets", &m.Offsets)
	num(f, "request_id", &m.RequestID)
	optNonzero(f, "incarnation", &m.Incarnation)
}

// GroupInfo answers TypeGroupDescribe.
type GroupInfo struct {
	Committed          record.Offset // everything below it is finished
	HasCommitted       bool          // false: the group has no position
	Tail               record.Offset
	InFlight           uint64 // records handed out and not settled
	AwaitingRedelivery uint64 // records to be handed out again
	DeadLetters        uint64
	RequestID          uint64
}

func (m *GroupInfo) MessageType() string { return TypeGroupInfo }

func (m *GroupInfo) fields(f *fieldCodec) {
	optNum(f, "committed", &m.Committed, &m.HasCommitted)
	num(f, "tail", &m.Tail)
	num(f, "in_flight", &m.InFlight)
	num(f, "owed", &m.AwaitingRedelivery)
	num(f, "dead_letters", &m.DeadLetters)
	num(f, "request_id", &m.RequestID)
}

// GroupDeleted answers TypeGroupDelete.
type GroupDeleted struct {
	Existed   bool
	RequestID uint64
}

func (m *GroupDeleted) MessageType() string { return TypeGroupDeleted }

func (m *GroupDeleted) fields(f *fieldCodec) {
	f.boolean("existed", &m.Existed)
	num(f, "request_id", &m.RequestID)
}

// GroupSeek moves a group. Every claim ends; dead letters stay.
type GroupSeek struct {
	GroupScope
	Start     record.Start // never StartDefault
	IfNew     bool         // only a group that has no position and has handed out nothing
	RequestID uint64
}

func (m *GroupSeek) MessageType() string { return TypeGroupSeek }

func (m *GroupSeek) fields(f *fieldCodec) {
	m.GroupScope.fields(f)
	f.start("start", &m.Start)
	if m.Start.Kind == record.StartDefault {
		f.fail("start", "is missing")
	}
	f.optBool("if_new", &m.IfNew)
	num(f, "request_id", &m.RequestID)
}

// GroupPosition answers GroupSeek.
type GroupPosition struct {
	Offset    record.Offset // where the group stands now
	Moved     bool
	RequestID uint64
	// RevokedBelow is as in ConsumerHeader, and only for a client that offered FeatureConsumers.
	RevokedBelow uint64
}

func (m *GroupPosition) MessageType() string { return TypeGroupPosition }

func (m *GroupPosition) fields(f *fieldCodec) {
	num(f, "offset", &m.Offset)
	f.boolean("moved", &m.Moved)
	optNonzero(f, "revoked_below", &m.RevokedBelow)
	num(f, "request_id", &m.RequestID)
}
