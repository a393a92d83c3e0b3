package affinity

import (
	"errors"
	"fmt"
	"os"
	"strconv"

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
func setThreadMask(cpus []int) error { return setMask(0, cpus) }

// maxThreadScans limits how often setProcessMask lists the threads. Two scans normally suffice.
const maxThreadScans = 100

// setProcessMask sets the affinity mask of every thread. cpus must be sorted and not empty. A thread
// that has not moved yet can start another thread, so the scan repeats until it finds no new thread.
func setProcessMask(cpus []int) error {
	moved := map[int]bool{}
	for range maxThreadScans {
		entries, err := os.ReadDir("/proc/self/task")
		if err != nil {
			return err
		}
		movedBefore := len(moved)
		for _, entry := range entries {
			thread, err := strconv.Atoi(entry.Name())
			if err != nil {
				return err
			}
			// ESRCH means that the thread has exited.
			if err := setMask(thread, cpus); err != nil && !errors.Is(err, unix.ESRCH) {
				return fmt.Errorf("thread %d: %w", thread, err)
			}
			moved[thread] = true
		}
		if len(moved) == movedBefore {
			return nil
		}
	}
	return fmt.Errorf("new threads still appear after %d scans", maxThreadScans)
}

// setMask sets the affinity mask of the given thread, or of the calling thread if thread is 0.
func setMask(thread int, cpus []int) error {
	set := unix.NewCPUSet(cpus[len(cpus)-1] + 1)
	for _, cpu := range cpus {
		set.Set(cpu)
	}
	return unix.SchedSetaffinityDynamic(thread, set)
}

// awaitChildExit blocks until a child process has exited. It leaves the exit status for exec.Cmd.Wait.
func awaitChildExit(pid int) {
	var info unix.Siginfo
	for errors.Is(unix.Waitid(unix.P_PID, pid, &info, unix.WEXITED|unix.WNOWAIT, nil), unix.EINTR) {
	}
}
