package datadir

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"felix/core/compat"
	"felix/wal"
)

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
	versionFile        = "version"
)

// A Dir is an open data directory. It is locked against other brokers until Close.
type Dir struct {
	path      string // absolute
	temporary bool   // created by Open and removed by Close
	supported compat.Range
	lock      io.Closer
	files     metaFiles
}

// Open locks the data directory at path, creating it if necessary. If path is empty, Open creates
// a temporary directory that Close removes. A directory whose version is not supported, or that has an
// incomplete restore, is rejected and left untouched.
func Open(path string, supported compat.Range) (*Dir, error) {
	return open(path, supported, (*Dir).checkNoIncompleteRestore)
}

// open implements Open for the directories that pass check.
func open(path string, supported compat.Range, check func(*Dir) error) (*Dir, error) {
	d := &Dir{path: path, supported: supported}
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
	// The checks come first, because taking the lock writes to the lock file.
	if err := cmp.Or(check(d), CheckVersion(d.path, supported)); err != nil {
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
	if err := check(d); err != nil { // The previous holder of the lock may have changed the directory.
		return nil, errors.Join(err, d.Close())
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
