package datadir

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"felix/core/compat"
	"felix/wal"
)

// This file marks the directories that a restore has not completed. Package restore defines the content of the mark.

const restoreProgressFile = "restoring"

// hasIncompleteRestore reports whether a restore has started in the directory and has not written the catalog.
func (d *Dir) hasIncompleteRestore() bool {
	if _, err := os.Stat(d.MetaPath(restoreProgressFile)); err != nil {
		return false
	}
	// catalog.end also identifies the directory of a broker that has lost its journal.
	for _, name := range []string{JournalFile, lastRevisionFile} {
		if _, err := os.Stat(d.MetaPath(name)); !errors.Is(err, fs.ErrNotExist) {
			return false
		}
	}
	return true
}

func (d *Dir) checkNoIncompleteRestore() error {
	if !d.hasIncompleteRestore() {
		return nil
	}
	return fmt.Errorf("data directory %q has an incomplete restore; "+
		"repeat the `felix restore` command to complete it, or use another directory", d.path)
}

// hasOnlyLock reports whether a restore was killed between locking the directory and storing its progress.
func (d *Dir) hasOnlyLock() bool {
	top, _ := wal.OSFS{}.ReadDir(d.path)
	meta, err := wal.OSFS{}.ReadDir(d.MetaPath(""))
	isOther := func(name string) bool {
		return name != lockFile && !strings.HasPrefix(name, temporaryFilePrefix(restoreProgressFile))
	}
	return err == nil && !slices.ContainsFunc(meta, isOther) &&
		!slices.ContainsFunc(top, func(name string) bool { return name != "meta" && name != "lost+found" })
}

// checkRestorable returns an error unless the directory is empty or has an incomplete restore.
func (d *Dir) checkRestorable() error {
	if d.hasIncompleteRestore() || d.hasOnlyLock() {
		return nil
	}
	return EnsureEmpty(d.path)
}

// OpenForRestore is like Open for a directory that is empty, does not exist, or has an incomplete restore. It leaves
// any other directory untouched.
func OpenForRestore(path string, supported compat.Range) (*Dir, error) {
	return open(path, supported, (*Dir).checkRestorable)
}

// ReadRestoreProgress decodes the value that WriteRestoreProgress has stored in the data directory at path. It leaves
// progress unchanged unless that directory has an incomplete restore.
func ReadRestoreProgress(path string, progress any) error {
	d := &Dir{path: path}
	if !d.hasIncompleteRestore() {
		return nil
	}
	payload, err := readChecksummed(d.MetaPath(restoreProgressFile))
	if err == nil {
		err = json.Unmarshal(payload, progress)
	}
	if err != nil {
		return fmt.Errorf("read the progress of the incomplete restore in %s: %w; empty that directory to start again",
			path, UnwrapPathError(err))
	}
	return nil
}

// WriteRestoreProgress durably stores progress as JSON. Open then rejects the directory until it has a catalog.
func (d *Dir) WriteRestoreProgress(progress any) error {
	if err := d.files.writeJSON(d.MetaPath(restoreProgressFile), progress); err != nil {
		return fmt.Errorf("store the progress of the restore in %s: %w; check the disk and its free space",
			d.path, UnwrapPathError(err))
	}
	return nil
}

// RemoveRestoredMetadata deletes the files that a restore writes after its lanes.
func (d *Dir) RemoveRestoredMetadata() error {
	removeTemporaryFiles(d.MetaPath(restoreProgressFile))
	return errors.Join(os.RemoveAll(d.MetaPath(versionFile)), os.RemoveAll(filepath.Dir(d.restoredCAPath())))
}

// RemoveRestoreProgress deletes the file of WriteRestoreProgress. The file has no effect once the catalog exists.
func (d *Dir) RemoveRestoreProgress() { _ = os.Remove(d.MetaPath(restoreProgressFile)) }
