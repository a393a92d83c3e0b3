package logread

import (
	"context"
	"sync"

	"felix/broker/internal/base/fair"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/objstore/tiercache"
	"felix/core"
	"felix/fanout"
)

// A Class selects the queue in which a disk read waits. Each class has its own concurrency
// limit, so a small read never waits for a bulk read.
type Class uint8

const (
	// Small is a read of a few records for which a request is waiting, such as a cache value, a
	// retried job or a dead letter.
	Small Class = iota
	// Backlog is a read of many records for a consumer group. Their leases are already running,
	// so it must not wait for replays.
	Backlog
	// Bulk is one step of a longer scan, such as a replay or a rewrite.
	Bulk
)

// smallReadRecords is the largest number of records that a Small read returns.
const smallReadRecords = 16

// ClassFor returns Small for a read of few enough records, and otherwise large.
func ClassFor(records uint64, large Class) Class {
	if records <= smallReadRecords {
		return Small
	}
	return large
}

// These are the limits of the classes; see concurrency.
const (
	maxSmallReads, maxSmallReadsPerTenant     = 16, 12
	maxBacklogReads, maxBacklogReadsPerTenant = 4, 3
	maxBulkReads, maxBulkReadsPerTenant       = 6, 4
)

// concurrency limits the disk reads that a core runs at a time; further reads wait. One tenant
// cannot reach the total, so its reads never block all others, even if they hang. Each running read
// holds one page of at most MaxPageBytes, or one batch if that is larger.
var concurrency = [...]fair.Limits{
	Small:   {Slots: maxSmallReads, SlotsPerOwner: maxSmallReadsPerTenant},
	Backlog: {Slots: maxBacklogReads, SlotsPerOwner: maxBacklogReadsPerTenant},
	Bulk:    {Slots: maxBulkReads, SlotsPerOwner: maxBulkReadsPerTenant},
}

// Limits returns the number of reads of the class that a core runs at a time, in total and per tenant.
func (c Class) Limits() fair.Limits { return concurrency[c] }

// Config configures a Scheduler.
type Config struct {
	Loop *core.Loop
	// RunTasks is called on the loop before a task of this package looks at a shard. It applies the
	// changes that are queued for the core's shards.
	RunTasks func(*core.Loop)
	Fanout   *fanout.CoreState // supplies the memory and the limits of frames
	Tenants  *quota.Table      // is charged for idle readers
	Budget   *Budget           // nil means no limit
	Tier     *tiercache.Cache  // nil without an object store
}

// A Scheduler admits the disk reads of one core. Within a class, tenants take turns. Within a tenant,
// shards take turns, and the reads of a shard start in order. It is safe for concurrent use. Its lock is
// taken per read and never on the publish path.
//
// The number of waiting reads is limited by the callers, which have one read per subscription or request.
type Scheduler struct {
	cfg         Config
	goroutines  sync.WaitGroup
	idleReaders readerCache
	decoded     decodeCache
	corruptions corruptionList

	untilClosed context.Context // limits the waits for the object store
	cancel      context.CancelFunc
	tierWaiters int // the goroutines of Log.WhenCached; owned by the loop

	mu    sync.Mutex // held during all calls of the semaphores, and therefore during their callbacks
	turns [len(concurrency)]*fair.Semaphore
	// waiting holds the reads that have not started, oldest first. Only the first read of each queue waits
	// at the semaphore, which makes the shards of a tenant take turns.
	waiting map[queueKey][]*read
	closed  bool
}

// A queueKey identifies the reads of one shard in one class. Work of no shard has only a class.
type queueKey struct {
	class  Class
	tenant string
	source Source
}

// A read has either a job to run on a new goroutine, or a blocked caller.
type read struct {
	turn  fair.Ticket
	job   func()
	start chan struct{} // closed when the caller may read
}

// NewScheduler returns the scheduler for the core of cfg.Loop.
func NewScheduler(cfg Config) *Scheduler {
	s := &Scheduler{cfg: cfg, waiting: make(map[queueKey][]*read)}
	s.untilClosed, s.cancel = context.WithCancel(context.Background())
	s.idleReaders = readerCache{loop: cfg.Loop, memory: cfg.Tenants.Memory, limit: cfg.Tenants.MemoryLimit}
	s.decoded = decodeCache{
		loop: cfg.Loop, memory: cfg.Tenants.Memory, limit: cfg.Tenants.MemoryLimit,
		entries: make(map[decodeKey]*decodeEntry),
	}
	for class, limits := range concurrency {
		s.turns[class] = fair.NewSemaphore(limits)
	}
	return s
}

// Submit runs job on a goroutine when it is the shard's turn. It does not block. job must not acquire
// another turn. After Scheduler.Close, Submit does nothing.
func (log Log) Submit(class Class, job func()) {
	log.Scheduler.enqueue(queueKey{class, log.Tenant.Name, log.Source}, &read{job: job})
}

// Acquire blocks until it is the shard's turn. The caller must call release after the read, and must not
// acquire another turn before that. After Scheduler.Close, it does not block.
func (log Log) Acquire(class Class) (release func()) {
	s, r := log.Scheduler, &read{start: make(chan struct{})}
	if s.enqueue(queueKey{class, log.Tenant.Name, log.Source}, r) {
		<-r.start
	}
	return func() { s.finish(r) }
}

// Submit is like Log.Submit for a Bulk job that belongs to no tenant.
func (s *Scheduler) Submit(job func()) { s.enqueue(queueKey{class: Bulk}, &read{job: job}) }

// enqueue adds a read. It returns false if the scheduler is closed.
func (s *Scheduler) enqueue(key queueKey, r *read) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return false
	}
	queue := append(s.waiting[key], r)
	s.waiting[key] = queue
	if len(queue) == 1 {
		s.requestTurn(key, r)
	}
	return true
}

// requestTurn makes r, the first read of its queue, wait at the semaphore. The caller holds s.mu.
func (s *Scheduler) requestTurn(key queueKey, r *read) {
	r.turn.OnGranted = func() { s.startFirst(key) }
	s.turns[key.class].Enqueue(fair.Owner{Name: key.tenant}, &r.turn)
}

// startFirst starts the first read of a queue, which has got its turn. The caller holds s.mu.
func (s *Scheduler) startFirst(key queueKey) {
	queue := s.waiting[key]
	r := queue[0]
	queue[0] = nil
	if r.job == nil {
		close(r.start)
	} else {
		s.goroutines.Go(func() { s.runJob(key.class, r) })
	}
	if len(queue) == 1 {
		delete(s.waiting, key)
		return
	}
	s.waiting[key] = queue[1:]
	s.requestTurn(key, queue[1])
}

// runJob runs a submitted job. A bulk job keeps its turn until the loop has run again. Reads from
// the page cache never block, so they would otherwise occupy every CPU while the loop waits for one.
// This also limits the results that wait in the loop's inbox.
func (s *Scheduler) runJob(class Class, r *read) {
	r.job()
	if class == Bulk {
		err := s.cfg.Loop.PostOffCore(core.Func(func(*core.Loop) { s.finish(r) }))
		if err == nil {
			return
		}
	}
	s.finish(r)
}

// finish ends a running read and starts the next.
func (s *Scheduler) finish(r *read) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.closed {
		r.turn.Release()
	}
}

// Spawn runs a long job on a dedicated goroutine, outside the limits. After Close, it does nothing.
func (s *Scheduler) Spawn(job func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.closed {
		s.goroutines.Go(job)
	}
}

// Close discards the waiting jobs and unblocks the callers of Log.Acquire. It does not block.
func (s *Scheduler) Close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed = true
	s.cancel()
	for _, queue := range s.waiting {
		for _, r := range queue {
			if r.start != nil {
				close(r.start)
			}
		}
	}
	clear(s.waiting)
	clear(s.turns[:])
}

// Wait blocks until the running jobs have returned. It must be called after Close.
func (s *Scheduler) Wait() { s.goroutines.Wait() }

// runOnLoop runs f on the loop and waits for it to return. The only error is core.ErrClosed.
func (s *Scheduler) runOnLoop(f func()) error {
	done := make(chan struct{})
	err := s.cfg.Loop.PostOffCore(core.Func(func(l *core.Loop) {
		s.cfg.RunTasks(l)
		f()
		close(done)
	}))
	if err == nil {
		<-done
	}
	return err
}
