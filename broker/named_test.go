package broker

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"felix/client"
)

// A namedFixture tests the subscription "report" of the stream "events".
type namedFixture struct {
	*testCluster
	t *testing.T
	c *client.Client
}

func newNamedFixture(t *testing.T, nodes ...string) *namedFixture {
	t.Parallel()
	cluster := newTestCluster(t, nodes...)
	f := &namedFixture{testCluster: cluster, t: t, c: cluster.dial("a")}
	f.must(f.c.CreateStream(f.ctx, "events", client.StreamOptions{Shards: 2}))
	return f
}

func (f *namedFixture) publish(shard uint32, payloads ...string) {
	f.t.Helper()
	for _, payload := range payloads {
		f.must(errorOf(f.c.Publish(f.ctx, "events", []byte(payload), client.ToShard(shard))))
	}
}

func (f *namedFixture) subscribe(options ...client.SubscribeOption) *client.Subscription {
	f.t.Helper()
	s, err := f.c.Subscribe(f.ctx, "events", append(options, client.Named("report"))...)
	f.must(err)
	return s
}

func (f *namedFixture) subscribeManually(options ...client.SubscribeOption) *client.Subscription {
	f.t.Helper()
	s, err := f.c.Subscribe(f.ctx, "events", append(options, client.Named("report", client.ManualCommit()))...)
	f.must(err)
	return s
}

func (f *namedFixture) read(s *client.Subscription, payloads ...string) {
	f.t.Helper()
	for _, want := range payloads {
		m, err := s.Next(f.ctx)
		if err != nil || string(m.Data) != want {
			f.t.Fatalf("got %q, %v; want %q", m.Data, err, want)
		}
	}
}

func (f *namedFixture) list() []client.NamedSubscriptionInfo {
	f.t.Helper()
	all, err := f.c.NamedSubscriptions(f.ctx, "events")
	f.must(err)
	return all
}

func (f *namedFixture) wantPositions(want ...client.Offset) {
	f.t.Helper()
	if all := f.list(); len(all) != 1 || all[0].Name != "report" || !slices.Equal(all[0].Positions, want) {
		f.t.Fatalf("got %+v, want the positions %v", all, want)
	}
}

func (f *namedFixture) wantIs(err, want error) {
	f.t.Helper()
	if !errors.Is(err, want) {
		f.t.Fatalf("got %v, want %v", err, want)
	}
}

func TestNamedSubscriptionResumesAfterFinishedRecords(t *testing.T) {
	f := newNamedFixture(t, "a")
	f.publish(1, "a", "b", "c", "d")
	s := f.subscribe()
	f.read(s, "a", "b")
	f.must(s.Close())
	f.wantPositions(0, 1) // "b" was not finished

	s = f.subscribeManually(client.FromLatest())
	f.read(s, "b")
	f.must(s.Commit(f.ctx))
	f.read(s, "c", "d")
	f.must(s.Close())
	f.wantPositions(0, 2)

	f.read(f.subscribe(), "c", "d")
	f.must(f.c.Close())
	f.stop("a")
	f.restart("a")
	f.c = f.dial("a")
	f.wantPositions(0, 3)
	const lag = `felix_named_subscription_lag_records{tenant="default",namespace="default",stream="events",` +
		`subscription="report",shard="1"} 1`
	f.await("the lag in the metrics", func() bool { return strings.Contains(metricsOf(f.brokers["a"]), lag) })

	// A consumer group with the same name has its own position.
	g, err := f.c.Group("events", "report")
	f.must(err)
	f.must(consumeUntil(f.ctx, g, map[string]bool{}, 4))
	f.wantPositions(0, 3)
}

func TestNamedSubscriberCommitsPeriodicallyUntilFenced(t *testing.T) {
	f := newNamedFixture(t, "a")
	f.publish(0, "a", "b")
	s := f.subscribe()
	f.read(s, "a", "b")
	f.await("a commit", func() bool { return f.list()[0].Lag == 1 })
	f.subscribe()
	f.wantIs(errorOf(s.Next(f.ctx)), client.ErrFenced)
}

func TestLateCommitIsRejected(t *testing.T) {
	f := newNamedFixture(t, "a")
	f.publish(0, "a", "b")
	for _, change := range []func(){
		func() { f.subscribe() },
		func() { f.must(f.c.ResetSubscription(f.ctx, "events", "report", client.FromEarliest())) },
	} {
		s := f.subscribeManually()
		f.read(s, "a", "b")
		change()
		f.wantIs(s.Commit(f.ctx), client.ErrFenced)
		f.wantPositions(0, 0)
	}

	s := f.subscribeManually()
	f.read(s, "a")
	f.must(f.c.DeleteSubscription(f.ctx, "events", "report"))
	f.wantIs(s.Commit(f.ctx), client.ErrFenced)
	f.wantIs(f.c.DeleteSubscription(f.ctx, "events", "report"), client.ErrNotFound)

	s = f.subscribeManually()
	f.read(s, "a")
	f.must(f.c.DeleteStream(f.ctx, "events"))
	f.must(f.c.CreateStream(f.ctx, "events", client.StreamOptions{Shards: 2}))
	f.wantIs(s.Commit(f.ctx), client.ErrIncarnationChanged)
	if all := f.list(); len(all) != 0 {
		t.Fatalf("the recreated stream has %+v", all)
	}
}

func TestNamedSubscriptionReportsTrimmedRecords(t *testing.T) {
	f := newNamedFixture(t, "a")
	f.must(f.subscribe().Close())
	f.publish(0, "a", "b")
	trim := map[string]any{"all": true}
	if status, _, message := restRequest(t, f.brokers["a"], "POST", restStreams+"/events/trim", trim); status != 200 {
		t.Fatalf("trim: %d %s", status, message)
	}
	f.publish(0, "c")
	for _, continues := range []bool{false, true} { // the gap is reported until the program continues
		s := f.subscribe()
		gap, ok := errors.AsType[*client.GapError](errorOf(s.Next(f.ctx)))
		if !ok || gap.From != 0 || gap.To != 2 {
			t.Fatalf("gap: %v", gap)
		}
		if continues {
			f.read(s, "c")
		}
		f.must(s.Close())
	}
	f.read(f.subscribe(), "c")
	if lost := f.list()[0].LostRecords; lost != 2 {
		t.Errorf("%d lost records, want 2", lost)
	}
}

func TestNamedSubscriptionSurvivesGrowthAndFailover(t *testing.T) {
	f := newNamedFixture(t, "a", "b", "c")
	f.awaitStable()
	f.publish(0, "old")
	s := f.subscribe(client.FromLatest())
	f.must(f.c.GrowStream(f.ctx, "events", 3))
	f.publish(2, "a", "b")
	f.read(s, "a")
	f.must(s.Commit(f.ctx))
	f.wantPositions(1, 0, 1)

	f.moveLeadersTo("b")
	f.stop("c")
	f.read(s, "b")
	f.must(s.Commit(f.ctx))
	f.wantPositions(1, 0, 2)
}

func TestNamedSubscriptionAndMessageIDsSurviveMove(t *testing.T) {
	t.Parallel()
	f := &namedFixture{testCluster: newTestCluster(t), t: t}
	f.config("a").Cores = 2
	f.addNodes("a")
	f.c = f.dial("a")
	f.must(f.c.CreateStream(f.ctx, "events", client.StreamOptions{Shards: 1}))
	publishWithID := func(wantDuplicate bool) {
		t.Helper()
		ack, err := f.c.Publish(f.ctx, "events", []byte("a"), client.ID("1"))
		if err != nil || ack.Offset != 0 || ack.Duplicate != wantDuplicate {
			t.Fatalf("got %+v, %v; want offset 0 and Duplicate %v", ack, err, wantDuplicate)
		}
	}
	publishWithID(false)
	s := f.subscribeManually()
	f.read(s, "a")
	f.must(s.Commit(f.ctx))

	f.moveToNextLane(f.brokers["a"], "events", 2)
	f.wantPositions(1)
	publishWithID(true)
	f.publish(0, "b", "c")
	f.read(s, "b")
	f.must(s.Commit(f.ctx)) // the subscriber still owns the name

	f.must(f.c.Close())
	f.stop("a")
	f.restart("a")
	f.c = f.dial("a")
	publishWithID(true)
	f.read(f.subscribe(), "c")
}

func TestNamedSubscriptionsAreListedInPages(t *testing.T) {
	f := newNamedFixture(t, "a")
	const count = 101
	for i := range count {
		f.must(f.c.ResetSubscription(f.ctx, "events", fmt.Sprint("s", i), client.Shard(0), client.FromLatest()))
	}
	if got := len(f.list()); got != count {
		t.Errorf("listed %d subscriptions, want %d", got, count)
	}
}

func TestNamedSubscriptionRequiresOneDurableStream(t *testing.T) {
	f := newNamedFixture(t, "a")
	f.must(f.c.CreateStream(f.ctx, "ticks", client.StreamOptions{InMemory: true}))
	_, err := f.c.Subscribe(f.ctx, "ticks", client.Named("report"))
	f.wantError(err, "require a durable stream")
	if e, ok := errors.AsType[*client.Error](err); !ok || e.Op != "subscribe" {
		t.Errorf("the error does not name the operation: %v", err)
	}
}
