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
)

// Bounds of a recorder.
const (
	maxRecentLogBytes = 1 << 20 // older lines go, half of this at a time
	maxTraceBytes     = 16 << 20
	// traceBeforeStall reaches back beyond the 4 s that a watchdog may need to notice a stall.
	traceBeforeStall = 10 * time.Second
	// traceAfterStall ends before /live fails and the process is killed.
	traceAfterStall = 2 * time.Second
	// captureCooldown keeps the evidence of a stall from being replaced by that of its effects.
	captureCooldown = 10 * time.Minute
)

// A stallRecorder keeps evidence for `felix doctor --bundle`: the last lines of the log, and what the process did when a
// watchdog fired. It is here and not in the broker, since a process has one flight recorder.
type stallRecorder struct {
	stalls chan struct{}

	mu           sync.Mutex
	older, newer []byte // whole lines
}

func newStallRecorder() *stallRecorder { return &stallRecorder{stalls: make(chan struct{})} }

// Write takes one line of the log.
func (r *stallRecorder) Write(line []byte) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.newer)+len(line) > maxRecentLogBytes/2 {
		r.older, r.newer = r.newer, r.older[:0]
	}
	r.newer = append(r.newer, line[max(len(line)-maxRecentLogBytes/2, 0):]...)
	return len(line), nil
}

func (r *stallRecorder) recentLog() []byte {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Concat(r.older, r.newer)
}

// onStall never blocks the watchdog. A stall is dropped while another is being kept, and in the pause after that.
func (r *stallRecorder) onStall() {
	select {
	case r.stalls <- struct{}{}:
	default:
	}
}

// start keeps the evidence of stalls in dir until stop is called. With always the trace is of the time before a stall,
// otherwise of the time after it.
func (r *stallRecorder) start(dir string, traceAlways bool, log *slog.Logger) (stop func()) {
	flight := trace.NewFlightRecorder(trace.FlightRecorderConfig{MinAge: traceBeforeStall, MaxBytes: maxTraceBytes})
	if traceAlways {
		if err := flight.Start(); err != nil {
			log.Warn("the flight recorder does not run", "error", err)
		}
	}
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() {
		defer flight.Stop()
		for ; ctx.Err() == nil; sleepContext(ctx, captureCooldown) {
			select {
			case <-ctx.Done():
				return
			case <-r.stalls:
			}
			files, err := r.capture(ctx, flight)
			if err = errors.Join(err, replaceFiles(dir, files)); err != nil {
				log.Warn("not all evidence of the stall was kept", "directory", dir, "error", err)
			} else {
				log.Info("evidence of the stall is kept for `felix doctor --bundle FILE`", "directory", dir)
			}
		}
	})
	return func() { cancel(); running.Wait() }
}

func sleepContext(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
}

// capture returns the contents of admin.StallFiles. It touches no disk, which may be what stands still.
func (r *stallRecorder) capture(ctx context.Context, flight *trace.FlightRecorder) (map[string][]byte, error) {
	var stacks, events bytes.Buffer
	err := pprof.Lookup("goroutine").WriteTo(&stacks, 1) // 2 would print arguments, and so parts of secrets
	if !flight.Enabled() {
		err = cmp.Or(err, flight.Start())
		defer flight.Stop()
		sleepContext(ctx, traceAfterStall)
	}
	_, traceErr := flight.WriteTo(&events)
	files := map[string][]byte{"goroutines.txt": stacks.Bytes(), "log": r.recentLog(), "trace": events.Bytes()}
	return files, cmp.Or(err, traceErr)
}

// replaceFiles leaves no file of an earlier stall. It does not sync: the files are to outlive the process only.
func replaceFiles(dir string, files map[string][]byte) error {
	err := cmp.Or(os.RemoveAll(dir), os.Mkdir(dir, 0o700))
	for _, name := range slices.Sorted(maps.Keys(files)) { // the large trace last
		err = cmp.Or(err, os.WriteFile(filepath.Join(dir, name), files[name], 0o600))
	}
	return err
}
