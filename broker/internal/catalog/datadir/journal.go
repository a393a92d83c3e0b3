package datadir

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"syscall"
	"time"

	"felix/affinity/platform"
	"felix/broker/internal/catalog"
	"felix/wal"
)

const (
	// journalHeader is the first line of the journal: journalMagic and FormatVersion.
	journalHeader = journalMagic + "12\n"
	journalMagic  = "felix catalog "

	// journalReserveBytes is the space that is preallocated after the last line, enough for a few
	// hundred entries. It is replenished, if the disk has space, once half of it is used.
	journalReserveBytes = 64 << 10

	// maxJournalLineBytes limits a line; a longer line is neither written nor read. The longest
	// entry is the first entry of a cluster, which lists all in-memory streams.
	maxJournalLineBytes = 64 << 20
)

// A Journal is the file meta/catalog.journal, which stores the catalog as a sequence of entries.
// After journalHeader, each entry is a checksummed line of JSON.
//
// A line is synced before its entry takes effect. An invalid last line is therefore a torn write
// and is discarded. An invalid line anywhere else is corruption, and the broker does not start with
// a partial catalog. Disk space is preallocated so that streams can be deleted on a full disk.
//
// Checksums cannot detect a file that was truncated between two lines, so meta/catalog.end stores
// the revision of the last entry. It is synced after the entry and before the entry takes effect.
// A crash can thus leave the journal ahead of catalog.end, but never short of it. If catalog.end is
// missing, the journal is accepted, but a standalone broker assumes that it has lost changes.
//
// The journal is read one line at a time. Whenever it has grown by the size of a snapshot, it is
// compared with a new snapshot, and replaced if that halves it. It therefore stays below about
// three times the size of the catalog.
type Journal struct {
	path string
	// file is the open journal. In a new directory it is nil until the first entry is appended, so
	// that a failed start leaves no journal.
	file            *os.File
	revisionFile    *os.File // catalog.end; nil until it is needed
	sizeBytes       int64    // bytes of the intact lines
	hasTornTail     bool     // an invalid line follows the intact lines
	allocatedBytes  int64    // end of the preallocated space
	lastRevision    uint64
	snapshotAtBytes int64 // size at which the next snapshot is due
	log             *slog.Logger

	// err is the first failure of a write or sync. The file's content is unknown after that, so
	// all later appends fail.
	err error
}

// A CorruptCatalogError reports that the journal or catalog.end is corrupt, truncated or missing.
// A cluster member recovers from it by fetching the catalog from a peer.
type CorruptCatalogError struct{ error }

// openJournal opens the journal at path and calls apply with each entry, which is valid only during
// the call. It does not change the file's content.
func openJournal(path string, apply func(entry []byte) error) (*Journal, error) {
	j := &Journal{path: path, snapshotAtBytes: journalReserveBytes, log: slog.New(slog.DiscardHandler)}
	info, err := os.Stat(path)
	if errors.Is(err, fs.ErrNotExist) || err == nil && info.Size() == 0 {
		return j, nil
	}
	file, err := os.Open(path)
	if err != nil {
		return nil, journalReadError(path, err)
	}
	defer file.Close()
	j.sizeBytes, j.hasTornTail, err = readJournal(path, file, apply)
	if err != nil {
		return nil, err
	}
	j.file, err = os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return nil, fmt.Errorf("open catalog %s for writing: %w; make it writable for this user",
			path, UnwrapPathError(err))
	}
	j.preallocate()
	return j, nil
}

// LoadJournal opens the catalog journal and returns the state that its entries produce. The state
// is empty if there is no journal. The caller must close the journal.
func (d *Dir) LoadJournal() (*Journal, *catalog.State, error) {
	path := d.MetaPath(JournalFile)
	replayer := catalog.NewReplayer()
	j, err := openJournal(path, replayer.Apply)
	if err != nil {
		return nil, nil, err
	}
	state, err := replayer.State()
	if err == nil && state.Revision() > 0 {
		err = d.checkSupported(state.Version())
	}
	if err == nil {
		return j, state, nil
	}
	j.Close()
	err = fmt.Errorf("%s: %w", path, err)
	if errors.Is(err, catalog.ErrIncompleteSnapshot) {
		err = CorruptCatalogError{withRebuildAdvice(path, err)}
	}
	return nil, nil, err
}

// CheckMemberCatalog verifies the journal and reports whether it is the catalog of a cluster
// member. It returns a CorruptCatalogError if the catalog has to be fetched from a peer.
func (d *Dir) CheckMemberCatalog() (isMember bool, err error) {
	j, state, err := d.LoadJournal()
	if err != nil {
		return false, err
	}
	defer j.Close()
	if err := j.checkNotTruncated(state.Revision()); err != nil {
		return false, err
	}
	// An interrupted first join leaves no journal either, but it has created no lanes.
	lanes, _ := os.ReadDir(d.LanesPath())
	if state.Revision() == 0 && len(lanes) > 0 {
		err := fmt.Errorf("catalog %s is missing or empty; restore it from a backup", j.path)
		return false, CorruptCatalogError{err}
	}
	return state.Layout() != nil, nil
}

// LastCatalogRevision returns the catalog revision in catalog.end, or 0 if that file is missing or
// corrupt.
func (d *Dir) LastCatalogRevision() uint64 {
	revision, _ := (&Journal{path: d.MetaPath(JournalFile)}).readRevisionFile()
	return revision
}

// CreateCatalog writes state as the journal of a directory that has no catalog yet.
func (d *Dir) CreateCatalog(state *catalog.State) error {
	if err := d.RequireVersion(state.Version().Required); err != nil {
		return err
	}
	if _, err := writeJournal(d.MetaPath(JournalFile), state.SnapshotEntries()); err != nil {
		return err
	}
	// A crash between the two writes is safe: the next start finds the journal ahead of catalog.end,
	// finds no catalog.end, or detects a corrupt catalog again.
	return WriteFileAtomic(d.MetaPath(lastRevisionFile), encodeRevisionFile(state.Revision()), 0o600)
}

// ReplaceCatalog writes state as the new journal, which must not be open. The previous journal is
// kept under the returned path, which is empty if there was no journal.
func (d *Dir) ReplaceCatalog(state *catalog.State) (oldPath string, err error) {
	oldPath, err = linkBackupCopy(d.MetaPath(JournalFile))
	if err != nil {
		return "", d.accessError(err)
	}
	if err := d.CreateCatalog(state); err != nil {
		return "", d.accessError(err)
	}
	return oldPath, nil
}

// Reset discards the journal's entries and catalog.end, and stores state instead. A broker calls it
// with the catalog of the cluster that it has joined.
func (j *Journal) Reset(state *catalog.State) error {
	if err := os.RemoveAll(j.revisionFilePath()); err != nil {
		return fmt.Errorf("remove %s: %w; make its directory writable for this user", j.revisionFilePath(), UnwrapPathError(err))
	}
	return j.replaceEntries(state.SnapshotEntries())
}

func journalReadError(path string, err error) error {
	return fmt.Errorf("read catalog %s: %w; make it readable and writable for this user", path, UnwrapPathError(err))
}

func withRebuildAdvice(path string, err error) error {
	return fmt.Errorf("%w; to preview a catalog rebuilt from the log, run %s", err, rebuildCommand(path))
}

// rebuildCommand returns the CLI command that previews a rebuild of the journal at journalPath.
func rebuildCommand(journalPath string) string {
	return fmt.Sprintf("`felix wal catalog rebuild '%s' --dry-run`", filepath.Dir(filepath.Dir(journalPath)))
}

// preallocate reserves disk space for the next lines. A failure is harmless, because a write then
// allocates its own space.
func (j *Journal) preallocate() {
	if j.allocatedBytes-j.sizeBytes >= journalReserveBytes/2 {
		return
	}
	if platform.ReserveBlocks(j.file, j.sizeBytes, journalReserveBytes) == nil {
		j.allocatedBytes = j.sizeBytes + journalReserveBytes
	}
}

// readJournal calls apply with each entry in r. It returns the length of the intact lines, and
// whether a torn line follows them. path is used only in errors.
func readJournal(
	path string, r io.Reader, apply func(entry []byte) error,
) (size int64, torn bool, err error) {
	corrupt := func(problem string) error {
		return CorruptCatalogError{withRebuildAdvice(path, fmt.Errorf("catalog %s %s", path, problem))}
	}
	lines := bufio.NewScanner(r)
	lines.Buffer(make([]byte, 64<<10), maxJournalLineBytes)
	lines.Split(splitAfterNewline)
	intactLines := 0
	corruptLine := func() error {
		return corrupt(fmt.Sprintf("is corrupt in line %d, at byte %d; restore it from a backup of the "+
			"data directory", intactLines+1, size))
	}
	for lines.Scan() && lines.Err() == nil {
		if torn {
			return 0, false, corruptLine() // only the last line can be torn
		}
		line, terminated := bytes.CutSuffix(lines.Bytes(), []byte{'\n'})
		entry, ok := parseChecksummedLine(line)
		switch {
		case intactLines == 0 && string(lines.Bytes()) != journalHeader:
			return 0, false, corrupt("has a corrupt or unknown header; restore it from a backup, or " +
				"start with an empty data directory")
		case intactLines == 0:
		case !terminated || !ok:
			torn = true
			continue
		default:
			if err := apply(entry); err != nil {
				return 0, false, fmt.Errorf("%s: %w", path, err)
			}
		}
		intactLines++
		size += int64(len(lines.Bytes()))
	}
	err = lines.Err()
	switch {
	case errors.Is(err, bufio.ErrTooLong):
		return 0, false, corruptLine()
	case errors.Is(err, syscall.EIO):
		return 0, false, CorruptCatalogError{journalReadError(path, err)}
	case err != nil:
		return 0, false, journalReadError(path, err)
	}
	return size, torn, nil
}

// splitAfterNewline is a bufio.SplitFunc that keeps the newline, whose absence marks a torn line.
func splitAfterNewline(data []byte, atEOF bool) (advance int, line []byte, err error) {
	if i := bytes.IndexByte(data, '\n'); i >= 0 {
		return i + 1, data[:i+1], nil
	}
	if atEOF && len(data) > 0 {
		return len(data), data, nil
	}
	return 0, nil, nil
}

// journalLineBytes returns the length of an entry's line, or an error if it is too long to be read.
func journalLineBytes(entry []byte) (int64, error) {
	n := len("00000000 \n") + len(entry)
	if n >= maxJournalLineBytes {
		return 0, fmt.Errorf("catalog entry of %d bytes exceeds the limit of %d", n, maxJournalLineBytes)
	}
	return int64(n), nil
}

// checkNotTruncated returns an error if the journal ends before the revision in catalog.end.
// lastRevision is the revision of the journal's last entry.
func (j *Journal) checkNotTruncated(lastRevision uint64) error {
	j.lastRevision = lastRevision
	committed, err := j.readRevisionFile()
	if err == nil && lastRevision < committed {
		err = fmt.Errorf("catalog %s is truncated: it ends at revision %d, but revision %d was committed; "+
			"restore it from a backup, rebuild it (%s), or run `rm '%s'` to continue without the lost "+
			"streams and changes", j.path, lastRevision, committed, rebuildCommand(j.path), j.revisionFilePath())
		return CorruptCatalogError{err}
	}
	return err
}

// markRollback handles a standalone catalog without catalog.end, which an operator removes to accept a truncated
// journal. It stores the result of catalog.State.MarkRolledBack, and must run before that file is created again.
func (j *Journal) markRollback(state *catalog.State, now func() time.Time) error {
	if _, err := os.Stat(j.revisionFilePath()); state.Revision() == 0 || !errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	j.log.Warn("catalog: the last changes may be lost, so retention is paused until `felix storage resume-retention`",
		"missing", j.revisionFilePath())
	state.MarkRolledBack(rand.Uint64())
	state.SkipForgottenOffsets(entropyOf(now))
	return j.replaceEntries(state.SnapshotEntries())
}

func entropyOf(now func() time.Time) catalog.Entropy {
	return catalog.Entropy{Random: rand.Uint64, NowMicros: func() int64 { return now().UnixMicro() }}
}

// readRevisionFile returns the revision in catalog.end, or 0 if that file does not exist.
func (j *Journal) readRevisionFile() (revision uint64, err error) {
	path := j.revisionFilePath()
	content, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return 0, nil
	}
	if err != nil {
		return 0, fmt.Errorf("read %s: %w; make it readable and writable for this user", path, UnwrapPathError(err))
	}
	line, terminated := bytes.CutSuffix(content, []byte{'\n'})
	digits, ok := parseChecksummedLine(line)
	revision, err = strconv.ParseUint(string(digits), 10, 64)
	if !terminated || !ok || err != nil {
		err = fmt.Errorf("%s is corrupt, so catalog %s cannot be checked for truncation; restore both "+
			"from a backup, or run `rm '%s'` to accept the catalog as it is", path, j.path, path)
		return 0, CorruptCatalogError{err}
	}
	return revision, nil
}

func (j *Journal) revisionFilePath() string {
	return filepath.Join(filepath.Dir(j.path), lastRevisionFile)
}

// encodeRevisionFile returns the content of catalog.end. Its length is the same for every revision,
// so it can be overwritten in place on a full disk.
func encodeRevisionFile(revision uint64) []byte {
	return appendChecksummedLine(nil, fmt.Appendf(nil, "%020d", revision))
}

// openRevisionFile opens catalog.end, creating it if necessary.
func (j *Journal) openRevisionFile() error {
	if j.revisionFile != nil {
		return nil
	}
	path := j.revisionFilePath()
	file, err := os.OpenFile(path, os.O_RDWR, 0)
	if errors.Is(err, fs.ErrNotExist) {
		err = WriteFileAtomic(path, encodeRevisionFile(j.lastRevision), 0o600)
		if err == nil {
			file, err = os.OpenFile(path, os.O_RDWR, 0)
		}
	}
	if err != nil {
		return fmt.Errorf("write %s: %w", path, UnwrapPathError(err))
	}
	j.revisionFile = file
	return nil
}

// syncRevisionFile writes the last revision to catalog.end at startup, because a crash may have
// left the journal ahead of that file.
func (j *Journal) syncRevisionFile() error {
	err := j.openRevisionFile()
	if err == nil {
		_, err = j.revisionFile.WriteAt(encodeRevisionFile(j.lastRevision), 0)
	}
	if err == nil {
		err = j.revisionFile.Sync()
	}
	if wal.IsOutOfSpace(err) {
		return nil // the next append updates the file
	}
	return err
}

// Append writes and syncs an entry, which must not contain a newline. If the disk is full, Append
// can be retried. After any other failed write or sync, all later calls fail.
func (j *Journal) Append(revision uint64, entry []byte) error {
	if j.err != nil {
		return j.err
	}
	if _, err := journalLineBytes(entry); err != nil {
		return err
	}
	if err := j.openRevisionFile(); err != nil {
		return err
	}
	if j.file == nil {
		if err := j.replaceEntries(slices.Values([][]byte{})); err != nil {
			return err
		}
	}
	if j.hasTornTail {
		// The tail is removed only now, so that a failed start changes nothing. The truncation must
		// be durable before a new line takes the tail's place.
		if err := errors.Join(j.file.Truncate(j.sizeBytes), j.file.Sync()); err != nil {
			return j.failPermanently(err)
		}
		j.hasTornTail = false
	}
	line := appendChecksummedLine(nil, entry)
	if _, err := j.file.WriteAt(line, j.sizeBytes); err != nil {
		return j.rollBackAppend(err)
	}
	if err := j.file.Sync(); err != nil {
		return j.failPermanently(err)
	}
	if _, err := j.revisionFile.WriteAt(encodeRevisionFile(revision), 0); err != nil {
		return j.rollBackAppend(err)
	}
	if err := j.revisionFile.Sync(); err != nil {
		return j.failPermanently(err)
	}
	j.sizeBytes += int64(len(line))
	j.lastRevision = revision
	j.preallocate()
	return nil
}

// rollBackAppend handles a failed write in Append. If the disk is full, it removes the new line so
// that later appends can succeed. Otherwise it fails the journal.
func (j *Journal) rollBackAppend(err error) error {
	if !wal.IsOutOfSpace(err) {
		return j.failPermanently(err)
	}
	// The line may be durable already. Without the sync, a power failure could restore the rejected entry.
	if j.file.Truncate(j.sizeBytes) != nil || j.file.Sync() != nil {
		return j.failPermanently(err)
	}
	j.allocatedBytes = j.sizeBytes
	return fmt.Errorf("%s: %w; free space on the disk and try again", j.path, UnwrapPathError(err))
}

// failPermanently makes all later appends return an error that wraps the cause of err, and returns
// that error.
func (j *Journal) failPermanently(err error) error {
	j.err = fmt.Errorf("%s: %w; streams cannot be changed until the broker is restarted", j.path, UnwrapPathError(err))
	return j.err
}

// SnapshotDue implements catalog.Snapshotter. It reports whether the journal has grown enough for
// another call of Snapshot.
func (j *Journal) SnapshotDue() bool { return j.err == nil && j.sizeBytes >= j.snapshotAtBytes }

// Snapshot implements catalog.Snapshotter. It replaces the journal if the snapshot is much shorter.
// After a failure, for example on a full disk, it tries again when the journal has grown further.
func (j *Journal) Snapshot(snapshot iter.Seq[[]byte], allowAppends func(work func()) (appended [][]byte)) {
	var snapshotBytes int64
	allowAppends(func() {
		for entry := range snapshot {
			snapshotBytes += int64(len(entry))
		}
	})
	// No entry is appended between the end of allowAppends and the replacement of the file.
	entries := func(yield func([]byte) bool) {
		wantsMore := true
		appended := allowAppends(func() {
			snapshot(func(entry []byte) bool {
				wantsMore = yield(entry)
				return wantsMore
			})
		})
		if wantsMore {
			slices.Values(appended)(yield)
		}
	}
	if j.sizeBytes >= 2*snapshotBytes+journalReserveBytes {
		removeTemporaryFiles(j.path)
		if err := j.replaceEntries(entries); err != nil {
			j.log.Warn("catalog: journal snapshot failed", "error", err)
		}
	}
	j.snapshotAtBytes = j.sizeBytes + max(snapshotBytes, journalReserveBytes)
}

// writeJournal atomically replaces the file at path with a journal of entries, and returns its size.
func writeJournal(path string, entries iter.Seq[[]byte]) (size int64, err error) {
	size = int64(len(journalHeader))
	err = replaceFile(path, 0o600, func(file io.Writer) error {
		w := bufio.NewWriterSize(file, 64<<10) // Flush returns the error of any earlier write
		w.WriteString(journalHeader)
		for entry := range entries {
			n, err := journalLineBytes(entry)
			if err != nil {
				return err
			}
			size += n
			w.Write(appendChecksummedLine(w.AvailableBuffer(), entry))
		}
		return w.Flush()
	})
	return size, err
}

// replaceEntries atomically replaces the journal's content with entries, and reopens the file.
func (j *Journal) replaceEntries(entries iter.Seq[[]byte]) error {
	size, err := writeJournal(j.path, entries)
	if err != nil && (j.file == nil || isSameFile(j.file, j.path)) {
		return fmt.Errorf("write catalog %s: %w", j.path, UnwrapPathError(err))
	}
	if err != nil {
		// The open file is already unlinked, so an entry that was appended to it would be lost.
		return j.failPermanently(err)
	}
	file, err := os.OpenFile(j.path, os.O_RDWR, 0)
	if err != nil {
		return j.failPermanently(err)
	}
	if j.file != nil {
		j.file.Close()
	}
	j.file = file
	j.sizeBytes = size
	j.hasTornTail = false
	j.allocatedBytes = 0
	j.preallocate()
	return nil
}

// isSameFile reports whether path still refers to the open file.
func isSameFile(file *os.File, path string) bool {
	open, err := file.Stat()
	if err != nil {
		return false
	}
	named, err := os.Stat(path)
	return err == nil && os.SameFile(open, named)
}

// Close closes the journal and catalog.end.
func (j *Journal) Close() error {
	var errs []error
	for _, file := range []*os.File{j.file, j.revisionFile} {
		if file != nil {
			errs = append(errs, file.Close())
		}
	}
	return errors.Join(errs...)
}
