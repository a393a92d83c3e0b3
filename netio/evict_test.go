package netio

import (
	"crypto/tls"
	"testing"

	"felix/netio/flow"
	"felix/netio/memnet"
)

// idler is a Handler that sends each connection to a channel and returns when the connection ends.
type idler struct {
	greeter
	conns chan *Conn
}

func (h idler) ServeConn(c *Conn) {
	h.conns <- c
	<-c.Context().Done()
}

// connect opens a connection over the in-memory network and returns the server's side of it.
func (h idler) connect(t *testing.T, s *Server) *Conn {
	t.Helper()
	raw, err := memnet.For(t).DialContext(t.Context(), "tcp", s.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { raw.Close() })
	client := tls.Client(raw, &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"test/1"}})
	if err := client.Handshake(); err != nil {
		t.Fatal(err)
	}
	return <-h.conns
}

func TestGrowthDuringEvictionDoesNotHarmAnotherTenant(t *testing.T) {
	memnet.Test(t, testGrowthDuringEvictionDoesNotHarmAnotherTenant)
}

func testGrowthDuringEvictionDoesNotHarmAnotherTenant(t *testing.T) {
	process := flow.NewMeter(0)
	largeTenant, smallTenant := process.NewChild(), process.NewChild()
	handler := idler{conns: make(chan *Conn)}
	var large *Conn
	s := startServer(t, func(c *Config) {
		c.Network = memnet.For(t)
		c.Handler = handler
		c.Memory = NewMemory(MemoryConfig{
			Process: process,
			Limit:   flow.NewMemoryLimit(process, 128<<20, func() bool { return true }),
			OnEvict: func(*flow.Meter) string {
				// A request is charged after the evictor has measured the connections.
				large.Meter(largeTenant).Add(flow.MemoryConnections, 120<<20)
				return "large"
			},
		})
	})
	large = handler.connect(t, s)
	small := handler.connect(t, s)
	large.Meter(largeTenant).Add(flow.MemoryConnections, 100<<20)
	small.Meter(smallTenant).Add(flow.MemoryConnections, 4<<20)

	s.evict()
	if large.Context().Err() == nil {
		t.Error("the connection of the large tenant stays open")
	}
	if small.Context().Err() != nil {
		t.Error("the connection of the small tenant was closed")
	}
}

func TestTenantWithoutConnectionsDoesNotHarmSmallerTenants(t *testing.T) {
	for name, test := range map[string]struct {
		stateMiB, unconnectedMiB, connectedMiB int64
		isClosed                               bool
	}{
		"smaller tenant":            {0, 120, 4, false},
		"larger tenant":             {40, 35, 40, true},
		"over the limit on its own": {0, 130, 120, true},
	} {
		memnet.Run(t, name, func(t *testing.T) {
			process := flow.NewMeter(0)
			handler := idler{conns: make(chan *Conn)}
			s := startServer(t, func(c *Config) {
				c.Network = memnet.For(t)
				c.Handler = handler
				c.Memory = NewMemory(MemoryConfig{
					Process: process,
					Limit:   flow.NewMemoryLimit(process, 128<<20, func() bool { return true }),
				})
			})
			conn := handler.connect(t, s)
			conn.Meter(process.NewChild()).Add(flow.MemoryConnections, test.connectedMiB<<20)
			process.NewChild().Add(flow.MemoryResponses, test.unconnectedMiB<<20)
			process.Add(flow.MemoryKeys, test.stateMiB<<20)

			s.evict()
			if isClosed := conn.Context().Err() != nil; isClosed != test.isClosed {
				t.Errorf("the connection is closed: got %v, want %v", isClosed, test.isClosed)
			}
		})
	}
}
