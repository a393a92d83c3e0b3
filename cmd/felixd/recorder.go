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
	logBytes   = 1 << 20 // older lines go, half of this at a time
	traceBytes = 16 << 20
	// traceBefore reaches back beyond the 4 s that a watchdog may need to notice a stall.
	traceBefore = 10 * time.Second
	// traceAfter ends before /live fails and the process is killed.
	traceAfter = 2 * time.Second
	// stallPause keeps the evidence of a stall from being replaced by that of its effects.
	stallPause = 10 * time.Minute
)

// A recorder keeps evidence for `felix doctor --bundle`: the last lines of the log, and what the process did when a
// watchdog fired. It is here and not in the broker, since a process has one flight recorder.
type recorder struct {
	stalls chan struct{}

	mu           sync.Mutex
	older, newer []byte // whole lines
}

func newRecorder() *recorder { return &recorder{stalls: make(chan struct{})} }

// Write takes one line of the log.
func (r *recorder) Write(line []byte) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.newer)+len(line) > logBytes/2 {
		r.older, r.newer = r.newer, r.older[:0]
	}
	r.newer = append(r.newer, line[max(len(line)-logBytes/2, 0):]...)
	return len(line), nil
}

func (r *recorder) recentLog() []byte {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Concat(r.older, r.newer)
}

// onStall never blocks the watchdog. A stall is dropped while another is being kept, and in the pause after that.
func (r *recorder) onStall() {
	select {
	case r.stalls <- struct{}{}:
	default:
	}
}

// watch keeps the evidence of stalls in dir until stop is called. With always the trace is of the time before a stall,
// otherwise of the time after it.
func (r *recorder) watch(dir string, always bool, log *slog.Logger) (stop func()) {
	flight := trace.NewFlightRecorder(trace.FlightRecorderConfig{MinAge: traceBefore, MaxBytes: traceBytes})
	if always {
		if err := flight.Start(); err != nil {
			log.Warn("the flight recorder does not run", "error", err)
		}
	}
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() {
		defer flight.Stop()
		for ; ctx.Err() == nil; wait(ctx, stallPause) {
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

func wait(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
}

// capture returns the contents of admin.StallFiles. It touches no disk, which may be what stands still.
func (r *recorder) capture(ctx context.Context, flight *trace.FlightRecorder) (map[string][]byte, error) {
	var stacks, events bytes.Buffer
	err := pprof.Lookup("goroutine").WriteTo(&stacks, 1) // 2 would print arguments, and so parts of secrets
	if !flight.Enabled() {
		err = cmp.Or(err, flight.Start())
		defer flight.Stop()
		wait(ctx, traceAfter)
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
