package udp

import (
	"testing"

	"golang.org/x/net/bpf"
)

// FuzzRoute checks that routingProgram agrees with routePacket. If routePacket finds no member, the
// program must return an index outside the group, or 0 for a packet that is too short.
func FuzzRoute(f *testing.F) {
	for _, c := range packets {
		f.Add(c.p, uint8(4))
	}
	machines := map[int]*bpf.VM{}
	for n := 1; n <= MaxSharedSockets; n++ {
		vm, err := bpf.NewVM(routingProgram(n))
		check(f, err)
		machines[n] = vm
	}
	f.Add([]byte("\xe00000\a0"), byte('1'))
	f.Fuzz(func(t *testing.T, p []byte, members uint8) {
		n := int(members)%MaxSharedSockets + 1
		got, err := machines[n].Run(p)
		if err != nil {
			t.Fatal(err)
		}
		member, _, ok := routePacket(p, n)
		switch {
		case ok && (got != member || member < 0 || member >= n):
			t.Errorf("group of %d, packet %x: the program says %d, route says %d", n, p, got, member)
		case !ok && len(p) >= routePrefixBytes && got < n:
			t.Errorf("group of %d, packet %x: the program says %d, route finds none", n, p, got)
		case !ok && len(p) < routePrefixBytes && got < n && got != 0 && (len(p) < 7 || p[5] != ConnectionIDBytes):
			t.Errorf("group of %d, short packet %x: the program says %d, route finds none", n, p, got)
		}
	})
}
