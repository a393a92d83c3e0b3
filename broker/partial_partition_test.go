package broker

import (
	"context"
	"fmt"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"felix/client"
	"felix/netio/memnet"
	"felix/netio/sockets"
)

// A lossyNetwork discards the data that one broker sends to blockedAddr, or to any address.
type lossyNetwork struct {
	sockets.Network
	blockedAddr atomic.Value // string
	blocksAll   atomic.Bool
}

func (n *lossyNetwork) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := n.Network.DialContext(ctx, network, address)
	if tcp, ok := conn.(sockets.InMemoryTCPConn); ok {
		return &lossyConn{tcp, func() bool { return n.blocksAll.Load() || n.blockedAddr.Load() == address }}, nil
	}
	return conn, err
}

type lossyConn struct {
	sockets.InMemoryTCPConn
	isBlocked func() bool
}

func (c *lossyConn) Write(b []byte) (int, error) {
	if c.isBlocked() {
		return len(b), nil
	}
	return c.InMemoryTCPConn.Write(b)
}

func (c *lossyConn) TryWrite(b []byte) (int, error) {
	if c.isBlocked() {
		return len(b), nil
	}
	return c.InMemoryTCPConn.TryWrite(b)
}

// The client's entry broker is a, and b leads all lanes. The client reaches every broker.
func TestClientReachesALeaderThatItsEntryBrokerCannotReach(t *testing.T) {
	t.Parallel()
	for _, blocked := range []map[string]string{{"b": "a"}, {"a": "b"}, {"a": "b", "b": "a"}} {
		memnet.Run(t, fmt.Sprint(blocked), func(t *testing.T) { testPartialPartition(t, blocked) })
	}
}

func testPartialPartition(t *testing.T, blocked map[string]string) {
	f := newTestCluster(t)
	networks := map[string]*lossyNetwork{}
	for _, name := range []string{"a", "b", "c"} {
		networks[name] = &lossyNetwork{Network: memnet.For(t)}
		f.ctx = sockets.NewContext(f.ctx, networks[name])
		f.addNodes(name)
	}
	f.moveLeadersTo("b")
	c := f.dial("a")
	f.publishRange(c, 0, 1)
	visits := c.Cache("visits")
	f.must(errorOf(visits.Add(f.ctx, "home", 1, 0)))
	for _, node := range f.brokers["a"].ClusterReport().Nodes {
		for from, to := range blocked {
			if to == node.Name {
				networks[from].blockedAddr.Store(node.PeerAddr)
			}
		}
	}
	for round := 1; round <= 10; round++ {
		memnet.Advance(1600 * time.Millisecond) // long enough for the client to check an idle connection
		start := time.Now()
		f.publishRange(c, round, round+1)
		f.must(errorOf(visits.Add(f.ctx, "home", 1, 0)))
		f.must(errorOf(c.ReadPage(f.ctx, "orders", 0, 0, client.ReadOptions{})))
		f.wantRecords(c, round+1)
		if elapsed := memnet.Since(start); elapsed > time.Second {
			t.Fatalf("the requests of round %d took %v", round, elapsed)
		}
	}

	// A new client on another machine would normally send its first publish through the entry broker.
	f.shapeClientPath("a", memnet.Shape{Delay: 10 * time.Millisecond})
	start := time.Now()
	f.must(errorOf(f.dial("a").Publish(f.ctx, "orders", nil)))
	if elapsed := memnet.Since(start); elapsed > time.Second {
		t.Errorf("the first publish of a new client took %v", elapsed)
	}
}
