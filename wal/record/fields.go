package record

import "encoding/binary"

// AppendNumbers appends numbers of variable length. Fields.Number reads one back.
func AppendNumbers(dst []byte, numbers ...uint64) []byte {
	for _, n := range numbers {
		dst = binary.AppendUvarint(dst, n)
	}
	return dst
}

// AppendBytes appends b behind its length. Fields.Bytes reads it back.
func AppendBytes[T ~string | ~[]byte](dst []byte, b T) []byte {
	return append(binary.AppendUvarint(dst, uint64(len(b))), b...)
}

// Flags packs switches into a number, the first one into its lowest bit. Fields.Flags reads them back.
func Flags(flags ...bool) (n uint64) {
	for i, on := range flags {
		if on {
			n |= 1 << i
		}
	}
	return n
}

// Fields reads numbers and bytes one after the other. Behind one that is cut short all are zero, so that a parser asks
// once, at its end, whether they were there.
type Fields struct {
	rest   []byte
	failed bool
}

// NewFields begins to read b.
func NewFields(b []byte) Fields { return Fields{rest: b} }

// Number reads a number.
func (f *Fields) Number() uint64 {
	n, size := binary.Uvarint(f.rest)
	if size <= 0 {
		*f = Fields{failed: true}
		return 0
	}
	f.rest = f.rest[size:]
	return n
}

// Offset reads a number that is an offset.
func (f *Fields) Offset() Offset { return Offset(f.Number()) }

// Flags reads switches.
func (f *Fields) Flags(flags ...*bool) {
	n := f.Number()
	for i, on := range flags {
		*on = n&(1<<i) != 0
	}
}

// Count reads the length of a list, which is never more than the bytes that are left.
func (f *Fields) Count() int {
	n := f.Number()
	if n > uint64(len(f.rest)) {
		*f = Fields{failed: true}
		return 0
	}
	return int(n)
}

// Bytes reads bytes without copying them.
func (f *Fields) Bytes() []byte {
	n := f.Count()
	b := f.rest[:n:n]
	f.rest = f.rest[n:]
	return b
}

// Rest returns what was not read.
func (f *Fields) Rest() []byte { return f.rest }

// Done reports that every field was there, and nothing else.
func (f *Fields) Done() bool { return !f.failed && len(f.rest) == 0 }
