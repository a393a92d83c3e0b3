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
	// longestDelay is that of groups without delays of their own.
	longestDelay = time.Minute
	// buriesAtOnce bounds the records that a shard makes dead letters of at a time.
	buriesAtOnce = 16
	// maxHeldLetterBytes limits the records of dead letters that wait for a busy log. A request is
	// rejected as Overloaded when its record, times the requests that wait already, exceeds it.
	maxHeldLetterBytes = 8 << 20
	// movesAfter is how many bytes of changes the side log may have behind the oldest dead letter, or as many as all
	// letters have if that is more. Then the letter is copied to the end, so that the log can let go of them.
	movesAfter = 64 << 20
	// meanChangeBytes is about what a hand-out or a settle takes in a log.
	meanChangeBytes = 32
)

// DeadLetterOffCore reads a dead letter. It may be called from any goroutine but a loop's, and waits for the disk.
func (s *Shard) DeadLetterOffCore(letter DeadLetter) (*DeadRecord, error) {
	a, err := s.ask(context.Background(), Question{Method: "letter", From: letter.Offset, To: letter.Copy})
	return a.Letter, err
}

// sideChange reads a change of the side log, off the loop.
func (s *Shard) sideChange(at record.Offset) ([]byte, error) {
	side := ledger{shard: s, host: s.host, lane: s.log.lane, id: s.log.id | SideLog} // the shard's own is the loop's
	return side.ReadOffCore(at)
}

// recordOffCore reads a record, from its copy if there is one.
func (s *Shard) recordOffCore(o, copied record.Offset) (*DeadRecord, error) {
	if copied != 0 {
		change, err := s.sideChange(copied)
		if err == nil {
			_, letter, err := queue.ParseLetter(change)
			return letter, err
		}
		if !isGone(err) {
			return nil, err
		}
	}
	page, _, err := s.read(o, o+1, 1, 1) // the stream may still have what damage took from the copy
	if err != nil {
		return nil, err
	}
	if len(page) == 0 {
		return nil, &wal.TrimmedError{Start: o + 1}
	}
	return page[0].letter(), nil
}

// letter returns the record as a dead letter has it.
func (r *Record) letter() *DeadRecord {
	return &DeadRecord{
		Offset: r.Offset, Appended: r.Micros, Key: r.Key, Publisher: r.Publisher, Attributed: r.Attributed, Payload: r.Payload,
	}
}

// isGone reports that a read will never succeed: retention or damage took the record.
func isGone(err error) bool {
	return errors.As(err, new(*fanout.CursorError)) || errors.As(err, new(*wal.TrimmedError)) ||
		errors.As(err, new(*wal.CorruptionError))
}

// read gets the record that r wants to be a dead letter, and goes on with r.
func (gs *groups) read(r *GroupRequest, copied record.Offset) {
	s := gs.shard
	s.host.readers.submit(func() {
		if r.letter, r.failed = s.recordOffCore(r.Offset, copied); r.letter != nil {
			r.letter.Reason = queue.GivenUp
			if r.Done == gs {
				r.letter.Reason = queue.AttemptsUsed
			}
		}
		_ = s.host.loop.PostOffCore(core.Func(func(l *core.Loop) { gs.submitLetter(l, r) }))
	})
}

// submitLetter queues a request whose record has been read.
func (gs *groups) submitLetter(l *core.Loop, r *GroupRequest) {
	side := gs.shard.ledger()
	if r.letter != nil && len(side.held)*len(r.letter.Payload) > maxHeldLetterBytes {
		r.finish(l, Overloaded)
		return
	}
	side.ask(l, (*groupCall)(r))
}

// bury returns the change that makes the record of r a dead letter.
func (gs *groups) bury(l *core.Loop, g *queue.Group, r *GroupRequest, attempts uint16) []byte {
	into, now := gs.change[:0], gs.now(l)
	d := r.letter
	switch {
	case d == nil && isGone(r.failed):
		gs.counts.Lost.Add(1)
		return g.AppendLose(into, r.Offset, r.Offset+1, true)
	case d == nil && r.failed == nil: // it was handed out since r was asked
		r.Outcome = Overloaded
		return nil
	case d == nil:
		r.Outcome = StorageFailed
		return nil
	}
	d.Attempts, d.Buried = attempts, now
	if _, bytes := g.Dead(); bytes+int64(queue.Counts(len(d.Payload))) > gs.shard.GroupLimits().DeadLetterBytes {
		r.Outcome = LettersFull
		if r.Done != gs {
			return nil
		}
		delay := longestDelay
		if n := len(g.Config.RetryDelays); n > 0 && g.Config.RetryDelays[n-1] > 0 {
			delay = g.Config.RetryDelays[n-1]
		}
		due := now + delay.Microseconds()
		gs.arm(l, due)
		return g.AppendReturn(into, r.Offset, due) // its last attempt comes again
	}
	gs.counts.Buried.Add(1)
	return g.AppendBury(into, d)
}

// buryAll begins to make dead letters of the records whose attempts are used up.
func (gs *groups) buryAll(l *core.Loop) {
	if gs.burying > 0 {
		return
	}
	var requests []*GroupRequest
	for name, g := range gs.Groups() {
		for _, o := range g.Spent(nil, buriesAtOnce-len(requests)) {
			requests = append(requests, &GroupRequest{Op: GroupBury, Group: name, Offset: o, Done: gs})
		}
	}
	gs.burying = len(requests)
	for _, r := range requests {
		gs.shard.AskGroup(l, r)
	}
}

// OnGroup implements GroupCompleter for what the shard asks by itself.
func (gs *groups) OnGroup(l *core.Loop, r *GroupRequest) {
	pause := lapseInterval
	if r.Outcome != Answered && r.Outcome != LettersFull {
		pause = groupRetry // the disk may be full
	}
	switch r.Op {
	case GroupBury:
		gs.burying--
	case groupMove:
		gs.moving = false
		gs.shard.ledger().trim()
	}
	gs.arm(l, gs.now(l)+pause.Microseconds())
}

// compact copies the oldest dead letter to the end of the side log when too much lies behind it. One that cannot be
// read keeps the log for as long as the broker runs.
func (gs *groups) compact(l *core.Loop) {
	s, oldest, letters := gs.shard, gs.Oldest(), int64(0)
	if gs.moving || oldest == math.MaxUint64 {
		return
	}
	for _, g := range gs.Groups() {
		_, bytes := g.Dead()
		letters += bytes
	}
	if int64(s.ledger().next()-oldest)*meanChangeBytes < max(movesAfter, letters) {
		return
	}
	gs.moving = true
	s.host.readers.submit(func() {
		change, err := s.sideChange(oldest)
		if err != nil {
			return
		}
		r := &GroupRequest{Op: groupMove, At: oldest, Done: gs}
		if r.Group, r.letter, err = queue.ParseLetter(change); err == nil {
			r.Offset = r.letter.Offset
			_ = s.host.loop.PostOffCore(core.Func(func(l *core.Loop) { s.AskGroup(l, r) }))
		}
	})
}
