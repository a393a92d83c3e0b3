package broker

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"felix/affinity/platform"
	"felix/broker/internal/backup/restore"
	"felix/broker/internal/catalog"
	"felix/broker/internal/membership"
	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/backends"
	"felix/broker/internal/objstore/bucket"
	"felix/core/compat"
)

// A RestoreResult describes a backup that [Restore] has verified or restored. The backup has every durable write that was
// acknowledged before CreatedAt. For an object store, each of the Files stands for the objects of a lane, and has no SHA256.
type RestoreResult struct {
	BackupManifest
	// Notes tells the operator which settings and data of the backup's cluster a restore keeps or drops. Each element is
	// a sentence, whose wording may change.
	Notes []string `json:"notes,omitempty"`
	// ObjectStore is the URL from which the backup was read. It is empty for a directory.
	ObjectStore string `json:"object_store,omitempty"`
	// MissingObjects is the number of objects of tiered streams that were found missing or corrupt. Reads of their records
	// will fail, and Notes names the shards. Only a restore from an object store looks for them.
	MissingObjects int `json:"missing_objects,omitempty"`
	// MissingRecords is the number of retained records that the backup lacks: those that the brokers had lost, those
	// that only MissingObjects had, and the tiered records that a full backup has omitted.
	MissingRecords uint64 `json:"missing_records,omitempty"`
	// MissingPasswords is the number of users in a backup that was taken without passwords.
	MissingPasswords int `json:"missing_passwords,omitempty"`
	// RetentionPaused is true if a data directory was created. Its broker applies neither retention nor compaction by
	// key until an operator runs `felix storage resume-retention`.
	RetentionPaused bool `json:"retention_paused,omitempty"`
	// Incomplete is set if [WithIncomplete] has selected an incomplete point. Some lanes then lack writes that were
	// acknowledged before CreatedAt, and Notes names them and their streams.
	Incomplete bool `json:"incomplete,omitempty"`
}

// A RestorePoint is a state of a cluster in its continuous backup.
type RestorePoint struct {
	// Time selects the point in [WithRestoreTime]. The point has every durable write that was acknowledged before it.
	Time time.Time `json:"time"`
	// Timeline identifies the cluster that wrote the point. It changes with each take-over.
	Timeline string `json:"timeline"`
	// Incomplete is set if some lanes could not take part in the point, and have an older state than Time.
	// [Restore] selects such a point only with [WithIncomplete].
	Incomplete bool `json:"incomplete,omitempty"`
	// Details names the older lanes and their streams, with one sentence per line. Its wording may change. It is set
	// only for the newest incomplete point. A verification with [Restore] describes any other point.
	Details string `json:"details,omitempty"`
}

// A RestoreOption changes the behaviour of [Restore].
type RestoreOption func(*restoreOptions)

type restoreOptions struct {
	withCA          bool
	at              time.Time
	age             time.Duration
	takeOver, force bool
	allowIncomplete bool
	backupKeyFile   string
	dropsPasswords  bool
}

// WithBackupKeyFile makes [Restore] decrypt the passwords of users with the key of Config.BackupKeyFile. Restore then
// fails unless the backup was taken with that key and its catalog is unchanged. The restore of a backup with encrypted
// passwords needs this option or [WithoutRestoredPasswords].
func WithBackupKeyFile(path string) RestoreOption {
	return func(o *restoreOptions) { o.backupKeyFile = path }
}

// WithoutRestoredPasswords lets [Restore] proceed without the key of a backup that has encrypted passwords. Users keep
// their permissions, and need new passwords.
func WithoutRestoredPasswords() RestoreOption {
	return func(o *restoreOptions) { o.dropsPasswords = true }
}

// WithIncomplete lets [Restore] select an incomplete point in an object store, if that is later than the complete point
// that it would use otherwise. A cluster stores such points while some of its lanes have no leader or cannot upload.
// The result may have parts of transactions, and lacks the shards that have moved into those lanes since their last
// backup.
func WithIncomplete() RestoreOption { return func(o *restoreOptions) { o.allowIncomplete = true } }

// WithRestoreTime makes [Restore] use the latest point in an object store that has no change from after t, by the
// clock of the broker that took it. The exact time of a point selects that point, although it can include changes that
// were made while it was being taken. So can a point from a release that did not record when it was finished.
func WithRestoreTime(t time.Time) RestoreOption { return func(o *restoreOptions) { o.at = t } }

// WithRestoreAge is like [WithRestoreTime] for the time that is age before the call of [Restore]. Unlike that option,
// it lets a repeated call resume an interrupted restore, although the time has moved on.
func WithRestoreAge(age time.Duration) RestoreOption { return func(o *restoreOptions) { o.age = age } }

// ErrRestoreIncomplete matches the errors of [Restore] after which the data directory holds a part of the backup.
var ErrRestoreIncomplete = restore.ErrResumable

// WithTakeOver makes the broker that [Restore] creates the owner of the object store's prefix, so that it continues the
// backup and the uploads. Unless force is set, Restore fails if the current owner appears to be running, or if that owner
// did not write the restored point.
func WithTakeOver(force bool) RestoreOption {
	return func(o *restoreOptions) { o.takeOver, o.force = true, force }
}

// ListRestorePoints returns the points of the continuous backup in an object store, oldest first. It does not verify them.
func ListRestorePoints(ctx context.Context, url string) ([]RestorePoint, error) {
	store, err := openBackupStore(url)
	if err != nil {
		return nil, err
	}
	defer store.Close()
	infos, _, err := restore.ListAllPoints(ctx, store)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", store.Location(), err)
	}
	points := make([]RestorePoint, len(infos))
	for i, info := range infos {
		points[i] = RestorePoint{Time: info.Time, Timeline: info.Timeline.String(), Incomplete: info.IsIncomplete}
	}
	for i, info := range slices.Backward(infos) {
		if !info.IsIncomplete {
			continue
		}
		notes, err := restore.DescribeIncomplete(ctx, store, info.Key)
		if err != nil { // The other points may still be useful.
			notes = []string{"The point cannot be read: " + err.Error()}
		}
		points[i].Details = strings.Join(notes, "\n")
		break
	}
	return points, nil
}

func openBackupStore(url string) (*objstore.Client, error) {
	start := time.Now()
	return backends.Open(url, func() time.Duration { return time.Since(start) })
}

// Restore verifies a backup and restores it into dataDir, which must be empty or not exist. source is a directory that
// [SaveBackup] has written, or the URL of an object store, whose newest complete point is the default. If dataDir is
// "", Restore only verifies the backup. It leaves no files if the backup's cluster version is too new for this build.
// Only a verification downloads the objects of tiered streams; a restore checks their names and sizes. Both report
// missing data only in [RestoreResult.MissingRecords] and [RestoreResult.MissingObjects], so a backup is intact only
// if both are zero. A verification also stores a small mark in the
// object store for each corrupt object, so that the running cluster repairs it or keeps the points that have its
// records. Without write access, it reports that failure in [RestoreResult.Notes] or in its error.
//
// Restore blocks until it is complete or ctx ends. After a crash or an error that matches [ErrRestoreIncomplete], no
// broker starts on dataDir. A call with the same arguments resumes the restore, with the same point even if the object
// store now has newer points. A call that selects another backup fails, unless the first backup has proved
// corrupt.
//
// The result is the data directory of a standalone broker with that cluster version, or with the oldest of
// [ClusterVersions] if that is higher. When other brokers join it, the new cluster gets the replication factor and
// the paused placement of the old cluster. It gets the old certificate authority only with [WithRestoreCA], and
// writes to the object store only with [WithTakeOver]. Retention and compaction by key are paused until an operator
// runs `felix storage resume-retention`.
func Restore(ctx context.Context, source, dataDir string, options ...RestoreOption) (*RestoreResult, error) {
	var o restoreOptions
	for _, option := range options {
		option(&o)
	}
	return restoreBackup(ctx, source, dataDir, thisBuild.Versions, o)
}

func restoreBackup(
	ctx context.Context, source, dataDir string, supported compat.Range, o restoreOptions,
) (*RestoreResult, error) {
	if err := platform.CheckBrokerSupport(); err != nil {
		return nil, err
	}
	target := restore.Target{Path: dataDir, Now: time.Now, Entropy: catalogEntropy(time.Now)}
	if strings.Contains(source, "://") {
		return restorePoint(ctx, source, target, supported, o)
	}
	target.Request = source
	if o.takeOver || !o.at.IsZero() || o.age != 0 || o.allowIncomplete {
		return nil, fmt.Errorf("%s is not the URL of an object store; give file:///DIRECTORY for a bucket, "+
			"or omit --at, --incomplete and --take-over", source)
	}
	opened, err := restore.OpenDirectory(ctx, source, supported)
	if err == nil && o.withCA {
		target.CA, err = membership.ImportCA(opened.EncodedCA, time.Now())
	}
	if err != nil {
		return nil, err
	}
	return verifyOrRestore(ctx, opened, target, o)
}

func restorePoint(
	ctx context.Context, url string, target restore.Target, supported compat.Range, o restoreOptions,
) (_ *RestoreResult, err error) {
	switch {
	case o.withCA:
		return nil, errors.New("the continuous backup has no CA; omit --keep-ca")
	case o.takeOver && target.Path == "":
		return nil, errors.New("a verification cannot take over; specify a data directory, or omit --take-over")
	}
	store, err := openBackupStore(url)
	if err != nil {
		return nil, err
	}
	defer store.Close()
	at := o.at
	target.Request = store.Location().String()
	if o.age != 0 {
		at = time.Now().Add(-o.age)
		target.Request += " --at " + (-o.age).String()
	} else if !at.IsZero() {
		target.Request += " --at " + at.UTC().Format(time.RFC3339Nano)
	}
	if o.allowIncomplete {
		target.Request += " --incomplete"
	}
	isVerification := target.Path == ""
	defer func() {
		if isVerification {
			err = restore.ReportCorruptBackup(ctx, store, err)
		}
	}()
	opened, err := openPoint(ctx, store, target, at, supported, o.allowIncomplete)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", store.Location(), err)
	}
	if o.takeOver && !o.force && at.IsZero() && opened.IsSuperseded {
		return nil, fmt.Errorf("%s has an incomplete restore of a point that is no longer the newest, so a take-over would "+
			"lose later writes; empty the directory to restore the newest point, or add --force", target.Path)
	}
	if o.takeOver {
		// The claim comes last, so that a failed restore deposes no owner. The early check saves a futile download.
		options := bucket.TakeOverOptions{Force: o.force}
		check := func() error { return bucket.CheckTakeOver(ctx, store, opened.State.Bucket(), options) }
		if err := restore.RetryPastProxy(ctx, check); err != nil {
			return nil, err
		}
		target.EditCatalog = func(state *catalog.State) error {
			var claimed bucket.Record
			err := restore.RetryPastProxy(ctx, func() (err error) {
				claimed, err = bucket.TakeOver(ctx, store, state.Bucket(), options)
				return err
			})
			state.SetBucket(claimed)
			return err
		}
	}
	result, err := verifyOrRestore(ctx, opened, target, o)
	if err != nil {
		return nil, err
	}
	if isVerification {
		opened.ReportMissingObjects(ctx)
		result.Notes = opened.Notes
	}
	result.Incomplete = opened.IsIncomplete
	result.ObjectStore = url // A valid URL has no secrets.
	return result, nil
}

// openPoint opens the point that an interrupted attempt with the same request has selected, or else the point for at.
func openPoint(
	ctx context.Context, store objstore.Store, target restore.Target, at time.Time, supported compat.Range,
	allowIncomplete bool,
) (*restore.Backup, error) {
	interruptedAt, err := target.InterruptedAt()
	if err != nil {
		return nil, err
	}
	open := restore.OpenPoint
	if allowIncomplete {
		open = restore.OpenAnyPoint
	}
	opened, err := open(ctx, store, cmp.Or(interruptedAt, at), supported)
	hasExpired := errors.Is(err, restore.ErrNoPoint) || err == nil && !opened.Manifest.CreatedAt.Equal(interruptedAt)
	if !interruptedAt.IsZero() && hasExpired {
		return nil, fmt.Errorf("the point %s of the incomplete restore in %s no longer exists; "+
			"empty that directory to start again", interruptedAt.UTC().Format(time.RFC3339Nano), target.Path)
	}
	return opened, err
}

func verifyOrRestore(
	ctx context.Context, opened *restore.Backup, target restore.Target, o restoreOptions,
) (*RestoreResult, error) {
	key, err := readBackupKey(o.backupKeyFile)
	if err != nil {
		return nil, err
	}
	if key == nil && target.Path != "" && !o.dropsPasswords && opened.NeedsKey() {
		return nil, errors.New("the backup has encrypted passwords; add --backup-key-file with the brokers' " +
			"backup_key_file, or --without-passwords to set new passwords afterwards")
	}
	if err := opened.LoadPasswords(key); err != nil {
		return nil, err
	}
	if target.Path == "" {
		err = opened.Verify(ctx)
	} else {
		err = opened.CreateDataDir(ctx, target)
	}
	if err != nil {
		return nil, err
	}
	return &RestoreResult{
		BackupManifest: opened.Manifest, Notes: opened.Notes, MissingObjects: opened.MissingObjects,
		MissingRecords: opened.MissingRecords, MissingPasswords: opened.MissingPasswords,
		RetentionPaused: target.Path != "",
	}, nil
}

// WithRestoreCA makes [Restore] keep the certificate authority of a backup that was taken with [WithCA], so that
// clients need no new CA file. Restore fails if the backup has no CA, or if the CA has expired.
func WithRestoreCA() RestoreOption { return func(o *restoreOptions) { o.withCA = true } }
