package bucket

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/internal/objstore/dirstore"
	"felix/broker/internal/objstore/storetest"
)

// A fakeCatalog is the catalog of a standalone broker.
type fakeCatalog struct {
	mu          sync.Mutex
	record      Record
	swaps       int
	failingSwap int // counted from 1
}

func (c *fakeCatalog) Changed() <-chan struct{}            { return nil }
func (c *fakeCatalog) MayClaim() bool                      { return true }
func (c *fakeCatalog) RequireQuorum(context.Context) error { return nil }

func (c *fakeCatalog) Record() Record {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.record
}

func (c *fakeCatalog) Swap(_ context.Context, old, next Record) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.swaps++
	if c.swaps == c.failingSwap {
		return errors.New("the disk has failed")
	}
	if c.record != old {
		return ErrRecordChanged
	}
	c.record = next
	return nil
}

type testBroker struct {
	*Bucket
	t *testing.T
}

func newBroker(t *testing.T, store *storetest.Store, catalog *fakeCatalog) testBroker {
	start := time.Now()
	b := New(Config{
		Store: store.Client(), Random: Random, Log: slog.New(slog.DiscardHandler),
		Elapsed: func() time.Duration { return time.Since(start) },
	})
	b.Attach(catalog, catalog)
	return testBroker{b, t}
}

// newOwner returns a broker that has claimed the store and written a point.
func newOwner(t *testing.T, store *storetest.Store) testBroker {
	b := newBroker(t, store, &fakeCatalog{})
	b.confirm(StateOwner)
	b.writePoint()
	return b
}

func (b testBroker) restoreTo(store *storetest.Store) testBroker {
	return newBroker(b.t, store, &fakeCatalog{record: b.Record().Restored()})
}

func (b testBroker) writePoint() {
	b.wantError(b.Store().Put(b.t.Context(), b.Record().Timeline.PointKey(1, time.Now(), Random()), nil), "")
}

// wantError checks that err contains text, or that it is nil if text is empty.
func (b testBroker) wantError(err error, text string) {
	b.t.Helper()
	if (err == nil) != (text == "") || err != nil && !strings.Contains(err.Error(), text) {
		b.t.Fatalf("got the error %v, want %q", err, text)
	}
}

func (b testBroker) want(state State) {
	b.t.Helper()
	_, writeErr := b.Writable()
	if s := b.Status(); s.State != state || (writeErr == nil) != (state == StateOwner) {
		b.t.Fatalf("got %s (%s) with the error %v, want %s", s.State, s.Reason, writeErr, state)
	}
}

func (b testBroker) confirm(want State) {
	b.t.Helper()
	if _, err := b.Confirm(b.t.Context()); errors.Is(err, ErrNotOwner) == (want == StateOwner) {
		b.t.Errorf("Confirm returned %v, want state %s", err, want)
	}
	b.want(want)
}

func (b testBroker) takeOver(force bool, wantError string) {
	b.t.Helper()
	_, err := b.TakeOver(b.t.Context(), force)
	b.wantError(err, wantError)
}

func inBubble(t *testing.T, test func(*testing.T, *storetest.Store)) {
	synctest.Test(t, func(t *testing.T) { test(t, storetest.Memory(t)) })
}

func TestSecondClusterWritesNothingToAClaimedPrefix(t *testing.T) {
	store := storetest.Dir(t)
	first := newOwner(t, store)
	view := store.View(t)
	second := newBroker(t, view, &fakeCatalog{})
	second.confirm(StateForeign)
	second.wantError(second.Check(t.Context()), "another cluster")
	second.wantError(second.Release(t.Context()), "another cluster")
	if writes := view.Count(storetest.Put | storetest.Delete); writes > 0 {
		t.Errorf("the second cluster made %d writes", writes)
	}
	store.Age(time.Hour)
	second.takeOver(false, "was not restored")
	first.wantError(first.Check(t.Context()), "")
	second.takeOver(true, "")
	first.confirm(StateSuperseded)
	first.takeOver(true, "")
	second.confirm(StateSuperseded)
}

func TestInterruptedClaimIsResumed(t *testing.T) {
	for _, test := range []struct {
		effect      storetest.Effect
		failingSwap int
	}{{storetest.Fail, 0}, {storetest.LateSuccess, 0}, {0, 1}, {0, 2}} {
		store := storetest.Dir(t)
		store.Inject(storetest.Fault{Ops: storetest.Put, Times: 1, Effect: test.effect})
		catalog := &fakeCatalog{failingSwap: test.failingSwap}
		newBroker(t, store, catalog).confirm(StateUnreachable)
		newBroker(t, store, catalog).confirm(StateOwner)
		if keys := store.Keys(""); len(keys) != 1 {
			t.Errorf("%+v: got %v, want one claim", test, keys)
		}
	}
}

func TestInterruptedEndOfATimelineIsResumed(t *testing.T) {
	for _, effect := range []storetest.Effect{storetest.Fail, storetest.LateSuccess} {
		store := storetest.Dir(t)
		catalog := &fakeCatalog{}
		b := newBroker(t, store, catalog)
		b.confirm(StateOwner)
		first := b.Record().Timeline
		for range 2 {
			if err := b.EndTimeline(t.Context(), first); err != nil {
				t.Fatal(err)
			}
		}
		store.Inject(storetest.Fault{Ops: storetest.Put, Times: 1, Effect: effect})
		b.confirm(StateUnreachable)
		b = newBroker(t, store, catalog)
		b.confirm(StateOwner)
		if s := b.Status(); s.Timeline.Number != 2 || len(s.Inherited) != 1 || b.Record().MaySweep(first) {
			t.Errorf("the status is %+v", s)
		}
	}
}

func TestSimultaneousClaimsLeaveOneOwner(t *testing.T) {
	inBubble(t, func(t *testing.T, store *storetest.Store) {
		store.Inject(storetest.Fault{Ops: storetest.Put, Latency: time.Second})
		a, b := newBroker(t, store, &fakeCatalog{}), newBroker(t, store, &fakeCatalog{})
		go a.Run(t.Context())
		go b.Run(t.Context())
		<-time.After(lease / 2) // An owner lists the claims three times per lease.
		if a.Record().Timeline.Compare(b.Record().Timeline) < 0 {
			a, b = b, a
		}
		a.want(StateOwner)
		b.want(StateSuperseded)
	})
}

func TestOutageEndsTheLease(t *testing.T) {
	for _, effect := range []storetest.Effect{storetest.Fail, storetest.Hang} {
		inBubble(t, func(t *testing.T, store *storetest.Store) {
			b := newOwner(t, store)
			store.Inject(storetest.Fault{Effect: effect})
			go b.Run(t.Context())
			<-time.After(lease)
			b.want(StateOwner)
			<-time.After(time.Millisecond)
			b.want(StateUnreachable)

			restarted := newBroker(t, store, &fakeCatalog{record: b.Record()})
			restarted.want(StateConfirming)
			restarted.confirm(StateUnreachable)

			synctest.Wait()
			changed := b.Changed()
			store.Clear()
			select {
			case <-changed:
			case <-time.After(maxConfirmInterval):
				t.Error("the end of the outage was not announced")
			}
			b.want(StateOwner)
		})
	}
}

func TestLostObjectsAreNoOutage(t *testing.T) {
	store := storetest.Dir(t)
	b := newOwner(t, store)
	old := b.Record()
	for _, key := range store.Keys("") {
		b.wantError(store.Delete(t.Context(), key), "")
	}
	b.confirm(StateMissing)
	store.Inject(storetest.Fault{Times: 1, Effect: storetest.Fail})
	b.confirm(StateMissing)
	b.takeOver(false, "would stay unreadable")
	b.takeOver(true, "")
	if got := b.Record().Timeline; got.Number != old.Timeline.Number+1 {
		t.Errorf("timeline %s follows %s", got, old.Timeline)
	}

	deleted := storetest.Named(t, b.Store().Location().Bucket, dirstore.New(t.TempDir()+"/deleted"))
	newBroker(t, deleted, &fakeCatalog{record: old}).confirm(StateMissing)
	newBroker(t, deleted, &fakeCatalog{}).confirm(StateMissing)
}

func TestCopyOfTheBucketNeedsAForcedTakeOver(t *testing.T) {
	store := storetest.Dir(t)
	copied := storetest.Named(t, "copy", store.Backend())
	b := newBroker(t, copied, &fakeCatalog{record: newOwner(t, store).Record()})
	b.confirm(StateWrongLocation)
	b.takeOver(false, "have not been copied")
	b.takeOver(true, "")
}

func TestTimelineNumberDoesNotWrapAround(t *testing.T) {
	store := storetest.Dir(t)
	b := newBroker(t, store, &fakeCatalog{record: newOwner(t, store).Record()})
	if err := store.Put(t.Context(), Timeline{Number: 1<<32 - 1, Random: 1}.ClaimKey(), nil); err != nil {
		t.Fatal(err)
	}
	b.takeOver(true, "probably forged")
}

func TestRestoredClusterTakesOverAndReleases(t *testing.T) {
	inBubble(t, func(t *testing.T, store *storetest.Store) {
		original := newOwner(t, store)
		first := original.Record().Timeline
		original.restoreTo(storetest.Memory(t)).confirm(StateRestored)

		drill := original.restoreTo(store)
		b := drill.restoreTo(store)
		b.confirm(StateRestored)
		b.takeOver(false, "may still be running")
		store.Age(time.Minute)
		store.Inject(storetest.Fault{Ops: storetest.Put, Key: ClaimsPrefix, Times: 1, Effect: storetest.LateSuccess})
		b.takeOver(false, "injected")
		b.takeOver(false, "may still be running")
		store.Age(time.Minute)
		b.takeOver(false, "")
		b.takeOver(true, "")
		original.confirm(StateSuperseded)
		if s := b.Status(); s.Timeline.Number != 3 || len(s.Inherited) != 2 || b.Record().MaySweep(first) {
			t.Errorf("after the take-over: got %+v", s)
		}

		b.wantError(b.Release(t.Context()), "no backup yet")
		b.writePoint()
		b.wantError(b.Release(t.Context()), "")
		if r := b.Record(); !r.MaySweep(first) || r.MaySweep(Timeline{Number: 4}) || r.Restored().MaySweep(first) {
			t.Errorf("after the release: got %+v", r)
		}
		store.Age(time.Minute)
		drill.takeOver(false, "was not restored")

		otherStore := storetest.Memory(t)
		other := newOwner(t, otherStore)
		moved := b.restoreTo(otherStore)
		moved.takeOver(true, "")
		if moved.Record().MaySweep(other.Record().Timeline) {
			t.Error("the release applies to another prefix")
		}
	})
}

func TestProbeTestsEveryOperation(t *testing.T) {
	store := storetest.Dir(t)
	if now, err := Probe(t.Context(), store); err != nil || now.IsZero() || store.Keys("") != nil {
		t.Errorf("got %v, %v, and the objects %v", now, err, store.Keys(""))
	}
	for _, fault := range []storetest.Fault{
		{Ops: storetest.Put, Effect: storetest.Corrupt}, {Ops: storetest.Get, Effect: storetest.Fail},
		{Ops: storetest.List, Effect: storetest.Fail}, {Ops: storetest.Delete, Effect: storetest.Fail},
	} {
		remove := store.Inject(fault)
		if _, err := Probe(t.Context(), store); err == nil {
			t.Errorf("%+v was not detected", fault)
		}
		remove()
	}
}

func TestTakeOverRespectsTheIntervalOfTheOwner(t *testing.T) {
	inBubble(t, func(t *testing.T, store *storetest.Store) {
		const interval, outage, request = 10 * time.Minute, 5 * time.Hour, time.Second
		owner := newOwner(t, store)
		for _, gap := range []time.Duration{interval, interval, outage, interval, request} {
			<-time.After(gap)
			owner.writePoint()
		}
		b := owner.restoreTo(store)
		<-time.After(interval)
		b.takeOver(false, "quiet for 20m")
		<-time.After(interval)
		b.takeOver(false, "")
	})
}

func TestPrefixWithDataButNoClaimIsNotFree(t *testing.T) {
	store := storetest.Dir(t)
	owner := newOwner(t, store)
	owner.wantError(store.Delete(t.Context(), owner.Record().Timeline.ClaimKey()), "")
	store.Age(time.Hour)
	fresh := newBroker(t, store, &fakeCatalog{})
	fresh.confirm(StateForeign)
	fresh.takeOver(false, "was not restored")
	restored := owner.restoreTo(store)
	restored.takeOver(false, "")
	if s := restored.Status(); len(s.Inherited) != 1 {
		t.Errorf("got %+v, want one inherited timeline", s)
	}
}
