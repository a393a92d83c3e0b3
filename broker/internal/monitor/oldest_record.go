package monitor

import (
	"cmp"

	"felix/broker/internal/queue"
)

// This file keeps the append time of each group's oldest unsettled record, so that a scrape need not read the log.

// recordPositionTime adds a sample of a group, and must precede recordPosition.
func (s *subscriberSample) recordPositionTime(g *queue.Sample) {
	isFirstUnsent := !g.HasUnsettled() && !s.mayHaveDelayedRecords()
	switch {
	case g.PositionAppendMicros != 0 || g.Position >= g.Tail || isFirstUnsent:
		s.positionAppendMicros = g.PositionAppendMicros
		s.isPositionTimeStale = false
	case g.Position != s.position || s.positionAppendMicros == 0:
		s.isPositionTimeStale = true
	}
}

// oldestAppendMicros returns the append time of a group's oldest unsettled record, or 0 if there is none or if the
// time is unknown.
func (s *subscriberSample) oldestAppendMicros() int64 {
	if s.firstUnsentOffset >= s.sampledTail || s.mayHaveDelayedRecords() {
		return s.positionAppendMicros
	}
	return cmp.Or(s.positionAppendMicros, s.firstUnsentAppendMicros)
}
