package wal

import (
	"slices"
	"sync/atomic"
	"time"
)

// laneStats holds the counters behind Stats.
type laneStats struct {
	batches, batchBytes                                  atomic.Uint64
	groups, syncs, syncMarkers, segmentRolls             atomic.Uint64
	logBytes, ownerWrites                                atomic.Uint64
	prezeroedGroups, zeroedBytes                         atomic.Uint64
	recycledSegments, releasedSegments, relocatedBatches atomic.Uint64
	diskFullErrors                                       atomic.Uint64
	defrags, indexRebuilds                               atomic.Uint64
	defragReadBytes, defragWrittenBytes                  atomic.Uint64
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
	OwnerWrites      uint64 // the part of Groups that the owner has submitted; see OpenOwnerRing
	Syncs            uint64
	SyncMarkers      uint64
	SegmentRolls     uint64
	LogBytes         uint64 // bytes written, including headers and padding but not zeroing
	PrezeroedGroups  uint64 // groups written to already initialized blocks
	ZeroedBytes      uint64 // zeros written ahead of the log
	RecycledSegments uint64 // segments created from spares
	ReleasedSegments uint64 // segments freed after retention or defragmentation had emptied them
	RelocatedBatches uint64 // batches copied by defragmentation
	DiskFullErrors   uint64 // segment creations that failed for lack of space
	Segments         int    // segments that are part of the log
	ReservedBytes    int64  // disk space reserved for data that is not yet written
	OpenSegments     int    // sealed segments whose file is open for reading
	HasNextSegment   bool   // the segment that will follow the active segment has been created
	IsDiskFull       bool   // the next segment, or an oversized segment, does not fit on the disk
	IsHeadroomUsedUp bool   // the last attempt to continue the maintenance on a full disk has failed
	Failure          error

	Defrags              uint64 // defragmented segments written
	DefragReadBytes      uint64
	DefragWrittenBytes   uint64
	IndexRebuilds        uint64 // segments scanned because their index file was missing or corrupt
	DefragmentedSegments int

	// DiskBytes is the size of the lane's segments, index files, spares and RESERVE file. It is the sum
	// of the next three fields, which are estimates.
	DiskBytes int64
	// LiveBytes is the space that the retained data needs, with its framing and its index.
	LiveBytes int64
	// ReclaimableBytes is the space that dead data and padding take.
	ReclaimableBytes int64
	// PreallocatedBytes is the space that is kept for future writes: the rest of the active segment,
	// the next segment, the spares and the RESERVE file.
	PreallocatedBytes int64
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
	out.IsHeadroomUsedUp = l.isHeadroomUsedUp.Load()
	out.OwnerWrites = s.ownerWrites.Load()
	out.OpenSegments = l.manager.pool.openCount()
	out.Defrags = s.defrags.Load()
	out.DefragReadBytes = s.defragReadBytes.Load()
	out.DefragWrittenBytes = s.defragWrittenBytes.Load()
	out.IndexRebuilds = s.indexRebuilds.Load()
	l.manager.addDiskUse(&out)
	return out
}

// addDiskUse fills in the fields of out that describe the lane's files.
func (k *segmentManager) addDiskUse(out *Stats) {
	k.mu.Lock()
	out.Segments, out.DefragmentedSegments = len(k.segments), len(k.defragmentedSegments)
	inUse := slices.Concat(k.defragmentedSegments, k.segments)
	for _, seg := range k.retiredSegments {
		out.ReclaimableBytes += seg.size + seg.indexBytes.Load()
	}
	out.ReclaimableBytes += k.removingSpareCount() * k.lane.opts.SegmentBytes
	if k.nextSegment != nil {
		out.HasNextSegment = true
		out.PreallocatedBytes += k.nextSegment.size
	}
	k.mu.Unlock()

	out.PreallocatedBytes += k.lane.reserve.bytes.Load() + k.lane.stats.spareSegments.Load()*k.lane.opts.SegmentBytes
	for i, seg := range inUse {
		indexBytes := seg.indexBytes.Load()
		total := seg.size + indexBytes
		live := seg.neededBytes() + int64(float64(indexBytes)*seg.liveShare())
		reclaimable := total - live
		if isActive := i == len(inUse)-1; isActive {
			reclaimable = min(reclaimable, max(seg.dataBytes.Load()-seg.liveBytes.Load(), 0))
		}
		out.LiveBytes += live
		out.ReclaimableBytes += reclaimable
		out.PreallocatedBytes += total - live - reclaimable
	}
	out.DiskBytes = out.LiveBytes + out.ReclaimableBytes + out.PreallocatedBytes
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
	emit("felix_storage_live_bytes", float64(s.LiveBytes))
	emit("felix_storage_reclaimable_bytes", float64(s.ReclaimableBytes))
	emit("felix_storage_reserved_bytes", float64(s.PreallocatedBytes))
	emit("felix_storage_compacted_segments", float64(s.DefragmentedSegments))
	emit("felix_storage_compactions_total", float64(s.Defrags))
	emit("felix_storage_compaction_read_bytes_total", float64(s.DefragReadBytes))
	emit("felix_storage_compaction_written_bytes_total", float64(s.DefragWrittenBytes))
	emit("felix_storage_index_rebuilds_total", float64(s.IndexRebuilds))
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
