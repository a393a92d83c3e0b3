package queue

import (
	"cmp"
	"context"
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/wal/record"
)

// This file relays the requests of consumers to the leader of their shard, and executes them there. encoding.go
// defines their encoding. Admin requests use blocking calls instead (calls.go).

const (
	// maxForwardedPolls limits the forwarded polls of a core that fetch or hold records. Each has at most
	// MaxPollRecords records and logread.MaxPageBytes bytes, or one larger record. Each tenant gets a fair share.
	maxForwardedPolls = 16
	// forwardPermitTimeout is how long a poll waits while maxForwardedPolls other polls are being
	// forwarded. It then completes without records.
	forwardPermitTimeout = time.Second
	// maxOnLoopResponseBytes is the size up to which the loop itself encodes the records of a poll.
	maxOnLoopResponseBytes = 512 << 10
)

func init() {
	registerRelayable[Poll]()
	registerRelayable[Settle]()
	registerRelayable[SettleBatch]()
	registerRelayable[Member]()
	registerRelayable[Watch]()
}

// copiers holds, by kind, the functions that copy a request into a new attempt and back.
var copiers [kindLimit]struct {
	newAttempt func(Request) *attempt
	assign     func(dst, src Request)
}

// registerRelayable lets requests of type T be relayed. An attempt or an inbound shares one allocation with its T.
func registerRelayable[T any, P interface {
	*T
	relayable
}]() {
	kind := P(nil).kind()
	copiers[kind].assign = func(dst, src Request) { *dst.(P) = *src.(P) }
	copiers[kind].newAttempt = func(r Request) *attempt {
		both := &struct {
			attempt
			value T
		}{value: *r.(P)}
		both.request = P(&both.value)
		return &both.attempt
	}
	shard.HandleForwarded(kind, func(f *shard.Forwarded) error {
		both := new(struct {
			inbound
			value T
		})
		both.request = P(&both.value)
		return both.decode(f)
	})
}

// A relayed is the Header of a relayable request, with the methods of route.Relayed.
type relayed Header

func (h *relayed) NewAttempt(t route.Target) route.Unordered {
	if poll, ok := h.request.(*Poll); ok {
		// Discard the delivery of a leader that could not commit it. A canceled poll must not report it either.
		poll.PollResult = PollResult{}
	}
	a := copiers[h.request.(relayable).kind()].newAttempt(h.request)
	*a.request.Head() = Header{
		Group: h.Group, MustExist: h.MustExist, CallerIdentity: h.CallerIdentity, Done: a, shard: shard.Of(t),
	}
	return a
}

// MarkResent leaves Settle.Resent unchanged, because only the caller knows how long its lease lasts.
func (h *relayed) MarkResent() {
	h.mayBeApplied = true
	if r, ok := h.request.(*SettleBatch); ok {
		r.Settlements = slices.Clone(r.Settlements) // An earlier attempt may still be using the slice.
		for i := range r.Settlements {
			r.Settlements[i].Rejected = nil
		}
	}
}

func (h *relayed) FinishRelay(l *core.Loop, last route.Unordered, o model.Outcome) {
	if a, ok := last.(*attempt); ok {
		r, done, mayBeApplied := h.request, h.Done, h.mayBeApplied
		copiers[a.Kind()].assign(r, a.request) // overwrites h
		h.request, h.Done = r, done
		h.ForwardToLeader = true
		if mayBeApplied {
			o = markUnconfirmed(r, o)
		}
	}
	h.relay = nil
	(*Header)(h).complete(l, o)
}

// markUnconfirmed replaces StaleClaim by LeaderLost wherever an earlier attempt of r may have finished the record. o is
// the outcome of the last attempt, and the result is the outcome of r.
func markUnconfirmed(r Request, o model.Outcome) model.Outcome {
	switch r := r.(type) {
	case *Settle:
		if o == model.StaleClaim && r.settlement().needsResentFlag() {
			return model.LeaderLost
		}
	case *SettleBatch:
		for i := range r.Settlements {
			s := &r.Settlements[i]
			if s.Rejected != nil && s.Rejected.Outcome == model.StaleClaim && s.needsResentFlag() {
				s.Rejected.Outcome = model.LeaderLost
			}
		}
	}
	return o
}

// An attempt is a route.Unordered with a copy of a relayed request.
type attempt struct {
	route.Attempt
	request relayable
	decoder route.Decoder // reads the response; a local variable would be allocated
}

func (a *attempt) Kind() route.Kind { return a.request.kind() }
func (a *attempt) Caller() []byte   { return a.request.Head().CallerIdentity }

func (a *attempt) Execute(l *core.Loop, t route.Target) { Submit(l, shard.Of(t), a.request) }
func (a *attempt) Cancel(l *core.Loop, t route.Target)  { Cancel(l, shard.Of(t), a.request) }

// OnGroupResponse implements Completer.
func (a *attempt) OnGroupResponse(l *core.Loop, r Request) { a.Finish(l, nil, r.Head().Outcome) }

func (a *attempt) Finish(l *core.Loop, _ route.Target, o model.Outcome) {
	if poll, ok := a.request.(*Poll); ok && (len(poll.Claims) == 0 || o != model.Succeeded) {
		poll.Release()
	}
	a.Return(l, o)
}

// Admit reserves a unit of service.forwardedPolls for a poll that claims records.
func (a *attempt) Admit(t route.Target) bool {
	poll, ok := a.request.(*Poll)
	if !ok || poll.MaxRecords <= 0 || poll.forwardPermit != nil {
		return true
	}
	h := poll.shard.Host()
	permit := serviceOf(h).forwardedPolls.NewShare(poll.shard.Tenant().Memory, nil)
	if permit.TryReserve(1) {
		poll.forwardPermit = permit
		return true
	}
	h.Reads().Spawn(func() {
		ctx, cancel := context.WithTimeout(context.Background(), forwardPermitTimeout)
		defer cancel()
		err := permit.Reserve(ctx, 1)
		_ = h.Loop().PostOffCore(core.Func(func(l *core.Loop) {
			if err != nil {
				a.Finish(l, t, model.Succeeded)
				return
			}
			poll.forwardPermit = permit
			a.Run(l)
		}))
	})
	return false
}

// An inbound is a shard.Inbound for a request that another node has relayed.
type inbound struct {
	route.Reply
	request   relayable
	waitTimer core.Timer
}

func (in *inbound) Bind(s *shard.Shard) error {
	h := in.request.Head()
	h.shard, h.Done = s, in
	return cmp.Or(checkHasGroups(s), record.CheckStoredGroupName(h.Group))
}

func (in *inbound) Submit(l *core.Loop) { Submit(l, in.request.Head().shard, in.request) }
func (in *inbound) Cancel(l *core.Loop) { Cancel(l, in.request.Head().shard, in.request) }

// OnGroupResponse implements Completer.
func (in *inbound) OnGroupResponse(l *core.Loop, r Request) {
	poll, ok := r.(*Poll)
	if !ok || poll.Outcome != model.Succeeded || len(poll.Claims) == 0 {
		in.Respond(l, r.Head().Outcome)
		return
	}
	if !poll.NeedsDiskRead {
		records := poll.RecordsInMemory(nil)
		if payloadBytes(records) <= min(maxOnLoopResponseBytes, 2*poll.byteLimit()) {
			poll.forwardedRecords = records
			in.Respond(l, model.Succeeded)
			poll.Release()
			return
		}
	}
	if !in.Defer(l) {
		poll.ReturnClaims(l)
		in.Respond(l, model.Succeeded)
		return
	}
	poll.shard.Host().Reads().Spawn(func() { in.readRecordsOffCore(poll) })
}

// readRecordsOffCore responds with claimed records that are large or only in the log.
func (in *inbound) readRecordsOffCore(poll *Poll) {
	var err error
	poll.forwardedRecords, err = poll.RecordsOffCore(nil, poll.byteLimit(), 0)
	if err != nil {
		poll.Outcome = cmp.Or(tierOutcome(err), model.StorageFailed)
		poll.RejectedOffset = poll.Claims[0].From
		if !poll.shard.ServedLocally() {
			poll.Outcome = model.NotLeader
		}
	}
	in.RespondOffCore(poll.Outcome)
	poll.Release()
}

// payloadBytes returns the total size of the records' payloads.
func payloadBytes(records []Record) (n int) {
	for i := range records {
		n += len(records[i].Payload)
	}
	return n
}
