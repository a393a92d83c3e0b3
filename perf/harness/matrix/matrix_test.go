package main

import (
	"math/rand/v2"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"

	"felix/perf/load"
)

// TestMain lets the test binary act as the servers that the tests start.
func TestMain(m *testing.M) {
	runServerIfRequested()
	goleak.VerifyTestMain(m)
}

// TestPairsAreValid checks that every pair is a valid workload with equal durability on both sides,
// and that the pairs of README.md exist.
func TestPairsAreValid(t *testing.T) {
	seen := map[string]bool{}
	for _, p := range allComparisons() {
		if err := p.config.Validate(natsTarget{}); err != nil || seen[p.name] {
			t.Errorf("%s: %v, twice %v", p.name, err, seen[p.name])
		}
		seen[p.name] = true
		if kept := p.config.Durability != load.InMemory; kept != slices.Contains([]natsMode{modeFileStream, modeFileKV, modeQueuePlainAck, modeQueueDoubleAck}, p.mode) {
			t.Errorf("%s: NATS as %s against %s", p.name, p.mode, p.config.Durability)
		}
	}
	for name := range readmeLabelsByComparison {
		if !seen[name] {
			t.Errorf("there is no pair %s for the front page", name)
		}
	}
	if len(seen) != 30 {
		t.Errorf("%d pairs", len(seen))
	}
}

// TestReportRanksPairs gives felix over TCP twice, half and the same throughput as NATS in three
// pairs, and felix over QUIC about a third.
func TestReportRanksPairs(t *testing.T) {
	s := &benchmarkSession{machineLimitsByRound: []machineLimits{{1e6}, {3e6}, {2e6}}}
	for i, factor := range []float64{2, 0.5, 1} {
		r := &comparisonResult{comparison: allComparisons()[i]}
		random := rand.New(rand.NewPCG(0, uint64(i)))
		for range 10 {
			for side, rate := range [len(comparedBrokers)]float64{factor * 1e6, 0.3e6, 1e6} {
				r.runsByBroker[side] = append(r.runsByBroker[side], load.Metrics{AckedPerSec: rate * (1 + 0.02*random.Float64())})
			}
		}
		s.results = append(s.results, r)
	}
	lost := &comparisonResult{comparison: allComparisons()[3], failureReason: "felix: count mismatch"}
	s.results = append(s.results, lost)
	rows := s.buildReportRows()
	if len(rows) != 3 || rows[0].speedupOverNATS > 0.6 || !rows[0].significant ||
		rows[1].significant || rows[2].speedupOverNATS < 1.8 || !rows[2].significant || rows[0].mediansByBroker[1] > 0.4e6 {
		t.Errorf("%+v", rows)
	}
	page := s.renderMarkdown()
	for _, want := range []string{"| 0.5 x |", "| not significant |", "| 2 x |",
		"256 B | 2 M | 1 M | 3 M |", lost.name + " was abandoned: felix: count mismatch"} {
		if !strings.Contains(page, want) {
			t.Errorf("%q is missing in\n%s", want, page)
		}
	}
	if n := strings.Count(s.formatBenchmarkLines(), "\nBenchmarkPair/"); n != 90 {
		t.Errorf("%d runs are written", n)
	}
}

// TestShortSessionWritesReports runs a very short session with one pair for each NATS mode. The
// pair without acks may be invalid at this duration and is then left out.
func TestShortSessionWritesReports(t *testing.T) {
	dir := t.TempDir()
	felixd := filepath.Join(dir, "felixd")
	if err := load.BuildProgram(t.Context(), "../../..", felixd, "./cmd/felixd"); err != nil {
		t.Fatal(err)
	}
	err := runSession(t.Context(), felixd, options{
		workloadFilter: regexp.MustCompile("^(core-256B-64|jetstream-memory-256B-64|waiting-sync-1KiB|" +
			"lone-request-1|fanout10-256B-64|queue-acks-answered|get-64|watch-50)$"),
		runs: 1, runDuration: 300 * time.Millisecond, outDir: dir,
	})
	want := 24
	if err != nil {
		want -= 3 // the runs of the pair without acks
		if !strings.Contains(err.Error(), "core-256B-64") || !strings.Contains(err.Error(), "buffers on the way") {
			t.Error(err)
		}
	}
	text, err := os.ReadFile(filepath.Join(dir, "perf/results/session.txt"))
	if n := strings.Count(string(text), "\nBenchmarkPair/"); err != nil || n < want ||
		!strings.Contains(string(text), "\nBenchmarkCeiling 1 ") {
		t.Errorf("%v, %d runs:\n%s", err, n, text)
	}
	if _, err := os.Stat(filepath.Join(dir, "docs/nats.svg")); err != nil {
		t.Error(err)
	}
}
