package groups

import (
	"context"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/quota"
	"felix/broker/internal/cache"
	"felix/broker/internal/cache/cachestate"
	"felix/core/pace"
)

const (
	// maxWriteBytes is the size at which changes of offsets are split into several writes.
	maxWriteBytes = 1 << 20
	// largeWriteBytes is the size from which a write of a membership delays the group's next request, and
	// largeCommitBytes is that size for offsets.
	largeWriteBytes, largeCommitBytes = 16 << 10, 128 << 10
	// idleGroupLifetime is how long a group without members and offsets stays visible. Kafka removes such groups
	// at its offsets.retention.check.interval.ms.
	idleGroupLifetime = 10 * time.Minute
)

// A table holds the groups of one shard for one period of leadership. Unless a method says otherwise, its caller
// holds mu, which also guards the groups.
type table struct {
	config   *Config
	store    *cache.ExclusiveCache
	closed   chan struct{} // closed when the table is dropped
	loadedAt time.Duration // on the clock Config.Elapsed
	// acceptsCommits is set once a probe has shown that the log accepts commits. Without the probe, every commit
	// on a full disk would invalidate the table and cause a load.
	acceptsCommits atomic.Bool

	mu        sync.Mutex
	groups    map[Key]*group      // nil after close
	changes   []cachestate.Change // changes of the current operation that flush has yet to submit
	nextSweep time.Duration

	changesMayUseReserve bool                // changes must be written even if the disk is full
	groupsWithPending    map[*group]struct{} // the groups that have pending offsets
	guards               map[guardKey]*guard // at most one for each running call of CommitInTransaction
}

// LockIfValid locks the table, unless it is closed or its writer is no longer valid.
func (t *table) LockIfValid() bool {
	t.mu.Lock()
	if t.groups != nil && t.store.IsValid() {
		return true
	}
	t.mu.Unlock()
	return false
}

// Maintain implements tableset.Table.
func (t *table) Maintain() bool {
	t.sweepIfDue()
	return t.store.IsValid()
}

// Close releases the groups and wakes the requests that wait for a rebalance. It locks the table.
func (t *table) Close() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, root := range t.groups {
		for g := range root.all() {
			t.forget(g)
		}
	}
	t.groups = nil
	close(t.closed)
}

// An access specifies how an operation uses its group.
type access uint8

const (
	// existing fails with ErrNotFound if the group does not exist.
	existing access = 0
	// creating creates a missing group, which disappears again if the operation leaves it unused.
	creating access = 1
	// confirmed is like existing, but any result waits for all earlier writes and for a quorum.
	confirmed access = 2
	// paced can be added to existing and creating. The operation then waits for the tenant's rate of group writes.
	paced access = 4
)

// withGroup calls authorizeName, runs operation on the root with the table locked, and stores the changes. It returns
// the operation's error after the changes and the group's membership are committed. An error also waits for a quorum.
func (c *Coordinator) withGroup(ctx context.Context, caller Caller, a access, operation func(*group) error) error {
	t, err := c.lockWithinWriteRate(ctx, caller.Key, a)
	if err != nil {
		return err
	}
	w, err := t.apply(caller, a, operation)
	if w == nil && (a == confirmed || err != nil) {
		w = t.submit(nil, false)
	}
	mustEvict := a&creating != 0 && t.tenantOf(caller.Key).HasDisplacedGroups()
	t.mu.Unlock()
	if mustEvict {
		c.evictIdleGroups(caller.Key)
	}
	if writeErr := awaitWrite(ctx, w); writeErr != nil {
		return writeErr
	}
	return err
}

// lockWithinWriteRate is like lockAfterLargeWrite, but a paced operation also waits while its tenant exceeds the
// rate of group writes. The rate is checked under the lock, so concurrent requests cannot all pass before the
// first of them is charged. After writeRateWait, the error is ErrWriteRate.
func (c *Coordinator) lockWithinWriteRate(ctx context.Context, key Key, a access) (*table, error) {
	for remaining := writeRateWait; ; {
		t, err := c.lockAfterLargeWrite(ctx, key)
		if err != nil || a&paced == 0 {
			return t, err
		}
		tenant := t.tenantOf(key)
		delay := tenant.GroupWriteDelay(c.config.Elapsed())
		if delay == 0 {
			return t, nil
		}
		t.mu.Unlock()
		tenant.RecordHit(quota.GroupWriteRate)
		if remaining == 0 {
			return nil, ErrWriteRate
		}
		delay = min(max(delay, minTimerDelay), remaining)
		remaining -= delay
		if !pace.Sleep(ctx, delay) {
			return nil, ErrNotCoordinator
		}
	}
}

// tenantOf returns the tenant of a group. For an existing group, it avoids the lock that all tenants share.
func (t *table) tenantOf(key Key) *quota.Tenant {
	if g := t.groups[key]; g != nil {
		return g.tenant
	}
	return t.config.Tenants.Tenant(key.Tenant)
}

// lockAfterLargeWrite is like lockTableOf, but first waits until the group has no large write in flight. Small
// requests from many connections could otherwise each queue such a write.
func (c *Coordinator) lockAfterLargeWrite(ctx context.Context, key Key) (*table, error) {
	for {
		t, err := c.lockTableOf(ctx, key)
		if err != nil {
			return nil, err
		}
		g := t.groups[key]
		if g == nil || g.largeWrite == nil || g.largeWrite.IsDone() {
			return t, nil
		}
		w := g.largeWrite
		t.mu.Unlock()
		if err := awaitWrite(ctx, w); err != nil {
			return nil, err
		}
	}
}

// apply is the locked part of withGroup. It returns the write for which the response must wait, or nil.
func (t *table) apply(caller Caller, a access, operation func(*group) error) (*cache.ExclusiveWrite, error) {
	g := t.findGroup(caller.Key)
	if g == nil {
		if a&creating == 0 {
			return nil, ErrNotFound
		}
		if !caller.mayUseName() {
			return nil, &ForbiddenError{}
		}
		if !admitsGroup(t.tenantOf(caller.Key), caller.Key) {
			return nil, ErrQuotaReached
		}
		g = t.newGroup(caller.Key)
		g.namespaceRevision = t.namespaceRevision(caller.Key)
	} else if err := g.authorizeName(caller); err != nil {
		return nil, err
	}
	err := operation(g)
	w := t.flush(g)
	if w == nil && a != confirmed && err == nil {
		w = g.membershipWrite
	}
	return w, err
}

// awaitResult waits for a result that another request or a timer sends with the lock held, and then for the
// commit of the group's membership and for a quorum. The caller does not hold the lock.
func awaitResult[R any](ctx context.Context, caller Caller, g *group, results <-chan R) (result R, err error) {
	t := g.table
	select {
	case result = <-results:
	case <-t.closed:
		return result, ErrNotCoordinator
	case <-ctx.Done():
		return result, ErrNotCoordinator
	}
	t.mu.Lock() // the sender has then submitted its changes
	w := t.submit(nil, false)
	err = g.authorizeMembers(caller) // other members may have added topics
	t.mu.Unlock()
	if err != nil {
		return result, err
	}
	return result, awaitWrite(ctx, w)
}

// put and remove record a change for flush.
func (t *table) put(key, value []byte) {
	t.changes = append(t.changes, cachestate.Change{Op: cachestate.Put, Key: key, Value: value})
}

func (t *table) remove(key []byte) {
	t.changes = append(t.changes, cachestate.Change{Op: cachestate.Delete, Key: key})
}

func (t *table) submit(changes []cachestate.Change, mayUseReserve bool) *cache.ExclusiveWrite {
	w := &cache.ExclusiveWrite{Changes: changes, MayUseReserve: mayUseReserve}
	t.store.Submit(w)
	return w
}

// submitChanges submits the recorded changes in writes of limited size, and returns the last write or nil.
func (t *table) submitChanges() (last *cache.ExclusiveWrite) {
	first, bytes, onlyDeletes := 0, 0, true
	for i, change := range t.changes {
		bytes += len(change.Key) + len(change.Value)
		onlyDeletes = onlyDeletes && change.Op == cachestate.Delete
		if bytes >= maxWriteBytes || i == len(t.changes)-1 {
			last = t.submit(t.changes[first:i+1], onlyDeletes || t.changesMayUseReserve)
			first, bytes, onlyDeletes = i+1, 0, true
		}
	}
	t.changes = nil
	t.changesMayUseReserve = false
	return last
}

// changedBytes returns the size of the recorded changes.
func (t *table) changedBytes() (bytes int) {
	for _, change := range t.changes {
		bytes += len(change.Key) + len(change.Value)
	}
	return bytes
}

// flush must follow every operation on g. It submits the changes of the offsets and then, atomically, those of
// the membership. It also updates the tenant's usage and the group's timer. It returns the last write or nil.
func (t *table) flush(g *group) *cache.ExclusiveWrite {
	root := g.root()
	writtenBytes := t.changedBytes()
	isLargeCommit := writtenBytes >= largeCommitBytes
	last := t.submitChanges()
	if isLargeCommit {
		root.largeWrite = last
	}
	g.recordMembership()
	if len(t.changes) > 0 {
		membershipBytes := t.changedBytes()
		writtenBytes += membershipBytes
		last = t.submit(t.changes, true)
		if membershipBytes >= largeWriteBytes {
			root.largeWrite = last
		}
		t.changes = nil
		root.membershipWrite = last
	}
	if writtenBytes > 0 {
		g.tenant.ChargeGroupWrite(g.now(), writtenBytes)
	}
	if !g.hasState() && len(g.subgroups) == 0 {
		t.forget(g)
		return last
	}
	g.charge(g.memoryBytes())
	g.setEvictable(g.isEvictable())
	g.shrinkIfSparse()
	g.armTimer()
	return last
}

// forget removes g from memory.
func (t *table) forget(g *group) {
	if root := g.parent; root != nil {
		root.subgroups = slices.DeleteFunc(root.subgroups, func(other *group) bool { return other == g })
	} else {
		delete(t.groups, g.key)
	}
	g.isForgotten = true
	g.tenant.Add(quota.Groups, -1)
	g.charge(0)
	g.setEvictable(false)
	if g.timer != nil {
		g.timer.Stop()
	}
}

// namespaceRevision returns the revision that created the group's namespace, or 0 if it does not exist.
func (t *table) namespaceRevision(key Key) uint64 {
	namespace, err := t.config.Catalog.Namespace(key.Tenant, key.Namespace)
	if err != nil {
		return 0
	}
	return namespace.Revision
}

// findGroup returns the group with the given key, or nil. If the group's namespace was deleted, findGroup first
// removes the group's state, so that the owner of a new namespace or tenant of that name never sees it.
func (t *table) findGroup(key Key) *group {
	g := t.groups[key]
	if g == nil {
		return nil
	}
	revision := t.namespaceRevision(key)
	for _, other := range slices.Clone(g.subgroups) {
		other.adoptNamespace(revision)
	}
	g.adoptNamespace(revision)
	return t.groups[key]
}

// adoptNamespace removes the state that belongs to another revision of the group's namespace.
func (g *group) adoptNamespace(revision uint64) {
	if revision == g.namespaceRevision {
		return
	}
	if g.namespaceRevision != 0 {
		g.removeObsoleteOffsets()
		g.setMembership(g.newClassicMembership())
	}
	g.namespaceRevision = revision
	g.table.flush(g)
}

// cutoffMillis returns the latest stored Unix time that is certainly maxAge old, whichever leader has written it.
// While the local clock may be wrong, the result precedes all stored times.
func (t *table) cutoffMillis(nowMillis int64, maxAge time.Duration) int64 {
	if !t.store.Shard().Host().HasReliableClockOffCore() {
		return math.MinInt64
	}
	allowance := t.store.Shard().Host().SkewAllowance(maxAge, t.config.Elapsed()-t.loadedAt)
	return nowMillis - maxAge.Milliseconds() - allowance.Milliseconds()
}

// sweepIfDue removes idle groups without offsets, and the state of deleted streams and namespaces. It locks the table.
func (t *table) sweepIfDue() {
	if !t.LockIfValid() {
		return
	}
	defer t.mu.Unlock()
	elapsed := t.config.Elapsed()
	if elapsed < t.nextSweep {
		return
	}
	t.nextSweep = elapsed + min(sweepInterval, t.config.OffsetRetention)
	idleCutoff := t.cutoffMillis(t.config.Now().UnixMilli(), idleGroupLifetime)
	for key := range t.groups {
		if root := t.findGroup(key); root != nil {
			for g := range root.all() {
				g.sweep(idleCutoff)
			}
		}
	}
}

func (g *group) sweep(idleCutoffMillis int64) {
	g.removeObsoleteOffsets()
	if m, isShare := g.members.(shareMembership); isShare {
		m.RemoveDeletedTopics()
	}
	if !g.hasOffsets() && !g.isShareGroupInUse() && g.isIdle() && g.emptySinceMillis <= idleCutoffMillis {
		g.setMembership(g.newClassicMembership())
	}
	g.table.flush(g)
}
