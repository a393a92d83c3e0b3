package worker

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/internal/shard"
	"felix/core"
)

// start runs w until the test ends or calls stop, and waits until w is idle.
func start(t *testing.T, w *Worker[string]) (stop func()) {
	ctx, stop := context.WithCancel(t.Context())
	go w.Run(ctx)
	synctest.Wait()
	return stop
}

// A journal records events from any goroutine.
type journal chan string

func newJournal() journal { return make(journal, 2*maxPosts) }

// expect waits until all goroutines are blocked, and checks the events since its previous call.
func (j journal) expect(t *testing.T, want ...string) {
	t.Helper()
	synctest.Wait()
	var got []string
	for len(j) > 0 {
		got = append(got, <-j)
	}
	if !slices.Equal(got, want) {
		t.Fatalf("got the events %q, want %q", got, want)
	}
}

// task returns a task that records its start, and then waits for a value from end or for the end of the worker.
func (j journal) task(name string, end <-chan struct{}) func(context.Context, func()) {
	return func(ctx context.Context, _ func()) {
		j <- name
		select {
		case <-end:
		case <-ctx.Done():
		}
	}
}

func TestLatestOffersAreExaminedOnceInTheOrderOfHosts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		events := newJournal()
		first, second := new(shard.Host), new(shard.Host)
		w := New([]*shard.Host{first, second}, func(shards []string) {
			for _, s := range shards {
				events <- s
			}
		})
		w.Offer(second, []string{"outdated"})
		w.Offer(second, []string{"c"})
		w.Offer(first, []string{"a", "b"})
		start(t, w)
		events.expect(t, "a", "b", "c")
		w.Offer(second, []string{"d"})
		events.expect(t, "d")
	})
}

func TestTenantsTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		events, end := newJournal(), make(chan struct{})
		w := New[string](nil, nil)
		pool := w.NewPool(1)
		pool.Enqueue("a", events.task("a1", end))
		pool.Enqueue("a", events.task("a2", end))
		pool.Enqueue("b", events.task("b1", end))
		start(t, w)
		for _, name := range []string{"a1", "b1", "a2"} {
			events.expect(t, name)
			end <- struct{}{}
		}
	})
}

func TestGoroutineOfRunCanFillAllPools(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		events := newJournal()
		w := New[string](nil, nil)
		pools := []*Pool{w.NewPool(2), w.NewPool(1)}
		start(t, w)
		w.Post(func() {
			for _, pool := range slices.Repeat(pools, 5) {
				pool.Enqueue("a", events.task("started", nil))
			}
		})
		events.expect(t, "started", "started", "started")
	})
}

func TestEarlyReleaseFreesOneSlot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		events, end := newJournal(), make(chan struct{})
		w := New[string](nil, nil)
		pool := w.NewPool(1)
		pool.Enqueue("a", func(_ context.Context, release func()) {
			release()
			release()
			<-end
		})
		pool.Enqueue("a", events.task("second", nil))
		pool.Enqueue("a", events.task("third", nil))
		start(t, w)
		events.expect(t, "second")
		close(end)
		events.expect(t)
	})
}

func TestRunWaitsOnlyForRunningTasks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		events, end := newJournal(), make(chan struct{})
		w := New[string](nil, nil)
		pool := w.NewPool(1)
		pool.Enqueue("a", func(ctx context.Context, _ func()) {
			<-ctx.Done()
			events <- "canceled"
			<-end
		})
		pool.Enqueue("a", events.task("waiting", nil))
		stop := start(t, w)
		go func() {
			<-w.Stopped()
			events <- "stopped"
		}()
		stop()
		events.expect(t, "canceled")
		close(end)
		events.expect(t, "stopped")
	})
}

func TestCallRunsItsFunctionOnlyIfItSucceeds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		events, end := newJournal(), make(chan struct{})
		w := New[string](nil, nil)
		call := func(name string, want error) {
			t.Helper()
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			err := w.Call(ctx, func() {
				events <- name
				<-end
			})
			if !errors.Is(err, want) {
				t.Errorf("call of the %s worker: got %v, want %v", name, err, want)
			}
		}
		stop := start(t, w)
		call("idle", nil)
		call("busy", context.DeadlineExceeded)
		close(end)
		events.expect(t, "idle")
		stop()
		<-w.Stopped()
		call("stopped", core.ErrClosed)
		events.expect(t)
	})
}

func TestPostDiscardsFunctionsBeyondTheLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		events := newJournal()
		w := New[string](nil, nil)
		for range maxPosts + 1 {
			w.Post(func() { events <- "posted" })
		}
		start(t, w)
		events.expect(t, slices.Repeat([]string{"posted"}, maxPosts)...)
	})
}

func TestTimerIsNotPostponedAndCanSetItself(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		events, began := newJournal(), time.Now()
		record := func() { events <- time.Since(began).String() }
		w := New[string](nil, nil)
		w.Post(func() {
			w.SetTimer(time.Second, func() {
				record()
				w.SetTimer(2*time.Second, record)
			})
			w.SetTimer(time.Minute, record)
		})
		start(t, w)
		<-time.After(time.Hour)
		events.expect(t, "1s", "3s")
	})
}
