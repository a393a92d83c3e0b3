//go:build linux

package wal

import (
	"fmt"
	"os"
	"runtime"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"

	iouring_syscall "github.com/iceber/iouring-go/syscall"
	"golang.org/x/sys/unix"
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
//
// Only the raw calls of iouring-go/syscall are used. The library's root package does not link on Go
// 1.23 and later, and adds three goroutine switches per completion. At most one request is in
// flight.
type ringBackend struct {
	fd         int
	ringMemory []byte
	sqeMem     []byte
	sqTail     *uint32
	sqMask     uint32
	sqArray    []uint32
	sqes       []iouring_syscall.SubmissionQueueEntry64
	cqHead     *uint32
	cqTail     *uint32
	cqMask     uint32
	cqes       []iouring_syscall.CompletionQueueEvent16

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

// maxSubmitAttempts limits the retries of a submission while the kernel is temporarily short of
// resources.
const maxSubmitAttempts = 1000

func newRingBackend() (*ringBackend, error) {
	params := &iouring_syscall.IOURingParams{}
	fd, err := iouring_syscall.IOURingSetup(4, params)
	if err != nil {
		return nil, err
	}
	r := &ringBackend{fd: fd, wake: make(chan struct{}, 1), idleCPU: idleCPUDetector{cpuTime: processCPUTime}}
	if err := r.init(params); err != nil {
		_ = r.Close()
		return nil, err
	}
	go r.watchEventFD()
	return r, nil
}

// init maps the submission and completion rings and registers the eventfd.
func (r *ringBackend) init(params *iouring_syscall.IOURingParams) (err error) {
	size := max(int(params.SQOffset.Array)+int(params.SQEntries)*4,
		int(params.CQOffset.Cqes)+int(params.CQEntries)*int(unsafe.Sizeof(iouring_syscall.CompletionQueueEvent16{})))
	const prot, share = unix.PROT_READ | unix.PROT_WRITE, unix.MAP_SHARED | unix.MAP_POPULATE
	r.ringMemory, err = unix.Mmap(r.fd, int64(iouring_syscall.IORING_OFF_SQ_RING), size, prot, share)
	if err != nil {
		return fmt.Errorf("map rings: %w", err)
	}
	sqeSize := int(params.SQEntries) * int(unsafe.Sizeof(iouring_syscall.SubmissionQueueEntry64{}))
	r.sqeMem, err = unix.Mmap(r.fd, int64(iouring_syscall.IORING_OFF_SQES), sqeSize, prot, share)
	if err != nil {
		return fmt.Errorf("map submission entries: %w", err)
	}
	at := func(off uint32) *uint32 { return (*uint32)(unsafe.Pointer(&r.ringMemory[off])) }
	r.sqTail, r.sqMask = at(params.SQOffset.Tail), *at(params.SQOffset.RingMask)
	r.cqHead, r.cqTail, r.cqMask = at(params.CQOffset.Head), at(params.CQOffset.Tail), *at(params.CQOffset.RingMask)
	r.sqArray = unsafe.Slice(at(params.SQOffset.Array), params.SQEntries)
	r.sqes = unsafe.Slice((*iouring_syscall.SubmissionQueueEntry64)(unsafe.Pointer(&r.sqeMem[0])), params.SQEntries)
	r.cqes = unsafe.Slice((*iouring_syscall.CompletionQueueEvent16)(unsafe.Pointer(&r.ringMemory[params.CQOffset.Cqes])),
		params.CQEntries)
	event, err := unix.Eventfd(0, unix.EFD_CLOEXEC|unix.EFD_NONBLOCK)
	if err != nil {
		return fmt.Errorf("eventfd: %w", err)
	}
	r.eventFD = os.NewFile(uintptr(event), "eventfd")
	number := int32(event)
	if err := iouring_syscall.IOURingRegister(r.fd, iouring_syscall.IORING_REGISTER_EVENTFD,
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
		r.wakeWaiter()
	}
}

func (r *ringBackend) wakeWaiter() {
	select {
	case r.wake <- struct{}{}:
	default:
	}
}

// Poll wakes the goroutine blocked in Sync if the sync has completed. Any goroutine may call Poll.
// It makes no system call.
func (r *ringBackend) Poll() {
	if r.syncInFlight.Load() && atomic.LoadUint32(r.cqHead) != atomic.LoadUint32(r.cqTail) {
		r.wakeWaiter()
	}
}

func (r *ringBackend) Name() string { return "io_uring" }

func (r *ringBackend) Close() error {
	if r.eventFD != nil {
		_ = r.eventFD.Close()
	}
	if r.sqeMem != nil {
		_ = unix.Munmap(r.sqeMem)
	}
	if r.ringMemory != nil {
		_ = unix.Munmap(r.ringMemory)
	}
	return unix.Close(r.fd)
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
	tail := *r.sqTail
	k := tail & r.sqMask
	r.sqArray[k] = k
	r.sqes[k].Reset()
	r.sqes[k].PrepOperation(iouring_syscall.IORING_OP_FSYNC, int32(fd), 0, 0, 0)
	r.sqes[k].SetOpFlags(iouring_syscall.IORING_FSYNC_DATASYNC)
	atomic.StoreUint32(r.sqTail, tail+1)
	r.syncInFlight.Store(true)
	defer r.syncInFlight.Store(false)
	if err := r.submit(); err != nil {
		return fmt.Errorf("wal: io_uring submit: %w", err)
	}
	head := *r.cqHead
	for head == atomic.LoadUint32(r.cqTail) {
		<-r.wake
	}
	result := r.cqes[head&r.cqMask].Result()
	atomic.StoreUint32(r.cqHead, head+1)
	return handleSyncResult(f, result)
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

// submit passes the prepared submission entry to the kernel. A kernel worker always performs the
// sync, so the call is short and can bypass the Go scheduler with RawSyscall6.
func (r *ringBackend) submit() error {
	for range maxSubmitAttempts {
		n, _, errno := syscall.RawSyscall6(iouring_syscall.SYS_IO_URING_ENTER, uintptr(r.fd), 1, 0, 0, 0, 0)
		switch {
		case errno == 0 && n == 1:
			return nil
		case errno == 0, errno == syscall.EINTR, errno == syscall.EAGAIN, errno == syscall.EBUSY:
			runtime.Gosched()
		default:
			return errno
		}
	}
	return fmt.Errorf("kernel did not accept the request after %d attempts", maxSubmitAttempts)
}
