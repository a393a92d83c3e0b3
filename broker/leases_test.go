package broker

import (
	"context"
	"sync"
	"testing"
	"time"

	"felix/client"
)

// The consumer's broker leads no shard at first, so deliveries and settles are forwarded.
func TestLeasesSurviveLeaderChangesAndRestarts(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a", "b", "c")
	c := f.dial("a")
	f.publishRange(c, 0, 2)
	f.moveLeadersTo("c")
	g, err := c.Group("orders", "workers", client.Visibility(10*time.Minute))
	f.must(err)
	defer g.Close()
	handle := func(g *client.Group) (claims []client.Claim) {
		for m, err := range g.Messages(f.ctx) {
			f.must(err)
			if m.Attempts != 1 {
				t.Errorf("offset %d of shard %d has attempt %d", m.Offset, m.Shard, m.Attempts)
			}
			claims = append(claims, m)
			if len(claims) == 3 {
				break
			}
		}
		return claims
	}
	running := handle(g)
	f.await("the other records are prefetched", func() bool {
		shards, err := g.Describe(f.ctx)
		return err == nil && shards[0].InFlight+shards[1].InFlight+shards[2].InFlight == 6
	})
	extend := func() {
		for _, m := range running {
			f.must(g.Extend(f.ctx, m, 10*time.Minute))
		}
	}
	extend()
	for _, name := range []string{"c", "a"} {
		var extending sync.WaitGroup
		extending.Go(extend)
		f.stop(name)
		f.restart(name)
		extending.Wait()
		f.awaitStable()
	}

	other, err := f.dial("b").Group("orders", "workers")
	f.must(err)
	defer other.Close()
	short, cancel := context.WithTimeout(f.ctx, 300*time.Millisecond)
	defer cancel()
	for m, err := range other.Messages(short) {
		if err == nil {
			t.Fatalf("a second worker got offset %d of shard %d", m.Offset, m.Shard)
		}
	}
	f.must(g.Ack(f.ctx, running...))
	f.must(g.Close())
	f.must(other.Ack(f.ctx, handle(other)...))
}
