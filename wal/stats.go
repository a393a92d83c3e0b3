package wal

import (
	"sync/atomic"
	"time"
)

// laneStats are counters that only grow.
type laneStats struct {
	batches, bodyBytes               atomic.Uint64
	groups, syncs, marks, rolls      atomic.Uint64
	logBytes                         atomic.Uint64
	zeroedGroups, zeroedBytes        atomic.Uint64
	recycled, released, movedBatches atomic.Uint64
	diskFull                         atomic.Uint64
	spares                           atomic.Int64 // kept now
	backend                          atomic.Pointer[string]

	sampleMicros atomic.Int64 // clock of the last check, microseconds
	sampleBytes  atomic.Uint64
}

// recentLogBytes estimates the bytes of two seconds at the present rate, updated once a second at most. Until then it is
// fallback. Only the keeper calls it.
func (s *laneStats) recentLogBytes(now time.Time, fallback int64) int64 {
	at, us := s.sampleMicros.Load(), now.UnixMicro()
	if at == 0 || us < at {
		s.sampleMicros.Store(us)
		s.sampleBytes.Store(s.logBytes.Load())
		return fallback
	}
	if us-at < 1e6 {
		return fallback
	}
	n := s.logBytes.Load()
	per := int64(n-s.sampleBytes.Load()) * 2e6 / (us - at)
	if us-at > 2e6 {
		s.sampleMicros.Store(us)
		s.sampleBytes.Store(n)
	}
	return per
}

// Stats is a snapshot of a lane's counters. Each grows over the life of the Lane.
type Stats struct {
	Backend      string
	Batches      uint64 // appended by the owner and written
	BodyBytes    uint64 // encoded bytes of these
	Groups       uint64 // written, marks and checkpoints included
	Syncs        uint64
	Marks        uint64
	Rolls        uint64
	LogBytes     uint64 // written to segments, headers and padding included, zeroing apart
	ZeroedGroups uint64 // groups that went into blocks written before
	ZeroedBytes  uint64 // zeros written ahead
	Recycled     uint64 // segments made from spares
	Released     uint64 // segments emptied by retention
	MovedBatches uint64
	DiskFull     uint64 // failed tries to make a segment for want of space
	Segments     int    // that hold log
	PendingBytes int64  // bytes appended or kept free for upkeep, and not written; falls as groups are written
	OpenSegments int    // sealed ones whose file is open for reads
	DiskBytes    int64  // of all segment files: those that hold log, the next one, those about to be freed, spares
	Full         bool   // there is no room for the next segment, or for one that a batch needed
	Failed       error
}

// StatsOffCore returns the lane's counters.
func (l *Lane) StatsOffCore() Stats {
	s := &l.stats
	out := Stats{Batches: s.batches.Load(), BodyBytes: s.bodyBytes.Load(), Groups: s.groups.Load(),
		Syncs: s.syncs.Load(), Marks: s.marks.Load(), Rolls: s.rolls.Load(), LogBytes: s.logBytes.Load(),
		ZeroedGroups: s.zeroedGroups.Load(), ZeroedBytes: s.zeroedBytes.Load(), Recycled: s.recycled.Load(),
		Released: s.released.Load(), MovedBatches: s.movedBatches.Load(), DiskFull: s.diskFull.Load(),
		Full:   l.diskFull.Load() || l.minRejectedCost.Load() > 0,
		Failed: l.Err(), PendingBytes: l.reservedBytes.Load()}
	if p := s.backend.Load(); p != nil {
		out.Backend = *p
	}
	out.OpenSegments = l.manager.pool.openCount()
	out.DiskBytes = s.spares.Load() * l.opts.SegmentBytes // others are not kept
	k := &l.manager
	k.mu.Lock()
	defer k.mu.Unlock()
	out.Segments = len(k.segments)
	for _, list := range [][]*segment{k.segments, k.retired} {
		for _, seg := range list {
			out.DiskBytes += seg.size
		}
	}
	if k.next != nil {
		out.DiskBytes += k.next.size
	}
	return out
}

// Metrics calls emit for each figure of s, with the name that users see.
func (s Stats) Metrics(emit func(name string, value float64)) {
	share, full, failures := 1.0, 0.0, 0.0
	if s.Groups > 0 {
		share = float64(s.ZeroedGroups) / float64(s.Groups)
	}
	if s.Full {
		full = 1
	}
	if s.Failed != nil {
		failures = 1
	}
	emit("felix_storage_batches_total", float64(s.Batches))
	emit("felix_storage_batch_bytes_total", float64(s.BodyBytes))
	emit("felix_storage_groups_total", float64(s.Groups))
	emit("felix_storage_groups_zeroed_total", float64(s.ZeroedGroups))
	emit("felix_storage_groups_zeroed_ratio", share)
	emit("felix_storage_sync_batch_appends_sum", float64(s.Batches))
	emit("felix_storage_sync_batch_appends_count", float64(s.Syncs))
	emit("felix_storage_marks_total", float64(s.Marks))
	emit("felix_storage_log_bytes_total", float64(s.LogBytes))
	emit("felix_storage_zeroed_bytes_total", float64(s.ZeroedBytes))
	emit("felix_storage_disk_bytes", float64(s.DiskBytes))
	emit("felix_storage_segments", float64(s.Segments))
	emit("felix_storage_open_sealed_segments", float64(s.OpenSegments))
	emit("felix_storage_segment_roll_total", float64(s.Rolls))
	emit("felix_storage_segments_recycled_total", float64(s.Recycled))
	emit("felix_storage_segments_released_total", float64(s.Released))
	emit("felix_storage_batches_moved_total", float64(s.MovedBatches))
	emit("felix_storage_full", full)
	emit("felix_storage_full_total", float64(s.DiskFull))
	emit("felix_storage_sync_failures_total", failures)
	emit(`felix_storage_backend_info{backend="`+s.Backend+`"}`, 1)
}
