package core

import (
	"errors"
	"os"
	"sync"
	"unsafe"

	"golang.org/x/sys/unix"
)

// An epoll holds the descriptors of one loop.
//
// A loop never sleeps in this instance, because that would consume events that only the loop's
// current owner may handle. It sleeps in an outer instance that contains this one: the Go runtime's
// network poller if the loop is unpinned, and otherwise outerFD.
type epoll struct {
	fd      int
	eventFD int      // see signal; written under closeMu
	outerFD int      // -1 for an unpinned loop
	file    *os.File // fd in the runtime's poller; nil for a pinned loop

	closeMu sync.RWMutex // keeps a late signal from writing to a reused descriptor

	events     [maxEventsPerPass]unix.EpollEvent
	eventCount int // events that hasEvents has fetched and takeEvents has not returned yet
}

// signalSlot is the slot that is reported for eventFD.
const signalSlot = -1

func newEpoll(pinned bool) (_ *epoll, err error) {
	e := &epoll{fd: -1, eventFD: -1, outerFD: -1}
	defer func() {
		if err != nil {
			e.close()
		}
	}()
	if e.fd, err = unix.EpollCreate1(unix.EPOLL_CLOEXEC); err != nil {
		return nil, os.NewSyscallError("epoll_create1", err)
	}
	if e.eventFD, err = unix.Eventfd(0, unix.EFD_CLOEXEC|unix.EFD_NONBLOCK); err != nil {
		return nil, os.NewSyscallError("eventfd", err)
	}
	if !pinned {
		// os.NewFile adds only non-blocking descriptors to the runtime's poller.
		err = errors.Join(unix.SetNonblock(e.fd, true), register(e.fd, e.eventFD, unix.EPOLLIN, signalSlot))
		e.file = os.NewFile(uintptr(e.fd), "epoll")
		return e, err
	}
	if e.outerFD, err = unix.EpollCreate1(unix.EPOLL_CLOEXEC); err != nil {
		return nil, os.NewSyscallError("epoll_create1", err)
	}
	return e, errors.Join(register(e.outerFD, e.fd, unix.EPOLLIN, 0), register(e.outerFD, e.eventFD, unix.EPOLLIN, 0))
}

// register adds fd to an epoll instance in edge-triggered mode.
func register(epollFD, fd int, events uint32, slot int32) error {
	event := unix.EpollEvent{Events: events | unix.EPOLLET, Fd: slot}
	return os.NewSyscallError("epoll_ctl", unix.EpollCtl(epollFD, unix.EPOLL_CTL_ADD, fd, &event))
}

func (e *epoll) add(fd int, slot int32) error {
	return register(e.fd, fd, unix.EPOLLIN|unix.EPOLLOUT|unix.EPOLLRDHUP, slot)
}

// hasEvents reports, without blocking, whether takeEvents will return events.
func (e *epoll) hasEvents() bool {
	if e.eventCount == 0 {
		// The call cannot block, so it bypasses the scheduler.
		n, _, errno := unix.RawSyscall6(unix.SYS_EPOLL_PWAIT, uintptr(e.fd),
			uintptr(unsafe.Pointer(&e.events[0])), maxEventsPerPass, 0, 0, 0)
		if errno == 0 {
			e.eventCount = int(n)
		}
	}
	return e.eventCount > 0
}

// takeEvents returns the number of new events without blocking. The method event returns them.
func (e *epoll) takeEvents() (count int) {
	e.hasEvents()
	count, e.eventCount = e.eventCount, 0
	return count
}

func (e *epoll) event(i int) (slot int32, events Events) {
	bits := e.events[i].Events
	if bits&unix.EPOLLIN != 0 {
		events |= Readable
	}
	if bits&unix.EPOLLOUT != 0 {
		events |= Writable
	}
	if bits&(unix.EPOLLRDHUP|unix.EPOLLHUP|unix.EPOLLERR) != 0 {
		events |= HungUp
	}
	return e.events[i].Fd, events
}

// signal ends the current or next wait. Any goroutine may call it. The counter of the eventfd is
// never read, because every write causes a new edge.
func (e *epoll) signal() {
	e.closeMu.RLock()
	defer e.closeMu.RUnlock()
	one := uint64(1)
	// The call cannot block, and fails only after close.
	unix.RawSyscall(unix.SYS_WRITE, uintptr(e.eventFD), uintptr(unsafe.Pointer(&one)), unsafe.Sizeof(one))
}

// waitInKernel blocks the thread of a pinned loop until an event or a signal arrives.
func (e *epoll) waitInKernel() {
	var events [2]unix.EpollEvent
	for {
		if _, err := unix.EpollWait(e.outerFD, events[:], -1); err != unix.EINTR {
			return
		}
	}
}

// waitInRuntime calls onEvent whenever an event or a signal arrives, until close is called.
func (e *epoll) waitInRuntime(onEvent func()) {
	raw, err := e.file.SyscallConn()
	if err != nil {
		return // already closed
	}
	// A single call of Read is essential: each call first discards the notification that may have
	// arrived since the previous call.
	raw.Read(func(uintptr) bool {
		onEvent()
		return false
	})
}

// YieldCPU lets other threads that are ready on this CPU run.
func YieldCPU() { unix.RawSyscall(unix.SYS_SCHED_YIELD, 0, 0, 0) }

// close closes the descriptors. It ends waitInRuntime, and blocks while onEvent is running.
func (e *epoll) close() {
	if e.file != nil {
		e.file.Close()
		e.fd = -1
	}
	e.closeMu.Lock()
	defer e.closeMu.Unlock()
	for _, fd := range []int{e.fd, e.eventFD, e.outerFD} {
		if fd >= 0 {
			unix.Close(fd)
		}
	}
	e.eventFD = -1
}
