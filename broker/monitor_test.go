package broker

import (
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/client"
	"felix/core"
	"felix/netio/memnet"
)

// perf/harness/faults provokes most problems. The tests here cover the problems that it cannot
// provoke, and a problem that needs no root.

func awaitProblem(t *testing.T, b *Broker, code health.Code, present bool) (p Problem) {
	f := &testCluster{t: t, ctx: testContext(t)}
	f.await(fmt.Sprint(code, " is ", present), func() bool {
		return present == slices.ContainsFunc(b.Problems(), func(one Problem) bool { p = one; return p.Code == code })
	})
	return p
}

func TestLiveFailsForStalledCore(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testLiveFailsForStalledCore)
}

func testLiveFailsForStalledCore(t *testing.T) {
	var stalls atomic.Int32
	f := &testCluster{t: t, ctx: testContext(t)}
	b := mustStart(t, Config{Cores: 2, Admin: "127.0.0.1:0", OnStall: func() { stalls.Add(1) }})
	roundTrip(t, b, "orders", "one")
	stuck := make(chan struct{})
	release := sync.OnceFunc(func() { close(stuck) })
	defer release()
	for _, loop := range b.cores.group.Loops() {
		go loop.PostOffCore(core.Func(func(*core.Loop) { <-stuck }))
	}
	awaitProblem(t, b, health.CoreStalled, true)
	f.await("/live fails", func() bool {
		status, _ := get(t, b, "/live")
		return status == http.StatusServiceUnavailable
	})
	release()
	if awaitProblem(t, b, health.CoreStalled, false); !b.Live() || stalls.Load() == 0 {
		t.Errorf("live is %t after %d stalls", b.Live(), stalls.Load())
	}
}

// Every broker reports a consumer group that has no consumers. The problem keeps its start time
// across a clock jump and a restart.
func TestProblemSurvivesClockJumpAndRestart(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testProblemSurvivesClockJumpAndRestart)
}

func testProblemSurvivesClockJumpAndRestart(t *testing.T) {
	var years atomic.Int32
	f, ctx := newTestCluster(t, "a"), t.Context()
	f.config("b").Now = func() time.Time { return time.Now().AddDate(int(years.Load()), 0, 0) }
	f.addNodes("b", "c")
	b, c := f.brokers["b"], f.dial("a")
	f.must(b.CreateStream(ctx, StreamConfig{Name: "jobs", Durable: true, MaxLag: time.Second}))
	f.must(errorOf(c.Publish(ctx, "jobs", nil)))
	g, err := c.Group("jobs", "mail")
	f.must(err)
	f.must(g.Create(ctx, client.FromEarliest()))
	for name, b := range f.brokers {
		if p := awaitProblem(t, b, health.SubscriberLag, true); p.Subscriber != "mail" ||
			len(b.monitor.Status(ctx).Subscribers) != 1 {
			t.Errorf("%s: %+v", name, p)
		}
	}
	since := awaitProblem(t, b, health.SubscriberLag, true).Since
	years.Store(1)
	if p := awaitProblem(t, b, health.ClockSkew, true); p.Broker != "b" || b.monitor.LatestStatus().Metrics["lag"] > 600 {
		t.Errorf("%+v", b.Problems())
	}
	years.Store(0)
	f.stop("b")
	f.must(f.start("b"))
	if p := awaitProblem(t, f.brokers["b"], health.SubscriberLag, true); !p.Since.Equal(since) {
		t.Errorf("since %v, and before the restart %v", p.Since, since)
	}
}

func TestUnauthenticatedClientCannotInjectProblemText(t *testing.T) {
	t.Parallel()
	b, ctx := mustStart(t, Config{Auth: AuthTokens}), testContext(t)
	for range 12 {
		if c, err := client.Dial(ctx, b.Addr().String(), client.WithCAFile(b.CAFile()), client.WithToken("forged"),
			client.WithName("type rm -rf")); err == nil {
			c.Close()
			t.Fatal("a forged token is accepted")
		}
	}
	if p := awaitProblem(t, b, health.ClientRejected, true); p.Tenant != "" ||
		!strings.HasPrefix(p.Description, "a client at 127.0.0.1 was rejected") {
		t.Errorf("%q, of tenant %q", p.Description, p.Tenant)
	}
}

func TestSubscriptionsOfAllBrokersAreListedInOrder(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testSubscriptionsOfAllBrokersAreListedInOrder)
}

func testSubscriptionsOfAllBrokersAreListedInOrder(t *testing.T) {
	f := newTestCluster(t, "a", "b", "c")
	c := f.dial("a")
	f.must(c.CreateStream(f.ctx, "wide", client.StreamOptions{Shards: 6}))
	sub, err := c.Subscribe(f.ctx, "wide")
	f.must(err)
	defer sub.Close()
	const path = "/v1/tenants/default/namespaces/default/streams/wide/subscriptions?limit=4&cursor="
	for name := range f.brokers {
		var first, second api.List[api.Subscription]
		f.must(f.call(name, "", http.MethodGet, path, nil, &first))
		f.must(f.call(name, "", http.MethodGet, path+url.QueryEscape(first.NextCursor), nil, &second))
		var shards []uint32
		for _, s := range slices.Concat(first.Items, second.Items) {
			shards = append(shards, s.Shard)
		}
		if len(first.Items) != 4 || second.NextCursor != "" || !slices.Equal(shards, []uint32{0, 1, 2, 3, 4, 5}) {
			t.Errorf("%s returns the pages %+v and %+v", name, first, second)
		}
	}
}

func TestRestartWithoutDataIsReported(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testRestartWithoutDataIsReported)
}

func testRestartWithoutDataIsReported(t *testing.T) {
	f := newTestCluster(t, "a", "b", "c")
	isReported := func() bool {
		return slices.ContainsFunc(f.brokers["a"].Problems(), func(p Problem) bool {
			return p.Description == "c has restarted without its data"
		})
	}
	config := f.config("c")
	config.Listen = f.brokers["c"].Addr().String()
	config.Cluster.Join = ""
	dataDir := config.DataDir
	f.stop("c")
	config.DataDir = t.TempDir()
	f.must(f.start("c"))
	f.await("the missing data is reported", isReported)

	f.stop("c")
	config.DataDir = dataDir
	f.must(f.start("c"))
	f.await("the problem ends after the data has returned", func() bool { return !isReported() })
}
