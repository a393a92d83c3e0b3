//go:build !linux

package affinity

import (
	"time"

	"felix/affinity/platform"
)

var errNoAffinity = platform.Unsupported("CPU affinity")

// initialMask holds only an error, so AllowedCPUs and Pin always fail.
var initialMask = currentMask()

// A cpuMaskResult is the result of reading an affinity mask.
type cpuMaskResult struct {
	cpus []int
	err  error
}

func currentMask() cpuMaskResult { return cpuMaskResult{err: errNoAffinity} }

func setThreadMask([]int) error { return errNoAffinity }

func setProcessMask([]int) error { return errNoAffinity }

// RestartWithTimerSlack returns an error unless d is 0, because only Linux has timer slack.
func RestartWithTimerSlack(d time.Duration) error {
	if d == 0 {
		return nil
	}
	return platform.Unsupported("timer slack")
}

func awaitChildExit(int) {}
