package monitor

import "felix/wal/record"

// A gapHistory keeps the offsets that compaction by key has removed out of a subscriber's rate and lag.
type gapHistory struct {
	previous     subscriberProgress // the previous sample, before its adjustment
	removedAhead uint64             // the removed offsets that the subscriber had not reached at that time
	passed       uint64             // the total of the removed offsets that the subscriber has passed
}

// adjust corrects a new sample. recordsBetween is logread.Log.RecordsBetween. The result reports that the first
// unsent record may have been removed since the previous sample.
func (h *gapHistory) adjust(p *subscriberProgress, recordsBetween func(from, to record.Offset) uint64) bool {
	removedBetween := func(from, to record.Offset) uint64 {
		offsets := uint64(max(from, to) - from)
		return offsets - min(recordsBetween(from, to), offsets)
	}
	before := *h
	if p.countsOffsets && p.deliveredRecords > h.previous.deliveredRecords {
		// The limit removedAhead excludes records that were removed only after the subscriber had read them.
		removed := removedBetween(h.previous.firstUnsentOffset, p.firstUnsentOffset)
		h.passed += min(removed, h.removedAhead, p.deliveredRecords-h.previous.deliveredRecords)
	}
	h.passed = min(h.passed, p.deliveredRecords) // The subscriber may have moved back.
	h.previous = *p
	h.removedAhead = removedBetween(p.firstUnsentOffset, p.tailOffset)
	p.deliveredRecords -= h.passed
	if p.firstUnsentOffset+record.Offset(h.removedAhead) == p.tailOffset {
		p.firstUnsentOffset = p.tailOffset
	}
	return h.removedAhead != before.removedAhead
}
