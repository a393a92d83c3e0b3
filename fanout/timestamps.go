package fanout

import (
	"slices"
	"sort"

	"felix/wal/record"
)

// SetLogAppendTime sets Frame.IsLogAppendTime for the following appends. The value is stored once per slab, so the
// first append after a change starts a new slab.
func (r *Ring) SetLogAppendTime(isSet bool) {
	if r.isLogAppendTime != isSet {
		r.Seal()
		r.isLogAppendTime = isSet
	}
}

// IsLogAppendTime reports whether the append time replaces the producer timestamps of the records. It is valid
// only for a frame from a Ring.
func (f *Frame) IsLogAppendTime() bool { return f.slab.isLogAppendTime }

// IndexTimestamp records the largest timestamp of the batch that was just appended at base, in Unix milliseconds.
// A batch with many records can span several slabs.
func (r *Ring) IndexTimestamp(base record.Offset, maxMillis int64) {
	for _, s := range slices.Backward(r.slabs) {
		s.maxTimestampMillis = max(s.maxTimestampMillis, maxMillis)
		if s.frames[0].BaseOffset <= base {
			return
		}
	}
}

// ProbeTimestamps runs one step of a search by timestamp, whose candidate is a part of one slab. p.From must be
// in [Start, Tail), and IndexTimestamp must have been called for every batch.
func (r *Ring) ProbeTimestamps(p *record.TimestampProbe) {
	first := sort.Search(len(r.slabs), func(i int) bool { return r.slabs[i].frames[0].BaseOffset > p.From }) - 1
	for _, s := range r.slabs[first:] {
		if !p.Visit(s.frames[s.frameCount-1].End(), s.maxTimestampMillis) {
			return
		}
	}
}
