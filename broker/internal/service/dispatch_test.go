package service

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/netio/flow"
	"felix/wal/record"
)

// A callback records one call of a Handler.
type callback struct {
	request int
	core    core.ID
	timeout error // nil for OnComplete
}

// A recorder is a Handler that sends its calls to a channel.
type recorder struct {
	request int
	calls   chan callback
}

func (r recorder) OnComplete(l *core.Loop)           { r.calls <- callback{r.request, l.ID(), nil} }
func (r recorder) OnTimeout(l *core.Loop, err error) { r.calls <- callback{r.request, l.ID(), err} }

// wantCompletion fails unless the next call is OnComplete for the request, on the origin core.
func wantCompletion(t *testing.T, calls chan callback, request int) {
	t.Helper()
	if got, want := receive(t, calls), (callback{request: request}); got != want {
		t.Fatalf("got callback %+v, want %+v", got, want)
	}
}

// submit submits n publishes for s as one batch. It also returns the number of tasks that the
// dispatcher then has for other cores.
func (f *fixture) submit(s *shard.Shard, n int, acked bool) (publishes []Publish, calls chan callback, tasks int) {
	publishes, calls = make([]Publish, n), make(chan callback, 2*n)
	f.onOrigin(func(l *core.Loop, d *Dispatcher) {
		b := new(Batch)
		b.Begin(l, d, f.session)
		for i := range publishes {
			publishes[i].Append, publishes[i].WantsAck = oneRecord(s), acked
			b.Add(l, &publishes[i], recorder{i, calls})
		}
		b.End(l)
		tasks = d.unsentBatchCount
	})
	return publishes, calls, tasks
}

// stats returns the statistics once the origin core has published its current counters.
func (f *fixture) stats() Stats {
	f.onOrigin(func(l *core.Loop, d *Dispatcher) { d.Poll(l) })
	return f.service.Stats()
}

func TestPublishesCrossCoresInOneTaskAndCompleteInOrder(t *testing.T) {
	for owner, wantTasks := range []int{0, 1} {
		f := newFixture(t, Limits{})
		publishes, calls, tasks := f.submit(f.shards[owner], 10, true)
		if tasks != wantTasks {
			t.Errorf("owner %d: %d tasks for other cores, want %d", owner, tasks, wantTasks)
		}
		for i := range publishes {
			wantCompletion(t, calls, i)
			if p := &publishes[i]; p.Outcome != model.Appended || p.BaseOffset != publishes[0].BaseOffset+record.Offset(i) {
				t.Errorf("owner %d: publish %d has outcome %v and offset %d", owner, i, p.Outcome, p.BaseOffset)
			}
		}
		if stats := f.stats(); stats.Acked != 10 || stats.Records != 10 || stats.SlotsInUse != 0 {
			t.Errorf("owner %d: stats %+v", owner, stats)
		}
	}
}

func TestWaitingPublishesReceiveReleasedSlots(t *testing.T) {
	f := newFixture(t, Limits{Slots: 1})
	_, calls, _ := f.submit(f.shards[1], 3, true)
	for i := range 3 {
		wantCompletion(t, calls, i)
	}
	if stats := f.stats(); stats.Acked != 3 || stats.WaitersAdmitted != 2 {
		t.Errorf("stats %+v", stats)
	}
}

func TestPublishWithoutASlotIsRejectedOrShed(t *testing.T) {
	for _, acked := range []bool{true, false} {
		f := newFixture(t, Limits{Slots: 1, QueueWait: time.Millisecond, ShedUnacked: true})
		resume := f.stallRemoteCore()
		publishes, calls, _ := f.submit(f.shards[1], 3, acked)
		for i := 1; i < 3; i++ {
			wantCompletion(t, calls, i)
			wantKind(t, publishes[i].Err, KindQueueFull)
		}
		want := TenantStats{Tenant: "t1", QueueShed: 2}
		if acked {
			want = TenantStats{Tenant: "t1", QueueRejected: 2}
		}
		if stats := f.stats(); stats.SlotsWaiting != 0 || !slices.Equal(stats.Tenants, []TenantStats{want}) {
			t.Errorf("acked %v: stats %+v", acked, stats)
		}
		resume()
		wantCompletion(t, calls, 0)
	}
}

func TestTimedOutPublishKeepsItsSlotUntilTheShardResponds(t *testing.T) {
	f := newFixture(t, Limits{AckWait: time.Millisecond})
	resume := f.stallRemoteCore()
	publishes, calls, _ := f.submit(f.shards[1], 1, true)
	wantKind(t, receive(t, calls).timeout, KindTimeout)
	if stats := f.stats(); stats.SlotsInUse != 1 || stats.Rejected != 1 {
		t.Errorf("after the timeout: stats %+v", stats)
	}
	resume()
	wantCompletion(t, calls, 0)
	if p := &publishes[0]; !p.TimedOut() || p.Outcome != model.Appended {
		t.Errorf("timed out: %v, outcome %v", p.TimedOut(), p.Outcome)
	}
	if stats := f.stats(); stats.SlotsInUse != 0 || stats.Rejected != 1 || stats.Acked != 0 {
		t.Errorf("after the completion: stats %+v", stats)
	}
}

func TestOperationsTimeOutAndThenComplete(t *testing.T) {
	for name, submit := range map[string]func(*core.Loop, *Dispatcher, *shard.Shard, Handler){
		"cache": func(l *core.Loop, d *Dispatcher, s *shard.Shard, h Handler) {
			request := cache.Request{Shard: s, Op: cache.GetValue, Key: []byte("k")}
			d.SubmitCache(l, &CacheOperation{Request: request}, h)
		},
		"group": func(l *core.Loop, d *Dispatcher, s *shard.Shard, h Handler) {
			request := queue.Admin{Group: "g", Op: queue.Describe}
			d.SubmitGroup(l, &GroupOperation{Request: &request, Shard: s}, h)
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t, Limits{AckWait: time.Millisecond})
			resume := f.stallRemoteCore()
			calls := make(chan callback, 2)
			f.onOrigin(func(l *core.Loop, d *Dispatcher) { submit(l, d, f.shards[1], recorder{0, calls}) })
			wantKind(t, receive(t, calls).timeout, KindTimeout)
			resume()
			wantCompletion(t, calls, 0)
		})
	}
}

func TestCancelPollCompletesAWaitingPoll(t *testing.T) {
	f := newFixture(t, Limits{})
	for _, s := range f.shards {
		calls := make(chan callback, 2)
		request := queue.Poll{Group: "g", MaxRecords: 1, Wait: true}
		poll := &GroupOperation{Request: &request, Shard: s}
		f.onOrigin(func(l *core.Loop, d *Dispatcher) {
			d.SubmitGroup(l, poll, recorder{0, calls})
			if d.inFlightOperations.links.Front() != nil {
				t.Error("the poll has a timeout")
			}
			d.CancelPoll(l, poll)
		})
		wantCompletion(t, calls, 0)
		if request.Outcome != model.Succeeded || len(request.Claims) != 0 {
			t.Errorf("outcome %v with claims %v", request.Outcome, request.Claims)
		}
	}
}

func TestOperationIsReusedOnlyAfterItsCompletion(t *testing.T) {
	f := newFixture(t, Limits{})
	calls := make(chan callback, 2)
	g := &GroupOperation{Request: &queue.Admin{Group: "g", Op: queue.Describe},
		Shard: f.shards[0]}
	wantPanic := func(misuse string, use func()) {
		defer func() {
			if recover() == nil {
				t.Errorf("%s did not panic", misuse)
			}
		}()
		use()
	}
	for request := range 2 {
		f.onOrigin(func(l *core.Loop, d *Dispatcher) {
			submit := func() { d.SubmitGroupDeferred(l, g, recorder{request, calls}) }
			submit()
			wantPanic("submitting an operation in flight", submit)
		})
		wantCompletion(t, calls, request)
	}
	f.onOrigin(func(l *core.Loop, _ *Dispatcher) {
		wantPanic("a second response", func() { g.OnGroupResponse(l, g.Request) })
	})
}

// The caller may overwrite a poll as soon as it has completed, so the shard's core must be done with it.
func TestPollCompletesOnlyAfterItsCancellationHasReturned(t *testing.T) {
	f := newFixture(t, Limits{})
	calls := make(chan callback, 2)
	// The watch fails at once, because its group does not exist.
	request := queue.Watch{Group: "g", MustExist: true, Wait: true}
	watch := &GroupOperation{Request: &request, Shard: f.shards[1]}
	responded, stalled := make(chan struct{}), make(chan struct{})
	resume := sync.OnceFunc(func() { close(stalled) })
	t.Cleanup(resume)
	// viaShardCore runs task on the origin core, in order with the responses of the shard's core.
	viaShardCore := func(l *core.Loop, task core.Func) {
		l.Send(1, core.Func(func(l *core.Loop) { l.Send(0, task) }))
	}
	f.onOrigin(func(l *core.Loop, d *Dispatcher) {
		viaShardCore(l, func(l *core.Loop) {
			l.Send(1, core.Func(func(*core.Loop) { <-stalled }))
			d.CancelPoll(l, watch)
		})
		d.SubmitGroupDeferred(l, watch, recorder{0, calls})
		viaShardCore(l, func(*core.Loop) { close(responded) })
	})
	receive(t, responded)
	if len(calls) > 0 {
		t.Fatal("the watch has completed while its cancellation was in flight")
	}
	resume()
	wantCompletion(t, calls, 0)
	f.onOrigin(func(l *core.Loop, d *Dispatcher) {
		d.CancelPoll(l, watch)
		if watch.InFlight() {
			t.Error("the cancellation of a completed watch was sent to the shard")
		}
	})
}

func TestDeferredOperationOnTheSameCoreRunsInALaterTask(t *testing.T) {
	f := newFixture(t, Limits{})
	calls := make(chan callback, 1)
	g := &GroupOperation{Request: &queue.Admin{Group: "g", Op: queue.Describe},
		Shard: f.shards[0]}
	f.onOrigin(func(l *core.Loop, d *Dispatcher) {
		d.SubmitGroupDeferred(l, g, recorder{0, calls})
		if g.Request.Head().Done != nil {
			t.Error("the operation reached its shard during the call")
		}
	})
	wantCompletion(t, calls, 0)
}

func TestBlockingPublishIsValidatedAndChargedToTheQuota(t *testing.T) {
	f := newFixture(t, Limits{FrameBytes: 100})
	large := oneRecord(f.shards[1])
	large.Records = record.Append(nil, make([]byte, 100))
	_, err := f.service.Publish(t.Context(), &large)
	wantKind(t, err, KindInvalid)

	first, err := f.service.Publish(t.Context(), new(oneRecord(f.shards[1])))
	must(t, err)
	second, err := f.service.Publish(t.Context(), new(oneRecord(f.shards[1])))
	if err != nil || second != first+1 {
		t.Errorf("offsets %d and %d, error %v", first, second, err)
	}

	f.service.SetQuotas(QuotaConfig{Default: Quota{MsgsPerSec: 1}, Burst: time.Millisecond})
	must(t, f.session.Rates.ChargePublish(f.session.Core, 1, 1000))
	_, err = f.service.Publish(t.Context(), new(oneRecord(f.shards[1])))
	wantKind(t, err, KindQuotaExceeded)
}

func TestDoGroupsReturnsTheResponseOfEachShard(t *testing.T) {
	f := newFixture(t, Limits{})
	requests := []*queue.Admin{
		{Group: "g", Op: queue.Describe},
		{Group: "g", Op: queue.Seek,
			Start: record.Start{Kind: record.StartOffset, Offset: 1 << 60}},
	}
	must(t, f.service.DoGroups(t.Context(), f.shards[:], requests))
	must(t, GroupError(f.shards[0], "g", &requests[0].Status))
	wantKind(t, GroupError(f.shards[1], "g", &requests[1].Status), KindInvalid)
}

func TestBlockingPublishTimesOutWithoutACommit(t *testing.T) {
	f := newFixture(t, Limits{AckWait: time.Millisecond})
	f.commitsPaused.Store(true)
	defer f.commitsPaused.Store(false)
	_, err := f.service.Publish(t.Context(), new(oneRecord(f.shards[0])))
	wantKind(t, err, KindTimeout)
}

func TestFullStateMemoryRejectsGroupsWithAdvice(t *testing.T) {
	f := newFixture(t, Limits{})
	tenant := f.shards[0].Tenant()
	tenant.Memory.Add(flow.MemoryKeys, tenant.StateLimitBytes())
	_, err := f.service.Group(f.shards[0].Stream(), "g").Configure(t.Context(), nil, func(*queuestate.Config) {})
	wantKind(t, err, KindLimitExceeded)
	for _, want := range []string{"tenant t1 has used up its share of the 384 MiB", "raise memory_budget"} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q is missing in: %v", want, err)
		}
	}
}

func TestRejectedGroupChangeIsNotPartialIfOtherShardsAreUpToDate(t *testing.T) {
	f := newFixture(t, Limits{})
	group := f.service.Group(f.shards[0].Stream(), "g")
	_, err := group.Seek(t.Context(), Starts{0: {Kind: record.StartEarliest}}, true)
	must(t, err)
	tenant := f.shards[0].Tenant()
	tenant.Memory.Add(flow.MemoryKeys, tenant.StateLimitBytes())
	_, err = group.Configure(t.Context(), nil, func(*queuestate.Config) {})
	wantKind(t, err, KindLimitExceeded)
}

func TestInterruptedGroupChangeReportsItsProgress(t *testing.T) {
	f := newFixture(t, Limits{})
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	// update runs after the shards have been read and before they are changed.
	update := func(*queuestate.Config) {
		f.commitsPaused.Store(true)
		cancel()
	}
	defer f.commitsPaused.Store(false)
	_, err := f.service.Group(f.shards[0].Stream(), "g").Configure(ctx, nil, update)
	const want = "0 of 2 shards have the new settings, and possibly 2 more; then: context canceled"
	if !errors.As(err, new(*PartialError)) || err.Error() != want {
		t.Errorf("got %v, want %s", err, want)
	}
}
