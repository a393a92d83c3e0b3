package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"felix/broker"
	"felix/broker/unstable"
	"felix/client"
	"felix/wal"
)

// dataDir creates a data directory with two lanes. It contains a stream of 4 shards with
// self-describing records, and a consumer group that has acknowledged one record.
func dataDir(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	b, err := broker.Start(t.Context(), broker.Config{DataDir: dir, Cores: 2, Log: broker.LogConfig{SegmentBytes: 1 << 20}})
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := b.Close(); err != nil {
			t.Error(err)
		}
	}()
	if err := b.CreateStream(t.Context(), broker.StreamConfig{Name: "orders", Shards: 4, Durable: true}); err != nil {
		t.Fatal(err)
	}
	c, err := client.Dial(t.Context(), b.Addr().String(), client.WithCAFile(b.CAFile()))
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	for i := range 20 {
		for shard := range uint32(4) {
			if _, err := c.Publish(t.Context(), "orders", fmt.Appendf(nil, "record %02d of shard %d", i, shard), client.ToShard(shard)); err != nil {
				t.Fatal(err)
			}
		}
	}
	g, err := c.Group("orders", "workers", client.Prefetch(1))
	if err != nil {
		t.Fatal(err)
	}
	for m, err := range g.Messages(t.Context()) {
		if err == nil {
			err = g.Ack(t.Context(), m)
		}
		if err != nil {
			t.Fatal(err)
		}
		break
	}
	if err := g.Close(); err != nil {
		t.Error(err)
	}
	return dir
}

func TestWalReadsALog(t *testing.T) {
	dir := dataDir(t)
	f := &fixture{t: t}
	one := filepath.Join(dir, "lanes", "lane-1")

	text := f.mustRun("", "wal", "show", dir)
	for _, want := range []string{"lane 0 in " + filepath.Join(dir, "lanes", "lane-0") + ": format ", "lane 1 in " + one, "  SEGMENT ", "  SHARD ", "[0, 20)"} {
		if !strings.Contains(text, want) {
			t.Errorf("%q is missing in:\n%s", want, text)
		}
	}
	if n := strings.Count(text, "[0, 20)"); n != 4 {
		t.Errorf("%d shards in:\n%s", n, text)
	}
	if !strings.Contains(text, " groups, keys  [") {
		t.Errorf("the log of the group is missing in:\n%s", text)
	}
	var inspected struct{ Lanes []wal.Inspection }
	if err := json.Unmarshal([]byte(f.mustRun("", "wal", "show", dir, "-o", "json")), &inspected); err != nil ||
		len(inspected.Lanes) != 2 || inspected.Lanes[1].Lane != 1 {
		t.Errorf("%+v, %v", inspected, err)
	}
	if text := f.mustRun("", "wal", "show", one); strings.Contains(text, "lane-0") ||
		strings.Count(text, "[0, 20)") != 2 {
		t.Errorf("one lane:\n%s", text)
	}
	if text := f.mustRun("", "wal", "show", filepath.Join(dir, "lanes")); strings.Count(text, "[0, 20)") != 4 {
		t.Errorf("the directory of the lanes:\n%s", text)
	}

	text = f.mustRun("", "wal", "verify", dir)
	if strings.Count(text, ": no corruption\n") != 2 {
		t.Errorf("verify:\n%s", text)
	}
	var verified struct{ Lanes []wal.Verification }
	if err := json.Unmarshal([]byte(f.mustRun("", "wal", "verify", one, "-o", "json")), &verified); err != nil || len(verified.Lanes) != 1 || verified.Lanes[0].BatchCount == 0 {
		t.Errorf("%+v, %v", verified, err)
	}

	text = f.mustRun("", "wal", "dump", dir, "--payloads")
	for i := range 20 {
		for shard := range 4 {
			if want := fmt.Sprintf("record %02d of shard %d", i, shard); strings.Count(text, want) != 1 {
				t.Errorf("%q is there %d times", want, strings.Count(text, want))
			}
		}
	}
	number := fmt.Sprint(inspected.Lanes[0].Shards[0].Shard)
	lines := strings.Split(strings.TrimSpace(f.mustRun("", "wal", "dump", filepath.Join(dir, "lanes", "lane-0"), "--shard", number, "--from", "5", "--to", "7", "-o", "json")), "\n")
	found := 0
	for _, line := range lines {
		var batch struct {
			Kind        string
			Shard, Base uint64
		}
		if err := json.Unmarshal([]byte(line), &batch); err != nil {
			t.Errorf("%s: %v", line, err)
		}
		if batch.Kind == "records" {
			found++
			if fmt.Sprint(batch.Shard) != number || batch.Base < 4 || batch.Base > 6 {
				t.Errorf("%s", line)
			}
		}
	}
	if found == 0 {
		t.Errorf("dump of a range: %q", lines)
	}
	if stream, index, _ := unstable.LogShard(inspected.Lanes[0].Shards[0].Shard); stream == 0 || index > 3 {
		t.Errorf("stream %d, index %d", stream, index)
	}
}

// TestWalFindsCorruption flips a bit of a record in the middle of the log.
func TestWalFindsCorruption(t *testing.T) {
	dir := dataDir(t)
	files, err := filepath.Glob(filepath.Join(dir, "lanes", "*", "*.seg"))
	if err != nil {
		t.Fatal(err)
	}
	flipped := false
	for _, file := range files {
		content, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		if at := bytes.Index(content, []byte("record 05 of shard 2")); at >= 0 {
			flipped = true
			content[at] ^= 4
			if err := os.WriteFile(file, content, 0o600); err != nil {
				t.Fatal(err)
			}
		}
	}
	if !flipped {
		t.Fatal("the record is in no segment")
	}
	code, stdout, stderr := runCommand(t.Context(), nil, "", "wal", "verify", dir)
	if code != exitFailure || !strings.Contains(stdout, "1 corrupt region") ||
		!strings.Contains(stdout, "  corruption: lane ") || !strings.Contains(stdout, "offsets [5, 6)") ||
		!strings.HasPrefix(stderr, "felix: the log has 1 corrupt region\n") {
		t.Errorf("exit code %d\n%s%s", code, stdout, stderr)
	}
	code, stdout, _ = runCommand(t.Context(), nil, "", "wal", "verify", dir, "-o", "json")
	var verified struct{ Lanes []wal.Verification }
	if err := json.Unmarshal([]byte(stdout), &verified); err != nil || code != exitFailure || len(verified.Lanes[0].Corruption)+len(verified.Lanes[1].Corruption) != 1 {
		t.Errorf("exit code %d, %v\n%s", code, err, stdout)
	}
}

// TestWalWithRunningBroker reads the log of a running broker.
func TestWalWithRunningBroker(t *testing.T) {
	f := newFixture(t, broker.Config{})
	f.mustRun("", "pub", "orders", "hello")
	for _, verb := range []string{"show", "dump"} {
		code, stdout, stderr := runCommand(t.Context(), nil, "", "wal", verb, f.broker.DataDir())
		if want := fmt.Sprintf("felix: a broker (pid %d) is using this log, so its end may change\n", os.Getpid()); code != exitOK || stdout == "" || stderr != want {
			t.Errorf("%s: exit code %d\n%s%s", verb, code, stdout, stderr)
		}
	}
	// The broker is unaffected.
	f.mustRun("", "pub", "orders", "again")
}

// TestWalCatalogRebuild deletes the catalog and rebuilds it with the command that the failed start
// suggests.
func TestWalCatalogRebuild(t *testing.T) {
	dir := dataDir(t)
	f := &fixture{t: t}
	journal := filepath.Join(dir, "meta", "catalog.journal")
	if err := os.Remove(journal); err != nil {
		t.Fatal(err)
	}
	_, err := broker.Start(t.Context(), broker.Config{DataDir: dir, Cores: 1})
	if err == nil {
		t.Fatal("a broker started without its catalog")
	}
	// Extract the suggested command.
	command := shellSplit(t, strings.Trim(hintPattern.FindString(err.Error()), "`"))
	for _, step := range []struct{ flag, want string }{{"--dry-run", "nothing was changed"}, {"--dry-run=false", "wrote " + journal + " with 1 stream"}} {
		text := f.mustRun("", append(command[1:len(command):len(command)], step.flag)...)
		if !strings.Contains(text, "default/default/orders") || !strings.Contains(text, "80") || !strings.Contains(text, step.want) {
			t.Errorf("%s prints:\n%s", step.flag, text)
		}
		if _, err := os.Stat(journal); (err == nil) != (step.flag != "--dry-run") {
			t.Errorf("after %s: %v", step.flag, err)
		}
	}
	b, err := broker.Start(t.Context(), broker.Config{DataDir: dir, Cores: 1})
	if err != nil {
		t.Fatal(err)
	}
	if err := b.Close(); err != nil {
		t.Error(err)
	}
}

func TestWalNamesAnUnreadableLane(t *testing.T) {
	t.Parallel()
	dir := dataDir(t)
	lane := filepath.Join(dir, "lanes", "lane-1")
	segments, _ := filepath.Glob(filepath.Join(lane, "*"+segmentSuffix))
	for _, segment := range segments {
		must(t, os.Remove(segment))
		must(t, os.Symlink(segment, segment)) // Even root cannot open a link to itself.
	}
	for _, command := range []string{"show", "verify", "dump"} {
		output := newUser(t).run(exitFailure, "wal %s %s", command, lane)
		wantAll(t, output, "cannot read the log", lane+": ", "use a backup")
	}
}
