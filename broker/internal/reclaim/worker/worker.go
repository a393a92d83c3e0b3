package worker

import (
	"context"
	"sync"
	"time"

	"felix/broker/internal/base/fair"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/core/pace"
)

// maxPosts limits the functions of Post that wait for the goroutine of Run.
const maxPosts = 256

// A Worker examines the shards that hosts offer, and runs tasks for them. S describes an offered shard. Any goroutine
// may call the methods, unless their comments say otherwise.
type Worker[S any] struct {
	hosts   []*shard.Host
	examine func([]S)
	wake    chan struct{}
	granted chan func(context.Context) // has space for the tasks of all slots
	calls   chan func()
	posts   chan func()
	stopped chan struct{}

	mu     sync.Mutex
	offers map[*shard.Host][]S

	// The goroutine of Run owns the remaining fields.
	timer   <-chan time.Time // nil unless the timer is set
	onTimer func()
}

// New returns a worker. Run passes the shards that have been offered since the previous call to examine, in the order
// of hosts. examine owns the slice.
func New[S any](hosts []*shard.Host, examine func([]S)) *Worker[S] {
	return &Worker[S]{
		hosts: hosts, examine: examine, offers: make(map[*shard.Host][]S), wake: make(chan struct{}, 1),
		calls: make(chan func()), posts: make(chan func(), maxPosts), stopped: make(chan struct{}),
	}
}

// Run works until ctx ends, and then waits for the running tasks. The other tasks never start. It must be called once.
func (w *Worker[S]) Run(ctx context.Context) {
	var tasks sync.WaitGroup
	defer close(w.stopped)
	defer tasks.Wait()
	for ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case <-w.wake:
			w.examine(w.takeOffers())
		case run := <-w.granted:
			tasks.Go(func() { run(ctx) })
		case f := <-w.calls:
			f()
		case f := <-w.posts:
			f()
		case <-w.timer:
			w.timer = nil
			w.onTimer()
		}
	}
}

// Stopped returns a channel that is closed when Run returns.
func (w *Worker[S]) Stopped() <-chan struct{} { return w.stopped }

// Offer replaces the offer of a host, and takes ownership of shards. It does not block.
func (w *Worker[S]) Offer(h *shard.Host, shards []S) {
	w.mu.Lock()
	w.offers[h] = shards
	w.mu.Unlock()
	pace.Wake(w.wake)
}

func (w *Worker[S]) takeOffers() (shards []S) {
	w.mu.Lock()
	offers := w.offers
	w.offers = make(map[*shard.Host][]S)
	w.mu.Unlock()
	for _, h := range w.hosts {
		shards = append(shards, offers[h]...)
	}
	return shards
}

// Call blocks until the goroutine of Run starts f, but does not wait for the end of f. If it returns the error of ctx,
// or core.ErrClosed because Run has returned, f is never called.
func (w *Worker[S]) Call(ctx context.Context, f func()) error {
	select {
	case w.calls <- f:
		return nil
	case <-w.stopped:
		return core.ErrClosed
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Post is like Call, but does not block. It discards f if maxPosts functions are already waiting.
func (w *Worker[S]) Post(f func()) {
	select {
	case w.posts <- f:
	default:
	}
}

// SetTimer makes the goroutine of Run call f once after d. It does nothing if the timer is already set. Only the
// goroutine of Run may call it.
func (w *Worker[S]) SetTimer(d time.Duration, f func()) {
	if w.timer == nil {
		w.timer = time.After(d)
		w.onTimer = f
	}
}

// A Pool has a fixed number of slots for tasks, at which the tenants take turns. It is safe for concurrent use.
type Pool struct {
	slots *fair.Semaphore
	start func(run func(context.Context))
}

// NewPool adds a pool with a positive number of slots. All pools must be added before the worker is used.
func (w *Worker[S]) NewPool(slots int) *Pool {
	w.granted = make(chan func(context.Context), cap(w.granted)+slots)
	return &Pool{
		slots: fair.NewSemaphore(fair.Limits{Slots: slots}),
		start: func(run func(context.Context)) { w.granted <- run },
	}
}

// Enqueue queues a task of a tenant, and does not block. The task receives the context of Run. It holds its slot until
// it returns or calls release, which it may do more than once.
func (p *Pool) Enqueue(tenant string, task func(ctx context.Context, release func())) {
	var ticket fair.Ticket
	ticket.OnGranted = func() {
		p.start(func(ctx context.Context) {
			release := sync.OnceFunc(ticket.Release)
			defer release()
			task(ctx, release)
		})
	}
	p.slots.Enqueue(fair.Owner{Name: tenant}, &ticket)
}
