package datadir

import (
	"bytes"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"felix/wal"
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// errChecksum is returned for a file that is not a valid checksummed line.
var errChecksum = errors.New("wrong or missing checksum (the file is corrupt)")

// appendChecksummedLine appends the CRC-32C of payload as 8 hexadecimal digits, a space, payload
// and a newline.
func appendChecksummedLine(dst, payload []byte) []byte {
	dst = fmt.Appendf(dst, "%08x ", crc32.Checksum(payload, castagnoli))
	return append(append(dst, payload...), '\n')
}

// parseChecksummedLine returns the payload of a line without its newline, and whether the checksum
// matches. The payload aliases line.
func parseChecksummedLine(line []byte) (payload []byte, ok bool) {
	if len(line) < 9 || line[8] != ' ' {
		return nil, false
	}
	sum, err := strconv.ParseUint(string(line[:8]), 16, 32)
	payload = line[9:]
	return payload, err == nil && uint32(sum) == crc32.Checksum(payload, castagnoli)
}

// writeChecksummed atomically replaces a file with a single checksummed line. payload may be
// binary and may contain newlines.
func writeChecksummed(path string, payload []byte, perm fs.FileMode) error {
	return WriteFileAtomic(path, appendChecksummedLine(nil, payload), perm)
}

// readChecksummed returns the payload of a file that writeChecksummed wrote. The error is either
// errChecksum or a file system error.
func readChecksummed(path string) ([]byte, error) {
	stored, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	payload, _ := parseChecksummedLine(bytes.TrimSuffix(stored, []byte{'\n'}))
	if !bytes.Equal(stored, appendChecksummedLine(nil, payload)) {
		return nil, errChecksum
	}
	return payload, nil
}

// WriteFileAtomic replaces a file atomically and durably. After a crash the file has either its
// old or its new content, and after a successful return the new content survives a power failure.
func WriteFileAtomic(path string, content []byte, perm fs.FileMode) error {
	return replaceFile(path, perm, func(w io.Writer) error {
		_, err := w.Write(content)
		return err
	})
}

// replaceFile is like WriteFileAtomic, but it streams the content from write.
func replaceFile(path string, perm fs.FileMode, write func(io.Writer) error) (err error) {
	dir := filepath.Dir(path)
	temporary, err := os.CreateTemp(dir, temporaryFilePrefix(path)+"*")
	if err != nil {
		return err
	}
	defer func() {
		if err != nil {
			temporary.Close()
			os.Remove(temporary.Name())
		}
	}()
	if err := temporary.Chmod(perm); err != nil {
		return err
	}
	if err := write(temporary); err != nil {
		return err
	}
	if err := temporary.Sync(); err != nil {
		return err
	}
	if err := temporary.Close(); err != nil {
		return err
	}
	if err := os.Rename(temporary.Name(), path); err != nil {
		return err
	}
	return wal.OSFS{}.SyncDir(dir)
}

// temporaryFilePrefix returns the name prefix of the temporary files that replaceFile renames to path.
func temporaryFilePrefix(path string) string { return "." + filepath.Base(path) + "-" }

// removeTemporaryFiles deletes the temporary files that a crash in replaceFile left next to path.
func removeTemporaryFiles(path string) {
	dir := filepath.Dir(path)
	files, _ := os.ReadDir(dir) // leftovers only waste space, so errors are ignored
	for _, file := range files {
		if strings.HasPrefix(file.Name(), temporaryFilePrefix(path)) {
			os.Remove(filepath.Join(dir, file.Name()))
		}
	}
}

// linkBackupCopy hard-links a file to the first unused name of the form path.old-N, so that its
// content survives a replacement. It returns that name, or "" if the file does not exist.
func linkBackupCopy(path string) (oldPath string, err error) {
	for n := 1; ; n++ {
		oldPath = fmt.Sprintf("%s.old-%d", path, n)
		err := os.Link(path, oldPath)
		if errors.Is(err, fs.ErrNotExist) {
			return "", nil
		}
		if !errors.Is(err, fs.ErrExist) {
			return oldPath, err
		}
	}
}

// UnwrapPathError strips the operation and the path from a file system error. It is for messages that
// already name both.
func UnwrapPathError(err error) error {
	if pathErr, ok := errors.AsType[*fs.PathError](err); ok {
		return pathErr.Err
	}
	if linkErr, ok := errors.AsType[*os.LinkError](err); ok {
		return linkErr.Err
	}
	return err
}
