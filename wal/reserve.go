package wal

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"sync"
	"sync/atomic"
)

const (
	reserveFileName = "RESERVE"
	// reserveDivisor limits the RESERVE file to this fraction of the space that the lane could use when
	// it was opened, which matters on small disks.
	reserveDivisor = 32
)

// A spaceReserve is the state of the RESERVE file, a preallocated file into which the defragmenter writes
// its output when the disk is full. A file protects that space from other lanes and other programs,
// which a margin of free space cannot.
type spaceReserve struct {
	maxBytes int64 // set by Open
	bytes    atomic.Int64
	// takenBytes is the largest size that the defragmenter has taken since the file was last complete, or 0.
	takenBytes atomic.Int64
	// mu is held while the file is grown or renamed. It is locked only with TryLock, so that neither the
	// segment manager nor the defragmenter waits for the other's disk I/O.
	mu sync.Mutex
}

// refillReserve creates the RESERVE file, or grows it to the size of the largest segment with data, as far
// as the free space allows. A lane needs none until it has a sealed segment. The segment manager calls it
// before it creates a segment, so space that defragmentation has freed restores the reserve first.
func (k *segmentManager) refillReserve() error {
	l := k.lane
	r := &l.reserve
	if r.bytes.Load() >= r.maxBytes {
		return nil
	}
	k.mu.Lock()
	segments := slices.Concat(k.defragmentedSegments, k.segments)
	k.mu.Unlock()
	var want int64
	for _, s := range segments {
		want = max(want, min(s.size, r.maxBytes))
	}
	if len(segments) < 2 || r.bytes.Load() >= want || !r.mu.TryLock() {
		return nil
	}
	defer r.mu.Unlock()

	free, err := l.defragFreeBytes()
	if err != nil {
		return err
	}
	have := r.bytes.Load()
	size := min(want, have+free&^(blockSize-1))
	if size <= have {
		return nil
	}
	path := l.dir + "/" + reserveFileName
	f, err := l.fs.Open(path, false)
	if errors.Is(err, fs.ErrNotExist) {
		f, err = l.fs.Create(path)
	}
	if err == nil {
		err = f.Allocate(size)
		f.Close()
	}
	switch {
	case err == nil:
		r.bytes.Store(size)
		if size == want {
			r.takenBytes.Store(0)
		}
	case errors.Is(err, ErrPreallocateUnsupported):
		r.maxBytes = 0 // the lane has already logged that the file system cannot preallocate
	case !IsOutOfSpace(err):
		return fmt.Errorf("allocate %s: %w", path, err)
	}
	return nil
}

// defragFreeBytes returns the free disk space that defragmentation may use. That includes half of the
// margin that segments leave free; the other half remains for the catalog.
func (l *Lane) defragFreeBytes() (int64, error) {
	free, err := l.fs.FreeBytes(l.dir)
	if err != nil {
		return 0, fmt.Errorf("get free space of %s: %w", l.dir, err)
	}
	margin := l.manager.minFreeDiskBytes
	if taken := l.reserve.takenBytes.Load(); taken > 0 {
		// Otherwise the margin would absorb all space that a small lane frees, and its defragmentation would stop.
		margin = min(margin, taken)
	}
	return max(free-margin/2, 0), nil
}

// takeReserve renames the RESERVE file to path and opens it. It returns ErrBusy if the file is being
// grown.
func (c *defragmenter) takeReserve(path string) (File, error) {
	l := c.lane
	r := &l.reserve
	if !r.mu.TryLock() {
		return nil, ErrBusy
	}
	defer r.mu.Unlock()
	r.takenBytes.Store(max(r.takenBytes.Load(), r.bytes.Load()))
	defer r.bytes.Store(0) // also after an error, so that the file is created again
	if err := l.fs.Rename(l.dir+"/"+reserveFileName, path); err != nil {
		return nil, err
	}
	// Otherwise a crash could leave records in the RESERVE file, which is never purged.
	if err := l.fs.SyncDir(l.dir); err != nil {
		return nil, err
	}
	return l.fs.Open(path, false)
}
