// Package clienttest runs a real broker inside a Go test.
//
// Run starts an isolated broker on a free port of 127.0.0.1, with its own certificate and temporary
// data directory. Broker.Client connects a client to it. When the test ends, the clients are closed
// first and then the broker.
//
//	func TestOrders(t *testing.T) {
//		c := clienttest.Run(t).Client()
//		_, err := c.Publish(t.Context(), "orders", []byte("hello"))
//		...
//	}
//
// As on any broker, the first publish creates a stream with one shard. To subscribe before that, or
// to choose other settings, call Broker.Stream or CreateStream. The broker runs in the test's process
// and stops all its goroutines during cleanup, so goroutine leak checks work.
//
// The broker runs on Linux and macOS. On Windows, Run skips the test.
package clienttest

import (
	"context"
	"testing"
	"time"

	"felix/affinity/platform"
	"felix/broker"
	"felix/broker/brokertest"
	"felix/client"
	"felix/netio/memnet"
)

// A Broker is a running broker that is closed when its test ends. Client and Stream must be called
// from the test's goroutine, because they may call t.Fatal. All other methods are safe for
// concurrent use.
type Broker struct {
	*broker.Broker
	t testing.TB
}

// startTimeout limits the time to start the broker, connect a client or create a stream.
const startTimeout = 30 * time.Second

// Run starts a broker and closes it when the test ends. Each configure function may modify the
// configuration, which starts as the zero value and listens on a free loopback port. Run fails the
// test if the broker cannot be started or closed, and skips the test on a platform that cannot run
// a broker.
func Run(t testing.TB, configure ...func(*broker.Config)) *Broker {
	t.Helper()
	if err := platform.CheckBrokerSupport(); err != nil {
		t.Skipf("clienttest: %v", err)
	}
	var config broker.Config
	for _, f := range configure {
		f(&config)
	}
	ctx, cancel := context.WithTimeout(memnet.Context(t), startTimeout)
	defer cancel()
	b, err := brokertest.Start(ctx, config)
	if err != nil {
		t.Fatalf("clienttest: start broker: %v", err)
	}
	t.Cleanup(func() {
		if err := b.Close(); err != nil {
			t.Errorf("clienttest: close broker: %v", err)
		}
	})
	return &Broker{Broker: b, t: t}
}

// Client returns a connected client that trusts the broker's certificate and is configured with
// opts. The client is closed when the test ends. Client fails the test if it cannot connect.
func (b *Broker) Client(opts ...client.Option) *client.Client {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(memnet.Context(b.t), startTimeout)
	defer cancel()
	opts = append([]client.Option{client.WithCAFile(b.CAFile())}, opts...)
	c, err := client.Dial(ctx, b.Addr().String(), opts...)
	if err != nil {
		b.t.Fatalf("clienttest: connect to broker: %v", err)
	}
	b.t.Cleanup(func() {
		if err := c.Close(); err != nil {
			b.t.Errorf("clienttest: close client: %v", err)
		}
	})
	return c
}

// Stream creates an in-memory stream with the given shard count in the default tenant and
// namespace, or fails the test. To avoid dropping records, a full subscriber queue blocks
// publishers for up to 5 s.
func (b *Broker) Stream(name string, shards int) {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()
	err := b.CreateStream(ctx, broker.StreamConfig{
		Tenant:    broker.DefaultName,
		Namespace: broker.DefaultName,
		Name:      name,
		Shards:    uint32(shards),
		InMemory:  true,
		OnSlow:    broker.Block,
	})
	if err != nil {
		b.t.Fatalf("clienttest: create stream %q: %v", name, err)
	}
}
