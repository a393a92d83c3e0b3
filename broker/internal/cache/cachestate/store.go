package cachestate

import (
	"bytes"

	"felix/wal/record"
)

// A Store is the key-value state machine of one changelog. It belongs to the event loop that owns
// the changelog.
type Store struct {
	// OnCommitted, if not nil, is called in order for every committed change, except for rewrites
	// by a rewrite. The change and its slices are valid only during the call, which must not
	// modify the store.
	OnCommitted func(*Change)
	// OnEvicted is called when a memory-only store loses a value to eviction. The value then counts
	// as expired.
	OnEvicted func()

	hashIndex
	values            *ValueCache
	indexInValueCache uint32 // index of the store in values.stores
	memoryOnly        bool   // values are not on disk, so an evicted value expires

	committedOffset  record.Offset
	undoLog          []undoRecord // undoLog[firstUncommitted:] covers the uncommitted changes, oldest first
	firstUncommitted int

	counts Counts

	stalePartitions [Partitions]bool // set for partitions that have lost changes
}

// An undoRecord records an uncommitted change and the metadata that it replaced.
type undoRecord struct {
	offset            record.Offset
	keyHash, arenaRef uint32
	valueRef          uint32 // the new value, which is pinned in memory until the commit
	updated           entryMetadata
	old               entryMetadata
}

// Counts summarizes the contents of a store.
type Counts struct {
	Values       int   `json:"values"`
	Counters     int   `json:"counters"`
	ExpiringKeys int   `json:"expiring"` // values and counters that have an expiry
	Bytes        int64 `json:"bytes"`    // approximate size of a fully rewritten changelog
}

// New returns an empty store. seed must be random and must stay the same for the life of the
// changelog. values is the value cache that all stores of the tenant on this core share. A memory-only store has
// no changelog on disk, so it loses the values that are evicted from that cache.
func New(seed uint64, values *ValueCache, memoryOnly bool) *Store {
	s := &Store{hashIndex: hashIndex{hashSeeds: expandSeed(seed)}, values: values, memoryOnly: memoryOnly}
	values.register(s)
	return s
}

// Close releases the store's memory. The store must not be used afterwards.
func (s *Store) Close() {
	if s.values == nil {
		return // already closed
	}
	for _, u := range s.undoLog[s.firstUncommitted:] {
		s.unpinValue(u.valueRef)
	}
	s.values.unregister(s)
	*s = Store{}
}

// Counts returns the store's totals, including uncommitted changes.
func (s *Store) Counts() Counts { return s.counts }

// KeyMemoryBytes returns the bytes that the keys and their metadata use. Unlike values, keys are never
// evicted.
func (s *Store) KeyMemoryBytes() int64 {
	return s.memoryBytes() + s.UndoBytes()
}

// UndoBytes returns the part of KeyMemoryBytes that Shrink frees once all changes are committed.
func (s *Store) UndoBytes() int64 { return int64(cap(s.undoLog)) * undoRecordBytes }

// NewKeyBytes returns the approximate memory that a new key of the given length adds.
func NewKeyBytes(keyBytes int) int64 { return int64(entryBytes(keyBytes)) + 2*slotBytes }

// Shrink frees the undo records that earlier bursts have left unused, and the index if it is empty.
func (s *Store) Shrink() {
	if pending := s.undoLog[s.firstUncommitted:]; cap(s.undoLog) > 4*len(pending) {
		s.undoLog = append([]undoRecord(nil), pending...)
		s.firstUncommitted = 0
	}
	if s.liveBytes == 0 {
		s.hashIndex = hashIndex{hashSeeds: s.hashSeeds}
	}
}

// undoRecordBytes is the approximate size of an undo.
const undoRecordBytes = 128

// MaxKeyMemoryBytes (14 GiB) is the most memory that a store's keys and metadata can use. The limit
// follows from the 32-bit arena references.
const MaxKeyMemoryBytes = blockBytes << 16 * 7 / 8

// Apply applies the encoded change at the given changelog offset and records how to undo it. A
// malformed change marks all keys as possibly stale. deletesData reports that the change deletes or
// overwrites a value or counter.
func (s *Store) Apply(offset record.Offset, b []byte) (deletesData bool) {
	var c Change
	if !c.Parse(offset, b) {
		for i := range Partitions { // the affected key is unknown
			s.MarkPartitionStale(i, offset)
		}
		return false
	}
	counter := c.Op.IsForCounter()
	keyHash := s.hash(counter, c.Key)
	updated := entryMetadata{offset: offset, version: c.Version,
		flags: flagIf(counter, flagCounter) | flagIf(c.IsRewritten, flagRewritten) |
			flagIf(c.PossiblyStale, flagPossiblyStale) | flagIf(c.Op.isDelete(), flagDeleted)}
	u := undoRecord{offset: offset, keyHash: keyHash, old: entryMetadata{flags: flagAbsent}}
	switch {
	case c.Op == SetCounter:
		updated.counter, updated.expiresMillis = c.Counter, c.ExpiresMillis
	case c.Op == Put:
		updated.valueBytes, updated.expiresMillis = uint32(len(c.Value)), c.ExpiresMillis
		if !c.IsRewritten && len(c.Value) > 0 {
			// Add the value before looking up the key, because eviction may modify other entries.
			u.valueRef = s.values.add(s.indexInValueCache, keyHash, c.Value)
			s.values.blocks[u.valueRef>>16].pinCount++
			updated.valueRef = u.valueRef
		}
	}
	t, i, found := s.find(keyHash, counter, c.Key)
	if found {
		u.old = decodeMetadata(s.entryAt(t.slots[i].arenaRef), t.slots[i].expiresSeconds)
		if c.IsRewritten {
			updated.valueRef = u.old.valueRef
		}
	} else {
		t, i = s.insert(keyHash, c.Key)
	}
	u.arenaRef, u.updated = t.slots[i].arenaRef, updated
	s.setMetadata(t, i, u.old, updated)
	s.undoLog = append(s.undoLog, u)
	s.defragment()
	return c.Op.isDelete() || found && !c.IsRewritten
}

// HasUncommittedChanges reports whether Rollback could undo a change.
func (s *Store) HasUncommittedChanges() bool { return s.firstUncommitted < len(s.undoLog) }

func flagIf(set bool, bit uint8) uint8 {
	if set {
		return bit
	}
	return 0
}

// setMetadata replaces the metadata of the key in slot i of t and updates the counts.
func (s *Store) setMetadata(t *table, i int, old, updated entryMetadata) {
	slot := &t.slots[i]
	entry := s.entryAt(slot.arenaRef)
	slot.expiresSeconds = updated.encode(entry)
	t.trackExpiry(slot.expiresSeconds)
	s.adjustEntryTotals(old, len(keyOf(entry)), -1)
	s.adjustEntryTotals(updated, len(keyOf(entry)), 1)
}

// logOverheadBytes is the approximate size of a change in the log, excluding its key and value.
const logOverheadBytes = 24

// adjustEntryTotals adjusts the totals for adding (n is 1) or removing (n is -1) an entry.
func (s *Store) adjustEntryTotals(e entryMetadata, keyBytes, n int) {
	switch {
	case e.flags&(flagAbsent|flagDeleted) != 0:
		return
	case e.flags&flagCounter != 0:
		s.counts.Counters += n
	default:
		s.counts.Values += n
		s.counts.Bytes += int64(n) * (int64(keyBytes) + int64(e.valueBytes) + logOverheadBytes)
	}
	if e.expiresMillis != 0 {
		s.counts.ExpiringKeys += n
	}
}

// removeKey removes the key in slot i of t and updates the counts.
func (s *Store) removeKey(t *table, i int, old entryMetadata) {
	s.adjustEntryTotals(old, len(keyOf(s.entryAt(t.slots[i].arenaRef))), -1)
	s.remove(t, i)
}

func (s *Store) unpinValue(valueRef uint32) {
	if valueRef != 0 {
		s.values.blocks[valueRef>>16].pinCount--
	}
}

// Commit marks the changes below the changelog offset upTo as durable. It calls OnCommitted for
// them and removes the keys that they deleted.
func (s *Store) Commit(upTo record.Offset) {
	s.committedOffset = max(s.committedOffset, upTo)
	for ; s.firstUncommitted < len(s.undoLog) && s.undoLog[s.firstUncommitted].offset < upTo; s.firstUncommitted++ {
		u := &s.undoLog[s.firstUncommitted]
		if s.OnCommitted != nil && u.updated.flags&flagRewritten == 0 {
			s.OnCommitted(s.changeOf(u))
		}
		s.unpinValue(u.valueRef)
		if u.updated.flags&flagDeleted == 0 || s.stalePartitions[partitionOfHash(u.keyHash)] {
			continue
		}
		t, i := s.slotOf(u.keyHash, u.arenaRef)
		// otherwise a later change has written the key again
		if e := decodeMetadata(s.entryAt(u.arenaRef), 0); e.offset == u.offset {
			s.removeKey(t, i, e)
		}
	}
	if s.firstUncommitted == len(s.undoLog) {
		s.undoLog = s.undoLog[:0]
		s.firstUncommitted = 0
	} else if s.firstUncommitted > len(s.undoLog)/2 {
		n := copy(s.undoLog, s.undoLog[s.firstUncommitted:])
		s.undoLog = s.undoLog[:n]
		s.firstUncommitted = 0
	}
}

// changeOf reconstructs the uncommitted change for which u was recorded.
func (s *Store) changeOf(u *undoRecord) *Change {
	c := &Change{
		Offset: u.offset, Op: Put, Key: keyOf(s.entryAt(u.arenaRef)),
		Version: u.updated.version, ExpiresMillis: u.updated.expiresMillis, Counter: u.updated.counter,
	}
	switch {
	case u.updated.flags&flagDeleted != 0:
		c.Op = deleteOpFor(u.updated.flags)
	case u.updated.flags&flagCounter != 0:
		c.Op = SetCounter
	case u.valueRef != 0:
		c.Value = s.values.get(u.valueRef)
	}
	return c
}

// deleteOpFor returns the Op that deletes an entry with the given flags.
func deleteOpFor(flags uint8) Op {
	if flags&flagCounter != 0 {
		return DeleteCounter
	}
	return Delete
}

// Rollback undoes the uncommitted changes at or after the given changelog offset, newest first.
func (s *Store) Rollback(from record.Offset) {
	for n := len(s.undoLog); n > s.firstUncommitted && s.undoLog[n-1].offset >= from; n-- {
		u := &s.undoLog[n-1]
		s.unpinValue(u.valueRef)
		t, i := s.slotOf(u.keyHash, u.arenaRef)
		if u.old.flags&flagAbsent != 0 {
			s.removeKey(t, i, u.updated)
		} else {
			if u.old.offset < s.committedOffset || u.old.flags&flagRewritten != 0 {
				u.old.valueRef = 0 // the old value was not pinned and may have been evicted
			}
			s.setMetadata(t, i, u.updated, u.old)
		}
		s.undoLog = s.undoLog[:n-1]
	}
}

// An Entry is the result of looking up a key.
type Entry struct {
	Found         bool          // the key has an unexpired value or counter
	PossiblyStale bool          // changes to the key may have been lost, so the entry is unreliable
	Offset        record.Offset // changelog offset of the value, or of an uncommitted delete
	Version       record.Offset
	ExpiresMillis int64 // Unix milliseconds; 0 means never
	ValueBytes    int
	Counter       int64 // the value of a counter

	// RequiredCommitOffset is the offset up to which the changelog must be committed before a client may see
	// this entry. It is 0 if the entry is committed.
	RequiredCommitOffset record.Offset

	valueRef uint32
}

// IsCommitted reports whether the change at the given offset is committed.
func (s *Store) IsCommitted(offset record.Offset) bool { return offset < s.committedOffset }

// Lookup returns the entry of a key: its counter if counter is true, and otherwise its value. now
// is the current time in Unix milliseconds.
func (s *Store) Lookup(counter bool, key []byte, now int64) Entry {
	keyHash := s.hash(counter, key)
	t, i, found := s.find(keyHash, counter, key)
	if !found {
		return Entry{PossiblyStale: s.stalePartitions[partitionOfHash(keyHash)]}
	}
	return s.entryForSlot(t.slots[i], now)
}

func (s *Store) entryForSlot(slot slot, now int64) Entry {
	e := decodeMetadata(s.entryAt(slot.arenaRef), slot.expiresSeconds)
	found := Entry{
		Found:         e.flags&flagDeleted == 0 && (e.expiresMillis == 0 || e.expiresMillis > now),
		PossiblyStale: e.flags&flagPossiblyStale != 0,
		Offset:        e.offset, Version: e.version, ExpiresMillis: e.expiresMillis,
		ValueBytes: int(e.valueBytes), Counter: e.counter, valueRef: e.valueRef,
	}
	// a rewrite copies only committed values
	if e.offset >= s.committedOffset && e.flags&flagRewritten == 0 {
		found.RequiredCommitOffset = e.offset + 1
	}
	return found
}

// Value returns the value of an entry that was just looked up. ok is false if the value is not in
// memory and must be read from the changelog. The slice is valid until the store changes.
func (s *Store) Value(e *Entry) (value []byte, ok bool) {
	if e.valueRef == 0 {
		return nil, e.ValueBytes == 0
	}
	return s.values.get(e.valueRef), true
}

// CacheValue keeps in memory a value that the caller has read from the given changelog offset. It
// does nothing if the key has changed since.
func (s *Store) CacheValue(key []byte, offset record.Offset, value []byte) {
	keyHash := s.hash(false, key)
	t, i, found := s.find(keyHash, false, key)
	if !found || len(value) == 0 {
		return
	}
	if e := s.entryForSlot(t.slots[i], 0); e.Offset == offset && e.valueRef == 0 && e.ValueBytes == len(value) {
		valueRef := s.values.add(s.indexInValueCache, keyHash, value)
		littleEndian.PutUint32(s.entryAt(t.slots[i].arenaRef)[22:], valueRef)
	}
}

// evict is called when the ValueCache frees the block of a value. A value that has been read gets a
// second chance: it moves to the newest block if that block is less than half full.
func (s *Store) evict(keyHash, valueRef uint32, value []byte, read bool) {
	if len(s.tables) == 0 {
		return
	}
	t := s.tableFor(keyHash)
	for i := t.probeStart(keyHash); t.slots[i].arenaRef != 0; i = t.nextProbe(i) {
		slot := &t.slots[i]
		entry := s.entryAt(slot.arenaRef)
		if slot.keyHash != keyHash || entry[2]&flagCounter != 0 || littleEndian.Uint32(entry[22:]) != valueRef {
			continue
		}
		moved := uint32(0)
		if read && s.values.fitsInCurrentBlock(valueHeaderBytes+len(value)+3, 2) {
			moved = s.values.add(s.indexInValueCache, keyHash, value)
		} else if s.memoryOnly {
			e := decodeMetadata(entry, slot.expiresSeconds)
			expired := e
			expired.expiresMillis = 1000 // one second after the epoch
			s.setMetadata(t, i, e, expired)
			s.OnEvicted()
		}
		littleEndian.PutUint32(entry[22:], moved)
		return
	}
}

// RewriteIfLive is called by a rewrite for a change that it is about to trim. If c still holds the key's
// current value, it returns a change that writes the value again. Otherwise live is false.
func (s *Store) RewriteIfLive(c *Change) (rewrite Change, live bool) {
	if c.Op != Put {
		return Change{}, false
	}
	t, i, found := s.find(s.hash(false, c.Key), false, c.Key)
	if !found {
		return Change{}, false
	}
	e := s.entryForSlot(t.slots[i], 0)
	if e.Offset != c.Offset || decodeMetadata(s.entryAt(t.slots[i].arenaRef), 0).flags&flagDeleted != 0 {
		return Change{}, false
	}
	return Change{
		Op: Put, Key: c.Key, Value: c.Value, ExpiresMillis: e.ExpiresMillis,
		Version: e.Version, HasVersion: true, IsRewritten: true,
		PossiblyStale: e.PossiblyStale,
	}, true
}

// AppendExpiryChanges scans for values and counters that have expired at now (Unix milliseconds),
// and appends the encoded changes that delete them to dst, each with a length prefix. The scan
// pauses at the end of a hash table once it has found limit keys; a long key counts once per KiB.
// Pass 0 as the first cursor and next as each following cursor; next is EndCursor when the scan is
// complete. earliest is a lower bound, in Unix seconds, on the next expiry in the scanned tables.
func (s *Store) AppendExpiryChanges(
	dst []byte, cursor uint64, now int64, limit int,
) (changes []byte, next uint64, earliest int64) {
	next, earliest = EndCursor, neverExpires
	var encoded []byte
	for after, t := range s.tablesFrom(cursor) {
		next = after
		if int64(t.earliestExpiry)*1000 > now {
			earliest = min(earliest, int64(t.earliestExpiry))
			continue
		}
		t.earliestExpiry = neverExpires
		for _, slot := range t.slots {
			if slot.expiresSeconds == 0 || s.entryAt(slot.arenaRef)[2]&flagPossiblyStale != 0 {
				continue
			}
			t.trackExpiry(slot.expiresSeconds)
			if !s.entryForSlot(slot, now).Found {
				entry := s.entryAt(slot.arenaRef)
				change := Change{Op: deleteOpFor(entry[2]), Key: keyOf(entry)}
				encoded = change.Append(encoded[:0])
				dst = record.Append(dst, encoded)
				limit -= 1 + len(change.Key)>>10
			}
		}
		earliest = min(earliest, int64(t.earliestExpiry))
		if limit <= 0 {
			break
		}
	}
	return dst, next, earliest
}

// Scan calls visit, in hash order, for each unexpired value whose key starts with prefix. It stops
// after it has examined about maxKeys keys. cursor is 0 for the first call, and next is the cursor
// for the following call, or EndCursor at the end. A key that exists throughout the scan is visited
// exactly once, even if the store changes between calls. visit must not modify the store.
func (s *Store) Scan(
	cursor uint64, prefix []byte, now int64, maxKeys int, visit func(key []byte, e Entry),
) (next uint64) {
	for next, t := range s.tablesFrom(cursor) {
		s.prefetch(t)
		for _, slot := range t.slots {
			if slot.arenaRef == 0 {
				continue
			}
			entry := s.entryAt(slot.arenaRef)
			if entry[2]&flagCounter != 0 || !bytes.HasPrefix(keyOf(entry), prefix) {
				continue
			}
			if e := s.entryForSlot(slot, now); e.Found {
				visit(keyOf(entry), e)
			}
		}
		maxKeys -= t.keyCount
		if maxKeys <= 0 {
			return next
		}
	}
	return EndCursor
}

// defragEntriesPerChange is the number of arena entries that defragmentation examines per change.
const defragEntriesPerChange = 4

// defragment moves a few live entries out of a sparsely used arena block, so that the block can be
// released.
func (s *Store) defragment() {
	if s.defragPosition == 0 {
		number, ok := s.defragCandidate()
		if !ok {
			return
		}
		s.defragBlock, s.defragPosition = number, firstEntryOffset
	}
	for range defragEntriesPerChange {
		buf := s.blocks[s.defragBlock].buf
		if s.defragPosition == 0 || int(s.defragPosition) >= len(buf) {
			s.defragPosition = 0 // entries with uncommitted changes remain and keep the block alive
			return
		}
		entry := buf[s.defragPosition:]
		ref := s.defragBlock<<16 | s.defragPosition>>2
		key := keyOf(entry)
		s.defragPosition += uint32(entryBytes(len(key)))
		e := decodeMetadata(entry, 0)
		if e.flags&flagFree != 0 || e.offset >= s.committedOffset {
			continue
		}
		t, i := s.slotOf(s.hash(e.flags&flagCounter != 0, key), ref)
		moved := s.add(key)
		copy(s.entryAt(moved)[2:entryHeaderBytes], entry[2:entryHeaderBytes])
		t.slots[i].arenaRef = moved
		s.arena.remove(ref)
	}
}
