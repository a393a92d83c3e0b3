package service

import (
	"sync/atomic"

	"felix/core"
)

// publishCounters are a dispatcher's private counters. See Stats for their meanings.
type publishCounters struct {
	batches, records, payloadBytes uint64
	acked, rejected, dropped, shed uint64
}

// sharedCounters is a copy of a dispatcher's counters that other goroutines may read. It is updated
// once per pass, so that a publish needs no atomic operation.
type sharedCounters struct {
	batches, records, payloadBytes     atomic.Uint64
	acked, rejected, dropped, shed     atomic.Uint64
	slotsInUse, slotsWaiting           atomic.Int64
	admitted, freedWhileWaiting, freed atomic.Uint64
}

func (s *sharedCounters) update(c *publishCounters, slots core.SlotStats) {
	s.batches.Store(c.batches)
	s.records.Store(c.records)
	s.payloadBytes.Store(c.payloadBytes)
	s.acked.Store(c.acked)
	s.rejected.Store(c.rejected)
	s.dropped.Store(c.dropped)
	s.shed.Store(c.shed)
	s.slotsInUse.Store(int64(slots.InUse))
	s.slotsWaiting.Store(int64(slots.Waiting))
	s.admitted.Store(slots.AdmittedWaiters)
	s.freedWhileWaiting.Store(slots.ReleasedToWaiters)
	s.freed.Store(slots.TotalReleased)
}

// Stats is a snapshot of the gauges (int64) and counters (uint64) of the publish path, summed over
// all cores.
type Stats struct {
	Batches      uint64 // publishes that were appended
	Records      uint64 // records that were appended
	PayloadBytes uint64 // bytes that were appended, without length prefixes

	Acked    uint64 // acknowledged publishes that succeeded
	Rejected uint64 // acknowledged publishes that failed or timed out
	Dropped  uint64 // unacknowledged publishes that were not appended
	Shed     uint64 // the part of Dropped that Limits.ShedUnacked caused

	SlotsInUse             int64  // publishes that hold a slot
	SlotsWaiting           int64  // publishes that wait for a slot
	WaitersAdmitted        uint64 // publishes that received a slot after waiting
	SlotsFreedWhileWaiting uint64 // slots that were released while publishes waited

	Tenants []TenantStats // tenants with nonzero counters, sorted by name, then OverflowTenant
}

// Stats returns the statistics as of each core's last pass. It does not wait for the cores.
func (s *Service) Stats() Stats {
	shedEarly := s.shedEarly.Load()
	stats := Stats{Dropped: shedEarly, Shed: shedEarly}
	for _, d := range s.dispatchers {
		c := &d.shared
		stats.Batches += c.batches.Load()
		stats.Records += c.records.Load()
		stats.PayloadBytes += c.payloadBytes.Load()
		stats.Acked += c.acked.Load()
		stats.Rejected += c.rejected.Load()
		stats.Dropped += c.dropped.Load()
		stats.Shed += c.shed.Load()
		stats.SlotsInUse += c.slotsInUse.Load()
		stats.SlotsWaiting += c.slotsWaiting.Load()
		stats.WaitersAdmitted += c.admitted.Load()
		stats.SlotsFreedWhileWaiting += c.freedWhileWaiting.Load()
	}
	stats.Tenants = s.accounts.stats()
	return stats
}

// QueueStats is a snapshot of one core's publish slots, for the broker's watchdog.
type QueueStats struct {
	Core    core.ID
	InUse   int64  // publishes that hold a slot
	Waiting int64  // publishes that wait for a slot
	Freed   uint64 // slots released since the start
}

// StalledSince reports whether publishes were waiting in both prev and s, an earlier and a later
// snapshot of the same core, and no slot was released in between.
func (s QueueStats) StalledSince(prev QueueStats) bool {
	return s.Waiting > 0 && prev.Waiting > 0 && s.Freed == prev.Freed
}

// Queues returns a snapshot of each core's publish slots. It does not wait for the cores.
func (s *Service) Queues() []QueueStats {
	queues := make([]QueueStats, len(s.dispatchers))
	for i, d := range s.dispatchers {
		c := &d.shared
		queues[i] = QueueStats{
			Core: d.core, InUse: c.slotsInUse.Load(), Waiting: c.slotsWaiting.Load(), Freed: c.freed.Load(),
		}
	}
	return queues
}
