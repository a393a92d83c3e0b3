package main

import (
	"errors"
	"flag"
	"os"
	"regexp"
	"strconv"
	"time"

	"felix/perf/harness/internal/scenario"
)

// options are the command-line flags.
type options struct {
	workloadFilter *regexp.Regexp
	runs           int
	runDuration    time.Duration
	outDir         string
}

var opts = options{workloadFilter: regexp.MustCompile("")}

func main() {
	runServerIfRequested()

	flag.Func("only", "nats, cells, cluster, sustained: select workloads by `regexp`", func(text string) (err error) {
		opts.workloadFilter, err = regexp.Compile(text)
		return err
	})
	opts.runs = 6
	flag.Func("runs", "`number` of runs per workload (default 6)", func(text string) (err error) {
		opts.runs, err = strconv.Atoi(text)
		if err == nil && opts.runs < 1 {
			return errors.New("must be at least 1")
		}
		return err
	})
	flag.DurationVar(&opts.runDuration, "duration", time.Second,
		"measured time of a run; nats shortens it for in-memory and latency workloads")
	flag.StringVar(&opts.outDir, "o", "",
		"nats, report: `directory` below which perf/results/ and docs/ are written (default: the source tree)")
	os.Exit(scenario.Program{
		Name: "matrix",
		Description: "Matrix benchmarks felix against NATS and against the limits of the machine. Run it on an idle\n" +
			"machine. The nats scenario overwrites the recorded results unless -o is set.",
		CheckGoroutineLeaks: true,
		Scenarios: []scenario.Scenario{
			{Name: "nats", Summary: "felix over TCP and QUIC against NATS; 12 minutes", Run: compareWithNATS},
			{Name: "empty", Summary: "disk space of an empty broker with 32 cores",
				Run: measureEmptyBroker, OnlyIfNamed: true},
			{Name: "fio", Summary: "what fio writes with syncs",
				Run: measureFio, OnlyIfNamed: true},
			{Name: "large-batches", Summary: "4 KiB records, synced later, against NATS",
				Run: measureLargeBatches, OnlyIfNamed: true},
			{Name: "queue-scaling", Summary: "a work queue on three brokers against one",
				Run: measureQueueScaling, OnlyIfNamed: true},
			{Name: "sustained", Summary: "felix, Kafka and NATS at fixed rates; 45 minutes",
				Run: measureSustained, OnlyIfNamed: true},
			{Name: "report", Summary: "write the tables and the chart of -results",
				Run: writeSavedResults, OnlyIfNamed: true},
			{Name: "cluster", Summary: "three brokers in several conditions against one",
				Run: measureClusters, OnlyIfNamed: true},
			{Name: "limits", Summary: "the machine's network and disk without a broker",
				Run: printMachineLimits, OnlyIfNamed: true},
			{Name: "cells", Summary: "queues, caches and tokens against plain streams",
				Run: measureBenchmarkCases, OnlyIfNamed: true},
			{Name: "watch-start", Summary: "time until a watch has all values of a cache",
				Run: measureWatchInitialSync, OnlyIfNamed: true},
			{Name: "idle-connections", Summary: "broker memory per idle client",
				Run: measureIdleConnections, OnlyIfNamed: true},
			{Name: "recovery", Summary: "restart time after a crash; writes 4 GiB",
				Run: measureRecovery, OnlyIfNamed: true},
			{Name: "access", Summary: "cost of token exchange, revocation and forged tokens",
				Run: measureAccessControlCost, OnlyIfNamed: true},
		},
	}.Main())
}
