//go:build linux

package wal

import (
	"runtime"
	"testing"
	"time"

	"felix/affinity/platform"
)

// TestIdleCPUDetector checks that a processor counts as idle if CPU use since the last check was
// below GOMAXPROCS-1, and that results are cached between checks.
func TestIdleCPUDetector(t *testing.T) {
	others := time.Duration(runtime.GOMAXPROCS(0) - 1)
	begin := time.Unix(1_800_000_000, 0)
	var used time.Duration
	looks := 0
	s := idleCPUDetector{cpuTime: func() time.Duration { looks++; return used }}
	for i, step := range []struct {
		after time.Duration // time since the previous step
		used  time.Duration // CPU time used since the previous step
		want  bool
		looks int
	}{
		{0, time.Hour, false, 1}, // nothing to compare with
		{5 * time.Millisecond, 0, false, 1},
		{5 * time.Millisecond, 0, others > 0, 2},
		{9 * time.Millisecond, time.Second, others > 0, 2}, // cached result
		{time.Millisecond, 0, false, 3},
		{20 * time.Millisecond, others * 20 * time.Millisecond, false, 4},
		{20 * time.Millisecond, others*20*time.Millisecond - 1, others > 0, 5},
		{-time.Hour, 0, false, 6}, // the clock was set back
		{time.Hour, time.Second, others > 0, 7},
	} {
		begin = begin.Add(step.after)
		used += step.used
		if got := s.hasIdleCPU(begin); got != step.want || looks != step.looks {
			t.Errorf("step %d: %v after %d looks, want %v after %d", i, got, looks, step.want, step.looks)
		}
	}
	if before := platform.ProcessCPUTime(); before <= 0 {
		t.Errorf("this process has used %v", before)
	}
}
