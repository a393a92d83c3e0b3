package shard

import (
	"fmt"
	"slices"
	"time"

	"felix/core"
	"felix/replicate"
	"felix/wal"
	"felix/wal/record"
)

// This file takes publishes and requests to caches to the node that serves their shard.
//
//	Shard.Append, AskKeyed -> Lane.detours -> one frame for a pass -> the owner judges, and asks its shard
//	Done                   <- onAnswers    <- one frame for a pass <-
//
// Ordering: a frame carries the term of its target leader, which never resumes serving in a term once it has stopped.
// So a leader that refuses one request refuses all later ones. Nothing is sent to the next leader until all requests to
// the previous one are resolved.

const (
	// holdWait is how long a request waits for its lane to have a leader; answerWait how long for that one's answer.
	holdWait   = 2500 * time.Millisecond
	answerWait = 5500 * time.Millisecond
	// forwardBytes is the approximate size limit of a frame.
	forwardBytes = 256 << 10
)

// A detour is a request whose shard is not served here, or not yet. Their number is bounded as that of the requests.
type detour struct {
	shard  *Shard
	append *Append // or
	keyed  *KeyedRequest

	since  time.Duration
	number uint64 // while it is with another node
	unsure bool   // it may have been applied
}

// Passage holds the forwarding state of a request.
type Passage struct {
	// Caller is who asks, in a form that Directory.May reads; nil for the broker itself.
	Caller []byte
	// Forwarded is set in the answer if another node served the request.
	Forwarded bool

	term   wal.Term // of a request that another node has forwarded: of the leader that it is for
	unsure bool     // an earlier try may have been applied
}

// outcome returns o, unless that says that nothing was applied and an earlier try may have been.
func (p *Passage) outcome(o Outcome) Outcome {
	unsure := p.unsure
	if p.unsure = false; unsure && o != Appended && o != Duplicate && o != Answered && o != SumOverflow {
		return LeaderLost
	}
	return o
}

func (d *detour) passage() *Passage {
	if d.append != nil {
		return &d.append.Passage
	}
	return &d.keyed.Passage
}

// repeatable reports whether the request is safe to retry when it may have been applied.
func (d *detour) repeatable() bool {
	if d.append != nil {
		return d.append.Idempotent && d.append.Commit == nil && d.shard.log != nil
	}
	return d.keyed.Idempotent && d.shard.log != nil || d.keyed.reads()
}

func (r *KeyedRequest) reads() bool { return r.Op == GetValue || r.Op == GetCounter }

// end gives the answer, and empties d.
func (d *detour) end(l *core.Loop, o Outcome) {
	a, r := d.append, d.keyed
	if *d = (detour{}); a != nil {
		a.finish(l, o)
		return
	}
	r.Outcome = r.outcome(o)
	r.Done.OnAnswered(l, r)
}

// elsewhere returns the lane of a shard whose requests have to wait or go to another node, else nil.
func (s *Shard) elsewhere() *Lane {
	if hl := s.home.Load(); hl != nil && (len(hl.detours) > 0 || !s.Here()) && !s.gone {
		return hl
	}
	return nil
}

func (hl *Lane) detour(l *core.Loop, d detour) {
	d.since = l.Now()
	hl.detours = append(hl.detours, d)
	hl.host.again(l)
}

// recall gives up waiting for the node that has the forwarded requests.
func (hl *Lane) recall() {
	for i := range hl.detours[:hl.sent] {
		if d := &hl.detours[i]; d.number != 0 {
			d.number, d.unsure, hl.refused = 0, true, true
		}
	}
}

// pump sends, serves or refuses the requests that wait, oldest first.
func (hl *Lane) pump(l *core.Loop) (did int) {
	if len(hl.detours) == 0 {
		return 0
	}
	out := slices.IndexFunc(hl.detours[:hl.sent], func(d detour) bool { return d.number != 0 })
	if out >= 0 && l.Now()-hl.detours[out].since > answerWait {
		hl.recall()
		out = -1
	}
	if out < 0 {
		hl.sent, hl.refused, hl.sentTo = 0, false, hl.Route()
	}
	open := !hl.refused && hl.sentTo == hl.Route() && hl.role != resigning
	var frame forwardFrame
	for ; hl.sent < len(hl.detours); hl.sent++ {
		d := &hl.detours[hl.sent]
		if d.shard == nil {
			continue
		}
		if o := hl.refusal(l, d); o != Pending {
			d.end(l, o)
			did++
		} else if open && d.shard.Here() {
			d.serve(l)
			did++
		} else if !open || hl.role != following || hl.sentTo.Node == 0 || !frame.add(hl, d) {
			break
		}
	}
	frame.send(hl)

	done := 0
	for done < hl.sent && hl.detours[done].shard == nil {
		done++
	}
	hl.detours, hl.sent = slices.Delete(hl.detours, 0, done), hl.sent-done
	return did
}

// refusal returns why d goes no further; Pending when it does.
func (hl *Lane) refusal(l *core.Loop, d *detour) Outcome {
	p := d.passage()
	p.unsure = p.unsure || d.unsure && (d.keyed == nil || !d.keyed.reads())
	switch {
	case d.shard.gone:
		return StreamGone
	case p.unsure && !d.repeatable():
		return LeaderLost
	case p.term != 0 && (hl.role != leading || hl.term != p.term):
		return NotLeader
	case d.append != nil && d.append.Commit != nil && d.append.Commit.Changes != nil && hl.role == following:
		return NotLeader
	case l.Now()-d.since > holdWait:
		return NoLeader
	}
	return Pending
}

// serve hands d to its shard, and empties it.
func (d *detour) serve(l *core.Loop) {
	s, a, r := d.shard, d.append, d.keyed
	if *d = (detour{}); a != nil {
		s.appendHere(l, a)
	} else {
		s.askHere(l, r)
	}
}

// A forwardFrame gathers the requests of a pass. Its memory is the host's.
type forwardFrame struct {
	bytes  []byte
	first  int    // place of its first request in detours
	caller []byte // of its last one
}

// add adds the next request of the lane. It returns false when there is no way to the leader.
func (f *forwardFrame) add(hl *Lane, d *detour) bool {
	if len(f.bytes) >= forwardBytes && !f.send(hl) {
		return false
	}
	if f.bytes == nil {
		f.bytes, f.first = record.AppendNumbers(hl.host.head[:0], frameForward, hl.id, uint64(hl.sentTo.Term)), hl.sent
	}
	hl.lastSent++
	d.number = hl.lastSent
	caller := d.passage().Caller
	another := !slices.Equal(caller, f.caller)
	f.bytes = record.AppendNumbers(f.bytes, d.number, d.shard.ID(), record.Flags(d.append != nil, another))
	if f.caller = caller; another {
		f.bytes = record.AppendBytes(f.bytes, caller)
	}
	if d.append != nil {
		f.bytes = d.append.appendRequest(f.bytes)
	} else {
		f.bytes = d.keyed.appendRequest(f.bytes)
	}
	return true
}

// send sends the frame. If the leader is unreachable, its requests are queued again.
func (f *forwardFrame) send(hl *Lane) bool {
	sent := f.bytes == nil || hl.host.send(hl.sentTo.Node, replicate.ChannelForward, f.bytes)
	for ; !sent && hl.sent > f.first; hl.sent-- {
		hl.detours[hl.sent-1].number = 0
	}
	if f.bytes != nil && cap(f.bytes) <= maxKeptSnapshot {
		hl.host.head = f.bytes
	}
	*f = forwardFrame{}
	return sent
}

func (a *Append) appendRequest(dst []byte) []byte {
	dst = record.AppendNumbers(dst,
		record.Flags(a.Attributed, a.Idempotent, a.Key != nil, a.Deadline != 0, a.Commit != nil),
		uint64(a.Count), a.ProducerID, a.Sequence)
	if a.Commit != nil {
		dst = record.AppendNumbers(dst, uint64(a.Commit.Expected))
	}
	return record.AppendBytes(record.AppendBytes(record.AppendBytes(dst, a.Key), a.Publisher), a.Records)
}

// parseRequest reads one back. A Deadline is how long it may wait. a has the publisher of the request before.
func (a *Append) parseRequest(f *record.Fields) {
	var keyed, timed, conditional bool
	f.Flags(&a.Attributed, &a.Idempotent, &keyed, &timed, &conditional)
	a.Count, a.ProducerID, a.Sequence = uint32(f.Number()), f.Number(), f.Number()
	if conditional {
		a.Commit = &Commit{Expected: f.Offset(), HasExpected: true}
	}
	if key := f.Bytes(); keyed {
		a.Key = key
	}
	if name := f.Bytes(); string(name) != a.Publisher {
		a.Publisher = string(name)
	}
	if a.Records = f.Bytes(); timed {
		a.Deadline = holdWait
	}
}

func (r *KeyedRequest) appendRequest(dst []byte) []byte {
	dst = record.AppendNumbers(dst, record.Flags(r.Idempotent),
		uint64(r.Op), uint64(r.If), uint64(r.TTL), uint64(r.Version),
		uint64(r.Delta), r.ProducerID, r.Sequence, uint64(r.MaxResult))
	return record.AppendBytes(record.AppendBytes(dst, r.Key), r.Value)
}

func (r *KeyedRequest) parseRequest(f *record.Fields) {
	f.Flags(&r.Idempotent)
	r.Op, r.If, r.TTL, r.Version = KeyedOp(f.Number()), KeyedCondition(f.Number()), time.Duration(f.Number()), f.Offset()
	r.Delta, r.ProducerID, r.Sequence, r.MaxResult = int64(f.Number()), f.Number(), f.Number(), int(f.Number())
	r.Key, r.Value = f.Bytes(), f.Bytes()
}

// A guest is a request that another node has forwarded.
type guest struct {
	Append
	keyed  *KeyedRequest // in its place
	from   NodeID
	lane   *Lane
	number uint64
	behind *guest // in its frame
}

// parseForwards reads and judges the requests of a frame, off the loop.
func (hl *Lane) parseForwards(d Directory, from NodeID, f *record.Fields) (core.Task, error) {
	term := wal.Term(f.Number())
	var caller []byte
	var allowed *Stream // to publish to, for caller
	first := new(guest)
	for last := first; len(f.Rest()) > 0; last = last.behind {
		g := &guest{from: from, lane: hl, number: f.Number()}
		id := f.Number()
		var publishes, another bool
		if f.Flags(&publishes, &another); another {
			caller, allowed = f.Bytes(), nil
		}
		if publishes {
			g.Publisher, g.Done, g.term = last.Publisher, g, term
			g.parseRequest(f)
		} else {
			g.keyed = &KeyedRequest{Done: g, Passage: Passage{term: term}}
			g.keyed.parseRequest(f)
		}
		g.Shard, g.Outcome = d.Shard(id/MaxShards, uint32(id%MaxShards))
		switch {
		case g.Shard == nil, publishes && g.Shard.stream == allowed:
		case len(caller) > 0 && !d.May(caller, g.Shard.stream, g.keyed):
			g.Outcome = Forbidden
		case publishes:
			allowed = g.Shard.stream
		}
		if g.Shard != nil && g.Shard.home.Load() != hl {
			return nil, errBadFrame
		}
		if err := g.validate(); err != nil {
			return nil, fmt.Errorf("%w: forwarded request: %w", errBadFrame, err)
		}
		last.behind = g
	}
	if !f.Done() || first.behind == nil || term == 0 {
		return nil, errBadFrame
	}
	return first.behind, nil
}

// Run hands g, and those behind it, to their shards.
func (g *guest) Run(l *core.Loop) {
	for ; g != nil; g = g.behind {
		term := g.term
		if g.keyed != nil {
			term = g.keyed.term
		}
		switch hl := g.lane; {
		case hl.role != leading || hl.term != term:
			g.answer(l, &KeyedRequest{Outcome: NotLeader})
		case g.Outcome != Pending:
			g.answer(l, &KeyedRequest{Outcome: g.Outcome})
		case g.keyed != nil:
			g.Shard.AskKeyed(l, g.keyed)
		default:
			if g.Deadline != 0 {
				g.Deadline += l.Now()
			}
			g.Shard.Append(l, &g.Append)
		}
	}
}

// OnAppended implements Completer.
func (g *guest) OnAppended(l *core.Loop, a *Append) {
	g.answer(l, &KeyedRequest{Outcome: a.Outcome, Current: a.Base, Expected: a.Expected})
}

// OnAnswered implements KeyedCompleter.
func (g *guest) OnAnswered(l *core.Loop, r *KeyedRequest) { g.answer(l, r) }

// An answerFrame gathers the answers of a pass for one node and lane.
type answerFrame struct {
	to    NodeID
	lane  *Lane
	bytes []byte
}

// answer has one form for both kinds of requests.
func (g *guest) answer(l *core.Loop, r *KeyedRequest) {
	h := g.lane.host
	i := slices.IndexFunc(h.answers, func(f answerFrame) bool {
		return f.to == g.from && f.lane == g.lane && len(f.bytes) < forwardBytes
	})
	if i < 0 {
		i = len(h.answers)
		head := record.AppendNumbers(make([]byte, 0, 512), frameAnswers, g.lane.id)
		h.answers = append(h.answers, answerFrame{g.from, g.lane, head})
		h.again(l)
	}
	f := &h.answers[i]
	f.bytes = record.AppendBytes(record.AppendNumbers(f.bytes, g.number, uint64(r.Outcome), uint64(r.Current), r.Expected,
		uint64(r.Size), uint64(r.Sum), record.Flags(r.Applied, r.Found)), r.Result)
}

func (h *Host) sendAnswers() {
	for _, f := range h.answers {
		h.send(f.to, replicate.ChannelForward, nil, f.bytes) // without a way the other node gives up by itself
	}
	h.answers = slices.Delete(h.answers, 0, len(h.answers))
}

// onAnswers ends the requests that a frame answers.
func (hl *Lane) onAnswers(l *core.Loop, from NodeID, frame []byte) {
	at := 0 // they come nearly in order
	for f := record.NewFields(frame); len(f.Rest()) > 0 && from == hl.sentTo.Node && hl.sent > 0; {
		number, o, current, expected := f.Number(), Outcome(f.Number()), f.Offset(), f.Number()
		size, sum := int(f.Number()), int64(f.Number())
		var applied, found bool
		f.Flags(&applied, &found)
		result := f.Bytes()
		for looked := 0; looked < hl.sent && hl.detours[at].number != number; looked++ {
			at = (at + 1) % hl.sent
		}
		switch d := &hl.detours[at]; {
		case d.number != number || number == 0: // it was recalled
		case o == NotLeader || o == LeaderLost:
			d.number, d.unsure, hl.refused = 0, d.unsure || o == LeaderLost, true
			if hl.over = max(hl.over, hl.sentTo.Term); hl.Route() == hl.sentTo {
				hl.route.Store(&Route{Term: hl.over})
			}
		case d.append != nil:
			d.append.Base, d.append.Expected, d.append.Forwarded = current, expected, true
			d.end(l, o)
		default:
			r := d.keyed
			r.Current, r.Expected, r.Size, r.Sum, r.Applied, r.Found = current, expected, size, sum, applied, found
			r.Result, r.Forwarded = append(r.Result[:0], result...), true
			d.end(l, o)
		}
	}
}
