package shard

import (
	"context"
	"errors"
	"math"
	"time"

	"felix/broker/inner/queue"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// This file makes dead letters. Each is a change of the side log with a copy of its record, so that the list outlives
// the retention of the stream. The copy is read off the loop first.

const (
	// deadLettersFullDelay is that of groups without delays of their own.
	deadLettersFullDelay = time.Minute
	// maxConcurrentDeadLetters bounds the records that a shard makes dead letters of at a time.
	maxConcurrentDeadLetters = 16
	// maxHeldDeadLetterBytes limits the records of dead letters that wait for a busy log. A request is
	// rejected as Overloaded when its record, times the requests that wait already, exceeds it.
	maxHeldDeadLetterBytes = 8 << 20
	// deadLetterCompactBytes is how many bytes of changes the side log may have behind the oldest dead letter, or as many as all
	// letters have if that is more. Then the letter is copied to the end, so that the log can let go of them.
	deadLetterCompactBytes = 64 << 20
	// meanChangeBytes is about what a hand-out or a settle takes in a log.
	meanChangeBytes = 32
)

// DeadLetterOffCore reads a dead letter. It may be called from any goroutine but a loop's, and waits for the disk.
func (s *Shard) DeadLetterOffCore(letter DeadLetter) (*DeadRecord, error) {
	resp, err := s.callLeader(context.Background(), RPCRequest{Method: "letter", From: letter.Offset, To: letter.Copy})
	return resp.DeadRecord, err
}

// readSideLogOffCore reads a change of the side log, off the loop.
func (s *Shard) readSideLogOffCore(at record.Offset) ([]byte, error) {
	side := changelog{shard: s, host: s.host, lane: s.log.lane, id: s.log.id | SideLog} // the shard's own is the loop's
	return side.ReadOffCore(at)
}

// readDeadRecordOffCore reads a record, from its copy if there is one.
func (s *Shard) readDeadRecordOffCore(o, copied record.Offset) (*DeadRecord, error) {
	if copied != 0 {
		change, err := s.readSideLogOffCore(copied)
		if err == nil {
			_, letter, err := queue.ParseLetter(change)
			return letter, err
		}
		if !isRecordLost(err) {
			return nil, err
		}
	}
	page, _, err := s.readLocal(o, o+1, 1, 1) // the stream may still have what damage took from the copy
	if err != nil {
		return nil, err
	}
	if len(page) == 0 {
		return nil, &wal.TrimmedError{Start: o + 1}
	}
	return page[0].toDeadRecord(), nil
}

// toDeadRecord returns the record as a dead letter has it.
func (r *Record) toDeadRecord() *DeadRecord {
	return &DeadRecord{
		Offset: r.Offset, Appended: r.AppendMicros, Key: r.Key, Publisher: r.Publisher, Attributed: r.Attributed, Payload: r.Payload,
	}
}

// isRecordLost reports that a read will never succeed: retention or damage took the record.
func isRecordLost(err error) bool {
	return errors.As(err, new(*fanout.CursorError)) || errors.As(err, new(*wal.TrimmedError)) ||
		errors.As(err, new(*wal.CorruptionError))
}

// readForDeadLetter gets the record that r wants to be a dead letter, and goes on with r.
func (gs *consumerGroups) readForDeadLetter(r *GroupRequest, copied record.Offset) {
	s := gs.shard
	s.host.readers.submit(func() {
		if r.deadRecord, r.readErr = s.readDeadRecordOffCore(r.Offset, copied); r.deadRecord != nil {
			r.deadRecord.Reason = queue.GivenUp
			if r.Done == gs {
				r.deadRecord.Reason = queue.AttemptsUsed
			}
		}
		_ = s.host.loop.PostOffCore(core.Func(func(l *core.Loop) { gs.submitDeadLetter(l, r) }))
	})
}

// submitDeadLetter queues a request whose record has been read.
func (gs *consumerGroups) submitDeadLetter(l *core.Loop, r *GroupRequest) {
	side := gs.shard.ensureChangelog()
	if r.deadRecord != nil && len(side.held)*len(r.deadRecord.Payload) > maxHeldDeadLetterBytes {
		r.finish(l, Overloaded)
		return
	}
	side.submit(l, (*groupCall)(r))
}

// deadLetterChange returns the change that makes the record of r a dead letter.
func (gs *consumerGroups) deadLetterChange(l *core.Loop, g *queue.Group, r *GroupRequest, attempts uint16) []byte {
	buf, now := gs.changeBuf[:0], gs.nowMicros(l)
	d := r.deadRecord
	switch {
	case d == nil && isRecordLost(r.readErr):
		gs.counters.Lost.Add(1)
		return g.AppendLose(buf, r.Offset, r.Offset+1, true)
	case d == nil && r.readErr == nil: // it was handed out since r was asked
		r.Outcome = Overloaded
		return nil
	case d == nil:
		r.Outcome = StorageFailed
		return nil
	}
	d.Attempts, d.Buried = attempts, now
	if _, bytes := g.Dead(); bytes+int64(queue.Counts(len(d.Payload))) > gs.shard.GroupLimits().DeadLetterBytes {
		r.Outcome = DeadLettersFull
		if r.Done != gs {
			return nil
		}
		delay := deadLettersFullDelay
		if n := len(g.Config.RetryDelays); n > 0 && g.Config.RetryDelays[n-1] > 0 {
			delay = g.Config.RetryDelays[n-1]
		}
		due := now + delay.Microseconds()
		gs.scheduleExpiry(l, due)
		return g.AppendReturn(buf, r.Offset, due) // its last attempt comes again
	}
	gs.counters.DeadLettered.Add(1)
	return g.AppendBury(buf, d)
}

// deadLetterExhausted begins to make dead letters of the records whose attempts are used up.
func (gs *consumerGroups) deadLetterExhausted(l *core.Loop) {
	if gs.deadLettersInProgress > 0 {
		return
	}
	var requests []*GroupRequest
	for name, g := range gs.Groups() {
		for _, o := range g.Spent(nil, maxConcurrentDeadLetters-len(requests)) {
			requests = append(requests, &GroupRequest{Op: GroupDeadLetter, Group: name, Offset: o, Done: gs})
		}
	}
	gs.deadLettersInProgress = len(requests)
	for _, r := range requests {
		gs.shard.SubmitGroup(l, r)
	}
}

// OnGroupResponse implements GroupCompleter for what the shard asks by itself.
func (gs *consumerGroups) OnGroupResponse(l *core.Loop, r *GroupRequest) {
	pause := leaseCheckInterval
	if r.Outcome != Succeeded && r.Outcome != DeadLettersFull {
		pause = groupRetryInterval // the disk may be full
	}
	switch r.Op {
	case GroupDeadLetter:
		gs.deadLettersInProgress--
	case groupMoveDeadLetter:
		gs.compacting = false
		gs.shard.ensureChangelog().trim()
	}
	gs.scheduleExpiry(l, gs.nowMicros(l)+pause.Microseconds())
}

// compactDeadLetters copies the oldest dead letter to the end of the side log when too much lies behind it. One that cannot be
// read keeps the log for as long as the broker runs.
func (gs *consumerGroups) compactDeadLetters(l *core.Loop) {
	s, oldest, letters := gs.shard, gs.Oldest(), int64(0)
	if gs.compacting || oldest == math.MaxUint64 {
		return
	}
	for _, g := range gs.Groups() {
		_, bytes := g.Dead()
		letters += bytes
	}
	if int64(s.ensureChangelog().nextOffset()-oldest)*meanChangeBytes < max(deadLetterCompactBytes, letters) {
		return
	}
	gs.compacting = true
	s.host.readers.submit(func() {
		change, err := s.readSideLogOffCore(oldest)
		if err != nil {
			return
		}
		r := &GroupRequest{Op: groupMoveDeadLetter, Position: oldest, Done: gs}
		if r.Group, r.deadRecord, err = queue.ParseLetter(change); err == nil {
			r.Offset = r.deadRecord.Offset
			_ = s.host.loop.PostOffCore(core.Func(func(l *core.Loop) { s.SubmitGroup(l, r) }))
		}
	})
}
