package interop

import (
	"crypto/x509"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/unstable"
	"felix/client"
	"felix/client/clienttest"
)

// These tests run the Go client over a faulty network. Package client tests dropped, reset and
// stalled connections against a fake broker.

// A faultyPath is a broker behind a proxy. The broker has only a shared port, so clients cannot
// bypass the proxy.
type faultyPath struct {
	*Proxy
	t      *testing.T
	broker *clienttest.Broker
}

func newFaultyPath(t *testing.T, configure ...func(*broker.Config)) *faultyPath {
	t.Helper()
	b := clienttest.Run(t, append([]func(*broker.Config){func(c *broker.Config) { c.Cores = 1 }}, configure...)...)
	return &faultyPath{startProxy(t, anyPort, fmt.Sprint("127.0.0.1:", b.Addr().Port())), t, b}
}

// dial connects a client through the proxy. It is closed with the test, before the proxy.
func (p *faultyPath) dial(opts ...client.Option) *client.Client {
	p.t.Helper()
	// The broker deletes its CA file when it closes, and tests expect the client to dial after that.
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(p.broker.CertificatePEM())
	c, err := client.Dial(stepContext(p.t), p.Addr().String(), append([]client.Option{
		client.WithRootCAs(roots), client.WithTuning(client.Tuning{Backoff: 10 * time.Millisecond}),
	}, opts...)...)
	check(p.t, err)
	p.t.Cleanup(func() { check(p.t, c.Close()) })
	return c
}

// streams creates one stream of each kind and returns their names. Neither stream drops records.
func (p *faultyPath) streams() []string {
	p.t.Helper()
	for _, s := range []broker.StreamConfig{
		{Name: "memory", InMemory: true, OnSlow: broker.Block}, {Name: "durable", Durable: true},
	} {
		s.Tenant, s.Namespace = broker.DefaultName, broker.DefaultName
		check(p.t, p.broker.CreateStream(stepContext(p.t), s))
	}
	return []string{"memory", "durable"}
}

// An ackLog holds the acknowledged records of a single-shard stream, by offset.
type ackLog struct {
	t        *testing.T
	mu       sync.Mutex
	byOffset map[client.Offset]string
}

func newAckLog(t *testing.T) *ackLog { return &ackLog{t: t, byOffset: make(map[client.Offset]string)} }

// recordAck stores the result of a publish, which must have succeeded.
func (l *ackLog) recordAck(record string, ack client.Ack, err error) {
	l.t.Helper()
	l.mu.Lock()
	defer l.mu.Unlock()
	switch other, twice := l.byOffset[ack.Offset]; {
	case err != nil || !ack.HasOffset:
		l.t.Errorf("publish %q: %+v, %v", record, ack, err)
	case twice:
		l.t.Errorf("%q and %q are both acknowledged at offset %d", record, other, ack.Offset)
	default:
		l.byOffset[ack.Offset] = record
	}
}

// publish pipelines n records whose payloads contain label, and records their acks.
func (l *ackLog) publish(p *client.Publisher, label string, n int) {
	l.t.Helper()
	ctx := stepContext(l.t)
	under := make([]<-chan outcome, n)
	for i := range under {
		under[i] = startPublish(ctx, p, fmt.Appendf(nil, "%s %d", label, i))
	}
	for i, ended := range under {
		o := <-ended
		l.recordAck(fmt.Sprintf("%s %d", label, i), o.ack, o.err)
	}
}

// read reads the offsets from..to-1 and compares them with the acknowledged records.
func (l *ackLog) read(sub *client.Subscription, from, to client.Offset) {
	l.t.Helper()
	ctx := stepContext(l.t)
	got := make(map[client.Offset]string)
	for want := from; want < to; want++ {
		m, err := sub.Next(ctx)
		if err != nil || m.Offset != want {
			l.t.Fatalf("offset %d, %v; want offset %d", m.Offset, err, want)
		}
		got[want] = string(m.Data)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for offset, record := range got {
		if acked, ok := l.byOffset[offset]; ok && acked != record {
			l.t.Errorf("offset %d holds %q, acknowledged was %q", offset, record, acked)
		}
	}
}

// Under every datagram fault, each record is stored and delivered exactly once, at its acknowledged
// offset.
func TestPathFaults(t *testing.T) {
	const publishers, each = 3, 200
	const p = 0.05
	for _, tt := range []struct {
		name   string
		faults Faults
		struck func(c Counts) uint64
	}{
		{"loss", Faults{Loss: p}, func(c Counts) uint64 { return c.Lost }},
		{"duplication", Faults{Duplicate: p}, func(c Counts) uint64 { return c.Duplicated }},
		{"reordering", Faults{Reorder: p}, func(c Counts) uint64 { return c.Reordered }},
		{"corruption", Faults{Corrupt: p}, func(c Counts) uint64 { return c.Corrupted }},
		{"all", Faults{Loss: p, Duplicate: p, Reorder: p, Corrupt: p, Delay: time.Millisecond}, func(c Counts) uint64 {
			return min(c.Lost, c.Duplicated, c.Reordered, c.Corrupted, c.Delayed)
		}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			path := newFaultyPath(t)
			for i, stream := range path.streams() {
				path.Set(tt.faults)
				publisher, subscriber := path.dial(), path.dial()
				sub, err := subscriber.Subscribe(stepContext(t), stream, client.FromEarliest())
				check(t, err)
				acks := newAckLog(t)
				var wg sync.WaitGroup
				for i := range publishers {
					p, err := publisher.Publisher(stream)
					check(t, err)
					wg.Go(func() { acks.publish(p, fmt.Sprint(stream, " publisher ", i), each) })
				}
				acks.read(sub, 0, publishers*each)
				wg.Wait()
				if got := unstable.ReadStats(path.broker).PublishRecords; got != uint64(i+1)*publishers*each {
					t.Errorf("%s: the broker holds %d records, %d were published", stream, got, (i+1)*publishers*each)
				}
				again, err := subscriber.Subscribe(stepContext(t), stream, client.FromEarliest())
				check(t, err)
				// Read again, now that all acks are known.
				acks.read(again, 0, publishers*each)
				path.Set(Faults{})
			}
			path.Set(tt.faults)
			ctx, c := stepContext(t), path.dial()
			// Faults are random and may not have occurred yet.
			for s := path.Stats(); tt.struck(s.Up) == 0 || tt.struck(s.Down) == 0; s = path.Stats() {
				_, err := c.Publish(ctx, "memory", []byte("one more"))
				check(t, err)
			}
		})
	}
}

// Blocking one direction for 2 s loses neither connections nor records.
func TestPathBlockedOneWay(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		direction Direction
		blocked   func(s Stats) uint64
	}{
		{Up, func(s Stats) uint64 { return s.Up.Blocked }},
		{Down, func(s Stats) uint64 { return s.Down.Blocked }},
	} {
		t.Run(tt.direction.String(), func(t *testing.T) {
			t.Parallel()
			path := newFaultyPath(t)
			for _, stream := range path.streams() {
				publisher, subscriber := path.dial(), path.dial()
				sub, err := subscriber.Subscribe(stepContext(t), stream, client.FromEarliest())
				check(t, err)
				p, err := publisher.Publisher(stream)
				check(t, err)
				acks := newAckLog(t)
				acks.publish(p, "before", 10)
				acks.read(sub, 0, 10)
				accepted := unstable.ReadStats(path.broker).ConnectionsAccepted

				before := tt.blocked(path.Stats())
				over := make(chan struct{})
				path.Block(tt.direction)
				time.AfterFunc(2*time.Second, func() {
					path.Unblock()
					close(over)
				})
				acks.publish(p, "during", 10) // returns once the path is unblocked
				if tt.blocked(path.Stats()) == before {
					t.Error("no datagram was blocked")
				}
				<-over
				acks.publish(p, "after", 10)
				acks.read(sub, 10, 30)
				if now := unstable.ReadStats(path.broker).ConnectionsAccepted; now != accepted {
					t.Errorf("%d connections were accepted during the block", now-accepted)
				}
			}
		})
	}
}

// An outage longer than the idle timeout loses only the connections. Pending publishes are
// resolved, idempotent publishes are stored once, and the subscription resumes at its position.
func TestPathDead(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("waits for the idle timeout of 6 s")
	}
	for _, stream := range []string{"memory", "durable"} {
		t.Run(stream, func(t *testing.T) {
			t.Parallel()
			path := newFaultyPath(t)
			path.streams()
			publisher, subscriber := path.dial(), path.dial()
			sub, err := subscriber.Subscribe(stepContext(t), stream, client.FromEarliest())
			check(t, err)
			once, err := publisher.Publisher(stream)
			check(t, err)
			plain, err := publisher.Publisher(stream, client.AtMostOnce())
			check(t, err)
			acks := newAckLog(t)
			acks.publish(once, "before", 10)
			ack, err := plain.Publish(stepContext(t), []byte("plain before"))
			acks.recordAck("plain before", ack, err)
			acks.read(sub, 0, 11)
			stats := unstable.ReadStats(path.broker)

			path.Block()
			var wg sync.WaitGroup
			wg.Go(func() { acks.publish(once, "during", 10) })
			ctx := stepContext(t)
			var under []<-chan outcome
			for range 10 {
				under = append(under, startPublish(ctx, plain, []byte("plain during")))
			}
			for i, ended := range under {
				if o := <-ended; !errors.Is(o.err, client.ErrOutcomeUnknown) {
					t.Errorf("plain publish %d on a dead path: %v", i, o.err)
				}
			}
			dials := path.Stats().Up.Initials
			eventually(t, "the client to dial anew", func() bool { return path.Stats().Up.Initials > dials })
			eventually(t, "the broker to give the connections up", func() bool { return unstable.ReadStats(path.broker).Connections == 0 })
			path.Unblock()
			wg.Wait()
			acks.publish(once, "after", 10)
			acks.read(sub, 11, 31)
			now := unstable.ReadStats(path.broker)
			if now.ConnectionsAccepted < stats.ConnectionsAccepted+2 {
				t.Errorf("%d connections were accepted by now, %d before", now.ConnectionsAccepted, stats.ConnectionsAccepted)
			}
			if n := now.PublishRecords - stats.PublishRecords; n != 20 {
				t.Errorf("%d records were stored since the path died, want 20", n)
			}
		})
	}
}

// The client works on paths that carry only QUIC's minimum packet size, and with packets that
// exactly fit the path.
func TestPathSizeCaps(t *testing.T) {
	for _, cap := range []int{1200, 1280, 1452} {
		t.Run(fmt.Sprint(cap), func(t *testing.T) {
			path := newFaultyPath(t, func(c *broker.Config) { c.MaxPacketBytes = cap })
			path.Set(Faults{MaxBytes: cap})
			for _, stream := range path.streams() {
				c := path.dial(client.WithTuning(client.Tuning{MaxPacketBytes: cap}))
				sub, err := c.Subscribe(stepContext(t), stream, client.FromEarliest())
				check(t, err)
				acks := newAckLog(t)
				for i, size := range []int{0, 1, cap - 100, cap, 10_000, 300_000} {
					record := fmt.Sprint(i, strings.Repeat("x", size))
					ack, err := c.Publish(stepContext(t), stream, []byte(record))
					acks.recordAck(record, ack, err)
				}
				acks.read(sub, 0, 6)
			}
			if s := path.Stats(); s.Up.TooLarge+s.Down.TooLarge > 0 {
				t.Errorf("%d and %d packets were too large for a path of %d bytes", s.Up.TooLarge, s.Down.TooLarge, cap)
			}
		})
	}
}

// anyAddress makes a broker listen on all interfaces. It then advertises no per-core ports and uses
// path MTU discovery.
func anyAddress(c *broker.Config) { c.Listen, c.InsecureOpen = "0.0.0.0:0", true }

// The broker discovers the path MTU, and only its probe packets are dropped.
func TestPathSizeIsDiscovered(t *testing.T) {
	path := newFaultyPath(t, anyAddress)
	path.Set(Faults{MaxBytes: 1300})
	for _, stream := range path.streams() {
		c := path.dial(client.WithTuning(client.Tuning{MaxPacketBytes: 1280}))
		sub, err := c.Subscribe(stepContext(t), stream, client.FromEarliest())
		check(t, err)
		acks := newAckLog(t)
		record := strings.Repeat("x", 100_000)
		for range 20 {
			ack, err := c.Publish(stepContext(t), stream, []byte(record))
			acks.recordAck(record, ack, err)
		}
		acks.read(sub, 0, 20)
	}
	if s := path.Stats(); s.Up.TooLarge > 0 || s.Down.TooLarge == 0 {
		t.Errorf("%d client and %d broker packets were too large, want only the broker's probes", s.Up.TooLarge, s.Down.TooLarge)
	}
}

// After a NAT rebinding, each connection continues on its original core, in both directions.
func TestPathRebinds(t *testing.T) {
	path := newFaultyPath(t, anyAddress, func(c *broker.Config) { c.Cores = 2 })
	const clients = 4 // enough that some new ports hash to the other core
	for _, stream := range path.streams() {
		var subs []*client.Subscription
		var publishers []*client.Publisher
		acks := newAckLog(t)
		for range clients {
			c := path.dial()
			sub, err := c.Subscribe(stepContext(t), stream, client.FromEarliest())
			check(t, err)
			p, err := c.Publisher(stream)
			check(t, err)
			subs, publishers = append(subs, sub), append(publishers, p)
		}
		next := client.Offset(0)
		round := func(name string) {
			t.Helper()
			for i, p := range publishers {
				acks.publish(p, fmt.Sprint(name, i), 10)
			}
			for _, sub := range subs {
				acks.read(sub, next, next+10*clients)
			}
			next += 10 * clients
		}
		round("before")
		accepted := fmt.Sprint(unstable.ReadStats(path.broker).ConnectionsPerCore)
		for i := range 3 {
			sockets := path.Stats().Sockets
			n, err := path.Rebind()
			check(t, err)
			if n < clients || path.Stats().Sockets != sockets+uint64(n) {
				t.Fatalf("%d clients were rebound, want %d: %+v", n, clients, path.Stats())
			}
			round(fmt.Sprint("rebound ", i))
		}
		if now := fmt.Sprint(unstable.ReadStats(path.broker).ConnectionsPerCore); now != accepted {
			t.Errorf("connections accepted per core: %s before the rebinds, %s after them", accepted, now)
		}
	}
}
