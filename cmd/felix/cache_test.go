package main

import (
	"fmt"
	"regexp"
	"strings"
	"testing"

	"felix/broker"
	"felix/core/golden"
)

// transcriptRunner returns a function that runs a command and appends it and its output to text.
func (f *fixture) transcriptRunner(text *strings.Builder) func(stdin string, args ...string) {
	return func(stdin string, args ...string) {
		code, stdout, stderr := runCommand(f.t.Context(), f.environ, stdin, args...)
		fmt.Fprintf(text, "$ felix %s\n%s%s", strings.Join(args, " "), stdout, stderr)
		if code != exitOK {
			fmt.Fprintf(text, "[%d]\n", code)
		}
	}
}

// TestCacheScenario runs cache and counter commands and compares their output with a golden file.
func TestCacheScenario(t *testing.T) {
	f := newFixture(t, broker.Config{AutoCreate: broker.Off})
	var text strings.Builder
	step := f.transcriptRunner(&text)
	step("", "cache", "ls")
	step("", "cache", "create", "sessions", "--shards", "2", "--display-name", "Who is here")
	step("", "cache", "create", "sessions", "--shards", "2")
	step("", "cache", "create", "sessions", "--shards", "3")
	step("", "cache", "create", "quick", "--memory", "-o", "json")
	step("", "cache", "ls")
	step("", "cache", "ls", "-o", "csv")
	step("", "cache", "show", "sessions")
	step("", "cache", "put", "sessions", "alice", "a <b>")
	step("from a pipe", "cache", "put", "sessions", "bob", "--ttl", "1h")
	step("", "cache", "put", "sessions", "bob", "x", "--if-absent")
	step("", "cache", "put", "sessions", "carol", "x", "--if-absent")
	step("", "cache", "put", "sessions", "carol", "x", "--if-absent", "--if-version", "3")
	step("", "cache", "get", "sessions", "alice")
	step("", "cache", "get", "sessions", "bob", "-o", "json")
	step("", "cache", "keys", "ls", "sessions", "--prefix", "a")
	step("", "cache", "keys", "ls", "sessions", "--prefix", "b", "-o", "json")
	step("", "cache", "watch", "sessions", "carol", "--retained", "--count", "1")
	step("", "cache", "watch", "sessions", "--prefix", "al", "--retained", "--count", "1", "-o", "json")
	step("", "cache", "keys", "rm", "sessions", "alice")
	step("", "cache", "keys", "rm", "sessions", "alice")
	step("", "cache", "get", "sessions", "alice")
	step("", "cache", "get", "none", "alice")
	step("", "counter", "get", "sessions", "visits")
	step("", "counter", "add", "sessions", "visits")
	step("", "counter", "add", "sessions", "visits", "--", "-12")
	step("", "counter", "get", "sessions", "visits", "-o", "json")
	step("", "cache", "rm", "quick", "--yes")
	versions := regexp.MustCompile(`\b\d{16}\b`) // They derive from the clock.
	golden.Check(t, "testdata/caches.txt", versions.ReplaceAllString(f.maskAddresses(text.String()), "VERSION"))
}

func TestCountersAreListedAndDeletedByPrefix(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{})
	for _, key := range []string{"old-a", "old-b", "new"} {
		newUser(t, f.environ...).run(exitOK, "counter add visits %s 7", key)
	}
	newUser(t, f.environ...).run(exitUsage, "counter rm visits --prefix=")
	for _, step := range []struct{ command, want string }{
		{"counter ls visits --prefix new -o json", `{"key":"new","value":7}`},
		{"counter rm visits --prefix old- --yes", "deleted 2 counters from cache visits"},
		{"counter rm visits --prefix old-", "deleted 0 counters from cache visits"},
		{"counter ls visits", "new = 7"},
		{"counter rm visits --prefix= --yes", "deleted 1 counter from cache visits"},
	} {
		if got := f.mustRun("", strings.Fields(step.command)...); got != step.want+"\n" {
			t.Errorf("felix %s: got %q, want %q", step.command, got, step.want)
		}
	}
}
