package wal

import (
	"errors"
	"fmt"
	"slices"
	"syscall"

	"felix/core/pace"
)

// This file lets the owner of a lane write a commit group without the writer goroutine:
//
//	owner:   Append or Store -> Commit -> tryStart                     Drain -> poll
//	kernel:                               pwritev -> fdatasync [-> END file] ---^
//
// The owner takes this path only if no step can block. It leaves a group to the writer goroutine if
// that goroutine is busy, if the segment must be rolled, or if zeros are being written to the group's
// place. It holds writer.mu from the submission until the group is in the index, so groups and jobs
// that the writer goroutine receives in the meantime are written afterwards.
//
// A replica links the write of its END file to the sync. It leaves snapshots and changes of the term or
// vote to the writer goroutine. If several RaftWrites are waiting, only the last is followed by a sync.

// The tags identify the requests in a ring.
const (
	tagWrite uint64 = iota
	tagSync
	tagEndFile
	tagCount
)

// resultCanceled is the result of a request that never ran.
const resultCanceled = -int32(syscall.ECANCELED)

// A writeRequest is a chain of up to three operations, each of which starts when the previous one has
// ended. Its buffers must stay unchanged until all operations have completed.
type writeRequest struct {
	file File
	bufs [][]byte // written at byte pos of file; not empty
	pos  int64
	sync bool // an fdatasync follows, which is canceled unless all bytes were written
	// endRecord, if not nil, is written to the start of endFile after the sync. It is canceled together
	// with the sync, but Linux may perform it after a sync that has failed.
	endRecord []byte
	endFile   File
}

// A writeQueue performs writes in the background. It is an io_uring instance, except in tests.
type writeQueue interface {
	// startWrite returns the number of operations that it has started. It does not block.
	startWrite(request writeRequest) (operations int)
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

	// waiting holds the RaftWrites that have not been started, oldest first. They count towards
	// Lane.groupsInFlight, and so towards maxQueuedWrites.
	waiting []*groupBuffer
	// needsSync is set if the last started RaftWrite relies on the sync of a waiting RaftWrite.
	needsSync bool
}

// An ownerWrite is a group that the owner has submitted.
type ownerWrite struct {
	buffer  *groupBuffer
	group   encodedGroup
	results [tagCount]int32 // indexed by tag; a byte count or a negated errno
	// isLast is false for a RaftWrite that completes together with a later RaftWrite.
	isLast bool
	// writesEndFile is set if the END file is written too. The owner then holds endFile.mu.
	writesEndFile bool
}

// ErrNoOwnerRing is returned by OpenOwnerRing if the options rule out writes by the owner.
var ErrNoOwnerRing = errors.New("wal: the lane's options require a writer goroutine")

// OpenOwnerRing makes Commit submit groups to an io_uring instance of the owner whenever that is
// possible without blocking. The completion of such a group does not cause a call of Options.Notify.
// Instead, OpenOwnerRing passes a descriptor to watch, and the owner must call Drain whenever that
// descriptor becomes readable. Close closes the descriptor. The kernel does the writes on the CPUs of
// the calling thread, if it supports that.
//
// OpenOwnerRing keeps a ring that is already open. It returns ErrNoOwnerRing, ErrClosed, ErrPoisoned, the error of
// watch, or the reason why io_uring is unavailable. The lane then keeps using its writer goroutine.
func (l *Lane) OpenOwnerRing(watch func(fd int) error) error {
	if err := l.checkUsable(); err != nil || l.ownerWriter != nil {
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

// startWaiting starts the oldest waiting RaftWrite, unless an earlier write is still running. If the
// owner cannot write it, the writer goroutine gets all waiting RaftWrites.
func (o *ownerWriter) startWaiting() {
	if len(o.waiting) == 0 || o.awaited > 0 || !o.needsSync && o.lane.groupsInFlight > len(o.waiting) {
		return
	}
	o.needsSync = len(o.waiting) > 1
	if o.tryStart(o.waiting[0], !o.needsSync) {
		o.waiting = slices.Delete(o.waiting, 0, 1)
	} else {
		o.passWaitingToWriter()
	}
}

func (o *ownerWriter) passWaitingToWriter() {
	for _, g := range o.waiting {
		g.ownerHasRing = true
		o.lane.toWriter <- g
	}
	o.waiting = slices.Delete(o.waiting, 0, len(o.waiting))
	o.needsSync = false
}

// tryStart submits g to the ring. It returns false if g must go to the writer goroutine, which must not
// have an earlier group in its queue. For isLast, see ownerWrite.
func (o *ownerWriter) tryStart(g *groupBuffer, isLast bool) bool {
	l := o.lane
	if !l.writer.mu.TryLock() {
		return false
	}
	group, ok := o.encode(g, isLast)
	if !ok || !o.submit(ownerWrite{buffer: g, group: group, isLast: isLast}) {
		l.writer.mu.Unlock()
		return false
	}
	l.stats.ownerWrites.Add(1)
	return true
}

// encode returns g as the next group of the log. ok is false if writing it could block. The caller holds
// writer.mu.
func (o *ownerWriter) encode(g *groupBuffer, isLast bool) (group encodedGroup, ok bool) {
	w := &o.lane.writer
	if o.lane.Err() != nil || !w.fitsActiveSegment(g.directory, g.body) {
		return group, false
	}
	switch r := g.raftWrite; {
	case r == nil:
		group = w.encodeGroup(g.directory, g.body, g.needsSync, false)
	case r.Entry.Index == 0 || r.Term != w.term || r.Vote != w.vote || !w.tryApplyCommitIndex():
		return group, false
	default:
		w.currentEntry = &r.Entry
		group = w.encodeGroup(g.directory, g.body, isLast, false)
		w.currentEntry = nil
	}
	return group, w.claimFromZeroing(group.size)
}

// submit reports whether the kernel has accepted the write. The caller holds writer.mu.
func (o *ownerWriter) submit(write ownerWrite) bool {
	l, group := o.lane, &write.group
	seg := l.writer.activeSegment
	request := writeRequest{file: seg.file, bufs: group.bufs, pos: seg.writePos, sync: group.sync}
	write.writesEndFile = group.sync && l.writer.replicated
	if write.writesEndFile {
		request.endFile = l.endFile.file
		request.endRecord = l.writer.tryLockEndFile(group.header.sequence)
		if request.endRecord == nil {
			return false
		}
	}
	// An operation that the kernel rejects keeps its initial result, and is repeated with a system call.
	write.results = [tagCount]int32{resultCanceled, resultCanceled, resultCanceled}
	o.write = write
	o.awaited = o.ring.startWrite(request)
	if o.awaited == 0 && write.writesEndFile {
		l.endFile.mu.Unlock()
	}
	return o.awaited > 0
}

// poll passes the owner's write to Drain if the kernel has completed it. It does not block.
func (o *ownerWriter) poll() {
	if o.awaited == 0 || !o.takeCompletions() {
		return
	}
	if o.write.isGroupWritten() && o.write.isEndFileWritten() && o.lane.idx.mu.TryLock() {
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

func (w *ownerWrite) isEndFileWritten() bool {
	return !w.writesEndFile || w.results[tagEndFile] == endFileSize
}

func (w *ownerWrite) isGroupWritten() bool {
	return int64(w.results[tagWrite]) == w.group.size && (!w.group.sync || w.results[tagSync] == 0)
}

// failure returns the error that the disk has reported. It returns nil if the write was only short, or
// if a request was canceled before it ran; see handleSyncResult for the causes.
func (w *ownerWrite) failure() error {
	for tag, call := range [...]string{tagWrite: "pwritev", tagSync: "fdatasync", tagEndFile: "write END"} {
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
	if err == nil && !w.isGroupWritten() {
		seg := o.lane.writer.activeSegment
		err = syncBackend{}.Write(seg.file, w.group.bufs, seg.writePos, w.group.sync)
	}
	endFile := &o.lane.endFile
	if err == nil && !w.isEndFileWritten() {
		err = endFile.writeBuffer()
	}
	if err != nil {
		if w.writesEndFile {
			// The file may name a group that is not durable. If restoring it fails too, the next
			// Open reports an UncertainTail, which is safe.
			_ = endFile.write()
		}
		o.end(w, o.lane.writer.poisonAfterWrite(&w.group, err))
		return
	}
	o.lane.idx.mu.Lock()
	o.finish(w)
}

// end passes the group to Drain, and releases endFile.mu and writer.mu.
func (o *ownerWriter) end(w *ownerWrite, err error) {
	l := o.lane
	if w.writesEndFile {
		if err == nil {
			l.endFile.record.syncedSequence = w.group.header.sequence
			pace.Wake(l.endFile.dirtySignal)
		}
		l.endFile.mu.Unlock()
	}
	l.reportDiskWrite(DiskWrite{Bytes: w.group.size, Sync: w.group.sync, Err: err}, w.group.encodedAt)
	if w.buffer.raftWrite == nil {
		l.writer.returnGroup(w.buffer, err)
	} else {
		l.writer.returnRaftWrite(w.buffer, w.isLast)
	}
	*w = ownerWrite{} // an idle lane must not keep a large entry in memory
	l.writer.armIdleTimer()
	l.writer.mu.Unlock()
}

// close waits for the write in flight, if any, and closes the ring. The writer goroutine gets the
// waiting RaftWrites.
func (o *ownerWriter) close() {
	if o.awaited > 0 {
		for !o.takeCompletions() {
			o.ring.awaitCompletion()
		}
		o.finishBlocking(&o.write)
	}
	o.passWaitingToWriter()
	_ = o.ring.close()
}
