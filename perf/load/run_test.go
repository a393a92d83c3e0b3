package load

import (
	"context"
	"encoding/json"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// shortConfig returns a run of 200 batches of 4 records, for use with the fake clock of synctest.
func shortConfig() Config {
	c := DefaultConfig(ScenarioEndToEnd)
	c.RecordsPerSec, c.BatchRecords, c.Publishers, c.InFlightBatches, c.PayloadBytes, c.KeysPerPublisher, c.Subscribers = 4000, 4, 2, 4, 64, 3, 2
	c.Warmup, c.Duration = 50*time.Millisecond, 150*time.Millisecond
	return c
}

// runWithFakeClock calls Run in a synctest bubble and returns the report and its last run.
func runWithFakeClock(t *testing.T, f *fakeTarget, c Config) (report *Report, r RunReport) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		var err error
		if report, err = Run(t.Context(), f, c); err != nil {
			t.Fatal(err)
		}
	})
	if f.opened == 0 || f.opened != f.closed {
		t.Errorf("%d streams opened, %d closed", f.opened, f.closed)
	}
	return report, report.Runs[len(report.Runs)-1]
}

func hasText(list []string, text string) bool {
	return slices.ContainsFunc(list, func(s string) bool { return strings.Contains(s, text) })
}

func assertNear(t *testing.T, name string, got, want float64) {
	t.Helper()
	if got < want*0.99 || got > want*1.01 {
		t.Errorf("%s is %v, want %v", name, got, want)
	}
}

func TestRunReportsCountsAndRates(t *testing.T) {
	f := &fakeTarget{}
	report, r := runWithFakeClock(t, f, shortConfig())
	if r.Invalid || len(r.InvalidReasons)+len(r.Warnings) > 0 {
		t.Errorf("void: %q, notes: %q", r.InvalidReasons, r.Warnings)
	}
	// 4,000 records per second for 200 ms.
	if r.OfferedRecords != 800 || r.AckedRecords != 800 || r.RejectedRecords+r.UnknownOutcomeRecords+r.DuplicateDeliveries+r.MissedRecords != 0 || r.ExpectedDeliveries != 1600 || r.DeliveredRecords != 1600 {
		t.Errorf("%+v", r.Metrics)
	}
	if r.AckedPerSec < 3500 || r.AckedPerSec > 4500 || *r.DeliveredPerSec < 7000 || *r.DeliveredPerSec > 9000 {
		t.Errorf("acked %v/s, delivered %v/s", r.AckedPerSec, *r.DeliveredPerSec)
	}
	assertNear(t, "records per sync", *r.RecordsPerSync, 4)
	if r.ThroughputCountedBy != "broker" || r.BrokerCPUCores == nil || *r.BrokerRSSMB != 5 || report.AckedPerSec != r.AckedPerSec || len(f.keys) != 6 {
		t.Errorf("%+v, keys %q", r, f.keys)
	}
	for name, l := range map[string]*Latency{"ack": r.AckLatency, "ack uncorrected": r.UncorrectedAckLatency, "e2e": r.EndToEndLatency, "e2e uncorrected": r.UncorrectedEndToEndLatency} {
		if l == nil || l.Max > 0.002 { // No time passes on the fake clock.
			t.Errorf("%s: %+v", name, l)
		}
	}
}

// TestCoordinatedOmissionIsCorrected stalls the broker for 40 ms at the 100th batch. The
// uncorrected latency shows one slow batch, while the corrected latency also includes every batch
// that the stall delayed.
func TestCoordinatedOmissionIsCorrected(t *testing.T) {
	f := &fakeTarget{slow: func(batch int) {
		if batch == 100 {
			<-time.After(40 * time.Millisecond)
		}
	}}
	c := shortConfig()
	c.Publishers, c.BatchRecords, c.RecordsPerSec, c.PayloadBytes = 1, 1, 1000, TimestampHeaderBytes
	_, r := runWithFakeClock(t, f, c)
	if r.Invalid {
		t.Errorf("void: %q", r.InvalidReasons)
	}
	// 150 batches are measured. One took 40 ms, and the next 39 were late by 39, 38, ... 1 ms.
	assertNear(t, "uncorrected max", r.UncorrectedAckLatency.Max, 40_000)
	assertNear(t, "corrected max", r.AckLatency.Max, 40_000)
	assertNear(t, "corrected p99", r.AckLatency.P99, 39_000)
	assertNear(t, "corrected e2e p90", r.EndToEndLatency.P90, 25_000)
	if r.UncorrectedAckLatency.P99 > 1 || r.AckLatency.P50 > 1 || r.UncorrectedEndToEndLatency.P90 > 1 {
		t.Errorf("%+v %+v %+v", r.UncorrectedAckLatency, r.AckLatency, r.UncorrectedEndToEndLatency)
	}
}

// TestRateNotReached schedules twice the rate that the broker can handle. Batches that were never
// sent must be included in the corrected latency.
func TestRateNotReached(t *testing.T) {
	f := &fakeTarget{slow: func(int) { <-time.After(10 * time.Millisecond) }}
	c := shortConfig()
	c.Publishers, c.BatchRecords, c.RecordsPerSec, c.Warmup, c.Duration = 1, 1, 200, 0, time.Second
	_, r := runWithFakeClock(t, f, c)
	if r.Invalid || !hasText(r.Warnings, "target rate not reached: 100 scheduled records were not sent") {
		t.Errorf("void %q, notes %q", r.InvalidReasons, r.Warnings)
	}
	if r.OfferedRecords != 100 || r.AckLatency.Max < 490_000 || r.AckLatency.P50 < 240_000 || r.UncorrectedAckLatency.Max > 10_100 {
		t.Errorf("offered %d, corrected %+v, uncorrected %+v", r.OfferedRecords, r.AckLatency, r.UncorrectedAckLatency)
	}
}

// The end of a run overtakes the batches that are scheduled just before it.
func TestUnsentBatchesAreNoFasterThanSentBatches(t *testing.T) {
	for _, noAcks := range []bool{false, true} {
		f := &fakeTarget{slow: func(int) { <-time.After(10 * time.Millisecond) }}
		c := shortConfig()
		c.Publishers, c.BatchRecords, c.RecordsPerSec, c.Warmup, c.NoAcks = 1, 1, 100_000, 0, noAcks
		_, r := runWithFakeClock(t, f, c)
		if noAcks != (r.AckLatency == nil) || !noAcks && r.AckLatency.Min < r.UncorrectedAckLatency.Min {
			t.Errorf("without acks: %t; corrected %+v, uncorrected %+v", noAcks, r.AckLatency, r.UncorrectedAckLatency)
		}
	}
}

// TestFaultyTargetVoidsRun injects one fault at a time and checks the resulting void reasons, notes
// and counts.
func TestFaultyTargetVoidsRun(t *testing.T) {
	unacked := func(c *Config) { c.NoAcks = true }
	noSubscribers := func(c *Config) { c.Subscribers = 0 }
	for name, tt := range map[string]struct {
		inject func(f *fakeTarget)
		change []func(c *Config)
		void   string // expected substring of a void reason; "" if the run is valid
		note   string
		counts [4]int64 // acked, rejected, unknown, delivered; not checked if acked is 0
	}{
		"appends too few":       {inject: func(f *fakeTarget) { f.fault.appended = -1 }, void: "800 records were acknowledged, but the broker appended only 799"},
		"appends too many":      {inject: func(f *fakeTarget) { f.fault.appended = 1 }, void: "the broker appended 801 records, but this run accounts for at most 800"},
		"loses a record":        {inject: func(f *fakeTarget) { f.fault.lose = 300 }, void: "received 0 duplicate records and missed 2 offsets"},
		"loses the last":        {inject: func(f *fakeTarget) { f.fault.lose = 800 }, void: "2 of 2 subscribers did not receive every record exactly once: 1598 delivered, 1600 expected"},
		"delivers twice":        {inject: func(f *fakeTarget) { f.fault.twice = 300 }, void: "received 2 duplicate records"},
		"acks twice":            {inject: func(f *fakeTarget) { f.fault.double = 30 }, void: "1 batches that were not in flight"},
		"does not ack":          {inject: func(f *fakeTarget) { f.fault.silent = 30 }, note: "0 records rejected, 4 with unknown outcome", counts: [4]int64{796, 0, 4, 1600}},
		"rejects":               {inject: func(f *fakeTarget) { f.fault.reject = 30 }, note: "4 records rejected, 0 with unknown outcome: too many", counts: [4]int64{796, 4, 0, 1592}},
		"outcome unknown":       {inject: func(f *fakeTarget) { f.fault.unknown = 30 }, note: "0 records rejected, 4 with unknown outcome: the ack was lost", counts: [4]int64{796, 0, 4, 1600}},
		"no metrics":            {inject: func(f *fakeTarget) { f.fault.noCounts = true }, note: "no broker metrics"},
		"dies":                  {inject: func(f *fakeTarget) { f.fault.gone = true }, void: "could not read the broker's metrics after the run: connection refused"},
		"restarts":              {inject: func(f *fakeTarget) { f.fault.restart = true }, void: "the broker restarted during the run"},
		"unacked":               {change: []func(*Config){unacked}, counts: [4]int64{800, 0, 0, 1600}},
		"unacked, too few":      {inject: func(f *fakeTarget) { f.fault.appended = -5 }, change: []func(*Config){unacked}, void: "5 of 800 records did not reach the broker"},
		"unacked, unverifiable": {inject: func(f *fakeTarget) { f.fault.noCounts = true }, change: []func(*Config){unacked, noSubscribers}, void: "cannot verify that the records arrived"},
		"unacked, received":     {inject: func(f *fakeTarget) { f.fault.noCounts = true }, change: []func(*Config){unacked}, counts: [4]int64{800, 0, 0, 1600}},
		"unacked, rejected":     {inject: func(f *fakeTarget) { f.fault.reject = 30 }, change: []func(*Config){unacked}, void: "4 of 800 records did not reach"},
		"unacked, in buffers": {
			inject: func(f *fakeTarget) { f.buffers, f.slow = 1<<20, func(int) { <-time.After(time.Millisecond) } },
			change: []func(*Config){unacked, func(c *Config) { c.RecordsPerSec = 0 }}, void: "buffers hold 1 MB; send at least twice that",
		},
	} {
		t.Run(name, func(t *testing.T) {
			f, c := &fakeTarget{}, shortConfig()
			if tt.inject != nil {
				tt.inject(f)
			}
			for _, change := range tt.change {
				change(&c)
			}
			report, r := runWithFakeClock(t, f, c)
			if r.Invalid != (tt.void != "") || report.Invalid != r.Invalid || tt.void != "" && !hasText(r.InvalidReasons, tt.void) {
				t.Errorf("void %v: %q, want %q", r.Invalid, r.InvalidReasons, tt.void)
			}
			if tt.note != "" && !hasText(r.Warnings, tt.note) || tt.note == "" && tt.void == "" && len(r.Warnings) > 0 {
				t.Errorf("notes %q, want %q", r.Warnings, tt.note)
			}
			if got := [4]int64{r.AckedRecords, r.RejectedRecords, r.UnknownOutcomeRecords, r.DeliveredRecords}; tt.counts[0] > 0 && got != tt.counts {
				t.Errorf("acked, rejected, unknown, delivered are %v, want %v", got, tt.counts)
			}
		})
	}
}

// TestInterruptedRunReportsPartialResults cancels a run during the warm-up and during the measured
// period.
func TestInterruptedRunReportsPartialResults(t *testing.T) {
	for _, at := range []time.Duration{20 * time.Millisecond, 120 * time.Millisecond} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), at)
			defer cancel()
			c := shortConfig()
			c.Runs = 5
			report, err := Run(ctx, &fakeTarget{}, c)
			if err != nil {
				t.Fatal(err)
			}
			r := report.Runs[0]
			if len(report.Runs) != 1 || !r.Interrupted || !hasText(r.Warnings, "interrupted") || r.OfferedRecords != r.AckedRecords || r.OfferedRecords == 0 || r.DeliveredRecords != r.ExpectedDeliveries {
				t.Errorf("%d runs, %+v", len(report.Runs), r)
			}
			if warming := at < c.Warmup; warming != r.Invalid || !warming && (r.AckedPerSec < 3500 || r.AckedPerSec > 4500) {
				t.Errorf("after %v: void %q, %v/s", at, r.InvalidReasons, r.AckedPerSec)
			}
		})
	}
}

func TestFirstOfSeveralRunsIsDiscarded(t *testing.T) {
	c := shortConfig()
	c.Runs, c.SlowSubscribers, c.Subscribers = 3, 1, 3
	var updates []Progress
	c.OnProgress = func(p Progress) { updates = append(updates, p) }
	report, r := runWithFakeClock(t, &fakeTarget{}, c)
	if len(report.Runs) != 4 || !report.Runs[0].Discarded || report.Runs[1].Discarded || report.OfferedRecords != 3*800 || report.Invalid || r.DeliveredRecords != 1600 {
		t.Errorf("%d runs, %+v", len(report.Runs), report.Metrics)
	}
	last := updates[len(updates)-1]
	if updates[0].Measuring || updates[0].RunNumber != 0 || !last.Measuring || last.RunNumber != 3 || last.PhaseElapsed != c.Duration || last.AckedRate < 3500 || last.AckedRate > 4500 {
		t.Errorf("%+v ... %+v", updates[0], last)
	}
}

func TestRunErrors(t *testing.T) {
	c := shortConfig()
	c.Stream = "nowhere"
	if _, err := Run(t.Context(), &fakeTarget{}, c); !errors.Is(err, ErrNoStream) {
		t.Error(err)
	}
	f := &fakeTarget{}
	f.fault.open = errors.New("no broker")
	if _, err := Run(t.Context(), f, shortConfig()); err == nil || err.Error() != "no broker" {
		t.Error(err)
	}
	for want, change := range map[string]func(*Config){
		"rate is -1; give records per second":                            func(c *Config) { c.RecordsPerSec = -1 },
		"publishers is 5000; give a number from 1 to 4096":               func(c *Config) { c.Publishers = 5000 },
		"in-flight is 0; give a number from 1 to 4096":                   func(c *Config) { c.InFlightBatches = 0 },
		"batches of 64 records of 1000000 bytes do not fit into a frame": func(c *Config) { c.BatchRecords, c.PayloadBytes = 64, 1_000_000 },
		`durability is "disk"; give memory, on_commit, periodic or none`: func(c *Config) { c.Durability = "disk" },
		"slow is 2 of 2 subscribers; leave at least one that reads":      func(c *Config) { c.SlowSubscribers = 2 },
		"duration is -1s; give 10ms to 24h0m0s":                          func(c *Config) { c.Duration = -time.Second },
		"give at most 12516352 bytes for a durable stream": func(c *Config) {
			c.Durability = SyncOnCommit
			c.BatchRecords = 1
			c.PayloadBytes = 12 << 20
		},
		"buffers hold 1074 MB": func(c *Config) { c.NoAcks = true },
	} {
		c := shortConfig()
		change(&c)
		if _, err := Run(t.Context(), &fakeTarget{buffers: 1 << 30}, c); !errors.Is(err, ErrInvalidConfig) || !strings.Contains(err.Error(), want) {
			t.Errorf("%v\nwant %s", err, want)
		}
	}
	for _, s := range []Scenario{ScenarioPublish, ScenarioEndToEnd, ScenarioFanOut, ScenarioQueue, ScenarioCache, ScenarioWatch, ScenarioCounter} {
		if err := DefaultConfig(s).Validate(&fakeTarget{}); err != nil {
			t.Errorf("%s: %v", s, err)
		}
	}
}

// TestReportJSONKeys pins the JSON keys of a Report, because scripts depend on them.
func TestReportJSONKeys(t *testing.T) {
	report, _ := runWithFakeClock(t, &fakeTarget{}, shortConfig())
	text, err := json.Marshal(report)
	if err != nil {
		t.Fatal(err)
	}
	var object map[string]json.RawMessage
	if err := json.Unmarshal(text, &object); err != nil {
		t.Fatal(err)
	}
	want := strings.Fields(`broker config machine runs offered_msgs acked_msgs rejected_msgs unknown_msgs expected_msgs delivered_msgs
		duplicate_msgs gap_msgs dead_letter_msgs left_msgs finish_us void acked_per_sec delivered_per_sec payload_mb_per_sec ack_us ack_us_uncorrected e2e_us e2e_us_uncorrected
		broker_cpu_cores client_cpu_cores broker_cpu_sec_per_million client_cpu_sec_per_million broker_rss_mb syncs_per_sec records_per_sync
		zeroed_group_share packet_bytes socket_mb kernel_drops`)
	for _, key := range want {
		if _, ok := object[key]; !ok {
			t.Errorf("key %s is missing", key)
		}
	}
	if len(object) != len(want) {
		t.Errorf("%d keys, want %d", len(object), len(want))
	}
}
