package broker

import (
	"bytes"
	"encoding/base64"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"felix/broker/internal/catalog"
	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
	"felix/client"
)

func TestBackupsHavePasswordsOnlyUnderTheirKey(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t)
	keyFile, otherKeyFile := filepath.Join(t.TempDir(), "key"), filepath.Join(t.TempDir(), "key")
	key := bytes.Repeat([]byte("k"), 32)
	f.must(os.WriteFile(keyFile, key, 0o600))
	f.must(os.WriteFile(otherKeyFile, bytes.ToUpper(key), 0o600))
	f.config("a").BackupKeyFile = keyFile
	f.addNodes("a")
	b := f.brokers["a"]
	credentials, err := auth.SaltPassword("secret")
	f.must(err)
	for _, change := range []rbac.Change{
		{User: &rbac.User{Name: "alice", Credentials: credentials}},
		{RoleBinding: &rbac.RoleBinding{User: "user:alice", Role: "role:admin"}},
	} {
		f.must(errorOf(b.catalog.Access.Change(f.ctx, rbac.Identity{Root: true}, DefaultName, change)))
	}
	var stream bytes.Buffer
	f.must(b.Backup(f.ctx, &stream))
	for mechanism, c := range credentials {
		for _, secret := range [][]byte{c.StoredKey, c.ServerKey} {
			if bytes.Contains(stream.Bytes(), base64.StdEncoding.AppendEncode(nil, secret)) {
				t.Errorf("the backup has a key of %s", mechanism)
			}
		}
	}
	dir := t.TempDir()
	f.must(errorOf(SaveBackup(dir, &stream)))
	f.wantError(errorOf(Restore(f.ctx, dir, "", WithBackupKeyFile(otherKeyFile))), "another key")

	for name, file := range map[string]string{"b": keyFile, "c": ""} {
		option := WithBackupKeyFile(file)
		if file == "" {
			option = WithoutRestoredPasswords()
		}
		result, err := Restore(f.ctx, dir, f.config(name).DataDir, option)
		f.must(err)
		f.restart(name)
		restored := f.brokers[name]
		c, err := client.Dial(f.ctx, restored.Addr().String(),
			client.WithCAFile(restored.CAFile()), client.WithPassword("alice", "secret"))
		if err == nil {
			c.Close()
		}
		hasNote := strings.Contains(strings.Join(result.Notes, " "), "without passwords")
		if hasKey := file != ""; (err == nil) != hasKey || hasNote == hasKey {
			t.Errorf("with the key %q, the login has the error %v, and the notes are %q", file, err, result.Notes)
		}
	}

	recording := b.catalog.Record(0)
	defer recording.Stop()
	snapshot, err := recording.Snapshot(f.ctx, recording.Revision())
	f.must(err)
	forged := bytes.ReplaceAll(snapshot, []byte("user:alice"), []byte("user:mallory"))
	f.wantError(errorOf(catalog.DecryptPasswords(forged, key)), "was changed")

	decoySecret := b.auth.keyring.DecoySecret()
	f.must(b.auth.rotateSigningSecret(f.ctx, true))
	if len(decoySecret) == 0 || !bytes.Equal(decoySecret, b.auth.keyring.DecoySecret()) {
		t.Error("a rotation has changed the salts of unknown users")
	}
}
