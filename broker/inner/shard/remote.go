package shard

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// This file lets the methods that operators and consumers use work for a shard that another node serves. They wait.

// A Question is a remote call of a shard's method, with its arguments. It is sent as JSON.
type Question struct {
	Stream uint64
	Shard  uint32
	Method string

	From, To       record.Offset
	Micros         int64
	Records, Bytes int
	Group          *GroupRequest  `json:",omitempty"`
	Groups         GroupSelection `json:",omitzero"` // the groups that "look" returns
}

// Repeatable says that it does no harm to ask again after an answer was lost.
func (q *Question) Repeatable() bool { return q.Method != "group" }

// An Answer has what the method of a Question returns.
type Answer struct {
	Away     bool // ask again
	Offset   record.Offset
	OK       bool
	Page     []Record
	Contents wal.Contents
	Groups   []GroupView
	Cache    CacheContents
	Letter   *DeadRecord
	Group    *GroupRequest
	Claimed  []GroupRecord
	Cursor   *fanout.CursorError

	UnusedGroup *GroupInfo // see Shard.unusedGroup
}

// ErrNoLeader says that nobody has served a shard for as long as requests wait.
var ErrNoLeader = errors.New("no broker serves it now, since its lane has no majority or is electing a leader; " +
	"`felix cluster status` says which brokers are missing")

// routePoll is how often somebody who waits for a leader looks.
const routePoll = 2 * time.Millisecond

// Here reports whether this broker serves the shard. Any goroutine may ask.
func (s *Shard) Here() bool { return !s.away.Load() }

// Route returns who serves the shard; ok is false outside a cluster. Any goroutine may ask.
func (s *Shard) Route() (r Route, ok bool) {
	if hl := s.home.Load(); hl != nil {
		return hl.Route(), true
	}
	return r, false
}

// Lane returns the id of the shard's lane in a cluster.
func (s *Shard) Lane() uint64 { return s.home.Load().id }

// AwaitOffCore waits until somebody serves the shard, for as long as publishes do, and returns that node; 0 for this
// one. The error wraps ErrNoLeader.
func (s *Shard) AwaitOffCore(ctx context.Context) (NodeID, error) {
	for waited := time.Duration(0); !s.Here() && !s.stream.Gone(); waited += routePoll {
		if r, _ := s.Route(); r.Node != 0 && r.Node != (*s.host.cluster.Load()).Self() {
			return r.Node, nil
		}
		if waited >= holdWait || ctx.Err() != nil {
			return 0, fmt.Errorf("%s: %w", s.stream.ShardName(s.index), ErrNoLeader)
		}
		time.Sleep(routePoll)
	}
	return 0, nil
}

// ask has q answered where the shard is served.
func (s *Shard) ask(ctx context.Context, q Question) (a *Answer, err error) {
	q.Stream, q.Shard = s.stream.ID, s.index
	for pause := routePoll; pause < holdWait; pause *= 2 {
		var node NodeID
		if node, err = s.AwaitOffCore(ctx); node != 0 {
			a, err = (*s.host.cluster.Load()).Ask(ctx, node, &q)
		} else if err == nil {
			a, err = s.AnswerOffCore(ctx, &q)
		}
		switch {
		case err != nil:
			return new(Answer), err
		case a.Cursor != nil:
			return a, a.Cursor
		case !a.Away:
			return a, nil
		}
		if q.Method == "relay" {
			q.Group.markResent()
		}
		time.Sleep(pause)
	}
	return a, fmt.Errorf("%s: %w", s.stream.ShardName(s.index), ErrNoLeader)
}

// AnswerOffCore answers a question about the shard. It waits for the loop and the disk.
func (s *Shard) AnswerOffCore(ctx context.Context, q *Question) (a *Answer, err error) {
	if a = (&Answer{Away: !s.Here()}); a.Away {
		return a, nil
	}
	if err := q.validate(s); err != nil {
		return a, fmt.Errorf("invalid request for %s: %w", s.stream.ShardName(s.index), err)
	}
	switch q.Method {
	case "end":
		a.Offset, err = s.confirmedEnd(ctx)
	case "read":
		a.Page, a.Offset, err = s.read(q.From, q.To, q.Records, q.Bytes)
	case "time":
		a.Offset, a.OK, err = s.OffsetForTimeOffCore(q.Micros)
	case "trim":
		err = s.TrimOffCore(ctx, q.To, q.Micros)
	case "letter":
		a.Letter, err = s.recordOffCore(q.From, q.To)
	case "group", "relay":
		r := *q.Group
		if a.Claimed, err = s.answerGroup(ctx, &r); err == nil {
			a.Group, a.Away = &r, r.Outcome == NotLeader || r.Outcome == LeaderLost && q.Repeatable()
		}
	case "look":
		err = s.host.call(func(*core.Loop) {
			a.Contents, a.Groups, a.Cache = s.ringContents(), s.groupViews(q.Groups), s.keyCounts()
			a.UnusedGroup = s.unusedGroup()
		})
		if s.log != nil {
			a.Contents = s.logContents()
		}
	default:
		err = fmt.Errorf("this broker does not know the question %q; upgrade it", q.Method)
	}
	if a.Away = a.Away || errors.Is(err, ErrAway); a.Away || errors.As(err, &a.Cursor) {
		err = nil
	}
	return a, err
}

// EndOffCore returns an offset past every record that any node acknowledged before the call.
func (s *Shard) EndOffCore(ctx context.Context) (record.Offset, error) {
	a, err := s.ask(ctx, Question{Method: "end"})
	return a.Offset, err
}

func (s *Shard) confirmedEnd(ctx context.Context) (end record.Offset, err error) {
	done := make(confirmed, 1)
	if err := s.host.call(func(l *core.Loop) {
		end = s.committed
		s.confirm(l, s.term(), done)
	}); err != nil {
		return 0, err
	}
	select {
	case ok := <-done:
		if !ok {
			err = ErrAway
		}
		return end, err
	case <-ctx.Done():
		return 0, ctx.Err()
	}
}

// confirmed has room for the one answer, so that it never blocks a loop.
type confirmed chan bool

func (c confirmed) OnConfirmed(_ *core.Loop, ok bool) { c <- ok }

type onlyHere struct{}

// OnlyHere returns a context with which Stream.Contents, Groups and CacheContents leave out what other nodes serve.
func OnlyHere(ctx context.Context) context.Context { return context.WithValue(ctx, onlyHere{}, true) }

// lookElsewhere gives take what each shard holds that is not served here, with the selected groups.
func (s *Stream) lookElsewhere(
	ctx context.Context, groups GroupSelection, take func(index uint32, a *Answer),
) (err error) {
	for _, shard := range s.Shards {
		if a := new(Answer); !shard.Here() && err == nil {
			if ctx.Value(onlyHere{}) == nil {
				a, err = shard.ask(ctx, Question{Method: "look", Groups: groups})
			}
			take(shard.index, a)
		}
	}
	return err
}

// relayWait is how long a relayed poll waits at its shard. Then it is answered without records.
const relayWait = 5 * time.Second

const (
	// maxRelayedPolls limits the relayed polls of a core that fetch or hold records. Each has at most
	// MaxPollRecords records and MaxReadBytes bytes, or one larger record.
	maxRelayedPolls = 16
	// relaySlotWait is how long a further poll waits for a slot. Then it returns without records.
	relaySlotWait = time.Second
)

// relayOffCore sends r to the shard's leader. If the response has records, they occupy a slot of
// Host.relayedPolls, which the caller must free.
func (s *Shard) relayOffCore(ctx context.Context, r *GroupRequest) (a *Answer, hasSlot bool, err error) {
	q := Question{Method: "relay", Group: r}
	if r.Op != GroupPoll || r.MaxRecords == 0 {
		a, err = s.ask(ctx, q)
		return a, false, err
	}
	// A shard without a leader must not occupy the slots that other shards need.
	_, err = s.AwaitOffCore(ctx)
	if err != nil {
		return nil, false, err
	}
	select {
	case s.host.relayedPolls <- struct{}{}:
	case <-time.After(relaySlotWait):
		r.Outcome = Answered
		return &Answer{Group: r}, false, nil
	}
	a, err = s.ask(ctx, q)
	hasSlot = err == nil && len(a.Claimed) > 0 && len(a.Group.Claims) > 0 && a.Group.Outcome == Answered
	if !hasSlot {
		<-s.host.relayedPolls
	}
	return a, hasSlot, err
}

// relay has r answered by whoever serves the shard.
func (s *Shard) relay(r *GroupRequest) {
	ctx, cancel := context.WithCancel(context.Background())
	r.Release()
	asked := *r
	asked.Claims, asked.Relay = nil, false
	if r.Claims = nil; r.Wait {
		r.endRelay = cancel
	}
	s.host.readers.spawn(func() {
		defer cancel()
		a, hasSlot, err := s.relayOffCore(ctx, &asked)
		ended := ctx.Err() != nil
		_ = s.host.loop.PostOffCore(core.Func(func(l *core.Loop) {
			switch r.Outcome = NoLeader; {
			case err == nil:
				a.Group.Done = r.Done
				*r = *a.Group
				r.relayed, r.Cold = append([]GroupRecord{}, a.Claimed...), len(r.Claims) > 0
			case ended:
				r.Outcome = Answered
			}
			r.shard, r.Relay, r.endRelay = s, true, nil
			r.hasSlot = hasSlot
			r.Done.OnGroup(l, r)
		}))
	})
}

// answerGroup serves a request of another node, and reads the records that it claims.
func (s *Shard) answerGroup(ctx context.Context, r *GroupRequest) (claimed []GroupRecord, err error) {
	done := make(groupAnswers, 1)
	r.Done = done
	waits := r.Wait
	if err := s.host.loop.PostOffCore(core.Func(func(l *core.Loop) { s.AskGroup(l, r) })); err != nil {
		return nil, err
	}
	if waits {
		select {
		case <-done:
			done <- struct{}{}
		case <-ctx.Done():
		case <-time.After(relayWait):
		}
		if len(done) == 0 {
			_ = s.host.call(func(l *core.Loop) { s.EndPoll(l, r) })
		}
	}
	select {
	case <-done:
	case <-ctx.Done():
		return nil, ErrAway
	}
	defer r.Release()
	if r.Op != GroupPoll || r.Outcome != Answered || len(r.Claims) == 0 {
		return nil, nil
	}
	claimed, err = r.RecordsOffCore(nil, r.byteLimit(), 0)
	for i := range claimed {
		claimed[i].Payload = slices.Clone(claimed[i].Payload)
	}
	return claimed, err
}
