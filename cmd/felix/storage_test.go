package main

import (
	"encoding/json"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"felix/broker"
	"felix/broker/api"
)

// filesContaining returns the files below dir that contain text.
func filesContaining(t *testing.T, dir, text string) (names []string) {
	t.Helper()
	must(t, filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.Type().IsRegular() && strings.Contains(fileText(path), text) {
			names = append(names, path)
		}
		if os.IsNotExist(err) { // the broker has just removed it
			return nil
		}
		return err
	}))
	return names
}

func TestStoragePurgeErasesDeletedData(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	f := newFixture(t, broker.Config{DataDir: dir, Cores: 1, Log: broker.LogConfig{SegmentBytes: 1 << 20}})
	status := func() (report api.StorageReport) {
		must(t, json.Unmarshal([]byte(f.mustRun("", "storage", "status", "-o", "json")), &report))
		return report
	}
	const deletedBytes = 100_000
	f.mustRun("", "pub", "kept", "kept-record")
	f.mustRun("", "pub", "gone", "erased-record"+strings.Repeat("x", deletedBytes))
	f.mustRun("", "cache", "create", "sessions")
	f.mustRun("", "cache", "put", "sessions", "alice", "erased-value")
	f.mustRun("", "cache", "put", "sessions", "alice", "kept-value")
	before := status().Total
	f.mustRun("", "stream", "rm", "gone", "--yes")
	if before.LiveBytes < deletedBytes || before.ReservedBytes == 0 ||
		before.LiveBytes+before.ReclaimableBytes+before.ReservedBytes != before.DiskBytes {
		t.Errorf("before the purge: %+v", before)
	}
	if filesContaining(t, dir, "erased-") == nil {
		t.Fatal("the deleted data is gone before the purge")
	}

	code, stdout, stderr := runCommand(t.Context(), f.environ, "", "storage", "purge")
	if code != exitOK || !strings.HasPrefix(stdout, "purged 1 of 1 broker") {
		t.Fatalf("exit code %d\n%s%s", code, stdout, stderr)
	}
	if names := filesContaining(t, dir, "erased-"); names != nil {
		t.Errorf("deleted data remains in %q", names)
	}
	if after := status().Total; after.LiveBytes+after.ReclaimableBytes >= deletedBytes {
		t.Errorf("after the purge: %+v", after)
	}
	wantAll(t, f.mustRun("", "cache", "get", "sessions", "alice"), "kept-value")
	wantAll(t, f.mustRun("", "storage", "status"), "RECLAIMABLE", "total", ": done", "no complete pass yet")
}

func TestStoragePurgeForcesAPassByKey(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	f := newFixture(t, broker.Config{DataDir: dir, Cores: 1, Log: broker.LogConfig{SegmentBytes: 1 << 20}})
	config := broker.StreamConfig{Name: "users", Durable: true}
	config.Compaction.Policy = "compact"
	must(t, f.broker.CreateStream(t.Context(), config))
	f.mustRun("", "pub", "users", "--key", "alice", "erased-value")
	f.mustRun("", "pub", "users", "--key", "alice", "kept-value")
	if code, stdout, stderr := runCommand(t.Context(), f.environ, "", "storage", "purge", "users"); code != exitOK {
		t.Fatalf("exit code %d\n%s%s", code, stdout, stderr)
	}
	if names := filesContaining(t, dir, "erased-"); names != nil {
		t.Errorf("a superseded value remains in %q", names)
	}
	wantAll(t, f.mustRun("", "stream", "show", "users"), "UNCOMPACTED", "LAST PASS", " 0 B")
	f.broker.Close()
	wantAll(t, f.mustRun("", "wal", "show", dir), "0 compacted chunks")
	f.mustRun("", "wal", "verify", dir)
}
