//go:build !nextversion

package frozen

import (
	"bytes"
	"encoding/json"
	"flag"
	"math"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker"
	"felix/broker/brokertest"
	"felix/client"
	"felix/core/compat"
	"felix/netio/memnet"
)

var freeze = flag.Bool("freeze", false, "add the archives of the newest cluster version to testdata")

// TestGenerator writes archives with this build. Without -freeze, it discards them, and only shows
// that the generator still works. It has to be a test, because only a test can create a bubble.
func TestGenerator(t *testing.T) {
	newest := compat.Supported().Max
	dir := versionDir(newest)
	if *freeze {
		if _, err := os.Stat(dir); err == nil {
			t.Fatalf("%s exists, and frozen data never changes; new data needs a new cluster version", dir)
		}
		if host, _ := os.Hostname(); host != "localhost" {
			t.Fatalf("the certificates would contain the host name %q; use the command in CONTRIBUTING.md", host)
		}
	} else if os.Getenv("FELIX_TEST_LONG") == "" {
		t.Skip("needs -freeze or FELIX_TEST_LONG=1")
	}
	archives := map[string]tree{}
	runFixture(t, standalone, func(f *fixture) { archives[standalone] = f.generateStandalone() })
	runFixture(t, cluster, func(f *fixture) { archives[cluster], archives[backup] = f.generateCluster() })
	runFixture(t, restored, func(f *fixture) { archives[restored] = f.generateRestored(archives[backup]) })
	if !*freeze || t.Failed() || len(archives) < len(archivesOf(newest)) {
		return
	}
	files := tree{}
	for name, archive := range archives {
		files[name+archiveSuffix] = pack(t, archive)
	}
	files[checksumsFile] = checksums(newest, files)
	must(t, os.Mkdir(dir, 0o755))
	for name, content := range files {
		must(t, os.WriteFile(filepath.Join(dir, name), content, 0o644))
	}
}

// writeEarlyTenant starts a standalone broker, uses all features, and turns the logs into snapshots.
func (f *fixture) writeEarlyTenant() {
	f.notes = notes{Version: compat.Supported().Max, Tenants: map[string]*tenantNotes{}}
	// A bubble starts in 2000, when the epochs of streams would all be zero.
	memnet.Advance(time.Until(time.Date(2026, 12, 1, 0, 0, 0, 0, time.UTC)))
	// A restart with fewer cores removes a lane.
	f.cores++
	f.start("a")
	f.stopAll()
	f.cores--
	f.start("a")
	s := f.createTenant("early")

	// Shards save their state when their lane has grown by 16 MiB.
	s.create("filler", client.StreamOptions{Shards: uint32(f.cores)})
	for i := range 80 * f.cores {
		s.publish("filler", string(make([]byte, 512<<10)), client.ToShard(uint32(i%f.cores)))
	}
	f.must(s.client.DeleteStream(f.ctx, "filler"))
	for attempt := 0; !f.hasCatalogSnapshot(); attempt++ {
		if attempt == 1000 {
			f.t.Fatal("the catalog's journal is never replaced by a snapshot")
		}
		f.request("POST /v1/tenants", `{"tenant_id": "filler", "display_name": %q}`, text(256))
		f.request("DELETE /v1/tenants/filler", "")
		memnet.Advance(50 * time.Millisecond) // a snapshot saves nothing until the audit events are flushed
	}
	f.purgeStorage()
	f.request("POST /v1/cluster/rotate-secret", "{}")
	f.backUpToBucket()
}

func (f *fixture) hasCatalogSnapshot() bool {
	journal, err := os.ReadFile(filepath.Join(f.root, "a", "meta", "catalog.journal"))
	f.must(err)
	return bytes.Contains(journal, []byte(`"op":"snapshot"`))
}

func (f *fixture) generateStandalone() tree {
	f.writeEarlyTenant()
	s := f.createTenant("late")
	memnet.Advance(time.Second)
	s.startMove("records")
	files := f.capture(f.root)
	if !f.isMoving() {
		f.t.Fatal("the move has ended before the crash")
	}

	// Only the first block of the last write reaches the disk.
	const marker = "this record is torn"
	s.publish("moved", marker+text(3*blockBytes))
	for name, content := range f.capture(f.root) {
		if at := bytes.Index(content, []byte(marker)); at >= 0 {
			at -= at % blockBytes
			copy(files[name][at:], content[at:at+blockBytes])
		}
	}
	return files
}

func (f *fixture) join(name string) {
	token, err := f.brokers["a"].Invite()
	f.must(err)
	config := f.config(name)
	config.Cluster.Join = f.secretFile(token)
	b, err := brokertest.Start(f.ctx, config)
	f.must(err)
	f.brokers[name] = b
	f.awaitStable()
}

func (f *fixture) generateCluster() (directories, backupFiles tree) {
	f.writeEarlyTenant()
	for _, name := range []string{"b", "d", "c"} {
		f.join(name)
	}
	f.request("POST /v1/nodes/d/deregister", "")
	eventually(f.t, "d is removed", func() bool { return len(f.brokers["a"].ClusterReport().Nodes) == 3 })
	f.stop("d")
	f.must(os.RemoveAll(filepath.Join(f.root, "d")))
	f.request("POST /v1/cluster/rotate-ca", "")
	eventually(f.t, "the CA is rotated", func() bool {
		return f.request("GET /v1/cluster/ca", "")["phase"] == "done"
	})
	// Broker b will serve data of the early tenant that it has received as a snapshot.
	f.request("POST /v1/cluster/lanes/0/move", `{"node": "b"}`)
	f.awaitStable()
	s := f.createTenant("late")
	f.request("POST /v1/cluster/replication-factor", `{"replication_factor": 5}`)
	f.request("POST /v1/placement/pause", "")
	f.awaitStable()

	f.backUpToBucket()
	var stream bytes.Buffer
	f.must(f.brokers["a"].Backup(f.ctx, &stream, broker.WithCA()))
	dir := f.t.TempDir()
	f.must(errorOf(broker.SaveBackup(filepath.Join(dir, backup), &stream)))
	backupFiles = f.capture(dir)

	s.noteResponse("/v1/cluster/ca")
	s.noteResponse("/v1/cluster", "revision", "version", "stable", "next_step", "lanes", "faults",
		"unreachable_ms", "leader_count", "replica_count", "note")
	f.stop("c")
	s.publishKeys("grown", "abcd")
	s.noteRecords("grown", 13)
	return f.capture(f.root), backupFiles
}

// generateRestored restores a backup from its bucket, and runs the broker until the gaps are in the logs and the store.
func (f *fixture) generateRestored(backupFiles tree) tree {
	for name, content := range backupFiles {
		if key, isObject := strings.CutPrefix(name, bucketDir+"/"); isObject {
			f.must(f.store.Put(f.ctx, key, content))
		}
	}
	f.must(json.Unmarshal(backupFiles[notesFile], &f.notes))
	memnet.Advance(time.Until(f.notes.Time) + time.Second)
	f.restoreFromBucket()
	f.start("a")
	memnet.Advance(15 * time.Second)
	contents := f.request("GET /v1/tenants/late/namespaces/default/streams/tiered", "")["contents"].(object)
	if contents["bytes"] != 0.0 || contents["next_offset"].(float64) < minRestoreGap {
		f.t.Errorf("the gap of the tiered stream is not in the store: %v", contents)
	}
	return f.capture(f.root)
}

// capture returns the notes, the objects, and the files in dir as a crash of the brokers would leave them.
func (f *fixture) capture(dir string) tree {
	synctest.Wait()
	files := readTree(f.t, dir)
	for _, key := range f.store.Keys("") {
		object, err := f.store.Get(f.ctx, key, 0, math.MaxInt32)
		f.must(err)
		files[bucketDir+"/"+key] = object
	}
	f.notes.Time = time.Now().UTC()
	f.notes.CA = string(f.brokers["a"].CertificatePEM())
	encoded, err := json.MarshalIndent(f.notes, "", "\t")
	f.must(err)
	files[notesFile] = encoded
	testName, _, _ := strings.Cut(f.t.Name(), "/") // part of every temporary path
	for name, content := range files {
		if bytes.Contains(content, []byte(testName)) {
			f.t.Errorf("%s contains a path of this machine", name)
		}
	}
	return files
}
