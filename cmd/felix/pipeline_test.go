package main

import (
	"context"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"felix/broker"
	"felix/client"
	"felix/wal/record"
)

func TestServerFlagTriesEveryAddress(t *testing.T) {
	f := newFixture(t, broker.Config{})
	got := f.mustRun("", "pub", "orders", "x", "--server", "127.0.0.1:1,"+f.broker.Addr().String())
	if !strings.Contains(f.maskAddresses(got), "to orders at ADDR,") {
		t.Errorf("%q", got)
	}
}

func TestPubKeepsCarriageReturns(t *testing.T) {
	f := newFixture(t, broker.Config{})
	f.mustRun("one\r\n\r\nlast\r", "pub", "orders")
	if got := f.mustRun("", "sub", "orders", "--from", "earliest", "--count", "3"); got != "one\r\n\r\nlast\r\n" {
		t.Errorf("%q", got)
	}
}

func TestPubFileIsOneRecord(t *testing.T) {
	f := newFixture(t, broker.Config{})
	const content = "a\r\n\x00\xff\nb\n"
	file := filepath.Join(t.TempDir(), "record")
	putFile(t, file, content)
	f.mustRun("", "pub", "orders", "--file", file)
	f.mustRun(content, "pub", "orders", "--file", "-")
	f.mustRun("", "pub", "orders", "--file", "-")
	if got := f.mustRun("", "sub", "orders", "--from", "earliest", "--count", "3"); got != content+"\n"+content+"\n\n" {
		t.Errorf("%q", got)
	}
	code, _, stderr := runCommand(t.Context(), f.environ, strings.Repeat("x", maxRecordBytes+1), "pub", "orders", "--file", "-")
	if code != exitFailure || !strings.Contains(stderr, "larger than 15 MiB") {
		t.Errorf("exit code %d\n%s", code, stderr)
	}
}

func TestPubSendsAnIncompleteBatchAfterTheLinger(t *testing.T) {
	f := newFixture(t, broker.Config{})
	f.mustRun("", "stream", "create", "orders")
	stdin, lines := io.Pipe()
	code := make(chan int, 1)
	go func() {
		code <- run(t.Context(), processEnv{
			args: []string{"pub", "orders", "--batch", "64"}, environ: f.environ,
			stdin: stdin, stdout: io.Discard, stderr: io.Discard,
		})
	}()
	io.WriteString(lines, "one\ntwo\n")
	if got := f.mustRun("", "sub", "orders", "--from", "earliest", "--count", "2"); got != "one\ntwo\n" {
		t.Errorf("%q", got)
	}
	lines.Close()
	if got := <-code; got != exitOK {
		t.Errorf("exit code %d", got)
	}
}

// A signalledReader simulates a signal that arrives during the read of its text.
type signalledReader struct {
	text   string
	signal func()
}

func (r signalledReader) Read(b []byte) (int, error) {
	r.signal()
	return copy(b, r.text), nil
}

func TestPubPublishesTheLinesThatItHasReadOnASignal(t *testing.T) {
	f := newFixture(t, broker.Config{})
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var stderr syncBuffer
	code := run(ctx, processEnv{
		args: []string{"pub", "orders", "--batch", "64"}, environ: f.environ,
		stdin: signalledReader{"one\ntwo\nthree\nincompl", cancel}, stdout: io.Discard, stderr: &stderr,
	})
	if code != exitFailure || !strings.Contains(stderr.String(), "stored before that: 3 records\n") {
		t.Errorf("exit code %d\n%s", code, stderr.String())
	}
}

// The test runs main in a process of its own, because signal dispositions belong to the process.
func TestConsumeHandlerHasRecordMetadataAndDefaultSIGPIPE(t *testing.T) {
	f := newFixture(t, broker.Config{})
	f.mustRun("", "pub", "jobs", "x", "--key", "k 1", "--header", "trace-id=a=b")
	const script = `sh -c 'kill -PIPE $$'
		echo "$? $FELIX_STREAM $FELIX_GROUP $FELIX_SHARD $FELIX_OFFSET $FELIX_ATTEMPT $FELIX_KEY $FELIX_HEADER_TRACE_ID"
		kill $PPID`
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	consume := exec.CommandContext(ctx, os.Args[0], "consume", "jobs", "--group", "g", "--", "sh", "-c", script)
	consume.Args[0] = felixArgv0
	consume.Env = append(os.Environ(), f.environ...)
	got, err := consume.Output()
	if want := "141 jobs g 0 0 1 k 1 a=b\n"; err != nil || string(got) != want {
		t.Errorf("%q, %v; want %q", got, err, want)
	}
}

func TestHandlerEnvironmentHasNoNULAndNoInheritedMetadata(t *testing.T) {
	var claim client.Claim
	claim.Key = []byte("a\x00b")
	got := handlerEnviron([]string{"HOME=/", "FELIX_KEY=old", "FELIX_HEADER_OLD=1"}, "g", &claim)
	want := []string{
		"HOME=/", "FELIX_STREAM=", "FELIX_GROUP=g", "FELIX_SHARD=0", "FELIX_OFFSET=0", "FELIX_ATTEMPT=0",
		"FELIX_KEY_BASE64=YQBi", "FELIX_HEADERS=",
	}
	if !slices.Equal(got, want) {
		t.Errorf("%q", got)
	}
}

func TestHandlerRunsWithKeysAndHeadersOfAnySize(t *testing.T) {
	const script = `echo "${#FELIX_KEY},$FELIX_KEY_OMITTED,${#FELIX_HEADER_H},${#FELIX_HEADERS},$FELIX_HEADERS_OMITTED"`
	for _, c := range []struct {
		keyBytes, headers, valueBytes int
		want                          string
	}{
		{54 << 10, 1, 16 << 10, "55296,,16384,49154,\n"},
		{1, 4096, 0, "1,,0,12287,\n"},
		{1 << 20, 1, 1, "0,1,1,5,\n"},
		{1, 1, 50 << 10, "1,,0,0,1\n"},
		{1, 100_000, 1, "1,,0,0,1\n"},
	} {
		var claim client.Claim
		claim.Key = []byte(strings.Repeat("k", c.keyBytes))
		for range c.headers {
			claim.Headers = record.AppendHeader(claim.Headers, "h", strings.Repeat("%", c.valueBytes), false)
		}
		inherited := []string{"FELIX_KEY_OMITTED=1", "FELIX_HEADERS_OMITTED=1", "FELIX_HEADERS=old"}
		got, err := runHandlerCommand(t.Context(), []string{"sh", "-c", script},
			handlerEnviron(inherited, "g", &claim), nil)
		if err != nil || string(got) != c.want {
			t.Errorf("%+v: got %q, %v", c, got, err)
		}
	}
}

// runWithFailingOutput runs a command whose every write to standard output fails with cause.
func (f *fixture) runWithFailingOutput(cause error, args ...string) (code int, stderr string) {
	ctx, cancel := context.WithTimeout(f.t.Context(), testTimeout/4)
	defer cancel()
	var errs syncBuffer
	code = run(ctx, processEnv{
		args: args, environ: f.environ, stdin: strings.NewReader(""), stdout: failingWriter{cause}, stderr: &errs,
	})
	return code, errs.String()
}

func TestConsumeDoesNotAcknowledgeLostOutput(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{})
	f.mustRun("", "pub", "jobs", "a")
	for group, test := range map[string]struct {
		cause   error
		command []string
	}{
		"handler-full":   {syscall.ENOSPC, []string{"--", "cat"}},
		"handler-closed": {syscall.EPIPE, []string{"--", "cat"}},
		"print-closed":   {syscall.EPIPE, nil},
	} {
		args := append([]string{"consume", "jobs", "--group", group}, test.command...)
		code, stderr := f.runWithFailingOutput(test.cause, args...)
		if code != exitFailure || !strings.Contains(stderr, "record 0 of shard 0 was not acknowledged") {
			t.Fatalf("%s: exit code %d\n%s", group, code, stderr)
		}
		if got := f.mustRun("", "group", "poll", "jobs", group, "--wait", "30s"); got != "a\n" {
			t.Errorf("%s: the record was not delivered again: %q", group, got)
		}
	}
}

func TestNoCommandSucceedsAfterAFailedWrite(t *testing.T) {
	f := newFixture(t, broker.Config{})
	f.mustRun("", "pub", "orders", "a")
	for _, command := range []string{
		"--help", "stream", "--version", "version", "completion bash", "stream ls", "stream show orders", "top --once",
		"pub orders a b --acks each", "pub orders a", "counter add visits home 1", "explain",
	} {
		for _, cause := range []error{syscall.ENOSPC, syscall.EPIPE} {
			code, stderr := f.runWithFailingOutput(cause, strings.Fields(command)...)
			if code != exitFailure || !strings.Contains(stderr, "standard output cannot be written") {
				t.Errorf("felix %s with %v: exit code %d\n%s", command, cause, code, stderr)
			}
		}
	}
	if code, _ := f.runWithFailingOutput(syscall.ENOSPC, "sub", "orders", "--from", "earliest"); code != exitFailure {
		t.Errorf("felix sub: exit code %d", code)
	}
}
