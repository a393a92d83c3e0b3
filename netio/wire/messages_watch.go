package wire

import (
	"encoding/binary"
	"fmt"

	"felix/wal/record"
)

// CacheWatch asks for the changes of one key, or of all keys of a shard that begin with a prefix.
type CacheWatch struct {
	CacheScope
	Key               string
	HasKey            bool // exactly one of HasKey and HasPrefix
	Prefix            string
	HasPrefix         bool // an empty prefix is one: all keys
	Shard             uint32
	HasShard          bool          // needed with a prefix on a cache of several shards
	FromOffset        record.Offset // the first change not seen
	HasFromOffset     bool          // false: from now on
	Retained          bool          // the live values first; not with FromOffset
	SubscriptionID    uint64        // sent by old clients only; used when it is free
	HasSubscriptionID bool
}

func (m *CacheWatch) MessageType() string { return TypeCacheWatch }

func (m *CacheWatch) fields(f *fieldCodec) {
	m.CacheScope.fields(f)
	if f.present("key", &m.HasKey) {
		f.str("key", &m.Key)
	}
	if f.present("prefix", &m.HasPrefix) {
		f.str("prefix", &m.Prefix)
	}
	optNum(f, "shard", &m.Shard, &m.HasShard)
	optNum(f, "from_offset", &m.FromOffset, &m.HasFromOffset)
	f.optBool("retained", &m.Retained)
	optNum(f, "subscription_id", &m.SubscriptionID, &m.HasSubscriptionID)
}

// CacheWatchStarted answers CacheWatch.
type CacheWatchStarted struct {
	SubscriptionID   uint64
	ResumeOffset     record.Offset // every change from here on is delivered
	Resnapshot       bool          // the history asked for is gone: live values come first in its place
	RetainedCount    uint64        // of the values that come first
	HasRetainedCount bool          // exactly when CacheWatch.Retained was set
	Shards           uint32        // of the cache; needs FeatureIncarnations; 0 is absent
}

func (m *CacheWatchStarted) MessageType() string { return TypeCacheWatchStarted }

func (m *CacheWatchStarted) fields(f *fieldCodec) {
	num(f, "subscription_id", &m.SubscriptionID)
	num(f, "resume_offset", &m.ResumeOffset)
	f.boolean("resnapshot", &m.Resnapshot)
	optNum(f, "retained_count", &m.RetainedCount, &m.HasRetainedCount)
	optNonzero(f, "shards", &m.Shards)
}

// CacheEvent is one change, or one live value.
type CacheEvent struct {
	Key             string
	Value           []byte
	HasValue        bool // false: the key was deleted, or has expired
	Offset          record.Offset
	ExpiresAtMillis uint64 // since 1970; 0 is never
}

func (m *CacheEvent) MessageType() string { return TypeCacheEvent }

func (m *CacheEvent) fields(f *fieldCodec) {
	f.str("key", &m.Key)
	f.optBytes("value", &m.Value, &m.HasValue)
	num(f, "offset", &m.Offset)
	num(f, "expires_at_millis", &m.ExpiresAtMillis)
}

const (
	cacheEventHasValue = 1 << iota
	cacheEventHasExpiry
)

// AppendFrame appends m as an event frame with one record at its offset, for a client that offered FeatureBinaryCacheEvents:
//
//	u8 1 with a value, 2 when it expires  [u64 expires at]  u16 key bytes, key  value
func (m *CacheEvent) AppendFrame(dst []byte) []byte {
	start := len(dst)
	dst = append(dst, make([]byte, EventsHeadBytes+record.LengthPrefixBytes+1)...)
	records := start + EventsHeadBytes
	bits := &dst[records+record.LengthPrefixBytes]
	if m.HasValue {
		*bits |= cacheEventHasValue
	}
	if m.ExpiresAtMillis > 0 {
		*bits |= cacheEventHasExpiry
		dst = binary.BigEndian.AppendUint64(dst, m.ExpiresAtMillis)
	}
	dst = append(appendString16(dst, m.Key), m.Value...)
	binary.BigEndian.PutUint32(dst[records:], uint32(len(dst)-records-record.LengthPrefixBytes))
	PutEventsHead(dst[start:], EventsHeadFlags, m.Offset, 1, len(dst)-records)
	return dst
}

// ParseFrame reads the body of a frame that AppendFrame has written. m keeps nothing of it.
func (m *CacheEvent) ParseFrame(flags Flags, body []byte) error {
	var e Events
	if err := e.Parse(flags, body); err != nil {
		return err
	}
	if flags != EventsHeadFlags || e.Count != 1 {
		return fmt.Errorf("%w: %d records with flags %s are no change of a cache", ErrMalformed, e.Count, flags)
	}
	payload, _ := record.Next(e.Records)
	r := reader{rest: payload}
	bits := r.uint8("flags")
	*m = CacheEvent{Offset: e.Base, HasValue: bits&cacheEventHasValue != 0}
	if bits&cacheEventHasExpiry != 0 {
		m.ExpiresAtMillis = r.uint64("expires at")
	}
	m.Key = string(r.bytes16("key"))
	if m.HasValue {
		m.Value = append([]byte{}, r.rest...)
	}
	return r.err()
}

// CacheWatchLagged ends the event stream of a watch that fell behind.
type CacheWatchLagged struct {
	ResumeFrom record.Offset // a watch from here on misses nothing
}

func (m *CacheWatchLagged) MessageType() string  { return TypeCacheWatchLagged }
func (m *CacheWatchLagged) fields(f *fieldCodec) { num(f, "resume_from", &m.ResumeFrom) }
