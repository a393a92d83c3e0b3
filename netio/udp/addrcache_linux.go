package udp

import (
	"encoding/binary"
	"net"
	"strconv"

	"golang.org/x/sys/unix"
)

// maxAddrsPerGeneration limits each of the two generations of an addrCache. The cache therefore
// holds at most 8,192 addresses, which take about 2 MiB.
const maxAddrsPerGeneration = 4096

// An addrCache keeps one *net.UDPAddr per sender, so that receiving a packet does not allocate. A
// cached address is never modified, because quic-go retains it for the lifetime of a connection.
//
// New addresses enter the new generation. When it is full, it replaces the old generation, which
// is discarded. An active sender returns to the new generation with its next packet, so a flood
// of spoofed senders costs real peers only an occasional extra map lookup.
type addrCache struct {
	lastLookup                   addrCacheEntry // result of the most recent lookup
	newGeneration, oldGeneration map[addrKey]*net.UDPAddr
}

type addrCacheEntry struct {
	key  addrKey
	addr *net.UDPAddr
}

// An addrKey identifies a sender: IP address (16 bytes), scope ID (4), port (2) and IP version (2).
// It is an array so that the map can hash it in a single pass.
type addrKey [24]byte

// lookup returns the cached address for sa, and creates it if necessary. It returns nil if sa is
// neither IPv4 nor IPv6.
func (p *addrCache) lookup(sa *unix.RawSockaddrInet6) *net.UDPAddr {
	key, ok := newAddrKey(sa)
	if !ok {
		return nil
	}
	if key == p.lastLookup.key {
		return p.lastLookup.addr
	}
	addr, ok := p.newGeneration[key]
	if !ok {
		addr, ok = p.oldGeneration[key]
		if !ok {
			addr = key.toUDPAddr()
		}
		if p.newGeneration == nil || len(p.newGeneration) >= maxAddrsPerGeneration {
			p.oldGeneration, p.newGeneration = p.newGeneration, make(map[addrKey]*net.UDPAddr)
		}
		p.newGeneration[key] = addr
	}
	p.lastLookup = addrCacheEntry{key, addr}
	return addr
}

// newAddrKey builds the key for a sockaddr_in or sockaddr_in6, which both start with the family and
// the port. ok is false for other families.
func newAddrKey(sa *unix.RawSockaddrInet6) (key addrKey, ok bool) {
	switch sa.Family {
	case unix.AF_INET:
		// sockaddr_in stores the address at the offset of sockaddr_in6's flow label.
		binary.NativeEndian.PutUint32(key[:4], sa.Flowinfo)
		key[23] = 4
	case unix.AF_INET6:
		if isIPv4Mapped(sa.Addr) {
			copy(key[:4], sa.Addr[12:])
			key[23] = 4
		} else {
			copy(key[:16], sa.Addr[:])
			binary.NativeEndian.PutUint32(key[16:20], sa.Scope_id)
			key[23] = 6
		}
	default:
		return key, false
	}
	// Both structures store the port in network byte order, which this copy preserves.
	binary.NativeEndian.PutUint16(key[20:22], sa.Port)
	return key, true
}

// isIPv4Mapped reports whether a is an IPv4-mapped IPv6 address, which is how a dual-stack socket
// reports IPv4 peers.
func isIPv4Mapped(a [16]byte) bool {
	return [12]byte(a[:12]) == [12]byte{10: 0xff, 11: 0xff}
}

// toUDPAddr returns a newly allocated address for k.
func (k addrKey) toUDPAddr() *net.UDPAddr {
	a := &net.UDPAddr{Port: int(binary.BigEndian.Uint16(k[20:22]))}
	if k[23] == 4 {
		a.IP = net.IP(append([]byte(nil), k[:4]...))
		return a
	}
	a.IP = net.IP(append([]byte(nil), k[:16]...))
	if scope := binary.NativeEndian.Uint32(k[16:20]); scope != 0 {
		// Use the interface index as the zone. Package net accepts it, and looking up the name
		// would cost system calls.
		a.Zone = strconv.FormatUint(uint64(scope), 10)
	}
	return a
}
