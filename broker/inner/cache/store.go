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
	values   *Values
	number   uint32 // index of the store in values.stores
	volatile bool   // values are not on disk, so an evicted value expires

	committed record.Offset
	pending   []undo // pending[head:] are the uncommitted changes, oldest first
	head      int

	counts Counts

	doubtful [Parts]bool // set for partitions that have lost changes
}

// An undo records an uncommitted change and the metadata that it replaced.
type undo struct {
	at       record.Offset
	tag, ref uint32
	held     uint32 // the new value, which is pinned in memory until the commit
	now      state
	old      state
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
func New(seed uint64, values *Values, volatile bool) *Store {
	s := &Store{directory: directory{seeds: seedsOf(seed)}, values: values, volatile: volatile}
	values.join(s)
	return s
}

// Close releases the store's memory. The store must not be used afterwards.
func (s *Store) Close() {
	for _, u := range s.pending[s.head:] {
		s.unpin(u.held)
	}
	s.values.leave(s)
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
const MaxMemory = blockBytes << 16 * 7 / 8

// Apply applies the encoded change at the given changelog offset and records how to undo it. A
// malformed change marks all keys as possibly stale.
func (s *Store) Apply(at record.Offset, b []byte) {
	var c Change
	if !c.Parse(at, b) {
		for i := range Parts { // the affected key is unknown
			s.Lose(i, at)
		}
		return
	}
	counter := c.Op == SetSum
	tag := s.hash(counter, c.Key)
	now := state{at: at, version: c.Version, flags: flag(counter, isCounter) | flag(c.Copied, isCopied) |
		flag(c.Doubtful, isDoubtful) | flag(c.Op == Delete, isGone)}
	u := undo{at: at, tag: tag, old: state{flags: isAbsent}}
	switch {
	case counter:
		now.sum = c.Sum
	case c.Op == Put:
		now.size, now.expires = uint32(len(c.Value)), c.Expires
		if !c.Copied && len(c.Value) > 0 {
			// Add the value before looking up the key, because eviction may modify other entries.
			u.held = s.values.add(s.number, tag, c.Value)
			s.values.blocks[u.held>>16].pins++
			now.held = u.held
		}
	}
	t, i, found := s.find(tag, counter, c.Key)
	if found {
		u.old = load(s.at(t.slots[i].ref), t.slots[i].due)
		if c.Copied {
			now.held = u.old.held
		}
	} else {
		t, i = s.insert(tag, c.Key)
	}
	u.ref, u.now = t.slots[i].ref, now
	s.set(t, i, u.old, now)
	s.pending = append(s.pending, u)
	s.tidy()
}

func flag(set bool, bit uint8) uint8 {
	if set {
		return bit
	}
	return 0
}

// set replaces the metadata of the key in slot i of t and updates the counts.
func (s *Store) set(t *table, i int, old, now state) {
	slot := &t.slots[i]
	entry := s.at(slot.ref)
	slot.due = now.save(entry)
	t.expires(slot.due)
	s.count(old, len(keyOf(entry)), -1)
	s.count(now, len(keyOf(entry)), 1)
}

// logOverheadBytes is the approximate size of a change in the log, excluding its key and value.
const logOverhead = 24

// count adjusts the totals for adding (n is 1) or removing (n is -1) an entry.
func (s *Store) count(e state, key, n int) {
	switch {
	case e.flags&(isAbsent|isGone) != 0:
	case e.flags&isCounter != 0:
		s.counts.Counters += n
	default:
		s.counts.Values += n
		s.counts.Bytes += int64(n) * (int64(key) + int64(e.size) + logOverhead)
		if e.expires != 0 {
			s.counts.Expiring += n
		}
	}
}

// drop removes the key in slot i of t and updates the counts.
func (s *Store) drop(t *table, i int, old state) {
	s.count(old, len(keyOf(s.at(t.slots[i].ref))), -1)
	s.remove(t, i)
}

func (s *Store) unpin(held uint32) {
	if held != 0 {
		s.values.blocks[held>>16].pins--
	}
}

// Commit marks the changes below the changelog offset upTo as durable. It calls OnCommitted for
// them and removes the keys that they deleted.
func (s *Store) Commit(upTo record.Offset) {
	s.committed = max(s.committed, upTo)
	for ; s.head < len(s.pending) && s.pending[s.head].at < upTo; s.head++ {
		u := &s.pending[s.head]
		if s.OnCommitted != nil && u.now.flags&isCopied == 0 {
			s.OnCommitted(s.changeOf(u))
		}
		s.unpin(u.held)
		if u.now.flags&isGone == 0 || s.doubtful[partOf(u.tag)] {
			continue
		}
		t, i := s.slotOf(u.tag, u.ref)
		// otherwise a later change has written the key again
		if e := load(s.at(u.ref), 0); e.at == u.at {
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
		At: u.at, Op: Put, Key: keyOf(s.at(u.ref)),
		Version: u.now.version, Expires: u.now.expires, Sum: u.now.sum,
	}
	switch {
	case u.now.flags&isCounter != 0:
		c.Op = SetSum
	case u.now.flags&isGone != 0:
		c.Op = Delete
	case u.held != 0:
		c.Value = s.values.get(u.held)
	}
	return c
}

// Rollback undoes the uncommitted changes at and above the changelog offset from, newest first.
func (s *Store) Rollback(from record.Offset) {
	for n := len(s.pending); n > s.head && s.pending[n-1].at >= from; n-- {
		u := &s.pending[n-1]
		s.unpin(u.held)
		t, i := s.slotOf(u.tag, u.ref)
		if u.old.flags&isAbsent != 0 {
			s.drop(t, i, u.now)
		} else {
			if u.old.at < s.committed || u.old.flags&isCopied != 0 {
				u.old.held = 0 // the old value was not pinned and may have been evicted
			}
			s.set(t, i, u.now, u.old)
		}
		s.pending = s.pending[:n-1]
	}
}

// An Entry is the result of looking up a key.
type Entry struct {
	Found    bool          // the key has an unexpired value or a counter
	Doubtful bool          // changes to the key may have been lost, so the entry is unreliable
	At       record.Offset // changelog offset of the value, or of an uncommitted delete
	Version  record.Offset
	Expires  int64 // Unix milliseconds; 0 means never
	Size     int
	Sum      int64 // the value of a counter

	// WaitOffset is the offset up to which the changelog must be committed before a client may see
	// this entry. It is 0 if the entry is committed.
	Wait record.Offset

	held uint32
}

// Committed reports whether the change at the given offset is committed.
func (s *Store) Committed(at record.Offset) bool { return at < s.committed }

// Lookup returns the counter or the value entry of a key. now is the current time in Unix
// milliseconds.
func (s *Store) Look(counter bool, key []byte, now int64) Entry {
	tag := s.hash(counter, key)
	t, i, found := s.find(tag, counter, key)
	if !found {
		return Entry{Doubtful: s.doubtful[partOf(tag)]}
	}
	return s.entry(t.slots[i], now)
}

func (s *Store) entry(slot slot, now int64) Entry {
	e := load(s.at(slot.ref), slot.due)
	found := Entry{
		Found:    e.flags&isGone == 0 && (e.expires == 0 || e.expires > now),
		Doubtful: e.flags&isDoubtful != 0,
		At:       e.at, Version: e.version, Expires: e.expires, Size: int(e.size), Sum: e.sum, held: e.held,
	}
	// compaction rewrites only committed values
	if e.at >= s.committed && e.flags&isCopied == 0 {
		found.Wait = e.at + 1
	}
	return found
}

// Value returns the value of an entry that was just looked up. ok is false if the value is not in
// memory and must be read from the changelog. The slice is valid until the store changes.
func (s *Store) Value(e *Entry) (value []byte, ok bool) {
	if e.held == 0 {
		return nil, e.Size == 0
	}
	return s.values.get(e.held), true
}

// CacheValue keeps in memory a value that the caller has read from the given changelog offset. It
// does nothing if the key has changed since.
func (s *Store) Keep(key []byte, at record.Offset, value []byte) {
	tag := s.hash(false, key)
	t, i, found := s.find(tag, false, key)
	if !found || len(value) == 0 {
		return
	}
	if e := s.entry(t.slots[i], 0); e.At == at && e.held == 0 && e.Size == len(value) {
		held := s.values.add(s.number, tag, value)
		le.PutUint32(s.at(t.slots[i].ref)[22:], held)
	}
}

// evict is called when the ValueCache frees the block of a value. A value that has been read gets a
// second chance: it moves to the newest block if that block is less than half full.
func (s *Store) evict(tag, held uint32, value []byte, read bool) {
	if len(s.tables) == 0 {
		return
	}
	t := s.table(tag)
	for i := t.home(tag); t.slots[i].ref != 0; i = t.next(i) {
		slot := &t.slots[i]
		entry := s.at(slot.ref)
		if slot.tag != tag || entry[2]&isCounter != 0 || le.Uint32(entry[22:]) != held {
			continue
		}
		moved := uint32(0)
		if read && s.values.fits(valueHead+len(value)+3, 2) {
			moved = s.values.add(s.number, tag, value)
		} else if s.volatile {
			e := load(entry, slot.due)
			gone := e
			gone.expires = 1000 // one second after the epoch
			s.set(t, i, e, gone)
			s.OnEvicted()
		}
		le.PutUint32(entry[22:], moved)
		return
	}
}

// Rewrite is called by compaction for a change that it is about to trim. If c still holds the key's
// current value, Rewrite returns a change that writes the value again. Otherwise live is false.
func (s *Store) Copy(c *Change) (copied Change, live bool) {
	if c.Op != Put {
		return Change{}, false
	}
	t, i, found := s.find(s.hash(false, c.Key), false, c.Key)
	if !found {
		return Change{}, false
	}
	e := s.entry(t.slots[i], 0)
	if e.At != c.At || load(s.at(t.slots[i].ref), 0).flags&isGone != 0 {
		return Change{}, false
	}
	return Change{
		Op: Put, Key: c.Key, Value: c.Value, Expires: e.Expires, Version: e.Version, HasVersion: true, Copied: true,
		Doubtful: e.Doubtful,
	}, true
}

// Expired appends to dst, encoded as records, the keys of values that have expired at now (Unix
// milliseconds). It stops after the table in which it reaches limit keys. cursor is 0 for the first
// call, and next is the cursor for the following call, or 1<<32 at the end. earliest is a lower
// bound, in Unix seconds, on the next expiry in the tables that were examined.
func (s *Store) Expired(dst []byte, place uint64, now int64, most int) (keys []byte, next uint64, soonest int64) {
	next, soonest = 1<<32, never
	for after, t := range s.from(place) {
		next = after
		if int64(t.soonest)*1000 > now {
			soonest = min(soonest, int64(t.soonest))
			continue
		}
		t.soonest = never
		for _, slot := range t.slots {
			if slot.due == 0 || s.at(slot.ref)[2]&isDoubtful != 0 {
				continue
			}
			t.expires(slot.due)
			if !s.entry(slot, now).Found {
				dst = record.Append(dst, keyOf(s.at(slot.ref)))
				most--
			}
		}
		soonest = min(soonest, int64(t.soonest))
		if most <= 0 {
			break
		}
	}
	return dst, next, soonest
}

// Scan calls visit, in hash order, for each unexpired value whose key starts with prefix. It stops
// after it has examined about maxKeys keys. cursor is 0 for the first call, and next is the cursor
// for the following call, or 1<<32 at the end. A key that exists throughout the scan is visited
// exactly once, even if the store changes between calls. visit must not modify the store.
func (s *Store) Walk(place uint64, prefix []byte, now int64, keys int, visit func(key []byte, e Entry)) (next uint64) {
	for next, t := range s.from(place) {
		s.fetch(t)
		for _, slot := range t.slots {
			if slot.ref == 0 {
				continue
			}
			entry := s.at(slot.ref)
			if entry[2]&isCounter != 0 || !bytes.HasPrefix(keyOf(entry), prefix) {
				continue
			}
			if e := s.entry(slot, now); e.Found {
				visit(keyOf(entry), e)
			}
		}
		keys -= t.n
		if keys <= 0 {
			return next
		}
	}
	return 1 << 32
}

// defragSteps is the number of arena entries that defragmentation examines per change.
const tidySteps = 4

// defragment moves a few live entries out of a sparsely used arena block, so that the block can be
// released.
func (s *Store) tidy() {
	if s.emptied == 0 {
		number, ok := s.victim()
		if !ok {
			return
		}
		s.emptying, s.emptied = number, blockStart
	}
	for range tidySteps {
		buf := s.blocks[s.emptying].buf
		if s.emptied == 0 || int(s.emptied) >= len(buf) {
			s.emptied = 0 // entries with uncommitted changes remain and keep the block alive
			return
		}
		entry := buf[s.emptied:]
		ref := s.emptying<<16 | s.emptied>>2
		key := keyOf(entry)
		s.emptied += uint32(entryBytes(len(key)))
		e := load(entry, 0)
		if e.flags&isFree != 0 || e.at >= s.committed {
			continue
		}
		t, i := s.slotOf(s.hash(e.flags&isCounter != 0, key), ref)
		moved := s.add(key)
		copy(s.at(moved)[2:entryHead], entry[2:entryHead])
		t.slots[i].ref = moved
		s.arena.remove(ref)
	}
}

// String summarizes the store's size for debugging.
func (s *Store) String() string {
	return fmt.Sprintf("%d values, %d counters, %d bytes", s.counts.Values, s.counts.Counters, s.memory())
}
