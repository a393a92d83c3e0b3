package flx

import (
	"crypto/tls"
	"net"
	"testing"

	"felix/core"
)

// A withholdingConn sends only the first half of a write while withholds is set.
type withholdingConn struct {
	net.Conn
	withholds bool
	withheld  []byte
}

func (c *withholdingConn) Write(b []byte) (int, error) {
	if !c.withholds {
		return c.Conn.Write(b)
	}
	c.withheld = append(c.withheld, b[len(b)/2:]...)
	_, err := c.Conn.Write(b[:len(b)/2])
	return len(b), err
}

// countStreamsReadByLoop returns the number of client streams that core 0 has read itself.
func (f *fixture) countStreamsReadByLoop() int {
	streams, result := f.server.authenticatedStreams(), make(chan int)
	f.server.coreGroup.Loop(0).PostOffCore(core.Func(func(*core.Loop) {
		count := 0
		for _, st := range streams {
			if st.writer.isReadByLoop {
				count++
			}
		}
		result <- count
	}))
	return <-result
}

func TestHalfATLSRecordDoesNotBlockTheLoop(t *testing.T) {
	for _, pinned := range []bool{false, true} {
		f := startServer(t, fixtureOptions{cores: 1, pinned: pinned})
		f.tcp = true
		raw, err := net.Dial("tcp", f.server.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer raw.Close()
		socket := &withholdingConn{Conn: raw}
		secure := tls.Client(socket, &tls.Config{RootCAs: f.roots, ServerName: "localhost"})
		stalled := &testStream{t: t, s: secure, p: f.connect()}
		stalled.send(authMessage())
		stalled.readMessage()
		other := f.connect().openAuthenticated()
		publish := func(k *testStream) {
			k.publish(batch(1, "updates", "", "x"))
			k.readAck()
		}
		waitFor(t, "the loop to read both streams", func() bool {
			publish(stalled)
			publish(other)
			return f.countStreamsReadByLoop() == 2
		})

		socket.withholds = true
		stalled.publish(batch(2, "updates", "", "late"))
		for range 20 {
			publish(other)
		}
		if _, err := raw.Write(socket.withheld); err != nil {
			t.Fatal(err)
		}
		if ack := stalled.readAck(); ack.RequestID != 2 {
			t.Errorf("pinned is %v: got %+v, want the ack of the delayed publish", pinned, ack)
		}
	}
}
