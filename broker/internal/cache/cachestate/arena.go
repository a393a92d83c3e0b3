package cachestate

import "felix/wal/record"

// An arena stores each key with its metadata in large blocks that contain no pointers. An entry has
// this layout and is padded to a multiple of 4 bytes:
//
//	offset  size  content
//	0       2     key length
//	2       8     flags (8 bits) and changelog offset (56 bits)
//	10      8     milliseconds of the expiry (10 bits) and version (54 bits)
//	18      8     value size and value reference (32 bits each), or a counter's sum
//	26            key
//
// The seconds of the expiry are in the key's slot. A ref identifies an entry: its upper 16 bits are
// the block number, and its lower 16 bits are the position in units of 4 bytes.
type arena struct {
	blocks         []block
	freeBlocks     []uint32 // numbers of released blocks
	currentBlock   uint32   // the block that is being filled
	allocatedBytes int64    // allocated bytes of all blocks
	usedBytes      int64    // bytes of live and removed entries
	liveBytes      int64    // bytes of live entries

	// Defragmentation moves the live entries out of defragBlock, a few at a time. defragPosition is
	// the next position in that block, or 0 if no block is being defragmented.
	defragBlock, defragPosition uint32
}

type block struct {
	buf       []byte
	liveBytes uint32 // bytes of live entries
}

const (
	blockBytes       = 256 << 10 // the range of a ref's 16-bit position
	firstEntryOffset = 4         // the first 4 bytes are unused, so that no ref is 0
	entryHeaderBytes = 26
)

// Flags of an entry. Snapshots store them, so the values must not change.
const (
	flagCounter       = 0x01
	flagDeleted       = 0x02 // a tombstone; kept until it is committed, or while its partition is possibly stale
	flagRewritten     = 0x04 // the last change was written by a rewrite
	flagPossiblyStale = 0x08 // a later change to the key may have been lost
	flagFree          = 0x10 // the entry was removed and no slot refers to it
	flagAbsent        = 0x20 // used only in undos: the key did not exist before the change
)

// A entryMetadata is the decoded form of an arena entry, without the key.
type entryMetadata struct {
	offset, version      record.Offset
	expiresMillis        int64
	counter              int64  // the value of a counter
	valueBytes, valueRef uint32 // a value's size, and its reference in the ValueCache or 0
	flags                uint8
}

func entryBytes(keyBytes int) int { return (entryHeaderBytes + keyBytes + 3) &^ 3 }

// entryAt returns the bytes from the start of an entry to the end of its block.
func (a *arena) entryAt(ref uint32) []byte { return a.blocks[ref>>16].buf[ref&0xFFFF<<2:] }

func keyOf(entry []byte) []byte {
	return entry[entryHeaderBytes : entryHeaderBytes+int(littleEndian.Uint16(entry))]
}

// add allocates an entry for key and returns its ref. The caller must write the metadata.
func (a *arena) add(key []byte) uint32 {
	n := entryBytes(len(key))
	if len(a.blocks) == 0 || len(a.blocks[a.currentBlock].buf)+n > blockBytes {
		a.newBlock()
	}
	b := &a.blocks[a.currentBlock]
	// only the first block starts small and grows
	if need := len(b.buf) + n; need > cap(b.buf) {
		grown := make([]byte, len(b.buf), min(max(2*cap(b.buf), need, 1<<10), blockBytes))
		copy(grown, b.buf)
		a.allocatedBytes += int64(cap(grown) - cap(b.buf))
		b.buf = grown
	}
	from := len(b.buf)
	b.buf = b.buf[:from+n]
	entry := b.buf[from:]
	littleEndian.PutUint16(entry, uint16(len(key)))
	copy(entry[entryHeaderBytes:], key)
	b.liveBytes += uint32(n)
	a.usedBytes += int64(n)
	a.liveBytes += int64(n)
	return a.currentBlock<<16 | uint32(from>>2)
}

// newBlock starts a new block, reusing the number of a released block if possible.
func (a *arena) newBlock() {
	if len(a.blocks) > 0 && a.blocks[a.currentBlock].liveBytes == 0 {
		a.releaseBlock(a.currentBlock) // remove keeps the current block, even if it is empty
	}
	if n := len(a.freeBlocks); n > 0 {
		a.currentBlock = a.freeBlocks[n-1]
		a.freeBlocks = a.freeBlocks[:n-1]
	} else {
		a.currentBlock = uint32(len(a.blocks))
		a.blocks = append(a.blocks, block{})
	}
	size := firstEntryOffset
	if len(a.blocks) > 1 {
		size = blockBytes
	}
	a.blocks[a.currentBlock] = block{buf: make([]byte, firstEntryOffset, size)}
	a.allocatedBytes += int64(size)
}

// remove marks an entry as removed. Its bytes are reclaimed when the block has no live entries.
func (a *arena) remove(ref uint32) {
	entry := a.entryAt(ref)
	entry[2] |= flagFree
	n := entryBytes(int(littleEndian.Uint16(entry)))
	b := &a.blocks[ref>>16]
	b.liveBytes -= uint32(n)
	a.liveBytes -= int64(n)
	if b.liveBytes == 0 && ref>>16 != a.currentBlock {
		a.releaseBlock(ref >> 16)
	}
}

// releaseBlock frees a block that has no live entries.
func (a *arena) releaseBlock(number uint32) {
	b := &a.blocks[number]
	a.allocatedBytes -= int64(cap(b.buf))
	a.usedBytes -= int64(len(b.buf) - firstEntryOffset)
	*b = block{}
	a.freeBlocks = append(a.freeBlocks, number)
	if number == a.defragBlock {
		a.defragPosition = 0
	}
}

// defragCandidate returns the block with the fewest live bytes. ok is false unless removed entries
// occupy at least a quarter of the arena and at least one block's worth of bytes.
func (a *arena) defragCandidate() (found uint32, ok bool) {
	if dead := a.usedBytes - a.liveBytes; dead < a.usedBytes/4 || dead < blockBytes {
		return 0, false
	}
	least := uint32(blockBytes)
	for i := range a.blocks {
		if b := &a.blocks[i]; uint32(i) != a.currentBlock && b.buf != nil && b.liveBytes < least {
			found, least, ok = uint32(i), b.liveBytes, true
		}
	}
	return found, ok
}

// decodeMetadata decodes the metadata of an arena entry. expiresSeconds is the whole-second part of
// the expiry, which is stored in the entry's hash table slot.
func decodeMetadata(entry []byte, expiresSeconds uint32) entryMetadata {
	first, second, third := littleEndian.Uint64(entry[2:]), littleEndian.Uint64(entry[10:]), littleEndian.Uint64(entry[18:])
	s := entryMetadata{offset: record.Offset(first >> 8), version: record.Offset(second >> 10), flags: uint8(first)}
	if s.flags&flagCounter != 0 {
		s.counter = int64(third)
	} else {
		s.valueBytes, s.valueRef = uint32(third), uint32(third>>32)
	}
	if expiresSeconds != 0 {
		s.expiresMillis = int64(expiresSeconds)*1000 + int64(second&(1<<10-1))
	}
	return s
}

// encode writes s to an arena entry. It returns the whole-second part of the expiry, which the
// caller must store in the entry's hash table slot.
func (s *entryMetadata) encode(entry []byte) (expiresSeconds uint32) {
	third := uint64(s.valueBytes) | uint64(s.valueRef)<<32
	if s.flags&flagCounter != 0 {
		third = uint64(s.counter)
	}
	littleEndian.PutUint64(entry[2:], uint64(s.offset)<<8|uint64(s.flags))
	littleEndian.PutUint64(entry[10:], uint64(s.version)<<10|uint64(s.expiresMillis%1000))
	littleEndian.PutUint64(entry[18:], third)
	return uint32(s.expiresMillis / 1000)
}
