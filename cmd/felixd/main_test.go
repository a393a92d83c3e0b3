package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"go.uber.org/goleak"

	"felix/broker"
	"felix/client"
	"felix/cmd/internal/contexts"
	"felix/cmd/internal/settings"
	"felix/cmd/internal/version"
)

// testTimeout limits every wait in these tests. It allows for a machine that is many times slower than usual.
const testTimeout = 3 * time.Minute

// binary is the path of a copy of the test program named felixd. Under that name, it runs main.
var binary string

func TestMain(m *testing.M) {
	if filepath.Base(os.Args[0]) == "felixd" {
		main()
		return
	}
	// Parallel tests mostly wait for child processes. The command line can override this value.
	flag.Set("test.parallel", fmt.Sprint(max(6, runtime.GOMAXPROCS(0))))
	dir, err := os.MkdirTemp("", "felixd-test-")
	if err != nil {
		panic(err)
	}
	binary = filepath.Join(dir, "felixd")
	program, err := os.Executable()
	if err != nil {
		panic(err)
	}
	// Copy the program, because go test puts it in a directory that other users cannot read.
	content, err := os.ReadFile(program)
	if err == nil {
		err = os.WriteFile(binary, content, 0o755)
	}
	if err != nil {
		panic(err)
	}
	goleak.VerifyTestMain(m, goleak.Cleanup(func(code int) {
		os.RemoveAll(dir)
		os.Exit(code)
	}))
}

// A syncBuffer collects the output of a process. It is safe for concurrent use.
type syncBuffer struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

func (o *syncBuffer) Write(p []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.buf.Write(p)
}

func (o *syncBuffer) String() string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.buf.String()
}

// A daemon is a running felixd process.
type daemon struct {
	broker.ReadyInfo
	t               *testing.T
	cmd             *exec.Cmd
	home, readyFile string
	stdout, stderr  syncBuffer
	exited          chan struct{} // closed when the process has exited
}

// testEnviron returns the current environment without FELIX_ variables, with the given home
// directory and extra entries.
func testEnviron(home string, extra ...string) []string {
	var environ []string
	for _, entry := range os.Environ() {
		if !strings.HasPrefix(entry, "FELIX_") {
			environ = append(environ, entry)
		}
	}
	return append(append(environ, "HOME="+home, "XDG_CONFIG_HOME="+home), extra...)
}

// startDaemon runs felixd on free ports and waits until clients can connect. The process is killed
// when the test ends.
func startDaemon(t *testing.T, extra []string, args ...string) *daemon {
	t.Helper()
	return startProgram(t, binary, extra, args...)
}

// startProgram is like startDaemon, but runs a wrapper program that executes felixd.
func startProgram(t *testing.T, program string, extra []string, args ...string) *daemon {
	t.Helper()
	home := t.TempDir()
	d := &daemon{t: t, home: home, readyFile: filepath.Join(home, "ready.json"), exited: make(chan struct{})}
	args = append([]string{"--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--data", filepath.Join(home, "data"), "--ready-file", d.readyFile}, args...)
	if os.Getenv("FELIX_TEST_PINNED") == "1" && !slices.Contains(args, "--core-shards") {
		args = append(args, "--core-shards", "2")
	}
	d.cmd = exec.Command(program, args...)
	d.cmd.Env = testEnviron(home, extra...)
	d.cmd.Stderr = &d.stderr
	stdout, err := d.cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := d.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	ready := make(chan struct{})
	go func() {
		defer close(d.exited)
		for lines := bufio.NewScanner(stdout); lines.Scan(); {
			fmt.Fprintln(&d.stdout, lines.Text())
			if strings.HasPrefix(lines.Text(), "  subscribe ") {
				close(ready) // the last line of the banner
			}
		}
		d.cmd.Wait()
	}()
	t.Cleanup(func() {
		d.cmd.Process.Kill()
		<-d.exited
	})
	select {
	case <-ready:
	case <-d.exited:
		t.Fatalf("felixd exited: %s", d.stderr.String())
	case <-time.After(testTimeout):
		t.Fatal("felixd is not ready")
	}
	content, err := os.ReadFile(d.readyFile)
	if err != nil {
		t.Fatal(err)
	}
	if err := json.Unmarshal(content, &d.ReadyInfo); err != nil {
		t.Fatalf("%s: %v", content, err)
	}
	return d
}

// waitExit waits for the process to exit and returns its exit code.
func (d *daemon) waitExit() int {
	d.t.Helper()
	select {
	case <-d.exited:
	case <-time.After(testTimeout):
		d.t.Fatal("felixd did not exit")
	}
	return d.cmd.ProcessState.ExitCode()
}

func (d *daemon) signal(s os.Signal) {
	d.t.Helper()
	if err := d.cmd.Process.Signal(s); err != nil {
		d.t.Fatal(err)
	}
}

// contexts returns the paths of the context files in the daemon's home directory.
func (d *daemon) contexts() []string {
	names, _ := filepath.Glob(filepath.Join(d.home, "felix", "contexts", "local-*.json"))
	return names
}

func (d *daemon) dial(ctx context.Context, options ...client.Option) *client.Client {
	d.t.Helper()
	c, err := client.Dial(ctx, d.Listen, append(options, client.WithCAFile(d.CAFile))...)
	if err != nil {
		d.t.Fatal(err)
	}
	return c
}

func TestStartAndDrain(t *testing.T) {
	d := startDaemon(t, nil)
	if d.PID != d.cmd.Process.Pid || !strings.HasPrefix(d.Listen, "127.0.0.1:") || !strings.HasPrefix(d.Admin, "127.0.0.1:") || d.Ports == nil {
		t.Errorf("ready file %+v", d.ReadyInfo)
	}
	banner := d.stdout.String()
	if n := strings.Count(banner, "\n"); n > 12 {
		t.Errorf("the banner has %d lines", n)
	}
	for _, want := range []string{"felixd ", d.Listen, "http://" + d.Admin, "on_commit: an ack means on disk", filepath.Join(d.home, "data"), d.CAFile, "felix sub orders --from earliest\n", "felix pub orders hello\n"} {
		if !strings.Contains(banner, want) {
			t.Errorf("the banner does not contain %q:\n%s", want, banner)
		}
	}
	note, err := os.ReadFile(filepath.Join(d.home, "felix", "contexts", fmt.Sprintf("local-%d.json", d.PID)))
	file, _ := os.ReadFile(d.readyFile)
	if err != nil || !bytes.Equal(note, file) {
		t.Errorf("the context is %s, %v; the ready file %s", note, err, file)
	}
	response, err := http.Get("http://" + d.Admin + "/ready")
	if err != nil || response.StatusCode != http.StatusOK {
		t.Fatalf("/ready: %+v, %v", response, err)
	}
	response.Body.Close()
	http.DefaultClient.CloseIdleConnections()

	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	defer cancel()
	c := d.dial(ctx)
	if _, err := c.Publish(ctx, "orders", []byte("hello")); err != nil {
		t.Fatal(err)
	}
	c.Close()
	d.signal(syscall.SIGTERM)
	if code := d.waitExit(); code != 0 {
		t.Errorf("exit code %d\n%s", code, d.stderr.String())
	}
	if left := d.contexts(); len(left) != 0 {
		t.Errorf("contexts left: %v", left)
	}
	// Standard error is not a terminal, so every line must be JSON.
	for line := range strings.Lines(d.stderr.String()) {
		if !json.Valid([]byte(line)) {
			t.Errorf("log line %q is not JSON", line)
		}
	}
}

// After SIGTERM under load, the acknowledged records have consecutive offsets and the process exits
// with code 0.
func TestDrainCompletesAcceptedPublishes(t *testing.T) {
	d := startDaemon(t, nil)
	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	defer cancel()
	c := d.dial(ctx)
	defer c.Close()
	p, err := c.Publisher("orders")
	if err != nil {
		t.Fatal(err)
	}
	// Cancel the context, or the client would keep reconnecting after the broker has exited.
	go func() {
		<-d.exited
		cancel()
	}()
	var next atomic.Int64
	for i := 0; ctx.Err() == nil; i++ {
		p.PublishAsync(ctx, fmt.Appendf(nil, "%d", i), func(ack client.Ack, err error) {
			if err != nil {
				return
			}
			if want := client.Offset(next.Add(1) - 1); ack.Offset != want {
				t.Errorf("record %d is at %d, want %d", i, ack.Offset, want)
			}
		})
		if i == 1000 {
			if err := p.Flush(ctx); err != nil {
				t.Fatal(err)
			}
			d.signal(syscall.SIGTERM)
		}
	}
	if next.Load() == 0 {
		t.Error("nothing was acknowledged")
	}
	if code := d.waitExit(); code != 0 {
		t.Errorf("exit code %d\n%s", code, d.stderr.String())
	}
}

// A second signal during the drain exits without waiting for the drain.
func TestSecondSignalExitsImmediately(t *testing.T) {
	ended := make(chan int, 1)
	signals := make(chan os.Signal, 2)
	exited := make(chan int, 1)
	var stdout, stderr syncBuffer
	home := t.TempDir()
	t.Setenv("XDG_CONFIG_HOME", home)
	p := processEnv{
		args:    []string{"--listen", "127.0.0.1:0", "--admin", "off", "--data", filepath.Join(home, "data")},
		environ: []string{}, stdout: &stdout, stderr: &stderr, stopSignals: signals,
		exit:                  func(code int) { exited <- code },
		restartWithTimerSlack: func(time.Duration) error { return errors.New("not in a test") },
	}
	// Queue both signals before the drain can finish.
	signals <- syscall.SIGTERM
	signals <- syscall.SIGTERM
	go func() { ended <- run(p) }()
	select {
	case code := <-exited:
		if code != exitFailure || !strings.Contains(stderr.String(), "exiting on a second signal") {
			t.Errorf("exit code %d\n%s", code, stderr.String())
		}
	case code := <-ended:
		if code != exitOK { // the drain was faster than the second signal
			t.Errorf("exit code %d\n%s", code, stderr.String())
		}
		ended <- code
	case <-time.After(testTimeout):
		t.Fatal("felixd did not exit after two signals")
	}
	<-ended
	if left, _ := filepath.Glob(filepath.Join(home, "felix", "contexts", "*")); len(left) != 0 {
		t.Errorf("contexts left: %v", left)
	}
}

// If the user already runs a broker, the example commands in the banner include --server.
func TestBannerNamesServerIfSeveralBrokersRun(t *testing.T) {
	home := t.TempDir()
	t.Setenv("XDG_CONFIG_HOME", home)
	remove, err := contexts.Write(broker.ReadyInfo{Listen: "127.0.0.1:1", PID: os.Getpid()})
	if err != nil {
		t.Fatal(err)
	}
	defer remove()
	d := startDaemon(t, []string{"XDG_CONFIG_HOME=" + home})
	if banner := d.stdout.String(); !strings.Contains(banner, "felix pub orders hello --server "+d.Listen+"\n") {
		t.Errorf("the banner does not name the broker:\n%s", banner)
	}
	d.signal(syscall.SIGTERM)
	if code := d.waitExit(); code != exitOK {
		t.Errorf("exit code %d", code)
	}
}

func TestBannerShowsOneCoreAndWildcardAdminAddress(t *testing.T) {
	d := startDaemon(t, nil, "--core-shards", "1", "--admin", "0.0.0.0:0")
	banner := d.stdout.String()
	for _, want := range []string{"(1 pinned core)\n", "  admin        https://0.0.0.0:"} {
		if !strings.Contains(banner, want) {
			t.Errorf("the banner does not contain %q:\n%s", want, banner)
		}
	}
}

func TestWithoutHome(t *testing.T) {
	d := startDaemon(t, []string{"HOME=", "XDG_CONFIG_HOME="})
	d.signal(os.Interrupt)
	if code := d.waitExit(); code != 0 {
		t.Errorf("exit code %d\n%s", code, d.stderr.String())
	}
	if log := d.stderr.String(); !strings.Contains(log, "cannot write the context file") {
		t.Errorf("the log does not warn: %s", log)
	}
	if banner := d.stdout.String(); !strings.Contains(banner, "felix pub orders hello --server "+d.Listen+" --ca "+d.CAFile+"\n") {
		t.Errorf("the example commands do not name the broker:\n%s", banner)
	}
}

// Acknowledged records are readable after SIGKILL and a restart on the same data directory.
func TestAcknowledgedRecordsSurviveKill(t *testing.T) {
	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	defer cancel()
	data := filepath.Join(t.TempDir(), "data")
	next := client.Offset(0)
	for range 3 {
		d := startDaemon(t, nil, "--data", data)
		c := d.dial(ctx)
		for i := range client.Offset(50) {
			ack, err := c.Publish(ctx, "orders", fmt.Appendf(nil, "record %d", next))
			if err != nil || ack.Offset != next {
				t.Fatalf("record %d: %+v, %v", i, ack, err)
			}
			next++
		}
		for from := client.Offset(0); from < next; {
			page, err := c.ReadPage(ctx, "orders", 0, from, client.ReadOptions{})
			if err != nil || len(page.Records) == 0 {
				t.Fatalf("at %d of %d: %+v, %v", from, next, page, err)
			}
			for _, r := range page.Records {
				if r.Offset != from || string(r.Data) != fmt.Sprintf("record %d", from) {
					t.Fatalf("%q at %d, want record %d", r.Data, r.Offset, from)
				}
				from++
			}
		}
		c.Close()
		d.signal(syscall.SIGKILL)
		d.waitExit()
	}
}

// A second felixd cannot start on the data directory of a running broker.
func TestDirectoryInUse(t *testing.T) {
	data := filepath.Join(t.TempDir(), "data")
	d := startDaemon(t, nil, "--data", data)
	var stderr bytes.Buffer
	cmd := exec.Command(binary, "--listen", "127.0.0.1:0", "--admin", "off", "--data", data)
	cmd.Env = testEnviron(t.TempDir())
	cmd.Stderr = &stderr
	cmd.Run()
	want := fmt.Sprintf("felixd: data directory %q is in use by another broker (pid %d); stop that broker or use a different directory\n", data, d.PID)
	if code := cmd.ProcessState.ExitCode(); code != exitFailure || stderr.String() != want {
		t.Errorf("exit code %d\n%s", code, stderr.String())
	}
}

// The banner describes a durability mode that is weaker than the default.
func TestBannerShowsWeakerDurability(t *testing.T) {
	d := startDaemon(t, []string{"FELIX_ACK_ON_COMMIT=0"}, "--fsync-mode", "periodic", "--fsync-interval-ms", "100")
	if want := "  durability   periodic: an ack means written; a power cut loses at most the last 100ms\n"; !strings.Contains(d.stdout.String(), want) {
		t.Errorf("the banner does not contain %q:\n%s", want, d.stdout.String())
	}
	d.signal(syscall.SIGTERM)
	if code := d.waitExit(); code != 0 { // after the exit, the log is complete
		t.Errorf("exit code %d\n%s", code, d.stderr.String())
	}
	if log := d.stderr.String(); !strings.Contains(log, "FELIX_ACK_ON_COMMIT=0 is not supported") {
		t.Errorf("the log does not warn:\n%s", log)
	}
}

// An invalid command line or configuration produces the right exit code and messages.
func TestInvalidStartIsRejected(t *testing.T) {
	udp, err := net.ListenPacket("udp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer udp.Close()
	dir := t.TempDir()
	file := filepath.Join(dir, "file")
	config := filepath.Join(dir, "felix.yaml")
	for name, content := range map[string]string{file: "x", config: "lissen: 127.0.0.1:1\n"} {
		if err := os.WriteFile(name, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	free := []string{"--listen", "127.0.0.1:0", "--admin", "off", "--data", filepath.Join(dir, "data")}
	tests := []struct {
		name  string
		args  []string
		env   []string
		code  int
		lines int
		want  []string
	}{
		{"port in use", []string{"--listen", udp.LocalAddr().String(), "--admin", "off", "--data", dir}, nil, 1, 1, []string{udp.LocalAddr().String(), "in use", "(--listen)"}},
		{"bad address", []string{"--listen", "nowhere"}, nil, 1, 1, []string{`listen is "nowhere", which has no port; give IP:port`}},
		{"unreadable data directory", append(free[:4:4], "--data", file), nil, 1, 1, []string{file, "not a directory"}},
		{"certificate without key", append(free, "--tls-cert", "c.pem"), nil, 1, 1, []string{"tls_key is not set"}},
		{"public address without authentication", []string{"--listen", "0.0.0.0:0"}, []string{"FELIX_AUTH=any"}, 1, 1, []string{"auth is any, and other machines can reach 0.0.0.0:0"}},
		{"unwritable ready file", append(free, "--ready-file", filepath.Join(file, "r")), nil, 1, 1, []string{"ready file", "not a directory"}},
		{"several problems", []string{"--listen", "x", "--dev-shards", "0"}, nil, 1, 2, []string{"listen is", "dev_shards is"}},
		{"environment", nil, []string{"FELIX_QUIC_BIND=x"}, 1, 1, []string{`listen is "x"`}},
		{"file", []string{"--config", config}, nil, 1, 1, []string{config + `:1:1: unknown setting "lissen"; did you mean listen?`}},
		{"unknown flag", []string{"--lissen", "x"}, nil, 2, 2, []string{"unknown flag: --lissen; did you mean --listen?", "felixd --help"}},
		{"argument", []string{"start"}, nil, 2, 2, []string{`unknown command "start"`}},
	}
	for _, test := range tests {
		var stderr bytes.Buffer
		cmd := exec.Command(binary, test.args...)
		cmd.Env = testEnviron(dir, test.env...)
		cmd.Dir = dir
		cmd.Stderr = &stderr
		cmd.Run()
		text := stderr.String()
		if code := cmd.ProcessState.ExitCode(); code != test.code || strings.Count(text, "\n") != test.lines {
			t.Errorf("%s: exit code %d, want %d; %d lines, want %d:\n%s", test.name, code, test.code, strings.Count(text, "\n"), test.lines, text)
		}
		for _, want := range test.want {
			if !strings.Contains(text, want) {
				t.Errorf("%s: %q is missing in:\n%s", test.name, want, text)
			}
		}
	}
}

// The broker re-executes itself with the same process ID to apply timer_slack_us. If that fails, it
// logs a warning and continues. Package affinity tests that the slack reaches every thread.
func TestTimerSlack(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("only Linux has timer slack")
	}
	restarted := func(d *daemon) bool {
		environ, err := os.ReadFile(fmt.Sprintf("/proc/%d/environ", d.cmd.Process.Pid))
		if err != nil {
			t.Fatal(err)
		}
		if d.PID != d.cmd.Process.Pid {
			t.Errorf("process %d is ready, and %d was started", d.PID, d.cmd.Process.Pid)
		}
		return bytes.Contains(environ, []byte("FELIXD_RESTARTED=1"))
	}
	for text, want := range map[string]bool{"300": true, "0": false} {
		d := startDaemon(t, nil, "--timer-slack-us", text)
		if got := restarted(d); got != want {
			t.Errorf("with %s us it has restarted itself: %v, want %v", text, got, want)
		}
		d.signal(syscall.SIGTERM)
		if code := d.waitExit(); code != 0 {
			t.Errorf("exit code %d\n%s", code, d.stderr.String())
		}
	}
	var asked time.Duration
	var out, errs syncBuffer
	signals := make(chan os.Signal, 1)
	signals <- syscall.SIGTERM
	home := t.TempDir()
	t.Setenv("XDG_CONFIG_HOME", home)
	code := run(processEnv{
		args:   []string{"--listen", "127.0.0.1:0", "--admin", "off", "--data", filepath.Join(home, "data")},
		stdout: &out, stderr: &errs, stopSignals: signals,
		restartWithTimerSlack: func(d time.Duration) error {
			asked = d
			return errors.New("no such call here")
		},
	})
	if code != exitOK || asked != 200*time.Microsecond || !strings.Contains(errs.String(), "no such call here") {
		t.Errorf("exit code %d, asked for %v\n%s", code, asked, errs.String())
	}
}

// runInProcess runs the command in the test's process.
func runInProcess(environ []string, args ...string) (code int, stdout, stderr string) {
	var out, errs syncBuffer
	code = run(processEnv{args: args, environ: environ, stdout: &out, stderr: &errs, findLocalBrokers: noBrokers})
	return code, out.String(), errs.String()
}

func noBrokers() ([]broker.ReadyInfo, error) { return nil, nil }

func TestConfigShow(t *testing.T) {
	code, out, errs := runInProcess([]string{"FELIX_DEV_SHARDS=4", "FELIX_UNKNOWN_X=1"}, "config", "show", "--listen", "127.0.0.1:7000")
	const explicit = `KEY         VALUE           ORIGIN
listen      127.0.0.1:7000  flag --listen
dev_shards  4               environment FELIX_DEV_SHARDS
`
	if code != 0 || !strings.HasPrefix(out, explicit) || strings.Count(out, "\n") != 4 {
		t.Errorf("code %d:\n%s%s", code, out, errs)
	}
	code, out, _ = runInProcess(nil, "config", "show", "--effective")
	if code != 0 || strings.Count(out, "\n") != 1+len(settings.All()) || !strings.Contains(out, "127.0.0.1:8080") {
		t.Errorf("code %d:\n%s", code, out)
	}
	if code, out, _ = runInProcess(nil, "config", "show"); code != 0 || !strings.HasPrefix(out, "All settings have their default") {
		t.Errorf("code %d:\n%s", code, out)
	}
}

func TestConfigCheck(t *testing.T) {
	code, out, errs := runInProcess([]string{"FELIX_UNKNOWN_X=1"}, "config", "check")
	const warning = "felixd: warning: unknown environment variable FELIX_UNKNOWN_X\n"
	if code != 0 || out != "The configuration is valid.\n" || errs != warning {
		t.Errorf("code %d:\n%s%s", code, out, errs)
	}
	code, out, errs = runInProcess(nil, "config", "check", "--dev-shards", "x", "--admin", "nowhere")
	if code != 1 || out != "" || !strings.Contains(errs, "felixd: dev_shards is") || !strings.Contains(errs, "felixd: admin is") {
		t.Errorf("code %d:\n%s%s", code, out, errs)
	}
}

// The example file is valid when every setting that has a value is uncommented.
func TestConfigExample(t *testing.T) {
	code, example, stderr := runInProcess(nil, "config", "example")
	if code != exitOK || stderr != "" {
		t.Fatalf("exit code %d, %s", code, stderr)
	}
	var file strings.Builder
	for _, s := range settings.All() {
		_, rest, ok := strings.Cut(example, "\n#"+s.Key+":")
		if !ok {
			t.Errorf("%s is missing", s.Key)
		}
		if value, _, _ := strings.Cut(rest, "\n"); value != "" {
			file.WriteString(s.Key + ":" + value + "\n")
		}
	}
	name := filepath.Join(t.TempDir(), "felixd.yml")
	if err := os.WriteFile(name, []byte(file.String()), 0o600); err != nil {
		t.Fatal(err)
	}
	if code, stdout, stderr := runInProcess(nil, "config", "check", "--config", name); code != exitOK || stderr != "" {
		t.Errorf("exit code %d, %s%s\n%s", code, stdout, stderr, file.String())
	}
}

func TestHelp(t *testing.T) {
	for flag, want := range map[string]int{"--help": len(settingsShownInHelp), "--help-all": len(settings.All())} {
		code, stdout, _ := runInProcess(nil, flag)
		if got := strings.Count(stdout, "; default "); code != exitOK || got != want {
			t.Errorf("%s: exit code %d, %d settings, want %d", flag, code, got, want)
		}
	}
	if code, stdout, _ := runInProcess(nil, "version"); code != exitOK || stdout != "felixd "+version.Text()+"\n" {
		t.Errorf("version: exit code %d, %q", code, stdout)
	}
}
