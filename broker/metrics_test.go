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
	"felix/broker/internal/shard"
)

// await polls until condition is true, and fails the test after testTimeout.
func await(t testing.TB, what string, condition func() bool) {
	t.Helper()
	for start := time.Now(); !condition(); <-time.After(20 * time.Millisecond) {
		if time.Since(start) > testTimeout {
			t.Fatal("timed out waiting for", what)
		}
	}
}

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
	b, err := Start(ctx, Config{Cores: maxUnpinnedCores, Log: LogConfig{SegmentBytes: 1 << 20}})
	must(err)
	t.Cleanup(func() { b.Close() })
	for i := range streams {
		name := fmt.Sprintf("s%05d", i)
		if i >= 200 {
			must(b.CreateStream(ctx, StreamConfig{Name: name, Durable: true}))
			continue
		}
		must(b.CreateStream(ctx, StreamConfig{Name: name, Durable: true, Shards: 2}))
		must(b.CreateStream(ctx, StreamConfig{Name: "of-" + name, Kind: shard.KindCache}))
		s, err := b.catalog.Stream(DefaultName, DefaultName, name)
		must(err)
		must(shard.DoGroupsOffCore(ctx, s.Shards, []*shard.GroupRequest{
			{Op: shard.GroupSeek, Group: "mail"}, {Op: shard.GroupSeek, Group: "mail"},
		}))
	}
	await(t, "a measurement", func() bool { return len(b.monitor.LocalReport().Streams) >= streams })
	return b
}

func TestMetricsOf10000Streams(t *testing.T) {
	t.Parallel()
	b := startWithStreams(t, 10_000)
	c, text := mustDial(t, b), ""
	await(t, "the last stream among the busiest, and cores with time", func() bool {
		c.Publish(t.Context(), "s09999", nil)
		text = metricsOf(b)
		return strings.Contains(text, `stream="s09999",shard="0"`) && strings.Contains(text, `cache="of-s00099"`)
	})
	series := strings.Count(text, "\n") - 2*strings.Count(text, "# HELP ")
	if t.Log(series, "series"); series > 5000 {
		t.Error("want at most 5,000")
	}
	for name, want := range map[string]int{
		"stream_lag_seconds": 101, "stream_records": 127, "group_depth": 128, "cache_bytes": 100,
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
	f.must(b.Drain(f.ctx))
	await(t, "an unhealthy stream and a complete scrape", func() bool {
		set = f.brokers["a"].monitor.Collect()
		maps.Copy(set, b.monitor.Collect())
		return set["felix_cluster_stream_unhealthy_shards"] != nil && set["felix_cache_bytes"] != nil
	})
	return set
}

// metricsDocument returns docs/metrics.md, with the labels that brokers actually emit. It fails the
// test for a row that is never emitted, and for a felix metric that has no row.
func metricsDocument(t *testing.T) string {
	set, text := collectAllSamples(t), fmt.Sprintf(metricsPreface, health.MaxBusiestStreams, monitor.MaxLabeledShards,
		monitor.MaxLabeledGroupShards, monitor.MaxLabeledCaches)
	for _, section := range monitor.MetricSections {
		text += "\n## " + section.Title + "\n\n| metric | labels | type | unit | what it is |\n|---|---|---|---|---|\n"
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

~GET /metrics~ on the admin listener returns the Prometheus text format. Scrape every broker, with one job for each cluster.
[alerts.yaml](../cmd/release/monitoring/alerts.yaml) has an alert for each problem that can be "act now", and one for a
cluster that does not respond; [dashboard.json](../cmd/release/monitoring/dashboard.json) is for Grafana.

The number of series does not grow with the number of streams. A broker has at most 5,000 in a cluster of up to 50 cores,
and up to 40 more for each further core. It names:

- its %d busiest streams. The others are one stream ~_overflow~, with the sum of rates and sizes and the longest times;
- of these streams, %d shards and %d positions of groups. A stream or group that does not fit whole is left out;
- its %d oldest caches.

Problems are found in all streams, named or not, and ~felix top~ lists all. Rates by stream are gauges of the last
seconds, since a counter of ~_overflow~ would jump whenever a stream joins or leaves it.
`, "~", "`")

func TestSubscriptionMetrics(t *testing.T) {
	b, err := Start(t.Context(), Config{})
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
