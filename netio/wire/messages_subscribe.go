package wire

import "felix/wal/record"

// LiveOffsetBias is a large constant that the broker adds to Subscribed.LiveOffset to keep the
// published clients from dropping events. When their queue is full, those clients drop events at or
// above the live offset, but apply backpressure for earlier events. With the bias, no record ever
// reaches the live offset. The sum is still exact in a float64.
//
// A client may resume at the live offset, so the broker subtracts the bias from any start offset
// that is at least this large.
const LiveOffsetBias record.Offset = 1 << 52

// Subscribe opens a subscription to a single shard of a stream.
type Subscribe struct {
	Scope
	SubscriptionID    uint64 // sent only by old clients; the broker uses it if it is not taken
	HasSubscriptionID bool
	Start             record.Start
	Shard             uint32 // 0 when absent
	HasShard          bool
	// QueueCapacity is the requested size of the broker's queue, in batches. The broker clamps it
	// to its own limits.
	QueueCapacity    uint64
	HasQueueCapacity bool
	// Zone lets the leader end the subscription with a ShardMoved that names a follower in that zone, but not within
	// StayMillis.
	Zone       string
	StayMillis uint32
	// AllowsFollower is set in the request to that follower. It requires Zone and a start offset, or AnyZone.
	AllowsFollower bool
	// CompactedBefore repeats the last such value of Subscribed when a subscription resumes.
	CompactedBefore record.Offset
}

// AnyZone is the Subscribe.Zone of a client that reads from any follower while it cannot reach the leader.
const AnyZone = "*"

func (m *Subscribe) MessageType() string { return TypeSubscribe }

func (m *Subscribe) encodeOrDecode(f *fieldCodec) {
	m.Scope.encodeOrDecode(f)
	f.optionalUintField("subscription_id", &m.SubscriptionID, &m.HasSubscriptionID)
	f.startPositionField("start", &m.Start)
	f.optionalUintField("shard", &m.Shard, &m.HasShard)
	f.optionalUintField("queue_capacity", &m.QueueCapacity, &m.HasQueueCapacity)
	f.optionalStringField("zone", &m.Zone)
	f.omitZeroUintField("stay_ms", &m.StayMillis)
	f.optionalBoolField("follower", &m.AllowsFollower)
	f.omitZeroUintField("compacted_before", &m.CompactedBefore)
}

// Subscribed is the success response to Subscribe. It includes offsets only if the client
// negotiated FlagEventOffsets.
type Subscribed struct {
	SubscriptionID uint64
	StartOffset    record.Offset // first offset this subscription will see
	HasStartOffset bool
	// LiveOffset is the shard's next offset when the subscription started. It may include
	// LiveOffsetBias.
	LiveOffset    record.Offset
	HasLiveOffset bool
	// QueueCapacity is the granted queue size in batches. It is present only if the client
	// requested a size.
	QueueCapacity    uint64
	HasQueueCapacity bool
	// Incarnation and Shards are the stream's incarnation and shard count. They are 0 without
	// FeatureIncarnations.
	Incarnation record.Incarnation
	Shards      uint32
	// CompactedBefore is the offset below which an expired tombstone is no loss to this subscriber. It is 0 without
	// FeatureIncarnations.
	CompactedBefore record.Offset
}

func (m *Subscribed) MessageType() string { return TypeSubscribed }

func (m *Subscribed) encodeOrDecode(f *fieldCodec) {
	f.uintField("subscription_id", &m.SubscriptionID)
	f.optionalUintField("start_offset", &m.StartOffset, &m.HasStartOffset)
	f.optionalUintField("live_offset", &m.LiveOffset, &m.HasLiveOffset)
	f.optionalUintField("queue_capacity", &m.QueueCapacity, &m.HasQueueCapacity)
	f.omitZeroUintField("incarnation", &m.Incarnation)
	f.omitZeroUintField("shards", &m.Shards)
	f.omitZeroUintField("compacted_before", &m.CompactedBefore)
}

// SubscribeCursorError rejects a start offset that is no longer retained or is beyond the tail.
// AvailableOffset is then the oldest retained offset or the tail, respectively.
type SubscribeCursorError struct {
	Reason          record.CursorErrorReason
	RequestedOffset record.Offset
	AvailableOffset record.Offset
}

func (m *SubscribeCursorError) MessageType() string { return TypeSubscribeCursorError }

func (m *SubscribeCursorError) encodeOrDecode(f *fieldCodec) {
	f.twoValueEnumField("reason", &m.Reason, record.CursorTooOld, record.CursorInFuture)
	f.uintField("requested", &m.RequestedOffset)
	f.uintField("available", &m.AvailableOffset)
}

// EventStreamHello is the first frame of every event stream. It identifies the subscription to
// which the following events belong.
type EventStreamHello struct {
	SubscriptionID uint64
}

func (m *EventStreamHello) MessageType() string { return TypeEventStreamHello }
func (m *EventStreamHello) encodeOrDecode(f *fieldCodec) {
	f.uintField("subscription_id", &m.SubscriptionID)
}

// Event delivers a single record to a subscriber in JSON.
type Event struct {
	Scope
	Payload   []byte
	Offset    record.Offset
	HasOffset bool
}

func (m *Event) MessageType() string { return TypeEvent }

func (m *Event) encodeOrDecode(f *fieldCodec) {
	m.Scope.encodeOrDecode(f)
	f.base64Field("payload", &m.Payload)
	f.optionalUintField("offset", &m.Offset, &m.HasOffset)
}

// EventBatch delivers a batch of records to a subscriber in JSON.
type EventBatch struct {
	Scope
	Count         uint32
	Records       []byte        // Count length-prefixed records; iterate with record.All
	BaseOffset    record.Offset // offset of the first record
	HasBaseOffset bool
}

func (m *EventBatch) MessageType() string { return TypeEventBatch }

func (m *EventBatch) encodeOrDecode(f *fieldCodec) {
	m.Scope.encodeOrDecode(f)
	f.recordArrayField("payloads", &m.Count, &m.Records)
	f.optionalUintField("base_offset", &m.BaseOffset, &m.HasBaseOffset)
}

// SubscriptionLagged ends an event stream because the subscriber read too slowly. It is sent only
// to clients that offered FeatureSubscriptionLagged.
type SubscriptionLagged struct {
	SubscriptionID uint64
	ResumeFrom     record.Offset // first offset that was dropped
}

func (m *SubscriptionLagged) MessageType() string { return TypeSubscriptionLagged }

func (m *SubscriptionLagged) encodeOrDecode(f *fieldCodec) {
	f.uintField("subscription_id", &m.SubscriptionID)
	f.uintField("resume_from", &m.ResumeFrom)
}

// ShardMoved ends an event stream because the shard has a new owner. It is sent only to clients
// that offered FeatureShardMoved.
type ShardMoved struct {
	SubscriptionID uint64
	ResumeFrom     record.Offset // first offset that was not sent to this subscriber
	HasResumeFrom  bool
	NodeID         string // the new owner; empty if unknown
	Addr           string // the new owner's host:port; empty if unknown
	Generation     uint64
	IsFollower     bool // NodeID and Addr name a follower in Subscribe.Zone
}

func (m *ShardMoved) MessageType() string { return TypeShardMoved }

func (m *ShardMoved) encodeOrDecode(f *fieldCodec) {
	f.uintField("subscription_id", &m.SubscriptionID)
	f.optionalUintField("resume_from", &m.ResumeFrom, &m.HasResumeFrom)
	f.optionalStringField("node_id", &m.NodeID)
	f.optionalStringField("addr", &m.Addr)
	f.uintField("generation", &m.Generation)
	f.optionalBoolField("follower", &m.IsFollower)
}

// StreamDeleted ends an event stream because the subscribed stream was deleted. It is sent only to
// clients that offered FeatureStreamDeleted.
type StreamDeleted struct {
	SubscriptionID uint64
}

func (m *StreamDeleted) MessageType() string { return TypeStreamDeleted }
func (m *StreamDeleted) encodeOrDecode(f *fieldCodec) {
	f.uintField("subscription_id", &m.SubscriptionID)
}
