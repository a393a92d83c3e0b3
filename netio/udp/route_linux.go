package udp

import (
	"golang.org/x/net/bpf"
	"golang.org/x/sys/unix"
)

// routingProgram returns routePacket as a classic BPF program for a group of n sockets. The program
// runs on a datagram's payload and returns the index of a socket, counted in bind order. If the
// index is out of range, the kernel falls back to its hash of addresses and ports. A load beyond
// the end of the packet makes the program return 0.
func routingProgram(n int) []bpf.Instruction {
	return []bpf.Instruction{
		bpf.LoadAbsolute{Off: 0, Size: 1},
		bpf.JumpIf{Cond: bpf.JumpBitsSet, Val: 0x80, SkipTrue: 2},

		bpf.LoadAbsolute{Off: 1, Size: 1}, // short header: first byte of the connection ID
		bpf.RetA{},

		bpf.LoadAbsolute{Off: 5, Size: 1}, // long header: length of the destination ID
		bpf.JumpIf{Cond: bpf.JumpEqual, Val: ConnectionIDBytes, SkipFalse: 2},
		bpf.LoadAbsolute{Off: 6, Size: 1}, // ID from NewConnectionIDGenerator: its first byte
		bpf.RetA{},

		// random ID chosen by the client: four bytes modulo n
		bpf.LoadAbsolute{Off: 6, Size: 4},
		bpf.ALUOpConstant{Op: bpf.ALUOpMod, Val: uint32(n)},
		bpf.RetA{},
	}
}

// attachRoutingProgram attaches routingProgram to the SO_REUSEPORT group of the socket fd. All n
// members must already be bound, because socket indexes follow the bind order.
func attachRoutingProgram(fd uintptr, n int) error {
	raw, err := bpf.Assemble(routingProgram(n))
	if err != nil {
		panic("BUG: udp: assemble the routing program: " + err.Error())
	}
	filter := make([]unix.SockFilter, len(raw))
	for i, r := range raw {
		filter[i] = unix.SockFilter{Code: r.Op, Jt: r.Jt, Jf: r.Jf, K: r.K}
	}
	return unix.SetsockoptSockFprog(int(fd), unix.SOL_SOCKET, unix.SO_ATTACH_REUSEPORT_CBPF,
		&unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]})
}
