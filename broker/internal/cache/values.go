package cache

// A ValueCache keeps the recently written or read values of a core's stores in memory, within a
// budget. It appends values to blocks that contain no pointers and evicts the oldest block first. A
// value that has been read since it was added moves to the newest block instead, while that block
// is less than half full.
//
// Each value is stored in this layout and padded to a multiple of 4 bytes:
//
//	u32 store number, u32 hash of the key, u32 length, u32 1 if it has been read, value
type ValueCache struct {
	budgetBytes      int64
	allocatedBytes   int64
	blocks           []valueBlock
	freeBlocks       []uint32 // numbers of released blocks
	evictionOrder    []uint32 // numbers of the blocks in use, oldest first
	currentBlock     uint32   // the block that is being filled
	spareBuf         []byte   // the buffer of the last released block, for reuse
	stores           []*Store // indexed by store number; nil for closed stores
	freeStoreNumbers []uint32 // numbers of closed stores
}

type valueBlock struct {
	buf      []byte
	pinCount int // number of uncommitted values, which prevent eviction
}

const (
	valueHeaderBytes = 16
	// largeValueBytes is the size above which a value gets its own block.
	largeValueBytes = blockBytes / 4
	// MaxValueCacheBytes is the largest budget. It follows from the 16-bit block numbers.
	MaxValueCacheBytes = blockBytes << 16
)

// NewValueCache returns a cache that grows up to budgetBytes. Only uncommitted values, which cannot
// be evicted, make it exceed the budget.
func NewValueCache(budgetBytes int64) *ValueCache {
	return &ValueCache{budgetBytes: min(budgetBytes, MaxValueCacheBytes-1<<30)}
}

// Bytes returns the memory in use.
func (v *ValueCache) Bytes() int64 { return v.allocatedBytes }

// register assigns a number to a store.
func (v *ValueCache) register(s *Store) {
	if n := len(v.freeStoreNumbers); n > 0 {
		s.indexInValueCache = v.freeStoreNumbers[n-1]
		v.freeStoreNumbers = v.freeStoreNumbers[:n-1]
		v.stores[s.indexInValueCache] = s
		return
	}
	s.indexInValueCache = uint32(len(v.stores))
	v.stores = append(v.stores, s)
}

func (v *ValueCache) unregister(s *Store) {
	v.stores[s.indexInValueCache] = nil
	v.freeStoreNumbers = append(v.freeStoreNumbers, s.indexInValueCache)
}

func (v *ValueCache) headerAt(valueRef uint32) []byte {
	return v.blocks[valueRef>>16].buf[valueRef&0xFFFF<<2:]
}

// get returns a value and marks it as read.
func (v *ValueCache) get(valueRef uint32) []byte {
	head := v.headerAt(valueRef)
	head[12] = 1
	return head[valueHeaderBytes : valueHeaderBytes+int(littleEndian.Uint32(head[8:]))]
}

// add copies a value into the cache and returns its reference, which the caller stores in the key's
// entry. It may evict other values.
func (v *ValueCache) add(store, keyHash uint32, value []byte) (valueRef uint32) {
	n := (valueHeaderBytes + len(value) + 3) &^ 3
	number := v.currentBlock
	if n > largeValueBytes {
		number = v.newBlock(firstEntryOffset + n)
		v.evictToBudget(number)
	} else if !v.fitsInCurrentBlock(n, 1) {
		number = v.newBlock(blockBytes)
		v.currentBlock = number
		v.evictToBudget(number)
	}
	b := &v.blocks[number]
	from := len(b.buf)
	b.buf = b.buf[:from+n]
	head := b.buf[from:]
	littleEndian.PutUint32(head, store)
	littleEndian.PutUint32(head[4:], keyHash)
	littleEndian.PutUint32(head[8:], uint32(len(value)))
	littleEndian.PutUint32(head[12:], 0)
	copy(head[valueHeaderBytes:], value)
	return number<<16 | uint32(from>>2)
}

// newBlock allocates a block of size bytes and returns its number.
func (v *ValueCache) newBlock(size int) (number uint32) {
	if n := len(v.freeBlocks); n > 0 {
		number = v.freeBlocks[n-1]
		v.freeBlocks = v.freeBlocks[:n-1]
	} else {
		number = uint32(len(v.blocks))
		v.blocks = append(v.blocks, valueBlock{})
	}
	buf := v.spareBuf
	if size != blockBytes || buf == nil {
		buf = make([]byte, size)
	} else {
		v.spareBuf = nil
	}
	v.blocks[number] = valueBlock{buf: buf[:firstEntryOffset]}
	v.allocatedBytes += int64(size)
	v.evictionOrder = append(v.evictionOrder, number)
	return number
}

// evictToBudget evicts the oldest blocks while the cache is over budget. It stops at the newest block and at
// a block with uncommitted values.
func (v *ValueCache) evictToBudget(newest uint32) {
	for v.allocatedBytes > v.budgetBytes {
		number := v.evictionOrder[0]
		b := v.blocks[number]
		if number == newest || b.pinCount > 0 {
			return
		}
		v.evictionOrder = v.evictionOrder[1:]
		if number == v.currentBlock { // still being filled, although it is older than a large value
			v.evictionOrder = append(v.evictionOrder, number)
			continue
		}
		for offset := firstEntryOffset; offset < len(b.buf); {
			head := b.buf[offset:]
			size := int(littleEndian.Uint32(head[8:]))
			if s := v.stores[littleEndian.Uint32(head)]; s != nil {
				s.evict(littleEndian.Uint32(head[4:]), number<<16|uint32(offset>>2),
					head[valueHeaderBytes:valueHeaderBytes+size], head[12] != 0)
			}
			offset += (valueHeaderBytes + size + 3) &^ 3
		}
		v.allocatedBytes -= int64(cap(b.buf))
		if cap(b.buf) == blockBytes {
			v.spareBuf = b.buf[:blockBytes]
		}
		v.blocks[number] = valueBlock{}
		v.freeBlocks = append(v.freeBlocks, number)
	}
}

// fitsInCurrentBlock reports whether the block that is being filled would be at most 1/divisor full
// after n more bytes were added.
func (v *ValueCache) fitsInCurrentBlock(n, divisor int) bool {
	if len(v.blocks) == 0 || n > largeValueBytes {
		return false
	}
	b := v.blocks[v.currentBlock].buf
	return len(b)+n <= cap(b)/divisor
}
