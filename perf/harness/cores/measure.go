package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"strings"
	"time"

	"felix/affinity"
	"felix/client"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// The brokers of a cell, as indexes into brokerNames.
const (
	oldBroker = iota
	newBroker
	pinnedBroker
)

var brokerNames = [...]string{"old", "new", "pinned"}

// Names of the layouts, and of the workloads that targets refer to.
const (
	splitLayout  = "split"
	sharedLayout = "shared"

	loneMemory      = "lone-memory"
	manyConnections = "64-connections"
	oneSubscriber   = "1-subscriber"
	manySubscribers = "500-subscribers"
	saturatedFanOut = "saturated-fanout"
)

// An idle broker is measured for idleDuration, after idleSettleTime for its work at startup.
const (
	idleSettleTime = 2 * time.Second
	idleDuration   = 3 * time.Second
)

// handshakeWarmup is the additional warm-up for 64 TLS handshakes on one CPU.
const handshakeWarmup = 250 * time.Millisecond

// A workload is the default configuration of a scenario, modified by configure.
type workload struct {
	name      string
	scenario  load.Scenario
	configure func(c *load.Config)
}

var workloads = []workload{
	{loneMemory, load.ScenarioPublish, func(c *load.Config) { c.Publishers, c.InFlightBatches = 1, 1 }},
	{"lone-fsync", load.ScenarioPublish,
		func(c *load.Config) { c.Publishers, c.InFlightBatches, c.Durability = 1, 1, load.SyncOnCommit }},
	{manyConnections, load.ScenarioPublish, func(c *load.Config) {
		// With one key, each publisher sends on one connection, which its first publish opens.
		c.Publishers, c.InFlightBatches, c.KeysPerPublisher, c.ConnectionPerPublisher = 64, 1, 1, true
		c.Warmup += handshakeWarmup
	}},
	{"saturated-memory", load.ScenarioPublish, func(*load.Config) {}},
	{"saturated-fsync", load.ScenarioPublish, func(c *load.Config) { c.Durability = load.SyncOnCommit }},
	{oneSubscriber, load.ScenarioFanOut, func(c *load.Config) { c.InFlightBatches, c.BatchRecords, c.Subscribers = 1, 1, 1 }},
	{manySubscribers, load.ScenarioFanOut, func(c *load.Config) { c.InFlightBatches, c.BatchRecords, c.Subscribers = 1, 1, 500 }},
	{saturatedFanOut, load.ScenarioFanOut, func(*load.Config) {}},
}

// A layout assigns CPUs to the broker and to the load. A pinned broker has a core per CPU.
type layout struct {
	name                 string
	brokerCPUs, loadCPUs []int
	felixdPaths          [len(brokerNames)]string
}

// measure adds the layout's cells that match pattern to all. It measures nothing after a failure.
func (l layout) measure(r *scenario.Run, pattern *regexp.Regexp, all *results) {
	r.Must(affinity.RestrictProcess(l.loadCPUs))
	runIfSelected := func(name string, measure func(*scenario.Run)) {
		if pattern.MatchString(name) && !r.Failed() {
			r.Logf("measuring %s", name)
			r.RunInSubscope(measure)
		}
	}
	for _, transport := range []client.Transport{client.TCP, client.QUIC} {
		for _, w := range workloads {
			c := cell{layout: l.name, transport: strings.ToLower(transport.String()), workload: w.name}
			runIfSelected(c.name(), func(r *scenario.Run) {
				l.measureCell(r, &c, transport, w)
				all.cells = append(all.cells, c)
			})
		}
	}
	name := l.name + "/idle"
	runIfSelected(name, func(r *scenario.Run) { all.idle = append(all.idle, idleResult{name, l.measureIdle(r)}) })
}

func (l layout) startBroker(r *scenario.Run, broker int) *load.Process {
	c := load.ProcessConfig{Command: []string{l.felixdPaths[broker]}, CPUs: l.brokerCPUs}
	if broker == pinnedBroker {
		c.Env = []string{fmt.Sprintf("FELIX_CORE_SHARDS=%d", len(l.brokerCPUs))}
	}
	return r.StartNode(c).Process()
}

// measureCell runs all rounds of a workload and stores the results in c.
func (l layout) measureCell(r *scenario.Run, c *cell, transport client.Transport, w workload) {
	self, err := os.Executable()
	r.Must(err)
	config := load.DefaultConfig(w.scenario)
	config.Duration, config.Warmup, config.MeasureTotals = *duration, *warmup, true
	config.SubscriberCommand = []string{self, subscribersArg}
	w.configure(&config)
	var sides []func() load.Metrics
	for broker, name := range brokerNames {
		p := l.startBroker(r, broker)
		target := preciseTarget{p.FelixTarget(), p.PID}
		target.Transport = transport
		sides = append(sides, func() load.Metrics {
			report, err := load.Run(r.Context(), target, config)
			if err := errors.Join(err, r.Context().Err()); err != nil {
				r.Fatalf("%s broker: %v", name, err)
			}
			if report.Invalid {
				r.Logf("%s broker: invalid run: %q", name, report.Runs[0].InvalidReasons)
			}
			return report.Metrics
		})
	}
	for broker, measured := range scenario.Interleave(*runs, sides...) {
		c.brokers[broker].Metrics = load.AggregateMetrics(measured)
		for _, run := range measured {
			if run.Invalid {
				c.brokers[broker].invalidRuns++
			}
		}
	}
}

// measureIdle returns the CPU use, in cores, of a pinned broker without clients.
func (l layout) measureIdle(r *scenario.Run) float64 {
	pid := l.startBroker(r, pinnedBroker).PID
	r.Sleep(idleSettleTime)
	before := r.CPUTime(pid)
	r.Sleep(idleDuration)
	return float64(r.CPUTime(pid)-before) / float64(idleDuration)
}

// A preciseTarget reads the broker's CPU time from the kernel. The broker's own metric advances in
// steps of 10 ms, which is too coarse for short runs.
type preciseTarget struct {
	load.Felix
	pid int
}

func (t preciseTarget) FetchCounters(ctx context.Context) (load.Counters, error) {
	counters, err := t.Felix.FetchCounters(ctx)
	if err != nil {
		return nil, err
	}
	used, err := scenario.ProcessCPUTime(t.pid)
	counters[load.CPUSeconds] = used.Seconds()
	return counters, err
}
