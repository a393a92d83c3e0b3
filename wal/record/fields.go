package record

import (
	"encoding/binary"
	"errors"
)

// ErrUnknownFormat is wrapped by the errors for intact data with a version, kind, flag or value that this build does
// not know. Such data must not be skipped, truncated or repaired; see docs/design/formats.md.
var ErrUnknownFormat = errors.New("unknown format")

// FlagOptionalFields is a bit that a later build may add to any result of PackFlags. A length-prefixed byte string
// then follows the mask, and holds fields that a reader may ignore. It is the highest bit of a two-byte varint.
const FlagOptionalFields = 1 << 13

// AppendUvarints appends each number to dst as an unsigned varint. Decoder.Uvarint decodes a
// number.
func AppendUvarints(dst []byte, numbers ...uint64) []byte {
	for _, n := range numbers {
		dst = binary.AppendUvarint(dst, n)
	}
	return dst
}

// AppendBytes appends b to dst, prefixed by its length as a varint. Decoder.Bytes decodes it.
func AppendBytes[T ~string | ~[]byte](dst []byte, b T) []byte {
	return append(binary.AppendUvarint(dst, uint64(len(b))), b...)
}

// PackFlags packs booleans into a bit mask, with the first argument in the lowest bit.
// Decoder.UnpackFlags decodes it. At most 13 flags fit below FlagOptionalFields.
func PackFlags(flags ...bool) (n uint64) {
	for i, on := range flags {
		if on {
			n |= 1 << i
		}
	}
	return n
}

// A Decoder reads a sequence of varints and byte strings. After a truncated field, all further
// reads return zero values, so a parser needs to check for errors only once, with Done.
type Decoder struct {
	rest   []byte
	failed bool
}

// NewDecoder returns a decoder that reads from b.
func NewDecoder(b []byte) Decoder { return Decoder{rest: b} }

// Uvarint reads an unsigned varint.
func (f *Decoder) Uvarint() uint64 {
	n, size := binary.Uvarint(f.rest)
	if size <= 0 {
		*f = Decoder{failed: true}
		return 0
	}
	f.rest = f.rest[size:]
	return n
}

// Offset reads an unsigned varint as an Offset.
func (f *Decoder) Offset() Offset { return Offset(f.Uvarint()) }

// UnpackFlags reads a bit mask created by PackFlags and stores its bits in flags, lowest bit first.
// It skips the fields that FlagOptionalFields announces. Any other unknown bit fails the decoder.
func (f *Decoder) UnpackFlags(flags ...*bool) {
	n := f.Uvarint()
	for i, on := range flags {
		*on = n&(1<<i) != 0
	}
	switch unknown := n >> len(flags) << len(flags); unknown {
	case 0:
	case FlagOptionalFields:
		f.Bytes()
	default:
		*f = Decoder{failed: true}
	}
}

// ListLen reads the length of a list. A length greater than the number of remaining bytes fails the
// decoder, so the result is safe to use as a loop limit.
func (f *Decoder) ListLen() int {
	n := f.Uvarint()
	if n > uint64(len(f.rest)) {
		*f = Decoder{failed: true}
		return 0
	}
	return int(n)
}

// Bytes reads a length-prefixed byte string. The result points into the input.
func (f *Decoder) Bytes() []byte {
	n := f.ListLen()
	b := f.rest[:n:n]
	f.rest = f.rest[n:]
	return b
}

// Failed reports whether any field was truncated or malformed.
func (f *Decoder) Failed() bool { return f.failed }

// Rest returns the unread input.
func (f *Decoder) Rest() []byte { return f.rest }

// Done reports whether all reads succeeded and the input is fully consumed.
func (f *Decoder) Done() bool { return !f.failed && len(f.rest) == 0 }
