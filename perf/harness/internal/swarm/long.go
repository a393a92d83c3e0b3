package swarm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"felix/broker/api"
	"felix/core/pace"
	"felix/perf/harness/internal/results"
	"felix/perf/harness/internal/scenario"
	"felix/perf/harness/internal/stores"
	"felix/perf/load"
)

// longRunSettings makes all background work happen many times in a run. The periods are in seconds.
var longRunSettings = settings{
	"memory_budget": "512MiB", "segment_bytes": "8MiB", "purge_after": 120, "scrub_interval": 120,
	"kafka_groups: retention_seconds": 600, "tier_upload: after": 3, "tier_cache_bytes": "32MiB",
	"backup_interval": 8, "backup_retention": 180, "object_store_sweep_interval": 30,
}

const (
	// A slow link adds slowLinkDelay to each read of its proxy, and carries slowLinkBytesPerSec on each connection.
	slowLinkDelay       = 20 * time.Millisecond
	slowLinkBytesPerSec = 1 << 20
	// rotationsPerRun is below the four rotations of the CA that a client outlasts without a new CA file.
	rotationsPerRun = 2
	// A run keeps one heap profile for each heapProfileInterval.
	heapProfileInterval = 20 * time.Minute
	// maxProbationWait extends a wait while a broker is degraded. After repeated faults, a broker gets no lanes for 160 s,
	// and each further delay restarts that time; see package probe.
	maxProbationWait = 3 * 160 * time.Second
)

// BuildWithShortGrace builds a felixd whose sweeper may delete objects after two minutes, and returns its path. The
// default of an hour is not a setting, and would leave the sweeper without work for most of a run.
func BuildWithShortGrace(r *scenario.Run) string {
	const start = "server, err := broker.Start("
	path := filepath.Join(r.RepoRoot(), "cmd/felixd/main.go")
	source, err := os.ReadFile(path)
	r.Must(err)
	before, after, found := strings.Cut(string(source), start)
	if !found {
		r.Fatalf("%s lacks %q; update BuildWithShortGrace", path, start)
	}
	edit := fmt.Sprintf("config.ObjectStore.Grace = %d; ", 2*time.Minute)
	return r.BuildEdited("./cmd/felixd", map[string]string{path: before + edit + start + after}, "build")
}

// LongRunConfig describes a long run.
type LongRunConfig struct {
	Choice    Choice // constrains the features of the rounds
	Seed      uint64
	Length    time.Duration // no round starts after this time
	ReportDir string        // receives seed-N.csv, seed-N.svg and a heap profile after each round
}

// A longRun is a cluster that serves one trial after another.
type longRun struct {
	LongRunConfig
	base      *trial // owns the brokers and the canaries, and its failure ends the run
	store     *stores.Store
	start     time.Time
	rotations int
	canaries  canaries
	timeline  results.Timeline
	// The connections that peers have opened to slowNode are slow, and those to cutNode carry nothing.
	slowNode, cutNode atomic.Pointer[load.Node]
}

// RunLong blocks until a long run has ended, and reports its failures to the scenario.
func (env *Environment) RunLong(c LongRunConfig) {
	r := env.run
	l := &longRun{LongRunConfig: c, store: stores.Start(r, stores.SeaweedFS)}
	env.long = l
	_, err := env.python()
	r.Must(errors.Join(err, os.MkdirAll(c.ReportDir, 0o755)))

	t := newTrial(r.Context(), env, l.chooseDeployment())
	defer t.fail(nil)
	l.base = t
	t.dir = r.TempDir()
	t.brokers, err = t.newDeployment()
	r.Must(err)
	defer t.brokers.Close()
	var endCanaries context.CancelFunc
	t.activity, endCanaries = context.WithCancel(t.ctx)
	defer endCanaries()
	close(t.started)
	r.ProxyPeers(t.brokers.Cluster, l.forward)
	t.runPhase("start", l.startBrokers)
	t.runPhase("start the canaries", l.canaries.startAll)

	l.start = time.Now()
	for round := 1; time.Since(l.start) < c.Length && t.ctx.Err() == nil; round++ {
		l.runRound(env, round)
	}
	endCanaries()
	t.wait(&t.writers)
	t.runPhase("stop", (*app).stopBrokers)
	if err := context.Cause(t.ctx); err != nil {
		dir, err := t.brokers.collectEvidence(err)
		r.Fatalf("%v\nevidence: %s", err, dir)
	}
	r.Logf("%d records of the canaries were acknowledged and verified, and the rounds have checked %d deliveries with %d MiB",
		t.ackedMessages.Load(), t.receivedRecords.Load(), t.receivedBytes.Load()>>20)
}

// chooseDeployment returns the plan that configures the brokers, and constrains the rounds to agree with it.
func (l *longRun) chooseDeployment() plan {
	fixed := []string{"cluster", "api-keys", "identity-quota", "zones"}
	if l.Seed%2 == 0 {
		fixed = append(fixed, "pinned")
	}
	l.Choice.Required = append(l.Choice.Required, fixed...)
	l.Choice.Omitted = append(l.Choice.Omitted, "small-frames")
	for _, f := range features {
		if f.settings != nil && !slices.Contains(fixed, f.name) {
			l.Choice.Omitted = append(l.Choice.Omitted, f.name)
		}
	}
	return Choice{IsFixed: true, Required: append(fixed, "restarts", "continuous-backup", "http-worker")}.plan(l.Seed)
}

// forward copies the data that a peer sends to n.
func (l *longRun) forward(to, from net.Conn, n *load.Node) {
	buffer := make([]byte, 64<<10)
	for {
		count, readErr := from.Read(buffer)
		for l.cutNode.Load() == n && pace.Sleep(l.base.ctx, retryPause) {
		}
		if l.slowNode.Load() == n {
			pace.Sleep(l.base.ctx, slowLinkDelay+time.Duration(count)*time.Second/slowLinkBytesPerSec)
		}
		if _, err := to.Write(buffer[:count]); cmp.Or(readErr, err) != nil {
			return
		}
	}
}

func (l *longRun) startBrokers(a *app) {
	d := a.brokers
	a.must("write the admin key", os.WriteFile(a.adminKeyFile(), []byte(d.adminKey), 0o600))
	a.restartAll(a.env.felixd)
	d.caFile = d.Nodes[0].CAFile
	d.createClientKey(a)
}

// runRound runs a trial, deletes its data and measures the brokers.
func (l *longRun) runRound(env *Environment, number int) {
	choice := l.Choice
	rotates := l.rotations < rotationsPerRun &&
		time.Since(l.start) > l.Length*time.Duration(l.rotations+1)/(rotationsPerRun+1)
	if rotates {
		// A restored broker would have an outdated CA.
		choice.Omitted = append(slices.Clip(choice.Omitted), "backups")
	}
	p := env.plan(choice, l.Seed*1_000_000+uint64(number))
	event, cause := l.chooseEvent(p, rotates)
	start := time.Now()
	t := l.newRound(env, p)
	t.runPhase("start", (*app).prepareApplications)
	t.runPhase("activity", func(a *app) {
		a.startWriter(event, cause)
		a.runApplications()
	})
	t.runPhase("drain", (*app).drain)
	t.runPhase("audit", (*app).audit)
	if err := context.Cause(t.ctx); err == nil {
		env.run.Logf("round %d passed, with %s: %s", number, event, t.summarize(time.Since(start)))
	} else if l.base.ctx.Err() == nil {
		dir, err := t.brokers.collectEvidence(err)
		env.run.Errorf("round %d failed, with %s: %v\nfeatures: %s\nevidence: %s", number, event, err, p, dir)
	}
	t.fail(nil)
	t.writers.Wait()
	t.readers.Wait()
	t.closeSharedClient()
	l.base.receivedRecords.Add(t.receivedRecords.Load())
	l.base.receivedBytes.Add(t.receivedBytes.Load())

	cleanup := l.newRound(env, p)
	defer cleanup.fail(nil)
	cleanup.runPhase("clean up", (*app).cleanUpRound)
	if err := context.Cause(cleanup.ctx); err != nil {
		l.base.fail(err)
	}
	l.base.runPhase("measure", l.measure)
}

func (l *longRun) newRound(env *Environment, p plan) *trial {
	t := newTrial(l.base.ctx, env, p)
	t.dir = l.base.dir
	t.brokers = l.base.brokers
	return t
}

// chooseEvent returns the name and the application of a disturbance that is added to the features of a round.
func (l *longRun) chooseEvent(p plan, rotates bool) (string, func(*app)) {
	disturb := func(victim *atomic.Pointer[load.Node]) func(*app) {
		return func(a *app) {
			pace.Sleep(a.activity, a.upTo(a.env.Activity/2))
			victim.Store(a.anyNode())
			pace.Sleep(a.activity, a.env.Activity/2)
			victim.Store(nil)
		}
	}
	switch r := p.random("event"); {
	case rotates:
		l.rotations++
		return "a new CA and signing secret", rotateSecrets
	case r.chance(0.2):
		return "a slow link", disturb(&l.slowNode)
	case r.chance(0.2) && !p.has("restarts", "backups"): // These need the other brokers.
		return "a cut link", disturb(&l.cutNode)
	}
	return "intact links", func(*app) {}
}

// hasDegradedBroker asks the broker that is never restarted. It returns false if that request fails.
func (a *app) hasDegradedBroker() bool {
	report, err := a.brokers.Nodes[0].REST.Cluster(a.ctx)
	return err == nil && slices.ContainsFunc(report.Nodes, isDegraded)
}

func isDegraded(n api.NodeReport) bool {
	return strings.Contains(n.IneligibleReason, "slower than its peers")
}

func rotateSecrets(a *app) {
	pace.Sleep(a.activity, a.upTo(a.env.Activity/2))
	for _, command := range []string{"rotate-ca", "rotate-secret"} {
		a.retry(command, func() error { return a.runCLI("cluster", command, "--token", a.brokers.adminKey) })
		a.madeProgress()
	}
}

// cleanUpRound prepares the brokers and the directories for the next round, even after a failure.
func (a *app) cleanUpRound() {
	for _, n := range a.brokers.Nodes {
		if n.Process() == nil {
			a.start(n)
		}
	}
	a.awaitStability()
	a.checkScrubbers()
	a.deleteData()
	restored, _ := filepath.Glob(filepath.Join(a.brokers.Dir, "restored*")) // the pattern is valid
	for _, dir := range append(restored, filepath.Join(a.dir, "backup")) {
		a.must("remove a directory", os.RemoveAll(dir))
	}
}

// measure adds the current values to the timeline, and saves it.
func (l *longRun) measure(a *app) {
	const miB = 1 << 20
	elapsed := time.Since(l.start)
	add := func(chart, line string, value float64) { l.timeline.Add(chart, line, elapsed, value) }
	for _, n := range a.brokers.Nodes {
		metrics, err := load.SumMetrics(a.ctx, n.REST)
		if !a.must("read the metrics", err) {
			return
		}
		metric := func(name string) float64 {
			if metrics[name] == 0 {
				a.failf("broker %s does not export the metric %s", n.Name, name)
			}
			return float64(metrics[name])
		}
		catalogDir := filepath.Join(n.Config.DataDir, "lanes", "catalog")
		add("Resident memory (MiB)", n.Name, metric("process_resident_memory_bytes")/miB)
		add("Heap goal of the garbage collector (MiB)", n.Name, metric("go_memstats_next_gc_bytes")/miB)
		add("Goroutines", n.Name, metric("go_goroutines"))
		add("Descriptors", n.Name, metric("process_open_fds"))
		add("Data directory (MiB)", n.Name, float64(a.env.run.DiskBytes(n.Config.DataDir))/miB)
		add("Log of the catalog (MiB)", n.Name, float64(a.env.run.DiskBytes(catalogDir))/miB)
		add("Metadata files (MiB)", n.Name, float64(a.env.run.DiskBytes(filepath.Join(n.Config.DataDir, "meta")))/miB)
	}
	objects, objectBytes, err := l.store.Count(a.ctx)
	a.must("list the objects", err)
	add("Objects", "all", float64(objects))
	add("Size of the objects (MiB)", "all", float64(objectBytes)/miB)
	if latencies := l.canaries.takeLatencies(); len(latencies) > 0 {
		add("Median publish in a round (ms)", "all", 1e3*scenario.Median(latencies).Seconds())
		add("p99 of the publishes in a round (ms)", "all", 1e3*scenario.Percentile(latencies, 99).Seconds())
		add("Longest publish in a round (ms)", "all", 1e3*slices.Max(latencies).Seconds())
	}
	path := filepath.Join(l.ReportDir, fmt.Sprint("seed-", l.Seed))
	a.must("save the timeline", l.timeline.Save(path))
	// The first broker is never restarted.
	file := fmt.Sprintf("%s-%.0fmin.heap", path, elapsed.Round(heapProfileInterval).Minutes())
	a.must("save the heap profile", scenario.SaveProfile(a.ctx, a.brokers.Nodes[0].REST, "heap", file))
}
