package cache

import (
	"encoding/binary"
	"errors"
	"math"

	"felix/wal/record"
)

// Partitions is the number of partitions in a store's snapshot. Each partition covers one range of
// tags. The number is part of the on-disk format.
const Partitions = 120

const snapshotVersion = 1

func partitionOfTag(tag uint32) int { return int(uint64(tag) * Partitions >> 32) }

// PartitionOf returns the snapshot partition of the key that c changes.
func (s *Store) PartitionOf(c *Change) int { return partitionOfTag(s.hash(c.Op == SetSum, c.Key)) }

// AppendPartition appends the committed state of a partition to dst. It appends nothing for an
// empty partition.
//
//	header  u8 format version, u8 1 if the partition is possibly stale
//	entry   uvarint key length, key, u8 flags, uvarint offset, uvarint version,
//	        and either a varint sum, or a uvarint expiry and a uvarint size
func (s *Store) AppendPartition(dst []byte, number int) []byte {
	first := make(map[uint32]*undo) // the oldest uncommitted change of each key, by ref
	for i := len(s.pending) - 1; i >= s.head; i-- {
		if u := &s.pending[i]; partitionOfTag(u.tag) == number {
			first[u.ref] = u
		}
	}
	begin, stale := len(dst), s.stalePartitions[number]
	dst = append(dst, snapshotVersion, flagIf(stale, 1))
	head := len(dst)
	for next, t := range s.tablesFrom(firstTagOf(number)) {
		for _, slot := range t.slots {
			if slot.ref == 0 || partitionOfTag(slot.tag) != number {
				continue
			}
			entry := s.entryAt(slot.ref)
			e := loadMetadata(entry, slot.due)
			if u := first[slot.ref]; u != nil {
				e = u.old
			}
			if e.flags&isAbsent != 0 || e.flags&isDeleted != 0 && !stale {
				continue
			}
			key := keyOf(entry)
			dst = binary.AppendUvarint(dst, uint64(len(key)))
			dst = append(dst, key...)
			dst = append(dst, e.flags&^isRewritten)
			dst = binary.AppendUvarint(dst, uint64(e.offset))
			dst = binary.AppendUvarint(dst, uint64(e.version))
			if e.flags&isCounter != 0 {
				dst = binary.AppendVarint(dst, e.sum)
				continue
			}
			dst = binary.AppendUvarint(dst, uint64(e.expires))
			dst = binary.AppendUvarint(dst, uint64(e.size))
		}
		if next >= firstTagOf(number+1) {
			break
		}
	}
	if len(dst) == head && !stale {
		return dst[:begin]
	}
	return dst
}

// firstTagOf returns the lowest tag of a partition.
func firstTagOf(number int) uint64 { return (uint64(number)<<32 + Partitions - 1) / Partitions }

var errMalformedSnapshot = errors.New("malformed cache snapshot")

// RestorePartition loads a snapshot that AppendPartition encoded. It must be called before any
// change to that partition is applied. If the snapshot is malformed, it returns an error and loads
// nothing.
func (s *Store) RestorePartition(number int, snapshot []byte) error {
	if len(snapshot) == 0 {
		return nil
	}
	if len(snapshot) < 2 || snapshot[0] != snapshotVersion {
		return errMalformedSnapshot
	}
	entries := snapshot[2:]
	if !s.parseEntries(entries, number, func(uint32, []byte, metadata) {}) {
		return errMalformedSnapshot
	}
	s.stalePartitions[number] = snapshot[1] != 0
	s.parseEntries(entries, number, func(tag uint32, key []byte, e metadata) {
		t, i := s.insert(tag, key)
		s.set(t, i, metadata{flags: isAbsent}, e)
	})
	return nil
}

// parseEntries calls visit for each entry of a snapshot. It returns false when it reaches a
// malformed entry.
func (s *Store) parseEntries(b []byte, number int, visit func(tag uint32, key []byte, e metadata)) bool {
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
		e := metadata{flags: b[n]}
		b = b[n+1:]
		e.offset, e.version = record.Offset(uvarint()), record.Offset(uvarint())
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
		if bad || e.flags&^(isCounter|isDeleted|isPossiblyStale) != 0 || partitionOfTag(tag) != number {
			return false
		}
		visit(tag, key, e)
	}
	return true
}

// Lose records that some changes of a partition are unreadable. Every key of the partition,
// including absent keys, is then reported as possibly stale until it is written again. During
// replay, it must be called at the position of the lost changes.
func (s *Store) Lose(number int, _ record.Offset) {
	s.stalePartitions[number] = true
	for next, t := range s.tablesFrom(firstTagOf(number)) {
		for _, slot := range t.slots {
			if slot.ref != 0 && partitionOfTag(slot.tag) == number {
				s.entryAt(slot.ref)[2] |= isPossiblyStale
			}
		}
		if next >= firstTagOf(number+1) {
			break
		}
	}
}
