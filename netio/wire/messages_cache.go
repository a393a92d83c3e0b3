package wire

import "felix/wal/record"

// CacheScope names a cache.
type CacheScope struct {
	TenantID, Namespace, Cache string
}

func (s *CacheScope) fields(f *fieldCodec) {
	f.str("tenant_id", &s.TenantID)
	f.str("namespace", &s.Namespace)
	f.str("cache", &s.Cache)
}

// CacheKey names an entry or a counter of a cache.
type CacheKey struct {
	CacheScope
	Key string
}

func (k *CacheKey) fields(f *fieldCodec) {
	k.CacheScope.fields(f)
	f.str("key", &k.Key)
}

// A IdempotencyKey has the broker carry out a write once, however often it comes, and give it its first answer again. It is
// for a broker that has announced FeatureIdempotentWrites. Sequence counts the writes of a producer to a shard, from 0, and
// the next one is sent when the last one is answered. PublishRefused says that a number is not the next one, or that the
// broker has forgotten the producer.
type IdempotencyKey struct {
	HasSequence          bool
	ProducerID, Sequence uint64
}

func (n *IdempotencyKey) fields(f *fieldCodec) {
	if optNum(f, "producer_id", &n.ProducerID, &n.HasSequence); n.HasSequence {
		num(f, "sequence", &n.Sequence)
	}
}

// Idempotency returns n, so that messages with one have an interface in common.
func (n *IdempotencyKey) Idempotency() *IdempotencyKey { return n }

// CachePut writes a value. It is answered with CacheOK, or with OK when it has no request id.
type CachePut struct {
	CacheKey
	Value        []byte
	RequestID    uint64
	HasRequestID bool
	TTLMillis    uint64
	HasTTL       bool // false: the value does not expire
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

// CacheOK says that a request is done which returns nothing: a put, and most of those about groups.
type CacheOK struct {
	RequestID uint64
}

func (m *CacheOK) MessageType() string  { return TypeCacheOK }
func (m *CacheOK) fields(f *fieldCodec) { num(f, "request_id", &m.RequestID) }

// CacheGet asks for a value.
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

// CacheDelete removes a value. The answer has what was removed, unless the request has a number.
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

// CacheValue answers CacheGet and CacheDelete.
type CacheValue struct {
	CacheKey
	Value        []byte
	HasValue     bool // false: there is no live value
	RequestID    uint64
	HasRequestID bool
	Version      record.Offset
	HasVersion   bool // only with the value of a CacheGet, to a client that offered FeatureCacheConditional
}

func (m *CacheValue) MessageType() string { return TypeCacheValue }

func (m *CacheValue) fields(f *fieldCodec) {
	m.CacheKey.fields(f)
	f.optBytes("value", &m.Value, &m.HasValue)
	f.writeNullIfAbsent("value", m.HasValue)
	optNum(f, "request_id", &m.RequestID, &m.HasRequestID)
	optNum(f, "version", &m.Version, &m.HasVersion)
}

// CachePutIf writes a value if the live one has this version, or if there is none.
type CachePutIf struct {
	CacheKey
	Value     []byte
	TTLMillis uint64
	HasTTL    bool // false: the value does not expire
	IfAbsent  bool // there must be no live value. Deleted and expired ones are none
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

// CacheDeleteIf removes a value if it has this version.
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

// CacheConditionResult answers CachePutIf and CacheDeleteIf.
type CacheConditionResult struct {
	Applied    bool
	Version    record.Offset // of what was written, else of the live value
	HasVersion bool          // false: there is no live value
	RequestID  uint64
}

func (m *CacheConditionResult) MessageType() string { return TypeCacheConditionResult }

func (m *CacheConditionResult) fields(f *fieldCodec) {
	f.boolean("applied", &m.Applied)
	optNum(f, "version", &m.Version, &m.HasVersion)
	num(f, "request_id", &m.RequestID)
}

// CounterAdd adds to a counter.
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

// CounterGet asks for the sum of a counter.
type CounterGet struct {
	CacheKey
	RequestID uint64
}

func (m *CounterGet) MessageType() string { return TypeCounterGet }

func (m *CounterGet) fields(f *fieldCodec) {
	m.CacheKey.fields(f)
	num(f, "request_id", &m.RequestID)
}

// CounterValue answers CounterAdd and CounterGet.
type CounterValue struct {
	Value     int64 // the sum, with the delta of the CounterAdd
	HasValue  bool  // false: the counter was never written
	RequestID uint64
}

func (m *CounterValue) MessageType() string { return TypeCounterValue }

func (m *CounterValue) fields(f *fieldCodec) {
	if f.present("value", &m.HasValue) {
		f.signedNum("value", &m.Value)
	}
	num(f, "request_id", &m.RequestID)
}

// CacheShards asks for the shard count of a cache.
type CacheShards struct {
	CacheScope
	RequestID uint64
}

func (m *CacheShards) MessageType() string { return TypeCacheShards }

func (m *CacheShards) fields(f *fieldCodec) {
	m.CacheScope.fields(f)
	num(f, "request_id", &m.RequestID)
}

// CacheShardsView answers CacheShards.
type CacheShardsView struct {
	Shards    uint32 // 0: the broker does not know the cache
	RequestID uint64
}

func (m *CacheShardsView) MessageType() string { return TypeCacheShardsView }

func (m *CacheShardsView) fields(f *fieldCodec) {
	num(f, "shards", &m.Shards)
	num(f, "request_id", &m.RequestID)
}
