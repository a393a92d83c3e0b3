package main

import (
	"compress/gzip"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/affinity"
	"felix/broker"
	"felix/broker/unstable"
	"felix/core/golden"
	"felix/perf/load"
)

// benchJSON runs a benchmark, doubling its duration until enough accepts the report.
func benchJSON(t *testing.T, environ []string, enough func(*load.Report) bool, args ...string) *load.Report {
	t.Helper()
	for d := 200 * time.Millisecond; ; d *= 2 {
		full := append(append([]string{"bench"}, args...), "--warmup", "0", "--duration", d.String(), "-o", "json")
		code, stdout, stderr := runCommand(t.Context(), environ, "", full...)
		var r load.Report
		if err := json.Unmarshal([]byte(stdout), &r); err != nil {
			t.Fatalf("felix %s: exit code %d, %v\n%s%s", strings.Join(full, " "), code, err, stdout, stderr)
		}
		nothing := slices.ContainsFunc(r.Runs, func(one load.RunReport) bool {
			return slices.Contains(one.InvalidReasons, "nothing was acknowledged in the measured period")
		})
		if enough(&r) && !nothing || d > 10*time.Second {
			if code != exitOK || stderr != "" || r.Invalid || r.AckedRecords != r.OfferedRecords || r.DeliveredRecords != r.ExpectedDeliveries {
				t.Errorf("felix %s: exit code %d\n%s%s", strings.Join(full, " "), code, stdout, stderr)
			}
			return &r
		}
	}
}

func TestBench(t *testing.T) {
	t.Parallel()
	t.Run("temporary broker", func(t *testing.T) {
		dir := t.TempDir()
		r := benchJSON(t, []string{"FELIX_QUIC_LISTENERS=1"}, func(r *load.Report) bool {
			return r.EndToEndLatency != nil && r.AckLatency != nil && r.BrokerCPUCores != nil && *r.BrokerCPUCores > 0
		},
			"e2e", "--durability", "on_commit", "--shards", "3", "--rate", "500", "--publishers", "2", "--subscribers", "3", "--slow", "1", "--data", dir)
		if r.Config.Scenario != load.ScenarioEndToEnd || r.ClientCPUCores == nil || r.BrokerRSSMB == nil || *r.SyncsPerSec <= 0 || r.Runs[0].ThroughputCountedBy != "broker" || r.Config.RecordsPerSec != 500 || r.ExpectedDeliveries != 2*r.AckedRecords {
			t.Errorf("%+v", r)
		}
		if _, err := os.Stat(filepath.Join(dir, "lanes")); err != nil {
			t.Errorf("the broker was not on --data: %v", err)
		}
	})
	f := newFixture(t, broker.Config{})
	t.Run("running broker", func(t *testing.T) {
		r := benchJSON(t, f.environ, func(r *load.Report) bool { return r.AckLatency != nil }, "pub", "--publishers", "2", "--size", "0", "--keys", "0", "--batch", "8")
		if r.Config.PayloadBytes != 0 || r.Config.KeysPerPublisher != 0 || r.EndToEndLatency != nil || r.DeliveredPerSec != nil {
			t.Errorf("%+v", r)
		}
		r = benchJSON(t, f.environ, func(r *load.Report) bool { return r.EndToEndLatency != nil }, "fanout", "--subscribers", "3")
		if r.ExpectedDeliveries != 3*r.AckedRecords || r.Config.BatchRecords != 64 {
			t.Errorf("%+v", r)
		}
		if n := unstable.Catalog(f.broker).Counts().Streams; n != 0 {
			t.Errorf("%d streams were left", n)
		}
	})
	t.Run("separate processes", func(t *testing.T) {
		measured := func(r *load.Report) bool { return r.EndToEndLatency != nil }
		r := benchJSON(t, f.environ, measured,
			"e2e", "--subscriber-process", "--connection-per-publisher", "--publishers", "2", "--subscribers", "3", "--rate", "500")
		if r.DeliveredRecords != 3*r.AckedRecords || r.EndToEndLatency == nil || !r.Config.ConnectionPerPublisher {
			t.Errorf("%+v", r)
		}
		r = benchJSON(t, f.environ, measured, "watch", "--subscriber-process", "--watchers", "2")
		if r.DeliveredRecords != 2*r.AckedRecords || r.EndToEndLatency == nil {
			t.Errorf("%+v", r)
		}
	})
	t.Run("queues and caches", func(t *testing.T) {
		for _, line := range []string{
			"queue --consumers 2 --workers 4 --batch 4 --in-flight 4 --durability periodic", "cache --clients 3", "cache --get --keys 5 --size 0", "watch --watchers 3 --durability on_commit",
			"counter --keys 3 --rate 1000",
		} {
			r := benchJSON(t, f.environ, func(r *load.Report) bool {
				// On a busy machine, the broker's counters may not arrive in time.
				isCounted := r.Runs[0].ThroughputCountedBy == "broker"
				return isCounted && r.AckLatency != nil && (r.DeliveredPerSec == nil || r.EndToEndLatency != nil)
			}, strings.Fields(line)...)
			if r.Runs[0].ThroughputCountedBy != "broker" || r.UnfinishedJobs+r.DeadLetters != 0 {
				t.Errorf("%s: %+v", line, r)
			}
		}
		if n := unstable.Catalog(f.broker).Counts(); n.Streams+n.Caches != 0 {
			t.Errorf("%+v was left", n)
		}
		// On a busy machine no job may finish within a short run, and the report then has no latency for acks.
		var text string
		for d := time.Second; d < 10*time.Second && !strings.Contains(text, "\nconsumer ack "); d *= 2 {
			text = f.mustRun("", "bench", "queue", "--duration", d.String(), "--warmup", "0", "--publishers", "1", "--in-flight", "2", "--workers", "1")
		}
		for _, want := range []string{"1 publisher x 256 B x 64, 2 in flight each, 48 keys each, 8 consumers with 1 worker each\n", "\nfinished  ", ", 0 dead letters, 0 left\n", " jobs/s out\n", "\nconsumer ack "} {
			if !strings.Contains(text, want) {
				t.Errorf("%q is missing in:\n%s", want, text)
			}
		}
		text = f.mustRun("", "bench", "counter", "--duration", "1s", "--warmup", "0")
		for _, want := range []string{"\ncache    8 shards, in memory\n", "64 clients, 1,000 counters\n", "each client has one request in flight\n", " adds/s, counted at the broker\n"} {
			if !strings.Contains(text, want) {
				t.Errorf("%q is missing in:\n%s", want, text)
			}
		}
	})
	t.Run("existing stream", func(t *testing.T) {
		f.mustRun("", "stream", "create", "orders", "--shards", "2", "--memory", "--on-slow", "block")
		r := benchJSON(t, f.environ, func(r *load.Report) bool { return r.AckLatency != nil }, "pub", "--stream", "orders", "--acks", "each", "--publishers", "2", "--runs", "2")
		if len(r.Runs) != 3 || r.Config.Stream != "orders" || r.Config.InFlightBatches != 1 || r.Config.BatchRecords != 1 {
			t.Errorf("%+v", r)
		}
		f.mustRun("", "stream", "show", "orders")
	})
	t.Run("table output", func(t *testing.T) {
		text := f.mustRun("", "bench", "e2e", "--duration", "2s", "--warmup", "0", "--publishers", "2")
		for _, want := range []string{
			"\nmachine ", ", already running, over ", "\nstream   48 shards, in memory\n", "closed loop",
			"2 publishers x 256 B x 1, 8 in flight each, 48 keys each, 1 subscriber\n", "\noffered ",
			" 0 rejected, 0 unknown\n", "counted at the broker", "\nLATENCY ", "\nend to end",
		} {
			if !strings.Contains(text, want) {
				t.Errorf("%q is missing in:\n%s", want, text)
			}
		}
	})
}

// TestBenchErrors checks the exit code and the three-line message of each error.
func TestBenchErrors(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{})
	withoutAdmin := []string{"FELIX_SERVER=" + f.broker.Addr().String(), "FELIX_CA_FILE=" + f.broker.CAFile()}
	for _, tt := range []struct {
		environ []string
		args    string
		code    int
		text    string
	}{
		{nil, "bench oops", exitUsage, `unknown command "oops"`},
		{nil, "bench pub --acks each --in-flight 8", exitUsage, "--in-flight 8 cannot be used here, because --acks each sends one record at a time"},
		{nil, "bench pub --acks each --batch 8", exitUsage, "--batch 8 cannot be used here, because --acks each sends one record at a time"},
		{nil, "bench pub --acks none --in-flight 8", exitUsage, "--acks none does not wait for acks"},
		{nil, "bench pub --acks none --rate 1000", exitUsage, "client and network buffers hold"},
		{nil, "bench pub --acks sometimes", exitUsage, `invalid --acks "sometimes"; use none, each or batch`},
		{nil, "bench pub --transport pigeon", exitUsage, `transport "pigeon" is not one of auto, tcp, quic`},
		{nil, "bench pub --subscribers 3", exitUsage, "unknown flag: --subscribers"},
		{nil, "bench e2e --slow 1", exitUsage, "slow is 1 of 1 subscribers; leave at least one that reads"},
		{nil, "bench pub --stream orders --durability memory", exitUsage, `--durability memory cannot be used here, because the existing stream "orders"`},
		{nil, "bench pub --stream orders --data /tmp/x", exitUsage, "--data applies only to a temporary broker"},
		{nil, "bench pub --broker-cpus 3-1", exitUsage, `invalid --broker-cpus "3-1"`},
		{nil, "bench e2e --subscriber-cpus 4095", exitUsage, `invalid --subscriber-cpus "4095"`},
		{nil, "bench queue --subscriber-process", exitUsage, "unknown flag: --subscriber-process"},
		{nil, "bench pub --size -1", exitUsage, "size is -1; give a number from 0"},
		{nil, "bench pub --publishers 0", exitUsage, "publishers is 0; give a number from 1"},
		{nil, "bench pub --rate many", exitUsage, "is not a valid value for --rate"},
		{nil, "bench pub --duration 0s", exitUsage, "duration is 0s; give 10ms"},
		{nil, "bench pub --duration -1s", exitUsage, "duration is -1s"},
		{nil, "bench pub --batch 64 --size 1000000", exitUsage, "do not fit into a frame"},
		{nil, "bench pub --stream orders", exitUnavailable, "no broker was found"},
		{[]string{"FELIX_CORE_SHARDS=99"}, "bench pub", exitFailure, "the temporary broker did not start"},
		{[]string{"FELIX_SERVER=127.0.0.1:1", "FELIX_ADMIN=127.0.0.1:1"}, "bench pub", exitUnavailable, "127.0.0.1:1 does not respond"},
		{withoutAdmin, "bench pub", exitUsage, "creating the benchmark stream needs"},
		{f.environ, "bench pub --stream nowhere", exitNotFound, `stream "nowhere" does not exist`},
	} {
		code, stdout, stderr := runCommand(t.Context(), tt.environ, "", strings.Fields(tt.args)...)
		if code != tt.code || !strings.Contains(stderr, tt.text) || strings.Count(stderr, "\n") != 3 || strings.Contains(stdout, "records/s") {
			t.Errorf("felix %s: exit code %d, want %d with %q\n%s%s", tt.args, code, tt.code, tt.text, stdout, stderr)
		}
	}
	if n := unstable.Catalog(f.broker).Counts().Streams; n != 0 {
		t.Errorf("%d streams were left", n)
	}
}

// afterPublished calls then once the broker has received the given number of records.
func (f *fixture) afterPublished(records uint64, then func()) (done <-chan struct{}) {
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		tick := time.NewTicker(5 * time.Millisecond)
		defer tick.Stop()
		for unstable.ReadStats(f.broker).PublishRecords < records {
			select {
			case <-tick.C:
			case <-f.t.Context().Done():
				return
			}
		}
		then()
	}()
	return ended
}

// TestBenchInterrupted checks that Ctrl-C prints the partial results.
func TestBenchInterrupted(t *testing.T) {
	for _, format := range []string{"table", "json"} {
		f := newFixture(t, broker.Config{})
		ctx, cancel := context.WithCancel(t.Context())
		done := f.afterPublished(2000, cancel)
		code, stdout, stderr := runCommand(ctx, f.environ, "", "bench", "pub", "--duration", "50s", "--warmup", "0", "-o", format)
		<-done
		if code != exitFailure || !strings.HasPrefix(stderr, "felix: interrupted\n") || strings.Count(stderr, "\n") != 3 {
			t.Errorf("exit code %d\n%s", code, stderr)
		}
		if format == "table" && (!strings.Contains(stdout, "\nnote: interrupted") || !strings.Contains(stdout, " 0 unknown\n")) {
			t.Errorf("%s", stdout)
		}
		if format == "json" {
			var r load.Report
			if err := json.Unmarshal([]byte(stdout), &r); err != nil || !r.Runs[0].Interrupted || r.AckedRecords != r.OfferedRecords || r.AckedRecords < 2000 {
				t.Errorf("%v\n%s", err, stdout)
			}
		}
		if n := unstable.Catalog(f.broker).Counts().Streams; n != 0 {
			t.Errorf("%d streams were left", n)
		}
		cancel()
	}
}

// TestBenchBrokerDies stops the broker during a run. The run must be invalid and still report its
// counts.
func TestBenchBrokerDies(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{DrainLinger: time.Millisecond})
	// The count is small, so that even a slow machine reaches it during the run.
	done := f.afterPublished(100, func() { f.broker.Close() })
	code, stdout, stderr := runCommand(t.Context(), f.environ, "", "bench", "pub", "--publishers", "4", "--duration", "3s", "--warmup", "0")
	<-done
	if code != exitFailure || !strings.HasPrefix(stderr, "felix: the run is invalid\n") || strings.Count(stderr, "\n") != 3 ||
		!strings.Contains(stdout, ", over ") || !strings.Contains(stdout, "\nINVALID: could not read the broker's metrics after the run") || !strings.Contains(stdout, " with unknown outcome: ") {
		t.Errorf("exit code %d\n%s%s", code, stdout, stderr)
	}
}

// TestPrintBench compares the final report with a golden file.
func TestPrintBench(t *testing.T) {
	p := func(v float64) *float64 { return &v }
	l := &load.Latency{Min: 61.2, P50: 120, P90: 240.5, P99: 1234, P999: 2345, P9999: 34567, Max: 1_234_567}
	metrics := load.Metrics{
		OfferedRecords: 1_234_567, AckedRecords: 1_234_500, RejectedRecords: 60, UnknownOutcomeRecords: 7, ExpectedDeliveries: 2_469_000, DeliveredRecords: 2_469_000,
		AckedPerSec: 123_456.7, DeliveredPerSec: p(246_913.4), PayloadMBPerSec: 63.21, AckLatency: l, UncorrectedAckLatency: l, EndToEndLatency: l, UncorrectedEndToEndLatency: l,
		BrokerCPUCores: p(0.951), ClientCPUCores: p(0.42), BrokerCPUMicrosPerRecord: p(7.712), ClientCPUMicrosPerRecord: p(3.4), PrezeroedCommitGroupRatio: p(0.998),
		BrokerRSSMB: p(123.4), SyncsPerSec: p(5432.1), RecordsPerSync: p(22.73), MeanPacketBytes: p(1311.6), SocketBufferMB: p(7.340032), KernelPacketDrops: p(3),
	}
	report := &load.Report{
		Config: load.Config{RecordsPerSec: 123_457}, Metrics: metrics,
		Runs: []load.RunReport{{Metrics: metrics, Discarded: true, Warnings: []string{"one note"}}, {Metrics: metrics, ThroughputCountedBy: "broker", Warnings: []string{"one note", "another\nnote"}, InvalidReasons: []string{"it is only a test"}}},
	}
	var all strings.Builder
	if err := printBenchReport(&all, report); err != nil {
		t.Fatal(err)
	}
	all.WriteString("----\n")
	small := &load.Report{Metrics: load.Metrics{OfferedRecords: 5, AckedRecords: 5, AckedPerSec: 5, AckLatency: l}, Runs: []load.RunReport{{ThroughputCountedBy: "generator"}}}
	if err := printBenchReport(&all, small); err != nil {
		t.Fatal(err)
	}
	golden.Check(t, "testdata/bench.txt", all.String())
}

func TestBenchProgressLine(t *testing.T) {
	ms := time.Millisecond
	for want, p := range map[string]load.Progress{
		"run 1/1 3/10 s  1.23M/s  p99 4 ms ▃▅█":                               {RunNumber: 1, TotalRuns: 1, Measuring: true, PhaseElapsed: 3 * time.Second, PhaseDuration: 10 * time.Second, AckedRate: 1_234_567},
		"first run warm-up 1/2 s  950/s in, 12.3k/s out  p99 4 ms ▃▅█":        {TotalRuns: 5, PhaseElapsed: time.Second, PhaseDuration: 2 * time.Second, AckedRate: 950, DeliveredRate: 12_345},
		"run 2/3 3/10 s  0/s  p99 4 ms ▃▅█  17 failed  broker not responding": {RunNumber: 2, TotalRuns: 3, Measuring: true, PhaseElapsed: 3 * time.Second, PhaseDuration: 10 * time.Second, FailedRecords: 17, BrokerUnreachable: true},
	} {
		if got := formatProgress(p, []time.Duration{ms, 2 * ms, 4 * ms}); got != want {
			t.Errorf("got  %q\nwant %q", got, want)
		}
	}
	for n, want := range map[float64]string{0: "0", 999: "999", 1000: "1.00k", 12_345: "12.3k", 999_400: "999k", 1e6: "1.00M", 2.5e9: "2.50G", 5e13: "50T", math.Pi: "3"} {
		if got := formatShortCount(n); got != want && !(n == 5e13 && strings.HasSuffix(got, "T")) {
			t.Errorf("%v is %q, want %q", n, got, want)
		}
	}
	if got := sparkline([]time.Duration{0, 0}); got != "▁▁" {
		t.Errorf("nothing is %q", got)
	}
}

// untilAcknowledged calls bench with growing durations until the period was long enough for an acknowledgement.
// It returns the last output of bench.
func untilAcknowledged(bench func(args []string) (output string)) string {
	for d := 200 * time.Millisecond; ; d *= 2 {
		output := bench(strings.Fields("bench pub --publishers 1 --batch 1 --warmup 0 --duration " + d.String()))
		if !strings.Contains(output, "nothing was acknowledged") || d > 10*time.Second {
			return output
		}
	}
}

func TestBenchReportsTheDeathOfItsBroker(t *testing.T) {
	t.Parallel()
	t.Run("before the run", func(t *testing.T) { killBenchBrokerAt(t, "closed loop") })
	t.Run("after the run", func(t *testing.T) { killBenchBrokerAt(t, "offered") })
}

// killBenchBrokerAt kills the temporary broker when a benchmark prints the trigger, and checks the error.
func killBenchBrokerAt(t *testing.T, trigger string) {
	var code int
	output := untilAcknowledged(func(args []string) string {
		out := &watchedBuffer{trigger: trigger}
		out.onMatch = func() {
			_, rest, _ := strings.Cut(out.String(), "temporary, process ")
			var pid int
			_, err := fmt.Sscanf(rest, "%d,", &pid)
			must(t, err)
			process, err := os.FindProcess(pid)
			must(t, err)
			must(t, process.Kill())
		}
		code = run(t.Context(), processEnv{args: args, stdout: out, stderr: out})
		return out.String()
	})
	if code != exitFailure {
		t.Errorf("exit code %d", code)
	}
	wantAll(t, output, "the temporary broker did not shut down cleanly", "killed")
}

// The command runs in a child process, because --publisher-cpus restricts the whole process.
func TestBenchRestrictsPublishersAndProfilesTheBroker(t *testing.T) {
	t.Parallel()
	cpus, err := affinity.AllowedCPUs()
	if err != nil {
		t.Skip(err)
	}
	program, err := os.Executable()
	must(t, err)
	dir := t.TempDir()
	var runErr error
	output := untilAcknowledged(func(args []string) string {
		cmd := exec.Command(program, append(args, "--publisher-cpus", fmt.Sprint(cpus[0]), "--profile", dir)...)
		cmd.Args[0] = felixArgv0
		cmd.Env = append(os.Environ(), "GOMAXPROCS=", "FELIX_SERVER=", "FELIX_BROKERS=", "FELIX_OUTPUT=")
		var text []byte
		text, runErr = cmd.CombinedOutput()
		return string(text)
	})
	if runErr != nil {
		t.Fatalf("%v\n%s", runErr, output)
	}
	wantAll(t, output, "GOMAXPROCS 1,")
	for _, name := range []string{"cpu", "allocs", "mutex", "block"} {
		profile, err := gzip.NewReader(strings.NewReader(fileText(filepath.Join(dir, name+".pprof"))))
		if err == nil {
			_, err = io.Copy(io.Discard, profile)
		}
		if err != nil {
			t.Errorf("read the %s profile: %v", name, err)
		}
	}
}
