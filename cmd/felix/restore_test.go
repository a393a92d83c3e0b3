package main

import (
	"strings"
	"testing"

	"felix/broker"
)

func TestListedTimesSelectTheirRestorePoints(t *testing.T) {
	t.Parallel()
	url := "file://" + t.TempDir()
	config := broker.Config{DataDir: t.TempDir(), Cores: 1, Log: broker.LogConfig{SegmentBytes: 1 << 20}}
	config.ObjectStore.URL = url
	f := newFixture(t, config)
	for range 2 {
		f.mustRun("", "pub", "orders", "hello")
		f.mustRun("", "bucket", "backup")
	}
	u := newUser(t)
	_, rows, _ := strings.Cut(u.run(exitOK, "restore %s --list", url), "\n")
	if strings.Count(rows, "\n") < 2 {
		t.Fatalf("the list has fewer than two points:\n%s", rows)
	}
	for row := range strings.Lines(rows) {
		at := strings.Fields(row)[0]
		wantAll(t, u.run(exitOK, "restore %s --at %s", url, at), "is intact", "complete up to "+at)
	}
	wantAll(t, u.run(exitFailure, "restore %s --at -1h", url), "before the oldest restore point", "--list")
	wantAll(t, u.run(exitOK, "restore %s %s", url, t.TempDir()), "--object-store", "felix bucket take-over",
		"felix storage resume-retention")
	wantAll(t, u.run(exitOK, "restore %s %s --take-over --force", url, t.TempDir()), "It owns the prefix")
}

func TestRestoreRejectsInvalidArguments(t *testing.T) {
	t.Parallel()
	u := newUser(t)
	for _, flags := range []string{
		"--list data", "--list --at -1m", "--list --incomplete", "--force", "--at yesterday", "--at=",
	} {
		u.run(exitUsage, "restore file:///absent %s", flags)
	}
	for args, want := range map[string]string{
		"file:///absent --take-over":    "specify a data directory",
		"file:///absent --keep-ca":      "has no CA",
		"monday --at -1m":               "not the URL",
		"monday --incomplete":           "not the URL",
		"s3://ann:hunter2@bucket/felix": "credentials",
	} {
		if got := u.run(exitFailure, "restore %s", args); !strings.Contains(got, want) || strings.Contains(got, "hunter2") {
			t.Errorf("%s: got %q, want %q", args, got, want)
		}
	}
}

func TestFullBackupReportsExcludedRecords(t *testing.T) {
	m := &broker.BackupManifest{Files: []broker.BackupFile{{TieredRecords: 3}, {TieredRecords: 4}}}
	wantAll(t, describeExcludedRecords(m), "excludes 7 tiered records")
}
