package frozen

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"testing"
	"time"

	"felix/broker"
	"felix/core/compat"
	"felix/netio/memnet"
	"felix/wal"
)

// A feature is something that a broker stores.
type feature struct {
	since compat.Version // the first version whose archives contain the feature
	// write uses the feature in a new tenant.
	write func(*tenant)
	// check runs once in each round. It is nil if the notes of write cover the feature.
	check func(*tenant)
}

// features lists everything in the archives. A check must keep accepting the data of earlier
// versions, so add an entry instead of extending an existing entry.
var features = []feature{
	{14, writeQuota, nil},
	{16, writeTieredStream, checkTieredStream},
	{14, writeRecords, nil},
	{14, writeCodecs, nil},
	{14, writeStreamSettings, nil},
	{14, writeRetention, checkRetention},
	{14, writeCompactedStream, nil},
	{21, writeExpiredTombstone, nil},
	{14, writeGrowth, nil},
	{17, writeWideStream, checkWideStream},
	{14, writeMove, nil},
	{14, writeDeletions, checkDeletions},
	{14, writeMessageIDs, checkMessageIDs},
	{14, writeNativeProducer, checkNativeProducer},
	{14, writeCommits, checkCommits},
	{14, writeCache, checkCache},
	{14, writeWorkQueue, checkWorkQueue},
	{14, writePolledLease, checkPolledLease},
	{14, writeDelays, checkDelays},
	{14, writeKeyOrder, checkKeyOrder},
	{14, writeLostJobs, checkLostJobs},
	{14, writeNamedSubscription, checkNamedSubscription},
	{14, writeKafkaTopic, checkKafkaTopic},
	{17, writeSettingTexts, checkSettingTexts},
	{14, writeKafkaProducer, checkKafkaProducer},
	{14, writeKafkaGroups, checkKafkaGroups},
	{21, writeSubgroups, checkSubgroups},
	{15, writeTransactionSettings, nil},
	{15, writeNativeTransaction, checkNativeTransaction},
	{15, writeKafkaTransactions, checkKafkaTransactions},
	{17, writeUsersAndACLs, checkUsersAndACLs},
	{20, writeIdentityQuotas, nil},
	{17, writeShareGroup, checkShareGroup},
	{14, writeKeys, checkKeys},
	{14, writeTokens, checkTokens},
	{14, writeAudit, checkAudit},
	{14, writeListings, nil},
}

// The first versions whose archives have an object store, encrypted passwords in the backup, and a restored directory.
const (
	firstWithBucket          compat.Version = 16
	firstWithSealedPasswords compat.Version = 20
	firstWithGaps            compat.Version = 21
)

const (
	// betweenRounds is a TTL, delay or lease that ends after the first round and before the second.
	betweenRounds = time.Hour
	// afterRounds is a duration that outlasts both rounds.
	afterRounds = 24 * time.Hour
)

func TestEveryVersionHasUnchangedData(t *testing.T) {
	for v := compat.First; v <= compat.Supported().Max; v++ {
		if _, err := os.Stat(versionDir(v)); err != nil {
			t.Fatalf(`cluster version %d has no frozen data: %v; see "Frozen data" in CONTRIBUTING.md`, v, err)
		}
		files := readTree(t, versionDir(v))
		if !bytes.Equal(checksums(v, files), files[checksumsFile]) {
			t.Errorf("the archives in %s differ from their checksums; restore them with git", versionDir(v))
		}
	}
}

func TestFrozenData(t *testing.T) {
	for v := compat.First; v <= compat.Supported().Max; v++ {
		t.Run(fmt.Sprint("v", v), func(t *testing.T) {
			for _, archive := range archivesOf(v) {
				runFixture(t, archive, func(f *fixture) { f.checkArchive(v, (*fixture).restoreFromDirectory) })
			}
			if v >= firstWithBucket && !testing.Short() {
				t.Run("continuous", func(t *testing.T) {
					runFixture(t, backup, func(f *fixture) { f.checkArchive(v, (*fixture).restoreFromBucket) })
				})
			}
		})
	}
}

func (f *fixture) restoreFromDirectory() {
	source, data := filepath.Join(f.root, backup), filepath.Join(f.root, "a")
	f.must(errorOf(broker.Restore(f.ctx, source, data, broker.WithRestoreCA(), f.backupKeyOption())))
}

// checkArchive runs both rounds. It calls restore if the archive is a backup.
func (f *fixture) checkArchive(v compat.Version, restore func(*fixture)) {
	unpack(f.t, v, f.archive, func(name string, content []byte) {
		if name == notesFile {
			f.must(json.Unmarshal(content, &f.notes))
		} else {
			writeSparse(f.t, filepath.Join(f.root, name), content)
		}
	})
	if f.notes.Version != v || len(f.notes.Tenants) == 0 {
		f.t.Fatalf("the notes have version %d and %d tenants", f.notes.Version, len(f.notes.Tenants))
	}
	memnet.Advance(time.Until(f.notes.Time) + time.Second)
	f.loadBucket()
	names := []string{"a"}
	switch f.archive {
	case standalone:
		if torn := f.verifyLanes(); torn != 1 {
			f.t.Errorf("%d lanes have a torn write, want 1", torn)
		}
	case cluster:
		names = []string{"a", "b", "c"}
		f.verifyLanes()
	case backup:
		restore(f)
	case restored:
		f.verifyLanes()
		f.archive = backup // The checks expect the effects of a restore.
		f.notes.CA = ""    // A broker without a CA has a development certificate.
	}

	f.start(names...)
	f.checkVersion()
	if isPaused := f.request("GET /v1/storage", "")["retention_paused"] == true; isPaused != (f.archive == backup) {
		f.t.Errorf("retention is paused: %v", isPaused)
	}
	if f.archive == backup {
		f.request("POST /v1/storage/resume-retention", "")
	}
	f.checkRound()
	f.request("POST /v1/tenants", `{"tenant_id": "added"}`)
	f.purgeStorage()
	f.stopAll()

	memnet.Advance(2 * betweenRounds)
	f.round++
	f.cores++
	f.start(names...)
	f.checkRound()
	f.request("GET /v1/tenants/added", "")
	if f.archive == backup {
		f.must(errorOf(f.brokers["a"].Invite()))
		eventually(f.t, "the new cluster has the settings of the old cluster", func() bool {
			report := f.request("GET /v1/cluster", "")
			return report["paused"] == true && report["replication_factor"] == 5.0
		})
	}
	f.stopAll()
	f.verifyLanes()
}

// checkVersion checks that the data was raised to the baseline, and that its directories exclude earlier builds.
func (f *fixture) checkVersion() {
	want := f.notes.Version.Raised()
	for name, b := range f.brokers {
		if s := b.UpgradeStatus(f.ctx); s.ActiveVersion != int(want) || s.RequiredVersion != int(want) {
			f.t.Errorf("broker %s has the status %+v, want version %d", name, s, want)
		}
		marker, err := os.ReadFile(filepath.Join(f.root, name, "meta", "version"))
		if !bytes.Contains(marker, fmt.Appendf(nil, `{"required_version":%d}`, want)) {
			f.t.Errorf("the directory of broker %s has the marker %q (%v)", name, marker, err)
		}
	}
}

func (f *fixture) checkRound() {
	for name := range f.notes.Tenants {
		s := f.connect(name)
		s.checkNotes()
		for _, feature := range features {
			if feature.since <= f.notes.Version && feature.check != nil {
				feature.check(s)
			}
		}
		f.must(s.client.Close())
	}
	f.awaitMoves()
	// A broker silently replaces an index file that it cannot decode.
	for name, b := range f.brokers {
		var metrics bytes.Buffer
		b.WriteMetrics(&metrics)
		samples := indexRebuilds.FindAllStringSubmatch(metrics.String(), -1)
		if len(samples) == 0 {
			f.t.Errorf("broker %s has no metric that matches %v", name, indexRebuilds)
		}
		for _, sample := range samples {
			if f.round == 0 && f.archive != backup && sample[1] != "0" {
				f.t.Errorf("broker %s has rejected an index file: %s", name, sample[0])
			}
		}
	}
}

var indexRebuilds = regexp.MustCompile(`\nfelix_storage_index_rebuilds_total\S* (\S+)`)

// verifyLanes reads all lanes offline, and returns the number of lanes that end in a torn write.
func (f *fixture) verifyLanes() (torn int) {
	dirs, err := filepath.Glob(filepath.Join(f.root, "*", "lanes", "*"))
	f.must(err)
	for _, dir := range dirs {
		result, err := wal.Verify(nil, dir)
		f.must(err)
		if len(result.Corruption) > 0 {
			f.t.Errorf("%s is corrupt: %+v", dir, result.Corruption)
		}
		if result.DiscardedTail != nil {
			torn++
		}
	}
	return torn
}

func (f *fixture) purgeStorage() {
	f.t.Helper()
	eventually(f.t, "a purge succeeds", func() bool {
		purge, _ := f.request("GET /v1/storage", "")["purge"].(object)
		// A purge is incomplete while the source of a move still exists.
		if purge == nil || purge["state"] == "incomplete" {
			f.request("POST /v1/storage/purge", "")
		}
		return purge["state"] == "done"
	})
}
