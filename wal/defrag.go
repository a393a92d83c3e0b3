package wal

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"felix/core/pace"
)

const (
	// A defragmentation reads at most maxDefragSources files. Their total size is limited to
	// maxSourceSegments times the segment size, so that they stay in the page cache while the defragmentation
	// copies one shard after another.
	maxDefragSources  = 32
	maxSourceSegments = 4
	// maxDefragBatches is the number of batches after which a defragmentation takes no further source.
	// Each batch needs about 100 bytes of memory until the defragmentation ends.
	maxDefragBatches = 128 << 10
	// maxDefragBytes keeps the positions in the output within 32 bits. The rest of a larger source
	// is left to the next defragmentation.
	maxDefragBytes = 2 << 30

	// minSurveyInterval keeps a lane with frequent trims from being surveyed after each of them.
	minSurveyInterval = 20 * time.Millisecond
	// defragRetryInterval is the delay after a failed defragmentation.
	defragRetryInterval = time.Second
	// failedBytesPerSec lengthens that delay by the bytes that the attempt has read, so that a lasting failure does not
	// keep the disk busy. It does not apply to a full disk, which needs the defragmentation as soon as it can succeed.
	failedBytesPerSec = 1 << 20
	// defragPollInterval is how often DefragmentOffCore checks whether its segments are gone.
	defragPollInterval = 20 * time.Millisecond
)

// A defragmenter holds the state of the goroutine that defragments and purges a lane's segments.
type defragmenter struct {
	lane *Lane

	wake     chan struct{}         // signals that the lane has changed; capacity 1
	requests atomic.Int32          // calls of DefragmentOffCore in progress
	failure  atomic.Pointer[error] // error of the last attempt, or nil

	// The remaining fields belong to the defragmenter goroutine, or to Open before it starts.
	lastNumber      uint64 // highest number of a defragmented segment
	lastLogBytes    uint64 // Stats.LogBytes at the last call of pace
	lastCreditBytes int64  // growth of Stats.LogBytes between the last two calls of pace
	readBytesBefore uint64 // Stats.DefragReadBytes before the last survey
	isUrgent        bool   // see defragPlan
	timer           *time.Timer
}

// run is the defragmenter goroutine. It runs until the lane is closed.
func (c *defragmenter) run() {
	c.timer = stoppedTimer()
	defer c.timer.Stop()
	for {
		wait, err := c.defragmentUntilDone()
		switch {
		case errors.Is(err, ErrClosed):
			return
		case err == nil:
			c.failure.Store(nil)
		case errors.Is(err, ErrBusy):
			wait = managerRetryInterval
		default:
			if c.failure.Swap(&err) == nil {
				c.lane.opts.Log(fmt.Sprintf("lane %d: %v", c.lane.opts.Lane, err))
			}
			// Ignore wake-ups, because a busy lane would repeat the failure after every trim.
			if c.sleep(c.retryDelay(err)) != nil {
				return
			}
			continue
		}
		if c.sleep(minSurveyInterval) != nil {
			return
		}
		if wait > 0 {
			c.timer.Reset(wait)
		}
		select {
		case <-c.lane.stop:
			return
		case <-c.wake:
		case <-c.timer.C:
		}
	}
}

// retryDelay returns the delay after the failure of the last attempt.
func (c *defragmenter) retryDelay(err error) time.Duration {
	if errors.Is(err, ErrDiskFull) || c.isUrgent {
		return defragRetryInterval
	}
	readBytes := c.lane.stats.defragReadBytes.Load() - c.readBytesBefore
	return max(defragRetryInterval, time.Duration(readBytes)*time.Second/failedBytesPerSec)
}

// defragmentUntilDone defragments segments until a survey finds no work. It returns the delay until the next
// survey, or 0 to wait for a change.
func (c *defragmenter) defragmentUntilDone() (time.Duration, error) {
	for c.lane.Err() == nil {
		c.readBytesBefore = c.lane.stats.defragReadBytes.Load()
		free, err := c.lane.defragFreeBytes()
		if err != nil {
			return 0, err
		}
		plan := c.planDefrag(free)
		c.isUrgent = plan.isUrgent
		c.lane.manager.setSpareBudget(plan.spareBudgetBytes)
		switch {
		case len(plan.sources) > 0:
			err = c.defragment(plan.sources, free)
		case plan.needsRoll:
			err = c.lane.writer.submitJob(&writeJob{kind: jobRoll, reply: make(chan error, 1)})
			if errors.Is(err, ErrBusy) && c.lane.diskFull.Load() {
				err = fmt.Errorf("seal the active segment to purge deleted data: %w; free some space", ErrDiskFull)
			}
		default:
			return plan.wait, nil
		}
		if err != nil {
			return 0, err
		}
	}
	return 0, nil
}

// A liveBatch is a batch that a defragmentation copies. The count of a snapshot slot is 0.
type liveBatch struct {
	batchRef
	seg *segment
}

// A defragmentation is the input of a single defragmented segment.
type defrag struct {
	sources     []*segment // referenced until the defragmentation ends
	sourceBytes int64
	batches     []liveBatch
	batchBytes  int64
	isPartial   bool // batches does not cover all live data of the sources
}

// defragment copies the live data of the first candidates into a defragmented segment, and points the index at
// the copy. freeBytes is the free disk space that it may use.
func (c *defragmenter) defragment(candidates []*segment, freeBytes int64) error {
	l := c.lane
	number, salt := c.nextDefragmentedID() // before the index is read; see segment.supersedes
	var input defrag
	defer func() {
		for _, s := range input.sources {
			s.release()
		}
	}()
	if err := c.collect(&input, candidates, max(freeBytes, l.reserve.bytes.Load())); err != nil {
		return err
	}
	if l.replicated.Load() {
		// Recovery treats the output as committed, so the log must record the commit first.
		if err := l.writer.submitJob(&writeJob{kind: jobSyncCommitIndex, reply: make(chan error, 1)}); err != nil {
			return err
		}
	}
	if len(input.batches) > 0 {
		slices.SortFunc(input.batches, func(a, b liveBatch) int {
			return cmp.Or(cmp.Compare(a.shard, b.shard), cmp.Compare(a.from, b.from))
		})
		header := segmentHeader{version: formatVersion, defragmented: true, lane: l.opts.Lane, epoch: number,
			salt: salt, createdMicros: l.now().UnixMicro(), logID: l.manager.logID}
		seg, content, err := c.writeDefragmentedSegment(header, &input, freeBytes)
		if err != nil {
			return fmt.Errorf("defragment %s: %w", input.sources[0].name, err)
		}
		for _, s := range input.sources {
			s.owesReserve.Store(l.reserve.takenBytes.Load() > 0)
		}
		c.installDefragmentedSegment(seg, content)
	}
	for _, s := range input.sources {
		if live := s.liveBytes.Load(); live > 0 && !input.isPartial {
			s.corrupt.Store(true)
			s.uncopyableBytes.Store(live)
			c.reportUncopiedData(s)
			l.opts.Log(fmt.Sprintf("lane %d: segment %s cannot be freed, because some of its records are corrupt; "+
				"`felix wal verify` lists them", l.opts.Lane, s.name))
		}
	}
	l.requestReclaim()
	return nil
}

// reportUncopiedData asks a replica to repair the live data that a defragmentation has left in seg. It scans all
// shards, because the segment's own index may lack a batch whose group header is corrupt. It holds the index
// lock for one shard at a time.
func (c *defragmenter) reportUncopiedData(seg *segment) {
	l := c.lane
	l.idx.mu.RLock()
	shards := slices.Collect(maps.Keys(l.idx.shards))
	l.idx.mu.RUnlock()
	slices.Sort(shards)
	for _, shard := range shards {
		for _, uncopied := range l.idx.liveRangesIn(seg, shard) {
			l.rememberCorruptRange(uncopied)
		}
	}
}

// liveRangesIn returns the offsets and snapshot slots of a shard that the index locates in seg.
func (x *index) liveRangesIn(seg *segment, shard uint64) (ranges []MissingRange) {
	x.mu.RLock()
	defer x.mu.RUnlock()
	s := x.shards[shard]
	if s == nil {
		return nil
	}
	for _, e := range s.extents {
		if e.seg == seg {
			ranges = append(ranges, MissingRange{Shard: shard, From: e.from, To: e.to()})
		}
	}
	for _, at := range s.slots {
		if at.seg == seg {
			ranges = append(ranges, MissingRange{Shard: shard, From: at.offset, Slot: at.slot})
		}
	}
	return ranges
}

// nextDefragmentedID returns the number and the salt of a new defragmented segment. The salt is derived from
// the active segment's, which is equally secret, because Options.Rand need not be safe for concurrent use.
func (c *defragmenter) nextDefragmentedID() (number, salt uint64) {
	k := &c.lane.manager
	k.mu.Lock()
	active := k.segments[len(k.segments)-1]
	k.mu.Unlock()
	c.lastNumber = max(c.lastNumber+1, active.epoch<<defragmentedNumberShift)
	return c.lastNumber, active.salt + c.lastNumber
}

// collect adds candidates and their live batches to input, until input reaches a limit. It skips a candidate that
// would make the output exceed maxOutputBytes, and fails if it has skipped all of them.
func (c *defragmenter) collect(input *defrag, candidates []*segment, maxOutputBytes int64) error {
	var skipped error
	for _, s := range candidates[:min(len(candidates), maxDefragSources)] {
		needed := s.neededBytes()
		isFull := input.sourceBytes+s.size > maxSourceSegments*c.lane.opts.SegmentBytes ||
			input.batchBytes+needed > c.lane.opts.SegmentBytes || len(input.batches) >= maxDefragBatches
		if isFull && len(input.sources) > 0 {
			break
		}
		noSpace := fmt.Errorf("defragment %s: %w: its live data needs about %d bytes, and %d are available; "+
			"free some space or lower retention", s.name, ErrDiskFull, needed, maxOutputBytes)
		if input.batchBytes+s.liveBytes.Load() > maxOutputBytes {
			skipped = noSpace
			continue
		}
		if !c.lane.manager.acquireIfInUse(s) {
			continue
		}
		with := *input
		err := c.addLiveBatches(&with, s)
		if err == nil && c.maxOutputBytes(&with) > maxOutputBytes {
			err = noSpace
		}
		if err != nil {
			s.release()
			skipped = err
			continue
		}
		*input = with
		input.sources = append(input.sources, s)
		input.sourceBytes += s.size
	}
	if len(input.sources) > 0 {
		return nil
	}
	if IsOutOfSpace(skipped) && c.lane.manager.isFreeingSpace() {
		return ErrBusy
	}
	return skipped
}

// addLiveBatches adds the batches of seg that the index still refers to. It holds the index lock for one
// shard at a time.
func (c *defragmenter) addLiveBatches(input *defrag, seg *segment) error {
	refs, err := c.lane.allRefs(seg)
	if err != nil {
		return err
	}
	add := func(ref batchRef) {
		if input.batchBytes+int64(ref.size)+dirEntrySize*int64(len(input.batches)) > maxDefragBytes {
			input.isPartial = true
			return
		}
		input.batches = append(input.batches, liveBatch{ref, seg})
		input.batchBytes += int64(ref.size)
	}
	x := c.lane.idx
	for len(refs) > 0 {
		shard := refs[0].shard
		ofShard := refs[:searchRefs(refs, shard, 1<<64-1)]
		refs = refs[len(ofShard):]
		var extents []extent
		x.mu.RLock()
		if s := x.shards[shard]; s != nil {
			extents = s.extentsIn(seg, ofShard)
		}
		x.mu.RUnlock()
		for _, e := range extents {
			for _, ref := range ofShard[searchRefs(ofShard, shard, e.from):] {
				if ref.from >= e.to() {
					break
				}
				add(ref.clip(e.from, e.to()))
			}
		}
	}

	x.mu.RLock()
	slotOwners := slices.Collect(maps.Keys(seg.slotCounts))
	x.mu.RUnlock()
	slices.Sort(slotOwners)
	for _, shard := range slotOwners {
		x.mu.RLock()
		if s := x.shards[shard]; s != nil {
			for _, at := range s.slots {
				if at.seg == seg {
					add(batchRef{shard: shard, from: at.offset, batchLocation: at.batchLocation})
				}
			}
		}
		x.mu.RUnlock()
	}
	return nil
}

// installDefragmentedSegment points the index at the runs and snapshot slots of a durable defragmented segment.
// Data that has died since it was copied is ignored.
func (c *defragmenter) installDefragmentedSegment(seg *segment, content *footer) {
	x := c.lane.idx
	for _, run := range content.runs {
		x.mu.Lock()
		if s := x.shards[run.shard]; s != nil {
			s.putDefragmentedExtent(run.extent(seg))
		}
		x.mu.Unlock()
	}
	for _, slot := range content.slots {
		x.mu.Lock()
		if s := x.shards[slot.shard]; s != nil {
			s.putDefragmentedSlot(slot.location(seg))
		}
		x.mu.Unlock()
	}
	if seg.hasDeadData() {
		seg.deadSinceMicros.Store(seg.createdMicros)
	}
	// The segment is listed last, because the segment manager frees a listed segment without live bytes.
	k := &c.lane.manager
	k.mu.Lock()
	k.defragmentedSegments = append(k.defragmentedSegments, seg)
	k.mu.Unlock()
	c.lane.manager.scheduleIndexFile(seg)
	c.lane.stats.defrags.Add(1)
}

// resetPace starts the pacing of a defragmentation. Earlier writes of the lane give it no credit.
func (c *defragmenter) resetPace() {
	c.lastLogBytes = c.lane.stats.logBytes.Load()
	c.lastCreditBytes = 0
}

// pace sleeps for the time that copying n bytes takes at Options.DefragBytesPerSec. The bytes that the
// lane has written since the previous call are subtracted from n, so defragmentation keeps up with any write
// rate. In an idle lane, the time since start, when the copying began, counts too; a lane in use keeps the
// whole pause for its own I/O. pace returns ErrClosed if the lane is closed.
func (c *defragmenter) pace(n int64, start time.Time) error {
	logBytes := c.lane.stats.logBytes.Load()
	c.lastCreditBytes = int64(logBytes - c.lastLogBytes)
	c.lastLogBytes = logBytes
	if c.isUrgent {
		return c.sleep(0)
	}
	pause := pace.Cost(n-c.lastCreditBytes, c.lane.opts.DefragBytesPerSec)
	if c.lane.isIdle() {
		pause -= max(c.lane.now().Sub(start), 0)
	}
	return c.sleep(pause)
}

// isIdle reports whether the lane has written no entry for a second. Background work then does not have to
// use small steps. Any goroutine may call it.
func (l *Lane) isIdle() bool {
	return l.now().UnixMicro()-l.lastEntryMicros.Load() > time.Second.Microseconds()
}

// sleep waits for d. It returns ErrClosed as soon as the lane is closed.
func (c *defragmenter) sleep(d time.Duration) error {
	if d > 0 {
		c.timer.Reset(d)
		select {
		case <-c.lane.stop:
		case <-c.timer.C:
		}
	}
	if c.lane.isStopped() {
		return ErrClosed
	}
	return nil
}

// isStopped reports whether Close has been called. Any goroutine may call it.
func (l *Lane) isStopped() bool {
	select {
	case <-l.stop:
		return true
	default:
		return false
	}
}

// DefragmentOffCore removes all data that is dead at the time of the call from the lane's files, without
// waiting for Options.PurgeAfter. It also defragments sealed segments that consist mostly of padding. It
// blocks until the files are gone; Stats.ReclaimableBytes shows the progress. The work is paced like any
// defragmentation, and continues in the background if ctx ends first.
//
// It returns the error of ctx, ErrClosed, ErrPoisoned, ErrDiskFull if there is no space for the live data,
// or an error that names a corrupt segment that cannot be freed.
func (l *Lane) DefragmentOffCore(ctx context.Context) error {
	if l.IsPlaceholderOffCore() {
		return nil
	}
	if l.opts.DisableDefrag {
		return fmt.Errorf("wal: defragmentation of lane %d is disabled", l.opts.Lane)
	}
	ticker := time.NewTicker(defragPollInterval)
	defer ticker.Stop()
	waitUntil := func(isDone func() (bool, error)) error {
		for {
			done, err := isDone()
			if l.isStopped() {
				return ErrClosed // a closed lane lists no segments, which would look like success
			}
			if done || err != nil {
				return err
			}
			select {
			case <-ctx.Done():
				return ctx.Err()
			case <-l.stop:
				return ErrClosed
			case <-ticker.C:
			}
		}
	}
	// A replica applies committed trims and deletions lazily.
	commitIndex := l.CommitIndexOffCore()
	if err := waitUntil(func() (bool, error) { return l.PollApplied(commitIndex), l.Err() }); err != nil {
		return err
	}

	c := &l.defragmenter
	c.requests.Add(1) // stops recycling
	defer c.requests.Add(-1)
	oldFailure := c.failure.Load()
	l.manager.requestPurge(func(s *segment, sealed bool) bool {
		isMostlyPadding := sealed && !s.defragmented && s.neededBytes() < s.size/2
		return isMostlyPadding || s.hasDeadData()
	})
	return waitUntil(func() (bool, error) {
		// The spares are counted before the segments are listed. A spare that is reused in between is
		// then seen in at least one of the two places.
		hasSpares := l.manager.hasSpareFiles()
		remaining := l.manager.requestPurge(func(s *segment, _ bool) bool { return s.hasOldBlocks.Load() })
		l.requestReclaim()
		if len(remaining) == 0 {
			return !hasSpares && !l.manager.hasSpareFiles(), l.Err()
		}
		if failure := c.failure.Load(); failure != nil && failure != oldFailure {
			return false, *failure
		}
		return false, cmp.Or(l.Err(), l.checkPurgeable(remaining))
	})
}

// checkPurgeable returns an error if corruption keeps all of the given segments from being freed.
func (l *Lane) checkPurgeable(segments []*segment) error {
	for _, s := range segments {
		live := s.liveBytes.Load()
		isBlocked := s.corrupt.Load() && (live > 0 && live == s.uncopyableBytes.Load() || l.idx.hasHoles())
		if !isBlocked {
			return nil
		}
	}
	return fmt.Errorf("wal: lane %d: segment %s is corrupt and cannot be freed; run `felix doctor`",
		l.opts.Lane, segments[0].name)
}
