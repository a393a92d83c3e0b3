package core

import (
	"testing"
)

// The queue preserves order and reuses its memory when it moves its entries to the front.
func TestQueue(t *testing.T) {
	var q taskQueue
	pushed, popped := 0, 0
	var got int
	for round := range 3000 {
		for range round % 7 {
			n := pushed
			q.push(Func(func(*Loop) { got = n }))
			pushed++
		}
		for range min(q.len(), round%5+1) {
			q.items[q.head].Run(nil)
			if got != popped {
				t.Fatalf("popped %d, want %d", got, popped)
			}
			q.removeFront(1)
			popped++
		}
		for _, task := range q.items[:q.head] {
			if task != nil {
				t.Fatal("a dropped task is kept alive")
			}
		}
	}
	if q.len() != pushed-popped || cap(q.items) > 4*max(q.len(), 16) {
		t.Errorf("%d left of %d, capacity %d", q.len(), pushed-popped, cap(q.items))
	}
}
