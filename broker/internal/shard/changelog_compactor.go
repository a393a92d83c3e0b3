package shard

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"felix/broker/internal/lane"
	"felix/broker/internal/model"
	"felix/core"
	"felix/wal"
)

const (
	// maxFullCompactions limits the full compactions that run at a time on one host. Further
	// changelogs wait in a queue. Each compaction holds at most one read buffer.
	maxFullCompactions = 8
	// maxScanInterval is the pause between two scans of the changelogs. With a short
	// HostConfig.PurgeAfter, the pause is a sixteenth of that time, but at least minScanInterval.
	maxScanInterval = 10 * time.Second
	minScanInterval = 10 * time.Millisecond
	// changelogsPerScanStep limits the changelogs that a scan examines in one loop pass.
	changelogsPerScanStep = 512
	// minGarbageBytes is the garbage below which a changelog is not compacted to save space.
	minGarbageBytes = 1 << 10
	// urgentCostDivisor applies on a full disk and to CompactChangelogsOffCore. A compaction is then
	// worthwhile if it frees more than its cost divided by this number.
	urgentCostDivisor = 4
	// fullDiskThresholdDivisor lowers the host's limit on garbage while a disk is full.
	fullDiskThresholdDivisor = 64
)

// A compactor schedules the full compactions of the changelogs that a host leads. It scans them
// periodically, and compacts a changelog for one of three reasons:
//
//   - Time: its oldest deletion is approaching HostConfig.PurgeAfter.
//   - Space: much of it is garbage, and all such changelogs together exceed thresholdBytes. The
//     limit is shared so that small shards do not add up, while a host with little garbage keeps
//     the history from which watches resume.
//   - A call of CompactChangelogsOffCore.
//
// A changelog is in each list at most once. The compactor is owned by the host's loop.
type compactor struct {
	host           *Host
	thresholdBytes int64 // compactionThresholdBytes; tests lower it
	closed         bool

	// tracked lists the changelogs that may hold deleted data or garbage. A scan drops the others,
	// and their next write adds them again.
	tracked    []*ChangelogLog
	timer      core.Timer
	scanFn     func(*core.Loop)
	nextIndex  int // the next element of tracked that the current scan examines
	candidates []compactionCandidate

	queue   []*ChangelogLog
	running []*fullCompaction
}

// A compactionCandidate is a changelog that the current scan may compact to save space.
type compactionCandidate struct {
	changelog    *ChangelogLog
	garbageBytes int64
	diskFull     bool
}

// A compactionRequest is a call of CompactChangelogsOffCore.
type compactionRequest struct {
	remaining int        // compactions that have not ended
	err       error      // the first failure
	done      chan error // has capacity 1
}

// complete records the result of one compaction, and responds after the last.
func (r *compactionRequest) complete(err error) {
	r.err = cmp.Or(r.err, err)
	r.remaining--
	if r.remaining == 0 {
		r.done <- r.err
	}
}

// CompactChangelogsOffCore compacts every changelog of this host that the broker leads and that
// holds deleted or overwritten data, or much other garbage. It returns when the trims are durable,
// after which wal.Lane.CompactOffCore can remove the data from the disk. It waits while a backup
// pauses compaction.
//
// If a changelog cannot be compacted, for example after a loss of leadership or on a full disk, the
// others are still compacted and the first error is returned. If ctx ends first, it returns
// ctx.Err() and the work continues.
func (h *Host) CompactChangelogsOffCore(ctx context.Context) error {
	r := &compactionRequest{done: make(chan error, 1)}
	request := core.Func(func(l *core.Loop) {
		h.RunTasks(l) // adds the shards that have just moved here
		h.compactor.request(l, r)
	})
	if err := h.loop.PostOffCore(request); err != nil {
		return err
	}
	select {
	case err := <-r.done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (c *compactor) init(h *Host) {
	c.host = h
	c.thresholdBytes = compactionThresholdBytes
	c.scanFn = c.scan
}

// request queues the compactions that r must wait for.
func (c *compactor) request(l *core.Loop, r *compactionRequest) {
	if c.closed {
		r.done <- core.ErrClosed
		return
	}
	r.remaining = 1 // completed below, in case there is nothing to compact
	for _, ln := range c.host.lanes {
		isArriving := func(s *Shard) bool { return s.placement != nil && !s.deleted }
		if ln.Role() <= lane.Leading && slices.ContainsFunc(ln.unloadedShards, isArriving) {
			r.err = model.ErrNotLeader
		}
		for cl := range ln.changelogs {
			if !cl.shard.ServedLocally() {
				if ln.Role() <= lane.Leading && cl.shard.fenceGeneration > 0 && !cl.shard.isRetired {
					r.err = model.ErrNotLeader // no other broker compacts a fenced shard either
				}
				continue
			}
			state := &cl.compaction
			if state.running != nil {
				r.remaining++
				state.running.requests = append(state.running.requests, r)
			}
			if state.oldestDeletionMicros != 0 || state.running == nil && cl.hasMuchGarbage() {
				r.remaining++
				state.requests = append(state.requests, r)
				c.enqueue(cl)
			}
		}
	}
	r.complete(nil)
	c.host.RequestPoll(l)
}

// hasMuchGarbage reports whether an urgent compaction is worthwhile.
func (cl *ChangelogLog) hasMuchGarbage() bool {
	garbage, cost := cl.measureGarbage()
	return garbage >= minGarbageBytes && garbage > cost/urgentCostDivisor
}

// track includes cl in the periodic scans.
func (c *compactor) track(l *core.Loop, cl *ChangelogLog) {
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
func (c *compactor) untrack(cl *ChangelogLog) {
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
	return max(min(c.host.cfg.PurgeAfter/16, maxScanInterval), minScanInterval)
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
func (c *compactor) examine(l *core.Loop, cl *ChangelogLog) (keepTracking bool) {
	state := &cl.compaction
	if cl.compactionErr() != nil {
		return false
	}
	if state.queued || state.running != nil {
		return true
	}
	if state.oldestDeletionMicros != 0 {
		now := c.host.AppendMicros(l)
		state.recordDeletion(now) // a clock that was set back must not postpone the purge for ever
		if now-state.oldestDeletionMicros >= c.purgeDelay(cl).Microseconds() {
			c.enqueue(cl)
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
// 7/8 of HostConfig.PurgeAfter, which spreads out the changelogs and leaves time for the work.
func (c *compactor) purgeDelay(cl *ChangelogLog) time.Duration {
	eighth := max(c.host.cfg.PurgeAfter/8, 1)
	return 5*eighth + time.Duration(model.Mix64(cl.hashSeed)%uint64(2*eighth))
}

// enqueueCandidates ends a scan. If the candidates exceed the host's limit on garbage, it queues
// the larger candidates, so that at most half of the limit remains.
func (c *compactor) enqueueCandidates() {
	limit, total := c.thresholdBytes, int64(0)
	for _, candidate := range c.candidates {
		total += candidate.garbageBytes
		if candidate.diskFull {
			limit = c.thresholdBytes / fullDiskThresholdDivisor
		}
	}
	for _, candidate := range c.candidates {
		if total > limit && candidate.garbageBytes >= limit/2/int64(len(c.candidates)) {
			c.enqueue(candidate.changelog)
		}
	}
	c.candidates = nil
}

// enqueue schedules a full compaction of cl. If one is running, another follows it.
func (c *compactor) enqueue(cl *ChangelogLog) {
	state := &cl.compaction
	if state.queued {
		return
	}
	state.queued = true
	if state.running == nil {
		c.queue = append(c.queue, cl)
	}
}

// poll starts queued compactions and advances the running compactions. Host.Poll calls it.
func (c *compactor) poll(l *core.Loop) {
	for len(c.running) < maxFullCompactions && len(c.queue) > 0 {
		cl := c.queue[0]
		if !cl.flush(l) {
			c.host.ScheduleRetry(l)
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
		c.host.ScheduleRetry(l)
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

// close abandons all compactions before the lanes are closed. The next start repeats them.
func (c *compactor) close(l *core.Loop) {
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
