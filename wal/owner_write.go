package wal

import (
	"errors"
	"fmt"
	"syscall"
)

// This file lets the owner of a standalone lane write a commit group without the writer goroutine:
//
//	owner:   Append -> Commit -> tryStartOwnerWrite        Drain -> ownerWriter.poll -> OnDurable
//	kernel:                      pwritev -> fdatasync -----^
//
// The owner takes this path only if no step can block. It leaves a group to the writer goroutine if
// that goroutine is busy, if the segment must be rolled, or if zeros are being written to the group's
// place. It holds writer.mu from the submission until the group is in the index, so groups and jobs
// that the writer goroutine receives in the meantime are written afterwards.

// The tags identify the requests in a ring.
const (
	tagWrite uint64 = iota
	tagSync
)

// resultCanceled is the result of a request that never ran.
const resultCanceled = -int32(syscall.ECANCELED)

// A writeQueue performs writes in the background. It is an io_uring instance, except in tests.
type writeQueue interface {
	// startWrite starts a pwritev of bufs, which must not be empty and must stay unchanged until the
	// write has completed. If sync is true, an fdatasync follows, which is canceled unless all bytes were
	// written. startWrite returns the number of requests that it has started, and does not block.
	startWrite(f File, bufs [][]byte, off int64, sync bool) (requests int)
	// takeCompletion returns the result of a request, a byte count or a negated errno. It does not block.
	takeCompletion() (tag uint64, result int32, ok bool)
	// awaitCompletion blocks until takeCompletion will succeed.
	awaitCompletion()
	close() error
}

// An ownerWriter holds the owner's ring and the write that is in flight on it.
type ownerWriter struct {
	lane *Lane
	ring writeQueue
	// awaited is the number of completions that have not arrived. It is 0 if no write is in flight.
	awaited int
	write   ownerWrite
}

// An ownerWrite is a group that the owner has submitted.
type ownerWrite struct {
	buffer  *groupBuffer
	group   encodedGroup
	results [2]int32 // indexed by tag; a byte count or a negated errno
}

// ErrNoOwnerRing is returned by OpenOwnerRing if the options rule out writes by the owner.
var ErrNoOwnerRing = errors.New("wal: the lane's options require a writer goroutine")

// OpenOwnerRing makes Commit submit groups to an io_uring instance of the owner whenever that is
// possible without blocking. The completion of such a group does not cause a call of Options.Notify.
// Instead, OpenOwnerRing passes a descriptor to watch, and the owner must call Drain whenever that
// descriptor becomes readable. Close closes the descriptor. The kernel does the writes on the CPUs of
// the calling thread, if it supports that.
//
// Call OpenOwnerRing at most once. It returns ErrNoOwnerRing, ErrClosed, ErrPoisoned, the error of
// watch, or the reason why io_uring is unavailable. The lane then keeps using its writer goroutine, as a
// replica always does.
func (l *Lane) OpenOwnerRing(watch func(fd int) error) error {
	if err := l.checkUsable(); err != nil {
		return err
	}
	if l.opts.Backend == BackendSync || l.opts.WrapBackend != nil {
		return ErrNoOwnerRing
	}
	r, err := openWatchedRing(watch)
	if err != nil {
		return fmt.Errorf("wal: open io_uring: %w", err)
	}
	l.ownerWriter = &ownerWriter{lane: l, ring: r}
	return nil
}

// tryStartOwnerWrite submits the open group to the owner's ring. It returns false if the group must go
// to the writer goroutine. No group may be in flight.
func (l *Lane) tryStartOwnerWrite() bool {
	if l.ownerWriter == nil || !l.writer.mu.TryLock() {
		return false
	}
	if !l.ownerWriter.submit(l.openGroup) {
		l.writer.mu.Unlock()
		return false
	}
	l.openGroup = nil
	l.groupsInFlight++
	l.stats.ownerWrites.Add(1)
	return true
}

// submit reports whether the kernel has accepted the write of g. The caller holds writer.mu.
func (o *ownerWriter) submit(g *groupBuffer) bool {
	l := o.lane
	seg := l.writer.activeSegment
	if l.Err() != nil || !l.writer.fitsActiveSegment(g.directory, g.body) {
		return false
	}
	group := l.writer.encodeGroup(g.directory, g.body, g.needsSync, false)
	if !l.writer.claimFromZeroing(group.size) {
		return false
	}
	o.write = ownerWrite{buffer: g, group: group, results: [2]int32{resultCanceled, resultCanceled}}
	// A request that the kernel rejects keeps its initial result, and is repeated with a system call.
	o.awaited = o.ring.startWrite(seg.file, group.bufs, seg.writePos, group.sync)
	return o.awaited > 0
}

// poll passes the owner's write to Drain if the kernel has completed it. It does not block.
func (o *ownerWriter) poll() {
	if o.awaited == 0 || !o.takeCompletions() {
		return
	}
	if o.write.hasSucceeded() && o.lane.idx.mu.TryLock() {
		o.finish(&o.write)
		return
	}
	// The next write cannot reuse o.write before this goroutine has released writer.mu.
	go func() {
		o.finishBlocking(&o.write)
		o.lane.opts.Notify()
	}()
}

// takeCompletions collects the results that have arrived, and reports whether none is missing.
func (o *ownerWriter) takeCompletions() bool {
	for ; o.awaited > 0; o.awaited-- {
		tag, result, ok := o.ring.takeCompletion()
		if !ok {
			return false
		}
		o.write.results[tag] = result
	}
	return true
}

func (w *ownerWrite) hasSucceeded() bool {
	return int64(w.results[tagWrite]) == w.group.size && (!w.group.sync || w.results[tagSync] == 0)
}

// failure returns the error that the disk has reported. It returns nil if the write was only short, or
// if a request was canceled before it ran; see handleSyncResult for the causes.
func (w *ownerWrite) failure() error {
	for tag, call := range [...]string{tagWrite: "pwritev", tagSync: "fdatasync"} {
		if result := w.results[tag]; result < 0 && result != resultCanceled {
			return fmt.Errorf("io_uring %s: %w", call, syscall.Errno(-result))
		}
	}
	return nil
}

// finish records a successful write. The caller holds writer.mu and index.mu, and
// finish releases both.
func (o *ownerWriter) finish(w *ownerWrite) {
	o.lane.writer.recordWrittenGroup(&w.group)
	o.lane.idx.mu.Unlock()
	o.end(w, nil)
}

// finishBlocking is like finish for any result, but waits for index.mu and
// repeats a write that did not run to its end. A failed sync is never repeated.
func (o *ownerWriter) finishBlocking(w *ownerWrite) {
	err := w.failure()
	if err == nil && !w.hasSucceeded() {
		seg := o.lane.writer.activeSegment
		err = syncBackend{}.Write(seg.file, w.group.bufs, seg.writePos, w.group.sync)
	}
	if err != nil {
		o.end(w, o.lane.writer.poisonAfterWrite(&w.group, err))
		return
	}
	o.lane.idx.mu.Lock()
	o.finish(w)
}

// end passes the group to Drain and releases writer.mu.
func (o *ownerWriter) end(w *ownerWrite, err error) {
	o.lane.reportDiskWrite(DiskWrite{Bytes: w.group.size, Sync: w.group.sync, Err: err}, w.group.encodedAt)
	o.lane.writer.returnGroup(w.buffer, err)
	o.lane.writer.armIdleTimer()
	o.lane.writer.mu.Unlock()
}

// close waits for the write in flight, if any, and closes the ring.
func (o *ownerWriter) close() {
	if o.awaited > 0 {
		for !o.takeCompletions() {
			o.ring.awaitCompletion()
		}
		o.finishBlocking(&o.write)
	}
	_ = o.ring.close()
}
