package affinity

import (
	"fmt"
	"os"
	"runtime"
	"slices"
)

// A Layout divides the CPUs of the process between the pinned cores and all other threads.
type Layout struct {
	// CoreCPUs holds the CPU of each core, indexed by core. Several cores may share a CPU.
	CoreCPUs []int
	// OtherCPUs lists, in ascending order, the allowed CPUs to which no core is pinned.
	OtherCPUs []int
}

// NewLayout assigns the chosen CPUs to the cores round-robin, as package core does. If chosen is
// empty, it assigns the allowed CPUs. allowed must be ascending and not empty.
func NewLayout(allowed []int, cores int, chosen []int) Layout {
	if len(chosen) == 0 {
		chosen = allowed
	}
	var l Layout
	for i := range cores {
		l.CoreCPUs = append(l.CoreCPUs, chosen[i%len(chosen)])
	}
	for _, cpu := range allowed {
		if !slices.Contains(l.CoreCPUs, cpu) {
			l.OtherCPUs = append(l.OtherCPUs, cpu)
		}
	}
	return l
}

// maxProcs returns the GOMAXPROCS for the layout. It exceeds the number of cores, because the
// runtime otherwise takes the processor of a sleeping core, which doubles the context switches.
func (l Layout) maxProcs() int { return len(l.CoreCPUs) + max(len(l.OtherCPUs), 1) }

// ReserveCPUs prepares the whole process for the given number of pinned cores; see NewLayout for
// chosen. It moves every thread to the remaining CPUs, if there are any, and later threads inherit
// that mask. It also sets GOMAXPROCS, unless the environment variable is set.
//
// It must be called before any thread is pinned, and after RestartWithTimerSlack, because a
// restarted process would inherit the narrower mask. After an error, some threads may have moved.
func ReserveCPUs(cores int, chosen []int) (Layout, error) {
	allowed, err := AllowedCPUs()
	if err != nil {
		return Layout{}, err
	}
	layout := NewLayout(allowed, cores, chosen)
	if os.Getenv("GOMAXPROCS") == "" {
		runtime.GOMAXPROCS(layout.maxProcs())
	}
	if len(layout.OtherCPUs) == 0 {
		return layout, nil
	}
	if err := setProcessMask(layout.OtherCPUs); err != nil {
		return Layout{}, fmt.Errorf("affinity: move the threads to CPUs %s: %w", formatCPUList(layout.OtherCPUs), err)
	}
	return layout, nil
}
