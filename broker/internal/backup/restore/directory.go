package restore

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"felix/broker/internal/backup"
	"felix/broker/internal/catalog/datadir"
	"felix/core/compat"
	"felix/wal"
)

// OpenDirectory opens a full backup, and verifies the checksums of all its files. It fails unless supported includes the
// backup's cluster version.
func OpenDirectory(ctx context.Context, dir string, supported compat.Range) (*Backup, error) {
	b := &Backup{name: dir, supported: supported, lanes: map[string]*Lane{}}
	if err := b.readManifest(dir); err != nil {
		return nil, err
	}
	for _, f := range b.Manifest.Files {
		if err := b.loadFile(ctx, dir, f); err != nil {
			return nil, cmp.Or(ctx.Err(), err)
		}
	}
	if b.catalog == nil {
		return nil, fmt.Errorf("the manifest of %s lacks %s; take another backup", dir, backup.CatalogFile)
	}
	return b, b.loadCatalog()
}

func (b *Backup) readManifest(dir string) error {
	m := &b.Manifest
	text, err := os.ReadFile(filepath.Join(dir, backup.ManifestFile))
	if err := cmp.Or(datadir.UnwrapPathError(err), json.Unmarshal(text, m)); err != nil {
		return fmt.Errorf("read %s in %s: %w; use a directory that `felix backup` has completed, "+
			"or the URL of an object store, such as file:///DIRECTORY",
			backup.ManifestFile, dir, err)
	}
	if m.Format != backup.FormatVersion {
		return fmt.Errorf("backup %s has format %d, but this felix reads only format %d; "+
			"restore it with the felix version that created it", dir, m.Format, backup.FormatVersion)
	}
	if m.ClusterVersion == 0 {
		return nil // loadCatalog finds the version
	}
	return b.checkVersion(compat.Version(m.ClusterVersion))
}

// loadFile verifies that a file matches the manifest and that this build can read its frames. It keeps all but the data frames.
func (b *Backup) loadFile(ctx context.Context, dir string, f backup.File) error {
	frames := func(_ context.Context, handle backup.FrameHandler) error {
		file, err := os.Open(filepath.Join(dir, filepath.Base(f.Name)))
		if err != nil {
			return err
		}
		defer file.Close()
		return backup.ForEachFrame(file, handle)
	}
	sum := sha256.New()
	var unreadable error // reported only if the checksum rules out corruption
	err := frames(ctx, func(kind byte, body []byte) error {
		var err error
		switch kind {
		case backup.FrameData:
			err = wal.CheckBatches(body)
		case backup.FrameSnapshot:
			lane := &Lane{Frames: frames}
			lane.Snapshot, err = wal.ParseSnapshot(body)
			b.lanes[f.Name] = lane
		case backup.FrameCatalog:
			b.catalog = slices.Clone(body)
		case backup.FrameCA:
			b.EncodedCA = slices.Clone(body)
		default:
			err = backup.CheckUnknownFrame(kind)
		}
		unreadable = cmp.Or(unreadable, err)
		return cmp.Or(ctx.Err(), backup.WriteFrame(sum, kind, body))
	})
	if err != nil || hex.EncodeToString(sum.Sum(nil)) != f.SHA256 {
		return fmt.Errorf("%s in %s does not match the manifest (%w); copy it again, or take another backup",
			f.Name, dir, cmp.Or(datadir.UnwrapPathError(err), errors.New("wrong checksum")))
	}
	if unreadable != nil {
		return fmt.Errorf("read %s in %s: %w", f.Name, dir, unreadable)
	}
	return nil
}
