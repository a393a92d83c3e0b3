package client_test

import (
	"errors"
	"testing"

	"felix/broker"
	"felix/broker/unstable"
	"felix/client"
	"felix/client/clienttest"
)

// lagTail is the minimum number of records that are published after a subscription has lagged.
const lagTail = 128

// lag subscribes to a durable stream with a drop policy, and publishes until the subscription has
// lagged. It returns the subscription and the number of records published.
func lag(t *testing.T, b *clienttest.Broker, transport client.Option) (sub *client.Subscription, n client.Offset) {
	t.Helper()
	ctx := within(t)
	check(t, b.CreateStream(ctx, broker.StreamConfig{
		Tenant: broker.DefaultName, Namespace: broker.DefaultName, Name: "orders", Durable: true, OnSlow: broker.DropNew, HasOnSlow: true,
	}))
	sub, err := b.Client(transport).Subscribe(ctx, "orders", client.QueueCapacity(1))
	check(t, err)
	p, err := b.Client().Publisher("orders")
	check(t, err)
	data := make([]byte, 64<<10)
	for unstable.ReadStats(b).Lagged == 0 {
		for range 32 {
			p.PublishAsync(ctx, data, nil)
			n++
		}
		check(t, p.Flush(ctx))
	}
	for range lagTail { // published while the subscription is detached
		p.PublishAsync(ctx, data, nil)
		n++
	}
	check(t, p.Close(ctx))
	return sub, n
}

// A lagging subscriber of a durable stream resumes from the log, so it misses no record and sees no
// gap.
func TestLaggedSubscriptionMissesNothing(t *testing.T) {
	forEachTransport(t, testLaggedSubscriptionMissesNothing)
}

func testLaggedSubscriptionMissesNothing(t *testing.T, transport client.Option) {
	b := clienttest.Run(t)
	sub, n := lag(t, b, transport)
	ctx := within(t)
	for next := range n {
		m, err := sub.Next(ctx)
		check(t, err)
		if m.Offset != next {
			t.Fatalf("offset %d where %d comes next", m.Offset, next)
		}
	}
	if s := unstable.ReadStats(b); s.EventsDropped != 0 {
		t.Errorf("%d records dropped", s.EventsDropped)
	}
}

// Records that retention deleted before a lagging subscriber resumed are reported once, as one gap.
func TestLaggedSubscriptionReportsRetentionGap(t *testing.T) {
	forEachTransport(t, testLaggedSubscriptionReportsRetentionGap)
}

func testLaggedSubscriptionReportsRetentionGap(t *testing.T, transport client.Option) {
	b := clienttest.Run(t, func(c *broker.Config) { c.Log.SegmentBytes = 1 << 20 })
	sub, n := lag(t, b, transport)
	ctx := within(t)
	prober := b.Client()
	retention := unstable.Retention{MaxSizeBytes: 1 << 20}
	_, err := unstable.Catalog(b).Streams.Patch(ctx, broker.DefaultName, broker.DefaultName, "orders",
		unstable.StreamPatch{Update: func(s *unstable.StreamSettings) error {
			s.Retention = retention
			return nil
		}})
	check(t, err)
	for tooOld := false; !tooOld; { // retention runs once a second
		probe, err := prober.Subscribe(ctx, "orders", client.FromOffset(n-lagTail/2))
		if tooOld = errors.As(err, new(*client.CursorError)); !tooOld {
			check(t, err)
			check(t, probe.Close())
		}
	}
	next, gaps := client.Offset(0), 0
	for next < n {
		m, err := sub.Next(ctx)
		var gap *client.GapError
		switch {
		case errors.As(err, &gap):
			if gap.From != next || gap.To <= gap.From {
				t.Fatalf("gap %d to %d where %d comes next", gap.From, gap.To, next)
			}
			gaps++
			next = gap.To
		case err != nil:
			t.Fatal(err)
		case m.Offset != next:
			t.Fatalf("offset %d where %d comes next", m.Offset, next)
		default:
			next++
		}
	}
	if gaps != 1 {
		t.Errorf("%d gaps were told", gaps)
	}
}
