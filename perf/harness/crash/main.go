package main

import (
	"cmp"
	"flag"
	"math/rand/v2"
	"os"
	"time"

	"felix/perf/harness/internal/scenario"
)

var (
	killCycles = flag.Int("cycles", 8, "kill: number of kill-and-recover cycles")
	seed       = flag.Uint64("seed", 0, "kill, cluster: seed, to repeat the choices of an earlier run (default: random)")
	jobCount   = flag.Int("jobs", 0,
		"jobs: number of records for 32 consumers (default: 10,000 records for 6 consumers)")
	faultRounds         = flag.Int("rounds", 3, "cluster: number of times that a scenario injects its fault")
	outageDuration      = flag.Duration("outage", 3*time.Second, "cluster: duration of a quorum loss or of CPU starvation")
	mixedFaultsDuration = flag.Duration("mixed", mixedFaultTimePerCluster, "cluster/mixed: how long to inject random faults")
	backlogMiB          = flag.Int("backlog", 256, "cluster/upgrade: MiB of records to store before the first restart")
	releases            = scenario.ReleaseFlags()
	logKafkaClients     = flag.Bool("kafka-log", false, "log the Kafka clients of transactions and of upgrades")
	transport           = scenario.TransportFlag("client transport: auto (default), tcp or quic")
)

func main() {
	if address := os.Getenv(workerAddressEnv); address != "" {
		runWorker(address)
	}
	os.Exit(scenario.Program{
		Name: "crash",
		Description: "Crash kills, freezes and partitions brokers under load, and verifies that no acknowledged\n" +
			"record is lost, duplicated or reordered.",
		ScenarioTimeout:     10 * time.Minute,
		TableHeader:         scenario.TargetColumns,
		CheckGoroutineLeaks: true,
		Scenarios: append([]scenario.Scenario{
			{Name: "kill", Summary: "kill a standalone broker under load and verify its data", Run: killAndRecover},
			{Name: "jobs", Summary: "kill the consumers and the broker of a work queue", Run: killConsumers},
			{Name: "old-data", Summary: "open the directories, a backup and a bucket that the brokers of -old have written",
				OnlyIfNamed: true, Run: openOldData},
			{Name: "bugs/simulator", Summary: "check that the simulator finds deliberate bugs in transactions",
				OnlyIfNamed: true, Run: findBugsInSimulator},
			{Name: "bugs/cluster", Summary: "the same with three real brokers", OnlyIfNamed: true, Run: findBugsInCluster},
		}, clusterScenarios()...),
	}.Main())
}

// chooseSeed returns -seed, or a random seed if that is not set.
func chooseSeed() uint64 { return cmp.Or(*seed, 1+rand.Uint64N(1e6)) }
