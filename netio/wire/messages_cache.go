package wire

import "felix/wal/record"

// CacheScope identifies a cache by tenant, namespace and name.
type CacheScope struct {
	TenantID, Namespace, Cache string
}

func (s *CacheScope) encodeOrDecode(f *fieldCodec) {
	f.stringField("tenant_id", &s.TenantID)
	f.stringField("namespace", &s.Namespace)
	f.stringField("cache", &s.Cache)
}

// CacheKey identifies an entry or a counter in a cache.
type CacheKey struct {
	CacheScope
	Key string
}

func (k *CacheKey) encodeOrDecode(f *fieldCodec) {
	k.CacheScope.encodeOrDecode(f)
	f.stringField("key", &k.Key)
}

// An IdempotencyKey makes a write safe to retry: the broker applies the write once and returns the
// original response for duplicates. It requires FeatureIdempotentWrites.
//
// The Sequence field counts a producer's writes to a shard, starting at 0. The producer sends the
// next write only after it has received the previous response. The broker responds with
// PublishRefused if the sequence is out of order or it no longer knows the producer.
type IdempotencyKey struct {
	HasSequence          bool // false if the write has no idempotency key
	ProducerID, Sequence uint64
}

func (n *IdempotencyKey) encodeOrDecode(f *fieldCodec) {
	f.optionalUintField("producer_id", &n.ProducerID, &n.HasSequence)
	if n.HasSequence {
		f.uintField("sequence", &n.Sequence)
	}
}

// Idempotency returns its receiver. Messages that embed an IdempotencyKey inherit this method, so
// callers can reach the key through an interface.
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

func (m *CachePut) encodeOrDecode(f *fieldCodec) {
	m.CacheKey.encodeOrDecode(f)
	f.base64Field("value", &m.Value)
	f.optionalUintField("request_id", &m.RequestID, &m.HasRequestID)
	f.optionalUintField("ttl_ms", &m.TTLMillis, &m.HasTTL)
	f.writeNullIfAbsent("ttl_ms", m.HasTTL)
	m.IdempotencyKey.encodeOrDecode(f)
}

// CacheOK is the success response to a request that returns no data: CachePut and GroupSettle.
type CacheOK struct {
	RequestID uint64
}

func (m *CacheOK) MessageType() string          { return TypeCacheOK }
func (m *CacheOK) encodeOrDecode(f *fieldCodec) { f.uintField("request_id", &m.RequestID) }

// CacheGet requests the value of a key. The response is CacheValue.
type CacheGet struct {
	CacheKey
	RequestID    uint64
	HasRequestID bool
}

func (m *CacheGet) MessageType() string { return TypeCacheGet }

func (m *CacheGet) encodeOrDecode(f *fieldCodec) {
	m.CacheKey.encodeOrDecode(f)
	f.optionalUintField("request_id", &m.RequestID, &m.HasRequestID)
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

func (m *CacheDelete) encodeOrDecode(f *fieldCodec) {
	m.CacheKey.encodeOrDecode(f)
	f.optionalUintField("request_id", &m.RequestID, &m.HasRequestID)
	m.IdempotencyKey.encodeOrDecode(f)
}

// CacheValue is the response to CacheGet and CacheDelete.
type CacheValue struct {
	CacheKey
	Value        []byte
	HasValue     bool // false if the key does not exist or has expired
	RequestID    uint64
	HasRequestID bool
	Version      record.Offset
	// HasVersion is set only if a CacheGet found a value and the client offered
	// FeatureCacheConditional.
	HasVersion bool
}

func (m *CacheValue) MessageType() string { return TypeCacheValue }

func (m *CacheValue) encodeOrDecode(f *fieldCodec) {
	m.CacheKey.encodeOrDecode(f)
	f.optionalBase64Field("value", &m.Value, &m.HasValue)
	f.writeNullIfAbsent("value", m.HasValue)
	f.optionalUintField("request_id", &m.RequestID, &m.HasRequestID)
	f.optionalUintField("version", &m.Version, &m.HasVersion)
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

func (m *CachePutIf) encodeOrDecode(f *fieldCodec) {
	m.CacheKey.encodeOrDecode(f)
	f.base64Field("value", &m.Value)
	f.optionalUintField("ttl_ms", &m.TTLMillis, &m.HasTTL)
	f.cacheConditionField("condition", &m.IfAbsent, &m.Version)
	f.uintField("request_id", &m.RequestID)
	m.IdempotencyKey.encodeOrDecode(f)
}

// CacheDeleteIf removes a key only if its current version equals Version.
type CacheDeleteIf struct {
	CacheKey
	Version   record.Offset
	RequestID uint64
	IdempotencyKey
}

func (m *CacheDeleteIf) MessageType() string { return TypeCacheDeleteIf }

func (m *CacheDeleteIf) encodeOrDecode(f *fieldCodec) {
	m.CacheKey.encodeOrDecode(f)
	f.uintField("version", &m.Version)
	f.uintField("request_id", &m.RequestID)
	m.IdempotencyKey.encodeOrDecode(f)
}

// CacheConditionResult is the response to CachePutIf and CacheDeleteIf.
type CacheConditionResult struct {
	Applied    bool
	Version    record.Offset // version of the write if Applied, otherwise of the current value
	HasVersion bool          // false if the key has no value
	RequestID  uint64
}

func (m *CacheConditionResult) MessageType() string { return TypeCacheConditionResult }

func (m *CacheConditionResult) encodeOrDecode(f *fieldCodec) {
	f.boolField("applied", &m.Applied)
	f.optionalUintField("version", &m.Version, &m.HasVersion)
	f.uintField("request_id", &m.RequestID)
}

// CounterAdd adds Delta, which may be negative, to a counter.
type CounterAdd struct {
	CacheKey
	Delta     int64
	RequestID uint64
	// TTLMillis is the time to live of a counter that has no expiry yet. Later additions do not extend
	// it. It needs FeatureCounterLifecycle.
	TTLMillis uint64
	HasTTL    bool
	IdempotencyKey
}

func (m *CounterAdd) MessageType() string { return TypeCounterAdd }

func (m *CounterAdd) encodeOrDecode(f *fieldCodec) {
	m.CacheKey.encodeOrDecode(f)
	f.int64Field("delta", &m.Delta)
	f.uintField("request_id", &m.RequestID)
	f.optionalUintField("ttl_ms", &m.TTLMillis, &m.HasTTL)
	m.IdempotencyKey.encodeOrDecode(f)
}

// CounterGet requests the value of a counter.
type CounterGet struct {
	CacheKey
	RequestID uint64
}

func (m *CounterGet) MessageType() string { return TypeCounterGet }

func (m *CounterGet) encodeOrDecode(f *fieldCodec) {
	m.CacheKey.encodeOrDecode(f)
	f.uintField("request_id", &m.RequestID)
}

// CounterDelete removes a counter. It needs FeatureCounterLifecycle. The CounterValue response has the
// last value of the counter.
type CounterDelete struct {
	CacheKey
	RequestID uint64
	IdempotencyKey
}

func (m *CounterDelete) MessageType() string { return TypeCounterDelete }

func (m *CounterDelete) encodeOrDecode(f *fieldCodec) {
	m.CacheKey.encodeOrDecode(f)
	f.uintField("request_id", &m.RequestID)
	m.IdempotencyKey.encodeOrDecode(f)
}

// CounterList requests one page of the counters in a shard whose keys start with Prefix. It needs
// FeatureCounterLifecycle. The response is CounterPage.
type CounterList struct {
	CacheScope
	Prefix    string
	Shard     uint32
	Cursor    uint64 // 0 for the first page, and otherwise CounterPage.NextCursor
	RequestID uint64
}

func (m *CounterList) MessageType() string { return TypeCounterList }

func (m *CounterList) encodeOrDecode(f *fieldCodec) {
	m.CacheScope.encodeOrDecode(f)
	f.optionalStringField("prefix", &m.Prefix)
	f.uintField("shard", &m.Shard)
	f.omitZeroUintField("cursor", &m.Cursor)
	f.uintField("request_id", &m.RequestID)
}

// CounterPage is the response to CounterList. A page may be empty although more pages follow.
type CounterPage struct {
	Counters   []ListedCounter
	NextCursor uint64 // 0 for the shard's last page
	RequestID  uint64
}

// A ListedCounter is one entry of a CounterPage.
type ListedCounter struct {
	Key           string
	Value         int64
	ExpiresMillis uint64 // Unix milliseconds; 0 means never
	PossiblyStale bool   // changes to the counter may have been lost to disk corruption
}

func (m *CounterPage) MessageType() string { return TypeCounterPage }

func (m *CounterPage) encodeOrDecode(f *fieldCodec) {
	f.objectArrayField("counters", &m.Counters, len(`{"key":"","value":0}`), (*ListedCounter).encodeOrDecode)
	f.omitZeroUintField("next_cursor", &m.NextCursor)
	f.uintField("request_id", &m.RequestID)
}

func (c *ListedCounter) encodeOrDecode(f *fieldCodec) {
	f.stringField("key", &c.Key)
	f.int64Field("value", &c.Value)
	f.omitZeroUintField("expires_at_ms", &c.ExpiresMillis)
	f.optionalBoolField("possibly_stale", &c.PossiblyStale)
}

// CounterValue is the response to CounterAdd, CounterGet and CounterDelete.
type CounterValue struct {
	Value     int64 // the counter's value; for CounterAdd, after the addition
	HasValue  bool  // false if the counter does not exist
	RequestID uint64
}

func (m *CounterValue) MessageType() string { return TypeCounterValue }

func (m *CounterValue) encodeOrDecode(f *fieldCodec) {
	if f.isPresent("value", &m.HasValue) {
		f.int64Field("value", &m.Value)
	}
	f.uintField("request_id", &m.RequestID)
}

// CacheShards requests the shard count of a cache.
type CacheShards struct {
	CacheScope
	RequestID uint64
	NoCreate  bool // do not auto-create a missing cache; needs FeatureExtendedResponses
}

func (m *CacheShards) MessageType() string { return TypeCacheShards }

func (m *CacheShards) encodeOrDecode(f *fieldCodec) {
	m.CacheScope.encodeOrDecode(f)
	f.uintField("request_id", &m.RequestID)
	f.optionalBoolField("no_create", &m.NoCreate)
}

// CacheShardsView is the response to CacheShards.
type CacheShardsView struct {
	Shards    uint32 // 0 if the broker does not know the cache
	RequestID uint64
	// Rejection explains why a missing cache could not be created. It is valid if its HasCode field is set, and
	// needs FeatureExtendedResponses.
	Rejection Error
	Creatable bool // the cache is missing, and a write would create it; needs FeatureExtendedResponses
}

func (m *CacheShardsView) MessageType() string { return TypeCacheShardsView }

func (m *CacheShardsView) encodeOrDecode(f *fieldCodec) {
	f.uintField("shards", &m.Shards)
	f.uintField("request_id", &m.RequestID)
	f.optionalBoolField("creatable", &m.Creatable)
	f.optionalStringField("message", &m.Rejection.Message)
	m.Rejection.encodeOrDecodeErrorFields(f)
}
