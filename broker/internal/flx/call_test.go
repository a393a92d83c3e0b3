package flx

import (
	"bytes"
	"fmt"
	"slices"
	"testing"
	"time"

	"felix/broker/internal/shard"
	"felix/core"
	"felix/fanout"
	"felix/netio/memnet"
	"felix/netio/wire"
)

// callsInFlight returns the number of dispatched calls that have no result yet.
func (f *fixture) callsInFlight() (n int64) {
	for _, cs := range f.server.cores {
		c := &cs.sharedCounters.calls
		n += int64(c[callDispatched].Load() - c[callReplied].Load() - c[callOutcomeUnknown].Load())
	}
	return n
}

// openCaller opens a stream that offers request-reply calls.
func (p *peer) openCaller() *testStream {
	p.f.t.Helper()
	k, a := p.open(), authMessage()
	a.ClientFeatures |= wire.FeatureRequestReply
	k.send(a)
	if ok, _ := k.readMessage().(*wire.AuthOK); ok == nil || !ok.ServerFeatures.Has(wire.FeatureRequestReply) {
		p.f.t.Fatalf("the broker announces %+v", ok)
	}
	return k
}

func (k *testStream) sendCall(c wire.Call) {
	k.t.Helper()
	if c.Kind == wire.CallRequest || c.Kind == wire.CallServe {
		if c.Tenant == nil {
			c.Tenant = []byte("t1")
		}
		c.Namespace, c.Stream = []byte("default"), []byte("prices")
	}
	k.writeRaw(wire.AppendCall(nil, &c))
}

// readCall reads a call frame of the given kind.
func (k *testStream) readCall(kind wire.CallKind) wire.Call {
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

func (k *testStream) wantCallFailure(id uint64, code wire.Code, reason string) {
	k.t.Helper()
	if c := k.readCall(wire.CallFailure); c.ID != id || c.Code != code || string(c.Reason) != reason || c.Retry != code.DefaultRetry() {
		k.t.Errorf("rejection %+v %s, want request %d, %v %s", c, c.Payload, id, code, reason)
	}
}

// startResponder opens a responder on a new connection, and waits until the broker has registered
// it.
func (f *fixture) startResponder(places uint32) *testStream {
	f.t.Helper()
	before := f.responders()
	k := f.connect().openCaller()
	k.sendCall(wire.Call{Kind: wire.CallServe, ID: 1, Limit: places})
	waitFor(f.t, "another one to serve", func() bool { return f.responders() == before+1 })
	return k
}

// responders returns the number of responders in the stream's pool.
func (f *fixture) responders() (n int) {
	first := f.catalog.Streams.Resolve([]byte("t1"), []byte("default"), []byte("prices")).Shards()[0]
	f.onLoop(first.Owner(), func(*core.Loop) {
		if s, ok := first.Attachments[shard.CallService].(*responderPool); ok {
			n = len(s.responders)
		}
	})
	return n
}

// Calls are distributed round-robin, whichever cores the three clients are connected to.
func TestCallsAreDistributedRoundRobin(t *testing.T) {
	for _, cores := range []int{1, 3} {
		t.Run(fmt.Sprintf("cores=%d", cores), func(t *testing.T) {
			f := startServer(t, fixtureOptions{cores: cores})
			f.createStream("prices", 3, fanout.Block)
			caller := f.connect().openCaller()
			caller.sendCall(wire.Call{Kind: wire.CallRequest, ID: 7})
			caller.wantCallFailure(7, wire.CodeShardUnavailable, wire.ReasonNoServer)
			servers := []*testStream{f.startResponder(4), f.startResponder(4), f.startResponder(4)}
			for i := range uint64(6) {
				caller.sendCall(wire.Call{Kind: wire.CallRequest, ID: i, Payload: fmt.Append(nil, "how much ", i)})
				k := servers[i%3]
				q := k.readCall(wire.CallRequest)
				if string(q.Payload) != fmt.Sprint("how much ", i) || len(q.Stream) != 0 {
					t.Fatalf("request %d arrived as %+v", i, q)
				}
				servers[(i+1)%3].sendCall(wire.Call{Kind: wire.CallReply, ID: q.ID, Payload: []byte("not asked")})
				k.sendCall(wire.Call{Kind: wire.CallReply, ID: q.ID, Payload: fmt.Append(nil, i, " coins")})
				if a := caller.readCall(wire.CallReply); a.ID != i || string(a.Payload) != fmt.Sprint(i, " coins") {
					t.Fatalf("reply %+v to request %d", a, i)
				}
			}
		})
	}
}

func TestCallsThatFail(t *testing.T) { memnet.Test(t, testCallsThatFail) }

func testCallsThatFail(t *testing.T) {
	f := startServer(t, fixtureOptions{cores: 2})
	f.createStream("prices", 1, fanout.Block)
	caller, server := f.connect().openCaller(), f.startResponder(2)

	for _, kind := range []wire.CallKind{wire.CallRequest, wire.CallServe} {
		caller.sendCall(wire.Call{Kind: kind, ID: 8, Limit: 1, Tenant: []byte("other")})
		caller.wantCallFailure(8, wire.CodeForbidden, "")
	}
	caller.sendCall(wire.Call{Kind: wire.CallRequest, ID: 1, Payload: make([]byte, wire.MaxCallBytes+1)})
	caller.wantCallFailure(1, wire.CodeInvalidRequest, "")
	caller.sendCall(wire.Call{Kind: wire.CallReply, ID: 1})
	caller.wantError(wire.CodeInvalidRequest)

	// A responder's failure keeps its message, but cannot carry a broker error code.
	caller.sendCall(wire.Call{Kind: wire.CallRequest, ID: 2})
	q := server.readCall(wire.CallRequest)
	server.sendCall(wire.Call{Kind: wire.CallFailure, ID: q.ID, Code: wire.CodeNotFound, Reason: []byte("x"), Payload: []byte("no such thing")})
	if a := caller.readCall(wire.CallFailure); a.Code != 0 || len(a.Reason) != 0 || string(a.Payload) != "no such thing" {
		t.Errorf("the server's rejection is %+v", a)
	}

	// The caller is notified of a timeout. The call uses capacity until its reply, which is
	// dropped.
	start := time.Now()
	caller.sendCall(wire.Call{Kind: wire.CallRequest, ID: 3, Limit: 700})
	timeout := server.readCall(wire.CallRequest)
	caller.wantCallFailure(3, wire.CodeUnacknowledged, "")
	memnet.CheckElapsed(t, "the call timed out", start, 700*time.Millisecond)
	caller.sendCall(wire.Call{Kind: wire.CallRequest, ID: 4})
	held := server.readCall(wire.CallRequest)
	caller.sendCall(wire.Call{Kind: wire.CallRequest, ID: 5})
	caller.wantCallFailure(5, wire.CodeOverloaded, "")
	server.sendCall(wire.Call{Kind: wire.CallReply, ID: timeout.ID})
	server.sendCall(wire.Call{Kind: wire.CallReply, ID: held.ID})
	if a := caller.readCall(wire.CallReply); a.ID != 4 {
		t.Errorf("reply to %d, want 4", a.ID)
	}

	// When a responder disconnects, its callers get an error.
	caller.sendCall(wire.Call{Kind: wire.CallRequest, ID: 6})
	server.readCall(wire.CallRequest)
	server.s.Close()
	caller.wantCallFailure(6, wire.CodeUnacknowledged, "")
	caller.sendCall(wire.Call{Kind: wire.CallRequest, ID: 7})
	caller.wantCallFailure(7, wire.CodeShardUnavailable, wire.ReasonNoServer)

	// A caller that disconnects does not block the responder.
	server = f.startResponder(2)
	gone := f.connect()
	gone.openCaller().sendCall(wire.Call{Kind: wire.CallRequest, ID: 1})
	q = server.readCall(wire.CallRequest)
	gone.close()
	waitFor(t, "the caller to be forgotten", func() bool { return len(f.server.connections()) < 4 })
	server.sendCall(wire.Call{Kind: wire.CallReply, ID: q.ID})
	caller.sendCall(wire.Call{Kind: wire.CallRequest, ID: 8})
	server.sendCall(wire.Call{Kind: wire.CallReply, ID: server.readCall(wire.CallRequest).ID})
	caller.readCall(wire.CallReply)
}

// A responder is notified when its stream is deleted or the broker drains, and its replies are
// still delivered.
func TestRespondersLeaveOnDeleteAndDrain(t *testing.T) {
	f := startServer(t, fixtureOptions{cores: 2})
	f.createStream("prices", 1, fanout.Block)
	for _, code := range []wire.Code{wire.CodeNotFound, wire.CodeDraining} {
		caller, server := f.connect().openCaller(), f.startResponder(2)
		caller.sendCall(wire.Call{Kind: wire.CallRequest, ID: 1})
		q := server.readCall(wire.CallRequest)
		drained := make(chan error, 1)
		if code == wire.CodeNotFound {
			if err := f.catalog.Streams.Delete(t.Context(), "t1", "default", "prices"); err != nil {
				t.Fatal(err)
			}
		} else {
			go func() { drained <- f.server.Drain(t.Context()) }()
		}
		server.wantCallFailure(1, code, "")
		if code == wire.CodeDraining {
			busy := 0
			for _, c := range f.server.connections() {
				if c.hasPendingWork(t.Context()) {
					busy++
				}
			}
			if busy != 2 {
				t.Errorf("the broker waits for %d connections, want the caller's and the server's", busy)
			}
			caller.sendCall(wire.Call{Kind: wire.CallRequest, ID: 2})
			caller.wantCallFailure(2, code, "")
		}
		server.sendCall(wire.Call{Kind: wire.CallReply, ID: q.ID, Payload: []byte("3")})
		if a := caller.readCall(wire.CallReply); string(a.Payload) != "3" {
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

// The requests queued for a responder that does not read are limited. Further calls fail and are
// not retained.
func TestCallsToStalledResponderAreLimited(t *testing.T) {
	memnet.Test(t, testCallsToStalledResponderAreLimited)
}

func testCallsToStalledResponderAreLimited(t *testing.T) {
	f := startServer(t, fixtureOptions{cores: 1})
	f.createStream("prices", 1, fanout.Block)
	caller := f.connect().openCaller()
	f.startResponder(1024)
	data := bytes.Repeat([]byte("x"), wire.MaxCallBytes)
	const n = 16 // 1 MiB each: more than the window, a blocked write and the 4 MiB limit
	for i := range uint64(n) {
		caller.sendCall(wire.Call{Kind: wire.CallRequest, ID: i, Payload: data})
	}
	caller.readCall(wire.CallFailure)
	if held := f.service.Budgets().Calls.Held(); held > 2*maxCallBytesPerStream {
		t.Errorf("%d bytes wait for one server", held)
	}
}

// Calls beyond the connection's limit wait without holding chunks, which the replies need.
func TestTooManyCalls(t *testing.T) { memnet.Test(t, testTooManyCalls) }

func testTooManyCalls(t *testing.T) {
	f := startServer(t, fixtureOptions{change: func(c *testConfig) { c.Limits.PendingRequests = 2 }})
	f.createStream("prices", 1, fanout.Block)
	servers := []*testStream{f.startResponder(2), f.startResponder(2)}
	caller := f.connect().openCaller()
	var all []byte
	for id := range uint64(3) {
		all = wire.AppendCall(all, &wire.Call{
			Kind: wire.CallRequest, ID: id, Tenant: []byte("t1"), Namespace: []byte("default"), Stream: []byte("prices"),
		})
	}
	caller.writeRaw(all)
	waitFor(t, "the caller's reader to wait", func() bool {
		waits := func(c *conn) bool { return c.pendingResponseBudget.WaiterCount() == 1 }
		return slices.ContainsFunc(f.server.connections(), waits) && f.stats().IngressBytes == 0
	})
	caller.sendCall(wire.Call{Kind: wire.CallRequest, ID: 3})
	for i := range 4 {
		k := servers[i%2]
		k.sendCall(wire.Call{Kind: wire.CallReply, ID: k.readCall(wire.CallRequest).ID})
		caller.readCall(wire.CallReply)
	}
}

// The broker stops reading from a client that does not read the errors for its serve frames.
func TestRejectedResponderGetsBackpressure(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testRejectedResponderGetsBackpressure)
}

func testRejectedResponderGetsBackpressure(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	p := f.connect()
	k := p.openCaller()
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		rejected := wire.AppendCall(nil, &wire.Call{Kind: wire.CallServe})
		for all := bytes.Repeat(rejected, 1000); ; {
			if _, err := k.s.Write(all); err != nil {
				return
			}
		}
	}()
	waitFor(t, "its reader to wait", func() bool { return f.server.connections()[0].pendingResponseBudget.WaiterCount() == 1 })
	p.close()
	<-stopped
}

// With many calls in flight, the scan for expired calls must not monopolize the loop.
func TestCallExpiryScanIsRateLimited(t *testing.T) {
	f := startServer(t, fixtureOptions{cores: 1})
	f.onLoop(0, func(l *core.Loop) {
		const n = 10_000
		r := &responder{inFlightCalls: make(map[uint64]pendingCall)}
		for i := range uint64(n) {
			r.inFlightCalls[i] = pendingCall{}
		}
		s := &responderPool{responders: []*responder{r}}
		s.failExpiredCalls(l)
		s.armTimer(l, l.Now())
		if pause := s.timerDeadline - l.Now(); pause != n*time.Microsecond {
			t.Errorf("it looks again after %v", pause)
		}
		l.Disarm(&s.callTimeoutTimer)
	})
}
