package affinity

import (
	"errors"

	"golang.org/x/sys/unix"
)

// maxCPUs is the size of the largest CPU mask that is tried. The kernel supports at most 8,192
// CPUs.
const maxCPUs = 65536

// initialMask is the affinity mask of the main thread, read before any thread could be pinned. It
// is never modified.
var initialMask = currentMask()

// A cpuMaskResult is the result of reading an affinity mask.
type cpuMaskResult struct {
	cpus []int // ascending
	err  error
}

// currentMask reads the affinity mask of the calling thread.
func currentMask() cpuMaskResult {
	// The kernel rejects a set that is smaller than its own mask with EINVAL, so double the size
	// until it fits.
	for n := 1024; n <= maxCPUs; n *= 2 {
		set := unix.NewCPUSet(n)
		err := unix.SchedGetaffinityDynamic(0, set)
		if errors.Is(err, unix.EINVAL) && n < maxCPUs {
			continue
		}
		if err != nil {
			return cpuMaskResult{err: err}
		}
		var m cpuMaskResult
		for cpu := range n {
			if set.IsSet(cpu) {
				m.cpus = append(m.cpus, cpu)
			}
		}
		return m
	}
	panic("BUG: affinity: no CPU mask size was tried")
}

// setThreadMask sets the affinity mask of the calling thread. cpus must be sorted and not empty.
func setThreadMask(cpus []int) error {
	set := unix.NewCPUSet(cpus[len(cpus)-1] + 1)
	for _, cpu := range cpus {
		set.Set(cpu)
	}
	return unix.SchedSetaffinityDynamic(0, set)
}
