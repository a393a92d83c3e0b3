package wal

import (
	"errors"
	"fmt"
	"runtime"
	"sync/atomic"
	"syscall"
	"unsafe"

	iouring_syscall "github.com/iceber/iouring-go/syscall"
	"golang.org/x/sys/unix"
)

const (
	// ringEntries is the size of the submission queue. A lane has at most one writeRequest in flight.
	ringEntries = 4
	// maxSubmitAttempts limits the retries of a submission while the kernel is temporarily short of
	// resources.
	maxSubmitAttempts = 1000
	// registerWorkerAffinity is IORING_REGISTER_IOWQ_AFF from linux/io_uring.h (Linux 5.14).
	registerWorkerAffinity = 17
)

// A ring is an io_uring instance. Only hasCompletion is safe for concurrent use.
//
// Only the raw calls of iouring-go/syscall are used. The library's root package does not link on Go
// 1.23 and later, and adds three goroutine switches per completion.
type ring struct {
	fd         int
	ringMemory []byte
	sqeMemory  []byte
	sqTail     *uint32
	sqMask     uint32
	sqArray    []uint32
	sqes       []iouring_syscall.SubmissionQueueEntry64
	cqHead     *uint32
	cqTail     *uint32
	cqMask     uint32
	cqes       []iouring_syscall.CompletionQueueEvent16

	queued uint32                          // requests that submit has not passed to the kernel yet
	iovecs [maxGroupBuffers + 1]unix.Iovec // the last is for the END file
}

func openRing() (*ring, error) {
	params := &iouring_syscall.IOURingParams{}
	fd, err := iouring_syscall.IOURingSetup(ringEntries, params)
	if err != nil {
		return nil, err
	}
	r := &ring{fd: fd}
	if err := r.mapQueues(params); err != nil {
		_ = r.close()
		return nil, err
	}
	return r, nil
}

// openWatchedRing opens a ring for the calling thread and passes its descriptor to watch.
func openWatchedRing(watch func(fd int) error) (writeQueue, error) {
	r, err := openRing()
	if err != nil {
		return nil, err
	}
	if err := watch(r.fd); err != nil {
		return nil, errors.Join(err, r.close())
	}
	_ = r.pinWorkers() // kernels before 5.14 choose the CPUs themselves
	return r, nil
}

// mapQueues maps the submission and completion queues into memory.
func (r *ring) mapQueues(params *iouring_syscall.IOURingParams) (err error) {
	size := max(int(params.SQOffset.Array)+int(params.SQEntries)*4,
		int(params.CQOffset.Cqes)+int(params.CQEntries)*int(unsafe.Sizeof(iouring_syscall.CompletionQueueEvent16{})))
	const prot, share = unix.PROT_READ | unix.PROT_WRITE, unix.MAP_SHARED | unix.MAP_POPULATE
	r.ringMemory, err = unix.Mmap(r.fd, int64(iouring_syscall.IORING_OFF_SQ_RING), size, prot, share)
	if err != nil {
		return fmt.Errorf("map rings: %w", err)
	}
	sqeSize := int(params.SQEntries) * int(unsafe.Sizeof(iouring_syscall.SubmissionQueueEntry64{}))
	r.sqeMemory, err = unix.Mmap(r.fd, int64(iouring_syscall.IORING_OFF_SQES), sqeSize, prot, share)
	if err != nil {
		return fmt.Errorf("map submission entries: %w", err)
	}
	at := func(off uint32) *uint32 { return (*uint32)(unsafe.Pointer(&r.ringMemory[off])) }
	r.sqTail, r.sqMask = at(params.SQOffset.Tail), *at(params.SQOffset.RingMask)
	r.cqHead, r.cqTail, r.cqMask = at(params.CQOffset.Head), at(params.CQOffset.Tail), *at(params.CQOffset.RingMask)
	r.sqArray = unsafe.Slice(at(params.SQOffset.Array), params.SQEntries)
	r.sqes = unsafe.Slice((*iouring_syscall.SubmissionQueueEntry64)(unsafe.Pointer(&r.sqeMemory[0])), params.SQEntries)
	r.cqes = unsafe.Slice((*iouring_syscall.CompletionQueueEvent16)(unsafe.Pointer(&r.ringMemory[params.CQOffset.Cqes])),
		params.CQEntries)
	return nil
}

// close releases the ring. No request may be in flight.
func (r *ring) close() error {
	if r.sqeMemory != nil {
		_ = unix.Munmap(r.sqeMemory)
	}
	if r.ringMemory != nil {
		_ = unix.Munmap(r.ringMemory)
	}
	return unix.Close(r.fd)
}

// queue returns the next submission entry, cleared.
func (r *ring) queue() *iouring_syscall.SubmissionQueueEntry64 {
	k := (*r.sqTail + r.queued) & r.sqMask
	r.queued++
	r.sqArray[k] = k
	r.sqes[k].Reset()
	return &r.sqes[k]
}

// queueSync queues an fdatasync of fd. Its completion has the tag tagSync.
func (r *ring) queueSync(fd int) {
	sqe := r.queue()
	sqe.PrepOperation(iouring_syscall.IORING_OP_FSYNC, int32(fd), 0, 0, 0)
	sqe.SetOpFlags(iouring_syscall.IORING_FSYNC_DATASYNC)
	sqe.SetUserData(tagSync)
}

// queueWrite queues a pwritev of bufs, which it describes in iovecs.
func (r *ring) queueWrite(tag uint64, fd int, pos int64, iovecs []unix.Iovec, bufs ...[]byte) {
	for i, b := range bufs {
		iovecs[i].Base = &b[0]
		iovecs[i].SetLen(len(b))
	}
	sqe := r.queue()
	sqe.PrepOperation(iouring_syscall.IORING_OP_WRITEV, int32(fd), uint64(uintptr(unsafe.Pointer(&iovecs[0]))),
		uint32(len(bufs)), uint64(pos))
	sqe.SetUserData(tag)
	// A file system may block even a write that asks it not to, so a kernel worker must do the write.
	sqe.SetFlags(iouring_syscall.IOSQE_FLAGS_ASYNC)
}

// linkNext makes the next request wait for the request that was queued last.
func (r *ring) linkNext() {
	last := &r.sqes[(*r.sqTail+r.queued-1)&r.sqMask]
	last.SetFlags(iouring_syscall.IOSQE_FLAGS_ASYNC | iouring_syscall.IOSQE_FLAGS_IO_LINK)
}

// startWrite implements writeQueue.
func (r *ring) startWrite(request writeRequest) (operations int) {
	fd, ok := request.file.Fd()
	if !ok {
		return 0
	}
	r.queueWrite(tagWrite, fd, request.pos, r.iovecs[:], request.bufs...)
	if request.sync {
		r.linkNext()
		r.queueSync(fd)
	}
	if request.endRecord != nil {
		if endFD, ok := request.endFile.Fd(); ok {
			r.linkNext()
			r.queueWrite(tagEndFile, endFD, 0, r.iovecs[maxGroupBuffers:], request.endRecord)
		}
	}
	operations, _ = r.submit() // the caller makes up for missing operations with system calls
	return operations
}

// submit passes the queued requests to the kernel and returns how many of them it accepted. Each
// accepted request produces a completion. The other requests are discarded, and err tells why. A
// kernel worker performs the requests, so the call is short and can bypass the Go scheduler.
func (r *ring) submit() (accepted int, err error) {
	tail, count := *r.sqTail, r.queued
	r.queued = 0
	atomic.StoreUint32(r.sqTail, tail+count)
	for range maxSubmitAttempts {
		n, _, errno := syscall.RawSyscall6(iouring_syscall.SYS_IO_URING_ENTER, uintptr(r.fd), uintptr(count), 0, 0, 0, 0)
		switch {
		case errno == 0 && n == uintptr(count):
			return int(n), nil
		case errno == 0 && n > 0: // submitting the rest separately would break the link
			atomic.StoreUint32(r.sqTail, tail+uint32(n))
			return int(n), fmt.Errorf("kernel accepted only %d of %d requests", n, count)
		case errno == 0, errno == syscall.EINTR, errno == syscall.EAGAIN, errno == syscall.EBUSY:
			runtime.Gosched()
		default:
			atomic.StoreUint32(r.sqTail, tail)
			return 0, errno
		}
	}
	atomic.StoreUint32(r.sqTail, tail)
	return 0, fmt.Errorf("kernel did not accept the request after %d attempts", maxSubmitAttempts)
}

// hasCompletion reports whether takeCompletion will succeed. It makes no system call.
func (r *ring) hasCompletion() bool {
	return atomic.LoadUint32(r.cqHead) != atomic.LoadUint32(r.cqTail)
}

// takeCompletion removes the oldest completion. The result is a byte count or a negated errno.
func (r *ring) takeCompletion() (tag uint64, result int32, ok bool) {
	if !r.hasCompletion() {
		return 0, 0, false
	}
	head := *r.cqHead
	cqe := &r.cqes[head&r.cqMask]
	tag, result = cqe.UserData(), cqe.Result()
	atomic.StoreUint32(r.cqHead, head+1)
	return tag, result, true
}

// awaitCompletion blocks until hasCompletion returns true.
func (r *ring) awaitCompletion() {
	for !r.hasCompletion() {
		_, _ = unix.Poll([]unix.PollFd{{Fd: int32(r.fd), Events: unix.POLLIN}}, -1) // retried after any error
	}
}

// pinWorkers restricts the kernel workers of the calling thread to the CPUs of that thread.
func (r *ring) pinWorkers() error {
	var cpus unix.CPUSet
	if err := unix.SchedGetaffinity(0, &cpus); err != nil {
		return err
	}
	return iouring_syscall.IOURingRegister(r.fd, registerWorkerAffinity, unsafe.Pointer(&cpus),
		uint32(unsafe.Sizeof(cpus)))
}
