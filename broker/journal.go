package broker

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"iter"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"felix/broker/inner/catalog"
)

// A journal is the file meta/catalog.journal: the entries that made the catalog, one to a line, behind journalHead.
//
//	crc32c of the entry, 8 hexadecimal digits, space, entry, newline
//
// A line is synced before its entry takes effect. A broken last line is an entry that never did and is cut off; a
// broken line before others is damage, and the broker does not start on half a catalog. Blocks are allocated ahead of
// the lines, so that streams can be deleted when the disk is full.
//
// A file cut between two lines looks whole. The revision of the last entry is therefore kept beside it, in
// meta/catalog.end, as a line of the same form. It is synced after the entry and before the entry takes effect: a crash
// between the two leaves the journal ahead, never behind. Without this file the journal is taken as it is.
//
// The journal is read one line at a time. Whenever it has grown by the size of a snapshot, it is
// compared with a new snapshot, and replaced if that halves it. It therefore stays below about three
// times the size of the catalog.
type journal struct {
	path  string
	file  *os.File // nil until the first entry of a new directory: a start that is refused leaves nothing
	size  int64
	torn  bool     // a broken line is behind size
	ahead int64    // blocks are allocated up to here
	last  uint64   // revision of the newest entry
	end   *os.File // catalog.end, nil until it is needed
	err   error    // of the first write or sync that failed. What is on disk is not known then, so nothing follows it

	compactAt int64 // size at which the next compaction is due
	log       *slog.Logger
}

// journalReserve is how much is allocated behind the last line: some hundred commands. It is filled up once half of it
// is used, as far as there is room.
const journalReserve = 64 << 10

// journalHead is the first line and names the version of the format.
const journalHead = "felix catalog 4\n"

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// maxJournalLineBytes limits a line; a longer one is neither written nor read. The longest entry
// is the first of a cluster, which lists all in-memory streams.
const maxJournalLineBytes = 64 << 20

// A corruptCatalogError reports that the journal or catalog.end does not hold what was written.
// A cluster member recovers from it by fetching the catalog from a peer.
type corruptCatalogError struct{ error }

// openJournal opens the journal of a data directory and calls apply with each entry, which is valid
// only during the call. It changes nothing on disk.
func openJournal(path string, apply func(entry []byte) error) (*journal, error) {
	j := &journal{path: path, compactAt: journalReserve, log: slog.New(slog.DiscardHandler)}
	info, err := os.Stat(path)
	if errors.Is(err, fs.ErrNotExist) || err == nil && info.Size() == 0 {
		return j, nil
	}
	file, err := os.Open(path)
	if err != nil {
		return nil, unreadableJournal(path, err)
	}
	defer file.Close()
	j.size, j.torn, err = readJournal(path, file, apply)
	if err != nil {
		return nil, err
	}
	j.file, err = os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return nil, fmt.Errorf("the catalog %s cannot be written: %w; make it writable for this user", path,
			plain(err))
	}
	j.allocate()
	return j, nil
}

// loadJournal opens a journal and returns the state that its entries produce.
func loadJournal(path string) (*journal, *catalog.State, error) {
	replayer := catalog.NewReplayer()
	j, err := openJournal(path, replayer.Apply)
	if err != nil {
		return nil, nil, err
	}
	state, err := replayer.State()
	if err == nil {
		return j, state, nil
	}
	j.close()
	err = fmt.Errorf("%s: %w", path, err)
	if errors.Is(err, catalog.ErrIncomplete) {
		err = corruptCatalogError{withRebuildAdvice(path, err)}
	}
	return nil, nil, err
}

func unreadableJournal(path string, err error) error {
	return fmt.Errorf("the catalog %s cannot be read: %w; make it readable and writable for this user",
		path, plain(err))
}

func withRebuildAdvice(path string, err error) error {
	return fmt.Errorf("%w; what the log can make anew is shown by: %s", err, rebuildCommand(path))
}

// allocate reserves blocks for the next lines. It may fail: then lines get theirs when they are written.
func (j *journal) allocate() {
	if j.ahead-j.size >= journalReserve/2 {
		return
	}
	if unix.Fallocate(int(j.file.Fd()), unix.FALLOC_FL_KEEP_SIZE, j.size, journalReserve) == nil {
		j.ahead = j.size + journalReserve
	}
}

// readJournal calls apply with each entry that r holds. It returns the length of the intact lines,
// and whether a torn line follows them. path is used in errors.
func readJournal(
	path string, r io.Reader, apply func(entry []byte) error,
) (size int64, torn bool, err error) {
	corrupt := func(problem string) error {
		return corruptCatalogError{withRebuildAdvice(path, fmt.Errorf("the catalog %s %s", path, problem))}
	}
	lines := bufio.NewScanner(r)
	lines.Buffer(make([]byte, 64<<10), maxJournalLineBytes)
	lines.Split(splitAfterNewline)
	number := 0 // of the last intact line
	corruptLine := func() error {
		return corrupt(fmt.Sprintf("is damaged in line %d, at byte %d; restore it from a backup of the "+
			"data directory", number+1, size))
	}
	for lines.Scan() && lines.Err() == nil {
		if torn {
			return 0, false, corruptLine() // only the last line can be torn
		}
		line, ended := bytes.CutSuffix(lines.Bytes(), []byte{'\n'})
		entry, ok := parseJournalLine(line)
		switch {
		case number == 0 && string(lines.Bytes()) != journalHead:
			return 0, false, corrupt("is not of a version that this felix reads; start the version that " +
				"wrote it, restore it from a backup, or begin anew in an empty data directory")
		case number == 0:
		case !ended || !ok:
			torn = true
			continue
		default:
			if err := apply(entry); err != nil {
				return 0, false, fmt.Errorf("%s: %w", path, err)
			}
		}
		number++
		size += int64(len(lines.Bytes()))
	}
	switch err := lines.Err(); {
	case errors.Is(err, bufio.ErrTooLong):
		return 0, false, corruptLine()
	case errors.Is(err, unix.EIO):
		return 0, false, corruptCatalogError{unreadableJournal(path, err)}
	case err != nil:
		return 0, false, unreadableJournal(path, err)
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

func parseJournalLine(line []byte) (entry []byte, ok bool) {
	if len(line) < 9 || line[8] != ' ' {
		return nil, false
	}
	sum, err := strconv.ParseUint(string(line[:8]), 16, 32)
	entry = line[9:]
	return entry, err == nil && uint32(sum) == crc32.Checksum(entry, castagnoli)
}

// appendJournalLine appends the line of an entry, which is JSON and has no newline.
func appendJournalLine(dst, entry []byte) []byte {
	dst = fmt.Appendf(dst, "%08x ", crc32.Checksum(entry, castagnoli))
	return append(append(dst, entry...), '\n')
}

// journalLineBytes returns the length of an entry's line, or an error if it could not be read back.
func journalLineBytes(entry []byte) (int64, error) {
	n := len("00000000 \n") + len(entry)
	if n >= maxJournalLineBytes {
		return 0, fmt.Errorf("a catalog entry has %d bytes, and the limit is %d", n, maxJournalLineBytes)
	}
	return int64(n), nil
}

// checkEnd refuses a journal that ends before the last entry that took effect. last is the revision of its last one.
func (j *journal) checkEnd(last uint64) error {
	j.last = last
	synced, err := j.readEnd()
	if err == nil && last < synced {
		err = fmt.Errorf("the catalog %s has lost its end: its last entry is %d, and %d took effect; restore it from "+
			"a backup, make it anew (%s), or `rm '%s'` to go on without the streams and changes that are lost",
			j.path, last, synced, rebuildCommand(j.path), j.endPath())
		return corruptCatalogError{err}
	}
	return err
}

// readEnd returns what catalog.end says, 0 when it is missing: in a new directory, or one of a version without it.
func (j *journal) readEnd() (synced uint64, err error) {
	path := j.endPath()
	content, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return 0, nil
	}
	if err != nil {
		return 0, fmt.Errorf("%s cannot be read: %w; make it readable and writable for this user", path, plain(err))
	}
	line, ended := bytes.CutSuffix(content, []byte{'\n'})
	text, ok := parseJournalLine(line)
	synced, err = strconv.ParseUint(string(text), 10, 64)
	if !ended || !ok || err != nil {
		err = fmt.Errorf("%s is damaged, so nothing proves that the catalog %s is whole; restore both from a "+
			"backup, or `rm '%s'` to take the catalog as it is", path, j.path, path)
		return 0, corruptCatalogError{err}
	}
	return synced, nil
}

// rebuildCommand shows what the lanes can make anew of a catalog.
func rebuildCommand(journal string) string {
	return fmt.Sprintf("`felix wal catalog rebuild '%s' --dry-run`", filepath.Dir(filepath.Dir(journal)))
}

func (j *journal) endPath() string { return filepath.Join(filepath.Dir(j.path), "catalog.end") }

// endLine has the same length for every revision, so that it is replaced in place, which needs no room on the disk.
func endLine(revision uint64) []byte {
	return appendJournalLine(nil, fmt.Appendf(nil, "%020d", revision))
}

// openEnd opens catalog.end, made if it is missing.
func (j *journal) openEnd() (err error) {
	if j.end != nil {
		return nil
	}
	path := j.endPath()
	j.end, err = os.OpenFile(path, os.O_RDWR, 0)
	if errors.Is(err, fs.ErrNotExist) {
		if err = writeFileSync(path, endLine(j.last), 0o600); err == nil {
			j.end, err = os.OpenFile(path, os.O_RDWR, 0)
		}
	}
	if err != nil {
		j.end = nil
		return fmt.Errorf("%s cannot be written: %w", path, plain(err))
	}
	return nil
}

// proveEnd vouches for what a start has read: a crash may have left the journal ahead of catalog.end.
func (j *journal) proveEnd() error {
	err := j.openEnd()
	if err == nil {
		if _, err = j.end.WriteAt(endLine(j.last), 0); err == nil {
			err = j.end.Sync()
		}
	}
	if outOfSpace(err) {
		return nil // the next entry brings it up to date
	}
	return err
}

// Append makes an entry durable. After an error every later one is refused.
func (j *journal) Append(revision uint64, entry []byte) error {
	if j.err != nil {
		return j.err
	}
	if _, err := journalLineBytes(entry); err != nil {
		return err
	}
	if err := j.openEnd(); err != nil {
		return err
	}
	if j.file == nil {
		if err := j.replace(slices.Values([][]byte{})); err != nil {
			return err
		}
	}
	if j.torn {
		// Not before: a start that is refused changes nothing. The cut is synced before anything is appended behind it.
		if err := errors.Join(j.file.Truncate(j.size), j.file.Sync()); err != nil {
			return j.fail(err)
		}
		j.torn = false
	}
	line := appendJournalLine(nil, entry)
	if _, err := j.file.WriteAt(line, j.size); err != nil {
		return j.takeBack(err)
	}
	if err := j.file.Sync(); err != nil {
		return j.fail(err)
	}
	if _, err := j.end.WriteAt(endLine(revision), 0); err != nil {
		return j.takeBack(err)
	}
	if err := j.end.Sync(); err != nil {
		return j.fail(err)
	}
	j.size += int64(len(line))
	j.last = revision
	j.allocate()
	return nil
}

// takeBack removes a line that the disk had no room for, so that later ones can follow.
func (j *journal) takeBack(err error) error {
	if outOfSpace(err) && j.file.Truncate(j.size) == nil {
		// Nothing of the line is left, or a broken end that the next start cuts off.
		j.ahead = j.size
		return fmt.Errorf("%s: %w; free space on the disk and try again", j.path, plain(err))
	}
	return j.fail(err)
}

func outOfSpace(err error) bool { return errors.Is(err, unix.ENOSPC) || errors.Is(err, unix.EDQUOT) }

func (j *journal) fail(err error) error {
	j.err = fmt.Errorf("%s: %w; streams cannot be changed until the broker is restarted", j.path, plain(err))
	return j.err
}

// CompactionDue implements catalog.Compactor.
func (j *journal) CompactionDue() bool { return j.err == nil && j.size >= j.compactAt }

// Compact implements catalog.Compactor. It replaces the journal if the snapshot is much shorter.
// After a failure, for example on a full disk, it tries again when the journal has grown further.
func (j *journal) Compact(snapshot iter.Seq[[]byte]) {
	var snapshotBytes int64
	for entry := range snapshot {
		snapshotBytes += int64(len(entry))
	}
	if j.size >= 2*snapshotBytes+journalReserve {
		removeTemporaryFiles(j.path)
		if err := j.replace(snapshot); err != nil {
			j.log.Warn("catalog: the journal was not compacted", "error", err)
		}
	}
	j.compactAt = j.size + max(snapshotBytes, journalReserve)
}

// removeTemporaryFiles deletes what a crash during an earlier replacement of a file has left.
func removeTemporaryFiles(path string) {
	dir := filepath.Dir(path)
	files, _ := os.ReadDir(dir) // leftovers only waste space, so errors are ignored
	for _, file := range files {
		if strings.HasPrefix(file.Name(), temporaryPrefix(path)) {
			os.Remove(filepath.Join(dir, file.Name()))
		}
	}
}

// writeJournal atomically replaces the file at path with a journal of entries, and returns its size.
func writeJournal(path string, entries iter.Seq[[]byte]) (size int64, err error) {
	size = int64(len(journalHead))
	err = replaceFile(path, 0o600, func(file io.Writer) error {
		w := bufio.NewWriterSize(file, 64<<10) // Flush returns the error of any earlier write
		w.WriteString(journalHead)
		for entry := range entries {
			n, err := journalLineBytes(entry)
			if err != nil {
				return err
			}
			size += n
			w.Write(appendJournalLine(w.AvailableBuffer(), entry))
		}
		return w.Flush()
	})
	return size, err
}

// replace atomically replaces the journal with one that holds entries.
func (j *journal) replace(entries iter.Seq[[]byte]) error {
	size, err := writeJournal(j.path, entries)
	if err != nil && (j.file == nil || isFileAt(j.file, j.path)) {
		return fmt.Errorf("the catalog %s cannot be written: %w", j.path, plain(err))
	}
	// The old file has lost its name, so an entry that was appended to it would be lost too.
	if err != nil {
		return j.fail(err)
	}
	file, err := os.OpenFile(j.path, os.O_RDWR, 0)
	if err != nil {
		return j.fail(err)
	}
	if j.file != nil {
		j.file.Close()
	}
	j.file, j.size, j.torn, j.ahead = file, size, false, 0
	j.allocate()
	return nil
}

// isFileAt reports whether path still names an open file.
func isFileAt(file *os.File, path string) bool {
	open, err := file.Stat()
	if err != nil {
		return false
	}
	named, err := os.Stat(path)
	return err == nil && os.SameFile(open, named)
}

func (j *journal) close() error {
	var errs []error
	for _, file := range []*os.File{j.file, j.end} {
		if file != nil {
			errs = append(errs, file.Close())
		}
	}
	return errors.Join(errs...)
}
