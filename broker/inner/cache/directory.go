package cache

import (
	"math"
	"math/bits"
)

// A directory is an extendible hash index over the arena. The leading bits of a key's tag (its
// hash) select a table, and a full table splits without affecting other tables. A put therefore
// copies at most one 6 KiB table, and occasionally the list of tables, which has 8 bytes per 300
// keys.
type directory struct {
	arena
	seeds  [2]uint64
	depth  uint8    // number of leading tag bits that index tables
	tables []*table // each table appears 1<<(depth-table.depth) times
	slots  int64    // total number of slots

	prefetchSink byte // keeps the compiler from removing the loads in prefetch
}

// A table is a hash table with linear probing. It is at most 7/8 full.
type table struct {
	slots          []slot
	n              int
	depth          uint8  // number of leading tag bits that all keys in the table share
	earliestExpiry uint32 // lower bound on the keys' expiry, in Unix seconds
}

// A slot refers to one arena entry.
type slot struct {
	tag uint32 // hash of the key
	ref uint32 // the arena entry, or 0 if the slot is empty
	due uint32 // expiry in Unix seconds; 0 means never
}

// tableSizes lists the slot counts through which a table grows. They match the size classes of the
// Go allocator. A full table of the largest size splits.
var tableSizes = [...]int{8, 16, 32, 64, 128, 256, 341, 405, 512}

const (
	slotBytes    = 12
	neverExpires = math.MaxUint32 // the earliest expiry of a table without expiring keys
)

func (t *table) full() bool { return 8*(t.n+1) > 7*len(t.slots) }

func newTable(depth uint8, keys int) *table {
	size := tableSizes[len(tableSizes)-1]
	for _, s := range tableSizes {
		if 8*(keys+1) <= 7*s {
			size = s
			break
		}
	}
	return &table{slots: make([]slot, size), depth: depth, earliestExpiry: neverExpires}
}

// home returns the index at which probing for a tag starts.
func (t *table) home(tag uint32) int { return int(uint64(tag<<t.depth) * uint64(len(t.slots)) >> 32) }

func (t *table) next(i int) int {
	i++
	if i == len(t.slots) {
		return 0
	}
	return i
}

func (t *table) put(s slot) int {
	i := t.home(s.tag)
	for t.slots[i].ref != 0 {
		i = t.next(i)
	}
	t.slots[i] = s
	t.n++
	t.trackExpiry(s.due)
	return i
}

// trackExpiry lowers the table's earliest expiry to due, unless due is 0.
func (t *table) trackExpiry(due uint32) {
	if due != 0 {
		t.earliestExpiry = min(t.earliestExpiry, due)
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

// hash returns the tag of a key. Counters and values with the same key have different tags. A
// client that does not know the seed cannot construct collisions.
func (d *directory) hash(counter bool, key []byte) uint32 {
	mix := func(a, b uint64) uint64 {
		hi, lo := bits.Mul64(a^d.seeds[1], b)
		return hi ^ lo
	}
	h := d.seeds[0] ^ uint64(len(key))<<1
	if counter {
		h ^= 1
	}
	for ; len(key) > 16; key = key[16:] {
		h = mix(le.Uint64(key), le.Uint64(key[8:])^h)
	}
	var tail [16]byte
	copy(tail[:], key)
	h = mix(le.Uint64(tail[:]), le.Uint64(tail[8:])^h)
	return uint32(mix(h, d.seeds[0]) >> 32)
}

func (d *directory) table(tag uint32) *table { return d.tables[tag>>(32-d.depth)] }

// find returns the table and the slot index of a key. The table is nil if the directory is empty.
func (d *directory) find(tag uint32, counter bool, key []byte) (t *table, i int, found bool) {
	if len(d.tables) == 0 {
		return nil, 0, false
	}
	t = d.table(tag)
	for i = t.home(tag); t.slots[i].ref != 0; i = t.next(i) {
		if t.slots[i].tag != tag {
			continue
		}
		entry := d.entryAt(t.slots[i].ref)
		if (entry[2]&isCounter != 0) == counter && string(keyOf(entry)) == string(key) {
			return t, i, true
		}
	}
	return t, i, false
}

// slotOf returns the table and the slot index that refer to an existing entry.
func (d *directory) slotOf(tag, ref uint32) (t *table, i int) {
	t = d.table(tag)
	for i = t.home(tag); t.slots[i].ref != ref; i = t.next(i) {
		if t.slots[i].ref == 0 {
			panic("BUG: cache: an entry has no slot")
		}
	}
	return t, i
}

// insert adds a key that does not exist yet. The caller must write its metadata.
func (d *directory) insert(tag uint32, key []byte) (t *table, i int) {
	if len(d.tables) == 0 {
		d.tables = []*table{newTable(0, 0)}
		d.slots = int64(tableSizes[0])
	}
	for t = d.table(tag); t.full(); t = d.table(tag) {
		d.grow(t, tag)
	}
	return t, t.put(slot{tag: tag, ref: d.add(key)})
}

// grow enlarges or splits t, which is the full table for tag.
func (d *directory) grow(t *table, tag uint32) {
	if len(t.slots) < tableSizes[len(tableSizes)-1] {
		d.resize(t)
		return
	}
	if t.depth == d.depth {
		doubled := make([]*table, 2*len(d.tables))
		for i, t := range d.tables {
			doubled[2*i], doubled[2*i+1] = t, t
		}
		d.tables = doubled
		d.depth++
	}
	bit, ones := uint32(1)<<(31-t.depth), 0
	for _, s := range t.slots {
		if s.ref != 0 && s.tag&bit != 0 {
			ones++
		}
	}
	halves := [2]*table{newTable(t.depth+1, t.n-ones), newTable(t.depth+1, ones)}
	for _, s := range t.slots {
		if s.ref != 0 {
			halves[min(s.tag&bit, 1)].put(s)
		}
	}
	span := 1 << (d.depth - t.depth)
	first := int(tag>>(32-d.depth)) &^ (span - 1)
	for i := range span {
		d.tables[first+i] = halves[2*i/span]
	}
	d.slots += int64(len(halves[0].slots) + len(halves[1].slots) - len(t.slots))
}

// resize rebuilds t with the smallest size that fits its keys and one additional key.
func (d *directory) resize(t *table) {
	r := newTable(t.depth, t.n+1)
	for _, s := range t.slots {
		if s.ref != 0 {
			r.put(s)
		}
	}
	d.slots += int64(len(r.slots) - len(t.slots))
	*t = *r
}

// remove deletes the key in slot i of t. It shifts later keys back instead of leaving a tombstone.
func (d *directory) remove(t *table, i int) {
	d.arena.remove(t.slots[i].ref)
	n := len(t.slots)
	for j := t.next(i); t.slots[j].ref != 0; j = t.next(j) {
		// The key at j may move to the gap at i unless its home position is after i.
		if (j-t.home(t.slots[j].tag)+n)%n >= (j-i+n)%n {
			t.slots[i] = t.slots[j]
			i = j
		}
	}
	t.slots[i] = slot{}
	t.n--
	if 4*t.n < n && n > tableSizes[0] {
		d.resize(t)
	}
}

// prefetch loads the entries of a table into the CPU cache. These loads are independent, so their
// cache misses overlap, which is faster than missing on each entry during a scan.
func (d *directory) prefetch(t *table) {
	for _, slot := range t.slots {
		// an empty slot reads the start of the arena, which is harmless
		entry := d.entryAt(slot.ref)
		d.prefetchSink += entry[2] + entry[entryHeaderBytes]
	}
}

// tablesFrom iterates over the tables in tag order, starting with the table that contains the tag
// cursor. It yields each table once, with the first tag of the following table, which is 1<<32
// after the last table.
func (d *directory) tablesFrom(cursor uint64) func(yield func(next uint64, t *table) bool) {
	return func(yield func(uint64, *table) bool) {
		for cursor < 1<<32 && len(d.tables) > 0 {
			t := d.table(uint32(cursor))
			size := uint64(1) << (32 - t.depth)
			// the initial cursor may point into the middle of a table
			cursor = cursor&^(size-1) + size
			if !yield(cursor, t) {
				return
			}
		}
	}
}

// memory returns the allocated bytes of the directory and its arena.
func (d *directory) memory() int64 { return d.arena.bytes + d.slots*slotBytes + 8*int64(len(d.tables)) }
