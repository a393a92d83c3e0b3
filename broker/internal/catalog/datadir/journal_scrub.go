package datadir

import (
	"cmp"
	"io"
	"iter"
	"os"

	"felix/broker/internal/catalog"
)

// scrub verifies the journal and catalog.end, and rewrites them from c if they are corrupt or missing. It
// returns an error if a file remains so. Commands of c do not wait while the journal is read.
func (j *Journal) scrub(c *catalog.Catalog) (err error) {
	var file *os.File
	var sizeBytes int64
	c.Journal.WhileIdle(func(func() iter.Seq[[]byte]) { file, sizeBytes = j.file, j.sizeBytes })
	if file == nil {
		return nil
	}
	// Appends do not change these bytes. Snapshot may close the file, which is detected below.
	evictFromPageCache(j.path)
	intactBytes, _, readErr := readJournal(j.path, io.NewSectionReader(file, 0, sizeBytes), func([]byte) error { return nil })
	isIntact := readErr == nil && intactBytes == sizeBytes

	c.Journal.WhileIdle(func(snapshot func() iter.Seq[[]byte]) {
		if j.err != nil || j.file != file {
			err = j.err
			return
		}
		if !isIntact || !isSameFile(file, j.path) {
			err = j.restore(snapshot())
		}
		err = cmp.Or(err, j.scrubRevisionFile())
	})
	return err
}

// restore replaces a corrupt or missing journal with the entries of a snapshot.
func (j *Journal) restore(snapshot iter.Seq[[]byte]) error {
	if err := j.replaceEntries(snapshot); err != nil {
		return unrestoredError(j.path, err)
	}
	j.log.Warn(restoredMessage, "file", j.path)
	return nil
}

// scrubRevisionFile rewrites catalog.end if it is corrupt or missing.
func (j *Journal) scrubRevisionFile() error {
	if j.revisionFile == nil {
		return nil
	}
	path := j.revisionFilePath()
	evictFromPageCache(path)
	if _, err := j.readRevisionFile(); !isFileFault(err) && isSameFile(j.revisionFile, path) {
		return nil
	}
	if err := WriteFileAtomic(path, encodeRevisionFile(j.lastRevision), 0o600); err != nil {
		return unrestoredError(path, err)
	}
	j.log.Warn(restoredMessage, "file", path)
	j.revisionFile.Close()
	j.revisionFile = nil
	return j.openRevisionFile()
}
