package faultfs

import (
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path"
	"slices"
	"sort"
	"strings"
	"sync"
	"syscall"

	"felix/wal"
)

const (
	blockSize  = 4096
	sectorSize = 512
)

type block [blockSize]byte

// OpKind is the type of a file system operation.
type OpKind string

// The operations passed to the OnOp and InjectFaults hooks.
const (
	OpCreate   OpKind = "create"
	OpWrite    OpKind = "write"
	OpSync     OpKind = "sync"
	OpRename   OpKind = "rename"
	OpRemove   OpKind = "remove"
	OpSyncDir  OpKind = "syncdir"
	OpAllocate OpKind = "allocate"
	OpTruncate OpKind = "truncate"
	OpRead     OpKind = "read" // passed only to the InjectFaults hook
)

// An Op describes a file system operation. Off and Len are the byte range of a read or write. For
// OpAllocate and OpTruncate, Off is the new size.
type Op struct {
	Kind OpKind
	Path string
	Off  int64
	Len  int
}

// A Disk is an in-memory file system that implements wal.FS. It is safe for concurrent use.
type Disk struct {
	mu              sync.Mutex
	visibleFiles    map[string]*inode
	durableFiles    map[string]*inode
	unsyncedDirOps  []dirOp
	locks           map[string]bool
	capacityBytes   int64
	otherUsageBytes int64
	opCount         int

	onOp      func(Op)
	faultHook func(Op) error
	// DisablePreallocation makes File.Allocate return wal.ErrPreallocateUnsupported.
	DisablePreallocation bool
}

// A dirOp is an unsynced directory change. It binds name to ino, or removes name if ino is nil.
type dirOp struct {
	name    string
	ino     *inode
	oldName string // old name of a renamed file, removed atomically
}

type inode struct {
	size           int64
	blocks         []*block // content that reads see
	durableSize    int64
	durableBlocks  []*block // content as of the last successful sync
	unsyncedWrites []unsyncedWrite
	// hasDiverged is set once blocks may differ from durableBlocks by more than unsyncedWrites.
	hasDiverged bool
}

type unsyncedWrite struct {
	off  int64
	data []byte
}

// New returns an empty disk that can hold capacity bytes.
func New(capacity int64) *Disk {
	return &Disk{visibleFiles: map[string]*inode{}, durableFiles: map[string]*inode{},
		locks: map[string]bool{}, capacityBytes: capacity}
}

// OnOp sets a hook that is called after each operation that changes the disk, without the disk's
// lock held. Nil removes the hook.
func (d *Disk) OnOp(fn func(Op)) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.onOp = fn
}

// InjectFaults sets a hook that is called before each operation. If the hook returns an error, the
// operation fails with it; a failed write still stores the first half of its data. Nil removes the
// hook.
func (d *Disk) InjectFaults(fn func(Op) error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.faultHook = fn
}

// ConsumeSpace simulates another program using n bytes of the disk. A negative n frees space.
func (d *Disk) ConsumeSpace(n int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.otherUsageBytes += n
}

// OpCount returns the number of operations that have changed the disk.
func (d *Disk) OpCount() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.opCount
}

// FileNames returns the names of all files, sorted.
func (d *Disk) FileNames() []string {
	d.mu.Lock()
	defer d.mu.Unlock()
	return slices.Sorted(maps.Keys(d.visibleFiles))
}

// injectedError returns the error that the InjectFaults hook chooses for op, or nil.
func (d *Disk) injectedError(op Op) error {
	d.mu.Lock()
	fn := d.faultHook
	d.mu.Unlock()
	if fn == nil {
		return nil
	}
	if err := fn(op); err != nil {
		return &os.PathError{Op: string(op.Kind), Path: op.Path, Err: err}
	}
	return nil
}

// recordOp counts a completed operation and calls the OnOp hook.
func (d *Disk) recordOp(op Op) {
	d.mu.Lock()
	d.opCount++
	fn := d.onOp
	d.mu.Unlock()
	if fn != nil {
		fn(op)
	}
}

func notExist(op, name string) error {
	return &os.PathError{Op: op, Path: name, Err: fs.ErrNotExist}
}

// Create implements wal.FS.
func (d *Disk) Create(name string) (wal.File, error) {
	op := Op{Kind: OpCreate, Path: name}
	if err := d.injectedError(op); err != nil {
		return nil, err
	}
	d.mu.Lock()
	ino := &inode{}
	d.visibleFiles[name] = ino
	d.unsyncedDirOps = append(d.unsyncedDirOps, dirOp{name: name, ino: ino})
	d.mu.Unlock()
	d.recordOp(op)
	return &file{d, ino, name, false}, nil
}

// Open implements wal.FS.
func (d *Disk) Open(name string, readOnly bool) (wal.File, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	ino := d.visibleFiles[name]
	if ino == nil {
		return nil, notExist("open", name)
	}
	return &file{d, ino, name, readOnly}, nil
}

// Rename implements wal.FS.
func (d *Disk) Rename(from, to string) error {
	op := Op{Kind: OpRename, Path: from}
	if err := d.injectedError(op); err != nil {
		return err
	}
	d.mu.Lock()
	ino := d.visibleFiles[from]
	if ino == nil && d.renameDirLocked(from, to) {
		d.mu.Unlock()
		d.recordOp(op)
		return nil
	}
	if ino == nil {
		d.mu.Unlock()
		return notExist("rename", from)
	}
	delete(d.visibleFiles, from)
	d.visibleFiles[to] = ino
	d.unsyncedDirOps = append(d.unsyncedDirOps, dirOp{name: to, ino: ino, oldName: from})
	d.mu.Unlock()
	d.recordOp(op)
	return nil
}

// renameDirLocked renames a directory, and reports whether it has any files. To be atomic in a crash, it also syncs all
// directories.
func (d *Disk) renameDirLocked(from, to string) (exists bool) {
	for _, name := range slices.Collect(maps.Keys(d.visibleFiles)) {
		if rest, isInside := strings.CutPrefix(name, from+"/"); isInside {
			d.visibleFiles[to+"/"+rest] = d.visibleFiles[name]
			delete(d.visibleFiles, name)
			exists = true
		}
	}
	if exists {
		d.durableFiles = maps.Clone(d.visibleFiles)
		d.unsyncedDirOps = nil
	}
	return exists
}

// Remove implements wal.FS.
func (d *Disk) Remove(name string) error {
	op := Op{Kind: OpRemove, Path: name}
	if err := d.injectedError(op); err != nil {
		return err
	}
	d.mu.Lock()
	if d.visibleFiles[name] == nil {
		d.mu.Unlock()
		return notExist("remove", name)
	}
	delete(d.visibleFiles, name)
	d.unsyncedDirOps = append(d.unsyncedDirOps, dirOp{name: name})
	d.mu.Unlock()
	d.recordOp(op)
	return nil
}

// MkdirAll implements wal.FS; directories are only prefixes of names.
func (d *Disk) MkdirAll(string) error { return nil }

// ReadDir implements wal.FS.
func (d *Disk) ReadDir(dir string) ([]string, error) {
	if err := d.injectedError(Op{Kind: OpRead, Path: dir}); err != nil {
		return nil, err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	var names []string
	for name := range d.visibleFiles {
		if path.Dir(name) == dir {
			names = append(names, strings.TrimPrefix(name, dir+"/"))
		} else if parent := path.Dir(name); path.Dir(parent) == dir {
			names = append(names, path.Base(parent))
		}
	}
	sort.Strings(names)
	return slices.Compact(names), nil
}

// SyncDir implements wal.FS. It syncs all directories, regardless of dir.
func (d *Disk) SyncDir(dir string) error {
	op := Op{Kind: OpSyncDir, Path: dir}
	if err := d.injectedError(op); err != nil {
		return err
	}
	d.mu.Lock()
	d.durableFiles = maps.Clone(d.visibleFiles)
	d.unsyncedDirOps = nil
	d.mu.Unlock()
	d.recordOp(op)
	return nil
}

// FreeBytes implements wal.FS.
func (d *Disk) FreeBytes(string) (int64, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return max(0, d.capacityBytes-d.usedBytes()), nil
}

func (d *Disk) usedBytes() int64 {
	n := d.otherUsageBytes
	for _, ino := range d.visibleFiles {
		n += ino.size
	}
	return n
}

// Lock implements wal.FS.
func (d *Disk) Lock(name string) (io.Closer, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.locks[name] {
		return nil, &wal.LockedError{Path: name, PID: fmt.Sprint(os.Getpid())}
	}
	d.locks[name] = true
	return &lock{d, name}, nil
}

type lock struct {
	d    *Disk
	name string
}

func (l *lock) Close() error {
	l.d.mu.Lock()
	defer l.d.mu.Unlock()
	delete(l.d.locks, l.name)
	return nil
}

// FlipBit inverts a bit of the byte at the given position of a file, in both its visible and its
// durable content.
func (d *Disk) FlipBit(name string, at int64, bit uint) {
	d.mu.Lock()
	defer d.mu.Unlock()
	ino := d.visibleFiles[name]
	if len(ino.unsyncedWrites) > 0 {
		ino.hasDiverged = true
	}
	for _, blocks := range []*[]*block{&ino.blocks, &ino.durableBlocks} {
		i := int(at / blockSize)
		if i >= len(*blocks) {
			continue
		}
		c := block{}
		if (*blocks)[i] != nil {
			c = *(*blocks)[i]
		}
		c[at%blockSize] ^= 1 << bit
		(*blocks)[i] = &c
	}
}

// WriteFile creates or replaces a file with the given content, and makes it durable.
func (d *Disk) WriteFile(name string, content []byte) {
	d.mu.Lock()
	defer d.mu.Unlock()
	ino := &inode{size: int64(len(content)), durableSize: int64(len(content))}
	writeBlocks(&ino.blocks, 0, content)
	ino.durableBlocks = slices.Clone(ino.blocks)
	d.visibleFiles[name], d.durableFiles[name] = ino, ino
}

// ReadFile returns a copy of a file's visible content, or nil if the file does not exist.
func (d *Disk) ReadFile(name string) []byte {
	d.mu.Lock()
	defer d.mu.Unlock()
	ino := d.visibleFiles[name]
	if ino == nil {
		return nil
	}
	out := make([]byte, ino.size)
	readBlocks(ino.blocks, 0, out)
	return out
}

// errNoSpace is the error of an operation that would exceed the disk's capacity.
var errNoSpace error = syscall.ENOSPC
