package udp

const (
	// MinPacketBytes is what QUIC demands of every path (RFC 9000, section 14).
	MinPacketBytes = 1200
	// MaxPacketBytes is the largest packet of quic-go (v0.65.0, protocol.MaxPacketBufferSize): Ethernet's 1,500 bytes
	// without the headers of IPv6 and UDP. Every loopback device carries it.
	MaxPacketBytes = 1452
	// initialPacketBytes is what path MTU discovery starts from where the path is not known: the size that quic-go
	// probes with itself.
	initialPacketBytes = 1280
)

// PacketSizes returns InitialPacketSize and DisablePathMTUDiscovery of a quic.Config for packets of at most the given
// size, 0 for MaxPacketBytes. Discovery has no bound of its own below MaxPacketBytes, so a lower one fixes the size. On
// loopback the largest is fixed, too: nothing is there to discover.
func PacketSizes(maxBytes int, loopback bool) (initial uint16, fixed bool) {
	switch {
	case maxBytes > 0 && maxBytes < MaxPacketBytes:
		return uint16(maxBytes), true
	case loopback:
		return MaxPacketBytes, true
	}
	return initialPacketBytes, false
}
