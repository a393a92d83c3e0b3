package shard

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"
	"time"

	"felix/broker/internal/model"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// This file expires message IDs, and derives them from the log on followers and after a restart.

// idLifetime returns how long an ID stays in the table. That is longer than the window, so that a batch
// that was deduplicated at the end of the window gets the same response when it is resent.
func (s *Shard) idLifetime() time.Duration {
	window := s.stream.DedupWindow()
	return window + min(window, maxResendGrace)
}

// oldestIDOffset returns the offset of the oldest ID that is at most maxAge old, or the end of the shard.
// The age is measured on the monotonic clock. For an ID that was loaded from the log, that is only
// a lower bound, so its append time counts too, unless this broker's wall clock is suspect.
func (s *Shard) oldestIDOffset(l *core.Loop, maxAge time.Duration) record.Offset {
	if s.ids == nil {
		return s.appended
	}
	h := s.host
	for _, span := range s.ids.spans {
		heldFor := l.Now() - span.addedAt
		isOldByWallClock := span.appendMicros != 0 && !h.clockUnreliable.Load() &&
			h.AppendMicros(l)-span.appendMicros > (maxAge+s.SkewAllowance(maxAge, heldFor)).Microseconds()
		if heldFor <= maxAge && !isOldByWallClock {
			return span.first
		}
	}
	return s.appended
}

// expireIDs removes the expired IDs of a shard that this broker serves. It runs once per retentionInterval.
func (s *Shard) expireIDs(l *core.Loop) {
	t := s.ids
	if t == nil || !s.ServedLocally() {
		return
	}
	t.raiseFloor(min(s.oldestIDOffset(l, s.idLifetime()), s.committed))
	var err error
	switch {
	case s.log == nil:
	case t.count == 0:
		err = s.writeSlot(model.SlotMessageIDs, s.appended, nil, wal.None)
		s.host.scheduleCommit(l)
	case !t.isFloorSaved || t.savedFloor != t.index.floor:
		err = s.saveIDFloor()
		s.host.scheduleCommit(l)
	}
	if err == nil && t.count == 0 { // after an error, the next call retries
		s.ids = nil
	}
	s.UpdateUsage()
}

// raiseFloor removes the IDs below floor.
func (t *idTable) raiseFloor(floor record.Offset) {
	t.index.floor = max(t.index.floor, floor)
	expired := 0
	for ; expired < len(t.spans) && t.spans[expired].end <= floor; expired++ {
		t.count -= t.spans[expired].count
	}
	t.spans = slices.Delete(t.spans, 0, expired)
	t.index.shrink(t.count)
}

// saveIDFloor writes the replay offset of the IDs to the lane, and returns the lane's error.
func (s *Shard) saveIDFloor() error {
	t := s.ids
	value := binary.LittleEndian.AppendUint64(nil, uint64(t.index.floor))
	if err := s.writeSlot(model.SlotMessageIDs, t.index.floor+1, value, wal.None); err != nil {
		return err
	}
	t.savedFloor, t.isFloorSaved = t.index.floor, true
	return nil
}

// applyIDFloor applies a value of SlotMessageIDs that the leader has written.
func (s *Shard) applyIDFloor(value []byte) {
	if len(value) < 8 {
		s.ids = nil
	} else {
		if s.ids == nil {
			s.ids = new(idTable)
		}
		s.ids.raiseFloor(record.Offset(binary.LittleEndian.Uint64(value)))
	}
	s.UpdateUsage()
}

// applyIDs adds the IDs of a batch from the log to the table. It ignores the tenant's memory limit, because the
// leader has already admitted them. See idSpan for appendMicros.
func (s *Shard) applyIDs(b *wal.Batch, appendMicros int64) {
	t := s.ids
	if t == nil {
		return // the leader writes SlotMessageIDs before the first ID
	}
	if _, attributed := b.Extension(wal.ExtAttributes); !attributed {
		return
	}
	if _, ignored := b.Extension(wal.ExtIgnoreIDs); ignored {
		return
	}
	messages, _ := s.host.splitMessages(b.Records)
	t.index.prefetch(messages)
	added := idSpan{first: b.Base, end: b.End(), addedAt: s.host.loop.Now(), appendMicros: appendMicros}
	for _, m := range messages {
		if !m.hasID {
			continue
		}
		// A stored ID replaces an earlier entry, which had expired for the leader. The exception is a
		// message that continues from the previous piece of a large batch.
		offset := b.Base + record.Offset(m.index)
		from := offset
		if m.index == 0 && m.hash == t.lastAppliedHash && b.Time == t.lastAppliedMicros {
			from = s.log.startOffset
		}
		t.lastAppliedHash, t.lastAppliedMicros = m.hash, b.Time
		if _, found := t.index.insert(m.hash, from, offset); !found {
			added.count++
		}
	}
	t.addSpan(added)
	s.UpdateUsage()
}

// loadIDs restores the IDs of a durable shard from its records. Unreadable data is skipped with a warning.
func (s *Shard) loadIDs(state wal.ShardState, r restorer) {
	if !slices.Contains(state.Slots, model.SlotMessageIDs) {
		return
	}
	warn := func(err error) {
		if err != nil {
			r.warn(fmt.Sprintf("lane %d: %s: the message IDs for deduplication may be incomplete: %v",
				s.log.lane.ID(), s.stream.ShardName(s.index), s.Log().ReadError(err)))
		}
	}
	value, writtenAt, _, err := r.log.ReadSnapshotSlotOffCore(s.log.id, model.SlotMessageIDs)
	warn(err)
	if err != nil {
		value = binary.LittleEndian.AppendUint64(nil, uint64(min(writtenAt, state.End)))
	}
	if len(value) < 8 {
		return
	}
	r.applyChange(func() { s.applyIDFloor(value) })
	if from := max(record.Offset(binary.LittleEndian.Uint64(value)), state.Start); from < state.End {
		apply := func(b *wal.Batch) { s.applyIDs(b, b.Time) }
		warn(r.replay(s.log.id, from, state.End, apply, func(record.Offset) {}))
	}
}

// rollBackIDs removes the IDs of uncommitted records when the broker stops serving the shard.
func (s *Shard) rollBackIDs() {
	t := s.ids
	if t == nil {
		return
	}
	t.isFloorSaved = false
	t.index.floor = min(t.index.floor, s.committed) // the table may have begun after uncommitted records
	if len(t.spans) == 0 || t.spans[len(t.spans)-1].end <= s.committed {
		return
	}
	t.index.removeFrom(s.committed)
	for len(t.spans) > 0 {
		last := &t.spans[len(t.spans)-1]
		if last.first < s.committed {
			last.end = min(last.end, s.committed) // its count stays an upper bound
			break
		}
		t.count -= last.count
		t.spans = t.spans[:len(t.spans)-1]
	}
	s.UpdateUsage()
}

// firstOffsetWithID returns the offset from which the records are needed to restore the shard's IDs.
func (s *Shard) firstOffsetWithID() record.Offset {
	if s.ids == nil {
		return math.MaxUint64
	}
	return s.ids.index.floor
}

// A batch that consists of duplicates consumes a sequence number of its producer, but is not in the log. The
// producer's next stored batch therefore has the extension wal.ExtEmptyBatches. Otherwise other replicas would
// see a gap, and forget the producer's earlier batches.

// appendEmptyBatches appends wal.ExtEmptyBatches to extensions if the producer's latest batches were empty.
func (ps *producerTable) appendEmptyBatches(extensions []byte, id uint64) []byte {
	p := ps.byID[id]
	if p == nil {
		return extensions
	}
	first := p.nextSequence
	for first > p.oldestSequence() && p.batches[(first-1)%dedupWindowBatches].digest == emptyDigest {
		first--
	}
	if first == p.nextSequence {
		return extensions
	}
	return wal.AppendExtension(extensions, wal.ExtEmptyBatches, []byte{byte(p.nextSequence - first)})
}

// emptyDigest is the digest of a batch without records.
const emptyDigest = 0

// applyEmptyBatches prepares the table for a batch from the log. It records the empty batches before b. It
// also forgets empty batches from b's sequence number on, which only this broker has seen as leader.
func (ps *producerTable) applyEmptyBatches(b *wal.Batch) {
	p := ps.byID[b.Producer]
	if p != nil && b.Sequence >= p.oldestSequence() && b.Sequence < p.nextSequence &&
		p.batches[b.Sequence%dedupWindowBatches].digest == emptyDigest {
		ps.rollbackBatch(&Append{ProducerID: b.Producer, Sequence: b.Sequence})
	}
	if count, _ := b.Extension(wal.ExtEmptyBatches); len(count) == 1 {
		for sequence := b.Sequence - min(b.Sequence, uint64(count[0])); sequence < b.Sequence; sequence++ {
			ps.recordBatch(b.Producer, sequence, dedupEntry{digest: emptyDigest, baseOffset: b.Base})
		}
	}
}
