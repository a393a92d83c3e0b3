package broker

import (
	"bytes"
	"fmt"
	"strings"
	"testing"

	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
	"felix/client"
	"felix/netio/memnet"
)

// setPassword creates the user alice on broker a, or changes her password.
func (f *testCluster) setPassword(password string) error {
	credentials, err := auth.SaltPassword(password)
	f.must(err)
	change := rbac.Change{User: &rbac.User{Name: "alice", Credentials: credentials}}
	return errorOf(f.brokers["a"].catalog.Access.Change(f.ctx, rbac.Identity{Root: true}, DefaultName, change))
}

func (f *testCluster) newBackupKeyFile() string { return f.writeTempFile(strings.Repeat("k", 32)) }

func TestFullBackupWithPasswordsNeedsADecision(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newTestCluster(t, "a")
		var sent bytes.Buffer
		err := f.brokers["a"].Backup(f.ctx, writerFunc(func(frame []byte) (int, error) {
			if sent.Len() == 0 { // The first user appears during the backup.
				f.must(f.setPassword("secret"))
			}
			return sent.Write(frame)
		}))
		f.wantError(err, "backup_key_file", "--without-passwords")
		f.wantError(f.brokers["a"].Backup(f.ctx, &sent), "backup_key_file", "--without-passwords")

		f.stop("a")
		f.config("a").BackupKeyFile = "off"
		f.restart("a")
		_, notes := f.startRestored(f.saveBackupOf("a"))
		f.wantError(fmt.Errorf("%s", notes), "without passwords")
	})
}

func TestUserWithABucketNeedsADecision(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newRestoreFixture(t, storetest.Memory(t))
		f.addNodes("a")
		f.wantError(f.setPassword("secret"), "backup_key_file", "off")

		f.stop("a")
		keyFile := f.newBackupKeyFile()
		f.config("a").BackupKeyFile = keyFile
		f.restart("a")
		f.must(f.setPassword("secret"))
		grant := rbac.Change{RoleBinding: &rbac.RoleBinding{User: "user:alice", Role: "role:admin"}}
		f.must(errorOf(f.brokers["a"].catalog.Access.Change(f.ctx, rbac.Identity{Root: true}, DefaultName, grant)))
		f.must(f.brokers["a"].CreateStream(f.ctx, StreamConfig{Name: "orders", Durable: true}))
		f.takePoint()

		g := newTestCluster(t)
		data := g.config("a").DataDir
		f.wantError(errorOf(Restore(f.ctx, f.store.URL(), data)), "--backup-key-file", "--without-passwords")
		f.must(errorOf(Restore(f.ctx, f.store.URL(), data, WithBackupKeyFile(keyFile))))
		g.restart("a")
		g.dial("a", client.WithPassword("alice", "secret"))
	})
}

func TestBucketWithUsersNeedsADecision(t *testing.T) {
	t.Parallel()
	for _, names := range [][]string{{"a"}, {"a", "b", "c"}} {
		memnet.Run(t, fmt.Sprint(len(names), " brokers"), func(t *testing.T) {
			f := newTestCluster(t, names...)
			f.must(f.setPassword("secret"))
			f.stop("a")
			f.config("a").ObjectStore.URL = storetest.Memory(t).URL()
			for _, decision := range []string{f.newBackupKeyFile(), "off"} {
				f.config("a").BackupKeyFile = ""
				f.wantError(f.start("a"), "backup_key_file", "off")
				f.config("a").BackupKeyFile = decision
				f.restart("a")
				f.stop("a")
			}
		})
	}
}

func TestBrokerWithoutTheBackupKeyOfItsClusterIsReported(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newRestoreFixture(t, storetest.Memory(t))
		f.config("a").BackupKeyFile = f.newBackupKeyFile()
		f.addNodes("a", "b")
		f.must(f.setPassword("secret"))
		f.awaitLog("code=backup-key-missing")
	})
}
