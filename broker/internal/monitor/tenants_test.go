package monitor_test

import (
	"strings"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/health"
	"felix/broker/internal/base/quota"
	"felix/broker/unstable"
	"felix/client"
	"felix/core/await"
	"felix/netio/flow"
)

func mustSucceed(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestLateTenantAfterAnotherHasFilledTheMemory(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	b, _ := startBroker(t, broker.Config{Cores: 1, MemoryBudget: 128 << 20})
	mustSucceed(t, b.CreateStream(ctx, broker.StreamConfig{Name: "first", InMemory: true}))
	first := unstable.Catalog(b).Quotas.Table().Tenant(broker.DefaultName)
	first.Memory.Add(flow.MemoryKeys, first.StateLimitBytes())
	_, _, err := unstable.Catalog(b).CreateTenant(ctx, "late", "")
	mustSucceed(t, err)
	c, err := client.Dial(ctx, b.Addr().String(), client.WithCAFile(b.CAFile()), client.WithTenant("late"))
	mustSucceed(t, err)
	defer c.Close()
	operations := map[string]func(name string) error{
		"put": func(name string) error { return c.Cache(name).Put(ctx, "k", nil, 0) },
		"add": func(name string) error {
			_, err := c.Cache(name).Add(ctx, "k", 1, 0)
			return err
		},
		"publish": func(name string) error {
			_, err := c.Publish(ctx, name, nil)
			return err
		},
	}
	for name, operation := range operations {
		if err := operation(name); err != nil {
			t.Errorf("%s within the reserve: %v", name, err)
		}
	}
	if first.AllowsState(1) {
		t.Error("the first tenant may use the reserve")
	}

	first.Memory.Add(flow.MemoryKeys, first.StateLimitBytes()/8)
	for name, operation := range operations {
		if err := operation(name + "2"); err == nil || !strings.Contains(err.Error(), "keys of all tenants") {
			t.Errorf("%s without a reserve: got %v, want an error about the memory of all tenants", name, err)
		}
	}
	poller := await.Poller{Interval: 20 * time.Millisecond, Timeout: time.Minute}
	poller.Until(t, "a problem is raised", func() bool {
		for _, p := range b.Problems() {
			if p.Code == health.QuotaExceeded {
				if strings.Contains(p.Impact, "not affected") {
					t.Errorf("%s: %s", p.Description, p.Impact)
				}
				return true
			}
		}
		return false
	})
}

func TestDeadLettersAreLimitedByTheStorageQuota(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	b, _ := startBroker(t, broker.Config{Cores: 1})
	c, err := client.Dial(ctx, b.Addr().String(), client.WithCAFile(b.CAFile()))
	mustSucceed(t, err)
	defer c.Close()
	_, err = c.Publish(ctx, "jobs", make([]byte, 400_000))
	mustSucceed(t, err)
	unstable.Catalog(b).Quotas.Table().Tenant(broker.DefaultName).SetLimit(quota.StoredBytes, 1_000_000)
	deadLetter := func(name string) (*client.Group, error) {
		g, err := c.Group("jobs", name)
		mustSucceed(t, err)
		t.Cleanup(func() { g.Close() })
		for claim, err := range g.Messages(ctx) {
			mustSucceed(t, err)
			return g, g.DeadLetter(ctx, claim)
		}
		return g, ctx.Err()
	}
	first, err := deadLetter("a")
	mustSucceed(t, err)
	_, err = deadLetter("b")
	mustSucceed(t, err)
	if _, err := deadLetter("c"); err == nil || !strings.Contains(err.Error(), "storage quota") {
		t.Errorf("the third copy: got %v, want an error about the storage quota", err)
	}
	mustSucceed(t, first.Delete(ctx))
	_, err = deadLetter("d")
	mustSucceed(t, err)
}
