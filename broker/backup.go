package broker

import (
	"context"
	"io"
	"time"

	"felix/affinity/platform"
	"felix/broker/internal/backup"
	"felix/broker/internal/backup/full"
)

// A BackupManifest lists the contents of a backup: its Format, the time CreatedAt, its Files, and the ClusterVersion that a
// build must support to restore it. HasCA is set if it contains the private key of the certificate authority; see [WithCA].
type BackupManifest = backup.Manifest

// A BackupFile describes one file of a backup by its Name, Bytes and SHA256. A lane's file also has the CommitIndex of its
// last log entry, the number of its Records, and the number of TieredRecords that only the object store has.
type BackupFile = backup.File

// A BackupOption changes the behaviour of [Broker.Backup].
type BackupOption func(*backupOptions)

type backupOptions struct{ contents backup.Options }

// WithoutTiered makes [Broker.Backup] omit the records that only the object store has. The restored broker then needs
// their objects, which the backup does not protect from deletion.
func WithoutTiered() BackupOption { return func(o *backupOptions) { o.contents.WithoutTiered = true } }

// Backup streams a backup of the broker, or of its whole cluster, to w. Pass the stream to
// SaveBackup to store it. The backup is a consistent cut: if it has a durable write, it also has every durable write
// that was acknowledged or readable before that write began. Clients are served throughout. The cut delays their writes
// by at most 250 ms, or by 1 s in the lanes of a broker that is more than 100 ms from the others. A backup contains no
// token signing secrets and no records of in-memory streams. It contains the certificate authority only with [WithCA].
// It contains the records of tiered streams, and fails if it cannot read them; see [WithoutTiered].
// It contains the passwords of users, encrypted with Config.BackupKeyFile, and fails if there are passwords but that
// field is empty; see [WithoutPasswords].
func (b *Broker) Backup(ctx context.Context, w io.Writer, options ...BackupOption) error {
	var o backupOptions
	for _, option := range options {
		option(&o)
	}
	return b.writeBackup(ctx, w, o.contents)
}

func (b *Broker) writeBackup(ctx context.Context, w io.Writer, o backup.Options) error {
	resume := b.balancer.Pause(ctx)
	defer resume()
	return b.backupSource().Send(ctx, w, o)
}

func (b *Broker) backupSource() *full.Source {
	source := &full.Source{
		Catalog:        b.catalog,
		Cuts:           b.cuts,
		LaneIDs:        b.node.LaneIDs,
		Snapshot:       b.node.FetchSnapshot,
		ExportCA:       b.membership.ExportCA,
		CheckPasswords: b.checkPasswordsAreKept,
	}
	if b.objects.bucket != nil {
		source.Store = b.objects.bucket.Store()
	}
	return source
}

// SaveBackup reads the output of Broker.Backup from r, stores it durably in dir, and returns its
// manifest. dir must be empty or not exist. After an error, the files that were written are
// removed.
func SaveBackup(dir string, r io.Reader) (*BackupManifest, error) {
	if err := platform.CheckBrokerSupport(); err != nil {
		return nil, err
	}
	return full.Save(dir, r, time.Now())
}

// WithCA makes [Broker.Backup] include the cluster's certificate authority, or the generated certificate of a
// standalone broker, for [WithRestoreCA]. The backup then contains the private key, with which any reader can
// impersonate the brokers to their clients.
//
// Backup fails during a rotation of the CA, and on a standalone broker that has only [Config.TLSCert].
func WithCA() BackupOption { return func(o *backupOptions) { o.contents.WithCA = true } }
