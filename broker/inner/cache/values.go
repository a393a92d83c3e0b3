package cache

// A ValueCache keeps the recently written or read values of a core's stores in memory, within a
// budget. It appends values to blocks that contain no pointers and evicts the oldest block first. A
// value that has been read since it was added moves to the newest block instead, while that block
// is less than half full.
//
// Each value is stored in this layout and padded to a multiple of 4 bytes:
//
//	u32 store number, u32 tag of the key, u32 length, u32 1 if it has been read, value
type ValueCache struct {
	budget           int64
	bytes            int64
	blocks           []valueBlock
	free             []uint32 // numbers of released blocks
	order            []uint32 // numbers of the blocks in use, oldest first
	last             uint32   // the block that is being filled
	spare            []byte   // the buffer of the last released block, for reuse
	stores           []*Store // indexed by store number; nil for closed stores
	freeStoreNumbers []uint32 // numbers of closed stores
}

type valueBlock struct {
	buf  []byte
	pins int // number of uncommitted values, which prevent eviction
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
	return &ValueCache{budget: min(budgetBytes, MaxValueCacheBytes-1<<30)}
}

// Bytes returns the memory in use.
func (v *ValueCache) Bytes() int64 { return v.bytes }

// register assigns a number to a store.
func (v *ValueCache) register(s *Store) {
	if n := len(v.freeStoreNumbers); n > 0 {
		s.number = v.freeStoreNumbers[n-1]
		v.freeStoreNumbers = v.freeStoreNumbers[:n-1]
		v.stores[s.number] = s
		return
	}
	s.number = uint32(len(v.stores))
	v.stores = append(v.stores, s)
}

func (v *ValueCache) unregister(s *Store) {
	v.stores[s.number] = nil
	v.freeStoreNumbers = append(v.freeStoreNumbers, s.number)
}

func (v *ValueCache) headerAt(valueRef uint32) []byte {
	return v.blocks[valueRef>>16].buf[valueRef&0xFFFF<<2:]
}

// get returns a value and marks it as read.
func (v *ValueCache) get(valueRef uint32) []byte {
	head := v.headerAt(valueRef)
	head[12] = 1
	return head[valueHeaderBytes : valueHeaderBytes+int(le.Uint32(head[8:]))]
}

// add copies a value into the cache and returns its reference, which the caller stores in the key's
// entry. It may evict other values.
func (v *ValueCache) add(store, tag uint32, value []byte) (valueRef uint32) {
	n := (valueHeaderBytes + len(value) + 3) &^ 3
	number := v.last
	if n > largeValueBytes {
		number = v.newBlock(blockStart + n)
		v.trim(number)
	} else if !v.fits(n, 1) {
		number = v.newBlock(blockBytes)
		v.last = number
		v.trim(number)
	}
	b := &v.blocks[number]
	from := len(b.buf)
	b.buf = b.buf[:from+n]
	head := b.buf[from:]
	le.PutUint32(head, store)
	le.PutUint32(head[4:], tag)
	le.PutUint32(head[8:], uint32(len(value)))
	le.PutUint32(head[12:], 0)
	copy(head[valueHeaderBytes:], value)
	return number<<16 | uint32(from>>2)
}

// newBlock allocates a block of size bytes and returns its number.
func (v *ValueCache) newBlock(size int) (number uint32) {
	if n := len(v.free); n > 0 {
		number = v.free[n-1]
		v.free = v.free[:n-1]
	} else {
		number = uint32(len(v.blocks))
		v.blocks = append(v.blocks, valueBlock{})
	}
	buf := v.spare
	if size != blockBytes || buf == nil {
		buf = make([]byte, size)
	} else {
		v.spare = nil
	}
	v.blocks[number] = valueBlock{buf: buf[:blockStart]}
	v.bytes += int64(size)
	v.order = append(v.order, number)
	return number
}

// trim evicts the oldest blocks while the cache is over budget. It stops at the newest block and at
// a block with uncommitted values.
func (v *ValueCache) trim(newest uint32) {
	for v.bytes > v.budget {
		number := v.order[0]
		b := v.blocks[number]
		if number == newest || b.pins > 0 {
			return
		}
		v.order = v.order[1:]
		if number == v.last { // still being filled, although it is older than a large value
			v.order = append(v.order, number)
			continue
		}
		for offset := blockStart; offset < len(b.buf); {
			head := b.buf[offset:]
			size := int(le.Uint32(head[8:]))
			if s := v.stores[le.Uint32(head)]; s != nil {
				s.evict(le.Uint32(head[4:]), number<<16|uint32(offset>>2), head[valueHeaderBytes:valueHeaderBytes+size], head[12] != 0)
			}
			offset += (valueHeaderBytes + size + 3) &^ 3
		}
		v.bytes -= int64(cap(b.buf))
		if cap(b.buf) == blockBytes {
			v.spare = b.buf[:blockBytes]
		}
		v.blocks[number] = valueBlock{}
		v.free = append(v.free, number)
	}
}

// fits reports whether n more bytes fit into the first 1/divisor of the block that is being filled.
func (v *ValueCache) fits(n, divisor int) bool {
	if len(v.blocks) == 0 || n > largeValueBytes {
		return false
	}
	b := v.blocks[v.last].buf
	return len(b)+n <= cap(b)/divisor
}
