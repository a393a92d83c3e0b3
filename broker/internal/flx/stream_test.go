package flx

import (
	"bytes"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/service"
	"felix/fanout"
	"felix/netio/memnet"
	"felix/netio/wire"
)

// TestEndedStreamsReturnStreamCredit opens more streams in sequence than may be open at once. Each
// ends while its reader waits at a frame boundary.
func TestEndedStreamsReturnStreamCredit(t *testing.T) {
	f := startServer(t, fixtureOptions{change: func(c *testConfig) { c.Limits.Streams = 41 }})
	f.createStream("updates", 1, fanout.DropNew)
	p := f.connect()
	for i := range 100 {
		k := p.openAuthenticated()
		k.publish(batch(1, "updates", "", "x"))
		if a := k.readAck(); a.Failed {
			t.Fatalf("stream %d: %+v", i, a)
		}
		k.s.Close() // after the response, so the FIN arrives alone
		k.mustEnd()
	}
}

func TestUnauthenticatedStreamsWait(t *testing.T) { memnet.Test(t, testUnauthenticatedStreamsWait) }

func testUnauthenticatedStreamsWait(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	p := f.connect()
	served := p.openAuthenticated()
	var silent []*testStream
	for range maxPreauthStreams + 3 {
		k := p.open()
		k.writeRaw([]byte("F"))
		silent = append(silent, k)
	}
	last := p.open()
	last.send(authMessage())
	memnet.Advance(time.Second)
	served.send(&wire.Topology{})
	served.readMessage()
	if n := f.stats().Streams; n != 1+maxPreauthStreams {
		t.Errorf("%d streams are read, want the authenticated one and %d", n, maxPreauthStreams)
	}
	for _, k := range silent {
		k.s.Close()
	}
	if m, ok := last.readMessage().(*wire.AuthOK); !ok {
		t.Errorf("the last stream got the response %#v", m)
	}
}

func TestUnauthenticatedConnectionWithManyStreamsIsClosed(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	p := f.connect()
	var last *testStream
	for range 2 * maxStreamsWaitingUnauthenticated {
		last = p.open()
	}
	last.writeRaw([]byte("F")) // opens the earlier streams too
	waitFor(t, "the connection to be closed", func() bool { return f.listener.Memory().Stats().ConnectionsClosed > 0 })
}

// Errors do not repeat overlong names. Otherwise a client that does not read could make the broker
// buffer everything that it sent.
func TestLongNamesAreNotRepeated(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	p := f.connect()
	long := bytes.Repeat([]byte("ä"), 30_000)
	k := p.openAuthenticated()
	b := batch(1, "", "", "x")
	b.Stream = long
	k.publish(b)
	if a := k.readAck(); !a.Failed || a.Code != wire.CodeInvalidRequest || len(a.Message) > 1024 {
		t.Errorf("%s response has %d bytes", a.Code, len(a.Message))
	}
	b = batch(2, "updates", "", "x")
	b.Tenant = long
	k.publish(b)
	if a := k.readAck(); !a.Failed || a.Code != wire.CodeForbidden || len(a.Message) > 1024 {
		t.Errorf("%s response has %d bytes", a.Code, len(a.Message))
	}
	k.writeRaw(jsonFrame(`{"type":"` + string(long) + `"}`))
	if e := k.wantError(wire.CodeInvalidRequest); len(e.Message) > 1024 {
		t.Errorf("%d bytes about an unknown type", len(e.Message))
	}

	k = p.open()
	a := authMessage()
	a.TenantID = strings.Repeat("t", 129)
	k.send(a)
	k.wantError(wire.CodeInvalidRequest)
	k.mustEnd()

	st := &clientStream{session: &service.Session{Tenant: "t1"}}
	st.router.stream = st
	for _, scope := range []wire.Scope{{TenantID: "t1", Namespace: "default", Stream: string(long)}, {TenantID: "t1", Namespace: string(long)}, {TenantID: "t2"}} {
		st.router.setShardLayout(&wire.PublishWidth{Scope: scope, Shards: 1})
	}
	if len(st.router.layouts) > 0 {
		t.Errorf("%d widths remembered", len(st.router.layouts))
	}
}

func jsonFrame(body string) []byte {
	return append(wire.AppendHeader(nil, wire.Header{Length: uint32(len(body))}), body...)
}

// A publish stream receives no response that its client would not expect.
func TestPublishStreamReceivesOnlyAcks(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	f.createStream("updates", 4, fanout.DropNew)
	p := f.connect()
	k := p.openAuthenticated()
	k.writeRaw(jsonFrame(`{"type":"publish_width","tenant_id":"t1","namespace":"default","stream":"updates","shards":4,"routing":"a newer one"}`))
	k.publish(batch(1, "updates", "k", "x"))
	if a := k.readAck(); a.Failed || a.RequestID != 1 {
		t.Errorf("ack %+v", a)
	}
	// An acknowledged publish with a truncated request ID cannot be acknowledged, so the stream
	// ends.
	for _, flags := range []wire.Flags{0x0009, 0x8009} {
		k := p.openAuthenticated()
		k.writeRaw(append(wire.AppendHeader(nil, wire.Header{Flags: flags, Length: 2}), 0, 0))
		k.mustEnd()
	}
	p.assertAlive()
}
