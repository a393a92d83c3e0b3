package cachestate

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"

	"felix/wal/record"
)

// Partitions is the number of partitions in a store's snapshot. Each partition covers one range of
// hashes. The number is part of the on-disk format.
const Partitions = 120

// snapshotVersion is the version of the snapshots that a store writes and reads.
const snapshotVersion = 2

func partitionOfHash(keyHash uint32) int { return int(uint64(keyHash) * Partitions >> 32) }

// PartitionOf returns the snapshot partition of the key that c changes.
func (s *Store) PartitionOf(c *Change) int {
	return partitionOfHash(s.hash(c.Op.IsForCounter(), c.Key))
}

// AppendPartition appends the committed state of a partition to dst. It appends nothing for an
// empty partition.
//
//	header  u8 format version, u8 1 if the partition is possibly stale
//	entry   uvarint key length, key, u8 flags, uvarint offset, uvarint version,
//	        uvarint expiry, and either a varint sum or a uvarint size
func (s *Store) AppendPartition(dst []byte, number int) []byte {
	first := make(map[uint32]*undoRecord) // the oldest uncommitted change of each key, by ref
	for i := len(s.undoLog) - 1; i >= s.firstUncommitted; i-- {
		if u := &s.undoLog[i]; partitionOfHash(u.keyHash) == number {
			first[u.arenaRef] = u
		}
	}
	begin, stale := len(dst), s.stalePartitions[number]
	dst = append(dst, snapshotVersion, flagIf(stale, 1))
	head := len(dst)
	for next, t := range s.tablesFrom(firstHashOfPartition(number)) {
		for _, slot := range t.slots {
			if slot.arenaRef == 0 || partitionOfHash(slot.keyHash) != number {
				continue
			}
			entry := s.entryAt(slot.arenaRef)
			e := decodeMetadata(entry, slot.expiresSeconds)
			if u := first[slot.arenaRef]; u != nil {
				e = u.old
			}
			if e.flags&flagAbsent != 0 || e.flags&flagDeleted != 0 && !stale {
				continue
			}
			key := keyOf(entry)
			dst = binary.AppendUvarint(dst, uint64(len(key)))
			dst = append(dst, key...)
			dst = append(dst, e.flags&^flagRewritten)
			dst = binary.AppendUvarint(dst, uint64(e.offset))
			dst = binary.AppendUvarint(dst, uint64(e.version))
			dst = binary.AppendUvarint(dst, uint64(e.expiresMillis))
			if e.flags&flagCounter != 0 {
				dst = binary.AppendVarint(dst, e.counter)
				continue
			}
			dst = binary.AppendUvarint(dst, uint64(e.valueBytes))
		}
		if next >= firstHashOfPartition(number+1) {
			break
		}
	}
	if len(dst) == head && !stale {
		return dst[:begin]
	}
	return dst
}

// firstHashOfPartition returns the lowest hash of a partition.
func firstHashOfPartition(number int) uint64 {
	return (uint64(number)<<32 + Partitions - 1) / Partitions
}

var errMalformedSnapshot = errors.New("malformed cache snapshot")

// RestorePartition loads a snapshot that AppendPartition encoded. It must be called before any
// change to that partition is applied. If the snapshot is malformed, it returns an error and loads
// nothing. The error for another version wraps record.ErrUnknownFormat.
func (s *Store) RestorePartition(number int, snapshot []byte) error {
	if len(snapshot) == 0 {
		return nil
	}
	if snapshot[0] != snapshotVersion {
		return fmt.Errorf("%w of a cache snapshot: version %d", record.ErrUnknownFormat, snapshot[0])
	}
	if len(snapshot) < 2 {
		return errMalformedSnapshot
	}
	if !s.parseEntries(snapshot, number, func(uint32, []byte, entryMetadata) {}) {
		return errMalformedSnapshot
	}
	s.stalePartitions[number] = snapshot[1] != 0
	s.parseEntries(snapshot, number, func(keyHash uint32, key []byte, e entryMetadata) {
		t, i := s.insert(keyHash, key)
		s.setMetadata(t, i, entryMetadata{flags: flagAbsent}, e)
	})
	return nil
}

// parseEntries calls visit for each entry of a snapshot. It returns false when it reaches a
// malformed entry.
func (s *Store) parseEntries(snapshot []byte, number int, visit func(keyHash uint32, key []byte, e entryMetadata)) bool {
	b := snapshot[2:]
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
		e := entryMetadata{flags: b[n]}
		b = b[n+1:]
		e.offset, e.version = record.Offset(uvarint()), record.Offset(uvarint())
		e.expiresMillis = int64(uvarint())
		// The expiry second must be nonzero and fit into a slot.
		bad = bad || e.expiresMillis != 0 && (e.expiresMillis < 1000 || e.expiresMillis/1000 > math.MaxUint32)
		if e.flags&flagCounter != 0 {
			sum, n := binary.Varint(b)
			if n <= 0 {
				return false
			}
			e.counter, b = sum, b[n:]
		} else {
			e.valueBytes = uint32(uvarint())
		}
		keyHash := s.hash(e.flags&flagCounter != 0, key)
		if bad || e.flags&^(flagCounter|flagDeleted|flagPossiblyStale) != 0 || partitionOfHash(keyHash) != number {
			return false
		}
		visit(keyHash, key, e)
	}
	return true
}

// MarkPartitionStale records that some changes of a partition are unreadable. Every key of the partition,
// including absent keys, is then reported as possibly stale until it is written again. During
// replay, it must be called at the position of the lost changes.
func (s *Store) MarkPartitionStale(number int, _ record.Offset) {
	s.stalePartitions[number] = true
	for next, t := range s.tablesFrom(firstHashOfPartition(number)) {
		for _, slot := range t.slots {
			if slot.arenaRef != 0 && partitionOfHash(slot.keyHash) == number {
				s.entryAt(slot.arenaRef)[2] |= flagPossiblyStale
			}
		}
		if next >= firstHashOfPartition(number+1) {
			break
		}
	}
}
