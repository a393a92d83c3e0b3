package wal

import (
	"sync/atomic"
	"time"
)

// laneStats holds the counters behind Stats.
type laneStats struct {
	batches, batchBytes                                  atomic.Uint64
	groups, syncs, syncMarkers, segmentRolls             atomic.Uint64
	logBytes                                             atomic.Uint64
	prezeroedGroups, zeroedBytes                         atomic.Uint64
	recycledSegments, releasedSegments, relocatedBatches atomic.Uint64
	diskFullErrors                                       atomic.Uint64
	spareSegments                                        atomic.Int64 // current number of spare files
	backendName                                          atomic.Pointer[string]

	rateSampleMicros   atomic.Int64 // time of the last rate sample, in Unix microseconds
	rateSampleLogBytes atomic.Uint64
}

// recentLogBytes estimates how many bytes the lane writes in two seconds at its current rate. It
// returns fallback if the rate has been measured for less than a second. Only the segment manager
// calls it.
func (s *laneStats) recentLogBytes(now time.Time, fallback int64) int64 {
	at, us := s.rateSampleMicros.Load(), now.UnixMicro()
	if at == 0 || us < at {
		s.rateSampleMicros.Store(us)
		s.rateSampleLogBytes.Store(s.logBytes.Load())
		return fallback
	}
	if us-at < 1e6 {
		return fallback
	}
	n := s.logBytes.Load()
	per := int64(n-s.rateSampleLogBytes.Load()) * 2e6 / (us - at)
	if us-at > 2e6 {
		s.rateSampleMicros.Store(us)
		s.rateSampleLogBytes.Store(n)
	}
	return per
}

// Stats is a snapshot of a lane's metrics. The uint64 fields are counters since Open, and the other
// fields describe the current state.
type Stats struct {
	Backend          string
	Batches          uint64 // batches appended by the owner and written
	BatchBytes       uint64 // encoded size of those batches
	Groups           uint64 // commit groups written, including sync markers and checkpoints
	Syncs            uint64
	SyncMarkers      uint64
	SegmentRolls     uint64
	LogBytes         uint64 // bytes written, including headers and padding but not zeroing
	PrezeroedGroups  uint64 // groups written to already initialized blocks
	ZeroedBytes      uint64 // zeros written ahead of the log
	RecycledSegments uint64 // segments created from spares
	ReleasedSegments uint64 // segments emptied by retention
	RelocatedBatches uint64
	DiskFullErrors   uint64 // segment creations that failed for lack of space
	Segments         int    // segments that are part of the log
	ReservedBytes    int64  // disk space reserved for data that is not yet written
	OpenSegments     int    // sealed segments whose file is open for reading
	DiskBytes        int64  // size of all segment files, including next, retired and spare
	IsDiskFull       bool   // the next segment, or an oversized segment, does not fit on the disk
	Failure          error
}

// StatsOffCore returns the lane's counters.
func (l *Lane) StatsOffCore() Stats {
	s := &l.stats
	out := Stats{Batches: s.batches.Load(), BatchBytes: s.batchBytes.Load(), Groups: s.groups.Load(),
		Syncs: s.syncs.Load(), SyncMarkers: s.syncMarkers.Load(), SegmentRolls: s.segmentRolls.Load(),
		LogBytes:        s.logBytes.Load(),
		PrezeroedGroups: s.prezeroedGroups.Load(), ZeroedBytes: s.zeroedBytes.Load(),
		RecycledSegments: s.recycledSegments.Load(),
		ReleasedSegments: s.releasedSegments.Load(), RelocatedBatches: s.relocatedBatches.Load(),
		DiskFullErrors: s.diskFullErrors.Load(),
		IsDiskFull:     l.diskFull.Load() || l.minRejectedBytes.Load() > 0,
		Failure:        l.Err(), ReservedBytes: l.reservedBytes.Load()}
	if p := s.backendName.Load(); p != nil {
		out.Backend = *p
	}
	out.OpenSegments = l.manager.pool.openCount()
	out.DiskBytes = s.spareSegments.Load() * l.opts.SegmentBytes // all spares have this size
	k := &l.manager
	k.mu.Lock()
	defer k.mu.Unlock()
	out.Segments = len(k.segments)
	for _, list := range [][]*segment{k.segments, k.recycleQueue} {
		for _, seg := range list {
			out.DiskBytes += seg.size
		}
	}
	if k.nextSegment != nil {
		out.DiskBytes += k.nextSegment.size
	}
	return out
}

// EmitMetrics calls emit with the exported name and the value of each metric in s.
func (s Stats) EmitMetrics(emit func(name string, value float64)) {
	share, full, failures := 1.0, 0.0, 0.0
	if s.Groups > 0 {
		share = float64(s.PrezeroedGroups) / float64(s.Groups)
	}
	if s.IsDiskFull {
		full = 1
	}
	if s.Failure != nil {
		failures = 1
	}
	emit("felix_storage_batches_total", float64(s.Batches))
	emit("felix_storage_batch_bytes_total", float64(s.BatchBytes))
	emit("felix_storage_groups_total", float64(s.Groups))
	emit("felix_storage_groups_zeroed_total", float64(s.PrezeroedGroups))
	emit("felix_storage_groups_zeroed_ratio", share)
	emit("felix_storage_sync_batch_appends_sum", float64(s.Batches))
	emit("felix_storage_sync_batch_appends_count", float64(s.Syncs))
	emit("felix_storage_marks_total", float64(s.SyncMarkers))
	emit("felix_storage_log_bytes_total", float64(s.LogBytes))
	emit("felix_storage_zeroed_bytes_total", float64(s.ZeroedBytes))
	emit("felix_storage_disk_bytes", float64(s.DiskBytes))
	emit("felix_storage_segments", float64(s.Segments))
	emit("felix_storage_open_sealed_segments", float64(s.OpenSegments))
	emit("felix_storage_segment_roll_total", float64(s.SegmentRolls))
	emit("felix_storage_segments_recycled_total", float64(s.RecycledSegments))
	emit("felix_storage_segments_released_total", float64(s.ReleasedSegments))
	emit("felix_storage_batches_moved_total", float64(s.RelocatedBatches))
	emit("felix_storage_full", full)
	emit("felix_storage_full_total", float64(s.DiskFullErrors))
	emit("felix_storage_sync_failures_total", failures)
	emit(`felix_storage_backend_info{backend="`+s.Backend+`"}`, 1)
}
