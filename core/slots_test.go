package core

import (
	"math/rand/v2"
	"runtime"
	"testing"
)

// A testWaiter embeds a Waiter as a publish does.
type testWaiter struct {
	SlotWaiter
	onAdmit func(l *Loop, e *testWaiter)
	number  int
}

func (e *testWaiter) OnAdmit(l *Loop) { e.onAdmit(l, e) }

func newTestWaiter(tenant uint64, bytes, number int, f func(l *Loop, e *testWaiter)) *testWaiter {
	e := &testWaiter{SlotWaiter: SlotWaiter{Tenant: tenant, Bytes: bytes}, onAdmit: f, number: number}
	e.Handler = e
	return e
}

// bareLoop returns a loop that is not running, for tests of loop-owned types.
func bareLoop(t testing.TB) *Loop {
	return newGroup(t, Config{Cores: 1}).Loop(0)
}

func checkStats(t *testing.T, s *Slots, want SlotStats) {
	t.Helper()
	got := s.Stats()
	got.TotalReleased = want.TotalReleased // TestFreed
	if got != want {
		t.Fatalf("stats %+v, want %+v", got, want)
	}
}

// Releasing k slots admits exactly the k oldest waiters.
func TestReleaseAdmitsExactly(t *testing.T) {
	l, s := bareLoop(t), NewSlots(10)
	var admitted []int
	note := func(_ *Loop, e *testWaiter) { admitted = append(admitted, e.number) }
	for i := range 30 {
		if got := s.Acquire(l, &newTestWaiter(7, 100, i, note).SlotWaiter); got != (i < 10) {
			t.Fatalf("arrival %d: slot %v", i, got)
		}
	}
	next := 10
	for _, k := range []int{1, 4, 0, 10, 3} {
		admitted = admitted[:0]
		s.Release(l, k)
		if len(admitted) != k {
			t.Fatalf("%d freed, %d admitted", k, len(admitted))
		}
		for _, n := range admitted {
			if n != next {
				t.Fatalf("admitted %d, want %d", n, next)
			}
			next++
		}
	}
	// Two waiters are left: eight of ten freed slots stay free.
	admitted = admitted[:0]
	s.Release(l, 10)
	if len(admitted) != 2 {
		t.Fatalf("%d admitted, want 2", len(admitted))
	}
	checkStats(t, s, SlotStats{Size: 10, InUse: 2, AdmittedWaiters: 20, ReleasedToWaiters: 20})
	if !s.Acquire(l, &newTestWaiter(7, 1, 0, note).SlotWaiter) {
		t.Error("no slot although eight are free")
	}
}

// While two tenants wait, their admitted bytes differ by at most one quantum plus the largest frame,
// whatever their frame sizes and however many publishers each has.
func TestTenantsShareByBytes(t *testing.T) {
	for _, c := range []struct {
		name       string
		a, b       int // largest frame
		alone      int // admissions of tenant 1 before tenant 2 comes
		publishers [2]int
	}{
		{"same sizes", 256, 256, 0, [2]int{63, 1}},
		{"small and large", 256, 60 << 10, 0, [2]int{63, 1}},
		{"larger than a quantum", 300 << 10, 1 << 10, 0, [2]int{4, 4}},
		{"the second comes late", 50 << 10, 50 << 10, 37, [2]int{63, 1}},
	} {
		t.Run(c.name, func(t *testing.T) {
			rnd := rand.New(rand.NewPCG(3, 4))
			l, s := bareLoop(t), NewSlots(8)
			var bytes [2]int
			largest := max(c.a, c.b)
			sizeOf := func(tenant uint64) int { return 1 + rnd.IntN([2]int{c.a, c.b}[tenant-1]) }
			counting := false
			var arrive func(tenant uint64)
			admit := func(l *Loop, e *testWaiter) {
				if counting {
					bytes[e.Tenant-1] += e.Bytes
					if d := bytes[0] - bytes[1]; max(d, -d) > roundRobinQuantumBytes+largest {
						t.Fatalf("admitted %d and %d bytes: %d apart", bytes[0], bytes[1], d)
					}
				}
				// re-queue immediately, so that each tenant always has a waiter
				arrive(e.Tenant)
			}
			arrive = func(tenant uint64) {
				if s.Acquire(l, &newTestWaiter(tenant, sizeOf(tenant), 0, admit).SlotWaiter) {
					t.Fatal("a slot although others wait")
				}
			}
			for range 8 {
				s.Acquire(l, &newTestWaiter(9, 1, 0, nil).SlotWaiter)
			}
			for range c.publishers[0] {
				arrive(1)
			}
			for range c.alone {
				s.Release(l, 1)
			}
			for range c.publishers[1] {
				arrive(2)
			}
			counting = true
			for bytes[0] < 50*roundRobinQuantumBytes || bytes[1] < 50*roundRobinQuantumBytes {
				s.Release(l, 1+rnd.IntN(8))
			}
			if st := s.Stats(); st.AdmittedWaiters != st.ReleasedToWaiters || st.InUse != 8 {
				t.Errorf("stats %+v", st)
			}
		})
	}
}

// When a tenant returns, both tenants start without a deficit, so the limit checked by
// TestTenantsShareByBytes holds after every return.
func TestReturningTenantStartsWithoutDeficit(t *testing.T) {
	const largest = 60 << 10
	rnd := rand.New(rand.NewPCG(6, 7))
	l, s := bareLoop(t), NewSlots(1)
	var bytes [2]int
	var queued [2]map[*testWaiter]bool
	var arrive func(tenant uint64)
	admit := func(l *Loop, e *testWaiter) {
		delete(queued[e.Tenant], e)
		bytes[e.Tenant] += e.Bytes
		if d := bytes[0] - bytes[1]; len(queued[1]) > 0 && max(d, -d) > roundRobinQuantumBytes+largest {
			t.Fatalf("admitted %d and %d bytes: %d apart", bytes[0], bytes[1], d)
		}
		arrive(e.Tenant)
	}
	arrive = func(tenant uint64) {
		e := newTestWaiter(tenant, largest/2+rnd.IntN(largest/2), 0, admit)
		s.Acquire(l, &e.SlotWaiter)
		queued[tenant][e] = true
	}
	queued[0], queued[1] = map[*testWaiter]bool{}, map[*testWaiter]bool{}
	s.Acquire(l, &newTestWaiter(9, 1, 0, nil).SlotWaiter)
	arrive(0)
	arrive(0)
	for range 500 {
		for range rnd.IntN(3) {
			s.Release(l, 1)
		}
		bytes = [2]int{}
		arrive(1)
		arrive(1)
		for range 40 + rnd.IntN(40) {
			s.Release(l, 1)
		}
		for e := range queued[1] {
			s.Cancel(&e.SlotWaiter)
			delete(queued[1], e)
		}
	}
}

// A new waiter never overtakes queued waiters, whether they belong to its own tenant or to another
// tenant.
func TestArrivalsDoNotOvertake(t *testing.T) {
	l, s := bareLoop(t), NewSlots(1)
	var admitted []int
	note := func(_ *Loop, e *testWaiter) { admitted = append(admitted, e.number) }
	var second *testWaiter
	first := newTestWaiter(1, 10, 1, func(l *Loop, e *testWaiter) {
		admitted = append(admitted, e.number)
		// While the first waiter is being admitted, the slot is taken and the second waiter is
		// queued, so new waiters must queue too.
		if s.Acquire(l, &newTestWaiter(1, 10, 3, note).SlotWaiter) || s.Acquire(l, &newTestWaiter(2, 10, 4, note).SlotWaiter) {
			t.Error("a newcomer overtook a waiter")
		}
		if second.queue == nil {
			t.Error("second is not queued")
		}
	})
	second = newTestWaiter(1, 10, 2, note)
	s.Acquire(l, &newTestWaiter(1, 1, 0, nil).SlotWaiter)
	s.Acquire(l, &first.SlotWaiter)
	s.Acquire(l, &second.SlotWaiter)
	for range 4 {
		s.Release(l, 1)
	}
	want := []int{1, 2, 3, 4}
	for i := range want {
		if len(admitted) != 4 || admitted[i] != want[i] {
			t.Fatalf("admitted %v, want %v", admitted, want)
		}
	}
}

func TestCancelKeepsSlots(t *testing.T) {
	l, s := bareLoop(t), NewSlots(4)
	admitted := 0
	count := func(*Loop, *testWaiter) { admitted++ }
	for range 4 {
		s.Acquire(l, &newTestWaiter(1, 1, 0, nil).SlotWaiter)
	}
	waiters := make([]*testWaiter, 6)
	for i := range waiters {
		waiters[i] = newTestWaiter(uint64(i%2), 10, i, count)
		s.Acquire(l, &waiters[i].SlotWaiter)
	}
	if !s.Cancel(&waiters[0].SlotWaiter) || !s.Cancel(&waiters[3].SlotWaiter) || s.Cancel(&waiters[3].SlotWaiter) {
		t.Fatal("a queued waiter cancels once")
	}
	// An admitted waiter cancels the waiter for which the next slot is reserved. The slot goes to
	// the last waiter.
	waiters[1].onAdmit = func(*Loop, *testWaiter) {
		admitted++
		s.Cancel(&waiters[2].SlotWaiter)
		s.Cancel(&waiters[4].SlotWaiter)
	}
	waiters[2].onAdmit = func(*Loop, *testWaiter) {
		admitted++
		s.Cancel(&waiters[1].SlotWaiter)
		s.Cancel(&waiters[4].SlotWaiter)
	}
	s.Release(l, 3)
	if admitted != 2 {
		t.Fatalf("%d admitted, want 2", admitted)
	}
	checkStats(t, s, SlotStats{Size: 4, InUse: 3, AdmittedWaiters: 2, ReleasedToWaiters: 2})
	if s.Cancel(&waiters[5].SlotWaiter) {
		t.Error("an admitted waiter cancelled")
	}
	s.Release(l, 3)
	checkStats(t, s, SlotStats{Size: 4, AdmittedWaiters: 2, ReleasedToWaiters: 2})
}

// 100,000 waiters that release their slot during OnAdmit are admitted iteratively, not recursively.
func TestImmediateCompletionsDoNotRecurse(t *testing.T) {
	l, s := bareLoop(t), NewSlots(3)
	const total = 100_000
	for range 3 {
		s.Acquire(l, &newTestWaiter(1, 1, 0, nil).SlotWaiter)
	}
	admitted, deepest := 0, 0
	pcs := make([]uintptr, 64)
	finish := func(l *Loop, e *testWaiter) {
		admitted++
		deepest = max(deepest, runtime.Callers(0, pcs))
		s.Release(l, 1)
	}
	for i := range total {
		s.Acquire(l, &newTestWaiter(uint64(i%10), i%1000, i, finish).SlotWaiter)
	}
	s.Release(l, 1)
	if admitted != total || deepest >= 40 {
		t.Errorf("%d of %d admitted, %d frames deep", admitted, total, deepest)
	}
	checkStats(t, s, SlotStats{Size: 3, InUse: 2, AdmittedWaiters: total, ReleasedToWaiters: total})
}

// A free slot that is not reserved can be acquired while other waiters are being admitted.
func TestFreeSlotWhileAdmitting(t *testing.T) {
	l, s := bareLoop(t), NewSlots(3)
	for range 3 {
		s.Acquire(l, &newTestWaiter(1, 1, 0, nil).SlotWaiter)
	}
	admitted := 0
	last := newTestWaiter(1, 1, 2, func(*Loop, *testWaiter) { admitted++ })
	sameTenant := newTestWaiter(1, 1, 3, func(*Loop, *testWaiter) { admitted++ })
	first := newTestWaiter(1, 1, 1, func(l *Loop, _ *testWaiter) {
		admitted++
		if !s.Acquire(l, &newTestWaiter(2, 1, 4, nil).SlotWaiter) {
			t.Error("the third slot is free")
		}
		if s.Acquire(l, &sameTenant.SlotWaiter) {
			t.Error("overtook its own tenant")
		}
	})
	s.Acquire(l, &first.SlotWaiter)
	s.Acquire(l, &last.SlotWaiter)
	s.Release(l, 3)
	if admitted != 2 {
		t.Errorf("%d admitted, want 2: the third slot was taken", admitted)
	}
	s.Release(l, 1)
	if admitted != 3 {
		t.Errorf("%d admitted, want 3", admitted)
	}
	checkStats(t, s, SlotStats{Size: 3, InUse: 3, AdmittedWaiters: 3, ReleasedToWaiters: 3})
}

// The counters stay consistent under random arrivals, releases, cancellations and re-entrant calls.
func TestSlotCountersStayConsistent(t *testing.T) {
	for seed := range uint64(20) {
		rnd := rand.New(rand.NewPCG(seed, 5))
		l, s := bareLoop(t), NewSlots(1+rnd.IntN(6))
		held, arrived, canceled, admissions, direct := 0, 0, 0, 0, 0
		var queued []*testWaiter
		lastOf := map[uint64]int{}
		var step func(depth int)
		admit := func(_ *Loop, e *testWaiter) {
			admissions++
			held++
			if e.number < lastOf[e.Tenant] {
				t.Fatalf("tenant %d: %d admitted after %d", e.Tenant, e.number, lastOf[e.Tenant])
			}
			lastOf[e.Tenant] = e.number
			step(1)
		}
		step = func(depth int) {
			switch rnd.IntN(4) {
			case 0, 1:
				arrived++
				e := newTestWaiter(uint64(rnd.IntN(4)), rnd.IntN(100<<10), arrived, admit)
				if s.Acquire(l, &e.SlotWaiter) {
					direct++
					held++
					if e.number < lastOf[e.Tenant] {
						t.Fatal("overtook its tenant")
					}
					lastOf[e.Tenant] = e.number
				} else {
					queued = append(queued, e)
				}
			case 2:
				if held > 0 {
					k := 1 + rnd.IntN(held)
					held -= k
					s.Release(l, k)
				}
			case 3:
				if len(queued) > 0 {
					if s.Cancel(&queued[rnd.IntN(len(queued))].SlotWaiter) {
						canceled++
					}
				}
			}
			st := s.Stats()
			if depth == 0 {
				if st.InUse != held || st.Waiting != arrived-direct-admissions-canceled {
					t.Fatalf("stats %+v, held %d", st, held)
				}
				if st.Waiting > 0 && st.InUse < st.Size {
					t.Fatalf("waiters beside free slots: %+v", st)
				}
				if st.AdmittedWaiters != st.ReleasedToWaiters || int(st.AdmittedWaiters) != admissions {
					t.Fatalf("admissions per freed slot: %+v, %d admitted", st, admissions)
				}
			}
		}
		for range 5000 {
			step(0)
		}
		if admissions == 0 || canceled == 0 || direct == 0 {
			t.Fatalf("seed %d: %d admissions, %d canceled, %d direct", seed, admissions, canceled, direct)
		}
	}
}

// TryAcquire succeeds exactly when Acquire would not queue, and has no effect otherwise.
func TestTryAcquire(t *testing.T) {
	l, s := bareLoop(t), NewSlots(2)
	if !s.TryAcquire(l, 1) || !s.TryAcquire(l, 2) || s.TryAcquire(l, 1) {
		t.Fatal("there are two slots")
	}
	admitted := false
	w := newTestWaiter(1, 1, 0, func(l *Loop, _ *testWaiter) {
		admitted = true
		if s.TryAcquire(l, 2) {
			t.Error("a slot that the waiter got")
		}
	})
	s.Acquire(l, &w.SlotWaiter)
	s.Release(l, 1)
	if !admitted {
		t.Fatal("the waiter was not admitted")
	}
	s.Release(l, 2)
	checkStats(t, s, SlotStats{Size: 2, AdmittedWaiters: 1, ReleasedToWaiters: 1})
}

// Freed counts every released slot, which shows the watchdog that the queue makes progress.
func TestFreed(t *testing.T) {
	l, s := bareLoop(t), NewSlots(2)
	w := newTestWaiter(1, 1, 0, func(l *Loop, _ *testWaiter) { s.Release(l, 1) })
	s.TryAcquire(l, 1)
	s.TryAcquire(l, 1)
	s.Acquire(l, &w.SlotWaiter)
	// the first release admits the waiter, which releases its slot immediately
	for i, want := range []uint64{2, 3} {
		if s.Release(l, 1); s.Stats().TotalReleased != want {
			t.Errorf("after %d: %d freed, want %d", i+1, s.Stats().TotalReleased, want)
		}
	}
}

func TestSlotsPanicOnMisuse(t *testing.T) {
	l, s := bareLoop(t), NewSlots(1)
	mustPanic(t, func() { NewSlots(0) })
	mustPanic(t, func() { s.Release(l, 1) })
	s.Acquire(l, &SlotWaiter{})
	mustPanic(t, func() { s.Acquire(l, &SlotWaiter{}) }) // must queue, but has no handler
	mustPanic(t, func() { s.Release(l, -1) })
	e := newTestWaiter(1, 1, 1, nil)
	s.Acquire(l, &e.SlotWaiter)
	mustPanic(t, func() { s.Acquire(l, &e.SlotWaiter) })
}

func TestSlotsAllocs(t *testing.T) {
	if raceEnabled {
		t.Skip("allocations are counted without the race detector")
	}
	l, s := bareLoop(t), NewSlots(2)
	ignore := func(*Loop, *testWaiter) {}
	var es [4]*testWaiter
	for i := range es {
		es[i] = newTestWaiter(uint64(i), 10, i, ignore)
	}
	if n := testing.AllocsPerRun(1000, func() {
		for _, e := range es {
			s.Acquire(l, &e.SlotWaiter)
		}
		s.Release(l, 2)
		s.Release(l, 2)
	}); n != 0 {
		t.Errorf("%v allocations per four acquisitions and releases", n)
	}
}
