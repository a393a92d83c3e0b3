package datadir

import (
	"encoding/base64"
	"errors"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"felix/core/golden"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// TestGoldenFiles checks that each file under meta/ is written exactly as in testdata, and that the
// file in testdata decodes to the same value. A change of a golden file needs a new FormatVersion.
func TestGoldenFiles(t *testing.T) {
	cluster := ClusterIdentity{
		ClusterID: "abcdefghijkl", NodeID: 2, CACert: []byte("cert"), CAKey: []byte("key"),
		Secret: []byte("secret"), PreClusterCertPEM: []byte("pem"),
		OtherCACert: []byte("other"), CrossCerts: [][]byte{[]byte("cross")}, FormerCAFingerprints: []string{"SHA256:old"},
	}
	peers := map[uint16]string{1: "10.0.0.1:5100", 2: "10.0.0.2:5100"}
	secrets := &secretSet{
		Format:   FormatVersion,
		Secrets:  map[uint32][]byte{1: nil, 2: []byte("current")},
		RetireAt: map[uint32]int64{1: 1_700_000_000},
	}
	nodeKey, err := base64.StdEncoding.DecodeString(testNodeKey)
	must(t, err)
	entries := [][]byte{[]byte(`{"n":1}`), []byte(`{"n":2}`)}
	appendEntries := func(d *Dir) error {
		j, _, err := openJournalEntries(d.MetaPath(JournalFile))
		must(t, err)
		return errors.Join(j.Append(1, entries[0]), j.Append(2, entries[1]), j.Close())
	}
	secret := strings.Repeat("0123456789abcdef", 4)

	for _, test := range []struct {
		file  string
		write func(*Dir) error
		read  func(*Dir) (any, error)
		want  any
	}{{
		ClusterIdentityFile,
		func(d *Dir) error { return d.WriteClusterIdentity(cluster) },
		func(d *Dir) (any, error) { return d.ReadClusterIdentity() },
		cluster,
	}, {
		PeersFile,
		func(d *Dir) error { return d.WritePeers(peers) },
		func(d *Dir) (any, error) { return d.ReadPeers() },
		peers,
	}, {
		NodeKeyFile,
		func(d *Dir) error { return d.WriteNodeKey(nodeKey) },
		func(d *Dir) (any, error) { return d.ReadNodeKey() },
		nodeKey,
	}, {
		signingSecretsFile,
		func(d *Dir) error {
			return (&Keyring{files: &d.files, path: d.MetaPath(signingSecretsFile)}).write(secrets)
		},
		func(d *Dir) (any, error) {
			k, err := d.OpenKeyring(0, 0)
			must(t, err)
			return k.current.Load(), nil
		},
		secrets,
	}, {
		nodeIDFile,
		func(d *Dir) error { return writeChecksummed(d.MetaPath(nodeIDFile), []byte("0a1b2c3d"), 0o644) },
		func(d *Dir) (any, error) {
			identity, err := d.NodeIdentity()
			return identity.Name, err
		},
		"felix-0a1b2c3d",
	}, {
		secretFile,
		func(d *Dir) error { return writeChecksummed(d.MetaPath(secretFile), []byte(secret), 0o600) },
		func(d *Dir) (any, error) {
			identity, err := d.NodeIdentity()
			return identity.ClusterID, err
		},
		"mdlni2xtb4rq",
	}, {
		JournalFile,
		appendEntries,
		func(d *Dir) (any, error) {
			j, got, err := openJournalEntries(d.MetaPath(JournalFile))
			must(t, err)
			return got, j.Close()
		},
		entries,
	}, {
		lastRevisionFile,
		appendEntries,
		func(d *Dir) (any, error) { return d.LastCatalogRevision(), nil },
		uint64(2),
	}} {
		t.Run(test.file, func(t *testing.T) {
			writer := mustOpenDataDir(t, t.TempDir())
			defer writer.Close()
			must(t, test.write(writer))
			written, err := os.ReadFile(writer.MetaPath(test.file))
			must(t, err)
			stored := golden.Check(t, "testdata/"+test.file+".golden", written)

			path := t.TempDir()
			must(t, os.Mkdir(filepath.Join(path, "meta"), 0o700))
			must(t, os.WriteFile(filepath.Join(path, "meta", test.file), stored, 0o600))
			reader := mustOpenDataDir(t, path) // fails unless the file has FormatVersion
			defer reader.Close()
			if got, err := test.read(reader); err != nil || !reflect.DeepEqual(got, test.want) {
				t.Errorf("read %+v (%v), want %+v", got, err, test.want)
			}
		})
	}
}

// testNodeKey is a P-256 key in SEC 1 DER form that is used nowhere else.
const testNodeKey = "MHcCAQEEIA6YROilz0qxIHpiomuN44JoOwi0gI6T9CIFtwYyrMu8oAoGCCqGSM49AwEHoUQDQgAEChfE" +
	"mor+MPeSu4AfkOiNDix5ygBLDRmBUR0NwUC9Zu46wsmmU6D+nNs9+zDzUqIgLC+ADGJo1T1U0+3V4Z1YNw=="
