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

	"felix/affinity/platform"
	"felix/broker"
)

// ProcessConfig is a broker to start as a process of its own, so that its CPU and memory can be told from the
// generator's.
type ProcessConfig struct {
	// Command is the program with its first arguments: felixd, or one that takes the same --listen, --admin, --data and
	// --ready-file.
	Command []string
	// Args come behind those, so that they may give one of them again.
	Args []string
	// Env are entries NAME=VALUE besides the environment of this process, of which FELIX_ variables are left out.
	Env []string
	// DataDir is where the broker keeps its data. Empty means a temporary directory that is removed with the process.
	DataDir string
}

// Bounds of a process.
const (
	readyTimeout    = 60 * time.Second // a log of 20 GiB is read back in 10 s
	stopTimeout     = 40 * time.Second // of the drain, 25 s by default, and what follows; then it is killed
	maxLogTailBytes = 64 << 10         // of what the broker said that is told when something is wrong, from the end
)

// A Process is a broker in a process of its own. Its methods belong to one goroutine.
type Process struct {
	broker.ReadyInfo // set once it is ready
	cmd              *exec.Cmd
	dir              string        // removed at the end
	exited           chan struct{} // closed when the process is gone
	err              error         // of the process; set before ended is closed
}

// StartProcess starts a broker, on free ports of loopback unless Args say otherwise, and returns when clients can
// connect.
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

// LaunchProcess starts a broker and does not wait for it.
func LaunchProcess(c ProcessConfig) (*Process, error) {
	if err := platform.CheckBrokerSupport(); err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp("", "felix-bench-")
	if err != nil {
		return nil, err
	}
	p := &Process{dir: dir, exited: make(chan struct{})}
	if c.DataDir == "" {
		c.DataDir = filepath.Join(dir, "data")
	}
	logFile, err := os.Create(p.file("said"))
	if err != nil {
		return nil, errors.Join(err, os.RemoveAll(dir))
	}
	defer logFile.Close()
	args := append(c.Command[1:len(c.Command):len(c.Command)],
		"--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--data", c.DataDir, "--ready-file", p.file("ready"))
	p.cmd = exec.Command(c.Command[0], append(args, c.Args...)...)
	for _, entry := range os.Environ() {
		if !strings.HasPrefix(entry, "FELIX_") {
			p.cmd.Env = append(p.cmd.Env, entry)
		}
	}
	// The note that felixd leaves for the felix command goes where no person's tools look.
	p.cmd.Env = append(append(p.cmd.Env, "HOME="+dir, "XDG_CONFIG_HOME="+dir), c.Env...)
	p.cmd.Stderr = logFile
	// A process group of its own keeps Ctrl-C from it, so that the run can end first; it does not outlive this process.
	platform.SetProcessGroup(p.cmd)
	platform.SetParentDeathSignal(p.cmd, syscall.SIGTERM)
	if err := p.cmd.Start(); err != nil {
		return nil, errors.Join(err, os.RemoveAll(dir))
	}
	go func() {
		p.err = p.cmd.Wait()
		close(p.exited)
	}()
	return p, nil
}

func (p *Process) file(name string) string { return filepath.Join(p.dir, name) }

// awaitReady waits for the ready file, which is written whole.
func (p *Process) awaitReady(ctx context.Context) error {
	late := fmt.Errorf("the broker is not ready after %v", readyTimeout)
	ctx, cancel := context.WithTimeoutCause(ctx, readyTimeout, late)
	defer cancel()
	for {
		content, err := os.ReadFile(p.file("ready"))
		if err == nil {
			return json.Unmarshal(content, &p.ReadyInfo)
		}
		select {
		case <-p.exited:
			return errors.New("the broker ended before it was ready")
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-time.After(pollInterval):
		}
	}
}

// LogTail returns the end of what the broker has logged.
func (p *Process) LogTail() string {
	output, _ := os.ReadFile(p.file("said"))
	return strings.TrimSpace(string(output[max(len(output)-maxLogTailBytes, 0):]))
}

// Felix is the way to a felix broker.
func (p *Process) Felix() Felix {
	return Felix{Addr: p.Listen, Admin: p.Admin, CAFile: p.CAFile, Cores: len(p.Ports)}
}

// FelixTarget is the same as a Target.
func FelixTarget(p *Process) Target { return p.Felix() }

// Exited is closed when the process is gone. End must be called all the same.
func (p *Process) Exited() <-chan struct{} { return p.exited }

// Stop drains the broker, waits for its end and removes what was made for it.
func (p *Process) Stop() error { return p.StopWithSignal(syscall.SIGTERM) }

// StopWithSignal sends the process a signal, waits for its end and removes what was made for it. A broker that had ended by
// itself, or that does not end as such a signal ends it, is an error, which says what the broker said.
func (p *Process) StopWithSignal(signal syscall.Signal) (err error) {
	select {
	case <-p.exited:
		err = fmt.Errorf("the broker had ended by itself: %v", p.err)
	default:
		_ = p.cmd.Process.Signal(signal)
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
			err = fmt.Errorf("the broker ended with %v upon %v", p.err, signal)
		}
	}
	if err != nil {
		err = fmt.Errorf("%w: %s", err, p.LogTail())
	}
	return errors.Join(err, os.RemoveAll(p.dir))
}

// Build builds a package of the module at dir with the go tool into program. An error says what the tool said.
func Build(ctx context.Context, dir, program, name string) error {
	cmd := exec.CommandContext(ctx, "go", "build", "-o", program, name)
	cmd.Dir = dir
	if text, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("go build %s in %q: %w\n%s", name, dir, err, text)
	}
	return nil
}
