package flx

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quic-go/quic-go"

	"felix/broker/internal/catalog"
	"felix/fanout"
	"felix/netio"
	"felix/netio/memnet"
	"felix/netio/wire"
	"felix/wal/record"
)

func TestAuthOK(t *testing.T) {
	f := startServer(t, fixtureOptions{cores: 2})
	p := f.connect()
	for _, tt := range []struct {
		name     string
		auth     *wire.Auth
		flags    wire.Flags
		features wire.Features
		ok       bool // plain ok instead of auth_ok
	}{
		{"published client 0.6.2", authMessage(), 0x1FFF, 0xF_FFFFFFFF, false},
		{"without the second word", &wire.Auth{TenantID: "t1", ClientFlags: 0x1FFF, HasClientFlags: true,
			ClientFeatures: 0x7B77FFFF, HasClientFeatures: true}, 0x1FFF, 0x7FFFFFFF, false},
		{"only flags", &wire.Auth{TenantID: "t1", ClientFlags: 0x003F, HasClientFlags: true}, 0x003F, 0, false},
		{"nothing offered", &wire.Auth{TenantID: "t1"}, 0, 0, true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			k := p.open()
			k.send(tt.auth)
			m := k.readMessage()
			if tt.ok {
				if _, isOK := m.(*wire.OK); !isOK {
					t.Fatalf("response %#v, want ok", m)
				}
				return
			}
			got, isOK := m.(*wire.AuthOK)
			if !isOK || got.ServerFlags != tt.flags || got.ServerFeatures != tt.features {
				t.Fatalf("response %#v, want flags %#x and features %#x", m, tt.flags, tt.features)
			}
			if offered := tt.auth.ClientFeatures.Has(wire.FeaturePublishPipeline); got.HasPublishWindow != offered || offered && got.PublishWindow != 256 {
				t.Errorf("publish_window %d (%v)", got.PublishWindow, got.HasPublishWindow)
			}
			if fmt.Sprint(got.ListenerPorts) != fmt.Sprint(f.listener.DedicatedPorts()) || len(got.ListenerPorts) != 2 {
				t.Errorf("listener_ports %v, own ports %v", got.ListenerPorts, f.listener.DedicatedPorts())
			}
		})
	}
}

// wantError reads an error with a code.
func (k *testStream) wantError(code wire.Code) *wire.Error {
	k.t.Helper()
	e, ok := k.readMessage().(*wire.Error)
	if !ok || e.Code != code || e.Retry != code.DefaultRetry() {
		k.t.Fatalf("response %#v, want error %s", e, code)
	}
	return e
}

// assertAlive checks that the connection still serves a new stream.
func (p *peer) assertAlive() {
	p.f.t.Helper()
	k := p.openAuthenticated()
	k.send(&wire.Topology{})
	if _, ok := k.readMessage().(*wire.TopologyView); !ok {
		p.f.t.Fatal("no topology_view")
	}
}

func TestBadInput(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	f.createStream("updates", 4, fanout.DropNew)
	withFlags := func(flags uint16, body string) []byte {
		return append(wire.AppendHeader(nil, wire.Header{Flags: wire.Flags(flags), Length: uint32(len(body))}), body...)
	}
	p := f.connect()
	for _, tt := range []struct {
		name string
		do   func(k *testStream) // on a stream that has not authenticated
		ends bool
	}{
		{"request before auth", func(k *testStream) {
			k.send(&wire.Topology{})
			k.wantPlainError("must be auth")
		}, true},
		{"publish before auth", func(k *testStream) {
			k.publish(batch(1, "updates", "", "x"))
			k.wantPlainError("must be auth")
		}, true},
		{"second auth", func(k *testStream) {
			k.login()
			k.send(authMessage())
			k.wantError(wire.CodeInvalidRequest)
		}, true},
		{"bad magic", func(k *testStream) {
			k.login()
			k.writeRaw([]byte("GET / HTTP/1.1\r\n\r\n"))
		}, true},
		{"bad magic at once", func(k *testStream) { k.writeRaw([]byte("GET / HTTP/1.1\r\n\r\n")) }, true},
		{"bad version", func(k *testStream) {
			k.login()
			b := withFlags(0, "{}")
			binary.BigEndian.PutUint16(b[4:], 2)
			k.writeRaw(b)
		}, true},
		{"frame too large before auth", func(k *testStream) {
			k.writeRaw(wire.AppendHeader(nil, wire.Header{Length: 64<<10 + 1}))
		}, true},
		{"frame too large", func(k *testStream) {
			k.login()
			k.writeRaw(wire.AppendHeader(nil, wire.Header{Length: 16<<20 + 1}))
			k.wantError(wire.CodeInvalidRequest)
		}, true},
		{"acked publish too large", func(k *testStream) {
			k.login()
			k.writeRaw(append(wire.AppendHeader(nil, wire.Header{Flags: 0x0009, Length: 16<<20 + 1}), "\x00\x00\x00\x00\x00\x00\x00\x06"...))
			if a := k.readAck(); a.RequestID != 6 || !a.Failed || a.Code != wire.CodeInvalidRequest || a.Retry != wire.RetryFatal {
				t.Errorf("ack %+v", a)
			}
			k.writeRaw(make([]byte, 16<<20+1-8)) // the rest of the frame
		}, false},
		{"unacked publish too large", func(k *testStream) {
			k.login()
			k.writeRaw(wire.AppendHeader(nil, wire.Header{Flags: wire.FlagPublishBatch, Length: 16<<20 + 1}))
		}, true},
		{"unknown flag", func(k *testStream) {
			k.login()
			k.writeRaw(withFlags(0x8000, "whatever"))
			k.wantError(wire.CodeInvalidRequest)
		}, false},
		{"unknown flag on an acked publish", func(k *testStream) {
			k.login()
			k.writeRaw(withFlags(0x8009, "\x00\x00\x00\x00\x00\x00\x00\x07rest"))
			if a := k.readAck(); a.RequestID != 7 || !a.Failed || a.Code != wire.CodeInvalidRequest || a.Retry != wire.RetryFatal {
				t.Errorf("ack %+v", a)
			}
		}, false},
		{"broken acked publish", func(k *testStream) {
			k.login()
			k.writeRaw(withFlags(0x0009, "\x00\x00\x00\x00\x00\x00\x00\x08\x02\xff\xff"))
			if a := k.readAck(); a.RequestID != 8 || !a.Failed || a.Code != wire.CodeInvalidRequest {
				t.Errorf("ack %+v", a)
			}
		}, false},
		{"count beyond the body", func(k *testStream) {
			k.login()
			b := batch(9, "updates", "", "x")
			b.Count = 1 << 30
			k.publish(b)
			if a := k.readAck(); a.RequestID != 9 || !a.Failed || a.Code != wire.CodeInvalidRequest {
				t.Errorf("ack %+v", a)
			}
		}, false},
		{"broken unacked publish gets no response", func(k *testStream) {
			k.login()
			k.writeRaw(withFlags(0x0001, "\xff"))
			k.publish(batch(1, "updates", "", "x"))
			if a := k.readAck(); a.RequestID != 1 || a.Failed {
				t.Errorf("ack %+v", a)
			}
		}, false},
		{"unknown stream", func(k *testStream) {
			k.login()
			k.publish(batch(3, "nowhere", "", "x"))
			a := k.readAck()
			if !a.Failed || a.Code != wire.CodeNotFound || a.Retry != wire.RetryAfter || !strings.Contains(a.Message, "stream not found") {
				t.Errorf("ack %+v", a)
			}
		}, false},
		{"another tenant", func(k *testStream) {
			k.login()
			b := batch(3, "updates", "", "x")
			b.Tenant = []byte("t2")
			k.publish(b)
			if a := k.readAck(); !a.Failed || a.Code != wire.CodeForbidden {
				t.Errorf("ack %+v", a)
			}
		}, false},
		{"shard out of range", func(k *testStream) {
			k.login()
			k.send(subscribeTo("updates", 4, record.Start{}))
			k.wantError(wire.CodeInvalidRequest)
		}, false},
		{"explicit shard out of range", func(k *testStream) {
			k.login()
			k.send(&wire.PublishBatch{Scope: wire.Scope{TenantID: "t1", Namespace: "default", Stream: "updates"}, Count: 1, Records: record.Append(nil, nil),
				Shard: 9, HasShard: true, RequestID: 4, HasRequestID: true, Ack: wire.AckPerBatch})
			if e, ok := k.readMessage().(*wire.PublishError); !ok || e.RequestID != 4 || e.Code != wire.CodeInvalidRequest {
				t.Errorf("response %+v", e)
			}
		}, false},
		{"ack without request_id", func(k *testStream) {
			k.login()
			k.writeRaw(withFlags(0, `{"type":"publish","tenant_id":"t1","namespace":"default","stream":"updates","payload":"","ack":"per_message"}`))
			k.wantError(wire.CodeInvalidRequest)
		}, false},
		{"not JSON", func(k *testStream) {
			k.login()
			k.writeRaw(withFlags(0, "{nope"))
			k.wantError(wire.CodeInvalidRequest)
		}, false},
		{"handshake of a newer client", func(k *testStream) {
			const unknownFeature = 0x0080_0000 << 32
			auth := authMessage()
			auth.ClientFeatures |= wire.FeatureSecondWord | unknownFeature
			fields := wire.AppendMessage(nil, auth)[wire.HeaderBytes+len("{"):]
			k.writeRaw(withFlags(0, `{"felix_features":["later"],"later":{"a":[1.5]},`+string(fields)))
			if ok, _ := k.readMessage().(*wire.AuthOK); ok == nil || ok.ServerFeatures.Has(unknownFeature) {
				t.Errorf("response %#v", ok)
			}
		}, false},
		{"unknown type", func(k *testStream) {
			k.login()
			k.writeRaw(withFlags(0, `{"type":"widget_get","request_id":5}`))
			if u, ok := k.readMessage().(*wire.Unsupported); !ok || u.RequestType != "widget_get" || u.RequestID != 5 {
				t.Errorf("response %#v", u)
			}
		}, false},
		{"extension", func(k *testStream) {
			k.login()
			k.writeRaw(withFlags(0, `{"type":"extension","name":"vendor","request_id":6}`))
			if u, ok := k.readMessage().(*wire.Unsupported); !ok || u.RequestType != "extension" || u.Extension != "vendor" || u.RequestID != 6 {
				t.Errorf("response %#v", u)
			}
		}, false},
		{"cache requests", func(k *testStream) {
			k.login()
			for _, m := range []string{"cache_put", "cache_get"} {
				k.writeRaw(withFlags(0, fmt.Sprintf(`{"type":%q,"request_id":5}`, m)))
				k.wantError(wire.CodeInvalidRequest)
			}
		}, false},
		{"a message only brokers send", func(k *testStream) {
			k.login()
			k.send(&wire.OK{})
			k.wantError(wire.CodeInvalidRequest)
		}, false},
		{"start offset in the future", func(k *testStream) {
			k.login()
			k.send(subscribeTo("updates", 3, record.Start{Kind: record.StartOffset, Offset: 77}))
			e, ok := k.readMessage().(*wire.SubscribeCursorError)
			if !ok || e.Reason != record.CursorInFuture || e.RequestedOffset != 77 || e.AvailableOffset != 0 {
				t.Errorf("response %+v", e)
			}
		}, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			k := p.open()
			k.t = t
			tt.do(k)
			if tt.ends {
				k.mustEnd()
			} else {
				k.send(&wire.StreamShards{Scope: wire.Scope{TenantID: "t1", Namespace: "default", Stream: "updates"}, RequestID: 99})
				if v, ok := k.readMessage().(*wire.StreamShardsView); !ok || v.Shards != 4 || v.RequestID != 99 {
					t.Errorf("the stream did not go on: %#v", v)
				}
				k.s.Close()
				k.mustEnd()
			}
			p.assertAlive()
		})
	}
}

func (k *testStream) login() {
	k.t.Helper()
	k.send(authMessage())
	if m, ok := k.readMessage().(*wire.AuthOK); !ok {
		k.t.Fatalf("response %#v, want auth_ok", m)
	}
}

// wantPlainError reads an error without a code, as sent before features are negotiated.
func (k *testStream) wantPlainError(part string) {
	k.t.Helper()
	e, ok := k.readMessage().(*wire.Error)
	if !ok || e.HasCode || !strings.Contains(e.Message, part) {
		k.t.Fatalf("response %#v, want an error without code that says %q", e, part)
	}
}

func TestUnidirectionalStream(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	f.createStream("updates", 1, fanout.Block)
	p := f.connect()
	u, err := p.conn.OpenUniStreamSync(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	b := wire.AppendMessage(nil, &wire.Auth{TenantID: "t1"})
	for range 3 {
		plain := batch(0, "updates", "", "x")
		plain.Flags = wire.FlagPublishBatch
		b = wire.AppendPublish(b, plain)
	}
	if _, err := u.Write(b); err != nil {
		t.Fatal(err)
	}
	waitFor(t, "three records", func() bool { return f.stats().Records == 3 })
	// A request that needs a response closes the stream.
	if _, err := u.Write(wire.AppendMessage(nil, &wire.Topology{})); err != nil {
		t.Fatal(err)
	}
	waitFor(t, "the stream to be rejected", func() bool {
		_, err := u.Write([]byte("more"))
		var reset *quic.StreamError
		return errors.As(err, &reset)
	})
	p.assertAlive()
}

func TestALPN(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	strict := startServer(t, fixtureOptions{change: func(c *testConfig) { c.Listener.RequireALPN = true }})
	for _, tt := range []struct {
		f      *fixture
		protos []string
		ok     bool
	}{
		{f, nil, true}, {f, []string{"felix/1"}, true}, {f, []string{"h3", "felix/1"}, true}, {f, []string{"h3"}, false},
		{strict, nil, false}, {strict, []string{"felix/1"}, true},
	} {
		conn, err := tt.f.dialer().dial(tt.protos...)
		if (err == nil) != tt.ok {
			t.Errorf("ALPN %v: %v, want ok %v", tt.protos, err, tt.ok)
		}
		if err == nil {
			conn.CloseWithError(0, "")
		}
	}
}

func TestConnectionsOfOneSourcePortSpread(t *testing.T) {
	// The published plain clients open their 20 connections from one source port per kind. With one
	// client on 2 cores and four clients on 4, a core stays empty by chance once in a million runs.
	for cores, clients := range map[int]int{2: 1, 4: 4} {
		f := startServer(t, fixtureOptions{cores: cores})
		for kind, n := range map[string]int{"publish": 4 * clients, "cache": 8 * clients, "event": 8 * clients} {
			d := f.dialer()
			for range n {
				conn, err := d.dial()
				if err != nil {
					t.Fatalf("%s: %v", kind, err)
				}
				defer conn.CloseWithError(0, "")
			}
		}
		want := uint64(20 * clients)
		waitFor(t, "every connection", func() bool { return f.stats().ConnectionsAccepted == want })
		s := f.stats()
		for core, n := range s.AcceptedPerCore {
			if n == 0 {
				t.Errorf("%d cores: core %d has none of %d connections: %v", cores, core, want, s.AcceptedPerCore)
			}
		}
	}
}

func TestDedicatedPortsReachTheOwnerCore(t *testing.T) {
	f := startServer(t, fixtureOptions{cores: 2})
	f.createStream("updates", 8, fanout.DropNew)
	k := f.connect().openAuthenticated()
	k.send(&wire.ShardOwners{TenantID: "t1", Namespace: "default", Name: "updates", Kind: wire.ShardKindStream, RequestID: 1})
	view, ok := k.readMessage().(*wire.ShardOwnersView)
	if !ok || len(view.Owners) != 8 {
		t.Fatalf("shard_owners_view: %#v", view)
	}
	k.send(&wire.Topology{})
	topology, ok := k.readMessage().(*wire.TopologyView)
	if !ok || len(topology.Brokers) != 2 {
		t.Fatalf("topology_view: %#v", topology)
	}
	nodes := map[string]string{}
	for _, b := range topology.Brokers {
		nodes[b.NodeID] = b.Addr
	}
	seen := map[string]bool{}
	for i, o := range view.Owners {
		if o.Shard != uint32(i) || o.Generation != 1 || o.Addr == "" || nodes[o.NodeID] != o.Addr {
			t.Errorf("owner %+v, brokers %+v", o, topology.Brokers)
		}
		seen[o.NodeID] = true
	}
	if len(seen) != 2 {
		t.Errorf("8 shards have %d owners, want 2", len(seen))
	}
}

func TestConnectionLimitsRejectDuringHandshake(t *testing.T) {
	f := startServer(t, fixtureOptions{change: func(c *testConfig) {
		c.Limits.Connections, c.Limits.ConnectionsPerIP = 3, 2
	}})
	d := f.dialer()
	for range 2 {
		f.connect().openAuthenticated()
	}
	_, err := d.dial()
	var rejected *quic.TransportError
	if !errors.As(err, &rejected) || rejected.ErrorCode != quic.ConnectionRefused {
		t.Fatalf("third connection of one address: %v, want CONNECTION_REFUSED", err)
	}
	// The ClientHello takes two packets. The second can briefly take a slot after the first was
	// rejected.
	waitFor(t, "the rejection to leave no place taken", func() bool { s := f.stats(); return s.RejectedPerIPLimit > 0 && s.Clients == 2 })
}

func TestAuthTimeout(t *testing.T) { memnet.Test(t, testAuthTimeout) }

func testAuthTimeout(t *testing.T) {
	f := startServer(t, fixtureOptions{change: func(c *testConfig) { c.Limits.AuthTimeout = 50 * time.Millisecond }})
	start := time.Now()
	conn := f.connect().conn
	<-conn.Context().Done()
	memnet.CheckElapsed(t, "the connection was closed", start, 50*time.Millisecond)
	err := context.Cause(conn.Context())
	var closed *quic.ApplicationError
	if !errors.As(err, &closed) || netio.CloseCode(closed.ErrorCode) != netio.CloseAuthTimeout || closed.ErrorMessage != "authentication timeout" {
		t.Fatalf("closed with %v", err)
	}
	waitFor(t, "the connection to leave", func() bool { return f.stats().Clients == 0 })
	if s := f.stats(); s.AuthTimeouts != 1 {
		t.Errorf("stats %+v", s)
	}
}

func TestFullPublishWindowPausesTheReader(t *testing.T) {
	t.Parallel()
	f := startServer(t, fixtureOptions{change: func(c *testConfig) { c.Limits.PublishWindow = 4 }})
	f.createStream("updates", 1, fanout.DropNew)
	k := f.connect().openAuthenticated()
	// The peer reads no ack until it has sent everything. The broker pauses at its window and
	// resumes as acks are written.
	const n = 3000
	sent := make(chan struct{})
	go func() {
		defer close(sent)
		for i := range uint64(n) {
			k.publish(batch(i+1, "updates", "", "0123456789"))
		}
	}()
	for i := range uint64(n) {
		if a := k.readAck(); a.RequestID != i+1 || a.Failed || a.Offset != record.Offset(i) {
			t.Fatalf("ack %+v, want request %d", a, i+1)
		}
	}
	<-sent
}

func TestLargeFrames(t *testing.T) {
	// large enough for all frames
	f := startServer(t, fixtureOptions{ring: fanout.Limits{RingBytes: 64 << 20}})
	f.createStream("updates", 1, fanout.Block)
	p := f.connect()
	k := p.openAuthenticated()
	sizes := []int{0, 1, 63 << 10, 64 << 10, 300 << 10, 5 << 20, 16<<20 - 64}
	if f.tcp && raceEnabled {
		sizes = sizes[:5] // the others take half a minute
	}
	go func() {
		for i, size := range sizes {
			k.publish(batch(uint64(i+1), "updates", "", strings.Repeat("x", size)))
		}
	}()
	for i := range sizes {
		if a := k.readAck(); a.Failed || a.RequestID != uint64(i+1) {
			t.Fatalf("%d bytes: %+v", sizes[i], a)
		}
	}
	sub := p.openAuthenticated()
	sub.send(subscribeTo("updates", 0, record.Start{Kind: record.StartEarliest}))
	sub.readMessage()
	e := p.acceptEvents()
	for i := 0; i < len(sizes); {
		ev := e.next()
		for payload := range record.All(ev.Records) {
			if len(payload) != sizes[i] {
				t.Fatalf("record %d has %d bytes, want %d", i, len(payload), sizes[i])
			}
			i++
		}
	}
}

// An incomplete frame holds shared memory, so its stream ends if the rest does not arrive.
func TestIncompleteFrameTimesOut(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testIncompleteFrameTimesOut)
}

func testIncompleteFrameTimesOut(t *testing.T) {
	f := startServer(t, fixtureOptions{change: func(c *testConfig) { c.Limits.FrameTimeout = 50 * time.Millisecond }})
	f.createStream("updates", 1, fanout.DropNew)
	p := f.connect()
	k := p.openAuthenticated()
	k.publish(batch(1, "updates", "", "whole"))
	begun := wire.AppendPublish(nil, batch(2, "updates", "", strings.Repeat("x", 70<<10)))[:5<<10]
	start := time.Now()
	k.writeRaw(begun)
	if a := k.readAck(); a.Failed || a.RequestID != 1 {
		t.Fatalf("ack %+v", a)
	}
	if a := k.readAck(); !a.Failed || a.RequestID != 2 || !strings.Contains(a.Message, "timed out waiting for the rest of a frame") {
		t.Fatalf("ack %+v", a)
	}
	// A frame of 70 KiB gets another 1,094 ms, and its progress is checked every 50 ms.
	memnet.CheckElapsed(t, "the frame timed out", start, 1150*time.Millisecond)
	k.mustEnd()
	waitFor(t, "its memory", func() bool { s := f.stats(); return s.SlowFrames == 1 && s.IngressBytes == 0 })
	p.assertAlive()
}

func TestPartialFrames(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	f.createStream("updates", 1, fanout.DropNew)
	k := f.connect().openAuthenticated()
	var b []byte
	for i := range uint64(20) {
		b = wire.AppendPublish(b, batch(i+1, "updates", "", "payload"))
	}
	for i := range b { // one write per byte, so frames are split at every position
		k.writeRaw(b[i : i+1])
	}
	for i := range uint64(20) {
		if a := k.readAck(); a.RequestID != i+1 || a.Failed {
			t.Fatalf("ack %+v", a)
		}
	}
	// A stream that is half-closed within a frame ends without a response to that frame.
	k.writeRaw(b[:len(b)/40])
	k.s.Close()
	k.mustEnd()
	waitFor(t, "the broken frame to be counted", func() bool { return f.stats().MalformedFrames == 1 })
}

func TestVanishedPeerLeaksNothing(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	f.createStream("updates", 2, fanout.DropNew)
	for range 20 {
		p := f.connect()
		k := p.openAuthenticated()
		k.send(subscribeTo("updates", 0, record.Start{}))
		k.readMessage()
		for i := range uint64(50) {
			k.publish(batch(i+1, "updates", "k", "payload"))
		}
		p.close()
	}
	waitFor(t, "the books to balance", func() bool {
		s := f.stats()
		return s.Clients == 0 && s.Streams == 0 && s.Subscriptions == 0 && s.IngressBytes == 0 && s.SlotsInUse == 0
	})
}

func TestStreamDeletedEndsSubscription(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	f.createStream("updates", 1, fanout.Block)
	p := f.connect()
	k := p.openAuthenticated()
	k.send(subscribeTo("updates", 0, record.Start{}))
	k.readMessage()
	e := p.acceptEvents()
	k.publish(batch(1, "updates", "", "last"))
	k.readAck()
	if err := f.catalog.Streams.Delete(t.Context(), "t1", "default", "updates"); err != nil {
		t.Fatal(err)
	}
	if ev := e.next(); ev.Count != 1 {
		t.Fatalf("event %+v", ev)
	}
	_, body, err := readFrame(e.s)
	if err != nil {
		t.Fatal(err)
	}
	if m, err := wire.ParseMessage(body); err != nil || m.MessageType() != wire.TypeStreamDeleted {
		t.Fatalf("last frame %s", body)
	}
	if _, _, err := readFrame(e.s); !errors.Is(err, io.EOF) {
		t.Fatalf("after stream_deleted: %v", err)
	}
	k.publish(batch(2, "updates", "", "late"))
	if a := k.readAck(); !a.Failed || a.Code != wire.CodeNotFound {
		t.Fatalf("publish to a deleted stream: %+v", a)
	}
}

// When the reader rejects an idempotent batch, the later batches get the same error instead of
// sequence_gap.
func TestReaderRejectionPropagatesToLaterBatches(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	f.createStream("updates", 4, fanout.DropNew)
	k := f.connect().openAuthenticated()
	scope := wire.Scope{TenantID: "t1", Namespace: "default", Stream: "updates"}
	publish := func(id, sequence uint64) {
		b := batch(id, "updates", "k", "x")
		b.Flags |= wire.FlagPublishIdempotent
		b.ProducerID, b.Sequence = 7, sequence
		k.publish(b)
	}
	rejected := func(id uint64) {
		t.Helper()
		if e, ok := k.readMessage().(*wire.PublishError); !ok || e.RequestID != id || e.Code != wire.CodeStaleWidth {
			t.Fatalf("request %d: %+v", id, e)
		}
	}
	appended := func(id uint64, at record.Offset) {
		t.Helper()
		if m, ok := k.readMessage().(*wire.PublishOK); !ok || m.RequestID != id || m.Offset != at {
			t.Fatalf("request %d: %+v, want offset %d", id, m, at)
		}
	}
	publish(1, 0)
	appended(1, 0)
	k.send(&wire.PublishWidth{Scope: scope, Shards: 8})
	publish(2, 1)
	k.send(&wire.PublishWidth{Scope: scope, Shards: 4})
	publish(3, 2)
	publish(4, 3)
	for id := range uint64(3) {
		rejected(id + 2)
	}
	for id := range uint64(3) { // sent again, in order
		publish(5+id, 1+id)
		appended(5+id, record.Offset(1+id))
	}
}

// With FeatureBinaryPublishShard, a publish names its shard and the shard count that the client assumed,
// and all acks are binary.
func TestNamedShard(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	f.createStream("updates", 4, fanout.DropNew)
	k := f.connect().open()
	a := authMessage()
	a.ClientFeatures |= wire.FeatureBinaryPublishShard
	k.send(a)
	if m, ok := k.readMessage().(*wire.AuthOK); !ok || !m.ServerFeatures.Has(wire.FeatureBinaryPublishShard) {
		t.Fatalf("response to auth: %+v", m)
	}
	id := uint64(0)
	publish := func(key string, shard, shards uint32, routing record.Routing) wire.Ack {
		id++
		b := batch(id, "updates", key, "x")
		b.Flags |= wire.FlagPublishShard | wire.FlagPublishIdempotent
		b.ProducerID, b.Shard, b.Shards, b.Routing = id, shard, shards, routing
		k.publish(b)
		return k.readAck()
	}
	for at := range 2 {
		for _, key := range []string{"", "k"} {
			if a := publish(key, 3, 4, record.RoutingModulo); a.Failed || a.RequestID != id {
				t.Fatalf("key %q, round %d: %+v", key, at, a)
			}
		}
	}
	if got := publish("", 3, 4, record.RoutingModulo); got.Offset != 4 {
		t.Errorf("offset %d in shard 3, which has 4 records", got.Offset)
	}
	for _, got := range []wire.Ack{publish("", 3, 8, record.RoutingModulo), publish("k", 1, 4, record.RoutingJumpHash)} {
		if !got.Failed || got.Code != wire.CodeStaleWidth || got.Retry != wire.RetryRetry {
			t.Errorf("chosen by another width: %+v", got)
		}
	}
	if got := publish("", 4, 4, record.RoutingModulo); !got.Failed || got.Code != wire.CodeInvalidRequest ||
		got.Message != "shard 4 is out of range: stream updates has 4 shards" {
		t.Errorf("shard 4 of 4: %+v", got)
	}
	// A sequence error is still sent as publish_refused.
	b := batch(99, "updates", "", "x")
	b.Flags |= wire.FlagPublishIdempotent
	b.ProducerID, b.Sequence = 99, 5
	k.publish(b)
	if m, ok := k.readMessage().(*wire.PublishRefused); !ok || m.Reason.Kind != wire.RefusalUnknownProducer {
		t.Errorf("an unknown producer: %+v", m)
	}
}

// A failure of the catalog is not the client's fault, so the client may retry.
func TestCatalogErrorCodes(t *testing.T) {
	for _, tt := range []struct {
		err  error
		code wire.Code
		want wire.Retry
	}{
		{fmt.Errorf("%w: name", catalog.ErrInvalid), wire.CodeInvalidRequest, wire.RetryFatal},
		{fmt.Errorf("%w: name", catalog.ErrNotFound), wire.CodeNotFound, wire.RetryAfter},
		{&catalog.LimitError{Resource: "streams"}, wire.CodeLimitExceeded, wire.RetryFatal},
		{fmt.Errorf("%w: disk", catalog.ErrJournalWrite), wire.CodeStorage, wire.RetryRetry},
		{context.Canceled, wire.CodeInternal, wire.RetryRetry},
	} {
		if r := rejectionFor(tt.err); r.code != tt.code || r.retryClass() != tt.want {
			t.Errorf("%v: %s, %s", tt.err, r.code, r.retryClass())
		}
	}
}

func TestStaleShardCountIsRejected(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	f.createStream("updates", 4, fanout.DropNew)
	k := f.connect().openAuthenticated()
	scope := wire.Scope{TenantID: "t1", Namespace: "default", Stream: "updates"}
	publish := func(id uint64) wire.Ack {
		k.publish(batch(id, "updates", "k", "x"))
		return k.readAck()
	}
	if a := publish(1); a.Failed {
		t.Fatalf("without a width: %+v", a)
	}
	k.send(&wire.PublishWidth{Scope: scope, Shards: 8})
	if a := publish(2); !a.Failed || a.Code != wire.CodeStaleWidth || a.Retry != wire.RetryRetry {
		t.Fatalf("stale width: %+v", a)
	}
	k.publish(batch(3, "updates", "", "unkeyed"))
	if a := k.readAck(); a.Failed {
		t.Fatalf("unkeyed batches have no width: %+v", a)
	}
	k.send(&wire.PublishWidth{Scope: scope, Shards: 4, Routing: record.RoutingJumpHash})
	if a := publish(4); !a.Failed || a.Code != wire.CodeStaleWidth {
		t.Fatalf("stale routing: %+v", a)
	}
	k.send(&wire.PublishWidth{Scope: scope, Shards: 4})
	if a := publish(5); a.Failed {
		t.Fatalf("right width: %+v", a)
	}
}

// Oversized publishes end inside a chunk, at its end or far beyond it, and valid publishes follow without a pause.
func TestPublishesAroundAnOversizedPublishAreStored(t *testing.T) {
	const limitBytes = 1 << 10
	f := startServer(t, fixtureOptions{change: func(c *testConfig) { c.Limits.FrameBytes = limitBytes }})
	f.createStream("updates", 1, fanout.DropNew)
	k := f.connect().openAuthenticated()
	sizes := []int{1, limitBytes, 2, 4000, 4 << 10, 900, 64 << 10, 3, 3 << 20, limitBytes, 4}
	var frames []byte
	for i, size := range sizes {
		frames = wire.AppendPublish(frames, batch(uint64(i+1), "updates", "", strings.Repeat("x", size)))
	}
	// Writes of a prime number of bytes split the frames at many positions.
	for part := range slices.Chunk(frames, 1021) {
		k.writeRaw(part)
	}
	var stored uint64
	for i, size := range sizes {
		ack := k.readAck()
		isOversized := size >= limitBytes
		if ack.RequestID != uint64(i+1) || ack.Failed != isOversized {
			t.Fatalf("publish %d of %d bytes: ack %+v", i+1, size, ack)
		}
		if !isOversized {
			stored++
		}
	}
	if got := f.stats().Batches; got != stored {
		t.Errorf("%d batches were appended, want %d", got, stored)
	}
}

// A packet boundary can separate the header of an oversized publish from its request ID.
func TestOversizedPublishIsRejectedAfterItsRequestIDHasArrived(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		f := startServer(t, fixtureOptions{change: func(c *testConfig) { c.Limits.FrameBytes = 1 << 10 }})
		f.createStream("updates", 1, fanout.DropNew)
		k := f.connect().openAuthenticated()
		frame := wire.AppendPublish(nil, batch(7, "updates", "", strings.Repeat("x", 2000)))
		for split := wire.HeaderBytes - 1; split <= wire.HeaderBytes+8; split++ {
			k.writeRaw(frame[:split])
			synctest.Sleep(time.Second)
			k.writeRaw(frame[split:])
			if ack := k.readAck(); ack.RequestID != 7 || ack.Code != wire.CodeInvalidRequest {
				t.Fatalf("split after %d bytes: ack %+v", split, ack)
			}
		}
	})
}
