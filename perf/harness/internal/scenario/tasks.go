package scenario

import (
	"context"
	"os"
	"os/exec"
	"sync"
	"syscall"
	"time"

	"felix/core/pace"
)

// This file has the goroutines and child processes that belong to a scenario.

// Go runs f on a new goroutine until stop is called or the scenario ends. Both cancel f's context and wait for f.
func (r *Run) Go(f func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(r.ctx)
	var running sync.WaitGroup
	running.Go(func() { f(ctx) })
	stop = func() {
		cancel()
		running.Wait()
	}
	r.Cleanup(stop)
	return stop
}

// Repeat is like Go, but calls action repeatedly, with a pause after each call.
func (r *Run) Repeat(pause time.Duration, action func(context.Context)) (stop func()) {
	return r.Go(func(ctx context.Context) {
		for ctx.Err() == nil {
			action(ctx)
			if pause > 0 {
				pace.Sleep(ctx, pause)
			}
		}
	})
}

// Output runs a command, and returns its standard output and standard error. It ends the scenario if the command fails.
func (r *Run) Output(cmd *exec.Cmd) string {
	output, err := cmd.CombinedOutput()
	if err != nil {
		r.Fatalf("%v: %v\n%s", cmd, err, output)
	}
	return string(output)
}

// Exec is like Output for a program and its arguments. Cleanup functions may call it.
func (r *Run) Exec(program string, args ...string) string {
	return r.Output(exec.Command(program, args...))
}

// Spawn starts a command, which is killed when the scenario or this program ends.
func (r *Run) Spawn(cmd *exec.Cmd) *os.Process {
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	r.Must(cmd.Start())
	r.Cleanup(func() {
		cmd.Process.Kill()
		cmd.Wait()
	})
	return cmd.Process
}
