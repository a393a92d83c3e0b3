package main

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"felix/broker"
	"felix/broker/api"
)

func TestShardMove(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{DataDir: t.TempDir(), Cores: 2, Log: broker.LogConfig{SegmentBytes: 1 << 20}})
	f.mustRun("", "pub", "orders", "record")
	coreOfShard := func() uint32 {
		var shards []api.Assignment
		must(t, json.Unmarshal([]byte(f.mustRun("", "shard", "ls", "orders", "-o", "json")), &shards))
		return *shards[0].Core
	}
	from := coreOfShard()
	to := fmt.Sprint(1 - from)
	for _, step := range []struct {
		args     string
		succeeds bool
		want     string
	}{
		{"move orders 0 --dry-run --core " + to, true, "size: "},
		{"moves ls", true, "No shard has moved"},
		{"move orders 0", false, "exactly one of"},
		{"move orders 0 --core 7", false, "core 7 does not exist"},
		{"move orders 0 --lane 7", false, "lane 7"},
		{"move orders 0 --to elsewhere", false, `no broker named "elsewhere"`},
		{"move orders 0 --core " + to, true, "moved shard 0 of stream orders"},
		{"move orders 0 --core " + to, true, "is already in lane"},
		{"moves ls", true, "done"},
		{"cancel orders 0", false, "is not moving"},
	} {
		code, stdout, stderr := runCommand(t.Context(), f.environ, "", strings.Fields("shard "+step.args)...)
		if (code == exitOK) != step.succeeds || !strings.Contains(stdout+stderr, step.want) {
			t.Errorf("%s: exit code %d, want %q in:\n%s%s", step.args, code, step.want, stdout, stderr)
		}
	}
	if coreOfShard() == from {
		t.Errorf("the shard is still on core %d", from)
	}
	row := strings.Fields(f.mustRun("", "shard", "ls", "orders", "--no-headers"))
	if len(row) < 5 || row[3] != to || row[4] != to {
		t.Errorf("the row %q does not show lane and core %s", row, to)
	}
}

func TestShardMoveFailsAfterCancellation(t *testing.T) {
	t.Parallel()
	const bytesPerSec = 4 << 20
	f := newFixture(t, broker.Config{DataDir: t.TempDir(), Cores: 2,
		Log: broker.LogConfig{SegmentBytes: 4 << 20, MoveBytesPerSec: bytesPerSec}})
	line := strings.Repeat("x", bytesPerSec/128) + "\n"
	f.mustRun(strings.Repeat(line, 5*128), "pub", "orders") // the copy would take 5 s
	var shards []api.Assignment
	must(t, json.Unmarshal([]byte(f.mustRun("", "shard", "ls", "-o", "json")), &shards))

	done := make(chan struct{})
	go func() {
		defer close(done)
		lane := fmt.Sprint(1 - *shards[0].Lane)
		code, _, stderr := runCommand(t.Context(), f.environ, "", "shard", "move", "orders", "0", "--lane", lane)
		if code != exitFailure || !strings.Contains(stderr, "an operator cancelled it") {
			t.Errorf("exit code %d:\n%s", code, stderr)
		}
	}()
	for code := exitFailure; code != exitOK; {
		select {
		case <-done:
			t.Fatal("the move has ended before its cancellation")
		default:
			code, _, _ = runCommand(t.Context(), f.environ, "", "shard", "cancel", "orders", "0")
		}
	}
	<-done
}
