package load

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"felix/affinity"
	"felix/affinity/platform"
	"felix/broker"
)

// ProcessConfig describes how to start a broker as a child process. A separate process allows its
// CPU and memory usage to be measured apart from the generator's.
type ProcessConfig struct {
	// Command is the program and its leading arguments. The program must accept felixd's flags
	// --listen, --admin, --data and --ready-file.
	Command []string
	// Args are appended after those four flags, so they can override them.
	Args []string
	// Env holds additional NAME=VALUE entries. The broker also inherits this process's environment,
	// except for FELIX_ variables.
	Env []string
	// DataDir is where the broker keeps its data. Empty means a temporary directory that is removed
	// with the process.
	DataDir string
	// CPUs lists, in ascending order, the CPUs that the broker may use (Linux only). If it is empty,
	// the broker inherits the CPUs of this process.
	CPUs []int
}

// Limits for starting and stopping a broker process.
const (
	readyTimeout = 60 * time.Second // recovering a 20 GiB log takes about 10 s
	// stopTimeout is how long a broker may take to exit before it is killed. It covers the default
	// drain time of 25 s and the shutdown.
	stopTimeout     = 40 * time.Second
	maxLogTailBytes = 64 << 10 // how much of the end of the broker's log LogTail returns
)

// A Process is a broker running as a child process. It is not safe for concurrent use.
type Process struct {
	broker.ReadyInfo // set once it is ready
	cmd              *exec.Cmd
	tempDir          string        // temporary directory, removed when the process is stopped
	exited           chan struct{} // closed when the process has exited
	exitErr          error         // result of cmd.Wait; set before exited is closed
}

// StartProcess starts a broker and blocks until it accepts connections. The broker listens on free
// loopback ports unless c.Args overrides them.
func StartProcess(ctx context.Context, c ProcessConfig) (*Process, error) {
	p, err := LaunchProcess(c)
	if err != nil {
		return nil, err
	}
	if err := p.awaitReady(ctx); err != nil {
		return nil, errors.Join(err, p.StopWithSignal(syscall.SIGKILL))
	}
	return p, nil
}

// LaunchProcess starts a broker without waiting for it to become ready.
func LaunchProcess(c ProcessConfig) (*Process, error) {
	if err := platform.CheckBrokerSupport(); err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp("", "felix-bench-")
	if err != nil {
		return nil, err
	}
	p := &Process{tempDir: dir, exited: make(chan struct{})}
	if c.DataDir == "" {
		c.DataDir = filepath.Join(dir, "data")
	}
	logFile, err := os.Create(p.tempFilePath("stderr.log"))
	if err != nil {
		return nil, errors.Join(err, os.RemoveAll(dir))
	}
	defer logFile.Close()
	args := append(c.Command[1:len(c.Command):len(c.Command)],
		"--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--data", c.DataDir, "--ready-file", p.tempFilePath("ready"))
	p.cmd = exec.Command(c.Command[0], append(args, c.Args...)...)
	for _, entry := range os.Environ() {
		if !strings.HasPrefix(entry, "FELIX_") {
			p.cmd.Env = append(p.cmd.Env, entry)
		}
	}
	// felixd writes a discovery file for the felix CLI. Redirect it away from the user's real
	// configuration directory.
	p.cmd.Env = append(append(p.cmd.Env, "HOME="+dir, "XDG_CONFIG_HOME="+dir), c.Env...)
	p.cmd.Stderr = logFile
	// A separate process group shields the broker from Ctrl-C, so that an interrupted run can
	// finish first. The parent-death signal stops the broker if this process exits.
	platform.SetProcessGroup(p.cmd)
	platform.SetParentDeathSignal(p.cmd, syscall.SIGTERM)
	if err := affinity.StartCommand(p.cmd, c.CPUs); err != nil {
		return nil, errors.Join(err, os.RemoveAll(dir))
	}
	go func() {
		p.exitErr = p.cmd.Wait()
		close(p.exited)
	}()
	return p, nil
}

func (p *Process) tempFilePath(name string) string { return filepath.Join(p.tempDir, name) }

// awaitReady waits for the broker's ready file and parses it. The broker writes the file
// atomically.
func (p *Process) awaitReady(ctx context.Context) error {
	late := fmt.Errorf("the broker is not ready after %v", readyTimeout)
	ctx, cancel := context.WithTimeoutCause(ctx, readyTimeout, late)
	defer cancel()
	for {
		content, err := os.ReadFile(p.tempFilePath("ready"))
		if err == nil {
			return json.Unmarshal(content, &p.ReadyInfo)
		}
		select {
		case <-p.exited:
			return errors.New("the broker exited before it was ready")
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-time.After(pollInterval):
		}
	}
}

// LogTail returns the last 64 KiB of the broker's standard error.
func (p *Process) LogTail() string {
	output, _ := os.ReadFile(p.tempFilePath("stderr.log"))
	return strings.TrimSpace(string(output[max(len(output)-maxLogTailBytes, 0):]))
}

// FelixTarget returns a Target for the broker in this process.
func (p *Process) FelixTarget() Felix {
	return Felix{Addr: p.Listen, AdminAddr: p.Admin, CAFile: p.CAFile, ListenerCount: len(p.Ports)}
}

// Exited returns a channel that is closed when the process exits. The caller must still call Stop
// or StopWithSignal to remove its temporary files.
func (p *Process) Exited() <-chan struct{} { return p.exited }

// Signal sends a signal to the process, unless it has exited. It does not block, and any goroutine may call it.
func (p *Process) Signal(signal syscall.Signal) { _ = p.cmd.Process.Signal(signal) }

// Stop drains the broker with SIGTERM, waits for it to exit and removes its temporary files.
func (p *Process) Stop() error { return p.StopWithSignal(syscall.SIGTERM) }

// StopWithSignal sends a signal to the process, waits for it to exit and removes its temporary
// files. The process is killed if it has not exited after 40 seconds.
//
// It returns an error, which includes the end of the broker's log, if the process had already
// exited or exits in an unexpected way. The expected result is exit status 0 for SIGTERM, and
// termination by the signal otherwise.
func (p *Process) StopWithSignal(signal syscall.Signal) (err error) {
	select {
	case <-p.exited:
		err = fmt.Errorf("the broker exited unexpectedly: %v", p.exitErr)
	default:
		p.Signal(signal)
		select {
		case <-p.exited:
		case <-time.After(stopTimeout):
			_ = p.cmd.Process.Kill()
			<-p.exited
		}
		status, _ := p.cmd.ProcessState.Sys().(syscall.WaitStatus)
		expected := status.Signaled() && status.Signal() == signal
		if signal == syscall.SIGTERM {
			expected = p.cmd.ProcessState.Success()
		}
		if !expected {
			err = fmt.Errorf("the broker exited with %v after signal %q", p.exitErr, signal)
		}
	}
	if err != nil {
		err = fmt.Errorf("%w: %s", err, p.LogTail())
	}
	return errors.Join(err, os.RemoveAll(p.tempDir))
}
