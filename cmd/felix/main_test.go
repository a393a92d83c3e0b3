package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"net"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"felix/broker"
	"felix/broker/brokertest"
	"felix/broker/unstable"
	"felix/client"
	"felix/cmd/internal/contexts"
	"felix/core/compat"
	"felix/core/golden"
	"felix/wal/record"
)

// testTimeout limits every wait in these tests. It allows for a machine that is many times slower than usual.
const testTimeout = 3 * time.Minute

func TestMain(m *testing.M) {
	childCommands := map[string]bool{benchBrokerCommandName: true, benchSubscribersCommandName: true, demoWorkerCommandName: true}
	if os.Args[0] == felixArgv0 || len(os.Args) > 1 && childCommands[os.Args[1]] {
		// A test started this binary as the felix command, or as a child process of bench or demo.
		main()
		return
	}
	// Parallel tests mostly wait for timeouts and child processes. The command line can override this value.
	flag.Set("test.parallel", fmt.Sprint(max(6, runtime.GOMAXPROCS(0))))
	flag.Parse()
	home, err := os.MkdirTemp("", "felix-home-")
	if err != nil {
		panic(err)
	}
	os.Setenv("XDG_CONFIG_HOME", home) // hide the developer's own local brokers
	goleak.VerifyTestMain(m, goleak.Cleanup(func(code int) {
		os.RemoveAll(home)
		os.Exit(code)
	}))
}

// A syncBuffer collects a command's output. It is safe for concurrent use.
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

// A fixture is a running broker and the environment variables that select it.
type fixture struct {
	t       *testing.T
	broker  *broker.Broker
	environ []string
}

func newFixture(t *testing.T, config broker.Config) *fixture {
	t.Helper()
	config.Admin = "127.0.0.1:0"
	b, err := brokertest.Start(t.Context(), config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := b.Close(); err != nil {
			t.Error(err)
		}
	})
	return &fixture{t, b, []string{
		"FELIX_SERVER=" + b.Addr().String(), "FELIX_ADMIN=" + b.AdminAddr().String(), "FELIX_CA_FILE=" + b.CAFile(),
	}}
}

// runCommand runs a command to completion.
func runCommand(ctx context.Context, environ []string, stdin string, args ...string) (code int, stdout, stderr string) {
	ctx, cancel := context.WithTimeout(ctx, testTimeout)
	defer cancel()
	var out, errs syncBuffer
	code = run(ctx, processEnv{args: args, environ: environ, stdin: strings.NewReader(stdin), stdout: &out, stderr: &errs})
	return code, out.String(), errs.String()
}

// mustRun runs a command that must succeed and returns its standard output.
func (f *fixture) mustRun(stdin string, args ...string) string {
	f.t.Helper()
	code, stdout, stderr := runCommand(f.t.Context(), f.environ, stdin, args...)
	if code != exitOK || stderr != "" && !strings.HasPrefix(stderr, "felix: created stream ") {
		f.t.Errorf("felix %s: exit code %d\n%s%s", strings.Join(args, " "), code, stdout, stderr)
	}
	return stdout
}

// maskAddresses replaces the broker's addresses in text with ADDR and ADMIN.
func (f *fixture) maskAddresses(text string) string {
	return strings.NewReplacer(f.broker.Addr().String(), "ADDR", f.broker.AdminAddr().String(), "ADMIN").Replace(text)
}

// TestStreamScenario runs stream, pub and sub commands and compares their output with a golden
// file.
func TestStreamScenario(t *testing.T) {
	f := newFixture(t, broker.Config{AutoCreate: broker.Off})
	var text strings.Builder
	step := func(stdin string, args ...string) {
		text.WriteString("$ felix " + strings.Join(args, " ") + "\n" + f.mustRun(stdin, args...))
	}
	step("", "stream", "create", "orders")
	step("", "stream", "create", "orders")
	step("", "stream", "create", "events", "--shards", "8", "--memory", "--on-slow", "block", "--routing", "jump_hash")
	step("", "stream", "create", "audit", "--durable", "--shards", "2", "--on-slow", "drop_old", "--fsync", "periodic", "-o", "json")
	step("", "stream", "create", "trail", "--retention", "7d", "--retention-bytes", "1GiB")
	step("", "stream", "list")
	step("", "stream", "ls", "--no-headers")
	step("", "stream", "ls", "-o", "json")
	step("", "stream", "ls", "-o", "wide")
	step("", "stream", "ls", "-o", "csv")
	step("", "stream", "show", "trail", "-o", "yaml")
	step("", "stream", "show", "events")
	step("", "stream", "show", "events", "-o", "json")
	step("", "stream", "show", "audit")
	step("", "stream", "set", "audit", "--fsync", "none", "--on-slow", "catch_up", "--retention", "1h")
	step("", "stream", "set", "audit", "--retention-bytes", "10MiB", "-o", "json")
	step("", "stream", "set", "audit", "--retention", "0")
	step("", "stream", "set", "audit", "--retention", "forever")
	step("", "stream", "set", "audit", "--retention-bytes", "unlimited")
	step("", "stream", "set", "audit", "--retention", "0", "--retention-bytes", "10MiB")
	step("", "pub", "orders", "hello")
	step("", "pub", "orders", "a", "b", "-o", "json")
	step("", "pub", "orders", "again", "--count", "3", "--batch", "2")
	step("one\ntwo\n\nthree", "pub", "orders", "--acks", "each")
	step("one\ntwo\nthree\n", "pub", "orders", "--acks", "each", "--count", "2", "-o", "json")
	step("one\ntwo\nthree\n", "pub", "orders", "--acks", "none", "--count", "2")
	step("one\n", "publish", "orders", "-", "--acks", "none", "-o", "json")
	step("", "pub", "orders")
	step("", "pub", "events", "keyed", "--key", "customer-1")
	step("", "pub", "events", "keyed", "--key", "customer-1", "--header", "source=shop", "--header=trace=", "-o", "json")
	step("", "subscribe", "orders", "--from", "earliest", "--count", "10")
	step("", "sub", "orders", "--from", "3", "--count", "2", "-o", "json")
	step("", "sub", "orders", "--from", "-1h", "--count", "2")
	step("", "sub", "orders", "--from", "2026-01-31T12:00:00+01:00", "--count", "1")
	step("", "sub", "events", "--from", "earliest", "--count", "2", "-o", "json")
	step("", "stream", "rm", "audit", "--dry-run")
	step("", "stream", "rm", "audit", "--yes")
	step("", "stream", "rm", "events", "-y", "-o", "json")
	step("", "stream", "clear", "orders", "--yes")
	step("", "stream", "ls")
	golden.Check(t, "testdata/streams.txt", f.maskAddresses(text.String()))
}

// TestJSONOutputOfBinaryPayload checks that a payload that is not UTF-8 is printed in base64.
func TestJSONOutputOfBinaryPayload(t *testing.T) {
	f := newFixture(t, broker.Config{})
	f.mustRun("", "pub", "orders", "text <&> ü", "\xff\x00", "")
	const want = `{"stream":"orders","shard":0,"offset":0,"payload":"text <&> ü"}
{"stream":"orders","shard":0,"offset":1,"payload_base64":"/wA="}
{"stream":"orders","shard":0,"offset":2,"payload":""}
`
	if got := f.mustRun("", "sub", "orders", "--from", "earliest", "--count", "3", "-o", "json"); got != want {
		t.Errorf("got\n%s\nwant\n%s", got, want)
	}
}

func TestListReadsEveryPage(t *testing.T) {
	f := newFixture(t, broker.Config{})
	const streams = 1005 // more than a page
	for i := range streams {
		name := "s" + string(rune('a'+i%26)) + strings.Repeat("x", i/26)
		if err := f.broker.CreateStream(t.Context(), broker.StreamConfig{Name: name, InMemory: true}); err != nil {
			t.Fatal(err)
		}
	}
	if got := strings.Count(f.mustRun("", "stream", "ls", "--no-headers"), "\n"); got != streams {
		t.Errorf("%d streams are listed, want %d", got, streams)
	}
}

func TestEmptyListSuggestsCreate(t *testing.T) {
	f := newFixture(t, broker.Config{})
	code, stdout, stderr := runCommand(t.Context(), f.environ, "", "stream", "ls")
	if code != exitOK || stdout != "" || !strings.Contains(stderr, "`felix stream create orders --shards 8`") {
		t.Errorf("exit code %d, %q, %q", code, stdout, stderr)
	}
	if got := f.mustRun("", "stream", "ls", "-o", "json"); got != "[]\n" {
		t.Errorf("JSON of an empty list: %q", got)
	}
	if got := f.mustRun("", "stream", "ls", "-o", "csv"); !strings.HasPrefix(got, "stream,kind,shards,") || strings.Count(got, "\n") != 1 {
		t.Errorf("CSV of an empty list: %q", got)
	}
}

func TestStreamCreateCreatesNamespace(t *testing.T) {
	f := newFixture(t, broker.Config{})
	args := []string{"--tenant", "t1", "--namespace", "n1"}
	code, stdout, stderr := runCommand(t.Context(), f.environ, "", append(args, "stream", "create", "s")...)
	if code != exitOK || !strings.HasPrefix(stdout, "created stream s") || stderr != "felix: created namespace n1 of tenant t1\n" {
		t.Errorf("exit code %d, %q, %q", code, stdout, stderr)
	}
	if got := f.mustRun("", append(args, "stream", "create", "s2")...); !strings.HasPrefix(got, "created stream s2") {
		t.Errorf("%q", got)
	}
}

func TestPublishToMissingNamespaceSuggestsCheckingFlags(t *testing.T) {
	f := newFixture(t, broker.Config{AutoCreate: broker.Off})
	for _, flag := range []string{"--namespace", "--tenant"} {
		code, _, stderr := runCommand(t.Context(), f.environ, "", flag, "none", "pub", "orders", "hello")
		if code != exitNotFound || !strings.Contains(stderr, hintCheckNamespace) {
			t.Errorf("%s none: exit code %d, %q", flag, code, stderr)
		}
	}
}

// TestFindsLocalBroker checks that the discovery file is used, and that the environment and flags
// override it.
func TestFindsLocalBroker(t *testing.T) {
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	local, other := newFixture(t, broker.Config{}), newFixture(t, broker.Config{})
	remove, err := contexts.Write(local.broker.ReadyInfo())
	if err != nil {
		t.Fatal(err)
	}
	defer remove()
	published := func(f *fixture) uint64 { return unstable.ReadStats(f.broker).PublishRecords }
	for i, test := range []struct {
		environ, args []string
		local, other  uint64 // published by then
	}{
		{nil, nil, 1, 0},
		{[]string{"FELIX_SERVER="}, nil, 2, 0},
		{nil, []string{"--server", strings.Replace(local.broker.Addr().String(), "127.0.0.1", "localhost", 1)}, 3, 0}, // its CA goes with it
		{other.environ, nil, 3, 1},
		{[]string{"FELIX_BROKERS=" + other.broker.Addr().String() + ",10.0.0.1:1", "FELIX_CA_FILE=" + other.broker.CAFile()}, nil, 3, 2},
		{other.environ, []string{"--server", local.broker.Addr().String(), "--ca", local.broker.CAFile()}, 4, 2},
	} {
		if code, _, stderr := runCommand(t.Context(), test.environ, "", append(test.args, "pub", "orders", "x")...); code != exitOK {
			t.Errorf("%d: exit code %d\n%s", i, code, stderr)
		}
		if published(local) != test.local || published(other) != test.other {
			t.Errorf("%d: %d and %d published, want %d and %d", i, published(local), published(other), test.local, test.other)
		}
	}
	if code, stdout, stderr := runCommand(t.Context(), nil, "", "stream", "ls", "--no-headers"); code != exitOK || !strings.HasPrefix(stdout, "orders ") {
		t.Errorf("stream ls: exit code %d, %q, %q", code, stdout, stderr)
	}
}

// TestSeveralLocalBrokers runs two brokers. A writing command must select a broker by its client or
// admin address, and a reading command reports which broker it chose.
func TestSeveralLocalBrokers(t *testing.T) {
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	first, last := newFixture(t, broker.Config{}), newFixture(t, broker.Config{})
	for i, f := range []*fixture{first, last} {
		ready := f.broker.ReadyInfo()
		// Discovery files are per running process.
		ready.PID = []int{os.Getpid(), os.Getppid()}[i]
		remove, err := contexts.Write(ready)
		if err != nil {
			t.Fatal(err)
		}
		defer remove()
	}
	one, two := first.broker.Addr().String(), last.broker.Addr().String()
	for _, args := range []string{"pub orders x", "sub orders", "stream create orders", "stream set orders --fsync none", "stream rm orders --yes", "bench pub --stream orders"} {
		code, stdout, stderr := runCommand(t.Context(), nil, "", strings.Fields(args)...)
		want := "felix: several local brokers are running\n" +
			"  why:  --server is not set, and your brokers listen at " + two + ", " + one + "\n" +
			"  next: select a broker, for example with `--server " + two + "`\n"
		if code != exitUsage || stdout != "" || stderr != want {
			t.Errorf("felix %s: exit code %d\n%s%s", args, code, stdout, stderr)
		}
	}
	for _, named := range [][]string{{"--server", one}, {"--admin", first.broker.AdminAddr().String()}} {
		code, stdout, stderr := runCommand(t.Context(), nil, "", append(named, "pub", "orders", "x")...)
		if code != exitOK || !strings.HasPrefix(stdout, "published 1 record (1 B) to orders at "+one+", ") {
			t.Errorf("%v: exit code %d\n%s%s", named, code, stdout, stderr)
		}
	}
	if code, stdout, stderr := runCommand(t.Context(), nil, "", "--server", one, "stream", "rm", "orders", "--yes"); code != exitOK || stdout != "removed stream orders at "+one+"\n" {
		t.Errorf("exit code %d\n%s%s", code, stdout, stderr)
	}
	code, _, stderr := runCommand(t.Context(), nil, "", "stream", "ls")
	if code != exitOK || !strings.HasPrefix(stderr, "felix: using the most recently started broker at "+two+"; ") || !strings.Contains(stderr, "others run at "+one+"\n") {
		t.Errorf("exit code %d\n%s", code, stderr)
	}
}

// matchesPattern reports whether text matches pattern, in which * matches any text within a line.
func matchesPattern(pattern, text string) bool {
	want, got := strings.Split(pattern, "\n"), strings.Split(text, "\n")
	return slices.EqualFunc(want, got, func(pattern, line string) bool {
		parts := strings.Split(pattern, "*")
		if !strings.HasPrefix(line, parts[0]) || !strings.HasSuffix(line, parts[len(parts)-1]) {
			return false
		}
		for _, part := range parts {
			_, after, ok := strings.Cut(line, part)
			if !ok {
				return false
			}
			line = after
		}
		return true
	})
}

func TestExplainHidesRawGoErrors(t *testing.T) {
	p := explainError(t.Context(), &client.Error{
		Op: "publish", Stream: "s", Retry: client.RetryRetry, Err: &net.OpError{Op: "dial", Net: "udp", Err: os.NewSyscallError("sendmsg", os.ErrPermission)},
	}, (&app{}).rootCommand())
	if p.exitCode != exitUnavailable || strings.Contains(p.cause, "sendmsg") || strings.Contains(p.cause, "client:") {
		t.Errorf("%+v", p)
	}
	cancelled, cancel := context.WithCancel(t.Context())
	cancel()
	if p := explainError(cancelled, errors.New("x"), (&app{}).rootCommand()); p.summary != "interrupted" || p.exitCode != exitFailure {
		t.Errorf("%+v", p)
	}
	lost := &client.CursorError{Op: "subscribe", Stream: "s", Requested: 5, Available: record.OffsetsPerGeneration}
	if p := explainError(t.Context(), lost, (&app{}).rootCommand()); !strings.Contains(p.cause, "has lost the log of shard 0") {
		t.Errorf("%+v", p)
	}
	if text := replaceControlChars("a\nb\x1b[31m"); strings.ContainsAny(text, "\n\x1b") {
		t.Errorf("%q", text)
	}
}

func TestVersion(t *testing.T) {
	f := &fixture{t: t}
	for _, word := range []string{"version", "--version"} {
		if got := f.mustRun("", word); got != "felix "+broker.Version()+"\nsupported cluster versions: "+compat.Supported().String()+"\n" {
			t.Errorf("%s: %q", word, got)
		}
	}
	var response map[string]any
	if err := json.Unmarshal([]byte(f.mustRun("", "version", "-o", "json")), &response); err != nil || response["version"] != broker.Version() {
		t.Errorf("%v, %v", response, err)
	}
	// An unsupported format in FELIX_OUTPUT is not an error.
	f.environ = []string{"FELIX_OUTPUT=raw"}
	if got := f.mustRun("", "version"); !strings.HasPrefix(got, "felix ") {
		t.Errorf("%q", got)
	}
}

func TestCompletion(t *testing.T) {
	f := newFixture(t, broker.Config{})
	f.mustRun("", "stream", "create", "orders")
	if code, got, _ := runCommand(t.Context(), f.environ, "", "__completeNoDesc", "sub", ""); code != exitOK || !strings.HasPrefix(got, "orders\n") {
		t.Errorf("exit code %d, %q", code, got)
	}
	if code, got, _ := runCommand(t.Context(), nil, "", "__completeNoDesc", "sub", ""); code != exitOK || strings.Contains(got, "orders") {
		t.Errorf("without a broker: exit code %d, %q", code, got)
	}
}

// TestStreamContents checks the record counts that ls, show, trim and clear print.
func TestStreamContents(t *testing.T) {
	f := newFixture(t, broker.Config{})
	f.mustRun("", "pub", "orders", "a", "b", "c")
	words := func(text string) string { return strings.Join(strings.Fields(text), " ") }
	if got := words(f.mustRun("", "stream", "ls", "--no-headers")); !strings.HasPrefix(got, "orders 1 3 ") {
		t.Errorf("ls: %s", got)
	}
	if got := words(f.mustRun("", "stream", "show", "orders")); !strings.Contains(got, " OLDEST NEWEST 0 3 ") ||
		!strings.Contains(got, " B 0 2 20") {
		t.Errorf("info: %s", got)
	}
	for _, step := range [][2]string{
		{"trim orders --before 1h", "3"}, {"trim orders --before 2 --shard 0 --yes", "1"}, {"clear orders --yes", "0"},
	} {
		if got := f.mustRun("", append([]string{"stream"}, strings.Fields(step[0])...)...); !strings.Contains(got, "; records left: "+step[1]+" (") {
			t.Errorf("%s: %s", step[0], got)
		}
	}
}

// A watchedBuffer is a syncBuffer that calls onMatch once, during the write that completes the text trigger.
type watchedBuffer struct {
	syncBuffer
	trigger string
	onMatch func()
	once    sync.Once
}

func (w *watchedBuffer) Write(p []byte) (int, error) {
	n, err := w.syncBuffer.Write(p)
	if strings.Contains(w.String(), w.trigger) {
		w.once.Do(w.onMatch)
	}
	return n, err
}
