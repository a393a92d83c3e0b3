package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"syscall"
	"time"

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
func selectedBenchmarkCases() (all []benchmarkCase) {
	add := func(name string, f metric, of string, times float64, s load.Scenario, senders int, d load.Durability,
		change func(c *load.Config)) {
		c := load.DefaultConfig(s)
		c.Publishers, c.InFlightBatches, c.BatchRecords, c.Durability = senders, 1, 1, d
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
	lone := func(c *load.Config) {
		c.RecordsPerSec, c.Subscribers, c.WorkersPerConsumer, c.Shards, c.KeysPerPublisher = 200, 1, 1, 1, 0
	}
	add("job to a waiting worker", endToEndLatencyP50, "event to 1", 1.2, load.ScenarioQueue, 1, load.SyncOnCommit, lone)
	add("ack of a lone worker", jobAckLatencyP50, "publish, lone, disk", 1, load.ScenarioQueue, 1, load.SyncOnCommit, lone)
	all[len(all)-1].addedCaseName = rawRoundTripCaseName
	add("jobs, 128 acked together", deliveredRate, "", 0, load.ScenarioQueue, 4, load.SyncOnCommit, func(c *load.Config) {
		c.InFlightBatches, c.BatchRecords, c.WorkersPerConsumer, c.JobsPerAck = 32, 64, 4, 128
	})
	full := func(c *load.Config) { c.InFlightBatches = 64 }
	unacked := func(c *load.Config) { c.InFlightBatches, c.NoAcks = 64, true }
	tokens := func(p *load.Process) load.Felix { return newTargetWithToken(p, "shop", 1000) }
	add("full, at most once", ackedRate, "", 0, load.ScenarioPublish, 64, load.InMemory, full)
	all[len(all)-1].newTarget = func(p *load.Process) load.Felix {
		f := p.FelixTarget()
		f.PublishOptions = []client.PublishOption{client.AtMostOnce()}
		return f
	}
	add("full", ackedRate, "full, at most once", 0.95, load.ScenarioPublish, 64, load.InMemory, full)
	add("full, tokens", ackedRate, "full", 0.99, load.ScenarioPublish, 64, load.InMemory, full)
	all[len(all)-1].newTarget = tokens
	add("full, no acks", ackedRate, "", 0, load.ScenarioPublish, 64, load.InMemory, unacked)
	add("full, no acks, tokens", ackedRate, "full, no acks", 0.99, load.ScenarioPublish, 64, load.InMemory, unacked)
	all[len(all)-1].newTarget = tokens
	return slices.DeleteFunc(all, func(c benchmarkCase) bool { return !opts.workloadFilter.MatchString(c.name) })
}

// measureBenchmarkCases runs each selected case as often as the -runs flag specifies, and prints
// the median and the goal of each case.
func measureBenchmarkCases(sc *scenario.Run) {
	ctx, felixd := sc.Context(), sc.Executable("felixd")
	runs := map[string][]float64{}
	for range opts.runs {
		p, err := load.StartProcess(ctx, serverProcessConfig("serve-ceiling"))
		sc.Must(err)
		micros, err := measureRoundTrip(ctx, p, client.TCP)
		sc.Must(errors.Join(err, p.Stop()))
		runs[rawRoundTripCaseName] = append(runs[rawRoundTripCaseName], micros)
		for _, c := range selectedBenchmarkCases() {
			c.config.Duration, c.config.Warmup = opts.runDuration, opts.runDuration/4
			if c.config.NoAcks {
				c.config.Duration *= 2
			}
			broker := load.ProcessConfig{Command: []string{felixd}}
			metrics, err := scenario.RetryLonger(ctx, c.name, c.config, func(config load.Config) (load.Metrics, error) {
				return scenario.RunIsolated(ctx, broker, c.newTarget, config)
			})
			sc.Must(err)
			v := c.metric.extractValue(&metrics)
			if v == nil {
				sc.Fatalf("%s: the run was too short to measure", c.name)
			}
			runs[c.name] = append(runs[c.name], *v)
		}
	}
	median := func(name string) float64 { return scenario.Median(runs[name]) }
	fmt.Printf("%-24s %s us\n", rawRoundTripCaseName, formatNumber(median(rawRoundTripCaseName)))
	for _, c := range selectedBenchmarkCases() {
		v := median(c.name)
		fmt.Printf("%-24s %s (%s to %s)", c.name, c.metric.format(v), formatNumber(slices.Min(runs[c.name])),
			formatNumber(slices.Max(runs[c.name])))
		if goal := c.baselineMultiplier*median(c.baselineCaseName) + median(c.addedCaseName); c.baselineMultiplier > 0 {
			fmt.Printf(", target %s, ratio %.2f", formatNumber(goal), v/goal)
		}
		fmt.Println()
	}
}

// measureWatchInitialSync measures the time until a watch has received all values of a cache. A
// client's first watch reuses an open client stream, and its second watch opens a new one.
func measureWatchInitialSync(sc *scenario.Run) {
	ctx := sc.Context()
	p := sc.StartNode(load.ProcessConfig{}).Process()
	for _, keys := range []int{100, 1000, 10_000} {
		var took [2][]time.Duration
		for run := range 21 {
			c, err := p.FelixTarget().Dial(ctx)
			sc.Must(err)
			k := c.Cache(fmt.Sprintf("small-%d", keys))
			fillCache(sc, k, 1, 256)
			if run == 0 {
				fillCache(sc, k, keys, 256)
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
					sc.Fatalf("watch received %d of %d keys", n, keys)
				}
			}
			c.Close()
		}
		fmt.Printf("a watch has all %d values after %v, the next one after %v\n",
			keys, scenario.Median(took[0]), scenario.Median(took[1]))
	}
}

// measureIdleConnections measures the broker's memory per authenticated, idle client.
func measureIdleConnections(sc *scenario.Run) {
	const clients = 2000
	broker := load.ProcessConfig{Env: []string{"FELIX_MAX_CONNECTIONS_PER_IP=0"}}
	for _, transportKind := range []client.Transport{client.TCP, client.QUIC} {
		sc.RunInSubscope(func(sc *scenario.Run) {
			f := sc.StartNode(broker).Process().FelixTarget()
			f.Transport = transportKind
			before := must(f.FetchCounters(sc.Context()))[load.RSSBytes]
			for range clients {
				defer must(f.Dial(sc.Context())).Close()
			}
			after := must(f.FetchCounters(sc.Context()))[load.RSSBytes]
			fmt.Printf("an idle client over %v: %.0f KiB\n", transportKind, (after-before)/clients/1024)
		})
	}
}

// measureRecovery measures the restart time of a broker that was killed while it held a million
// values of 4 KiB and 100,000 unfinished jobs.
func measureRecovery(sc *scenario.Run) {
	ctx := sc.Context()
	n := sc.StartNode(load.ProcessConfig{Env: []string{"FELIX_GROUP_MAX_IN_FLIGHT=100000", "FELIX_FSYNC_MODE=none"}})
	p := n.Process()
	c, err := p.FelixTarget().Dial(ctx)
	sc.Must(err)
	const values, jobs = 1_000_000, 100_000
	before, err := p.FelixTarget().FetchCounters(ctx)
	sc.Must(err)
	fillCache(sc, c.Cache("large"), values, 4096)
	leaseJobs(sc, c, jobs)
	after, err := p.FelixTarget().FetchCounters(ctx)
	sc.Must(err)
	fmt.Printf("%d values of 4 KiB and %d leased jobs: %.0f MB of additional memory\n", values, jobs,
		(after[load.RSSBytes]-before[load.RSSBytes])/1e6)
	_ = c.Close()
	n.Stop(syscall.SIGKILL)
	begun := time.Now()
	n.Start()
	ready := time.Since(begun)
	c, err = n.Process().FelixTarget().Dial(ctx)
	sc.Must(err)
	defer c.Close()
	value, _, err := c.Cache("large").Get(ctx, fmt.Sprint(values-1))
	if err != nil || len(value) != 4096 {
		sc.Errorf("get after recovery returned %d bytes: %v", len(value), err)
	}
	fmt.Printf("after a crash the broker is ready in %v, and has served a get in %v\n", ready, time.Since(begun))
}

// fillCache puts the given number of keys, each with a value of size bytes.
func fillCache(sc *scenario.Run, k *client.Cache, keys, size int) {
	value := bytes.Repeat([]byte("x"), size)
	const writers = 128
	var writing sync.WaitGroup
	for w := range writers {
		writing.Go(func() {
			for i := w; i < keys; i += writers {
				if err := k.Put(sc.Context(), fmt.Sprint(i), value, 0); err != nil {
					sc.Errorf("%v", err)
					return
				}
			}
		})
	}
	writing.Wait()
}

// leaseJobs publishes jobs and has consumers lease them without acking them.
func leaseJobs(sc *scenario.Run, c *client.Client, jobs int) {
	batch := make([][]byte, 1000)
	for range jobs / len(batch) {
		if _, err := c.PublishBatch(sc.Context(), "jobs", batch); err != nil {
			sc.Fatalf("%v", err)
		}
	}
	ctx, stop := context.WithCancel(sc.Context())
	defer stop()
	var taking sync.WaitGroup
	for range jobs / 10_000 {
		g, err := c.Group("jobs", "workers", client.Prefetch(10_000), client.Visibility(time.Hour))
		sc.Must(err)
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
