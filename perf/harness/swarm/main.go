package main

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"

	"felix/perf/harness/internal/scenario"
	"felix/perf/harness/internal/swarm"
)

var (
	firstSeed      = flag.Uint64("seed", 1, "first seed")
	seedCount      = flag.Uint64("seeds", 0, "number of seeds (default 20, unlimited with -for, and 1 with -features)")
	timeLimit      = flag.Duration("for", 0, "start no further seed after this time; 0 means no limit")
	brokerCount    = flag.Int("brokers", 0, "number of brokers, 1 or 3; 0 lets each seed choose")
	onlyFeatures   = flag.String("features", "", "comma-separated features to use instead of a random subset")
	withFeatures   = flag.String("with", "", "comma-separated features that every seed uses")
	omitFeatures   = flag.String("without", "", "comma-separated features that no seed uses")
	listFeatures   = flag.Bool("list", false, "list the features and exit")
	activityTime   = flag.Duration("duration", 3*time.Second, "how long the applications of a seed are active")
	stallTimeout   = flag.Duration("stall", time.Minute, "how long an application may go without progress")
	shrinkTime     = flag.Duration("shrink", 5*time.Minute, "time for reducing the features of a failure")
	keepGoing      = flag.Bool("keep-going", false, "continue with the next seed after a failure")
	parallelTrials = flag.Int("parallel", 2, "number of seeds that run at a time")
	verbose        = flag.Bool("v", false, "log the phases and the temporary errors of each trial")
	reportDir      = flag.String("o", "", "long: `directory` that receives the samples and the charts")
	releases       = scenario.ReleaseFlags()
)

const defaultSeedCount = 20

func main() {
	os.Exit(scenario.Program{
		Name:        "swarm",
		Description: "Runs random subsets of all features against brokers that are built with the race detector.",
		Scenarios: []scenario.Scenario{
			{Name: "seeds", Summary: "one trial for each seed", Run: runSeeds},
			{Name: "upgrade", Summary: "each trial upgrades to the next version, rolls back, and finalizes",
				Run: runUpgrades, OnlyIfNamed: true},
			{Name: "old-clients", Summary: "the Go client and the CLI are those of -old",
				Run: runOldClients, OnlyIfNamed: true},
			{Name: "long", Summary: "one cluster serves trials for the time of -for",
				Run: runLong, OnlyIfNamed: true},
		},
		BuildFlags: []string{"-race"},
	}.Main())
}

func runSeeds(r *scenario.Run) {
	if *listFeatures {
		swarm.PrintFeatures(os.Stdout)
		return
	}
	runTrials(r, swarm.NewEnvironment(r, r.Executable("felixd"), r.Executable("felix")))
}

func runUpgrades(r *scenario.Run) {
	env := swarm.NewEnvironment(r, releases.Next(r, "cmd/felixd"), releases.Next(r, "cmd/felix"))
	env.UpgradeFrom(r.Executable("felixd"))
	runTrials(r, env)
}

func runLong(r *scenario.Run) {
	choice, err := parseChoice()
	r.Must(err)
	if *timeLimit <= 0 || *reportDir == "" {
		r.Fatalf("the scenario needs a length and a directory; add flags such as -for 2h -duration 20s -o /tmp/long")
	}
	env := swarm.NewEnvironment(r, swarm.BuildWithShortGrace(r), r.Executable("felix"))
	applyFlags(env)
	env.RunLong(swarm.LongRunConfig{Choice: choice, Seed: *firstSeed, Length: *timeLimit, ReportDir: *reportDir})
}

func applyFlags(env *swarm.Environment) {
	env.Activity = *activityTime
	env.Stall = *stallTimeout
	env.IsVerbose = *verbose
}

// oldCLIScript runs the old CLI, except for the commands that read a broker's files, which need the broker's release.
const oldCLIScript = `#!/bin/sh
case $1 in wal | backup | restore) exec "$0-new" "$@" ;; esac
exec "$0-old" "$@"
`

// runOldClients runs the swarm program of the old release, and passes on the flags that select its trials.
func runOldClients(r *scenario.Run) {
	dir := r.TempDir()
	r.Must(os.Symlink(r.Executable("felixd"), filepath.Join(dir, "felixd")))
	r.Must(os.Symlink(r.Executable("felix"), filepath.Join(dir, "felix-new")))
	r.Must(os.Symlink(releases.Old(r, "cmd/felix"), filepath.Join(dir, "felix-old")))
	r.Must(os.WriteFile(filepath.Join(dir, "felix"), []byte(oldCLIScript), 0o755))
	command := exec.CommandContext(r.Context(), releases.Old(r, "perf/harness/swarm"), "-programs", dir)
	flag.Visit(func(f *flag.Flag) {
		if f.Name != "old" && !strings.HasSuffix(f.Name, "programs") {
			command.Args = append(command.Args, fmt.Sprintf("-%s=%v", f.Name, f.Value))
		}
	})
	command.Cancel = func() error { return command.Process.Signal(syscall.SIGTERM) }
	command.Stdout, command.Stderr = os.Stdout, os.Stderr
	r.Must(command.Run())
}

// runTrials runs the seeds that the flags select.
func runTrials(r *scenario.Run, env *swarm.Environment) {
	choice, err := parseChoice()
	r.Must(err)
	applyFlags(env)
	start := time.Now()
	var (
		trials            sync.WaitGroup
		mu                sync.Mutex
		failed            []uint64 // seeds
		passed, onCluster int
	)
	mayContinue := func() bool {
		mu.Lock()
		defer mu.Unlock()
		return r.Context().Err() == nil && (len(failed) == 0 || *keepGoing)
	}
	slots := make(chan struct{}, max(*parallelTrials, 1))
	for seed := *firstSeed; ; seed++ {
		slots <- struct{}{}
		if !hasTimeFor(seed, start) || !mayContinue() {
			break
		}
		trials.Go(func() {
			defer func() { <-slots }()
			result := env.Run(choice, seed)
			mu.Lock()
			defer mu.Unlock()
			if result.Err != nil {
				r.Errorf("seed %d failed after %.0f s of testing: %v\nfeatures: %s\nevidence: %s",
					seed, time.Since(start).Seconds(), result.Err, result.Features, result.EvidenceDir)
				failed = append(failed, seed)
				return
			}
			r.Logf("seed %d passed: %s", seed, result.Summary)
			passed++
			if result.IsCluster {
				onCluster++
			}
		})
	}
	trials.Wait()
	r.Logf("%d seeds passed, %d of them on three brokers, and %d failed", passed, onCluster, len(failed))
	for _, seed := range failed {
		r.Logf("the smallest set of features that has failed:\ngo run -C perf/harness ./swarm -seed %d -features %s %s",
			seed, env.Shrink(choice, seed, *shrinkTime), r.Name())
	}
}

// hasTimeFor reports whether the flags allow the given seed to start.
func hasTimeFor(seed uint64, start time.Time) bool {
	if *timeLimit > 0 && time.Since(start) >= *timeLimit {
		return false
	}
	done := seed - *firstSeed
	switch {
	case *seedCount > 0:
		return done < *seedCount
	case *timeLimit > 0:
		return true
	case *onlyFeatures != "":
		return done < 1
	}
	return done < defaultSeedCount
}

// parseChoice returns the constraints that the flags put on the features.
func parseChoice() (swarm.Choice, error) {
	split := func(list string) []string { return strings.FieldsFunc(list, func(r rune) bool { return r == ',' }) }
	c := swarm.Choice{Required: split(*onlyFeatures + "," + *withFeatures), Omitted: split(*omitFeatures)}
	c.IsFixed = *onlyFeatures != ""
	switch *brokerCount {
	case 0:
	case 1:
		c.Omitted = append(c.Omitted, "cluster")
	case 3:
		c.Required = append(c.Required, "cluster")
	default:
		return c, fmt.Errorf("-brokers is %d; it must be 1 or 3", *brokerCount)
	}
	return c, c.Validate()
}
