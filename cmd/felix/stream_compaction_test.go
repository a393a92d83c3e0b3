package main

import (
	"strings"
	"testing"

	"felix/broker"
)

func TestStreamCompactionFlags(t *testing.T) {
	f := newFixture(t, broker.Config{})
	for _, step := range [][2]string{
		{"create users --compact", "compact; delete retention 24h0m0s; min dirty ratio 0.5"},
		{"set users --min-compaction-lag 5ms --max-compaction-lag 1d",
			"compact; min compaction lag 5ms; max compaction lag 24h0m0s;"},
		{"set users --delete-retention 0 --min-dirty-ratio 0", "24h0m0s; delete retention 0s; min dirty ratio 0\n"},
		{"set users --compact --retention 1h", "latest per key, 1h0m0s"},
		{"set users --compact=false", " delete;"},
		{"set users --cleanup-policy compact,delete", "compact,delete;"},
		{"set users --compact --retention forever", "compact;"},
	} {
		f.mustRun("", strings.Fields("stream "+step[0])...)
		if got := f.mustRun("", "stream", "show", "users"); !strings.Contains(got, step[1]) {
			t.Errorf("after %q, want %q in:\n%s", step[0], step[1], got)
		}
	}
}

func TestCompactionSettingsNeedAPolicy(t *testing.T) {
	f := newFixture(t, broker.Config{})
	code, _, stderr := runCommand(t.Context(), f.environ, "", "stream", "create", "users", "--delete-retention", "1h")
	if code != exitUsage || !strings.Contains(stderr, "add --compact") {
		t.Errorf("got exit code %d and %q, want a usage error", code, stderr)
	}
}

func TestPubTombstone(t *testing.T) {
	f := newFixture(t, broker.Config{})
	f.mustRun("", "stream", "create", "users", "--compact")
	f.mustRun("", "pub", "users", "--key", "ann", "--tombstone")
	got := f.mustRun("", "sub", "users", "--until-end", "-o", "json")
	if !strings.Contains(got, `"key":"ann"`) || !strings.Contains(got, `"null_payload":true`) {
		t.Errorf("the stream holds %s", got)
	}
}
