package service

import (
	"fmt"
	"sync/atomic"

	"felix/core"
)

// publishCounters are a dispatcher's private counters. See Stats for their meanings.
type publishCounters struct {
	batches, records, payloadBytes uint64
	acked, rejected, dropped, shed uint64
	duplicates                     uint64
}

// sharedCounters is a copy of a dispatcher's counters that other goroutines may read. It is updated
// once per loop iteration, so that a publish needs no atomic operation.
type sharedCounters struct {
	batches, records, payloadBytes                      atomic.Uint64
	acked, rejected, dropped, shed                      atomic.Uint64
	duplicates                                          atomic.Uint64
	slotsInUse, slotsWaiting                            atomic.Int64
	waitersAdmitted, slotsFreedWhileWaiting, slotsFreed atomic.Uint64
}

func (s *sharedCounters) update(c *publishCounters, slots core.SlotStats) {
	s.batches.Store(c.batches)
	s.records.Store(c.records)
	s.duplicates.Store(c.duplicates)
	s.payloadBytes.Store(c.payloadBytes)
	s.acked.Store(c.acked)
	s.rejected.Store(c.rejected)
	s.dropped.Store(c.dropped)
	s.shed.Store(c.shed)
	s.slotsInUse.Store(int64(slots.InUse))
	s.slotsWaiting.Store(int64(slots.Waiting))
	s.waitersAdmitted.Store(slots.AdmittedWaiters)
	s.slotsFreedWhileWaiting.Store(slots.ReleasedToWaiters)
	s.slotsFreed.Store(slots.TotalReleased)
}

// Stats is a snapshot of the gauges (int64) and counters (uint64) of the publish path, summed over
// all cores.
type Stats struct {
	Batches      uint64 // publishes that were appended
	Records      uint64 // records that were appended
	PayloadBytes uint64 // bytes that were appended, without length prefixes
	Duplicates   uint64 // records that were dropped because of their message IDs

	Acked    uint64 // publishes that requested an ack and succeeded
	Rejected uint64 // publishes that requested an ack and failed or timed out
	Dropped  uint64 // fire-and-forget publishes that were not appended
	Shed     uint64 // the part of Dropped that Limits.ShedUnacked caused

	SlotsInUse             int64  // publishes that hold a slot
	SlotsWaiting           int64  // publishes that wait for a slot
	WaitersAdmitted        uint64 // publishes that received a slot after waiting
	SlotsFreedWhileWaiting uint64 // slots that were released while publishes waited

	Tenants []TenantStats // tenants with nonzero counters, sorted by name, then OverflowTenant
}

// Stats returns the statistics as of each core's last loop iteration. It does not wait for the
// cores.
func (s *Service) Stats() Stats {
	shedEarly := s.shedBeforeDispatch.Load()
	stats := Stats{Dropped: shedEarly, Shed: shedEarly}
	for _, d := range s.dispatchers {
		c := &d.sharedCounters
		stats.Batches += c.batches.Load()
		stats.Records += c.records.Load()
		stats.Duplicates += c.duplicates.Load()
		stats.PayloadBytes += c.payloadBytes.Load()
		stats.Acked += c.acked.Load()
		stats.Rejected += c.rejected.Load()
		stats.Dropped += c.dropped.Load()
		stats.Shed += c.shed.Load()
		stats.SlotsInUse += c.slotsInUse.Load()
		stats.SlotsWaiting += c.slotsWaiting.Load()
		stats.WaitersAdmitted += c.waitersAdmitted.Load()
		stats.SlotsFreedWhileWaiting += c.slotsFreedWhileWaiting.Load()
	}
	stats.Tenants = s.accounts.stats()
	return stats
}

// EmitMetrics calls emit with the Prometheus name and the value of each metric.
func (s *Service) EmitMetrics(emit func(name string, value float64)) {
	count := func(name string, value uint64) { emit(name, float64(value)) }
	gauge := func(name string, value int64) { emit(name, float64(max(value, 0))) }
	st := s.Stats()
	count(`felix_publish_requests_total{result="accepted"}`, st.Batches)
	count(`felix_publish_requests_total{result="ok"}`, st.Acked)
	count(`felix_publish_requests_total{result="error"}`, st.Rejected)
	count(`felix_publish_requests_total{result="dropped"}`, st.Dropped)
	count("felix_publish_shed_total", st.Shed)
	count("felix_publish_records_total", st.Records)
	count("felix_publish_duplicates_total", st.Duplicates)
	count("felix_publish_bytes_total", st.PayloadBytes)
	tenants := st.Tenants
	if n := len(tenants); n == 0 || tenants[n-1].Tenant != OverflowTenant {
		// Always emit the overflow tenant, so that every series exists from the start.
		tenants = append(tenants, TenantStats{Tenant: OverflowTenant})
	}
	for _, t := range tenants {
		tenant := func(name, action string, value uint64) {
			if value > 0 || t.Tenant == OverflowTenant {
				count(fmt.Sprintf(`%s{tenant=%q,action=%q}`, name, t.Tenant, action), value)
			}
		}
		tenant("felix_tenant_publish_queue_full_total", "rejected", t.QueueRejected)
		tenant("felix_tenant_publish_queue_full_total", "dropped", t.QueueShed)
		tenant("felix_tenant_publish_throttled_total", "rejected", t.QuotaRejected)
		tenant("felix_tenant_publish_throttled_total", "waited", t.QuotaWaits)
		tenant("felix_tenant_publish_throttled_total", "dropped", t.QuotaShed)
	}
	gauge("felix_inflight_requests", st.SlotsInUse)
	gauge("felix_broker_ingress_queue_depth", st.SlotsWaiting)
	gauge("felix_broker_ingress_bytes", s.budgets.IngressBytes())
	count("felix_broker_ingress_waited_total", st.WaitersAdmitted)
	perSlot := 1.0
	if st.SlotsFreedWhileWaiting > 0 {
		perSlot = float64(st.WaitersAdmitted) / float64(st.SlotsFreedWhileWaiting)
	}
	emit("felix_broker_admissions_per_freed_slot", perSlot)
	s.emitMemoryMetrics(emit)
}

// QueueStats is a snapshot of one core's publish slots, for the broker's watchdog.
type QueueStats struct {
	Core             core.ID
	SlotsInUse       int64  // publishes that hold a slot
	WaitingPublishes int64  // publishes that wait for a slot
	SlotsFreed       uint64 // slots released since the start
}

// StalledSince reports whether the core's publish queue has made no progress since the earlier
// snapshot prev: publishes were waiting in both snapshots, and no slot was released in between.
func (s QueueStats) StalledSince(prev QueueStats) bool {
	return s.WaitingPublishes > 0 && prev.WaitingPublishes > 0 && s.SlotsFreed == prev.SlotsFreed
}

// QueueStats returns a snapshot of each core's publish slots. It does not wait for the cores.
func (s *Service) QueueStats() []QueueStats {
	queues := make([]QueueStats, len(s.dispatchers))
	for i, d := range s.dispatchers {
		c := &d.sharedCounters
		queues[i] = QueueStats{
			Core:             d.core,
			SlotsInUse:       c.slotsInUse.Load(),
			WaitingPublishes: c.slotsWaiting.Load(),
			SlotsFreed:       c.slotsFreed.Load(),
		}
	}
	return queues
}
