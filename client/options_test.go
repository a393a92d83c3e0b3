package client

import "testing"

func TestTransportString(t *testing.T) {
	for transport, want := range map[Transport]string{
		Auto: "auto", TCP: "tcp", QUIC: "quic", 3: "Transport(3)", 255: "Transport(255)",
	} {
		if got := transport.String(); got != want {
			t.Errorf("Transport(%d).String() = %q, want %q", uint8(transport), got, want)
		}
	}
}
