package groups

import (
	"cmp"
	"slices"

	"felix/broker/internal/base/quota"
)

// This file deletes idle groups at their tenant's limits; see "Retention" in the package documentation.

// isEvictable reports whether g may be deleted for the sake of other groups.
func (g *group) isEvictable() bool {
	return g.isIdle() && len(g.subgroups) == 0 && g.pending.isEmpty() && !g.isShareGroupInUse()
}

// setEvictable updates the tenant's number of idle groups.
func (g *group) setEvictable(isEvictable bool) {
	switch {
	case isEvictable && !g.countsAsIdle:
		g.tenant.AddIdleGroups(1)
	case !isEvictable && g.countsAsIdle:
		g.tenant.AddIdleGroups(-1)
	}
	g.countsAsIdle = isEvictable
}

// idleSinceMillis returns the Unix time of the last commit or of the last member's departure, whichever is later. It
// returns 0 for a group without offsets, which has nothing to lose and is therefore evicted first.
func (g *group) idleSinceMillis() int64 {
	if !g.hasOffsets() {
		return 0
	}
	return max(g.emptySinceMillis, g.newestCommitMillis)
}

// An idleGroup describes an evictable group while its table is not locked.
type idleGroup struct {
	group              *group
	sinceMillis, bytes int64
	isRecent           bool // Its consumers may assign partitions themselves, or may be restarting.
}

// evictIdleGroups deletes the groups that have been idle longest, as far as the limits of their tenants require. It
// spares the group with the given key. It locks each table in turn, and does not wait for its writes.
func (c *Coordinator) evictIdleGroups(spared Key) {
	c.evictionMu.Lock()
	defer c.evictionMu.Unlock()
	nowMillis := c.config.Now().UnixMilli()
	recentMillis := min(idleGroupLifetime, c.config.OffsetRetention).Milliseconds()
	byTenant := make(map[*quota.Tenant][]idleGroup)
	c.forEachGroup(func(g *group) {
		if g.countsAsIdle && g.key != spared {
			since := g.idleSinceMillis()
			idle := idleGroup{g, since, g.chargedBytes, nowMillis-since < recentMillis}
			byTenant[g.tenant] = append(byTenant[g.tenant], idle)
		}
	})
	for tenant, candidates := range byTenant {
		c.evictForTenant(tenant, candidates)
	}
}

func (c *Coordinator) evictForTenant(tenant *quota.Tenant, candidates []idleGroup) {
	var idleBytes int64
	for _, idle := range candidates {
		if !idle.isRecent {
			idleBytes += idle.bytes
		}
	}
	excessGroups, excessBytes := tenant.TakeDisplacedGroups(), tenant.ExcessIdleBytes(idleBytes)
	if excessGroups == 0 && excessBytes == 0 {
		return
	}
	slices.SortFunc(candidates, func(a, b idleGroup) int { return cmp.Compare(a.sinceMillis, b.sinceMillis) })
	for _, idle := range candidates {
		if excessGroups <= 0 && (excessBytes <= 0 || idle.isRecent) {
			return
		}
		if idle.evict() {
			excessGroups--
			excessBytes -= idle.bytes
		}
	}
}

// evict deletes the group and returns true, unless it has been used in the meantime. It locks the table.
func (idle idleGroup) evict() bool {
	g, t := idle.group, idle.group.table
	if !t.LockIfValid() {
		return false
	}
	defer t.mu.Unlock()
	if !g.countsAsIdle || g.idleSinceMillis() != idle.sinceMillis {
		return false
	}
	if g.hasOffsets() {
		t.config.Log.Warn("deleted the offsets of the Kafka group that was idle longest, because its tenant is at a "+
			"limit; delete unused groups, or raise the tenant's quota",
			"tenant", g.key.Tenant, "namespace", g.key.Namespace, "group", g.key.DisplayName())
	}
	g.clear()
	t.flush(g)
	return true
}
