package main

import (
	"encoding/json"
	"path/filepath"
	"strings"
	"testing"

	"felix/broker"
)

func TestBackupSummaryCountsRecords(t *testing.T) {
	for records, want := range map[string]string{
		"1":    "1 record or change in 1 lane,",
		"1200": "1,200 records and changes in 1 lane,",
	} {
		var manifest broker.BackupManifest
		if err := json.Unmarshal([]byte(`{"files":[{},{"name":"lane-0","records":`+records+`}]}`), &manifest); err != nil {
			t.Fatal(err)
		}
		if got := formatBackupManifest(&manifest); !strings.HasPrefix(got, want) {
			t.Errorf("got %q, want the prefix %q", got, want)
		}
	}
}

func TestBackupAndRestoreRejectADirectoryWithFiles(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{DataDir: t.TempDir(), Cores: 1, Log: broker.LogConfig{SegmentBytes: 1 << 20}})
	backup, used := t.TempDir(), t.TempDir()
	putFile(t, filepath.Join(used, "notes"), "text")
	f.mustRun("", "backup", backup)
	u := newUser(t, f.environ...)
	const cause, hint = "is not empty (it contains notes)\n", "use a new directory"
	wantAll(t, u.run(exitFailure, "backup %s", used), "the backup failed", cause, hint)
	wantAll(t, u.run(exitFailure, "restore %s %s", backup, used), "nothing was restored", cause, hint)
}

func TestCAIsBackedUpAndRestoredOnlyOnRequest(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{DataDir: t.TempDir(), Cores: 1, Log: broker.LogConfig{SegmentBytes: 1 << 20}})
	u := newUser(t, "FELIX_ADMIN="+f.broker.ReadyInfo().AdminSocket)
	plain, secret, keyFile := t.TempDir(), t.TempDir(), filepath.Join(t.TempDir(), "key")
	u.run(exitOK, "key create ann --role admin,operator --out %s", keyFile)
	_, _, denial := runCommand(t.Context(), f.environ, "", "backup", secret, "--include-ca", "--key-file", keyFile)
	wantAll(t, denial, "cluster.manage")
	u.run(exitOK, "backup %s", plain)
	wantAll(t, u.run(exitFailure, "restore %s --keep-ca", plain), "has no CA", "--include-ca")
	wantAll(t, u.run(exitOK, "backup %s --include-ca", secret), "in 1 lane,", "private key")
	wantAll(t, u.run(exitOK, "restore %s", secret), "without --keep-ca")
	wantAll(t, u.run(exitOK, "restore %s %s --keep-ca", secret, t.TempDir()), "The restore keeps the CA")
	if events := u.run(exitOK, "audit --all"); strings.Count(events, "request_ca_key") != 1 {
		t.Errorf("want one request for the key in the audit log:\n%s", events)
	}
}
