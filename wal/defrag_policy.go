package wal

import (
	"cmp"
	"math/bits"
	"slices"
	"time"
)

// This file decides which segments to defragment, and when. doc.go gives the reasons.

const (
	// A lane tolerates reclaimable bytes of up to one segment plus 1/liveBytesDivisor of its live
	// bytes, but at most 1/freeBytesDivisor of the free disk space. A third keeps the lane within 1.5
	// times its live data, with room for the index and the group headers.
	liveBytesDivisor = 3
	freeBytesDivisor = 4

	// A segment whose defragmentation would free less than minGainPercent of its size is defragmented only to
	// purge it. This limits the write amplification on a nearly full disk to 10.
	minGainPercent = 10
	// sparseGainPercent is the gain at which an unchanging segment is defragmented in any case.
	sparseGainPercent = 75
	// paddingDelayFactor multiplies Options.DefragDelay for a segment whose only gain is its padding.
	// Removing the padding writes every record again, which is wasted if retention soon frees the segment.
	// The default of ten minutes also limits the padding that waits to what the lane writes in that time.
	paddingDelayFactor = 40
	// fullDiskDelayDivisor divides Options.DefragDelay for a sparse segment of a full lane, whose maintenance can
	// continue only as fast as its padding is removed. The default gives 150 ms, which is below managerRetryInterval.
	fullDiskDelayDivisor = 100

	// Defragmented segments below 1/mergeFanIn of the segment size are grouped into size classes, which grow
	// by a factor of mergeFanIn. The segments of a class are merged when there are mergeFanIn of them.
	mergeFanInBits = 3
	mergeFanIn     = 1 << mergeFanInBits

	// freeSpaceCheckInterval is how often a lane with reclaimable bytes checks whether other writers
	// have filled the disk.
	freeSpaceCheckInterval = 10 * time.Second
)

// maxReuseDelayMicros is how long a file may be recycled, counted from when its first data died.
func (l *Lane) maxReuseDelayMicros() int64 { return l.opts.PurgeAfter.Microseconds() / 4 }

// purgeDelayMicros is the delay until a segment is purged, counted from when its first data died.
func (l *Lane) purgeDelayMicros() int64 { return l.opts.PurgeAfter.Microseconds() / 4 * 3 }

// oldestDeadMicros returns the earliest time at which data in the file of s may have died, or 0 if the
// file is not known to hold dead data.
func (l *Lane) oldestDeadMicros(s *segment) int64 {
	since := s.deadSinceMicros.Load()
	if s.hasOldBlocks.Load() {
		// since is the earlier time only if the clock was set back after the segment was created.
		return min(s.createdMicros, cmp.Or(since, s.createdMicros)) - l.maxReuseDelayMicros()
	}
	return since
}

// A defragPlan is the result of a survey of the lane.
type defragPlan struct {
	sources []*segment // segments to defragment, most urgent first
	// needsRoll is set if a segment can be freed only after the active segment has been sealed.
	needsRoll bool
	// isUrgent is set if the disk is so full that defragmentation must not be paced.
	isUrgent bool
	// spareBudgetBytes is the part of the tolerated reclaimable bytes that the lane does not use, up to a
	// third of its live bytes.
	spareBudgetBytes int64
	wait             time.Duration // time until the next survey if nothing changes, or 0 for never
}

// A survey holds the state of planDefrag.
type survey struct {
	*Lane
	nowMicros int64
	plan      defragPlan
}

// planDefrag surveys the lane's segments. It runs on the defragmenter goroutine. Its cost is linear in
// the number of segments, and it does not hold the index lock meanwhile. freeBytes is the free disk
// space.
func (c *defragmenter) planDefrag(freeBytes int64) defragPlan {
	l := c.lane
	v := survey{Lane: l, nowMicros: l.now().UnixMicro()}
	checkpointEpoch := l.checkpointEpoch.Load()
	isDue := map[*segment]bool{}
	for _, s := range l.manager.segmentsInUse() {
		v.observe(s)
		if v.isPurgeDue(s) {
			isDue[s] = true
			v.plan.needsRoll = v.plan.needsRoll || !s.defragmented && s.epoch >= checkpointEpoch
		}
	}
	v.plan.needsRoll = v.plan.needsRoll || l.manager.hasEmptySealedSegmentFrom(checkpointEpoch)

	var others []*segment
	for _, s := range l.manager.reclaimCandidates() {
		live := s.liveBytes.Load()
		switch {
		case live == 0 || live == s.uncopyableBytes.Load():
		case isDue[s]:
			v.plan.sources = append(v.plan.sources, s)
		default:
			others = append(others, s)
		}
	}
	if l.diskFull.Load() {
		freeBytes = 0
	}
	v.plan.isUrgent = freeBytes < 2*l.opts.SegmentBytes
	v.chooseWasteful(others, freeBytes)
	if len(v.plan.sources) == 0 {
		v.chooseSmall(others)
	}
	return v.plan
}

// checkAgainAt makes the defragmenter survey the lane again at the given time.
func (v *survey) checkAgainAt(micros int64) {
	v.plan.wait = earlier(v.plan.wait, time.Duration(max(micros-v.nowMicros, 1))*time.Microsecond)
}

// observe updates the times of a segment's last change and of the death of its first data. A time in the
// future, which means that the clock was set back, is moved to the present.
func (v *survey) observe(s *segment) {
	if live := s.liveBytes.Load(); live != s.surveyedLiveBytes || s.changedMicros > v.nowMicros {
		s.surveyedLiveBytes = live
		s.changedMicros = v.nowMicros
	}
	isFromFuture := s.hasOldBlocks.Load() && s.createdMicros > v.nowMicros
	switch since := s.deadSinceMicros.Load(); {
	case !s.hasDeadData() && !isFromFuture:
		s.deadSinceMicros.Store(0)
	case since == 0 || since > v.nowMicros:
		s.deadSinceMicros.Store(v.nowMicros)
	}
}

// isPurgeDue reports whether the file of s must be removed now. If that time is still ahead, it schedules
// a survey.
func (v *survey) isPurgeDue(s *segment) bool {
	if s.purgeRequested.Load() {
		return true
	}
	since := v.oldestDeadMicros(s)
	if since == 0 {
		return false
	}
	due := since + v.purgeDelayMicros()
	if due > v.nowMicros {
		v.checkAgainAt(due)
	}
	return due <= v.nowMicros
}

// chooseWasteful adds the segments whose defragmentation would free enough space to the plan.
func (v *survey) chooseWasteful(candidates []*segment, freeBytes int64) {
	type choice struct {
		*segment
		gainBytes, gainPercent int64
		isUnchanging           bool
	}
	var choices []choice
	var keptBytes, reclaimableBytes int64
	var unneededBytes int64
	for _, s := range candidates {
		unneededBytes += s.size - s.neededBytes()
	}
	hasSpaceForPadding := unneededBytes <= freeBytes/freeBytesDivisor
	for _, s := range candidates {
		c := choice{segment: s, gainBytes: s.size - s.neededBytes()}
		delayMicros := v.opts.DefragDelay.Microseconds()
		isSparse := c.gainBytes*100 >= s.size*sparseGainPercent
		isOnlyPadded := s.liveShare()*100 > 100-minGainPercent && !isSparse
		switch {
		case isOnlyPadded && hasSpaceForPadding:
			delayMicros *= paddingDelayFactor
		case isSparse && v.diskFull.Load():
			delayMicros /= fullDiskDelayDivisor
		}
		unchangingAt := s.changedMicros + delayMicros
		c.isUnchanging = unchangingAt <= v.nowMicros
		if !c.isUnchanging && c.gainBytes*100 >= s.size*minGainPercent {
			// While the segment changes, only its dead data counts as gain, and not its padding. Retention
			// may be about to empty the segment, which would make the copy unnecessary.
			c.gainBytes = int64(float64(s.size) * (1 - s.liveShare()))
			v.checkAgainAt(min(unchangingAt, v.nowMicros+freeSpaceCheckInterval.Microseconds()))
		}
		c.gainPercent = c.gainBytes * 100 / s.size
		keptBytes += s.size - c.gainBytes
		reclaimableBytes += c.gainBytes
		if c.gainPercent >= minGainPercent {
			choices = append(choices, c)
		}
	}
	toleratedBytes := min(v.opts.SegmentBytes+keptBytes/liveBytesDivisor, freeBytes/freeBytesDivisor)
	v.plan.spareBudgetBytes = min(max(toleratedBytes-reclaimableBytes, 0), keptBytes/liveBytesDivisor)
	if len(choices) == 0 {
		return
	}
	v.plan.wait = earlier(v.plan.wait, freeSpaceCheckInterval)

	// Segments with a similar gain stay in log order, so that their extents merge in the output.
	slices.SortStableFunc(choices, func(a, b choice) int { return cmp.Compare(b.gainPercent/10, a.gainPercent/10) })
	for _, c := range choices {
		if reclaimableBytes > toleratedBytes || c.isUnchanging && c.gainPercent >= sparseGainPercent {
			v.plan.sources = append(v.plan.sources, c.segment)
			reclaimableBytes -= c.gainBytes
		}
	}
}

// chooseSmall adds mergeFanIn small defragmented segments of similar size to the plan, if that many
// exist. Each merge moves data to a larger class, so a record is copied a logarithmic number of times.
func (v *survey) chooseSmall(candidates []*segment) {
	classes := map[int][]*segment{}
	for _, s := range candidates {
		live := s.liveBytes.Load()
		if !s.defragmented || live >= v.opts.SegmentBytes/mergeFanIn {
			continue
		}
		class := bits.Len64(uint64(live)) / mergeFanInBits
		classes[class] = append(classes[class], s)
		if len(classes[class]) == mergeFanIn {
			v.plan.sources = classes[class]
			return
		}
	}
}
