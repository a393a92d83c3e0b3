package main

import (
	"bufio"
	"context"
	"io"
	"strings"
	"testing"

	"felix/broker"
)

func TestPubLineTooLong(t *testing.T) {
	f := newFixture(t, broker.Config{})
	code, stdout, stderr := runCommand(t.Context(), f.environ, "short\n"+strings.Repeat("x", maxRecordBytes+1)+"\n", "pub", "orders")
	if code != exitFailure || stdout != "" || !strings.Contains(stderr, "felix: line 2 of standard input was not published\n  why:  it is longer than 15 MiB, the limit for one record; stored before that: 1 record\n") {
		t.Errorf("exit code %d\n%s%s", code, stdout, stderr)
	}
}

func TestPubLargeRecord(t *testing.T) {
	f := newFixture(t, broker.Config{})
	text := strings.Repeat("0123456789abcdef", 1<<16) // 1 MiB
	if got := f.maskAddresses(f.mustRun(text+"\n", "pub", "orders")); got != "published 1 record (1.0 MiB) to orders at ADDR, shard 0, offset 0\n" {
		t.Errorf("%q", got)
	}
	if got := f.mustRun("", "sub", "orders", "--from", "earliest", "--count", "1"); got != text+"\n" {
		t.Errorf("got %d bytes back", len(got))
	}
}

func TestStreamCompression(t *testing.T) {
	f := newFixture(t, broker.Config{})
	for _, step := range [][2]string{{"create", "zstd"}, {"set", "uncompressed"}} {
		confirmation := f.mustRun("", "stream", step[0], "logs", "--compression", step[1])
		if strings.Contains(confirmation, step[1]) == (step[1] == "producer") {
			t.Errorf("--compression %s printed %q", step[1], confirmation)
		}
		f.mustRun("", "pub", "logs", strings.Repeat("x", 1000))
		if got := f.mustRun("", "stream", "show", "logs"); !strings.Contains(got, step[1]+"; compression ratio") {
			t.Errorf("after %v:\n%s", step, got)
		}
	}
}

func TestStreamTimestampType(t *testing.T) {
	f := newFixture(t, broker.Config{})
	for _, step := range [][2]string{{"create", "LogAppendTime"}, {"set", "CreateTime"}, {"set", "LogAppendTime"}} {
		f.mustRun("", "stream", step[0], "orders", "--timestamp-type", step[1])
		got := f.mustRun("", "stream", "show", "orders")
		if strings.Contains(got, "LogAppendTime") != (step[1] == "LogAppendTime") {
			t.Errorf("after %v:\n%s", step, got)
		}
	}
}

func TestPubWithID(t *testing.T) {
	f := newFixture(t, broker.Config{})
	f.mustRun("", "stream", "create", "orders", "--dedup-window", "1h")
	f.mustRun("", "pub", "orders", "x", "--id", "42")
	got := f.maskAddresses(f.mustRun("", "pub", "orders", "x", "--header", "felix-id=42"))
	if got != "duplicate: the ID was already published to orders at ADDR, shard 0, offset 0\n" {
		t.Errorf("%q", got)
	}
	got = f.mustRun("", "pub", "orders", "x", "--header", "felix-id=42", "--delay", "1m")
	if strings.Contains(got, "duplicate") {
		t.Errorf("a delayed copy: %q", got)
	}
	if code, _, stderr := runCommand(t.Context(), f.environ, "", "pub", "orders", "x", "y", "--id", "43"); code != exitUsage {
		t.Errorf("exit code %d for two messages with one ID\n%s", code, stderr)
	}
}

// TestPubManyLines publishes more than may be in flight and reads everything back in order.
func TestPubManyLines(t *testing.T) {
	f := newFixture(t, broker.Config{})
	var lines strings.Builder
	for i := range 3 * maxBatchesInFlight {
		lines.WriteString(strings.Repeat("z", i%7))
		lines.WriteString("\n")
	}
	for _, acks := range []string{"batch", "each", "none"} {
		f.mustRun(lines.String(), "pub", acks, "--acks", acks)
		if got := f.mustRun("", "sub", acks, "--from", "earliest", "--count", "768"); got != lines.String() {
			t.Errorf("acks %s: %d bytes back, want %d", acks, len(got), lines.Len())
		}
	}
}

// TestPubInterrupted interrupts pub while it waits for input.
func TestPubInterrupted(t *testing.T) {
	f := newFixture(t, broker.Config{})
	f.mustRun("", "stream", "create", "orders") // the subscription may start before the publish
	stdin, hold := io.Pipe()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var stdout, stderr syncBuffer
	code := make(chan int, 1)
	go func() {
		code <- run(ctx, processEnv{args: []string{"pub", "orders", "--acks", "each"}, environ: f.environ, stdin: stdin, stdout: &stdout, stderr: &stderr})
	}()
	if _, err := io.WriteString(hold, "one\n"); err != nil {
		t.Fatal(err)
	}
	if got := f.mustRun("", "sub", "orders", "--from", "earliest", "--count", "1"); got != "one\n" {
		t.Errorf("%q", got)
	}
	cancel()
	const want = "felix: interrupted\n  why:  a signal stopped the command before it finished; stored before that: 1 record\n" +
		"  next: resume from record 2; for an input FILE, use `tail -n +2 FILE`\n"
	if got := <-code; got != exitFailure || !strings.HasSuffix(stderr.String(), want) {
		t.Errorf("exit code %d\n%s", got, stderr.String())
	}
	hold.Close() // stops the goroutine that reads standard input
}

// TestPubRejectedMidway deletes the stream after the first record.
func TestPubRejectedMidway(t *testing.T) {
	f := newFixture(t, broker.Config{AutoCreate: broker.Off})
	f.mustRun("", "stream", "create", "orders")
	stdin, lines := io.Pipe()
	defer lines.Close()
	r, w := mustPipe(t)
	var stderr syncBuffer
	code := make(chan int, 1)
	go func() {
		code <- run(t.Context(), processEnv{args: []string{"pub", "orders", "--acks", "each"}, environ: f.environ, stdin: stdin, stdout: w, stderr: &stderr})
	}()
	io.WriteString(lines, "one\n")
	if got := readLine(t, bufio.NewReader(r)); got != "shard 0 offset 0\n" {
		t.Errorf("%q", got)
	}
	f.mustRun("", "stream", "rm", "orders", "--yes")
	io.WriteString(lines, "two\n")
	const want = "felix: record 2 was not published to stream \"orders\"\n  why:  *; stored before that: 1 record\n" +
		"  next: `felix stream ls`, or `felix stream create orders`; then resume from record 2; for an input FILE, use `tail -n +2 FILE`\n"
	if got := <-code; got != exitNotFound || !matchesPattern(want, stderr.String()) {
		t.Errorf("exit code %d\n%s", got, stderr.String())
	}
}

// TestAutoCreateNotice checks that pub reports a stream that it has created, and prompts if the
// name resembles an existing stream.
func TestAutoCreateNotice(t *testing.T) {
	f := newFixture(t, broker.Config{})
	const created = "felix: created stream orders (1 shard, disk, fsync on_commit)\n"
	for i, want := range []string{created, ""} {
		if code, _, stderr := runCommand(t.Context(), f.environ, "", "pub", "orders", "x"); code != exitOK || stderr != want {
			t.Errorf("%d: exit code %d, %q, want %q", i, code, stderr, want)
		}
	}
	const question = "There is no stream ordrs at ADMIN, but orders exists. Continue with ordrs? [y/N] "
	for _, test := range []struct {
		typed, said string
		code        int
	}{
		{"\n", question + "felix: stream \"ordrs\" was not used\n  why:  it does not exist, but stream \"orders\" does\n  next: retry with stream orders\n", exitFailure},
		{"y\n", question + strings.Replace(created, "orders", "ordrs", 1), exitOK},
		{"", "", exitOK}, // it is there now
	} {
		var stdout, stderr syncBuffer
		code := run(t.Context(), processEnv{
			args: []string{"pub", "ordrs", "x"}, environ: f.environ, stdin: strings.NewReader(test.typed), stdout: &stdout, stderr: &stderr, interactive: true,
		})
		if got := f.maskAddresses(stderr.String()); code != test.code || got != test.said {
			t.Errorf("typed %q: exit code %d, %q, want %q", test.typed, code, got, test.said)
		}
	}
}
