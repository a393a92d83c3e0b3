package queue

import (
	"errors"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// This file fetches the records that a poll has claimed. Its Poll methods may be called
// only after the poll has completed.

// A Record is a record delivered to a consumer group.
type Record struct {
	model.Record
	Attempts uint16 `json:"attempts,omitzero"` // number of deliveries, including this delivery
	// LostBefore is the number of lost, unsettled records that directly precede this record.
	LostBefore uint64 `json:"skipped,omitzero"`
	// IsRedriven marks the copy of a dead letter, which a trim does not delete.
	IsRedriven bool `json:"-"`
}

// RecordsOffCore appends the poll's records to dst, from shared frames or from the log. It may
// block on the disk and may be called again only after KeepClaims. The records are valid until Release.
//
// Each record counts its payload, its key and recordBytes towards maxBytes, but the first record is
// always included. Records beyond the limit, or after a failed read, are returned to the group. The
// read error is reported only if dst is empty. Records lost to retention or corruption are skipped
// and settled, as are the records that compaction by key has removed.
func (r *Poll) RecordsOffCore(dst []Record, maxBytes, recordBytes int) (records []Record, err error) {
	if r.forwardedRecords != nil {
		return append(dst, r.forwardedRecords...), nil
	}
	var page []model.Record
	var unsent, lost, removed []queuestate.RecordRange
	first := len(dst)
	left, frames := maxBytes, r.frames
	for _, run := range r.Claims {
		at, skipped := run.From, run.LostBefore
		for at < run.To && left > 0 && err == nil {
			var next record.Offset
			page = page[:0]
			if at >= r.historyEnd {
				page, frames = recordsFromFrames(page, frames, at, run)
			}
			if len(page) == 0 {
				page, next, err = r.readClaimOffCore(page, at, run, left)
			}
			for i := range page {
				n := len(page[i].Payload) + len(page[i].Key) + recordBytes
				if len(dst) > 0 && n > left {
					left = 0
					next = page[i].Offset
					break
				}
				removed = appendRange(removed, at, page[i].Offset)
				dst = append(dst, Record{page[i], run.Attempts, skipped, run.ChangelogCopyOffset != 0})
				at = page[i].Offset + 1
				left -= n
				skipped = 0
			}
			removed = appendRange(removed, at, next)
			at = max(at, next)
			if cursor, ok := errors.AsType[*fanout.CursorError](err); ok && cursor.Available > at {
				// The trimmed records are reported as lost, because an ordered group keeps their leases.
				lost = append(lost, queuestate.RecordRange{From: at, To: min(cursor.Available, run.To)})
				at, err = cursor.Available, nil
			} else if isRecordLost(err) {
				to := run.To
				if corrupt, ok := errors.AsType[*wal.CorruptionError](err); ok && run.ChangelogCopyOffset == 0 {
					to = max(corrupt.To, at+1)
				}
				lost = append(lost,
					queuestate.RecordRange{From: at, To: to, ChangelogCopyOffset: run.ChangelogCopyOffset})
				skipped += uint64(to - at)
				at, err = to, nil
			}
		}
		if at < run.To {
			unsent = append(unsent, queuestate.RecordRange{From: at, To: run.To, Attempts: run.Attempts})
		}
	}
	if len(lost) > 0 {
		_ = submitOffCore(r.shard, r.newFollowUp(skipLost, lost))
	}
	if len(removed) > 0 {
		r.followUpBeforeNextPoll(skipRemoved, removed) // If it fails, the next delivery repeats it.
	}
	if r.isUncounted {
		r.isUncounted = false
		serviceOf(r.shard.Host()).countDeliveries(r.shard, claimsOf(dst[first:]))
	}
	if errors.Is(err, model.ErrTierUnavailable) { // The next poll waits for the records, without a lease.
		r.followUpBeforeNextPoll(ReturnClaims, unsent)
		return dst, nil
	}
	r.returnOffCore(unsent)
	if len(dst) > 0 || r.shard.Log().RemovalErr() != nil {
		err = nil // the next poll reports the cause
	}
	return dst, err
}

// appendRange appends [from, to) to ranges, unless it is empty.
func appendRange(ranges []queuestate.RecordRange, from, to record.Offset) []queuestate.RecordRange {
	if from >= to {
		return ranges
	}
	return append(ranges, queuestate.RecordRange{From: from, To: to})
}

// followUpBeforeNextPoll applies op to claims that have no records, and asks the caller to poll again. It blocks until
// the shard has the request, so that this poll cannot overtake it.
func (r *Poll) followUpBeforeNextPoll(op MemberOp, claims []queuestate.RecordRange) {
	r.HasRemovedRecords = true
	s, followUp := r.shard, r.newFollowUp(op, claims)
	_ = s.Host().RunOffCore(func(l *core.Loop) { Submit(l, s, followUp) })
}

// KeepClaims reduces the poll's claims to records, which RecordsOffCore has returned. The caller may
// then drop the records and read them again later.
func (r *Poll) KeepClaims(records []Record) {
	var kept []queuestate.RecordRange
	for _, run := range r.Claims {
		firstOfRun := len(kept)
		for ; len(records) > 0 && run.From <= records[0].Offset && records[0].Offset < run.To; records = records[1:] {
			rec := &records[0]
			if last := len(kept) - 1; last >= firstOfRun && kept[last].To == rec.Offset {
				kept[last].To++
				continue
			}
			part := run
			part.From, part.To, part.LostBefore = rec.Offset, rec.Offset+1, rec.LostBefore
			kept = append(kept, part)
		}
	}
	r.Claims = kept
}

// recordsFromFrames finds the frame that contains the given offset and appends that frame's records
// to page, from the offset up to the end of the claim. It also returns the remaining frames,
// starting with that frame.
func recordsFromFrames(
	page []model.Record, frames []*fanout.Frame, at record.Offset, run queuestate.RecordRange,
) ([]model.Record, []*fanout.Frame) {
	for i, f := range frames {
		if run.ChangelogCopyOffset != 0 || at < f.BaseOffset || at >= f.End() {
			continue
		}
		cursor := logread.OpenFrames(frames[i:i+1], at, run.To)
		for batch := range cursor.Batches {
			page = batch.AppendTo(page)
		}
		return page, frames[i:]
	}
	return page, frames
}

// readClaimOffCore reads the claim's records from the log, starting at the given offset, and
// appends them to page. It covers the offsets [at, next), which are at least one, or returns an error.
func (r *Poll) readClaimOffCore(
	page []model.Record, at record.Offset, run queuestate.RecordRange, maxBytes int,
) (_ []model.Record, next record.Offset, _ error) {
	s := r.shard
	if run.ChangelogCopyOffset == 0 {
		var read []model.Record
		var err error
		switch {
		case at < r.historyEnd:
			// A chunk is read as a whole, and usually has the records of the following claims too.
			read, next, err = s.Durable().ReadAhead().Read(s.Log(), at, min(r.historyEnd, at+logread.MaxPageRecords))
			read = logread.SliceRecords(read, at, run.To)
		case at >= r.FirstNewOffset:
			read, next, err = s.Durable().ReadAhead().Read(s.Log(), at, run.To)
		default:
			// The neighbours of a redelivered record are usually settled, so nothing is read ahead.
			release := s.Log().Acquire(logread.ClassFor(uint64(run.To-at), logread.Backlog))
			read, next, err = s.Log().ReadPage(at, run.To, int(run.To-at), min(maxBytes, logread.MaxPageBytes))
			release()
		}
		if err == nil && next == at {
			err = &wal.CorruptionError{Shard: s.ID(), From: at, To: run.To}
		}
		return append(page, read...), min(next, run.To), err
	}
	d, err := readDeadRecordOffCore(s, at, run.ChangelogCopyOffset)
	if err != nil {
		return page, at, err
	}
	return append(page, model.Record{
		Offset: at, Payload: d.Payload, HasAttributes: d.HasAttributes, AppendMicros: d.AppendedMicros,
		Key: d.Key, Publisher: d.Publisher,
	}), at + 1, nil
}

// RecordsInMemory appends the poll's records to records, without a size limit. It requires that
// NeedsDiskRead is false, and does not block. The records are valid until Release. Any goroutine may
// call it.
func (r *Poll) RecordsInMemory(records []Record) []Record {
	if r.forwardedRecords != nil {
		return append(records, r.forwardedRecords...)
	}
	n := 0
	for _, run := range r.Claims {
		n += int(run.To - run.From)
	}
	records = slices.Grow(records, n)
	page, frames := make([]model.Record, 0, n), r.frames
	for _, run := range r.Claims {
		skipped := run.LostBefore
		for at := run.From; at < run.To; at = page[len(page)-1].Offset + 1 {
			page, frames = recordsFromFrames(page[:0], frames, at, run)
			for i := range page {
				records = append(records, Record{page[i], run.Attempts, skipped, run.ChangelogCopyOffset != 0})
				skipped = 0
			}
		}
	}
	return records
}

// Release frees the memory that holds the poll's records. Any goroutine may call it.
func (r *Poll) Release() {
	fanout.ReleaseAll(r.frames)
	r.frames = nil
	r.forwardedRecords = nil
	if r.forwardPermit != nil {
		r.forwardPermit.Release(1)
		r.forwardPermit = nil
	}
}

// ReturnClaimsOffCore returns the poll's records to the group because the response did not reach the
// consumer. The delivery does not count as an attempt.
func (r *Poll) ReturnClaimsOffCore() { r.returnOffCore(r.Claims) }

// ReturnClaims releases the poll's records and returns them to the group, like ReturnClaimsOffCore. It runs on
// any event loop.
func (r *Poll) ReturnClaims(l *core.Loop) {
	r.Release()
	s, followUp := r.shard, r.newFollowUp(ReturnClaims, r.Claims)
	l.Send(s.Owner(), core.Func(func(l *core.Loop) { Submit(l, s, followUp) }))
}

// returnOffCore returns the given part of the poll's claims to the group.
func (r *Poll) returnOffCore(claims []queuestate.RecordRange) {
	if len(claims) > 0 {
		_ = submitOffCore(r.shard, r.newFollowUp(ReturnClaims, claims))
	}
}

// RejectOversizedOffCore dead-letters rec because it is larger than its consumer can receive.
func (r *Poll) RejectOversizedOffCore(rec *Record) {
	letter := toDeadRecord(&rec.Record)
	letter.Payload = slices.Clone(letter.Payload)
	letter.Key = slices.Clone(letter.Key)
	_ = submitOffCore(r.shard, &Settle{
		Header: Header{Group: r.Group, ForwardToLeader: r.ForwardToLeader},
		Op:     DeadLetter, Offset: rec.Offset, DeliveryID: r.DeliveryID, deadRecord: letter, isOversized: true,
	})
}

// newFollowUp returns a request about the delivery of r, whose response is ignored. It shares no memory with the
// poll, because the poll's owner may reuse the poll at once.
func (r *Poll) newFollowUp(op MemberOp, claims []queuestate.RecordRange) *Member {
	return &Member{
		Header: Header{Group: r.Group, ForwardToLeader: r.ForwardToLeader && op == ReturnClaims},
		Op:     op, DeliveryID: r.DeliveryID, Claims: slices.Clone(claims),
	}
}

// deliveryIncarnationShift selects the top 16 bits of a delivery ID, which depend only on the
// stream's incarnation.
const deliveryIncarnationShift = 48

// deliveryID derives a nonzero ID for a delivery from its changelog offset and the Raft term. The
// stream's incarnation is mixed in, so an ID from a deleted stream of the same name does not match
// a claim even if offset and term are equal.
func deliveryID(s *shard.Stream, at record.Offset, term wal.Term) uint64 {
	unique := uint64(uint32(at))<<16 | uint64(uint16(term))
	return unique ^ (model.Mix64(uint64(s.Incarnation())) | 1<<63)
}

// isDeliveryOfIncarnation reports whether a delivery ID was issued by the stream's current
// incarnation. The check is needed for a resent ack of a settled record, which has no claim left to
// compare the ID with.
func isDeliveryOfIncarnation(s *shard.Stream, id uint64) bool {
	return id>>deliveryIncarnationShift == deliveryID(s, 0, 0)>>deliveryIncarnationShift
}
