package faultfs

import (
	"maps"
	"math/rand/v2"
	"slices"
)

// A CrashMode selects which unsynced writes survive a simulated power failure.
type CrashMode int

// The crash modes.
const (
	DropUnsynced      CrashMode = iota // nothing unsynced survives
	KeepUnsynced                       // all unsynced writes survive
	TearAt512Bytes                     // all survive, but a file's last write only up to a 512-byte boundary
	TearAt4KiB                         // like Torn512, with a 4 KiB boundary
	KeepRandomSectors                  // a random subset of the unsynced sectors survives
)

// Crash returns a new Disk in a state that a power failure at this moment could leave. It does not
// change d.
func (d *Disk) Crash(s CrashMode, rng *rand.Rand) *Disk {
	d.mu.Lock()
	defer d.mu.Unlock()
	out := New(d.capacityBytes)
	out.otherUsageBytes, out.DisablePreallocation = d.otherUsageBytes, d.DisablePreallocation
	names := maps.Clone(d.durableFiles)
	n := len(d.unsyncedDirOps)
	switch s {
	case DropUnsynced:
		n = 0
	case KeepRandomSectors:
		n = rng.IntN(n + 1)
	}
	for _, op := range d.unsyncedDirOps[:n] {
		if op.oldName != "" {
			delete(names, op.oldName)
		}
		if op.ino == nil {
			delete(names, op.name)
			continue
		}
		names[op.name] = op.ino
	}
	for _, name := range slices.Sorted(maps.Keys(names)) {
		c := names[name].crash(s, rng)
		out.visibleFiles[name], out.durableFiles[name] = c, c
	}
	return out
}

// crash returns a copy of the file in which the unsynced writes selected by s have become durable
// and the rest are lost.
func (ino *inode) crash(s CrashMode, rng *rand.Rand) *inode {
	c := &inode{size: ino.durableSize, blocks: slices.Clone(ino.durableBlocks)}
	if s != DropUnsynced && (s != KeepRandomSectors || rng.IntN(2) == 0) {
		c.size = ino.size
	}
	for i, w := range ino.unsyncedWrites {
		last := i == len(ino.unsyncedWrites)-1
		switch {
		case s == DropUnsynced:
		case s == KeepRandomSectors:
			for from := 0; from < len(w.data); from += sectorSize {
				if rng.IntN(2) == 0 {
					writeBlocks(&c.blocks, w.off+int64(from), w.data[from:min(from+sectorSize, len(w.data))])
				}
			}
		case last && s == TearAt512Bytes:
			writeBlocks(&c.blocks, w.off, w.data[:tornLength(len(w.data), sectorSize, rng)])
		case last && s == TearAt4KiB:
			writeBlocks(&c.blocks, w.off, w.data[:tornLength(len(w.data), blockSize, rng)])
		default:
			writeBlocks(&c.blocks, w.off, w.data)
		}
	}
	c.size = max(c.size, 0)
	c.durableSize, c.durableBlocks = c.size, slices.Clone(c.blocks)
	return c
}

// tornLength chooses at random how many bytes of an n-byte write survive a power failure. The
// result is n or a smaller multiple of unit.
func tornLength(n, unit int, rng *rand.Rand) int {
	units := (n + unit - 1) / unit
	return min(rng.IntN(units+1)*unit, n)
}

// CrashProcess returns a new Disk in the state that a process crash would leave: all writes are visible,
// unsynced writes are still not durable, and no lock is held.
func (d *Disk) CrashProcess() *Disk {
	d.mu.Lock()
	defer d.mu.Unlock()
	out := New(d.capacityBytes)
	out.otherUsageBytes, out.DisablePreallocation = d.otherUsageBytes, d.DisablePreallocation
	copies := map[*inode]*inode{nil: nil}
	dup := func(ino *inode) *inode {
		if c, ok := copies[ino]; ok {
			return c
		}
		c := &inode{size: ino.size, blocks: slices.Clone(ino.blocks), durableSize: ino.durableSize,
			durableBlocks: slices.Clone(ino.durableBlocks), unsyncedWrites: slices.Clone(ino.unsyncedWrites),
			hasDiverged: ino.hasDiverged}
		copies[ino] = c
		return c
	}
	for name, ino := range d.visibleFiles {
		out.visibleFiles[name] = dup(ino)
	}
	for name, ino := range d.durableFiles {
		out.durableFiles[name] = dup(ino)
	}
	for _, op := range d.unsyncedDirOps {
		out.unsyncedDirOps = append(out.unsyncedDirOps, dirOp{op.name, dup(op.ino), op.oldName})
	}
	return out
}
