package main

import (
	"testing"
	"time"

	"go.uber.org/goleak"

	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// TestMain lets the test binary act as the servers that the tests start.
func TestMain(m *testing.M) {
	runChildIfRequested()
	goleak.VerifyTestMain(m)
}

func TestNATSDriverRunsEachMode(t *testing.T) {
	for _, test := range []struct {
		scenario  load.Scenario
		mode      natsMode
		method    publishMethod
		configure func(*load.Config)
	}{
		{load.ScenarioFanOut, modeCoreNATS, "", withDefaults},
		{load.ScenarioPublish, modeFileStream, syncPublish, loneWithFsync},
		{load.ScenarioPublish, modeRequestReply, "", lone},
		{load.ScenarioQueue, modeWorkQueue, fastPublish, withDefaults},
		{load.ScenarioCache, modeFileKV, "", withFsync},
		{load.ScenarioWatch, modeMemoryKV, "", func(c *load.Config) { c.RecordsPerSec = 200 }},
	} {
		t.Run(string(test.mode), func(t *testing.T) {
			c := workload{scenario: test.scenario, configure: test.configure}.config(300*time.Millisecond, 0)
			c.MeasureTotals = true
			variant := natsVariant{method: test.method, streams: 1}
			if test.mode == modeWorkQueue || test.mode == modeCoreNATS {
				variant.streams = c.Shards
			}
			target := func(p *load.Process) natsTarget { return natsTarget{p, test.mode, variant} }
			m, err := scenario.RetryLonger(t.Context(), t.Name(), natsConfig(false), target, c)
			if err != nil || m.AckedPerSec <= 0 {
				t.Errorf("%.0f acks per second: %v", m.AckedPerSec, err)
			}
		})
	}
}

// TestNATSPublishMethodsStoreEveryRecord checks the acknowledgements of each publish method against
// the server's own record count.
func TestNATSPublishMethodsStoreEveryRecord(t *testing.T) {
	p, err := load.StartProcess(t.Context(), natsConfig(false))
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
