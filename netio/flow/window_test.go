package flow

import (
	"context"
	"testing"
	"testing/synctest"
)

func TestWindowWakesAtHalf(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := NewWindow(4)
		for range 4 {
			w.Acquire()
		}
		if !w.Full() {
			t.Fatal("4 of 4 are not full")
		}
		woken := make(chan error, 1)
		go func() { woken <- w.Wait(t.Context()) }()
		synctest.Wait()
		w.Release(1)
		synctest.Wait()
		if len(woken) != 0 {
			t.Error("woken above half")
		}
		w.Release(1)
		if err := <-woken; err != nil {
			t.Error(err)
		}
		ctx, cancel := context.WithCancel(t.Context())
		w.Acquire()
		w.Acquire()
		cancel()
		if err := w.Wait(ctx); err == nil {
			t.Error("canceled wait returned nil")
		}
	})
}
