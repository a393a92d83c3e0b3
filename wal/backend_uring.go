//go:build linux

package wal

import (
	"fmt"
	"os"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"

	iouring_syscall "github.com/iceber/iouring-go/syscall"
	"golang.org/x/sys/unix"

	"felix/affinity/platform"
	"felix/core/pace"
)

// ringBackend writes to the page cache with a system call and syncs through io_uring, so that the
// waiting goroutine releases its processor immediately. A goroutine blocked in fdatasync keeps its
// processor until the runtime's monitor thread retakes it. On a busy machine that takes most of the
// sync, and with a lane per CPU it leaves no processor to receive requests.
//
// If the process has an idle processor, a group with a single batch is synced with a plain
// fdatasync, which avoids waking a kernel worker and the runtime's poller. That reduced the latency
// of isolated publishes from 240 to 206 us (p50, 2 vCPUs, 2026-11).
//
// The waiting goroutine is woken either by the owner, which checks the completion queue on each
// iteration of its event loop (Poll), or by the ring's eventfd, which reaches an idle process
// through the runtime's poller.
type ringBackend struct {
	ring *ring

	eventFD      *os.File      // eventfd that the kernel signals on every completion
	wake         chan struct{} // signals a possible completion; capacity 1
	syncInFlight atomic.Bool   // a sync is in flight, so Poll should check for it

	// The remaining fields belong to the goroutine that calls Write.
	singleBatchSyncs int // consecutive single-batch syncs, including the next; 0 if unknown
	idleCPU          idleCPUDetector
	useBlockingSync  bool // the next sync uses fdatasync instead of the ring
}

// singleBatchSyncThreshold is the number of consecutive single-batch syncs at which the backend
// switches to fdatasync. It is more than 1 because a single batch may be the start of a burst.
const singleBatchSyncThreshold = 2

func newRingBackend() (*ringBackend, error) {
	ring, err := openRing()
	if err != nil {
		return nil, err
	}
	r := &ringBackend{ring: ring, wake: make(chan struct{}, 1)}
	r.idleCPU.cpuTime = platform.ProcessCPUTime
	if err := r.registerEventFD(); err != nil {
		_ = r.Close()
		return nil, err
	}
	go r.watchEventFD()
	return r, nil
}

// registerEventFD makes the kernel signal r.eventFD on every completion.
func (r *ringBackend) registerEventFD() error {
	event, err := unix.Eventfd(0, unix.EFD_CLOEXEC|unix.EFD_NONBLOCK)
	if err != nil {
		return fmt.Errorf("eventfd: %w", err)
	}
	r.eventFD = os.NewFile(uintptr(event), "eventfd")
	number := int32(event)
	if err := iouring_syscall.IOURingRegister(r.ring.fd, iouring_syscall.IORING_REGISTER_EVENTFD,
		unsafe.Pointer(&number), 1); err != nil {
		return fmt.Errorf("register the eventfd: %w", err)
	}
	return nil
}

// watchEventFD forwards eventfd notifications to r.wake. It returns when Close closes the eventfd.
func (r *ringBackend) watchEventFD() {
	var count [8]byte
	for {
		if _, err := r.eventFD.Read(count[:]); err != nil {
			return
		}
		pace.Wake(r.wake)
	}
}

// Poll wakes the goroutine blocked in Sync if the sync has completed. Any goroutine may call Poll.
// It makes no system call.
func (r *ringBackend) Poll() {
	if r.syncInFlight.Load() && r.ring.hasCompletion() {
		pace.Wake(r.wake)
	}
}

func (r *ringBackend) Name() string { return "io_uring" }

func (r *ringBackend) Close() error {
	if r.eventFD != nil {
		_ = r.eventFD.Close()
	}
	return r.ring.close()
}

func (r *ringBackend) Write(f File, bufs [][]byte, off int64, sync bool) error {
	if err := f.Writev(bufs, off); err != nil || !sync {
		return err
	}
	return r.Sync(f)
}

// HintNextSync implements syncHinter.
func (r *ringBackend) HintNextSync(batches int, now time.Time) {
	if batches != 1 {
		r.singleBatchSyncs, r.useBlockingSync = 0, false
		return
	}
	r.singleBatchSyncs = min(r.singleBatchSyncs+1, singleBatchSyncThreshold)
	spare := r.idleCPU.hasIdleCPU(now)
	r.useBlockingSync = spare && r.singleBatchSyncs == singleBatchSyncThreshold
}

// Sync submits an fdatasync of f and waits for its completion. A failed sync is never retried.
func (r *ringBackend) Sync(f File) error {
	fd, ok := f.Fd()
	if !ok || r.useBlockingSync {
		r.useBlockingSync = false
		return f.Datasync()
	}
	r.ring.queueSync(fd)
	r.syncInFlight.Store(true)
	defer r.syncInFlight.Store(false)
	if _, err := r.ring.submit(); err != nil {
		return fmt.Errorf("wal: io_uring submit: %w", err)
	}
	for {
		if _, result, ok := r.ring.takeCompletion(); ok {
			return handleSyncResult(f, result)
		}
		<-r.wake
	}
}

// handleSyncResult converts the io_uring completion result of a sync of f to an error. If the
// kernel canceled the request, it calls fdatasync instead.
func handleSyncResult(f File, result int32) error {
	switch errno := syscall.Errno(-result); {
	case result >= 0:
		return nil
	case errno == syscall.ECANCELED:
		// The sync never started: the kernel could not create a worker thread (cgroup pids.max,
		// RLIMIT_NPROC), or the submitting thread has exited (Linux 6.18, 2026-11). This call is
		// therefore the first attempt, not a retry of a failed sync.
		return f.Datasync()
	default:
		return fmt.Errorf("wal: io_uring fdatasync: %w", errno)
	}
}
