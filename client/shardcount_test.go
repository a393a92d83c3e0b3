package client_test

import (
	"testing"

	"felix/client"
)

// recreateWithShards replaces the stream and the cache while clients stay connected.
func (s *testDeployment) recreateWithShards(shards uint32) {
	deleteBoth(s)
	s.stream.Shards = shards
	s.cache.Shards = shards
	s.create()
}

func TestGroupChangesReachEveryShardOfARecreatedStream(t *testing.T) {
	s := newTestDeployment(t, true)
	ctx := within(t)
	staleGroup := func() *client.Group {
		c := s.dial()
		s.fill(c, "old", 1) // The client caches the route.
		g, err := c.Group("orders", "workers")
		check(t, err)
		t.Cleanup(func() { g.Close() })
		return g
	}
	seeker, describer := staleGroup(), staleGroup()
	s.recreateWithShards(3)
	creator, err := s.dial().Group("orders", "workers")
	check(t, err)
	defer creator.Close()
	check(t, creator.Create(ctx, client.Shard(1), client.FromEarliest()))
	check(t, seeker.Seek(ctx, client.FromLatest()))
	shards, err := describer.Describe(ctx)
	check(t, err)
	if len(shards) != 3 {
		t.Errorf("Describe returned %d shards, want 3", len(shards))
	}
	g, err := s.dial().Group("orders", "workers")
	check(t, err)
	defer g.Close()
	shards, err = g.Describe(ctx)
	check(t, err)
	for _, shard := range shards {
		if !shard.Exists {
			t.Errorf("Seek succeeded without moving shard %d", shard.Shard)
		}
	}
}

func TestKeysListsACacheRecreatedWithMoreShards(t *testing.T) {
	s := newTestDeployment(t, true)
	c := s.dial()
	s.fill(c, "old", 1) // The client caches the route.
	s.recreateWithShards(3)
	for _, err := range c.Cache("locks").Keys(within(t), "") {
		check(t, err)
	}
}

func TestPositionsOfShardsThatNoLongerExistAreRejected(t *testing.T) {
	s := newTestDeployment(t, true)
	c, ctx := s.dial(), within(t)
	s.fill(c, "new", 1)
	saved := map[uint32]client.Offset{0: 0, 2: 7}
	_, err := c.Subscribe(ctx, "orders", client.FromOffsets(saved))
	wantIncarnationChanged(t, "FromOffsets", err)
	for _, err := range c.Cache("locks").Watch(ctx, client.WatchOptions{From: saved}) {
		wantIncarnationChanged(t, "Watch", err)
		break
	}
}

func TestCommitReportsItsShardInARecreatedStream(t *testing.T) {
	s := newTestDeployment(t, true)
	ctx := within(t)
	c := s.dial()
	s.fill(c, "old", 1) // The client caches the route.
	for _, shards := range []uint32{5, 2} {
		s.recreateWithShards(shards)
		fresh := s.dial()
		for _, entity := range []string{"a", "b", "c", "d", "e", "f"} {
			got, err := c.PublishEvent(ctx, "orders", client.Event{Entity: entity})
			check(t, err)
			next, err := fresh.Publish(ctx, "orders", nil, client.Key(entity))
			check(t, err)
			if got.Shard != next.Shard || got.Offset+1 != next.Offset {
				t.Errorf("%d shards, entity %s: Commit returned %+v, but the next record is at %+v",
					shards, entity, got, next)
			}
		}
	}
}
