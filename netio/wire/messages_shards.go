package wire

import "felix/wal/record"

// StreamCreate creates a stream by name. It is felix's own, as is StreamDelete; others answer Unsupported.
type StreamCreate struct {
	Scope
	Shards      uint32 // 0 is absent: 1
	InMemory    bool
	MaxAgeNanos uint64 // of a record; 0 is absent: the broker's setting
	MaxBytes    uint64 // of each shard; 0 is absent: the broker's setting
}

func (m *StreamCreate) MessageType() string { return TypeStreamCreate }

func (m *StreamCreate) fields(f *fieldCodec) {
	m.Scope.fields(f)
	optNonzero(f, "shards", &m.Shards)
	f.optBool("in_memory", &m.InMemory)
	optNonzero(f, "max_age_nanos", &m.MaxAgeNanos)
	optNonzero(f, "max_bytes", &m.MaxBytes)
}

// StreamDelete deletes a stream with its records.
type StreamDelete struct {
	Scope
}

func (m *StreamDelete) MessageType() string  { return TypeStreamDelete }
func (m *StreamDelete) fields(f *fieldCodec) { m.Scope.fields(f) }

// StreamShards asks for the shard count of a stream.
type StreamShards struct {
	Scope
	RequestID uint64
}

func (m *StreamShards) MessageType() string { return TypeStreamShards }

func (m *StreamShards) fields(f *fieldCodec) {
	m.Scope.fields(f)
	num(f, "request_id", &m.RequestID)
}

// StreamShardsView answers StreamShards.
type StreamShardsView struct {
	Shards    uint32 // 0: the broker does not know the stream
	RequestID uint64
	Routing   record.Routing // RoutingModulo is left out
	Rejection Error          // why Shards is 0, with HasCode; only for a client that offered FeatureFullResponses
}

func (m *StreamShardsView) MessageType() string { return TypeStreamShardsView }

func (m *StreamShardsView) fields(f *fieldCodec) {
	num(f, "shards", &m.Shards)
	num(f, "request_id", &m.RequestID)
	f.routing("routing", &m.Routing)
	f.optStr("message", &m.Rejection.Message)
	m.Rejection.errorFields(f)
}

// ShardKind says what the shards of a request are shards of.
type ShardKind uint8

const (
	ShardKindStream ShardKind = iota + 1
	ShardKindCache
)

// String returns the name in JSON.
func (k ShardKind) String() string {
	if k == ShardKindCache {
		return "cache"
	}
	return "stream"
}

// ShardOwners asks who owns the shards of a stream or cache.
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
	binaryEnum(f, "kind", &m.Kind, ShardKindStream, ShardKindCache)
	num(f, "request_id", &m.RequestID)
}

// ShardOwnersView answers ShardOwners.
type ShardOwnersView struct {
	Owners    []ShardOwner // one per shard, in order; none: the broker does not know the name
	RequestID uint64
}

// ShardOwner is one entry of a ShardOwnersView.
type ShardOwner struct {
	Shard       uint32
	NodeID      string // empty is absent
	Addr        string // host:port; empty is absent
	Generation  uint64 // 0 outside a cluster
	Unavailable string // a Reason of CodeShardUnavailable; empty is absent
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
