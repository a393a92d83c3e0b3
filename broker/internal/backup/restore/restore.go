package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/objstore"
	"felix/core/compat"
	"felix/wal"
	"felix/wal/record"
)

// A Backup is an opened backup whose catalog and snapshots this build can read. It is not safe for concurrent use.
type Backup struct {
	Manifest backup.Manifest
	// Notes has sentences for the operator. Verify and CreateDataDir can add to them.
	Notes []string
	// EncodedCA is the body of the backup.FrameCA, or nil.
	EncodedCA []byte
	// State is a preview of the restored catalog, without the IDs of the new logs.
	State *catalog.State
	// MissingObjects counts the tiered objects that Verify or CreateDataDir has found missing or corrupt.
	MissingObjects int
	// MissingRecords counts the retained records that Verify or CreateDataDir has not found in the backup.
	MissingRecords uint64
	// MissingPasswords counts the users of a backup that was taken without passwords. LoadPasswords sets it.
	MissingPasswords int
	// IsSuperseded is set if the object store has a later point.
	IsSuperseded bool
	// IsIncomplete is set if some lanes are older than the point, or absent. Notes names them.
	IsIncomplete bool

	name      string // for errors
	pointKey  string // empty for a directory
	supported compat.Range
	store     objstore.Store    // nil for a directory
	catalog   []byte            // a snapshot
	original  *catalog.State    // the state in that snapshot
	lanes     map[string]*Lane  // by file name
	passwords catalog.Passwords // nil unless a key has authenticated the catalog

	missingKeys []string // of the objects that MissingObjects counts
}

func (b *Backup) addNote(format string, args ...any) {
	b.Notes = append(b.Notes, fmt.Sprintf(format, args...))
}

func (b *Backup) checkVersion(v compat.Version) error {
	if err := b.supported.Check(compat.Finalized(v.Raised())); err != nil {
		return fmt.Errorf("backup %s: %w", b.name, err)
	}
	return nil
}

// reportMalformedCatalog must be deferred, and turns a panic into *err. The catalog applies entries without checking
// them, because brokers write only valid entries. Anyone who can write a backup can forge others.
func reportMalformedCatalog(err *error) {
	if cause := recover(); cause != nil {
		*err = fmt.Errorf("read the catalog: %w: no broker can have written it (%v)", backup.ErrCorrupt, cause)
	}
}

// loadCatalog checks that the catalog is readable and has a supported version, and that the backup has every lane
// to which the catalog assigns shards.
func (b *Backup) loadCatalog() (err error) {
	defer reportMalformedCatalog(&err)
	version, err := catalog.SnapshotVersion(b.catalog)
	if err := cmp.Or(err, b.checkVersion(version)); err != nil {
		return err
	}
	original, err := catalog.Replay([][]byte{b.catalog})
	if err != nil {
		return err
	}
	b.original = original
	b.Manifest.ClusterVersion = int(version)
	b.Notes = append(b.Notes, original.RestoreNotes(version)...)

	lanes := map[string]*Lane{} // without the lanes that the catalog has removed
	b.State, err = catalog.RestoreStandalone(b.catalog, catalog.Entropy{}, func(id uint64, used bool) (uint64, error) {
		name := datadir.LaneName(id)
		if lane := b.lanes[name]; lane != nil {
			lane.ID = id
			lanes[name] = lane
		} else if used && !b.IsIncomplete {
			return 0, fmt.Errorf("the manifest of %s lacks %s, which has shards; use another backup", b.name, name)
		}
		return 0, nil
	})
	if err != nil {
		return err
	}
	b.lanes = lanes
	b.dropUnusedLogs()
	return nil
}

// dropUnusedLogs removes the logs of deleted and unknown streams from the snapshots, and the copies that moves have left.
func (b *Backup) dropUnusedLogs() {
	isUsed := map[uint64]bool{model.LaneStateID: true}
	for _, lane := range b.State.Lanes() {
		for stream, index := range b.State.ShardsIn(lane.ID) {
			isUsed[model.StorageID(stream, index, b.State.PlacementOf(stream, index).Generation)] = true
		}
	}
	var unknownRecords record.Offset
	for _, lane := range b.lanes {
		var kept []wal.SnapshotShard
		for _, log := range lane.Snapshot.Shards {
			stream, _, _ := model.ParseStorageID(log.ID)
			if isUsed[log.ID&^model.LogIDBits] {
				kept = append(kept, log)
			} else if !b.State.HasStreamID(stream) {
				unknownRecords += log.End - log.Start
			}
		}
		lane.Snapshot.Shards = kept
	}
	if unknownRecords > 0 {
		b.addNote("Records of streams that the backup's catalog does not have (%d) are not restored.", unknownRecords)
	}
}

// NeedsKey reports whether the backup has passwords that only the backup key can restore.
func (b *Backup) NeedsKey() bool {
	_, omitted := b.original.CountUsers()
	return omitted > 0 && catalog.HasEncryptedPasswords(b.catalog)
}

// LoadPasswords decrypts the passwords of users for CreateDataDir, and thereby authenticates the catalog. If key is
// nil, it only adds a note on the passwords.
func (b *Backup) LoadPasswords(key []byte) (err error) {
	switch exposed, omitted := b.original.CountUsers(); {
	case key != nil:
		b.passwords, err = catalog.DecryptPasswords(b.catalog, key)
	case exposed > 0:
		b.addNote("The backup has salted passwords (%d) in the clear; change them if others could read it.", exposed)
	case b.NeedsKey():
		b.addNote("The passwords are encrypted. Without --backup-key-file, they are not checked, and a restore needs "+
			"--without-passwords, which leaves users (%d) without passwords.", omitted)
	case omitted > 0:
		b.MissingPasswords = omitted
		b.addNote("The backup was taken without a backup key, so users (%d) are restored without passwords; "+
			"set new passwords with `felix user set`.", omitted)
	}
	if err != nil {
		return fmt.Errorf("decrypt the passwords of %s: %w; if you trust the backup, replace --backup-key-file with "+
			"--without-passwords to restore everything else", b.name, err)
	}
	return nil
}

// Verify reads all data that CreateDataDir would read, and the tiered objects. It writes nothing.
func (b *Backup) Verify(ctx context.Context) error {
	for _, name := range slices.Sorted(maps.Keys(b.lanes)) {
		if err := b.lanes[name].verify(ctx); err != nil {
			return err
		}
	}
	return b.checkTieredObjects(ctx, true)
}

// A Target describes the data directory to create.
type Target struct {
	Path string // must be empty, not exist, or have an incomplete restore
	// Request describes the backup that the operator has asked for, such as the newest point at a URL.
	Request string
	Now     func() time.Time
	Entropy catalog.Entropy
	CA      *datadir.PortableCA // optional
	// EditCatalog, if not nil, is called when everything but the catalog has been written. Its error fails the restore.
	EditCatalog func(*catalog.State) error
}

// CreateDataDir restores the backup, or resumes its interrupted restore. Once it has begun to write, its errors match
// ErrResumable.
func (b *Backup) CreateDataDir(ctx context.Context, t Target) (err error) {
	dir, err := datadir.OpenForRestore(t.Path, b.supported)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, dir.Close()) }()
	a, err := b.begin(dir, t)
	if err != nil {
		return err
	}
	if err := b.fill(ctx, a, t); err != nil {
		return a.fail(err)
	}
	dir.RemoveRestoreProgress()
	return nil
}

func (b *Backup) fill(ctx context.Context, a *attempt, t Target) error {
	dir := a.dir
	state, err := catalog.RestoreStandalone(b.catalog, t.Entropy, func(id uint64, _ bool) (uint64, error) {
		return a.restoreLane(ctx, cmp.Or(b.lanes[datadir.LaneName(id)], &Lane{ID: id}), t.Now)
	})
	if err != nil {
		return err
	}
	var logs []wal.SnapshotShard
	for _, lane := range b.lanes {
		logs = append(logs, lane.Snapshot.Shards...)
	}
	state.SkipLostOffsets(t.Entropy, logs)
	if err := b.checkTieredObjects(ctx, false); err != nil {
		return err
	}
	if r := state.Bucket(); !r.RestoredFrom.IsZero() {
		r.NeedsNoObjects = len(b.tieredShards()) == 0
		state.SetBucket(r)
	}
	if t.CA != nil {
		if err := dir.WriteRestoredCA(t.CA); err != nil {
			return err
		}
	}
	state.SetPasswords(b.passwords)
	if b.passwords != nil && state.EndLogins() {
		b.addNote("Refresh tokens are not restored, because the key cannot authenticate them; run `felix login` again.")
	}
	if t.EditCatalog != nil {
		if err := t.EditCatalog(state); err != nil {
			return err
		}
	}
	return dir.CreateCatalog(state)
}
