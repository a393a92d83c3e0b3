package shard

import (
	"errors"
	"slices"

	"felix/broker/inner/queue"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// This file reads what a poll has got. Methods of GroupRequest may be called once it is answered.

// A GroupRecord is a record that a poll has got.
type GroupRecord struct {
	Record
	Attempts uint16 `json:"attempts,omitzero"` // deliveries, this one included
	Skipped  uint64 `json:"skipped,omitzero"`  // offsets just below it whose records were gone before they were finished
}

// RecordsOffCore appends the records of a poll to dst: from shared frames, or from the log, for which it waits. They
// are good until Release. What exceeds maxBytes, with recordBytes added for each, goes back to the group, and so does
// everything behind a read that failed; err says so when there is no record before it. Records that are gone are
// settled. It is called once.
func (r *GroupRequest) RecordsOffCore(dst []GroupRecord, maxBytes, recordBytes int) (records []GroupRecord, err error) {
	if r.relayed != nil {
		return append(dst, r.relayed...), nil
	}
	var page []Record
	var back, gone []GroupClaim
	left, frames := maxBytes, r.frames
	for _, run := range r.Claims {
		at, skipped := run.From, run.Skipped
		for at < run.To && left > 0 && err == nil {
			if page, frames = recordsFromFrames(page[:0], frames, at, run); len(page) == 0 {
				page, err = r.shard.readRunOffCore(page, at, run, left)
			}
			for i := range page {
				if n := len(page[i].Payload) + len(page[i].Key) + recordBytes; len(dst) == 0 || n <= left {
					dst = append(dst, GroupRecord{page[i], run.Attempts, skipped})
					at, left, skipped = page[i].Offset+1, left-n, 0
				} else {
					left = 0
					break
				}
			}
			if cursor, ok := errors.AsType[*fanout.CursorError](err); ok && cursor.Available > at {
				at, err = cursor.Available, nil // the groups of the shard hear of it by themselves
			} else if isRecordLost(err) {
				to := run.To
				if corrupt, ok := errors.AsType[*wal.CorruptionError](err); ok && run.Copy == 0 {
					to = max(corrupt.To, at+1)
				}
				gone = append(gone, GroupClaim{From: at, To: to, Copy: run.Copy})
				at, skipped, err = to, skipped+uint64(to-at), nil
			}
		}
		if at < run.To {
			back = append(back, GroupClaim{From: at, To: run.To, Attempts: run.Attempts})
		}
	}
	if len(gone) > 0 {
		r.submitFollowUp(&GroupRequest{Op: groupSkipLost, Group: r.Group, Claims: gone})
	}
	r.returnClaimsOffCore(back)
	if len(dst) > 0 {
		err = nil
	}
	return dst, err
}

// recordsFromFrames appends the records of a run from at on that the first frame with it has to page. It returns the frames
// from that one on.
func recordsFromFrames(page []Record, frames []*fanout.Frame, at record.Offset, run GroupClaim) ([]Record, []*fanout.Frame) {
	for i, f := range frames {
		if run.Copy != 0 || at < f.Base || at >= f.End() {
			continue
		}
		publisher, left := string(f.Publisher()), f.Records()
		for o := f.Base; o < min(f.End(), run.To); o++ {
			var payload []byte
			if payload, left = record.Next(left); o >= at {
				page = append(page, Record{
					Offset: o, Payload: payload, Attributed: f.Attributed(), AppendMicros: f.AppendMicros, Publisher: publisher,
				})
			}
		}
		return page, frames[i:]
	}
	return page, frames
}

// readRunOffCore appends records of a run from at on to page: at least one, or an error.
func (s *Shard) readRunOffCore(page []Record, at record.Offset, run GroupClaim, maxBytes int) ([]Record, error) {
	if run.Copy == 0 {
		var read []Record
		var err error
		if run.Attempts == 1 {
			read, err = s.readAheadOffCore(at, run.To)
		} else {
			read, _, err = s.readLocal(at, run.To, int(run.To-at), maxBytes)
		}
		if err == nil && len(read) == 0 {
			err = &wal.CorruptionError{Shard: s.log.id, From: at, To: run.To}
		}
		return append(page, read...), err
	}
	d, err := s.readDeadRecordOffCore(at, run.Copy)
	if err != nil {
		return page, err
	}
	return append(page, Record{
		Offset: at, Payload: d.Payload, Attributed: d.Attributed, AppendMicros: d.Appended, Key: d.Key, Publisher: d.Publisher,
	}), nil
}

// RecordsInMemory appends the records of a poll that is not Cold to records, however many bytes they have. They are good
// until Release. Any goroutine may call it.
func (r *GroupRequest) RecordsInMemory(records []GroupRecord) []GroupRecord {
	n := 0
	for _, run := range r.Claims {
		n += int(run.To - run.From)
	}
	records = slices.Grow(records, n)
	page, frames := make([]Record, 0, n), r.frames
	for _, run := range r.Claims {
		skipped := run.Skipped
		for at := run.From; at < run.To; at = page[len(page)-1].Offset + 1 {
			page, frames = recordsFromFrames(page[:0], frames, at, run)
			for i := range page {
				records = append(records, GroupRecord{page[i], run.Attempts, skipped})
				skipped = 0
			}
		}
	}
	return records
}

// Release lets go of the records. Any goroutine may call it.
func (r *GroupRequest) Release() {
	fanout.ReleaseAll(r.frames)
	r.frames = nil
	r.relayed = nil
	if r.hasRelaySlot {
		r.hasRelaySlot = false
		<-r.shard.host.relayedPolls
	}
}

// ReturnOffCore gives back what a poll has got, when its answer did not reach the consumer. No attempt is counted.
func (r *GroupRequest) ReturnOffCore() { r.returnClaimsOffCore(r.Claims) }

// Return is ReturnOffCore for a loop.
func (r *GroupRequest) Return(l *core.Loop) {
	r.Release()
	next := &GroupRequest{Op: GroupReturn, Group: r.Group, Claims: r.Claims, Delivery: r.Delivery, Done: discardResponse{}, Relay: r.Relay}
	l.Send(r.shard.Owner(), core.Func(func(l *core.Loop) { r.shard.SubmitGroup(l, next) }))
}

func (r *GroupRequest) returnClaimsOffCore(claims []GroupClaim) {
	if len(claims) > 0 {
		r.submitFollowUp(&GroupRequest{Op: GroupReturn, Group: r.Group, Claims: claims, Delivery: r.Delivery})
	}
}

// RejectOversizedOffCore makes a record a dead letter that is larger than what its consumer can read.
func (r *GroupRequest) RejectOversizedOffCore(rec *GroupRecord) {
	letter := rec.toDeadRecord()
	letter.Reason, letter.Payload = queue.TooLarge, slices.Clone(rec.Payload)
	r.submitFollowUp(&GroupRequest{Op: GroupDeadLetter, Group: r.Group, Offset: rec.Offset, deadRecord: letter})
}

// submitFollowUp asks for something that follows from what became of a poll. Nobody waits for it.
func (r *GroupRequest) submitFollowUp(next *GroupRequest) {
	next.Done = discardResponse{}
	_ = r.shard.host.loop.PostOffCore(core.Func(func(l *core.Loop) { r.shard.SubmitGroup(l, next) }))
}

type discardResponse struct{}

func (discardResponse) OnGroupResponse(*core.Loop, *GroupRequest) {}
