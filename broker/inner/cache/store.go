package cache

import (
	"bytes"
	"fmt"

	"felix/wal/record"
)

// A Store is a fold over the changes of one log. It is owned by whoever owns the log.
type Store struct {
	// OnCommitted is told of every change that is committed, in order, but for copies; nil when nobody asks. The change
	// and its slices are valid during the call, which may not change the store.
	OnCommitted func(*Change)
	// OnEvicted is told that memory has given up a value of a volatile store, which has expired with that.
	OnEvicted func()

	directory
	values   *Values
	number   uint32 // in values
	volatile bool   // there is no log to read values from: one that values gives up expires

	committed record.Offset
	pending   []undo // changes from committed on, the oldest first; those before head are done
	head      int

	counts Counts

	doubtful [Parts]bool // changes of the part were lost: a key that is absent may have been there
}

// An undo is a change that is not committed, and what it has replaced.
type undo struct {
	at       record.Offset
	tag, ref uint32
	held     uint32 // the value that was put, while it is not committed
	now      state
	old      state
}

// Counts says what a store holds.
type Counts struct {
	Values   int   `json:"values"`
	Counters int   `json:"counters"`
	Expiring int   `json:"expiring"` // values that expire
	Bytes    int64 `json:"bytes"`    // about what a log takes that has each value once
}

// New returns an empty store. Seed is random, and the same for as long as the log lives. Values, which stores of one core
// share, keeps those used last. A volatile store has no log from which the others could be read.
func New(seed uint64, values *Values, volatile bool) *Store {
	s := &Store{directory: directory{seeds: seedsOf(seed)}, values: values, volatile: volatile}
	values.join(s)
	return s
}

// Close gives the memory back.
func (s *Store) Close() {
	for _, u := range s.pending[s.head:] {
		s.unpin(u.held)
	}
	s.values.leave(s)
	*s = Store{}
}

// Counts returns what there is, with changes that are not committed.
func (s *Store) Counts() Counts { return s.counts }

// Memory returns the bytes that keys take. They never make room for others.
func (s *Store) Memory() int64 { return s.memory() + int64(cap(s.pending))*undoBytes }

const undoBytes = 128

// MaxMemory is the most that the keys of one store may take.
const MaxMemory = blockBytes << 16 * 7 / 8

// Apply takes up the change at an offset.
func (s *Store) Apply(at record.Offset, b []byte) {
	var c Change
	if !c.Parse(at, b) {
		for i := range Parts { // nobody knows which key it was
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
			u.held = s.values.add(s.number, tag, c.Value) // before the key is looked up: it may change other entries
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

// set gives the entry of a slot another state.
func (s *Store) set(t *table, i int, old, now state) {
	slot := &t.slots[i]
	entry := s.at(slot.ref)
	slot.due = now.save(entry)
	t.expires(slot.due)
	s.count(old, len(keyOf(entry)), -1)
	s.count(now, len(keyOf(entry)), 1)
}

// logOverhead is about what a change takes in a log besides key and value.
const logOverhead = 24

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

// drop takes the key of a slot out.
func (s *Store) drop(t *table, i int, old state) {
	s.count(old, len(keyOf(s.at(t.slots[i].ref))), -1)
	s.remove(t, i)
}

func (s *Store) unpin(held uint32) {
	if held != 0 {
		s.values.blocks[held>>16].pins--
	}
}

// Commit says that the changes below an offset stand.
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
		if e := load(s.at(u.ref), 0); e.at == u.at { // else the key has been written again
			s.drop(t, i, e)
		}
	}
	if s.head == len(s.pending) {
		s.pending, s.head = s.pending[:0], 0
	} else if s.head > len(s.pending)/2 {
		s.pending, s.head = s.pending[:copy(s.pending, s.pending[s.head:])], 0
	}
}

func (s *Store) changeOf(u *undo) *Change {
	c := &Change{At: u.at, Op: Put, Key: keyOf(s.at(u.ref)), Version: u.now.version, Expires: u.now.expires, Sum: u.now.sum}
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

// Rollback undoes the changes from an offset on, the newest first.
func (s *Store) Rollback(from record.Offset) {
	for n := len(s.pending); n > s.head && s.pending[n-1].at >= from; n-- {
		u := &s.pending[n-1]
		s.unpin(u.held)
		t, i := s.slotOf(u.tag, u.ref)
		if u.old.flags&isAbsent != 0 {
			s.drop(t, i, u.now)
		} else {
			if u.old.at < s.committed || u.old.flags&isCopied != 0 {
				u.old.held = 0 // nothing has kept it in its place
			}
			s.set(t, i, u.now, u.old)
		}
		s.pending = s.pending[:n-1]
	}
}

// An Entry is what a store knows of a key.
type Entry struct {
	Found    bool          // there is a value that has not expired, or a counter
	Doubtful bool          // changes to the key may be lost: nothing else here can be relied upon
	At       record.Offset // of the change that has the value's bytes, or of the delete that is not committed
	Version  record.Offset
	Expires  int64 // milliseconds since 1970; 0 is never
	Size     int
	Sum      int64 // of a counter

	// Wait is the end of what must be committed before anybody may learn of the entry; 0 when all is.
	Wait record.Offset

	held uint32
}

// Committed reports that the change at an offset is.
func (s *Store) Committed(at record.Offset) bool { return at < s.committed }

// Look returns what there is under a key at a time in milliseconds since 1970.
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
	if e.at >= s.committed && e.flags&isCopied == 0 { // only what is committed is copied
		found.Wait = e.at + 1
	}
	return found
}

// Value returns the value of an entry that was just looked up, when it is in memory. It is valid until the store
// changes.
func (s *Store) Value(e *Entry) (value []byte, ok bool) {
	if e.held == 0 {
		return nil, e.Size == 0
	}
	return s.values.get(e.held), true
}

// Keep takes a value into memory that was read from the log at an offset.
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

// evict is told that a value leaves its place in memory. One that was read goes to the newest block if there is room.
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
			gone.expires = 1000 // long ago
			s.set(t, i, e, gone)
			s.OnEvicted()
		}
		le.PutUint32(entry[22:], moved)
		return
	}
}

// Copy returns the change that writes a live value again, given the one that compaction has read; false when that one
// is not needed any more.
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

// Expired appends the keys of up to most values that have expired to dst, as records, and returns where to go on: place
// is 0 at first, and 1<<32 at the end. Soonest is when the next one of those looked at expires, in seconds since 1970;
// never later.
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

// Walk calls visit for the values whose keys begin with a prefix and that have not expired, in no order, until it has
// looked at so many keys. It returns where to go on: place is 0 at first, and 1<<32 at the end. Whoever comes back finds
// each key that was there all the time exactly once, whatever has changed meanwhile. Visit may not change the store.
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
		if keys -= t.n; keys <= 0 {
			return next
		}
	}
	return 1 << 32
}

// tidySteps is how many keys a change moves at most while a block is emptied.
const tidySteps = 4

// tidy goes on with emptying a block that has many dead bytes, or begins with one.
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
			s.emptied = 0 // keys with changes that are not committed have stayed, and the block with them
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

// String names the store's size in panics and tests.
func (s *Store) String() string {
	return fmt.Sprintf("%d values, %d counters, %d bytes", s.counts.Values, s.counts.Counters, s.memory())
}
