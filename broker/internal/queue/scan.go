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

// A scanner holds the scans of a shard's groups.
type scanner struct {
	store     *store
	waiting   *waitingPolls
	retention *retention
	sweeper   *sweeper
	waker     pollWaker

	scans        map[string]*groupScan // by group
	scannedBytes int64                 // the memory of the records of scans
	compactions  uint32                // counts the events shard.Compacted
}

// scanOf returns the scan of g, and creates it if necessary.
func (sc *scanner) scanOf(g *queuestate.Group) *groupScan {
	scan := sc.scans[g.Name]
	if scan == nil {
		if sc.scans == nil {
			sc.scans = make(map[string]*groupScan)
		}
		scan = &groupScan{scanner: sc, name: g.Name}
		sc.scans[g.Name] = scan
	}
	return scan
}

// isPending reports whether the scan of the named group will resume by itself.
func (sc *scanner) isPending(name string) bool {
	scan := sc.scans[name]
	return scan != nil && scan.isPending
}

// isBacklogFull returns Info.BacklogFull for g.
func (sc *scanner) isBacklogFull(g *queuestate.Group) bool {
	scan := sc.scans[g.Name]
	return scan != nil && scan.isBacklogFull && scan.from == g.NextOffset
}

// bypassesAdmission reports whether g must deliver its next scanned record straight from the log, because only such
// a delivery reports the preceding loss.
func (sc *scanner) bypassesAdmission(g *queuestate.Group) bool {
	return g.LostBeforeNext > 0 && !sc.store.needsAttributes(g)
}

// deliverableEnd returns the offset up to which polls may take new records of g straight from the log.
func (sc *scanner) deliverableEnd(g *queuestate.Group) record.Offset {
	switch {
	case !sc.store.scansLog(g):
		return sc.store.endOffset()
	case sc.bypassesAdmission(g) && sc.scans[g.Name].startsWith(g.NextOffset):
		return g.NextOffset + 1
	}
	return g.NextOffset
}

// onCompacted handles the end of a pass of compaction by key, which may have removed scanned records.
func (sc *scanner) onCompacted() {
	sc.compactions++
	for _, scan := range sc.scans {
		scan.discardAll()
	}
}

// memoryBytes returns the memory of the scans.
func (sc *scanner) memoryBytes() int64 {
	return int64(len(sc.scans))*(int64(unsafe.Sizeof(groupScan{}))+groupMapEntryBytes) + sc.scannedBytes
}

// dropIdle frees the scans that have nothing left to do.
func (sc *scanner) dropIdle() {
	for name, scan := range sc.scans {
		if !scan.isPending && (sc.store.Group(name) == nil || !scan.isBacklogFull && len(scan.records) == 0) {
			scan.discardAll()
			delete(sc.scans, name)
		}
	}
}

// reset abandons all scans. Their reads in progress have no effect.
func (sc *scanner) reset() { sc.scans, sc.scannedBytes = nil, 0 }

// A groupScan reads the offsets, keys and delivery times of the records that a group is about to reach. Recent
// records come from the ring, and older records are read from the log off the loop. A scan is not persisted, and is
// owned by the shard's loop.
type groupScan struct {
	scanner *scanner
	name    string

	from, to     record.Offset              // the offsets that records covers
	records      []queuestate.ScannedRecord // about maxAdmissionRecords, or one page of the log
	hasKeys      bool                       // records was read for a key-ordered group
	recordsBytes int64                      // the allocation of records, which is part of scanner.scannedBytes

	isPending     bool // resume will be called: after a read, after a commit, or in the next loop pass
	isBacklogFull bool // see Info.BacklogFull
	timer         core.Timer
}

// next returns the records in [g.NextOffset, to), as far as they are known. If that range is empty, the scan
// resumes later.
func (scan *groupScan) next(l *core.Loop, g *queuestate.Group) (records []queuestate.ScannedRecord, to record.Offset) {
	sc := scan.scanner
	scan.discardPassed(g)
	if sc.store.UncommittedDeferrals() >= maxUncommittedDeferrals {
		if !scan.isPending {
			scan.isPending = true
			cl := sc.store.changelog
			cl.WaitForCommit(l, cl.NextOffset(), scan)
		}
		return nil, scan.from
	}
	if scan.from == scan.to {
		scan.to = sc.store.skipHidden(scan.from) // saves the read of an aborted transaction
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
	sc := scan.scanner
	scan.discardPassed(g)
	scan.isBacklogFull = isBacklogFull
	switch {
	case isBacklogFull:
		sc.store.scheduleExpiryIn(l, quotaRetryInterval)
	case sc.deliverableEnd(g) > g.NextOffset: // Polls take the next record straight from the log.
	case !scan.isPending && readyCount(g) == 0 && g.NextOffset < sc.store.endOffset():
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
	s, end := scan.scanner.store.shard, scan.scanner.store.endOffset()
	if scan.from < s.HistoryEnd() {
		return false // The ring may still have removed records.
	}
	frames := s.Ring().ReadFramesTo(nil, scan.from, end, maxFrames, maxBytes)
	defer fanout.ReleaseAll(frames)
	if len(frames) > 0 && frames[0].Size() > maxBytes {
		return false
	}
	var records []queuestate.ScannedRecord
	cursor := logread.OpenFrames(frames, scan.from, end)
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
	scan.scanner.scannedBytes += bytes - scan.recordsBytes
	scan.records, scan.recordsBytes = records, bytes
}

// startRead reads the next page of the log off the loop, unless the scan is already waiting.
func (scan *groupScan) startRead(g *queuestate.Group) {
	if scan.isPending {
		return
	}
	scan.isPending = true
	sc, s := scan.scanner, scan.scanner.store.shard
	from, end, needsKeys := scan.from, sc.store.endOffset(), scan.hasKeys
	if !sc.store.needsAttributes(g) {
		end = min(end, gapsEnd(s))
	}
	compactions := sc.compactions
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
				if sc.compactions != compactions { // The page may include removed records.
					scan.discardAll()
					sc.sweeper.start(l)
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
	page, next, err := s.Durable().ReadAhead().Scan(s.Log(), from, end, maxAdmissionRecords)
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
	sc := scan.scanner
	lostEnd := from
	if trimmed, ok := errors.AsType[*fanout.CursorError](err); ok {
		lostEnd = trimmed.Available
	} else if corrupt, ok := errors.AsType[*wal.CorruptionError](err); ok {
		lostEnd = max(corrupt.To, from+1)
	}
	g := sc.store.Group(scan.name)
	if lostEnd > from && g != nil && g.NextOffset == from && sc.store.reserveForAdmission(l, g, 0) == model.Pending {
		sc.retention.skipLost(l, g, from, lostEnd, false)
		scan.resume(l)
		return
	}
	sc.store.counters().ScanRetries.Add(1)
	sc.waiting.finishImmediate(l, scan.name)
	l.Arm(&scan.timer, quotaRetryInterval, scan.resume)
}

// onTierResult continues a scan that has waited for the record at from.
func (scan *groupScan) onTierResult(l *core.Loop, from record.Offset, err error) {
	if !scan.isCurrent() {
		return
	}
	if err == nil {
		scan.resume(l)
		return
	}
	sc := scan.scanner
	sc.store.counters().ScanRetries.Add(1)
	if g := sc.store.Group(scan.name); g != nil && g.NextOffset == from && readyCount(g) == 0 {
		sc.waiting.failTierRead(l, scan.name, from, err)
	}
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
	return scan.scanner.store.isActive() && scan.scanner.scans[scan.name] == scan
}

// resume serves the polls that wait for the scan. Without such polls the scan pauses.
func (scan *groupScan) resume(l *core.Loop) {
	scan.isPending = false
	if !scan.isCurrent() {
		return
	}
	scan.scanner.waker.servePolls(l, scan.name)
	scan.scanner.waker.finishIfIdle(l, scan.name)
}
