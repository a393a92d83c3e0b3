package kafka

import (
	"bytes"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

const (
	// waitTimeout limits every wait for a response, a condition or the end of a short program.
	waitTimeout = 90 * time.Second

	// maxLogBytes is how much of the end of a process's log a failed test shows.
	maxLogBytes = 16 << 10
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func readFile(t *testing.T, name string) string {
	t.Helper()
	content, err := os.ReadFile(name)
	check(t, err)
	return string(content)
}

// writeFile writes a file in dir and returns its path.
func writeFile(t *testing.T, dir, name, content string) string {
	t.Helper()
	path := filepath.Join(dir, name)
	check(t, os.WriteFile(path, []byte(content), 0o600))
	return path
}

// freePort returns an unused port of 127.0.0.1, for a program that cannot select and report its own port.
func freePort(t *testing.T) string {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	defer listener.Close()
	_, port, err := net.SplitHostPort(listener.Addr().String())
	check(t, err)
	return port
}

// eventually polls until condition returns nil. After waitTimeout it fails the test with the last error.
func eventually(t *testing.T, condition func() error) {
	t.Helper()
	deadline := time.After(waitTimeout)
	for err := condition(); err != nil; err = condition() {
		select {
		case <-time.After(50 * time.Millisecond):
		case <-deadline:
			t.Fatalf("after %v: %v", waitTimeout, err)
		}
	}
}

// A logBuffer collects the output of a process. It is safe for concurrent use.
type logBuffer struct {
	mu      sync.Mutex
	content []byte
}

func (b *logBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.content = append(b.content, p...)
	return len(p), nil
}

// tail returns the last maxLogBytes bytes.
func (b *logBuffer) tail() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return string(b.content[max(0, len(b.content)-maxLogBytes):])
}

// A process is a running program.
type process struct {
	name   string
	cmd    *exec.Cmd
	log    logBuffer
	exited chan struct{}
	err    error // result of cmd.Wait; set before exited is closed
}

// start starts a program in its own process group. At the end of the test it kills the group, and
// shows the program's log if the test failed.
func start(t *testing.T, name string, cmd *exec.Cmd) *process {
	t.Helper()
	p := &process{name: name, cmd: cmd, exited: make(chan struct{})}
	if cmd.Env == nil {
		cmd.Env = environ()
	}
	if cmd.Stdout == nil {
		cmd.Stdout = &p.log
	}
	cmd.Stderr = &p.log
	if cmd.SysProcAttr == nil {
		cmd.SysProcAttr = new(syscall.SysProcAttr)
	}
	cmd.SysProcAttr.Setpgid = true
	cmd.SysProcAttr.Pdeathsig = syscall.SIGKILL
	check(t, cmd.Start())
	go func() {
		p.err = cmd.Wait()
		close(p.exited)
	}()
	t.Cleanup(func() {
		p.kill()
		if log := p.log.tail(); t.Failed() && log != "" {
			t.Logf("log of %s:\n%s", name, log)
		}
	})
	return p
}

func (p *process) hasExited() bool {
	select {
	case <-p.exited:
		return true
	default:
		return false
	}
}

func (p *process) kill() {
	if !p.hasExited() {
		_ = syscall.Kill(-p.cmd.Process.Pid, syscall.SIGKILL) // It fails only if the group has just ended.
		<-p.exited
	}
}

// wait returns the result of the program. If it still runs after timeout, the test fails.
func (p *process) wait(t *testing.T, timeout time.Duration) error {
	t.Helper()
	select {
	case <-p.exited:
	case <-time.After(timeout):
		t.Errorf("%s is still running after %v", p.name, timeout)
		p.kill()
	}
	return p.err
}

// terminate sends SIGTERM and returns the result of the program.
func (p *process) terminate(t *testing.T) error {
	t.Helper()
	_ = p.cmd.Process.Signal(syscall.SIGTERM) // If the program has already exited, wait returns the reason.
	return p.wait(t, waitTimeout)
}

// output runs a program that must succeed within timeout, and returns its standard output.
func output(t *testing.T, timeout time.Duration, cmd *exec.Cmd) string {
	t.Helper()
	var stdout bytes.Buffer
	cmd.Stdout = &stdout
	name := strings.Join(cmd.Args, " ")
	if err := start(t, name, cmd).wait(t, timeout); err != nil {
		t.Fatalf("%s: %v\n%s", name, err, &stdout)
	}
	return stdout.String()
}
