package scenario

import (
	"context"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"felix/core/pace"
)

// shutdownGracePeriod is how long a cancelled scenario may take to return and clean up. After that
// the program panics and prints the stacks of all goroutines.
const shutdownGracePeriod = 3 * time.Minute

// A Run is one execution of a scenario. It collects failures and owns the scenario's resources.
// Its methods are safe for concurrent use.
type Run struct {
	scenario    Scenario
	logger      *log.Logger
	executables *executableBuilder
	ctx         context.Context
	failed      atomic.Bool
	skipped     bool

	mu       sync.Mutex
	cleanups []func() // guarded by mu
	notes    []string // lines for the program's summary; guarded by mu
	rows     []string // lines of the program's table; guarded by mu
}

// execute runs the scenario and its cleanup functions, unless ctx is already cancelled.
func (r *Run) execute(ctx context.Context, timeout time.Duration) {
	if ctx.Err() != nil {
		r.skipped = true
		return
	}
	var cancel context.CancelFunc
	if timeout > 0 {
		cause := fmt.Errorf("scenario exceeded -timeout %v", timeout)
		r.ctx, cancel = context.WithTimeoutCause(ctx, timeout, cause)
	} else {
		r.ctx, cancel = context.WithCancel(ctx)
	}
	done := make(chan struct{})
	defer close(done)
	context.AfterFunc(r.ctx, func() {
		select {
		case <-done:
		case <-time.After(shutdownGracePeriod):
			debug.SetTraceback("all")
			panic(fmt.Sprintf("%s is still running %v after: %v", r.Name(), shutdownGracePeriod, context.Cause(r.ctx)))
		}
	})

	start := time.Now()
	r.Logf("started")
	r.callAndCleanUp(r.scenario.Run, cancel)
	result := "passed"
	if r.Failed() {
		result = "FAILED"
	} else if r.skipped {
		result = "skipped"
	}
	r.Logf("%s after %.1f s", result, time.Since(start).Seconds())
}

// RunInSubscope runs f with its own context and cleanup functions, and returns after those have
// run. A failure within f fails the scenario but does not terminate the caller.
func (r *Run) RunInSubscope(f func(*Run)) {
	ctx, cancel := context.WithCancel(r.ctx)
	inner := &Run{scenario: r.scenario, logger: r.logger, executables: r.executables, ctx: ctx}
	inner.callAndCleanUp(f, cancel)
	if inner.Failed() {
		r.failed.Store(true)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.notes = append(r.notes, inner.notes...)
	r.rows = append(r.rows, inner.rows...)
}

func (r *Run) addNote(note string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.notes = append(r.notes, note)
}

// AddRow adds a row to the table that the program prints at its end.
func (r *Run) AddRow(cells ...string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.rows = append(r.rows, formatRow(cells))
}

func formatRow(cells []string) string { return "| " + strings.Join(cells, " | ") + " |" }

// TargetColumns is the [Program.TableHeader] of a program that calls [Run.Report] or [Run.ReportTarget].
var TargetColumns = []string{"Scenario", "Case", "Measured", "Target", "Result"}

// Report logs a figure that has no target, and adds it to the table.
func (r *Run) Report(subject, format string, args ...any) {
	measured := fmt.Sprintf(format, args...)
	r.Logf("%s: %s", subject, measured)
	r.AddRow(r.Name(), subject, measured, "", "")
}

// ReportTarget logs a figure and adds it to the table. A miss does not fail the scenario.
func (r *Run) ReportTarget(subject, measured, target string, met bool) {
	verdict := "met"
	if !met {
		verdict = "MISSED"
	}
	r.Logf("%s: %s", subject, measured)
	r.AddRow(r.Name(), subject, measured, target, verdict)
}

// callAndCleanUp calls f, cancels the context and runs the cleanup functions.
func (r *Run) callAndCleanUp(f func(*Run), cancel context.CancelFunc) {
	r.callInGoroutine(func() { f(r) })
	if cause := context.Cause(r.ctx); cause != nil {
		r.Errorf("%v", cause)
	}
	cancel()
	for cleanup := r.popCleanup(); cleanup != nil; cleanup = r.popCleanup() {
		r.callInGoroutine(cleanup)
	}
}

// callInGoroutine runs f on a new goroutine, which Fatalf and Skipf can terminate, and waits for
// it. A panic fails the scenario instead of the program, so that the cleanup functions still run.
func (r *Run) callInGoroutine(f func()) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		defer func() {
			if v := recover(); v != nil {
				r.Errorf("panic: %v\n%s", v, debug.Stack())
			}
		}()
		f()
	}()
	<-done
}

func (r *Run) popCleanup() func() {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.cleanups) == 0 {
		return nil
	}
	last := r.cleanups[len(r.cleanups)-1]
	r.cleanups = r.cleanups[:len(r.cleanups)-1]
	return last
}

// Name returns the name of the scenario.
func (r *Run) Name() string { return r.scenario.Name }

// Context returns a context that is cancelled when the scenario times out, when the program is
// interrupted, and just before the cleanup functions run.
func (r *Run) Context() context.Context { return r.ctx }

// Cleanup registers f to run after the scenario returns. Cleanup functions run in reverse order
// of registration.
func (r *Run) Cleanup(f func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.cleanups = append(r.cleanups, f)
}

// TempDir creates a directory that is removed when the scenario ends.
func (r *Run) TempDir() string {
	dir, err := os.MkdirTemp("", "felix-")
	r.Must(err)
	r.Cleanup(func() { r.Must(os.RemoveAll(dir)) })
	return dir
}

// Sleep waits for d, and ends the scenario if it is cancelled.
func (r *Run) Sleep(d time.Duration) {
	if !pace.Sleep(r.ctx, d) {
		r.Must(context.Cause(r.ctx))
	}
}

// Poll calls done at the given interval until it returns true or the limit has passed. It returns
// the elapsed time and the last result of done.
func (r *Run) Poll(interval, limit time.Duration, done func() bool) (time.Duration, bool) {
	start := time.Now()
	for !done() {
		if time.Since(start) >= limit {
			return time.Since(start), false
		}
		r.Sleep(interval)
	}
	return time.Since(start), true
}

// Await polls done, and ends the scenario unless it returns true within the limit.
func (r *Run) Await(condition string, limit time.Duration, done func() bool) {
	if _, ok := r.Poll(200*time.Millisecond, limit, done); !ok {
		r.Fatalf("wait until %s: timed out after %v", condition, limit)
	}
}

// Logf prints a message with the time and the scenario's name.
func (r *Run) Logf(format string, args ...any) {
	text := strings.TrimRight(fmt.Sprintf(format, args...), "\n")
	r.logger.Printf("%s: %s", r.Name(), strings.ReplaceAll(text, "\n", "\n    "))
}

// Errorf reports a failed check. The scenario continues.
func (r *Run) Errorf(format string, args ...any) {
	r.failed.Store(true)
	r.Logf("ERROR%s: %s", formatCallSites(), fmt.Sprintf(format, args...))
}

// MissTarget reports that the named speed target was missed, with a message of one line that gives
// the figure. The scenario continues. It fails unless its KnownMisses list the target, and
// MissTarget reports whether they do. A check of correctness must use Errorf instead.
func (r *Run) MissTarget(target, format string, args ...any) (isKnown bool) {
	figure := fmt.Sprintf(format, args...)
	reason, isKnown := r.scenario.KnownMisses[target]
	if !isKnown {
		r.Errorf("%s", figure)
		return false
	}
	r.Logf("known miss: %s", figure)
	r.addNote(fmt.Sprintf("KNOWN MISS: %s: %s (%s)", r.Name(), figure, reason))
	return true
}

// Fatalf reports a failed check and terminates the calling goroutine after running its deferred
// calls.
func (r *Run) Fatalf(format string, args ...any) {
	r.Errorf(format, args...)
	runtime.Goexit()
}

// Must calls Fatalf if err is not nil.
func (r *Run) Must(err error) {
	if err != nil {
		r.Fatalf("%v", err)
	}
}

// Skipf ends a scenario that cannot run on this machine. It must be called on the scenario's own
// goroutine.
func (r *Run) Skipf(format string, args ...any) {
	r.Logf(format, args...)
	r.addNote(fmt.Sprintf("SKIPPED: %s: %s", r.Name(), fmt.Sprintf(format, args...)))
	r.skipped = true
	runtime.Goexit()
}

// Failed reports whether a check has failed.
func (r *Run) Failed() bool { return r.failed.Load() }

// formatCallSites returns the source positions of the callers in package main, innermost first.
func formatCallSites() string {
	pcs := make([]uintptr, 32)
	frames := runtime.CallersFrames(pcs[:runtime.Callers(1, pcs)])
	var sites []string
	for more := true; more; {
		var frame runtime.Frame
		frame, more = frames.Next()
		if strings.HasPrefix(frame.Function, "main.") {
			sites = append(sites, fmt.Sprintf("%s:%d", filepath.Base(frame.File), frame.Line))
		}
	}
	if len(sites) == 0 {
		return ""
	}
	return " at " + strings.Join(sites, ", ")
}
