package main

import (
	"flag"
	"os"
	"time"

	"felix/perf/harness/internal/scenario"
)

var quietDuration = flag.Duration("duration", time.Hour, "no-false-alarms: how long to run")

// faultGroup is the name prefix of the scenarios that inject a fault. They need root.
const faultGroup = "fault/"

func main() {
	fault := func(name, summary string, run func(*scenario.Run)) scenario.Scenario {
		return scenario.Scenario{Name: faultGroup + name, Summary: summary, Run: run, Parallel: true}
	}
	code := scenario.Program{
		Name: "faults",
		Description: "Faults injects real faults into running brokers. It checks that each fault is reported as a\n" +
			"problem and that the suggested command resolves it. The fault/ scenarios need root, chromium,\n" +
			"e2fsprogs, iproute2, nftables and procps, and briefly change net.core.rmem_max on this machine.",
		Timeout: 2 * time.Hour, // each wait has its own, shorter limit
		Scenarios: []scenario.Scenario{
			{Name: "operations", Summary: "run every command of docs/operations.md", Run: operationsGuide},
			{Name: "no-false-alarms", Summary: "full load, 20 restarts and an upgrade", Run: noFalseAlarms, OnRequest: true},
			{Name: "partial-upgrade", Summary: "leave one broker outdated for an hour", Run: partialUpgrade, OnRequest: true},

			// These two need all CPUs, so they do not run in parallel.
			{Name: faultGroup + "hot-shard", Summary: "publish all records with one key", Run: hotShard},
			{Name: faultGroup + "hot-core", Summary: "saturate one core while other brokers are idle", Run: hotCore},

			// The slowest scenarios come first, to shorten a parallel run.
			fault("full-replica", "fill the disk of one of three brokers", fullReplica),
			fault("brokers-down", "lose one broker, then the quorum", brokersDown),
			fault("slow-subscriber", "freeze a subscriber", slowSubscriber),
			fault("rejected-client", "publish without permission", rejectedClient),
			fault("slow-disk", "throttle a broker's disk", slowDisk),
			fault("filling-disk", "publish at a rate that will soon fill the disk", fillingDisk),
			fault("corrupt-replica", "corrupt a record on the leader", corruptReplica),
			fault("flapping-leader", "freeze a broker repeatedly", flappingLeader),
			fault("stuck-group", "fail jobs, and hold a job without finishing it", stuckGroup),
			fault("lost-disk", "restart a broker with an empty data directory", lostDisk),
			fault("full-disk", "fill the disk of a standalone broker", fullDisk),
			fault("corrupt-disk", "corrupt a record of a standalone broker", corruptDisk),
			fault("clock-skew", "set a broker's clock one hour ahead", clockSkew),
			fault("expiring-certificate", "let the TLS certificate expire", expiringCertificate),
			fault("full-memory", "send large batches over a slow link", fullMemory),
			fault("throttled-cpu", "limit the broker's CPU quota", throttledCPU),
			fault("udp-drops", "overflow a small UDP receive buffer", droppedDatagrams),
			fault("udp-blocked", "drop UDP packets in the firewall", blockedDatagrams),
			fault("quota", "exceed a tenant's publish quota", reachedQuota),
			fault("limits", "approach the connection and file limits", nearLimits),
			fault("bad-config", "reload an invalid configuration", brokenConfiguration),
		},
	}.Main()
	closeBrowser()
	os.Exit(code)
}
