package main

import (
	"flag"
	"os"
	"slices"
	"time"

	"felix/perf/harness/internal/scenario"
)

const (
	kiB = 1 << 10
	miB = 1 << 20
)

var (
	attackDuration = flag.Duration("duration", 3*time.Second, "minimum duration of each attack")
	profileDir     = flag.String("profiles", os.TempDir(), "`directory` for the heap profiles of failed cases")
	onlyTransport  = scenario.TransportFlag("transport of the attacks: tcp or quic (default: both)")
)

// baseline shows the memory and the latencies that the machine and the workload cause by themselves.
var baseline = &attack{
	name:          "baseline",
	summary:       "no attack",
	channel:       overTCP,
	start:         func(*attacker) {},
	mayBeHarmless: true,
	runsAlone:     true,
}

func main() {
	attacks := slices.Concat([]*attack{baseline}, memoryAttacks, budgetAttacks, exhaustionAttacks, restAttacks,
		silentAttacks, kafkaAttacks, quotaAttacks)
	var scenarios []scenario.Scenario
	var combined []*attack
	for _, a := range attacks {
		c := testCase{attacks: []*attack{a}}
		scenarios = append(scenarios, scenario.Scenario{Name: a.name, Summary: a.summary, Run: c.runOverEachTransport})
		if !a.runsAlone {
			combined = append(combined, a)
		}
	}
	scenarios = append(scenarios,
		scenario.Scenario{
			Name:    "all",
			Summary: "one tenant runs the attacks at once",
			Run:     testCase{attacks: combined}.runOverEachTransport,
			KnownMisses: map[string]string{
				latencyTarget: "the attacks saturate two CPUs, and tenants have no CPU shares",
			},
		},
		scenario.Scenario{
			Name:        "all-tenants",
			Summary:     "the attacks run at once, each in a tenant of its own",
			Run:         testCase{attacks: combined, separateTenants: true}.runOverEachTransport,
			OnlyIfNamed: true,
		})

	os.Exit(scenario.Program{
		Name: "noisy",
		Description: "Noisy runs a well-behaved tenant beside hostile clients, on a broker with 512 MiB of memory.\n" +
			"It needs root, to create a memory cgroup.",
		ScenarioTimeout: 10 * time.Minute,
		Scenarios:       scenarios,
		TableHeader: []string{
			"Case", "Over", "Failed checks", "Peak RSS", "Slowest request", "Errors", "Doctor", "Attack",
		},
	}.Main())
}
