package coordinator

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/cache"
	"felix/broker/internal/cache/cachestate"
	"felix/broker/internal/shard"
	"felix/core/pace"
)

// maxChangesPerWrite splits the deletions of many chunks or IDs into several writes.
const maxChangesPerWrite = 256

// A table holds the IDs of one shard for one period of leadership. The caller of an unexported method holds mu,
// which also guards the entries.
type table struct {
	coordinator *Coordinator
	config      *Config
	store       *cache.ExclusiveCache
	ctx         context.Context // ends when the table is dropped
	cancel      context.CancelFunc
	// hasSpace is set once a probe has shown that the disk is not full. Without the probe, each new transaction on a
	// full disk would invalidate the table.
	hasSpace atomic.Bool

	mu          sync.Mutex
	entries     map[txn.Key]*entry  // nil after Close
	peakEntries int                 // the largest size of entries since it was allocated
	active      map[*entry]struct{} // entries with a transaction whose completion is not stored yet
	lastWrite   *cache.ExclusiveWrite
	nextSweep   time.Duration

	nextTimeoutLog time.Duration // see entry.logTimeout
}

// LockIfValid implements tableset.Table.
func (t *table) LockIfValid() bool {
	t.mu.Lock()
	if t.entries != nil && t.store.IsValid() {
		return true
	}
	t.mu.Unlock()
	return false
}

// Close implements tableset.Table.
func (t *table) Close() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, e := range t.entries {
		e.forget()
	}
	t.entries = nil
	t.cancel()
}

// Maintain implements tableset.Table. It stores ages and completions, and applies all time limits.
func (t *table) Maintain() bool {
	if !t.LockIfValid() {
		return false
	}
	defer t.mu.Unlock()
	now := t.config.Elapsed()
	for e := range t.active {
		e.abortIfDue()
		if e.state.isIdle() || e.state == Ongoing && now-e.savedAt >= e.ageInterval() {
			e.save()
		}
	}
	if now >= t.nextSweep {
		t.nextSweep = now + min(sweepInterval, t.config.IDRetention)
		t.sweep()
	}
	return true
}

// submit writes changes in order. Only the first maxChangesPerWrite of them are atomic.
func (t *table) submit(changes []cachestate.Change, mayUseReserve bool) {
	for part := range slices.Chunk(changes, maxChangesPerWrite) {
		t.lastWrite = &cache.ExclusiveWrite{Changes: part, MayUseReserve: mayUseReserve}
		t.store.Submit(t.lastWrite)
	}
}

// find returns the entry of key as clients may see it, or nil.
func (t *table) find(key txn.Key) *entry {
	e := t.entries[key]
	if e == nil {
		return nil
	}
	e.abortIfDue()
	if e.isObsolete() {
		return nil
	}
	e.fenceIfRolledBack()
	return e
}

// create adds an entry for a key that find does not return. The caller must save it.
func (t *table) create(key txn.Key, principal string) (*entry, error) {
	if obsolete := t.entries[key]; obsolete != nil {
		if err := obsolete.requireMarkers(); err != nil {
			return nil, err
		}
		t.submit(obsolete.remove(), true)
	}
	revision, exists := t.coordinator.namespaceRevision(key)
	if !exists {
		return nil, fmt.Errorf("%w: the namespace %s/%s does not exist", ErrNotFound, key.Tenant, key.Namespace)
	}
	tenant := t.config.Tenants.Tenant(key.Tenant)
	if !tenant.Allows(quota.TransactionalIDs, 1) {
		return nil, fmt.Errorf("%w: %s may have %d transactional IDs on a broker; raise its quota --transactional-ids",
			txn.ErrQuotaReached, key.Tenant, tenant.Limit(quota.TransactionalIDs))
	}
	if err := t.admit(tenant, idleBytes(key, principal)); err != nil {
		return nil, err
	}
	return t.newEntry(key, header{
		producer: newProducer(), principal: principal, namespaceRevision: revision,
		incarnation: t.store.Shard().Stream().Incarnation(),
	}), nil
}

// admit returns nil if the tenant may make a write that ends no transaction, and may use more bytes of memory.
func (t *table) admit(tenant *quota.Tenant, bytes int64) error {
	if bytes > 0 && !tenant.AllowsState(bytes) {
		return fmt.Errorf("%w: %s has used its share of the memory for state; raise memory_budget",
			txn.ErrQuotaReached, tenant.Name)
	}
	if delay := tenant.GroupWriteDelay(t.config.Elapsed()); delay > 0 {
		tenant.RecordHit(quota.GroupWriteRate)
		return retryAfter(func(ctx context.Context) error {
			if !pace.Sleep(ctx, max(delay, time.Millisecond)) {
				return fmt.Errorf("%w: %s exceeds its rate of disk writes; retry", txn.ErrUnavailable, tenant.Name)
			}
			return nil
		})
	}
	if t.hasSpace.Load() {
		return nil
	}
	return retryAfter(func(ctx context.Context) error {
		probe := &cache.ExclusiveWrite{IsProbe: true}
		t.store.Submit(probe)
		err := awaitWrite(ctx, probe)
		t.hasSpace.Store(err == nil)
		return err
	})
}

// A retryAfter is the result of an operation that cannot proceed yet. Coordinator.run calls it without the lock, and
// repeats the operation unless it returns an error.
type retryAfter func(context.Context) error

func (retryAfter) Error() string { return "the operation must wait" }

// retryWhenClosed repeats an operation once done is closed or the table is dropped.
func (t *table) retryWhenClosed(done <-chan struct{}) retryAfter {
	return func(ctx context.Context) error {
		select {
		case <-done:
		case <-t.ctx.Done():
		case <-ctx.Done():
			return txn.ErrStillEnding
		}
		return nil
	}
}

// run executes operation with the table of s locked. It returns the operation's error once the state that the operation
// has seen or written is committed, and a quorum has confirmed the leader.
func (c *Coordinator) run(ctx context.Context, s *shard.Shard, tenant string, operation func(*table) error) error {
	waitCtx, cancel := context.WithTimeout(ctx, conflictWait)
	defer cancel()
	for {
		t, err := c.tables.Lock(ctx, tenant, s)
		if err != nil {
			return err
		}
		t.lastWrite = nil
		err = operation(t)
		w := t.lastWrite
		t.mu.Unlock()
		if wait, mustWait := err.(retryAfter); mustWait {
			if err := wait(waitCtx); err != nil {
				return err
			}
			continue
		}
		if w == nil {
			w = new(cache.ExclusiveWrite)
			t.store.Submit(w)
		}
		if writeErr := awaitWrite(ctx, w); writeErr != nil {
			return writeErr
		}
		return err
	}
}

// runOnEntry is like run for an operation on an existing key. It returns txn.ErrUnknownProducer for any other key.
func (c *Coordinator) runOnEntry(ctx context.Context, s *shard.Shard, key txn.Key, operation func(*entry) error) error {
	return c.run(ctx, s, key.Tenant, func(t *table) error {
		e := t.find(key)
		if e == nil {
			return fmt.Errorf("%w: %q does not exist or has expired", txn.ErrUnknownProducer, key)
		}
		return operation(e)
	})
}

// runCreating is like run for an operation that may create key. It first updates a catalog that lacks the namespace.
func (c *Coordinator) runCreating(ctx context.Context, s *shard.Shard, key txn.Key, operation func(*table) error) error {
	if _, exists := c.namespaceRevision(key); !exists {
		if err := c.catchUp(ctx); err != nil {
			return err
		}
	}
	return c.run(ctx, s, key.Tenant, operation)
}

// awaitWrite waits for w, with writeWait as the timeout. The error wraps txn.ErrUnavailable.
func awaitWrite(ctx context.Context, w *cache.ExclusiveWrite) error {
	switch o := w.WaitWithTimeout(ctx, writeWait); o {
	case model.Succeeded:
		return nil
	case model.NotLeader, model.LeaderLost:
		return ErrNotCoordinator
	case model.DiskFull:
		return ErrDiskFull
	default:
		return fmt.Errorf("%w: %v", txn.ErrUnavailable, o)
	}
}
