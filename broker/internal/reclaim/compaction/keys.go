package compaction

import (
	"bytes"
	"encoding/binary"
	"hash/maphash"

	"felix/wal/record"
)

const (
	slotBytes        = 8
	entryHeaderBytes = 8 + 4
	// maxTableBytes keeps the positions of entries within 32 bits.
	maxTableBytes = 1 << 31
)

// A keyTable maps keys to their latest offsets. It uses linear probing. Unlike a Go map, it has a known size, never
// grows, and contains no pointers for the garbage collector to scan.
type keyTable struct {
	hash    func(key []byte) uint64
	slots   []keySlot
	entries []byte // each a u64 offset, a u32 length and a key
	count   int
}

// A keySlot locates an entry. Its tag is a part of the key's hash, and is 0 only if the slot is free.
type keySlot struct{ tag, position uint32 }

// newKeyTable returns a table of at most maxBytes. It is smaller if that suffices for the given numbers of keys and
// key bytes.
func newKeyTable(maxBytes, keys, keyBytes int64) *keyTable {
	maxBytes = min(maxBytes, maxTableBytes)
	slots := max(min(maxBytes/4/slotBytes, 2*min(keys, maxBytes)), 2)
	seed := maphash.MakeSeed()
	return &keyTable{
		hash:    func(key []byte) uint64 { return maphash.Bytes(seed, key) },
		slots:   make([]keySlot, slots),
		entries: make([]byte, 0, max(min(maxBytes-slots*slotBytes, keyBytes+slots*entryHeaderBytes), 0)),
	}
}

// find returns the slot of key, or the free slot in which it belongs, and the key's tag.
func (t *keyTable) find(key []byte) (*keySlot, uint32) {
	hash := t.hash(key)
	tag := uint32(hash) | 1
	for i := int(hash >> 32 * uint64(len(t.slots)) >> 32); ; i++ {
		if i == len(t.slots) {
			i = 0
		}
		slot := &t.slots[i]
		if slot.tag == 0 || slot.tag == tag && bytes.Equal(t.keyAt(slot.position), key) {
			return slot, tag
		}
	}
}

func (t *keyTable) keyAt(position uint32) []byte {
	entry := t.entries[position:]
	return entry[entryHeaderBytes:][:binary.LittleEndian.Uint32(entry[8:])]
}

// put sets the offset of key, or returns false if the table is full. An empty table accepts a key of any size.
func (t *keyTable) put(key []byte, offset record.Offset) bool {
	slot, tag := t.find(key)
	if slot.tag != 0 {
		binary.LittleEndian.PutUint64(t.entries[slot.position:], uint64(offset))
		return true
	}
	isFull := t.count >= len(t.slots)*3/4 || len(t.entries)+entryHeaderBytes+len(key) > cap(t.entries)
	if isFull && t.count > 0 {
		return false
	}
	*slot = keySlot{tag, uint32(len(t.entries))}
	t.entries = binary.LittleEndian.AppendUint64(t.entries, uint64(offset))
	t.entries = binary.LittleEndian.AppendUint32(t.entries, uint32(len(key)))
	t.entries = append(t.entries, key...)
	t.count++
	return true
}

// supersedes reports whether the table, which may be nil, has a later offset for key. A nil key means no key.
func (t *keyTable) supersedes(key []byte, offset record.Offset) bool {
	if t == nil || key == nil {
		return false
	}
	slot, _ := t.find(key)
	return slot.tag != 0 && record.Offset(binary.LittleEndian.Uint64(t.entries[slot.position:])) > offset
}

func (t *keyTable) clear() {
	clear(t.slots)
	t.entries = t.entries[:0]
	t.count = 0
}
