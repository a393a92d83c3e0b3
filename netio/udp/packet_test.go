package udp

import "testing"

func TestPacketSizes(t *testing.T) {
	for _, c := range []struct {
		most     int
		loopback bool
		initial  uint16
		fixed    bool
	}{
		{0, true, MaxPacketBytes, true},
		{0, false, MinPacketBytes, false},
		{1200, true, 1200, true},
		{1200, false, 1200, true},
		{MaxPacketBytes, true, MaxPacketBytes, true},
		{MaxPacketBytes, false, MinPacketBytes, false},
	} {
		if initial, fixed := PacketSizes(c.most, c.loopback); initial != c.initial || fixed != c.fixed {
			t.Errorf("at most %d, loopback %v: %d, fixed %v, want %d, %v", c.most, c.loopback, initial, fixed, c.initial, c.fixed)
		}
	}
}
