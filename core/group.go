package core

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"felix/affinity"
)

// ErrClosed is returned when a task is posted to a group that is closing or closed. The task does
// not run.
var ErrClosed = errors.New("core: event loop group is closed")

// ID identifies a core. IDs start at 0.
type ID uint16

// Limits and defaults of a Config.
const (
	// MaxCores is the largest number of loops in a group. Sets of cores are stored as 64-bit masks.
	MaxCores = 64
	// defaultInboxDepth is the number of tasks that an inbox holds. Producers block while it is
	// full.
	defaultInboxDepth = 1024
	// defaultRingDepth is the number of tasks that a ring between two cores holds. The number of
	// rings grows with the square of the number of cores, so groups with more than 8 cores use
	// 8,192/Cores, but at least 128.
	defaultRingDepth = 1024
)

// Config sets the number of loops and how they are scheduled. NewGroup copies it, so later changes
// have no effect.
type Config struct {
	// Cores is the number of loops, 1 to 64.
	Cores int
	// Pinned locks each loop to a thread and pins the thread to a CPU. Otherwise loops are ordinary goroutines.
	Pinned bool
	// CPUs lists the CPU of each core if Pinned is set. If the list is shorter than Cores, the CPUs
	// are assigned round robin and a warning is logged. An empty list selects every CPU that the
	// process may use.
	CPUs []int
	// SpinDuration is how long an idle loop busy-waits for work before it parks, from 0 (the default) to 1
	// ms. Spinning occupies a CPU, so it helps only if there are more CPUs than cores.
	SpinDuration time.Duration
	// WatchesDescriptors enables Loop.Watch on Linux. The group then holds two or three descriptors
	// per loop until Close.
	WatchesDescriptors bool
	// Now returns the time on a monotonic clock. It is required and must be safe for concurrent
	// use.
	Now func() time.Duration
	// CheckLoopOwnership makes calls from the wrong goroutine panic: AssertOwner panics outside the
	// loop, and OffCore methods panic on a loop. It is meant for tests, because each check costs
	// about 1 us.
	CheckLoopOwnership bool
	// Logger receives warnings about CPU pinning. If it is nil, they are discarded.
	Logger *slog.Logger

	// Tests override the following fields. They default to the functions of package affinity and to
	// the default depths.
	allowedCPUs           func() ([]int, error)
	pinThread             func(cpu int) error
	inboxDepth, ringDepth int
}

// validate returns an error that lists every invalid field.
func (c *Config) validate() error {
	var errs []error
	bad := func(format string, args ...any) { errs = append(errs, fmt.Errorf("core: "+format, args...)) }
	if c.Cores < 1 || c.Cores > MaxCores {
		bad("Cores is %d: use 1 to %d", c.Cores, MaxCores)
	}
	if c.SpinDuration < 0 || c.SpinDuration > time.Millisecond {
		bad("SpinDuration is %v: use 0 to 1ms", c.SpinDuration)
	}
	if c.Now == nil {
		bad("Now is nil: set it to a monotonic clock")
	}
	return errors.Join(errs...)
}

// A Group is a fixed set of event loops with a ring between every ordered pair of loops.
type Group struct {
	cfg   Config
	log   *slog.Logger
	loops []*Loop
	// runsInline is set if other goroutines may run an idle loop. That is so unless the loops are pinned
	// and leave CPUs to the rest of the process. Without such CPUs, a hand-off to the pinned thread
	// would cost a context switch and isolate nothing.
	runsInline bool
	hasOneCPU  bool // the loops are pinned, and the process may use only one CPU

	mu                   sync.Mutex
	started              bool
	closing              bool
	closed               chan struct{} // closed after every loop has exited
	idleProbeResponses   chan bool     // receives each loop's response to an idle probe; true means idle
	loopGoroutines       sync.WaitGroup
	descriptorGoroutines sync.WaitGroup // see Loop.runOnDescriptorEvents
}

// SharesPinnedCPUs reports whether the loops are pinned and leave no CPU to the rest of the process.
func (g *Group) SharesPinnedCPUs() bool { return g.cfg.Pinned && g.runsInline }

// NowOffCore reads the group's clock. Code that runs on a loop should use the cached [Loop.Now].
func (g *Group) NowOffCore() time.Duration { return g.cfg.Now() }

// NewGroup creates the loops, which do not run until Start is called. It returns an error if cfg is
// invalid or names a CPU that the process may not use.
func NewGroup(cfg Config) (*Group, error) {
	if err := cfg.validate(); err != nil {
		return nil, err
	}
	if cfg.allowedCPUs == nil {
		cfg.allowedCPUs = affinity.AllowedCPUs
	}
	if cfg.pinThread == nil {
		cfg.pinThread = affinity.Pin
	}
	cfg.inboxDepth = cmp.Or(cfg.inboxDepth, defaultInboxDepth)
	cfg.ringDepth = cmp.Or(cfg.ringDepth, max(128, min(defaultRingDepth, 8*defaultRingDepth/cfg.Cores)))
	g := &Group{cfg: cfg, log: cfg.Logger, closed: make(chan struct{}), idleProbeResponses: make(chan bool, cfg.Cores)}
	if g.log == nil {
		g.log = slog.New(slog.DiscardHandler)
	}
	g.runsInline = true
	if cfg.Pinned {
		if err := g.chooseCPUs(); err != nil {
			return nil, err
		}
	}
	for i := range cfg.Cores {
		g.loops = append(g.loops, newLoop(g, ID(i)))
	}
	if err := g.openEpolls(); err != nil {
		return nil, err
	}
	for _, from := range g.loops {
		for _, to := range g.loops {
			if from != to {
				r := &coreLink{ring: NewRing[Task](cfg.ringDepth)}
				from.outboundRings[to.id].coreLink = r
				to.inboundRings = append(to.inboundRings, inboundRing{coreLink: r, from: from})
			}
		}
	}
	return g, nil
}

// openEpolls gives each loop an epoll instance, if the configuration asks for it.
func (g *Group) openEpolls() error {
	if !g.cfg.WatchesDescriptors {
		return nil
	}
	for _, l := range g.loops {
		e, err := newEpoll(g.cfg.Pinned)
		if err != nil {
			g.closeEpolls()
			return fmt.Errorf("core: create the poller of core %d: %w", l.id, err)
		}
		l.epoll = e
	}
	return nil
}

func (g *Group) closeEpolls() {
	for _, l := range g.loops {
		if l.epoll != nil {
			l.epoll.close()
		}
	}
}

// chooseCPUs validates cfg.CPUs for a pinned group, or fills in the allowed CPUs if the list is
// empty.
func (g *Group) chooseCPUs() error {
	allowed, err := g.cfg.allowedCPUs()
	if err != nil {
		return fmt.Errorf("core: list the CPUs of this process: %w", err)
	}
	if len(allowed) == 0 {
		return errors.New("core: no CPU is available for pinning; disable Pinned")
	}
	if len(g.cfg.CPUs) == 0 {
		g.cfg.CPUs = allowed
	} else {
		g.cfg.CPUs = slices.Clone(g.cfg.CPUs)
	}
	for _, cpu := range g.cfg.CPUs {
		if !slices.Contains(allowed, cpu) {
			return fmt.Errorf("core: CPU %d is not in this process's affinity mask %v; change CPUs or the mask",
				cpu, allowed)
		}
	}
	g.hasOneCPU = len(allowed) == 1
	used := g.cfg.CPUs[:min(g.cfg.Cores, len(g.cfg.CPUs))]
	g.runsInline = !slices.ContainsFunc(allowed, func(cpu int) bool { return !slices.Contains(used, cpu) })
	if len(g.cfg.CPUs) < g.cfg.Cores {
		g.log.Warn("core: more pinned cores than CPUs; some cores share a CPU",
			"cores", g.cfg.Cores, "cpus", g.cfg.CPUs)
	}
	return nil
}

// Loops returns the loops, indexed by ID. The caller must not modify the slice.
func (g *Group) Loops() []*Loop { return g.loops }

// Loop returns the loop with the given ID. It panics if the ID is out of range.
func (g *Group) Loop(id ID) *Loop { return g.loops[id] }

// Start starts one goroutine per loop. All pollers must have been added before. It panics if it is
// called twice.
func (g *Group) Start() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.started {
		panic("BUG: core: group started twice")
	}
	g.started = true
	for _, l := range g.loops {
		g.loopGoroutines.Add(1)
		go l.run()
		if l.epoll != nil && !g.cfg.Pinned {
			g.descriptorGoroutines.Go(l.runOnDescriptorEvents)
		}
	}
}

// Close shuts the group down. New and blocked posts fail with ErrClosed. Tasks that were already
// accepted run, and so do the tasks that they send. Timers that are still armed afterwards never
// fire. If the group was never started, Close starts it first so that no accepted task is lost.
//
// Close blocks until all tasks and pollers are idle and the loops have exited. It must not be
// called on a loop. Concurrent calls wait for the first call to finish.
func (g *Group) Close() {
	if len(g.loops) > 0 {
		g.loops[0].assertOffCore()
	}
	g.mu.Lock()
	if g.closing {
		g.mu.Unlock()
		<-g.closed
		return
	}
	g.closing = true
	started := g.started
	g.mu.Unlock()
	if !started {
		g.Start()
	}
	for _, l := range g.loops {
		l.inbox.close()
	}
	g.waitUntilIdle()
	for _, l := range g.loops {
		l.stopping.Store(true)
		l.WakeOffCore()
	}
	g.loopGoroutines.Wait()
	g.closeEpolls()
	g.descriptorGoroutines.Wait()
	for _, l := range g.loops {
		l.wakeTimer.Stop()
	}
	close(g.closed)
}

// waitUntilIdle blocks until every loop is idle.
//
// It probes the loops in rounds. Each loop responds at the end of a pass that started after the
// round did, and reports whether it has done any work since its previous response. If all loops
// report idle in the same round, then all rings were empty when the round started, because the
// responding pass would have drained them. The inboxes are closed, so no new work can arrive.
func (g *Group) waitUntilIdle() {
	for allIdle := false; !allIdle; {
		allIdle = true
		for _, l := range g.loops {
			l.idleProbeRequested.Store(true)
			l.WakeOffCore()
		}
		for range g.loops {
			if !<-g.idleProbeResponses {
				allIdle = false
			}
		}
	}
}
