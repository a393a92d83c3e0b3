package main

import (
	"flag"
	"math/rand/v2"
	"os"
	"time"

	"felix/client"
	"felix/perf/harness/internal/scenario"
)

var (
	killCycles = flag.Int("cycles", 8, "kill: number of kill-and-recover cycles")
	seed       = flag.Uint64("seed", 0, "kill: random seed, to repeat the choices of an earlier run (default: random)")
	jobCount   = flag.Int("jobs", 0,
		"jobs: number of records for 32 consumers (default: 10,000 records for 6 consumers)")
	faultRounds         = flag.Int("rounds", 3, "cluster: number of times that a scenario injects its fault")
	outageDuration      = flag.Duration("outage", 3*time.Second, "cluster: duration of a quorum loss or of CPU starvation")
	mixedFaultsDuration = flag.Duration("mixed", mixedFaultTimePerCluster, "cluster/mixed: how long to inject random faults")
	backlogMiB          = flag.Int("backlog", 256, "cluster/upgrade: MiB of records to store before the first restart")
	releases            = scenario.ReleaseFlags()
	logKafkaClients     = flag.Bool("kafka-log", false, "print the logs of the Kafka clients")

	transport = client.Auto // set by -transport
)

func main() {
	if address := os.Getenv(workerAddressEnv); address != "" {
		runWorker(address)
	}
	flag.Func("transport", "client transport: auto (default), tcp or quic", func(name string) (err error) {
		transport, err = client.ParseTransport(name)
		return err
	})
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
			{Name: "bugs/simulator", Summary: "check that the simulator finds deliberate bugs in transactions",
				OnlyIfNamed: true, Run: findBugsInSimulator},
			{Name: "bugs/cluster", Summary: "the same with three real brokers", OnlyIfNamed: true, Run: findBugsInCluster},
		}, clusterScenarios()...),
	}.Main())
}

// cyclesPerDataDir is the number of cycles after which the kill scenario starts a new data
// directory.
const cyclesPerDataDir = 20

// killAndRecover runs the kill scenario. After a failure it keeps the data directory for analysis.
func killAndRecover(sc *scenario.Run) {
	if *killCycles < 1 {
		sc.Fatalf("-cycles is %d; it must be at least 1", *killCycles)
	}
	felixd := sc.Executable("felixd")
	nextSeed := *seed
	if nextSeed == 0 {
		nextSeed = 1 + rand.Uint64N(1e6)
	}
	sc.Logf("-seed %d", nextSeed)
	for left := *killCycles; left > 0; left -= cyclesPerDataDir {
		dir, err := os.MkdirTemp("", "felix-crash-")
		sc.Must(err)
		report, err := runKillCycles(sc.Context(), killConfig{
			FelixdPath: felixd, Dir: dir, KillCycles: min(left, cyclesPerDataDir), Seed: nextSeed,
			Args: []string{"--segment-bytes", "4 MiB"}, // small, so that cycles cross segment boundaries
		})
		sc.Logf("%+v", report)
		if err != nil {
			sc.Fatalf("%v\nthe data is kept in %s", err, dir)
		}
		if report.Acked == 0 || report.Delivered == 0 || report.Read == 0 {
			sc.Errorf("no record was acknowledged, delivered or read back")
		}
		sc.Must(os.RemoveAll(dir))
		nextSeed++
	}
}
