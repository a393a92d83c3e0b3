package monitor

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"felix/broker/health"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/service"
)

const (
	// maxThrottledTenants limits the quotas that one health report lists. Those with the most hits
	// are kept.
	maxThrottledTenants = 200
	// maxQuotaSeries limits the series of felix_tenant_quota_hits_total. The series with the fewest
	// hits are added up under service.OverflowTenant.
	maxQuotaSeries = 1000
)

// A quotaID identifies one quota of one tenant.
type quotaID struct {
	tenant   string
	resource quota.Resource
}

// A quotaHits counts the requests that one quota has delayed or rejected.
type quotaHits struct {
	quotaID
	count uint64
	limit int64
}

// readQuotaHits returns the quotas that were ever hit.
func readQuotaHits(table *quota.Table) (all []quotaHits) {
	for _, tenant := range table.Tenants() {
		for r := range quota.ResourceCount {
			if count := tenant.Hits(r); count > 0 {
				hits := quotaHits{quotaID{tenant.Name, r}, count, tenant.Limit(r)}
				if r == quota.PublishRate {
					hits.limit = 0 // The hits may belong to the limit on records instead of the limit on bytes.
				}
				all = append(all, hits)
			}
		}
	}
	return all
}

// sortQuotaHits puts the quotas with the most hits first.
func sortQuotaHits(all []quotaHits) {
	slices.SortFunc(all, func(a, b quotaHits) int {
		return cmp.Or(cmp.Compare(b.count, a.count), cmp.Compare(a.tenant, b.tenant), cmp.Compare(a.resource, b.resource))
	})
}

// A quotaSampler finds the quotas that were hit between two samples.
type quotaSampler struct{ previous map[quotaID]uint64 }

// sample returns the quotas that were hit since the previous call, which was elapsed ago.
func (s *quotaSampler) sample(table *quota.Table, elapsed time.Duration) (throttled []health.ThrottledTenant) {
	var recent []quotaHits
	current := map[quotaID]uint64{}
	for _, hits := range readQuotaHits(table) {
		current[hits.quotaID] = hits.count
		// A lower count belongs to a tenant that was deleted and created again.
		if previous := s.previous[hits.quotaID]; previous <= hits.count {
			hits.count -= previous
		}
		if hits.count > 0 {
			recent = append(recent, hits)
		}
	}
	s.previous = current
	sortQuotaHits(recent)
	for _, hits := range recent[:min(len(recent), maxThrottledTenants)] {
		throttled = append(throttled, health.ThrottledTenant{
			Tenant: hits.tenant, Quota: hits.resource.String(), Limit: hits.limit,
			ThrottledRequestsPerSec: float64(hits.count) / max(elapsed, time.Millisecond).Seconds(),
		})
	}
	return throttled
}

// emitQuotaMetrics emits the hits by tenant and quota. The overflow series always exists.
func emitQuotaMetrics(table *quota.Table, emit func(name string, value float64)) {
	const format = "felix_tenant_quota_hits_total{tenant=%q,quota=%q}"
	all := readQuotaHits(table)
	sortQuotaHits(all)
	var others uint64
	for i, hits := range all {
		if i < maxQuotaSeries {
			emit(fmt.Sprintf(format, hits.tenant, hits.resource), float64(hits.count))
		} else {
			others += hits.count
		}
	}
	emit(fmt.Sprintf(format, service.OverflowTenant, "other"), float64(others))
}
