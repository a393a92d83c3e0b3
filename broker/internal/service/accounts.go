package service

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/quota"
	"felix/broker/rbac"
	"felix/netio/flow"
	"felix/wal/record"
)

const (
	// maxAccounts limits the tenants that have their own account. It equals the catalog's limit on
	// tenants, so only a broker that accepts any token can reach it. Further tenants share one
	// account.
	maxAccounts = 4096
	// maxTenantLabels limits the tenants that Stats reports by name, and so the number of metric
	// series.
	maxTenantLabels = 100
	// OverflowTenant is the name under which Stats reports the sum of all other tenants.
	OverflowTenant = "_overflow"
)

// An Account enforces the quotas of one tenant. All sessions of the tenant share it, and it is safe
// for concurrent use.
type Account struct {
	// Usage counts the resources of the tenant. It never changes.
	Usage *quota.Tenant

	tenant              string
	quota               atomic.Pointer[rbac.Quota] // the effective limits; never nil
	publishLimiter      atomic.Pointer[flow.Quota] // nil if unlimited
	deliveryLimiter     atomic.Pointer[flow.Quota] // nil if unlimited
	storageQuotaReached atomic.Bool                // the tenant had reached its storage quota at the last check
	initialStorageCheck sync.Once                  // runs the first check of the storage quota
	counters            tenantCounters

	connections, subscriptions atomic.Int64          // open on this broker
	peerUsage                  atomic.Pointer[Usage] // usage on the other brokers; see remoteUsage

	// The following fields are guarded by accountTable.mu.
	refs              int    // sessions and blocking requests that use the account
	hasMetricsLabel   bool   // Stats reports the tenant by name
	reportedQuotaHits uint64 // quota hits that TakeQuotaHits has already returned
}

// tenantCounters are the live counters behind TenantStats.
type tenantCounters struct {
	queueRejected, queueShed             atomic.Uint64
	quotaRejected, quotaWaits, quotaShed atomic.Uint64
	otherQuotaHits                       atomic.Uint64 // hits of any quota except the publish rate
}

// TenantStats counts the publishes of a tenant that were delayed, rejected or dropped. The counters
// never decrease.
type TenantStats struct {
	Tenant string

	QueueRejected uint64 // publishes that requested an ack and were rejected after waiting for a slot
	QueueShed     uint64 // fire-and-forget publishes dropped for lack of a slot or of memory
	QuotaRejected uint64 // publishes that requested an ack and were rejected because of the tenant's quota
	QuotaWaits    uint64 // pauses of a session whose fire-and-forget publishes exceeded the quota
	QuotaShed     uint64 // fire-and-forget publishes dropped because of the tenant's quota
}

func (t *TenantStats) add(c *tenantCounters) {
	t.QueueRejected += c.queueRejected.Load()
	t.QueueShed += c.queueShed.Load()
	t.QuotaRejected += c.quotaRejected.Load()
	t.QuotaWaits += c.quotaWaits.Load()
	t.QuotaShed += c.quotaShed.Load()
}

func (t TenantStats) isZero() bool { return t == TenantStats{Tenant: t.Tenant} }

// AcquireConnection counts a new client connection, or returns an error with KindOverloaded if the
// tenant has reached its quota of connections.
func (a *Account) AcquireConnection() error {
	limit := a.quota.Load().Connections
	if !a.tryAcquire(&a.connections, a.remoteUsage().Connections, limit) {
		return errorf(KindOverloaded, "tenant %q has reached its quota of %d connections; "+
			"close some, or raise the quota", a.tenant, limit)
	}
	return nil
}

// ReleaseConnection reverses a successful AcquireConnection.
func (a *Account) ReleaseConnection() { a.connections.Add(-1) }

// AcquireSubscription counts a new subscription or watch, or returns an error with KindLimitExceeded
// if the tenant has reached its quota of subscriptions.
func (a *Account) AcquireSubscription() error {
	limit := a.quota.Load().Subscriptions
	if !a.tryAcquire(&a.subscriptions, a.remoteUsage().Subscriptions, limit) {
		return errorf(KindLimitExceeded, "tenant %q has reached its quota of %d subscriptions; "+
			"close some, or raise the quota", a.tenant, limit)
	}
	return nil
}

// ReleaseSubscription reverses a successful AcquireSubscription.
func (a *Account) ReleaseSubscription() { a.subscriptions.Add(-1) }

// tryAcquire increments the local count and returns true, unless the sum of the local and remote
// counts would then exceed limit. A limit of 0 means unlimited.
func (a *Account) tryAcquire(local *atomic.Int64, remote, limit int64) bool {
	total := local.Add(1) + remote
	if limit > 0 && total > limit {
		local.Add(-1)
		a.counters.otherQuotaHits.Add(1)
		return false
	}
	return true
}

// An accountTable holds the accounts by tenant name. Its lock is taken when a session opens or
// closes, but never for a session's publish.
type accountTable struct {
	tenants         *quota.Table
	now             func() time.Duration
	viewTenant      func(tenant string, view func(*rbac.Tenant)) // reads the tenant from the catalog
	overflowAccount *Account                                     // shared by tenants without their own account

	mu                  sync.Mutex // guards the fields below
	config              QuotaConfig
	byTenant            map[string]*Account
	labeledAccountCount int         // number of labeled accounts
	evictedAccountStats TenantStats // sum of the counters of evicted accounts
}

func (t *accountTable) init(
	c QuotaConfig, tenants *quota.Table, now func() time.Duration, viewTenant func(string, func(*rbac.Tenant)),
) {
	t.tenants = tenants
	t.now = now
	t.viewTenant = viewTenant
	t.overflowAccount = &Account{tenant: OverflowTenant, Usage: tenants.Tenant(OverflowTenant)}
	t.byTenant = make(map[string]*Account)
	t.evictedAccountStats.Tenant = OverflowTenant
	t.configure(c)
}

// configure replaces the configured quotas and applies them to all accounts.
func (t *accountTable) configure(c QuotaConfig) {
	t.mu.Lock()
	defer t.mu.Unlock()
	c.Burst = cmp.Or(c.Burst, time.Second)
	c.Tenants = maps.Clone(c.Tenants)
	t.config = c
	t.applyQuota(t.overflowAccount)
	for _, a := range t.byTenant {
		t.applyQuota(a)
	}
}

// effectiveQuota merges a tenant's quota in the catalog with its configured quota, and returns the
// result and its source. The caller holds t.mu.
func (t *accountTable) effectiveQuota(tenant string) (quota rbac.Quota, source string) {
	configured, listed := t.config.Tenants[tenant]
	source = QuotaFromConfig
	if !listed {
		configured, source = t.config.Default, QuotaFromDefault
	}
	t.viewTenant(tenant, func(stored *rbac.Tenant) { quota = stored.Quota })
	if quota != (rbac.Quota{}) {
		source = QuotaFromCatalog
	}
	quota.PublishBytesPerSec = min(cmp.Or(quota.PublishBytesPerSec, configured.BytesPerSec), MaxQuotaRate)
	quota.PublishRecordsPerSec = min(cmp.Or(quota.PublishRecordsPerSec, configured.MsgsPerSec), MaxQuotaRate)
	quota.DeliverBytesPerSec = min(quota.DeliverBytesPerSec, MaxQuotaRate)
	return quota, source
}

// applyQuota updates an account with its tenant's effective quota. The caller holds t.mu.
func (t *accountTable) applyQuota(a *Account) {
	quota, _ := t.effectiveQuota(a.tenant)
	a.quota.Store(&quota)
	t.setRateLimit(&a.publishLimiter, flow.Volume{Bytes: quota.PublishBytesPerSec, Records: quota.PublishRecordsPerSec})
	t.setRateLimit(&a.deliveryLimiter, flow.Volume{Bytes: quota.DeliverBytesPerSec})
	if quota.StoredBytes == 0 {
		a.storageQuotaReached.Store(false)
	}
}

// setRateLimit installs a full token bucket for a new rate and wakes the waiters of the old one. It
// keeps the bucket if the rate is unchanged, so that a tenant cannot refill it by changing another
// limit.
func (t *accountTable) setRateLimit(rate *atomic.Pointer[flow.Quota], perSecond flow.Volume) {
	old := rate.Load()
	if old != nil && old.PerSecond() == perSecond && old.Burst() == t.config.Burst {
		return
	}
	var next *flow.Quota
	if perSecond != (flow.Volume{}) {
		next = flow.NewQuota(perSecond, t.config.Burst, t.now)
	}
	rate.Store(next)
	if old != nil {
		old.Retire()
	}
}

// acquire returns the account of a tenant, which it creates if necessary. The caller must release it.
func (t *accountTable) acquire(tenant string) *Account {
	t.mu.Lock()
	defer t.mu.Unlock()
	a := t.byTenant[tenant]
	if a == nil {
		if record.CheckName("tenant", tenant) != nil {
			return t.overflowAccount // such a tenant can have no streams, and its name must not become a label
		}
		if len(t.byTenant) >= maxAccounts && !t.evictUnused() {
			return t.overflowAccount
		}
		a = &Account{tenant: tenant, Usage: t.tenants.Tenant(tenant)}
		t.applyQuota(a)
		t.byTenant[tenant] = a
	}
	a.refs++
	return a
}

func (t *accountTable) release(a *Account) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if a != t.overflowAccount {
		a.refs--
	}
}

// evictUnused removes one unused, unlabeled account and reports whether there was one. The caller
// holds t.mu.
func (t *accountTable) evictUnused() bool {
	for tenant, a := range t.byTenant {
		if a.refs == 0 && !a.hasMetricsLabel && a.connections.Load()+a.subscriptions.Load() == 0 {
			t.evictedAccountStats.add(&a.counters)
			delete(t.byTenant, tenant)
			return true
		}
	}
	return false
}

// stats returns the counters of the tenants whose counters are not all zero, sorted by name and
// followed by OverflowTenant. Whether a tenant is reported by name or as part of OverflowTenant is
// decided once, when its counters first become nonzero, so that no metric series ever decreases.
func (t *accountTable) stats() []TenantStats {
	t.mu.Lock()
	defer t.mu.Unlock()
	var list []TenantStats
	others := t.evictedAccountStats
	others.add(&t.overflowAccount.counters)
	for _, a := range t.byTenant {
		stats := TenantStats{Tenant: a.tenant}
		stats.add(&a.counters)
		switch {
		case stats.isZero():
			continue
		case !a.hasMetricsLabel && t.labeledAccountCount < maxTenantLabels:
			a.hasMetricsLabel = true
			t.labeledAccountCount++
		case !a.hasMetricsLabel:
			others.add(&a.counters)
			continue
		}
		list = append(list, stats)
	}
	slices.SortFunc(list, func(a, b TenantStats) int { return cmp.Compare(a.Tenant, b.Tenant) })
	if !others.isZero() {
		list = append(list, others)
	}
	return list
}
