package cachestate

import (
	"felix/core/poison"
	"felix/netio/flow"
)

// A ValuePool divides one core's budget for values among the ValueCaches of the tenants. A tenant
// may use all of the budget that the others leave. When the budget is exceeded, the tenant that
// holds the most loses its oldest block, so no tenant can push another below an equal share.
type ValuePool struct {
	budgetBytes    int64
	allocatedBytes int64
	caches         map[*flow.Meter]*ValueCache // the caches that have stores
	spareBuf       []byte                      // the buffer of the last released block, for reuse

	// The block that was allocated last is not evicted, so that a value above the budget can be stored.
	newestCache *ValueCache
	newestBlock uint32
}

// A ValueCache keeps the recently written or read values of one tenant's stores on one core in
// memory. It appends values to blocks that contain no pointers and evicts the oldest block first. A
// value that has been read since it was added moves to the newest block instead, while that block
// is less than half full.
//
// Each value is stored in this layout and padded to a multiple of 4 bytes:
//
//	u32 store number, u32 hash of the key, u32 length, u32 1 if it has been read, value
type ValueCache struct {
	pool             *ValuePool
	meter            *flow.Meter
	allocatedBytes   int64
	blocks           []valueBlock
	freeBlocks       []uint32 // numbers of released blocks
	evictionOrder    []uint32 // numbers of the blocks in use, oldest first
	currentBlock     uint32   // the block that is being filled, or noBlock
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
	// minValueBlockBytes is the size of a tenant's first block. Blocks grow with the tenant's values, so
	// that many small tenants fit into the budget.
	minValueBlockBytes = 4 << 10
	// MaxValueCacheBytes is the largest budget. It follows from the 16-bit block numbers.
	MaxValueCacheBytes = blockBytes << 16
	// maxValueBlocks is the number of blocks at which a cache evicts regardless of the budget. Blocks
	// of single values could otherwise use up the block numbers first. The margin is for blocks with
	// uncommitted values.
	maxValueBlocks = 1<<16 - 1<<12

	noBlock = ^uint32(0)
)

// ValueBudgetDivisor gives the memory of all ValuePools as a fraction of the budget of the replay rings.
const ValueBudgetDivisor = 4

// NewValuePool returns a pool that grows up to budgetBytes. Only uncommitted values, which cannot
// be evicted, and the newest block make it exceed the budget.
func NewValuePool(budgetBytes int64) *ValuePool {
	return &ValuePool{
		budgetBytes: min(budgetBytes, MaxValueCacheBytes-1<<30),
		caches:      make(map[*flow.Meter]*ValueCache),
	}
}

// CacheFor returns the cache of the tenant that has the given meter, to which the cache charges its
// blocks. The caller must pass the result to New. The cache frees its blocks when its last store is
// closed.
func (p *ValuePool) CacheFor(tenant *flow.Meter) *ValueCache {
	if v := p.caches[tenant]; v != nil {
		return v
	}
	return &ValueCache{pool: p, meter: tenant, currentBlock: noBlock}
}

// charge counts the allocation of a block, or its release if deltaBytes is negative.
func (v *ValueCache) charge(deltaBytes int64) {
	v.allocatedBytes += deltaBytes
	v.pool.allocatedBytes += deltaBytes
	v.meter.Add(flow.MemoryCacheValues, deltaBytes)
}

// register assigns a number to a store.
func (v *ValueCache) register(s *Store) {
	v.pool.caches[v.meter] = v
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
	if len(v.freeStoreNumbers) == len(v.stores) {
		v.charge(-v.allocatedBytes)
		delete(v.pool.caches, v.meter)
		*v = ValueCache{pool: v.pool, meter: v.meter, currentBlock: noBlock}
	}
}

func (v *ValueCache) headerAt(valueRef uint32) []byte {
	return v.blocks[valueRef>>16].buf[valueRef&0xFFFF<<2:]
}

// get returns a value and marks it as read. The result is valid until the next add to any cache of the pool,
// or the next eviction.
func (v *ValueCache) get(valueRef uint32) []byte {
	head := v.headerAt(valueRef)
	head[12] = 1
	return head[valueHeaderBytes : valueHeaderBytes+int(littleEndian.Uint32(head[8:]))]
}

// add copies a value into the cache and returns its reference, which the caller stores in the key's
// entry. It may evict other values.
func (v *ValueCache) add(store, keyHash uint32, value []byte) (valueRef uint32) {
	n := (valueHeaderBytes + len(value) + 3) &^ 3
	if len(v.evictionOrder) >= maxValueBlocks {
		v.evictOldestBlock()
	}
	number := v.currentBlock
	if n > largeValueBytes {
		number = v.newBlock(firstEntryOffset + n)
		v.pool.EvictToBudget()
	} else if !v.fitsInCurrentBlock(n, 1) {
		size := int(min(v.allocatedBytes/2, blockBytes)) &^ (minValueBlockBytes - 1)
		number = v.newBlock(max(size, minValueBlockBytes, firstEntryOffset+2*n))
		v.currentBlock = number
		v.pool.EvictToBudget()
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
	buf := v.pool.spareBuf
	if size != blockBytes || buf == nil {
		buf = make([]byte, size)
	} else {
		v.pool.spareBuf = nil
	}
	v.blocks[number] = valueBlock{buf: buf[:firstEntryOffset]}
	v.charge(int64(size))
	v.pool.newestCache, v.pool.newestBlock = v, number
	v.evictionOrder = append(v.evictionOrder, number)
	return number
}

// EvictToBudget evicts blocks of the largest cache while the pool is over budget. It stops if that
// cache has no evictable block, because its uncommitted values must not displace the values of other
// tenants. The owner therefore calls it again after commits.
func (p *ValuePool) EvictToBudget() {
	for p.allocatedBytes > p.budgetBytes {
		var largest *ValueCache
		for _, v := range p.caches {
			if largest == nil || v.allocatedBytes > largest.allocatedBytes {
				largest = v
			}
		}
		if !largest.evictOldestBlock() {
			return
		}
	}
}

// evictOldestBlock frees the oldest block. It returns false if that block has uncommitted values or
// is the newest block of the pool.
func (v *ValueCache) evictOldestBlock() bool {
	order := v.evictionOrder
	if order[0] == v.currentBlock && len(order) > 1 && !v.isNewest(order[0]) {
		order[0], order[1] = order[1], order[0] // still being filled, although it is older than a large value
	}
	number := order[0]
	b := v.blocks[number]
	if v.isNewest(number) || b.pinCount > 0 {
		return false
	}
	v.evictionOrder = order[1:]
	if number == v.currentBlock {
		v.currentBlock = noBlock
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
	v.charge(-int64(cap(b.buf)))
	if cap(b.buf) == blockBytes {
		poison.Fill(b.buf)
		v.pool.spareBuf = b.buf[:blockBytes]
	}
	v.blocks[number] = valueBlock{}
	v.freeBlocks = append(v.freeBlocks, number)
	return true
}

// isNewest reports whether the block with the given number is the newest block of the pool.
func (v *ValueCache) isNewest(number uint32) bool {
	return v == v.pool.newestCache && number == v.pool.newestBlock
}

// fitsInCurrentBlock reports whether the block that is being filled would be at most 1/divisor full
// after n more bytes were added.
func (v *ValueCache) fitsInCurrentBlock(n, divisor int) bool {
	if v.currentBlock == noBlock || n > largeValueBytes {
		return false
	}
	b := v.blocks[v.currentBlock].buf
	return len(b)+n <= cap(b)/divisor
}
