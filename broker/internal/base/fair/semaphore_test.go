package fair

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
)

// In this test, the names of urgent owners end in an exclamation mark.
func TestOrderOfService(t *testing.T) {
	for arrivals, want := range map[string]string{
		"a a a b c":      "b c a a a",
		"a a b b c!":     "c! b a b a",
		"b! b! b! c c a": "b! c b! a b! c",
		"a a a!":         "a! a a",
	} {
		synctest.Test(t, func(t *testing.T) {
			s := NewSemaphore(Limits{Slots: 1})
			release, _ := s.Acquire(t.Context(), Owner{Name: "a"})
			var served []string
			for name := range strings.FieldsSeq(arrivals) {
				go func() {
					release, _ := s.Acquire(t.Context(), Owner{name[:1], strings.HasSuffix(name, "!")})
					served = append(served, name)
					release()
				}()
				synctest.Wait()
			}
			release()
			synctest.Wait()
			if got := strings.Join(served, " "); got != want || len(s.owners) != 0 {
				t.Errorf("%s were served as %s, want %s; %d owners remain", arrivals, got, want, len(s.owners))
			}
		})
	}
}

func TestOneOwnerCannotTakeAllSlotsOrWaiters(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := NewSemaphore(Limits{Slots: 2, SlotsPerOwner: 1, Waiters: 4})
		ctx, cancel := context.WithCancel(t.Context())
		for range 5 {
			go s.Acquire(ctx, Owner{Name: "greedy"})
		}
		synctest.Wait()
		if _, err := s.Acquire(ctx, Owner{Name: "greedy"}); !errors.Is(err, ErrTooManyWaiters) {
			t.Errorf("a fifth waiter: %v", err)
		}
		if _, err := s.Acquire(ctx, Owner{Name: "other"}); err != nil {
			t.Errorf("another owner: %v", err)
		}
		cancel()
		synctest.Wait()
		if s.waiterCount != 0 || len(s.turns) != 0 || s.heldSlots != 2 {
			t.Errorf("%d waiters of %d owners and %d slots remain", s.waiterCount, len(s.turns), s.heldSlots)
		}
	})
}
