package restore

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/objstore"
	"felix/wal"
	"felix/wal/record"
)

// ErrResumable matches the errors of CreateDataDir after which the data directory has an incomplete restore.
var ErrResumable = errors.New("the restore is incomplete")

// A resumableError has the text of its cause, and also matches ErrResumable.
type resumableError struct{ error }

func (e resumableError) Unwrap() []error { return []error{e.error, ErrResumable} }

// progress is the stored state of an incomplete restore.
type progress struct {
	Request string    `json:"request"` // Target.Request
	Backup  string    `json:"backup"`  // the result of Backup.fingerprint
	Time    time.Time `json:"time"`    // the time of the backup
	// IsBackupFaulty is set if the last attempt has found the backup incomplete or unreadable.
	IsBackupFaulty bool                    `json:"backup_faulty,omitempty"`
	Lanes          map[uint64]laneProgress `json:"lanes"` // by ID
}

// A laneProgress describes a lane that has installed its snapshot. The zero value means that the lane must be created.
type laneProgress struct {
	LogID uint64 `json:"log_id"`
	// Parts is the number of leading objects, or frames of a file, whose live data is durable in the lane.
	Parts int `json:"parts"`
}

// InterruptedAt returns the time of the backup that an earlier attempt with the same Request has left incomplete in the
// target's directory. It returns zero if there is no such attempt.
func (t Target) InterruptedAt() (time.Time, error) {
	var p progress
	if t.Path == "" {
		return time.Time{}, nil
	}
	if err := datadir.ReadRestoreProgress(t.Path, &p); err != nil || p.Request != t.Request {
		return time.Time{}, err
	}
	return p.Time, nil
}

// fingerprint identifies the contents of the backup, wherever it is stored.
func (b *Backup) fingerprint() string {
	sum := sha256.New()
	fmt.Fprintf(sum, "%q %x\n", b.pointKey, sha256.Sum256(b.catalog))
	for _, f := range b.Manifest.Files {
		fmt.Fprintf(sum, "%q %d %q\n", f.Name, f.Bytes, f.SHA256)
	}
	for _, name := range slices.Sorted(maps.Keys(b.lanes)) {
		fmt.Fprintf(sum, "%q %x\n", name, sha256.Sum256(b.lanes[name].Snapshot.Append(nil)))
	}
	return hex.EncodeToString(sum.Sum(nil))
}

// An attempt is one run of a restore. It holds the lock of the data directory.
type attempt struct {
	dir      *datadir.Dir
	progress progress
}

// begin marks the directory as incomplete. It keeps existing lanes only if they are from the same backup.
func (b *Backup) begin(dir *datadir.Dir, t Target) (*attempt, error) {
	var earlier progress
	if err := datadir.ReadRestoreProgress(t.Path, &earlier); err != nil {
		return nil, err
	}
	a := &attempt{dir, progress{
		Request: t.Request, Backup: b.fingerprint(), Time: b.Manifest.CreatedAt, Lanes: map[uint64]laneProgress{},
	}}
	switch {
	case earlier.Backup == a.progress.Backup:
		maps.Copy(a.progress.Lanes, earlier.Lanes)
		b.addNote("An interrupted restore of this backup was resumed.")
	case earlier.Backup != "" && !earlier.IsBackupFaulty:
		return nil, fmt.Errorf("%s has an incomplete restore of another backup, from %s (%s); "+
			"repeat the earlier command to complete it, or empty the directory",
			t.Path, formatTime(earlier.Time), earlier.Request)
	}
	if err := dir.WriteRestoreProgress(&a.progress); err != nil {
		return nil, err
	}
	if len(a.progress.Lanes) == 0 {
		if err := os.RemoveAll(dir.LanesPath()); err != nil {
			return nil, err
		}
	}
	return a, dir.RemoveRestoredMetadata()
}

// restoreLane completes a lane, and returns the ID of its log.
func (a *attempt) restoreLane(ctx context.Context, l *Lane, now func() time.Time) (logID uint64, err error) {
	save := func(p laneProgress) error {
		a.progress.Lanes[l.ID] = p
		return a.dir.WriteRestoreProgress(&a.progress)
	}
	path := datadir.LanePath(a.dir.LanesPath(), l.ID)
	if earlier := a.progress.Lanes[l.ID]; earlier.LogID != 0 {
		logID, err := l.backfill(ctx, path, now, earlier, save)
		if err == nil {
			err = verifyLane(path)
		}
		// The lane's files may have been changed between the attempts. A new lane shows whether the backup is at fault.
		if !errors.Is(err, errLaneUnusable) && !errors.Is(err, errMissingData) {
			return logID, err
		}
		if err := save(laneProgress{}); err != nil {
			return 0, err
		}
	}
	if err := os.RemoveAll(path); err != nil {
		return 0, err
	}
	if err := l.installSnapshot(path, now); err != nil {
		return 0, err
	}
	return l.backfill(ctx, path, now, laneProgress{}, save)
}

// verifyLane reads all files of a closed lane, because opening a lane does not read its sealed segments.
func verifyLane(dir string) error {
	v, err := wal.Verify(nil, dir)
	if err != nil {
		return err
	}
	if slices.ContainsFunc(v.Corruption, func(c wal.Corruption) bool { return c.Segment != "" }) {
		return errLaneUnusable
	}
	return nil
}

// fail records whether err is a fault of the backup, and returns the error for the caller.
func (a *attempt) fail(err error) error {
	for _, fault := range []error{objstore.ErrNotFound, backup.ErrCorrupt, record.ErrUnknownFormat, errMissingData} {
		if errors.Is(err, fault) {
			a.progress.IsBackupFaulty = true
			return resumableError{errors.Join(err, a.dir.WriteRestoreProgress(&a.progress))}
		}
	}
	return resumableError{err}
}
