package cleaner

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"github.com/puzpuzpuz/xsync/v3"

	"felix/broker/internal/fair"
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

// Config configures a Cleaner. Any goroutine may call its functions.
type Config struct {
	Hosts []*shard.Host
	// MemoryBytes returns the limit for the keys of all passes. Each of the two passes also needs a few buffers of
	// the size of a chunk or of the largest batch.
	MemoryBytes func() int64
	// BytesPerSec returns the limit for the bytes that all passes read, after decompression, and write.
	BytesPerSec func() int64
	Elapsed     func() time.Duration // a monotonic clock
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

	config                 Config
	rate                   flow.TokenBucket
	smallTurns, largeTurns *fair.Semaphore
	wake                   chan struct{}
	granted                chan *task // has space for the tasks of both turns
	stopped                chan struct{}
	comparisons            *xsync.MapOf[*shard.Shard, comparisonTime]

	mu     sync.Mutex
	offers map[*shard.Host][]shard.HistoryWriter
	tasks  map[*shard.Shard]*task // waiting, running or failed
}

// A task is one attempt to bring a shard up to date.
type task struct {
	writer   shard.HistoryWriter
	isForced bool
	isSmall  bool
	turn     fair.Ticket
	done     chan struct{}

	// Cleaner.mu guards the remaining fields until done is closed. Times are readings of Config.Elapsed.
	dueAt          time.Duration
	isRunning      bool
	err            error // of this attempt or, until it ends, of the previous attempt
	pause, retryAt time.Duration
}

// New returns a cleaner and registers it with the hosts. Run starts its work.
func New(config Config) *Cleaner {
	config.ChunkBytes = cmp.Or(config.ChunkBytes, minChunkBytes)
	config.StepBytes = cmp.Or(config.StepBytes, minStepBytes)
	c := &Cleaner{
		config: config, wake: make(chan struct{}, 1), granted: make(chan *task, 2), stopped: make(chan struct{}),
		smallTurns: fair.NewSemaphore(fair.Limits{Slots: 1}), largeTurns: fair.NewSemaphore(fair.Limits{Slots: 1}),
		offers: make(map[*shard.Host][]shard.HistoryWriter), tasks: make(map[*shard.Shard]*task),
		comparisons: xsync.NewMapOf[*shard.Shard, comparisonTime](),
	}
	for _, h := range config.Hosts {
		h.Cleaner.Store(new(shard.Cleaner(c)))
	}
	return c
}

// Offer implements shard.Cleaner.
func (c *Cleaner) Offer(h *shard.Host, shards []shard.HistoryWriter) {
	c.mu.Lock()
	c.offers[h] = shards
	c.mu.Unlock()
	select {
	case c.wake <- struct{}{}:
	default:
	}
}

// Run compacts shards until ctx ends, and then waits for its goroutines. It must be called once.
func (c *Cleaner) Run(ctx context.Context) {
	var passes sync.WaitGroup
	defer close(c.stopped)
	defer passes.Wait()
	for {
		select {
		case <-ctx.Done():
			return
		case <-c.wake:
			c.scheduleDueShards()
		case t := <-c.granted:
			passes.Go(func() { c.finish(t, c.runTask(ctx, t)) })
		}
	}
}

func (c *Cleaner) scheduleDueShards() {
	c.mu.Lock()
	offers := c.offers
	c.offers = make(map[*shard.Host][]shard.HistoryWriter)
	maps.DeleteFunc(c.tasks, func(s *shard.Shard, t *task) bool {
		return t.hasEnded() && (!s.ServedLocally() || s.Stream().Deleted())
	})
	c.mu.Unlock()
	c.forgetComparisons()
	for _, h := range c.config.Hosts {
		for _, w := range offers[h] {
			// A task examines the shard again, and records or clears the error.
			p, err := newPlan(w)
			if err != nil || p.dueJob(false) != jobNone || c.isComparisonDue(&p, false) || c.Status(w.Shard).Err != nil {
				c.schedule(w, false)
			}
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
		t.dueAt, t.err, t.pause = previous.dueAt, previous.err, previous.pause
	}
	c.tasks[w.Shard] = t
	t.turn.OnGranted = func() { c.granted <- t }
	turns := c.largeTurns
	if t.isSmall {
		turns = c.smallTurns
	}
	turns.Enqueue(fair.Owner{Name: w.Shard.Tenant().Name}, &t.turn)
	return t, true
}

func (c *Cleaner) runTask(ctx context.Context, t *task) error {
	c.mu.Lock()
	t.isRunning = true
	c.mu.Unlock()
	memoryBytes := c.config.MemoryBytes() / 4
	if !t.isSmall {
		memoryBytes *= 3
	}
	if err := c.runJobs(ctx, t, memoryBytes); err != nil {
		return err
	}
	return c.compareIfDue(ctx, t.writer, t.isForced, memoryBytes)
}

// runJobs runs the job that is due. A forced task continues until it has covered the records that preceded it.
func (c *Cleaner) runJobs(ctx context.Context, t *task, memoryBytes int64) error {
	w := t.writer
	for isFirst := true; ; isFirst = false {
		if err := w.RefreshOffCore(ctx); err != nil {
			return err
		}
		plan, err := newPlan(w)
		if err != nil {
			return err
		}
		if !isFirst && plan.dirtyFrom >= min(plan.dirtyTo, t.writer.Limit) {
			return nil
		}
		p := pass{plan: plan, cleaner: c}
		if err := p.run(ctx, plan.dueJob(t.isForced), memoryBytes); err != nil || !t.isForced {
			return err
		}
	}
}

func (c *Cleaner) finish(t *task, err error) {
	defer t.turn.Release()
	c.mu.Lock()
	defer c.mu.Unlock()
	defer close(t.done)
	t.err = err
	t.isRunning = false
	_, isTrimmed := errors.AsType[*wal.TrimmedError](err)
	if err == nil || isTrimmed || errors.Is(err, errOutdated) || errors.Is(err, shard.ErrHistoryTrimmed) {
		delete(c.tasks, t.writer.Shard)
		return
	}
	if errors.Is(err, shard.ErrHistoryPaused) {
		t.pause = retryBackoff.Min
	} else {
		c.Counters.Failures.Add(1)
		t.pause = retryBackoff.Next(t.pause)
	}
	t.retryAt = c.config.Elapsed() + t.pause
}

// pace sleeps for as long as the rate limit requires after some work that began at the given time.
func (c *Cleaner) pace(ctx context.Context, began time.Duration, bytes int) error {
	due := c.rate.Charge(began, bytes, c.config.BytesPerSec())
	pace.Sleep(ctx, due-c.config.Elapsed())
	return ctx.Err()
}

// Compact forces a pass over a durable shard of a stream, and blocks until it has ended. The minimum lag and the
// retention of tombstones still apply. It returns model.ErrNotLeader unless this broker serves the shard, and otherwise
// the error of the pass. If ctx ends first, the pass continues.
func (c *Cleaner) Compact(ctx context.Context, s *shard.Shard) error {
	for {
		var w shard.HistoryWriter
		if err := s.Host().RunOffCore(func(l *core.Loop) { w = s.HistoryWriter(l) }); err != nil {
			return err
		}
		t, isNew := c.schedule(w, true)
		select {
		case <-t.done:
			if isNew {
				return t.err
			}
		case <-c.stopped:
			return core.ErrClosed
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// A Status describes the outstanding work of a shard. It is zero if there is none.
type Status struct {
	DueFor    time.Duration // since the work became due
	IsRunning bool
	Err       error // of the last attempt
}

// Status returns the status of a shard that this broker serves. It does not block.
func (c *Cleaner) Status(s *shard.Shard) Status {
	c.mu.Lock()
	defer c.mu.Unlock()
	t := c.tasks[s]
	if t == nil {
		return Status{}
	}
	return Status{DueFor: c.config.Elapsed() - t.dueAt, IsRunning: t.isRunning, Err: t.err}
}
