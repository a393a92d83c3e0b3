package service

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/quota"
	"felix/broker/rbac"
	"felix/netio/flow"
)

// Accounts and labels are limited, and no count is lost when an account is evicted.
func TestAccountsAreLimited(t *testing.T) {
	var a accountTable
	a.init(QuotaConfig{}, quota.NewTable(0), nil, func(string, func(*rbac.Tenant)) {})
	total := func() (n uint64) {
		for _, s := range a.stats() {
			n += s.QueueShed
		}
		return n
	}
	counted := uint64(0)
	for i := range 3 * maxAccounts {
		account := a.acquire(fmt.Sprintf("tenant-%d", i))
		account.counters.queueShed.Add(1)
		counted++
		if i%2 == 0 {
			a.release(account)
		}
		if i%100 == 0 && total() != counted {
			t.Fatalf("%d counted, %d reported", counted, total())
		}
	}
	list := a.stats()
	if len(list) != maxTenantLabels+1 || list[len(list)-1].Tenant != OverflowTenant || total() != counted || len(a.byTenant) > maxAccounts {
		t.Errorf("%d names, %d accounts, %d of %d reported", len(list), len(a.byTenant), total(), counted)
	}
	if one, two := a.acquire("tenant-0"), a.acquire("tenant-0"); one != two {
		t.Error("two accounts of one tenant")
	}
	for _, bad := range []string{"", "a\"b", "line\nbreak", strings.Repeat("x", 200)} {
		if a.acquire(bad) != a.overflowAccount {
			t.Errorf("%q has an account of its own", bad)
		}
	}
}

func TestQuotaConfigValidateNamesEveryProblem(t *testing.T) {
	err := QuotaConfig{
		Default: Quota{BytesPerSec: -1}, Burst: time.Microsecond,
		Tenants: map[string]Quota{"a": {MsgsPerSec: MaxQuotaRate + 1}, "b c": {}},
	}.Validate()
	for _, part := range []string{"burst", "tenant_quota are -1", `tenant "a"`, `"b c"`} {
		if err == nil || !strings.Contains(err.Error(), part) {
			t.Errorf("%v does not mention %s", err, part)
		}
	}
}

func TestTenantsShareTheTCPConnections(t *testing.T) {
	var a accountTable
	table := quota.NewTable(0)
	a.init(QuotaConfig{}, table, nil, func(string, func(*rbac.Tenant)) {})
	account, half := a.acquire("t"), flow.LimitUse{Held: 50, Free: 50}
	if err := account.CheckTCPShare(half); err != nil {
		t.Errorf("with one tenant: %v", err)
	}
	table.SetShared(true)
	wantKind(t, account.CheckTCPShare(half), KindOverloaded)
}

func TestDeadLettersAreLimitedByTheShareOfTheDisk(t *testing.T) {
	f := newFixture(t, Limits{})
	tenant := f.session.Account.Usage
	tenant.Add(quota.DeadLetterBytes, 100<<20)
	for _, step := range []struct {
		isShared  bool
		freeBytes int64
		isAllowed bool
	}{
		{true, 200 << 20, true},
		{true, 50 << 20, false},
		{false, 50 << 20, true},
	} {
		f.service.Tenants().SetShared(step.isShared)
		f.service.config.FreeDiskBytes = func() (int64, bool) { return step.freeBytes, true }
		f.service.MeasureUsage()
		if got := tenant.AllowsGroupStorage(quota.DeadLetterBytes, 1); got != step.isAllowed {
			t.Errorf("%+v: AllowsGroupStorage returned %v", step, got)
		}
	}
}
