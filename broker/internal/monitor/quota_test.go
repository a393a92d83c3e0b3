package monitor

import (
	"slices"
	"testing"
	"time"

	"felix/broker/health"
	"felix/broker/internal/base/quota"
)

func TestQuotaHitsAreReportedOnce(t *testing.T) {
	table := quota.NewTable(0)
	tenant := table.Tenant("t")
	tenant.SetLimit(quota.Keys, 9)
	tenant.RecordHit(quota.Keys)
	var sampler quotaSampler
	want := []health.ThrottledTenant{{Tenant: "t", Quota: "keys", Limit: 9, ThrottledRequestsPerSec: 1}}
	if got := sampler.sample(table, time.Second); !slices.Equal(got, want) {
		t.Errorf("first sample %+v, want %+v", got, want)
	}
	if got := sampler.sample(table, time.Second); got != nil {
		t.Errorf("second sample %+v, want none", got)
	}
	metrics := map[string]float64{}
	emitQuotaMetrics(table, func(name string, value float64) { metrics[name] = value })
	if metrics[`felix_tenant_quota_hits_total{tenant="t",quota="keys"}`] != float64(tenant.Hits(quota.Keys)) {
		t.Errorf("metrics %v", metrics)
	}
}
