package interop

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"testing"
	"time"
)

// waitTimeout limits every wait in these tests. It is generous because the machine may be busy with
// other tests.
const waitTimeout = 90 * time.Second

// receive receives from ch. ok is false if ended is closed first, which means that the sending
// process has exited. It fails the test after waitTimeout.
func receive[T any](t *testing.T, ch <-chan T, ended <-chan struct{}, description string) (v T, ok bool) {
	t.Helper()
	timer := time.NewTimer(waitTimeout)
	defer timer.Stop()
	select {
	case v = <-ch:
		return v, true
	case <-ended:
		return v, false
	case <-timer.C:
		t.Fatalf("waited %v for %s", waitTimeout, description)
		panic("unreachable")
	}
}

// receiveWithTimeout receives from ch, and fails the test after waitTimeout.
func receiveWithTimeout[T any](t *testing.T, ch <-chan T, description string) T {
	t.Helper()
	v, _ := receive(t, ch, nil, description)
	return v
}

// The published client has a synchronous and an asynchronous API.
const (
	synchronous  = "sync"
	asynchronous = "async"
)

// forEachAPI runs a scenario as parallel subtests, once for each API of the published client.
func forEachAPI(t *testing.T, scenario func(t *testing.T, apiStyle string)) {
	requirePythonClient(t)
	for _, apiStyle := range []string{synchronous, asynchronous} {
		t.Run(apiStyle, func(t *testing.T) {
			t.Parallel()
			scenario(t, apiStyle)
		})
	}
}

// A command holds the arguments of a method in scripts/driver.py. It is sent to the driver as one
// JSON line, together with "id" and the method name "do".
type command map[string]any

// A response is one JSON line from the driver. The command determines which fields are set.
type response struct {
	ID        int               `json:"id"`
	Error     *failure          `json:"error"`
	Offsets   []*uint64         `json:"offsets"` // nil where the client returned None
	Shards    int               `json:"shards"`
	Events    []event           `json:"events"`
	Closed    *bool             `json:"closed"`
	Positions map[string]uint64 `json:"positions"`
	Endpoints []string          `json:"endpoints"`
	Result    json.RawMessage   `json:"result"`
}

// An event is an item from a subscription of the published client: a record or a shard
// notification.
type event struct {
	Kind    string    `json:"kind"` // "record", or the client's type: ShardLost, StreamDeleted, ...
	Shard   uint32    `json:"shard"`
	Offset  *uint64   `json:"offset"`
	Skipped uint64    `json:"skipped"`
	Scope   [3]string `json:"scope"`
	Payload []byte    `json:"payload"`
	Text    string    `json:"text"`
}

// A failure is an exception that the published client raised.
type failure struct {
	Type  string `json:"type"`
	Felix bool   `json:"felix"` // the exception is a felix.FelixError
	Code  any    `json:"code"`
	Retry any    `json:"retry"`
	Text  string `json:"text"`
}

func (f *failure) Error() string {
	return fmt.Sprintf("%s: %s (code %v, retry %v)", f.Type, f.Text, f.Code, f.Retry)
}

// A driver is a Python process that executes commands with the published client. Its methods must
// be called from the test's goroutine.
type driver struct {
	t               *testing.T
	stdin           io.WriteCloser
	stderr          output
	version, module string
	process         *os.Process
	exited          chan struct{} // closed when the process has exited
	err             error         // result of cmd.Wait; set before exited is closed

	connected bool
	lastID    int // id of the last command

	mu      sync.Mutex
	waiting map[int]chan response // pending commands by id; each channel has capacity 1
}

// startDriver starts a driver. At the end of the test, it stops the driver and requires exit status
// 0.
func startDriver(t *testing.T, apiStyle string) *driver {
	t.Helper()
	d := &driver{t: t, exited: make(chan struct{}), waiting: map[int]chan response{}}
	cmd, stdout := pythonCommand(t, &d.stderr, "driver.py", apiStyle)
	var err error
	if d.stdin, err = cmd.StdinPipe(); err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	d.process = cmd.Process
	hello := make(chan error, 1)
	go func() {
		defer close(d.exited)
		lines := bufio.NewReader(stdout)
		hello <- decodeLine(lines, &struct {
			Version, Module *string
		}{&d.version, &d.module})
		readErr := d.read(lines)
		if readErr != nil {
			// Its output is no longer read, so fail pending commands promptly.
			cmd.Process.Kill()
		}
		d.err = errors.Join(readErr, cmd.Wait())
	}()
	t.Cleanup(d.stop)
	if err := receiveWithTimeout(t, hello, "the driver to start"); err != nil {
		t.Fatalf("driver: %v\n%s", err, d.stderr.String())
	}
	return d
}

// stop closes the driver's client and stops the driver, which must exit cleanly. Further calls do
// nothing.
func (d *driver) stop() {
	d.t.Helper()
	if d.connected && !d.t.Failed() {
		d.connected = false
		d.do("disconnect", nil)
	}
	d.stdin.Close()
	receiveWithTimeout(d.t, d.exited, "the driver to end")
	if d.err != nil {
		d.t.Errorf("driver: %v\n%s", d.err, d.stderr.String())
	}
}

// pythonCommand returns an unstarted command that runs a script in the virtual environment, and a
// reader for its standard output. The process is killed if it runs much longer than waitTimeout.
func pythonCommand(t *testing.T, stderr io.Writer, script string, args ...string) (*exec.Cmd, io.Reader) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 10*waitTimeout)
	cmd := exec.CommandContext(ctx, tools.python, append([]string{filepath.Join(tools.scripts, script)}, args...)...)
	cmd.Env = append(cleanEnviron(os.Environ()), "PYTHONDONTWRITEBYTECODE=1")
	cmd.Stderr = stderr
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(cancel) // runs after the cleanups that wait for the process
	return cmd, stdout
}

// decodeLine decodes one line of JSON. For an invalid line, the error quotes its end, which may be
// stray output from the process.
func decodeLine(lines *bufio.Reader, v any) error {
	line, err := lines.ReadBytes('\n')
	if err == io.EOF && len(line) > 0 {
		return io.ErrUnexpectedEOF // The driver terminates every line.
	}
	if err != nil {
		return err
	}
	if err := json.Unmarshal(line, v); err != nil {
		return fmt.Errorf("a line of %d bytes that ends with %q: %w", len(line), line[max(len(line)-500, 0):], err)
	}
	return nil
}

// read dispatches responses to the pending commands until the driver exits.
func (d *driver) read(lines *bufio.Reader) error {
	for {
		var a response
		if err := decodeLine(lines, &a); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		d.mu.Lock()
		waiting := d.waiting[a.ID]
		delete(d.waiting, a.ID)
		d.mu.Unlock()
		if waiting == nil {
			return fmt.Errorf("response to command %d, which is not pending", a.ID)
		}
		waiting <- a
	}
}

// start sends a command and returns the channel for its response. The driver executes commands
// concurrently.
func (d *driver) start(do string, c command) <-chan response {
	d.t.Helper()
	d.lastID++
	line := command{"id": d.lastID, "do": do}
	maps.Copy(line, c)
	text, err := json.Marshal(line)
	if err != nil {
		d.t.Fatal(err)
	}
	waiting := make(chan response, 1)
	d.mu.Lock()
	d.waiting[d.lastID] = waiting
	d.mu.Unlock()
	if _, err := d.stdin.Write(append(text, '\n')); err != nil {
		d.t.Fatalf("driver: %v\n%s", err, d.stderr.String())
	}
	return waiting
}

// finish waits for the response to a command.
func (d *driver) finish(waiting <-chan response, description string) response {
	d.t.Helper()
	a, ok := receive(d.t, waiting, d.exited, "the response to "+description)
	if !ok {
		d.t.Fatalf("driver ended during %s: %v\n%s", description, d.err, d.stderr.String())
	}
	return a
}

// do executes a command and fails the test if it raises an exception.
func (d *driver) do(do string, c command) response {
	d.t.Helper()
	a := d.finish(d.start(do, c), do)
	if a.Error != nil {
		d.t.Fatalf("%s: %v", do, a.Error)
	}
	return a
}

// expectError executes a command and fails the test unless it raises a FelixError of type want.
func (d *driver) expectError(want, do string, c command) *failure {
	d.t.Helper()
	a := d.finish(d.start(do, c), do)
	if a.Error == nil {
		d.t.Fatalf("%s succeeded, want %s", do, want)
	}
	if a.Error.Type != want || !a.Error.Felix {
		d.t.Fatalf("%s raised %v, want %s", do, a.Error, want)
	}
	return a.Error
}

// connect creates the driver's client, with addr as its only bootstrap address.
func (d *driver) connect(b *brokerProcess, addr string) *driver {
	d.t.Helper()
	d.do("connect", command{"addrs": addr, "tenant": tenant, "token": "", "ca": b.CAFile})
	d.connected = true
	return d
}

// startNext starts to read count events of a subscription.
func (d *driver) startNext(name string, count int) <-chan response {
	d.t.Helper()
	return d.start("next", command{"name": name, "count": count, "timeout": waitTimeout.Seconds() / 2})
}

// finishNext waits for the events that startNext requested.
func (d *driver) finishNext(reading <-chan response, name string, count int) []event {
	d.t.Helper()
	a := d.finish(reading, "next")
	if a.Error != nil {
		d.t.Fatalf("next of subscription %s: %v", name, a.Error)
	}
	if len(a.Events) != count {
		d.t.Fatalf("subscription %s gave %d events and then none, want %d (closed: %s)", name, len(a.Events), count, formatOptional(a.Closed))
	}
	return a.Events
}

// next returns count events of a subscription.
func (d *driver) next(name string, count int) []event {
	d.t.Helper()
	return d.finishNext(d.startNext(name, count), name, count)
}

func formatOptional[T any](p *T) string {
	if p == nil {
		return "none"
	}
	return fmt.Sprint(*p)
}

// output keeps the end of a process's output for failure messages.
type output struct {
	mu   sync.Mutex
	text []byte
}

// outputBytes limits the size of an output. The oldest text is discarded first.
const outputBytes = 64 << 10

func (o *output) Write(p []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.text = append(o.text, p...)
	if over := len(o.text) - outputBytes; over > 0 {
		o.text = bytes.Clone(o.text[over:])
	}
	return len(p), nil
}

func (o *output) String() string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return string(o.text)
}
