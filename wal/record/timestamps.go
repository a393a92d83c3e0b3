package record

import "math"

// Timestamps summarizes the timestamps of a batch. The timestamp of a record is its producer timestamp, or its
// append time if it has none. The zero value describes no records.
type Timestamps struct {
	// MaxProducerMillis is the largest producer timestamp in Unix milliseconds, if UsesProducerTime is set.
	MaxProducerMillis int64
	UsesProducerTime  bool // at least one record has a producer timestamp
	UsesAppendTime    bool // at least one record has no producer timestamp
	// IsLogAppendTime makes the append time the timestamp of all records. The other fields are then zero.
	IsLogAppendTime bool
}

// add includes a record with an attribute prefix in the summary.
func (t *Timestamps) add(b []byte) {
	switch meta := MetaOf(b); {
	case !meta.HasTimestamp:
		t.UsesAppendTime = true
	case !t.UsesProducerTime || meta.TimestampMillis > t.MaxProducerMillis:
		t.UsesProducerTime = true
		t.MaxProducerMillis = meta.TimestampMillis
	}
}

// TimestampsOf summarizes records that have attribute prefixes.
func TimestampsOf(records []byte) (t Timestamps) {
	for b := range All(records) {
		t.add(b)
	}
	return t
}

// MaxMillis returns the largest timestamp in Unix milliseconds, given the append time in Unix microseconds.
func (t Timestamps) MaxMillis(appendMicros int64) int64 {
	switch {
	case !t.UsesProducerTime:
		return appendMicros / 1000
	case t.UsesAppendTime:
		return max(t.MaxProducerMillis, appendMicros/1000)
	}
	return t.MaxProducerMillis
}

// maxProbeEntries limits the index entries that a TimestampProbe examines, so that it occupies a lock or an event
// loop only for microseconds.
const maxProbeEntries = 1024

// A TimestampProbe is one step of a search for the first record whose timestamp is at least MinMillis. An index
// passes its entries to Visit in the order of their offsets. Afterwards, no record before From matches, and the
// caller must read the records in [From, To). That range is empty if the step has found no candidate.
type TimestampProbe struct {
	MinMillis int64
	From, To  Offset
	End       Offset // the offset at which the search ends
	// SkippedMillis is an upper bound of the timestamps that the step has skipped. It is below MinMillis.
	SkippedMillis int64
	Entries       int // number of calls of Visit
}

// NewTimestampProbe returns a probe of the offsets [from, end).
func NewTimestampProbe(minMillis int64, from, end Offset) TimestampProbe {
	return TimestampProbe{MinMillis: minMillis, From: from, To: from, End: end, SkippedMillis: math.MinInt64}
}

// Visit examines an entry which states that no timestamp in [p.From, to) exceeds maxMillis. It reports whether the
// probe wants the next entry.
func (p *TimestampProbe) Visit(to Offset, maxMillis int64) bool {
	p.Entries++
	p.To = min(to, p.End)
	if maxMillis >= p.MinMillis {
		return false
	}
	p.From = p.To
	p.SkippedMillis = max(p.SkippedMillis, maxMillis)
	return p.From < p.End && p.Entries < maxProbeEntries
}

// VisitUnknown ends the step with the candidate [p.From, to), for which the index has no entry.
func (p *TimestampProbe) VisitUnknown(to Offset) { p.Visit(to, math.MaxInt64) }
