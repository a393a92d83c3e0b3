package service

import (
	"time"

	"felix/core"
	"felix/core/intrusive"
)

// A deadlineList is an intrusive FIFO list of items that all have the same timeout. The first item
// is always the next to expire, so one timer serves the whole list. It belongs to one core's loop.
type deadlineList[T any] struct {
	links   intrusive.List[deadlineLink[T]]
	timer   core.Timer
	onTimer func(*core.Loop) // stored once, so that arming the timer does not allocate
}

// A deadlineLink is the list node that an item embeds.
type deadlineLink[T any] struct {
	node    intrusive.Link[deadlineLink[T]]
	item    T
	addedAt time.Duration
}

// push appends item to the list. The caller then calls armTimer.
func (d *deadlineList[T]) push(l *core.Loop, link *deadlineLink[T], item T) {
	link.item = item
	link.addedAt = l.Now()
	d.links.PushBack(link, &link.node)
}

// remove unlinks an item. It does nothing if the item is not in the list.
func (d *deadlineList[T]) remove(link *deadlineLink[T]) {
	d.links.Remove(&link.node)
	*link = deadlineLink[T]{}
}

// popExpired removes and returns the first item if it has been in the list for at least timeout.
// Otherwise it returns the zero value.
func (d *deadlineList[T]) popExpired(l *core.Loop, timeout time.Duration) (item T) {
	if link := d.links.Front(); link != nil && link.addedAt+timeout <= l.Now() {
		item = link.item
		d.remove(link)
	}
	return item
}

// armTimer sets the timer to fire when the first item expires. A timer that is already running is
// left alone, because it was set for an item that expires no later.
func (d *deadlineList[T]) armTimer(l *core.Loop, timeout time.Duration) {
	if first := d.links.Front(); first != nil && !d.timer.Armed() {
		l.Arm(&d.timer, first.addedAt+timeout-l.Now(), d.onTimer)
	}
}
