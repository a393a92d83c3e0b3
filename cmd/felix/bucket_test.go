package main

import (
	"strings"
	"testing"
	"time"

	"felix/broker"
	"felix/core/await"
)

// wantResult runs a command line, and checks its exit code and a part of its output.
func (f *fixture) wantResult(line string, wantCode int, wantText string) {
	f.t.Helper()
	code, stdout, stderr := runCommand(f.t.Context(), f.environ, "", strings.Fields(line)...)
	f.t.Logf("$ felix %s\n%s%s", line, stdout, stderr)
	if code != wantCode || !strings.Contains(stdout+stderr, wantText) {
		f.t.Errorf("got exit code %d, want %d and %q", code, wantCode, wantText)
	}
}

func TestBucketCommandsWithoutStore(t *testing.T) {
	f := newFixture(t, broker.Config{Cores: 1})
	f.wantResult("bucket status", exitOK, "No object store")
	for _, command := range []string{"check", "backup", "take-over", "release --yes"} {
		f.wantResult("bucket "+command, exitConflict, "--object-store")
	}
	f.wantResult("stream create events --tiered", exitUsage, "--object-store")
}

func TestBucketChangesItsOwner(t *testing.T) {
	t.Parallel()
	config := broker.Config{Cores: 1, ObjectStore: broker.ObjectStoreConfig{URL: "file://" + t.TempDir()}}
	first := newFixture(t, config)
	first.wantResult("bucket check", exitOK, "can write")
	first.mustRun("", "pub", "orders", "hello")
	first.wantResult("bucket backup --base", exitOK, "complete up to 2")
	first.wantResult("bucket status", exitOK, "complete up to 2")

	second := newFixture(t, config)
	second.wantResult("bucket check", exitConflict, "another cluster")
	second.wantResult("doctor", exitFailure, "WARN  access")
	second.wantResult("bucket status", exitOK, "foreign")
	second.wantResult("bucket backup", exitConflict, "another cluster")
	second.wantResult("bucket take-over", exitConflict, "--force")
	second.wantResult("bucket take-over --force", exitOK, "this cluster owns")
	second.wantResult("bucket backup", exitOK, "complete up to 2")
	second.wantResult("bucket status", exitOK, "kept until")
	second.wantResult("bucket release", exitUsage, "release --yes")
	second.wantResult("bucket release --yes", exitOK, "released")
	if status := second.mustRun("", "bucket", "status"); strings.Contains(status, "inherited") {
		t.Errorf("the status after the release is:\n%s", status)
	}
	first.wantResult("bucket check", exitConflict, "has taken over")
}

func TestStreamTieringFlags(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{
		Cores: 1, ObjectStore: broker.ObjectStoreConfig{URL: "file://" + t.TempDir(), TierObjectBytes: 4 << 10},
	})
	f.wantResult("stream create events --local-max-age 1h", exitUsage, "add --tiered")
	f.wantResult("stream create events --tiered --local-max-size much", exitUsage, "invalid --local-max-size")
	f.wantResult("stream create events --tiered --local-max-age 1d", exitOK, "disk, tiered")
	f.wantResult("stream set events --local-max-size 1KiB", exitOK, "disk, tiered")
	f.wantResult("stream show events", exitOK, "24h0m0s, 1.0 KiB per shard")
	f.mustRun("", "pub", "events", strings.Repeat("x", 5000), "--count", "8", "--batch", "1", "--acks", "each")
	await.Poller{Timeout: testTimeout, Interval: 100 * time.Millisecond}.Until(t, "records that have left the disk", func() bool {
		return strings.Contains(f.mustRun("", "stream", "show", "events"), "KiB only in the object store")
	})
	f.wantResult("stream ls", exitOK, "tiered")
	f.wantResult("stream set events --tiered=false", exitOK, "disk, fsync")
	f.wantResult("stream show events", exitOK, "KiB only in the object store")
}
