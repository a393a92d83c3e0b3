package peer

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"felix/core/golden"
	"felix/netio/memnet"
	"felix/netio/tcp"
	"felix/replicate"
)

// testTimeout limits each wait for an event on a real socket.
const testTimeout = time.Minute

// A testHost is a Host and JoinHandler on a loopback port that reports its calls on channels.
type testHost struct {
	*Mesh
	t         *testing.T
	hello     Hello
	peerAddr  atomic.Pointer[string]
	admitErr  error
	connected chan replicate.NodeID
	died      chan replicate.NodeID
	rejected  chan error
	frames    chan []byte
	failures  atomic.Int64 // calls of OnDisconnect

	slowReports [replicate.NumChannels]atomic.Int64 // calls of OnSlowTransfer
	joinPadding string                              // lengthens the result of HandleJoin
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// newHost starts a mesh for a node whose Admit returns admitErr.
func newHost(t *testing.T, id replicate.NodeID, ca Authority, admitErr error) *testHost {
	h := &testHost{
		t: t, admitErr: admitErr, connected: make(chan replicate.NodeID, 64), died: make(chan replicate.NodeID, 64),
		rejected: make(chan error, 64), frames: make(chan []byte, 64),
	}
	config := Config{Key: must(NewKey()), JoinHandler: h, Now: time.Now, Log: slog.New(slog.DiscardHandler)}
	config.Network = memnet.For(t)
	h.Mesh = must(Listen(netip.MustParseAddrPort("127.0.0.1:0"), config))
	t.Cleanup(h.Close)
	h.hello = Hello{Node: id, ProcessID: rand.Uint64() | 1, MaxVersion: 4, Addr: fmt.Sprint("127.0.0.1:", h.Port())}
	if err := h.SetHost(h, ca); err != nil {
		t.Fatal(err)
	}
	return h
}

func newCA(cluster string) Authority { return must(NewAuthority(cluster, time.Now())) }

// offer sends v unless the channel is full, because a mesh reports again on every redial.
func offer[T any](c chan T, v T) {
	select {
	case c <- v:
	default:
	}
}

func receive[T any](t *testing.T, c chan T) (v T) {
	t.Helper()
	select {
	case v = <-c:
	case <-time.After(testTimeout):
		t.Fatal("timed out waiting for an event")
	}
	return v
}

func (h *testHost) LoopHost() LoopHost                       { return nil }
func (h *testHost) Hello() Hello                             { return h.hello }
func (h *testHost) Admit(Hello, string) error                { return h.admitErr }
func (h *testHost) OnConnect(id replicate.NodeID)            { offer(h.connected, id) }
func (h *testHost) OnRejected(_ replicate.NodeID, err error) { offer(h.rejected, err) }
func (h *testHost) Secret(string, bool) ([]byte, error)      { return []byte("secret"), nil }
func (h *testHost) OnAuthFailure(string, []byte)             {}

func (h *testHost) Addrs(replicate.NodeID) []string {
	if addr := h.peerAddr.Load(); addr != nil {
		return []string{*addr}
	}
	return nil
}

func (h *testHost) OnDisconnect(id replicate.NodeID, dead bool) {
	h.failures.Add(1)
	if dead {
		offer(h.died, id)
	}
}

func (h *testHost) OnSlowTransfer(_ replicate.NodeID, channel int) { h.slowReports[channel].Add(1) }

func (h *testHost) Receive(_ replicate.NodeID, frame []byte, _ bool) error {
	offer(h.frames, frame)
	return nil
}

func (h *testHost) HandleJoin(_ context.Context, ticket, key, _ string, request []byte) any {
	return ticket + " " + key + " " + string(request) + h.joinPadding
}

// dialPeer makes h start connecting to other.
func (h *testHost) dialPeer(other *testHost) {
	h.peerAddr.Store(&other.hello.Addr)
	h.resetBackoff(other.hello.Node)
}

// connectTo connects both shared links of h to other.
func (h *testHost) connectTo(other *testHost) {
	h.dialPeer(other)
	for range 2 {
		receive(h.t, h.connected)
	}
}

// handshakeWith opens a raw connection to other and returns it with the response to the handshake.
func (h *testHost) handshakeWith(other *testHost) (*tcp.Conn, handshake) {
	c, response, err := h.dial(h.identity.Load(), &link{node: other.hello.Node}, other.hello.Addr)
	if err != nil {
		h.t.Fatal(err)
	}
	h.t.Cleanup(func() { c.Close() })
	return c, response
}

func TestFramesArriveIntactAndInOrder(t *testing.T) {
	ca := newCA("test")
	a, b := newHost(t, 1, ca, nil), newHost(t, 2, ca, nil)
	if a.Send(2, replicate.ChannelBulk, []byte("early")) {
		t.Error("Send succeeded without a connection")
	}
	a.connectTo(b)
	var sent [][]byte
	for i, size := range []int{0, 1, copyThresholdBytes - 1, copyThresholdBytes, 3 << 20, 5} {
		part := bytes.Repeat([]byte{byte(i)}, size)
		if !a.Send(2, replicate.ChannelBulk, []byte("head"), part, []byte("tail")) {
			t.Fatalf("Send of %d bytes failed", size)
		}
		a.Flush()
		sent = append(sent, fmt.Appendf(nil, "head%stail", part))
	}
	for i, want := range sent {
		if got := receive(t, b.frames); !bytes.Equal(got, want) {
			t.Errorf("frame %d differs: %d bytes, want %d", i, len(got), len(want))
		}
	}
}

func TestRejectedHandshakeIsReported(t *testing.T) {
	ca := newCA("test")
	for _, test := range []struct {
		name              string
		remoteCA          Authority
		localErr, peerErr error
		text              string
		removed           bool
	}{
		{"other cluster", newCA("other"), nil, nil, "certificate was issued by", false},
		{"version mismatch", ca, nil, errors.New("version 4 is too old"), "version 4 is too old", false},
		{"local node removed", ca, nil, ErrRemoved, "this node was removed", true},
		{"peer removed", ca, ErrRemoved, nil, "was removed", false},
		{"removal claimed by a removed peer", ca, ErrRemoved, ErrRemoved, "was removed", false},
	} {
		t.Run(test.name, func(t *testing.T) {
			a := newHost(t, 1, ca, test.localErr)
			a.dialPeer(newHost(t, 2, test.remoteCA, test.peerErr))
			err := receive(t, a.rejected)
			if !strings.Contains(err.Error(), test.text) || errors.Is(err, ErrRemoved) != test.removed {
				t.Errorf("the error is %v, want %q and ErrRemoved: %v", err, test.text, test.removed)
			}
			if len(a.connected) > 0 {
				t.Error("a rejected connection was reported as established")
			}
		})
	}
}

func TestUnknownPeerIsRejectedAsTransient(t *testing.T) {
	ca := newCA("test")
	_, response := newHost(t, 1, ca, nil).handshakeWith(newHost(t, 2, ca, ErrUnknownPeer))
	if response.RejectionReason == "" || !response.Retryable || response.NodeRemoved || response.Hello != (Hello{}) {
		t.Errorf("the response is %+v", response)
	}
}

func TestSilentConnectionsDoNotStallThePeerPort(t *testing.T) {
	ca := newCA("test")
	a, b := newHost(t, 1, ca, nil), newHost(t, 2, ca, nil)
	for range 3 * maxPendingHandshakes {
		defer must(net.Dial("tcp", b.hello.Addr)).Close()
	}
	// Without eviction, the handshake would wait for two rounds of timeouts, and fail.
	if _, response := a.handshakeWith(b); response.Node != 2 {
		t.Errorf("the response is %+v", response)
	}
}

func TestRevokedConnectionsAreClosed(t *testing.T) {
	oldCA, nextCA := newCA("test"), newCA("test")
	for _, retireCA := range []bool{false, true} {
		a, b := newHost(t, 1, oldCA, nil), newHost(t, 2, oldCA, nil)
		if err := b.SetHost(b, nextCA, oldCA.Cert); err != nil {
			t.Fatal(err)
		}
		c, _ := a.handshakeWith(b)
		must(c.Write([]byte{1, 0, 0, 0, 'x'}))
		receive(t, b.frames)
		sealed := b.Seal(a.Fingerprint(), []byte("key"))
		if _, err := b.Unseal(sealed); err == nil || string(must(a.Unseal(sealed))) != "key" {
			t.Error("a sealed key must be readable only by its recipient")
		}
		if retireCA {
			if err := b.SetHost(b, nextCA); err != nil {
				t.Fatal(err)
			}
			if _, response := a.handshakeWith(b); response.RejectionReason == "" {
				t.Error("a certificate from the retired CA is accepted")
			}
		}
		b.CloseRevoked(func(replicate.NodeID) bool { return retireCA })
		closed := make(chan error, 1)
		go func() {
			_, err := io.ReadAll(c)
			closed <- err
		}()
		receive(t, closed)
	}
}

func TestOtherProtocolIsRejected(t *testing.T) {
	a := newHost(t, 1, newCA("test"), nil)
	for _, protocol := range []string{"felix-peer/1", "felix-join/1"} {
		if c, err := tcp.Dial(t.Context(), a.Network, a.hello.Addr, a.identity.Load().tlsConfig(protocol)); err == nil {
			c.Close()
			t.Errorf("%s is accepted", protocol)
		}
	}
}

func TestOversizedFrameClosesConnection(t *testing.T) {
	ca := newCA("test")
	c, _ := newHost(t, 1, ca, nil).handshakeWith(newHost(t, 2, ca, nil))
	must(c.Write(binary.LittleEndian.AppendUint32(nil, maxFrameBytes+1)))
	closed := make(chan error, 1)
	go func() {
		_, err := io.ReadAll(c)
		closed <- err
	}()
	receive(t, closed)
}

func TestSendFailsWhileQueueIsFull(t *testing.T) {
	ca := newCA("test")
	a := newHost(t, 1, ca, nil)
	a.connectTo(newHost(t, 2, ca, nil))
	// Without Flush the frames stay queued.
	part := make([]byte, 1<<20)
	for accepted := 0; a.Send(2, replicate.ChannelBulk, nil, part); accepted++ {
		if accepted > 100*maxQueuedBytes/len(part) {
			t.Fatal("the queue has no limit")
		}
	}
	if !a.Send(2, replicate.ChannelConsensus, []byte("vote")) {
		t.Error("a full channel blocks another channel")
	}
}

func TestRestartedPeerIsReportedDeadAndReconnected(t *testing.T) {
	ca := newCA("test")
	a, b := newHost(t, 1, ca, nil), newHost(t, 2, ca, nil)
	a.connectTo(b)
	b.Close()
	if id := receive(t, a.died); id != 2 {
		t.Errorf("node %d is reported dead", id)
	}
	restarted := newHost(t, 2, ca, nil)
	a.connectTo(restarted)
	a.Send(2, replicate.ChannelConsensus, []byte("again"))
	a.Flush()
	if got := receive(t, restarted.frames); string(got) != "again" {
		t.Errorf("received %q", got)
	}
}

func TestJoinAuthenticatesBothSides(t *testing.T) {
	ca := newCA("test")
	member, joiner := newHost(t, 1, ca, nil), newHost(t, 0, Authority{}, nil)
	for _, test := range []struct {
		name, secret, authority string
		want                    error
	}{
		{"invitation", "secret", Fingerprint(ca.Cert), nil},
		{"shared secret", "secret", "", nil},
		{"wrong secret", "guess", "", ErrJoinRejected},
		{"other cluster", "secret", Fingerprint(newCA("other").Cert), ErrJoinRejected},
	} {
		var response string
		token := JoinToken{member.hello.Addr, "ticket", []byte(test.secret), test.authority}
		key, err := joiner.Join(t.Context(), token, 42, &response)
		if !errors.Is(err, test.want) {
			t.Errorf("%s: the error is %v, want %v", test.name, err, test.want)
		}
		if err == nil && (key != member.Fingerprint() || response != "ticket "+joiner.Fingerprint()+" 42") {
			t.Errorf("%s: key %q, response %q", test.name, key, response)
		}
	}
}

func TestFormats(t *testing.T) {
	hello := Hello{ClusterID: "cluster", Node: 1, ProcessID: 7, MaxVersion: 4, Addr: "host:5100"}
	golden.JSON(t, "testdata/handshakes.json", []handshake{
		{Hello: hello, To: 2, Channel: replicate.ChannelBulk},
		{Hello: hello, RejectionReason: "removed", NodeRemoved: true},
		{RejectionReason: "unknown", Retryable: true},
	})
	golden.JSON(t, "testdata/join_messages.json", []joinMessage{
		{InvitationID: "ticket", SecretProof: []byte("proof"), Body: json.RawMessage(`"request"`)},
		{RejectionReason: "wrong secret"},
	})
	golden.JSON(t, "testdata/join_token.json", JoinToken{"host:5100", "ticket", []byte("secret"), "SHA256:ca"})
	golden.JSON(t, "testdata/authority.json", Authority{Cert: []byte("cert"), Key: []byte("key")})

	var frame bytes.Buffer
	if err := writeJSON(&frame, "text"); err != nil {
		t.Fatal(err)
	}
	stored := golden.Check(t, "testdata/frame.bin", frame.Bytes())
	if got, err := readFrame(bytes.NewReader(stored), 6); err != nil || string(got) != `"text"` {
		t.Errorf("frame.bin decodes to %q, %v", got, err)
	}
	if _, err := readFrame(bytes.NewReader(stored), 5); err == nil {
		t.Error("a frame above the limit is accepted")
	}
}
