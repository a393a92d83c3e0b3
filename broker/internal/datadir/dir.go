package datadir

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"felix/wal"
)

// FormatVersion is the version of the data directory's format. It is stored in the header of the
// catalog journal and in the JSON files under meta/. It also changes with the format of the
// lanes, so that an incompatible directory is rejected before a lane is opened.
//
//	4  explicit snake_case JSON keys
//	5  lanes with index files and compacted files
//	6  expiring counters, more quotas, and the rotation of the cluster's CA
//	7  shard moves, shard growth, the replication factor, and retiring lanes
//	8  key order, delayed records, message IDs, named subscriptions, and the history of shard counts
//	9  producer timestamps, null values, and the producers, topic settings and groups of Kafka clients
//	10 clocks of changelogs, growth marks, leader epochs, owners of subscriptions, separate entries for Kafka members
//	11 compressed batches, the index of producer timestamps, long keys and headers
//	12 compaction by key
const FormatVersion = 12

// oldestRestorableFormat is the oldest directory format whose brokers write backups that this version
// can restore.
const oldestRestorableFormat = 4

// Names of the files under meta/. The package comment describes their contents.
const (
	ClusterIdentityFile = "cluster"
	HealthHistoryFile   = "history"
	JournalFile         = "catalog.journal"
	NodeKeyFile         = "node-key"
	PeersFile           = "peers"
	RemovedMarkerFile   = "removed"

	lastRevisionFile   = "catalog.end"
	lockFile           = "lock"
	nodeIDFile         = "node-id"
	secretFile         = "secret"
	signingSecretsFile = "signing"
)

// A Dir is an open data directory. It is locked against other brokers until Close.
type Dir struct {
	path      string // absolute
	temporary bool   // created by Open and removed by Close
	lock      io.Closer
	files     metaFiles
}

// Open locks the data directory at path, creating it if necessary. If path is empty, Open creates
// a temporary directory that Close removes. A directory in another format version is rejected and
// left untouched.
func Open(path string) (*Dir, error) {
	d := &Dir{path: path}
	if path == "" {
		tempPath, err := os.MkdirTemp("", "felix-")
		if err != nil {
			return nil, fmt.Errorf("create temporary data directory: %w; "+
				"set data to a directory that this user can write", UnwrapPathError(err))
		}
		d.path = tempPath
		d.temporary = true
	}
	absolute, err := filepath.Abs(d.path)
	if err != nil {
		return nil, fmt.Errorf("resolve data directory %q: %w; use an absolute path", path, UnwrapPathError(err))
	}
	d.path = absolute
	// The check comes first, because taking the lock writes to the lock file.
	if err := d.checkFormat(); err != nil {
		return nil, err
	}
	if err := os.MkdirAll(d.MetaPath(""), 0o700); err != nil {
		return nil, d.accessError(err)
	}
	d.lock, err = wal.OSFS{}.Lock(d.MetaPath(lockFile))
	if locked, ok := errors.AsType[*wal.LockedError](err); ok {
		return nil, fmt.Errorf("data directory %q is in use by another broker (pid %s); "+
			"stop that broker or use a different directory", d.path, cmp.Or(locked.PID, "unknown"))
	}
	if err != nil {
		return nil, d.accessError(err)
	}
	return d, nil
}

// LastOwnerPID returns the ID of the process that last opened the data directory at path, or 0 if it
// is unknown. That process may have exited.
func LastOwnerPID(path string) int {
	if path == "" {
		return 0
	}
	content, _ := os.ReadFile((&Dir{path: path}).MetaPath(lockFile))
	pid, _ := strconv.Atoi(strings.TrimSpace(string(content)))
	return pid
}

// checkFormat returns an error if a file under meta/ has a format version other than
// FormatVersion. It ignores missing and corrupt files, which their own readers report.
func (d *Dir) checkFormat() error {
	mismatch := func(name string, version int) error {
		format := fmt.Sprintf("format %d", version)
		if version == 0 { // the JSON files have had a version since format 4
			format = "an older format"
		}
		remedy := "run the felix version that wrote the directory, or start with an empty data directory"
		if oldestRestorableFormat <= version && version < FormatVersion {
			remedy = "to keep the data, start the felix version that wrote the directory and run " +
				"`felix backup BACKUP`, then run `felix restore BACKUP NEW-DIRECTORY` with this version"
		}
		return fmt.Errorf("data directory %q has %s (meta/%s), but this felix reads only format %d; "+
			"nothing was changed; %s", d.path, format, name, FormatVersion, remedy)
	}
	if version, ok := journalVersion(d.MetaPath(JournalFile)); ok && version != FormatVersion {
		return mismatch(JournalFile, version)
	}
	for _, name := range []string{ClusterIdentityFile, signingSecretsFile} {
		var header struct {
			Format int `json:"format"`
		}
		payload, err := readChecksummed(d.MetaPath(name))
		if err == nil && json.Unmarshal(payload, &header) == nil && header.Format != FormatVersion {
			return mismatch(name, header.Format)
		}
	}
	return nil
}

// journalVersion returns the format version in the header of the journal at path. ok is false if
// the file does not begin with a well-formed header.
func journalVersion(path string) (version int, ok bool) {
	file, err := os.Open(path)
	if err != nil {
		return 0, false
	}
	defer file.Close()
	start, _ := io.ReadAll(io.LimitReader(file, 64)) // openJournal reports read errors
	header, _, complete := strings.Cut(string(start), "\n")
	digits, found := strings.CutPrefix(header, journalMagic)
	version, err = strconv.Atoi(digits)
	return version, complete && found && err == nil
}

// Path returns the absolute path of the directory.
func (d *Dir) Path() string { return d.path }

// MetaPath returns the absolute path of the named file under meta/.
func (d *Dir) MetaPath(name string) string { return filepath.Join(d.path, "meta", name) }

// LanesPath returns the absolute path of the directory that contains the lanes.
func (d *Dir) LanesPath() string { return filepath.Join(d.path, "lanes") }

// CountLanes returns the number of lane directories, including that of a cluster's catalog. It is
// meant for progress reports, and returns 0 if they cannot be listed.
func (d *Dir) CountLanes() int {
	ids, _ := listLaneIDs(d.LanesPath())
	if _, err := os.Stat(filepath.Join(d.LanesPath(), "catalog")); err == nil {
		return len(ids) + 1
	}
	return len(ids)
}

// accessError wraps a file system error with the directory's path and a remedy.
func (d *Dir) accessError(err error) error {
	return fmt.Errorf("access data directory %q: %w; make it readable and writable for this user, "+
		"or use a different directory", d.path, UnwrapPathError(err))
}

// Close unlocks the directory, and removes it if it is temporary.
func (d *Dir) Close() error {
	err := d.lock.Close()
	if d.temporary {
		err = errors.Join(err, os.RemoveAll(d.path))
	}
	return err
}
