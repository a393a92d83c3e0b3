package service

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/quota"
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

	tenant string
	limiters
	storageQuotaReached atomic.Bool // the tenant had reached its storage quota at the last check
	diskShareReached    atomic.Bool // the tenant had reached its fair share of the disk at the last check
	initialStorageCheck sync.Once   // runs the first check of the storage quota
	counters            tenantCounters

	// bytesUntilStorageCheck is the size of the writes that start a check of the storage quota ahead of the periodic
	// check. It is not positive while such a check is running or is unnecessary.
	bytesUntilStorageCheck atomic.Int64

	// holdLimitBytes is the result of Service.HoldLimitBytes for the quota or else for the share, or 0 for no limit.
	holdLimitBytes atomic.Int64

	peerUsage        atomic.Pointer[Usage] // usage on the other brokers; see remoteUsage
	createSlotShares sync.Once
	slotShares       []slotShare // by core; see slotShare

	// The following fields are guarded by accountTable.mu.
	refs             int  // sessions and blocking requests that use the account
	hasMetricsLabel  bool // Stats reports the tenant by name
	ratesByPrincipal map[string]*Rates
}

// tenantCounters are the live counters behind TenantStats.
type tenantCounters struct {
	queueRejected, queueShed             atomic.Uint64
	quotaRejected, quotaWaits, quotaShed atomic.Uint64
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

// SharedWrites returns the sum of flow.Quota.SharedWrites for the tenant's current rate quotas.
func (a *Account) SharedWrites() (total uint64) {
	for _, rate := range []*flow.Quota{a.publishLimiter.Load(), a.deliveryLimiter.Load()} {
		if rate != nil {
			total += rate.SharedWrites()
		}
	}
	return total
}

// AcquireConnection implements netio.ClientQuota. The error has KindOverloaded.
func (a *Account) AcquireConnection(total, fromIP flow.LimitUse) error {
	if err := a.checkShare(quota.Connections, total, "the broker's connections (max_client_connections)"); err != nil {
		return err
	}
	if err := a.checkShare(quota.Connections, fromIP, "the connections from its address (max_connections_per_ip)"); err != nil {
		return err
	}
	if !a.tryAcquire(quota.Connections, a.remoteUsage().Connections) {
		return errorf(KindOverloaded, "tenant %q has reached its quota of %d connections; "+
			"close some, or raise the quota", a.tenant, a.Usage.Limit(quota.Connections))
	}
	return nil
}

// ReleaseConnection reverses a successful AcquireConnection.
func (a *Account) ReleaseConnection() { a.Usage.Add(quota.Connections, -1) }

// CheckTCPShare implements netio.ClientQuota. The error has KindOverloaded.
func (a *Account) CheckTCPShare(share flow.LimitUse) error {
	return a.checkShare(quota.TCPConnections, share, "the broker's TCP connections")
}

// checkShare returns an error if one more connection would exceed the tenant's fair share of the
// limit that the description names. It leaves an exhausted limit to package netio.
func (a *Account) checkShare(r quota.Resource, share flow.LimitUse, description string) error {
	if !a.Usage.ExceedsShare(r, share.Held+1, max(share.Free, 1)) {
		return nil
	}
	a.Usage.RecordHit(r)
	return errorf(KindOverloaded, "tenant %q has %d of %s, which is its fair share; close some, or raise the limit",
		a.tenant, share.Held, description)
}

// AcquireSubscription counts a new subscription or watch, or returns an error with KindLimitExceeded
// if the tenant has reached its quota of subscriptions.
func (a *Account) AcquireSubscription() error {
	if !a.tryAcquire(quota.Subscriptions, a.remoteUsage().Subscriptions) {
		return errorf(KindLimitExceeded, "tenant %q has reached its quota of %d subscriptions; "+
			"close some, or raise the quota", a.tenant, a.Usage.Limit(quota.Subscriptions))
	}
	return nil
}

// ReleaseSubscription reverses a successful AcquireSubscription.
func (a *Account) ReleaseSubscription() { a.Usage.Add(quota.Subscriptions, -1) }

// tryAcquire increments the usage of r and returns true, unless the sum of the usage on this broker
// and the remote usage would then exceed the limit.
func (a *Account) tryAcquire(r quota.Resource, remote int64) bool {
	a.Usage.Add(r, 1)
	if !a.Usage.Allows(r, remote) {
		a.Usage.Add(r, -1)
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
	c.Shared.applyTo(t.tenants)
	t.applyQuota(t.overflowAccount)
	for _, a := range t.byTenant {
		t.applyQuota(a)
	}
}

// effectiveRates merges the rates of a tenant's stored quota with its configured quota. In the result,
// 0 means unlimited. The caller holds t.mu.
func (t *accountTable) effectiveRates(tenant string, stored rbac.Quota) (publish, deliver flow.Volume) {
	configured, listed := t.config.Tenants[tenant]
	if !listed {
		configured = t.config.Default
	}
	rate := func(stored, configured int64) int64 { return min(max(cmp.Or(stored, configured), 0), MaxQuotaRate) }
	publish.Bytes = rate(stored.PublishBytesPerSec, configured.BytesPerSec)
	publish.Records = rate(stored.PublishRecordsPerSec, configured.MsgsPerSec)
	deliver.Bytes = rate(stored.DeliverBytesPerSec, 0)
	return publish, deliver
}

// storedQuota returns a tenant's quota in the catalog.
func (t *accountTable) storedQuota(tenant string) (stored rbac.Quota) {
	t.viewTenant(tenant, func(access *rbac.Tenant) { stored = access.Quota })
	return stored
}

// applyQuota updates an account with its tenant's effective quota. The caller holds t.mu.
func (t *accountTable) applyQuota(a *Account) {
	publish, deliver := t.effectiveRates(a.tenant, t.storedQuota(a.tenant))
	t.setRateLimit(&a.publishLimiter, publish)
	a.Usage.SetLimit(quota.PublishRate, publish.Bytes)
	t.setRateLimit(&a.deliveryLimiter, deliver)
	for _, r := range a.ratesByPrincipal {
		t.applyIdentityQuota(r)
	}
	if !a.hasStorageQuota() {
		a.storageQuotaReached.Store(false)
	}
	if !a.hasDiskShare() {
		a.diskShareReached.Store(false)
	}
}

func (a *Account) hasStorageQuota() bool { return a.Usage.Limit(quota.StoredBytes) > 0 }

// hasDiskShare reports whether the tenant is restricted to a fair share of the disk. A storage quota
// replaces the share, so that an operator can give most of the disk to one tenant.
func (a *Account) hasDiskShare() bool {
	return !a.hasStorageQuota() && a.Usage.HasShare(quota.StoredBytes)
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
		if a.refs == 0 && !a.hasMetricsLabel && a.Usage.Used(quota.Connections)+a.Usage.Used(quota.Subscriptions) == 0 {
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
