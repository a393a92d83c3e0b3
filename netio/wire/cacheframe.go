package wire

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"unicode/utf8"

	"felix/wal/record"
)

// This file implements cache frames (FlagCache), a binary encoding of the frequent cache and counter
// messages. They decode to the same structs as the JSON messages.

// A cacheFrameKind is the first byte of a cache frame. It selects the message type.
type cacheFrameKind uint8

const (
	cacheFrameGet             cacheFrameKind = 1
	cacheFramePut             cacheFrameKind = 2
	cacheFramePutIf           cacheFrameKind = 3
	cacheFrameDeleteIf        cacheFrameKind = 4
	cacheFrameCounterGet      cacheFrameKind = 5
	cacheFrameCounterAdd      cacheFrameKind = 6
	cacheFrameOK              cacheFrameKind = 7 // this kind and the following kinds are responses
	cacheFrameValue           cacheFrameKind = 8
	cacheFrameConditionResult cacheFrameKind = 9
	cacheFrameCounterValue    cacheFrameKind = 10
)

// The bits of the second byte of a cache frame. All except cacheApplied announce a field.
const (
	cacheHasNumber uint8 = 0x01 // a version, a delta or the value of a counter
	cacheHasTTL    uint8 = 0x02
	cacheHasWriter uint8 = 0x04 // an IdempotencyKey
	cacheHasValue  uint8 = 0x08
	cacheApplied   uint8 = 0x10
)

// cacheFrameOptions holds the required and the optional option bits of each kind.
var cacheFrameOptions = [...]struct{ required, optional uint8 }{
	cacheFrameGet:             {},
	cacheFramePut:             {cacheHasValue, cacheHasTTL | cacheHasWriter},
	cacheFramePutIf:           {cacheHasValue, cacheHasNumber | cacheHasTTL | cacheHasWriter},
	cacheFrameDeleteIf:        {cacheHasNumber, cacheHasWriter},
	cacheFrameCounterGet:      {},
	cacheFrameCounterAdd:      {cacheHasNumber, cacheHasTTL | cacheHasWriter},
	cacheFrameOK:              {},
	cacheFrameValue:           {0, cacheHasNumber | cacheHasValue},
	cacheFrameConditionResult: {0, cacheHasNumber | cacheApplied},
	cacheFrameCounterValue:    {0, cacheHasNumber},
}

// A cacheFrame holds the fields of any cache frame.
type cacheFrame struct {
	kind                                 cacheFrameKind
	requestID                            uint64
	key                                  CacheKey // only in requests
	number, ttlMillis                    uint64
	writer                               IdempotencyKey
	value                                []byte
	hasNumber, hasTTL, hasValue, applied bool
}

// AppendCacheFrame appends m to dst as a complete cache frame. The peer must support
// FeatureBinaryCacheRequests. It returns dst unchanged and false if m can be sent only as JSON: its
// type has no binary form, it has no request ID, or a name or the key is longer than MaxStringBytes
// or is not valid UTF-8. The names and the key of a CacheValue are not encoded.
func AppendCacheFrame(dst []byte, m Message) (out []byte, ok bool) {
	var f cacheFrame
	ok = true
	switch m := m.(type) {
	case *CacheGet:
		f = cacheFrame{kind: cacheFrameGet, requestID: m.RequestID, key: m.CacheKey}
		ok = m.HasRequestID
	case *CachePut:
		f = cacheFrame{
			kind: cacheFramePut, requestID: m.RequestID, key: m.CacheKey, writer: m.IdempotencyKey,
			value: m.Value, hasValue: true, ttlMillis: m.TTLMillis, hasTTL: m.HasTTL,
		}
		ok = m.HasRequestID
	case *CachePutIf:
		f = cacheFrame{
			kind: cacheFramePutIf, requestID: m.RequestID, key: m.CacheKey, writer: m.IdempotencyKey,
			value: m.Value, hasValue: true, ttlMillis: m.TTLMillis, hasTTL: m.HasTTL,
			number: uint64(m.Version), hasNumber: !m.IfAbsent,
		}
	case *CacheDeleteIf:
		f = cacheFrame{
			kind: cacheFrameDeleteIf, requestID: m.RequestID, key: m.CacheKey, writer: m.IdempotencyKey,
			number: uint64(m.Version), hasNumber: true,
		}
	case *CounterGet:
		f = cacheFrame{kind: cacheFrameCounterGet, requestID: m.RequestID, key: m.CacheKey}
	case *CounterAdd:
		f = cacheFrame{
			kind: cacheFrameCounterAdd, requestID: m.RequestID, key: m.CacheKey, writer: m.IdempotencyKey,
			number: uint64(m.Delta), hasNumber: true, ttlMillis: m.TTLMillis, hasTTL: m.HasTTL,
		}
	case *CacheOK:
		f = cacheFrame{kind: cacheFrameOK, requestID: m.RequestID}
	case *CacheValue:
		f = cacheFrame{
			kind: cacheFrameValue, requestID: m.RequestID, value: m.Value, hasValue: m.HasValue,
			number: uint64(m.Version), hasNumber: m.HasVersion,
		}
		ok = m.HasRequestID
	case *CacheConditionResult:
		f = cacheFrame{
			kind: cacheFrameConditionResult, requestID: m.RequestID, applied: m.Applied,
			number: uint64(m.Version), hasNumber: m.HasVersion,
		}
	case *CounterValue:
		f = cacheFrame{kind: cacheFrameCounterValue, requestID: m.RequestID, number: uint64(m.Value), hasNumber: m.HasValue}
	default:
		ok = false
	}
	if !ok || !f.key.fitsCacheFrame() {
		return dst, false
	}
	return f.appendTo(dst), true
}

// stringFields returns the names and the key in wire order.
func (k *CacheKey) stringFields() [4]string {
	return [4]string{k.TenantID, k.Namespace, k.Cache, k.Key}
}

// fitsCacheFrame reports whether the names and the key are valid in a cache frame. They must be UTF-8
// because other clients receive them as JSON.
func (k *CacheKey) fitsCacheFrame() bool {
	for _, s := range k.stringFields() {
		if len(s) > MaxStringBytes || !utf8.ValidString(s) {
			return false
		}
	}
	return true
}

func (f *cacheFrame) appendTo(dst []byte) []byte {
	start := len(dst)
	dst = AppendHeader(dst, Header{})
	dst = append(dst, byte(f.kind), 0)
	dst = binary.BigEndian.AppendUint64(dst, f.requestID)
	if f.kind < cacheFrameOK {
		for _, s := range f.key.stringFields() {
			dst = appendString16(dst, s)
		}
	}
	var options uint8
	if f.hasNumber {
		options |= cacheHasNumber
		dst = binary.BigEndian.AppendUint64(dst, f.number)
	}
	if f.hasTTL {
		options |= cacheHasTTL
		dst = binary.BigEndian.AppendUint64(dst, f.ttlMillis)
	}
	if f.writer.HasSequence {
		options |= cacheHasWriter
		dst = binary.BigEndian.AppendUint64(dst, f.writer.ProducerID)
		dst = binary.BigEndian.AppendUint64(dst, f.writer.Sequence)
	}
	if f.hasValue {
		options |= cacheHasValue
		dst = append(dst, f.value...)
	}
	if f.applied {
		options |= cacheApplied
	}
	dst[start+HeaderBytes+1] = options
	PutHeader(dst[start:], Header{Flags: FlagCache, Length: frameLength(len(dst) - start)})
	return dst
}

// parse decodes a frame whose kind must be in the range from first to last. f.value aliases body.
func (f *cacheFrame) parse(body []byte, first, last cacheFrameKind) error {
	r := binaryReader{unread: body}
	f.kind = cacheFrameKind(r.readUint8("kind"))
	options := r.readUint8("options")
	f.requestID = r.readUint64("request_id")
	if r.truncatedField != "" {
		return &MessageError{Problem: "the cache frame ends before its request ID"}
	}
	if f.kind < first || f.kind > last {
		return f.errorf("has kind %d; the kind must be %d to %d", f.kind, first, last)
	}
	if allowed := cacheFrameOptions[f.kind]; options&^allowed.optional != allowed.required {
		return f.errorf("has options %#02x, which are not valid for kind %d", options, f.kind)
	}
	if f.kind < cacheFrameOK {
		f.key = readCacheKey(&r)
	}
	f.hasNumber = options&cacheHasNumber != 0
	f.hasTTL = options&cacheHasTTL != 0
	f.writer.HasSequence = options&cacheHasWriter != 0
	f.hasValue = options&cacheHasValue != 0
	f.applied = options&cacheApplied != 0
	if f.hasNumber {
		f.number = r.readUint64("number")
	}
	if f.hasTTL {
		f.ttlMillis = r.readUint64("ttl_ms")
	}
	if f.writer.HasSequence {
		f.writer.ProducerID = r.readUint64("producer_id")
		f.writer.Sequence = r.readUint64("sequence")
	}
	if f.hasValue {
		f.value = r.readBytes("value", len(r.unread))
	}
	switch {
	case r.truncatedField != "":
		return f.errorf("ends in the field %s", r.truncatedField)
	case len(r.unread) > 0:
		return f.errorf("has %d bytes after its last field", len(r.unread))
	case !f.key.fitsCacheFrame():
		return f.errorf("has a name or key that is not valid UTF-8; encode binary data as hex or base64")
	}
	return nil
}

// errorf returns the error for a malformed frame whose request ID is known.
func (f *cacheFrame) errorf(format string, args ...any) error {
	return &MessageError{RequestID: f.requestID, HasRequestID: true, Problem: "the cache frame " + fmt.Sprintf(format, args...)}
}

// readCacheKey reads the names and the key. The four strings share one allocation.
func readCacheKey(r *binaryReader) CacheKey {
	start := r.unread
	var fields [4]string
	var lengths [4]int
	for i, name := range [4]string{"tenant_id", "namespace", "cache", "key"} {
		lengths[i] = len(r.readBytes16(name))
	}
	if r.truncatedField != "" {
		return CacheKey{}
	}
	text := string(start[:len(start)-len(r.unread)])
	for i, length := range lengths {
		const prefixBytes = 2
		fields[i] = text[prefixBytes : prefixBytes+length]
		text = text[prefixBytes+length:]
	}
	return CacheKey{CacheScope: CacheScope{TenantID: fields[0], Namespace: fields[1], Cache: fields[2]}, Key: fields[3]}
}

// ParseCacheRequest decodes the body of a cache frame from a client. The value of a CachePut or
// CachePutIf aliases body; no other field does. Every error is a *MessageError.
func ParseCacheRequest(body []byte) (m Message, requestID uint64, err error) {
	var f cacheFrame
	if err := f.parse(body, cacheFrameGet, cacheFrameCounterAdd); err != nil {
		return nil, f.requestID, err
	}
	switch f.kind {
	case cacheFrameGet:
		m = &CacheGet{CacheKey: f.key, RequestID: f.requestID, HasRequestID: true}
	case cacheFramePut:
		m = &CachePut{
			CacheKey: f.key, RequestID: f.requestID, HasRequestID: true, IdempotencyKey: f.writer,
			Value: f.value, TTLMillis: f.ttlMillis, HasTTL: f.hasTTL,
		}
	case cacheFramePutIf:
		m = &CachePutIf{
			CacheKey: f.key, RequestID: f.requestID, IdempotencyKey: f.writer,
			Value: f.value, TTLMillis: f.ttlMillis, HasTTL: f.hasTTL, Version: record.Offset(f.number), IfAbsent: !f.hasNumber,
		}
	case cacheFrameDeleteIf:
		m = &CacheDeleteIf{CacheKey: f.key, RequestID: f.requestID, IdempotencyKey: f.writer, Version: record.Offset(f.number)}
	case cacheFrameCounterGet:
		m = &CounterGet{CacheKey: f.key, RequestID: f.requestID}
	case cacheFrameCounterAdd:
		m = &CounterAdd{
			CacheKey: f.key, RequestID: f.requestID, IdempotencyKey: f.writer,
			Delta: int64(f.number), TTLMillis: f.ttlMillis, HasTTL: f.hasTTL,
		}
	}
	return m, f.requestID, nil
}

// ParseCacheResponse decodes the body of a cache frame from a broker. The message does not alias
// body. Every error is a *MessageError.
func ParseCacheResponse(body []byte) (m Message, requestID uint64, err error) {
	var f cacheFrame
	if err := f.parse(body, cacheFrameOK, cacheFrameCounterValue); err != nil {
		return nil, f.requestID, err
	}
	switch f.kind {
	case cacheFrameOK:
		m = &CacheOK{RequestID: f.requestID}
	case cacheFrameValue:
		m = &CacheValue{
			RequestID: f.requestID, HasRequestID: true, Value: bytes.Clone(f.value), HasValue: f.hasValue,
			Version: record.Offset(f.number), HasVersion: f.hasNumber,
		}
	case cacheFrameConditionResult:
		m = &CacheConditionResult{
			RequestID: f.requestID, Applied: f.applied, Version: record.Offset(f.number), HasVersion: f.hasNumber,
		}
	case cacheFrameCounterValue:
		m = &CounterValue{RequestID: f.requestID, Value: int64(f.number), HasValue: f.hasNumber}
	}
	return m, f.requestID, nil
}
