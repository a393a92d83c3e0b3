package broker

import (
	"bytes"
	"cmp"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base32"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"felix/wal"
)

// nodeIdentity is what makes a data directory this broker's: the node id that clients are told and the secret from
// which the keys of its sockets are derived. Both are made once and kept in meta/, so that a restarted broker
// is recognised: its stateless resets are believed and its Retry tokens are still good.
type nodeIdentity struct {
	nodeID string
	// clusterID is the ID of the cluster that this broker would bootstrap. A standalone broker
	// reports it too, so that its clients still recognize it after it has become a cluster.
	clusterID             string
	resetSecret, tokenKey [32]byte
}

// dataDir is an open data directory. It is locked against other brokers until close.
type dataDir struct {
	path      string // absolute
	temporary bool   // made by openDataDir; removed by close
	lock      io.Closer
}

// openDataDir creates path when it is missing and locks it. An empty path makes a temporary directory that close
// removes.
func openDataDir(path string) (*dataDir, error) {
	d := &dataDir{path: path}
	if path == "" {
		made, err := os.MkdirTemp("", "felix-")
		if err != nil {
			return nil, fmt.Errorf("a temporary data directory cannot be made: %w; set data to a directory that this user can write", plain(err))
		}
		d.path, d.temporary = made, true
	}
	absolute, err := filepath.Abs(d.path)
	if err != nil {
		return nil, fmt.Errorf("data is %q: %w; give an absolute path", path, plain(err))
	}
	d.path = absolute
	if err := os.MkdirAll(d.meta(""), 0o700); err != nil {
		return nil, d.unusable(err)
	}
	d.lock, err = wal.OSFS{}.Lock(d.meta("lock"))
	if held, ok := errors.AsType[*wal.LockedError](err); ok {
		return nil, fmt.Errorf("data is %q, which another running broker uses (pid %s); stop that broker or give this one a directory of its own",
			d.path, cmp.Or(held.PID, "unknown"))
	}
	if err != nil {
		return nil, d.unusable(err)
	}
	return d, nil
}

// meta returns the path of a file in the directory of metadata.
func (d *dataDir) meta(name string) string { return filepath.Join(d.path, "meta", name) }

// unusable says that the directory cannot be worked with.
func (d *dataDir) unusable(err error) error {
	return fmt.Errorf("data is %q, which cannot be used: %w; make it readable and writable for this user or choose another directory", d.path, plain(err))
}

// close unlocks the directory, and removes it when it was temporary.
func (d *dataDir) close() error {
	err := d.lock.Close() // releases the lock
	if d.temporary {
		err = errors.Join(err, os.RemoveAll(d.path))
	}
	return err
}

// nodeIdentity reads the node id and the secret, or makes them in a new directory. A file that is there and cannot be
// understood is never replaced: it may hold what clients already know.
func (d *dataDir) nodeIdentity() (nodeIdentity, error) {
	var id nodeIdentity
	secret, err := d.keep("secret", 0o600, 64)
	if err != nil {
		return id, err
	}
	node, err := d.keep("node-id", 0o644, 8)
	if err != nil {
		return id, err
	}
	id.nodeID = "felix-" + node
	clusterKey := derive(secret, "cluster id")
	id.clusterID = strings.ToLower(base32.StdEncoding.EncodeToString(clusterKey[:])[:12])
	id.resetSecret = derive(secret, "stateless reset")
	id.tokenKey = derive(secret, "retry token")
	return id, nil
}

// keep returns the random hexadecimal digits kept in a file of meta/, making them first when there is no file.
func (d *dataDir) keep(name string, perm fs.FileMode, digits int) (string, error) {
	file := d.meta(name)
	content, err := readChecksummed(file)
	if errors.Is(err, fs.ErrNotExist) {
		random := make([]byte, digits/2)
		rand.Read(random) // never fails: it ends the process instead
		content = hex.AppendEncode(nil, random)
		err = writeChecksummed(file, content, perm)
	}
	if err != nil && !errors.Is(err, errChecksum) {
		return "", d.unusable(err)
	}
	if err == nil && len(content) != digits {
		err = fmt.Errorf("it holds %d bytes that are not %d hexadecimal digits", len(content), digits)
	}
	if err != nil {
		return "", fmt.Errorf("%s cannot be used: %w; restore it from a backup, or delete it if clients may "+
			"take this broker for a new one", file, err)
	}
	return string(content), nil
}

// errChecksum is returned for a file that writeChecksummed did not write in this form.
var errChecksum = errors.New("its checksum is wrong or missing, so it is corrupt or was written by an " +
	"older felix, whose data this version cannot use")

// writeChecksummed is writeFileSync for an identity file. The file holds the CRC-32C of content as 8
// hexadecimal digits, a space, content and a newline. content may be binary.
func writeChecksummed(file string, content []byte, perm fs.FileMode) error {
	return writeFileSync(file, appendJournalLine(nil, content), perm)
}

// readChecksummed returns the content that writeChecksummed wrote. The error is errChecksum or that
// of the file system.
func readChecksummed(file string) ([]byte, error) {
	stored, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	content, _ := parseJournalLine(bytes.TrimSuffix(stored, []byte{'\n'}))
	if !bytes.Equal(stored, appendJournalLine(nil, content)) {
		return nil, errChecksum
	}
	return content, nil
}

// derive returns a key of its own for each purpose.
func derive(secret, purpose string) (key [32]byte) {
	mac := hmac.New(sha256.New, []byte(secret))
	mac.Write([]byte(purpose))
	mac.Sum(key[:0])
	return key
}

// writeFileSync replaces a file as a whole: after a crash at any moment the old or the new content is there, and
// after it returned the new one, whatever happens to the power.
func writeFileSync(file string, content []byte, perm fs.FileMode) error {
	return replaceFile(file, perm, func(w io.Writer) error {
		_, err := w.Write(content)
		return err
	})
}

// temporaryPrefix begins the names of the files that replaceFile renames to file.
func temporaryPrefix(file string) string { return "." + filepath.Base(file) + "-" }

// replaceFile is writeFileSync for content that write produces piece by piece.
func replaceFile(file string, perm fs.FileMode, write func(io.Writer) error) (err error) {
	dir := filepath.Dir(file)
	temporary, err := os.CreateTemp(dir, temporaryPrefix(file)+"*")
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
	if err := os.Rename(temporary.Name(), file); err != nil {
		return err
	}
	return wal.OSFS{}.SyncDir(dir)
}

// sameContent reports whether a file already holds content, so that it need not be written again.
func sameContent(file string, content []byte) bool {
	held, err := os.ReadFile(file)
	return err == nil && bytes.Equal(held, content)
}

// plain reduces an error of the operating system to its reason: the operation and the path are in our sentence.
func plain(err error) error {
	if pathErr, ok := errors.AsType[*fs.PathError](err); ok {
		return pathErr.Err
	}
	if linkErr, ok := errors.AsType[*os.LinkError](err); ok {
		return linkErr.Err
	}
	return err
}
