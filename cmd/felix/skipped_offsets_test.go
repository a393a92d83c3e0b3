package main

import (
	"strings"
	"testing"

	"felix/broker"
	"felix/client"
)

func TestStreamShowOmitsSkippedOffsets(t *testing.T) {
	t.Parallel()
	config := broker.Config{DataDir: t.TempDir(), Cores: 1, Log: broker.LogConfig{SegmentBytes: 1 << 20}}
	f := newFixture(t, config)
	f.mustRun("", "stream", "create", "events", "--shards", "3")
	f.mustRun("a\nb\nc\n", "pub", "events", "--key", "k")
	// positions returns RECORDS, FIRST, LAST, OLDEST and NEWEST of each shard and of the total.
	positions := func() (text string) {
		_, table, _ := strings.Cut(f.mustRun("", "stream", "show", "events"), "NEWEST\n")
		for line := range strings.Lines(table) {
			cells := strings.Fields(line)
			text += cells[1] + " " + strings.Join(cells[len(cells)-4:], " ") + "\n"
		}
		return text
	}
	want := positions()
	if !strings.Contains(want, "\n3 0 2 ") {
		t.Fatalf("before the restore:\n%s", want)
	}
	for range 2 {
		saved := t.TempDir()
		config.DataDir = t.TempDir()
		f.mustRun("", "backup", saved)
		f.mustRun("", "restore", saved, config.DataDir)
		f = newFixture(t, config)
		if got := positions(); got != want {
			t.Errorf("after a restore:\n%swant:\n%s", got, want)
		}
	}
}

func TestGapNoticeCountsNoSkippedOffsets(t *testing.T) {
	const firstRestore, secondRestore = 32_000_000_000_000, 32_000_060_000_000 // a minute apart
	gap := &client.GapError{Stream: "events", From: firstRestore, To: secondRestore + 1}
	for _, notice := range []string{gap.Error(), subOptions{stream: "events"}.describeGap(gap)} {
		if !strings.HasSuffix(notice, "between offsets 32000000000000 and 32000060000000") {
			t.Errorf("the notice is %q", notice)
		}
	}
}
