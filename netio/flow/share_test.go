package flow

import (
	"context"
	"math/rand/v2"
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
)

const testLimit = 32 << 20

func newTestBudget(hasTenants bool) *SharedBudget {
	return NewSharedBudget(SharedBudgetConfig{
		Limit: testLimit, Overdraft: true, Kind: MemoryRequests, HasTenants: func() bool { return hasTenants },
	})
}

// reserveInBackground returns a function that reports whether the reservation has succeeded.
func reserveInBackground(ctx context.Context, s *Share, n int64) (succeeded func() bool) {
	result := make(chan struct{}, 1)
	go func() {
		if s.Reserve(ctx, n) == nil {
			result <- struct{}{}
		}
	}()
	synctest.Wait()
	return func() bool {
		synctest.Wait()
		return len(result) > 0
	}
}

func TestGreedyHoldersGetTheirShare(t *testing.T) {
	for _, tt := range []struct {
		name                 string
		hasTenants           bool
		tenants, connections int
		want                 int64 // of 1200
	}{
		{"one connection", false, 1, 1, 600},
		{"many connections", false, 1, 1200, 1200},
		{"one connection of a tenant", true, 1, 1, 400},
		{"many connections of a tenant", true, 1, 1200, 600},
		{"three tenants", true, 3, 1200, 900},
	} {
		b := NewSharedBudget(SharedBudgetConfig{Limit: 1200, HasTenants: func() bool { return tt.hasTenants }})
		tenants := make([]Meter, tt.tenants)
		var shares []*Share
		for i := range tt.connections {
			shares = append(shares, b.NewShare(&tenants[i%tt.tenants], nil))
		}
		for i := range 2400 {
			shares[i%len(shares)].TryReserve(1)
		}
		if got := b.Held(); got != tt.want {
			t.Errorf("%s: %d are reserved, want %d", tt.name, got, tt.want)
		}
		runtime.KeepAlive(tenants)
	}
}

func TestWaiterOverItsShareBlocksNoOtherWaiter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, tenant := newTestBudget(true), new(Meter)
		greedy := b.NewShare(tenant, tenant)
		for greedy.TryReserve(1 << 20) {
		}
		admitted := reserveInBackground(t.Context(), greedy, 1<<20)
		if admitted() || greedy.TryReserve(1) {
			t.Fatal("a connection exceeded its share or overtook its own waiter")
		}
		if !b.NewShare(tenant, nil).TryReserve(1<<20) || !b.NewShare(new(Meter), nil).TryReserve(testLimit) {
			t.Error("another connection or tenant has to wait")
		}
		if got := tenant.Bytes(MemoryRequests); got != greedy.Held() {
			t.Errorf("the meter has %d bytes, want %d", got, greedy.Held())
		}
		if b.NewShare(new(Meter), nil).TryReserve(testLimit) {
			t.Error("a second large overdraft was granted")
		}
		greedy.Release(greedy.Held())
		if !admitted() {
			t.Error("the waiter was not admitted")
		}
	})
}

func TestCountWaitersWithinShareLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const shareLimit = 1 << 20
		b, tenant := newTestBudget(false), new(Meter)
		b.SetLimits(testLimit, shareLimit)
		atLimit := b.NewShare(tenant, nil)
		atLimit.ForceReserve(shareLimit)
		reserveInBackground(t.Context(), atLimit, 1)
		if got := b.CountWaitersWithinShareLimit(); got != 0 || b.WaiterCount() != 1 {
			t.Errorf("with a nearly empty budget, %d of %d waiters count, want 0 of 1", got, b.WaiterCount())
		}
		b.NewShare(tenant, nil).ForceReserve(2 * testLimit)
		withinLimit := b.NewShare(tenant, nil)
		withinLimit.ForceReserve(1)
		for b.NewShare(tenant, nil).TryReserve(shareLimit) { // takes the overdraft
		}
		reserveInBackground(t.Context(), withinLimit, shareLimit/2)
		if got := b.CountWaitersWithinShareLimit(); got != 1 || b.WaiterCount() != 2 {
			t.Errorf("with a full budget, %d of %d waiters count, want 1 of 2", got, b.WaiterCount())
		}
	})
}

func TestSlowTransfersEnd(t *testing.T) {
	const size = testLimit
	for _, tt := range []struct {
		name         string
		sameTenant   bool
		bytesPerTick int64
		wantTick     int // 0 means never
	}{
		{"stalled", false, 0, 7},
		{"trickling", false, size / 100, 12},
		{"fast", false, size / 10, 0},
		{"stalled within a tenant", true, 0, 42},
		{"trickling within a tenant", true, size / 1000, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			b, holderTenant, waiterTenant := newTestBudget(true), new(Meter), new(Meter)
			if tt.sameTenant {
				waiterTenant = holderTenant
			}
			holder := b.NewShare(holderTenant, holderTenant)
			holder.TryReserve(size)
			admitted := reserveInBackground(t.Context(), b.NewShare(waiterTenant, waiterTenant), size)
			var transfer Transfer
			transfer.Begin(size)
			endedAt := 0
			for tick := 1; tick < 100 && endedAt == 0; tick++ {
				if c := b.Tick(); c != nil && c.MustEnd(holder, &transfer, int64(tick)*tt.bytesPerTick) {
					endedAt = tick
				}
			}
			if endedAt != tt.wantTick {
				t.Errorf("%s: ended at tick %d, want %d", tt.name, endedAt, tt.wantTick)
			}
			if endedAt == 0 || tt.sameTenant {
				return
			}
			again := reserveInBackground(t.Context(), b.NewShare(holderTenant, nil), size)
			holder.Release(size)
			if !admitted() || again() {
				t.Errorf("%s: the tenant with a penalty was not served last", tt.name)
			}
		})
	}
}

func TestSenderThatWaitedGetsTimeToResume(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const waitedTicks = 100
		b := newTestBudget(false)
		b.config.PausesSenders = true
		first, second := b.NewShare(nil, nil), b.NewShare(nil, nil)
		first.TryReserve(testLimit)
		reserveInBackground(t.Context(), second, testLimit)
		for range waitedTicks {
			b.Tick()
		}
		first.Release(testLimit)
		reserveInBackground(t.Context(), first, testLimit)
		var transfer Transfer
		transfer.Begin(testLimit)
		ticks := 0
		for ; ticks < 2*waitedTicks; ticks++ {
			if c := b.Tick(); c != nil && c.MustEnd(second, &transfer, 0) {
				break
			}
		}
		if ticks < waitedTicks || ticks == 2*waitedTicks {
			t.Errorf("the transfer had %d ticks after a wait of %d", ticks, waitedTicks)
		}
	})
}

func TestReservationsOfAnySizeSucceedWithinTheLimit(t *testing.T) {
	for _, hasTenants := range []bool{false, true} {
		b, tenants := newTestBudget(hasTenants), make([]Meter, 3)
		var workers sync.WaitGroup
		for i := range 12 {
			s := b.NewShare(&tenants[i%3], &tenants[i%3])
			for range 2 {
				workers.Go(func() {
					for range 200 {
						n := int64(testLimit) >> rand.IntN(14)
						if err := s.Reserve(t.Context(), n); err != nil {
							t.Error(err)
						}
						if held := b.Held(); held > 2*testLimit+testLimit/oversizeDivisor {
							t.Errorf("%d bytes are reserved", held)
						}
						runtime.Gosched()
						s.Release(n / 2)
						s.Release(n - n/2)
					}
				})
			}
		}
		workers.Wait()
		if b.Held() != 0 || b.overdraft.Load() != 0 || b.WaiterCount() != 0 {
			t.Errorf("%d bytes, an overdraft of %d and %d waiters are left", b.Held(), b.overdraft.Load(), b.WaiterCount())
		}
	}
}
