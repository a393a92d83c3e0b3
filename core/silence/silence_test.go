package silence

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestWaitEndsAfterSilence(t *testing.T) {
	const limit = 10 * time.Second
	for _, test := range []struct{ lastProgress, want time.Duration }{
		{-time.Hour, limit}, {-time.Second, limit}, {time.Second, 11 * time.Second},
		{95 * time.Second, 105 * time.Second}, {time.Hour, MaxFactor * limit},
	} {
		synctest.Test(t, func(t *testing.T) {
			start := time.Now()
			source := func() time.Duration { return max(time.Since(start)-test.lastProgress, 0) }
			ctx, cancel := WithTimeout(t.Context(), limit, source)
			defer cancel()
			derived, cancelDerived := context.WithCancel(ctx)
			defer cancelDerived()
			<-derived.Done()
			if got := time.Since(start); got != test.want {
				t.Errorf("with progress until %v, the wait took %v, want %v", test.lastProgress, got, test.want)
			}
			for i, err := range []error{ctx.Err(), derived.Err(), context.Cause(ctx), context.Cause(derived)} {
				if err != context.DeadlineExceeded {
					t.Errorf("error %d is %v", i, err)
				}
			}
		})
	}
}

func TestCanceledWaitIsNotChecked(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := WithTimeout(t.Context(), time.Second, func() time.Duration {
			t.Error("the source was called")
			return Forever
		})
		cancel()
		<-time.After(time.Minute)
		if ctx.Err() != context.Canceled {
			t.Errorf("the error is %v", ctx.Err())
		}
	})
}
