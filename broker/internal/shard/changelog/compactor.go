package changelog

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/wal"
)

const (
	// MaxFullCompactions limits the full compactions that run at a time on one core. Further
	// changelogs wait in a queue. Each compaction holds at most one read buffer.
	MaxFullCompactions = 8
	// MaxScanInterval is the pause between two scans of the changelogs. With a short
	// SchedulerConfig.PurgeAfter, the pause is a sixteenth of that time, but at least minScanInterval.
	MaxScanInterval = 10 * time.Second
	minScanInterval = 10 * time.Millisecond
	// changelogsPerScanStep limits the changelogs that a scan examines in one loop pass.
	changelogsPerScanStep = 512
	// minGarbageBytes is the garbage below which a changelog is not compacted to save space.
	minGarbageBytes = 1 << 10
	// urgentCostDivisor applies on a full disk and to Scheduler.Compact. A compaction is then
	// worthwhile if it frees more than its cost divided by this number.
	urgentCostDivisor = 4
	// fullDiskThresholdDivisor lowers the core's limit on garbage while a disk is full.
	fullDiskThresholdDivisor = 64
)

// A compactor schedules the full compactions of the changelogs that a core leads. It scans them
// periodically, and compacts a changelog for one of three reasons:
//
//   - Time: its oldest deletion is approaching SchedulerConfig.PurgeAfter.
//   - Space: much of it is garbage, and all such changelogs together exceed GarbageLimitBytes. The
//     limit is shared so that small shards do not add up, while a core with little garbage keeps
//     the history from which watches resume.
//   - A call of Scheduler.Compact.
//
// A changelog is in each list at most once. The compactor is owned by the core's loop.
type compactor struct {
	scheduler *Scheduler
	closed    bool

	// tracked lists the changelogs that may hold deleted data or garbage. A scan drops the others,
	// and their next write adds them again.
	tracked    []*Log
	timer      core.Timer
	scanFn     func(*core.Loop)
	nextIndex  int // the next element of tracked that the current scan examines
	candidates []compactionCandidate

	queue   []*Log
	running []*fullCompaction
}

// A compactionCandidate is a changelog that the current scan may compact to save space.
type compactionCandidate struct {
	changelog    *Log
	garbageBytes int64
	diskFull     bool
}

// A compactionRequest is a call of Scheduler.Compact.
type compactionRequest struct {
	remaining int   // compactions that have not ended
	err       error // the first failure
	done      func(error)
}

// complete records the result of one compaction, and responds after the last.
func (r *compactionRequest) complete(err error) {
	r.err = cmp.Or(r.err, err)
	r.remaining--
	if r.remaining == 0 {
		r.done(r.err)
	}
}

// Compact runs a full compaction of each of the durable changelogs that holds deleted or overwritten data, or much
// other garbage. It calls done on the loop after all have ended, with the first error.
func (sc *Scheduler) Compact(l *core.Loop, logs []*Log, done func(error)) {
	if sc.compactor.closed {
		done(core.ErrClosed)
		return
	}
	r := &compactionRequest{remaining: 1, done: done} // completed below, in case there is nothing to compact
	for _, cl := range logs {
		state := &cl.compaction
		if state.running != nil {
			r.remaining++
			state.running.requests = append(state.running.requests, r)
		}
		if state.oldestDeletionMicros != 0 || state.running == nil && cl.hasMuchGarbage() {
			r.remaining++
			state.requests = append(state.requests, r)
			cl.QueueCompaction()
		}
	}
	r.complete(nil)
	sc.core.RequestPoll(l)
}

// hasMuchGarbage reports whether an urgent compaction is worthwhile.
func (cl *Log) hasMuchGarbage() bool {
	garbage, cost := cl.measureGarbage()
	return garbage >= minGarbageBytes && garbage > cost/urgentCostDivisor
}

// track includes cl in the periodic scans.
func (c *compactor) track(l *core.Loop, cl *Log) {
	if cl.compaction.trackedPosition > 0 || cl.lane == nil || cl.closed || c.closed {
		return
	}
	c.tracked = append(c.tracked, cl)
	cl.compaction.trackedPosition = len(c.tracked)
	if !c.timer.Armed() {
		l.Arm(&c.timer, c.scanInterval(), c.scanFn)
	}
}

// untrack removes cl from the periodic scans, if it is included. A running scan may then miss another
// changelog, which the next scan examines.
func (c *compactor) untrack(cl *Log) {
	position := cl.compaction.trackedPosition
	if position == 0 {
		return
	}
	last := len(c.tracked) - 1
	moved := c.tracked[last]
	c.tracked[position-1] = moved
	moved.compaction.trackedPosition = position
	c.tracked[last] = nil
	c.tracked = c.tracked[:last]
	cl.compaction.trackedPosition = 0
}

func (c *compactor) scanInterval() time.Duration {
	return max(min(c.scheduler.cfg.PurgeAfter/16, MaxScanInterval), minScanInterval)
}

// scan is the timer callback that examines the next tracked changelogs.
func (c *compactor) scan(l *core.Loop) {
	for range min(changelogsPerScanStep, len(c.tracked)-c.nextIndex) {
		cl := c.tracked[c.nextIndex]
		if c.examine(l, cl) {
			c.nextIndex++
			continue
		}
		c.untrack(cl)
	}
	if c.nextIndex < len(c.tracked) {
		l.Arm(&c.timer, 0, c.scanFn)
		return
	}
	c.enqueueCandidates()
	c.nextIndex = 0
	if len(c.tracked) > 0 {
		l.Arm(&c.timer, c.scanInterval(), c.scanFn)
	}
}

// examine queues cl if its purge is due, or else makes it a candidate if much of it is garbage. It
// reports whether later scans must examine cl again.
func (c *compactor) examine(l *core.Loop, cl *Log) (keepTracking bool) {
	state := &cl.compaction
	if cl.compactionErr() != nil {
		return false
	}
	if state.queued || state.running != nil {
		return true
	}
	if state.oldestDeletionMicros != 0 {
		now := c.scheduler.core.AppendMicros(l)
		state.recordDeletion(now) // a clock that was set back must not postpone the purge for ever
		if now-state.oldestDeletionMicros >= c.purgeDelay(cl).Microseconds() {
			cl.QueueCompaction()
			return true
		}
	}
	idle := state.scannedOffset == cl.appendedOffset
	state.scannedOffset = cl.appendedOffset
	garbage, cost := cl.measureGarbage()
	if garbage < minGarbageBytes || garbage <= cost/urgentCostDivisor {
		return state.oldestDeletionMicros != 0
	}
	// Under writes, compaction copies at most one byte per byte that it frees. An idle changelog is
	// compacted only once, so it can afford a tighter limit.
	diskFull := cl.lane.RejectsNewData()
	if diskFull || garbage > cost || idle && garbage > cost/2 {
		c.candidates = append(c.candidates, compactionCandidate{cl, garbage, diskFull})
	}
	return true
}

// purgeDelay returns the age of the oldest deletion at which cl is compacted. It is between 5/8 and
// 7/8 of SchedulerConfig.PurgeAfter, which spreads out the changelogs and leaves time for the work.
func (c *compactor) purgeDelay(cl *Log) time.Duration {
	eighth := max(c.scheduler.cfg.PurgeAfter/8, 1)
	return 5*eighth + time.Duration(model.Mix64(cl.hashSeed)%uint64(2*eighth))
}

// enqueueCandidates ends a scan. If the candidates exceed the core's limit on garbage, it queues
// the larger candidates, so that at most half of the limit remains.
func (c *compactor) enqueueCandidates() {
	limit, total := c.scheduler.GarbageLimitBytes, int64(0)
	for _, candidate := range c.candidates {
		total += candidate.garbageBytes
		if candidate.diskFull {
			limit = c.scheduler.GarbageLimitBytes / fullDiskThresholdDivisor
		}
	}
	for _, candidate := range c.candidates {
		if total > limit && candidate.garbageBytes >= limit/2/int64(len(c.candidates)) {
			candidate.changelog.QueueCompaction()
		}
	}
	c.candidates = nil
}

// QueueCompaction schedules a full compaction of cl. If one is running, another follows it.
func (cl *Log) QueueCompaction() {
	c, state := &cl.scheduler.compactor, &cl.compaction
	if state.queued {
		return
	}
	state.queued = true
	if state.running == nil {
		c.queue = append(c.queue, cl)
	}
}

// poll starts queued compactions and advances the running compactions. Scheduler.Poll calls it.
func (c *compactor) poll(l *core.Loop) {
	for len(c.running) < MaxFullCompactions && len(c.queue) > 0 {
		cl := c.queue[0]
		if !cl.Flush(l) {
			c.scheduler.core.ScheduleRetry(l)
			break
		}
		c.queue[0] = nil
		c.queue = c.queue[1:]
		cl.compaction.queued = false
		c.running = append(c.running, cl.startFullCompaction(l))
	}
	if len(c.running) > 0 {
		c.running = slices.DeleteFunc(c.running, func(f *fullCompaction) bool { return c.advance(l, f) })
	}
}

// advance advances a running compaction and reports whether it has ended. The next scan repeats a
// compaction that has failed.
func (c *compactor) advance(l *core.Loop, f *fullCompaction) (ended bool) {
	done, err := f.advance(l)
	if errors.Is(err, errCompactionBlocked) || errors.Is(err, wal.ErrBusy) {
		c.scheduler.core.ScheduleRetry(l)
		return false
	}
	if !done && err == nil {
		return false
	}
	f.finish(err)
	if f.changelog.compaction.queued {
		c.queue = append(c.queue, f.changelog)
	}
	if len(c.queue) > 0 {
		l.WakeOffCore()
	}
	return true
}

// Close abandons all compactions before the lanes are closed. The next start repeats them.
func (sc *Scheduler) Close(l *core.Loop) {
	c := &sc.compactor
	c.closed = true
	l.Disarm(&c.timer)
	for _, f := range c.running {
		f.finish(core.ErrClosed)
		c.queue = append(c.queue, f.changelog)
	}
	for _, cl := range c.queue {
		for _, r := range cl.compaction.requests {
			r.complete(core.ErrClosed)
		}
		cl.compaction.requests = nil
	}
	c.running, c.queue = nil, nil
}
