package wire

import (
	"encoding/binary"
	"errors"
	"fmt"

	"felix/wal/record"
)

const (
	// Magic is the first four bytes of every frame: "FLX1" in ASCII.
	Magic = 0x464C5831
	// Version is the only supported version of the frame header.
	Version = 1
	// HeaderBytes is the size of the frame header.
	HeaderBytes = 12
	// MaxFrameBytes is the default size limit of a frame's payload in both directions. It does not
	// include the header.
	MaxFrameBytes = 16 << 20
	// MaxStreamRecordsBytes is the payload size limit of a stream_records response to a client that
	// offered FeatureExtendedResponses. It exceeds MaxFrameBytes because base64 makes a record of the
	// maximum size a third larger.
	MaxStreamRecordsBytes = 2 * MaxFrameBytes
)

var (
	// ErrShortHeader means that the input is shorter than HeaderBytes. The caller can retry after
	// reading more bytes.
	ErrShortHeader = errors.New("wire: frame header is incomplete")
	// ErrBadMagic means that the input does not start with Magic. The rest of the stream cannot be
	// trusted.
	ErrBadMagic = errors.New("wire: bad magic")
	// ErrBadVersion means that the header's version is not Version. The rest of the stream cannot
	// be trusted.
	ErrBadVersion = errors.New("wire: bad version")
	// ErrFrameTooLarge means that a frame's payload exceeds the caller's size limit.
	ErrFrameTooLarge = errors.New("wire: frame too large")
	// ErrMalformed is wrapped by every error that reports an invalid frame payload. The stream is
	// still at a frame boundary after such an error, so reading can continue.
	ErrMalformed = record.ErrMalformed
)

// Header is the fixed-size prefix of every frame, without the constant magic number and version.
type Header struct {
	Flags  Flags
	Length uint32 // bytes of payload that follow the header
}

// AppendHeader appends the encoding of h, which is HeaderBytes long, to dst.
func AppendHeader(dst []byte, h Header) []byte {
	dst = binary.BigEndian.AppendUint32(dst, Magic)
	dst = binary.BigEndian.AppendUint16(dst, Version)
	dst = binary.BigEndian.AppendUint16(dst, uint16(h.Flags))
	return binary.BigEndian.AppendUint32(dst, h.Length)
}

// PutHeader encodes h into the first HeaderBytes bytes of b. It panics if b is too short.
func PutHeader(b []byte, h Header) {
	_ = b[HeaderBytes-1]
	binary.BigEndian.PutUint32(b, Magic)
	binary.BigEndian.PutUint16(b[4:], Version)
	binary.BigEndian.PutUint16(b[6:], uint16(h.Flags))
	binary.BigEndian.PutUint32(b[8:], h.Length)
}

// ParseHeader decodes the frame header at the start of b. It returns ErrShortHeader, unwrapped, if
// b is too short, or an error that wraps ErrBadMagic or ErrBadVersion. The magic number and the
// version are checked as soon as b contains them, even if the header is incomplete. The flags are
// not validated; use Flags.Kind for that.
func ParseHeader(b []byte) (Header, error) {
	if len(b) >= 4 && binary.BigEndian.Uint32(b) != Magic {
		return Header{}, fmt.Errorf("%w %#08x: a frame must start with %#08x (FLX1)",
			ErrBadMagic, binary.BigEndian.Uint32(b), uint32(Magic))
	}
	if len(b) >= 6 && binary.BigEndian.Uint16(b[4:]) != Version {
		return Header{}, fmt.Errorf("%w %d: only version %d is supported",
			ErrBadVersion, binary.BigEndian.Uint16(b[4:]), Version)
	}
	if len(b) < HeaderBytes {
		return Header{}, ErrShortHeader
	}
	return Header{Flags: Flags(binary.BigEndian.Uint16(b[6:])), Length: binary.BigEndian.Uint32(b[8:])}, nil
}

// SplitFrame splits b into its first frame and the remaining bytes. body and rest alias b, and body
// has no spare capacity.
//
// If b does not contain a complete frame yet, ok is false and err is nil; h is still valid if
// len(b) >= HeaderBytes. If the header declares a payload larger than maxBytes, SplitFrame returns
// h and an error that wraps ErrFrameTooLarge, without waiting for the payload. Other errors come
// from ParseHeader.
func SplitFrame(b []byte, maxBytes uint32) (h Header, body, rest []byte, ok bool, err error) {
	h, err = ParseHeader(b)
	if err == ErrShortHeader {
		return Header{}, nil, b, false, nil
	}
	if err != nil {
		return Header{}, nil, b, false, err
	}
	if h.Length > maxBytes {
		return h, nil, b, false, fmt.Errorf("%w: payload of %d bytes, at most %d are accepted",
			ErrFrameTooLarge, h.Length, maxBytes)
	}
	end := HeaderBytes + int(h.Length)
	if len(b) < end {
		return h, nil, b, false, nil
	}
	return h, b[HeaderBytes:end:end], b[end:], true, nil
}
