package flx

import (
	"testing"
	"time"

	"felix/netio/flow"
	"felix/netio/memnet"
	"felix/netio/wire"
)

// The long poll runs on the goroutine that would otherwise read the end of a TCP connection.
func TestListWaitEndsWithItsConnection(t *testing.T) {
	memnet.Test(t, testListWaitEndsWithItsConnection)
}

func testListWaitEndsWithItsConnection(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	p := f.connect()
	pattern := wire.StreamPattern{TenantID: "t1", Namespace: "default", Pattern: "unused.*"}
	p.openAuthenticated().send(&wire.StreamListWait{StreamPattern: pattern})
	memnet.Advance(time.Second)
	p.close()
	memnet.Advance(wire.MaxStreamListWait / 4)
	if bytes := f.stats().Memory.Bytes[flow.MemoryConnections]; bytes != 0 {
		t.Errorf("the closed connection still holds %d bytes", bytes)
	}
}
