package service

import (
	"cmp"
	"maps"
	"slices"
	"sync/atomic"

	"felix/broker/internal/base/quota"
	"felix/broker/rbac"
	"felix/netio/flow"
)

// maxReportedIdentities limits the identities whose usage a broker sends with each heartbeat. It reports those with the
// most traffic. The others can reach their quota on each broker separately.
const maxReportedIdentities = 128

// limiters holds the rate quotas of a tenant or an identity. A pointer is nil if the rate is unlimited.
type limiters struct{ publishLimiter, deliveryLimiter atomic.Pointer[flow.Quota] }

// sample calls flow.Quota.SampleUsage, and reports whether the quotas are idle.
func (l *limiters) sample() (isIdle bool) {
	isIdle = true
	for _, rate := range []*flow.Quota{l.publishLimiter.Load(), l.deliveryLimiter.Load()} {
		if rate != nil {
			rate.SampleUsage()
			isIdle = isIdle && rate.IsIdle()
		}
	}
	return isIdle
}

// usedRates returns the rates on this broker.
func (l *limiters) usedRates() (used Usage) {
	if rate := l.publishLimiter.Load(); rate != nil {
		used.PublishBytesPerSec, used.PublishRecordsPerSec = rate.UsedLastSecond().Bytes, rate.UsedLastSecond().Records
	}
	if rate := l.deliveryLimiter.Load(); rate != nil {
		used.DeliverBytesPerSec = rate.UsedLastSecond().Bytes
	}
	return used
}

// updateShares calls flow.Quota.UpdateLocalShare with the usage on the other brokers.
func (l *limiters) updateShares(used Usage, brokers int) {
	if rate := l.publishLimiter.Load(); rate != nil {
		rate.UpdateLocalShare(flow.Volume{Bytes: used.PublishBytesPerSec, Records: used.PublishRecordsPerSec}, brokers)
	}
	if rate := l.deliveryLimiter.Load(); rate != nil {
		rate.UpdateLocalShare(flow.Volume{Bytes: used.DeliverBytesPerSec}, brokers)
	}
}

// Rates enforces the rate quotas of one principal and of its tenant. All sessions and requests of the principal share
// it. It is safe for concurrent use, and its methods never block.
type Rates struct {
	limiters
	account   *Account
	principal string
	refs      int // guarded by accountTable.mu
}

func (r *Rates) publish() flow.NestedQuotas {
	return flow.NestedQuotas{Inner: r.publishLimiter.Load(), Outer: r.account.publishLimiter.Load()}
}

func (r *Rates) delivery() flow.NestedQuotas {
	return flow.NestedQuotas{Inner: r.deliveryLimiter.Load(), Outer: r.account.deliveryLimiter.Load()}
}

// RecordHit reports that quota.PublishRate or quota.DeliveryRate has held the principal back. That counts as a hit of
// the tenant's quota only if the principal has no lower rate of its own.
func (r *Rates) RecordHit(resource quota.Resource) {
	quotas := r.delivery()
	if resource == quota.PublishRate {
		quotas = r.publish()
	}
	if quotas.Inner == nil || quotas.Inner.PerSecond().Bytes > quotas.BytesPerSec() {
		r.account.Usage.RecordHit(resource)
	}
}

// ChargePublish charges a request to the publish rates. If a quota is exhausted, it charges nothing and returns an
// error with KindQuotaExceeded and the time to wait.
func (r *Rates) ChargePublish(core flow.Core, bytes int, records uint32) error {
	quotas := r.publish()
	exhausted, wait := quotas.ChargeOrDelay(core, flow.Volume{Bytes: int64(bytes), Records: int64(records)})
	if exhausted == nil {
		return nil
	}
	r.account.counters.quotaRejected.Add(1)
	r.RecordHit(quota.PublishRate)
	limit := exhausted.PerSecond()
	if exhausted == quotas.Inner {
		return errorf(KindQuotaExceeded, "identity %q has exceeded its publish quota of %d bytes per second; "+
			"nothing was stored, try again later", r.principal, limit.Bytes).retryAfter(wait)
	}
	return errorf(KindQuotaExceeded, "tenant quota of %d bytes and %d records per second (0 means "+
		"unlimited) exceeded; nothing was stored, try again later", limit.Bytes, limit.Records).retryAfter(wait)
}

// admitRead implements Service.AdmitRead.
func (r *Rates) admitRead() error {
	quotas := r.delivery()
	exhausted, wait := quotas.ChargeOrDelay(flow.Core{}, flow.Volume{})
	if exhausted == nil {
		return nil
	}
	r.RecordHit(quota.DeliveryRate)
	kind, name := "tenant", r.account.tenant
	if exhausted == quotas.Inner {
		kind, name = "identity", r.principal
	}
	return errorf(KindQuotaExceeded, "%s %q has exceeded its delivery quota of %d bytes per second; try again later",
		kind, name, exhausted.PerSecond().Bytes).retryAfter(wait)
}

// acquireRates returns the rates of a principal, and holds its tenant's account. The caller must call releaseRates.
func (s *Service) acquireRates(tenant, principal string) *Rates {
	a, t := s.acquireAccount(tenant), &s.accounts
	t.mu.Lock()
	defer t.mu.Unlock()
	r := a.ratesByPrincipal[principal]
	if r == nil {
		r = &Rates{account: a, principal: principal}
		t.applyIdentityQuota(r)
		if a.ratesByPrincipal == nil {
			a.ratesByPrincipal = map[string]*Rates{}
		}
		a.ratesByPrincipal[principal] = r
	}
	r.refs++
	return r
}

// releaseRates reverses acquireRates. A quota stays until MeasureUsage finds it idle, so that a client cannot escape
// its debt by reconnecting.
func (s *Service) releaseRates(r *Rates) {
	t := &s.accounts
	t.release(r.account)
	t.mu.Lock()
	defer t.mu.Unlock()
	r.refs--
	if r.refs == 0 && r.publishLimiter.Load() == nil && r.deliveryLimiter.Load() == nil {
		delete(r.account.ratesByPrincipal, r.principal)
	}
}

// applyIdentityQuota updates r from the catalog. The caller holds t.mu.
func (t *accountTable) applyIdentityQuota(r *Rates) {
	var q rbac.IdentityQuota
	t.viewTenant(r.account.tenant, func(access *rbac.Tenant) { q = access.QuotaOf(r.principal) })
	t.setRateLimit(&r.publishLimiter, flow.Volume{Bytes: min(q.PublishBytesPerSec, MaxQuotaRate)})
	t.setRateLimit(&r.deliveryLimiter, flow.Volume{Bytes: min(q.DeliverBytesPerSec, MaxQuotaRate)})
}

// sampleIdentities samples the rates of the tenant's principals, and forgets those that are unused. The caller holds
// accountTable.mu.
func (a *Account) sampleIdentities() {
	for principal, r := range a.ratesByPrincipal {
		if isIdle := r.sample(); isIdle && r.refs == 0 {
			delete(a.ratesByPrincipal, principal)
		}
	}
}

// reportKey returns the key of r in the usage reports of brokers. The name of a tenant cannot contain a slash.
func (r *Rates) reportKey() string { return r.account.tenant + "/" + r.principal }

// addIdentityUsage adds the usage of the busiest identities that have a quota to a report.
func (t *accountTable) addIdentityUsage(report map[string]*Usage) {
	usage := map[string]Usage{}
	t.mu.Lock()
	for _, a := range t.byTenant {
		for _, r := range a.ratesByPrincipal {
			if used := r.usedRates(); used != (Usage{}) {
				usage[r.reportKey()] = used
			}
		}
	}
	t.mu.Unlock()
	bytesOf := func(key string) int64 { return usage[key].PublishBytesPerSec + usage[key].DeliverBytesPerSec }
	keys := slices.SortedFunc(maps.Keys(usage), func(a, b string) int { return cmp.Compare(bytesOf(b), bytesOf(a)) })
	for _, key := range keys[:min(len(keys), maxReportedIdentities)] {
		report[key] = new(usage[key])
	}
}
