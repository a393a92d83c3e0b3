package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"runtime/pprof"
	"runtime/trace"
	"slices"
	"sync"
	"time"

	"felix/core/pace"
)

// Limits of a stallRecorder.
const (
	maxRecentLogBytes = 1 << 20 // at the limit, the older half is discarded
	maxTraceBytes     = 16 << 20
	// traceDurationBeforeStall is how much history the flight recorder keeps. It exceeds the 4 s
	// that a watchdog may need to detect a stall.
	traceDurationBeforeStall = 10 * time.Second
	// traceDurationAfterStall is how long to trace after a stall if the flight recorder is off. The
	// trace must finish before /live fails and the process is killed.
	traceDurationAfterStall = 2 * time.Second
	// stallCaptureCooldown is the minimum time between captures. It prevents follow-up stalls from
	// overwriting the diagnostics of the original stall.
	stallCaptureCooldown = 10 * time.Minute
)

// A stallRecorder collects diagnostics for `felix doctor --bundle`: recent log lines, and goroutine
// stacks and an execution trace when a watchdog detects a stall. It belongs to felixd rather than
// to package broker, because a process can have only one flight recorder.
type stallRecorder struct {
	stallDetected chan struct{} // unbuffered; triggers a capture

	mu                           sync.Mutex
	olderLogLines, newerLogLines []byte // the two halves of the recent log; each holds complete lines
}

func newStallRecorder() *stallRecorder { return &stallRecorder{stallDetected: make(chan struct{})} }

// Write appends a log line to the recent log. If the line is longer than half of maxRecentLogBytes,
// only its end is kept.
func (r *stallRecorder) Write(line []byte) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.newerLogLines)+len(line) > maxRecentLogBytes/2 {
		r.olderLogLines, r.newerLogLines = r.newerLogLines, r.olderLogLines[:0]
	}
	r.newerLogLines = append(r.newerLogLines, line[max(len(line)-maxRecentLogBytes/2, 0):]...)
	return len(line), nil
}

// recentLog returns a copy of the most recent log lines.
func (r *stallRecorder) recentLog() []byte {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Concat(r.olderLogLines, r.newerLogLines)
}

// onStall triggers a capture without blocking the watchdog. It does nothing during another capture
// or its cooldown.
func (r *stallRecorder) onStall() { pace.Wake(r.stallDetected) }

// start starts a goroutine that saves the diagnostics of each stall to dir until stop is called. If
// traceAlways is true, the flight recorder runs continuously and the trace covers the time before
// the stall. Otherwise the trace covers the time after it.
func (r *stallRecorder) start(dir string, traceAlways bool, log *slog.Logger) (stop func()) {
	flight := trace.NewFlightRecorder(trace.FlightRecorderConfig{MinAge: traceDurationBeforeStall, MaxBytes: maxTraceBytes})
	if traceAlways {
		if err := flight.Start(); err != nil {
			log.Warn("cannot start the flight recorder", "error", err)
		}
	}
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() {
		defer flight.Stop()
		for ; ctx.Err() == nil; pace.Sleep(ctx, stallCaptureCooldown) {
			select {
			case <-ctx.Done():
				return
			case <-r.stallDetected:
			}
			files, err := r.captureDiagnostics(ctx, flight)
			err = errors.Join(err, replaceDirContents(dir, files))
			if err != nil {
				log.Warn("cannot save all stall diagnostics", "directory", dir, "error", err)
			} else {
				log.Info("saved stall diagnostics; collect them with `felix doctor --bundle FILE`", "directory", dir)
			}
		}
	})
	return func() {
		cancel()
		running.Wait()
	}
}

// captureDiagnostics returns the content of each file in health.StallDumpFiles, by name. It does no
// disk I/O, because the disk may be the cause of the stall.
func (r *stallRecorder) captureDiagnostics(ctx context.Context, flight *trace.FlightRecorder) (map[string][]byte, error) {
	var stacks, events bytes.Buffer
	// debug level 2 would print arguments, which may leak secrets
	err := pprof.Lookup("goroutine").WriteTo(&stacks, 1)
	if !flight.Enabled() {
		err = cmp.Or(err, flight.Start())
		defer flight.Stop()
		pace.Sleep(ctx, traceDurationAfterStall)
	}
	_, traceErr := flight.WriteTo(&events)
	files := map[string][]byte{"goroutines.txt": stacks.Bytes(), "log": r.recentLog(), "trace": events.Bytes()}
	return files, cmp.Or(err, traceErr)
}

// replaceDirContents replaces the content of dir with files. It does not sync, because the files
// need to survive only a process crash.
func replaceDirContents(dir string, files map[string][]byte) error {
	err := cmp.Or(os.RemoveAll(dir), os.Mkdir(dir, 0o700))
	for _, name := range slices.Sorted(maps.Keys(files)) { // writes the large trace last
		err = cmp.Or(err, os.WriteFile(filepath.Join(dir, name), files[name], 0o600))
	}
	return err
}
