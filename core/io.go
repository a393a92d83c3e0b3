package core

import (
	"errors"
	"math"
	"time"
)

// This file lets a loop wait for descriptors, so that it can read a socket without a goroutine in
// between. Each loop has an edge-triggered epoll instance, which it checks at the start of a pass.

const (
	// maxEventsPerPass limits the descriptors that one pass takes from the kernel.
	maxEventsPerPass = 128
	// timeSlice is how long an unpinned loop with descriptors runs before it lets other goroutines
	// run. Sockets can keep such a loop busy indefinitely, and the Go runtime would then run other
	// goroutines and poll their sockets only every 10 ms.
	timeSlice = 250 * time.Microsecond
	// expectedInputSpin is how long a pinned loop polls its descriptors after ExpectInput. It covers
	// the turnaround of a client on the same machine or rack.
	expectedInputSpin = 50 * time.Microsecond
)

// ErrCannotWatch is returned by Watch if the loop cannot wait for descriptors.
var ErrCannotWatch = errors.New("core: the event loop cannot wait for descriptors")

// Events is a set of changes in the state of a descriptor.
type Events uint8

const (
	Readable Events = 1 << iota // data has arrived
	Writable                    // the send buffer has space
	HungUp                      // the peer has closed its side, or the descriptor has failed
)

// A Watcher receives the events of a descriptor.
type Watcher interface {
	// OnReady is called on the loop, at the start of a pass, and must not block. Events are reported
	// only when the state changes, and may be spurious. The set is empty after Watch.CallAgain.
	OnReady(l *Loop, events Events)
}

// A Watch is the registration of a descriptor with a loop. Its methods must be called on that loop.
type Watch struct {
	loop       *Loop
	watcher    Watcher // nil after Close
	slot       int32   // index in watchTable.bySlot
	callsAgain bool    // the watch is in watchTable.again
}

// A watchTable holds the watches of a loop.
type watchTable struct {
	bySlot       []*Watch // nil for a free slot
	freeSlots    []int32
	passOnly     *Watch   // shared by all descriptors of WakeOnEvents
	again, spare []*Watch // watches that the next pass calls, and a buffer for that list
	hasMore      bool     // the kernel may have more events than the last pass took
	expectsInput bool     // see ExpectInput
}

func (t *watchTable) isEmpty() bool { return len(t.bySlot) == len(t.freeSlots) }

// CanWatch reports whether Watch is available. Any goroutine may call it.
func (l *Loop) CanWatch() bool { return l.epoll != nil }

// Watch makes the loop report the events of a non-blocking descriptor to watcher. The error is
// ErrCannotWatch or that of the system call.
func (l *Loop) Watch(fd int, watcher Watcher) (*Watch, error) {
	l.AssertOwner()
	if l.epoll == nil {
		return nil, ErrCannotWatch
	}
	t := &l.watches
	if len(t.freeSlots) == 0 {
		t.freeSlots = append(t.freeSlots, int32(len(t.bySlot)))
		t.bySlot = append(t.bySlot, nil)
	}
	last := len(t.freeSlots) - 1
	w := &Watch{loop: l, watcher: watcher, slot: t.freeSlots[last]}
	if err := l.epoll.add(fd, w.slot); err != nil {
		return nil, err
	}
	t.freeSlots = t.freeSlots[:last]
	t.bySlot[w.slot] = w
	return w, nil
}

// WakeOnEvents makes the loop run a pass whenever a non-blocking descriptor has an event, so that a
// Poller can handle the event. The registration ends when the descriptor is closed. The errors are those
// of Watch.
func (l *Loop) WakeOnEvents(fd int) (err error) {
	if w := l.watches.passOnly; w != nil {
		return l.epoll.add(fd, w.slot)
	}
	l.watches.passOnly, err = l.Watch(fd, passOnlyWatcher{})
	return err
}

type passOnlyWatcher struct{}

func (passOnlyWatcher) OnReady(*Loop, Events) {}

// CallAgain makes the next pass call the watcher even if there is no new event. A watcher uses it to
// leave input unread, so that other descriptors get their turn.
func (w *Watch) CallAgain() {
	if !w.callsAgain {
		w.callsAgain = true
		w.loop.watches.again = append(w.loop.watches.again, w)
	}
}

// Close ends the calls of the watcher. Call it once, after the descriptor has been closed, which
// removes the descriptor from the kernel's list.
func (w *Watch) Close() {
	t := &w.loop.watches
	t.bySlot[w.slot] = nil
	t.freeSlots = append(t.freeSlots, w.slot)
	w.watcher = nil
}

// ExpectInput reports that the loop has just responded on a watched descriptor, so that the next
// request is likely to follow soon. A pinned loop then polls for 50 us before it sleeps, which saves
// the wake-up of its CPU. It has no effect on a loop that is unpinned or cannot watch descriptors.
func (l *Loop) ExpectInput() {
	l.watches.expectsInput = l.group.cfg.Pinned && l.group.cfg.WatchesDescriptors
}

// pollDescriptors calls the watchers that have events or have asked for another call, and returns
// the number of calls.
func (l *Loop) pollDescriptors() (calls int) {
	t := &l.watches
	again := t.again
	t.again = t.spare[:0]
	for _, w := range again {
		w.callsAgain = false
	}
	t.hasMore = false
	if !t.isEmpty() {
		count := l.epoll.takeEvents()
		t.hasMore = count == maxEventsPerPass
		for i := range count {
			slot, events := l.epoll.event(i)
			if slot >= 0 && t.bySlot[slot] != nil {
				t.bySlot[slot].watcher.OnReady(l, events)
				calls++
			}
		}
	}
	for _, w := range again {
		if w.watcher != nil {
			w.watcher.OnReady(l, 0)
			calls++
		}
	}
	clear(again)
	t.spare = again
	return calls
}

// runOnDescriptorEvents runs an unpinned loop whenever one of its descriptors has an event. It waits
// in the Go runtime's network poller, so an idle loop occupies no thread. It returns when the epoll
// instance is closed.
func (l *Loop) runOnDescriptorEvents() {
	l.id.LabelGoroutine()
	l.epoll.waitInRuntime(func() {
		l.wakeRequested.Store(true)
		if l.tryAcquireOwnership() && !l.runPasses(math.MaxInt, false) {
			l.wakeGoroutine()
		}
	})
}

// awaitOwnership blocks the loop's goroutine until it owns the loop again. A pinned thread also
// wakes for its descriptors.
func (l *Loop) awaitOwnership() {
	if !l.sleepsInEpoll() {
		<-l.wake
		return
	}
	for {
		l.epoll.waitInKernel()
		select {
		case <-l.wake:
			return
		default:
		}
		l.wakeRequested.Store(true) // a concurrent owner must poll the descriptors again
		if l.tryAcquireOwnership() {
			return
		}
	}
}

func (l *Loop) sleepsInEpoll() bool { return l.epoll != nil && l.group.cfg.Pinned }

// mustYield reports whether a loop that has run since start must let other goroutines run.
func (l *Loop) mustYield(start time.Duration) bool {
	return l.now-start > timeSlice && !l.group.cfg.Pinned && !l.watches.isEmpty()
}

// yield parks a loop that still has work. The runtime wakes it when it next polls the network.
func (l *Loop) yield() {
	l.setBusy(false, l.group.cfg.Now())
	l.owner.id.Store(0)
	l.state.Store(stateParked)
	l.epoll.signal()
}
