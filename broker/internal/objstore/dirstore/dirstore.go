// Package dirstore stores objects as the files below a directory, which several machines may share.
//
// A put writes and syncs a file in the subdirectory .tmp, renames it, and syncs its directories. A deletion also removes
// the directories that it has emptied. The root is never created, because its absence may mean a missing mount.
//
// System calls cannot be cancelled; objstore.Client abandons them at its deadline. A listing holds the names of one
// directory of each level in memory.
package dirstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"iter"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"felix/broker/internal/objstore"
)

const (
	tempDir = ".tmp" // the directory of objstore.UnfinishedPrefix
	// Every cleanupPuts puts, the temporary files that crashes have left more than maxTempAge ago are removed.
	cleanupPuts = 256
	maxTempAge  = time.Hour
	// renameAttempts limits how often a put recreates directories that concurrent deletions remove.
	renameAttempts = 100
)

// A Store implements objstore.Store.
type Store struct {
	root string
	puts atomic.Uint64
}

// New returns the store in the directory root. It does not access the directory.
func New(root string) *Store { return &Store{root: root} }

func (s *Store) path(key string) string { return filepath.Join(s.root, filepath.FromSlash(key)) }

// Put implements objstore.Store.
func (s *Store) Put(ctx context.Context, key string, data []byte) error {
	if err := s.makeDirs(tempDir); err != nil {
		return cmp.Or(s.checkRoot(), err)
	}
	file, err := os.CreateTemp(s.path(tempDir), path.Base(objstore.UnfinishedPrefix))
	if err != nil {
		return err
	}
	_, err = file.Write(data)
	err = errors.Join(err, file.Sync(), file.Close(), ctx.Err())
	if s.puts.Add(1)%cleanupPuts == 1 {
		s.removeOldTempFiles(file.Name())
	}
	if err == nil {
		err = s.rename(file.Name(), key)
	}
	if err != nil {
		_ = os.Remove(file.Name()) // removeOldTempFiles tries again
		return err
	}
	return s.syncParents(key)
}

// makeDirs creates a directory and its parents, but not the root.
func (s *Store) makeDirs(dir string) error {
	if dir == "." {
		return nil
	}
	if err := s.makeDirs(path.Dir(dir)); err != nil {
		return err
	}
	if err := os.Mkdir(s.path(dir), 0o700); !errors.Is(err, fs.ErrExist) {
		return err
	}
	return nil
}

func (s *Store) rename(tempFile, key string) error {
	for attempt := 1; ; attempt++ {
		err := os.Rename(tempFile, s.path(key))
		if !errors.Is(err, fs.ErrNotExist) || attempt == renameAttempts {
			return err
		}
		if err := s.makeDirs(path.Dir(key)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
}

// syncParents syncs all directories up to the root, because a concurrent put may have created any of them.
func (s *Store) syncParents(key string) error {
	for key != "." {
		key = path.Dir(key)
		dir, err := os.Open(s.path(key))
		if err != nil {
			return err
		}
		if err := errors.Join(dir.Sync(), dir.Close()); err != nil {
			return err
		}
	}
	return nil
}

// removeOldTempFiles takes the file system's time from newFile. It ignores errors, because it runs again.
func (s *Store) removeOldTempFiles(newFile string) {
	newest, err := os.Stat(newFile)
	if err != nil {
		return
	}
	entries, _ := os.ReadDir(s.path(tempDir))
	for _, entry := range entries {
		if info, err := entry.Info(); err == nil && newest.ModTime().Sub(info.ModTime()) > maxTempAge {
			_ = os.Remove(s.path(path.Join(tempDir, entry.Name())))
		}
	}
}

// Get implements objstore.Store.
func (s *Store) Get(_ context.Context, key string, offset, length int64) ([]byte, error) {
	file, err := os.Open(s.path(key))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, cmp.Or(s.checkRoot(), objstore.ErrNotFound)
	}
	if err != nil {
		return nil, err
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil {
		return nil, err
	}
	data := make([]byte, max(0, min(length, info.Size()-offset)))
	if _, err := file.ReadAt(data, offset); err != nil {
		return nil, err
	}
	return data, nil
}

// List implements objstore.Store.
func (s *Store) List(ctx context.Context, prefix string) iter.Seq2[objstore.Object, error] {
	return func(yield func(objstore.Object, error) bool) {
		dir, _ := path.Split(prefix)
		err := s.walk(ctx, dir, prefix, yield)
		if err == nil {
			err = s.checkRoot() // walk has treated a missing root as empty
		}
		if err != nil && err != fs.SkipAll {
			yield(objstore.Object{}, err)
		}
	}
}

// walk yields the objects below dir, which is empty or ends with a slash. It returns fs.SkipAll if yield ends the walk.
func (s *Store) walk(ctx context.Context, dir, prefix string, yield func(objstore.Object, error) bool) error {
	keys, err := s.children(dir, prefix)
	if err != nil {
		return ignoreMissing(err)
	}
	for _, key := range keys {
		switch {
		case ctx.Err() != nil:
			err = ctx.Err()
		case strings.HasSuffix(key, "/"):
			err = s.walk(ctx, key, prefix, yield)
		default:
			err = s.yieldFile(key, yield)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// children returns the sorted keys in dir that start with prefix. The key of a directory ends with a slash.
func (s *Store) children(dir, prefix string) (keys []string, err error) {
	entries, err := os.ReadDir(s.path(dir))
	for _, entry := range entries {
		key := dir + entry.Name()
		if key == tempDir || !strings.HasPrefix(key, prefix) {
			continue
		}
		if entry.IsDir() {
			key += "/"
		}
		keys = append(keys, key)
	}
	slices.Sort(keys)
	return keys, err
}

func (s *Store) yieldFile(key string, yield func(objstore.Object, error) bool) error {
	info, err := os.Stat(s.path(key))
	switch {
	case err != nil:
		return ignoreMissing(err)
	case info.IsDir():
		return fmt.Errorf("%s is a link to a directory; replace it with a mount", s.path(key))
	case !yield(objstore.Object{Key: key, Bytes: info.Size(), Modified: info.ModTime()}, nil):
		return fs.SkipAll
	}
	return nil
}

// Delete implements objstore.Store. It does not sync, so the object may return after a power failure.
func (s *Store) Delete(_ context.Context, key string) error {
	if err := os.Remove(s.path(key)); err != nil {
		return cmp.Or(ignoreMissing(err), s.checkRoot())
	}
	// The trailing slash protects a link to a directory. Concurrent puts need tempDir.
	for dir := path.Dir(key); dir != "." && dir != tempDir; dir = path.Dir(dir) {
		if err := os.Remove(s.path(dir) + "/"); err != nil {
			break // the directory is not empty
		}
	}
	return nil
}

func ignoreMissing(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

// checkRoot returns objstore.ErrNoBucket if the root is absent.
func (s *Store) checkRoot() error {
	_, err := os.Stat(s.root)
	if errors.Is(err, fs.ErrNotExist) {
		return objstore.ErrNoBucket
	}
	return err
}
