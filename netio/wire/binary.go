package wire

import (
	"encoding/binary"
	"fmt"
	"math"
	"unicode/utf8"
)

// A reader takes fields off the front of a body. After the first field that is not whole, every further one reads as zero, and bad
// names the one that failed, so that a parser checks once at the end.
type reader struct {
	rest           []byte
	truncatedField string
}

func (r *reader) uint8(field string) uint8   { return r.fixed(field, 1)[0] }
func (r *reader) uint16(field string) uint16 { return binary.BigEndian.Uint16(r.fixed(field, 2)) }
func (r *reader) uint32(field string) uint32 { return binary.BigEndian.Uint32(r.fixed(field, 4)) }
func (r *reader) uint64(field string) uint64 { return binary.BigEndian.Uint64(r.fixed(field, 8)) }

var zeros [8]byte

// fixed reads n bytes, at most 8.
func (r *reader) fixed(field string, n int) []byte {
	if len(r.rest) < n {
		r.fail(field)
		return zeros[:n]
	}
	v := r.rest[:n]
	r.rest = r.rest[n:]
	return v
}

// bytes16 reads `u16 len, bytes` as a view without spare capacity.
func (r *reader) bytes16(field string) []byte { return r.bytes(field, int(r.uint16(field))) }

// bytes8 reads `u8 len, bytes` as a view without spare capacity.
func (r *reader) bytes8(field string) []byte { return r.bytes(field, int(r.uint8(field))) }

func (r *reader) bytes(field string, n int) []byte {
	if len(r.rest) < n {
		r.fail(field)
		return nil
	}
	v := r.rest[:n:n]
	r.rest = r.rest[n:]
	return v
}

// fail empties b as well, so that no later field reads from the middle of this one.
func (r *reader) fail(field string) {
	if r.truncatedField == "" {
		r.truncatedField = field
	}
	r.rest = nil
}

func (r *reader) err() error {
	if r.truncatedField == "" {
		return nil
	}
	return fmt.Errorf("%w: it ends inside %s", ErrMalformed, r.truncatedField)
}

func kindError(flags Flags, want FrameKind) error {
	if err := flags.Err(); err != nil {
		return err
	}
	return fmt.Errorf("%w: flags %#04x say %s, want %s", ErrMalformed, uint16(flags), flags.Kind(), want)
}

func appendBytes16(dst []byte, field string, v []byte) []byte {
	if len(v) > math.MaxUint16 {
		panic(fmt.Sprintf("BUG: wire: %s of %d bytes, at most %d fit", field, len(v), math.MaxUint16))
	}
	dst = binary.BigEndian.AppendUint16(dst, uint16(len(v)))
	return append(dst, v...)
}

// appendString16 writes as much of s as fits, cut at a character.
func appendString16(dst []byte, s string) []byte {
	s = truncateString16(s)
	dst = binary.BigEndian.AppendUint16(dst, uint16(len(s)))
	return append(dst, s...)
}

func truncateString16(s string) string {
	if len(s) <= math.MaxUint16 {
		return s
	}
	end := math.MaxUint16
	for end > math.MaxUint16-utf8.UTFMax && !utf8.RuneStart(s[end]) {
		end--
	}
	return s[:end]
}

// frameLength turns the size of a whole frame into the length field of its header.
func frameLength(frameBytes int) uint32 {
	n := frameBytes - HeaderBytes
	if uint64(n) > math.MaxUint32 {
		panic(fmt.Sprintf("BUG: wire: payload of %d bytes does not fit a frame", n))
	}
	return uint32(n)
}

// truncateForError shortens text of a peer for an error.
func truncateForError[T ~string | ~[]byte](v T) T {
	const maxBytes = 64
	if len(v) > maxBytes {
		return v[:maxBytes]
	}
	return v
}
