package faultfs

import (
	"bytes"
	"io"
	"os"

	"felix/wal"
)

type file struct {
	d        *Disk
	ino      *inode
	name     string
	readOnly bool
}

func (f *file) ReadAt(p []byte, off int64) (int, error) {
	if err := f.d.injectedError(Op{OpRead, f.name, off, len(p)}); err != nil {
		return 0, err
	}
	f.d.mu.Lock()
	defer f.d.mu.Unlock()
	if off >= f.ino.size {
		return 0, io.EOF
	}
	n := int(min(int64(len(p)), f.ino.size-off))
	readBlocks(f.ino.blocks, off, p[:n])
	if n < len(p) {
		return n, io.EOF
	}
	return n, nil
}

func (f *file) Writev(bufs [][]byte, off int64) error {
	data := bytes.Join(bufs, nil)
	op := Op{OpWrite, f.name, off, len(data)}
	if f.readOnly {
		return &os.PathError{Op: "write", Path: f.name, Err: os.ErrPermission}
	}
	err := f.d.injectedError(op)
	if err != nil {
		data = data[:len(data)/2]
	}
	f.d.mu.Lock()
	if grow := off + int64(len(data)) - f.ino.size; err == nil && grow > 0 && f.d.usedBytes()+grow > f.d.capacityBytes {
		f.d.mu.Unlock()
		return &os.PathError{Op: "write", Path: f.name, Err: errNoSpace}
	}
	f.ino.size = max(f.ino.size, off+int64(len(data)))
	writeBlocks(&f.ino.blocks, off, data)
	f.ino.unsyncedWrites = append(f.ino.unsyncedWrites, unsyncedWrite{off, data})
	f.d.mu.Unlock()
	if err == nil {
		f.d.recordOp(op)
	}
	return err
}

func (f *file) Datasync() error {
	op := Op{Kind: OpSync, Path: f.name}
	err := f.d.injectedError(op)
	f.d.mu.Lock()
	if err == nil {
		f.ino.persistWrites()
	} else {
		f.ino.hasDiverged = true
	}
	// After a failed sync, Linux marks the pages clean. They are never written, and the next sync
	// succeeds.
	f.ino.unsyncedWrites = nil
	f.d.mu.Unlock()
	if err == nil {
		f.d.recordOp(op)
	}
	return err
}

// persistWrites makes the unsynced writes durable. Usually the durable content then equals the visible content,
// and shares its blocks.
func (ino *inode) persistWrites() {
	ino.durableSize = ino.size
	for _, w := range ino.unsyncedWrites {
		if ino.hasDiverged || len(w.data) == 0 {
			writeBlocks(&ino.durableBlocks, w.off, w.data)
			continue
		}
		first, end := int(w.off/blockSize), int((w.off+int64(len(w.data))-1)/blockSize)+1
		for len(ino.durableBlocks) < end {
			ino.durableBlocks = append(ino.durableBlocks, nil)
		}
		copy(ino.durableBlocks[first:end], ino.blocks[first:end])
	}
}

func (f *file) Allocate(size int64) error {
	if f.d.DisablePreallocation {
		return wal.ErrPreallocateUnsupported
	}
	return f.resize(Op{Kind: OpAllocate, Path: f.name, Off: size}, size, true)
}

func (f *file) Truncate(size int64) error {
	return f.resize(Op{Kind: OpTruncate, Path: f.name, Off: size}, size, false)
}

func (f *file) resize(op Op, size int64, grow bool) error {
	if err := f.d.injectedError(op); err != nil {
		return err
	}
	f.d.mu.Lock()
	if grow && size < f.ino.size {
		size = f.ino.size
	}
	if size > f.ino.size && f.d.usedBytes()+size-f.ino.size > f.d.capacityBytes {
		f.d.mu.Unlock()
		return &os.PathError{Op: string(op.Kind), Path: f.name, Err: errNoSpace}
	}
	f.ino.size = size
	f.d.mu.Unlock()
	f.d.recordOp(op)
	return nil
}

func (f *file) Size() (int64, error) {
	f.d.mu.Lock()
	defer f.d.mu.Unlock()
	return f.ino.size, nil
}

func (f *file) Fd() (int, bool) { return 0, false }
func (f *file) Close() error    { return nil }

func readBlocks(blocks []*block, off int64, p []byte) {
	for len(p) > 0 {
		i, in := int(off/blockSize), int(off%blockSize)
		n := min(len(p), blockSize-in)
		if i < len(blocks) && blocks[i] != nil {
			copy(p[:n], blocks[i][in:])
		} else {
			clear(p[:n])
		}
		p, off = p[n:], off+int64(n)
	}
}

// writeBlocks writes p at byte off. It copies each block before modifying it, because crash images
// share blocks.
func writeBlocks(blocks *[]*block, off int64, p []byte) {
	for len(p) > 0 {
		i, in := int(off/blockSize), int(off%blockSize)
		n := min(len(p), blockSize-in)
		for len(*blocks) <= i {
			*blocks = append(*blocks, nil)
		}
		c := &block{}
		if old := (*blocks)[i]; old != nil && n < blockSize {
			*c = *old
		}
		copy(c[in:], p[:n])
		(*blocks)[i] = c
		p, off = p[n:], off+int64(n)
	}
}
