package flx

import (
	"bytes"
	"fmt"
	"slices"
	"testing"
	"time"

	"felix/core"
	"felix/fanout"
	"felix/netio/wire"
)

// openCalls is how many requests the broker has handed on and not answered.
func (f *fixture) openCalls() (n int64) {
	for _, in := range f.server.cores {
		c := &in.shared.calls
		n += int64(c[callHeld].Load() - c[callAnswered].Load() - c[callLost].Load())
	}
	return n
}

// calling opens a stream of a client that knows requests and replies.
func (p *peer) calling() *talk {
	p.f.t.Helper()
	k, a := p.open(), authMessage()
	a.ClientFeatures |= wire.FeatureCalls
	k.send(a)
	if ok, _ := k.message().(*wire.AuthOK); ok == nil || !ok.ServerFeatures.Has(wire.FeatureCalls) {
		p.f.t.Fatalf("the broker announces %+v", ok)
	}
	return k
}

func (k *talk) call(c wire.Call) {
	k.t.Helper()
	if c.Kind == wire.CallRequest || c.Kind == wire.CallServe {
		if c.Tenant == nil {
			c.Tenant = []byte("t1")
		}
		c.Namespace, c.Stream = []byte("default"), []byte("prices")
	}
	k.raw(wire.AppendCall(nil, &c))
}

// called reads a frame of the kind and returns it.
func (k *talk) called(kind wire.CallKind) wire.Call {
	k.t.Helper()
	h, body, err := readFrame(k.s)
	var c wire.Call
	if err == nil && h.Flags == wire.FlagCall {
		err = c.Parse(body)
	}
	if err != nil || c.Kind != kind {
		k.t.Fatalf("frame with flags %v, %+v, %s, %v, where a call of kind %d was due", h.Flags, c, body, err, kind)
	}
	return c
}

func (k *talk) refused(id uint64, code wire.Code, reason string) {
	k.t.Helper()
	if c := k.called(wire.CallFailure); c.ID != id || c.Code != code || string(c.Reason) != reason || c.Retry != code.DefaultRetry() {
		k.t.Errorf("refusal %+v %s, want request %d, %v %s", c, c.Payload, id, code, reason)
	}
}

// serving returns a stream of a connection of its own, once the broker knows that it serves.
func (f *fixture) serving(places uint32) *talk {
	f.t.Helper()
	before := f.responders()
	k := f.connect().calling()
	k.call(wire.Call{Kind: wire.CallServe, ID: 1, Limit: places})
	waitFor(f.t, "another one to serve", func() bool { return f.responders() == before+1 })
	return k
}

// responders counts those of the stream.
func (f *fixture) responders() (n int) {
	shard := f.catalog.Resolve([]byte("t1"), []byte("default"), []byte("prices")).Shards[0]
	f.onLoop(shard.Owner(), func(*core.Loop) {
		if s, ok := shard.Attached.(*responderPool); ok {
			n = len(s.responders)
		}
	})
	return n
}

// Requests go to those who serve in turn, wherever the three clients are connected.
func TestCallsInTurn(t *testing.T) {
	for _, cores := range []int{1, 3} {
		t.Run(fmt.Sprintf("cores=%d", cores), func(t *testing.T) {
			f := start(t, fixtureOptions{cores: cores})
			f.createStream("prices", 3, fanout.Block)
			caller := f.connect().calling()
			caller.call(wire.Call{Kind: wire.CallRequest, ID: 7})
			caller.refused(7, wire.CodeShardUnavailable, wire.ReasonNoServer)
			servers := []*talk{f.serving(4), f.serving(4), f.serving(4)}
			for i := range uint64(6) {
				caller.call(wire.Call{Kind: wire.CallRequest, ID: i, Payload: fmt.Append(nil, "how much ", i)})
				k := servers[i%3]
				q := k.called(wire.CallRequest)
				if string(q.Payload) != fmt.Sprint("how much ", i) || len(q.Stream) != 0 {
					t.Fatalf("request %d arrived as %+v", i, q)
				}
				servers[(i+1)%3].call(wire.Call{Kind: wire.CallReply, ID: q.ID, Payload: []byte("not asked")})
				k.call(wire.Call{Kind: wire.CallReply, ID: q.ID, Payload: fmt.Append(nil, i, " coins")})
				if a := caller.called(wire.CallReply); a.ID != i || string(a.Payload) != fmt.Sprint(i, " coins") {
					t.Fatalf("reply %+v to request %d", a, i)
				}
			}
		})
	}
}

func TestCallsThatFail(t *testing.T) {
	f := start(t, fixtureOptions{cores: 2})
	f.createStream("prices", 1, fanout.Block)
	caller, server := f.connect().calling(), f.serving(2)

	for _, kind := range []wire.CallKind{wire.CallRequest, wire.CallServe} {
		caller.call(wire.Call{Kind: kind, ID: 8, Limit: 1, Tenant: []byte("other")})
		caller.refused(8, wire.CodeForbidden, "")
	}
	caller.call(wire.Call{Kind: wire.CallRequest, ID: 1, Payload: make([]byte, wire.MaxCallBytes+1)})
	caller.refused(1, wire.CodeInvalidRequest, "")
	caller.call(wire.Call{Kind: wire.CallReply, ID: 1})
	caller.wantError(wire.CodeInvalidRequest)

	// In its own words, and not in those of the broker.
	caller.call(wire.Call{Kind: wire.CallRequest, ID: 2})
	q := server.called(wire.CallRequest)
	server.call(wire.Call{Kind: wire.CallFailure, ID: q.ID, Code: wire.CodeNotFound, Reason: []byte("x"), Payload: []byte("no such thing")})
	if a := caller.called(wire.CallFailure); a.Code != 0 || len(a.Reason) != 0 || string(a.Payload) != "no such thing" {
		t.Errorf("the server's refusal is %+v", a)
	}

	// Whoever has waited long enough learns it; the place stays taken until the reply, which nobody gets.
	caller.call(wire.Call{Kind: wire.CallRequest, ID: 3, Limit: 1})
	late := server.called(wire.CallRequest)
	caller.refused(3, wire.CodeUnacknowledged, "")
	caller.call(wire.Call{Kind: wire.CallRequest, ID: 4})
	held := server.called(wire.CallRequest)
	caller.call(wire.Call{Kind: wire.CallRequest, ID: 5})
	caller.refused(5, wire.CodeOverloaded, "")
	server.call(wire.Call{Kind: wire.CallReply, ID: late.ID})
	server.call(wire.Call{Kind: wire.CallReply, ID: held.ID})
	if a := caller.called(wire.CallReply); a.ID != 4 {
		t.Errorf("reply to %d, want 4", a.ID)
	}

	// A server that goes leaves nobody waiting.
	caller.call(wire.Call{Kind: wire.CallRequest, ID: 6})
	server.called(wire.CallRequest)
	server.s.Close()
	caller.refused(6, wire.CodeUnacknowledged, "")
	caller.call(wire.Call{Kind: wire.CallRequest, ID: 7})
	caller.refused(7, wire.CodeShardUnavailable, wire.ReasonNoServer)

	// Nor does a caller that goes hold anything up.
	server = f.serving(2)
	gone := f.connect()
	gone.calling().call(wire.Call{Kind: wire.CallRequest, ID: 1})
	q = server.called(wire.CallRequest)
	gone.close()
	waitFor(t, "the caller to be forgotten", func() bool { return len(f.server.connections()) < 4 })
	server.call(wire.Call{Kind: wire.CallReply, ID: q.ID})
	caller.call(wire.Call{Kind: wire.CallRequest, ID: 8})
	server.call(wire.Call{Kind: wire.CallReply, ID: server.called(wire.CallRequest).ID})
	caller.called(wire.CallReply)
}

// Who serves a stream that is deleted, or a broker that ends, is told, and its replies still arrive.
func TestServersAreDismissed(t *testing.T) {
	f := start(t, fixtureOptions{cores: 2})
	f.createStream("prices", 1, fanout.Block)
	for _, code := range []wire.Code{wire.CodeNotFound, wire.CodeDraining} {
		caller, server := f.connect().calling(), f.serving(2)
		caller.call(wire.Call{Kind: wire.CallRequest, ID: 1})
		q := server.called(wire.CallRequest)
		drained := make(chan error, 1)
		if code == wire.CodeNotFound {
			if err := f.catalog.DeleteStream(t.Context(), "t1", "default", "prices"); err != nil {
				t.Fatal(err)
			}
		} else {
			go func() { drained <- f.server.Drain(t.Context()) }()
		}
		server.refused(1, code, "")
		if code == wire.CodeDraining {
			busy := 0
			for _, c := range f.server.connections() {
				if c.busy(t.Context()) {
					busy++
				}
			}
			if busy != 2 {
				t.Errorf("the broker waits for %d connections, want the caller's and the server's", busy)
			}
			caller.call(wire.Call{Kind: wire.CallRequest, ID: 2})
			caller.refused(2, code, "")
		}
		server.call(wire.Call{Kind: wire.CallReply, ID: q.ID, Payload: []byte("3")})
		if a := caller.called(wire.CallReply); string(a.Payload) != "3" {
			t.Errorf("reply %+v", a)
		}
		server.s.Close()
		server.mustEnd()
		if code == wire.CodeNotFound {
			f.createStream("prices", 1, fanout.Block)
			continue
		}
		caller.mustEnd()
		if err := <-drained; err != nil {
			t.Error(err)
		}
	}
}

// What waits for a server that does not read is bounded; who asks for more is told, and nothing of it is kept.
func TestServerThatDoesNotRead(t *testing.T) {
	f := start(t, fixtureOptions{cores: 1})
	f.createStream("prices", 1, fanout.Block)
	caller := f.connect().calling()
	f.serving(1024)
	data := bytes.Repeat([]byte("x"), wire.MaxCallBytes)
	const n = 16 // of 1 MiB each, where its window, a write under way and 4 MiB are taken
	for i := range uint64(n) {
		caller.call(wire.Call{Kind: wire.CallRequest, ID: i, Payload: data})
	}
	caller.called(wire.CallFailure)
	if held := f.server.calls.Held(); held > 2*callStreamBytes {
		t.Errorf("%d bytes wait for one server", held)
	}
}

// TestTooManyCalls asks for more than a connection may: the rest waits and holds no memory, which replies need.
func TestTooManyCalls(t *testing.T) {
	f := start(t, fixtureOptions{change: func(c *testConfig) { c.Limits.Calls = 2 }})
	f.createStream("prices", 1, fanout.Block)
	servers := []*talk{f.serving(2), f.serving(2)}
	caller := f.connect().calling()
	var all []byte
	for id := range uint64(3) {
		all = wire.AppendCall(all, &wire.Call{
			Kind: wire.CallRequest, ID: id, Tenant: []byte("t1"), Namespace: []byte("default"), Stream: []byte("prices"),
		})
	}
	caller.raw(all)
	waitFor(t, "the caller's reader to wait", func() bool {
		waits := func(c *conn) bool { return c.calls.Waiting() == 1 }
		return slices.ContainsFunc(f.server.connections(), waits) && f.server.Stats().IngressBytes == 0
	})
	caller.call(wire.Call{Kind: wire.CallRequest, ID: 3})
	for i := range 4 {
		k := servers[i%2]
		k.call(wire.Call{Kind: wire.CallReply, ID: k.called(wire.CallRequest).ID})
		caller.called(wire.CallReply)
	}
}

// TestRefusedServersThatDoNotRead has a client refused on and on that reads no answer: it is not read either.
func TestRefusedServersThatDoNotRead(t *testing.T) {
	f := start(t, fixtureOptions{})
	p := f.connect()
	k := p.calling()
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		refused := wire.AppendCall(nil, &wire.Call{Kind: wire.CallServe})
		for all := bytes.Repeat(refused, 1000); ; {
			if _, err := k.s.Write(all); err != nil {
				return
			}
		}
	}()
	waitFor(t, "its reader to wait", func() bool { return f.server.connections()[0].calls.Waiting() == 1 })
	p.close()
	<-stopped
}

// TestManyOpenCalls has the loop look for requests whose time is over while there are many: not without end.
func TestManyOpenCalls(t *testing.T) {
	f := start(t, fixtureOptions{cores: 1})
	f.onLoop(0, func(l *core.Loop) {
		const n = 10_000
		r := &responder{open: make(map[uint64]openCall)}
		for i := range uint64(n) {
			r.open[i] = openCall{}
		}
		s := &responderPool{responders: []*responder{r}}
		s.onTimer(l)
		s.watch(l, l.Now())
		if pause := s.due - l.Now(); pause != n*time.Microsecond {
			t.Errorf("it looks again after %v", pause)
		}
		l.Disarm(&s.timer)
	})
}
