package changelog

import (
	"sync/atomic"
	"time"

	"felix/broker/internal/base/clocks"
	"felix/broker/internal/shard/lane"
	"felix/core"
	"felix/core/poison"
	"felix/wal"
)

// SchedulerConfig configures a Scheduler. All fields are required.
type SchedulerConfig struct {
	// MaxBlockedRequests limits the requests that wait at one changelog. Further requests fail with Overloaded.
	MaxBlockedRequests int
	// PurgeAfter is the time within which a changelog is trimmed past deleted or overwritten data.
	PurgeAfter      time.Duration
	Clocks          *clocks.Table // relates the clocks of other brokers to the loop's clock
	ClockUnreliable *atomic.Bool  // set while this broker's wall clock may be wrong
	// HasOnlyLocalTimes reports whether the broker belongs to no cluster and was not restored from a backup.
	HasOnlyLocalTimes func() bool
}

// A Scheduler writes, rewrites and shrinks the changelogs of one core. It is owned by that core's loop.
type Scheduler struct {
	// GarbageLimitBytes is the garbage that a changelog may hold in addition to the size of its live data. The
	// rewriter applies the same limit to all changelogs together.
	GarbageLimitBytes int64
	// BeforeShrink, if not nil, is called before the recently used changelogs are shrunk.
	BeforeShrink func()
	// Counters may be read by any goroutine.
	Counters Counters

	core     *lane.Core
	cfg      SchedulerConfig
	rewriter rewriter

	dirty       []*Log // changelogs with work to do at the end of the pass
	spareDirty  []*Log // the previous dirty, kept for reuse
	used        []*Log // changelogs to shrink when shrinkTimer fires
	shrinkTimer core.Timer
	shrinkFn    func(*core.Loop)

	buffers     bufferPool
	batch       wal.Batch // reused by Log.buildBatch
	snapshotBuf []byte    // reused to encode checkpoint partitions

	lastWriteMicros          int64 // see StartClockAfter
	monotonicClockBaseMicros int64 // see monotonicUnixMicros
}

// Counters holds the rewrite metrics of one core.
type Counters struct {
	ValuesRewritten atomic.Uint64 // live changes that rewrites have copied
	Rewrites        atomic.Uint64 // completed full rewrites
	RewritesFailed  atomic.Uint64 // full rewrites that failed, except for leader changes
}

// EmitMetrics calls emit with the metric name and current value of each counter.
func (c *Counters) EmitMetrics(emit func(name string, value float64)) {
	emit("felix_cache_compacted_total", float64(c.ValuesRewritten.Load()))
	emit("felix_changelog_compactions_total", float64(c.Rewrites.Load()))
	emit("felix_changelog_compaction_failures_total", float64(c.RewritesFailed.Load()))
}

// NewScheduler returns the scheduler for the changelogs in the lanes of c.
func NewScheduler(c *lane.Core, cfg SchedulerConfig) *Scheduler {
	sc := &Scheduler{GarbageLimitBytes: DefaultGarbageLimitBytes, core: c, cfg: cfg}
	sc.shrinkFn = sc.shrinkChangelogs
	sc.rewriter = rewriter{scheduler: sc, scanFn: sc.rewriter.scan}
	return sc
}

// Poll advances the rewrites and passes the changes of this loop pass to the lanes, which the caller then commits.
func (sc *Scheduler) Poll(l *core.Loop) {
	sc.rewriter.poll(l)
	work := sc.dirty
	sc.dirty, sc.spareDirty = sc.spareDirty[:0], work
	for i, cl := range work {
		work[i] = nil
		cl.processPending(l)
	}
}

// FlushLane passes the buffered changes of the changelogs in ln to the lane, ahead of Poll.
func (sc *Scheduler) FlushLane(l *core.Loop, ln *lane.Lane) {
	for _, cl := range sc.dirty {
		if cl.lane == ln {
			cl.Flush(l)
		}
	}
}

// ShrinkInterval is how long a changelog keeps the capacity that a burst of changes has allocated. A
// busy changelog allocates that capacity again once per interval.
const ShrinkInterval = 100 * time.Millisecond

// onUsed charges the changes of a loop pass or of a commit, and schedules shrink.
func (cl *Log) onUsed(l *core.Loop) {
	cl.owner.UpdateUsage()
	cl.ScheduleShrink(l)
}

// ScheduleShrink ensures that shrink runs within ShrinkInterval.
func (cl *Log) ScheduleShrink(l *core.Loop) {
	if cl.awaitsShrink || cl.closed {
		return
	}
	sc := cl.scheduler
	cl.awaitsShrink = true
	sc.used = append(sc.used, cl)
	if !sc.shrinkTimer.Armed() {
		l.Arm(&sc.shrinkTimer, ShrinkInterval, sc.shrinkFn)
	}
}

// shrinkChangelogs shrinks the changelogs that were used since its previous call.
func (sc *Scheduler) shrinkChangelogs(*core.Loop) {
	if sc.BeforeShrink != nil {
		sc.BeforeShrink()
	}
	for i, cl := range sc.used {
		sc.used[i] = nil
		cl.awaitsShrink = false
		cl.shrink()
	}
	sc.used = sc.used[:0]
}

// shrink frees the unused capacity of the changelog and its state machines.
func (cl *Log) shrink() {
	if cl.closed {
		return
	}
	if cl.firstWaiter == len(cl.waiters) {
		cl.waiters, cl.firstWaiter = nil, 0
	}
	if len(cl.blockedRequests) == 0 {
		cl.blockedRequests = nil
	}
	for _, machine := range cl.stateMachines {
		if machine != nil {
			machine.Shrink()
		}
	}
	cl.owner.UpdateUsage()
}

// maxPooledBytes limits the unused write buffers that a core keeps.
const maxPooledBytes = 1 << 20

// A bufferPool keeps the write buffers of a core's changelogs between batches, so that an idle
// changelog holds none. It is owned by the core's loop.
type bufferPool struct {
	buffers [][]byte
	bytes   int // total capacity of buffers
}

// take returns an empty buffer, which is nil if the pool has none.
func (p *bufferPool) take() []byte {
	last := len(p.buffers) - 1
	if last < 0 {
		return nil
	}
	buf := p.buffers[last]
	p.buffers[last] = nil
	p.buffers = p.buffers[:last]
	p.bytes -= cap(buf)
	return buf
}

// put keeps buf for reuse, unless it is larger than an ordinary batch or the pool is full.
func (p *bufferPool) put(buf []byte) {
	poison.Fill(buf)
	if cap(buf) > 0 && cap(buf) <= 2*batchBytes && p.bytes+cap(buf) <= maxPooledBytes {
		p.buffers = append(p.buffers, buf[:0])
		p.bytes += cap(buf)
	}
}
