package wal

import (
	"fmt"
	"os"
	"slices"
	"sync"
)

// maxOpenSegments limits the open sealed segment files of a lane, so that a lane with many segments
// cannot exhaust the process's file descriptors. At the limit, the least recently used file is
// closed.
const maxOpenSegments = 64

// A filePool is an LRU cache of a lane's open segment files.
type filePool struct {
	fs        FS
	readOnly  bool
	mu        sync.Mutex
	openFiles []*pooledFile // unpinned files, least recently used first
}

// A pooledFile is a File that the pool may close while it is idle and that is reopened on demand. A
// file that is being written is pinned and stays open.
type pooledFile struct {
	pool     *filePool
	path     string // path; does not change once the file is unpinned
	mu       sync.Mutex
	f        File // nil while closed
	useCount int
	pinned   bool
	closed   bool
}

// adopt wraps the open file f, whose path is name, in a pooledFile.
func (p *filePool) adopt(name string, f File, pinned bool) *pooledFile {
	return &pooledFile{pool: p, path: name, f: f, pinned: pinned}
}

// openCount returns the number of open, unpinned files.
func (p *filePool) openCount() (n int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, f := range p.openFiles {
		f.mu.Lock()
		if f.f != nil && !f.pinned {
			n++
		}
		f.mu.Unlock()
	}
	return n
}

// pin opens the file if necessary and keeps it open until unpin is called.
func (f *pooledFile) pin() error {
	if _, err := f.acquire(); err != nil {
		return err
	}
	f.mu.Lock()
	f.pinned = true
	f.useCount--
	f.mu.Unlock()
	return nil
}

// unpin allows the pool to close the file while it is idle.
func (f *pooledFile) unpin() {
	f.mu.Lock()
	f.pinned = false
	f.mu.Unlock()
	f.pool.markRecentlyUsed(f)
}

// acquire returns the open file, reopening it if necessary. The file stays open until release is
// called.
func (f *pooledFile) acquire() (File, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.closed {
		return nil, &os.PathError{Op: "use", Path: f.path, Err: os.ErrClosed}
	}
	if f.f == nil {
		h, err := f.pool.fs.Open(f.path, f.pool.readOnly)
		if err != nil {
			return nil, fmt.Errorf("wal: reopen segment: %w", err)
		}
		f.f = h
	}
	f.useCount++
	return f.f, nil
}

func (f *pooledFile) release() {
	f.mu.Lock()
	f.useCount--
	pinned := f.pinned
	f.mu.Unlock()
	if !pinned {
		f.pool.markRecentlyUsed(f)
	}
}

// markRecentlyUsed marks f as the most recently used file and closes idle files in excess of
// maxOpenSegments.
func (p *filePool) markRecentlyUsed(f *pooledFile) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if n := len(p.openFiles); n > 0 && p.openFiles[n-1] == f {
		return
	}
	if i := slices.Index(p.openFiles, f); i >= 0 {
		p.openFiles = slices.Delete(p.openFiles, i, i+1)
	}
	p.openFiles = append(p.openFiles, f)
	for i := 0; i < len(p.openFiles)-1 && len(p.openFiles) > maxOpenSegments; {
		if p.openFiles[i].tryCloseIdle() {
			p.openFiles = slices.Delete(p.openFiles, i, i+1)
			continue
		}
		i++ // in use; the pool may exceed its limit during the read
	}
}

// tryCloseIdle closes the file unless it is pinned. It returns false, without blocking, if the file
// is in use.
func (f *pooledFile) tryCloseIdle() bool {
	if !f.mu.TryLock() {
		return false
	}
	defer f.mu.Unlock()
	if f.useCount > 0 {
		return false
	}
	if f.f != nil && !f.pinned {
		f.f.Close()
		f.f = nil
	}
	return true
}

func (f *pooledFile) ReadAt(b []byte, off int64) (int, error) {
	h, err := f.acquire()
	if err != nil {
		return 0, err
	}
	defer f.release()
	return h.ReadAt(b, off)
}

func (f *pooledFile) Writev(bufs [][]byte, off int64) error {
	return f.withFile(func(h File) error { return h.Writev(bufs, off) })
}

func (f *pooledFile) Datasync() error { return f.withFile(File.Datasync) }

func (f *pooledFile) Allocate(size int64) error {
	return f.withFile(func(h File) error { return h.Allocate(size) })
}

func (f *pooledFile) Truncate(size int64) error {
	return f.withFile(func(h File) error { return h.Truncate(size) })
}

func (f *pooledFile) Size() (n int64, err error) {
	err = f.withFile(func(h File) error {
		n, err = h.Size()
		return err
	})
	return n, err
}

// withFile calls fn with the underlying file, which stays open during the call.
func (f *pooledFile) withFile(fn func(File) error) error {
	h, err := f.acquire()
	if err != nil {
		return err
	}
	defer f.release()
	return fn(h)
}

// Fd returns the descriptor of a pinned file. It returns false for an unpinned file, which the pool
// could close at any time.
func (f *pooledFile) Fd() (int, bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.f == nil || !f.pinned {
		return 0, false
	}
	return f.f.Fd()
}

func (f *pooledFile) Close() error {
	f.pool.mu.Lock()
	if i := slices.Index(f.pool.openFiles, f); i >= 0 {
		f.pool.openFiles = slices.Delete(f.pool.openFiles, i, i+1)
	}
	f.pool.mu.Unlock()
	f.mu.Lock()
	defer f.mu.Unlock()
	f.closed = true
	if f.f == nil {
		return nil
	}
	err := f.f.Close()
	f.f = nil
	return err
}
