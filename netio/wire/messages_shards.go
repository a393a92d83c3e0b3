package wire

import "felix/wal/record"

// StreamCreate creates a stream. It is a felix extension; other FLX1 brokers respond with
// Unsupported.
type StreamCreate struct {
	Scope
	Shards      uint32 // shard count; 0 selects a single shard
	InMemory    bool
	MaxAgeNanos uint64 // retention time of a record; 0 selects the broker's default
	MaxBytes    uint64 // retention size per shard; 0 selects the broker's default
	// DedupWindowNanos is how long the stream remembers message IDs; 0 selects the default.
	DedupWindowNanos uint64
	// LogAppendTime makes Kafka clients see append times instead of producer timestamps.
	LogAppendTime bool
	// Compression is the stream's compression setting; "" selects the default.
	Compression string
	// Compact turns on compaction by key. Retention then applies only if MaxAgeNanos or MaxBytes is set.
	Compact bool
	// The following durations configure compaction; 0 selects the default.
	MinCompactionLagNanos, MaxCompactionLagNanos, DeleteRetentionNanos uint64
	// Tiered uploads the records to the object store. It and the local limits require NamedTiering.
	Tiered bool
	// LocalMaxAgeNanos and LocalMaxBytes limit the uploaded records that each shard keeps on disk; 0 sets no limit.
	LocalMaxAgeNanos, LocalMaxBytes uint64
}

func (m *StreamCreate) MessageType() string { return TypeStreamCreate }

func (m *StreamCreate) encodeOrDecode(f *fieldCodec) {
	m.Scope.encodeOrDecode(f)
	f.omitZeroUintField("shards", &m.Shards)
	f.optionalBoolField("in_memory", &m.InMemory)
	f.omitZeroUintField("max_age_nanos", &m.MaxAgeNanos)
	f.omitZeroUintField("max_bytes", &m.MaxBytes)
	f.omitZeroUintField("dedup_window_nanos", &m.DedupWindowNanos)
	f.optionalBoolField("log_append_time", &m.LogAppendTime)
	f.optionalStringField("compression", &m.Compression)
	f.optionalBoolField("compact", &m.Compact)
	f.omitZeroUintField("min_compaction_lag_nanos", &m.MinCompactionLagNanos)
	f.omitZeroUintField("max_compaction_lag_nanos", &m.MaxCompactionLagNanos)
	f.omitZeroUintField("delete_retention_nanos", &m.DeleteRetentionNanos)
	f.optionalBoolField("tiered", &m.Tiered)
	f.omitZeroUintField("local_max_age_nanos", &m.LocalMaxAgeNanos)
	f.omitZeroUintField("local_max_bytes", &m.LocalMaxBytes)
}

// StreamGrow raises the shard count of a stream. It is a felix extension.
type StreamGrow struct {
	Scope
	Shards uint32 // the new shard count
}

func (m *StreamGrow) MessageType() string { return TypeStreamGrow }

func (m *StreamGrow) encodeOrDecode(f *fieldCodec) {
	m.Scope.encodeOrDecode(f)
	f.uintField("shards", &m.Shards)
}

// StreamDelete deletes a stream and all its records. It is a felix extension.
type StreamDelete struct {
	Scope
}

func (m *StreamDelete) MessageType() string          { return TypeStreamDelete }
func (m *StreamDelete) encodeOrDecode(f *fieldCodec) { m.Scope.encodeOrDecode(f) }

// StreamShards requests the shard count of a stream.
type StreamShards struct {
	Scope
	RequestID uint64
	// Create says that the client is about to publish or to serve requests, so a broker that
	// auto-creates streams creates this one now. Other FLX1 brokers ignore the field.
	Create bool
	// KnownShards is the latest shard count that the client has seen, or 0. A broker that knows fewer
	// shards brings its catalog up to date before it responds. Other FLX1 brokers ignore the field.
	KnownShards uint32
}

func (m *StreamShards) MessageType() string { return TypeStreamShards }

func (m *StreamShards) encodeOrDecode(f *fieldCodec) {
	m.Scope.encodeOrDecode(f)
	f.uintField("request_id", &m.RequestID)
	f.optionalBoolField("create", &m.Create)
	f.omitZeroUintField("known_shards", &m.KnownShards)
}

// StreamShardsView is the response to StreamShards.
type StreamShardsView struct {
	Shards    uint32 // 0 if the broker does not know the stream
	RequestID uint64
	Routing   record.Routing // omitted for RoutingModulo
	// Rejection explains why the shard count is 0. It is valid if its HasCode field is set, and
	// needs FeatureExtendedResponses.
	Rejection Error
	// IDShards is the shard count by which the ID of a message without a key is routed. It is the count at
	// the stream's creation, and needs FeatureDeduplication.
	IDShards uint32
	// MaxRecordBytes limits each record that this client publishes, including its attributes. It needs
	// FeatureExtendedResponses.
	MaxRecordBytes uint32
	// RequiresKeys reports that the stream rejects records without a key. It needs FeatureExtendedResponses.
	RequiresKeys bool
}

func (m *StreamShardsView) MessageType() string { return TypeStreamShardsView }

func (m *StreamShardsView) encodeOrDecode(f *fieldCodec) {
	f.uintField("shards", &m.Shards)
	f.uintField("request_id", &m.RequestID)
	f.routingField("routing", &m.Routing)
	f.omitZeroUintField("id_shards", &m.IDShards)
	f.omitZeroUintField("max_record_bytes", &m.MaxRecordBytes)
	f.optionalBoolField("requires_keys", &m.RequiresKeys)
	f.optionalStringField("message", &m.Rejection.Message)
	m.Rejection.encodeOrDecodeErrorFields(f)
}

// ShardKind specifies whether a request refers to the shards of a stream or of a cache.
type ShardKind uint8

// The shard kinds. JSON carries their names, not these numbers.
const (
	ShardKindStream ShardKind = 1
	ShardKindCache  ShardKind = 2
)

// String returns the kind's name in JSON messages.
func (k ShardKind) String() string {
	if k == ShardKindCache {
		return "cache"
	}
	return "stream"
}

// ShardOwners requests the owning broker of each shard of a stream or cache.
type ShardOwners struct {
	TenantID, Namespace, Name string
	Kind                      ShardKind
	RequestID                 uint64
}

func (m *ShardOwners) MessageType() string { return TypeShardOwners }

func (m *ShardOwners) encodeOrDecode(f *fieldCodec) {
	f.stringField("tenant_id", &m.TenantID)
	f.stringField("namespace", &m.Namespace)
	f.stringField("name", &m.Name)
	f.twoValueEnumField("kind", &m.Kind, ShardKindStream, ShardKindCache)
	f.uintField("request_id", &m.RequestID)
}

// ShardOwnersView is the response to ShardOwners.
type ShardOwnersView struct {
	// an entry per shard, in order; empty if the broker does not know the name
	Owners    []ShardOwner
	RequestID uint64
}

// ShardOwner identifies the broker that owns a shard, in a ShardOwnersView.
type ShardOwner struct {
	Shard      uint32
	NodeID     string // empty if unknown
	Addr       string // host:port; empty if unknown
	Generation uint64 // 0 outside a cluster
	// Unavailable is the reason why the shard is unavailable, such as ReasonMoving. It is empty if
	// the shard is available.
	Unavailable string
}

func (m *ShardOwnersView) MessageType() string { return TypeShardOwnersView }

func (m *ShardOwnersView) encodeOrDecode(f *fieldCodec) {
	f.objectArrayField("owners", &m.Owners, len(`{"shard":0,"generation":0}`), (*ShardOwner).encodeOrDecode)
	f.uintField("request_id", &m.RequestID)
}

func (o *ShardOwner) encodeOrDecode(f *fieldCodec) {
	f.uintField("shard", &o.Shard)
	f.optionalStringField("node_id", &o.NodeID)
	f.optionalStringField("addr", &o.Addr)
	f.uintField("generation", &o.Generation)
	f.optionalStringField("unavailable", &o.Unavailable)
}
