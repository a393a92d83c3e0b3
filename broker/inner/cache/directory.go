package cache

import (
	"math"
	"math/bits"
)

// A directory finds keys in the arena by extendible hashing: the first bits of a key's tag choose its table, and a full
// table splits alone. So the longest that a put waits is for one table, of 6 KiB, and at a doubling of the list of
// tables for 8 bytes per 300 keys.
type directory struct {
	arena
	seeds  [2]uint64
	depth  uint8    // bits of a tag that the list uses
	tables []*table // by these bits; a table is there 1<<(depth-table.depth) times
	slots  int64    // of all tables

	fetched byte // see fetch: without a use of what it reads, it would read nothing
}

// A table is a hash table with linear probing, at most 7/8 full.
type table struct {
	slots   []slot
	n       int
	depth   uint8  // first bits of the tag that all its keys share
	soonest uint32 // no key of it expires before this second
}

type slot struct {
	tag uint32 // hash of the key
	ref uint32 // 0: the slot is empty
	due uint32 // second in which the value expires; 0 is never
}

// tableSizes are chosen so that the memory allocator adds next to nothing. A full table of the last size splits.
var tableSizes = [...]int{8, 16, 32, 64, 128, 256, 341, 405, 512}

const (
	slotBytes = 12
	never     = math.MaxUint32 // table.soonest when nothing expires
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
	return &table{slots: make([]slot, size), depth: depth, soonest: never}
}

// home is the slot where the search for a tag begins.
func (t *table) home(tag uint32) int { return int(uint64(tag<<t.depth) * uint64(len(t.slots)) >> 32) }

func (t *table) next(i int) int {
	if i++; i == len(t.slots) {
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
	t.expires(s.due)
	return i
}

// expires notes a key that expires in a second; 0 is never.
func (t *table) expires(due uint32) {
	if due != 0 {
		t.soonest = min(t.soonest, due)
	}
}

// seedsOf spreads a seed over the bits of two (splitmix64), since hash needs many of them set.
func seedsOf(seed uint64) (seeds [2]uint64) {
	for i := range seeds {
		seed += 0x9E3779B97F4A7C15
		x := (seed ^ seed>>30) * 0xBF58476D1CE4E5B9
		x = (x ^ x>>27) * 0x94D049BB133111EB
		seeds[i] = x ^ x>>31
	}
	return seeds
}

// hash returns the tag of a key. Nobody who does not know the seed can choose keys that share one.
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

// find returns where a key is: its table, nil before the first key, and its slot there.
func (d *directory) find(tag uint32, counter bool, key []byte) (t *table, i int, found bool) {
	if len(d.tables) == 0 {
		return nil, 0, false
	}
	t = d.table(tag)
	for i = t.home(tag); t.slots[i].ref != 0; i = t.next(i) {
		if t.slots[i].tag != tag {
			continue
		}
		if entry := d.at(t.slots[i].ref); entry[2]&isCounter != 0 == counter && string(keyOf(entry)) == string(key) {
			return t, i, true
		}
	}
	return t, i, false
}

// slotOf returns the slot of an entry.
func (d *directory) slotOf(tag, ref uint32) (t *table, i int) {
	t = d.table(tag)
	for i = t.home(tag); t.slots[i].ref != ref; i = t.next(i) {
		if t.slots[i].ref == 0 {
			panic("BUG: keyed: an entry has no slot")
		}
	}
	return t, i
}

// insert adds a key that is not there, with a state that is saved by the caller.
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

// grow makes room in the table of a tag.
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
	places := 1 << (d.depth - t.depth)
	first := int(tag>>(32-d.depth)) &^ (places - 1)
	for i := range places {
		d.tables[first+i] = halves[2*i/places]
	}
	d.slots += int64(len(halves[0].slots) + len(halves[1].slots) - len(t.slots))
}

// resize gives a table the size that fits its keys and one more.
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

// remove takes a key out.
func (d *directory) remove(t *table, i int) {
	d.arena.remove(t.slots[i].ref)
	n := len(t.slots)
	for j := t.next(i); t.slots[j].ref != 0; j = t.next(j) {
		// The key at j may fill the gap at i unless its search begins behind i.
		if (j-t.home(t.slots[j].tag)+n)%n >= (j-i+n)%n {
			t.slots[i] = t.slots[j]
			i = j
		}
	}
	t.slots[i] = slot{}
	if t.n--; 4*t.n < n && n > tableSizes[0] {
		d.resize(t)
	}
}

// fetch has the keys of a table come from memory side by side. Those who look at one after the other wait for each.
func (d *directory) fetch(t *table) {
	for _, slot := range t.slots {
		entry := d.at(slot.ref) // of an empty slot the first one there is
		d.fetched += entry[2] + entry[entryHead]
	}
}

// from returns the tables from a place among all tags on, each once, with where the next one begins: 1<<32 behind the
// last.
func (d *directory) from(place uint64) func(yield func(next uint64, t *table) bool) {
	return func(yield func(uint64, *table) bool) {
		for place < 1<<32 && len(d.tables) > 0 {
			t := d.table(uint32(place))
			size := uint64(1) << (32 - t.depth)
			place = place&^(size-1) + size // the first place may be within a table
			if !yield(place, t) {
				return
			}
		}
	}
}

// bytes is the memory of the directory.
func (d *directory) memory() int64 { return d.arena.bytes + d.slots*slotBytes + 8*int64(len(d.tables)) }
