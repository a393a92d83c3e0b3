package flx

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/quic-go/quic-go"

	"felix/core"
	"felix/fanout"
	"felix/netio/memnet"
	"felix/netio/wire"
)

// onlyStream returns the server's single client stream.
func (f *fixture) onlyStream() *clientStream {
	f.t.Helper()
	var found *clientStream
	waitFor(f.t, "a stream", func() bool {
		for _, c := range f.server.connections() {
			c.mu.Lock()
			for st := range c.streams {
				found = st
			}
			c.mu.Unlock()
		}
		return found != nil
	})
	return found
}

// queueResponseBytes queues n bytes of responses on st, and reports whether the write blocks.
func (f *fixture) queueResponseBytes(st *clientStream, n int) (waiting bool) {
	f.t.Helper()
	result := make(chan bool, 1)
	err := st.conn.loop.PostOffCore(core.Func(func(*core.Loop) {
		st.writer.encodedResponses = append(st.writer.encodedResponses, make([]byte, n)...)
		st.writer.flush()
		result <- st.writer.writeBlocked
	}))
	if err != nil {
		f.t.Fatal(err)
	}
	return <-result
}

// The broker waits until earlier responses are in packets before it hands more to the transport,
// however large the client's receive window is.
func TestResponsesDoNotAccumulate(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	f.createStream("updates", 1, fanout.DropNew)
	k := f.connect().openAuthenticated()
	k.publish(batch(1, "updates", "", "x"))
	k.readAck()
	st := f.onlyStream()
	if f.queueResponseBytes(st, 60<<10) {
		t.Error("the first responses wait although the peer has room for them")
	}
	if !f.queueResponseBytes(st, 4<<10) {
		t.Error("more responses are queued while earlier responses are unsent")
	}
	waitFor(t, "all of them to be sent", func() bool { return !f.queueResponseBytes(st, 0) })
}

func TestUnreadResponsesResetTheStream(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testUnreadResponsesResetTheStream)
}

func testUnreadResponsesResetTheStream(t *testing.T) {
	f := startServer(t, fixtureOptions{change: func(c *testConfig) { c.Limits.ResponseTimeout = 50 * time.Millisecond }})
	f.createStream("updates", 1, fanout.DropNew)
	p := f.connect()
	k := p.openAuthenticated()
	var reset *quic.StreamError
	for i := uint64(1); ; i++ { // never reads
		k.s.SetWriteDeadline(time.Now().Add(testTimeout))
		// rejected because of its name
		_, err := k.s.Write(wire.AppendPublish(nil, batch(i, strings.Repeat("n", 250), "", "x")))
		if errors.As(err, &reset) || f.tcp && err != nil {
			break
		}
		if err != nil {
			t.Fatalf("write %d: %v", i, err)
		}
	}
	p.assertAlive()
	waitFor(t, "its bytes to come back", func() bool { return f.stats().IngressBytes == 0 })
}
