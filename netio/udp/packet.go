package udp

const (
	// MinPacketBytes is the packet size that QUIC requires every path to support (RFC 9000, section
	// 14).
	MinPacketBytes = 1200
	// MaxPacketBytes is the largest packet that quic-go sends (protocol.MaxPacketBufferSize in
	// v0.65.0): the Ethernet MTU of 1,500 bytes minus the IPv6 and UDP headers. Every loopback
	// device supports it.
	MaxPacketBytes = 1452
)

// PacketSizes returns the values for InitialPacketSize and DisablePathMTUDiscovery in a quic.Config
// that limit packets to maxBytes, where 0 means MaxPacketBytes. Path MTU discovery cannot be capped
// below MaxPacketBytes, so a lower limit disables it. It is also disabled on loopback, where
// MaxPacketBytes always fits. Elsewhere, discovery starts at MinPacketBytes, because quic-go's default of
// 1,280 bytes plus the headers exceeds the MTU of some tunnels.
func PacketSizes(maxBytes int, loopback bool) (initial uint16, fixed bool) {
	switch {
	case maxBytes > 0 && maxBytes < MaxPacketBytes:
		return uint16(maxBytes), true
	case loopback:
		return MaxPacketBytes, true
	}
	return MinPacketBytes, false
}
