package wire

import (
	"encoding/binary"
	"fmt"
	"math"
	"unicode/utf8"
)

// A binaryReader decodes consecutive fields of a binary body. After the first truncated field, all
// reads return zero values, so a parser needs to check for an error only once, at the end.
type binaryReader struct {
	unread         []byte // unread input
	truncatedField string // name of the first field that did not fit in the input; empty if none
}

func (r *binaryReader) readUint8(field string) uint8 { return r.readFixedWidth(field, 1)[0] }
func (r *binaryReader) readUint16(field string) uint16 {
	return binary.BigEndian.Uint16(r.readFixedWidth(field, 2))
}
func (r *binaryReader) readUint32(field string) uint32 {
	return binary.BigEndian.Uint32(r.readFixedWidth(field, 4))
}
func (r *binaryReader) readUint64(field string) uint64 {
	return binary.BigEndian.Uint64(r.readFixedWidth(field, 8))
}

// zeroBytes supplies the value of a truncated integer field. It is never modified.
var zeroBytes [8]byte

// readFixedWidth returns the next n bytes, or n zero bytes if the input is too short. n must be at
// most 8.
func (r *binaryReader) readFixedWidth(field string, n int) []byte {
	if len(r.unread) < n {
		r.markTruncated(field)
		return zeroBytes[:n]
	}
	v := r.unread[:n]
	r.unread = r.unread[n:]
	return v
}

// readBytes16 reads a byte string with a u16 length prefix. The result aliases the input.
func (r *binaryReader) readBytes16(field string) []byte {
	return r.readBytes(field, int(r.readUint16(field)))
}

// readBytes8 reads a byte string with a u8 length prefix. The result aliases the input.
func (r *binaryReader) readBytes8(field string) []byte {
	return r.readBytes(field, int(r.readUint8(field)))
}

// readBytes returns the next n bytes without spare capacity, or nil if the input is too short.
func (r *binaryReader) readBytes(field string, n int) []byte {
	if len(r.unread) < n {
		r.markTruncated(field)
		return nil
	}
	v := r.unread[:n:n]
	r.unread = r.unread[n:]
	return v
}

// markTruncated records that field is truncated. It discards the remaining input, so that later
// reads do not decode part of the truncated field.
func (r *binaryReader) markTruncated(field string) {
	if r.truncatedField == "" {
		r.truncatedField = field
	}
	r.unread = nil
}

// err returns an error that wraps ErrMalformed if a field was truncated, and nil otherwise.
func (r *binaryReader) err() error {
	if r.truncatedField == "" {
		return nil
	}
	return fmt.Errorf("%w: truncated field %s", ErrMalformed, r.truncatedField)
}

// frameKindError returns the error for a frame whose flags are invalid or select a kind other than
// want.
func frameKindError(flags Flags, want FrameKind) error {
	if err := flags.Err(); err != nil {
		return err
	}
	return fmt.Errorf("%w: flags %#04x select frame kind %s, want %s", ErrMalformed, uint16(flags), flags.Kind(), want)
}

// appendBytes16 appends v with a u16 length prefix. It panics if v is too long.
func appendBytes16(dst []byte, field string, v []byte) []byte {
	if len(v) > math.MaxUint16 {
		panic(fmt.Sprintf("BUG: wire: %s of %d bytes exceeds the limit of %d", field, len(v), math.MaxUint16))
	}
	dst = binary.BigEndian.AppendUint16(dst, uint16(len(v)))
	return append(dst, v...)
}

// appendString16 appends s with a u16 length prefix, truncating s if it is too long.
func appendString16(dst []byte, s string) []byte {
	s = truncateString16(s)
	dst = binary.BigEndian.AppendUint16(dst, uint16(len(s)))
	return append(dst, s...)
}

// truncateString16 truncates s to at most 65,535 bytes, at a UTF-8 character boundary.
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

// frameLength returns the value of Header.Length for a frame of frameBytes bytes, header included.
// It panics if the length does not fit in 32 bits.
func frameLength(frameBytes int) uint32 {
	n := frameBytes - HeaderBytes
	if uint64(n) > math.MaxUint32 {
		panic(fmt.Sprintf("BUG: wire: payload of %d bytes does not fit a frame", n))
	}
	return uint32(n)
}

// truncateForError limits untrusted text to 64 bytes, for use in an error message.
func truncateForError[T ~string | ~[]byte](v T) T {
	const maxBytes = 64
	if len(v) > maxBytes {
		return v[:maxBytes]
	}
	return v
}
