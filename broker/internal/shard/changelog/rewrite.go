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

// This file rewrites one changelog. A changelog is trimmed only at its start, so a rewrite copies
// the live values and dead letters from the start to the end. There are two kinds:
//
//   - An incremental rewrite keeps up with writes. It copies while the log is larger than twice its
//     live data plus Scheduler.GarbageLimitBytes, and never passes the last checkpoint.
//   - A full rewrite removes every change that the log held when it began. It needs no further
//     writes to make progress. The core's rewriter decides when to run it.

const (
	// DefaultGarbageLimitBytes is the initial value of Scheduler.GarbageLimitBytes.
	DefaultGarbageLimitBytes = 16 << 20
	// rewriteReadBytes and rewriteReadChanges limit how much of the log one copy step reads.
	rewriteReadBytes   = 128 << 10
	rewriteReadChanges = 512
	// rewriteCheckIntervalBytes is the number of bytes written between two checks of whether the
	// log needs an incremental rewrite.
	rewriteCheckIntervalBytes = 1 << 20
	// fullRewriteStrideBytes is how much a full rewrite writes as checkpoint partitions in one
	// loop pass, and as copies between two trims. Smaller writes would each use a block of their own,
	// which a full disk cannot spare.
	fullRewriteStrideBytes = 256 << 10
	// checkpointEntryBytes is the approximate size of a counter, a group, a record in flight or an
	// idempotent writer in a checkpoint.
	checkpointEntryBytes = 32
	// unknownDeletionTime differs from every value of SlotOldestDeletion.
	unknownDeletionTime = -1
)

// errRewriteBlocked reports that a rewrite step must be retried later, for example because
// the lane is busy.
var errRewriteBlocked = errors.New("the rewrite must wait")

// rewrite is the state of a changelog's rewrites.
type rewrite struct {
	copiedUpTo          record.Offset // all live data below this offset has a committed copy
	copyingUpTo         record.Offset // becomes copiedUpTo when the current step is committed
	copying             bool          // a step is reading, or its copies are uncommitted
	bytesSinceSizeCheck int           // see rewriteCheckIntervalBytes
	// uncountedBytes is the amount by which the last full rewrite copied more than liveBytes had
	// estimated. Counting it as live keeps an underestimate from causing endless rewrites.
	uncountedBytes int64

	// oldestDeletionMicros is the Unix time of the oldest deletion or overwrite that no running or
	// completed full rewrite covers, or 0 if there is none.
	oldestDeletionMicros int64
	savedDeletionMicros  int64 // the value last written to SlotOldestDeletion

	running *fullRewrite // nil if no full rewrite is running

	// The remaining fields belong to the rewriter.
	trackedPosition int               // 1-based index in rewriter.tracked, or 0 if it is not listed
	queued          bool              // listed in rewriter.queue
	scannedOffset   record.Offset     // appendedOffset at the last scan
	requests        []*rewriteRequest // callers that wait for the next full rewrite
}

// A fullRewrite is a full rewrite in progress.
type fullRewrite struct {
	changelog *Log
	term      wal.Term      // the lane's term at the start
	upTo      record.Offset // the end of the log at the start, and its start afterwards
	// oldestDeletionMicros is the time of the oldest deletion below upTo, or 0. The changelog takes
	// it back if the rewrite fails.
	oldestDeletionMicros int64
	// mayUseReserve allows copies on a full disk. It is set if they free much more than they use.
	mayUseReserve     bool
	copiedBytes       int64
	copiedAtTrimBytes int64 // copiedBytes at the last trim
	trimmed           bool  // the trim has been passed to the lane
	durable           bool  // the trim is durable
	err               error // the failure of a copy step or of the last write
	blockedBytes      int   // the size of the copy for which the lane was busy, or 0
	requests          []*rewriteRequest
}

// recordDeletion records that data was deleted or overwritten at the given Unix time.
func (c *rewrite) recordDeletion(micros int64) {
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
func (c *rewrite) restoreOldestDeletion(value []byte) {
	c.oldestDeletionMicros = 1
	if len(value) == 8 {
		c.oldestDeletionMicros = int64(binary.LittleEndian.Uint64(value))
	}
	c.savedDeletionMicros = c.oldestDeletionMicros
}

// saveOldestDeletion updates SlotOldestDeletion if its value has changed. The slot keeps a restart or
// leader change from postponing the purge.
func (cl *Log) saveOldestDeletion() error {
	c := &cl.rewrite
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
		cl.rewrite.savedDeletionMicros = micros
	}
	return err
}

// liveBytes estimates the size of the changelog and its checkpoint after a full rewrite.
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

// measureGarbage estimates the bytes that a full rewrite would free and the bytes that it would
// write.
func (cl *Log) measureGarbage() (garbageBytes, costBytes int64) {
	live, checkpointBytes := cl.liveBytes()
	live += cl.rewrite.uncountedBytes
	return max(cl.lane.Log().ContentsOffCore(cl.id).Bytes-live, 0), live + checkpointBytes
}

// rewriteErr returns the reason why this broker cannot rewrite the changelog, or nil.
func (cl *Log) rewriteErr() error {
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

// CopiedUpTo returns the offset below which rewrites have committed a copy of all live data.
func (cl *Log) CopiedUpTo() record.Offset { return cl.rewrite.copiedUpTo }

// copyIfOversized starts an incremental rewrite if enough has been written since the last check.
func (cl *Log) copyIfOversized() {
	if cl.rewrite.bytesSinceSizeCheck >= rewriteCheckIntervalBytes {
		cl.rewrite.bytesSinceSizeCheck = 0
		cl.rewriteIncrementally()
	}
}

// rewriteIncrementally starts a copy step if the log is much larger than its live data.
func (cl *Log) rewriteIncrementally() {
	if cl.rewrite.copying || cl.rewrite.running != nil || cl.rewriteErr() != nil {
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
	cl.rewrite.copying = true
	// In a cluster, a trim would also destroy the intact values on the other replicas.
	skipCorruption := cl.lane.Role() == lane.Standalone || cl.lane.IsUnrecoverable()
	cl.reader.Submit(logread.Bulk, func() {
		cursor := cl.reader.Open(from)
		err := cursor.Load(wal.ReadLimits{Bytes: rewriteReadBytes, Records: rewriteReadChanges, To: to})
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
	if err := cl.rewriteErr(); err != nil {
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
		if full := cl.rewrite.running; full != nil {
			full.blockedBytes = bytes
		}
		return errRewriteBlocked
	case outcome == model.DiskFull:
		return wal.ErrDiskFull
	case outcome != model.Pending:
		return fmt.Errorf("reserve %d bytes: %v", bytes, outcome)
	}
	cl.AppendWithoutSync(l, kind, int(stored[0]-slotOf(kind, 0)), change)
	cl.scheduler.Counters.ValuesRewritten.Add(1)
	if full := cl.rewrite.running; full != nil {
		full.copiedBytes += int64(bytes)
	}
	return nil
}

// finishCopyStep waits for the commit of a step that has copied the live data below upTo, unless
// the step has failed with err.
func (cl *Log) finishCopyStep(l *core.Loop, upTo record.Offset, err error) {
	c := &cl.rewrite
	if err == nil {
		c.copyingUpTo = upTo
		// Also wait for uncommitted changes that replaced values in this range. They could be rolled back.
		cl.WaitForCommit(l, cl.NextOffset(), (*copyCommitWaiter)(cl))
		return
	}
	c.copying = false // the next size check retries an incremental rewrite
	// A trim overtakes the read if the last live value is deleted in the meantime.
	_, overtaken := errors.AsType[*wal.TrimmedError](err)
	if c.running != nil && !overtaken {
		c.running.err = err
	}
}

// A copyCommitWaiter is the CommitWaiter with which a changelog waits for the commit of a copy step.
type copyCommitWaiter Log

// OnCommitted implements CommitWaiter. It trims the log and continues an incremental rewrite. A
// full rewrite continues in advance.
func (w *copyCommitWaiter) OnCommitted(_ *core.Loop, ok bool) {
	cl := (*Log)(w)
	cl.rewrite.copying = false
	if !ok {
		return
	}
	cl.rewrite.copiedUpTo = cl.rewrite.copyingUpTo
	if cl.rewrite.running == nil {
		cl.trim()
		cl.rewriteIncrementally()
	}
}

// startFullRewrite begins a full rewrite. The write buffer must be empty, so that the new
// start of the log is the start of a batch.
func (cl *Log) startFullRewrite(l *core.Loop) *fullRewrite {
	c := &cl.rewrite
	full := &fullRewrite{
		changelog: cl, term: cl.lane.Term(), upTo: cl.appendedOffset,
		oldestDeletionMicros: c.oldestDeletionMicros, requests: c.requests,
	}
	c.running = full
	c.oldestDeletionMicros = 0
	c.requests = nil
	if cl.rewriteErr() == nil {
		garbage, cost := cl.measureGarbage()
		full.mayUseReserve = garbage > cost/urgentCostDivisor
		cl.WaitForCommit(l, full.upTo, full) // requests a sync if no other change does
	}
	return full
}

// OnCommitted implements CommitWaiter. It does nothing, because advance checks the commit offset.
func (*fullRewrite) OnCommitted(*core.Loop, bool) {}

// advance performs the next step of the rewrite, if the previous step has completed. It returns
// true once the trim is durable. Errors other than errRewriteBlocked and wal.ErrBusy are final.
func (f *fullRewrite) advance(l *core.Loop) (done bool, err error) {
	cl := f.changelog
	if f.durable {
		return true, nil
	}
	if err := cl.rewriteErr(); err != nil {
		return false, err
	}
	switch {
	case cl.lane.Term() != f.term:
		return false, model.ErrNotLeader
	case f.err != nil:
		err, f.err = f.err, nil
		return false, err
	case f.trimmed || cl.rewrite.copying || cl.committedOffset < f.upTo:
		return false, nil // a completion wakes the loop
	case f.isStillBlocked(l):
		return false, errRewriteBlocked
	case cl.checkpoint.completeUpTo < f.upTo:
		return false, f.writePartitions(l)
	}
	if from := cl.oldestLiveOffset(); from < f.upTo {
		if f.copiedBytes-f.copiedAtTrimBytes >= fullRewriteStrideBytes {
			f.copiedAtTrimBytes = f.copiedBytes
			cl.trim()
		}
		cl.startCopyStep(from, f.upTo, f.mayUseReserve)
		return false, nil
	}
	cl.trim()
	if cl.startOffset < f.upTo {
		return false, errRewriteBlocked // a request or watch is still reading, or the lane is busy
	}
	err = cl.writeOldestDeletion(cl.rewrite.oldestDeletionMicros, wal.OnCommit, lane.TokenRewrite)
	f.trimmed = err == nil
	return false, err
}

// isStillBlocked reports whether the lane is still too busy for the last copy. Repeating the step to find that out would
// wake the loop, so that two blocked rewrites would keep restarting each other.
func (f *fullRewrite) isStillBlocked(l *core.Loop) bool {
	if f.blockedBytes == 0 {
		return false
	}
	// The next flush releases this reservation, and the next step reports any other outcome.
	_, busy := f.changelog.Reserve(l, f.blockedBytes, f.mayUseReserve)
	if !busy {
		f.blockedBytes = 0
	}
	return busy
}

// writePartitions continues the checkpoint, which recovery needs in place of the trimmed changes. It
// also replaces every snapshot slot that holds a deleted key or an old counter value.
func (f *fullRewrite) writePartitions(l *core.Loop) error {
	cl := f.changelog
	limit := cl.lane.AppendedBytes + fullRewriteStrideBytes
	for cl.checkpoint.completeUpTo < f.upTo && cl.lane.AppendedBytes < limit {
		if err := cl.writeNextPartition(); err != nil {
			return err
		}
	}
	l.WakeOffCore()
	return nil
}

// onRewriteDurable records the completion of the last write of a full rewrite.
func (cl *Log) onRewriteDurable(err error) {
	if full := cl.rewrite.running; full != nil && full.trimmed {
		full.durable = err == nil
		full.err = err
	}
}

// finish ends the rewrite with the given result and notifies its requests.
func (f *fullRewrite) finish(err error) {
	cl := f.changelog
	c := &cl.rewrite
	c.running = nil
	switch {
	case cl.owner.Closed():
		err = nil // the changelog is deleted with its stream
	case err != nil:
		cl.trim() // frees the part that has been copied
		c.oldestDeletionMicros = earlierDeletion(c.oldestDeletionMicros, f.oldestDeletionMicros)
		if !errors.Is(err, model.ErrNotLeader) {
			cl.scheduler.Counters.RewritesFailed.Add(1)
		}
		err = fmt.Errorf("rewrite %s: %w", cl.reader.Name(), err)
	default:
		cl.scheduler.Counters.Rewrites.Add(1)
		live, _ := cl.liveBytes()
		c.uncountedBytes = max(f.copiedBytes-live, 0)
	}
	for _, r := range f.requests {
		r.complete(err)
	}
}
