package flow

import (
	"context"
	"math"
	"testing"
	"testing/synctest"
	"time"
)

// clock is a clock that the test moves.
type clock struct{ at time.Duration }

func (c *clock) now() time.Duration { return c.at }

// A tenant gets its burst and then its rate. A larger batch passes with a limited overdraft.
func TestQuotaRates(t *testing.T) {
	c := &clock{at: time.Hour}
	q := NewQuota(Volume{Records: 10}, time.Second, c.now)
	got := 0
	for range 100 {
		if q.ChargeOrDelay(Core{}, Volume{Records: 1}) <= 0 {
			got++
		}
	}
	if got != 10 {
		t.Errorf("%d records at once, want the burst of 10", got)
	}
	for range 100 {
		c.at += 50 * time.Millisecond
		if q.ChargeOrDelay(Core{}, Volume{Records: 1}) <= 0 {
			got++
		}
	}
	if got != 60 {
		t.Errorf("%d records in 5 s, want 10 and 50", got)
	}
	c.at += time.Minute
	if delay := q.ChargeOrDelay(Core{}, Volume{Records: 1_000_000}); delay > 0 {
		t.Errorf("a large batch waits for %v", delay)
	}
	if delay := q.ChargeOrDelay(Core{}, Volume{Records: 1}); (delay - maxOverdraft).Abs() > time.Millisecond {
		t.Errorf("after a large batch nothing goes through for %v, want %v", delay, maxOverdraft)
	}
	c.at += maxOverdraft + time.Millisecond
	if delay := q.ChargeOrDelay(Core{}, Volume{Records: 1}); delay > 0 {
		t.Errorf("after the overdraft it waits for %v", delay)
	}
}

// Waiters are admitted in order as the quota refills, and all at once when the quota is retired.
func TestQuotaWaitsInOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		q := NewQuota(Volume{Bytes: 1000}, time.Millisecond, func() time.Duration { return time.Since(began) })
		owed := Volume{Bytes: 20} // 20 ms
		if !q.TryCharge(Core{}, owed) {
			t.Error("a full bucket rejected a payment")
		}
		waiting := func(want int32) {
			t.Helper()
			synctest.Wait()
			if n := q.queue.waiterCount.Load(); n != want {
				t.Fatalf("%d wait, want %d", n, want)
			}
		}
		order := make(chan int, 3)
		pay := func(i int, ctx context.Context, stop chan struct{}) {
			go func() {
				q.Charge(ctx, stop, owed)
				order <- i
			}()
			synctest.Wait()
		}
		next := func(want int) {
			t.Helper()
			if got := <-order; got != want {
				t.Fatalf("%d goes on, want %d", got, want)
			}
		}
		for i := range 3 {
			pay(i, t.Context(), nil)
		}
		waiting(3)
		if q.TryCharge(Core{}, Volume{}) {
			t.Error("a latecomer overtook those who wait")
		}
		for i := range 3 {
			next(i)
			want := time.Duration(20*(i+1)-1) * time.Millisecond // the burst is 1 ms
			if at := time.Since(began).Round(time.Millisecond); at != want {
				t.Errorf("%d goes on after %v", i, at)
			}
			waiting(int32(2 - i))
		}
		ctx, cancel := context.WithCancel(t.Context())
		stop := make(chan struct{})
		pay(0, ctx, nil)
		pay(1, t.Context(), stop)
		pay(2, t.Context(), nil)
		cancel()
		next(0)
		close(stop)
		next(1)
		waiting(1)
		if delay := q.ChargeOrDelay(Core{}, Volume{}); delay <= 50*time.Millisecond {
			t.Errorf("empty for %v: those who left did not pay", delay)
		}
		q.Retire()
		next(2)
		waiting(0)
		q.Charge(t.Context(), nil, owed) // would block forever if the quota were not retired
	})
}

// An admitted waiter is no longer counted, even while other waiters are still being admitted.
func TestQuotaUncountsAdmittedWaiters(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const n = 1000
		q := NewQuota(Volume{Records: 1}, time.Millisecond, func() time.Duration { return 0 })
		q.ChargeOrDelay(Core{}, Volume{Records: 1})
		for range n {
			go func() {
				q.Charge(t.Context(), nil, Volume{Records: 1})
				if waiting := q.queue.waiterCount.Load(); waiting >= n {
					t.Errorf("one of %d goes on, and %d wait", n, waiting)
				}
			}()
		}
		synctest.Wait()
		if waiting := q.queue.waiterCount.Load(); waiting != n {
			t.Errorf("%d of %d wait", waiting, n)
		}
		q.Retire()
		synctest.Wait()
	})
}

// Three brokers that share a rate admit about that rate in total, however the load is distributed.
func TestSharesAddUp(t *testing.T) {
	for busy := 1; busy <= 3; busy++ {
		now, all := time.Hour, int64(0)
		var quotas [3]*Quota
		for i := range quotas {
			quotas[i] = NewQuota(Volume{Records: 300}, time.Second, func() time.Duration { return now })
		}
		for range 20 {
			for range 1000 {
				now += time.Millisecond
				for _, q := range quotas[:busy] {
					q.ChargeOrDelay(Core{}, Volume{Records: 1})
				}
			}
			all = 0
			for _, q := range quotas {
				q.SampleUsage()
				all += q.UsedLastSecond().Records
			}
			for _, q := range quotas {
				q.UpdateLocalShare(Volume{Records: all - q.UsedLastSecond().Records}, 3)
			}
		}
		if all < 270 || all > 306 {
			t.Errorf("%d brokers take %d of 300 records a second", busy, all)
		}
	}
}

func TestChargeInFullKeepsTheWholeDebt(t *testing.T) {
	q := NewQuota(Volume{Bytes: 1000, Records: 10}, time.Second, new(clock).now)
	for _, step := range []struct {
		volume            Volume
		delay, largeDelay time.Duration
		allowedBytes      int64
	}{
		{Volume{Bytes: 500}, 0, 0, math.MaxInt64},
		{Volume{Bytes: 101_000}, 5500 * time.Millisecond, 100 * time.Second, 6000},
		{Volume{Bytes: 5500}, 11 * time.Second, 100 * time.Second, 6000},
		{Volume{Records: 2010}, 11 * time.Second, 200 * time.Second, 6000},
		{Volume{Bytes: 1 << 60}, 17 * time.Second, maxLargeBatchDebt, 6000},
		{Volume{Bytes: 6000}, 23 * time.Second, maxLargeBatchDebt, 6000},
		{Volume{Bytes: 6000}, 29 * time.Second, maxLargeBatchDebt, 0},
		{Volume{Bytes: 6000}, maxSharedDebt, maxLargeBatchDebt, 0},
	} {
		delay := q.ChargeInFull(Core{}, step.volume).Round(time.Millisecond)
		if delay != step.delay || q.LargeBatchDelay() != step.largeDelay || q.Allowance().Bytes != step.allowedBytes {
			t.Errorf("got the delays %v and %v and the allowance %+v, want %+v",
				delay, q.LargeBatchDelay(), q.Allowance(), step)
		}
	}
}
