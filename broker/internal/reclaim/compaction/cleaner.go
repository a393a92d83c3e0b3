package compaction

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/reclaim/worker"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/core/pace"
	"felix/netio/flow"
	"felix/wal"
)

// smallShardBytes is the size, without compression, up to which a shard counts as small.
const smallShardBytes = 64 << 20

// retryBackoff gives the pauses after the failures of one shard.
var retryBackoff = pace.Backoff{Min: time.Second, Max: time.Minute}

// The pause after a repeated failure also lasts retrySpacing times as long as the attempt, up to maxRetryPause. A large
// shard whose passes keep failing would otherwise be read all day.
const retrySpacing, maxRetryPause = 20, 6 * time.Hour

// Config configures a Cleaner. Any goroutine may call its functions.
type Config struct {
	Hosts []*shard.Host
	// MemoryBytes returns the limit for the keys of all passes. Each of the two passes also needs a few buffers of
	// the size of a chunk or of the largest batch.
	MemoryBytes func() int64
	// BytesPerSec returns the limit for the bytes that all passes read, after decompression, and write.
	BytesPerSec func() int64
	Elapsed     func() time.Duration // a monotonic clock
	Log         *slog.Logger         // optional
	// IsAtStorageLimit reports whether a tenant cannot publish until it stores less. It may be nil.
	IsAtStorageLimit func(tenant string) bool
	// MaxSegmentBytes returns the size of an active segment for which the disks of a lane have space. It may be nil.
	MaxSegmentBytes func(lane uint64) int64
	// Sleep replaces pace.Sleep in tests, unless it is nil.
	Sleep func(context.Context, time.Duration) bool
	// ChunkBytes and StepBytes replace minChunkBytes and minStepBytes in tests, unless they are zero.
	ChunkBytes, StepBytes int
}

// Counters holds totals since the start of the broker.
type Counters struct {
	Passes, Failures        atomic.Uint64
	ReadBytes, WrittenBytes atomic.Uint64
	RemovedRecords          atomic.Uint64
}

// A Cleaner compacts the shards that its broker serves. It is safe for concurrent use.
type Cleaner struct {
	Counters Counters

	config               Config
	rate, logRate        flow.TokenBucket
	shrinkLogRate        flow.TokenBucket
	worker               *worker.Worker[shard.HistoryWriter]
	smallPool, largePool *worker.Pool

	mu    sync.Mutex
	tasks map[*shard.Shard]*task // waiting, running or failed
}

// A task is one attempt to bring a shard up to date.
type task struct {
	writer   shard.HistoryWriter
	isForced bool
	isSmall  bool
	done     chan struct{}
	err      error // valid once done is closed

	// Cleaner.mu guards the remaining fields. Times are readings of Config.Elapsed.
	dueAt, startedAt time.Duration
	isRunning        bool
	isOverdue        bool
	streak           errorStreak
	pause, retryAt   time.Duration
}

// New returns a cleaner and registers it with the hosts. Run starts its work.
func New(config Config) *Cleaner {
	config.ChunkBytes = cmp.Or(config.ChunkBytes, minChunkBytes)
	config.StepBytes = cmp.Or(config.StepBytes, minStepBytes)
	config.Log = cmp.Or(config.Log, slog.New(slog.DiscardHandler))
	if config.Sleep == nil {
		config.Sleep = pace.Sleep
	}
	c := &Cleaner{config: config, tasks: make(map[*shard.Shard]*task)}
	c.worker = worker.New(config.Hosts, c.scheduleDueShards)
	c.smallPool = c.worker.NewPool(1)
	c.largePool = c.worker.NewPool(1)
	for _, h := range config.Hosts {
		h.RegisterOffCore(shard.CompactionService, shard.Service{State: c, Maintain: func(l *core.Loop) {
			if shards := h.HistoryWriters(l); len(shards) > 0 {
				c.worker.Offer(h, shards)
			}
		}})
	}
	return c
}

// Run compacts shards until ctx ends, and then waits for its goroutines. It must be called once.
func (c *Cleaner) Run(ctx context.Context) { c.worker.Run(ctx) }

func (c *Cleaner) scheduleDueShards(offered []shard.HistoryWriter) {
	c.mu.Lock()
	maps.DeleteFunc(c.tasks, func(s *shard.Shard, t *task) bool {
		return t.hasEnded() && (!s.ServedLocally() || s.Stream().Deleted())
	})
	c.mu.Unlock()
	for _, w := range offered {
		// A task examines the shard again, and records or clears the error.
		p, err := c.newPlan(w)
		if err != nil || p.dueJob(false) != jobNone || c.Status(w.Shard).Err != nil {
			t, _ := c.schedule(w, false)
			c.updateOverdue(t, &p)
		}
	}
}

func (t *task) hasEnded() bool { return t.retryAt > 0 }

// schedule returns the shard's task. It starts a new one unless a task is in progress or pauses after a failure.
func (c *Cleaner) schedule(w shard.HistoryWriter, isForced bool) (t *task, isNew bool) {
	contents := w.Shard.Log().Contents()
	now := c.config.Elapsed()
	c.mu.Lock()
	defer c.mu.Unlock()
	previous := c.tasks[w.Shard]
	if previous != nil && (!previous.hasEnded() || now < previous.retryAt && !isForced) {
		return previous, false
	}
	t = &task{writer: w, isForced: isForced, dueAt: now, done: make(chan struct{})}
	t.isSmall = contents.Bytes+contents.SavedBytes <= smallShardBytes
	if previous != nil {
		t.dueAt, t.isOverdue = previous.dueAt, previous.isOverdue
		t.streak, t.pause = previous.streak, previous.pause
	}
	c.tasks[w.Shard] = t
	pool := c.largePool
	if t.isSmall {
		pool = c.smallPool
	}
	pool.Enqueue(w.Shard.Tenant().Name, func(ctx context.Context, _ func()) { c.finish(ctx, t, c.runTask(ctx, t)) })
	return t, true
}

func (c *Cleaner) runTask(ctx context.Context, t *task) error {
	c.mu.Lock()
	t.isRunning = true
	t.startedAt = c.config.Elapsed()
	c.mu.Unlock()
	memoryBytes := c.config.MemoryBytes() / 4
	if !t.isSmall {
		memoryBytes *= 3
	}
	return c.runJobs(ctx, t, memoryBytes)
}

// runJobs runs the job that is due. A forced task continues until it has covered the records that preceded it.
func (c *Cleaner) runJobs(ctx context.Context, t *task, memoryBytes int64) error {
	w := t.writer
	for isFirst := true; ; isFirst = false {
		if err := w.RefreshOffCore(ctx); err != nil {
			return err
		}
		if err := c.repairDirectory(ctx, w, memoryBytes); err != nil {
			return err
		}
		plan, err := c.newPlan(w)
		if err != nil {
			return err
		}
		if t.isForced {
			plan.dirtyTo = plan.forcedTo
		}
		if !isFirst && plan.dirtyFrom >= min(plan.dirtyTo, t.writer.Limit) {
			return nil
		}
		p := pass{plan: plan, cleaner: c}
		job := plan.dueJob(t.isForced)
		if job == jobCompact && !t.isForced && plan.shrunkSegmentBytes > 0 {
			c.logShrunkSegment(&plan)
		}
		if err := p.run(ctx, job, memoryBytes); err != nil || !t.isForced {
			return err
		}
	}
}

func (c *Cleaner) finish(ctx context.Context, t *task, err error) {
	defer close(t.done)
	t.err = err
	s := t.writer.Shard
	if err == nil || isInterruption(err) || ctx.Err() != nil || !s.ServedLocally() || s.Stream().Deleted() {
		c.mu.Lock()
		delete(c.tasks, s)
		c.mu.Unlock()
		return
	}
	if mustLog := c.scheduleRetry(t); mustLog {
		c.logFailure(s, err)
	}
}

// isInterruption reports whether a task has ended for an ordinary reason, after which the next offer repeats it. That
// includes a loss of leadership, even if the broker leads again by the time that the task notices it.
func isInterruption(err error) bool {
	_, isTrimmed := errors.AsType[*wal.TrimmedError](err)
	return isTrimmed || errors.Is(err, errOutdated) || errors.Is(err, shard.ErrHistoryTrimmed) ||
		errors.Is(err, model.ErrNotLeader)
}

// scheduleRetry ends a task that has failed or was paused. Each series of failures is logged once.
func (c *Cleaner) scheduleRetry(t *task) (mustLog bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := c.config.Elapsed()
	t.isRunning = false
	t.streak.add(now, t.err)
	if isPause(t.err) {
		t.pause = retryBackoff.Min
	} else {
		c.Counters.Failures.Add(1)
		t.pause = nextRetryPause(t.pause, now-t.startedAt, t.err)
		const cost = time.Minute / failureLogsPerMinute
		mustLog = !t.streak.isLogged && c.logRate.Take(now, cost, time.Minute-cost, time.Minute) == 0
		t.streak.isLogged = t.streak.isLogged || mustLog
	}
	t.retryAt = now + t.pause
	return mustLog
}

// nextRetryPause returns the pause after an attempt that has failed with err. A full disk needs the pass as soon as it
// can succeed, so the duration of the attempt does not count in that case.
func nextRetryPause(previous, took time.Duration, err error) time.Duration {
	pause := retryBackoff.Next(previous)
	if previous == 0 || errors.Is(err, wal.ErrDiskFull) {
		return pause
	}
	return max(pause, min(retrySpacing*took, maxRetryPause))
}

// pace sleeps for as long as the rate limit requires after some work that began at the given time.
func (c *Cleaner) pace(ctx context.Context, began time.Duration, bytes int) error {
	due := c.rate.Charge(began, bytes, c.config.BytesPerSec())
	c.config.Sleep(ctx, due-c.config.Elapsed())
	return ctx.Err()
}

// Compact forces a pass over a durable shard of a stream, and blocks until it has ended. The pass includes the active
// segment of a topic, but the minimum lag and the retention of tombstones still apply. It returns model.ErrNotLeader
// unless this broker serves the shard, and otherwise the error of the pass. If ctx ends first, the pass continues.
func (c *Cleaner) Compact(ctx context.Context, s *shard.Shard) error {
	for {
		var w shard.HistoryWriter
		if err := s.Host().RunOffCore(func(l *core.Loop) { w = s.Durable().HistoryWriter(l) }); err != nil {
			return err
		}
		t, isNew := c.schedule(w, true)
		select {
		case <-t.done:
			if isNew {
				return t.err
			}
		case <-c.worker.Stopped():
			return core.ErrClosed
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
