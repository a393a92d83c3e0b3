package logread

import (
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"

	"felix/broker/internal/base/fair"
	"felix/broker/internal/base/quota"
	"felix/core"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func check[T comparable](t *testing.T, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("%s: got %v, want %v", what, got, want)
	}
}

func newScheduler(t *testing.T) *Scheduler {
	group, err := core.NewGroup(core.Config{Cores: 1, Now: func() time.Duration { return time.Second }})
	check(t, "create the loop", err, nil)
	group.Start()
	t.Cleanup(group.Close)
	return NewScheduler(Config{Loop: group.Loops()[0], Tenants: quota.NewTable(0)})
}

// newLog returns the log of a new shard, which can only take turns.
func newLog(s *Scheduler, tenant string) Log {
	return Log{Source: new(struct{ Source }), Scheduler: s, Tenant: s.cfg.Tenants.Tenant(tenant)}
}

func TestTenantsAndShardsTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		scheduler := newScheduler(t)
		// Leave one turn free, so that the reads below run one at a time.
		var releases []func()
		for i := range concurrency[Bulk].Slots {
			releases = append(releases, newLog(scheduler, fmt.Sprint(i)).Acquire(Bulk))
		}
		var order []string
		submit := func(name string, log Log, reads int) {
			for range reads {
				log.Submit(Bulk, func() { order = append(order, name) })
			}
		}
		submit("a1", newLog(scheduler, "a"), 1000)
		submit("a2", newLog(scheduler, "a"), 2)
		submit("b", newLog(scheduler, "b"), 3)
		releases[0]()
		synctest.Wait()
		check(t, "reads", len(order), 1005)
		check(t, "queues in the scheduler", len(scheduler.waiting), 0)
		check(t, "order", strings.Join(order[:8], " "), "a1 b a2 b a1 b a2 a1")
		hasOthers := slices.ContainsFunc(order[8:], func(s string) bool { return s != "a1" })
		check(t, "other reads after those", hasOthers, false)
	})
}

func TestBulkReadsDoNotOutrunTheLoop(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		scheduler := newScheduler(t)
		var reads atomic.Int64
		resume := make(chan struct{})
		_ = scheduler.cfg.Loop.PostOffCore(core.Func(func(*core.Loop) { <-resume }))
		for range 100 {
			scheduler.Submit(func() { reads.Add(1) })
		}
		synctest.Wait()
		check(t, "reads while the loop is busy", int(reads.Load()), concurrency[Bulk].SlotsPerOwner)
		close(resume)
		synctest.Wait()
		check(t, "reads", reads.Load(), 100)
	})
}

func TestClosingTheSchedulerUnblocksReaders(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		scheduler := newScheduler(t)
		log := newLog(scheduler, "a")
		var acquired atomic.Int64
		for range 20 {
			go func() {
				log.Acquire(Small)
				acquired.Add(1)
			}()
		}
		synctest.Wait()
		check(t, "running reads", int(acquired.Load()), concurrency[Small].SlotsPerOwner)
		log.Submit(Small, func() { t.Error("a waiting job ran after close") })
		scheduler.Close()
		synctest.Wait()
		check(t, "unblocked readers", acquired.Load(), 20)
	})
}

func TestLargeReadsTakeTurnsByTenant(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const fittingBytes = 768 << 10 // a SharedBudget keeps its last quarter for small reservations
		table, budget := quota.NewTable(0), NewBudget(1<<20)
		start := func(tenant string, bytes int64) chan func() {
			granted := make(chan func(), 1)
			go func() { granted <- budget.reserve(table.Tenant(tenant), bytes) }()
			synctest.Wait()
			return granted
		}
		runs := func(read chan func()) bool { return len(read) > 0 }
		release := func(read chan func()) {
			(<-read)()
			synctest.Wait()
		}
		first, second := start("a", 16<<20), start("a", 16<<20)
		check(t, "a read above the budget runs", runs(first), true)
		check(t, "a second read of the tenant runs", runs(second), false)
		check(t, "a read of another tenant runs", runs(start("b", 16<<20)), true)
		fitting := start("a", fittingBytes)
		check(t, "a read that fits runs", runs(fitting), true)
		third := start("c", fittingBytes)
		check(t, "a read of a third tenant runs at once", runs(third), false)
		release(first)
		check(t, "the third tenant has the next turn", runs(third) && !runs(second), true)
		release(third)
		check(t, "the waiting read runs", runs(second), true)

		last := start("c", fittingBytes)
		release(fitting)
		check(t, "a waiting read runs once it fits", runs(last), true)
		check(t, "its requests to exceed the budget", budget.overBudget.WaiterCount(fair.Owner{Name: "c"}), 0)
		release(last)
		check(t, "reserved bytes", budget.bytes.Held(), 0)
	})
}
