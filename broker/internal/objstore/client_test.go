package objstore_test

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/storetest"
)

func inBubble(t *testing.T, test func(*testing.T, *storetest.Store, *objstore.Client)) {
	synctest.Test(t, func(t *testing.T) {
		store := storetest.Memory(t)
		test(t, store, store.Client())
	})
}

func wantError(t *testing.T, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Errorf("got the error %v, want %v", got, want)
	}
}

func get(ctx context.Context, store objstore.Store) error {
	_, err := store.Get(ctx, "key", 0, 1)
	return err
}

func list(ctx context.Context, store objstore.Store) error {
	for _, err := range store.List(ctx, "") {
		if err != nil {
			return err
		}
	}
	return nil
}

func TestStuckRequestsMeetTheirDeadlinesAndDoNotAccumulate(t *testing.T) {
	inBubble(t, func(t *testing.T, store *storetest.Store, c *objstore.Client) {
		ctx := t.Context()
		resume := make(chan error)
		store.Intercept(func(context.Context, storetest.Op, string) error { return <-resume })
		start := time.Now()
		var callers sync.WaitGroup
		for range 100 {
			callers.Go(func() {
				for range 2 {
					for _, err := range []error{c.Put(ctx, "key", nil), get(ctx, c), list(ctx, c), c.Delete(ctx, "key")} {
						wantError(t, err, context.DeadlineExceeded)
					}
				}
			})
		}
		callers.Wait()
		c.Close()
		if took := time.Since(start); took != (8*20+2)*time.Second || store.Count(0) != 64+3*16 {
			t.Errorf("%d requests reached the backend in %v", store.Count(0), took)
		}
		if s := c.Stats(); s.Get.InFlight != 64 || s.Put.Failures != 200 || s.FailingFor != 5*20*time.Second {
			t.Errorf("got %+v", s)
		}
		close(resume)
	})
}

func TestHangingReadersDoNotDelayOtherOperations(t *testing.T) {
	inBubble(t, func(t *testing.T, store *storetest.Store, c *objstore.Client) {
		store.Inject(storetest.Fault{Ops: storetest.Get, Effect: storetest.Hang})
		ctx, cancel := context.WithCancel(t.Context())
		for range 100 {
			go func() { wantError(t, get(ctx, c), context.Canceled) }()
		}
		synctest.Wait()
		wantError(t, errors.Join(c.Put(ctx, "key", nil), list(ctx, c), c.Delete(ctx, "key")), nil)
		cancel()
		synctest.Wait()
		if s := c.Stats(); s.LastError != "" || s.Get != (objstore.OpStats{Requests: 100}) {
			t.Errorf("got %+v", s)
		}
	})
}

func TestListingsSurviveSlowCallersAndNeverEndEarlyWithoutAnError(t *testing.T) {
	inBubble(t, func(t *testing.T, store *storetest.Store, c *objstore.Client) {
		const objects = 2000
		for i := range objects {
			wantError(t, store.Put(t.Context(), fmt.Sprint(i), nil), nil)
		}
		for _, cancelAt := range []int{1, 1000, -1} {
			ctx, cancel := context.WithCancel(t.Context())
			var count int
			var last error
			for _, last = range c.List(ctx, "") {
				<-time.After(time.Second)
				count++
				if count == cancelAt {
					cancel()
				}
			}
			if !errors.Is(last, ctx.Err()) || last == nil && count != objects {
				t.Errorf("cancellation at %d: got %d objects and %v", cancelAt, count, last)
			}
			cancel()
		}
		for range c.List(context.Background(), "") {
			break // the bubble detects a leaked goroutine
		}
		store.Inject(storetest.Fault{Effect: storetest.LateSuccess})
		wantError(t, list(t.Context(), c), storetest.ErrInjected)
	})
}

type unsortedStore struct{ objstore.Store }

func (unsortedStore) List(context.Context, string) iter.Seq2[objstore.Object, error] {
	return func(yield func(objstore.Object, error) bool) {
		_ = yield(objstore.Object{Key: "b"}, nil) && yield(objstore.Object{Key: "a"}, nil)
	}
}

func TestUnsortedListingIsAnError(t *testing.T) {
	if err := list(t.Context(), storetest.Wrap(unsortedStore{}).Client()); err == nil {
		t.Error("the listing succeeded")
	}
}

func TestHealthFollowsEachOperation(t *testing.T) {
	inBubble(t, func(t *testing.T, store *storetest.Store, c *objstore.Client) {
		store.Inject(storetest.Fault{Ops: storetest.Put, Effect: storetest.Fail})
		for range 4 {
			wantError(t, c.Put(t.Context(), "key", nil), storetest.ErrInjected)
			<-time.After(30 * time.Second)
			wantError(t, get(t.Context(), c), objstore.ErrNotFound)
		}
		if s := c.Stats(); s.FailingFor != 90*time.Second || !strings.HasPrefix(s.LastError, "put test://") || s.Get.Failures > 0 {
			t.Errorf("while only puts fail: got %+v", s)
		}
		<-time.After(time.Minute)
		wantError(t, list(t.Context(), c), nil)
		if s := c.Stats(); s.FailingFor != 0 || s.LastError != "" {
			t.Errorf("long after the last put: got %+v", s)
		}
	})
}

func TestRejectedUploadIsNotSentAgainUntilPutsWork(t *testing.T) {
	inBubble(t, func(t *testing.T, store *storetest.Store, c *objstore.Client) {
		sent := 0
		store.Intercept(func(_ context.Context, _ storetest.Op, key string) error {
			if key == "large" {
				sent++
			}
			return nil
		})
		store.Inject(storetest.Fault{Ops: storetest.Put, Effect: storetest.Fail})
		object := make([]byte, 1<<20)
		for range 100 {
			wantError(t, c.Put(t.Context(), "large", object), storetest.ErrInjected)
			<-time.After(10 * time.Second)
		}
		if failingFor := c.Stats().FailingFor; sent != 7 || failingFor != 990*time.Second {
			t.Errorf("the object was sent %d times in %v, want 7 times in the first minute", sent, failingFor)
		}
		store.Clear()
		wantError(t, c.Put(t.Context(), "large", object), nil)
		if len(store.Keys("large")) != 1 {
			t.Error("the object is missing")
		}
	})
}

func TestRequestsWaitForSlotsWhileOtherRequestsMakeProgress(t *testing.T) {
	inBubble(t, func(t *testing.T, store *storetest.Store, c *objstore.Client) {
		store.Intercept(func(ctx context.Context, _ storetest.Op, _ string) error {
			for range 5 {
				<-time.After(15 * time.Second)
				objstore.ReportProgress(ctx)
			}
			return nil
		})
		var callers sync.WaitGroup
		for range 40 {
			callers.Go(func() { wantError(t, c.Put(t.Context(), "key", nil), nil) })
		}
		callers.Wait()
	})
}
