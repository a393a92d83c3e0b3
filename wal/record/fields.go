package record

import "encoding/binary"

// AppendUvarints appends each number to dst as an unsigned varint. Decoder.Uvarint decodes a
// number.
func AppendNumbers(dst []byte, numbers ...uint64) []byte {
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
// Decoder.UnpackFlags decodes it.
func Flags(flags ...bool) (n uint64) {
	for i, on := range flags {
		if on {
			n |= 1 << i
		}
	}
	return n
}

// A Decoder reads a sequence of varints and byte strings. After a truncated field, all further
// reads return zero values, so a parser needs to check for errors only once, with Done.
type Fields struct {
	rest   []byte
	failed bool
}

// NewFields returns a decoder that reads from b.
func NewFields(b []byte) Fields { return Fields{rest: b} }

// Number reads an unsigned varint.
func (f *Fields) Number() uint64 {
	n, size := binary.Uvarint(f.rest)
	if size <= 0 {
		*f = Fields{failed: true}
		return 0
	}
	f.rest = f.rest[size:]
	return n
}

// Offset reads an unsigned varint as an Offset.
func (f *Fields) Offset() Offset { return Offset(f.Number()) }

// UnpackFlags reads a bit mask created by PackFlags and stores its bits in flags, lowest bit first.
func (f *Fields) Flags(flags ...*bool) {
	n := f.Number()
	for i, on := range flags {
		*on = n&(1<<i) != 0
	}
}

// Count reads the length of a list. A length greater than the number of remaining bytes fails the
// decoder, so the result is safe to use as a loop limit.
func (f *Fields) Count() int {
	n := f.Number()
	if n > uint64(len(f.rest)) {
		*f = Fields{failed: true}
		return 0
	}
	return int(n)
}

// Bytes reads a length-prefixed byte string. The result points into the input.
func (f *Fields) Bytes() []byte {
	n := f.Count()
	b := f.rest[:n:n]
	f.rest = f.rest[n:]
	return b
}

// Failed reports whether any field was truncated or malformed.
func (f *Fields) Failed() bool { return f.failed }

// Rest returns the unread input.
func (f *Fields) Rest() []byte { return f.rest }

// Done reports whether all reads succeeded and the input is fully consumed.
func (f *Fields) Done() bool { return !f.failed && len(f.rest) == 0 }
