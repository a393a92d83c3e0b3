package core

import (
	"errors"
	"testing"
	"time"
)

func hasBlockedProducers(b *inbox, n int) func() bool {
	return func() bool {
		b.mu.Lock()
		defer b.mu.Unlock()
		count := 0
		for p := b.firstBlocked; p != nil; p = p.next {
			count++
		}
		return count == n
	}
}

// Blocked producers enqueue their tasks in arrival order, and a new producer cannot overtake them.
func TestInboxFullIsFair(t *testing.T) {
	b := newInbox(2)
	order := make(chan int, 16)
	num := func(i int) Task { return Func(func(*Loop) { order <- i }) }
	for i := range 2 {
		if !b.tryPut(num(i), 0) {
			t.Fatalf("put %d has failed", i)
		}
	}
	if b.tryPut(num(99), 0) {
		t.Fatal("a full inbox has accepted a task")
	}
	done := make(chan error, 5)
	for i := 2; i < 7; i++ {
		go func() { done <- b.put(num(i)) }()
		eventually(t, "a waiting poster", hasBlockedProducers(b, i-1))
	}
	spare := make([]Task, 0, 2)
	for got := 0; got < 7; {
		taken := b.take(spare)
		if got < 4 { // each freed position went to a blocked producer
			if b.tryPut(num(99), 0) {
				t.Fatal("a newcomer overtook those who wait")
			}
		}
		for _, task := range taken {
			task.Run(nil)
			if i := <-order; i != got {
				t.Fatalf("task %d out of order, want %d", i, got)
			}
			got++
		}
		spare = taken[:0]
	}
	for range 5 {
		if err := <-done; err != nil {
			t.Error(err)
		}
	}
}

func TestInboxClose(t *testing.T) {
	b := newInbox(1)
	b.put(Func(nil))
	failed := make(chan error, 3)
	for i := range 3 {
		go func() { failed <- b.put(Func(nil)) }()
		eventually(t, "a waiting poster", hasBlockedProducers(b, i+1))
	}
	b.close()
	for range 3 {
		select {
		case err := <-failed:
			if !errors.Is(err, ErrClosed) {
				t.Errorf("waiting post: %v", err)
			}
		case <-time.After(testTimeout):
			t.Fatal("a waiting post was not sent away")
		}
	}
	if err := b.put(Func(nil)); !errors.Is(err, ErrClosed) {
		t.Errorf("post after close: %v", err)
	}
	if n := len(b.take(nil)); n != 1 {
		t.Errorf("%d accepted posts left, want 1", n)
	}
}

func TestInboxTakesNoLockUnlessItIsFull(t *testing.T) {
	b := newInbox(3)
	b.mu.Lock() // The test hangs if an operation needs the lock.
	defer b.mu.Unlock()
	for range 4 {
		b.put(Func(nil))
		b.put(Func(nil))
		if got := len(b.take(nil)); got != 2 || b.hasTask() {
			t.Fatalf("took %d tasks, want 2 and an empty inbox", got)
		}
	}
}
