package client

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/brokertest"
	"felix/netio/memnet"
)

// A consumer keeps its leases when its connection is lost or its broker stops. It resends settles
// whose responses were lost, and no other consumer receives its records while it is alive.
func TestConsumerKeepsLeasesAcrossReconnect(t *testing.T) {
	t.Parallel()
	for _, transport := range []Transport{TCP, QUIC} {
		// Each scenario has its own broker, because a broker keeps delivering over a cut link until
		// it notices.
		for _, scenario := range []string{"cut", "drained", "closed", "died"} {
			t.Run(transport.String()+"/"+scenario, func(t *testing.T) {
				t.Parallel()
				memnet.Test(t, func(t *testing.T) { testConsumerKeepsLeasesAcrossReconnect(t, transport, scenario) })
			})
		}
	}
}

func testConsumerKeepsLeasesAcrossReconnect(t *testing.T, transport Transport, scenario string) {
	ctx := within(t)
	config := broker.Config{DataDir: t.TempDir(), Listen: "127.0.0.1:0", Cores: 1, DrainLinger: time.Millisecond}
	b, err := brokertest.Start(ctx, config)
	check(t, err)
	defer func() { b.Close() }()
	config.Listen = b.Addr().String()
	check(t, b.CreateStream(ctx, broker.StreamConfig{
		Tenant: broker.DefaultName, Namespace: broker.DefaultName, Name: "jobs", Shards: 1, Durable: true,
	}))
	var front string
	var mute func(bool)
	var cut func()
	if transport == TCP {
		l := newTCPLink(t, config.Listen, "127.0.0.1:0")
		front, mute, cut = l.addr, l.muted.Store, l.cut
	} else {
		l := newLink(t, config.Listen)
		front, mute, cut = l.addr, l.mute, l.reset
	}
	consumer := func(addr string) *Group {
		c, err := Dial(ctx, addr, WithCAFile(b.CAFile()), WithTransport(transport))
		check(t, err)
		t.Cleanup(func() { c.Close() })
		opts := []GroupOption{Prefetch(3)}
		if scenario == "died" && addr == front {
			opts = append(opts, Visibility(2*time.Second))
		}
		g, err := c.Group("jobs", "workers", opts...)
		check(t, err)
		return g
	}
	g, other := consumer(front), consumer(config.Listen)
	defer g.Close()
	defer other.Close()
	claim := func(g *Group, n int) (claims []Claim) {
		t.Helper()
		for m, err := range g.Messages(ctx) {
			check(t, err)
			if claims = append(claims, m); len(claims) == n {
				break
			}
		}
		return claims
	}
	standing := func() GroupInfo {
		t.Helper()
		shards, err := other.Describe(ctx)
		check(t, err)
		return shards[0]
	}
	if scenario != "died" {
		_, err := other.client.PublishBatch(ctx, "jobs", Records(nil, nil, nil))
		check(t, err)
		mine := claim(g, 3)
		mute(true)
		acked := make(chan error, 1)
		go func() { acked <- g.Ack(ctx, mine[0]) }()
		eventually(t, "the ack is there", func() bool { return standing().Committed == 1 })
		if scenario == "drained" {
			check(t, b.Drain(ctx))
			check(t, b.Close())
			b, err = brokertest.Start(ctx, config)
			check(t, err)
		}
		cut()
		mute(false)
		if err := <-acked; err != nil {
			t.Errorf("ack with a lost response: %v", err)
		}
		if scenario == "closed" { // the broker closed the stream, so the leases remain valid
			check(t, g.Extend(ctx, mine[1], time.Minute))
			mute(true)
			b.Close()
			b, err = brokertest.Start(ctx, config)
			check(t, err)
			if got := standing(); got.InFlight != 2 {
				t.Errorf("after the restart: %+v", got)
			}
			cut()
			mute(false)
		}
		for i, m := range mine {
			if m.Offset != Offset(i) || m.Attempts != 1 {
				t.Errorf("offset %d, attempt %d", m.Offset, m.Attempts)
			}
		}
		check(t, g.Ack(ctx, mine[1:]...))
		if got := standing(); got.Committed != 3 || got.InFlight != 0 {
			t.Errorf("%+v", got)
		}
		return
	}

	// A consumer that dies loses its records when their leases expire, and its late ack fails.
	_, err = other.client.PublishBatch(ctx, "jobs", Records(nil, nil))
	check(t, err)
	mine := claim(g, 2)
	check(t, g.Extend(ctx, mine[1], time.Millisecond)) // the broker has seen both starts
	mute(true)
	cut()
	back := claim(other, 2)
	slices.SortFunc(back, func(a, b Claim) int { return int(a.Offset) - int(b.Offset) })
	if !slices.EqualFunc(back, mine, func(a, b Claim) bool { return a.Offset == b.Offset && a.Attempts == b.Attempts+1 }) {
		t.Errorf("%+v came back of %+v", back, mine)
	}
	mute(false)
	if err := g.Ack(ctx, mine...); !errors.Is(err, ErrStaleClaim) {
		t.Errorf("an ack of what another consumer has: %v", err)
	}
	if got := standing(); got.InFlight != 2 {
		t.Errorf("a late ack has finished another's work: %+v", got)
	}
	check(t, other.Ack(context.WithoutCancel(ctx), back...))
}
