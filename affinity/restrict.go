package affinity

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"slices"
)

// CheckCPUs returns an error unless cpus is a non-empty subset of AllowedCPUs.
func CheckCPUs(cpus []int) error {
	allowed, err := AllowedCPUs()
	if err != nil {
		return err
	}
	if len(cpus) == 0 {
		return fmt.Errorf("affinity: the CPU list is empty: choose from CPUs %s", formatCPUList(allowed))
	}
	for _, cpu := range cpus {
		if !slices.Contains(allowed, cpu) {
			return fmt.Errorf("affinity: CPU %d is not among the CPUs this process may use (%s): "+
				"choose one of these, or start the process with a wider mask (taskset, cpuset)", cpu, formatCPUList(allowed))
		}
	}
	return nil
}

// RestrictProcess moves every thread of the process to the given CPUs, which must be ascending and
// pass CheckCPUs. It also sets GOMAXPROCS to their number, unless the environment variable is set.
// A later call may widen the set again. No thread may be pinned.
func RestrictProcess(cpus []int) error {
	if err := CheckCPUs(cpus); err != nil {
		return err
	}
	if os.Getenv("GOMAXPROCS") == "" {
		runtime.GOMAXPROCS(len(cpus))
	}
	if err := setProcessMask(cpus); err != nil {
		return fmt.Errorf("affinity: move the threads to CPUs %s: %w", formatCPUList(cpus), err)
	}
	return nil
}

// StartCommand starts cmd on the given CPUs, which must be ascending and pass CheckCPUs. If cpus is
// empty, the command inherits the CPUs of this process. After an error, the command is not running.
//
// Linux sends a parent-death signal when the thread that started the child exits, and a pinned core
// ends any thread that it has used. StartCommand therefore reserves a thread until the child exits.
func StartCommand(cmd *exec.Cmd, cpus []int) error {
	started := make(chan error)
	go func() {
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		if err := startOnCPUs(cmd, cpus); err != nil {
			started <- err
			return
		}
		pid := cmd.Process.Pid
		started <- nil
		awaitChildExit(pid)
	}()
	return <-started
}

// startOnCPUs starts cmd from the calling thread, whose mask the child inherits. The caller holds
// runtime.LockOSThread.
func startOnCPUs(cmd *exec.Cmd, cpus []int) error {
	if len(cpus) == 0 {
		return cmd.Start()
	}
	if err := CheckCPUs(cpus); err != nil {
		return err
	}
	previous := currentMask()
	if previous.err != nil {
		return fmt.Errorf("affinity: read the CPU mask: %w", previous.err)
	}
	if err := setThreadMask(cpus); err != nil {
		return fmt.Errorf("affinity: move the thread to CPUs %s: %w", formatCPUList(cpus), err)
	}
	startErr := cmd.Start()
	if err := setThreadMask(previous.cpus); err != nil {
		if startErr == nil {
			_ = cmd.Process.Kill()
			_ = cmd.Wait()
		}
		return errors.Join(startErr, fmt.Errorf("affinity: move the thread back to CPUs %s: %w", formatCPUList(previous.cpus), err))
	}
	return startErr
}
