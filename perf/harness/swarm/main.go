package main

import (
	"context"
	"debug/buildinfo"
	"flag"
	"fmt"
	"os"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"time"

	"felix/perf/harness/internal/scenario"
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
	releases       = scenario.ReleaseFlags()
)

const defaultSeedCount = 20

func main() {
	os.Exit(scenario.Program{
		Name:        "swarm",
		Description: "Runs random subsets of all features against brokers that are built with the race detector.",
		Scenarios: []scenario.Scenario{
			{Name: "seeds", Summary: "one trial for each seed", Run: runSeeds},
			{Name: "upgrade", Summary: "each trial upgrades from -old, rolls back, and finalizes the next version",
				Run: runUpgrades, OnlyIfNamed: true},
			{Name: "old-brokers", Summary: "the brokers are those of -old", Run: runOldBrokers, OnlyIfNamed: true},
			{Name: "old-clients", Summary: "the Go client and the CLI are those of -old",
				Run: runOldClients, OnlyIfNamed: true},
		},
		BuildFlags: []string{"-race"},
	}.Main())
}

// An environment holds the resources that all trials share.
type environment struct {
	felixd, felix   string       // paths of the programs
	upgrade         *upgradePath // nil unless the trials upgrade their brokers to felixd
	canBackUpCA     bool         // false if a broker may run the pinned old build
	hasCuts         bool         // backups are consistent cuts from the start of a trial
	hasOldBrokers   bool         // the brokers run the pinned old build throughout
	missingFeatures []string     // features that the brokers do not support
	thresholds      []int        // see findThresholds
	logf            func(format string, args ...any)
	// python returns the path of an interpreter that has the published client. The first call installs it.
	python func() (string, error)
}

func runSeeds(r *scenario.Run) {
	if *listFeatures {
		for _, f := range features {
			fmt.Printf("%-22s %s\n", f.name, f.summary)
		}
		return
	}
	env := newEnvironment(r, r.Executable("felixd"), r.Executable("felix"))
	env.canBackUpCA = true
	env.hasCuts = true
	runTrials(r, env)
}

// runTrials runs the seeds that the flags select.
func runTrials(r *scenario.Run, env *environment) {
	choice, err := parseChoice()
	r.Must(err)
	choice.omitted = append(choice.omitted, env.missingFeatures...)
	if env.upgrade != nil {
		choice.required = append(choice.required, "restarts")
	}
	start := time.Now()
	var (
		trials            sync.WaitGroup
		mu                sync.Mutex
		failed            []plan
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
			p := choice.plan(seed)
			result := runTrial(r.Context(), env, p)
			mu.Lock()
			defer mu.Unlock()
			if result.err != nil {
				r.Errorf("seed %d failed after %.0f s of testing: %v\nfeatures: %s\nevidence: %s",
					seed, time.Since(start).Seconds(), result.err, p, result.evidenceDir)
				failed = append(failed, p)
				return
			}
			r.Logf("seed %d passed: %s", seed, result.summary)
			passed++
			if p.has("cluster") {
				onCluster++
			}
		})
	}
	trials.Wait()
	r.Logf("%d seeds passed, %d of them on three brokers, and %d failed", passed, onCluster, len(failed))
	for _, p := range failed {
		r.Logf("the smallest set of features that has failed:\ngo run -C perf/harness ./swarm -seed %d -features %s %s",
			p.seed, shrinkFailure(r.Context(), env, p), r.Name())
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
func parseChoice() (choice, error) {
	split := func(list string) []string { return strings.FieldsFunc(list, func(r rune) bool { return r == ',' }) }
	c := choice{required: split(*onlyFeatures + "," + *withFeatures), omitted: split(*omitFeatures)}
	c.isFixed = *onlyFeatures != ""
	switch *brokerCount {
	case 0:
	case 1:
		c.omitted = append(c.omitted, "cluster")
	case 3:
		c.required = append(c.required, "cluster")
	default:
		return c, fmt.Errorf("-brokers is %d; it must be 1 or 3", *brokerCount)
	}
	for _, name := range slices.Concat(c.required, c.omitted) {
		if name != noFeatures && !isFeature(name) {
			return c, fmt.Errorf("unknown feature %q; -list prints the features", name)
		}
	}
	return c, nil
}

func newEnvironment(r *scenario.Run, felixd, felix string) *environment {
	env := &environment{felixd: felixd, felix: felix, logf: r.Logf}
	info, err := buildinfo.ReadFile(env.felixd)
	r.Must(err)
	if !slices.Contains(info.Settings, debug.BuildSetting{Key: "-race", Value: "true"}) {
		r.Logf("WARNING: %s was built without -race, so data races are not detected", env.felixd)
	}
	env.thresholds, err = findThresholds(r.RepoRoot())
	r.Must(err)
	env.python = sync.OnceValues(func() (string, error) { return installPythonClient(r.Context(), r.TempDir()) })
	return env
}

// shrinkFailure returns the smallest subset of a failed plan that also fails, as far as it can be found within
// -shrink.
func shrinkFailure(ctx context.Context, env *environment, failed plan) plan {
	deadline := time.Now().Add(*shrinkTime)
	hasTime := func() bool { return time.Now().Before(deadline) && ctx.Err() == nil }
	return shrink(failed, hasTime, func(p plan) bool {
		result := runTrial(ctx, env, p)
		if result.err == nil {
			return false
		}
		os.RemoveAll(result.evidenceDir)
		if ctx.Err() != nil {
			return false
		}
		firstLine, _, _ := strings.Cut(result.err.Error(), "\n")
		env.logf("%d features still fail: %s", len(p.features), firstLine)
		return true
	})
}
