package wire

import (
	"encoding/binary"
	"fmt"

	"felix/wal/record"
)

// CacheWatch subscribes to the changes of a single cache key, or of all keys in a shard that start
// with a prefix.
type CacheWatch struct {
	CacheScope
	Key               string
	HasKey            bool // exactly one of HasKey and HasPrefix must be set
	Prefix            string
	HasPrefix         bool // an empty prefix matches all keys
	Shard             uint32
	HasShard          bool          // required for a prefix watch on a cache with several shards
	FromOffset        record.Offset // offset of the first change to deliver
	HasFromOffset     bool          // if false, deliver only future changes
	Retained          bool          // deliver the current values first; not allowed with FromOffset
	SubscriptionID    uint64        // sent only by old clients; the broker uses it if it is not taken
	HasSubscriptionID bool
}

func (m *CacheWatch) MessageType() string { return TypeCacheWatch }

func (m *CacheWatch) encodeOrDecode(f *fieldCodec) {
	m.CacheScope.encodeOrDecode(f)
	if f.isPresent("key", &m.HasKey) {
		f.stringField("key", &m.Key)
	}
	if f.isPresent("prefix", &m.HasPrefix) {
		f.stringField("prefix", &m.Prefix)
	}
	f.optionalUintField("shard", &m.Shard, &m.HasShard)
	f.optionalUintField("from_offset", &m.FromOffset, &m.HasFromOffset)
	f.optionalBoolField("retained", &m.Retained)
	f.optionalUintField("subscription_id", &m.SubscriptionID, &m.HasSubscriptionID)
}

// CacheWatchStarted is the success response to CacheWatch.
type CacheWatchStarted struct {
	SubscriptionID uint64
	ResumeOffset   record.Offset // every change at or after this offset is delivered
	// Resnapshot is set if the requested changes have left the changelog, so that the broker sends the
	// current values instead.
	Resnapshot       bool
	RetainedCount    uint64 // number of current values that precede the changes
	HasRetainedCount bool   // set if and only if CacheWatch.Retained was set
	Shards           uint32 // the cache's shard count; 0 without FeatureIncarnations
}

func (m *CacheWatchStarted) MessageType() string { return TypeCacheWatchStarted }

func (m *CacheWatchStarted) encodeOrDecode(f *fieldCodec) {
	f.uintField("subscription_id", &m.SubscriptionID)
	f.uintField("resume_offset", &m.ResumeOffset)
	f.boolField("resnapshot", &m.Resnapshot)
	f.optionalUintField("retained_count", &m.RetainedCount, &m.HasRetainedCount)
	f.omitZeroUintField("shards", &m.Shards)
}

// CacheEvent delivers a change to a watched key, or the key's current value at the start of a
// watch.
type CacheEvent struct {
	Key             string
	Value           []byte
	HasValue        bool // false if the key was deleted or has expired
	Offset          record.Offset
	ExpiresAtMillis uint64 // expiry time in Unix milliseconds; 0 means never
}

func (m *CacheEvent) MessageType() string { return TypeCacheEvent }

func (m *CacheEvent) encodeOrDecode(f *fieldCodec) {
	f.stringField("key", &m.Key)
	f.optionalBase64Field("value", &m.Value, &m.HasValue)
	f.uintField("offset", &m.Offset)
	f.uintField("expires_at_millis", &m.ExpiresAtMillis)
}

// Bits of the flags byte of a binary cache event.
const (
	cacheEventHasValue  = 0x1
	cacheEventHasExpiry = 0x2
)

// AppendFrame appends m to dst as a binary event frame, for a client that offered
// FeatureBinaryCacheEvents. The frame's base offset is m.Offset, and its only record is:
//
//	u8 flags (1: has a value, 2: has an expiry), [u64 expiry], u16 key length, key, value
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
	dst = appendString16(dst, m.Key)
	dst = append(dst, m.Value...)
	binary.BigEndian.PutUint32(dst[records:], uint32(len(dst)-records-record.LengthPrefixBytes))
	PutEventsHead(dst[start:], EventsHeadFlags, m.Offset, 1, len(dst)-records)
	return dst
}

// ParseFrame decodes the body of a frame written by AppendFrame into m. m does not alias body.
// Errors wrap ErrMalformed.
func (m *CacheEvent) ParseFrame(flags Flags, body []byte) error {
	var e Events
	if err := e.Parse(flags, body); err != nil {
		return err
	}
	if flags != EventsHeadFlags || e.Count != 1 {
		return fmt.Errorf("%w: cache event has %d records and flags %s, want 1 record and flags %s",
			ErrMalformed, e.Count, flags, EventsHeadFlags)
	}
	payload, _ := record.Next(e.Records)
	r := binaryReader{unread: payload}
	bits := r.readUint8("flags")
	*m = CacheEvent{Offset: e.BaseOffset, HasValue: bits&cacheEventHasValue != 0}
	if bits&cacheEventHasExpiry != 0 {
		m.ExpiresAtMillis = r.readUint64("expires_at_millis")
	}
	m.Key = string(r.readBytes16("key"))
	if m.HasValue {
		m.Value = append([]byte{}, r.unread...)
	}
	return r.err()
}

// CacheWatchLagged ends the event stream of a watch because the client read too slowly.
type CacheWatchLagged struct {
	ResumeFrom record.Offset // a new watch from this offset misses no change
}

func (m *CacheWatchLagged) MessageType() string          { return TypeCacheWatchLagged }
func (m *CacheWatchLagged) encodeOrDecode(f *fieldCodec) { f.uintField("resume_from", &m.ResumeFrom) }
