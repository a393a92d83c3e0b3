package full

import (
	"context"
	"errors"
	"io"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/backup/cut"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster"
	"felix/broker/internal/objstore"
	"felix/broker/internal/shard/route"
	"felix/core/pace"
	"felix/wal"
)

const (
	// maxAttempts limits how often the copy of a lane, or the cut, is attempted; then the backup fails.
	maxAttempts = 10
	// retryStep is by how much the pause grows with each attempt. The pauses add up to more than an election takes.
	retryStep = 100 * time.Millisecond
)

// A Source is a broker's access to the data of its cluster.
type Source struct {
	Catalog *catalog.Catalog
	Cuts    Cuts
	// LaneIDs returns the current data lanes, in a new slice.
	LaneIDs func() []uint64
	// Snapshot returns a current snapshot of a local or remote lane, and a function that fetches its data.
	Snapshot func(ctx context.Context, lane uint64) (*wal.Snapshot, cluster.RangeFetcher, error)
	// ExportCA returns the body of a backup.FrameCA.
	ExportCA func() ([]byte, error)
	// CheckPasswords fails if the catalog's snapshot would omit passwords against the operator's will.
	CheckPasswords func() error
	// Store has the tiered records. It is nil if the broker has no object store.
	Store objstore.Store
}

// Cuts has the methods of cut.Service that a backup needs.
type Cuts interface {
	NewPart(lane uint64) (cut.Part, error)
	Take(ctx context.Context, parts []cut.Part, knownRevision uint64) (cut.Catalog, error)
	Snapshot(context.Context, cut.Part) (*wal.Snapshot, error)
	Fetch(context.Context, cut.Part, []wal.MissingRange) ([]byte, error)
	Renew(context.Context, []cut.Part)
	Drop(context.Context, []cut.Part)
}

// Send writes a backup to w as frames, and blocks until it is complete. It also sends any error that it returns.
func (src *Source) Send(ctx context.Context, w io.Writer, o backup.Options) (err error) {
	defer func() {
		if err != nil { // if this write fails too, the backup is rejected because it has no catalog
			_ = backup.WriteFrame(w, backup.FrameFailure, []byte(err.Error()))
		}
	}()
	// These checks spare a copy that could not be completed.
	if err := src.checkPasswords(o); err != nil {
		return err
	}
	if o.WithCA {
		if _, err := src.ExportCA(); err != nil {
			return err
		}
	}
	c := &copier{source: src, w: w, files: map[uint64]*laneFile{}}
	snapshot, err := c.copyToCut(ctx)
	if err != nil {
		return err
	}
	if err := src.checkPasswords(o); err != nil { // the first user may have been created meanwhile
		return err
	}
	if !o.WithoutTiered {
		if err := c.addTieredRecords(ctx); err != nil {
			return err
		}
	}
	if o.WithCA {
		ca, err := src.ExportCA() // the CA may have been rotated meanwhile
		if err != nil {
			return err
		}
		if err := backup.WriteSingleFrameFile(w, backup.CAFile, backup.FrameCA, ca); err != nil {
			return err
		}
	}
	return backup.WriteSingleFrameFile(w, backup.CatalogFile, backup.FrameCatalog, snapshot)
}

func (src *Source) checkPasswords(o backup.Options) error {
	if o.WithoutPasswords {
		return nil
	}
	return src.CheckPasswords()
}

// retry calls step until its error is not temporary, at most maxAttempts times.
func retry(ctx context.Context, step func() error) error {
	for attempt := 1; ; attempt++ {
		err := step()
		if !isTemporary(err) || attempt == maxAttempts {
			return err
		}
		if !pauseAfter(ctx, attempt) {
			return ctx.Err()
		}
	}
}

// pauseAfter waits after a failed attempt. It returns false if ctx ends first.
func pauseAfter(ctx context.Context, attempt int) bool {
	return pace.Sleep(ctx, time.Duration(attempt)*retryStep)
}

// A temporaryError is a failure that another attempt may overcome.
type temporaryError struct{ error }

func (e temporaryError) Unwrap() error { return e.error }

func isTemporary(err error) bool {
	return errors.As(err, new(temporaryError)) || errors.Is(err, route.ErrNoLeader)
}
