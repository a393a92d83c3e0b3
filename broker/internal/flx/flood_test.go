package flx

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/quic-go/quic-go"

	"felix/broker/internal/service"
	"felix/fanout"
)

// floodPackets is the number of Initial packets in each flood. FELIX_FLOOD_PACKETS overrides it.
const floodPackets = 2000

// A captureConn is a socket that records outgoing packets instead of sending them, and never
// receives any.
type captureConn struct {
	sent chan []byte
	stop chan struct{}
	once sync.Once
}

func newCaptureConn() *captureConn {
	return &captureConn{sent: make(chan []byte, 1024), stop: make(chan struct{})}
}

func (m *captureConn) WriteTo(b []byte, _ net.Addr) (int, error) {
	select {
	case m.sent <- slices.Clone(b):
	default:
	}
	return len(b), nil
}

func (m *captureConn) ReadFrom([]byte) (int, net.Addr, error) {
	<-m.stop
	return 0, nil, os.ErrDeadlineExceeded
}

// SetReadDeadline unblocks ReadFrom. A transport calls it when it closes.
func (m *captureConn) SetReadDeadline(time.Time) error {
	m.once.Do(func() { close(m.stop) })
	return nil
}

func (m *captureConn) SetReadBuffer(int) error          { return nil }
func (m *captureConn) SetWriteBuffer(int) error         { return nil }
func (m *captureConn) Close() error                     { return nil }
func (m *captureConn) LocalAddr() net.Addr              { return &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 1} }
func (m *captureConn) SetDeadline(time.Time) error      { return nil }
func (m *captureConn) SetWriteDeadline(time.Time) error { return nil }

// initialPackets returns n QUIC Initial packets, each with its own connection IDs and keys.
func initialPackets(t *testing.T, n int) [][]byte {
	t.Helper()
	m := newCaptureConn()
	transport := &quic.Transport{Conn: m}
	defer transport.Close()
	// One key share, so that the hello fits one packet.
	config := &tls.Config{ServerName: "localhost", NextProtos: []string{ALPN}, CurvePreferences: []tls.CurveID{tls.X25519}}
	packets := make([][]byte, 0, n)
	seen := map[string]bool{} // by destination connection ID
	for len(packets) < n {
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan struct{})
		go func() {
			defer close(ended)
			transport.Dial(ctx, &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 2}, config, &quic.Config{InitialPacketSize: 1200, DisablePathMTUDiscovery: true})
		}()
		var b []byte
		// skip leftovers of the previous dial
		for b = <-m.sent; !isInitial(b) || seen[destination(b)]; b = <-m.sent {
		}
		seen[destination(b)] = true
		packets = append(packets, b)
		cancel()
		<-ended
	}
	return packets
}

// Long headers of QUIC version 1 (RFC 9000, section 17.2).
func isInitial(b []byte) bool     { return len(b) > 6 && b[0]&0xf0 == 0xc0 }
func isRetry(b []byte) bool       { return len(b) > 6 && b[0]&0xf0 == 0xf0 }
func destination(b []byte) string { return string(b[6 : 6+int(b[5])]) }

// A floodSource sends Initial packets and never completes a handshake.
type floodSource struct {
	conn                   *net.UDPConn
	sent                   uint64
	bytesReceived, retries atomic.Uint64 // bytes; packets
}

// A flood sends packets from many sources, each with its own address.
type flood struct {
	t       *testing.T
	to      netip.AddrPort
	sources []*floodSource
	readers sync.WaitGroup
}

// newFlood makes n sources; oneIP gives them one address with n ports.
func newFlood(t *testing.T, to netip.AddrPort, n int, oneIP bool) *flood {
	t.Helper()
	f := &flood{t: t, to: to}
	for i := range n {
		ip := net.IPv4(127, 9, byte(i>>8), byte(i))
		if oneIP {
			ip = net.IPv4(127, 9, 0, 1)
		}
		conn, err := net.ListenUDP("udp4", &net.UDPAddr{IP: ip})
		if err != nil {
			t.Fatal(err)
		}
		s := &floodSource{conn: conn}
		f.sources = append(f.sources, s)
		f.readers.Go(func() {
			buf := make([]byte, 1<<16)
			for {
				n, err := conn.Read(buf)
				if errors.Is(err, net.ErrClosed) {
					return
				}
				s.bytesReceived.Add(uint64(n))
				if isRetry(buf[:n]) {
					s.retries.Add(1)
				}
			}
		})
	}
	t.Cleanup(func() {
		for _, s := range f.sources {
			s.conn.Close()
		}
		f.readers.Wait()
	})
	return f
}

func (f *flood) send(i int, packet []byte) {
	f.t.Helper()
	s := f.sources[i%len(f.sources)]
	if _, err := s.conn.WriteToUDPAddrPort(packet, f.to); err != nil {
		f.t.Fatal(err)
	}
	s.sent += uint64(len(packet))
}

// TestFloods starts handshakes from many addresses without completing them, while a client
// publishes.
func TestFloods(t *testing.T) {
	total := floodPackets
	if s := os.Getenv("FELIX_FLOOD_PACKETS"); s != "" {
		n, err := strconv.Atoi(s)
		if err != nil || n < 1 {
			t.Fatalf("FELIX_FLOOD_PACKETS is %q; give a number of packets", s)
		}
		total = n
	}
	if testing.Short() {
		total /= 10
	}
	packets := initialPackets(t, total)
	// The two cores have two sockets each, and each socket checks the limit before it counts.
	const slack = 4
	// A core starts one second's allowance of handshakes at once, and more until the first time out
	// after 10 s.
	const rate, begun = 4, 2 * (4 + 10*4)
	for _, tt := range []struct {
		name     string
		limits   service.Limits
		oneIP    bool
		retries  bool  // the broker must send Retry packets
		most     int64 // limit on concurrent unauthenticated connections
		rejected func(s fixtureStats) uint64
	}{
		{name: "rate", limits: service.Limits{HandshakesPerSecond: rate}, retries: true, most: begun + slack},
		{name: "places", limits: service.Limits{HandshakesPerSecond: -1, Unauthenticated: 40}, retries: true, most: 20 + slack},
		{name: "no more clients", limits: service.Limits{HandshakesPerSecond: -1, Connections: 1}, oneIP: true, most: 0,
			rejected: func(s fixtureStats) uint64 { return s.RejectedTotalLimit }},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			f := startServer(t, fixtureOptions{change: func(c *testConfig) { c.Limits = tt.limits }})
			f.createStream("updates", 1, fanout.Block)
			k := f.connect().openAuthenticated()
			waitFor(t, "the client's connection to be the only one", func() bool { s := f.stats(); return s.Clients == 1 && s.Unauthenticated == 0 })

			flood := newFlood(t, f.listener.Addr(), 64, tt.oneIP)
			const round = 50
			published := uint64(0)
			for i, packet := range packets {
				flood.send(i, packet)
				if i%round != 0 {
					continue
				}
				published++
				k.publish(batch(published, "updates", "", fmt.Sprint(i)))
				if a := k.readAck(); a.Failed || a.RequestID != published {
					t.Fatalf("publish %d during the flood: %+v", published, a)
				}
				if s := f.stats(); s.Unauthenticated > tt.most {
					t.Fatalf("after %d packets %d connections have not authenticated, want %d at most", i+1, s.Unauthenticated, tt.most)
				}
			}
			s := f.stats()
			if s.Unauthenticated > tt.most {
				t.Errorf("%d connections have not authenticated, want %d at most", s.Unauthenticated, tt.most)
			}
			if tt.rejected != nil && tt.rejected(s) == 0 {
				t.Errorf("no connection was rejected: %+v", s)
			}
			waitFor(t, "the connections of the flood to be given up", func() bool {
				s := f.stats()
				return s.Clients == 1 && s.Unauthenticated == 0
			})
			published++
			k.publish(batch(published, "updates", "", "after"))
			if a := k.readAck(); a.Failed || uint64(a.Offset) != published-1 {
				t.Errorf("after the flood: %+v", a)
			}
			var heard, retries uint64
			for _, s := range flood.sources {
				if s.bytesReceived.Load() > 3*s.sent {
					t.Errorf("%v sent %d bytes and was sent %d: more than three times as much", s.conn.LocalAddr(), s.sent, s.bytesReceived.Load())
				}
				heard += s.bytesReceived.Load()
				retries += s.retries.Load()
			}
			if heard == 0 {
				t.Error("the broker sent nothing: the flood did not reach it")
			}
			if s := f.stats(); tt.retries != (s.RetriesSent > 0) || tt.retries != (retries > 0) {
				t.Errorf("the broker asked for %d retries and %d arrived, want some: %v", s.RetriesSent, retries, tt.retries)
			}
			t.Logf("%d packets: %d bytes came back, %d retries, rejected: limit %d, per IP %d, unauthenticated %d",
				len(packets), heard, retries, s.RejectedTotalLimit, s.RejectedPerIPLimit, s.RejectedUnauthenticated)
		})
	}
}
