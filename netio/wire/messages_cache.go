package wire

import "felix/wal/record"

// CacheScope identifies a cache by tenant, namespace and name.
type CacheScope struct {
	TenantID, Namespace, Cache string
}

func (s *CacheScope) fields(f *fieldCodec) {
	f.str("tenant_id", &s.TenantID)
	f.str("namespace", &s.Namespace)
	f.str("cache", &s.Cache)
}

// CacheKey identifies an entry or a counter in a cache.
type CacheKey struct {
	CacheScope
	Key string
}

func (k *CacheKey) fields(f *fieldCodec) {
	k.CacheScope.fields(f)
	f.str("key", &k.Key)
}

// An IdempotencyKey makes a write safe to retry: the broker applies the write once and returns the
// original response for duplicates. It requires FeatureIdempotentWrites.
//
// Sequence numbers a producer's writes to a shard, starting at 0. The producer sends the next write
// only after it has received the previous response. The broker responds with PublishRefused if the
// sequence is out of order or it no longer knows the producer.
type IdempotencyKey struct {
	HasSequence          bool // false if the write has no idempotency key
	ProducerID, Sequence uint64
}

func (n *IdempotencyKey) fields(f *fieldCodec) {
	optNum(f, "producer_id", &n.ProducerID, &n.HasSequence)
	if n.HasSequence {
		num(f, "sequence", &n.Sequence)
	}
}

// Idempotency returns n. It gives all messages that embed an IdempotencyKey a common method for
// accessing it.
func (n *IdempotencyKey) Idempotency() *IdempotencyKey { return n }

// CachePut stores a value under a key. The success response is CacheOK, or OK if the request has no
// ID.
type CachePut struct {
	CacheKey
	Value        []byte
	RequestID    uint64
	HasRequestID bool
	TTLMillis    uint64
	HasTTL       bool // if false, the value never expires
	IdempotencyKey
}

func (m *CachePut) MessageType() string { return TypeCachePut }

func (m *CachePut) fields(f *fieldCodec) {
	m.CacheKey.fields(f)
	f.bytes("value", &m.Value)
	optNum(f, "request_id", &m.RequestID, &m.HasRequestID)
	optNum(f, "ttl_ms", &m.TTLMillis, &m.HasTTL)
	f.writeNullIfAbsent("ttl_ms", m.HasTTL)
	m.IdempotencyKey.fields(f)
}

// CacheOK is the success response to a request that returns no data: CachePut and GroupSettle.
type CacheOK struct {
	RequestID uint64
}

func (m *CacheOK) MessageType() string  { return TypeCacheOK }
func (m *CacheOK) fields(f *fieldCodec) { num(f, "request_id", &m.RequestID) }

// CacheGet requests the value of a key. The response is CacheValue.
type CacheGet struct {
	CacheKey
	RequestID    uint64
	HasRequestID bool
}

func (m *CacheGet) MessageType() string { return TypeCacheGet }

func (m *CacheGet) fields(f *fieldCodec) {
	m.CacheKey.fields(f)
	optNum(f, "request_id", &m.RequestID, &m.HasRequestID)
}

// CacheDelete removes a key. The CacheValue response contains the removed value, unless the request
// has an IdempotencyKey.
type CacheDelete struct {
	CacheKey
	RequestID    uint64
	HasRequestID bool
	IdempotencyKey
}

func (m *CacheDelete) MessageType() string { return TypeCacheDelete }

func (m *CacheDelete) fields(f *fieldCodec) {
	m.CacheKey.fields(f)
	optNum(f, "request_id", &m.RequestID, &m.HasRequestID)
	m.IdempotencyKey.fields(f)
}

// CacheValue is the response to CacheGet and CacheDelete.
type CacheValue struct {
	CacheKey
	Value        []byte
	HasValue     bool // false if the key does not exist or has expired
	RequestID    uint64
	HasRequestID bool
	Version      record.Offset
	// set only for a CacheGet hit, if the client offered FeatureCacheConditional
	HasVersion bool
}

func (m *CacheValue) MessageType() string { return TypeCacheValue }

func (m *CacheValue) fields(f *fieldCodec) {
	m.CacheKey.fields(f)
	f.optBytes("value", &m.Value, &m.HasValue)
	f.writeNullIfAbsent("value", m.HasValue)
	optNum(f, "request_id", &m.RequestID, &m.HasRequestID)
	optNum(f, "version", &m.Version, &m.HasVersion)
}

// CachePutIf stores a value only if the key's current version equals Version or, with IfAbsent,
// only if the key has no value.
type CachePutIf struct {
	CacheKey
	Value     []byte
	TTLMillis uint64
	HasTTL    bool // if false, the value never expires
	IfAbsent  bool // require that the key has no value; deleted and expired keys qualify
	Version   record.Offset
	RequestID uint64
	IdempotencyKey
}

func (m *CachePutIf) MessageType() string { return TypeCachePutIf }

func (m *CachePutIf) fields(f *fieldCodec) {
	m.CacheKey.fields(f)
	f.bytes("value", &m.Value)
	optNum(f, "ttl_ms", &m.TTLMillis, &m.HasTTL)
	f.condition("condition", &m.IfAbsent, &m.Version)
	num(f, "request_id", &m.RequestID)
	m.IdempotencyKey.fields(f)
}

// CacheDeleteIf removes a key only if its current version equals Version.
type CacheDeleteIf struct {
	CacheKey
	Version   record.Offset
	RequestID uint64
	IdempotencyKey
}

func (m *CacheDeleteIf) MessageType() string { return TypeCacheDeleteIf }

func (m *CacheDeleteIf) fields(f *fieldCodec) {
	m.CacheKey.fields(f)
	num(f, "version", &m.Version)
	num(f, "request_id", &m.RequestID)
	m.IdempotencyKey.fields(f)
}

// CacheConditionResult is the response to CachePutIf and CacheDeleteIf.
type CacheConditionResult struct {
	Applied    bool
	Version    record.Offset // version of the write if Applied, otherwise of the current value
	HasVersion bool          // false if the key has no value
	RequestID  uint64
}

func (m *CacheConditionResult) MessageType() string { return TypeCacheConditionResult }

func (m *CacheConditionResult) fields(f *fieldCodec) {
	f.boolean("applied", &m.Applied)
	optNum(f, "version", &m.Version, &m.HasVersion)
	num(f, "request_id", &m.RequestID)
}

// CounterAdd adds Delta, which may be negative, to a counter.
type CounterAdd struct {
	CacheKey
	Delta     int64
	RequestID uint64
	IdempotencyKey
}

func (m *CounterAdd) MessageType() string { return TypeCounterAdd }

func (m *CounterAdd) fields(f *fieldCodec) {
	m.CacheKey.fields(f)
	f.signedNum("delta", &m.Delta)
	num(f, "request_id", &m.RequestID)
	m.IdempotencyKey.fields(f)
}

// CounterGet requests the value of a counter.
type CounterGet struct {
	CacheKey
	RequestID uint64
}

func (m *CounterGet) MessageType() string { return TypeCounterGet }

func (m *CounterGet) fields(f *fieldCodec) {
	m.CacheKey.fields(f)
	num(f, "request_id", &m.RequestID)
}

// CounterValue is the response to CounterAdd and CounterGet.
type CounterValue struct {
	Value     int64 // the counter's value; for CounterAdd, after the addition
	HasValue  bool  // false if the counter has never been written
	RequestID uint64
}

func (m *CounterValue) MessageType() string { return TypeCounterValue }

func (m *CounterValue) fields(f *fieldCodec) {
	if f.present("value", &m.HasValue) {
		f.signedNum("value", &m.Value)
	}
	num(f, "request_id", &m.RequestID)
}

// CacheShards requests the shard count of a cache.
type CacheShards struct {
	CacheScope
	RequestID uint64
}

func (m *CacheShards) MessageType() string { return TypeCacheShards }

func (m *CacheShards) fields(f *fieldCodec) {
	m.CacheScope.fields(f)
	num(f, "request_id", &m.RequestID)
}

// CacheShardsView is the response to CacheShards.
type CacheShardsView struct {
	Shards    uint32 // 0 if the broker does not know the cache
	RequestID uint64
}

func (m *CacheShardsView) MessageType() string { return TypeCacheShardsView }

func (m *CacheShardsView) fields(f *fieldCodec) {
	num(f, "shards", &m.Shards)
	num(f, "request_id", &m.RequestID)
}
