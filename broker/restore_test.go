package broker

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"felix/broker/api"
	"felix/broker/internal/backup"
	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/membership"
	"felix/client"
	"felix/core/compat"
	"felix/core/golden"
	"felix/netio/memnet"
	"felix/replicate/placement"
)

// saveBackupOf returns the directory of a new backup from the named broker.
func (f *testCluster) saveBackupOf(name string, options ...BackupOption) string {
	f.t.Helper()
	var sent bytes.Buffer
	f.must(f.brokers[name].Backup(f.ctx, &sent, options...))
	dir := f.t.TempDir()
	f.must(errorOf(SaveBackup(dir, &sent)))
	return dir
}

// startRestored restores a backup as broker a of another cluster on the same host, and returns the restore's notes.
func (f *testCluster) startRestored(saved string, options ...RestoreOption) (g *testCluster, notes string) {
	f.t.Helper()
	g = newTestCluster(f.t)
	g.host = f.host
	result, err := Restore(f.ctx, saved, g.config("a").DataDir, options...)
	f.must(err)
	g.addNodes("a")
	return g, strings.Join(result.Notes, "\n")
}

// connectTrusting connects to a broker with the given CA file and disconnects.
func (f *testCluster) connectTrusting(name, caFile string) error {
	c, err := client.Dial(f.ctx, f.brokers[name].Addr().String(), client.WithCAFile(caFile))
	if err == nil {
		c.Close()
	}
	return err
}

func (f *testCluster) editManifest(saved string, edit func(manifest map[string]any)) {
	path := filepath.Join(saved, backup.ManifestFile)
	text, err := os.ReadFile(path)
	f.must(err)
	var manifest map[string]any
	f.must(json.Unmarshal(text, &manifest))
	edit(manifest)
	text, err = json.Marshal(manifest)
	f.must(err)
	f.must(os.WriteFile(path, text, 0o600))
}

// wantRestoreRejected checks that a restore fails without creating its data directory.
func (f *testCluster) wantRestoreRejected(saved string, supported compat.Range, words ...string) {
	f.t.Helper()
	data := filepath.Join(f.t.TempDir(), "data")
	f.wantError(errorOf(restoreBackup(f.ctx, saved, data, supported, restoreOptions{})), words...)
	if _, err := os.Stat(data); !errors.Is(err, fs.ErrNotExist) {
		f.t.Errorf("the data directory was created (%v)", err)
	}
}

func TestRestoreKeepsClusterSettings(t *testing.T) { memnet.Test(t, testRestoreKeepsClusterSettings) }

func testRestoreKeepsClusterSettings(t *testing.T) {
	f := newTestCluster(t, "a", "b", "c")
	f.publishRange(f.dial("a"), 0, 5)
	f.moveLeadersTo("b")
	f.must(f.call("a", "", http.MethodPost, "/v1/placement/pause", nil, nil))
	factor := api.ReplicationFactorRequest{ReplicationFactor: 5}
	f.must(f.call("a", "", http.MethodPost, "/v1/cluster/replication-factor", factor, nil))
	f.must(f.call("a", "", http.MethodPost, "/v1/nodes/c/drain", nil, nil))
	f, notes := f.startRestored(f.saveBackupOf("b"))
	f.wantError(errors.New(notes), "factor 5", "stays paused", "drain of c", "b as the leader of lane")

	f.stop("a")
	f.config("a").Cores = 4 // adds a lane, and therefore another set_lanes entry
	f.addNodes("a")
	f, notes = f.startRestored(f.saveBackupOf("a"))
	f.wantError(errors.New(notes), "factor 5", "stays paused")

	f.addNodes("b", "c")
	layout := f.brokers["c"].catalog.Layout()
	if !layout.IsPaused() || layout.ReplicationFactor() != 5 {
		t.Errorf("the new cluster has paused = %v and factor %d", layout.IsPaused(), layout.ReplicationFactor())
	}
	f.stop("a")
	f.wantRecords(f.dial("b"), 5) // the pause has not prevented replication

	f.must(f.start("a"))
	f.awaitStable()
	f.must(f.call("a", "", http.MethodPost, "/v1/placement/resume", nil, nil))
	f.awaitStable()
	if _, notes := f.startRestored(f.saveBackupOf("a")); strings.Contains(notes, "paused") {
		t.Errorf("a restore has revived the pause: %s", notes)
	}
}

func TestRestoreConsidersEveryLayoutField(t *testing.T) {
	kept := []string{"Lanes", "RemovedLanes", "Paused", "Factor", "ActiveVersion"}
	dropped := []string{"ClusterID", "Nodes", "RequiredVersion", "TokenSecrets", "AuditedRevision", "CARotation"}
	for _, field := range reflect.VisibleFields(reflect.TypeFor[placement.Layout]()) {
		if !slices.Contains(kept, field.Name) && !slices.Contains(dropped, field.Name) {
			t.Errorf("decide whether catalog.RestoreStandalone keeps Layout.%s, and update "+
				"docs/operations/backup/take.md", field.Name)
		}
	}
}

func TestRestoreKeepsCA(t *testing.T) {
	for _, source := range []string{"standalone", "cluster", "rotated"} {
		memnet.Run(t, source, func(t *testing.T) {
			f := newTestCluster(t, "a")
			f.publishRange(f.dial("a"), 0, 1)
			currentFile := func() string { return f.writeTempFile(string(f.brokers["a"].CertificatePEM())) }
			caFiles := []string{currentFile()}
			if source != "standalone" {
				f.addNodes("b")
				caFiles = append(caFiles, currentFile())
			}
			if source == "rotated" {
				f.stop("b")
				f.must(errorOf(f.brokers["a"].membership.RotateCA(f.ctx)))
				f.wantError(f.brokers["a"].Backup(f.ctx, io.Discard, WithCA()), "is being rotated")
				f.must(f.start("b"))
				f.awaitRotation("the rotation ends", func(s api.CAStatus) bool { return s.Phase == api.CAPhaseDone })
				f.awaitStable()
				caFiles[0] = currentFile() // the rotation has discarded the standalone certificate
			}
			f.wantError(errorOf(Restore(f.ctx, f.saveBackupOf("a"), "", WithRestoreCA())), "has no CA")
			saved := f.saveBackupOf("a", WithCA())
			g, _ := f.startRestored(saved)
			f.wantError(g.connectTrusting("a", caFiles[0]), "certificate")

			wantTrusted := func() {
				t.Helper()
				for name := range g.brokers {
					for _, file := range caFiles {
						g.must(g.connectTrusting(name, file))
					}
				}
			}
			g, _ = f.startRestored(saved, WithRestoreCA())
			g.stop("a")
			g.addNodes("a")
			wantTrusted()
			g, _ = f.startRestored(g.saveBackupOf("a", WithCA()), WithRestoreCA())
			keyFile := filepath.Join(g.config("a").DataDir, "tls", "restored-ca")
			for _, file := range []string{keyFile, filepath.Join(saved, backup.CAFile)} {
				if info, err := os.Stat(file); err != nil || info.Mode() != 0o600 {
					t.Errorf("%s is not private: %v, %v", file, info, err)
				}
			}
			g.addNodes("b", "c")
			wantTrusted()
			if _, err := os.Stat(keyFile); err == nil {
				t.Error("a cluster member still has the restored key, which would outlast a rotation")
			}
		})
	}
}

func TestRestoredCADoesNotAdmitOldMembers(t *testing.T) {
	memnet.Test(t, testRestoredCADoesNotAdmitOldMembers)
}

func testRestoredCADoesNotAdmitOldMembers(t *testing.T) {
	f := newTestCluster(t, "a", "b")
	caFile := f.writeTempFile(string(f.brokers["a"].CertificatePEM()))
	saved, token := f.saveBackupOf("b", WithCA()), f.invite()
	old := f.brokers["a"].membership.Identity()
	g := newTestCluster(t) // the standalone certificate does not cover its host
	g.config("a").Cluster.Listen = f.brokers["a"].membership.PeerAddr()
	f.stop("a")
	g.must(errorOf(Restore(g.ctx, saved, g.config("a").DataDir, WithRestoreCA())))
	g.addNodes("a")
	g.must(g.connectTrusting("a", caFile))
	g.addNodes("b")
	g.must(g.connectTrusting("b", caFile))

	f.awaitLog("has the data of cluster " + old.ClusterID) // the old b has dialled the new a
	g.wantError(g.join("c", token), "token has expired")
	g.awaitStable()
	if bytes.Equal(g.brokers["a"].membership.Identity().Secret, old.Secret) {
		t.Error("the new cluster has the old secret")
	}

	encoded, err := g.brokers["a"].membership.ExportCA()
	g.must(err)
	g.wantError(errorOf(membership.ImportCA(encoded, g.brokers["a"].config.Now().AddDate(6, 0, 0))), "expired")
}

func TestRestoreKeepsClusterVersion(t *testing.T) { memnet.Test(t, testRestoreKeepsClusterVersion) }

func testRestoreKeepsClusterVersion(t *testing.T) {
	this, next := catalog.ThisBuild(), catalog.NextBuild()
	restoreWith := func(build catalog.Build, saved string, want compat.Version) *testCluster {
		t.Helper()
		g := newTestCluster(t)
		result, err := restoreBackup(g.ctx, saved, g.config("a").DataDir, build.Versions, restoreOptions{})
		g.must(err)
		g.config("a").build = &build
		g.addNodes("a")
		g.wantRecords(g.dial("a"), 3)
		if got := g.brokers["a"].catalog.Version(); got != compat.Finalized(want) || result.ClusterVersion != int(want) {
			t.Errorf("the backup has version %d and the broker %+v, want %d", result.ClusterVersion, got, want)
		}
		err = datadir.CheckVersion(g.config("a").DataDir, this.Versions)
		if (err == nil) != (want == this.Versions.Max) {
			t.Errorf("version %d: the older build's check of the directory returned %v", want, err)
		}
		return g
	}
	f := newTestCluster(t, "a")
	f.publishRange(f.dial("a"), 0, 3)
	f.config("b").build = &next
	f.addNodes("b")
	mixed := f.saveBackupOf("b")
	restoreWith(this, mixed, this.Versions.Max)
	restoreWith(next, mixed, this.Versions.Max)
	f.wantRestoreRejected(mixed, compat.Range{Min: next.Versions.Max, Max: next.Versions.Max}, "one release at a time")

	// The finalization cannot end while b is stopped.
	f.stop("a")
	f.config("a").build = &next
	f.must(f.start("a"))
	f.awaitStable()
	f.stop("b")
	f.must(f.runCommand(func(*placement.View, string) (*placement.Step, error) {
		return &placement.Step{Layout: placement.Layout{RequiredVersion: next.Versions.Max}}, nil
	}, ""))
	finalizing := f.saveBackupOf("a")
	restoreWith(this, finalizing, this.Versions.Max)
	restoreWith(next, finalizing, this.Versions.Max)

	f.must(f.start("b"))
	f.await("the version is active", func() bool { return f.brokers["a"].catalog.Version().Active == next.Versions.Max })
	finalized := f.saveBackupOf("a")
	standalone := restoreWith(next, finalized, next.Versions.Max).saveBackupOf("a")
	for _, saved := range []string{finalized, standalone} {
		f.wantRestoreRejected(saved, this.Versions, saved, "install a newer release")
		f.editManifest(saved, func(m map[string]any) {
			if m["cluster_version"] != float64(next.Versions.Max) {
				t.Errorf("the manifest has version %v", m["cluster_version"])
			}
			delete(m, "cluster_version")
		})
		f.wantRestoreRejected(saved, this.Versions, saved, "install a newer release")
	}
}

func TestRestoreSkipsOnlyOptionalAdditions(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a")
	f.publishRange(f.dial("a"), 0, 3)
	const optional, required = 200, 100
	// extended returns a backup stream with a new file, and with a new frame after each frame of the other files.
	extended := func(addedKind byte) io.Reader {
		var sent, out bytes.Buffer
		f.must(f.brokers["a"].Backup(f.ctx, &sent))
		f.must(backup.WriteSingleFrameFile(&out, "later", addedKind, []byte("later")))
		f.must(backup.ForEachFrame(&sent, func(kind byte, body []byte) error {
			return errors.Join(backup.WriteFrame(&out, addedKind, []byte("later")), backup.WriteFrame(&out, kind, body))
		}))
		return &out
	}
	saved := t.TempDir()
	f.wantError(errorOf(SaveBackup(saved, extended(required))), "unknown kind 100")
	f.must(errorOf(SaveBackup(saved, extended(optional))))
	f.editManifest(saved, func(m map[string]any) { m["later"] = true })
	g, _ := f.startRestored(saved)
	g.wantRecords(g.dial("a"), 3)

	frame := []byte{required, 0, 0, 0, 0}
	f.must(os.WriteFile(filepath.Join(saved, "later"), frame, 0o600))
	f.editManifest(saved, func(m map[string]any) {
		m["files"].([]any)[0] = BackupFile{Name: "later", SHA256: fmt.Sprintf("%x", sha256.Sum256(frame))}
	})
	f.wantRestoreRejected(saved, compat.Supported(), "unknown kind 100")
	for _, format := range []int{backup.FormatVersion - 1, backup.FormatVersion + 1} {
		f.editManifest(saved, func(m map[string]any) { m["format"] = format })
		f.wantRestoreRejected(saved, compat.Supported(), fmt.Sprint("has format ", format))
	}
}

func TestBackupCAMatchesGoldenFile(t *testing.T) {
	body, _ := json.Marshal(datadir.PortableCA{
		CACert: []byte("cert"), CAKey: []byte("key"), CrossCerts: [][]byte{[]byte("cross")}, PreClusterCertPEM: []byte("pem"),
	})
	var encoded bytes.Buffer
	backup.WriteSingleFrameFile(&encoded, backup.CAFile, backup.FrameCA, body)
	golden.Check(t, "testdata/backup_ca.bin", encoded.Bytes())
}
