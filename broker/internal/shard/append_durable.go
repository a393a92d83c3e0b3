package shard

import (
	"cmp"
	"errors"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/shard/lane"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// markBlocked records that the lane rejected an append as busy, and schedules a retry.
func (log *DurableLog) markBlocked(l *core.Loop) {
	log.blockedByBusyLane = true
	log.lane.blockedShards = append(log.lane.blockedShards, log.shard)
	log.lane.host.ScheduleRetry(l)
}

// appendDurable writes a batch to the lane, or completes the request with a rejection.
// If the lane is busy, it stores no record and returns false. append_plan.go describes the stages.
func (log *DurableLog) appendDurable(l *core.Loop, a *Append) (done bool) {
	s := log.shard
	if !log.lane.Admits(a.BodyBytes()) {
		return false
	}
	a.deferredOutcome, a.Duplicates = model.Appended, nil
	if !log.transactionAllows(a) {
		log.finishWithoutAppend(l, a, model.NotInTransaction)
		return true
	}
	// These writes precede the decision, because they can change the next offset.
	if err := log.writeFirstOffset(); err != nil {
		return a.reject(l, err)
	}
	if err := log.writeGap(l); err != nil {
		return a.reject(l, err)
	}
	if err := s.growth.Save(l); err != nil {
		return a.reject(l, err)
	}
	if a.Commit != nil {
		if proceed, done := log.checkCommit(l, a); !proceed {
			return done
		}
	}
	var plan appendPlan
	switch o, err := s.appender.decide(l, a, &plan); {
	case err != nil:
		return a.reject(l, err)
	case o != model.Appended:
		log.finishWithoutAppend(l, a, o)
		return true
	}
	if err := log.writePlan(l, a, &plan); err != nil {
		s.appender.discard(a)
		return a.reject(l, err)
	}
	s.appender.remember(a, &plan)
	if plan.fromProducer && plan.count > 0 {
		log.producerSnapshotter.SaveIfDue()
	}
	if plan.count == 0 && log.awaitingDisk.length == 0 {
		a.finish(l, model.Appended)
		return true
	}
	// A batch without records also waits, for the order of the responses and for the commit of its originals.
	log.awaitingDisk.push(a)
	return true
}

// errLogFailed rejects a batch without records, which never reaches the lane, after a write has failed.
var errLogFailed = errors.New("an earlier write to the log has failed")

// writePlan writes the records of plan to the lane, after the slots that they depend on, and sets a.BaseOffset. It
// returns the lane's error or a model.RejectedError.
func (log *DurableLog) writePlan(l *core.Loop, a *Append, plan *appendPlan) error {
	s := log.shard
	ln := log.lane
	if plan.fromProducer {
		if err := log.producerSnapshotter.WriteReplayOffset(); err != nil {
			return err
		}
	}
	if plan.count == 0 {
		if log.failed {
			return errLogFailed
		}
		a.BaseOffset = s.appended
		return nil
	}
	if a.HasAttributes && !a.HasNoDelays && a.Compressed == nil {
		if err := s.delays.mark(s, plan.records); err != nil {
			return err
		}
	}
	timestamps := s.appender.prepareTimestamps(a, plan.records)
	b := &ln.batch
	*b = wal.Batch{
		Kind: wal.KindRecords, Shard: log.id, Base: s.appended, Count: plan.count,
		Time: s.host.AppendMicros(l), Records: plan.records,
	}
	if plan.fromProducer {
		b.Producer, b.Sequence = a.ProducerID, cmp.Or(uint64(a.RecordSequence.Stored(plan.count)), a.Sequence)
	}
	b.Extensions = ln.encodeExtensions(a, plan.attributed, timestamps)
	switch {
	case s.ids.Table == nil:
	case a.FromKafka:
		b.Extensions = wal.AppendExtension(b.Extensions, wal.ExtIgnoreIDs, "")
	case plan.fromProducer:
		b.Extensions = s.producers.AppendEmptyBatches(b.Extensions, a.ProducerID)
	}
	if a.Compressed != nil {
		ln.useCompressedBody(b, a)
	}
	storedBytes := len(b.Records) + len(b.Extensions)
	var err error
	switch overrun := log.overrun.Load(); {
	case overrun != nil && overrun.RejectsAppends:
		err = wal.ErrDiskFull
	case a.isTransactional():
		_, err = log.appendTransactional(b, a.Transaction, txn.Undecided)
	case a.Commit != nil && (a.Commit.Changes != nil || a.Idempotent):
		err = log.appendCommit(l, a, b)
	default:
		_, err = ln.Log().Append(b, s.stream.settings.Load().FsyncMode, log.writer.Token(lane.TokenAppend))
	}
	b.Records = nil
	if err != nil {
		return err
	}
	if a.Compressed != nil {
		s.fetches.CompressedEnd = b.End()
	}
	a.BaseOffset = s.appended
	log.tail.add(l, plan.records, a.Compressed, plan.count, b.Time, a.Publisher, plan.attributed)
	a.reportAppendTime(timestamps, b.Time)
	ln.OnAdmitted(storedBytes)
	ln.AppendedBytes += uint64(storedBytes) + lane.BatchOverheadBytes
	s.markDirty(l)
	return nil
}

// finishWithoutAppend completes an append that wrote nothing. A duplicate waits for the commit of its original. A
// rejection is based on local state, which a newer leader may have superseded, so it is sent only after a leadership
// check.
func (log *DurableLog) finishWithoutAppend(l *core.Loop, a *Append, o model.Outcome) {
	s := log.shard
	switch {
	case o != model.Duplicate:
		a.waitingShard, a.deferredOutcome = s, o
		s.CheckLeadership(l, s.Term(), a)
	case a.endOffset() <= s.committed:
		a.finish(l, o)
	case log.failed:
		a.finish(l, model.OutcomeUnknown)
	default:
		a.deferredOutcome = o
		log.awaitingDisk.push(a)
	}
}

// OnLeadershipChecked implements lane.LeadershipWaiter. If leadership was lost, the append is forwarded
// to the new leader.
func (a *Append) OnLeadershipChecked(l *core.Loop, ok bool) {
	if ok {
		a.finish(l, a.deferredOutcome)
	} else {
		a.enqueue(l, a.waitingShard, false)
	}
}

// encodeExtensions encodes the metadata that the log stores with the records of a. The result is
// valid until the next call.
func (ln *Lane) encodeExtensions(a *Append, attributed bool, timestamps record.Timestamps) []byte {
	ln.extensionsBuf = ln.extensionsBuf[:0]
	if a.Key != nil && len(a.Key) <= MaxKeyBytes {
		ln.extensionsBuf = wal.AppendExtension(ln.extensionsBuf, wal.ExtKey, a.Key)
	}
	if a.Publisher != "" {
		ln.extensionsBuf = wal.AppendExtension(ln.extensionsBuf, wal.ExtPublisher, a.Publisher)
	}
	if attributed {
		ln.extensionsBuf = wal.AppendExtension(ln.extensionsBuf, wal.ExtAttributes, "")
	}
	if attributed || timestamps.IsLogAppendTime {
		ln.extensionsBuf = wal.AppendTimestamps(ln.extensionsBuf, timestamps)
	}
	return ln.extensionsBuf
}

// reject completes an append that the lane rejected with err. If the lane was only busy, it
// returns false and leaves the append to be retried.
func (a *Append) reject(l *core.Loop, err error) (done bool) {
	if errors.Is(err, wal.ErrBusy) {
		return false
	}
	a.finish(l, model.OutcomeOfLogError(err))
	return true
}

// OnDurable implements lane.Sink. It records the completion of an append or of the shard's deletion.
func (log *DurableLog) OnDurable(kind lane.TokenKind, upTo record.Offset, err error) {
	switch {
	case kind == lane.TokenDelete:
		if err == nil {
			log.shard.stream.unpurgedShards.Add(-1)
		}
	case err != nil:
		log.failed = true
	default:
		log.durableOffset = upTo
	}
}

// ProcessCompletions advances the commit offset and responds to the appends that the lane has
// completed. Their records are delivered to subscribers at the end of the loop pass.
func (log *DurableLog) ProcessCompletions(l *core.Loop) {
	s := log.shard
	previous := s.committed
	s.committed = max(s.committed, s.commitOffset())
	if s.deleted {
		return
	}
	s.transactions.Commit(s.committed)
	log.notifyUnstable(previous)
	s.markDirty(l)
	for a := log.awaitingDisk.first; a != nil && (s.mayAck(a.endOffset()) || log.failed); a = log.awaitingDisk.first {
		log.awaitingDisk.pop()
		switch {
		case !s.mayAck(a.endOffset()):
			a.finish(l, model.OutcomeUnknown)
		default:
			a.finish(l, a.deferredOutcome)
		}
	}
}

// scheduleCommit wakes the loop for another pass, so that Host.Poll commits batches that were
// appended outside Host.Poll, for example by a timer.
func (h *Host) scheduleCommit(l *core.Loop) { l.WakeOffCore() }
