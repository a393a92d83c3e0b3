package record

import (
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"unicode/utf8"
)

// Records can have attributes: a key and headers. All records of a batch have them in front of their payload, or none
// has; who keeps or carries the batch says which:
//
//	attributes  u8 parts  [u16 bytes, key]  [u16 bytes, headers]     parts: 1 for a key, 2 for headers
//	headers     (u8 bytes, name, u16 bytes, value)+
//
// So a record without any takes a byte more, and only among others that have some.
const (
	hasKey     = 1
	hasHeaders = 2
)

const (
	// MaxKeyBytes bounds the key of a record.
	MaxKeyBytes = 32 << 10
	// MaxHeaders bounds the headers of a record in number, and MaxHeadersBytes in all, with 3 bytes for each.
	MaxHeaders      = 64
	MaxHeadersBytes = 16 << 10
	// MaxHeaderName bounds the bytes of a header's name, which is UTF-8.
	MaxHeaderName = 255
)

// Headers are named values that travel with a record. They are a view of its memory.
type Headers []byte

// All ranges over names and values, in the order in which they were given.
func (h Headers) All() iter.Seq2[string, string] {
	return func(yield func(name, value string) bool) {
		for len(h) > 0 {
			var name, value []byte
			if name, value, h = h.next(); name == nil || !yield(string(name), string(value)) {
				return
			}
		}
	}
}

// Get returns the last value with a name, empty when there is none.
func (h Headers) Get(name string) (value string) {
	for len(h) > 0 {
		var n, v []byte
		if n, v, h = h.next(); n == nil {
			break
		}
		if string(n) == name {
			value = string(v)
		}
	}
	return value
}

// next takes the first header off. name is nil when it is not whole.
func (h Headers) next() (name, value []byte, rest Headers) {
	value, ok := cutBytes(h[1:], int(h[0]))
	if !ok {
		return nil, nil, nil
	}
	name, rest = value, h[1+len(value):]
	if value, ok = cutLengthPrefixed(rest); !ok {
		return nil, nil, nil
	}
	return name, value, rest[2+len(value):]
}

// AddHeader returns a copy of h with one more. The error says what is wrong with it, or that there are too many.
func AddHeader(h Headers, name, value string) (Headers, error) {
	if len(name) > MaxHeaderName || len(value) > MaxHeadersBytes {
		return nil, fmt.Errorf("header %.64q has a name of %d bytes and a value of %d; give at most %d and %d",
			name, len(name), len(value), MaxHeaderName, MaxHeadersBytes)
	}
	// Another variable: h would leave the caller's stack, with the records that a message has beside its headers.
	more := append(make(Headers, 0, len(h)+1+len(name)+2+len(value)), h...)
	more = append(append(more, byte(len(name))), name...)
	more = append(binary.BigEndian.AppendUint16(more, uint16(len(value))), value...)
	return more, more.validate()
}

func (h Headers) validate() error {
	if len(h) > MaxHeadersBytes {
		return fmt.Errorf("its headers have %d bytes; give at most %d", len(h), MaxHeadersBytes)
	}
	for n := 1; len(h) > 0; n++ {
		var name []byte
		if name, _, h = h.next(); name == nil {
			return fmt.Errorf("header %d is cut short", n)
		}
		if len(name) == 0 || !utf8.Valid(name) {
			return fmt.Errorf("the name of header %d is %q; give UTF-8 text", n, name)
		}
		if n > MaxHeaders {
			return fmt.Errorf("it has more than %d headers; give fewer", MaxHeaders)
		}
	}
	return nil
}

// AttributesBytes returns what AppendWithAttributes adds to a record.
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

// AppendWithAttributes appends one record with its attributes to dst. Key and headers are within their bounds.
func AppendWithAttributes(dst []byte, key string, keyed bool, headers Headers, payload []byte) []byte {
	dst = binary.BigEndian.AppendUint32(dst, uint32(AttributesBytes(key, keyed, headers)+len(payload)))
	at := len(dst)
	dst = append(dst, 0)
	if keyed {
		dst[at] |= hasKey
		dst = append(binary.BigEndian.AppendUint16(dst, uint16(len(key))), key...)
	}
	if len(headers) > 0 {
		dst[at] |= hasHeaders
		dst = append(binary.BigEndian.AppendUint16(dst, uint16(len(headers))), headers...)
	}
	return append(dst, payload...)
}

// Split returns the attributes of a record and what was published with them. They are views of b. The key is nil when
// there is none. Of bytes that CheckAttributes refuses, all is nil.
func Split(b []byte) (key []byte, headers Headers, payload []byte) {
	if len(b) == 0 || b[0] > hasKey|hasHeaders {
		return nil, nil, nil
	}
	parts, ok := b[0], true
	b = b[1:]
	if parts&hasKey != 0 {
		if key, ok = cutLengthPrefixed(b); !ok {
			return nil, nil, nil
		}
		b = b[2+len(key):]
	}
	if parts&hasHeaders != 0 {
		if headers, ok = cutLengthPrefixed(b); !ok || len(headers) == 0 {
			return nil, nil, nil
		}
		b = b[2+len(headers):]
	}
	return key, headers, b[:len(b):len(b)]
}

// CheckAttributes checks the attributes of records that CheckWithPrefix has checked. The error wraps ErrMalformed.
func CheckAttributes(records []byte, extra uint64) error {
	for i := 0; len(records) > 0; i++ {
		var b []byte
		b, records = Next(records[extra:])
		key, headers, payload := Split(b)
		err := headers.validate()
		switch {
		case payload == nil:
			err = errors.New("its attributes are cut short, or of an unknown kind")
		case len(key) > MaxKeyBytes:
			err = fmt.Errorf("its key has %d bytes; give at most %d", len(key), MaxKeyBytes)
		}
		if err != nil {
			return fmt.Errorf("%w: record %d: %w", ErrMalformed, i, err)
		}
	}
	return nil
}

// cutLengthPrefixed returns what follows a length of 16 bits at the front of b, without spare capacity.
func cutLengthPrefixed(b []byte) ([]byte, bool) {
	if len(b) < 2 {
		return nil, false
	}
	return cutBytes(b[2:], int(binary.BigEndian.Uint16(b)))
}

func cutBytes(b []byte, n int) ([]byte, bool) {
	if len(b) < n {
		return nil, false
	}
	return b[:n:n], true
}
