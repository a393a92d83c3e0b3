package wire

import "felix/wal/record"

// PublishMessage publishes a single record in JSON. Clients use it with brokers that do not support
// binary publishes.
type PublishMessage struct {
	Scope
	Payload      []byte
	Key          []byte
	HasKey       bool // distinguishes an empty key from no key
	Shard        uint32
	HasShard     bool // if set, Shard overrides routing by key
	RequestID    uint64
	HasRequestID bool
	Ack          AckMode
}

func (m *PublishMessage) MessageType() string { return TypePublish }

func (m *PublishMessage) encodeOrDecode(f *fieldCodec) {
	m.Scope.encodeOrDecode(f)
	f.base64Field("payload", &m.Payload)
	f.optionalBase64Field("key", &m.Key, &m.HasKey)
	f.optionalUintField("shard", &m.Shard, &m.HasShard)
	f.optionalUintField("request_id", &m.RequestID, &m.HasRequestID)
	f.ackModeField("ack", &m.Ack)
}

// PublishBatch publishes a batch of records to a single shard in JSON.
type PublishBatch struct {
	Scope
	Count        uint32
	Records      []byte // Count length-prefixed records; iterate with record.All
	Key          []byte
	HasKey       bool // distinguishes an empty key from no key
	Shard        uint32
	HasShard     bool // if set, Shard overrides routing by key
	RequestID    uint64
	HasRequestID bool
	Ack          AckMode
}

func (m *PublishBatch) MessageType() string { return TypePublishBatch }

func (m *PublishBatch) encodeOrDecode(f *fieldCodec) {
	m.Scope.encodeOrDecode(f)
	f.recordArrayField("payloads", &m.Count, &m.Records)
	f.optionalBase64Field("key", &m.Key, &m.HasKey)
	f.optionalUintField("shard", &m.Shard, &m.HasShard)
	f.optionalUintField("request_id", &m.RequestID, &m.HasRequestID)
	f.ackModeField("ack", &m.Ack)
}

// PublishIdempotent publishes a batch with a producer ID and a sequence number, which let the
// broker detect a duplicate. The broker always responds.
type PublishIdempotent struct {
	Scope
	Count      uint32
	Records    []byte // Count length-prefixed records; iterate with record.All
	Key        []byte
	HasKey     bool // distinguishes an empty key from no key
	Shard      uint32
	HasShard   bool // if set, Shard overrides routing by key
	RequestID  uint64
	ProducerID uint64
	Sequence   uint64 // batch number, counted from 0 for each producer and shard
}

func (m *PublishIdempotent) MessageType() string { return TypePublishIdempotent }

func (m *PublishIdempotent) encodeOrDecode(f *fieldCodec) {
	m.Scope.encodeOrDecode(f)
	f.recordArrayField("payloads", &m.Count, &m.Records)
	f.optionalBase64Field("key", &m.Key, &m.HasKey)
	f.optionalUintField("shard", &m.Shard, &m.HasShard)
	f.uintField("request_id", &m.RequestID)
	f.uintField("producer_id", &m.ProducerID)
	f.uintField("sequence", &m.Sequence)
}

// PublishWidth declares the shard count ("width" in the protocol) and the routing algorithm that
// the client assumes for its keyed batches to a stream. It applies until the next PublishWidth for
// that stream, and has no response.
type PublishWidth struct {
	Scope
	Shards  uint32
	Routing record.Routing // omitted for RoutingModulo
}

func (m *PublishWidth) MessageType() string { return TypePublishWidth }

func (m *PublishWidth) encodeOrDecode(f *fieldCodec) {
	m.Scope.encodeOrDecode(f)
	f.uintField("shards", &m.Shards)
	f.routingField("routing", &m.Routing)
}

// ProducerInit requests a new producer ID for idempotent publishing.
type ProducerInit struct {
	RequestID uint64
}

func (m *ProducerInit) MessageType() string          { return TypeProducerInit }
func (m *ProducerInit) encodeOrDecode(f *fieldCodec) { f.uintField("request_id", &m.RequestID) }

// ProducerInitOK is the response to ProducerInit.
type ProducerInitOK struct {
	RequestID  uint64
	ProducerID uint64 // 64 random bits
}

func (m *ProducerInitOK) MessageType() string { return TypeProducerInitOK }

func (m *ProducerInitOK) encodeOrDecode(f *fieldCodec) {
	f.uintField("request_id", &m.RequestID)
	f.uintField("producer_id", &m.ProducerID)
}

// PublishOK is the success response to a JSON publish. Without FeatureBinaryPublishShard, it is
// also the response to a binary idempotent publish.
type PublishOK struct {
	RequestID uint64
	Offset    record.Offset // offset of the first record
	// HasOffset is set only if the client offered FlagAckOffset and the broker acknowledged after
	// writing the records.
	HasOffset bool
}

func (m *PublishOK) MessageType() string { return TypePublishOK }

func (m *PublishOK) encodeOrDecode(f *fieldCodec) {
	f.uintField("request_id", &m.RequestID)
	f.optionalUintField("offset", &m.Offset, &m.HasOffset)
}

// PublishError is the error response to a JSON publish. Without FeatureBinaryPublishShard, it is
// also the error response to a binary idempotent publish.
type PublishError struct {
	RequestID uint64
	Error
}

func (m *PublishError) MessageType() string { return TypePublishError }

func (m *PublishError) encodeOrDecode(f *fieldCodec) {
	f.uintField("request_id", &m.RequestID)
	f.messageField(&m.Message)
	m.encodeOrDecodeErrorFields(f)
}

// PublishRefused reports that an idempotent or conditional write was not applied, because of its
// sequence number or the state of the shard.
type PublishRefused struct {
	RequestID uint64
	Reason    RefusalReason
	Message   string // human-readable description
}

// RefusalKind identifies the cause of a PublishRefused response.
type RefusalKind uint8

// The causes of a PublishRefused response. JSON carries their names, not these numbers.
const (
	RefusalSequenceGap     RefusalKind = 1 // the sequence is ahead of RefusalReason.ExpectedSequence
	RefusalUnknownProducer RefusalKind = 2 // the producer is unknown and the sequence is not 0
	RefusalSequenceExpired RefusalKind = 3 // the sequence is older than the deduplication window
	RefusalSequenceReused  RefusalKind = 4 // the sequence was used for other payloads; needs FeatureSequenceReused
	RefusalOffsetMismatch  RefusalKind = 5 // the expected offset is not the shard's next offset
	RefusalNotLeader       RefusalKind = 6 // another broker owns the shard
)

var refusalNames = [...]string{
	RefusalSequenceGap:     "sequence_gap",
	RefusalUnknownProducer: "unknown_producer",
	RefusalSequenceExpired: "sequence_expired",
	RefusalSequenceReused:  "sequence_reused",
	RefusalOffsetMismatch:  "offset_mismatch",
	RefusalNotLeader:       "not_leader",
}

// String returns the kind's name in JSON messages, or "refusal_N" for an unknown kind N.
func (k RefusalKind) String() string {
	if k == 0 || int(k) >= len(refusalNames) {
		return "refusal_" + itoa(uint64(k))
	}
	return refusalNames[k]
}

// RefusalReason is the cause of a PublishRefused response, with the data that belongs to its Kind.
type RefusalReason struct {
	Kind             RefusalKind
	ExpectedSequence uint64        // for RefusalSequenceGap: the next valid sequence number
	Tail             record.Offset // for RefusalOffsetMismatch: the shard's next offset
	NodeID           string        // for RefusalNotLeader: the shard's owner
	Addr             string        // for RefusalNotLeader: the owner's IP:port; empty if unknown
}

func (m *PublishRefused) MessageType() string { return TypePublishRefused }

func (m *PublishRefused) encodeOrDecode(f *fieldCodec) {
	f.uintField("request_id", &m.RequestID)
	f.refusalReasonField("reason", &m.Reason)
	f.messageField(&m.Message)
}
