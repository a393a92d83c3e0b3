package lane

import (
	"sync/atomic"
	"time"

	"felix/core"
)

// RetryInterval is how often appends that a busy lane rejected are retried if the lane does not
// wake the loop first.
const RetryInterval = 100 * time.Millisecond

// A Core holds the state that the lanes of one core share with the code that writes to them: the queue of
// tasks, the retry timer and the time of the current loop pass. It is owned by the core's loop.
type Core struct {
	loop        *core.Loop
	nowMicros   func() int64
	commitDelay time.Duration // see SetCommitDelay

	// cachedAppendMicros caches the record timestamp for the loop pass that started at appendMicrosCachedAt.
	cachedAppendMicros   int64
	appendMicrosCachedAt time.Duration
	lastPollTime         time.Duration // start time of the last loop pass in which BeginPoll ran
	retryTimer           core.Timer

	cluster Cluster // nil on a standalone broker

	transfers   atomic.Pointer[Transfers]
	hasSlowLink bool          // see CheckLinks
	bypassUntil time.Duration // the loop time of the latest large Raft message, plus bypassPeriod

	newestTask atomic.Pointer[queuedTask] // the top of a lock-free stack; see EnqueueOffCore
}

type queuedTask struct {
	run  func(*core.Loop)
	next *queuedTask
}

// NewCore returns the state for the core of l. nowMicros returns the Unix time in microseconds. If it is nil, the
// loop's clock is used.
func NewCore(l *core.Loop, nowMicros func() int64) *Core {
	return &Core{loop: l, nowMicros: nowMicros, appendMicrosCachedAt: -1, lastPollTime: -1}
}

// SetCommitDelay sets the minimum time between two commit groups of a lane, except for full groups. It must be
// called before the loop starts.
func (c *Core) SetCommitDelay(delay time.Duration) { c.commitDelay = delay }

// BeginPoll records that the poller that commits the lanes is running in this loop pass.
func (c *Core) BeginPoll(l *core.Loop) { c.lastPollTime = l.Now() }

// RequestPoll ensures that the poller that commits the lanes runs again, by waking the loop if that
// poller has already run in this pass.
func (c *Core) RequestPoll(l *core.Loop) {
	if c.lastPollTime == l.Now() {
		l.WakeOffCore()
	}
}

// Loop returns the core's loop. Any goroutine may call it.
func (c *Core) Loop() *core.Loop { return c.loop }

// ScheduleRetry wakes the loop after RetryInterval.
func (c *Core) ScheduleRetry(l *core.Loop) {
	if !c.retryTimer.Armed() {
		l.Arm(&c.retryTimer, RetryInterval, func(*core.Loop) {})
	}
}

// AppendMicros returns the timestamp for records appended in this loop pass, in Unix microseconds.
func (c *Core) AppendMicros(l *core.Loop) int64 {
	if at := l.Now(); at != c.appendMicrosCachedAt {
		c.appendMicrosCachedAt = at
		c.cachedAppendMicros = at.Microseconds()
		if c.nowMicros != nil {
			c.cachedAppendMicros = c.nowMicros()
		}
	}
	return c.cachedAppendMicros
}

// EnqueueOffCore queues f to run on the loop, which need not have started. It never blocks, so callers must
// limit the number of tasks that they queue.
func (c *Core) EnqueueOffCore(f func(*core.Loop)) {
	t := &queuedTask{run: f, next: c.newestTask.Load()}
	for !c.newestTask.CompareAndSwap(t.next, t) {
		t.next = c.newestTask.Load()
	}
	c.loop.WakeOffCore()
}

// RunTasks runs the functions that EnqueueOffCore has queued, oldest first.
func (c *Core) RunTasks(l *core.Loop) {
	if c.newestTask.Load() == nil {
		return
	}
	var oldest *queuedTask
	for t := c.newestTask.Swap(nil); t != nil; {
		older := t.next
		t.next = oldest
		oldest = t
		t = older
	}
	for t := oldest; t != nil; t = t.next {
		t.run(l)
	}
}

// RunOffCore runs f on the loop, after the tasks already queued, and waits for it to return. The
// only error is core.ErrClosed.
func (c *Core) RunOffCore(f func(*core.Loop)) error {
	done := make(chan struct{})
	err := c.loop.PostOffCore(core.Func(func(l *core.Loop) {
		c.RunTasks(l)
		f(l)
		close(done)
	}))
	if err == nil {
		<-done
	}
	return err
}
