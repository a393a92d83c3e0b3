package udp

import (
	"bytes"
	"slices"
	"testing"

	"golang.org/x/sys/unix"
)

func TestCountSegments(t *testing.T) {
	tos := cmsg(unix.IPPROTO_IP, unix.IP_TOS, []byte{2})
	for _, c := range []struct {
		n    int
		oob  []byte
		want int
	}{
		{100, nil, 1}, {100, tos, 1}, {0, segmentSize(100), 1},
		{100, segmentSize(100), 1}, {101, segmentSize(100), 2}, {20328, slices.Concat(tos, segmentSize(1452)), 14},
		{100, []byte{1, 2, 3}, 1}, {100, segmentSize(0), 1},
	} {
		if got := countSegments(c.n, c.oob); got != c.want {
			t.Errorf("segments(%d, %x) = %d, want %d", c.n, c.oob, got, c.want)
		}
	}
}

func TestParseReceivedControl(t *testing.T) {
	tos := cmsg(unix.IPPROTO_IP, unix.IP_TOS, []byte{2})
	info := cmsg(unix.IPPROTO_IPV6, unix.IPV6_PKTINFO, bytes.Repeat([]byte{7}, 20))
	gro := cmsg(unix.IPPROTO_UDP, unix.UDP_GRO, []byte{0xac, 5, 0, 0})
	drops := cmsg(unix.SOL_SOCKET, unix.SO_RXQ_OVFL, []byte{1, 0, 0, 0})
	for _, c := range []struct {
		name string
		in   []byte
		size int
		oob  []byte
	}{
		{"nothing", nil, 0, nil},
		{"a super-buffer", slices.Concat(tos, gro), 1452, tos},
		{"all there is", slices.Concat(info, drops, tos, gro), 1452, slices.Concat(info, tos)},
		{"more than is kept", slices.Concat(info, info, info, info, gro, tos), 1452, slices.Concat(info, info, info)},
		{"the last one unpadded", tos[:unix.CmsgLen(1)], 0, tos[:unix.CmsgLen(1)]},
		{"cut in the header", slices.Concat(tos, gro[:10]), 0, tos},
		{"a size cut short", cmsg(unix.IPPROTO_UDP, unix.UDP_GRO, []byte{1, 2}), 0, nil},
	} {
		var room [maxOOBBytes]byte
		if size, oob := parseReceivedControl(room[:0], c.in); size != c.size || !bytes.Equal(oob, c.oob) {
			t.Errorf("%s: size %d, kept %x, want %d, %x", c.name, size, oob, c.size, c.oob)
		}
	}
}

// FuzzParseReceived feeds the parser malformed control messages. It must not read beyond its input,
// and must return only complete IP-level messages, in order.
func FuzzParseReceived(f *testing.F) {
	f.Add(slices.Concat(cmsg(unix.IPPROTO_IP, unix.IP_TOS, []byte{1}), cmsg(unix.IPPROTO_UDP, unix.UDP_GRO, []byte{0xac, 5, 0, 0})))
	f.Add(cmsg(unix.IPPROTO_IPV6, unix.IPV6_PKTINFO, make([]byte, 20)))
	f.Add(cmsg(unix.IPPROTO_UDP, unix.UDP_GRO, []byte{1}))
	f.Add(make([]byte, 64))
	f.Add([]byte("\x11\x00\x00\x00\x00\x00\x00\x00000000000000\x1e\x1e\x1e\x1e\x1e\x00\x00\x00\x00\x00\x00" +
		"\x00)\x00\x00\x0000000000000000000000000000000"))
	f.Add([]byte("\x11\x00\x00\x00\x00\x00\x00\x00)\x00\x00\x00000000000000\x14\x00\x00\x00\x00\x00\x00\x00" +
		")\x00\x00\x000000000000000000000000000000"))
	f.Add([]byte("\x11\x00\x00\x00\x00\x00\x00\x0000000\x11\x0000\x11\x0000000\x11\x00\x00\x00\x00\x00\x00" +
		"\x00)\x00\x00\x0000000000000000000000000000000"))
	f.Add([]byte("\x11\x00\x00\x00\x00\x00\x00\x00)\x00\x00\x00000000000000 \x00\x00\x00\x00\x00\x00\x00)" +
		"\x00\x00\x0000000000000000000000000000000"))
	f.Add([]byte("\x11\x00\x00\x00\x00\x00\x00\x00)\x00\x00\x0000000000000  \x00\x00\x00\x00\x00\x00\x00)" +
		"\x00\x00\x0000000000000000000000000000000"))
	f.Add([]byte("\x11\x00\x00\x00\x00\x00\x00\x000000000000000000\x11\x00\x00\x00\x00\x00\x00\x000000000" +
		"000000000\x11\x00\x00\x00\x00\x00\x00\x000000000000000000\x11\x00\x00\x00\x00\x00\x00\x00" +
		"000000000"))
	f.Add([]byte("\x11\x00\x00\x00\x00\x00\x00\x0000000\x11000\x1100\x11000\x11\x00\x00\x00\x00\x00\x00\x00" +
		")\x00\x00\x0000000000000000000000000000000"))
	f.Add([]byte("\x11\x00\x00\x00\x00\x00\x00\x000000000000000000\x11\x00\x00\x00\x00\x00\x00\x00)\x00\x00" +
		"\x00000000000000\x11\x00\x00\x00\x00\x00\x00\x00)\x00\x00\x0000000"))
	f.Add([]byte("\x11\x00\x00\x00\x00\x00\x00\x000000000\x1100000000\x11\x00\x00\x00\x00\x00\x00\x00)\x00" +
		"\x00\x0000000000000000000000000000000"))
	f.Add([]byte("\x11\x00\x00\x00\x00\x00\x00\x0000000\x1100\x11\x1100\x11000\x11\x00\x00\x00\x00\x00\x00" +
		"\x00)\x00\x00\x0000000000000000000000000000000"))
	f.Fuzz(func(t *testing.T, b []byte) {
		var room [maxOOBBytes]byte
		_, oob := parseReceivedControl(room[:0], b)
		if len(oob) > maxOOBBytes {
			t.Fatalf("kept %d bytes", len(oob))
		}
		for rest := oob; len(rest) > 0; {
			c, next, ok := nextControlMessage(rest)
			if !ok {
				t.Fatalf("kept %x, of which %x is no control message", oob, rest)
			}
			if c.level != unix.IPPROTO_IP && c.level != unix.IPPROTO_IPV6 {
				t.Fatalf("kept level %d", c.level)
			}
			if !bytes.Contains(b, c.raw) {
				t.Fatalf("kept what was not there: %x", c.raw)
			}
			rest = next
		}
		if n := countSegments(100, b); n < 1 || n > 100 {
			t.Fatalf("100 bytes make %d datagrams", n)
		}
	})
}
