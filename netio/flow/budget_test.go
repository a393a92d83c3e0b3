package flow

import (
	"context"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
)

func TestBudgetIsKeptInOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := NewBudget(100)
		if !b.TryReserve(60) || b.TryReserve(50) || !b.TryReserve(40) {
			t.Fatal("100 bytes are 60 and 40, not 60 and 50")
		}
		order := make(chan int, 2)
		go func() {
			b.Reserve(t.Context(), 90)
			order <- 1
		}()
		synctest.Wait()
		go func() {
			b.Reserve(t.Context(), 10)
			order <- 2
		}()
		synctest.Wait()
		if b.TryReserve(1) {
			t.Error("a latecomer overtook those who wait")
		}
		b.Release(40) // 60 are reserved; the second waiter would fit but must not overtake
		synctest.Wait()
		if len(order) != 0 {
			t.Error("the second waiter overtook the first")
		}
		b.Release(60)
		if first, second := <-order, <-order; first+second != 3 {
			t.Errorf("admitted %d and %d", first, second)
		}
		b.Release(100)
		if b.Held() != 0 || b.WaiterCount() != 0 {
			t.Errorf("%d bytes held, %d wait", b.Held(), b.WaiterCount())
		}
	})
}

// An admitted waiter is no longer counted, even while other waiters are still being admitted.
func TestBudgetUncountsAdmittedWaiters(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const n = 1000
		b := NewBudget(n)
		b.TryReserve(n)
		var wait sync.WaitGroup
		for range n {
			wait.Go(func() {
				b.Reserve(t.Context(), 1)
				if waiting := b.WaiterCount(); waiting >= n {
					t.Errorf("one of %d goes on, and %d wait", n, waiting)
				}
			})
		}
		synctest.Wait()
		if b.WaiterCount() != n {
			t.Fatalf("%d wait, want %d", b.WaiterCount(), n)
		}
		b.Release(n)
		wait.Wait()
	})
}

func TestBudgetLargestRequestPassesAlone(t *testing.T) {
	b := NewBudget(100)
	if !b.TryReserve(150) {
		t.Fatal("a request above the budget does not pass an empty one")
	}
	if b.TryReserve(1) {
		t.Error("another one fits beside it")
	}
	b.Release(150)
}

func TestBudgetCanceledWaiterHoldsNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := NewBudget(10)
		b.TryReserve(10)
		ctx, cancel := context.WithCancel(t.Context())
		failed, granted := make(chan error), make(chan error)
		go func() { failed <- b.Reserve(ctx, 10) }()
		synctest.Wait()
		if b.WaiterCount() != 1 {
			t.Fatalf("%d wait, want %d", b.WaiterCount(), 1)
		}
		go func() { granted <- b.Reserve(t.Context(), 4) }()
		synctest.Wait()
		if b.WaiterCount() != 2 {
			t.Fatalf("%d wait, want %d", b.WaiterCount(), 2)
		}
		b.Release(5) // not enough for the first; when it leaves, enough for the second
		cancel()
		if err := <-failed; err == nil {
			t.Error("canceled reserve returned nil")
		}
		if err := <-granted; err != nil {
			t.Error(err)
		}
		if got := b.Held(); got != 9 {
			t.Errorf("%d bytes held, want 9", got)
		}
	})
}

func TestBudgetBalances(t *testing.T) {
	b := NewBudget(1000)
	var wait sync.WaitGroup
	for i := range 8 {
		wait.Go(func() {
			r := rand.New(rand.NewPCG(1, uint64(i)))
			for range 2000 {
				ctx, cancel := context.WithCancel(t.Context())
				n := int64(r.IntN(600) + 1)
				if r.IntN(4) == 0 {
					go cancel()
				}
				if b.Reserve(ctx, n) == nil {
					if held := b.Held(); held > 1000 {
						t.Errorf("%d bytes held", held)
					}
					b.Release(n)
				}
				cancel()
			}
		})
	}
	wait.Wait()
	if b.Held() != 0 || b.WaiterCount() != 0 {
		t.Errorf("%d bytes held, %d wait", b.Held(), b.WaiterCount())
	}
}
