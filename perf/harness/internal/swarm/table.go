package swarm

import (
	"fmt"
	"slices"
	"sync"
	"time"

	"felix/wal/record"
)

// A table is the model of a stream that is compacted by key. It decides which records a reader may miss. It is safe
// for concurrent use.
//
// Keys have several writers, so the order of a key's records comes from their offsets. A record whose position
// no client has learned, for example after an unknown outcome, may supersede any record of its key.
type table struct {
	routing                 record.Routing
	minLag, deleteRetention time.Duration

	mu        sync.Mutex
	rows      map[position]*row
	rowsByKey map[recordKey][]*row
	unlocated map[recordKey]int // number of records that may be stored at unknown positions
	gaps      []gap
}

// A recordKey stands for the key of a record. It is zero if the record has no key, or if the client cannot see it.
type recordKey struct {
	digest
	isPresent bool
}

func keyOf(key []byte) recordKey {
	if key == nil {
		return recordKey{}
	}
	return recordKey{digestOf(key), true}
}

// A row is a record whose position and key are known.
type row struct {
	position
	key         recordKey
	isTombstone bool
	publication // zero unless an ack has named the position
}

// A publication is the knowledge that only a record's publisher has.
type publication struct {
	sentAt, ackedAt time.Time // the append lies between these times
}

// A gap is a range of offsets that a reader has passed without a record and without a report of loss.
type gap struct {
	extent
	shard    uint32
	by       string
	passedAt time.Time
}

// A replay is the result of reading every shard from its start to its end.
type replay struct {
	shards   []extent
	found    map[position]bool
	endedAt  time.Time
	payloads map[digest]bool // of the records that were found
	// required limits the records that the replay can lack, unless it is nil. A restore aborts transactions that the
	// original brokers commit, and it skips the offsets of the records after the backup.
	required map[position]bool
}

// lacks reports whether the replay has passed a position without finding a record.
func (r replay) lacks(at position) bool {
	if r.required != nil && !r.required[at] {
		return false
	}
	return isBeforeEnd(at, r.shards) && at.offset >= r.shards[at.shard].first && !r.found[at]
}

func isBeforeEnd(at position, shards []extent) bool {
	return int(at.shard) < len(shards) && at.offset < shards[at.shard].end
}

func newTable(routing record.Routing) *table {
	return &table{
		routing: routing,
		rows:    make(map[position]*row), rowsByKey: make(map[recordKey][]*row), unlocated: make(map[recordKey]int),
	}
}

// addUnlocated changes the number of copies of each record that may be stored at unknown positions.
func (t *table) addUnlocated(records []content, copies int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, c := range records {
		t.unlocated[c.key] += copies
	}
}

// observe reports the record at a position. p is nil unless the caller has published the record.
func (t *table) observe(at position, c content, p *publication) {
	t.mu.Lock()
	defer t.mu.Unlock()
	r := t.rows[at]
	if r == nil {
		r = &row{position: at, key: c.key, isTombstone: c.isNull && c.key.isPresent}
		t.rows[at] = r
		t.rowsByKey[c.key] = append(t.rowsByKey[c.key], r)
	}
	if p != nil {
		r.publication = *p
	}
}

func (t *table) addGap(g gap) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.gaps = append(t.gaps, g)
}

// follows reports whether r supersedes other, which has the same key. Records in different shards are unrelated.
func (r *row) follows(other *row) bool { return r.shard == other.shard && r.offset > other.offset }

// explainRemovable describes a record and those that supersede it.
func (t *table) explainRemovable(at position) string {
	t.mu.Lock()
	defer t.mu.Unlock()
	old := t.rows[at]
	text := fmt.Sprint(at)
	for _, r := range t.rowsByKey[old.key] {
		if r.follows(old) {
			text += fmt.Sprintf("; %v was sent %v later", r.position, r.sentAt.Sub(old.ackedAt))
		}
	}
	return text
}

// checkRemoval returns an error unless compaction may have removed r by the given time from the given shards.
func (t *table) checkRemoval(r *row, by time.Time, shards []extent) error {
	age := by.Sub(r.sentAt)
	switch {
	case !r.key.isPresent:
		return fmt.Errorf("%v, which has no key", r)
	case age < t.minLag:
		return fmt.Errorf("%v at the age of %v, although the minimum lag is %v", r, age, t.minLag)
	case t.unlocated[r.key] > 0, r.isTombstone && age >= t.deleteRetention:
		return nil
	}
	for _, other := range slices.Backward(t.rowsByKey[r.key]) {
		if isBeforeEnd(other.position, shards) && other.follows(r) {
			return nil
		}
	}
	return fmt.Errorf("%v, which is the latest record of its key (tombstone: %t, age: %v)", r, r.isTombstone, age)
}

// checkGaps returns an error if a reader has missed a record that was neither deleted nor removable.
func (t *table) checkGaps(shards []extent) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, g := range t.gaps {
		if !isBeforeEnd(position{g.shard, g.end - 1}, shards) {
			return fmt.Errorf("%s has passed offset %d of shard %d, beyond %+v", g.by, g.end-1, g.shard, shards)
		}
		for offset := max(g.first, shards[g.shard].first); offset < g.end; offset++ {
			r := t.rows[position{g.shard, offset}]
			if r == nil {
				continue
			}
			if err := t.checkRemoval(r, g.passedAt, shards); err != nil {
				return fmt.Errorf("%s has missed %w", g.by, err)
			}
		}
	}
	return nil
}

// mayHaveRemoved reports whether compaction may have removed the record at a position by now.
func (t *table) mayHaveRemoved(at position, shards []extent) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.rows[at] == nil || t.checkRemoval(t.rows[at], time.Now(), shards) == nil
}

// checkLostKeys returns an error if a replay lacks a record that compaction must keep.
func (t *table) checkLostKeys(p replay) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	for at, r := range t.rows {
		if !p.lacks(at) {
			continue
		}
		if err := t.checkRemoval(r, p.endedAt, p.shards); err != nil {
			return fmt.Errorf("a replay lacks %w", err)
		}
	}
	return nil
}

// checkResurrectedKeys returns an error if the second replay ends with a value of a key, although the first replay
// shows that a newer record of that key had been removed.
func (t *table) checkResurrectedKeys(first, second replay) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	for at := range second.found {
		value := t.rows[at]
		if !value.key.isPresent || value.isTombstone {
			continue
		}
		var removed *row
		isLatest := true
		for _, other := range slices.Backward(t.rowsByKey[value.key]) {
			if other == value || value.follows(other) || !isBeforeEnd(other.position, first.shards) {
				continue
			}
			if !first.lacks(other.position) {
				isLatest = false
				break
			}
			if other.follows(value) {
				removed = other
			}
		}
		if isLatest && removed != nil {
			return fmt.Errorf("the value at %v has outlived the newer record at %v (tombstone: %t)",
				value, removed, removed.isTombstone)
		}
	}
	return nil
}

// removable returns the records of a replay that the next passes must remove: the superseded records, and the
// tombstones of a stream that does not retain them.
func (t *table) removable(p replay) (positions []position) {
	t.mu.Lock()
	defer t.mu.Unlock()
	dropsTombstones := t.deleteRetention == 0
	for at := range p.found {
		r := t.rows[at]
		isNewer := func(other *row) bool { return other.follows(r) }
		if r.isTombstone && dropsTombstones || r.key.isPresent && slices.ContainsFunc(t.rowsByKey[r.key], isNewer) {
			positions = append(positions, at)
		}
	}
	return positions
}
