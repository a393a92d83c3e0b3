package cache

import (
	"bytes"
	"fmt"

	"felix/wal/record"
)

// A Store is the key-value state machine of one changelog. It belongs to the event loop that owns
// the changelog.
type Store struct {
	// OnCommitted, if not nil, is called in order for every committed change, except for rewrites
	// by compaction. The change and its slices are valid only during the call, which must not
	// modify the store.
	OnCommitted func(*Change)
	// OnEvicted is called when a value of a volatile store is evicted from memory, which makes the
	// value expire.
	OnEvicted func()

	directory
	values   *ValueCache
	number   uint32 // index of the store in values.stores
	volatile bool   // values are not on disk, so an evicted value expires

	committed record.Offset
	pending   []undo // pending[head:] are the uncommitted changes, oldest first
	head      int

	counts Counts

	stalePartitions [Partitions]bool // set for partitions that have lost changes
}

// An undo records an uncommitted change and the metadata that it replaced.
type undo struct {
	offset   record.Offset
	tag, ref uint32
	valueRef uint32 // the new value, which is pinned in memory until the commit
	updated  metadata
	old      metadata
}

// Counts summarizes the contents of a store.
type Counts struct {
	Values   int   `json:"values"`
	Counters int   `json:"counters"`
	Expiring int   `json:"expiring"` // values that have an expiry
	Bytes    int64 `json:"bytes"`    // approximate size of a fully compacted changelog
}

// New returns an empty store. seed must be random and must stay the same for the life of the
// changelog. The stores of one core share values. A volatile store has no changelog on disk, so it
// loses the values that are evicted from memory.
func New(seed uint64, values *ValueCache, volatile bool) *Store {
	s := &Store{directory: directory{seeds: expandSeed(seed)}, values: values, volatile: volatile}
	values.register(s)
	return s
}

// Close releases the store's memory. The store must not be used afterwards.
func (s *Store) Close() {
	for _, u := range s.pending[s.head:] {
		s.unpin(u.valueRef)
	}
	s.values.unregister(s)
	*s = Store{}
}

// Counts returns the store's totals, including uncommitted changes.
func (s *Store) Counts() Counts { return s.counts }

// Memory returns the bytes that the keys and their metadata use. Unlike values, keys are never
// evicted.
func (s *Store) Memory() int64 { return s.memory() + int64(cap(s.pending))*undoBytes }

// undoBytes is the approximate size of an undo.
const undoBytes = 128

// MaxKeyMemoryBytes (14 GiB) is the largest Memory that a store supports. It follows from the
// 32-bit arena references.
const MaxKeyMemoryBytes = blockBytes << 16 * 7 / 8

// Apply applies the encoded change at the given changelog offset and records how to undo it. A
// malformed change marks all keys as possibly stale.
func (s *Store) Apply(offset record.Offset, b []byte) {
	var c Change
	if !c.Parse(offset, b) {
		for i := range Partitions { // the affected key is unknown
			s.Lose(i, offset)
		}
		return
	}
	counter := c.Op == SetSum
	tag := s.hash(counter, c.Key)
	updated := metadata{offset: offset, version: c.Version, flags: flagIf(counter, isCounter) | flagIf(c.Rewritten, isRewritten) |
		flagIf(c.PossiblyStale, isPossiblyStale) | flagIf(c.Op == Delete, isDeleted)}
	u := undo{offset: offset, tag: tag, old: metadata{flags: isAbsent}}
	switch {
	case counter:
		updated.sum = c.Sum
	case c.Op == Put:
		updated.size, updated.expires = uint32(len(c.Value)), c.ExpiresMillis
		if !c.Rewritten && len(c.Value) > 0 {
			// Add the value before looking up the key, because eviction may modify other entries.
			u.valueRef = s.values.add(s.number, tag, c.Value)
			s.values.blocks[u.valueRef>>16].pins++
			updated.valueRef = u.valueRef
		}
	}
	t, i, found := s.find(tag, counter, c.Key)
	if found {
		u.old = loadMetadata(s.entryAt(t.slots[i].ref), t.slots[i].due)
		if c.Rewritten {
			updated.valueRef = u.old.valueRef
		}
	} else {
		t, i = s.insert(tag, c.Key)
	}
	u.ref, u.updated = t.slots[i].ref, updated
	s.set(t, i, u.old, updated)
	s.pending = append(s.pending, u)
	s.defragment()
}

func flagIf(set bool, bit uint8) uint8 {
	if set {
		return bit
	}
	return 0
}

// set replaces the metadata of the key in slot i of t and updates the counts.
func (s *Store) set(t *table, i int, old, updated metadata) {
	slot := &t.slots[i]
	entry := s.entryAt(slot.ref)
	slot.due = updated.save(entry)
	t.trackExpiry(slot.due)
	s.count(old, len(keyOf(entry)), -1)
	s.count(updated, len(keyOf(entry)), 1)
}

// logOverheadBytes is the approximate size of a change in the log, excluding its key and value.
const logOverheadBytes = 24

// count adjusts the totals for adding (n is 1) or removing (n is -1) an entry.
func (s *Store) count(e metadata, keyBytes, n int) {
	switch {
	case e.flags&(isAbsent|isDeleted) != 0:
	case e.flags&isCounter != 0:
		s.counts.Counters += n
	default:
		s.counts.Values += n
		s.counts.Bytes += int64(n) * (int64(keyBytes) + int64(e.size) + logOverheadBytes)
		if e.expires != 0 {
			s.counts.Expiring += n
		}
	}
}

// drop removes the key in slot i of t and updates the counts.
func (s *Store) drop(t *table, i int, old metadata) {
	s.count(old, len(keyOf(s.entryAt(t.slots[i].ref))), -1)
	s.remove(t, i)
}

func (s *Store) unpin(valueRef uint32) {
	if valueRef != 0 {
		s.values.blocks[valueRef>>16].pins--
	}
}

// Commit marks the changes below the changelog offset upTo as durable. It calls OnCommitted for
// them and removes the keys that they deleted.
func (s *Store) Commit(upTo record.Offset) {
	s.committed = max(s.committed, upTo)
	for ; s.head < len(s.pending) && s.pending[s.head].offset < upTo; s.head++ {
		u := &s.pending[s.head]
		if s.OnCommitted != nil && u.updated.flags&isRewritten == 0 {
			s.OnCommitted(s.changeOf(u))
		}
		s.unpin(u.valueRef)
		if u.updated.flags&isDeleted == 0 || s.stalePartitions[partitionOfTag(u.tag)] {
			continue
		}
		t, i := s.slotOf(u.tag, u.ref)
		// otherwise a later change has written the key again
		if e := loadMetadata(s.entryAt(u.ref), 0); e.offset == u.offset {
			s.drop(t, i, e)
		}
	}
	if s.head == len(s.pending) {
		s.pending = s.pending[:0]
		s.head = 0
	} else if s.head > len(s.pending)/2 {
		n := copy(s.pending, s.pending[s.head:])
		s.pending = s.pending[:n]
		s.head = 0
	}
}

// changeOf reconstructs the change that an undo belongs to.
func (s *Store) changeOf(u *undo) *Change {
	c := &Change{
		Offset: u.offset, Op: Put, Key: keyOf(s.entryAt(u.ref)),
		Version: u.updated.version, ExpiresMillis: u.updated.expires, Sum: u.updated.sum,
	}
	switch {
	case u.updated.flags&isCounter != 0:
		c.Op = SetSum
	case u.updated.flags&isDeleted != 0:
		c.Op = Delete
	case u.valueRef != 0:
		c.Value = s.values.get(u.valueRef)
	}
	return c
}

// Rollback undoes the uncommitted changes at and above the changelog offset from, newest first.
func (s *Store) Rollback(from record.Offset) {
	for n := len(s.pending); n > s.head && s.pending[n-1].offset >= from; n-- {
		u := &s.pending[n-1]
		s.unpin(u.valueRef)
		t, i := s.slotOf(u.tag, u.ref)
		if u.old.flags&isAbsent != 0 {
			s.drop(t, i, u.updated)
		} else {
			if u.old.offset < s.committed || u.old.flags&isRewritten != 0 {
				u.old.valueRef = 0 // the old value was not pinned and may have been evicted
			}
			s.set(t, i, u.updated, u.old)
		}
		s.pending = s.pending[:n-1]
	}
}

// An Entry is the result of looking up a key.
type Entry struct {
	Found         bool          // the key has an unexpired value or a counter
	PossiblyStale bool          // changes to the key may have been lost, so the entry is unreliable
	Offset        record.Offset // changelog offset of the value, or of an uncommitted delete
	Version       record.Offset
	ExpiresMillis int64 // Unix milliseconds; 0 means never
	Size          int
	Sum           int64 // the value of a counter

	// WaitOffset is the offset up to which the changelog must be committed before a client may see
	// this entry. It is 0 if the entry is committed.
	WaitOffset record.Offset

	valueRef uint32
}

// Committed reports whether the change at the given offset is committed.
func (s *Store) Committed(offset record.Offset) bool { return offset < s.committed }

// Lookup returns the counter or the value entry of a key. now is the current time in Unix
// milliseconds.
func (s *Store) Lookup(counter bool, key []byte, now int64) Entry {
	tag := s.hash(counter, key)
	t, i, found := s.find(tag, counter, key)
	if !found {
		return Entry{PossiblyStale: s.stalePartitions[partitionOfTag(tag)]}
	}
	return s.entry(t.slots[i], now)
}

func (s *Store) entry(slot slot, now int64) Entry {
	e := loadMetadata(s.entryAt(slot.ref), slot.due)
	found := Entry{
		Found:         e.flags&isDeleted == 0 && (e.expires == 0 || e.expires > now),
		PossiblyStale: e.flags&isPossiblyStale != 0,
		Offset:        e.offset, Version: e.version, ExpiresMillis: e.expires, Size: int(e.size), Sum: e.sum, valueRef: e.valueRef,
	}
	// compaction rewrites only committed values
	if e.offset >= s.committed && e.flags&isRewritten == 0 {
		found.WaitOffset = e.offset + 1
	}
	return found
}

// Value returns the value of an entry that was just looked up. ok is false if the value is not in
// memory and must be read from the changelog. The slice is valid until the store changes.
func (s *Store) Value(e *Entry) (value []byte, ok bool) {
	if e.valueRef == 0 {
		return nil, e.Size == 0
	}
	return s.values.get(e.valueRef), true
}

// CacheValue keeps in memory a value that the caller has read from the given changelog offset. It
// does nothing if the key has changed since.
func (s *Store) CacheValue(key []byte, offset record.Offset, value []byte) {
	tag := s.hash(false, key)
	t, i, found := s.find(tag, false, key)
	if !found || len(value) == 0 {
		return
	}
	if e := s.entry(t.slots[i], 0); e.Offset == offset && e.valueRef == 0 && e.Size == len(value) {
		valueRef := s.values.add(s.number, tag, value)
		le.PutUint32(s.entryAt(t.slots[i].ref)[22:], valueRef)
	}
}

// evict is called when the ValueCache frees the block of a value. A value that has been read gets a
// second chance: it moves to the newest block if that block is less than half full.
func (s *Store) evict(tag, valueRef uint32, value []byte, read bool) {
	if len(s.tables) == 0 {
		return
	}
	t := s.table(tag)
	for i := t.home(tag); t.slots[i].ref != 0; i = t.next(i) {
		slot := &t.slots[i]
		entry := s.entryAt(slot.ref)
		if slot.tag != tag || entry[2]&isCounter != 0 || le.Uint32(entry[22:]) != valueRef {
			continue
		}
		moved := uint32(0)
		if read && s.values.fits(valueHeaderBytes+len(value)+3, 2) {
			moved = s.values.add(s.number, tag, value)
		} else if s.volatile {
			e := loadMetadata(entry, slot.due)
			expired := e
			expired.expires = 1000 // one second after the epoch
			s.set(t, i, e, expired)
			s.OnEvicted()
		}
		le.PutUint32(entry[22:], moved)
		return
	}
}

// Rewrite is called by compaction for a change that it is about to trim. If c still holds the key's
// current value, Rewrite returns a change that writes the value again. Otherwise live is false.
func (s *Store) Rewrite(c *Change) (rewrite Change, live bool) {
	if c.Op != Put {
		return Change{}, false
	}
	t, i, found := s.find(s.hash(false, c.Key), false, c.Key)
	if !found {
		return Change{}, false
	}
	e := s.entry(t.slots[i], 0)
	if e.Offset != c.Offset || loadMetadata(s.entryAt(t.slots[i].ref), 0).flags&isDeleted != 0 {
		return Change{}, false
	}
	return Change{
		Op: Put, Key: c.Key, Value: c.Value, ExpiresMillis: e.ExpiresMillis, Version: e.Version, HasVersion: true, Rewritten: true,
		PossiblyStale: e.PossiblyStale,
	}, true
}

// Expired appends to dst, encoded as records, the keys of values that have expired at now (Unix
// milliseconds). It stops after the table in which it reaches limit keys. cursor is 0 for the first
// call, and next is the cursor for the following call, or 1<<32 at the end. earliest is a lower
// bound, in Unix seconds, on the next expiry in the tables that were examined.
func (s *Store) Expired(dst []byte, cursor uint64, now int64, limit int) (keys []byte, next uint64, earliest int64) {
	next, earliest = 1<<32, neverExpires
	for after, t := range s.tablesFrom(cursor) {
		next = after
		if int64(t.earliestExpiry)*1000 > now {
			earliest = min(earliest, int64(t.earliestExpiry))
			continue
		}
		t.earliestExpiry = neverExpires
		for _, slot := range t.slots {
			if slot.due == 0 || s.entryAt(slot.ref)[2]&isPossiblyStale != 0 {
				continue
			}
			t.trackExpiry(slot.due)
			if !s.entry(slot, now).Found {
				dst = record.Append(dst, keyOf(s.entryAt(slot.ref)))
				limit--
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
// for the following call, or 1<<32 at the end. A key that exists throughout the scan is visited
// exactly once, even if the store changes between calls. visit must not modify the store.
func (s *Store) Scan(cursor uint64, prefix []byte, now int64, maxKeys int, visit func(key []byte, e Entry)) (next uint64) {
	for next, t := range s.tablesFrom(cursor) {
		s.prefetch(t)
		for _, slot := range t.slots {
			if slot.ref == 0 {
				continue
			}
			entry := s.entryAt(slot.ref)
			if entry[2]&isCounter != 0 || !bytes.HasPrefix(keyOf(entry), prefix) {
				continue
			}
			if e := s.entry(slot, now); e.Found {
				visit(keyOf(entry), e)
			}
		}
		maxKeys -= t.n
		if maxKeys <= 0 {
			return next
		}
	}
	return 1 << 32
}

// defragSteps is the number of arena entries that defragmentation examines per change.
const defragSteps = 4

// defragment moves a few live entries out of a sparsely used arena block, so that the block can be
// released.
func (s *Store) defragment() {
	if s.defragPosition == 0 {
		number, ok := s.defragCandidate()
		if !ok {
			return
		}
		s.defragBlock, s.defragPosition = number, blockStart
	}
	for range defragSteps {
		buf := s.blocks[s.defragBlock].buf
		if s.defragPosition == 0 || int(s.defragPosition) >= len(buf) {
			s.defragPosition = 0 // entries with uncommitted changes remain and keep the block alive
			return
		}
		entry := buf[s.defragPosition:]
		ref := s.defragBlock<<16 | s.defragPosition>>2
		key := keyOf(entry)
		s.defragPosition += uint32(entryBytes(len(key)))
		e := loadMetadata(entry, 0)
		if e.flags&isFree != 0 || e.offset >= s.committed {
			continue
		}
		t, i := s.slotOf(s.hash(e.flags&isCounter != 0, key), ref)
		moved := s.add(key)
		copy(s.entryAt(moved)[2:entryHeaderBytes], entry[2:entryHeaderBytes])
		t.slots[i].ref = moved
		s.arena.remove(ref)
	}
}

// String summarizes the store's size for debugging.
func (s *Store) String() string {
	return fmt.Sprintf("%d values, %d counters, %d bytes", s.counts.Values, s.counts.Counters, s.memory())
}
