package flx

import (
	"bytes"
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/quic-go/quic-go"

	"felix/fanout"
	"felix/netio"
	"felix/netio/memnet"
	"felix/netio/wire"
)

func TestDrainRespondsToAcceptedPublishes(t *testing.T) {
	// The linger time discards unread responses, and a busy machine can delay the client for any time. The test
	// therefore ends the linger itself, once the client has read the end of its stream.
	f := startServer(t, fixtureOptions{cores: 2, change: func(c *testConfig) { c.DrainLinger = time.Minute }})
	lingerCtx, endLinger := context.WithCancel(t.Context())
	defer endLinger()
	f.createStream("updates", 8, fanout.DropNew)
	p := f.connect()
	k := p.openAuthenticated()
	idle := p.openAuthenticated()
	var acked atomic.Int64
	read := make(chan struct{})
	go func() {
		defer close(read)
		defer endLinger()
		for {
			h, body, err := readFrame(k.s)
			if err != nil {
				return
			}
			var a wire.Ack
			if err := a.Parse(h.Flags, body); err != nil || a.Failed {
				t.Errorf("ack %+v, %v", a, err)
			}
			acked.Add(1)
		}
	}()
	stop := make(chan struct{})
	sending := make(chan struct{})
	go func() {
		defer close(sending)
		for i := uint64(1); ; i++ {
			select {
			case <-stop:
				return
			default:
			}
			if _, err := k.s.Write(wire.AppendPublish(nil, batch(i, "updates", "key", "payload"))); err != nil {
				return
			}
		}
	}()
	waitFor(t, "load", func() bool { return acked.Load() > 1000 })
	if err := f.server.Drain(lingerCtx); err != nil && !errors.Is(err, context.Canceled) {
		t.Fatalf("Drain: %v", err)
	}
	close(stop)
	<-sending
	<-read
	// Exactly the appended publishes were acknowledged.
	if s := f.stats(); int64(s.Batches) != acked.Load() {
		t.Errorf("%d frames appended, %d acknowledged", s.Batches, acked.Load())
	}
	p.awaitEnd()
	var closed *quic.ApplicationError
	if _, err := idle.s.Read(make([]byte, 1)); err == nil {
		t.Error("an idle stream outlived the drain")
	}
	if f.tcp {
		return // TestGoodbye covers TCP
	}
	if err := context.Cause(p.conn.Context()); !errors.As(err, &closed) || netio.CloseCode(closed.ErrorCode) != netio.CloseShutdown {
		t.Errorf("connection closed with %v, want code 0", err)
	}
}

func TestDrainRejectsNewStreams(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	p := f.connect()
	p.openAuthenticated()
	f.server.draining.Store(true)
	k := p.open()
	k.send(authMessage())
	k.wantError(wire.CodeDraining)
	k.mustEnd()
}

func TestDrainDoesNotWaitForAPeerThatDoesNotRead(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testDrainDoesNotWaitForAPeerThatDoesNotRead)
}

func testDrainDoesNotWaitForAPeerThatDoesNotRead(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	f.createStream("updates", 1, fanout.DropNew)
	p := f.connect()
	k := p.openAuthenticated()
	// The responses exceed the client's window and are never read, so the writer blocks.
	st := f.onlyStream()
	go func() {
		for i := uint64(1); ; i++ {
			b := batch(i, "updates", "", "x")
			b.Stream = bytes.Repeat([]byte("n"), 100) // the error message repeats the name
			if _, err := k.s.Write(wire.AppendPublish(nil, b)); err != nil {
				return
			}
		}
	}()
	waitFor(t, "a full window", func() bool { return st.outbox.ackedPublishWindow.Full() && f.queueResponseBytes(st, 0) })
	start := time.Now()
	if err := f.server.Drain(t.Context()); err != nil {
		t.Fatalf("Drain: %v", err)
	}
	memnet.CheckElapsed(t, "Drain returned", start, f.server.config.DrainLinger)
	p.awaitEnd()
}
