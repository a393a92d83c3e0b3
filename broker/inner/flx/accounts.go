package flx

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/rbac"
	"felix/netio/flow"
	"felix/wal/record"
)

const (
	// maxAccounts bounds the tenants that a server knows apart: as many as a catalog has. Where all of them have open
	// streams, further ones, which can only come where any token is accepted, share one account.
	maxAccounts = 4096
	// maxTenantLabels bounds the tenants that are named in Stats, and so the series of metrics. The others are counted
	// together.
	maxTenantLabels = 100
	// maxQuotas bounds the tenants that are configured with a quota of their own.
	maxQuotas = 10_000
	// OverflowTenant is the name under which Stats counts tenants without a name of their own.
	OverflowTenant = "_overflow"
)

// An account is what a server knows of a tenant besides its name. Streams of all cores share it; nothing on the way of
// a publish that is let through writes to it.
type account struct {
	name   string
	quota  atomic.Pointer[flow.Quota] // of what it publishes; nil: none
	reads  atomic.Pointer[flow.Quota] // of what it is sent; nil: none
	full   atomic.Bool                // it stores as much as it may
	bounds atomic.Pointer[rbac.Quota] // nil: none
	counts tenantCounts
	first  sync.Once // of Server.enter

	connections, subscriptions atomic.Int64          // open ones
	elsewhere                  atomic.Pointer[Usage] // see others

	reported uint64 // see heldBack; guarded by accounts.mu
	streams  int    // open ones; guarded by accounts.mu
	labelled bool   // has a name in Stats; guarded by accounts.mu
}

// tenantCounts are counted from any goroutine.
type tenantCounts struct {
	queueRefused, queueShed              atomic.Uint64
	quotaRefused, quotaWaited, quotaShed atomic.Uint64
	quotaOther                           atomic.Uint64 // times that another bound than the rate of publishes was met
}

// TenantStats counts the publishes of a tenant that did not go through at once. All of them rise only.
type TenantStats struct {
	Tenant string

	QueueRefused uint64 // acked ones refused after waiting for a slot
	QueueShed    uint64 // ones without ack dropped for want of a slot or of bytes
	QuotaRefused uint64 // acked ones refused beyond the tenant's quota
	QuotaWaited  uint64 // times a stream was paused for what it had published without ack beyond the quota
	QuotaShed    uint64 // ones without ack dropped beyond the quota
}

func (t *TenantStats) add(c *tenantCounts) {
	t.QueueRefused += c.queueRefused.Load()
	t.QueueShed += c.queueShed.Load()
	t.QuotaRefused += c.quotaRefused.Load()
	t.QuotaWaited += c.quotaWaited.Load()
	t.QuotaShed += c.quotaShed.Load()
}

func (t TenantStats) zero() bool { return t == TenantStats{Tenant: t.Tenant} }

// accounts holds the accounts by name. It is used when a stream authenticates and when it ends, not for a publish.
type accounts struct {
	mu       sync.Mutex
	byName   map[string]*account
	overflow *account    // of those that find no place
	labels   int         // accounts that are labelled
	gone     TenantStats // of accounts that made room for others

	now    func() time.Duration
	config QuotaConfig
	view   func(tenant string, look func(*rbac.Tenant)) // of the catalog
}

func (a *accounts) init(c QuotaConfig, now func() time.Duration, view func(string, func(*rbac.Tenant))) error {
	a.byName, a.gone.Tenant = make(map[string]*account), OverflowTenant
	a.now, a.view = now, view
	a.overflow = &account{name: OverflowTenant}
	a.configure(c)
	return c.Validate()
}

// SetQuotas puts other configured quotas in force, as QuotaChanged does for those of the catalog. c must be valid.
func (s *Server) SetQuotas(c QuotaConfig) { s.accounts.configure(c) }

func (a *accounts) configure(c QuotaConfig) {
	a.mu.Lock()
	defer a.mu.Unlock()
	c.Burst, c.Tenants = cmp.Or(c.Burst, time.Second), maps.Clone(c.Tenants)
	a.config = c
	a.bound(a.overflow)
	for _, t := range a.byName {
		a.bound(t)
	}
}

// Validate reports every value of c that is out of bounds. Zero fields count as their defaults.
func (c QuotaConfig) Validate() error {
	var problems []error
	if c.Burst < 0 || c.Burst > time.Hour || c.Burst != 0 && c.Burst < time.Millisecond {
		problems = append(problems, fmt.Errorf("tenant_publish_burst_ms is %v; give 1 ms to 1 h", c.Burst))
	}
	if err := c.Default.validate(); err != nil {
		problems = append(problems,
			fmt.Errorf("tenant_publish_bytes_per_sec and tenant_publish_msgs_per_sec are %w", err))
	}
	if len(c.Tenants) > maxQuotas {
		problems = append(problems, fmt.Errorf("tenant_publish_quotas names %d tenants; give at most %d",
			len(c.Tenants), maxQuotas))
	}
	for name, q := range c.Tenants {
		if err := q.validate(); err != nil {
			problems = append(problems, fmt.Errorf("tenant_publish_quotas gives tenant %q %w", name, err))
		}
		if record.CheckName("tenant", name) != nil {
			problems = append(problems, fmt.Errorf("tenant_publish_quotas names %q, and no tenant can have that name",
				name))
		}
	}
	return errors.Join(problems...)
}

// Where the quota of a tenant comes from.
const (
	QuotaDefault    = "default"    // QuotaConfig.Default
	QuotaConfigured = "configured" // QuotaConfig.Tenants
	QuotaSet        = "set"        // the catalog; where a field is 0 there, the configuration
)

// quotaOf returns what bounds a tenant, and where that comes from.
func (a *accounts) quotaOf(tenant string) (q rbac.Quota, from string) {
	given, own := a.config.Tenants[tenant]
	if from = QuotaConfigured; !own {
		given, from = a.config.Default, QuotaDefault
	}
	if a.view(tenant, func(t *rbac.Tenant) { q = t.Quota }); q != (rbac.Quota{}) {
		from = QuotaSet
	}
	q.PublishBytesPerSec = min(cmp.Or(q.PublishBytesPerSec, given.BytesPerSec), MaxQuota)
	q.PublishRecordsPerSec = min(cmp.Or(q.PublishRecordsPerSec, given.MsgsPerSec), MaxQuota)
	q.DeliverBytesPerSec = min(q.DeliverBytesPerSec, MaxQuota)
	return q, from
}

// QuotaChanged puts the quota in force that the catalog has for a tenant now. Publishes that wait for the one before go
// on.
func (s *Server) QuotaChanged(tenant string) {
	a := &s.accounts
	a.mu.Lock()
	defer a.mu.Unlock()
	if t := a.byName[tenant]; t != nil {
		a.bound(t)
	}
}

// bound gives an account the bounds of its tenant. The caller holds mu.
func (a *accounts) bound(t *account) {
	q, _ := a.quotaOf(t.name)
	t.bounds.Store(&q)
	a.replace(&t.quota, flow.Volume{Bytes: q.PublishBytesPerSec, Records: q.PublishRecordsPerSec})
	a.replace(&t.reads, flow.Volume{Bytes: q.DeliverBytesPerSec})
	if q.StoredBytes == 0 {
		t.full.Store(false)
	}
}

// replace puts full buckets in the place of those of another rate. Those of the same stay as they are: a tenant could
// fill them again by changing something else.
func (a *accounts) replace(at *atomic.Pointer[flow.Quota], perSecond flow.Volume) {
	before, next := at.Load(), (*flow.Quota)(nil)
	if before != nil && before.PerSecond() == perSecond && before.Burst() == a.config.Burst ||
		before == nil && perSecond == (flow.Volume{}) {
		return
	}
	if perSecond != (flow.Volume{}) {
		next = flow.NewQuota(perSecond, a.config.Burst, a.now)
	}
	if at.Store(next); before != nil {
		before.Retire()
	}
}

// enter returns the account of a tenant for a stream, which gives it back to leave.
func (a *accounts) enter(tenant string) *account {
	a.mu.Lock()
	defer a.mu.Unlock()
	t := a.byName[tenant]
	if t == nil {
		if record.CheckName("tenant", tenant) != nil {
			return a.overflow // nothing can be published to it, and it is no label
		}
		if len(a.byName) >= maxAccounts && !a.makeRoom() {
			return a.overflow
		}
		t = &account{name: tenant}
		a.bound(t)
		a.byName[tenant] = t
	}
	t.streams++
	return t
}

func (a *accounts) leave(t *account) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if t != a.overflow {
		t.streams--
	}
}

// makeRoom forgets an account that nobody uses. The caller holds mu.
func (a *accounts) makeRoom() bool {
	for name, t := range a.byName {
		if t.streams == 0 && !t.labelled && t.connections.Load()+t.subscriptions.Load() == 0 {
			a.gone.add(&t.counts)
			delete(a.byName, name)
			return true
		}
	}
	return false
}

// stats returns the accounts that have counted something. A tenant that is named once stays named, and is not among the
// others before, so that no count falls.
func (a *accounts) stats() []TenantStats {
	a.mu.Lock()
	defer a.mu.Unlock()
	var list []TenantStats
	others := a.gone
	others.add(&a.overflow.counts)
	for _, t := range a.byName {
		s := TenantStats{Tenant: t.name}
		s.add(&t.counts)
		switch {
		case s.zero():
			continue
		case !t.labelled && a.labels < maxTenantLabels:
			t.labelled = true
			a.labels++
		case !t.labelled:
			others.add(&t.counts)
			continue
		}
		list = append(list, s)
	}
	slices.SortFunc(list, func(a, b TenantStats) int { return cmp.Compare(a.Tenant, b.Tenant) })
	if !others.zero() {
		list = append(list, others)
	}
	return list
}
