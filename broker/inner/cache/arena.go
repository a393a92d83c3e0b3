package cache

import "felix/wal/record"

// An arena holds what a store knows of each key, side by side in blocks without pointers:
//
//	0 u16 key bytes  2 u8 flags, u56 at  10 u10 milliseconds of the expiry, u54 version  18 u32 size, u32 held, or i64 sum
//	26 key, then up to 3 bytes, so that the next one begins at a multiple of 4
//
// The seconds of the expiry are in the key's slot. A ref is a block's number and the place in it.
type arena struct {
	blocks []block
	free   []uint32 // numbers of blocks that were emptied
	last   uint32   // the block that is being filled
	bytes  int64    // memory of all blocks
	used   int64    // of it, what keys have taken or left
	live   int64    // of that, what keys take

	// A block with many dead bytes is emptied, a few keys at a time: its number, and how far it has been; 0 when there is
	// none.
	emptying, emptied uint32
}

type block struct {
	buf  []byte
	live uint32 // bytes that keys take
}

const (
	blockBytes = 256 << 10 // 16 bits of a ref count its words
	blockStart = 4         // so that no ref is 0
	entryHead  = 26
)

// Flags of an entry.
const (
	isCounter  = 1 << iota
	isGone     // deleted; kept until that is committed, and while absent keys are doubtful
	isCopied   // its last change is a copy
	isDoubtful // the value may be an old one
	isFree     // no slot refers to it
	isAbsent   // never in an arena: the state before the first change
)

// A state is an entry without its key.
type state struct {
	at, version record.Offset
	expires     int64
	sum         int64  // of a counter
	size, held  uint32 // of a value: its bytes, and where it is in Values
	flags       uint8
}

func entryBytes(key int) int { return (entryHead + key + 3) &^ 3 }

func (a *arena) at(ref uint32) []byte { return a.blocks[ref>>16].buf[ref&0xFFFF<<2:] }

func keyOf(entry []byte) []byte { return entry[entryHead : entryHead+int(le.Uint16(entry))] }

// add makes room for a key and returns its ref. The state is set by whoever calls.
func (a *arena) add(key []byte) uint32 {
	n := entryBytes(len(key))
	if len(a.blocks) == 0 || len(a.blocks[a.last].buf)+n > blockBytes {
		a.open()
	}
	b := &a.blocks[a.last]
	if need := len(b.buf) + n; need > cap(b.buf) { // only the first block begins small
		grown := make([]byte, len(b.buf), min(max(2*cap(b.buf), need, 1<<10), blockBytes))
		copy(grown, b.buf)
		a.bytes += int64(cap(grown) - cap(b.buf))
		b.buf = grown
	}
	from := len(b.buf)
	b.buf = b.buf[:from+n]
	entry := b.buf[from:]
	le.PutUint16(entry, uint16(len(key)))
	copy(entry[entryHead:], key)
	b.live += uint32(n)
	a.used += int64(n)
	a.live += int64(n)
	return a.last<<16 | uint32(from>>2)
}

func (a *arena) open() {
	if n := len(a.free); n > 0 {
		a.last, a.free = a.free[n-1], a.free[:n-1]
	} else {
		a.last = uint32(len(a.blocks))
		a.blocks = append(a.blocks, block{})
	}
	size := blockStart
	if len(a.blocks) > 1 {
		size = blockBytes
	}
	a.blocks[a.last] = block{buf: make([]byte, blockStart, size)}
	a.bytes += int64(size)
}

// remove frees the entry. Its bytes stay until the block is emptied.
func (a *arena) remove(ref uint32) {
	entry := a.at(ref)
	entry[2] |= isFree
	n := entryBytes(int(le.Uint16(entry)))
	b := &a.blocks[ref>>16]
	b.live -= uint32(n)
	a.live -= int64(n)
	if b.live == 0 && ref>>16 != a.last {
		a.release(ref >> 16)
	}
}

func (a *arena) release(number uint32) {
	b := &a.blocks[number]
	a.bytes -= int64(cap(b.buf))
	a.used -= int64(len(b.buf) - blockStart)
	*b = block{}
	a.free = append(a.free, number)
	if number == a.emptying {
		a.emptied = 0
	}
}

// victim returns the block that has the fewest live bytes, when a quarter of all are dead.
func (a *arena) victim() (found uint32, ok bool) {
	if dead := a.used - a.live; dead < a.used/4 || dead < blockBytes {
		return 0, false
	}
	least := uint32(blockBytes)
	for i := range a.blocks {
		if b := &a.blocks[i]; uint32(i) != a.last && b.buf != nil && b.live < least {
			found, least, ok = uint32(i), b.live, true
		}
	}
	return found, ok
}

// load reads the state of an entry whose slot has the seconds due.
func load(entry []byte, due uint32) state {
	first, second, third := le.Uint64(entry[2:]), le.Uint64(entry[10:]), le.Uint64(entry[18:])
	s := state{at: record.Offset(first >> 8), version: record.Offset(second >> 10), flags: uint8(first)}
	if s.flags&isCounter != 0 {
		s.sum = int64(third)
		return s
	}
	s.size, s.held = uint32(third), uint32(third>>32)
	if due != 0 {
		s.expires = int64(due)*1000 + int64(second&(1<<10-1))
	}
	return s
}

// save writes the state and returns the seconds for the slot.
func (s *state) save(entry []byte) (due uint32) {
	third := uint64(s.size) | uint64(s.held)<<32
	if s.flags&isCounter != 0 {
		third = uint64(s.sum)
	}
	le.PutUint64(entry[2:], uint64(s.at)<<8|uint64(s.flags))
	le.PutUint64(entry[10:], uint64(s.version)<<10|uint64(s.expires%1000))
	le.PutUint64(entry[18:], third)
	return uint32(s.expires / 1000)
}
