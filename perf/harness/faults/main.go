package main

import (
	"flag"
	"os"
	"time"

	"felix/perf/harness/internal/scenario"
)

var noFalseAlarmsDuration = flag.Duration("duration", time.Hour, "no-false-alarms: how long to run")

var releases = scenario.ReleaseFlags()

var printTranscript = flag.Bool("transcript", false, "operations: print every command with its output")

// faultScenarioPrefix is the name prefix of the scenarios that inject a fault. They need root.
const faultScenarioPrefix = "fault/"

func main() {
	fault := func(name, summary string, run func(*scenario.Run)) scenario.Scenario {
		return scenario.Scenario{Name: faultScenarioPrefix + name, Summary: summary, Run: run, Parallel: true}
	}
	code := scenario.Program{
		Name: "faults",
		Description: "Faults injects real faults into running brokers. It checks that each fault is reported as a\n" +
			"problem and that the suggested command resolves it. The fault/ scenarios need root, chromium,\n" +
			"e2fsprogs, iproute2, nftables and procps, and briefly change net.core.rmem_max on this machine.\n" +
			"The operations/ scenarios run the guides in network namespaces, and need root, iproute2, curl,\n" +
			"kcat and openssl.",
		ScenarioTimeout: 2 * time.Hour, // each wait has its own, shorter limit
		Scenarios: []scenario.Scenario{
			{Name: "operations/cluster", Summary: "follow docs/operations/cluster", Run: runClusterGuide},
			{Name: "operations/secured", Summary: "set up a secured cluster for kcat", Run: runSecuredClusterGuide},
			{Name: "operations/security", Summary: "follow docs/operations/security", Run: runSecurityGuide},
			{Name: "operations/routine", Summary: "follow docs/operations/routine", Run: runOperationsGuide},
			{Name: "operations/backup", Summary: "follow docs/operations/backup", Run: runBackupGuide},
			{Name: "operations/bucket", Summary: "erase all disks, and restore them", Run: runBucketRestoreGuide},
			{Name: "operations/upgrade", Summary: "follow docs/operations/upgrades", Run: upgradeToNextVersion},
			{Name: "operations/loopback", Summary: "follow the advice of the loopback warning", Run: checkLoopbackRemedy},

			{Name: "no-false-alarms", Summary: "full load, 20 restarts and an upgrade", Run: checkNoFalseAlarms,
				OnlyIfNamed: true},
			{Name: "partial-upgrade", Summary: "leave one broker outdated for an hour", Run: runPartialUpgrade,
				OnlyIfNamed: true},

			// These two need all CPUs, so they do not run in parallel.
			{Name: faultScenarioPrefix + "hot-shard", Summary: "publish all records with one key", Run: injectHotShard},
			{Name: faultScenarioPrefix + "hot-core", Summary: "saturate one core while other brokers are idle",
				Run: injectHotCore},

			// The slowest scenarios come first, to shorten a parallel run.
			fault("full-replica", "fill the disk of one of three brokers", fillReplicaDisk),
			fault("brokers-down", "lose one broker, then the quorum", stopBrokersUntilQuorumLoss),
			fault("two-brokers", "run a cluster without its third broker", omitThirdBroker),
			fault("slow-subscriber", "freeze a subscriber", injectSlowSubscriber),
			fault("rejected-client", "publish without permission", publishWithoutPermission),
			fault("slow-disk", "throttle a broker's disk", injectSlowDisk),
			fault("filling-disk", "publish at a rate that will soon fill the disk", fillDiskGradually),
			fault("corrupt-replica", "corrupt a record on the leader", corruptReplica),
			fault("flapping-leader", "freeze a broker repeatedly", injectLeaderFlapping),
			fault("stuck-group", "fail jobs, and hold a job without finishing it", injectStuckConsumerGroup),
			fault("lost-disk", "restart a broker with an empty data directory", restartWithEmptyDisk),
			fault("full-disk", "fill the disk of a standalone broker", fillStandaloneDisk),
			fault("corrupt-disk", "corrupt a record of a standalone broker", corruptStandaloneDisk),
			fault("clock-skew", "set a broker's clock one hour ahead", injectClockSkew),
			fault("expiring-certificate", "let the TLS certificate expire", expireCertificate),
			fault("full-memory", "send large batches over a slow link", exhaustPublishMemory),
			fault("throttled-cpu", "limit the broker's CPU quota", throttleCPU),
			fault("udp-drops", "overflow a small UDP receive buffer", overflowUDPBuffer),
			fault("udp-blocked", "drop UDP packets in the firewall", blockUDP),
			fault("quota", "exceed a tenant's publish quota", exceedPublishQuota),
			fault("limits", "approach the connection and file limits", approachConnectionLimits),
			fault("bad-config", "reload an invalid configuration", reloadInvalidConfig),
		},
	}.Main()
	closeBrowser()
	os.Exit(code)
}
