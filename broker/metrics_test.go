package broker

import (
	"fmt"
	"io"
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/health"
	"felix/broker/internal/monitor"
	"felix/broker/internal/queue"
	"felix/client"
	"felix/core/await"
)

// eventually polls a condition until it holds, and ends the test at the timeout.
var eventually = await.Poller{Interval: 20 * time.Millisecond, Timeout: testTimeout}.Until

func metricsOf(b *Broker) string {
	var text strings.Builder
	b.WriteMetrics(&text)
	return text.String()
}

// startWithStreams starts a broker with the given number of streams, and waits until it has
// measured them. Each of the first 200 streams has two shards, a consumer group and a cache.
func startWithStreams(t testing.TB, streams int) *Broker {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	ctx := t.Context()
	b, err := startInTestMode(ctx, Config{
		Cores: 8, Log: LogConfig{SegmentBytes: 1 << 20}, Kafka: KafkaConfig{Listen: "127.0.0.1:0"},
	})
	must(err)
	t.Cleanup(func() { b.Close() })
	for i := range streams {
		name := fmt.Sprintf("s%05d", i)
		if i >= 200 {
			must(b.CreateStream(ctx, StreamConfig{Name: name, Durable: true}))
			continue
		}
		must(b.CreateStream(ctx, StreamConfig{Name: name, Durable: true, Shards: 2}))
		must(b.CreateStream(ctx, StreamConfig{Name: "of-" + name, Kind: KindCache}))
		s, err := b.catalog.Streams.Get(DefaultName, DefaultName, name)
		must(err)
		must(b.service.DoGroups(ctx, s.Shards(), []*queue.Admin{
			{Group: "mail", Op: queue.Seek},
			{Group: "mail", Op: queue.Seek},
		}))
	}
	eventually(t, "a measurement", func() bool { return len(b.monitor.LocalReport().Streams) >= streams })
	return b
}

func TestMetricsOf10000Streams(t *testing.T) {
	t.Parallel()
	b := startWithStreams(t, 10_000)
	c, text := mustDial(t, b), ""
	eventually(t, "the last stream among the busiest, and cores with time", func() bool {
		c.Publish(t.Context(), "s09999", nil)
		text = metricsOf(b)
		return strings.Contains(text, `stream="s09999",shard="0"`) && strings.Contains(text, `cache="of-s00099"`)
	})
	series := strings.Count(text, "\n") - 2*strings.Count(text, "# HELP ")
	if t.Log(series, "series"); series > 5000+200*9 {
		t.Error("want at most 5,000, and 9 for each group")
	}
	for name, want := range map[string]int{
		"stream_lag_seconds": 101, "stream_records": 127, "group_depth": 200 + 128/2, "cache_bytes": 100,
	} {
		if got := strings.Count(text, "\nfelix_"+name+"{"); got != want {
			t.Errorf("%s has %d series, want %d", name, got, want)
		}
	}
}

func BenchmarkMetricsOf10000Streams(b *testing.B) {
	broker := startWithStreams(b, 10_000)
	b.ReportAllocs()
	for b.Loop() {
		broker.WriteMetrics(io.Discard)
	}
}

// collectAllSamples merges the samples of a degraded cluster and of a drained broker with data, so
// that every metric occurs.
func collectAllSamples(t *testing.T) (set monitor.SampleSet) {
	f := newTestCluster(t, "a", "b")
	f.publishRange(f.dial("a"), 0, 1)
	f.stop("b")
	b := startWithStreams(t, 1)
	f.must(mustDial(t, b).ResetSubscription(f.ctx, "s00000", "report", client.FromEarliest()))
	f.must(b.CreateStream(f.ctx, StreamConfig{
		Name: "table", Durable: true, Compaction: Compaction{Policy: "compact"},
	}))
	eventually(t, "a measurement", func() bool { return b.monitor.Collect()["felix_stream_uncompacted_bytes"] != nil })
	f.must(b.Drain(f.ctx))
	withStore, err := startInTestMode(f.ctx, Config{Cores: 1, ObjectStore: ObjectStoreConfig{
		URL: "file://" + t.TempDir(), SweepInterval: time.Second,
	}})
	f.must(err)
	defer withStore.Close()
	f.must(withStore.CreateStream(f.ctx, StreamConfig{Name: "orders", Durable: true}))
	eventually(t, "an unhealthy stream and a complete scrape", func() bool {
		set = withStore.monitor.Collect()
		maps.Copy(set, f.brokers["a"].monitor.Collect())
		maps.Copy(set, b.monitor.Collect())
		return set["felix_cluster_stream_unhealthy_shards"] != nil && set["felix_cache_bytes"] != nil &&
			set["felix_bucket_bytes"] != nil
	})
	return set
}

// metricsDocument returns docs/reference/metrics.md, with the labels that brokers actually emit. It fails the
// test for a row that is never emitted, and for a felix metric that has no row.
func metricsDocument(t *testing.T) string {
	set, text := collectAllSamples(t), fmt.Sprintf(metricsPreface, health.MaxBusiestStreams, monitor.MaxLabeledShards,
		monitor.MaxLabeledCaches, monitor.MaxLabeledGroupShards)
	for _, section := range monitor.MetricSections {
		text += "\n## " + section.Title + "\n\n| Metric | Labels | Type | Unit | Description |\n|---|---|---|---|---|\n"
		for _, f := range section.Families {
			samples := set.Remove(f)
			if len(samples) == 0 && !strings.HasPrefix(f.Name, "process_io_") { // not every kernel counts these
				t.Errorf("nothing emits %s, or it has two rows", f.Name)
			}
			if f.Help == "" || f.Unit == "" || (f.Type == "counter") != strings.HasSuffix(f.Name, "_total") {
				t.Errorf("%+v needs help, a unit, and _total if and only if it is a counter", f)
			}
			text += fmt.Sprintf("| `%s` | %s | %s | %s | %s |\n", f.Name, labelsOf(samples), f.Type, f.Unit, f.Help)
		}
	}
	for name := range set {
		if strings.HasPrefix(name, "felix_") {
			t.Errorf("%s has no row in metrics_table.go", name)
		}
	}
	return text
}

// labelsOf lists the label names of samples, with the values of the labels that are enumerations.
func labelsOf(samples []monitor.Sample) string {
	var names []string
	values, label := map[string][]string{}, regexp.MustCompile(`(\w+)="([^"]*)"`)
	for _, s := range samples {
		for _, found := range label.FindAllStringSubmatch(s.Series, -1) {
			if values[found[1]] == nil {
				names = append(names, found[1])
			}
			values[found[1]] = append(values[found[1]], found[2])
		}
	}
	for i, name := range names {
		if slices.Contains([]string{"action", "op", "part", "reason", "result", "severity", "state"}, name) {
			slices.Sort(values[name])
			names[i] += " (" + strings.Join(slices.Compact(values[name]), ", ") + ")"
		}
	}
	return strings.Join(names, ", ")
}

var metricsPreface = strings.ReplaceAll(`# Metrics

This page lists the metrics that ~GET /metrics~ on a broker's admin address returns in the Prometheus
text format. It assumes the terms in [Concepts](../getting-started/concepts.md) and [Limits](limits.md). Scrape every
broker, and use one Prometheus job for each cluster. Once authentication is on, the scraper needs a
bearer token with the permission node.view on the cluster, which the tenant role ~admin~ does not include.

[alerts.yaml](../../cmd/release/monitoring/alerts.yaml) has an alert for every [problem](problems.md), which is
critical for the severity "act now" and a warning for "soon", and an alert for a cluster that does not respond.
[dashboard.json](../../cmd/release/monitoring/dashboard.json) is a Grafana dashboard.

## Number of series

In a cluster with up to 50 cores in total, a broker exports at most 5,000 series, however many streams and shards
exist. Each further core adds up to 40, each native group up to 9, each Kafka group 5, and each named subscription 4.
A broker exports separate series only for:

- its %d busiest streams. All other streams are combined under the stream name ~_overflow~, which has
  the sum of their rates and sizes and the maximum of their latencies and lags.
- %d shards of those streams. A stream is left out of these series unless all its shards fit.
- its %d oldest caches.

~felix_unlabeled~ counts the others. The broker still checks every stream for problems, and ~felix top~ lists every stream. Rates per stream
are gauges over the last few seconds instead of counters, because a counter for ~_overflow~ would jump
whenever a stream enters or leaves that set.

## Groups

Every consumer group and named subscription has its lag, completions and failures. Each broker reports the shards that
it leads, so add the series up, as in ~sum by (tenant, namespace, stream, group) (felix_group_lag)~. The gauges have
the label ~shard~ for the first %d pairs of a group and a shard. Each further group has one series per gauge without
that label, which combines its shards. The counters never have it. They start at 0 with the broker, so use ~rate~.

A share group appears as its native group. A [Kafka consumer group](../guides/kafka/monitoring.md) has the label
~group="kafka:ID"~. ~felix_group_lag~ and ~felix_group_depth~ both count the records after its committed offset,
and ~felix_group_oldest_timestamp_seconds~ is the append time of the first of these records. Its completions are the
records that its offsets have passed since their first commit. Kafka consumers report no failed attempts, so its
failures are the records that were deleted before it committed them.

In the tables, the possible values of a label follow it in parentheses. An *event frame* is a message
that carries records to a subscriber. A *commit group* is the set of batches that a lane writes to
disk with one system call.
`, "~", "`")

func TestSubscriptionMetrics(t *testing.T) {
	b, err := startInTestMode(t.Context(), Config{})
	if err != nil {
		t.Fatal(err)
	}
	defer b.Close()
	var text strings.Builder
	b.WriteMetrics(&text)
	for _, state := range []string{"joining", "live", "catching_up", "blocked", "blocked_by_peer", "ended"} {
		if line := fmt.Sprintf("felix_subscriptions_by_state{state=%q} 0\n", state); !strings.Contains(text.String(), line) {
			t.Errorf("no line %s", line)
		}
	}
	for _, line := range []string{"felix_sub_lag_records_max 0\n", "felix_sub_watchdog_stalls_total 0\n", "felix_sub_lagged_total 0\n"} {
		if !strings.Contains(text.String(), line) {
			t.Errorf("no line %s", line)
		}
	}
}
