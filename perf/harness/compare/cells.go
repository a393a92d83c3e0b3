package main

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"felix/client"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// A benchmarkCase is one benchmark whose result is compared with a goal. The goal is derived from
// the results of other cases: the baseline case's result times baselineMultiplier, plus the added
// case's result.
type benchmarkCase struct {
	name               string
	config             load.Config
	metric             metric
	baselineCaseName   string  // the case that the goal is based on
	baselineMultiplier float64 // 0 if this case has no goal
	addedCaseName      string  // a case whose result is added to the goal; optional
	newTarget          func(*load.Process) load.Felix
}

// rawRoundTripCaseName names the round trip of a record over TLS on TCP without a broker.
const rawRoundTripCaseName = "loop"

// selectedBenchmarkCases returns the cases that the -only flag selects. The result never includes
// the case named rawRoundTripCaseName.
func (r run) selectedBenchmarkCases() (all []benchmarkCase) {
	add := func(name string, f metric, of string, times float64, s load.Scenario, senders int, d load.Durability,
		change func(c *load.Config)) {
		c := load.DefaultConfig(s)
		c.Publishers, c.InFlightBatches, c.BatchRecords, c.Durability = senders, 1, 1, d
		c.Duration, c.Warmup = r.duration, r.duration/4
		if change != nil {
			change(&c)
		}
		all = append(all, benchmarkCase{name, c, f, of, times, "", (*load.Process).FelixTarget})
	}
	add("publish, lone, memory", ackLatencyP50, "", 0, load.ScenarioPublish, 1, load.InMemory, nil)
	add("publish, 64, memory", ackedRate, "", 0, load.ScenarioPublish, 64, load.InMemory, nil)
	add("publish, lone, disk", ackLatencyP50, "", 0, load.ScenarioPublish, 1, load.SyncOnCommit, nil)
	add("publish, 64, disk", ackedRate, "", 0, load.ScenarioPublish, 64, load.SyncOnCommit, nil)
	get := func(c *load.Config) { c.CacheGets = true }
	add("get, lone, memory", ackLatencyP50, rawRoundTripCaseName, 1.25, load.ScenarioCache, 1, load.InMemory, get)
	add("get, 64, memory", ackedRate, "publish, 64, memory", 0.8, load.ScenarioCache, 64, load.InMemory, get)
	add("put, lone, disk", ackLatencyP50, "publish, lone, disk", 1.1, load.ScenarioCache, 1, load.SyncOnCommit, nil)
	add("put, 64, disk", ackedRate, "publish, 64, disk", 0.8, load.ScenarioCache, 64, load.SyncOnCommit, nil)
	add("add, 64, disk", ackedRate, "put, 64, disk", 0.7, load.ScenarioCounter, 64, load.SyncOnCommit, nil)
	for _, n := range []int{1, 50, 500} {
		few := func(c *load.Config) {
			// low enough to avoid queueing
			c.Subscribers, c.Shards, c.KeysPerPublisher, c.RecordsPerSec = n, 1, 1, float64(min(200, 10_000/n))
		}
		to := fmt.Sprintf("event to %d", n)
		add(to, endToEndLatencyP50, "", 0, load.ScenarioFanOut, 1, load.SyncOnCommit, few)
		add(fmt.Sprintf("change to %d", n), endToEndLatencyP50, to, 1.2, load.ScenarioWatch, 1, load.SyncOnCommit, few)
	}
	paced := func(c *load.Config) {
		c.RecordsPerSec, c.Subscribers, c.WorkersPerConsumer, c.Shards, c.KeysPerPublisher = 200, 1, 1, 1, 0
	}
	add("job to a waiting worker", endToEndLatencyP50, "event to 1", 1.2, load.ScenarioQueue, 1, load.SyncOnCommit, paced)
	add("ack of a lone worker", jobAckLatencyP50, "publish, lone, disk", 1, load.ScenarioQueue, 1, load.SyncOnCommit, paced)
	all[len(all)-1].addedCaseName = rawRoundTripCaseName
	add("jobs, 128 acked together", deliveredRate, "", 0, load.ScenarioQueue, 4, load.SyncOnCommit, func(c *load.Config) {
		c.InFlightBatches, c.BatchRecords, c.WorkersPerConsumer, c.JobsPerAck = 32, 64, 4, 128
	})
	full := func(c *load.Config) { c.InFlightBatches = 64 }
	unacked := func(c *load.Config) { c.InFlightBatches, c.NoAcks, c.Duration = 64, true, 2*r.duration }
	tokens := func(p *load.Process) load.Felix { return newTargetWithToken(p, "shop", 1000) }
	add("full, at most once", ackedRate, "", 0, load.ScenarioPublish, 64, load.InMemory, full)
	all[len(all)-1].newTarget = func(p *load.Process) load.Felix {
		f := p.FelixTarget()
		f.PublishOptions = []client.PublisherOption{client.AtMostOnce()}
		return f
	}
	add("full", ackedRate, "full, at most once", 0.95, load.ScenarioPublish, 64, load.InMemory, full)
	add("full, tokens", ackedRate, "full", 0.99, load.ScenarioPublish, 64, load.InMemory, full)
	all[len(all)-1].newTarget = tokens
	add("full, no acks", ackedRate, "", 0, load.ScenarioPublish, 64, load.InMemory, unacked)
	add("full, no acks, tokens", ackedRate, "full, no acks", 0.99, load.ScenarioPublish, 64, load.InMemory, unacked)
	all[len(all)-1].newTarget = tokens
	return slices.DeleteFunc(all, func(c benchmarkCase) bool { return !r.selects(c.name) })
}

// measureCells alternates between the selected cases, and reports the median and the goal of each.
func measureCells(r run) {
	cases := r.selectedBenchmarkCases()
	server := r.StartNode(childConfig("serve-limits")).Process()
	sides := []func() float64{func() float64 { return measureRoundTrip(r, server, client.TCP) }}
	for _, c := range cases {
		sides = append(sides, func() float64 {
			metrics := r.measureOnNewBroker(c.name, r.newFelixd(), c.newTarget, c.config)
			v := c.metric.extractValue(&metrics)
			if v == nil {
				r.Fatalf("%s: the run was too short to measure", c.name)
			}
			return *v
		})
	}
	measured := scenario.Interleave(r.runs, sides...)
	medians := map[string]float64{rawRoundTripCaseName: scenario.Median(measured[0])}
	r.report(rawRoundTripCaseName, "%s", ackLatencyP50.format(medians[rawRoundTripCaseName]))
	for i, c := range cases { // A goal refers only to earlier cases.
		values := measured[1+i]
		v := scenario.Median(values)
		medians[c.name] = v
		text := fmt.Sprintf("%s (%s to %s)", c.metric.format(v), formatNumber(slices.Min(values)),
			formatNumber(slices.Max(values)))
		base, hasGoal := medians[c.baselineCaseName]
		if !hasGoal {
			r.report(c.name, "%s", text)
			continue
		}
		goal := c.baselineMultiplier*base + medians[c.addedCaseName]
		bound, met := "at least ", v >= goal
		if c.metric.lowerIsBetter {
			bound, met = "at most ", v <= goal
		}
		r.ReportTarget(c.name, fmt.Sprintf("%s, %.2f× the target", text, v/goal), bound+c.metric.format(goal), met)
	}
}

// measureWatchInitialSync measures the time until a watch has received all values of a cache. A
// client's first watch reuses an open client stream, and its second watch opens a new one.
func measureWatchInitialSync(r run) {
	ctx := r.Context()
	p := r.StartNode(load.ProcessConfig{}).Process()
	for _, keys := range []int{100, 1000, 10_000} {
		var took [2][]time.Duration
		for round := range 21 {
			c := must(p.FelixTarget().Dial(ctx))
			k := c.Cache(fmt.Sprintf("small-%d", keys))
			fillCache(r, k, 1, 256)
			if round == 0 {
				fillCache(r, k, keys, 256)
			}
			for i := range took {
				begun, n := time.Now(), 0
				for change, err := range k.Watch(ctx, client.WatchOptions{Retained: true}) {
					if err != nil || change.Synced {
						took[i] = append(took[i], time.Since(begun))
						break
					}
					n++
				}
				if n != keys {
					r.Fatalf("watch received %d of %d keys", n, keys)
				}
			}
			c.Close()
		}
		r.report(fmt.Sprintf("a watch of %d values", keys), "%v; the next watch %v",
			scenario.Median(took[0]), scenario.Median(took[1]))
	}
}

// measureIdleConnections measures the broker's memory per authenticated, idle client.
func measureIdleConnections(r run) {
	const clients = 2000
	broker := load.ProcessConfig{Env: []string{"FELIX_MAX_CONNECTIONS_PER_IP=0"}}
	for _, transportKind := range []client.Transport{client.TCP, client.QUIC} {
		r.inSubscope(func(r run) {
			f := r.StartNode(broker).Process().FelixTarget()
			f.Transport = transportKind
			before := must(f.FetchCounters(r.Context()))[load.RSSBytes]
			for range clients {
				defer must(f.Dial(r.Context())).Close()
			}
			after := must(f.FetchCounters(r.Context()))[load.RSSBytes]
			r.report(fmt.Sprint("an idle client over ", transportKind), "%.0f KiB", (after-before)/clients/1024)
		})
	}
}

// measureRecovery measures the restart time of a broker that was killed while it held a million
// values of 4 KiB and 100,000 unfinished jobs.
func measureRecovery(r run) {
	ctx := r.Context()
	n := r.StartNode(load.ProcessConfig{Env: []string{"FELIX_GROUP_MAX_IN_FLIGHT=100000", "FELIX_FSYNC_MODE=none"}})
	p := n.Process()
	c := must(p.FelixTarget().Dial(ctx))
	const values, jobs = 1_000_000, 100_000
	before := must(p.FelixTarget().FetchCounters(ctx))
	fillCache(r, c.Cache("large"), values, 4096)
	leaseJobs(r, c, jobs)
	after := must(p.FelixTarget().FetchCounters(ctx))
	r.report(fmt.Sprintf("%d values of 4 KiB and %d leased jobs", values, jobs), "%.0f MB of additional memory",
		(after[load.RSSBytes]-before[load.RSSBytes])/1e6)
	_ = c.Close()
	n.Stop(syscall.SIGKILL)
	begun := time.Now()
	n.Start()
	ready := time.Since(begun)
	c = must(n.Process().FelixTarget().Dial(ctx))
	defer c.Close()
	value, _, err := c.Cache("large").Get(ctx, fmt.Sprint(values-1))
	if err != nil || len(value) != 4096 {
		r.Errorf("get after recovery returned %d bytes: %v", len(value), err)
	}
	r.report("restart after a crash", "ready in %v; has served a get in %v", ready, time.Since(begun))
}

// fillCache puts the given number of keys, each with a value of size bytes.
func fillCache(r run, k *client.Cache, keys, size int) {
	value := bytes.Repeat([]byte("x"), size)
	var puts errgroup.Group
	puts.SetLimit(128)
	for i := range keys {
		puts.Go(func() error { return k.Put(r.Context(), fmt.Sprint(i), value, 0) })
	}
	r.Must(puts.Wait())
}

// leaseJobs publishes jobs and has consumers lease them without acking them.
func leaseJobs(r run, c *client.Client, jobs int) {
	batch := make([][]byte, 1000)
	for range jobs / len(batch) {
		if _, err := c.PublishBatch(r.Context(), "jobs", client.Records(batch...)); err != nil {
			r.Fatalf("%v", err)
		}
	}
	ctx, stop := context.WithCancel(r.Context())
	defer stop()
	var taking sync.WaitGroup
	for range jobs / 10_000 {
		g, err := c.Group("jobs", "workers", client.Prefetch(10_000), client.Visibility(time.Hour))
		r.Must(err)
		taking.Go(func() {
			n := 0
			for _, err := range g.Messages(ctx) {
				n++
				if err != nil || n == 10_000 {
					return
				}
			}
		})
	}
	taking.Wait()
}
