package tcp

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"felix/core/await"
)

func TestTryWriteAllNeverWaits(t *testing.T) {
	server, client := pair(t)
	var sent []byte
	frame := make([]byte, 5000)
	for i := 0; ; i++ {
		frame[0] = byte(i)
		if err := server.TryWriteAll(frame); err != nil {
			if !errors.Is(err, ErrWouldBlock) {
				t.Fatal(err)
			}
			break
		}
		sent = append(sent, frame...)
	}
	if err := server.TryWriteAll(make([]byte, maxWriteBytes+1)); !errors.Is(err, ErrWouldBlock) {
		t.Errorf("more than is sealed at a time: %v", err)
	}
	done := make(chan error, 1)
	go func() {
		_, err := server.Write([]byte("waits"))
		server.CloseWrite()
		done <- err
	}()
	got, err := io.ReadAll(client)
	check(t, err)
	check(t, <-done)
	if !bytes.Equal(got, append(sent, "waits"...)) {
		t.Errorf("%d bytes came of %d, or in another order", len(got), len(sent)+5)
	}
	if err := server.TryWriteAll(frame); !errors.Is(err, errWriteClosed) || server.Context().Err() != nil {
		t.Errorf("a write behind CloseWrite: %v, connection %v", err, context.Cause(server.Context()))
	}
}

// TestOneCallPerWrite checks that the records of one write are sent with a single system call.
func TestOneCallPerWrite(t *testing.T) {
	server, client := pair(t)
	check(t, server.SetBuffers(1<<20, 1<<20))
	calls, once := 0, server.socket.sender.tryOnce
	server.socket.sender.tryOnce = func(fd uintptr) bool { calls++; return once(fd) }
	check(t, server.TryWriteAll(make([]byte, maxWriteBytes)))
	read(t, client, maxWriteBytes)
	if calls != 1 {
		t.Errorf("%d system calls", calls)
	}
}

func TestPeerIsLost(t *testing.T) {
	const long = 6001 // milliseconds
	for what, c := range map[string]struct {
		info unix.TCPInfo
		lost bool
	}{
		"idle":                        {unix.TCPInfo{Last_ack_recv: long, Snd_wnd: 1}, false},
		"just sent":                   {unix.TCPInfo{Last_ack_recv: 2000, Snd_wnd: 1, Unacked: 1}, false},
		"sent and never acknowledged": {unix.TCPInfo{Last_ack_recv: long, Snd_wnd: 1, Unacked: 1}, true},
		"does not read":               {unix.TCPInfo{Last_ack_recv: long, Probes: 1}, false},
		"gone while it did not read":  {unix.TCPInfo{Last_ack_recv: long, Probes: maxZeroWindowProbes + 1}, true},
	} {
		if got := peerIsLost(&c.info); got != c.lost {
			t.Errorf("%s: lost is %v", what, got)
		}
	}
}

// The peer is still watched if the check runs between the encryption of a write and its system
// call.
func TestBufferedWriteIsWatched(t *testing.T) {
	server, _ := pair(t)
	for server.closeIfPeerDead(); server.peerCheckArmed.Load(); server.closeIfPeerDead() { // until the peer has acknowledged the handshake
	}
	_, err := server.tls.Write([]byte("sealed"))
	check(t, err)
	server.closeIfPeerDead()
	if !server.peerCheckArmed.Load() {
		t.Error("what leaves now is not watched")
	}
}

func TestBlockedSendBufferIsReported(t *testing.T) {
	server, client := pair(t)
	var held, calls atomic.Int64
	server.OnBlockedSend(func(deltaBytes int64) {
		held.Add(deltaBytes)
		calls.Add(1)
	})
	for server.TryWriteAll(make([]byte, maxWriteBytes)) == nil {
	}
	callsWhileBlocked := calls.Load()
	go io.Copy(io.Discard, client)
	_, err := server.Write([]byte("x"))
	check(t, err)
	if callsWhileBlocked == 0 || held.Load() != 0 {
		t.Errorf("%d calls while blocked, and %d bytes held afterwards", callsWhileBlocked, held.Load())
	}
}

func TestNoHandshakeIsComputedForAClientThatHasLeft(t *testing.T) {
	l := listen(t)
	forServer, forClient := configs(t)
	forServer.GetConfigForClient = func(*tls.ClientHelloInfo) (*tls.Config, error) {
		t.Error("the server has started the handshake")
		return nil, nil
	}
	client, err := net.Dial("tcp", l.Addr().String())
	check(t, err)
	check(t, client.SetReadDeadline(time.Now()))
	_ = tls.Client(client, forClient).Handshake() // It times out after it has sent its first message.
	check(t, client.Close())
	raw, err := l.AcceptTCP()
	check(t, err)
	defer raw.Close()
	s, err := newSocket(raw)
	check(t, err)
	if !(await.Poller{Interval: time.Millisecond, Timeout: time.Minute}).Poll(s.peerHasClosed) {
		t.Fatal("the close has not arrived")
	}
	if _, err := Server(t.Context(), raw, forServer, nil); err != io.EOF {
		t.Errorf("got %v, want io.EOF", err)
	}
}
