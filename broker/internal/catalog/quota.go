package catalog

import (
	"context"
	"errors"
	"fmt"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/core/pace"
	"felix/netio/flow"
)

// Quotas copies the stored quotas to the quota.Table, and enforces the quotas and limits on catalog objects
// and on the rate of changes. They are checked only when a command is planned. Applying an entry
// never fails because of a quota, so brokers with different settings still reach the same State.
type Quotas struct {
	catalog  *Catalog
	byTenant map[string]*tenantQuota // guarded by Catalog.stateMu
}

const (
	// changeBurst is how much of its unused rate of catalog changes a tenant can accumulate.
	changeBurst = 30 * time.Second
	// maxChangeDelay is the longest time that a change waits for its tenant's rate. A script that
	// makes one change after another is therefore slowed down, and never rejected.
	maxChangeDelay = time.Second
	// bytesPerChange is the size for which a large request counts as one more change, because it takes
	// that much more space in the journal and the audit trail.
	bytesPerChange = 1 << 10
)

// ErrChangeRate is wrapped by the error for a command that exceeds its tenant's rate of catalog
// changes. Nothing was changed, and the caller may retry.
var ErrChangeRate = errors.New("too many catalog changes")

// DefaultTenant is the tenant that every broker creates at its first start.
const DefaultTenant = "default"

// isShared reports whether the catalog has more than one tenant. DefaultTenant exists whether or
// not the operator wants it, so it counts only while it has a stream, a cache or access state.
func (st *State) isShared() bool {
	count := len(st.tenants.names)
	if t := st.tenants.byName[DefaultTenant]; t != nil && t.streamCount == 0 && t.access == nil {
		count--
	}
	return count > 1
}

// QuotaFields returns a pointer to each field of q that a quota.Tenant holds as a limit.
func QuotaFields(q *rbac.Quota) map[quota.Resource]*int64 {
	return map[quota.Resource]*int64{
		quota.Connections:        &q.Connections,
		quota.Subscriptions:      &q.Subscriptions,
		quota.Groups:             &q.Groups,
		quota.RecordsInFlight:    &q.RecordsInFlight,
		quota.Keys:               &q.Keys,
		quota.Namespaces:         &q.Namespaces,
		quota.Streams:            &q.Streams,
		quota.Shards:             &q.Shards,
		quota.AutoCreatedStreams: &q.AutoCreatedStreams,
		quota.CatalogChanges:     &q.CatalogChangesPerSec,
		quota.StoredBytes:        &q.StoredBytes,
		quota.TransactionalIDs:   &q.TransactionalIDs,
	}
}

// A tenantQuota is the quota state of a tenant on this broker. It is not part of the State.
type tenantQuota struct {
	// usage is referenced here so that its limits and hits outlive the tenant's sessions and shards.
	usage *quota.Tenant
	// Revocations have their own bucket, so that other changes cannot delay them.
	changes, revocations flow.TokenBucket
}

// Table returns the table to which the catalog copies the tenants' quotas.
func (q *Quotas) Table() *quota.Table { return q.catalog.cfg.Tenants }

// init copies the quotas and the usage of all tenants to the table.
func (q *Quotas) init() {
	c := q.catalog
	for _, name := range c.state.tenants.names {
		q.update(name, true)
	}
	// The broker's own streams are subject to no quota.
	internal := c.cfg.Tenants.Tenant(internalTenant)
	for r := range quota.ResourceCount {
		internal.SetLimit(r, quota.Unlimited)
	}
	q.byTenant[internalTenant] = &tenantQuota{usage: internal}
	c.cfg.Tenants.SetShared(c.state.isShared())
	c.state.audit.tenants = c.cfg.Tenants
}

// apply updates the table after e has been applied. wasShared is the result of isShared
// before e. The caller holds Catalog.stateMu.
func (q *Quotas) apply(e *entry, deleted []*shard.Stream, wasShared bool) {
	name := e.Tenant
	switch {
	case e.Config != nil:
		name = e.Config.Tenant
	case len(deleted) > 0:
		name = deleted[0].Config.Tenant
	}
	if name != "" && name != internalTenant {
		q.update(name, e.Op == opDeleteTenant || e.AccessChange != nil && e.AccessChange.Quota != nil)
	}
	if shared := q.catalog.state.isShared(); shared != wasShared {
		q.catalog.cfg.Tenants.SetShared(shared)
	}
}

// update copies the usage of the named tenant to the table, and also its limits if withLimits
// is set. If the tenant does not exist, both are reset.
func (q *Quotas) update(name string, withLimits bool) {
	if q.byTenant[name] == nil {
		q.byTenant[name] = &tenantQuota{usage: q.catalog.cfg.Tenants.Tenant(name)}
	}
	usage, t := q.byTenant[name].usage, q.catalog.state.tenants.byName[name]
	if t == nil {
		t = new(tenant)
		delete(q.byTenant, name)
	}
	usage.SetUsed(quota.Namespaces, int64(len(t.namespaces.names)))
	usage.SetUsed(quota.Streams, int64(t.streamCount))
	usage.SetUsed(quota.Shards, int64(t.shardCount))
	usage.SetUsed(quota.AutoCreatedStreams, int64(t.autoCreatedCount))
	if !withLimits {
		return
	}
	stored := t.accessOrEmpty().Quota
	for r, limit := range QuotaFields(&stored) {
		usage.SetLimit(r, *limit)
	}
	if stored.Connections == rbac.Unlimited {
		usage.SetLimit(quota.TCPConnections, quota.Unlimited)
	} else {
		usage.SetLimit(quota.TCPConnections, 0)
	}
}

// A countLimit is a broker-wide limit on the number of catalog objects, with the corresponding quota.
type countLimit struct {
	resource  quota.Resource
	used, max int // of all tenants
	// totalNoun and tenantNoun name the objects in the errors for the limit and for the quota.
	totalNoun, tenantNoun string
	hint                  string
}

// checkCount returns a *LimitError if the named tenant may not add n objects, because of the limit,
// its quota or its fair share. The tenant need not exist yet.
func (q *Quotas) checkCount(tenant string, n int, l countLimit) error {
	usage := q.catalog.cfg.Tenants.Tenant(tenant)
	held, free := usage.Used(l.resource), int64(l.max-l.used)
	switch {
	case !usage.Allows(l.resource, int64(n)):
		return &LimitError{
			Resource: l.tenantNoun + " of the tenant", Limit: int(usage.Limit(l.resource)),
			Hint: l.hint + ", or ask the operator for a larger quota",
		}
	case int64(n) > free:
		return &LimitError{Resource: l.totalNoun, Limit: l.max, Hint: l.hint}
	case usage.ExceedsShare(l.resource, held+int64(n), free):
		usage.RecordHit(l.resource)
		return &LimitError{
			Resource: l.tenantNoun + " in the tenant's fair share", Limit: int(max(held, free)),
			Hint: l.hint + ", or ask the operator for an unlimited quota",
		}
	}
	return nil
}

// checkShardMemory returns a *LimitError if the shards of a new stream do not fit into the memory
// that its tenant may use for state.
func (q *Quotas) checkShardMemory(cfg *model.StreamConfig) error {
	usage := q.catalog.cfg.Tenants.Tenant(cfg.Tenant)
	if usage.AllowsState(shard.FixedBytes(cfg)) {
		return nil
	}
	if shard.FixedBytes(cfg) > q.catalog.cfg.Tenants.FreeStateBytes() {
		return &LimitError{
			Resource: "bytes of memory for the shards, groups and keys of all tenants", Limit: int(usage.StateLimitBytes()),
			Hint: "request fewer shards, or ask the operator to free memory or to raise memory_budget",
		}
	}
	return &LimitError{
		Resource: "bytes of memory for the tenant's shards, groups and keys", Limit: int(usage.Memory.StateBytes()),
		Hint: "request fewer shards, delete a stream or cache, or ask the operator to raise memory_budget",
	}
}

// AdmitAuditedRequest charges a request that bypasses the catalog, but is recorded in the audit trail,
// to the named tenant's rate of catalog changes. All tenants share that trail, so no tenant may write
// to it at will. It blocks and fails like a command.
func (q *Quotas) AdmitAuditedRequest(ctx context.Context, tenant string, bodyBytes int) error {
	return q.admitChange(ctx, tenant, bodyBytes, false)
}

// shardsPerChange is the number of shards for which the creation of a stream counts as one more
// change. Deleted shards stay in memory until their lane has recorded the deletion.
const shardsPerChange = 8

// admitShards is admitChange for a command that creates count shards.
func (q *Quotas) admitShards(ctx context.Context, tenant string, count uint32) error {
	return q.admitChange(ctx, tenant, int(count)*bytesPerChange/shardsPerChange, false)
}

// admitChange charges a command to the named tenant's rate of catalog changes, whether or not the
// command will change anything. It counts once more for each bytesPerChange in sizeBytes.
// It blocks for up to maxChangeDelay. If the command would have to wait
// longer, the error wraps ErrChangeRate, but a revocation is never rejected. Commands of the broker
// itself and of other tenants' principals, such as the operator, are free.
func (q *Quotas) admitChange(ctx context.Context, tenant string, sizeBytes int, isRevocation bool) error {
	actor, _ := ctx.Value(actorContextKey{}).(Actor)
	q.catalog.stateMu.RLock()
	own := q.byTenant[tenant]
	q.catalog.stateMu.RUnlock()
	if own == nil || actor.PrincipalTenant != tenant {
		return nil
	}
	perSecond := own.usage.Limit(quota.CatalogChanges)
	if perSecond == 0 {
		return nil
	}
	bucket := &own.changes
	if isRevocation {
		bucket = &own.revocations
	}
	now, cost := time.Duration(actor.Time.UnixNano()), time.Second/time.Duration(perSecond)
	cost = min(cost*time.Duration(1+sizeBytes/bytesPerChange), maxChangeDelay)
	const maxDeficit = changeBurst + maxChangeDelay
	rejected := bucket.Take(now, cost, maxDeficit-cost, maxDeficit) > 0
	delay := min(bucket.Deficit(now)-changeBurst, maxChangeDelay)
	if delay <= 0 && !rejected {
		return nil
	}
	own.usage.RecordHit(quota.CatalogChanges)
	if rejected && !isRevocation {
		return fmt.Errorf("%w: tenant %q has exceeded its quota of %d per second, and nothing was changed; "+
			"try again later", ErrChangeRate, tenant, perSecond)
	}
	if !pace.Sleep(ctx, delay) {
		return ctx.Err()
	}
	return nil
}
