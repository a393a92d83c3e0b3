package queuestate

import (
	"container/heap"
	"maps"
	"math"
	"slices"
	"unsafe"

	"felix/wal/record"
)

// An index finds the next records that a group may admit. It is derived from the group and its deferred
// set, is never stored, and exists only where Group.Admit is called. Changes update it. After a rollback or
// a change of the configuration it is discarded and built again.
type index struct {
	group *Group
	// keys has an element for each key that has an unsettled record or a blocking dead letter.
	keys         map[uint64]keyState
	peakKeys     int // the largest size of keys since the map was allocated
	waitingCount int // the total length of keyState.waiting
	// candidates holds every waiting record without a key, and the first waiting record of every key that
	// has no holder. It may also hold outdated elements, which takeDue skips.
	candidates dueQueue
	retries    dueQueue    // replaces candidates for retries, whose times are on the clock of leases
	held       []candidate // the elements that Admission.IsHeld has removed from candidates
}

// A keyState describes the unsettled records of one key.
type keyState struct {
	waiting   []record.Offset // deferred records and redriven dead letters, sorted
	holders   int32           // records in flight and blocking dead letters
	isPlanned bool            // the current plan admits or defers a record of the key
}

// keyStateBytes is the memory of one element of index.keys, in a map that has just grown.
const keyStateBytes = 96

// ensureIndex returns the group's index. Building it takes time proportional to the unsettled records.
func (g *Group) ensureIndex() *index {
	if g.index != nil {
		return g.index
	}
	x := &index{group: g, keys: make(map[uint64]keyState)}
	g.index = x
	for _, l := range []*entryList{&g.inFlight, &g.deadLetters} {
		for _, e := range l.entries {
			x.replaceEntry(entry{}, e)
		}
	}
	for _, b := range g.deferred().blocksIn(0, math.MaxUint64) {
		for r := range b.all() {
			x.addWaiting(r)
		}
	}
	return x
}

// memoryBytes returns the approximate memory of the index, which may be nil.
func (x *index) memoryBytes() int64 {
	if x == nil {
		return 0
	}
	const waitingBytes = 16 // an offset, and the spare capacity of its slice
	variable := x.peakKeys*keyStateBytes + x.waitingCount*waitingBytes + x.candidates.memoryBytes()
	variable += x.retries.memoryBytes()
	variable += cap(x.held) * int(unsafe.Sizeof(candidate{}))
	return int64(unsafe.Sizeof(*x)) + int64(variable)
}

// shrink frees unused memory. It returns nil if the index should be discarded instead.
func (x *index) shrink() *index {
	waiting := x.group.waitingCount()
	if len(x.keys) == 0 && waiting == 0 || x.candidates.Len()+x.retries.Len() > 2*waiting+dueQueueChunk {
		return nil
	}
	if x.peakKeys > 4*len(x.keys) { // a Go map never shrinks
		x.keys = maps.Collect(maps.All(x.keys))
		x.peakKeys = len(x.keys)
	}
	return x
}

// A role is the effect of an entry on its key.
type role uint8

const (
	roleNone    role = iota
	roleHolder       // no other record of the key may be admitted
	roleWaiting      // the entry is admitted when the key has no holder
)

func (x *index) roleOf(e entry) role {
	switch {
	case e.keyHash == 0 || e.state == stateRemoved:
		return roleNone
	case e.state == stateRedriveWaiting:
		return roleWaiting
	case e.state == stateDeadLetter && !x.group.Config.BlockOnDeadLetter:
		return roleNone
	}
	return roleHolder
}

// replaceEntry updates the index after an entry of the group has changed.
func (x *index) replaceEntry(before, after entry) {
	oldRole, newRole := x.roleOf(before), x.roleOf(after)
	if oldRole == newRole {
		return
	}
	switch newRole {
	case roleHolder:
		x.addHolders(after.keyHash, 1)
	case roleWaiting:
		x.addWaiting(deferredRecord{offset: after.offset, keyHash: after.keyHash})
	}
	switch oldRole {
	case roleHolder:
		x.addHolders(before.keyHash, -1)
	case roleWaiting:
		x.removeWaiting(before.keyHash, before.offset)
	}
}

func (x *index) addHolders(keyHash uint64, delta int32) {
	k := x.keys[keyHash]
	k.holders += delta
	k.isPlanned = false
	x.storeKey(keyHash, k)
	x.offerFirst(k)
}

func (x *index) addWaiting(r deferredRecord) {
	if r.keyHash == 0 {
		x.offer(r)
		return
	}
	k := x.keys[r.keyHash]
	i, _ := slices.BinarySearch(k.waiting, r.offset)
	k.waiting = slices.Insert(k.waiting, i, r.offset)
	k.isPlanned = false
	x.waitingCount++
	x.storeKey(r.keyHash, k)
	if i == 0 {
		x.offerFirst(k)
	}
}

func (x *index) removeWaiting(keyHash uint64, o record.Offset) {
	k := x.keys[keyHash]
	i, ok := slices.BinarySearch(k.waiting, o)
	if !ok {
		return
	}
	if i == 0 {
		k.waiting = k.waiting[1:]
		x.offerFirst(k)
	} else {
		k.waiting = slices.Delete(k.waiting, i, i+1)
	}
	x.waitingCount--
	x.storeKey(keyHash, k)
}

// storeKey stores k, or deletes the key if it has no records.
func (x *index) storeKey(keyHash uint64, k keyState) {
	if len(k.waiting) == 0 {
		k.waiting = nil
	}
	if k.holders == 0 && k.waiting == nil && !k.isPlanned {
		delete(x.keys, keyHash)
		return
	}
	x.keys[keyHash] = k
	x.peakKeys = max(x.peakKeys, len(x.keys))
}

// offerFirst makes the first waiting record of a key a candidate, unless the key has a holder.
func (x *index) offerFirst(k keyState) {
	if k.holders == 0 && len(k.waiting) > 0 {
		r, _, _ := x.group.waitingRecord(k.waiting[0])
		r.offset = k.waiting[0]
		x.offer(r)
	}
}

// offer makes a waiting record a candidate.
func (x *index) offer(r deferredRecord) {
	q := &x.candidates
	if r.attempts > 0 {
		q = &x.retries
	}
	q.push(candidate{r.dueMicros, r.offset})
}

// nextDue returns the queue whose first candidate is due next, and the wall-clock time at which it is due.
// q is nil if there are no candidates.
func (x *index) nextDue(retryOffsetMicros int64) (q *dueQueue, dueMicros int64) {
	if x.candidates.Len() > 0 {
		q, dueMicros = &x.candidates, x.candidates.at(0).dueMicros
	}
	if x.retries.Len() > 0 {
		if due := x.retries.at(0).dueMicros - retryOffsetMicros; q == nil || due < dueMicros {
			return &x.retries, due
		}
	}
	return q, dueMicros
}

// takeDue removes the candidate that has been due for the longest time, and reserves its key for the current
// plan. ok is false if no candidate is due.
func (x *index) takeDue(a *Admission) (r deferredRecord, isRedrive, ok bool) {
	for {
		q, dueMicros := x.nextDue(a.RetryOffsetMicros)
		if q == nil || dueMicros > a.NowMicros {
			return deferredRecord{}, false, false
		}
		c := q.pop()
		r, isRedrive, ok = x.group.waitingRecord(c.offset)
		if !ok || r.dueMicros != c.dueMicros {
			continue
		}
		if r.keyHash == 0 {
			return r, isRedrive, true
		}
		if k := x.keys[r.keyHash]; k.holders == 0 && !k.isPlanned && k.waiting[0] == r.offset {
			if a.isHeld(r) {
				x.held = append(x.held, c)
				continue
			}
			k.isPlanned = true
			x.storeKey(r.keyHash, k)
			return r, isRedrive, true
		}
	}
}

// A candidate is a waiting record that may be admitted at its due time.
type candidate struct {
	dueMicros int64
	offset    record.Offset
}

// dueQueueChunk is the number of candidates in one allocation of a dueQueue.
const dueQueueChunk = 1 << 10

// A dueQueue is a binary heap of candidates, ordered by due time and then by offset. It is stored in chunks,
// because growing a single slice would copy millions of elements on an event loop.
type dueQueue struct {
	chunks [][]candidate // none is empty, and all but the last are full
	length int
}

func (q *dueQueue) at(i int) *candidate { return &q.chunks[i/dueQueueChunk][i%dueQueueChunk] }

func (q *dueQueue) memoryBytes() int {
	if q.length == 0 {
		return 0
	}
	last := len(q.chunks) - 1
	return (last*dueQueueChunk + cap(q.chunks[last])) * int(unsafe.Sizeof(candidate{}))
}

func (q *dueQueue) push(c candidate) {
	if q.length%dueQueueChunk == 0 {
		// Only the first chunk starts small, because most groups have few candidates.
		q.chunks = append(q.chunks, make([]candidate, 0, min(max(q.length, 4), dueQueueChunk)))
	}
	last := &q.chunks[len(q.chunks)-1]
	*last = append(*last, c)
	q.length++
	heap.Fix(q, q.length-1)
}

func (q *dueQueue) pop() candidate {
	first := *q.at(0)
	heap.Pop(q)
	return first
}

// Len implements heap.Interface.
func (q *dueQueue) Len() int { return q.length }

// Less implements heap.Interface.
func (q *dueQueue) Less(i, j int) bool {
	a, b := q.at(i), q.at(j)
	return a.dueMicros < b.dueMicros || a.dueMicros == b.dueMicros && a.offset < b.offset
}

// Swap implements heap.Interface.
func (q *dueQueue) Swap(i, j int) {
	a, b := q.at(i), q.at(j)
	*a, *b = *b, *a
}

// Push implements heap.Interface. Callers use push, which does not allocate an interface value.
func (q *dueQueue) Push(c any) { q.push(c.(candidate)) }

// Pop implements heap.Interface. It discards the last element and returns nil, which saves an allocation.
func (q *dueQueue) Pop() any {
	last := len(q.chunks) - 1
	q.chunks[last] = q.chunks[last][:len(q.chunks[last])-1]
	if len(q.chunks[last]) == 0 {
		q.chunks = slices.Delete(q.chunks, last, last+1)
	}
	q.length--
	return nil
}
