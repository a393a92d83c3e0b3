package cache

import (
	"encoding/binary"
	"errors"
	"math"

	"felix/wal/record"
)

// Partitions is the number of partitions in a store's snapshot. Each partition covers one range of
// tags. The number is part of the on-disk format.
const Parts = 120

const partVersion = 1

func partOf(tag uint32) int { return int(uint64(tag) * Parts >> 32) }

// PartitionOf returns the snapshot partition of the key that c changes.
func (s *Store) PartOf(c *Change) int { return partOf(s.hash(c.Op == SetSum, c.Key)) }

// AppendPartition appends the committed state of a partition to dst. It appends nothing for an
// empty partition.
//
//	header  u8 format version, u8 1 if the partition is possibly stale
//	entry   uvarint key length, key, u8 flags, uvarint offset, uvarint version,
//	        and either a varint sum, or a uvarint expiry and a uvarint size
func (s *Store) AppendPartition(dst []byte, number int) []byte {
	first := make(map[uint32]*undo) // the oldest uncommitted change of each key, by ref
	for i := len(s.pending) - 1; i >= s.head; i-- {
		if u := &s.pending[i]; partOf(u.tag) == number {
			first[u.ref] = u
		}
	}
	begin, doubtful := len(dst), s.doubtful[number]
	dst = append(dst, partVersion, flag(doubtful, 1))
	head := len(dst)
	for next, t := range s.from(firstOf(number)) {
		for _, slot := range t.slots {
			if slot.ref == 0 || partOf(slot.tag) != number {
				continue
			}
			entry := s.at(slot.ref)
			e := load(entry, slot.due)
			if u := first[slot.ref]; u != nil {
				e = u.old
			}
			if e.flags&isAbsent != 0 || e.flags&isGone != 0 && !doubtful {
				continue
			}
			key := keyOf(entry)
			dst = binary.AppendUvarint(dst, uint64(len(key)))
			dst = append(dst, key...)
			dst = append(dst, e.flags&^isCopied)
			dst = binary.AppendUvarint(dst, uint64(e.at))
			dst = binary.AppendUvarint(dst, uint64(e.version))
			if e.flags&isCounter != 0 {
				dst = binary.AppendVarint(dst, e.sum)
				continue
			}
			dst = binary.AppendUvarint(dst, uint64(e.expires))
			dst = binary.AppendUvarint(dst, uint64(e.size))
		}
		if next >= firstOf(number+1) {
			break
		}
	}
	if len(dst) == head && !doubtful {
		return dst[:begin]
	}
	return dst
}

// firstTagOf returns the lowest tag of a partition.
func firstOf(number int) uint64 { return (uint64(number)<<32 + Parts - 1) / Parts }

var errSnapshot = errors.New("malformed cache snapshot")

// RestorePartition loads a snapshot that AppendPartition encoded. It must be called before any
// change to that partition is applied. If the snapshot is malformed, it returns an error and loads
// nothing.
func (s *Store) RestorePartition(number int, snapshot []byte) error {
	if len(snapshot) == 0 {
		return nil
	}
	if len(snapshot) < 2 || snapshot[0] != partVersion {
		return errSnapshot
	}
	entries := snapshot[2:]
	if !s.parse(entries, number, func(uint32, []byte, state) {}) {
		return errSnapshot
	}
	s.doubtful[number] = snapshot[1] != 0
	s.parse(entries, number, func(tag uint32, key []byte, e state) {
		t, i := s.insert(tag, key)
		s.set(t, i, state{flags: isAbsent}, e)
	})
	return nil
}

// parseEntries calls visit for each entry of a snapshot. It returns false when it reaches a
// malformed entry.
func (s *Store) parse(b []byte, number int, take func(tag uint32, key []byte, e state)) bool {
	bad := false
	uvarint := func() uint64 {
		v, n := binary.Uvarint(b)
		if n <= 0 {
			b, bad = nil, true
			return 0
		}
		b = b[n:]
		return v
	}
	for len(b) > 0 {
		n := uvarint()
		if n >= uint64(len(b)) || n > MaxKeyBytes {
			return false
		}
		key := b[:n]
		e := state{flags: b[n]}
		b = b[n+1:]
		e.at, e.version = record.Offset(uvarint()), record.Offset(uvarint())
		if e.flags&isCounter != 0 {
			sum, n := binary.Varint(b)
			if n <= 0 {
				return false
			}
			e.sum, b = sum, b[n:]
		} else {
			e.expires, e.size = int64(uvarint()), uint32(uvarint())
			// The expiry second must be nonzero and fit into a slot.
			bad = bad || e.expires != 0 && (e.expires < 1000 || e.expires/1000 > math.MaxUint32)
		}
		tag := s.hash(e.flags&isCounter != 0, key)
		if bad || e.flags&^(isCounter|isGone|isDoubtful) != 0 || partOf(tag) != number {
			return false
		}
		take(tag, key, e)
	}
	return true
}

// Lose records that some changes of a partition are unreadable. Every key of the partition,
// including absent keys, is then reported as possibly stale until it is written again. During
// replay, it must be called at the position of the lost changes.
func (s *Store) Lose(number int, _ record.Offset) {
	s.doubtful[number] = true
	for next, t := range s.from(firstOf(number)) {
		for _, slot := range t.slots {
			if slot.ref != 0 && partOf(slot.tag) == number {
				s.at(slot.ref)[2] |= isDoubtful
			}
		}
		if next >= firstOf(number+1) {
			break
		}
	}
}
