package main

import (
	"context"
	"strings"
	"testing"
	"time"

	"felix/broker"
	"felix/client"
	"felix/core/golden"
)

// TestGroupScenario runs consumer group commands and compares their output with a golden file.
func TestGroupScenario(t *testing.T) {
	f := newFixture(t, broker.Config{AutoCreate: broker.Off})
	var text strings.Builder
	step := f.transcriptRunner(&text)
	step("", "stream", "create", "jobs", "--retention-settled", "mail")
	step("", "group", "ls", "jobs")
	step("", "group", "create", "jobs", "mail", "--retry-delays", "1s,1m")
	step("", "group", "create", "jobs", "mail")
	step("", "group", "create", "jobs", "mail", "--retry-delays", "1s,1m")
	step("", "group", "create", "jobs", "mail", "--max-in-flight", "2", "-o", "json")
	step("", "pub", "jobs", "one", "two", "three")
	step("", "group", "poll", "jobs", "mail", "--count", "3", "--wait", "1m")
	step("", "group", "ls", "jobs")
	step("", "group", "reset", "jobs", "mail", "--to", "latest")
	step("", "group", "show", "jobs", "mail")
	step("", "group", "dead-letters", "ls", "jobs", "mail")
	step("", "group", "dead-letters", "redrive", "jobs", "mail", "--offset", "1")
	step("", "group", "show", "jobs", "none")
	step("", "group", "rm", "jobs", "mail")
	step("", "group", "rm", "jobs", "mail", "--yes")
	step("", "group", "create", "jobs", "billing", "--ordering", "key", "--on-dead-letter", "block",
		"--max-attempts", "3", "--lease", "2m")
	golden.Check(t, "testdata/groups.txt", f.maskAddresses(text.String()))
}

// TestConsume runs a handler that always fails on one record, which must then be dead-lettered.
func TestConsume(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{Groups: broker.GroupLimits{MaxAttempts: 3}})
	f.mustRun("", "pub", "jobs", "a", "bad", "c")
	ctx, stop := context.WithCancel(t.Context())
	var out, errs syncBuffer
	ended := make(chan int, 1)
	go func() {
		ended <- run(ctx, processEnv{
			args:    []string{"consume", "jobs", "--group", "g", "--concurrency", "2", "--", "sh", "-c", `read x; echo "did $x"; test "$x" != bad || { echo no good >&2; exit 1; }`},
			environ: f.environ, stdin: strings.NewReader(""), stdout: &out, stderr: &errs,
		})
	}()
	letters := "[]\n"
	for deadline := time.Now().Add(testTimeout); letters == "[]\n" || !strings.Contains(out.String(), "did a\n") || !strings.Contains(out.String(), "did c\n"); <-time.After(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("%s%s%s", letters, out.String(), errs.String())
		}
		if out.String() != "" { // The consumer has created the group.
			letters = f.mustRun("", "group", "dead-letters", "ls", "jobs", "g", "-o", "json")
		}
	}
	stop()
	if code := <-ended; code != exitOK {
		t.Errorf("exit code %d", code)
	}
	if !strings.Contains(letters, `"offset":1,"attempts":3,"reason":"attempts"`) || strings.Count(errs.String(), ": no good\n") != 3 {
		t.Errorf("%s%s", letters, errs.String())
	}
	if got := f.mustRun("", "group", "ls", "jobs", "--no-headers"); strings.Join(strings.Fields(got), " ") != "g none 0 0 0 0 0 0 - 1 0" {
		t.Errorf("%q", got)
	}
	f.mustRun("", "group", "dead-letters", "redrive", "jobs", "g", "--all")
	const record = `{"stream":"jobs","shard":0,"offset":1,"payload":"bad","attempts":1}` + "\n"
	if got := f.mustRun("", "group", "poll", "jobs", "g", "--wait", "1m", "-o", "json"); got != record {
		t.Errorf("%q", got)
	}
}

func TestDiscardAllPassesTheShardToTheBroker(t *testing.T) {
	f := newFixture(t, broker.Config{})
	f.mustRun("", "pub", "jobs", "a")
	f.mustRun("", "group", "create", "jobs", "g")
	args := strings.Fields("group dead-letters discard jobs g --all --shard 7")
	code, stdout, stderr := runCommand(t.Context(), f.environ, "", args...)
	if code == exitOK || !strings.Contains(stderr, "shard is 7") {
		t.Errorf("got exit code %d with %s%s, want an error about shard 7", code, stdout, stderr)
	}
}

func TestDeadLetterTableShowsSafePayloadPreviews(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{})
	payloads := []string{"short", strings.Repeat("ü", 61), "\xff\x00\x01", "\x1b[2J"}
	f.mustRun("", append([]string{"pub", "jobs"}, payloads...)...)
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	c, err := client.Dial(ctx, f.broker.Addr().String(), client.WithCAFile(f.broker.CAFile()))
	must(t, err)
	defer c.Close()
	g, err := c.Group("jobs", "mail")
	must(t, err)
	defer g.Close()
	for m, err := range g.Messages(ctx) {
		must(t, err)
		must(t, g.DeadLetter(ctx, m))
		if int(m.Offset) == len(payloads)-1 {
			break
		}
	}
	table := f.mustRun("", "group", "dead-letters", "ls", "jobs", "mail")
	wantAll(t, table, " short\n", " "+strings.Repeat("ü", 60)+"...\n", "(3 B, not text)", "[2J")
	wantNone(t, table, "\x1b")
}
