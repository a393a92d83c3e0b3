package broker

import (
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"felix/broker/health"
	"felix/broker/internal/queue"
	"felix/client"
	"felix/netio/memnet"
)

// sumSeries returns the sum and the number of the series of a metric that have the given label, on all brokers.
func (f *testCluster) sumSeries(metric, label string) (sum float64, count int) {
	line := regexp.MustCompile(`(?m)^` + metric + `\{.*` + regexp.QuoteMeta(label) + `.*\} (.*)`)
	for _, b := range f.brokers {
		for _, found := range line.FindAllStringSubmatch(metricsOf(b), -1) {
			value, err := strconv.ParseFloat(found[1], 64)
			f.must(err)
			sum += value
			count++
		}
	}
	return sum, count
}

func (f *testCluster) wantSum(metric, label string, want float64) {
	f.t.Helper()
	if got, count := f.sumSeries(metric, label); got != want || count == 0 {
		f.t.Errorf("%d series of %s{%s} add up to %v, want %v", count, metric, label, got, want)
	}
}

// createGroupInFirstShard creates a group as a consumer of a single shard does.
func (f *testCluster) createGroupInFirstShard(stream, group string) {
	b := f.brokers["a"]
	f.must(b.service.DoGroups(f.ctx, f.findStream(b, stream).Shards()[:1],
		[]*queue.Admin{{Group: group, Op: queue.Seek}}))
}

func TestEveryGroupHasItsLag(t *testing.T) {
	t.Parallel()
	for _, names := range [][]string{{"a"}, {"a", "b", "c"}} {
		memnet.Run(t, fmt.Sprint(len(names), " brokers"), func(t *testing.T) {
			const groups, shards = 12, 48
			f := newTestCluster(t, names...)
			c := f.dial("a")
			f.must(c.CreateStream(f.ctx, "jobs", client.StreamOptions{Shards: shards}))
			for i := range groups {
				g, err := c.Group("jobs", fmt.Sprint("g", i))
				f.must(err)
				f.must(g.Create(f.ctx, client.FromEarliest()))
			}
			f.must(c.ResetSubscription(f.ctx, "jobs", "report", client.FromEarliest()))
			f.createGroupInFirstShard("jobs", "partial")
			for i := range uint32(100) {
				f.must(errorOf(c.Publish(f.ctx, "jobs", make([]byte, i*i), client.ToShard(i%shards))))
			}
			memnet.Advance(3 * health.EvaluationInterval)
			for i := range groups {
				f.wantSum("felix_group_lag", fmt.Sprintf(`group="g%d"`, i), 100)
			}
			f.wantSum("felix_group_lag", `group="partial"`, 100)
			f.wantSum("felix_named_subscription_lag_records", `subscription="report"`, 100)
			if _, count := f.sumSeries("felix_group_lag", `stream="jobs"`); count > len(names)*(128+groups+1) {
				t.Errorf("the lag has %d series", count)
			}
			if oldest, _ := f.sumSeries("felix_group_oldest_timestamp_seconds", `group="g9"`); oldest == 0 {
				t.Error("the age of the oldest record is missing")
			}
		})
	}
}

// The counters of a broker must not fall when it stops leading shards, or their rates would be wrong.
func TestCompletionsAndFailuresSurviveLeaderChanges(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newTestCluster(t, "a", "b", "c")
		c := f.dial("a")
		f.must(c.CreateStream(f.ctx, "jobs", client.StreamOptions{Shards: 6}))
		for i := range uint32(30) {
			f.must(errorOf(c.Publish(f.ctx, "jobs", make([]byte, i*i), client.ToShard(i%6))))
		}
		g, err := c.Group("jobs", "mail")
		f.must(err)
		finished := 0
		for m, err := range g.Messages(f.ctx) {
			f.must(err)
			switch {
			case m.Offset == 0 && m.Attempts == 1:
				f.must(g.Nack(f.ctx, m, 0))
				continue
			case m.Offset == 1:
				f.must(g.DeadLetter(f.ctx, m))
			default:
				f.must(g.Ack(f.ctx, m))
			}
			finished++
			if finished == 30 {
				break
			}
		}
		f.must(g.Close())
		sub, err := c.Subscribe(f.ctx, "jobs", client.Named("report"), client.FromEarliest())
		f.must(err)
		for range 30 {
			f.must(errorOf(sub.Next(f.ctx)))
		}
		f.must(sub.Commit(f.ctx))
		f.must(sub.Close())
		for _, leader := range []string{"b", "c"} {
			f.wantSum("felix_group_completed_total", `group="mail"`, 24)
			f.wantSum("felix_group_failed_total", `group="mail"`, 12)
			f.wantSum("felix_group_dead_letters", `group="mail"`, 6)
			f.wantSum("felix_named_subscription_completed_total", `subscription="report"`, 30)
			f.moveLeadersTo(leader)
		}
		f.must(c.DeleteStream(f.ctx, "jobs"))
		memnet.Advance(2 * health.EvaluationInterval)
		if _, count := f.sumSeries("felix_group_completed_total", `group="mail"`); count != 0 {
			t.Errorf("a deleted group has %d series", count)
		}
	})
}

func TestHungSubscriberIsReportedAfterALeaderChange(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newTestCluster(t, "a", "b", "c")
		f.ctx = memnet.Context(t)
		f.must(f.brokers["a"].CreateStream(f.ctx,
			StreamConfig{Name: "orders", Durable: true, Shards: 1, MaxLag: time.Second}))
		f.moveLeadersTo("b")
		c := f.dial("a")
		sub, err := f.dial("b").Subscribe(f.ctx, "orders", client.QueueCapacity(1))
		f.must(err)
		defer sub.Close()
		const records = 300 // They exceed the buffers of the socket and of the subscription.
		for range records {
			f.must(errorOf(c.Publish(f.ctx, "orders", make([]byte, 100_000))))
		}
		wantLagging := func(when string, want bool) {
			t.Helper()
			memnet.Advance(20 * time.Second)
			isLag := func(p Problem) bool {
				return p.Code == health.SubscriberLag && strings.Contains(p.Subject, "orders")
			}
			if problems := f.brokers["a"].Problems(); slices.ContainsFunc(problems, isLag) != want {
				t.Errorf("%s, the problems are %v", when, problems)
			}
		}
		wantLagging("before the change", true)
		f.moveLeadersTo("c")
		wantLagging("after the change", true)
		for range records {
			f.must(errorOf(sub.Next(f.ctx)))
		}
		wantLagging("after the subscriber has continued", false)
	})
}

func TestLagIncludesUnpolledShardsOfManyGroups(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		const groups, shards = 70, 256 // more pairs than the monitor samples one by one
		f := newTestCluster(t, "a")
		c := f.dial("a")
		f.must(c.CreateStream(f.ctx, "jobs", client.StreamOptions{Shards: shards}))
		for i := range groups {
			f.createGroupInFirstShard("jobs", fmt.Sprint("g", i))
		}
		for _, shard := range []uint32{7, shards - 1, shards - 1} {
			f.must(errorOf(c.Publish(f.ctx, "jobs", nil, client.ToShard(shard))))
		}
		memnet.Advance(20 * time.Second)
		f.wantSum("felix_group_lag", `stream="jobs"`, 3*groups)
		f.wantSum("felix_unlabeled", `kind="shard"`, shards)
		for _, s := range f.brokers["a"].monitor.LatestStatus().Subscribers {
			if s.LagRecords != 3 || s.Lag < 10 {
				t.Fatalf("the status has a lag of %d records and %v for %s", s.LagRecords, s.Lag, s.DisplayName)
			}
		}
	})
}
