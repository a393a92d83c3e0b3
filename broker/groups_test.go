package broker

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"

	"felix/client"
	"felix/netio/memnet"
	"felix/replicate/placement"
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

	f.must(admin.Configure(f.ctx, client.GroupSettings{MaxAttempts: 7}))
	if settings, err := g.Settings(f.ctx); settings.MaxAttempts != 7 {
		t.Errorf("the settings are %+v, %v", settings, err)
	}
	old := handle(12)
	f.must(g.DeadLetter(f.ctx, old[0]))
	var deadData []byte
	for dead, err := range admin.ReadDeadLetters(f.ctx) {
		f.must(err)
		deadData = append(deadData, dead.Data...)
	}
	if string(deadData) != string(old[0].Data) {
		t.Errorf("the dead letters are %q, want %q", deadData, old[0].Data)
	}
	old = old[1:]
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

// The test needs simulated time, because a client falls back to its entry broker if a handshake takes a second.
func TestConsumerClaimsFromEveryLeaderAndFollowsChanges(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testConsumerClaimsFromEveryLeaderAndFollowsChanges)
}

func testConsumerClaimsFromEveryLeaderAndFollowsChanges(t *testing.T) {
	f := newTestCluster(t, "a", "b", "c")
	publisher := f.dial("a")
	f.publishRange(publisher, 0, 4)
	pinLeaders := func(names ...string) {
		for i, s := range f.findStream(f.brokers["a"], "orders").Shards() {
			pin := func(v *placement.View, to string) (*placement.Step, error) { return v.PinLeader(s.LaneID(), to) }
			f.must(f.runCommand(pin, names[i]))
		}
		f.awaitStable()
	}
	pinLeaders("a", "b", "c")
	c := f.dial("a", client.WithLogger(slog.New(slog.NewTextHandler(f, &slog.HandlerOptions{Level: slog.LevelDebug}))))
	const prefetch = 2
	g, err := c.Group("orders", "workers", client.Prefetch(prefetch))
	f.must(err)
	defer g.Close()
	next := func() client.Claim {
		for m, err := range g.Messages(f.ctx) {
			f.must(err)
			return m
		}
		panic("unreachable")
	}
	inFlight := func() (n uint64) {
		shards, err := g.Describe(f.ctx)
		f.must(err)
		for _, s := range shards {
			n += s.InFlight + s.Delayed
		}
		return n
	}
	seen := make(map[string]bool)
	finish := func(n int) {
		for range n {
			m := next()
			if seen[string(m.Data)] || m.Attempts != 1 {
				t.Fatalf("%s was redelivered, with attempt %d", m.Data, m.Attempts)
			}
			seen[string(m.Data)] = true
			if got := inFlight(); got > prefetch {
				t.Fatalf("%d records are leased, want at most %d", got, prefetch)
			}
			f.must(g.Ack(f.ctx, m))
		}
	}
	held := next()
	finish(11)

	// The last attempt of a record waits until the consumer holds no other record on any link.
	f.publishRange(publisher, 4, 5)
	for range 2 + 4 { // two records succeed, and the third fails four times
		if m := next(); m.Shard == (held.Shard+1)%3 {
			f.must(g.Nack(f.ctx, m, time.Millisecond))
		} else {
			f.must(g.Ack(f.ctx, m))
		}
	}
	f.await("the last attempt is due", func() bool { return inFlight() == 1 })
	f.must(g.Ack(f.ctx, held))
	last := next()
	if last.Attempts != 5 {
		t.Fatalf("%s has attempt %d, want the last attempt", last.Data, last.Attempts)
	}
	f.must(g.Ack(f.ctx, last))

	f.publishRange(publisher, 5, 6)
	held = next()
	finish(2)
	pinLeaders("b", "c", "a")
	round := 6
	publishAndFinish := func() {
		f.publishRange(publisher, round, round+1)
		round++
		finish(3)
	}
	f.await("the consumer follows the leaders", func() bool {
		publishAndFinish()
		return strings.Contains(f.logText(), "leaders have changed")
	})
	publishAndFinish()
	f.must(g.Ack(f.ctx, held))
	if strings.Contains(f.logText(), "cannot consume from every leader") {
		t.Error("the consumer has used only its entry broker")
	}

	f.publishRange(publisher, round, round+1)
	next()
	g.Close()
	if got := inFlight(); got != 1 {
		t.Errorf("%d records are in flight or delayed after Close, want only the record that waits for its retry", got)
	}
}
