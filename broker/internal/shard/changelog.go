package shard

import (
	"encoding/binary"
	"errors"
	"hash/maphash"
	"slices"
	"sort"

	"felix/broker/internal/changelog"
	"felix/broker/internal/lane"
	"felix/broker/internal/logread"
	"felix/broker/internal/model"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// A changelog is a log of changes together with the state machines derived from it. A cache shard
// stores its changelog under the shard's own ID. A durable stream shard gets a changelog next to
// its records, in the same lane, when it first uses a consumer group or a commit. The changelog of
// an in-memory cache has no lane and commits immediately.
//
// A request goes through these steps:
//
//	cl.submit(l, request)               // served now, or when the lane is no longer busy
//	request.Serve:
//	    at := cl.append(l, ...)         // applied to the state machine immediately
//	    cl.waitForCommit(l, at+1, ...)  // a read waits for the last change that it saw
//	request.OnCommitted                 // sends the response
//
// Each change is stored as one record, (u8 slot, change). The slot identifies the snapshot slot
// that holds the checkpoint of the change's partition. The shard's loop owns the changelog.
type ChangelogLog struct {
	reader logread.Log // never changes, so any goroutine may use it

	shard         *Shard
	host          *Host
	lane          *Lane  // nil for an in-memory cache
	id            uint64 // shard ID in the lane; includes ChangelogIDBit for a stream
	stateMachines [changelog.NumKinds]changelog.StateMachine
	// hashSeed seeds the hash that maps a key to its partition. It is random, hidden from clients, and
	// constant for the lifetime of the log.
	hashSeed uint64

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
	reservedBytes   int64         // space reserved in the lane for buffer
	needsSync       bool          // buffer contains a change that requires a sync
	batchesInFlight int           // batches passed to the lane and not yet completed
	durableOffset   record.Offset // end of the last completed batch that was synced
	completedOffset record.Offset // end of the last completed batch, synced or not

	waiters         []pendingCommit // sorted by upTo; entries before firstWaiter are done
	firstWaiter     int
	blockedRequests []changelog.Request // blocked by a busy lane; at most HostConfig.MaxBlockedRequests
	scheduled       bool                // listed in host.dirtyChangelogs
	awaitsShrink    bool                // listed in host.usedChangelogs
	writeFailed     bool                // a completion reported an error
	failed          bool                // read-only after a failure; the state is that of the last commit
	closed          bool                // the stream was deleted or the shard was unloaded

	// formatErr is set if restore found data in an unknown format. The state is then incomplete, so
	// the changelog rejects all requests and writes nothing.
	formatErr error

	checkpoint checkpoint
	compaction compaction
	clock      deadlineClock
}

// A pendingCommit is a changelog.CommitWaiter with the offset that it waits for.
type pendingCommit struct {
	upTo record.Offset
	done changelog.CommitWaiter
}

const (
	// changelogBatchBytes is the buffer size at which changes are flushed as a batch. Batches are
	// kept small because reading one change verifies the checksum of its whole batch.
	changelogBatchBytes = 32 << 10
	// maxBufferedBytes limits the changes buffered while the lane is busy. Further requests are
	// blocked.
	maxBufferedBytes = 4 << 20
	// maxUnsyncedChanges limits the changes that were appended without a sync and are therefore
	// uncommitted. The state machines keep undo information for each of them. At the limit, the
	// next batch is synced.
	maxUnsyncedChanges = 4096
)

// ensureChangelog returns the changelog of a cache shard or a durable stream shard, creating it on
// first use.
func (s *Shard) ensureChangelog() *ChangelogLog {
	if s.changelog != nil {
		return s.changelog
	}
	cl := &ChangelogLog{reader: s.Log().Changelog(), shard: s, host: s.host, closed: s.deleted}
	s.changelog = cl
	if s.log == nil {
		cl.hashSeed = maphash.String(maphash.MakeSeed(), "")
		first := s.firstInMemoryVersion()
		cl.resetOffsets(first, first)
	} else {
		cl.lane, cl.id = s.log.lane, s.log.id
		if s.stream.Config.Kind != model.KindCache {
			cl.id |= model.ChangelogIDBit
			// After the loss of a lane, start at the new generation's first offset so that no
			// offset is reused.
			first := s.log.startOffset - s.log.startOffset%record.OffsetsPerGeneration
			cl.resetOffsets(first, first)
		}
		cl.hashSeed = model.Mix64(s.hashSeed() ^ model.Mix64(model.ShardID(s.stream.ID, s.index)|cl.id&model.ChangelogIDBit))
		cl.failed = cl.lane.HasUnknownEnd(cl.id)
		cl.lane.changelogs[cl] = struct{}{}
		s.log.writer.Changelog = cl
	}
	s.host.newStateMachines(cl)
	if s.deleted && s.cacheStore != nil {
		s.cacheStore.Close() // an open store would keep the tenant's values in memory
	}
	return cl
}

// newStateMachines creates the state machines of a new changelog.
func newStateMachines(cl *ChangelogLog) {
	cl.shard.cacheStore = newCacheStore(cl)
	cl.stateMachines[changelog.KindCache] = cl.shard.cacheStore
	cl.stateMachines[changelog.KindIdempotentWrite] = cl.shard.cacheStore.idempotentWriters
	for id, service := range cl.host.Services {
		if service.Attach != nil {
			cl.shard.Attachments[id] = service.Attach(cl.shard)
		}
	}
}

// resetOffsets sets the changelog's range to [start, end), all of it committed.
func (cl *ChangelogLog) resetOffsets(start, end record.Offset) {
	cl.startOffset = start
	cl.committedOffset, cl.committingUpTo, cl.durableOffset, cl.appendedOffset = end, end, end, end
}

// Submit reserves space for r and serves it. While the lane is busy, r waits in a queue behind the
// earlier requests.
func (cl *ChangelogLog) Submit(l *core.Loop, r changelog.Request) {
	if len(cl.blockedRequests) == 0 {
		if o, busy := cl.reserveFor(l, r); !busy {
			r.Serve(l, o)
			return
		}
	}
	if len(cl.blockedRequests) >= cl.host.cfg.MaxBlockedRequests {
		r.Serve(l, model.Overloaded)
		return
	}
	cl.blockedRequests = append(cl.blockedRequests, r)
	cl.schedule(l)
}

// ReserveForBackgroundWork reserves space for changes that the broker makes on its own, such as deleting
// expired keys. It returns Pending on success. Unlike submit it never queues, so the caller must
// retry later after any other outcome.
func (cl *ChangelogLog) ReserveForBackgroundWork(l *core.Loop, bytes int, mayUseReserve bool) model.Outcome {
	o, _ := cl.reserve(l, bytes, mayUseReserve)
	return o
}

// reserveFor calls reserve with the space that r needs.
func (cl *ChangelogLog) reserveFor(l *core.Loop, r changelog.Request) (o model.Outcome, busy bool) {
	bytes, mayUseReserve := r.SpaceNeeded()
	return cl.reserve(l, bytes, mayUseReserve)
}

// reserve reserves log space for the given bytes of changes. It returns Pending on success, or the
// reason for the failure. busy reports that the failure is temporary and the request should wait.
func (cl *ChangelogLog) reserve(l *core.Loop, bytes int, mayUseReserve bool) (o model.Outcome, busy bool) {
	switch {
	case cl.closed && !cl.shard.isRetired:
		return model.StreamDeleted, false
	case !cl.shard.ServedLocally():
		// During a step-down, hold the request so that it stays ordered after the requests in flight.
		return model.NotLeader, cl.shard.lane().Role() == lane.SteppingDown
	case cl.formatErr != nil:
		return model.StorageFailed, false
	case bytes == 0 || cl.lane == nil:
		return model.Pending, false
	case cl.failed:
		return model.StorageFailed, false
	}
	if len(cl.buffer) >= changelogBatchBytes && !cl.flush(l) && len(cl.buffer) >= maxBufferedBytes {
		return model.Overloaded, true
	}
	if cl.reservedBytes == 0 {
		bytes += wal.MaxBatchOverheadBytes
	}
	if err := cl.lane.Log().Reserve(bytes, mayUseReserve); err != nil {
		return outcomeOfLogError(err), errors.Is(err, wal.ErrBusy)
	}
	cl.reservedBytes += int64(bytes)
	cl.schedule(l)
	return model.Pending, false
}

// Append applies a change, buffers it for the write at the end of the loop pass, and returns its
// offset. The caller must have reserved space with submit or reserveForBackgroundWork.
func (cl *ChangelogLog) Append(l *core.Loop, kind changelog.Kind, partition int, change []byte) record.Offset {
	cl.needsSync = true
	return cl.AppendWithoutSync(l, kind, partition, change)
}

// AppendWithoutSync is like append, but does not request a sync. It suits changes for which
// normally no request waits, such as deliveries and compaction copies. The change is synced with
// the next change that requires a sync, or when a caller waits for it.
func (cl *ChangelogLog) AppendWithoutSync(l *core.Loop, kind changelog.Kind, partition int, change []byte) record.Offset {
	at := cl.appendedOffset
	cl.bufferChange(slotOf(kind, partition), change)
	cl.applyNewChange(l, kind, at, change)
	return at
}

// applyNewChange applies a change that this broker has just buffered, and schedules the work that
// follows a change: its write, checkpoints and compaction.
func (cl *ChangelogLog) applyNewChange(l *core.Loop, kind changelog.Kind, at record.Offset, change []byte) {
	deletesData := cl.stateMachines[kind].Apply(at, change)
	if deletesData && cl.lane != nil {
		cl.compaction.recordDeletion(cl.host.AppendMicros(l))
	}
	cl.schedule(l)
}

// bufferChange assigns the next offset to a change and adds it to the write buffer, without
// applying it.
func (cl *ChangelogLog) bufferChange(slot uint8, change []byte) {
	cl.appendedOffset++
	if cl.lane != nil {
		cl.ensureBuffer()
		cl.buffer = binary.BigEndian.AppendUint32(cl.buffer, uint32(1+len(change)))
		cl.buffer = append(append(cl.buffer, slot), change...)
		cl.bufferedChanges++
		cl.checkpoint.markPartitionChanged(slot, cl.appendedOffset)
	}
}

// ensureBuffer takes a write buffer from the host's pool, unless the changelog has a buffer.
func (cl *ChangelogLog) ensureBuffer() {
	if cl.buffer == nil {
		cl.buffer = cl.host.changelogBuffers.take()
	}
}

// NextOffset returns the offset that the next change will get.
func (cl *ChangelogLog) NextOffset() record.Offset { return cl.appendedOffset }

// WaitForCommit calls w once the changes below upTo are committed, which may be immediately.
// Waiters are called in the order of upTo, and in call order for equal values.
func (cl *ChangelogLog) WaitForCommit(l *core.Loop, upTo record.Offset, w changelog.CommitWaiter) {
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
func (cl *ChangelogLog) commit(l *core.Loop, upTo record.Offset) {
	cl.committedOffset = upTo
	cl.committingUpTo = max(cl.committingUpTo, upTo)
	cl.commitStateMachines(upTo)
	for cl.firstWaiter < len(cl.waiters) && cl.waiters[cl.firstWaiter].upTo <= cl.committedOffset {
		cl.popWaiter().OnCommitted(l, true)
	}
}

func (cl *ChangelogLog) popWaiter() changelog.CommitWaiter {
	w := cl.waiters[cl.firstWaiter].done
	cl.waiters[cl.firstWaiter] = pendingCommit{}
	cl.firstWaiter++
	return w
}

// schedule makes Host.Poll call processPending at the end of the loop pass.
func (cl *ChangelogLog) schedule(l *core.Loop) {
	if cl.scheduled || cl.closed {
		return
	}
	cl.scheduled = true
	cl.host.dirtyChangelogs = append(cl.host.dirtyChangelogs, cl)
	cl.host.RequestPoll(l)
}

// processPending flushes the buffered changes, serves the blocked requests, and writes a checkpoint partition if one
// is due. Host.Poll calls it.
func (cl *ChangelogLog) processPending(l *core.Loop) {
	defer cl.onUsed(l)
	if cl.lane == nil {
		cl.scheduled = false
		cl.commit(l, cl.appendedOffset)
		return
	}
	busy := !cl.flush(l)
	for !busy && len(cl.blockedRequests) > 0 {
		var o model.Outcome
		r := cl.blockedRequests[0]
		o, busy = cl.reserveFor(l, r)
		if !busy {
			cl.blockedRequests = cl.blockedRequests[1:]
			r.Serve(l, o)
		}
	}
	flushed := cl.flush(l)
	if !flushed || busy {
		// Retry in the pass that the next completion or the retry timer starts.
		cl.host.dirtyChangelogs = append(cl.host.dirtyChangelogs, cl)
		cl.host.ScheduleRetry(l)
		return
	}
	cl.scheduled = false
	cl.checkpointIfDue()
	cl.copyIfOversized()
	cl.host.compactor.track(l, cl)
}

// flush passes the buffered changes to the lane as one batch. It returns false if the write must be
// retried later.
func (cl *ChangelogLog) flush(l *core.Loop) bool {
	if cl.failed || cl.closed || !cl.shard.ServedLocally() {
		return true
	}
	if n := len(cl.waiters); n > cl.firstWaiter && cl.waiters[n-1].upTo > cl.committingUpTo {
		if cl.bufferedChanges == 0 {
			// A waiter needs changes that were already written without a sync. Sync a no-op to
			// commit them.
			if err := cl.lane.Log().Reserve(wal.MaxBatchOverheadBytes+changelog.HeaderBytes, true); err != nil {
				return cl.handleWriteError(l, err)
			}
			cl.reservedBytes += wal.MaxBatchOverheadBytes + changelog.HeaderBytes
			cl.bufferChange(model.SlotNoOp, nil)
		}
		cl.needsSync = true
	}
	if cl.bufferedChanges == 0 {
		if cl.reservedBytes > 0 {
			cl.lane.Log().Unreserve(cl.reservedBytes)
			cl.reservedBytes = 0
		}
		return true
	}
	mode, token := cl.shard.stream.settings.Load().FsyncMode, lane.TokenChangelog
	if !cl.needsSync && cl.appendedOffset-cl.committingUpTo < maxUnsyncedChanges {
		mode, token = max(mode, wal.Periodic), lane.TokenUnsyncedChangelog
	}
	b, err := cl.buildBatch(l)
	if err == nil {
		_, err = cl.lane.Log().Append(b, mode, cl.shard.log.writer.Token(token))
	}
	if err != nil {
		return cl.handleWriteError(l, err)
	}
	cl.onBatchWritten(token == lane.TokenChangelog)
	return true
}

// handleWriteError handles an error from the lane. It returns false if the write should be retried,
// and otherwise fails the changelog.
func (cl *ChangelogLog) handleWriteError(l *core.Loop, err error) bool {
	if errors.Is(err, wal.ErrBusy) || errors.Is(err, wal.ErrDiskFull) || cl.batchesInFlight > 0 {
		return false // batches in flight must complete before the changelog can fail
	}
	cl.fail(l)
	return true
}

// buildBatch returns the buffered changes as a batch for the lane. The result is valid until the
// next call for any changelog of the lane.
func (cl *ChangelogLog) buildBatch(l *core.Loop) (*wal.Batch, error) {
	ln, base := cl.lane, cl.appendedOffset-record.Offset(cl.bufferedChanges)
	// the first batch of a log that does not start at 0
	if end, _ := ln.Log().End(cl.id); end == 0 && base > 0 {
		if err := cl.shard.log.writer.SetStart(cl.id, base, wal.None); err != nil {
			return nil, err
		}
	}
	if err := cl.saveClockIfDue(l); err != nil {
		return nil, err
	}
	ln.changelogBatch = wal.Batch{
		Kind: wal.KindRecords, Shard: cl.id, Base: base, Count: cl.bufferedChanges,
		Time: cl.host.AppendMicros(l), Records: cl.buffer, ReservedBytes: cl.reservedBytes,
	}
	return &ln.changelogBatch, nil
}

// onBatchWritten resets the buffer after the lane has accepted it as a batch. commits is false if
// the batch was written without a sync.
func (cl *ChangelogLog) onBatchWritten(commits bool) {
	cl.lane.AppendedBytes += uint64(len(cl.buffer)) + lane.BatchOverheadBytes
	cl.compaction.bytesSinceSizeCheck += len(cl.buffer)
	if commits {
		cl.committingUpTo = cl.appendedOffset
	}
	cl.batchesInFlight++
	cl.host.changelogBuffers.put(cl.buffer)
	cl.buffer, cl.lane.changelogBatch.Records = nil, nil
	cl.bufferedChanges, cl.reservedBytes = 0, 0
	cl.needsSync = false
}

// OnDurable implements lane.Sink.
func (cl *ChangelogLog) OnDurable(kind lane.TokenKind, upTo record.Offset, err error) {
	if kind == lane.TokenCompaction {
		cl.onCompactionDurable(err)
	} else {
		cl.onDurable(upTo, kind == lane.TokenChangelog, err)
	}
}

// onDurable records the completion of a batch. ProcessCompletions acts on it later; see
// Lane.OnDurable.
func (cl *ChangelogLog) onDurable(upTo record.Offset, commits bool, err error) {
	cl.batchesInFlight--
	switch {
	case err != nil:
		cl.writeFailed = true
	case commits:
		cl.durableOffset, cl.completedOffset = upTo, upTo
	default:
		cl.completedOffset = upTo
	}
}

// ProcessCompletions commits the changes that have become durable, and fails the changelog after a
// write error.
func (cl *ChangelogLog) ProcessCompletions(l *core.Loop) {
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
func (cl *ChangelogLog) fail(l *core.Loop) {
	if cl.lane.Role() != lane.Standalone {
		return // in a cluster, the lane steps down and rolls back instead
	}
	cl.failed = true
	cl.rollback()
	cl.abortPending(l, model.StorageFailed)
}

// rollback undoes all uncommitted changes.
func (cl *ChangelogLog) rollback() {
	for _, f := range cl.stateMachines {
		if f != nil {
			f.Rollback(cl.committedOffset)
		}
	}
	cl.appendedOffset, cl.committingUpTo = cl.committedOffset, cl.committedOffset
}

// resume restarts the background work of the changelog. It needs a running loop because it
// arms timers.
func (cl *ChangelogLog) resume(l *core.Loop) {
	if cl.shard.cacheStore != nil {
		cl.shard.cacheStore.resume(l)
	}
	cl.host.compactor.track(l, cl)
}

// close fails all pending requests and releases the state. It is called when the stream is deleted
// or the shard is unloaded.
func (cl *ChangelogLog) close(l *core.Loop) {
	cl.closed = true
	// The changelog's memory is no longer charged, so it must not stay reachable until the next scan.
	cl.host.compactor.untrack(cl)
	if cl.lane != nil {
		delete(cl.lane.changelogs, cl)
		cl.lane.Log().Unreserve(cl.reservedBytes)
	}
	cl.abortPending(l, model.StreamDeleted)
	if cl.shard.cacheStore != nil {
		cl.shard.cacheStore.close(l)
	}
}

// abortPending discards the buffered changes, fails all commit waiters, and rejects the blocked
// requests with o.
func (cl *ChangelogLog) abortPending(l *core.Loop, o model.Outcome) {
	cl.buffer, cl.bufferedChanges, cl.reservedBytes = nil, 0, 0
	for cl.firstWaiter < len(cl.waiters) {
		cl.popWaiter().OnCommitted(l, false)
	}
	cl.rejectBlockedRequests(l, o)
}

func (cl *ChangelogLog) rejectBlockedRequests(l *core.Loop, o model.Outcome) {
	for len(cl.blockedRequests) > 0 {
		r := cl.blockedRequests[0]
		cl.blockedRequests = cl.blockedRequests[1:]
		r.Serve(l, o)
	}
}

// ReadOffCore returns the committed change at the given offset, without its slot byte. It blocks on
// the disk and must not be called on an event loop. The error is a *wal.TrimmedError, a
// *wal.CorruptionError or a read error.
func (cl *ChangelogLog) ReadOffCore(at record.Offset) (change []byte, err error) {
	b, err := cl.reader.ReadRecord(at)
	if err != nil {
		return nil, err
	}
	return b[1:], nil
}

// monotonicUnixMicros returns the Unix time in microseconds that drives the deadlineClock of each
// changelog. This clock starts at the wall clock time, or at the time of the last write to the host's
// lanes if that is later. It then advances with the monotonic clock, so a wall clock jump expires
// nothing early while the broker runs.
func (h *Host) monotonicUnixMicros(l *core.Loop) int64 {
	if h.monotonicClockBaseMicros == 0 {
		h.monotonicClockBaseMicros = max(h.AppendMicros(l), h.lastWriteMicros) - l.Now().Microseconds()
	}
	return h.monotonicClockBaseMicros + l.Now().Microseconds()
}

// BlockedRequests returns the number of requests that wait for a busy lane.
func (cl *ChangelogLog) BlockedRequests() int { return len(cl.blockedRequests) }

// FormatErr returns an error if the changelog holds data in an unknown format. Its state is then incomplete.
func (cl *ChangelogLog) FormatErr() error { return cl.formatErr }
