// Package netaddr checks and splits the host names and addresses that brokers advertise. It resolves no names, and has
// no state.
package netaddr

import (
	"net"
	"net/netip"
	"strconv"
	"strings"
)

// IsAdvertisable reports whether text is a host or host:port.
func IsAdvertisable(text string) bool {
	host := StripPort(text)
	if host != text && host != "" {
		if _, port, err := net.SplitHostPort(text); err == nil {
			if n, err := strconv.ParseUint(port, 10, 16); err != nil || n == 0 {
				return false
			}
		}
	}
	_, err := netip.ParseAddr(host)
	return err == nil || IsDNSName(host)
}

// StripPort returns text without its port.
func StripPort(text string) string {
	if host, _, err := net.SplitHostPort(text); err == nil {
		return host
	}
	return text
}

// IsDNSName reports whether name is valid as a DNS name in a certificate. Some host names are
// not; for example, verifiers reject underscores.
func IsDNSName(name string) bool {
	if name == "" || len(name) > 253 {
		return false
	}
	for label := range strings.SplitSeq(name, ".") {
		if label == "" || len(label) > 63 || label[0] == '-' || label[len(label)-1] == '-' {
			return false
		}
		for _, c := range []byte(label) {
			if c != '-' && (c < '0' || c > '9') && (c < 'a' || c > 'z') && (c < 'A' || c > 'Z') {
				return false
			}
		}
	}
	return true
}
