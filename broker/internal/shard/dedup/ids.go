package dedup

import (
	"math"
	"slices"
	"time"
	"unsafe"

	"felix/broker/internal/base/quota"
	"felix/wal"
	"felix/wal/record"
)

// IDs holds the message IDs that a shard has stored recently. The zero value is an empty table.
type IDs struct {
	index idIndex
	spans []Span // oldest first
	count int    // the sum of Span.count
	// SavedFloor is the replay offset that this broker has written to SlotMessageIDs. It is valid if
	// IsFloorSaved is set. The owner clears IsFloorSaved whenever it begins to serve the shard.
	SavedFloor   record.Offset
	IsFloorSaved bool
	// lastAppliedHash and lastAppliedMicros identify the last message that Apply has seen.
	lastAppliedHash   idHash
	lastAppliedMicros int64
}

// A Span describes the IDs that were added within one second. They expire together.
type Span struct {
	first, end record.Offset
	count      int
	addedAt    time.Duration // loop time of the last addition
	// appendMicros is the append time of the last ID if the IDs were loaded from the log. It is 0 if this
	// process has appended or replicated them, because addedAt then gives their age without a wall clock.
	appendMicros int64
}

// AddSpan records that the IDs described by next have been inserted into the index.
func (t *IDs) AddSpan(next Span) {
	if next.count == 0 {
		return
	}
	t.count += next.count
	if len(t.spans) > 0 {
		last := &t.spans[len(t.spans)-1]
		if last.addedAt/time.Second == next.addedAt/time.Second && last.appendMicros/1e6 == next.appendMicros/1e6 {
			next.first = last.first
			next.count += last.count
			*last = next
			return
		}
	}
	t.spans = append(t.spans, next)
}

// Len returns an upper bound on the number of IDs in the table.
func (t *IDs) Len() int { return t.count }

// Floor returns the offset from which the shard's records are needed to rebuild t, which may be nil.
func (t *IDs) Floor() record.Offset {
	if t == nil {
		return math.MaxUint64
	}
	return t.index.floor
}

// MemoryBytes returns the memory to charge for t, which may be nil.
func (t *IDs) MemoryBytes() int64 { return t.bytesWith(0) }

// bytesWith is like MemoryBytes for a table with extraIDs more IDs.
func (t *IDs) bytesWith(extraIDs int) int64 {
	const fixedBytes, spanBytes = int64(unsafe.Sizeof(IDs{})), int64(unsafe.Sizeof(Span{}))
	switch {
	case t != nil:
		return fixedBytes + int64(cap(t.spans))*spanBytes + max(t.index.slotBytes(), int64(t.count+extraIDs)*bytesPerID)
	case extraIDs > 0:
		return fixedBytes + int64(extraIDs)*bytesPerID
	}
	return 0
}

// idHeadroomDivisor keeps an eighth of the memory for state free of message IDs, so that a busy
// publisher cannot prevent new keys and groups.
const idHeadroomDivisor = 8

// Admits reports whether the tenant has memory for the IDs of b. A batch without a new ID is always
// admitted. IDs below the offset from have expired. t may be nil.
func (t *IDs) Admits(b *Batch, from record.Offset, tenant *quota.Tenant) bool {
	growth := t.bytesWith(b.idCount) - t.bytesWith(0)
	if growth == 0 || tenant.AllowsState(growth+tenant.StateLimitBytes()/idHeadroomDivisor) {
		return true
	}
	return t != nil && !slices.ContainsFunc(b.messages, func(m message) bool {
		_, found := t.index.lookup(m.hash, from)
		return m.hasID && !found
	})
}

// lookUp returns the offset of an ID, if it is at least from. t may be nil.
func (t *IDs) lookUp(hash idHash, from record.Offset) (offset record.Offset, found bool) {
	if t == nil {
		return 0, false
	}
	return t.index.lookup(hash, from)
}

// Insert returns the duplicates in b, and inserts the IDs of the other messages, which the shard is about to store
// at the offset base. The caller must then call AddSpan or Discard. IDs below the offset from have expired, and now
// is the loop time. remote is nil, or has just resolved b.
func (t *IDs) Insert(
	b *Batch, remote *Remote, from, base record.Offset, now time.Duration,
) (duplicates record.Duplicates, added Span) {
	t.index.prefetch(b.messages)
	added = Span{first: base, end: base, addedAt: now}
	for _, m := range b.messages {
		if m.hasID {
			if duplicate, found := remote.findOriginal(t, b, m, from); found {
				duplicates = duplicates.Add(duplicate)
				continue
			}
			if original, found := t.index.insert(m.hash, from, added.end); found {
				duplicates = duplicates.Add(record.Duplicate{Index: m.index, Count: m.count, Offset: original})
				continue
			}
			added.count++
		}
		added.end += record.Offset(m.count)
	}
	return duplicates, added
}

// Discard undoes Insert after the log has rejected the records.
func (t *IDs) Discard(b *Batch, base record.Offset) {
	for _, m := range b.messages {
		if m.hasID {
			t.index.remove(m.hash, base)
		}
	}
}

// EarlierDuplicates returns the duplicates that Insert found when b was first stored, at the offset base. The result
// omits the originals that have left the table since then. t and remote may be nil.
func (t *IDs) EarlierDuplicates(b *Batch, remote *Remote, base record.Offset) (duplicates record.Duplicates) {
	next := base
	for _, m := range b.messages {
		if original, found := t.lookUp(m.hash, 0); m.hasID && found && original < next {
			duplicates = duplicates.Add(record.Duplicate{Index: m.index, Count: m.count, Offset: original})
		} else if duplicate, found := remote.findOriginal(t, b, m, 0); found {
			duplicates = duplicates.Add(duplicate)
		} else {
			next += record.Offset(m.count)
		}
	}
	return duplicates
}

// Oldest returns the offset of the first Span whose times satisfy isRecent, or else end. t may be nil.
func (t *IDs) Oldest(end record.Offset, isRecent func(addedAt time.Duration, appendMicros int64) bool) record.Offset {
	if t == nil {
		return end
	}
	for _, span := range t.spans {
		if isRecent(span.addedAt, span.appendMicros) {
			return span.first
		}
	}
	return end
}

// RaiseFloor removes the IDs below floor.
func (t *IDs) RaiseFloor(floor record.Offset) {
	t.index.floor = max(t.index.floor, floor)
	expired := 0
	for ; expired < len(t.spans) && t.spans[expired].end <= floor; expired++ {
		t.count -= t.spans[expired].count
	}
	t.spans = slices.Delete(t.spans, 0, expired)
	t.index.shrink(t.count)
}

// Apply adds the IDs of a batch from a log that begins at the offset start. It ignores the tenant's memory limit,
// because the leader has already admitted them. now is the loop time. See Span for appendMicros.
func (t *IDs) Apply(sp *Splitter, b *wal.Batch, start record.Offset, now time.Duration, appendMicros int64) {
	if _, attributed := b.Extension(wal.ExtAttributes); !attributed {
		return
	}
	if _, ignored := b.Extension(wal.ExtIgnoreIDs); ignored || b.IsOpaque || b.IsTransactional {
		return // a batch whose IDs count is never compressed
	}
	messages := sp.Split(b.Records, nil).messages
	t.index.prefetch(messages)
	added := Span{first: b.Base, end: b.End(), addedAt: now, appendMicros: appendMicros}
	for _, m := range messages {
		if !m.hasID {
			continue
		}
		// A stored ID replaces an earlier entry, which had expired for the leader. The exception is a
		// message that continues from the previous piece of a large batch.
		offset := b.Base + record.Offset(m.index)
		from := offset
		if m.index == 0 && m.hash == t.lastAppliedHash && b.Time == t.lastAppliedMicros {
			from = start
		}
		t.lastAppliedHash, t.lastAppliedMicros = m.hash, b.Time
		if _, found := t.index.insert(m.hash, from, offset); !found {
			added.count++
		}
	}
	t.AddSpan(added)
}

// RollBack removes the IDs from the offset committed on.
func (t *IDs) RollBack(committed record.Offset) {
	t.index.floor = min(t.index.floor, committed) // the table may have begun after uncommitted records
	if len(t.spans) == 0 || t.spans[len(t.spans)-1].end <= committed {
		return
	}
	t.index.removeFrom(committed)
	for len(t.spans) > 0 {
		last := &t.spans[len(t.spans)-1]
		if last.first < committed {
			last.end = min(last.end, committed) // its count stays an upper bound
			break
		}
		t.count -= last.count
		t.spans = t.spans[:len(t.spans)-1]
	}
}
