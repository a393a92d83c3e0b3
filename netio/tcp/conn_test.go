package tcp

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"math/big"
	"net"
	"os"
	"runtime"
	"testing"
	"time"

	"go.uber.org/goleak"

	"felix/netio/sockets"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// configs returns the two ends' configurations.
func configs(t testing.TB) (server, client *tls.Config) {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	check(t, err)
	template := &x509.Certificate{SerialNumber: big.NewInt(1), NotAfter: time.Now().Add(time.Hour), DNSNames: []string{"localhost"}}
	der, err := x509.CreateCertificate(rand.Reader, template, template, &key.PublicKey, key)
	check(t, err)
	leaf, err := x509.ParseCertificate(der)
	check(t, err)
	roots := x509.NewCertPool()
	roots.AddCert(leaf)
	return &tls.Config{Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}}},
		&tls.Config{RootCAs: roots, ServerName: "localhost"}
}

func listen(t testing.TB) *net.TCPListener {
	t.Helper()
	l, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	check(t, err)
	t.Cleanup(func() { l.Close() })
	return l
}

// pair returns two ends of a connection. Their buffers are small, so that a peer that does not read is soon noticed.
func pair(t testing.TB) (server, client *Conn) {
	t.Helper()
	l := listen(t)
	forServer, forClient := configs(t)
	accepted := make(chan error, 1)
	go func() {
		raw, err := l.AcceptTCP()
		if err == nil {
			server, err = Server(t.Context(), raw, forServer, nil)
		}
		accepted <- err
	}()
	client, err := Dial(t.Context(), sockets.OS, l.Addr().String(), forClient)
	check(t, err)
	check(t, <-accepted)
	for _, c := range []*Conn{server, client} {
		t.Cleanup(func() { c.Close() })
		check(t, c.SetBuffers(16<<10, 16<<10))
	}
	return server, client
}

func read(t testing.TB, c *Conn, n int) []byte {
	t.Helper()
	b := make([]byte, n)
	_, err := io.ReadFull(c, b)
	check(t, err)
	return b
}

func TestReadReturnsAvailableData(t *testing.T) {
	server, client := pair(t)
	check(t, client.TryWriteAll([]byte("a")))
	var one [1]byte
	for range 2 { // Peek does not consume the bytes
		_, err := server.Peek(one[:])
		check(t, err)
	}
	b := make([]byte, 100)
	if n, err := server.Read(b); n != 1 || err != nil || b[0] != 'a' {
		t.Fatalf("a byte that was peeked came as %q, %v", b[:n], err)
	}
	check(t, server.SetReadDeadline(pastDeadline))
	if _, err := server.Peek(one[:]); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatalf("Peek behind its deadline: %v", err)
	}
	check(t, server.SetReadDeadline(time.Time{}))
	check(t, client.TryWriteAll([]byte("bc")))
	if got := read(t, server, 2); string(got) != "bc" {
		t.Errorf("read %q behind a deadline that had passed", got)
	}
}

// TestShutdownAndLoss checks that an orderly shutdown and a lost peer produce different errors.
func TestShutdownAndLoss(t *testing.T) {
	b := make([]byte, 8)
	t.Run("CloseWrite", func(t *testing.T) {
		server, client := pair(t)
		client.CloseWrite()
		if _, err := server.Read(b); err != io.EOF {
			t.Errorf("Read: %v", err)
		}
		check(t, server.TryWriteAll([]byte("result")))
		read(t, client, 6)
	})
	t.Run("lost", func(t *testing.T) {
		server, client := pair(t)
		check(t, client.socket.CloseWrite()) // as the kernel does for a process that was killed
		if _, err := server.Read(b); !errors.Is(err, ErrLost) {
			t.Errorf("Read: %v", err)
		}
		<-server.Context().Done()
	})
	t.Run("Close", func(t *testing.T) {
		server, _ := pair(t)
		done := make(chan error, 1)
		go func() { _, err := server.Read(b); done <- err }()
		server.Close()
		if err := <-done; !errors.Is(err, errClosed) {
			t.Errorf("Read: %v", err)
		}
		if _, err := server.Write(b); err == nil {
			t.Error("Write behind Close")
		}
	})
}

// A peer that is still sending can read its response even though the connection is being closed.
func TestResponsesSurviveDiscard(t *testing.T) {
	server, client := pair(t)
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		for {
			if _, err := client.Write(make([]byte, 4<<10)); err != nil {
				return
			}
		}
	}()
	read(t, server, 10)
	server.CancelRead()
	check(t, server.SetReadDeadline(time.Time{})) // must not undo CancelRead
	if _, err := server.Read(make([]byte, 8)); !errors.Is(err, errReadCancelled) {
		t.Fatalf("Read behind CancelRead: %v", err)
	}
	check(t, server.TryWriteAll([]byte("no")))
	server.CloseWrite()
	discarded := make(chan struct{})
	go func() { server.Discard(1 << 40); close(discarded) }()
	got, err := io.ReadAll(client)
	if string(got) != "no" || err != nil {
		t.Errorf("the peer read %q, %v", got, err)
	}
	client.Close()
	<-discarded
	<-stopped
}

// A client that never starts its handshake does not occupy the only handshake slot.
func TestSilentClientHoldsNoHandshakeSlot(t *testing.T) {
	l := listen(t)
	forServer, forClient := configs(t)
	places := make(chan struct{}, 1)
	ctx, cancel := context.WithCancel(t.Context())
	results := make(chan error, 2)
	serve := func() {
		raw, err := l.AcceptTCP()
		check(t, err)
		go func() {
			defer raw.Close()
			_, err := Server(ctx, raw, forServer, places)
			results <- err
		}()
	}
	silent, err := net.Dial("tcp", l.Addr().String())
	check(t, err)
	defer silent.Close()
	serve()
	dialled := make(chan error, 1)
	go func() {
		c, err := Dial(t.Context(), sockets.OS, l.Addr().String(), forClient)
		if err == nil {
			c.Close()
		}
		dialled <- err
	}()
	serve()
	check(t, <-dialled)
	check(t, <-results)
	cancel()
	if err := <-results; !errors.Is(err, context.Canceled) {
		t.Errorf("the silent client's handshake ended with %v", err)
	}
	if len(places) != 0 {
		t.Error("a place was kept")
	}
}

// A peer that provokes TLS control messages without reading them cannot make the send buffer grow.
func TestKeyUpdateFloodIsRejected(t *testing.T) {
	server, _ := pair(t)
	var err error
	for n := 0; err == nil; n++ {
		if n > sendBufferBytes {
			t.Fatal("there is no bound")
		}
		_, err = server.socket.Write([]byte("key update"))
	}
	if !errors.Is(err, errSendBufferFull) {
		t.Error(err)
	}
}

func TestProgressExcludesTheSendBuffer(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("only Linux reports its send buffer")
	}
	const size = 128 << 10
	server, client := pair(t)
	check(t, client.SetBuffers(size, 2*size))
	_, err := client.Write(make([]byte, size))
	check(t, err)
	if acked, unacked := client.Progress(); acked >= size || acked+unacked < size {
		t.Errorf("%d bytes are acknowledged and %d are not, although the peer has not read", acked, unacked)
	}
	read(t, server, size)
	_, err = server.Write([]byte{0}) // carries the last acknowledgment
	check(t, err)
	read(t, client, 1)
	if acked, unacked := client.Progress(); acked < size || unacked != 0 {
		t.Errorf("%d bytes are acknowledged and %d are not, although the peer has read all", acked, unacked)
	}
}
