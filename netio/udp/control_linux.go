package udp

import (
	"encoding/binary"

	"golang.org/x/sys/unix"
)

// A controlMessage is one item of a message's ancillary data (struct cmsghdr). Its layout is:
//
//	length of header and body (8 bytes; 4 on 32-bit systems), level (4), type (4), body, padding
type controlMessage struct {
	level, typ int
	body       []byte
	raw        []byte // header, body and padding
}

// nextControlMessage parses the first control message in b and returns the remaining bytes. ok is
// false at the end of the list and for malformed input.
func nextControlMessage(b []byte) (c controlMessage, rest []byte, ok bool) {
	if len(b) < unix.SizeofCmsghdr {
		return c, nil, false
	}
	var n uint64
	if unix.SizeofCmsghdr == 16 {
		n = binary.NativeEndian.Uint64(b)
	} else {
		n = uint64(binary.NativeEndian.Uint32(b))
	}
	if n < unix.SizeofCmsghdr || n > uint64(len(b)) {
		return c, nil, false
	}
	c.level = int(int32(binary.NativeEndian.Uint32(b[unix.SizeofCmsghdr-8:])))
	c.typ = int(int32(binary.NativeEndian.Uint32(b[unix.SizeofCmsghdr-4:])))
	c.body = b[unix.SizeofCmsghdr:n]
	end := min(unix.CmsgSpace(len(c.body)), len(b)) // The last message may have no padding.
	c.raw, rest = b[:end], b[end:]
	return c, rest, true
}

// parseReceivedControl parses the control messages b of a received message. It returns the GRO
// segment size, or 0 if there is none. It also appends the IP-level control messages (traffic class
// and packet info) unchanged to oob, as long as they fit in its capacity, and returns the result.
func parseReceivedControl(oob, b []byte) (segmentBytes int, _ []byte) {
	for c, rest, ok := nextControlMessage(b); ok; c, rest, ok = nextControlMessage(rest) {
		switch c.level {
		case unix.IPPROTO_IP, unix.IPPROTO_IPV6:
			if len(oob)+len(c.raw) <= cap(oob) {
				oob = append(oob, c.raw...)
			}
		case unix.IPPROTO_UDP:
			if c.typ == unix.UDP_GRO && len(c.body) >= 4 {
				segmentBytes = int(int32(binary.NativeEndian.Uint32(c.body)))
			}
		}
	}
	return segmentBytes, oob
}

// countSegments returns the number of datagrams that result from sending n bytes with the control
// messages oob. It exceeds 1 only if oob sets a GSO segment size.
func countSegments(n int, oob []byte) int {
	for c, rest, ok := nextControlMessage(oob); ok; c, rest, ok = nextControlMessage(rest) {
		if c.level == unix.IPPROTO_UDP && c.typ == unix.UDP_SEGMENT && len(c.body) >= 2 {
			if size := int(binary.NativeEndian.Uint16(c.body)); size > 0 && n > 0 {
				return (n + size - 1) / size
			}
		}
	}
	return 1
}
