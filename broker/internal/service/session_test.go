package service

import (
	"testing"
	"time"

	"felix/netio/flow"
)

func TestResolveRejectsAnotherTenantBeforeCreatingAnything(t *testing.T) {
	f := newFixture(t, Limits{})
	tenant, namespace, name := []byte("t2"), []byte("ns"), []byte("orders")
	for range 2 {
		_, err := f.session.Resolve(&publishRequirement, nil, tenant, namespace, name)
		wantKind(t, err, KindForbidden)
	}
	if f.catalog.Streams.Resolve(tenant, namespace, name) != nil {
		t.Error("the rejected request created a stream")
	}
	if got := f.service.Rejections(); len(got) != 1 || got[0].Count != 2 || got[0].Tenant != "t1" {
		t.Errorf("rejections %+v", got)
	}
}

func TestQuotaChecksDoNotAllocate(t *testing.T) {
	s := &Session{service: new(Service), Account: new(Account)}
	s.service.limits.Store(new(Limits))
	rate := flow.Volume{Bytes: MaxQuotaRate, Records: MaxQuotaRate}
	s.Rates = &Rates{account: s.Account}
	s.Rates.publishLimiter.Store(flow.NewQuota(rate, time.Second, func() time.Duration { return time.Hour }))
	s.Account.publishLimiter.Store(flow.NewQuota(rate, time.Second, func() time.Duration { return time.Hour }))
	allocations := testing.AllocsPerRun(1000, func() {
		s.Rates.ChargePublish(s.Core, 100, 1)
		s.ChargeUnacked(100, 1)
		s.Throttle(nil)
	})
	if allocations != 0 {
		t.Errorf("%v allocations", allocations)
	}
}
