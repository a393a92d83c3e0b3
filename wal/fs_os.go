package wal

import (
	"errors"
	"fmt"
	"io"
	"os"
	"sort"
	"strconv"
	"strings"
	"syscall"

	"felix/affinity/platform"
)

// OSFS is the operating system's file system.
type OSFS struct{}

func (OSFS) Create(name string) (File, error) {
	f, err := os.OpenFile(name, os.O_RDWR|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return nil, err
	}
	return &osFile{f}, nil
}

func (OSFS) Open(name string, readOnly bool) (File, error) {
	mode := os.O_RDWR
	if readOnly {
		mode = os.O_RDONLY
	}
	f, err := os.OpenFile(name, mode, 0)
	if err != nil {
		return nil, err
	}
	return &osFile{f}, nil
}

func (OSFS) Rename(from, to string) error { return os.Rename(from, to) }
func (OSFS) Remove(name string) error     { return os.Remove(name) }
func (OSFS) MkdirAll(dir string) error    { return os.MkdirAll(dir, 0o700) }
func (OSFS) SyncDir(dir string) error     { return platform.SyncDir(dir) }

func (OSFS) ReadDir(dir string) ([]string, error) {
	d, err := os.Open(dir)
	if err != nil {
		return nil, err
	}
	defer d.Close()
	names, err := d.Readdirnames(-1)
	sort.Strings(names)
	return names, err
}

func (OSFS) FreeBytes(dir string) (int64, error) {
	usage, err := platform.StatDisk(dir)
	if err != nil {
		return 0, &os.PathError{Op: "statfs", Path: dir, Err: err}
	}
	return usage.FreeBytes, nil
}

func (OSFS) Lock(name string) (io.Closer, error) {
	f, err := os.OpenFile(name, os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, err
	}
	lock, err := platform.TryLock(f)
	if err != nil {
		pid := make([]byte, 32)
		n, _ := f.ReadAt(pid, 0)
		f.Close()
		if errors.Is(err, platform.ErrLocked) {
			return nil, &LockedError{name, strings.TrimSpace(string(pid[:n]))}
		}
		return nil, fmt.Errorf("wal: lock %s: %w", name, err)
	}
	// The process ID is used only in LockedError, so failing to write it on a full disk must not
	// prevent startup.
	if f.Truncate(0) == nil {
		_, _ = f.WriteAt([]byte(strconv.Itoa(os.Getpid())+"\n"), 0)
	}
	return lock, nil
}

type osFile struct{ *os.File }

// writeEach implements Writev with one system call per buffer, for platforms without pwritev.
func (f *osFile) writeEach(bufs [][]byte, off int64) error {
	for _, b := range bufs {
		if _, err := f.WriteAt(b, off); err != nil {
			return err
		}
		off += int64(len(b))
	}
	return nil
}

// skipBytes returns bufs without the first n bytes. It does not modify bufs.
func skipBytes(bufs [][]byte, n int) [][]byte {
	rest := make([][]byte, 0, len(bufs))
	for _, b := range bufs {
		k := min(n, len(b))
		n -= k
		if k < len(b) {
			rest = append(rest, b[k:])
		}
	}
	return rest
}

func (f *osFile) Datasync() error {
	for {
		err := platform.Datasync(f.File)
		if err == syscall.EINTR {
			continue // interrupted before it started; a failed flush is never EINTR
		}
		if err != nil {
			return &os.PathError{Op: "fdatasync", Path: f.Name(), Err: err}
		}
		return nil
	}
}

func (f *osFile) Allocate(size int64) error {
	for {
		err := platform.Preallocate(f.File, size)
		switch {
		case err == nil:
			return nil
		case err == syscall.EINTR:
			continue
		case errors.Is(err, errors.ErrUnsupported): // includes EOPNOTSUPP and ENOSYS
			return ErrPreallocateUnsupported
		}
		return &os.PathError{Op: "fallocate", Path: f.Name(), Err: err}
	}
}

func (f *osFile) Size() (int64, error) {
	st, err := f.Stat()
	if err != nil {
		return 0, err
	}
	return st.Size(), nil
}

func (f *osFile) Fd() (int, bool) { return int(f.File.Fd()), true }
