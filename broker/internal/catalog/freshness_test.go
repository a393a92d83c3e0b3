package catalog

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// A fakeQuorum is a catalog whose barriers take a millisecond, and fail while the quorum is down.
type fakeQuorum struct {
	isDown   atomic.Bool
	barriers atomic.Int32
}

func (q *fakeQuorum) Revision() uint64 { return 1 }

func (q *fakeQuorum) CatchUp(context.Context) error {
	q.barriers.Add(1)
	<-time.After(time.Millisecond)
	if q.isDown.Load() {
		return ErrNoQuorum
	}
	return nil
}

func TestFreshnessAfterAnAbsence(t *testing.T) {
	run := func(f *Freshness, d time.Duration, hearsLeader bool) {
		for range d / (contactTimeout / 3) {
			<-time.After(contactTimeout / 3)
			f.Tick()
			if hearsLeader {
				f.ObserveLeader(1)
			}
		}
	}
	for name, test := range map[string]struct {
		absence                            func(*Freshness)
		wantReturn, wantCheck, wantConfirm error
	}{
		"no absence": {func(f *Freshness) { run(f, time.Minute, true) }, nil, nil, ErrUnconfirmed},
		"partition":  {func(f *Freshness) { run(f, time.Minute, false) }, nil, ErrUnconfirmed, ErrUnconfirmed},
		"end of a partition": {func(f *Freshness) {
			run(f, time.Minute, false)
			f.ObserveLeader(1)
		}, ErrCatchingUp, ErrCatchingUp, ErrCatchingUp},
		"freeze": {func(*Freshness) { <-time.After(2 * time.Second) }, ErrCatchingUp, ErrCatchingUp, ErrCatchingUp},
		"freeze, then an old heartbeat": {func(f *Freshness) {
			<-time.After(2 * time.Second)
			f.Tick()
			f.ObserveLeader(1)
		}, ErrCatchingUp, ErrCatchingUp, ErrCatchingUp},
		"behind a peer": {func(f *Freshness) { f.ObservePeers(2, f.now()) }, nil, nil, ErrCatchingUp},
		"freeze, then a majority": {func(f *Freshness) {
			<-time.After(2 * time.Second)
			run(f, returnTimeout, false)
			f.ObservePeers(1, f.now())
		}, nil, ErrUnconfirmed, ErrUnconfirmed},
		"freeze, then old heartbeats of a majority": {func(f *Freshness) {
			<-time.After(2 * time.Second)
			f.Tick()
			f.ObservePeers(1, f.now())
		}, ErrCatchingUp, ErrCatchingUp, ErrCatchingUp},
		"freeze, then a majority that is ahead": {func(f *Freshness) {
			<-time.After(2 * time.Second)
			run(f, returnTimeout, false)
			f.ObservePeers(2, f.now())
		}, ErrCatchingUp, ErrCatchingUp, ErrCatchingUp},
		"behind the leader": {func(f *Freshness) { f.ObserveLeader(2) }, nil, nil, ErrCatchingUp},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, quorum, start, ctx := new(Freshness), new(fakeQuorum), time.Now(), t.Context()
				f.Start(quorum, func() time.Duration { return time.Since(start) })
				go f.Run(ctx)
				if !f.IsReturning() || f.AwaitReturn(ctx) != nil || f.IsReturning() {
					t.Fatal("the broker must be returning until its first barrier")
				}
				quorum.isDown.Store(true)
				test.absence(f)

				ticking, stopTicking := context.WithCancel(ctx)
				go func() {
					for ticking.Err() == nil {
						run(f, contactTimeout/3, false)
					}
				}()
				got := [3]error{f.AwaitReturn(ctx), f.Check(ctx), f.Confirm(ctx)}
				if want := [3]error{test.wantReturn, test.wantCheck, test.wantConfirm}; got != want {
					t.Errorf("without a quorum: got %v, want %v", got, want)
				}
				<-time.After(contactTimeout)
				if got, want := f.CanCatchUp(), f.peerRevision > 1; got != want {
					t.Errorf("CanCatchUp = %v after the leader's silence, want %v", got, want)
				}
				quorum.isDown.Store(false)
				if got := [3]error{f.Confirm(ctx), f.AwaitReturn(ctx), f.Check(ctx)}; got != [3]error{} {
					t.Errorf("with a quorum: got %v", got)
				}

				if !f.CanCatchUp() {
					t.Error("CanCatchUp = false after a barrier")
				}

				<-time.After(time.Second)
				before := quorum.barriers.Load()
				for range 100 {
					go f.Confirm(ctx)
				}
				<-time.After(time.Second)
				if count := quorum.barriers.Load() - before; count > 3 {
					t.Errorf("100 concurrent callers needed %d barriers", count)
				}
				stopTicking()
				<-time.After(time.Second)
			})
		})
	}
}

// A starvedQuorum is a catalog whose process pauses during every barrier. Its first barriers also fail.
type starvedQuorum struct{ failures int }

func (q *starvedQuorum) Revision() uint64 { return 1 }

func (q *starvedQuorum) CatchUp(context.Context) error {
	<-time.After(contactTimeout + 100*time.Millisecond)
	if q.failures > 0 {
		q.failures--
		return ErrNoQuorum
	}
	return nil
}

func TestRepeatedPausesOnlyDelayRequests(t *testing.T) {
	for name, request := range map[string]func(*Freshness, context.Context) error{
		"AwaitReturn": (*Freshness).AwaitReturn,
		"Confirm":     (*Freshness).Confirm,
		"PrepareLogin": func(f *Freshness, ctx context.Context) error {
			return f.PrepareLogin(ctx, func() bool { return true }, false)
		},
	} {
		for failures, want := range map[int]error{0: nil, 3: nil, 100: ErrCatchingUp} {
			synctest.Test(t, func(t *testing.T) {
				f, start := new(Freshness), time.Now()
				f.Start(&starvedQuorum{failures}, func() time.Duration { return time.Since(start) })
				ctx, cancel := context.WithCancel(t.Context())
				go f.Run(ctx)
				if err := request(f, ctx); err != want || time.Since(start) > maxWait {
					t.Errorf("%s, %d failed barriers: got %v after %v", name, failures, err, time.Since(start))
				}
				cancel()
				<-time.After(time.Minute)
			})
		}
	}
}
