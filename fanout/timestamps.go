package fanout

import (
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

// IndexTimestamp records the largest timestamp of the batch that was just appended, in Unix milliseconds.
func (r *Ring) IndexTimestamp(maxMillis int64) {
	s := r.slabs[len(r.slabs)-1]
	s.maxTimestampMillis = max(s.maxTimestampMillis, maxMillis)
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
