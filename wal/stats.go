package wal

import (
	"sync/atomic"
	"time"
)

// laneStats holds the counters behind Stats.
type laneStats struct {
	batches, bodyBytes               atomic.Uint64
	groups, syncs, marks, rolls      atomic.Uint64
	logBytes                         atomic.Uint64
	zeroedGroups, zeroedBytes        atomic.Uint64
	recycled, released, movedBatches atomic.Uint64
	diskFull                         atomic.Uint64
	spares                           atomic.Int64 // current number of spare files
	backend                          atomic.Pointer[string]

	sampleMicros atomic.Int64 // time of the last rate sample, in Unix microseconds
	sampleBytes  atomic.Uint64
}

// recentLogBytes estimates the bytes written in two seconds at the current rate. It returns
// fallback until the current sample is a second old. Only the segment manager calls it.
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

// Stats is a snapshot of a lane's metrics. The uint64 fields are counters since Open, and the other
// fields describe the current state.
type Stats struct {
	Backend      string
	Batches      uint64 // batches appended by the owner and written
	BodyBytes    uint64 // encoded size of those batches
	Groups       uint64 // commit groups written, including marks and checkpoints
	Syncs        uint64
	Marks        uint64
	Rolls        uint64
	LogBytes     uint64 // bytes written, including headers and padding but not zeroing
	ZeroedGroups uint64 // groups written to already initialized blocks
	ZeroedBytes  uint64 // zeros written ahead of the log
	Recycled     uint64 // segments created from spares
	Released     uint64 // segments emptied by retention
	MovedBatches uint64
	DiskFull     uint64 // segment creations that failed for lack of space
	Segments     int    // segments that are part of the log
	PendingBytes int64  // disk space reserved for data that is not yet written
	OpenSegments int    // sealed segments whose file is open for reading
	DiskBytes    int64  // size of all segment files, including next, retired and spare
	Full         bool   // the next segment, or an oversized segment, does not fit on the disk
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
	out.DiskBytes = s.spares.Load() * l.opts.SegmentBytes // all spares have this size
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

// Metrics calls emit with the exported name and the value of each metric in s.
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
