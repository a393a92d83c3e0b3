package swarm

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"felix/client"
	"felix/core/pace"
)

// retryPause is the wait after a temporary error, and between two checks of a condition.
const retryPause = 50 * time.Millisecond

// A trial runs one plan. Its fields do not change once the applications have started, unless they have a lock.
type trial struct {
	plan
	env        *Environment
	driver     *Driver // nil unless another program injects the faults
	dir        string  // temporary directory
	frameBytes int     // the brokers' max_frame_bytes
	brokers    *deployment
	streams    []*stream
	// sharedClient is nil unless all Go applications use one client.
	sharedClient *client.Client

	// ctx ends with the first failure, which is its cause.
	ctx  context.Context
	fail context.CancelCauseFunc
	// activity ends when the writers must finish.
	activity context.Context
	// backlog counts the publishers that have not published their part of the backlog yet.
	backlog sync.WaitGroup
	// upgraded is closed when the upgrade has ended. The activity lasts until then if the trial has an upgrade.
	upgraded chan struct{}
	// started is closed when the backlog is complete and the activity begins.
	started          chan struct{}
	writers, readers sync.WaitGroup

	mu              sync.Mutex
	running         map[*app]bool  // the applications that must make progress now
	waitingReaders  []*app         // readers that need no progress before the drain
	temporaryErrors map[string]int // by kind
	ackedMessages   atomic.Int64
	pendingMessages atomic.Int64 // sent by publishAsyncTo, and still without a result
	receivedRecords atomic.Int64
	receivedBytes   atomic.Int64
	// compactedRecords counts the offsets that the audit has found empty.
	compactedRecords atomic.Int64

	transactions transactionLog
	// unstableSince is the start of the current wait for a stable cluster, or nil if no application waits.
	unstableSince atomic.Pointer[time.Time]
	restored      []snapshot // of the restored brokers; guarded by mu until the writers have finished

	storeUsers      sync.RWMutex // see withStore
	tieredReadBytes int64        // set by the audit
}

// A Result is the outcome of a trial.
type Result struct {
	Err         error  // the first failure
	EvidenceDir string // holds the brokers' state after a failure
	Features    string // as the flag -features expects them
	IsCluster   bool
	Summary     string
}

// newTrial returns a trial that has no brokers yet. The caller must end its context.
func newTrial(ctx context.Context, env *Environment, p plan) *trial {
	t := &trial{
		plan: p, env: env, frameBytes: defaultFrameBytes, upgraded: make(chan struct{}),
		started: make(chan struct{}), running: make(map[*app]bool), temporaryErrors: make(map[string]int),
	}
	if p.has("small-frames") {
		t.frameBytes = pick(p.random("small-frames"), 256<<10, 1<<20, 2<<20)
	}
	t.ctx, t.fail = context.WithCancelCause(ctx)
	go t.watchForStalls()
	return t
}

// runTrial runs a plan, and removes all its processes and files except for the evidence of a failure.
func (env *Environment) runTrial(p plan) Result {
	start := time.Now()
	r := Result{Features: p.String(), IsCluster: p.has("cluster")}
	t := newTrial(env.run.Context(), env, p)
	defer t.fail(nil)
	t.dir, r.Err = os.MkdirTemp("", "felix-swarm-")
	if r.Err != nil {
		return r
	}
	defer os.RemoveAll(t.dir)
	t.brokers, r.Err = t.newDeployment()
	if r.Err != nil {
		return r
	}
	defer t.brokers.Close()

	t.runPhase("start", (*app).setUp)
	t.runPhase("activity", (*app).runApplications)
	t.runPhase("drain", (*app).drain)
	t.runPhase("audit", (*app).audit)
	t.runPhase("idle", (*app).checkIdle)
	t.runPhase("stop", (*app).stopBrokers)
	r.Err = context.Cause(t.ctx)
	if r.Err != nil {
		r.EvidenceDir, r.Err = t.brokers.collectEvidence(r.Err)
	}
	_ = t.brokers.Stop(syscall.SIGKILL) // collectEvidence has reported a broker that has exited
	t.writers.Wait()
	t.readers.Wait()
	t.closeSharedClient()
	r.Summary = t.summarize(time.Since(start))
	return r
}

// runPhase runs a step of the trial as an application and waits for it, unless the trial has failed.
func (t *trial) runPhase(name string, run func(*app)) {
	if t.ctx.Err() != nil {
		return
	}
	a := t.newApp(name)
	t.setRunning(a, true)
	var phase sync.WaitGroup
	phase.Go(func() { a.execute(run) })
	phase.Wait()
}

// execute calls run. Afterwards it releases the application's clients, and requires no more progress from it.
func (a *app) execute(run func(*app)) {
	defer func() {
		for _, c := range a.clients {
			a.release(c)
		}
		a.hasReturned.Store(true)
		a.logVerbosely("%s has finished", a.name)
	}()
	run(a)
}

// setUp starts the brokers and creates the streams.
func (a *app) setUp() {
	if a.has(pythonFeatures...) {
		a.setRunning(a, false) // The first trial downloads the client.
		_, err := a.env.python()
		a.must("install the Python client", err)
		a.setRunning(a, true)
	}
	if a.has(storeFeatures...) {
		a.must("create the object store", a.createStore())
	}
	if a.must("start the brokers", a.brokers.start(a)) {
		a.prepareApplications()
	}
}

// prepareApplications creates what the applications share.
func (a *app) prepareApplications() {
	a.createStreams()
	if a.has("shared-client") && a.ctx.Err() == nil {
		a.trial.sharedClient = a.dial()
	}
}

// runApplications starts the plan's applications, and returns when the writers have finished.
func (a *app) runApplications() {
	t := a.trial
	t.setRunning(a, false) // The applications are watched instead.
	var endActivity context.CancelFunc
	t.activity, endActivity = context.WithCancel(t.ctx)
	defer endActivity()
	for _, f := range features {
		switch {
		case !t.has(f.name):
		case f.publisher != nil:
			t.startPublisher(f.name, f.publisher)
		case f.writer != nil:
			t.startWriter(f.name, f.writer)
		case f.reader != nil:
			t.startReader(f.name, f.reader)
		}
	}
	for _, s := range t.streams {
		t.startPublisher("publisher of "+s.name, func(a *app) { publishAsyncTo(a, s) })
	}
	t.backlog.Wait()
	close(t.started)
	if t.hasUpgrade() {
		<-t.upgraded
	}
	pace.Sleep(t.ctx, a.env.Activity)
	endActivity()
	t.wait(&t.writers)
}

// wait waits for a group of applications, or until the trial fails.
func (t *trial) wait(group *sync.WaitGroup) {
	select {
	case <-whenDone(group):
	case <-t.ctx.Done():
	}
}

// whenDone returns a channel that is closed when the group has finished.
func whenDone(group *sync.WaitGroup) <-chan struct{} {
	done := make(chan struct{})
	go func() {
		group.Wait()
		close(done)
	}()
	return done
}

// startPublisher starts an application at once. The activity begins when all publishers have returned or have
// called endBacklog.
func (t *trial) startPublisher(name string, run func(*app)) {
	a := t.newApp(name)
	t.backlog.Add(1)
	a.endBacklog = sync.OnceFunc(t.backlog.Done)
	t.writers.Go(func() {
		defer a.endBacklog()
		t.setRunning(a, true)
		a.execute(run)
	})
}

// startWriter starts an application with the activity phase. It must return soon after that phase.
func (t *trial) startWriter(name string, run func(*app)) {
	a := t.newApp(name)
	t.writers.Go(func() {
		<-t.started
		t.setRunning(a, true)
		a.execute(run)
	})
}

// startReader starts an application that returns once it has received the end markers. Its progress is watched only
// in the drain phase, because it may have nothing to read before.
func (t *trial) startReader(name string, run func(*app)) { t.startReaderAs(t.newApp(name), run) }

func (t *trial) startReaderAs(a *app, run func(*app)) {
	t.mu.Lock()
	t.waitingReaders = append(t.waitingReaders, a)
	t.mu.Unlock()
	t.readers.Go(func() {
		<-t.started
		if t.has("late-readers") {
			pace.Sleep(t.activity, t.plan.random("late "+a.name).upTo(t.env.Activity))
		}
		if t.has("tiered-streams") && t.plan.random("tiered "+a.name).chance(0.5) {
			pace.Sleep(t.activity, tieringDelay)
		}
		a.execute(run)
	})
}

// watchReaders begins to require progress from the readers.
func (t *trial) watchReaders() {
	t.mu.Lock()
	readers := t.waitingReaders
	t.mu.Unlock()
	for _, a := range readers {
		t.setRunning(a, true)
	}
}

// setRunning determines whether an application must make progress.
func (t *trial) setRunning(a *app, isRunning bool) {
	a.madeProgress()
	t.mu.Lock()
	defer t.mu.Unlock()
	t.running[a] = isRunning
}

// watchForStalls fails the trial if a running application makes no progress for -stall.
func (t *trial) watchForStalls() {
	for pace.Sleep(t.ctx, time.Second) {
		var stalled []string
		t.mu.Lock()
		for a, isRunning := range t.running {
			if isRunning && !a.hasReturned.Load() && time.Since(*a.lastProgress.Load()) > t.env.Stall {
				stalled = append(stalled, fmt.Sprintf("%s (last state: %s)", a.name, *a.state.Load()))
			}
		}
		t.mu.Unlock()
		if len(stalled) > 0 {
			t.fail(fmt.Errorf("no progress for %v: %s", t.env.Stall, strings.Join(stalled, "; ")))
		}
	}
}

func (t *trial) summarize(elapsed time.Duration) string {
	brokers := "1 broker"
	if t.has("cluster") {
		brokers = "3 brokers"
	}
	summary := fmt.Sprintf("%.1f s, %s, %d features, %d records and %d MiB checked",
		elapsed.Seconds(), brokers, len(t.features), t.receivedRecords.Load(), t.receivedBytes.Load()>>20)
	if t.has(transactionFeatures...) {
		counts := make(map[outcome]int)
		for _, x := range t.transactions.list() {
			counts[x.outcome]++
		}
		summary += fmt.Sprintf(", %d transactions committed, %d aborted and %d unknown",
			counts[committed], counts[aborted], counts[unknown])
	}
	if t.has("tiered-streams") {
		summary += fmt.Sprintf(", %d KiB read from the store", t.tieredReadBytes>>10)
	}
	if t.has("compacted-streams") {
		summary += fmt.Sprintf(", %d records compacted away", t.compactedRecords.Load())
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, kind := range slices.Sorted(maps.Keys(t.temporaryErrors)) {
		summary += fmt.Sprintf(", %d × %s", t.temporaryErrors[kind], kind)
	}
	return summary
}

func (t *trial) logVerbosely(format string, args ...any) {
	if t.env.IsVerbose {
		t.env.run.Logf("seed %d: %s", t.seed, fmt.Sprintf(format, args...))
	}
}

// An app is one application of a trial, or one of the trial's own phases. Its methods are safe for concurrent use.
type app struct {
	*trial
	random
	name       string
	endBacklog func()           // only for publishers
	clients    []*client.Client // see connect

	lastProgress atomic.Pointer[time.Time]
	state        atomic.Pointer[string] // explains a stall
	hasReturned  atomic.Bool
}

func (t *trial) newApp(name string) *app {
	a := &app{trial: t, random: t.plan.random(name), name: name}
	a.setState("no error")
	return a
}

func (a *app) madeProgress() { a.lastProgress.Store(new(time.Now())) }

// setState describes what the application is waiting for.
func (a *app) setState(format string, args ...any) { a.state.Store(new(fmt.Sprintf(format, args...))) }

// failf fails the trial, unless it has failed before. The caller continues, and soon finds its context cancelled.
func (a *app) failf(format string, args ...any) {
	a.fail(errors.New(a.name + ": " + fmt.Sprintf(format, args...)))
}

// must fails the trial if err is not nil, and reports whether it is nil.
func (a *app) must(operation string, err error) bool {
	if err != nil {
		a.failf("%s: %v", operation, err)
	}
	return err == nil
}

// observe checks a record against the history of its stream.
func (a *app) observe(s *stream, at position, c content) {
	a.receivedRecords.Add(1)
	a.receivedBytes.Add(int64(c.payload.Size))
	a.must("stream "+s.name, s.history.observe(a.name, at, c))
}

// repeat calls step at random intervals of up to maxPause, until the activity ends.
func (a *app) repeat(maxPause time.Duration, step func()) {
	for pace.Sleep(a.activity, a.upTo(maxPause)) {
		step()
		a.madeProgress()
	}
}
