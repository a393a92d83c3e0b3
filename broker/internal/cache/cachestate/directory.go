package cachestate

import (
	"math"
	"math/bits"
)

// A hashIndex finds the arena entry of a key by extendible hashing. The leading bits of the key's
// hash select a table, and a full table splits without affecting other tables. A put therefore
// copies at most one 6 KiB table, and occasionally the list of tables, which has 8 bytes per 300
// keys.
type hashIndex struct {
	arena
	hashSeeds   [2]uint64
	globalDepth uint8    // number of leading hash bits that index tables
	tables      []*table // each table appears 1<<(globalDepth-localDepth) times
	slotCount   int64    // total number of slots

	prefetchSink byte // keeps the compiler from removing the loads in prefetch
}

// A table is a hash table with linear probing. It is at most 7/8 full.
type table struct {
	slots          []slot
	keyCount       int
	localDepth     uint8  // number of leading hash bits that all keys in the table share
	earliestExpiry uint32 // lower bound on the keys' expiry, in Unix seconds
}

// A slot refers to one arena entry.
type slot struct {
	keyHash        uint32 // hash of the key
	arenaRef       uint32 // the arena entry, or 0 if the slot is empty
	expiresSeconds uint32 // expiry in Unix seconds; 0 means never
}

// tableSizes lists the slot counts through which a table grows. They match the size classes of the
// Go allocator. A full table of the largest size splits.
var tableSizes = [...]int{8, 16, 32, 64, 128, 256, 341, 405, 512}

const (
	slotBytes    = 12
	neverExpires = math.MaxUint32 // the earliest expiry of a table without expiring keys
)

func (t *table) full() bool { return 8*(t.keyCount+1) > 7*len(t.slots) }

func newTable(depth uint8, keys int) *table {
	size := tableSizes[len(tableSizes)-1]
	for _, s := range tableSizes {
		if 8*(keys+1) <= 7*s {
			size = s
			break
		}
	}
	return &table{slots: make([]slot, size), localDepth: depth, earliestExpiry: neverExpires}
}

// probeStart returns the index at which probing for a hash starts.
func (t *table) probeStart(keyHash uint32) int {
	return int(uint64(keyHash<<t.localDepth) * uint64(len(t.slots)) >> 32)
}

func (t *table) nextProbe(i int) int {
	i++
	if i == len(t.slots) {
		return 0
	}
	return i
}

func (t *table) put(s slot) int {
	i := t.probeStart(s.keyHash)
	for t.slots[i].arenaRef != 0 {
		i = t.nextProbe(i)
	}
	t.slots[i] = s
	t.keyCount++
	t.trackExpiry(s.expiresSeconds)
	return i
}

// trackExpiry lowers the table's earliest expiry to due, unless due is 0.
func (t *table) trackExpiry(expiresSeconds uint32) {
	if expiresSeconds != 0 {
		t.earliestExpiry = min(t.earliestExpiry, expiresSeconds)
	}
}

// expandSeed derives two well-mixed 64-bit seeds from one seed, using SplitMix64.
func expandSeed(seed uint64) (seeds [2]uint64) {
	for i := range seeds {
		seed += 0x9E3779B97F4A7C15
		x := (seed ^ seed>>30) * 0xBF58476D1CE4E5B9
		x = (x ^ x>>27) * 0x94D049BB133111EB
		seeds[i] = x ^ x>>31
	}
	return seeds
}

// hash returns the 32-bit hash of a key. A counter and a value with the same key have different
// hashes. A client that does not know the seed cannot construct collisions.
func (d *hashIndex) hash(counter bool, key []byte) uint32 {
	mix := func(a, b uint64) uint64 {
		hi, lo := bits.Mul64(a^d.hashSeeds[1], b)
		return hi ^ lo
	}
	h := d.hashSeeds[0] ^ uint64(len(key))<<1
	if counter {
		h ^= 1
	}
	for ; len(key) > 16; key = key[16:] {
		h = mix(littleEndian.Uint64(key), littleEndian.Uint64(key[8:])^h)
	}
	var tail [16]byte
	copy(tail[:], key)
	h = mix(littleEndian.Uint64(tail[:]), littleEndian.Uint64(tail[8:])^h)
	return uint32(mix(h, d.hashSeeds[0]) >> 32)
}

func (d *hashIndex) tableFor(keyHash uint32) *table { return d.tables[keyHash>>(32-d.globalDepth)] }

// find returns the table and the slot index of a key. The table is nil if the index is empty.
func (d *hashIndex) find(keyHash uint32, counter bool, key []byte) (t *table, i int, found bool) {
	if len(d.tables) == 0 {
		return nil, 0, false
	}
	t = d.tableFor(keyHash)
	for i = t.probeStart(keyHash); t.slots[i].arenaRef != 0; i = t.nextProbe(i) {
		if t.slots[i].keyHash != keyHash {
			continue
		}
		entry := d.entryAt(t.slots[i].arenaRef)
		if (entry[2]&flagCounter != 0) == counter && string(keyOf(entry)) == string(key) {
			return t, i, true
		}
	}
	return t, i, false
}

// slotOf returns the table and the slot index that refer to an existing entry.
func (d *hashIndex) slotOf(keyHash, ref uint32) (t *table, i int) {
	t = d.tableFor(keyHash)
	for i = t.probeStart(keyHash); t.slots[i].arenaRef != ref; i = t.nextProbe(i) {
		if t.slots[i].arenaRef == 0 {
			panic("BUG: cache: an entry has no slot")
		}
	}
	return t, i
}

// insert adds a key that does not exist yet. The caller must write its metadata.
func (d *hashIndex) insert(keyHash uint32, key []byte) (t *table, i int) {
	if len(d.tables) == 0 {
		d.tables = []*table{newTable(0, 0)}
		d.slotCount = int64(tableSizes[0])
	}
	for t = d.tableFor(keyHash); t.full(); t = d.tableFor(keyHash) {
		d.grow(t, keyHash)
	}
	return t, t.put(slot{keyHash: keyHash, arenaRef: d.add(key)})
}

// grow enlarges or splits t, which is the full table for hash.
func (d *hashIndex) grow(t *table, keyHash uint32) {
	if len(t.slots) < tableSizes[len(tableSizes)-1] {
		d.resize(t)
		return
	}
	if t.localDepth == d.globalDepth {
		doubled := make([]*table, 2*len(d.tables))
		for i, t := range d.tables {
			doubled[2*i], doubled[2*i+1] = t, t
		}
		d.tables = doubled
		d.globalDepth++
	}
	bit, ones := uint32(1)<<(31-t.localDepth), 0
	for _, s := range t.slots {
		if s.arenaRef != 0 && s.keyHash&bit != 0 {
			ones++
		}
	}
	halves := [2]*table{newTable(t.localDepth+1, t.keyCount-ones), newTable(t.localDepth+1, ones)}
	for _, s := range t.slots {
		if s.arenaRef != 0 {
			halves[min(s.keyHash&bit, 1)].put(s)
		}
	}
	span := 1 << (d.globalDepth - t.localDepth)
	first := int(keyHash>>(32-d.globalDepth)) &^ (span - 1)
	for i := range span {
		d.tables[first+i] = halves[2*i/span]
	}
	d.slotCount += int64(len(halves[0].slots) + len(halves[1].slots) - len(t.slots))
}

// resize rebuilds t with the smallest size that fits its keys and one additional key.
func (d *hashIndex) resize(t *table) {
	r := newTable(t.localDepth, t.keyCount+1)
	for _, s := range t.slots {
		if s.arenaRef != 0 {
			r.put(s)
		}
	}
	d.slotCount += int64(len(r.slots) - len(t.slots))
	*t = *r
}

// remove deletes the key in slot i of t. It shifts later keys back instead of leaving a tombstone.
func (d *hashIndex) remove(t *table, i int) {
	d.arena.remove(t.slots[i].arenaRef)
	n := len(t.slots)
	for j := t.nextProbe(i); t.slots[j].arenaRef != 0; j = t.nextProbe(j) {
		// The key at j may move to the gap at i unless its home position is after i.
		if (j-t.probeStart(t.slots[j].keyHash)+n)%n >= (j-i+n)%n {
			t.slots[i] = t.slots[j]
			i = j
		}
	}
	t.slots[i] = slot{}
	t.keyCount--
	if 4*t.keyCount < n && n > tableSizes[0] {
		d.resize(t)
	}
}

// prefetch loads the entries of a table into the CPU cache. These loads are independent, so their
// cache misses overlap, which is faster than missing on each entry during a scan.
func (d *hashIndex) prefetch(t *table) {
	for _, slot := range t.slots {
		if slot.arenaRef == 0 {
			continue // the first block of the arena may have been released
		}
		entry := d.entryAt(slot.arenaRef)
		d.prefetchSink += entry[2] + entry[entryHeaderBytes]
	}
}

// tablesFrom iterates over the tables in hash order, starting with the table that covers the hash
// value cursor. With each table it yields the cursor of the following table, or 1<<32 for the last
// table.
func (d *hashIndex) tablesFrom(cursor uint64) func(yield func(next uint64, t *table) bool) {
	return func(yield func(uint64, *table) bool) {
		for cursor < 1<<32 && len(d.tables) > 0 {
			t := d.tableFor(uint32(cursor))
			size := uint64(1) << (32 - t.localDepth)
			// the initial cursor may point into the middle of a table
			cursor = cursor&^(size-1) + size
			if !yield(cursor, t) {
				return
			}
		}
	}
}

// memoryBytes returns the allocated bytes of the index and its arena.
func (d *hashIndex) memoryBytes() int64 {
	return d.arena.allocatedBytes + d.slotCount*slotBytes + 8*int64(len(d.tables))
}
