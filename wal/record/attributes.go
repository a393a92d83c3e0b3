package record

import (
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"math"
	"unicode/utf8"
)

// A record can have attributes, which are encoded before its payload: a producer timestamp, a key,
// headers and a flag for a null value. Either all records of a batch have an attribute prefix or none
// do, and the enclosing frame or batch indicates which:
//
//	attributes   u8 flags  [i64 timestamp]  [length, key]  [length, headers]
//	headers      (name length, name, length, value)+
//	length       u16 below 0xFFFE, or 0xFFFE and a u32; 0xFFFF marks a null header value
//	name length  u8, or 0xFFFF and a u32
//
// A length must have its shortest form. The two forms of a name length are distinct because a name is
// UTF-8, which never contains the byte 0xFF. Only the size of a record limits its key and headers.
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

	nullLength     = 0xFFFF // marks a null header value; no bytes follow it
	wideLength     = 0xFFFE // precedes the u32 length of a key, a header value or all headers
	wideNameLength = 0xFFFF // precedes the u32 length of a header name
	// WideLengthBytes is the size of the longer form of a length.
	WideLengthBytes = 2 + 4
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

// Headers is the encoded list of a record's name-value pairs. It usually points into the record's
// memory.
type Headers []byte

// All iterates over the header names and values, in the order in which they were added. A null
// value appears as "".
func (h Headers) All() iter.Seq2[string, string] {
	return func(yield func(name, value string) bool) {
		for len(h) > 0 {
			var name, value []byte
			name, value, h = NextHeader(h)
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
			name, value, h = NextHeader(h)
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

// NextHeader decodes the first header of h. name is nil if the header is truncated or malformed, and
// value is nil if it is null. The results point into h.
func NextHeader(h Headers) (name, value []byte, rest Headers) {
	if len(h) < 2 {
		return nil, nil, nil
	}
	if binary.BigEndian.Uint16(h) == wideNameLength {
		name, rest = cutWide(h, math.MaxUint8+1)
	} else {
		name, rest = cutBytes(h[1:], uint32(h[0]))
	}
	if len(rest) >= 2 && binary.BigEndian.Uint16(rest) == nullLength {
		return name, nil, rest[2:]
	}
	value, rest = cutLengthPrefixed(rest)
	if value == nil {
		return nil, nil, nil
	}
	return name, value, rest
}

// AddHeader returns a copy of h with another header appended. It returns an error if the name is
// empty or not UTF-8.
func AddHeader(h Headers, name, value string) (Headers, error) {
	return addHeader(h, name, value, false)
}

// AddNullHeader is like AddHeader for a header with a null value.
func AddNullHeader(h Headers, name string) (Headers, error) {
	return addHeader(h, name, "", true)
}

// CheckHeaderName returns an error if name is empty or not UTF-8.
func CheckHeaderName(name string) error {
	if name == "" {
		return errors.New("header name is empty; use at least 1 byte of UTF-8")
	}
	if !utf8.ValidString(name) {
		return fmt.Errorf("header name %.64q is invalid; names must be UTF-8", name)
	}
	return nil
}

func addHeader(h Headers, name, value string, isNull bool) (Headers, error) {
	if err := CheckHeaderName(name); err != nil {
		return nil, err
	}
	// Assigning the result to h would make h escape to the heap, along with the records of the
	// caller's message.
	more := append(make(Headers, 0, len(h)+HeaderBytes(len(name), len(value))), h...)
	return AppendHeader(more, name, value, isNull), nil
}

// HeaderBytes returns the encoded size of a header whose name and value have the given lengths.
func HeaderBytes(nameBytes, valueBytes int) int {
	if nameBytes > math.MaxUint8 {
		return WideLengthBytes + nameBytes + FieldBytes(valueBytes)
	}
	return 1 + nameBytes + FieldBytes(valueBytes)
}

// AppendHeader appends an encoded header to dst. The name must be UTF-8. The value is ignored if isNull
// is set.
func AppendHeader[T string | []byte](dst []byte, name, value T, isNull bool) []byte {
	if len(name) > math.MaxUint8 {
		dst = binary.BigEndian.AppendUint16(dst, wideNameLength)
		dst = binary.BigEndian.AppendUint32(dst, uint32(len(name)))
	} else {
		dst = append(dst, byte(len(name)))
	}
	dst = append(dst, name...)
	if isNull {
		return binary.BigEndian.AppendUint16(dst, nullLength)
	}
	return append(AppendLength(dst, len(value)), value...)
}

// FieldBytes returns the encoded size of a key, a header value or a list of headers of n bytes,
// including its length.
func FieldBytes(n int) int {
	if n >= wideLength {
		return WideLengthBytes + n
	}
	return 2 + n
}

// AppendLength appends the length of a key, a header value or a list of headers to dst.
func AppendLength(dst []byte, n int) []byte {
	if n >= wideLength {
		return binary.BigEndian.AppendUint32(append(dst, wideLength>>8, wideLength&0xFF), uint32(n))
	}
	return binary.BigEndian.AppendUint16(dst, uint16(n))
}

// Validate returns an error if h is malformed or has a name that is not UTF-8. An empty name is
// valid, because Kafka producers may send it.
func (h Headers) Validate() error {
	for n := 1; len(h) > 0; n++ {
		var name []byte
		name, _, h = NextHeader(h)
		if name == nil {
			return fmt.Errorf("header %d is truncated", n)
		}
		if !utf8.Valid(name) {
			return fmt.Errorf("header %d has invalid name %.64q; names must be UTF-8", n, name)
		}
	}
	return nil
}

// AttributesBytes returns the encoded size of the attribute prefix that AppendWithAttributes
// writes.
func AttributesBytes(key string, keyed bool, headers Headers) int {
	n := 1
	if keyed {
		n += FieldBytes(len(key))
	}
	if len(headers) > 0 {
		n += FieldBytes(len(headers))
	}
	return n
}

// AppendWithAttributes appends a record with an attribute prefix to dst. The key is included only
// if keyed is true. The headers must be valid.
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
		dst = append(AppendLength(dst, len(key)), key...)
	}
	if len(headers) > 0 {
		dst[at] |= FlagHasHeaders
		dst = append(AppendLength(dst, len(headers)), headers...)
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
	parts := b[0]
	b = b[1:]
	if parts&FlagHasTimestamp != 0 {
		if len(b) < TimestampBytes {
			return nil, nil, nil
		}
		b = b[TimestampBytes:]
	}
	if parts&FlagHasKey != 0 {
		key, b = cutLengthPrefixed(b)
		if key == nil {
			return nil, nil, nil
		}
	}
	if parts&FlagHasHeaders != 0 {
		headers, b = cutLengthPrefixed(b)
		if len(headers) == 0 {
			return nil, nil, nil
		}
	}
	return key, headers, b[:len(b):len(b)]
}

// CheckAttributes validates the attributes of each record in records. The records must have
// passed CheckWithPrefix with the same prefixBytes. The error wraps ErrMalformed.
func CheckAttributes(records []byte, prefixBytes uint64) error {
	for i := 0; len(records) > 0; i++ {
		var b []byte
		b, records = Next(records[prefixBytes:])
		_, headers, payload := SplitAttributes(b)
		err := headers.Validate()
		switch {
		case payload == nil:
			err = errors.New("attributes are truncated or have unknown flags")
		case len(payload) > 0 && b[0]&FlagNullValue != 0:
			err = fmt.Errorf("null value has a payload of %d bytes", len(payload))
		}
		if err != nil {
			return fmt.Errorf("%w: record %d: %w", ErrMalformed, i, err)
		}
	}
	return nil
}

// cutLengthPrefixed splits b after the field that starts with a length; see AppendLength. Both results
// are nil if the field is truncated or its length is malformed.
func cutLengthPrefixed(b []byte) (field, rest []byte) {
	if len(b) < 2 {
		return nil, nil
	}
	switch n := binary.BigEndian.Uint16(b); {
	case n < wideLength:
		return cutBytes(b[2:], uint32(n))
	case n == wideLength:
		return cutWide(b, wideLength)
	}
	return nil, nil
}

// cutWide is like cutLengthPrefixed for the longer form of a length, which must be at least minBytes.
func cutWide(b []byte, minBytes uint32) (field, rest []byte) {
	if len(b) < WideLengthBytes {
		return nil, nil
	}
	n := binary.BigEndian.Uint32(b[2:])
	if n < minBytes {
		return nil, nil
	}
	return cutBytes(b[WideLengthBytes:], n)
}

// cutBytes splits b after n bytes. field has no spare capacity. Both results are nil if b is too short.
func cutBytes(b []byte, n uint32) (field, rest []byte) {
	if uint64(len(b)) < uint64(n) {
		return nil, nil
	}
	return b[:n:n], b[n:]
}
