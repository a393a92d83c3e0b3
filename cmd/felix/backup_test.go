package main

import (
	"encoding/json"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/api"
	"felix/core/await"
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

func TestBackupWithoutTieredRecordsIsNeverIntact(t *testing.T) {
	t.Parallel()
	config := broker.Config{DataDir: t.TempDir(), Cores: 1, Log: broker.LogConfig{SegmentBytes: 1 << 20}}
	config.ObjectStore = broker.ObjectStoreConfig{URL: "file://" + t.TempDir(), TierUploadAfter: time.Millisecond}
	f := newFixture(t, config)
	u := newUser(t, f.environ...)
	u.run(exitOK, "stream create events --shards 1 --tiered --local-max-age 1s")
	f.mustRun("a\nbb\nccc\n", "pub", "events")
	await.Poller{Timeout: testTimeout, Interval: 50 * time.Millisecond}.Until(t, "tiered records", func() bool {
		var stream api.Stream
		output := f.mustRun("", "stream", "show", "events", "-o", "json")
		return json.Unmarshal([]byte(output), &stream) == nil && stream.Contents.TieredBytes > 0
	})
	whole, partial := t.TempDir(), t.TempDir()
	u.run(exitOK, "backup %s", whole)
	wantAll(t, u.run(exitOK, "restore %s", whole), "is intact")
	wantAll(t, u.run(exitOK, "backup %s --without-tiered", partial), "excludes", "tiered record")
	for _, data := range []string{"", t.TempDir()} {
		output := u.run(exitFailure, "restore %s %s", partial, data)
		if !strings.Contains(output, "lacks") || strings.Contains(output, "intact") {
			t.Errorf("the output for the directory %q is:\n%s", data, output)
		}
	}
}

func TestCommandsAskWhatBackupsDoWithPasswords(t *testing.T) {
	t.Parallel()
	start := func(url, keyFile string) (_ user, creation string) {
		config := broker.Config{DataDir: t.TempDir(), Cores: 1, Log: broker.LogConfig{SegmentBytes: 1 << 20}}
		config.ObjectStore.URL, config.BackupKeyFile = url, keyFile
		u := newUser(t, "FELIX_ADMIN="+newFixture(t, config).broker.ReadyInfo().AdminSocket)
		_, _, creation = runCommand(t.Context(), u.environ, "secret", "user", "set", "ann")
		return u, creation
	}
	_, creation := start("file://"+t.TempDir(), "")
	wantAll(t, creation, "backup_key_file", "--backup-key-file off")

	u, _ := start("", "")
	plain := t.TempDir()
	wantAll(t, u.run(exitFailure, "backup %s", plain), "backup_key_file", "--without-passwords")
	u.run(exitOK, "backup %s --without-passwords", plain)
	wantAll(t, u.run(exitOK, "restore %s", plain), "has all records, but no passwords")

	keyFile, encrypted := filepath.Join(t.TempDir(), "key"), t.TempDir()
	putFile(t, keyFile, strings.Repeat("k", 32))
	u, _ = start("", keyFile)
	u.run(exitOK, "backup %s", encrypted)
	wantAll(t, u.run(exitFailure, "restore %s %s", encrypted, t.TempDir()), "nothing was restored", "--backup-key-file")
	wantAll(t, u.run(exitOK, "restore %s %s --without-passwords", encrypted, t.TempDir()), "without passwords")
	wantAll(t, u.run(exitOK, "restore %s %s --backup-key-file %s", encrypted, t.TempDir(), keyFile),
		"--backup-key-file "+keyFile)
}
