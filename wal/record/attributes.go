package record

import (
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"unicode/utf8"
)

// A record can have attributes, which are encoded before its payload: a producer timestamp, a key,
// headers and a flag for a null value. Either all records of a batch have an attribute prefix or none
// do, and the enclosing frame or batch indicates which:
//
//	attributes  u8 flags  [i64 timestamp]  [u16 bytes, key]  [u16 bytes, headers]
//	headers     (u8 bytes, name, u16 bytes, value)+
//
// A record without attributes costs one extra byte, and only in a batch in which other records have
// attributes. Numbers are big-endian.
const (
	FlagHasKey       = 1
	FlagHasHeaders   = 2
	FlagHasTimestamp = 4
	FlagNullValue    = 8 // the payload must be empty

	knownFlags = FlagHasKey | FlagHasHeaders | FlagHasTimestamp | FlagNullValue

	// TimestampBytes is the encoded size of a producer timestamp.
	TimestampBytes = 8
	// NullHeaderLength is the value length that marks a null header value. No bytes follow it.
	NullHeaderLength = 0xFFFF
)

// Meta holds the attributes of a record other than its key and headers. The broker stores and delivers
// them, and does not interpret them.
type Meta struct {
	// TimestampMillis is the producer's timestamp in Unix milliseconds. It is valid if HasTimestamp is set.
	// Kafka producers send -1 for a record without a time.
	TimestampMillis int64
	HasTimestamp    bool
	// IsNull distinguishes a null value (a tombstone) from an empty value. The payload is empty.
	IsNull bool
}

// MetaOf returns the Meta of a record with an attribute prefix. It does not validate the prefix.
func MetaOf(b []byte) (m Meta) {
	if len(b) == 0 {
		return m
	}
	m.IsNull = b[0]&FlagNullValue != 0
	if b[0]&FlagHasTimestamp != 0 && len(b) > TimestampBytes {
		m.HasTimestamp = true
		m.TimestampMillis = int64(binary.BigEndian.Uint64(b[1:]))
	}
	return m
}

// EncodedBytes returns the number of bytes that m adds to an attribute prefix.
func (m Meta) EncodedBytes() int {
	if m.HasTimestamp {
		return TimestampBytes
	}
	return 0
}

const (
	// MaxKeyBytes is the maximum length of a record's key.
	MaxKeyBytes = 32 << 10
	// MaxHeaders is the maximum number of headers in a record. MaxHeadersBytes is their maximum
	// total size, which includes 3 bytes of overhead per header.
	MaxHeaders      = 64
	MaxHeadersBytes = 16 << 10
	// MaxHeaderNameBytes is the maximum length of a header name in bytes. Names must be UTF-8.
	MaxHeaderNameBytes = 255
)

// Headers is the encoded list of a record's name-value pairs. It usually points into the record's
// memory.
type Headers []byte

// All iterates over the header names and values, in the order in which they were added. A null
// value appears as "".
func (h Headers) All() iter.Seq2[string, string] {
	return func(yield func(name, value string) bool) {
		for len(h) > 0 {
			var name, value []byte
			name, value, h = h.next()
			if name == nil || !yield(string(name), string(value)) {
				return
			}
		}
	}
}

// AllBytes is like All, but the values point into h. A null value is nil, and an empty value is not.
func (h Headers) AllBytes() iter.Seq2[string, []byte] {
	return func(yield func(name string, value []byte) bool) {
		for len(h) > 0 {
			var name, value []byte
			name, value, h = h.next()
			if name == nil || !yield(string(name), value) {
				return
			}
		}
	}
}

// Get returns the value of the last header with the given name, or "" if there is no such header or
// its value is null.
func (h Headers) Get(name string) string {
	value, _ := h.Lookup(name)
	return string(value)
}

// next decodes the first header of h, which must not be empty. name is nil if the header is
// truncated, and value is nil if it is null.
func (h Headers) next() (name, value []byte, rest Headers) {
	value, ok := cutBytes(h[1:], int(h[0]))
	if !ok {
		return nil, nil, nil
	}
	name, rest = value, h[1+len(value):]
	if len(rest) >= 2 && binary.BigEndian.Uint16(rest) == NullHeaderLength {
		return name, nil, rest[2:]
	}
	value, ok = cutLengthPrefixed(rest)
	if !ok {
		return nil, nil, nil
	}
	return name, value, rest[2+len(value):]
}

// AddHeader returns a copy of h with another header appended. It returns an error if the name is
// empty or invalid, or the headers exceed a limit.
func AddHeader(h Headers, name, value string) (Headers, error) {
	return addHeader(h, name, value, uint16(len(value)))
}

// AddNullHeader is like AddHeader for a header with a null value.
func AddNullHeader(h Headers, name string) (Headers, error) {
	return addHeader(h, name, "", NullHeaderLength)
}

func addHeader(h Headers, name, value string, encodedLength uint16) (Headers, error) {
	if name == "" {
		return nil, errors.New("header name is empty; use 1 to 255 bytes of UTF-8")
	}
	if len(name) > MaxHeaderNameBytes || len(value) > MaxHeadersBytes {
		return nil, fmt.Errorf("header %.64q has a %d-byte name and a %d-byte value; the limits are %d and %d bytes",
			name, len(name), len(value), MaxHeaderNameBytes, MaxHeadersBytes)
	}
	// Assigning the result to h would make h escape to the heap, along with the records of the
	// caller's message.
	more := append(make(Headers, 0, len(h)+1+len(name)+2+len(value)), h...)
	more = append(append(more, byte(len(name))), name...)
	more = append(binary.BigEndian.AppendUint16(more, encodedLength), value...)
	return more, more.Validate()
}

// Validate returns an error if h is malformed, has an invalid name or exceeds a limit. An empty name is
// valid, because Kafka producers may send it.
func (h Headers) Validate() error {
	if len(h) > MaxHeadersBytes {
		return fmt.Errorf("headers have %d bytes; the limit is %d", len(h), MaxHeadersBytes)
	}
	for n := 1; len(h) > 0; n++ {
		var name []byte
		name, _, h = h.next()
		if name == nil {
			return fmt.Errorf("header %d is truncated", n)
		}
		if !utf8.Valid(name) {
			return fmt.Errorf("header %d has invalid name %q; names must be UTF-8", n, name)
		}
		if n > MaxHeaders {
			return fmt.Errorf("too many headers; the limit is %d", MaxHeaders)
		}
	}
	return nil
}

// AttributesBytes returns the encoded size of the attribute prefix that AppendWithAttributes
// writes.
func AttributesBytes(key string, keyed bool, headers Headers) int {
	n := 1
	if keyed {
		n += 2 + len(key)
	}
	if len(headers) > 0 {
		n += 2 + len(headers)
	}
	return n
}

// AppendWithAttributes appends a record with an attribute prefix to dst. The key is included only
// if keyed is true. The caller must have checked the key and headers against their limits.
func AppendWithAttributes(dst []byte, key string, keyed bool, headers Headers, payload []byte) []byte {
	return AppendWithMeta(dst, Meta{}, key, keyed, headers, payload)
}

// AppendWithMeta is like AppendWithAttributes, and also encodes m. payload must be empty if m.IsNull is set.
func AppendWithMeta(dst []byte, m Meta, key string, keyed bool, headers Headers, payload []byte) []byte {
	size := AttributesBytes(key, keyed, headers) + m.EncodedBytes() + len(payload)
	dst = binary.BigEndian.AppendUint32(dst, uint32(size))
	at := len(dst)
	dst = append(dst, 0)
	if m.IsNull {
		dst[at] |= FlagNullValue
	}
	if m.HasTimestamp {
		dst[at] |= FlagHasTimestamp
		dst = binary.BigEndian.AppendUint64(dst, uint64(m.TimestampMillis))
	}
	if keyed {
		dst[at] |= FlagHasKey
		dst = append(binary.BigEndian.AppendUint16(dst, uint16(len(key))), key...)
	}
	if len(headers) > 0 {
		dst[at] |= FlagHasHeaders
		dst = append(binary.BigEndian.AppendUint16(dst, uint16(len(headers))), headers...)
	}
	return append(dst, payload...)
}

// SplitAttributes decodes a record with an attribute prefix into its key, headers and payload, all
// of which point into b. key is nil if the record has no key. If the prefix is malformed, all
// results are nil. The payload of a null value is empty, not nil; MetaOf returns the other attributes.
func SplitAttributes(b []byte) (key []byte, headers Headers, payload []byte) {
	if len(b) == 0 || b[0] > knownFlags {
		return nil, nil, nil
	}
	parts, ok := b[0], true
	b = b[1:]
	if parts&FlagHasTimestamp != 0 {
		if len(b) < TimestampBytes {
			return nil, nil, nil
		}
		b = b[TimestampBytes:]
	}
	if parts&FlagHasKey != 0 {
		key, ok = cutLengthPrefixed(b)
		if !ok {
			return nil, nil, nil
		}
		b = b[2+len(key):]
	}
	if parts&FlagHasHeaders != 0 {
		headers, ok = cutLengthPrefixed(b)
		if !ok || len(headers) == 0 {
			return nil, nil, nil
		}
		b = b[2+len(headers):]
	}
	return key, headers, b[:len(b):len(b)]
}

// CheckAttributes validates the attributes of each record in records. The records must have
// passed CheckWithPrefix with the same prefixBytes. The error wraps ErrMalformed.
func CheckAttributes(records []byte, prefixBytes uint64) error {
	for i := 0; len(records) > 0; i++ {
		var b []byte
		b, records = Next(records[prefixBytes:])
		key, headers, payload := SplitAttributes(b)
		err := headers.Validate()
		switch {
		case payload == nil:
			err = errors.New("attributes are truncated or have unknown flags")
		case len(payload) > 0 && b[0]&FlagNullValue != 0:
			err = fmt.Errorf("null value has a payload of %d bytes", len(payload))
		case len(key) > MaxKeyBytes:
			err = fmt.Errorf("key has %d bytes; the limit is %d", len(key), MaxKeyBytes)
		}
		if err != nil {
			return fmt.Errorf("%w: record %d: %w", ErrMalformed, i, err)
		}
	}
	return nil
}

// cutLengthPrefixed returns the value at the start of b that is prefixed by a 16-bit length. The
// result has no spare capacity. It returns false if b is too short.
func cutLengthPrefixed(b []byte) ([]byte, bool) {
	if len(b) < 2 {
		return nil, false
	}
	return cutBytes(b[2:], int(binary.BigEndian.Uint16(b)))
}

// cutBytes returns the first n bytes of b without spare capacity. It returns false if b is too
// short.
func cutBytes(b []byte, n int) ([]byte, bool) {
	if len(b) < n {
		return nil, false
	}
	return b[:n:n], true
}
