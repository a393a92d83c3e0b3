package broker

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"felix/affinity/platform"
	"felix/broker/internal/catalog"
	"felix/broker/internal/datadir"
	"felix/core/compat"
	"felix/wal"
)

// A RestoreResult describes a backup that [Restore] has verified or restored.
type RestoreResult struct {
	BackupManifest
	// Notes tells the operator which settings of the backup's cluster a restore keeps or drops. Each element is
	// a sentence, whose wording may change.
	Notes []string `json:"notes,omitempty"`
}

// Restore verifies the backup in backupDir and restores it into dataDir, which must be empty or not
// exist. If dataDir is "", Restore only verifies the backup. It writes nothing if the verification fails, or
// if this build does not support the backup's cluster version.
//
// The result is the data directory of a standalone broker with that cluster version. When other brokers join it,
// the new cluster gets the replication factor and the paused placement of the old cluster. It gets the old
// certificate authority only with [WithCA].
func Restore(backupDir, dataDir string, options ...BackupOption) (*RestoreResult, error) {
	return restore(backupDir, dataDir, thisBuild.Versions, applyBackupOptions(options))
}

func restore(backupDir, dataDir string, supported compat.Range, o backupOptions) (*RestoreResult, error) {
	if err := platform.CheckBrokerSupport(); err != nil {
		return nil, err
	}
	s := &storedBackup{dir: backupDir, supported: supported, snapshots: map[string][]byte{}}
	if err := s.readManifest(); err != nil {
		return nil, err
	}
	for _, f := range s.result.Files {
		if err := s.checkFile(f); err != nil {
			return nil, err
		}
	}
	err := s.checkCatalog()
	var ca *datadir.PortableCA
	if err == nil && o.withCA {
		ca, err = importCA(s.encodedCA, time.Now())
	}
	if err == nil && dataDir != "" {
		err = s.restoreInto(dataDir, ca)
	}
	if err != nil {
		return nil, err
	}
	return new(s.result), nil
}

// A storedBackup is a backup directory that is being verified and restored.
type storedBackup struct {
	dir       string
	supported compat.Range
	result    RestoreResult
	snapshots map[string][]byte // of the lanes and the catalog, by file name
	encodedCA []byte            // nil if the backup has no CA
}

func (s *storedBackup) readManifest() error {
	m := &s.result.BackupManifest
	text, err := os.ReadFile(filepath.Join(s.dir, backupManifestFile))
	if err := cmp.Or(datadir.UnwrapPathError(err), json.Unmarshal(text, m)); err != nil {
		return fmt.Errorf("read %s in %s: %w; use a directory that `felix backup` has completed",
			backupManifestFile, s.dir, err)
	}
	if m.Format != backupFormatVersion {
		return fmt.Errorf("backup %s has format %d, but this felix reads only format %d; "+
			"restore it with the felix version that created it", s.dir, m.Format, backupFormatVersion)
	}
	if m.ClusterVersion == 0 {
		return nil // checkCatalog finds the version
	}
	return s.checkVersion(compat.Version(m.ClusterVersion))
}

func (s *storedBackup) checkVersion(v compat.Version) error {
	if err := s.supported.Check(compat.Finalized(v)); err != nil {
		return fmt.Errorf("backup %s: %w", s.dir, err)
	}
	return nil
}

// checkFile verifies that a file matches the manifest and that this build can read its frames.
func (s *storedBackup) checkFile(f BackupFile) error {
	sum := sha256.New()
	var unreadable error // reported only if the checksum rules out corruption
	err := readBackupFile(filepath.Join(s.dir, filepath.Base(f.Name)), func(kind byte, body []byte) error {
		var err error
		switch kind {
		case backupFrameData:
			err = wal.CheckBatches(body)
		case backupFrameSnapshot:
			s.snapshots[f.Name] = slices.Clone(body)
			_, err = wal.ParseSnapshot(body)
		case backupFrameCatalog:
			s.snapshots[f.Name] = slices.Clone(body)
		case backupFrameCA:
			s.encodedCA = slices.Clone(body)
		default:
			err = checkUnknownFrame(kind)
		}
		unreadable = cmp.Or(unreadable, err)
		return writeBackupFrame(sum, kind, body)
	})
	if err != nil || hex.EncodeToString(sum.Sum(nil)) != f.SHA256 {
		return fmt.Errorf("%s in %s does not match the manifest (%w); copy it again, or take another backup",
			f.Name, s.dir, cmp.Or(datadir.UnwrapPathError(err), errors.New("wrong checksum")))
	}
	if unreadable != nil {
		return fmt.Errorf("read %s in %s: %w", f.Name, s.dir, unreadable)
	}
	return nil
}

// checkCatalog checks that the backup contains a readable catalog of a supported version, and a file for every lane
// to which that catalog assigns shards. It completes the result.
func (s *storedBackup) checkCatalog() error {
	snapshot := s.snapshots[backupCatalogFile]
	if snapshot == nil {
		return fmt.Errorf("the manifest of %s lacks %s; take another backup", s.dir, backupCatalogFile)
	}
	version, err := catalog.SnapshotVersion(snapshot)
	if err := cmp.Or(err, s.checkVersion(version)); err != nil {
		return err
	}
	state, err := catalog.Replay([][]byte{snapshot})
	if err != nil {
		return err
	}
	s.result.ClusterVersion = int(version)
	s.result.Notes = state.RestoreNotes()
	checkLane := func(id uint64, used bool) (uint64, error) {
		if name := datadir.LaneName(id); used && s.snapshots[name] == nil {
			return 0, fmt.Errorf("the manifest of %s lacks %s, which has shards; take another backup", s.dir, name)
		}
		return 0, nil
	}
	_, err = catalog.RestoreStandalone(snapshot, catalog.Entropy{}, checkLane)
	return err
}

func readBackupFile(path string, handle func(kind byte, body []byte) error) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	return forEachBackupFrame(file, handle)
}

// restoreInto creates a data directory. ca may be nil. After an error, it removes the files that it has written.
func (s *storedBackup) restoreInto(dataDir string, ca *datadir.PortableCA) error {
	if err := ensureEmptyDir(dataDir); err != nil {
		return err
	}
	dir, err := datadir.Open(dataDir, s.supported)
	if err != nil {
		return err
	}
	restoreLog := func(id uint64, _ bool) (uint64, error) {
		name := datadir.LaneName(id)
		return restoreLane(filepath.Join(s.dir, name), s.snapshots[name], datadir.LanePath(dir.LanesPath(), id), id)
	}
	standalone, err := catalog.RestoreStandalone(s.snapshots[backupCatalogFile], catalogEntropy(time.Now), restoreLog)
	if err == nil && ca != nil {
		err = dir.WriteRestoredCA(ca)
	}
	// the catalog is written last, so that no broker can start on partly restored lanes
	if err == nil {
		err = dir.CreateCatalog(standalone)
	}
	err = errors.Join(err, dir.Close())
	if err != nil {
		for _, name := range []string{"lanes", "meta", "tls"} {
			err = errors.Join(err, os.RemoveAll(filepath.Join(dataDir, name)))
		}
	}
	return err
}

// restoreLane creates a lane in dir from a backup file that ends with snapshot, and returns the ID
// of its log. If snapshot is nil, the lane is empty.
func restoreLane(file string, snapshot []byte, dir string, id uint64) (logID uint64, err error) {
	opts := wal.Options{Lane: id, Now: time.Now, ZeroAheadBytes: -1}
	if snapshot != nil {
		all, err := wal.ParseSnapshot(snapshot)
		if err == nil {
			err = wal.StoreOffline(dir, opts, &wal.RaftWrite{Term: all.LastEntry().Term, Snapshot: snapshot})
		}
		if err != nil {
			return 0, err
		}
	}
	lane, found, err := wal.Open(dir, opts)
	if err != nil {
		return 0, err
	}
	if snapshot != nil {
		err = readBackupFile(file, func(kind byte, data []byte) error {
			// ErrBusy means that the next segment is not ready yet
			for ; kind == backupFrameData; time.Sleep(time.Millisecond) {
				if err := lane.BackfillOffCore(data); !errors.Is(err, wal.ErrBusy) {
					return err
				}
			}
			return nil
		})
	}
	if missing := lane.MissingRangesOffCore(); err == nil && len(missing) > 0 {
		err = fmt.Errorf("%s is missing the data of shard %d at offset %d; take another backup",
			file, missing[0].Shard, missing[0].From)
	}
	return found.LogID, errors.Join(err, lane.Close())
}
