package broker

import (
	"strings"
	"testing"

	"felix/netio/flow"
)

func TestMemoryBudget(t *testing.T) {
	if got, err := resolveMemoryBudget(0, 0, 0); err != nil || got < minMemoryBudget {
		t.Errorf("default: %d, %v", got, err)
	}
	if got, err := resolveMemoryBudget(1<<30, 64<<20, 256<<20); err != nil || got != 1<<30 {
		t.Errorf("1 GiB: %d, %v", got, err)
	}
	_, err := resolveMemoryBudget(128<<20, 65<<20, 0)
	if err == nil || !strings.Contains(err.Error(), "publish_inflight_bytes is 65 MiB, more than half of the memory budget of 128 MiB") {
		t.Errorf("more in flight than fits: %v", err)
	}
}

// Receive windows can grow even with the smallest memory budget.
func TestSmallestBudgetLeavesRoomForWindows(t *testing.T) {
	b := mustStart(t, Config{MemoryBudget: minMemoryBudget})
	ctx := testContext(t)
	if err := b.CreateStream(ctx, StreamConfig{Name: "orders", InMemory: true}); err != nil {
		t.Fatal(err)
	}
	c := mustDial(t, b)
	p, err := c.Publisher("orders")
	if err != nil {
		t.Fatal(err)
	}
	record := make([]byte, 64<<10)
	// initial window of a connection; the client has a connection to each core
	const first = 32 << 10
	for m := b.reporter.stats().Memory; m.Bytes[flow.MemoryWindows] <= 8*first; m = b.reporter.stats().Memory {
		if m.GrowthDenied > 0 {
			t.Fatalf("a window may not grow: %+v", m)
		}
		for range 64 {
			p.PublishAsync(ctx, record, nil)
		}
		if err := p.Flush(ctx); err != nil {
			t.Fatal(err)
		}
	}
	for _, c := range []struct{ budget, connection, want int64 }{
		{128 << 20, 0, 32 << 20}, {256 << 20, 0, 64 << 20}, {1 << 40, 0, 64 << 20}, {128 << 20, 48 << 20, 48 << 20},
	} {
		if got := defaultIngressBytes(c.budget, c.connection); got != c.want {
			t.Errorf("%s, %s a connection: %s for publishes, want %s", formatSize(c.budget), formatSize(c.connection), formatSize(got), formatSize(c.want))
		}
	}
}

func TestBrokerReportsItsEffectiveMemoryBudget(t *testing.T) {
	if got := mustStart(t, Config{Cores: 1, MemoryBudget: 256 << 20}).MemoryBudget(); got != 256<<20 {
		t.Errorf("a budget of 256 MiB is reported as %d bytes", got)
	}
	if got := mustStart(t, Config{Cores: 1}).MemoryBudget(); got < minMemoryBudget {
		t.Errorf("the default budget is reported as %d bytes", got)
	}
}

func TestCleanerMemoryFitsTheBudget(t *testing.T) {
	for budget, want := range map[int64]int64{minMemoryBudget: 16 << 20, 8 << 30: 64 << 20} {
		if got := defaultCleanerBytes(budget); got != want {
			t.Errorf("the default for a budget of %d is %d, want %d", budget, got, want)
		}
	}
	mustStart(t, Config{Cores: 1, MemoryBudget: minMemoryBudget})
	if _, err := resolveMemoryBudget(minMemoryBudget, 0, 33<<20); err == nil {
		t.Error("more than a quarter of the budget was accepted")
	}
}
