package wal

import (
	"slices"

	"felix/core/pace"
	"felix/wal/record"
)

// reclaimCandidates returns the segments that may be freed or defragmented: the defragmented segments,
// followed by the sealed segments of the log, oldest first. It excludes the segments that recovery
// needs for their checkpoint or their uncommitted entries. It also excludes corrupt segments while
// any shard has missing offsets.
func (k *segmentManager) reclaimCandidates() []*segment {
	l := k.lane
	// The checkpoint's epoch is read before the pending entries. An entry that is written after that
	// cannot be in an older segment, so no candidate gains a pending entry.
	limit := l.checkpointEpoch.Load()
	l.idx.mu.RLock()
	for _, p := range l.idx.pendingEntries {
		limit = min(limit, p.segmentEpoch)
	}
	l.idx.mu.RUnlock()

	k.mu.Lock()
	out := slices.Concat(k.defragmentedSegments, k.segments)
	k.mu.Unlock()
	out = slices.DeleteFunc(out, func(s *segment) bool { return !s.defragmented && s.epoch >= limit })

	isCorrupt := func(s *segment) bool { return s.corrupt.Load() }
	if slices.ContainsFunc(out, isCorrupt) && l.idx.hasHoles() {
		out = slices.DeleteFunc(out, isCorrupt)
	}
	return out
}

// isEmpty reports whether a candidate for reclaiming has no live data. An empty candidate stays empty,
// because nothing is written to a sealed segment.
func (x *index) isEmpty(s *segment) bool {
	if s.liveBytes.Load() != 0 {
		return false
	}
	// The counter can be zero for a moment while the index replaces an extent.
	x.mu.RLock()
	defer x.mu.RUnlock()
	return s.liveBytes.Load() == 0
}

// isFreeingSpace reports whether segments are about to be removed.
func (k *segmentManager) isFreeingSpace() bool {
	if slices.ContainsFunc(k.reclaimCandidates(), k.lane.idx.isEmpty) {
		return true
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	return len(k.retiredSegments) > 0
}

// releaseEmptySegments frees the segments without live data. It first makes the log durable, with a
// record of the release, and then drops the lane's reference to them. It runs on the segment manager
// goroutine. It returns ErrBusy if there was no space to write, and is then retried.
func (k *segmentManager) releaseEmptySegments() error {
	l := k.lane
	empty := map[*segment]bool{}
	j := &writeJob{kind: jobRelease, reply: make(chan error, 1)}
	for _, s := range k.reclaimCandidates() {
		if !l.idx.isEmpty(s) {
			continue
		}
		if len(empty) == maxReleasesPerGroup {
			l.requestReclaim()
			break
		}
		empty[s] = true
		if !s.defragmented {
			j.batches = append(j.batches, Batch{Kind: kindReleaseSegment, Base: record.Offset(s.epoch),
				Time: l.now().UnixMicro()})
		}
	}
	if len(empty) == 0 {
		return nil
	}
	if err := l.writer.submitJob(j); err != nil {
		return err
	}

	var released []*segment
	moveIfEmpty := func(s *segment) bool {
		if empty[s] {
			released = append(released, s)
		}
		return empty[s]
	}
	k.mu.Lock()
	k.segments = slices.DeleteFunc(k.segments, moveIfEmpty)
	k.defragmentedSegments = slices.DeleteFunc(k.defragmentedSegments, moveIfEmpty)
	k.retiredSegments = append(k.retiredSegments, released...)
	k.mu.Unlock()
	for _, s := range released {
		l.stats.releasedSegments.Add(1)
		l.idx.forgetRollbacksIn(s)
		s.released.Store(true)
		s.release()
	}
	return nil
}

// maxReleasesPerGroup limits the segments that are released together, so that their batches fit into
// the space that a segment of the default size keeps for control operations.
const maxReleasesPerGroup = 256

// requestReclaim notifies the segment manager and the defragmenter that data has died or that a segment
// was sealed. It does not block.
func (l *Lane) requestReclaim() {
	l.manager.reclaimNeeded.Store(true)
	l.manager.wakeUp()
	pace.Wake(l.defragmenter.wake)
}
