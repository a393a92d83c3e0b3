package monitor_test

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/brokertest"
	"felix/broker/health"
	"felix/broker/internal/monitor"
	"felix/broker/internal/shard"
	"felix/broker/unstable"
	"felix/client"
	"felix/core/await"
)

// startBroker starts a broker and returns it with its monitor. The monitor is read by reflection,
// because it is not part of the broker's public API.
func startBroker(t testing.TB, config broker.Config) (*broker.Broker, *monitor.Monitor) {
	t.Helper()
	b, err := brokertest.Start(t.Context(), config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { b.Close() })
	return b, (*monitor.Monitor)(reflect.ValueOf(b).Elem().FieldByName("monitor").UnsafePointer())
}

func TestProgressSnapshotsHaveStableOrder(t *testing.T) {
	_, m := startBroker(t, broker.Config{Cores: 2})
	m.CheckIdleProgress(t, 2)
}

func TestWatchdogCallsChecks(t *testing.T) {
	t.Parallel()
	_, m := startBroker(t, broker.Config{})
	checked := make(chan struct{})
	stop := m.StartExtraWatchdog(sync.OnceFunc(func() { close(checked) }))
	defer stop()
	select {
	case <-checked:
	case <-time.After(30 * time.Second):
		t.Fatal("no check in 30 s")
	}
}

func TestScrapeReportsProblemsWhileLogReadsHang(t *testing.T) {
	t.Parallel()
	b, m := startBroker(t, broker.Config{})
	if err := b.CreateStream(t.Context(), broker.StreamConfig{Name: "orders", Durable: true}); err != nil {
		t.Fatal(err)
	}
	const fromLog = "felix_stream_first_timestamp_seconds"
	poller := await.Poller{Interval: 20 * time.Millisecond, Timeout: 30 * time.Second}
	poller.Until(t, fromLog, func() bool { return m.Collect()[fromLog] != nil })
	m.ExhaustLogReadSlots()
	if samples := m.Collect(); samples[fromLog] != nil || samples["felix_problem"] == nil {
		t.Error("the scrape read the log, or omitted the problems")
	}
}

func TestPauseOfTheProcessCountsAsOneInterval(t *testing.T) {
	t.Parallel()
	_, m := startBroker(t, broker.Config{})
	evaluate := m.NewEvaluationWithFault(health.Fault{Code: health.ScrubFailing, Text: "sample fault"})
	isRaised := func(p health.Problem) bool { return p.Code == health.ScrubFailing }
	evaluate(health.EvaluationInterval)
	for range health.KindOf(health.ScrubFailing).RaiseAfter/health.EvaluationInterval - 1 {
		if slices.ContainsFunc(evaluate(time.Hour), isRaised) {
			t.Fatal("the problem began before its condition had been observed for long enough")
		}
	}
	if !slices.ContainsFunc(evaluate(time.Hour), isRaised) {
		t.Error("the problem did not begin in a process that is paused repeatedly")
	}
}

func BenchmarkSample10000Streams(b *testing.B) {
	running, m := startBroker(b, broker.Config{})
	for i := range 10_000 {
		if err := running.CreateStream(b.Context(),
			broker.StreamConfig{Name: fmt.Sprint("s", i), InMemory: true}); err != nil {
			b.Fatal(err)
		}
	}
	sample := m.NewTrafficSampler()
	b.ReportAllocs()
	for b.Loop() {
		sample()
	}
}

// A corrupt record fails the reads that hit it, and the watchdog reports it once, until it is trimmed.
func TestCorruptionIsReportedUntilTrimmed(t *testing.T) {
	b, m := startBroker(t, broker.Config{Cores: 1})
	ctx := t.Context()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	c, err := client.Dial(ctx, b.Addr().String(), client.WithCAFile(b.CAFile()))
	must(err)
	defer c.Close()
	for i := range 3 {
		_, err := c.Publish(ctx, "orders", fmt.Appendf(nil, "the record with number %d", i))
		must(err)
	}
	segments, err := filepath.Glob(filepath.Join(b.DataDir(), "lanes", "lane-0", "*.seg"))
	must(err)
	for _, path := range segments {
		content, err := os.ReadFile(path)
		must(err)
		if i := bytes.Index(content, []byte("the record with number 1")); i >= 0 {
			file, err := os.OpenFile(path, os.O_WRONLY, 0)
			must(err)
			_, err = file.WriteAt([]byte("T"), int64(i))
			must(errors.Join(err, file.Close()))
		}
	}
	const shardName = "shard 0 of stream default/default/orders"
	const report = shardName + ": offsets [1, 2) are corrupt"
	var log strings.Builder
	poll := m.WatchCorruptions(slog.New(slog.NewTextHandler(&log, nil)))
	wantListed := func(want int) {
		t.Helper()
		if texts, _ := poll(); len(texts) != want || want > 0 && !strings.HasPrefix(texts[0], report) {
			t.Errorf("got %q, want %d reports", texts, want)
		}
	}
	wantListed(0)
	for range 2 {
		_, err := c.ReadPage(ctx, "orders", 0, 1, client.ReadOptions{})
		if !errors.Is(err, client.ErrStorage) || !strings.Contains(err.Error(), shardName) {
			t.Errorf("read the corrupt record: %v", err)
		}
		wantListed(1)
	}
	s, err := unstable.Catalog(b).Streams.Get(broker.DefaultName, broker.DefaultName, "orders")
	must(err)
	must(s.Shards()[0].TrimOffCore(ctx, 2, shard.AnyTime))
	wantListed(0)
	_, total := poll()
	text := log.String()
	if strings.Count(text, report) != 1 || strings.Count(text, "no longer retained") != 1 || total != 1 {
		t.Errorf("%d corruptions counted; log: %s", total, text)
	}
}
