package changelog

import (
	"encoding/binary"
	"errors"
	"slices"
	"sort"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/lane"
	"felix/broker/internal/shard/logread"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// A Log is a log of changes together with the state machines derived from it. A Log in memory has no lane, stores
// nothing and commits immediately.
//
// A request goes through these steps:
//
//	cl.Submit(l, request)               // served now, or when the lane is no longer busy
//	request.Serve:
//	    at := cl.Append(l, ...)         // applied to the state machine immediately
//	    cl.WaitForCommit(l, at+1, ...)  // a read waits for the last change that it saw
//	request.OnCommitted                 // sends the response
//
// Each change is stored as one record, (u8 slot, change). The slot identifies the snapshot slot
// that holds the checkpoint of the change's partition. The shard's loop owns the changelog.
type Log struct {
	reader logread.Log // never changes, so any goroutine may use it

	owner         Owner
	scheduler     *Scheduler
	writer        *lane.Writer // nil for a changelog in memory
	lane          *lane.Lane   // the lane of writer, or nil
	id            uint64       // shard ID in the lane; includes ChangelogIDBit for a stream
	stateMachines [numKinds]StateMachine
	hashSeed      uint64

	// Invariant, unless failed is set: startOffset <= committedOffset <= committingUpTo <=
	// appendedOffset.
	startOffset     record.Offset // oldest retained change
	committedOffset record.Offset // the commit offset known to the state machines
	// committingUpTo is the end of the last batch that was written with a sync. The changelog
	// commits up to this offset when that batch completes.
	committingUpTo record.Offset
	appendedOffset record.Offset // offset of the next change

	buffer          []byte        // appended changes that have not been passed to the lane
	bufferedChanges uint32        // number of changes in buffer
	reserved        reservation   // space reserved in the lane for buffer
	needsSync       bool          // buffer contains a change that requires a sync
	needsFsync      bool          // see RequireFsync
	batchesInFlight int           // batches passed to the lane and not yet completed
	durableOffset   record.Offset // end of the last completed batch that was synced
	completedOffset record.Offset // end of the last completed batch, synced or not

	waiters         []pendingCommit // sorted by upTo; entries before firstWaiter are done
	firstWaiter     int
	blockedRequests []Request // blocked by a busy lane; at most SchedulerConfig.MaxBlockedRequests
	scheduled       bool      // listed in scheduler.dirty
	awaitsShrink    bool      // listed in scheduler.used
	writeFailed     bool      // a completion reported an error
	failed          bool      // read-only after a failure; the state is that of the last commit
	closed          bool      // the stream was deleted or the shard was unloaded

	// formatErr is set if Restore found data in an unknown format. The state is then incomplete, so
	// the changelog rejects all requests and writes nothing.
	formatErr error

	checkpoint checkpoint
	rewrite    rewrite
	clock      deadlineClock
}

// A pendingCommit is a CommitWaiter with the offset that it waits for.
type pendingCommit struct {
	upTo record.Offset
	done CommitWaiter
}

const (
	// batchBytes is the buffer size at which changes are flushed as a batch. Batches are
	// kept small because reading one change verifies the checksum of its whole batch.
	batchBytes = 32 << 10
	// maxBufferedBytes limits the changes buffered while the lane is busy. Further requests are
	// blocked.
	maxBufferedBytes = 4 << 20
	// maxUnsyncedChanges limits the changes that were appended without a sync and are therefore
	// uncommitted. The state machines keep undo information for each of them. At the limit, the
	// next batch is synced.
	maxUnsyncedChanges = 4096
)

// An Owner is the shard to which a changelog belongs. Its methods are called on the loop.
type Owner interface {
	// ServedLocally reports whether this broker may write the changelog.
	ServedLocally() bool
	// IsSteppingDown reports whether an owner that is not served locally still has requests in flight.
	IsSteppingDown() bool
	// Closed reports whether the owner has shut down for good.
	Closed() bool
	// HasMoved reports whether a successor in another lane has replaced the owner.
	HasMoved() bool
	// FsyncMode returns the durability that a commit requires.
	FsyncMode() wal.Mode
	// UpdateUsage is called after the size of the state may have changed.
	UpdateUsage()
}

// Config describes a changelog.
type Config struct {
	Owner       Owner
	Reader      logread.Log   // also supplies the log's ID, name and tenant
	Writer      *lane.Writer  // nil for a changelog in memory
	FirstOffset record.Offset // the offset of the first change, unless the log is restored
	HashSeed    uint64        // see Log.HashSeed
}

// NewLog returns an empty changelog without state machines.
func (sc *Scheduler) NewLog(cfg Config) *Log {
	cl := &Log{
		owner: cfg.Owner, scheduler: sc, reader: cfg.Reader, writer: cfg.Writer, id: cfg.Reader.ID,
		hashSeed: cfg.HashSeed, closed: cfg.Owner.Closed(),
	}
	cl.resetOffsets(cfg.FirstOffset, cfg.FirstOffset)
	if w := cfg.Writer; w != nil {
		w.Changelog = cl
		cl.lane = w.Lane
		cl.failed = w.Lane.HasUnknownEnd(cl.id)
	}
	return cl
}

// Attach sets the state machine for a kind of change. It must precede Restore and the first change.
// Stored state of a kind without a state machine counts as an unknown format; see FormatErr.
func (cl *Log) Attach(kind Kind, machine StateMachine) { cl.stateMachines[kind] = machine }

// HashSeed returns the seed of the hash that maps a key to its partition. It is random, hidden from clients, and
// constant for the lifetime of the log.
func (cl *Log) HashSeed() uint64 { return cl.hashSeed }

// StartOffset returns the offset of the oldest retained change.
func (cl *Log) StartOffset() record.Offset { return cl.startOffset }

// CommittedOffset returns the end of the committed changes.
func (cl *Log) CommittedOffset() record.Offset { return cl.committedOffset }

// Failed reports whether a failure has made the changelog read-only.
func (cl *Log) Failed() bool { return cl.failed }

// Closed reports whether Close was called, or the owner was closed from the start.
func (cl *Log) Closed() bool { return cl.closed }

// resetOffsets sets the changelog's range to [start, end), all of it committed.
func (cl *Log) resetOffsets(start, end record.Offset) {
	cl.startOffset = start
	cl.committedOffset, cl.committingUpTo, cl.durableOffset, cl.appendedOffset = end, end, end, end
}

// Submit reserves space for r and serves it. While the lane is busy, r waits in a queue behind the
// earlier requests.
func (cl *Log) Submit(l *core.Loop, r Request) {
	if len(cl.blockedRequests) == 0 {
		if o, busy := cl.reserveFor(l, r); !busy {
			r.Serve(l, o)
			return
		}
	}
	if len(cl.blockedRequests) >= cl.scheduler.cfg.MaxBlockedRequests {
		r.Serve(l, model.Overloaded)
		return
	}
	cl.blockedRequests = append(cl.blockedRequests, r)
	cl.schedule(l)
}

// ReserveForBackgroundWork reserves space for changes that the broker makes on its own, such as deleting
// expired keys. It returns Pending on success. Unlike Submit it never queues, so the caller must
// retry later after any other outcome.
func (cl *Log) ReserveForBackgroundWork(l *core.Loop, bytes int, mayUseReserve bool) model.Outcome {
	o, _ := cl.Reserve(l, bytes, mayUseReserve)
	return o
}

// reserveFor calls Reserve with the space that r needs.
func (cl *Log) reserveFor(l *core.Loop, r Request) (o model.Outcome, busy bool) {
	bytes, mayUseReserve := r.SpaceNeeded()
	return cl.Reserve(l, bytes, mayUseReserve)
}

// Reserve reserves log space for the given bytes of changes. It returns Pending on success, or the
// reason for the failure. busy reports that the failure is temporary and the request should wait.
func (cl *Log) Reserve(l *core.Loop, bytes int, mayUseReserve bool) (o model.Outcome, busy bool) {
	switch {
	case cl.closed && !cl.owner.HasMoved():
		return model.StreamDeleted, false
	case !cl.owner.ServedLocally():
		// During a step-down, hold the request so that it stays ordered after the requests in flight.
		return model.NotLeader, cl.owner.IsSteppingDown()
	case cl.formatErr != nil:
		return model.StorageFailed, false
	case bytes == 0 || cl.lane == nil:
		return model.Pending, false
	case cl.failed:
		return model.StorageFailed, false
	}
	if len(cl.buffer) >= batchBytes && !cl.Flush(l) && len(cl.buffer) >= maxBufferedBytes {
		return model.Overloaded, true
	}
	if err := cl.reserved.add(cl.lane.Log(), bytes, mayUseReserve); err != nil {
		return model.OutcomeOfLogError(err), errors.Is(err, wal.ErrBusy)
	}
	cl.schedule(l)
	return model.Pending, false
}

// Append applies a change, buffers it for the write at the end of the loop pass, and returns its
// offset. The caller must have reserved space with Submit or ReserveForBackgroundWork.
func (cl *Log) Append(l *core.Loop, kind Kind, partition int, change []byte) record.Offset {
	cl.needsSync = true
	return cl.AppendWithoutSync(l, kind, partition, change)
}

// RequireFsync makes the next batch commit only once it is on disk, whatever the owner's fsync mode. It applies to the
// calls of Append under the current reservation.
func (cl *Log) RequireFsync() { cl.needsFsync = true }

// AppendWithoutSync is like Append, but does not request a sync. It suits changes for which
// normally no request waits, such as deliveries and the copies of a rewrite. The change is synced with
// the next change that requires a sync, or when a caller waits for it.
func (cl *Log) AppendWithoutSync(l *core.Loop, kind Kind, partition int, change []byte) record.Offset {
	at := cl.appendedOffset
	cl.bufferChange(slotOf(kind, partition), change)
	cl.applyNewChange(l, kind, at, change)
	return at
}

// AppendWithRecords writes changes and then a batch of the owner's records to the lane, both in one commit group.
// stage must pass the changes, of about sizeHint bytes in total, to Stage. They need no reservation, and are applied
// only if the lane accepts both batches. It returns the lane's error otherwise. The changelog must not have failed.
func (cl *Log) AppendWithRecords(l *core.Loop, records *wal.Batch, sizeHint int, stage func()) error {
	// Remember the buffer's state, to undo the staged changes after an error.
	bytes, count, first := len(cl.buffer), cl.bufferedChanges, cl.appendedOffset
	cl.ensureBuffer()
	cl.buffer = slices.Grow(cl.buffer, sizeHint)
	stage()
	changes, err := cl.buildBatch(l)
	if err == nil {
		err = cl.lane.Log().AppendPair(changes, records, wal.OnCommit,
			cl.writer.Token(lane.TokenChangelog), cl.writer.Token(lane.TokenAppend))
	}
	if err != nil {
		cl.buffer, cl.bufferedChanges, cl.appendedOffset = cl.buffer[:bytes], count, first
		if count == 0 {
			cl.buffer, cl.scheduler.batch.Records = nil, nil // the rejected changes may be large
		}
		return err
	}
	for change := range record.All(cl.buffer[bytes:]) {
		cl.applyNewChange(l, KindOf(change[0]), first, change[1:])
		first++
	}
	cl.onBatchWritten(true)
	return nil
}

// Stage buffers a copy of change without applying it; see AppendWithRecords.
func (cl *Log) Stage(kind Kind, partition int, change []byte) {
	cl.bufferChange(slotOf(kind, partition), change)
}

// applyNewChange applies a change that this broker has just buffered, and schedules the work that
// follows a change: its write, checkpoints and rewrites.
func (cl *Log) applyNewChange(l *core.Loop, kind Kind, at record.Offset, change []byte) {
	deletesData := cl.stateMachines[kind].Apply(at, change)
	if deletesData && cl.lane != nil {
		cl.rewrite.recordDeletion(cl.scheduler.core.AppendMicros(l))
	}
	cl.schedule(l)
}

// bufferChange assigns the next offset to a change and adds it to the write buffer, without
// applying it.
func (cl *Log) bufferChange(slot uint8, change []byte) {
	cl.appendedOffset++
	if cl.lane != nil {
		cl.ensureBuffer()
		cl.buffer = binary.BigEndian.AppendUint32(cl.buffer, uint32(1+len(change)))
		cl.buffer = append(append(cl.buffer, slot), change...)
		cl.bufferedChanges++
		cl.checkpoint.markPartitionChanged(slot, cl.appendedOffset)
	}
}

// ensureBuffer takes a write buffer from the core's pool, unless the changelog has a buffer.
func (cl *Log) ensureBuffer() {
	if cl.buffer == nil {
		cl.buffer = cl.scheduler.buffers.take()
	}
}

// NextOffset returns the offset that the next change will get.
func (cl *Log) NextOffset() record.Offset { return cl.appendedOffset }

// WaitForCommit calls w once the changes below upTo are committed, which may be immediately.
// Waiters are called in the order of upTo, and in call order for equal values.
func (cl *Log) WaitForCommit(l *core.Loop, upTo record.Offset, w CommitWaiter) {
	if cl.lane == nil && upTo > cl.committedOffset {
		cl.commit(l, cl.appendedOffset)
	}
	if upTo <= cl.committedOffset || cl.closed || cl.failed {
		w.OnCommitted(l, upTo <= cl.committedOffset)
		return
	}
	if cl.firstWaiter > len(cl.waiters)/2 {
		n := copy(cl.waiters, cl.waiters[cl.firstWaiter:])
		clear(cl.waiters[n:])
		cl.waiters, cl.firstWaiter = cl.waiters[:n], 0
	}
	at := len(cl.waiters)
	if at > cl.firstWaiter && cl.waiters[at-1].upTo > upTo {
		waiting := cl.waiters[cl.firstWaiter:]
		at = cl.firstWaiter + sort.Search(len(waiting), func(i int) bool { return waiting[i].upTo > upTo })
	}
	cl.waiters = slices.Insert(cl.waiters, at, pendingCommit{upTo, w})
	cl.schedule(l)
}

// commit advances the commit offset, and notifies first the state machines and then the waiters.
func (cl *Log) commit(l *core.Loop, upTo record.Offset) {
	cl.committedOffset = upTo
	cl.committingUpTo = max(cl.committingUpTo, upTo)
	cl.commitStateMachines(upTo)
	for cl.firstWaiter < len(cl.waiters) && cl.waiters[cl.firstWaiter].upTo <= cl.committedOffset {
		cl.popWaiter().OnCommitted(l, true)
	}
}

func (cl *Log) popWaiter() CommitWaiter {
	w := cl.waiters[cl.firstWaiter].done
	cl.waiters[cl.firstWaiter] = pendingCommit{}
	cl.firstWaiter++
	return w
}

// schedule makes Scheduler.Poll call processPending at the end of the loop pass.
func (cl *Log) schedule(l *core.Loop) {
	if cl.scheduled || cl.closed {
		return
	}
	cl.scheduled = true
	cl.scheduler.dirty = append(cl.scheduler.dirty, cl)
	cl.scheduler.core.RequestPoll(l)
}

// processPending flushes the buffered changes, serves the blocked requests, and writes a checkpoint partition if one
// is due. Scheduler.Poll calls it.
func (cl *Log) processPending(l *core.Loop) {
	defer cl.onUsed(l)
	if cl.lane == nil {
		cl.scheduled = false
		cl.commit(l, cl.appendedOffset)
		return
	}
	// A full disk can last indefinitely, so the blocked requests must not wait for the flush to get their rejections.
	busy := !cl.Flush(l) && !cl.lane.Log().DiskFullOffCore()
	for !busy && len(cl.blockedRequests) > 0 {
		var o model.Outcome
		r := cl.blockedRequests[0]
		o, busy = cl.reserveFor(l, r)
		if !busy {
			cl.blockedRequests = cl.blockedRequests[1:]
			r.Serve(l, o)
		}
	}
	flushed := cl.Flush(l)
	if !flushed || busy {
		// Retry in the pass that the next completion or the retry timer starts.
		cl.scheduler.dirty = append(cl.scheduler.dirty, cl)
		cl.scheduler.core.ScheduleRetry(l)
		return
	}
	cl.scheduled = false
	cl.checkpointIfDue()
	cl.copyIfOversized()
	cl.scheduler.rewriter.track(l, cl)
}

// Flush passes the buffered changes to the lane as one batch. It returns false if the write must be
// retried later.
func (cl *Log) Flush(l *core.Loop) bool {
	if cl.failed || cl.closed || !cl.owner.ServedLocally() {
		return true
	}
	if n := len(cl.waiters); n > cl.firstWaiter && cl.waiters[n-1].upTo > cl.committingUpTo {
		if cl.bufferedChanges == 0 {
			// A waiter needs changes that were already written without a sync. Sync a no-op to
			// commit them.
			if err := cl.reserved.add(cl.lane.Log(), HeaderBytes, true); err != nil {
				return cl.handleWriteError(l, err)
			}
			cl.bufferChange(model.SlotNoOp, nil)
		}
		cl.needsSync = true
	}
	if cl.bufferedChanges == 0 {
		if cl.reserved.totalBytes > 0 {
			cl.lane.Log().Unreserve(cl.reserved.totalBytes)
			cl.reserved = reservation{}
		}
		return true
	}
	mode, token := cl.owner.FsyncMode(), lane.TokenChangelog
	// On a full disk, there may be no space for the no-op that would commit unsynced changes later.
	maySkipSync := !cl.needsSync && !cl.lane.Log().DiskFullOffCore()
	if cl.needsFsync {
		mode = wal.OnCommit
	} else if maySkipSync && cl.appendedOffset-cl.committingUpTo < maxUnsyncedChanges {
		mode, token = max(mode, wal.Periodic), lane.TokenUnsyncedChangelog
	}
	b, err := cl.buildBatch(l)
	if err == nil {
		_, err = cl.lane.Log().Append(b, mode, cl.writer.Token(token))
	}
	if err != nil {
		return cl.handleWriteError(l, err)
	}
	cl.onBatchWritten(token == lane.TokenChangelog)
	return true
}

// handleWriteError handles an error from the lane. It returns false if the write should be retried,
// and otherwise fails the changelog.
func (cl *Log) handleWriteError(l *core.Loop, err error) bool {
	if errors.Is(err, wal.ErrBusy) || errors.Is(err, wal.ErrDiskFull) || cl.batchesInFlight > 0 {
		return false // batches in flight must complete before the changelog can fail
	}
	cl.fail(l)
	return true
}

// buildBatch returns the buffered changes as a batch for the lane. The result is valid until the
// next call for any changelog of the core.
func (cl *Log) buildBatch(l *core.Loop) (*wal.Batch, error) {
	ln, base := cl.lane, cl.appendedOffset-record.Offset(cl.bufferedChanges)
	// the first batch of a log that does not start at 0
	if end, _ := ln.Log().End(cl.id); end == 0 && base > 0 {
		if err := cl.writer.SetStart(cl.id, base, wal.None); err != nil {
			return nil, err
		}
	}
	if err := cl.saveClockIfDue(l); err != nil {
		return nil, err
	}
	cl.scheduler.batch = wal.Batch{
		Kind: wal.KindRecords, Shard: cl.id, Base: base, Count: cl.bufferedChanges,
		Time: cl.scheduler.core.AppendMicros(l), Records: cl.buffer, ReservedBytes: cl.reserved.totalBytes,
	}
	return &cl.scheduler.batch, nil
}

// onBatchWritten resets the buffer after the lane has accepted it as a batch. commits is false if
// the batch was written without a sync.
func (cl *Log) onBatchWritten(commits bool) {
	cl.lane.AppendedBytes += uint64(len(cl.buffer)) + lane.BatchOverheadBytes
	cl.rewrite.bytesSinceSizeCheck += len(cl.buffer)
	if commits {
		cl.committingUpTo = cl.appendedOffset
	}
	cl.batchesInFlight++
	cl.scheduler.buffers.put(cl.buffer)
	cl.buffer, cl.scheduler.batch.Records = nil, nil
	cl.bufferedChanges, cl.reserved = 0, reservation{}
	cl.needsSync, cl.needsFsync = false, false
}

// OnDurable implements lane.Sink.
func (cl *Log) OnDurable(kind lane.TokenKind, upTo record.Offset, err error) {
	if kind == lane.TokenRewrite {
		cl.onRewriteDurable(err)
		return
	}
	cl.batchesInFlight--
	switch {
	case err != nil:
		cl.writeFailed = true
	case kind == lane.TokenChangelog:
		cl.durableOffset, cl.completedOffset = upTo, upTo
	default:
		cl.completedOffset = upTo
	}
}

// ProcessCompletions commits the changes that have become durable, and fails the changelog after a
// write error.
func (cl *Log) ProcessCompletions(l *core.Loop) {
	if cl.closed || cl.failed {
		return
	}
	if cl.durableOffset > cl.committedOffset {
		cl.commit(l, cl.durableOffset)
	}
	if cl.writeFailed {
		cl.fail(l)
	}
	cl.onUsed(l)
}

// fail makes the changelog read-only after a log failure, and rolls its state back to the last
// commit.
func (cl *Log) fail(l *core.Loop) {
	if cl.lane.Role() != lane.Standalone {
		return // in a cluster, the lane steps down and rolls back instead
	}
	cl.failed = true
	cl.rollback()
	cl.abortPending(l, model.StorageFailed)
}

// rollback undoes all uncommitted changes.
func (cl *Log) rollback() {
	for _, f := range cl.stateMachines {
		if f != nil {
			f.Rollback(cl.committedOffset)
		}
	}
	cl.appendedOffset, cl.committingUpTo = cl.committedOffset, cl.committedOffset
}

// Resume restarts the background work of the changelog. It needs a running loop because it
// arms timers.
func (cl *Log) Resume(l *core.Loop) {
	cl.scheduler.rewriter.track(l, cl)
}

// Close fails all pending requests. It is called when the stream is deleted or the shard is unloaded.
// The caller must release the state machines.
func (cl *Log) Close(l *core.Loop) {
	cl.closed = true
	// The changelog's memory is no longer charged, so it must not stay reachable until the next scan.
	cl.scheduler.rewriter.untrack(cl)
	if cl.lane != nil {
		cl.lane.Log().Unreserve(cl.reserved.totalBytes)
	}
	cl.abortPending(l, model.StreamDeleted)
}

// abortPending discards the buffered changes, fails all commit waiters, and rejects the blocked
// requests with o.
func (cl *Log) abortPending(l *core.Loop, o model.Outcome) {
	cl.buffer, cl.bufferedChanges, cl.reserved = nil, 0, reservation{}
	for cl.firstWaiter < len(cl.waiters) {
		cl.popWaiter().OnCommitted(l, false)
	}
	cl.RejectBlockedRequests(l, o)
}

// RejectBlockedRequests serves the requests that wait for a busy lane with the rejection o.
func (cl *Log) RejectBlockedRequests(l *core.Loop, o model.Outcome) {
	for len(cl.blockedRequests) > 0 {
		r := cl.blockedRequests[0]
		cl.blockedRequests = cl.blockedRequests[1:]
		r.Serve(l, o)
	}
}

// ReadOffCore returns the committed change at the given offset, without its slot byte. It blocks on
// the disk and must not be called on an event loop. The error is a *wal.TrimmedError, a
// *wal.CorruptionError or a read error.
func (cl *Log) ReadOffCore(at record.Offset) (change []byte, err error) {
	b, err := cl.reader.ReadRecord(at)
	if err != nil {
		return nil, err
	}
	return b[1:], nil
}

// BlockedRequests returns the number of requests that wait for a busy lane.
func (cl *Log) BlockedRequests() int { return len(cl.blockedRequests) }

// FormatErr returns an error if the changelog holds data in an unknown format. Its state is then incomplete.
func (cl *Log) FormatErr() error { return cl.formatErr }
