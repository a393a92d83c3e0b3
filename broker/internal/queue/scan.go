package queue

import (
	"errors"
	"slices"
	"unsafe"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// A groupScan reads the offsets, keys and delivery times of the records that a group is about to reach. Recent
// records come from the ring, and older records are read from the log off the loop. A scan is not persisted, and is
// owned by the shard's loop.
type groupScan struct {
	groups *consumerGroups
	name   string

	from, to     record.Offset              // the offsets that records covers
	records      []queuestate.ScannedRecord // about maxAdmissionRecords, or one page of the log
	hasKeys      bool                       // records was read for a key-ordered group
	recordsBytes int64                      // the allocation of records, which is part of consumerGroups.scannedBytes

	isPending     bool // resume will be called: after a read, after a commit, or in the next loop pass
	isBacklogFull bool // see Info.BacklogFull
	timer         core.Timer
}

// scanOf returns the scan of g, and creates it if necessary.
func (gs *consumerGroups) scanOf(g *queuestate.Group) *groupScan {
	scan := gs.scans[g.Name]
	if scan == nil {
		if gs.scans == nil {
			gs.scans = make(map[string]*groupScan)
		}
		scan = &groupScan{groups: gs, name: g.Name}
		gs.scans[g.Name] = scan
	}
	return scan
}

// isScanning reports whether the named group may soon have more records although none is published.
func (gs *consumerGroups) isScanning(name string) bool {
	scan := gs.scans[name]
	_, awaitsTier := gs.tierWaits[name]
	return awaitsTier || scan != nil && scan.isPending
}

// next returns the records in [g.NextOffset, to), as far as they are known. If that range is empty, the scan
// resumes later.
func (scan *groupScan) next(l *core.Loop, g *queuestate.Group) (records []queuestate.ScannedRecord, to record.Offset) {
	gs := scan.groups
	scan.discardPassed(g)
	if gs.UncommittedDeferrals() >= maxUncommittedDeferrals {
		if !scan.isPending {
			scan.isPending = true
			cl := gs.changelog
			cl.WaitForCommit(l, cl.NextOffset(), scan)
		}
		return nil, scan.from
	}
	if scan.from == scan.to {
		scan.to = gs.skipHidden(scan.from) // saves the read of an aborted transaction
	}
	if scan.from == scan.to && !scan.readRing() {
		scan.startRead(g)
	}
	if len(scan.records) > maxAdmissionRecords {
		return scan.records[:maxAdmissionRecords], scan.records[maxAdmissionRecords].Offset
	}
	return scan.records, scan.to
}

// discardPassed makes scan.records start at g.NextOffset.
func (scan *groupScan) discardPassed(g *queuestate.Group) {
	needsKeys := g.Config.Ordering == queuestate.OrderingKey
	isValid := scan.from <= g.NextOffset && g.NextOffset < scan.to && needsKeys == scan.hasKeys
	scan.from, scan.hasKeys = g.NextOffset, needsKeys
	if !isValid {
		scan.discardAll()
	}
	for len(scan.records) > 0 && scan.records[0].Offset < scan.from {
		scan.records = scan.records[1:]
	}
}

// discardAll frees the scanned records, which are read again if necessary.
func (scan *groupScan) discardAll() { scan.setRecords(nil, scan.from) }

// startsWith reports whether the first scanned record has the given offset. scan may be nil.
func (scan *groupScan) startsWith(offset record.Offset) bool {
	return scan != nil && len(scan.records) > 0 && scan.records[0].Offset == offset
}

// onAdmitted continues the scan in the next loop pass if an admission has only deferred records.
func (scan *groupScan) onAdmitted(l *core.Loop, g *queuestate.Group, isBacklogFull bool) {
	gs := scan.groups
	scan.discardPassed(g)
	scan.isBacklogFull = isBacklogFull
	switch {
	case isBacklogFull:
		gs.scheduleExpiry(l, gs.nowMicros(l)+quotaRetryInterval.Microseconds())
	case gs.deliverableEnd(g) > g.NextOffset: // Polls take the next record straight from the log.
	case !scan.isPending && gs.readyCount(g) == 0 && g.NextOffset < gs.endOffset():
		scan.resumeInNextPass(l)
	}
}

// scanRecord returns the attributes of a stored record.
func scanRecord(offset record.Offset, stored []byte, hasAttributes, needsKey bool) queuestate.ScannedRecord {
	r := queuestate.ScannedRecord{Offset: offset}
	if !hasAttributes {
		return r
	}
	key, headers, _ := record.SplitAttributes(stored)
	if needsKey {
		r.KeyHash = queuestate.KeyHashOf(key)
	}
	r.DueMicros, _ = record.DeliveryMicros(headers) // a malformed time does not delay the record
	return r
}

// readRing fills scan.records from the ring. It returns false if the ring lacks the first record, or
// if that record is in a frame that is too large to scan on the loop.
func (scan *groupScan) readRing() bool {
	const maxFrames, maxBytes = 256, 1 << 20
	s := scan.groups.shard
	if scan.from < s.HistoryEnd() {
		return false // The ring may still have removed records.
	}
	frames := s.Ring().ReadFramesTo(nil, scan.from, scan.groups.endOffset(), maxFrames, maxBytes)
	defer fanout.ReleaseAll(frames)
	if len(frames) > 0 && frames[0].Size() > maxBytes {
		return false
	}
	var records []queuestate.ScannedRecord
	cursor := logread.OpenFrames(frames, scan.from, scan.groups.endOffset())
	for batch := range cursor.Batches {
		if len(records) >= maxAdmissionRecords {
			break
		}
		records = slices.Grow(records, int(batch.Count))
		for offset, stored := range batch.All {
			records = append(records, scanRecord(offset, stored, batch.HasAttributes, scan.hasKeys))
		}
	}
	scan.setRecords(records, scan.from+record.Offset(len(records)))
	return len(records) > 0
}

// setRecords replaces scan.records by a newly allocated slice, or by nil, and sets scan.to.
func (scan *groupScan) setRecords(records []queuestate.ScannedRecord, to record.Offset) {
	scan.to = to
	bytes := int64(cap(records)) * int64(unsafe.Sizeof(queuestate.ScannedRecord{}))
	scan.groups.scannedBytes += bytes - scan.recordsBytes
	scan.records, scan.recordsBytes = records, bytes
}

// startRead reads the next page of the log off the loop, unless the scan is already waiting.
func (scan *groupScan) startRead(g *queuestate.Group) {
	if scan.isPending {
		return
	}
	scan.isPending = true
	s := scan.groups.shard
	from, end, needsKeys := scan.from, scan.groups.endOffset(), scan.hasKeys
	if !scan.groups.needsAttributes(g) {
		end = min(end, gapsEnd(s))
	}
	compactions := scan.groups.compactions
	s.Log().Submit(logread.Backlog, func() {
		records, next, err := scanPage(s, from, end, needsKeys)
		_ = s.Host().Loop().PostOffCore(core.Func(func(l *core.Loop) {
			switch {
			case !scan.isCurrent():
			case tierOutcome(err) != model.Pending:
				s.Log().AfterMiss(l, err, func(l *core.Loop, err error) { scan.onTierResult(l, from, err) })
			case err != nil:
				scan.onReadError(l, from, err)
			default:
				scan.from, scan.hasKeys = from, needsKeys
				scan.setRecords(records, next)
				scan.resume(l)
				if scan.groups.compactions != compactions { // The page may include removed records.
					scan.discardAll()
					scan.groups.startSweep(l)
				}
			}
		}))
	})
}

// scanPage reads the attributes of the records in [from, next), where from < next <= end. It leaves the page in
// the read-ahead cache for the deliveries. The caller has a turn to read.
func scanPage(
	s *shard.Shard, from, end record.Offset, needsKeys bool,
) (_ []queuestate.ScannedRecord, next record.Offset, _ error) {
	page, next, err := s.ReadAhead().Scan(s.Log(), from, end, maxAdmissionRecords)
	if err != nil {
		return nil, from, err
	}
	records := make([]queuestate.ScannedRecord, len(page))
	for i := range page {
		records[i] = scanRecord(page[i].Offset, page[i].Payload, page[i].HasAttributes, needsKeys)
	}
	return records, next, nil
}

// onReadError skips the records from the given offset on if they are lost, and otherwise retries later.
func (scan *groupScan) onReadError(l *core.Loop, from record.Offset, err error) {
	gs := scan.groups
	lostEnd := from
	if trimmed, ok := errors.AsType[*fanout.CursorError](err); ok {
		lostEnd = trimmed.Available
	} else if corrupt, ok := errors.AsType[*wal.CorruptionError](err); ok {
		lostEnd = max(corrupt.To, from+1)
	}
	g := gs.Group(scan.name)
	if lostEnd > from && g != nil && g.NextOffset == from && gs.reserveForAdmission(l, g, 0) == model.Pending {
		gs.skipLost(l, g, from, lostEnd, false)
		scan.resume(l)
		return
	}
	gs.service.counters.ScanRetries.Add(1)
	gs.finishImmediatePolls(l, scan.name)
	l.Arm(&scan.timer, quotaRetryInterval, scan.resume)
}

// OnCommitted implements changelog.CommitWaiter.
func (scan *groupScan) OnCommitted(l *core.Loop, _ bool) { scan.resumeInNextPass(l) }

func (scan *groupScan) resumeInNextPass(l *core.Loop) {
	scan.isPending = true
	l.Arm(&scan.timer, 0, scan.resume)
}

// isCurrent reports whether this broker has served the shard ever since the scan was created.
func (scan *groupScan) isCurrent() bool {
	return scan.groups.isActive() && scan.groups.scans[scan.name] == scan
}

// resume serves the polls that wait for the scan. Without such polls the scan pauses.
func (scan *groupScan) resume(l *core.Loop) {
	scan.isPending = false
	if !scan.isCurrent() {
		return
	}
	scan.groups.servePolls(l, scan.name)
	if !scan.groups.isScanning(scan.name) {
		scan.groups.finishImmediatePolls(l, scan.name)
	}
}

// finishImmediatePolls responds to the polls of a group that have waited only for its scan.
func (gs *consumerGroups) finishImmediatePolls(l *core.Loop, name string) {
	for {
		i := slices.IndexFunc(gs.waitingPolls[name], func(r *Poll) bool { return !r.Wait })
		if i < 0 {
			return
		}
		r := gs.waitingPolls[name][i]
		gs.removePoll(name, i)
		r.finish(l, model.Succeeded)
	}
}

// scanBytes returns the memory of the scans.
func (gs *consumerGroups) scanBytes() int64 {
	return int64(len(gs.scans))*(int64(unsafe.Sizeof(groupScan{}))+groupMapEntryBytes) + gs.scannedBytes
}

// dropIdleScans frees the scans that have nothing left to do.
func (gs *consumerGroups) dropIdleScans() {
	for name, scan := range gs.scans {
		if !scan.isPending && (gs.Group(name) == nil || !scan.isBacklogFull && len(scan.records) == 0) {
			scan.discardAll()
			delete(gs.scans, name)
		}
	}
}
