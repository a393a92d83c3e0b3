package queue

import (
	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/wal/record"
)

// A Request is an operation on a consumer group in one shard of a durable stream: a *Poll, *Settle, *SettleBatch,
// *Member, *Watch or *Admin. Each type has a Header, its arguments and its result.
//
// The shard's loop owns a request from Submit until it calls Header.Done. Meanwhile the caller may only pass the
// request to Cancel. Afterwards the caller may overwrite the request and submit it again, so work that
// outlives a request must copy what it needs.
type Request interface {
	// Head returns the request's Header.
	Head() *Header
	// spaceNeeded has the results of changelog.Request.SpaceNeeded.
	spaceNeeded() (bytes int, mayUseReserve bool)
	// serve executes the request once its space is reserved, and finishes it now or later. g is nil if the
	// group does not exist.
	serve(l *core.Loop, gs *consumerGroups, g *queuestate.Group)
	// onFinished is called on the shard's loop with the outcome, before the request is completed or relayed.
	onFinished(l *core.Loop, o model.Outcome)
}

// A Header holds the fields that all requests have.
type Header struct {
	Group string `json:"group,omitzero"` // must pass record.CheckStoredGroupName
	// MustExist makes the request fail with GroupNotFound if the shard does not have the group.
	MustExist bool `json:"must_exist,omitzero"`
	// ForwardToLeader relays the request to the leader of the current shard if this shard is not served
	// here. It has no effect on an Admin request, which is not safe to repeat.
	ForwardToLeader bool `json:"-"`
	// CallerIdentity identifies the client of a relayed request, which the leader authorizes again.
	CallerIdentity []byte `json:"-"`
	// Done receives the response. If it is nil, the response is discarded.
	Done Completer `json:"-"`

	Status `json:"-"` // set by the shard

	request Request // the request that contains this Header
	shard   *shard.Shard
	relay   *route.Relay // not nil while the request is being relayed

	mayBeApplied bool // the result of an earlier attempt was lost
}

// A Status holds the outcome of a request or a settlement, and the details that its error reports.
type Status struct {
	// Outcome is the result. The group is unchanged unless it is Succeeded, OutcomeUnknown or LeaderLost.
	Outcome model.Outcome `json:"outcome,omitzero"`
	// RejectedOffset is set with OffsetOutOfRange, NotDelivered, StaleClaim, DeadLetterNotFound, TierUnavailable and
	// TierLost.
	RejectedOffset record.Offset `json:"rejected_offset,omitzero"`
	// StaleDelivery is set with StaleClaim. It is the delivery ID or attempt number that the request named.
	StaleDelivery uint64 `json:"stale_delivery,omitzero"`
	// NextOffset is set with NotDelivered. It is the first undelivered offset.
	NextOffset record.Offset `json:"next,omitzero"`
	// OldestOffset and Tail are set with OffsetOutOfRange. The shard has the offsets [OldestOffset, Tail).
	OldestOffset record.Offset `json:"oldest,omitzero"`
	Tail         record.Offset `json:"tail,omitzero"`
	// GroupsPerCoreLimit is set with TooManyGroups. It is Limits.MaxPerCore if the core's
	// limit was reached, and 0 if the shard's limit was reached.
	GroupsPerCoreLimit int `json:"core_limit,omitzero"`
}

// A Completer receives the response to a Request.
type Completer interface {
	// OnGroupResponse is called exactly once per request, on the shard's loop, possibly before
	// Submit returns. All state that the response depends on is committed, except for
	// deliveries. Ownership of r returns to the caller.
	OnGroupResponse(l *core.Loop, r Request)
}

// A CompleterFunc is a function that implements Completer.
type CompleterFunc func(*core.Loop)

// OnGroupResponse calls f.
func (f CompleterFunc) OnGroupResponse(l *core.Loop, _ Request) { f(l) }

// Submit executes r and reports the result to its Header.Done. It runs on the loop of s and does not
// block. The shard must belong to a durable stream.
func Submit(l *core.Loop, s *shard.Shard, r Request) {
	l.AssertOwner()
	h := r.Head()
	h.request, h.shard = r, s
	h.Status = Status{}
	h.mayBeApplied = false
	switch {
	case s.Closed():
		h.finish(l, model.StreamDeleted)
	case !s.ServedLocally():
		h.finish(l, model.NotLeader)
	default:
		log := s.Changelog()
		if settle, ok := r.(*Settle); ok && groupsOf(s).deadLetters.readsRecordFirst(l, settle) {
			return
		}
		log.Submit(l, (*call)(h))
	}
}

// submitOffCore calls Submit from outside the loops. The only error is core.ErrClosed.
func submitOffCore(s *shard.Shard, r Request) error {
	return s.Host().Loop().PostOffCore(core.Func(func(l *core.Loop) { Submit(l, s, r) }))
}

// Cancel completes a waiting Poll or Watch immediately, without a result. It runs on the loop of s. It does not
// complete r a second time, but it accesses r in any case, so the caller must not use a completed request while a
// call may be pending.
func Cancel(l *core.Loop, s *shard.Shard, r Request) {
	wait := waitFlag(r)
	if wait == nil {
		return
	}
	*wait = false // r may still be held by the changelog, and must not wait afterwards
	if relay := r.Head().relay; relay != nil {
		relay.Cancel(l)
		return
	}
	gs := groupsOf(s)
	if gs == nil {
		return
	}
	gs.store.changelog.ScheduleShrink(l)
	switch r := r.(type) {
	case *Watch:
		gs.watches.cancel(l, r)
	case *Poll:
		gs.waiting.cancel(l, r)
	}
}

// waitFlag returns the Wait field of r, or nil if r cannot wait.
func waitFlag(r Request) *bool {
	switch r := r.(type) {
	case *Poll:
		return &r.Wait
	case *Watch:
		return &r.Wait
	}
	return nil
}

// waits reports whether r is a long poll.
func waits(r Request) bool {
	wait := waitFlag(r)
	return wait != nil && *wait
}

// Head implements Request.
func (h *Header) Head() *Header { return h }

func (h *Header) onFinished(*core.Loop, model.Outcome) {}

// changeBytes returns the maximum size of one change of the request's group, excluding any lists.
func (h *Header) changeBytes() int { return groupChangeBytes + len(h.Group) }

// dropBytes returns store.dropBytes for the request's group.
func (h *Header) dropBytes() int {
	if gs := groupsOf(h.shard); gs != nil {
		return gs.store.dropBytes(h.Group)
	}
	return 0
}

// finish completes the request with o. If this node is not the leader and ForwardToLeader is set, it
// relays the request to the leader instead.
func (h *Header) finish(l *core.Loop, o model.Outcome) {
	h.request.onFinished(l, o)
	if h.ForwardToLeader && (o == model.NotLeader || o == model.LeaderLost) {
		if r, ok := h.request.(relayable); ok {
			if o == model.LeaderLost {
				(*relayed)(h).MarkResent()
			}
			h.relay = route.StartRelay(l, h.shard.Target(), (*relayed)(h), waits(r))
			return
		}
	}
	h.complete(l, o)
}

// complete returns the request to its caller.
func (h *Header) complete(l *core.Loop, o model.Outcome) {
	h.Outcome = o
	if h.Done != nil {
		h.Done.OnGroupResponse(l, h.request)
	}
}

// finishOnCommit finishes a request once all changes that it has made or seen are committed. The request
// succeeds unless it already has an outcome. If servesPolls is true, the group's waiting polls are served next.
func (gs *consumerGroups) finishOnCommit(l *core.Loop, h *Header, servesPolls bool) {
	if h.Outcome == model.Pending {
		h.Outcome = model.Succeeded
	}
	group := h.Group // The request may complete during the next call.
	gs.store.changelog.WaitForCommit(l, gs.store.changelog.NextOffset(), (*call)(h))
	if servesPolls {
		gs.dispatcher.servePolls(l, group)
	}
}

// A call is a request in progress. The separate type keeps the callback methods out of the exported API.
type call Header

// SpaceNeeded implements changelog.Request.
func (c *call) SpaceNeeded() (bytes int, mayUseReserve bool) { return c.request.spaceNeeded() }

// Serve implements changelog.Request.
func (c *call) Serve(l *core.Loop, o model.Outcome) {
	h := (*Header)(c)
	if o != model.Pending {
		h.finish(l, o)
		return
	}
	gs := groupsOf(h.shard)
	if !gs.initialExpiryDone {
		gs.expireLeases(l) // leases may have expired during a restart or leader change
	}
	g := gs.store.Group(h.Group)
	_, isAdmin := h.request.(*Admin)
	if g == nil && h.MustExist || !isAdmin && record.IsSubscription(h.Group) {
		h.Outcome = model.GroupNotFound
		gs.finishOnCommit(l, h, false) // The group's deletion may not be committed yet.
		return
	}
	h.request.serve(l, gs, g)
}

// OnCommitted implements changelog.CommitWaiter.
func (c *call) OnCommitted(l *core.Loop, ok bool) {
	o := c.Outcome
	switch {
	case c.shard.Closed():
		o = model.StreamDeleted
	case !ok:
		o = c.shard.AbandonedOutcome()
	}
	(*Header)(c).finish(l, o)
}
