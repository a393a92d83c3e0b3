package monitor_test

import (
	"strings"
	"testing"

	"felix/broker"
	"felix/broker/internal/quota"
	"felix/client"
)

func mustSucceed(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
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
	b.Catalog().QuotaTable().Tenant(broker.DefaultName).SetLimit(quota.StoredBytes, 1_000_000)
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
