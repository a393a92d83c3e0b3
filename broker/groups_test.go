package broker

import (
	"context"
	"errors"
	"testing"

	"felix/client"
)

// The consumer's broker leads at most some of the shards, so it learns of changes from its peers.
func TestGroupChangesReachConsumersInACluster(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a", "b", "c")
	c := f.dial("a")
	f.publishRange(c, 0, 4)
	admin, err := f.dial("b").Group("orders", "workers")
	f.must(err)
	g, err := c.Group("orders", "workers", client.Prefetch(12))
	f.must(err)
	defer g.Close()
	handle := func(n int) (claims []client.Claim) {
		for m, err := range g.Messages(f.ctx) {
			f.must(err)
			claims = append(claims, m)
			if len(claims) == n {
				break
			}
		}
		return claims
	}
	awaitLoss := func(claims []client.Claim, want error) {
		for _, m := range claims {
			f.await("the lease ends", func() bool { return m.Context().Err() != nil })
			if cause := context.Cause(m.Context()); !errors.Is(cause, want) {
				t.Fatalf("shard %d: the lease ended with %v, want %v", m.Shard, cause, want)
			}
		}
	}

	old := handle(12)
	f.must(admin.Seek(f.ctx, client.FromOffsets(map[uint32]client.Offset{0: 3, 1: 3, 2: 3})))
	awaitLoss(old, client.ErrStaleClaim)
	current := handle(3)
	f.must(admin.Delete(f.ctx))
	awaitLoss(current, client.ErrGroupDeleted)
	g.Close()
	if err := admin.Delete(f.ctx); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("second deletion: %v", err)
	}
}
