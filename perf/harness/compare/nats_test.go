package main

import (
	"errors"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"

	"felix/perf/load"
)

// asProgramEnv makes the test binary act as the program.
const asProgramEnv = "COMPARE_TEST_AS_PROGRAM"

// TestMain lets the test binary act as the program and as the servers that the tests start.
func TestMain(m *testing.M) {
	runChildIfRequested()
	if os.Getenv(asProgramEnv) != "" {
		main()
	}
	goleak.VerifyTestMain(m)
}

// TestPairsAreValid checks that every pair is a valid workload with equal durability on both sides,
// and that the pairs of the summary exist.
func TestPairsAreValid(t *testing.T) {
	seen := map[string]bool{}
	for _, p := range allComparisons() {
		if err := p.config.Validate(natsTarget{}); err != nil || seen[p.name] {
			t.Errorf("%s: %v, twice %v", p.name, err, seen[p.name])
		}
		seen[p.name] = true
		if kept := p.config.Durability != load.InMemory; kept != slices.Contains([]natsMode{modeFileStream, modeFileKV, modeWorkQueue, modeReplicatedStream}, p.mode) {
			t.Errorf("%s: NATS as %s against %s", p.name, p.mode, p.config.Durability)
		}
	}
	for _, name := range summaryComparisons {
		if !seen[name] {
			t.Errorf("there is no pair %s for the front page", name)
		}
	}
}

// TestReportShowsWinsAndLosses gives felix over TCP twice, half and the same throughput as NATS in three
// pairs, and felix over QUIC about a third.
func TestReportShowsWinsAndLosses(t *testing.T) {
	s := &benchmarkSession{}
	for i, factor := range []float64{2, 0.5, 1} {
		r := &comparisonResult{comparison: allComparisons()[i]}
		random := rand.New(rand.NewPCG(0, uint64(i)))
		for range 10 {
			for side, rate := range [len(comparedBrokers)]float64{factor * 1e6, 0.3e6, 1e6} {
				r.runsByBroker[side] = append(r.runsByBroker[side], load.Metrics{
					AckedPerSec:    rate * (1 + 0.002*random.Float64()),
					BrokerCPUCores: new(1.5), BrokerCPUMicrosPerRecord: new(1.5),
				})
			}
		}
		s.pairs = append(s.pairs, r)
	}
	lost := &comparisonResult{comparison: allComparisons()[3], failures: []error{errors.New("count mismatch")}}
	s.pairs = append(s.pairs, lost)
	page := s.renderMarkdown()
	for _, want := range []string{
		"| 1 M/s (1.5 µs) | 2.0× faster | **3.3× slower** | core NATS |",
		"| **2.0× slower** | **3.3× slower** |",
		"| no clear difference | **3.3× slower** |",
		"Over TCP, felix is faster than NATS in 1 of 3 workloads and slower in 1.",
		"Over QUIC, felix is faster than NATS in 0 of 3 workloads and slower in 3.",
		"is not included: count mismatch",
	} {
		if !strings.Contains(page, want) {
			t.Errorf("%q is missing in\n%s", want, page)
		}
	}
	if n := strings.Count(s.formatBenchmarkLines(), "\nBenchmarkPair/"); n != 90 {
		t.Errorf("%d runs are written", n)
	}
}

// TestShortSessionWritesReports runs a very short session with one pair for each single-server NATS
// mode.
func TestShortSessionWritesReports(t *testing.T) {
	dir := t.TempDir()
	program := exec.CommandContext(t.Context(), os.Args[0], "-runs", "1", "-duration", "300ms", "-o", dir,
		"-only", "^(core-256B-64|lone-sync|lone-request-1|fanout10-4KiB-64|queue|get-lone|watch-50)$", "nats")
	program.Env = append(os.Environ(), asProgramEnv+"=1")
	if output, err := program.CombinedOutput(); err != nil {
		t.Errorf("%v:\n%s", err, output)
	}
	text, err := os.ReadFile(filepath.Join(dir, "perf/results/session.txt"))
	if n := strings.Count(string(text), "\nBenchmarkPair/"); err != nil || n != 21 {
		t.Errorf("%v, %d runs:\n%s", err, n, text)
	}
	if _, err := os.Stat(filepath.Join(dir, "docs/nats.svg")); err != nil {
		t.Error(err)
	}
}

// TestNATSPublishMethodsStoreEveryRecord checks the acknowledgements of each publish method against
// the server's own record count.
func TestNATSPublishMethodsStoreEveryRecord(t *testing.T) {
	p, err := load.StartProcess(t.Context(), childConfig("serve-nats"))
	if err != nil {
		t.Fatal(err)
	}
	defer p.Stop()
	c := load.DefaultConfig(load.ScenarioPublish)
	c.Publishers = 3
	c.InFlightBatches = 4
	c.BatchRecords = 7
	c.Warmup = 0
	c.MeasureTotals = true
	c.Duration = 200 * time.Millisecond
	for _, method := range []publishMethod{asyncPublish, fastPublish, atomicBatch} {
		report, err := load.Run(t.Context(), natsTarget{p, modeMemoryStream, natsVariant{method: method, streams: 2}}, c)
		if err != nil {
			t.Fatal(err)
		}
		if run := report.Runs[0]; run.Invalid || run.AckedRecords != run.OfferedRecords {
			t.Errorf("%s: %d of %d records acknowledged: %q %q",
				method, run.AckedRecords, run.OfferedRecords, run.InvalidReasons, run.Warnings)
		}
	}
}
