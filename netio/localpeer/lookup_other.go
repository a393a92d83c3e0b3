//go:build !linux

package localpeer

import (
	"errors"
	"net"
	"net/netip"
)

// IsSupported reports whether this system can name the owner of a socket. If not, a Guard admits no account.
const IsSupported = false

func prepare() {}

func findTCPPeer(net.Conn) (socket, error)            { return socket{}, errors.ErrUnsupported }
func findUDPPeer(_, _ netip.AddrPort) (socket, error) { return socket{}, errors.ErrUnsupported }
