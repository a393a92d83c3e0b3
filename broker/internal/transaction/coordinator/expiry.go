package coordinator

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"felix/broker/internal/base/quota"
)

// This file removes idle IDs. Flink uses a new ID for every checkpoint, so their retention alone would let it reach any quota.
// A tenant that approaches a limit therefore loses its oldest IDs early.

const (
	// sweepInterval is how often idle IDs are examined.
	sweepInterval = 5 * time.Second
	// expiryGrace is how long a new coordinator keeps an ID whatever the wall clock shows, so that a client can still learn
	// the outcome of its last transaction.
	expiryGrace = 2 * time.Minute
	// minIdleTime is how long an ID is protected from early removal.
	minIdleTime = 15 * time.Minute
	// maxRetainedIDs limits retainedIDs for a tenant without a quota, and with that the time for a load or a sweep.
	maxRetainedIDs = 100_000
)

// retainedIDs returns the number of a tenant's IDs on this broker above which idle IDs are removed early. It keeps them
// within three quarters of the quota, and within about a quarter of the memory for state.
func retainedIDs(tenant *quota.Tenant) int64 {
	count := int64(maxRetainedIDs)
	if limit := tenant.Limit(quota.TransactionalIDs); limit > 0 {
		count = limit - max(limit/4, 1)
	}
	if bytes := tenant.StateLimitBytes(); bytes > 0 {
		count = min(count, bytes/4/entryBytes)
	}
	return count
}

// sweep removes the idle IDs that are obsolete, have expired, or exceed retainedIDs.
func (t *table) sweep() {
	t.peakEntries = max(t.peakEntries, len(t.entries))
	var deletions changes
	evictable := make(map[*quota.Tenant][]*entry)
	for _, e := range t.entries {
		switch {
		case !e.state.isIdle():
		case e.isObsolete(), e.isIdleFor(e.lifetime()):
			deletions = append(deletions, e.remove()...)
		case e.isIdleFor(minIdleTime):
			evictable[e.tenant] = append(evictable[e.tenant], e)
		}
	}
	for tenant, list := range evictable {
		used := tenant.Used(quota.TransactionalIDs)
		excess := used - retainedIDs(tenant)
		if excess <= 0 {
			continue
		}
		slices.SortFunc(list, func(a, b *entry) int { return cmp.Compare(a.savedMillis, b.savedMillis) })
		// The other tables remove their shares of the excess.
		for _, e := range list[:(int64(len(list))*excess+used-1)/used] {
			deletions = append(deletions, e.remove()...)
		}
	}
	t.submit(deletions, true)
	if len(t.entries) < t.peakEntries/2 { // Go's maps never shrink.
		t.entries = maps.Collect(maps.All(t.entries))
		t.active = maps.Collect(maps.All(t.active))
		t.peakEntries = len(t.entries)
	}
}

func (e *entry) lifetime() time.Duration {
	if e.key.IsNative {
		return NativeKeyLifetime
	}
	return e.table.config.IDRetention
}

// isIdleFor reports whether the header has certainly not been written for the duration d.
func (e *entry) isIdleFor(d time.Duration) bool {
	t := e.table
	idle := t.config.Elapsed() - e.savedAt
	host := t.store.Shard().Host()
	if e.wasSavedHere || idle < expiryGrace || !host.HasReliableClockOffCore() {
		return idle >= d
	}
	// Only the wall clock covers the time before the load.
	sinceWrite := t.config.Now().Sub(time.UnixMilli(e.savedMillis)) - host.SkewAllowance(d, idle)
	return max(idle, sinceWrite) >= d
}
