package service

import (
	"time"

	"felix/core"
)

// A deadlineList is an intrusive FIFO list of items that all have the same timeout. The first item
// is always the next to expire, so one timer serves the whole list. It belongs to one core's loop.
type deadlineList[T any] struct {
	first, last *deadlineLink[T]
	timer       core.Timer
	onTimer     func(*core.Loop) // stored once, so that arming the timer does not allocate
}

// A deadlineLink is the list node that an item embeds.
type deadlineLink[T any] struct {
	prev, next *deadlineLink[T]
	item       T
	addedAt    time.Duration
	linked     bool
}

// push appends item to the list. The caller then calls armTimer.
func (d *deadlineList[T]) push(l *core.Loop, link *deadlineLink[T], item T) {
	*link = deadlineLink[T]{prev: d.last, item: item, addedAt: l.Now(), linked: true}
	if d.last == nil {
		d.first = link
	} else {
		d.last.next = link
	}
	d.last = link
}

// remove unlinks an item. It does nothing if the item is not in the list.
func (d *deadlineList[T]) remove(link *deadlineLink[T]) {
	if !link.linked {
		return
	}
	if link.prev == nil {
		d.first = link.next
	} else {
		link.prev.next = link.next
	}
	if link.next == nil {
		d.last = link.prev
	} else {
		link.next.prev = link.prev
	}
	*link = deadlineLink[T]{}
}

// popExpired removes and returns the first item if it has been in the list for at least timeout.
// Otherwise it returns the zero value.
func (d *deadlineList[T]) popExpired(l *core.Loop, timeout time.Duration) (item T) {
	if link := d.first; link != nil && link.addedAt+timeout <= l.Now() {
		item = link.item
		d.remove(link)
	}
	return item
}

// armTimer sets the timer to fire when the first item expires. A timer that is already running is
// left alone, because it was set for an item that expires no later.
func (d *deadlineList[T]) armTimer(l *core.Loop, timeout time.Duration) {
	if d.first != nil && !d.timer.Armed() {
		l.Arm(&d.timer, d.first.addedAt+timeout-l.Now(), d.onTimer)
	}
}
