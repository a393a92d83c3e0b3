package wal

import (
	"cmp"
	"errors"
	"io"
)

// FS is the file system interface that a lane uses. OSFS implements it with the operating system,
// and package faultfs in memory with fault injection. Names are the directory passed to Open and a
// base name, joined by a slash. Implementations must be safe for concurrent use.
type FS interface {
	// Create creates or truncates a file and opens it for reading and writing.
	Create(name string) (File, error)
	// Open opens an existing file for reading and, unless readOnly is set, for writing.
	Open(name string, readOnly bool) (File, error)
	Rename(from, to string) error
	Remove(name string) error
	MkdirAll(dir string) error
	// ReadDir returns the names in dir, sorted.
	ReadDir(dir string) ([]string, error)
	// SyncDir makes creations, renames and removals in dir durable.
	SyncDir(dir string) error
	// FreeBytes returns the space available to an unprivileged process in dir's file system.
	FreeBytes(dir string) (int64, error)
	// Lock creates the file if necessary, locks it exclusively and writes the process ID into it.
	// It returns a *LockedError if the file is already locked. Closing the result releases the
	// lock.
	Lock(name string) (io.Closer, error)
}

// A File is an open file. Reads may run concurrently with each other and with a single write.
type File interface {
	io.ReaderAt
	// Writev writes bufs consecutively, starting at byte off. It returns nil only if all bytes were
	// written.
	Writev(bufs [][]byte, off int64) error
	// Datasync makes written data and the metadata needed to read it durable.
	Datasync() error
	// Allocate reserves blocks for [0, size) and sets the file size. It returns
	// ErrPreallocateUnsupported if the file system does not support preallocation.
	Allocate(size int64) error
	// Truncate sets the size.
	Truncate(size int64) error
	Size() (int64, error)
	// Fd returns the descriptor for io_uring; ok is false when the file has none.
	Fd() (fd int, ok bool)
	Close() error
}

// ErrPreallocateUnsupported is returned by File.Allocate where the file system has no preallocation.
var ErrPreallocateUnsupported = errors.New("wal: file system cannot preallocate")

// A LockedError is returned when another process holds the lock of a lane's directory.
type LockedError struct {
	Path string
	PID  string // process ID from the lock file; empty if unreadable
}

func (e *LockedError) Error() string {
	return "wal: " + e.Path + " is in use by process " + cmp.Or(e.PID,
		"unknown") + "; stop it or choose another directory"
}
