package netio

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/quic-go/quic-go"
	"go.uber.org/goleak"

	"felix/core"
	"felix/netio/memnet"
	"felix/netio/sockets"
	"felix/netio/udp"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// greeter is a Handler that writes "hello " on every stream and then closes the connection.
type greeter struct{}

func (greeter) ServeConn(c *Conn) {
	c.AcceptStreams(func(_ ReceiveStream, send SendStream) bool {
		send.Write([]byte("hello "))
		c.Close(CloseOverloaded, "bye")
		return false
	})
}

func (greeter) CloseMessage(code CloseCode, reason string) []byte {
	return fmt.Appendf(nil, "%d %s", code, reason)
}

// startServer starts a server with a greeter on a free loopback port. The options may change its
// configuration.
func startServer(t *testing.T, options ...func(*Config)) *Server {
	t.Helper()
	group, err := core.NewGroup(core.Config{Cores: 1, Now: func() time.Duration { return 0 }})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(group.Close)
	public, private, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}
	der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{}, &x509.Certificate{}, public, private)
	if err != nil {
		t.Fatal(err)
	}
	config := Config{
		Group:   group,
		Handler: greeter{},
		Listen:  netip.MustParseAddrPort("127.0.0.1:0"),
		TLS:     &tls.Config{Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: private}}},
		ALPN:    "test/1",
		Limits:  Limits{Clients: -1, ClientsPerIP: -1, Unauthenticated: 8, InitialConnWindowBytes: 32 << 10},
		Memory:  NewMemory(MemoryConfig{}),
	}
	for _, option := range options {
		option(&config)
	}
	s, err := Listen(config)
	if err != nil {
		t.Fatal(err)
	}
	s.Start()
	t.Cleanup(func() { s.Close() })
	return s
}

func dialTCP(s *Server) (*tls.Conn, error) {
	return tls.Dial("tcp", s.Addr().String(), &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"test/1"}})
}

func TestTCPConnectionEndsWithTheHandlersCloseMessage(t *testing.T) {
	conn, err := dialTCP(startServer(t))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	got, err := io.ReadAll(conn)
	if want := "hello 2 bye"; err != nil || string(got) != want {
		t.Errorf("read %q, %v; want %q", got, err, want)
	}
}

// A client whose handshake is unfinished learns that the server has closed, and need not wait for a timeout.
func TestCloseEndsUnfinishedQUICHandshakes(t *testing.T) {
	s := startServer(t)
	config := &tls.Config{
		InsecureSkipVerify: true, NextProtos: []string{"test/1"},
		VerifyConnection: func(tls.ConnectionState) error { return s.Close() },
	}
	conn, err := quic.DialAddr(t.Context(), s.Addr().String(), config, &quic.Config{MaxIdleTimeout: 5 * time.Second})
	if err == nil {
		<-conn.Context().Done()
		err = context.Cause(conn.Context())
	}
	transport, isTransportError := errors.AsType[*quic.TransportError](err)
	application, isApplicationError := errors.AsType[*quic.ApplicationError](err)
	if isRemote := isTransportError && transport.Remote || isApplicationError && application.Remote; !isRemote {
		t.Errorf("the connection ended with %q, want a close by the server", err)
	}
}

func TestTCPConnectionIsRejectedAtTheOpenFileLimit(t *testing.T) {
	s := startServer(t)
	s.tcpConns.Add(MaxTCPConnections())
	conn, err := dialTCP(s)
	if err == nil {
		conn.Close()
		t.Error("the server accepted a connection that uses a file descriptor reserved for storage")
	}
}

// Each protocol gets a loopback address of its own, because on 127.0.0.1 another program may hold
// the same port number for the other protocol.
func TestListenNeedsThePortForBothTCPAndUDP(t *testing.T) {
	config := startServer(t).config
	hold, err := net.Listen("tcp", "127.18.6.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer hold.Close()
	socket, err := udp.Listen(netip.MustParseAddrPort("127.17.6.1:0"), udp.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer socket.Close()
	for side, addr := range map[string]netip.AddrPort{"TCP": hold.Addr().(*net.TCPAddr).AddrPort(), "UDP": socket.AddrPort()} {
		config.Listen = addr
		_, listen := Listen(config)
		for _, err := range []error{CheckPorts(config), listen} {
			if err == nil || !strings.Contains(err.Error(), fmt.Sprintf("address already in use for %s, and the broker needs the port for both UDP and TCP", side)) {
				t.Errorf("%s is taken: %v", side, err)
			}
		}
	}
	// With port 0, the search continues if the first number is in use for UDP.
	tries := 0
	l, err := listenTCPAndUDP(sockets.OS, netip.MustParseAddrPort("127.17.6.1:0"), func(addr netip.AddrPort) error {
		tries++
		if tries == 1 {
			addr = socket.AddrPort()
		}
		c, err := udp.Listen(addr, udp.Options{})
		if err == nil {
			c.Close()
		}
		return err
	})
	if err != nil || tries < 2 {
		t.Fatalf("%v after %d tries", err, tries)
	}
	l.Close()
}

// flooder is a Handler that sends its connection to a channel, and writes until a write fails. It then closes
// the channel.
type flooder struct {
	greeter
	conns chan *Conn
}

func (f flooder) ServeConn(c *Conn) {
	defer close(f.conns)
	f.conns <- c
	c.AcceptStreams(func(_ ReceiveStream, send SendStream) bool {
		for data := make([]byte, 16<<10); ; {
			if _, err := send.Write(data); err != nil {
				return false
			}
		}
	})
}

func TestEvictionInterruptsABlockedWrite(t *testing.T) {
	memnet.Test(t, testEvictionInterruptsABlockedWrite)
}

func testEvictionInterruptsABlockedWrite(t *testing.T) {
	handler := flooder{conns: make(chan *Conn, 1)}
	s := startServer(t, func(c *Config) {
		c.Network = memnet.For(t)
		c.Handler = handler
	})
	raw, err := memnet.For(t).DialContext(t.Context(), "tcp", s.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer raw.Close()
	client := tls.Client(raw, &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"test/1"}})
	if err := client.Handshake(); err != nil {
		t.Fatal(err)
	}
	conn := <-handler.conns
	memnet.Advance(time.Millisecond) // the handler fills the socket's buffers
	start := time.Now()
	conn.Close(CloseOverloaded, "evicted")
	<-handler.conns
	memnet.CheckElapsed(t, "the handler's return", start, evictionGrace)
}

func TestUDPBuffersGrowWhileTheServerRuns(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("only Linux reports the granted buffer size")
	}
	s := startServer(t)
	want := s.UDPStats()
	for _, sock := range s.sockets {
		sock.conn.GrowReadBuffer(4096) // Linux also accepts a smaller size, which simulates a low limit
	}
	small := s.UDPStats()
	s.GrowUDPBuffers()
	for i, got := range s.UDPStats() {
		if got.ReadBufferBytes <= small[i].ReadBufferBytes || got.ReadBufferBytes != want[i].ReadBufferBytes {
			t.Errorf("buffer %d went from %d to %d bytes, want %d",
				i, small[i].ReadBufferBytes, got.ReadBufferBytes, want[i].ReadBufferBytes)
		}
	}
}
