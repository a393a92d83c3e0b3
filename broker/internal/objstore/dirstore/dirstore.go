// Package dirstore stores objects as the files below a directory, which several machines may share.
//
// A put writes and syncs a file in the subdirectory .tmp, renames it, and syncs its directories. A deletion also removes
// the directories that it has emptied. The root is never created, because its absence may mean a missing mount.
//
// No request follows a symbolic link out of the root. A user who can write there could otherwise make the broker
// read, replace or delete its own files.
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
	"math/rand/v2"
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

// openRoot is called for each request, because the directory may have been mounted again.
func (s *Store) openRoot() (*os.Root, error) {
	root, err := os.OpenRoot(s.root)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, objstore.ErrNoBucket
	}
	return root, err
}

// Put implements objstore.Store.
func (s *Store) Put(ctx context.Context, key string, data []byte) error {
	root, err := s.openRoot()
	if err != nil {
		return err
	}
	defer root.Close()
	if err := makeDirs(root, tempDir); err != nil {
		return cmp.Or(s.checkRoot(), err)
	}
	tempFile := fmt.Sprint(objstore.UnfinishedPrefix, rand.Uint64())
	file, err := root.OpenFile(tempFile, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	_, err = file.Write(data)
	err = errors.Join(err, file.Sync(), file.Close(), ctx.Err())
	if s.puts.Add(1)%cleanupPuts == 1 {
		removeOldTempFiles(root, tempFile)
	}
	if err == nil {
		err = rename(root, tempFile, key)
	}
	if err != nil {
		_ = root.Remove(tempFile) // removeOldTempFiles tries again
		return err
	}
	// The open directory may have been moved or unmounted in the meantime.
	return cmp.Or(syncParents(root, key), s.checkRoot())
}

// makeDirs creates a directory and its parents.
func makeDirs(root *os.Root, dir string) error {
	if dir == "." {
		return nil
	}
	if err := makeDirs(root, path.Dir(dir)); err != nil {
		return err
	}
	if err := root.Mkdir(dir, 0o700); !errors.Is(err, fs.ErrExist) {
		return err
	}
	return nil
}

func rename(root *os.Root, tempFile, key string) error {
	for attempt := 1; ; attempt++ {
		err := root.Rename(tempFile, key)
		if !errors.Is(err, fs.ErrNotExist) || attempt == renameAttempts {
			return err
		}
		if err := makeDirs(root, path.Dir(key)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
}

// syncParents syncs all directories up to the root, because a concurrent put may have created any of them.
func syncParents(root *os.Root, key string) error {
	for key != "." {
		key = path.Dir(key)
		dir, err := root.Open(key)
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
func removeOldTempFiles(root *os.Root, newFile string) {
	newest, err := root.Stat(newFile)
	if err != nil {
		return
	}
	entries, _ := fs.ReadDir(root.FS(), tempDir)
	for _, entry := range entries {
		if info, err := entry.Info(); err == nil && newest.ModTime().Sub(info.ModTime()) > maxTempAge {
			_ = root.Remove(path.Join(tempDir, entry.Name()))
		}
	}
}

// Get implements objstore.Store.
func (s *Store) Get(_ context.Context, key string, offset, length int64) ([]byte, error) {
	root, err := s.openRoot()
	if err != nil {
		return nil, err
	}
	defer root.Close()
	file, err := root.Open(key)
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
		root, err := s.openRoot()
		if err != nil {
			yield(objstore.Object{}, err)
			return
		}
		defer root.Close()
		dir, _ := path.Split(prefix)
		err = walk(ctx, root, dir, prefix, yield)
		if err == nil {
			err = s.checkRoot() // walk has treated a missing root as empty
		}
		if err != nil && err != fs.SkipAll {
			yield(objstore.Object{}, err)
		}
	}
}

// walk yields the objects below dir, which is empty or ends with a slash. It returns fs.SkipAll if yield ends the walk.
func walk(ctx context.Context, root *os.Root, dir, prefix string, yield func(objstore.Object, error) bool) error {
	keys, err := children(root, dir, prefix)
	if err != nil {
		return ignoreMissing(err)
	}
	for _, key := range keys {
		switch {
		case ctx.Err() != nil:
			err = ctx.Err()
		case strings.HasSuffix(key, "/"):
			err = walk(ctx, root, key, prefix, yield)
		default:
			err = yieldFile(root, key, yield)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// children returns the sorted keys in dir that start with prefix. The key of a directory ends with a slash.
func children(root *os.Root, dir, prefix string) (keys []string, err error) {
	entries, err := fs.ReadDir(root.FS(), path.Clean(dir))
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

func yieldFile(root *os.Root, key string, yield func(objstore.Object, error) bool) error {
	info, err := root.Stat(key)
	switch {
	case err != nil:
		return ignoreMissing(err)
	case info.IsDir():
		return fmt.Errorf("%s is a link to a directory; replace it with a mount", filepath.Join(root.Name(), key))
	case !yield(objstore.Object{Key: key, Bytes: info.Size(), Modified: info.ModTime()}, nil):
		return fs.SkipAll
	}
	return nil
}

// Delete implements objstore.Store. It does not sync, so the object may return after a power failure.
func (s *Store) Delete(_ context.Context, key string) error {
	root, err := s.openRoot()
	if err != nil {
		return err
	}
	defer root.Close()
	if err := root.Remove(key); err != nil {
		return cmp.Or(ignoreMissing(err), s.checkRoot())
	}
	// The trailing slash protects a link to a directory. Concurrent puts need tempDir.
	for dir := path.Dir(key); dir != "." && dir != tempDir; dir = path.Dir(dir) {
		if err := root.Remove(dir + "/"); err != nil {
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
