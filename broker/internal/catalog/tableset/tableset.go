// Package tableset keeps the shards of an internal cache loaded as tables in memory. The coordinators of Kafka's
// groups and of transactions store their state this way.
//
// The cache is created on first use. The broker that serves a shard loads its table, and drops the table when a
// write fails or the leadership is interrupted; see cache.ExclusiveCache. One goroutine per shard does this work.
//
// All methods are safe for concurrent use, and must not be called on an event loop.
package tableset

import (
	"context"
	"iter"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/fair"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
)

const (
	// refreshInterval is how often a broker checks which shards it serves. Requests do not wait for that check.
	refreshInterval = 250 * time.Millisecond
	// loadWait is how long a request waits for a load.
	loadWait = 2 * time.Second
)

// A Table holds the state of one shard for one period of leadership.
type Table interface {
	// LockIfValid locks the table, unless it is closed or can no longer write.
	LockIfValid() bool
	// Maintain does the table's periodic work, and reports whether the table is still valid. It is called at
	// least every 250 ms, without the lock.
	Maintain() bool
	// Close releases the table's state. It is called once, without the lock.
	Close()
}

// Config configures a Set. All fields are required.
type Config[T Table] struct {
	Catalog *catalog.Catalog
	Store   model.StreamConfig // of the internal cache
	// Load reads a shard that this broker serves.
	Load func(context.Context, *shard.Shard) (T, error)
	// OnLoadFailed receives an error of Load, unless it equals the shard's previous error. The load is retried.
	OnLoadFailed func(shard int, err error)
	// Lock returns ErrNotServed if another broker serves the shard, and ErrLoading if the table is not ready.
	ErrNotServed, ErrLoading error
}

// A Set holds the tables of the shards that this broker serves.
type Set[T Table] struct {
	config     Config[T]
	store      atomic.Pointer[shard.Stream] // nil until this broker knows the cache
	storeFound chan struct{}                // closed when store is set
	slots      []slot[T]
}

// A slot holds the table of one shard.
type slot[T Table] struct {
	table atomic.Pointer[T] // nil unless loaded
	// refreshRequests is unbuffered. Its receiver updates table after each receive, so a sender knows that an update
	// has finished once its second send completes.
	refreshRequests chan struct{}
	// lockQueue lets one request of each tenant wait for the table's lock. A request then waits for at most two
	// operations of each other tenant, however many connections that tenant has.
	lockQueue *fair.Semaphore
}

// New returns a Set. It loads no table until Run is called.
func New[T Table](config Config[T]) *Set[T] {
	set := &Set[T]{config: config, storeFound: make(chan struct{}), slots: make([]slot[T], config.Store.Shards)}
	for i := range set.slots {
		set.slots[i].refreshRequests = make(chan struct{})
		set.slots[i].lockQueue = fair.NewSemaphore(fair.Limits{SlotsPerOwner: 1})
	}
	return set
}

// Run loads the table of each shard that this broker starts to serve, and drops it when the broker stops serving
// the shard. It returns when ctx ends.
func (set *Set[T]) Run(ctx context.Context) {
	set.AwaitStore(ctx)
	var wg sync.WaitGroup
	for i := range set.slots {
		wg.Go(func() { set.maintain(ctx, i) })
	}
	wg.Wait()
}

// AwaitStore blocks until this broker's catalog has the cache, or until ctx ends.
func (set *Set[T]) AwaitStore(ctx context.Context) {
	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()
	for set.Store() == nil && ctx.Err() == nil {
		select {
		case <-ticker.C:
		case <-set.storeFound:
		case <-ctx.Done():
		}
	}
}

// Store returns the cache, or nil if this broker's catalog does not have it.
func (set *Set[T]) Store() *shard.Stream {
	if set.store.Load() == nil {
		found := set.config.Catalog.InternalStream(set.config.Store.Name)
		if found != nil && set.store.CompareAndSwap(nil, found) {
			close(set.storeFound)
		}
	}
	return set.store.Load()
}

// EnsureStore returns the cache. If it does not exist yet, EnsureStore creates it and blocks until that is done.
func (set *Set[T]) EnsureStore(ctx context.Context) (*shard.Stream, error) {
	if set.Store() == nil {
		if _, err := set.config.Catalog.EnsureInternalStream(ctx, set.config.Store); err != nil {
			return nil, err
		}
	}
	return set.Store(), nil
}

// maintain keeps the table of one shard up to date until ctx ends.
func (set *Set[T]) maintain(ctx context.Context, index int) {
	slot := &set.slots[index]
	ticker := time.NewTicker(refreshInterval)
	defer ticker.Stop()
	lastFailure := ""
	for ctx.Err() == nil {
		if err := set.refresh(ctx, index); err != nil && err.Error() != lastFailure {
			lastFailure = err.Error()
			set.config.OnLoadFailed(index, err)
		}
		select {
		case <-ticker.C:
		case <-slot.refreshRequests:
		case <-ctx.Done():
		}
	}
	if t := slot.table.Swap(nil); t != nil {
		(*t).Close()
	}
}

// refresh drops a table that is no longer valid, and loads the shard if this broker serves it.
func (set *Set[T]) refresh(ctx context.Context, index int) error {
	slot := &set.slots[index]
	if t := slot.table.Load(); t != nil {
		if (*t).Maintain() {
			return nil
		}
		slot.table.Store(nil)
		(*t).Close()
	}
	s := set.store.Load().Shards()[index]
	if !s.ServedLocally() {
		return nil
	}
	t, err := set.config.Load(ctx, s)
	if err == nil {
		slot.table.Store(&t)
	} else if ctx.Err() == nil && s.ServedLocally() {
		return err
	}
	return nil
}

// Loaded yields the loaded tables without locking them. It does not block.
func (set *Set[T]) Loaded() iter.Seq[T] {
	return func(yield func(T) bool) {
		for i := range set.slots {
			if t := set.slots[i].table.Load(); t != nil && !yield(*t) {
				return
			}
		}
	}
}

// Lock returns the valid table of a shard of the cache with its lock held. It waits up to 2 s for a load. The error
// is Config.ErrNotServed or Config.ErrLoading.
func (set *Set[T]) Lock(ctx context.Context, tenant string, s *shard.Shard) (none T, _ error) {
	slot := &set.slots[s.Index()]
	var timeout <-chan time.Time
	for requests := 0; ; requests++ {
		if t := slot.table.Load(); t != nil {
			release, err := slot.lockQueue.Acquire(ctx, fair.Owner{Name: tenant})
			if err != nil {
				return none, set.config.ErrNotServed
			}
			isLocked := (*t).LockIfValid()
			release()
			if isLocked {
				return *t, nil
			}
		}
		switch {
		case !s.Current().ServedLocally():
			return none, set.config.ErrNotServed
		case requests == 2: // a whole refresh has run since the first request
			return none, set.config.ErrLoading
		case requests == 0:
			timeout = time.After(loadWait)
		}
		select {
		case slot.refreshRequests <- struct{}{}:
		case <-timeout:
			return none, set.config.ErrLoading
		case <-ctx.Done():
			return none, set.config.ErrNotServed
		}
	}
}
