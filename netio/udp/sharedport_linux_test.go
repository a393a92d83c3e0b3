package udp

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/quic-go/quic-go"
)

// listenSharedPort opens n sockets on one port, with or without routing by connection ID in the
// kernel.
func listenSharedPort(t testing.TB, n int, kernelRouting bool) []*Conn {
	t.Helper()
	s := newSettings(Options{})
	s.noBPF = !kernelRouting
	members, got, err := listenShared(loopback4, n, s)
	check(t, err)
	t.Cleanup(func() {
		for _, c := range members {
			c.Close()
		}
	})
	if len(members) != n {
		t.Fatalf("%d members, want %d", len(members), n)
	}
	if kernelRouting && !got {
		t.Skip("this kernel cannot route packets with classic BPF")
	}
	if got != kernelRouting {
		t.Fatalf("kernelRouting = %v, want %v", got, kernelRouting)
	}
	for _, c := range members {
		if c.AddrPort() != members[0].AddrPort() {
			t.Fatalf("members on %v and %v", members[0].AddrPort(), c.AddrPort())
		}
	}
	return members
}

// withAndWithoutKernelRouting runs f as two subtests.
func withAndWithoutKernelRouting(t *testing.T, f func(t *testing.T, kernelRouting bool)) {
	for _, kernelRouting := range []bool{true, false} {
		t.Run(fmt.Sprintf("kernelRouting=%v", kernelRouting), func(t *testing.T) { f(t, kernelRouting) })
	}
}

// packetFor returns a 100-byte short-header packet that belongs to member.
func packetFor(member, number int) []byte {
	return append([]byte{0x40, byte(member), byte(number)}, make([]byte, 97)...)
}

// collectWhile runs act while every member has a blocked reader, and returns the next n datagrams,
// grouped by member.
func collectWhile(t testing.TB, members []*Conn, n int, act func()) [][]datagram {
	t.Helper()
	type arrival struct {
		member int
		d      datagram
	}
	arrivals := make(chan arrival)
	var readers sync.WaitGroup
	for i, c := range members {
		readers.Go(func() {
			ms := messages(8)
			for {
				n, err := c.ReadBatch(ms, 0)
				if errors.Is(err, os.ErrDeadlineExceeded) {
					return
				}
				if err != nil {
					t.Error(err)
					return
				}
				for _, m := range ms[:n] {
					arrivals <- arrival{i, datagram{bytes.Clone(m.Buffers[0][:m.N]), nil, m.Addr.(*net.UDPAddr)}}
				}
			}
		})
	}
	act()
	got := make([][]datagram, len(members))
	wait := testContext(t)
	for range n {
		select {
		case a := <-arrivals:
			got[a.member] = append(got[a.member], a.d)
		case <-wait.Done():
			t.Fatalf("%d datagrams expected, these came: %v", n, got)
		}
	}
	for _, c := range members {
		check(t, c.SetReadDeadline(expiredDeadline))
	}
	readers.Wait()
	for _, c := range members {
		check(t, c.SetReadDeadline(time.Time{}))
	}
	return got
}

// collect returns the next n datagrams by member.
func collect(t testing.TB, members []*Conn, n int) [][]datagram {
	t.Helper()
	return collectWhile(t, members, n, func() {})
}

func TestSharedPortRoutesByConnectionID(t *testing.T) {
	members := listenSharedPort(t, 4, true)
	u := sender(t, loopback4)
	want := make([][][]byte, 4)
	for _, c := range packets {
		if !c.ok {
			continue
		}
		mustSend(t, u, c.p, nil, members[0].AddrPort())
		want[c.member] = append(want[c.member], c.p)
	}
	for i, c := range members {
		for k, d := range read(t, c, len(want[i])) {
			if !bytes.Equal(d.data, want[i][k]) {
				t.Errorf("member %d: packet %d is %x, want %x", i, k, d.data, want[i][k])
			}
		}
		expectNoDatagram(t, c)
		if s := c.Stats(); s.ForwardedOut != 0 || s.ForwardedIn != 0 {
			t.Errorf("member %d: the kernel did not route by connection ID: %+v", i, s)
		}
	}
}

func TestMixedCoalescedMessageReachesEveryMember(t *testing.T) {
	withAndWithoutKernelRouting(t, func(t *testing.T, kernelRouting bool) {
		members := listenSharedPort(t, 4, kernelRouting)
		u := sender(t, loopback4)
		var mixed []byte
		for k := range 5 {
			for _, member := range []int{2, 0, 3, 1} {
				mixed = append(mixed, packetFor(member, k)...)
			}
		}
		results := collectWhile(t, members, 20, func() {
			mustSend(t, u, mixed, segmentSize(100), members[0].AddrPort())
		})
		handed, taken, packets := uint64(0), uint64(0), uint64(0)
		for i := range members {
			if len(results[i]) != 5 {
				t.Errorf("member %d got %d packets, want 5", i, len(results[i]))
			}
			for k, d := range results[i] {
				if !bytes.Equal(d.data, packetFor(i, k)) || d.from.AddrPort() != u.LocalAddr().(*net.UDPAddr).AddrPort() {
					t.Errorf("member %d: packet %d is %.4x from %v", i, k, d.data, d.from)
				}
			}
			s := members[i].Stats()
			handed, taken, packets = handed+s.ForwardedOut, taken+s.ForwardedIn, packets+s.PacketsReceived
			if s.ForwardDropped != 0 {
				t.Errorf("member %d dropped %d", i, s.ForwardDropped)
			}
		}
		if handed != 15 || taken != 15 || packets != 20 {
			t.Errorf("%d handed over, %d taken over, %d received; want 15, 15, 20", handed, taken, packets)
		}
		if s := members[2].Stats(); kernelRouting && s.ForwardedOut != 15 {
			t.Errorf("member 2 owns the first segment and handed over %d", s.ForwardedOut)
		}
	})
}

func TestNewConnectionsInAMixedCoalescedMessage(t *testing.T) {
	withAndWithoutKernelRouting(t, func(t *testing.T, kernelRouting bool) {
		members := listenSharedPort(t, 2, kernelRouting)
		u := sender(t, loopback4)
		first := func(id byte) []byte {
			return append([]byte{0xc0, 0, 0, 0, 1, 8, 0, 0, 0, id, 1, 2, 3, 4}, make([]byte, 86)...)
		}
		// The first packets of two connections arrive coalesced, followed by another packet of the
		// second connection.
		mustSend(t, u, append(first(0), first(1)...), segmentSize(100), members[0].AddrPort())
		mustSend(t, u, first(1), nil, members[0].AddrPort())
		got := make([]string, 2)
		for member, packets := range collect(t, members, 3) {
			for _, p := range packets {
				got[member] += fmt.Sprint(p.data[9])
			}
		}
		if kernelRouting && (got[0] != "0" || got[1] != "11") {
			t.Errorf("packets by member: %v; want one owner for each connection", got)
		}
		if !kernelRouting && got[0] != "011" && got[1] != "011" {
			t.Errorf("packets by member: %v; want all where the kernel put them", got)
		}
	})
}

func TestInboxIsBounded(t *testing.T) {
	members := listenSharedPort(t, 2, true)
	u := sender(t, loopback4)
	// forward sends the packets numbered from..to-1 to member 1 through member 0. Member 0 owns the
	// first and last packet of each send, so once it has read both, it has forwarded all packets in
	// between.
	forward := func(from, to int) {
		for k := from; k < to; {
			mixed := packetFor(0, 0)
			for range min(50, to-k) {
				mixed = append(mixed, packetFor(1, k)...)
				k++
			}
			mustSend(t, u, append(mixed, packetFor(0, 0)...), segmentSize(100), members[0].AddrPort())
			read(t, members[0], 2)
		}
	}
	forward(0, inboxSlots+44)
	if s := members[0].Stats(); s.ForwardedOut != inboxSlots || s.ForwardDropped != 44 {
		t.Fatalf("%d handed over, %d dropped, want %d, 44", s.ForwardedOut, s.ForwardDropped, inboxSlots)
	}
	// Datagrams that fit stay in order, and the ring still works after it has been full.
	for round := range 3 {
		for k, d := range read(t, members[1], inboxSlots) {
			if d.data[2] != byte(round*100+k) {
				t.Fatalf("round %d: packet %d has number %d", round, k, d.data[2])
			}
		}
		expectNoDatagram(t, members[1])
		forward((round+1)*100, (round+1)*100+inboxSlots)
	}
}

func TestForwardingPreservesDeadlinesAndLargeDatagrams(t *testing.T) {
	members := listenSharedPort(t, 2, false)
	u := sender(t, loopback4)
	// Without kernel routing, any member may receive this sender's packets, so find out which
	// member does.
	mustSend(t, u, []byte{0x40}, nil, members[0].AddrPort())
	receiver := 0
	if found := collect(t, members, 1); len(found[1]) == 1 {
		receiver = 1
	}
	owner := 1 - receiver
	foreign := append(packetFor(owner, 1), make([]byte, 9000)...)
	forward := func() {
		mustSend(t, u, foreign, nil, members[0].AddrPort())
		mustSend(t, u, packetFor(receiver, 2), nil, members[0].AddrPort())
		read(t, members[receiver], 1)
	}
	c := members[owner]

	// The caller's deadline does not hide queued datagrams, and still applies after they are read.
	forward()
	check(t, c.SetReadDeadline(expiredDeadline))
	ms := messages(2)
	if n, err := c.ReadBatch(ms, 0); n != 1 || err != nil || !bytes.Equal(ms[0].Buffers[0][:ms[0].N], foreign) {
		t.Fatalf("ReadBatch = %d, %v", n, err)
	}
	if _, err := c.ReadBatch(ms, 0); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatalf("after the last datagram: %v", err)
	}
	// Setting a deadline while datagrams are queued must not cancel the reader's pending wake-up.
	forward()
	check(t, c.SetReadDeadline(time.Time{}))
	if err := c.raw.Read(func(uintptr) bool { return false }); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatalf("a read of the socket with a datagram in the inbox: %v", err)
	}
	// The wake-up must not leave a deadline set.
	if n, err := c.ReadBatch(ms, 0); n != 1 || err != nil {
		t.Fatalf("ReadBatch = %d, %v", n, err)
	}
	next := make(chan error)
	go func() {
		_, err := c.ReadBatch(ms, 0)
		next <- err
	}()
	forward()
	check(t, <-next)
	check(t, c.Close())
	if _, err := c.ReadBatch(ms, 0); !errors.Is(err, net.ErrClosed) {
		t.Errorf("after Close: %v", err)
	}
	// Packets for a closed member stay on the socket that received them.
	mustSend(t, u, foreign, nil, members[receiver].AddrPort())
	if d := read(t, members[receiver], 1)[0]; !bytes.Equal(d.data, foreign) {
		t.Errorf("read %d bytes", len(d.data))
	}
}

func TestSharedPortSpreadsOneClientSocket(t *testing.T) {
	for _, n := range []int{2, 4} {
		t.Run(fmt.Sprint(n), func(t *testing.T) {
			members := listenSharedPort(t, n, true)
			accepted := make([]*atomic.Int64, n)
			for i, c := range members {
				accepted[i] = serve(t, transport(t, c, uint8(i)))
			}
			client := transport(t, mustListen(t, loopback4, Options{}), 0)
			spread := func() bool {
				for _, a := range accepted {
					if a.Load() == 0 {
						return false
					}
				}
				return true
			}
			// After 20 connections, there is a 1 % chance that one of the four members has none, so
			// dial more if necessary.
			for dialled := 0; dialled < 20 || !spread(); dialled++ {
				if dialled == 200 {
					t.Fatal("200 connections of one client socket do not reach every member")
				}
				conn := dial(t, client, members[0].AddrPort())
				check(t, exchange(testContext(t), conn, uint64(dialled), 20<<10))
			}
			for i, a := range accepted {
				s := members[i].Stats()
				t.Logf("member %d: %d connections, %d packets, %d handed over", i, a.Load(), s.PacketsReceived, s.ForwardedOut)
				if s.ForwardDropped != 0 {
					t.Errorf("member %d dropped %d", i, s.ForwardDropped)
				}
			}
		})
	}
}

func TestSharedPortWithoutKernelRouting(t *testing.T) {
	members := listenSharedPort(t, 4, false)
	total := &atomic.Int64{}
	var accepted []*atomic.Int64
	for i, c := range members {
		accepted = append(accepted, serve(t, transport(t, c, uint8(i))))
	}
	client := transport(t, mustListen(t, loopback4, Options{}), 0)
	for i := range 20 {
		conn := dial(t, client, members[0].AddrPort())
		check(t, exchange(testContext(t), conn, uint64(i), 50<<10))
	}
	busy := 0
	for _, a := range accepted {
		total.Add(a.Load())
		if a.Load() > 0 {
			busy++
		}
	}
	if total.Load() != 20 || busy != 1 {
		t.Errorf("%d connections at %d members, want 20 at 1: the kernel goes by addresses and ports", total.Load(), busy)
	}
}

func TestMigrationStaysWithItsMember(t *testing.T) {
	withAndWithoutKernelRouting(t, func(t *testing.T, kernelRouting bool) {
		members := listenSharedPort(t, 2, kernelRouting)
		for i, c := range members {
			serve(t, transport(t, c, uint8(i)))
		}
		conn := dial(t, transport(t, mustListen(t, loopback4, Options{}), 0), members[0].AddrPort())
		check(t, exchange(testContext(t), conn, 10, 100<<10))
		// Without kernel routing, the new port may hash to the same member by chance. If so,
		// migrate again.
		for move := 0; ; move++ {
			path, err := conn.AddPath(transport(t, mustListen(t, loopback4, Options{}), 0))
			check(t, err)
			check(t, path.Probe(testContext(t)))
			check(t, path.Switch())
			check(t, exchange(testContext(t), conn, uint64(20+move), 200<<10))
			handed := members[0].Stats().ForwardedOut + members[1].Stats().ForwardedOut
			if kernelRouting {
				if handed != 0 {
					t.Errorf("%d packets of a migrated connection were handed over", handed)
				}
				break
			}
			if handed > 0 {
				break
			}
			if move == 60 {
				t.Fatal("60 ports, and the kernel's hash named the same member for all")
			}
		}
	})
}

func TestClosingAMemberDoesNotAffectOthers(t *testing.T) {
	withAndWithoutKernelRouting(t, func(t *testing.T, kernelRouting bool) {
		members := listenSharedPort(t, 4, kernelRouting)
		var transports []*quic.Transport
		var accepted []*atomic.Int64
		for i, c := range members {
			tr := transport(t, c, uint8(i))
			transports = append(transports, tr)
			accepted = append(accepted, serve(t, tr))
		}
		// Open at least one connection to each member.
		conns := map[int]*quic.Conn{}
		for dialled := 0; len(conns) < 4; dialled++ {
			if dialled == 400 {
				t.Fatal("400 connections do not reach every member")
			}
			before := make([]int64, 4)
			for i, a := range accepted {
				before[i] = a.Load()
			}
			conn := dial(t, transport(t, mustListen(t, loopback4, Options{}), 0), members[0].AddrPort())
			check(t, exchange(testContext(t), conn, 30, 1000))
			for i, a := range accepted {
				if a.Load() > before[i] {
					conns[i] = conn
				}
			}
		}
		// When member 1 closes, the kernel moves the last member's socket to index 1.
		check(t, transports[1].Close())
		check(t, members[1].Close())
		for _, i := range []int{0, 2, 3} {
			if err := exchange(testContext(t), conns[i], 40, 200<<10); err != nil {
				t.Errorf("connection of member %d: %v", i, err)
			}
		}
		client := transport(t, mustListen(t, loopback4, Options{}), 0)
		for i := range 12 {
			conn := dial(t, client, members[0].AddrPort())
			check(t, exchange(testContext(t), conn, uint64(50+i), 1000))
		}
	})
}

func TestCloseEndsReadsOfAGroup(t *testing.T) {
	members := listenSharedPort(t, 3, true)
	errs := make(chan error, 3)
	for _, c := range members {
		go func() {
			_, err := c.ReadBatch(messages(8), 0)
			errs <- err
		}()
	}
	for _, c := range members {
		check(t, c.Close())
		if err := <-errs; !errors.Is(err, net.ErrClosed) {
			t.Errorf("read: %v", err)
		}
	}
}

func TestListenSharedLogsOneWarningOnFallback(t *testing.T) {
	for name, c := range map[string]struct {
		change        func(*listenSettings)
		n             int
		members       int
		kernelRouting bool
		lines         string
	}{
		"kernel routing":  {func(*listenSettings) {}, 4, 4, true, ""},
		"one member":      {func(s *listenSettings) { s.noBPF = true }, 1, 1, true, ""},
		"no BPF":          {func(s *listenSettings) { s.noBPF = true }, 4, 4, false, "forwarded between sockets"},
		"no shared ports": {func(s *listenSettings) { s.noReusePort = true }, 4, 1, false, "a separate port for each core"},
	} {
		t.Run(name, func(t *testing.T) {
			var log bytes.Buffer
			// Request small buffers, so that a low sysctl limit causes no additional warning.
			s := newSettings(Options{ReadBufferBytes: 65536, WriteBufferBytes: 65536, Logger: slog.New(slog.NewTextHandler(&log, nil))})
			c.change(&s)
			members, kernelRouting, err := listenShared(loopback4, c.n, s)
			check(t, err)
			for _, m := range members {
				defer m.Close()
			}
			if len(members) != c.members || kernelRouting != c.kernelRouting {
				t.Errorf("%d members, kernel routing %v, want %d, %v", len(members), kernelRouting, c.members, c.kernelRouting)
			}
			lines := strings.Count(log.String(), "\n")
			if c.lines == "" && lines != 0 || c.lines != "" && (lines != 1 || !strings.Contains(log.String(), c.lines)) {
				t.Errorf("log %q, want one line about %q", log.String(), c.lines)
			}
			// The sockets that were returned must work.
			serve(t, transport(t, members[0], 0))
			for i, m := range members[1:] {
				serve(t, transport(t, m, uint8(i+1)))
			}
			check(t, exchange(testContext(t), dial(t, transport(t, mustListen(t, loopback4, Options{}), 0), members[0].AddrPort()), 60, 10000))
		})
	}
}

func TestListenSharedRejectsAPortInUse(t *testing.T) {
	// With SO_REUSEPORT, the kernel would let another process of the same user join the port and
	// take some of its packets.
	members := listenSharedPort(t, 2, true)
	for _, n := range []int{1, 2} {
		if _, _, err := ListenShared(members[0].AddrPort(), n, Options{}); err == nil || !strings.Contains(err.Error(), "already in use") {
			t.Errorf("a second group of %d on the port: %v", n, err)
		}
	}
	for _, n := range []int{0, -1, MaxSharedSockets + 1} {
		if _, _, err := ListenShared(loopback4, n, Options{}); err == nil || !strings.Contains(err.Error(), "1 to 64") {
			t.Errorf("%d members: %v", n, err)
		}
	}
	all, _, err := ListenShared(loopback4, MaxSharedSockets, Options{ReadBufferBytes: 65536, WriteBufferBytes: 65536})
	check(t, err)
	for _, c := range all {
		c.Close()
	}
}

func TestSmallBuffersAreReported(t *testing.T) {
	var log bytes.Buffer
	// Every kernel caps this size, because doubling it would overflow an int.
	o := Options{ReadBufferBytes: 1 << 30, WriteBufferBytes: 1 << 30, Logger: slog.New(slog.NewTextHandler(&log, nil))}
	c := mustListen(t, loopback4, o)
	s := c.Stats()
	if s.ReadBufferBytes/2 >= 1<<30 {
		t.Skip("this kernel grants everything")
	}
	for _, want := range []string{"net.core.rmem_max=1073741824", "net.core.wmem_max=1073741824", "granted_bytes"} {
		if !strings.Contains(log.String(), want) {
			t.Errorf("log %q lacks %q", log.String(), want)
		}
	}
}
