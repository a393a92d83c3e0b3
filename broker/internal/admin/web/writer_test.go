package web

import (
	"net"
	"net/netip"
	"testing"

	"felix/broker/internal/base/quota"
)

// A closeRecorder is a connection that only records whether it was closed.
type closeRecorder struct {
	net.Conn
	closed bool
}

func (c *closeRecorder) Close() error {
	c.closed = true
	return nil
}

func TestLargestHolderOfUnreadResponsesIsDisconnected(t *testing.T) {
	const budgetBytes = 12 << 20
	unread := unreadResponses{tenants: quota.NewTable(budgetBytes)}
	var conns [4]closeRecorder
	for i, owner := range []string{"quiet", "greedy", "greedy", "other"} {
		unread.add(&unreadWrite{conn: &conns[i], owner: owner, bytes: budgetBytes / unreadBudgetDivisor / 3})
	}
	quiet := unread.writes[0]
	if charged := quiet.tenant.Memory.TotalBytes(); charged != int64(quiet.bytes) {
		t.Errorf("%d bytes are charged for a write of %d bytes", charged, quiet.bytes)
	}
	for i, c := range conns {
		if c.closed != (i == 1) {
			t.Errorf("connection %d: closed is %v", i, c.closed)
		}
	}
}

func TestOneTenantCannotTakeAllEventStreams(t *testing.T) {
	var limiter eventStreamLimiter
	for host := range maxEventStreams {
		limiter.tryAcquire(eventStreamClient{"greedy", testHost(host / maxEventStreamsPerHost)})
	}
	if !limiter.tryAcquire(eventStreamClient{"quiet", testHost(0)}) ||
		!limiter.tryAcquire(eventStreamClient{OperatorOwner, testHost(0)}) {
		t.Errorf("others were rejected while these streams are open: %v", limiter.open)
	}
}

func testHost(number int) netip.Addr { return netip.AddrFrom4([4]byte{10, 0, 0, byte(number)}) }
