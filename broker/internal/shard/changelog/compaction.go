package changelog

import (
	"encoding/binary"
	"errors"
	"fmt"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/lane"
	"felix/broker/internal/shard/logread"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// This file compacts one changelog. A changelog is trimmed only at its start, so compaction copies
// the live values and dead letters from the start to the end. There are two kinds:
//
//   - Incremental compaction keeps up with writes. It copies while the log is larger than twice its
//     live data plus Scheduler.GarbageLimitBytes, and never passes the last checkpoint.
//   - A full compaction removes every change that the log held when it began. It needs no further
//     writes to make progress. The core's compactor decides when to run it.

const (
	// DefaultGarbageLimitBytes is the initial value of Scheduler.GarbageLimitBytes.
	DefaultGarbageLimitBytes = 16 << 20
	// compactReadBytes and compactReadChanges limit how much of the log one copy step reads.
	compactReadBytes   = 128 << 10
	compactReadChanges = 512
	// compactionCheckIntervalBytes is the number of bytes written between two checks of whether the
	// log needs incremental compaction.
	compactionCheckIntervalBytes = 1 << 20
	// fullCompactionStrideBytes is how much a full compaction writes as checkpoint partitions in one
	// loop pass, and as copies between two trims. Smaller writes would each use a block of their own,
	// which a full disk cannot spare.
	fullCompactionStrideBytes = 256 << 10
	// checkpointEntryBytes is the approximate size of a counter, a group, a record in flight or an
	// idempotent writer in a checkpoint.
	checkpointEntryBytes = 32
	// unknownDeletionTime differs from every value of SlotOldestDeletion.
	unknownDeletionTime = -1
)

// errCompactionBlocked reports that a compaction step must be retried later, for example because
// the lane is busy.
var errCompactionBlocked = errors.New("compaction must wait")

// compaction is the compaction state of a changelog.
type compaction struct {
	copiedUpTo          record.Offset // all live data below this offset has a committed copy
	copyingUpTo         record.Offset // becomes copiedUpTo when the current step is committed
	copying             bool          // a step is reading, or its copies are uncommitted
	bytesSinceSizeCheck int           // see compactionCheckIntervalBytes
	// uncountedBytes is the amount by which the last full compaction copied more than liveBytes had
	// estimated. Counting it as live keeps an underestimate from causing endless compactions.
	uncountedBytes int64

	// oldestDeletionMicros is the Unix time of the oldest deletion or overwrite that no running or
	// completed full compaction covers, or 0 if there is none.
	oldestDeletionMicros int64
	savedDeletionMicros  int64 // the value last written to SlotOldestDeletion

	running *fullCompaction // nil if no full compaction is running

	// The remaining fields belong to the compactor.
	trackedPosition int                  // 1-based index in compactor.tracked, or 0 if it is not listed
	queued          bool                 // listed in compactor.queue
	scannedOffset   record.Offset        // appendedOffset at the last scan
	requests        []*compactionRequest // callers that wait for the next full compaction
}

// A fullCompaction is a full compaction in progress.
type fullCompaction struct {
	changelog *Log
	term      wal.Term      // the lane's term at the start
	upTo      record.Offset // the end of the log at the start, and its start afterwards
	// oldestDeletionMicros is the time of the oldest deletion below upTo, or 0. The changelog takes
	// it back if the compaction fails.
	oldestDeletionMicros int64
	// mayUseReserve allows copies on a full disk. It is set if they free much more than they use.
	mayUseReserve     bool
	copiedBytes       int64
	copiedAtTrimBytes int64 // copiedBytes at the last trim
	trimmed           bool  // the trim has been passed to the lane
	durable           bool  // the trim is durable
	err               error // the failure of a copy step or of the last write
	blockedBytes      int   // the size of the copy for which the lane was busy, or 0
	requests          []*compactionRequest
}

// recordDeletion records that data was deleted or overwritten at the given Unix time.
func (c *compaction) recordDeletion(micros int64) {
	c.oldestDeletionMicros = earlierDeletion(c.oldestDeletionMicros, max(micros, 1))
}

// earlierDeletion returns the earlier of two deletion times, where 0 means no deletion.
func earlierDeletion(a, b int64) int64 {
	if a == 0 || b != 0 && b < a {
		return b
	}
	return a
}

// restoreOldestDeletion applies a value of SlotOldestDeletion. An unreadable value counts as an
// overdue deletion.
func (c *compaction) restoreOldestDeletion(value []byte) {
	c.oldestDeletionMicros = 1
	if len(value) == 8 {
		c.oldestDeletionMicros = int64(binary.LittleEndian.Uint64(value))
	}
	c.savedDeletionMicros = c.oldestDeletionMicros
}

// saveOldestDeletion updates SlotOldestDeletion if its value has changed. The slot keeps a restart or
// leader change from postponing the purge.
func (cl *Log) saveOldestDeletion() error {
	c := &cl.compaction
	micros := c.oldestDeletionMicros
	if c.running != nil && !c.running.trimmed {
		micros = earlierDeletion(micros, c.running.oldestDeletionMicros)
	}
	if micros == c.savedDeletionMicros {
		return nil
	}
	return cl.writeOldestDeletion(micros, wal.None, lane.TokenNoWaiter)
}

func (cl *Log) writeOldestDeletion(micros int64, mode wal.Mode, token lane.TokenKind) error {
	batch := wal.Batch{
		Kind: wal.KindSnapshotSlot, Slot: model.SlotOldestDeletion, Shard: cl.id, Base: cl.committedOffset,
		Records: binary.LittleEndian.AppendUint64(nil, uint64(micros)),
	}
	if micros != 0 {
		batch.Base++ // A replica must not keep the value 0; see wal.SnapshotSlot.
	}
	_, err := cl.lane.Log().Append(&batch, mode, cl.writer.Token(token))
	if err == nil {
		cl.compaction.savedDeletionMicros = micros
	}
	return err
}

// liveBytes estimates the size of the changelog and its checkpoint after a full compaction.
func (cl *Log) liveBytes() (logBytes, checkpointBytes int64) {
	for _, machine := range cl.stateMachines {
		if machine != nil {
			bytes, entries := machine.LiveSize()
			logBytes += bytes
			checkpointBytes += int64(entries) * checkpointEntryBytes
		}
	}
	return logBytes, checkpointBytes
}

// measureGarbage estimates the bytes that a full compaction would free and the bytes that it would
// write.
func (cl *Log) measureGarbage() (garbageBytes, costBytes int64) {
	live, checkpointBytes := cl.liveBytes()
	live += cl.compaction.uncountedBytes
	return max(cl.lane.Log().ContentsOffCore(cl.id).Bytes-live, 0), live + checkpointBytes
}

// compactionErr returns the reason why this broker cannot compact the changelog, or nil.
func (cl *Log) compactionErr() error {
	switch {
	case cl.closed || !cl.owner.ServedLocally():
		return model.ErrNotLeader
	case cl.formatErr != nil:
		return cl.formatErr
	case cl.failed:
		return errors.New("the changelog is read-only after a disk failure")
	}
	return cl.lane.Log().Err()
}

// oldestLiveOffset returns an offset below which the log holds no live value or dead letter.
func (cl *Log) oldestLiveOffset() record.Offset {
	oldest := cl.committedOffset
	for _, machine := range cl.stateMachines {
		if machine != nil {
			oldest = min(oldest, machine.OldestLiveOffset())
		}
	}
	return max(oldest, cl.startOffset)
}

// CopiedUpTo returns the offset below which compaction has committed a copy of all live data.
func (cl *Log) CopiedUpTo() record.Offset { return cl.compaction.copiedUpTo }

// copyIfOversized starts incremental compaction if enough has been written since the last check.
func (cl *Log) copyIfOversized() {
	if cl.compaction.bytesSinceSizeCheck >= compactionCheckIntervalBytes {
		cl.compaction.bytesSinceSizeCheck = 0
		cl.compactIncrementally()
	}
}

// compactIncrementally starts a copy step if the log is much larger than its live data.
func (cl *Log) compactIncrementally() {
	if cl.compaction.copying || cl.compaction.running != nil || cl.compactionErr() != nil {
		return
	}
	// recovery needs all changes after the checkpoint
	from, to := cl.oldestLiveOffset(), min(cl.checkpoint.completeUpTo, cl.committedOffset)
	if from >= to {
		return
	}
	garbage, cost := cl.measureGarbage()
	if garbage >= cost+cl.scheduler.GarbageLimitBytes {
		cl.startCopyStep(from, to, true)
	}
}

// startCopyStep reads the first changes of [from, to) off the loop, and then appends copies of the
// live values and dead letters among them. Once the copies are committed, the log is trimmed.
func (cl *Log) startCopyStep(from, to record.Offset, mayUseReserve bool) {
	cl.compaction.copying = true
	// In a cluster, a trim would also destroy the intact values on the other replicas.
	skipCorruption := cl.lane.Role() == lane.Standalone || cl.lane.IsUnrecoverable()
	cl.reader.Submit(logread.Bulk, func() {
		cursor := cl.reader.Open(from)
		err := cursor.Load(wal.ReadLimits{Bytes: compactReadBytes, Records: compactReadChanges, To: to})
		cursor.ReleaseBudget()
		if corrupt, ok := errors.AsType[*wal.CorruptionError](err); ok && skipCorruption {
			// a request that reads a value from the range gets an error
			cursor.Seek(min(max(corrupt.To, from+1), to))
			err = nil
		} else if errors.Is(err, logread.ErrNoRecord) {
			err = nil // the next step tries again
		}
		apply := func(l *core.Loop) {
			defer cursor.Close()
			if err == nil {
				err = cl.copyLiveChanges(l, &cursor, mayUseReserve)
			}
			cl.finishCopyStep(l, cursor.Offset(), err)
		}
		if cl.scheduler.core.Loop().PostOffCore(core.Func(apply)) != nil {
			cursor.Close()
		}
	})
}

// copyLiveChanges appends a copy of each value and dead letter in the loaded batches that is still live.
func (cl *Log) copyLiveChanges(l *core.Loop, cursor *logread.Cursor, mayUseReserve bool) error {
	if err := cl.compactionErr(); err != nil {
		return err
	}
	for batch := range cursor.Batches {
		for at, stored := range batch.All {
			if err := cl.copyIfLive(l, at, stored, mayUseReserve); err != nil {
				return err
			}
		}
	}
	return nil
}

// copyIfLive appends a copy of the change stored at the given offset, if the change holds a live
// value or dead letter. Other changes need no space, so they can be passed on a full disk.
func (cl *Log) copyIfLive(l *core.Loop, at record.Offset, stored []byte, mayUseReserve bool) error {
	if len(stored) == 0 || stored[0] < model.SlotFirstPartition {
		return nil
	}
	kind := KindOf(stored[0])
	if cl.stateMachines[kind] == nil {
		return nil
	}
	change := cl.stateMachines[kind].RewriteIfLive(at, stored[1:])
	if change == nil {
		return nil
	}
	bytes := HeaderBytes + len(change)
	outcome, busy := cl.Reserve(l, bytes, mayUseReserve)
	switch {
	case busy:
		if full := cl.compaction.running; full != nil {
			full.blockedBytes = bytes + wal.MaxBatchOverheadBytes
		}
		return errCompactionBlocked
	case outcome == model.DiskFull:
		return wal.ErrDiskFull
	case outcome != model.Pending:
		return fmt.Errorf("reserve %d bytes: %v", bytes, outcome)
	}
	cl.AppendWithoutSync(l, kind, int(stored[0]-slotOf(kind, 0)), change)
	cl.scheduler.Counters.ValuesCompacted.Add(1)
	if full := cl.compaction.running; full != nil {
		full.copiedBytes += int64(bytes)
	}
	return nil
}

// finishCopyStep waits for the commit of a step that has copied the live data below upTo, unless
// the step has failed with err.
func (cl *Log) finishCopyStep(l *core.Loop, upTo record.Offset, err error) {
	c := &cl.compaction
	if err == nil {
		c.copyingUpTo = upTo
		// Also wait for uncommitted changes that replaced values in this range. They could be rolled back.
		cl.WaitForCommit(l, cl.NextOffset(), (*copyCommitWaiter)(cl))
		return
	}
	c.copying = false // the next size check retries an incremental compaction
	// A trim overtakes the read if the last live value is deleted in the meantime.
	_, overtaken := errors.AsType[*wal.TrimmedError](err)
	if c.running != nil && !overtaken {
		c.running.err = err
	}
}

// A copyCommitWaiter is the CommitWaiter with which a changelog waits for the commit of a copy step.
type copyCommitWaiter Log

// OnCommitted implements CommitWaiter. It trims the log and continues an incremental compaction. A
// full compaction continues in advance.
func (w *copyCommitWaiter) OnCommitted(_ *core.Loop, ok bool) {
	cl := (*Log)(w)
	cl.compaction.copying = false
	if !ok {
		return
	}
	cl.compaction.copiedUpTo = cl.compaction.copyingUpTo
	if cl.compaction.running == nil {
		cl.trim()
		cl.compactIncrementally()
	}
}

// startFullCompaction begins a full compaction. The write buffer must be empty, so that the new
// start of the log is the start of a batch.
func (cl *Log) startFullCompaction(l *core.Loop) *fullCompaction {
	c := &cl.compaction
	full := &fullCompaction{
		changelog: cl, term: cl.lane.Term(), upTo: cl.appendedOffset,
		oldestDeletionMicros: c.oldestDeletionMicros, requests: c.requests,
	}
	c.running = full
	c.oldestDeletionMicros = 0
	c.requests = nil
	if cl.compactionErr() == nil {
		garbage, cost := cl.measureGarbage()
		full.mayUseReserve = garbage > cost/urgentCostDivisor
		cl.WaitForCommit(l, full.upTo, full) // requests a sync if no other change does
	}
	return full
}

// OnCommitted implements CommitWaiter. It does nothing, because advance checks the commit offset.
func (*fullCompaction) OnCommitted(*core.Loop, bool) {}

// advance performs the next step of the compaction, if the previous step has completed. It returns
// true once the trim is durable. Errors other than errCompactionBlocked and wal.ErrBusy are final.
func (f *fullCompaction) advance(l *core.Loop) (done bool, err error) {
	cl := f.changelog
	if f.durable {
		return true, nil
	}
	if err := cl.compactionErr(); err != nil {
		return false, err
	}
	switch {
	case cl.lane.Term() != f.term:
		return false, model.ErrNotLeader
	case f.err != nil:
		err, f.err = f.err, nil
		return false, err
	case f.trimmed || cl.compaction.copying || cl.committedOffset < f.upTo:
		return false, nil // a completion wakes the loop
	case cl.lane.Log().CompactionPaused() || f.isStillBlocked():
		return false, errCompactionBlocked
	case cl.checkpoint.completeUpTo < f.upTo:
		return false, f.writePartitions(l)
	}
	if from := cl.oldestLiveOffset(); from < f.upTo {
		if f.copiedBytes-f.copiedAtTrimBytes >= fullCompactionStrideBytes {
			f.copiedAtTrimBytes = f.copiedBytes
			cl.trim()
		}
		cl.startCopyStep(from, f.upTo, f.mayUseReserve)
		return false, nil
	}
	cl.trim()
	if cl.startOffset < f.upTo {
		return false, errCompactionBlocked // a request or watch is still reading, or the lane is busy
	}
	err = cl.writeOldestDeletion(cl.compaction.oldestDeletionMicros, wal.OnCommit, lane.TokenCompaction)
	f.trimmed = err == nil
	return false, err
}

// isStillBlocked reports whether the lane is still too busy for the last copy. Repeating the step to find that out would
// wake the loop, so that two blocked compactions would keep restarting each other.
func (f *fullCompaction) isStillBlocked() bool {
	if f.blockedBytes == 0 {
		return false
	}
	log := f.changelog.lane.Log()
	err := log.Reserve(f.blockedBytes, f.mayUseReserve)
	if errors.Is(err, wal.ErrBusy) {
		return true
	}
	if err == nil {
		log.Unreserve(int64(f.blockedBytes))
	}
	f.blockedBytes = 0 // The next step reports any other error.
	return false
}

// writePartitions continues the checkpoint, which recovery needs in place of the trimmed changes. It
// also replaces every snapshot slot that holds a deleted key or an old counter value.
func (f *fullCompaction) writePartitions(l *core.Loop) error {
	cl := f.changelog
	limit := cl.lane.AppendedBytes + fullCompactionStrideBytes
	for cl.checkpoint.completeUpTo < f.upTo && cl.lane.AppendedBytes < limit {
		if err := cl.writeNextPartition(); err != nil {
			return err
		}
	}
	l.WakeOffCore()
	return nil
}

// onCompactionDurable records the completion of the last write of a full compaction.
func (cl *Log) onCompactionDurable(err error) {
	if full := cl.compaction.running; full != nil && full.trimmed {
		full.durable = err == nil
		full.err = err
	}
}

// finish ends the compaction with the given result and notifies its requests.
func (f *fullCompaction) finish(err error) {
	cl := f.changelog
	c := &cl.compaction
	c.running = nil
	switch {
	case cl.owner.Closed():
		err = nil // the changelog is deleted with its stream
	case err != nil:
		cl.trim() // frees the part that has been copied
		c.oldestDeletionMicros = earlierDeletion(c.oldestDeletionMicros, f.oldestDeletionMicros)
		if !errors.Is(err, model.ErrNotLeader) {
			cl.scheduler.Counters.CompactionsFailed.Add(1)
		}
		err = fmt.Errorf("compact %s: %w", cl.reader.Name(), err)
	default:
		cl.scheduler.Counters.Compactions.Add(1)
		live, _ := cl.liveBytes()
		c.uncountedBytes = max(f.copiedBytes-live, 0)
	}
	for _, r := range f.requests {
		r.complete(err)
	}
}
