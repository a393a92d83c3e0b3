package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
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

var coresWarmup = flag.Duration("warmup", 50*time.Millisecond, "cores: warm-up before each run")

var coreWorkloads = []workload{
	{loneMemory, load.ScenarioPublish, lone},
	{"lone-fsync", load.ScenarioPublish, loneWithFsync},
	{manyConnections, load.ScenarioPublish, func(c *load.Config) {
		// With one key, each publisher sends on one connection, which its first publish opens.
		c.Publishers, c.InFlightBatches, c.KeysPerPublisher, c.ConnectionPerPublisher = 64, 1, 1, true
		c.Warmup += handshakeWarmup
	}},
	{"saturated-memory", load.ScenarioPublish, withDefaults},
	{"saturated-fsync", load.ScenarioPublish, withFsync},
	{oneSubscriber, load.ScenarioFanOut, singleRecordsTo(1)},
	{manySubscribers, load.ScenarioFanOut, singleRecordsTo(500)},
	{saturatedFanOut, load.ScenarioFanOut, withDefaults},
}

func singleRecordsTo(subscribers int) func(*load.Config) {
	return func(c *load.Config) { c.InFlightBatches, c.BatchRecords, c.Subscribers = 1, 1, subscribers }
}

// A layout assigns CPUs to the broker and to the load. A pinned broker has a core per CPU.
type layout struct {
	name                 string
	brokerCPUs, loadCPUs []int
	felixdPaths          [len(brokerNames)]string
}

// compareCores drives three brokers: "old" and "new" with their default settings, and "pinned", which is the new
// broker with core_shards. A cell is named LAYOUT/TRANSPORT/WORKLOAD, and there are two layouts:
//
//	split   the broker has the first CPU and all load has the second; core_shards is 1
//	shared  every process may use every CPU; core_shards is the number of CPUs
//
// Each cell starts its brokers once, and each run uses a new stream. Publishers run in this process, and
// subscribers in a child process. After an error, the targets of the complete cells are still reported.
func compareCores(r run) {
	cpus := must(affinity.AllowedCPUs())
	if len(cpus) < 2 {
		r.Fatalf("only CPU %d is available; run this scenario with at least two CPUs", cpus[0])
	}
	r.Cleanup(func() { r.Must(affinity.RestrictProcess(cpus)) })
	paths := [...]string{oldBroker: r.oldFelixd(), newBroker: r.newFelixd(), pinnedBroker: r.newFelixd()}
	m := load.ThisMachine()
	r.Logf("%d CPUs, %s, %s, %s; %d runs of %v", m.CPUs, m.CPUModel, m.KernelVersion, m.GoVersion, r.runs, r.duration)
	for _, l := range []layout{{splitLayout, cpus[:1], cpus[1:2], paths}, {sharedLayout, cpus, cpus, paths}} {
		r.Must(affinity.RestrictProcess(l.loadCPUs))
		for _, t := range layoutTargets(l.name, l.measureCells(r)) {
			r.ReportTarget(t.subject, t.figure, t.goal, t.met)
		}
		if r.selects(l.name+"/idle") && !r.Failed() {
			r.inSubscope(l.measureIdle)
		}
	}
}

// measureCells returns the layout's selected cells. It measures nothing after a failure.
func (l layout) measureCells(r run) (cells []cell) {
	for _, transport := range []client.Transport{client.TCP, client.QUIC} {
		for _, w := range coreWorkloads {
			c := cell{layout: l.name, transport: strings.ToLower(transport.String()), workload: w.name}
			if r.selects(c.name()) && !r.Failed() {
				r.inSubscope(func(r run) {
					l.measureCell(r, &c, transport, w)
					cells = append(cells, c)
				})
			}
		}
	}
	return cells
}

func (l layout) startBroker(r run, broker int) *load.Process {
	c := load.ProcessConfig{Command: []string{l.felixdPaths[broker]}, CPUs: l.brokerCPUs}
	if broker == pinnedBroker {
		c.Env = []string{fmt.Sprintf("FELIX_CORE_SHARDS=%d", len(l.brokerCPUs))}
	}
	return r.StartNode(c).Process()
}

// measureCell runs all rounds of a workload and stores the results in c.
func (l layout) measureCell(r run, c *cell, transport client.Transport, w workload) {
	config := w.config(r.duration, *coresWarmup)
	config.MeasureTotals = true
	config.SubscriberCommand = childConfig("serve-subscribers").Command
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
	for broker, measured := range scenario.Interleave(r.runs, sides...) {
		c.brokers[broker].Metrics = load.AggregateMetrics(measured)
		for _, metrics := range measured {
			if metrics.Invalid {
				c.brokers[broker].invalidRuns++
			}
		}
		r.report(c.name()+", "+brokerNames[broker], "%v", c.brokers[broker])
	}
}

// measureIdle reports the CPU use of a pinned broker without clients.
func (l layout) measureIdle(r run) {
	pid := l.startBroker(r, pinnedBroker).PID
	r.Sleep(idleSettleTime)
	before := r.CPUTime(pid)
	r.Sleep(idleDuration)
	percent := 100 * float64(r.CPUTime(pid)-before) / float64(idleDuration)
	t := idleTarget(l.name, percent)
	r.ReportTarget(t.subject, t.figure, t.goal, t.met)
}

// idleTarget judges the CPU use of an idle broker, which is given in percent of a core.
func idleTarget(layout string, percent float64) target {
	return target{layout + "/idle, pinned", "at most 1 % of a core", fmt.Sprintf("%.2f %%", percent), percent <= 1}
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
