package dedup

import (
	"hash/maphash"
	"math/bits"
	"unsafe"

	"felix/wal/record"
)

// An idHash is a 128-bit hash of a message ID. It is never stored or sent, so each process has its own
// random seeds, and a client cannot choose IDs that collide.
type idHash struct{ high, low uint64 }

var idSeeds = [2]maphash.Seed{maphash.MakeSeed(), maphash.MakeSeed()}

func hashID(id []byte) idHash {
	return idHash{maphash.Bytes(idSeeds[0], id), maphash.Bytes(idSeeds[1], id)}
}

// An idIndex maps the hashes of message IDs to offsets. It is a hash table with linear probing. Unlike a
// map, it expires any number of entries in constant time, because an entry below floor counts as removed.
// It is divided into partitions that are resized separately, which keeps each pause of the loop short.
type idIndex struct {
	partitions    [idPartitions]idPartition
	floor         record.Offset
	slotCount     int   // of all partitions
	nextToShrink  uint8 // index into partitions
	prefetchedSum uint64
}

const (
	idPartitions = 256
	// bytesPerID is the memory that is charged for each ID. A slot has 24 bytes, and a partition is between
	// 44 % and 80 % full.
	bytesPerID = 56
	// maxSlotsPerShrink limits the slots that one call of shrink visits, to about a millisecond.
	maxSlotsPerShrink = 256 << 10
)

type idPartition struct {
	slots []idSlot
	used  int // slots that are not empty, including removed entries
}

// An idSlot holds one entry. Its value is idSlotEmpty, idSlotRemoved, or an offset plus idSlotBias.
type idSlot struct {
	hash  idHash
	value uint64
}

const idSlotEmpty, idSlotRemoved, idSlotBias = 0, 1, 2

func (s *idSlot) offset() record.Offset { return record.Offset(s.value - idSlotBias) }

func (s *idSlot) isAtOrAbove(offset record.Offset) bool { return s.value >= uint64(offset)+idSlotBias }

func (x *idIndex) partitionOf(h idHash) *idPartition { return &x.partitions[h.low%idPartitions] }

// home returns the slot at which the search for h starts. It rises with the hash, so that resize
// writes almost sequentially.
func (p *idPartition) home(h idHash) int {
	i, _ := bits.Mul64(h.high, uint64(len(p.slots)))
	return int(i)
}

// find returns the slot that has h, or else the empty slot that ends the search. p must have slots.
func (p *idPartition) find(h idHash) *idSlot {
	for i := p.home(h); ; i++ {
		if i == len(p.slots) {
			i = 0
		}
		if s := &p.slots[i]; s.value == idSlotEmpty || s.hash == h {
			return s
		}
	}
}

// prefetch loads the slots of the messages into the CPU's cache. These loads overlap, whereas the cache
// misses of consecutive calls of insert would not.
func (x *idIndex) prefetch(messages []message) {
	var sum uint64
	for i := range messages {
		h := messages[i].hash
		if p := x.partitionOf(h); len(p.slots) > 0 {
			home := p.home(h)
			sum += p.slots[home].hash.high + p.slots[min(home+2, len(p.slots)-1)].value
		}
	}
	x.prefetchedSum = sum // keeps the compiler from removing the loads
}

// lookup returns the offset of h, if it is at least from.
func (x *idIndex) lookup(h idHash, from record.Offset) (offset record.Offset, found bool) {
	p := x.partitionOf(h)
	if len(p.slots) == 0 {
		return 0, false
	}
	s := p.find(h)
	return s.offset(), s.isAtOrAbove(max(from, x.floor))
}

// insert is like lookup, but maps h to offset if it finds nothing.
func (x *idIndex) insert(h idHash, from, offset record.Offset) (existing record.Offset, found bool) {
	p := x.partitionOf(h)
	if 5*(p.used+1) > 4*len(p.slots) {
		x.resize(p, 1)
	}
	s := p.find(h)
	if s.isAtOrAbove(max(from, x.floor)) {
		return s.offset(), true
	}
	if s.value == idSlotEmpty {
		p.used++
	}
	*s = idSlot{h, uint64(offset) + idSlotBias}
	return 0, false
}

// remove removes h if its offset is at least from.
func (x *idIndex) remove(h idHash, from record.Offset) {
	if _, found := x.lookup(h, from); found {
		x.partitionOf(h).find(h).value = idSlotRemoved
	}
}

// removeFrom removes all entries whose offset is at least from. It visits every slot.
func (x *idIndex) removeFrom(from record.Offset) {
	for i := range x.partitions {
		slots := x.partitions[i].slots
		for j := range slots {
			if slots[j].isAtOrAbove(from) {
				slots[j].value = idSlotRemoved
			}
		}
	}
}

// resize drops the removed entries of p, and sizes it for the remaining entries plus extra.
func (x *idIndex) resize(p *idPartition, extra int) {
	old := p.slots
	p.used = 0
	for i := range old {
		if old[i].isAtOrAbove(x.floor) {
			p.used++
		}
	}
	p.slots = make([]idSlot, (p.used+extra)*9/4)
	x.slotCount += len(p.slots) - len(old)
	for i := range old {
		if old[i].isAtOrAbove(x.floor) {
			*p.find(old[i].hash) = old[i]
		}
	}
}

// shrink resizes some partitions if the index is more than twice as large as count entries require.
func (x *idIndex) shrink(count int) {
	visited := 0
	for range idPartitions {
		if visited >= maxSlotsPerShrink || x.slotBytes() <= 2*bytesPerID*int64(count) {
			return
		}
		p := &x.partitions[x.nextToShrink]
		x.nextToShrink++
		visited += len(p.slots)
		x.resize(p, 0)
	}
}

func (x *idIndex) slotBytes() int64 { return int64(x.slotCount) * int64(unsafe.Sizeof(idSlot{})) }
