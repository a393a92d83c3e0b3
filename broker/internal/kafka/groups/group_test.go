package groups

import (
	"testing"

	"felix/broker/internal/base/quota"
)

func TestConcurrentGrowthSharesTheMemoryForState(t *testing.T) {
	config := &Config{Tenants: quota.NewTable(128 << 20)}
	newGroup := func() *group {
		shard := &table{config: config, groups: make(map[Key]*group)}
		return shard.newGroup(Key{Tenant: "tenant"})
	}
	first, second := newGroup(), newGroup()
	bytes := config.Tenants.StateLimitBytes() * 2 / 3
	if !first.allowsGrowth(bytes) {
		t.Fatal("the first group may not grow")
	}
	if second.allowsGrowth(bytes) {
		t.Error("both groups may take two thirds of the memory")
	}
}
