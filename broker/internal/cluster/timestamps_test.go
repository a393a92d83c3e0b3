package cluster_test

import (
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
)

// verifyLargestTimestamp compares a search in the local replica of s with a scan of its records. It returns false if
// the replica is not readable yet, or was trimmed meanwhile.
func (w *world) verifyLargestTimestamp(s *shard.Shard) bool {
	log := s.Log()
	stored := log.Contents()
	search := logread.TimestampSearch{Log: log, Start: stored.Start, End: stored.End}
	search.Charge = func(int) error { return nil }
	got, err := search.Largest()
	if err != nil {
		return false
	}
	var want *logread.TimestampMatch
	for from := stored.Start; from < stored.End; {
		page, next, err := log.Read(from, stored.End, 0, 0)
		if err != nil || next == from {
			return false
		}
		for _, r := range page {
			millis := r.AppendMicros / 1000
			if meta := r.Meta(); meta.HasTimestamp {
				millis = meta.TimestampMillis
			}
			if want == nil || millis > want.Millis {
				want = &logread.TimestampMatch{Offset: r.Offset, Millis: millis}
			}
		}
		from = next
	}
	if (got == nil) != (want == nil) || got != nil && *got != *want {
		w.t.Errorf("the largest timestamp of %s is %+v, want %+v", log.Name(), got, want)
	}
	return true
}
