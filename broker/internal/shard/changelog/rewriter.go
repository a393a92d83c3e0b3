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
	// MaxFullRewrites limits the full rewrites that run at a time on one core. Further
	// changelogs wait in a queue. Each rewrite holds at most one read buffer.
	MaxFullRewrites = 8
	// MaxScanInterval is the pause between two scans of the changelogs. With a short
	// SchedulerConfig.PurgeAfter, the pause is a sixteenth of that time, but at least minScanInterval.
	MaxScanInterval = 10 * time.Second
	minScanInterval = 10 * time.Millisecond
	// changelogsPerScanStep limits the changelogs that a scan examines in one loop pass.
	changelogsPerScanStep = 512
	// minGarbageBytes is the garbage below which a changelog is not rewritten to save space.
	minGarbageBytes = 1 << 10
	// urgentCostDivisor applies on a full disk and to Scheduler.Rewrite. A rewrite is then
	// worthwhile if it frees more than its cost divided by this number.
	urgentCostDivisor = 4
	// fullDiskThresholdDivisor lowers the core's limit on garbage while a disk is full.
	fullDiskThresholdDivisor = 64
)

// A rewriter schedules the full rewrites of the changelogs that a core leads. It scans them
// periodically, and rewrites a changelog for one of three reasons:
//
//   - Time: its oldest deletion is approaching SchedulerConfig.PurgeAfter.
//   - Space: much of it is garbage, and all such changelogs together exceed GarbageLimitBytes. The
//     limit is shared so that small shards do not add up, while a core with little garbage keeps
//     the history from which watches resume.
//   - A call of Scheduler.Rewrite.
//
// A changelog is in each list at most once. The rewriter is owned by the core's loop.
type rewriter struct {
	scheduler *Scheduler
	closed    bool

	// tracked lists the changelogs that may hold deleted data or garbage. A scan drops the others,
	// and their next write adds them again.
	tracked    []*Log
	timer      core.Timer
	scanFn     func(*core.Loop)
	nextIndex  int // the next element of tracked that the current scan examines
	candidates []rewriteCandidate

	queue   []*Log
	running []*fullRewrite
}

// A rewriteCandidate is a changelog that the current scan may rewrite to save space.
type rewriteCandidate struct {
	changelog    *Log
	garbageBytes int64
	diskFull     bool
}

// A rewriteRequest is a call of Scheduler.Rewrite.
type rewriteRequest struct {
	remaining int   // rewrites that have not ended
	err       error // the first failure
	done      func(error)
}

// complete records the result of one rewrite, and responds after the last.
func (r *rewriteRequest) complete(err error) {
	r.err = cmp.Or(r.err, err)
	r.remaining--
	if r.remaining == 0 {
		r.done(r.err)
	}
}

// Rewrite runs a full rewrite of each of the durable changelogs that holds deleted or overwritten data, or much
// other garbage. It calls done on the loop after all have ended, with the first error.
func (sc *Scheduler) Rewrite(l *core.Loop, logs []*Log, done func(error)) {
	if sc.rewriter.closed {
		done(core.ErrClosed)
		return
	}
	r := &rewriteRequest{remaining: 1, done: done} // completed below, in case there is nothing to rewrite
	for _, cl := range logs {
		state := &cl.rewrite
		if state.running != nil {
			r.remaining++
			state.running.requests = append(state.running.requests, r)
		}
		if state.oldestDeletionMicros != 0 || state.running == nil && cl.hasMuchGarbage() {
			r.remaining++
			state.requests = append(state.requests, r)
			cl.QueueRewrite()
		}
	}
	r.complete(nil)
	sc.core.RequestPoll(l)
}

// hasMuchGarbage reports whether an urgent rewrite is worthwhile.
func (cl *Log) hasMuchGarbage() bool {
	garbage, cost := cl.measureGarbage()
	return garbage >= minGarbageBytes && garbage > cost/urgentCostDivisor
}

// track includes cl in the periodic scans.
func (c *rewriter) track(l *core.Loop, cl *Log) {
	if cl.rewrite.trackedPosition > 0 || cl.lane == nil || cl.closed || c.closed {
		return
	}
	c.tracked = append(c.tracked, cl)
	cl.rewrite.trackedPosition = len(c.tracked)
	if !c.timer.Armed() {
		l.Arm(&c.timer, c.scanInterval(), c.scanFn)
	}
}

// untrack removes cl from the periodic scans, if it is included. A running scan may then miss another
// changelog, which the next scan examines.
func (c *rewriter) untrack(cl *Log) {
	position := cl.rewrite.trackedPosition
	if position == 0 {
		return
	}
	last := len(c.tracked) - 1
	moved := c.tracked[last]
	c.tracked[position-1] = moved
	moved.rewrite.trackedPosition = position
	c.tracked[last] = nil
	c.tracked = c.tracked[:last]
	cl.rewrite.trackedPosition = 0
}

func (c *rewriter) scanInterval() time.Duration {
	return max(min(c.scheduler.cfg.PurgeAfter/16, MaxScanInterval), minScanInterval)
}

// scan is the timer callback that examines the next tracked changelogs.
func (c *rewriter) scan(l *core.Loop) {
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
func (c *rewriter) examine(l *core.Loop, cl *Log) (keepTracking bool) {
	state := &cl.rewrite
	if cl.rewriteErr() != nil {
		return false
	}
	if state.queued || state.running != nil {
		return true
	}
	if state.oldestDeletionMicros != 0 {
		now := c.scheduler.core.AppendMicros(l)
		state.recordDeletion(now) // a clock that was set back must not postpone the purge for ever
		if now-state.oldestDeletionMicros >= c.purgeDelay(cl).Microseconds() {
			cl.QueueRewrite()
			return true
		}
	}
	idle := state.scannedOffset == cl.appendedOffset
	state.scannedOffset = cl.appendedOffset
	garbage, cost := cl.measureGarbage()
	if garbage < minGarbageBytes || garbage <= cost/urgentCostDivisor {
		return state.oldestDeletionMicros != 0
	}
	// Under writes, a rewrite copies at most one byte per byte that it frees. An idle changelog is
	// rewritten only once, so it can afford a tighter limit.
	diskFull := cl.lane.RejectsNewData()
	if diskFull || garbage > cost || idle && garbage > cost/2 {
		c.candidates = append(c.candidates, rewriteCandidate{cl, garbage, diskFull})
	}
	return true
}

// purgeDelay returns the age of the oldest deletion at which cl is rewritten. It is between 5/8 and
// 7/8 of SchedulerConfig.PurgeAfter, which spreads out the changelogs and leaves time for the work.
func (c *rewriter) purgeDelay(cl *Log) time.Duration {
	eighth := max(c.scheduler.cfg.PurgeAfter/8, 1)
	return 5*eighth + time.Duration(model.Mix64(cl.hashSeed)%uint64(2*eighth))
}

// enqueueCandidates ends a scan. If the candidates exceed the core's limit on garbage, it queues
// the larger candidates, so that at most half of the limit remains.
func (c *rewriter) enqueueCandidates() {
	limit, total := c.scheduler.GarbageLimitBytes, int64(0)
	for _, candidate := range c.candidates {
		total += candidate.garbageBytes
		if candidate.diskFull {
			limit = c.scheduler.GarbageLimitBytes / fullDiskThresholdDivisor
		}
	}
	for _, candidate := range c.candidates {
		if total > limit && candidate.garbageBytes >= limit/2/int64(len(c.candidates)) {
			candidate.changelog.QueueRewrite()
		}
	}
	c.candidates = nil
}

// QueueRewrite schedules a full rewrite of cl. If one is running, another follows it.
func (cl *Log) QueueRewrite() {
	c, state := &cl.scheduler.rewriter, &cl.rewrite
	if state.queued {
		return
	}
	state.queued = true
	if state.running == nil {
		c.queue = append(c.queue, cl)
	}
}

// poll starts queued rewrites and advances the running rewrites. Scheduler.Poll calls it.
func (c *rewriter) poll(l *core.Loop) {
	for len(c.running) < MaxFullRewrites && len(c.queue) > 0 {
		cl := c.queue[0]
		if !cl.Flush(l) {
			c.scheduler.core.ScheduleRetry(l)
			break
		}
		c.queue[0] = nil
		c.queue = c.queue[1:]
		cl.rewrite.queued = false
		c.running = append(c.running, cl.startFullRewrite(l))
	}
	if len(c.running) > 0 {
		c.running = slices.DeleteFunc(c.running, func(f *fullRewrite) bool { return c.advance(l, f) })
	}
}

// advance advances a running rewrite and reports whether it has ended. The next scan repeats a
// rewrite that has failed.
func (c *rewriter) advance(l *core.Loop, f *fullRewrite) (ended bool) {
	done, err := f.advance(l)
	if errors.Is(err, errRewriteBlocked) || errors.Is(err, wal.ErrBusy) {
		c.scheduler.core.ScheduleRetry(l)
		return false
	}
	if !done && err == nil {
		return false
	}
	f.finish(err)
	if f.changelog.rewrite.queued {
		c.queue = append(c.queue, f.changelog)
	}
	if len(c.queue) > 0 {
		l.WakeOffCore()
	}
	return true
}

// Close abandons all rewrites before the lanes are closed. The next start repeats them.
func (sc *Scheduler) Close(l *core.Loop) {
	c := &sc.rewriter
	c.closed = true
	l.Disarm(&c.timer)
	for _, f := range c.running {
		f.finish(core.ErrClosed)
		c.queue = append(c.queue, f.changelog)
	}
	for _, cl := range c.queue {
		for _, r := range cl.rewrite.requests {
			r.complete(core.ErrClosed)
		}
		cl.rewrite.requests = nil
	}
	c.running, c.queue = nil, nil
}
