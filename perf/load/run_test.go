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

// shortConfig is a run of 200 batches of 4 records, for a clock that only moves when everybody waits.
func shortConfig() Config {
	c := Defaults(E2E)
	c.Rate, c.Batch, c.Publishers, c.InFlight, c.Size, c.Keys, c.Subscribers = 4000, 4, 2, 4, 64, 3, 2
	c.Warmup, c.Duration = 50*time.Millisecond, 150*time.Millisecond
	return c
}

// runWithFakeClock makes a run on such a clock and returns its last run.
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
	if r.Void || len(r.VoidReasons)+len(r.Notes) > 0 {
		t.Errorf("void: %q, notes: %q", r.VoidReasons, r.Notes)
	}
	// 4,000 records per second for 200 ms.
	if r.Offered != 800 || r.Acked != 800 || r.Rejected+r.Unknown+r.Duplicates+r.Gaps != 0 || r.Expected != 1600 || r.Delivered != 1600 {
		t.Errorf("%+v", r.Metrics)
	}
	if r.AckedPerSec < 3500 || r.AckedPerSec > 4500 || *r.DeliveredPerSec < 7000 || *r.DeliveredPerSec > 9000 {
		t.Errorf("acked %v/s, delivered %v/s", r.AckedPerSec, *r.DeliveredPerSec)
	}
	assertNear(t, "records per sync", *r.RecordsPerSync, 4)
	if r.CountedAt != "broker" || r.BrokerCPUCores == nil || *r.BrokerRSSMB != 5 || report.AckedPerSec != r.AckedPerSec || len(f.keys) != 6 {
		t.Errorf("%+v, keys %q", r, f.keys)
	}
	for name, l := range map[string]*Latency{"ack": r.Ack, "ack uncorrected": r.AckUncorrected, "e2e": r.E2E, "e2e uncorrected": r.E2EUncorrected} {
		if l == nil || l.Max > 0.002 { // nothing took any time
			t.Errorf("%s: %+v", name, l)
		}
	}
}

// TestCoordinatedOmissionIsCorrected stalls a broker for 40 ms at its 100th batch: who measures from the call sees one slow batch, who
// measures from the time that batches were due sees everyone who had to wait.
func TestCoordinatedOmissionIsCorrected(t *testing.T) {
	f := &fakeTarget{slow: func(batch int) {
		if batch == 100 {
			<-time.After(40 * time.Millisecond)
		}
	}}
	c := shortConfig()
	c.Publishers, c.Batch, c.Rate, c.Size = 1, 1, 1000, StampBytes
	_, r := runWithFakeClock(t, f, c)
	if r.Void {
		t.Errorf("void: %q", r.VoidReasons)
	}
	// 150 batches count. One took 40 ms; the 39 behind it were late by 39, 38, ... 1 ms.
	assertNear(t, "uncorrected max", r.AckUncorrected.Max, 40_000)
	assertNear(t, "corrected max", r.Ack.Max, 40_000)
	assertNear(t, "corrected p99", r.Ack.P99, 39_000)
	assertNear(t, "corrected e2e p90", r.E2E.P90, 25_000)
	if r.AckUncorrected.P99 > 1 || r.Ack.P50 > 1 || r.E2EUncorrected.P90 > 1 {
		t.Errorf("%+v %+v %+v", r.AckUncorrected, r.Ack, r.E2EUncorrected)
	}
}

// TestRateNotReached gives a broker that takes a batch in 10 ms twice as many as it can take. What was due and never
// sent counts.
func TestRateNotReached(t *testing.T) {
	f := &fakeTarget{slow: func(int) { <-time.After(10 * time.Millisecond) }}
	c := shortConfig()
	c.Publishers, c.Batch, c.Rate, c.Warmup, c.Duration = 1, 1, 200, 0, time.Second
	_, r := runWithFakeClock(t, f, c)
	if r.Void || !hasText(r.Notes, "the rate was not reached: 100 records were due and not sent") {
		t.Errorf("void %q, notes %q", r.VoidReasons, r.Notes)
	}
	if r.Offered != 100 || r.Ack.Max < 490_000 || r.Ack.P50 < 240_000 || r.AckUncorrected.Max > 10_100 {
		t.Errorf("offered %d, corrected %+v, uncorrected %+v", r.Offered, r.Ack, r.AckUncorrected)
	}
}

// TestFaultyTargetVoidsRun gives the run a target that lies, in one way at a time.
func TestFaultyTargetVoidsRun(t *testing.T) {
	unacked := func(c *Config) { c.Unacked = true }
	noSubscribers := func(c *Config) { c.Subscribers = 0 }
	for name, tt := range map[string]struct {
		lie    func(f *fakeTarget)
		change []func(c *Config)
		void   string // in the reasons; "" when the run is valid
		note   string
		counts [4]int64 // acked, refused, unknown, delivered; zeros are not looked at
	}{
		"takes too few":     {lie: func(f *fakeTarget) { f.fault.appended = -1 }, void: "800 records were acknowledged, and the broker took only 799"},
		"takes too many":    {lie: func(f *fakeTarget) { f.fault.appended = 1 }, void: "the broker took 801 records, and at most 800 of this run can be there"},
		"loses a record":    {lie: func(f *fakeTarget) { f.fault.lose = 300 }, void: "subscribers got 0 records again, and 2 were left out by offset"},
		"loses the last":    {lie: func(f *fakeTarget) { f.fault.lose = 800 }, void: "2 of 2 subscribers did not get every record once: 1598 delivered, 1600 expected"},
		"delivers twice":    {lie: func(f *fakeTarget) { f.fault.twice = 300 }, void: "subscribers got 2 records again"},
		"answers twice":     {lie: func(f *fakeTarget) { f.fault.double = 30 }, void: "settled 1 batches that were not under way"},
		"does not answer":   {lie: func(f *fakeTarget) { f.fault.silent = 30 }, note: "0 records refused, 4 unknown", counts: [4]int64{796, 0, 4, 1600}},
		"refuses":           {lie: func(f *fakeTarget) { f.fault.refuse = 30 }, note: "4 records refused, 0 unknown: too many", counts: [4]int64{796, 4, 0, 1592}},
		"outcome unknown":   {lie: func(f *fakeTarget) { f.fault.unknown = 30 }, note: "0 records refused, 4 unknown: the answer was lost", counts: [4]int64{796, 0, 4, 1600}},
		"counts nothing":    {lie: func(f *fakeTarget) { f.fault.noCounts = true }, note: "the broker counts nothing"},
		"dies":              {lie: func(f *fakeTarget) { f.fault.gone = true }, void: "the broker could not be asked for its counts at the end: connection refused"},
		"starts again":      {lie: func(f *fakeTarget) { f.fault.restart = true }, void: "the broker was started again during the run"},
		"unacked":           {change: []func(*Config){unacked}, counts: [4]int64{800, 0, 0, 1600}},
		"unacked, too few":  {lie: func(f *fakeTarget) { f.fault.appended = -5 }, change: []func(*Config){unacked}, void: "5 of 800 records were not seen by the broker"},
		"unacked, no word":  {lie: func(f *fakeTarget) { f.fault.noCounts = true }, change: []func(*Config){unacked, noSubscribers}, void: "nobody can say whether the records arrived"},
		"unacked, received": {lie: func(f *fakeTarget) { f.fault.noCounts = true }, change: []func(*Config){unacked}, counts: [4]int64{800, 0, 0, 1600}},
		"unacked, refused":  {lie: func(f *fakeTarget) { f.fault.refuse = 30 }, change: []func(*Config){unacked}, void: "4 of 800 records were not seen"},
		"unacked, in buffers": {
			lie:    func(f *fakeTarget) { f.buffers, f.slow = 1<<20, func(int) { <-time.After(time.Millisecond) } },
			change: []func(*Config){unacked, func(c *Config) { c.Rate = 0 }}, void: "buffers on the way hold 1 MB: at least twice that says something",
		},
	} {
		t.Run(name, func(t *testing.T) {
			f, c := &fakeTarget{}, shortConfig()
			if tt.lie != nil {
				tt.lie(f)
			}
			for _, change := range tt.change {
				change(&c)
			}
			report, r := runWithFakeClock(t, f, c)
			if r.Void != (tt.void != "") || report.Void != r.Void || tt.void != "" && !hasText(r.VoidReasons, tt.void) {
				t.Errorf("void %v: %q, want %q", r.Void, r.VoidReasons, tt.void)
			}
			if tt.note != "" && !hasText(r.Notes, tt.note) || tt.note == "" && tt.void == "" && len(r.Notes) > 0 {
				t.Errorf("notes %q, want %q", r.Notes, tt.note)
			}
			if got := [4]int64{r.Acked, r.Rejected, r.Unknown, r.Delivered}; tt.counts[0] > 0 && got != tt.counts {
				t.Errorf("acked, refused, unknown, delivered are %v, want %v", got, tt.counts)
			}
		})
	}
}

// TestInterruptedRunReportsPartialResults cuts a run short: it reports what it has.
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
			if len(report.Runs) != 1 || !r.Interrupted || !hasText(r.Notes, "cut short") || r.Offered != r.Acked || r.Offered == 0 || r.Delivered != r.Expected {
				t.Errorf("%d runs, %+v", len(report.Runs), r)
			}
			if warming := at < c.Warmup; warming != r.Void || !warming && (r.AckedPerSec < 3500 || r.AckedPerSec > 4500) {
				t.Errorf("after %v: void %q, %v/s", at, r.VoidReasons, r.AckedPerSec)
			}
		})
	}
}

// TestFirstOfSeveralRunsIsDiscarded makes one run on the fresh process that does not count.
func TestFirstOfSeveralRunsIsDiscarded(t *testing.T) {
	c := shortConfig()
	c.Runs, c.Slow, c.Subscribers = 3, 1, 3
	var updates []Progress
	c.Progress = func(p Progress) { updates = append(updates, p) }
	report, r := runWithFakeClock(t, &fakeTarget{}, c)
	if len(report.Runs) != 4 || !report.Runs[0].Discarded || report.Runs[1].Discarded || report.Offered != 3*800 || report.Void || r.Delivered != 1600 {
		t.Errorf("%d runs, %+v", len(report.Runs), report.Metrics)
	}
	last := updates[len(updates)-1]
	if updates[0].Measuring || updates[0].Run != 0 || !last.Measuring || last.Run != 3 || last.Elapsed != c.Duration || last.AckedRate < 3500 || last.AckedRate > 4500 {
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
		"rate is -1; give records per second":                            func(c *Config) { c.Rate = -1 },
		"publishers is 5000; give a number from 1 to 4096":               func(c *Config) { c.Publishers = 5000 },
		"in-flight is 0; give a number from 1 to 4096":                   func(c *Config) { c.InFlight = 0 },
		"batches of 64 records of 1000000 bytes do not fit into a frame": func(c *Config) { c.Batch, c.Size = 64, 1_000_000 },
		`durability "disk" is none of memory, on_commit, periodic, none`: func(c *Config) { c.Durability = "disk" },
		"slow is 2 of 2 subscribers; leave at least one that reads":      func(c *Config) { c.Slow = 2 },
		"duration is -1s; give 10ms to 24h0m0s":                          func(c *Config) { c.Duration = -time.Second },
		"buffers on the way hold 1074 MB":                                func(c *Config) { c.Unacked = true },
	} {
		c := shortConfig()
		change(&c)
		if _, err := Run(t.Context(), &fakeTarget{buffers: 1 << 30}, c); !errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), want) {
			t.Errorf("%v\nwant %s", err, want)
		}
	}
	for _, s := range []Scenario{Pub, E2E, FanOut, Queue, Cache, Watch, Count} {
		if err := Defaults(s).Validate(&fakeTarget{}); err != nil {
			t.Errorf("%s: %v", s, err)
		}
	}
}

// TestReportJSONKeys holds the keys of the report, which scripts read.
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
	want := strings.Fields(`broker config machine runs offered_msgs acked_msgs refused_msgs unknown_msgs expected_msgs delivered_msgs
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
