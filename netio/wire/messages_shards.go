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
}

func (m *StreamCreate) MessageType() string { return TypeStreamCreate }

func (m *StreamCreate) fields(f *fieldCodec) {
	m.Scope.fields(f)
	optNonzero(f, "shards", &m.Shards)
	f.optBool("in_memory", &m.InMemory)
	optNonzero(f, "max_age_nanos", &m.MaxAgeNanos)
	optNonzero(f, "max_bytes", &m.MaxBytes)
}

// StreamDelete deletes a stream and all its records. It is a felix extension.
type StreamDelete struct {
	Scope
}

func (m *StreamDelete) MessageType() string  { return TypeStreamDelete }
func (m *StreamDelete) fields(f *fieldCodec) { m.Scope.fields(f) }

// StreamShards requests the shard count of a stream.
type StreamShards struct {
	Scope
	RequestID uint64
}

func (m *StreamShards) MessageType() string { return TypeStreamShards }

func (m *StreamShards) fields(f *fieldCodec) {
	m.Scope.fields(f)
	num(f, "request_id", &m.RequestID)
}

// StreamShardsView is the response to StreamShards.
type StreamShardsView struct {
	Shards    uint32 // 0 if the broker does not know the stream
	RequestID uint64
	Routing   record.Routing // omitted for RoutingModulo
	// explains a shard count of 0, if its HasCode is set; needs FeatureFullResponses
	Rejection Error
}

func (m *StreamShardsView) MessageType() string { return TypeStreamShardsView }

func (m *StreamShardsView) fields(f *fieldCodec) {
	num(f, "shards", &m.Shards)
	num(f, "request_id", &m.RequestID)
	f.routing("routing", &m.Routing)
	f.optStr("message", &m.Rejection.Message)
	m.Rejection.errorFields(f)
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

func (m *ShardOwners) fields(f *fieldCodec) {
	f.str("tenant_id", &m.TenantID)
	f.str("namespace", &m.Namespace)
	f.str("name", &m.Name)
	twoValueEnum(f, "kind", &m.Kind, ShardKindStream, ShardKindCache)
	num(f, "request_id", &m.RequestID)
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
	// if the shard is unavailable, a reason such as ReasonMoving; otherwise empty
	Unavailable string
}

func (m *ShardOwnersView) MessageType() string { return TypeShardOwnersView }

func (m *ShardOwnersView) fields(f *fieldCodec) {
	objectList(f, "owners", &m.Owners, len(`{"shard":0,"generation":0}`), (*ShardOwner).fields)
	num(f, "request_id", &m.RequestID)
}

func (o *ShardOwner) fields(f *fieldCodec) {
	num(f, "shard", &o.Shard)
	f.optStr("node_id", &o.NodeID)
	f.optStr("addr", &o.Addr)
	num(f, "generation", &o.Generation)
	f.optStr("unavailable", &o.Unavailable)
}
