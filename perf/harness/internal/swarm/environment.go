package swarm

import (
	"debug/buildinfo"
	"os"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"time"

	"felix/perf/harness/internal/scenario"
)

// An Environment holds the programs, limits and resources that all trials share. It must not change once a trial has
// started.
type Environment struct {
	Activity  time.Duration // how long the applications of a trial are active
	Stall     time.Duration // how long an application may go without progress
	IsVerbose bool          // log the phases and the temporary errors of each trial

	run           *scenario.Run
	felixd, felix string   // paths of the programs
	upgradeFrom   string   // the broker with which the trials begin if they upgrade to felixd, or empty
	long          *longRun // nil unless the trials are the rounds of a long run
	thresholds    []int    // see findThresholds
	// python returns the path of an interpreter that has the published client. The first call installs it.
	python func() (string, error)
}

// NewEnvironment returns an environment with the given programs. The caller must set its durations.
func NewEnvironment(r *scenario.Run, felixd, felix string) *Environment {
	env := &Environment{run: r, felixd: felixd, felix: felix}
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

// UpgradeFrom makes each trial start with the given broker, and upgrade to the environment's own broker.
func (env *Environment) UpgradeFrom(felixd string) { env.upgradeFrom = felixd }

// plan returns the plan for a seed.
func (env *Environment) plan(c Choice, seed uint64) plan {
	if env.upgradeFrom != "" {
		c.Required = append(slices.Clip(c.Required), "restarts")
	}
	return c.plan(seed)
}

// Run runs the trial of a seed. Calls may be concurrent.
func (env *Environment) Run(c Choice, seed uint64) Result { return env.runTrial(env.plan(c, seed)) }

// Shrink returns the smallest subset of the features of a failed seed that also fails, as far as it can be found
// within the limit.
func (env *Environment) Shrink(c Choice, seed uint64, limit time.Duration) (features string) {
	ctx, deadline := env.run.Context(), time.Now().Add(limit)
	hasTime := func() bool { return time.Now().Before(deadline) && ctx.Err() == nil }
	return shrink(env.plan(c, seed), hasTime, func(p plan) bool {
		result := env.runTrial(p)
		os.RemoveAll(result.EvidenceDir)
		if result.Err == nil || ctx.Err() != nil {
			return false
		}
		firstLine, _, _ := strings.Cut(result.Err.Error(), "\n")
		env.run.Logf("%d features still fail: %s", len(p.features), firstLine)
		return true
	}).String()
}
