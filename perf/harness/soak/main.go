package main

import (
	"flag"
	"log"
	"os"
	"time"

	"felix/perf/harness/internal/scenario"
)

var (
	catchUpSubscriptionCount = flag.Int("joins", 200, "joins: number of subscriptions")
	slowScenarioMinRecords   = flag.Int("records", 1, "slow: minimum number of records to publish")
	churnClients             = flag.Int("clients", 50, "churn: number of clients")
	overloadSeconds          = flag.Int("seconds", 1, "overload: duration of each phase; throughput is checked from 10 on")
	sizedStreams             = flag.Int("streams", 2000, "size/cluster: number of streams, each with 25 shards and a group")
	sizedConnections         = flag.Int("connections", 10_000, "size/cluster: number of connections")
	transport                = scenario.TransportFlag("joins, slow: client transport: auto (default), tcp or quic")
)

func main() {
	if len(os.Args) == 2 && os.Args[1] == subscribersCommand {
		if err := runSubscribers(); err != nil {
			log.Fatal("subscribers: ", err)
		}
		return
	}
	os.Exit(scenario.Program{
		Name: "soak",
		Description: "Soak puts a broker under sustained load and checks ordering, backpressure and resource usage.\n" +
			"The defaults take seconds; raise them for a real soak test.",
		ScenarioTimeout:     10 * time.Minute,
		CheckGoroutineLeaks: true,
		TableHeader:         scenario.TargetColumns,
		Scenarios: []scenario.Scenario{
			{Name: "churn",
				Summary: "clients connect and disappear; no resource may leak",
				Run:     runConnectionChurn},
			{Name: "joins",
				Summary: "subscribers move from history to live records at full rate",
				Run:     runCatchUpSubscriptions},
			{Name: "slow",
				Summary: "stalled subscribers must not affect the others",
				Run:     runStalledSubscribers},
			{Name: "overload",
				Summary: "ten times the publishers that saturate the broker",
				Run:     runOverload},
			{Name: "size/cluster",
				Summary: "measure three brokers with 50,000 shards, 10,000 connections and 2,000 groups",
				Run:     measureLargeCluster, OnlyIfNamed: true},
			{Name: "size/cores",
				Summary: "measure the formation of clusters with up to 32 cores per broker",
				Run:     measureFormation, OnlyIfNamed: true},
		},
	}.Main())
}
