package queue

import (
	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/core"
	"felix/wal/record"
)

// An AdminOp is the operation of an Admin request. The numbers are sent between brokers.
type AdminOp uint8

const (
	Describe          AdminOp = 0 // returns the group's state in Info
	ListDeadLetters   AdminOp = 1 // returns DeadLetters
	DiscardDeadLetter AdminOp = 2 // deletes the dead letter at Offset
	Redrive           AdminOp = 3 // redelivers the dead letter at Offset, with its attempts reset
	Seek              AdminOp = 4 // moves the group's position to Start
	Configure         AdminOp = 5 // replaces the group's settings by Config
	// SetUp is like Configure, but creates a missing group at Start. Both changes are written in the same batch, so
	// that the group never delivers a record under other settings. The request may be repeated.
	SetUp  AdminOp = 6
	Delete AdminOp = 7 // deletes the group and its dead letters
	// SubscriptionOpen makes SubscriberID the subscriber of a named subscription, whose position is created
	// at Start if it is missing.
	SubscriptionOpen AdminOp = 8
	// SubscriptionCommit advances the position of the subscriber SubscriberID to Start.Offset.
	SubscriptionCommit AdminOp = 9
	numAdminOps        AdminOp = 10
)

// IsQuery reports whether op leaves the group unchanged.
func (op AdminOp) IsQuery() bool { return op == Describe || op == ListDeadLetters }

// An Admin is a Request that inspects or changes a whole group or a named subscription. It is sent between brokers
// as JSON. The caller owns the result, except for the array of Info.Config.RetryDelays, which it must not modify.
type Admin struct {
	Header
	Op             AdminOp           `json:"op,omitzero"`
	Offset         record.Offset     `json:"offset,omitzero"`
	Start          record.Start      `json:"start,omitzero"`
	OnlyIfNewGroup bool              `json:"if_new,omitzero"` // for Seek: leave an existing group unchanged
	Config         queuestate.Config `json:"config,omitzero"`
	SubscriberID   uint32            `json:"subscriber,omitzero"`
	// PrincipalID identifies the client of a SubscriptionOpen or SubscriptionCommit, or is 0 without authentication.
	// The request fails with Forbidden if the subscription has another owner, unless IgnoreOwner is set.
	PrincipalID uint64 `json:"principal,omitzero"`
	IgnoreOwner bool   `json:"ignore_owner,omitzero"`

	AdminResult `json:"-"`

	awaitedDeadLetterRounds int    // see deadLetterer.defersQuery
	hasInherited            bool   // inheritedOwnerID was looked up
	inheritedOwnerID        uint64 // the owner of the named subscription in shard 0, or 0
	// inspect, if not nil, is called on the loop with the state that a Describe reports.
	inspect func(*consumerGroups, *queuestate.Group)
}

// An AdminResult is the result of an Admin request that has succeeded.
type AdminResult struct {
	// Applied reports that a Seek moved the group, that a SetUp created it, that a Delete found it, or that a
	// DiscardDeadLetter or Redrive found the dead letter.
	Applied bool `json:"applied,omitzero"`
	// Position is the position after a Seek or a request for a named subscription.
	Position record.Offset `json:"position,omitzero"`
	// RevokedBelowSequence is set by a Seek that moved the group; see WatchState.
	RevokedBelowSequence uint64                  `json:"revoked_below,omitzero"`
	Info                 Info                    `json:"info,omitzero"`
	DeadLetters          []queuestate.DeadLetter `json:"dead_letters,omitzero"` // in offset order
}

func (r *Admin) spaceNeeded() (int, bool) {
	switch {
	case record.IsSubscription(r.Group):
		return 2 * r.changeBytes(), true // the position and the subscriber
	case r.Op.IsQuery():
		return 0, false
	case r.Op == Seek, r.Op == Delete:
		return r.changeBytes() + r.dropBytes(), true
	case r.Op == Configure, r.Op == SetUp:
		return 2*r.changeBytes() + 10*queuestate.MaxRetryDelays, true
	}
	return r.changeBytes(), true
}

func (r *Admin) serve(l *core.Loop, gs *consumerGroups, g *queuestate.Group) {
	createsGroup := g == nil && (r.Op == Seek || r.Op == Configure || r.Op == SetUp)
	switch {
	case record.IsSubscription(r.Group):
		r.serveSubscription(l, gs, g)
	case g != nil && gs.deadLetters.defersQuery(l, g, r):
	case createsGroup && !gs.store.mayCreate(l, &r.Header):
	default:
		before := gs.store.changelog.NextOffset()
		r.administer(l, gs, gs.store.orNew(g, r.Group), g != nil)
		gs.finishOnCommit(l, &r.Header, gs.store.changelog.NextOffset() != before)
	}
}

// onFinished notifies the group's watches of a committed seek or deletion.
func (r *Admin) onFinished(l *core.Loop, o model.Outcome) {
	switch gs := groupsOf(r.shard); {
	case o != model.Succeeded || !r.Applied || gs == nil || !gs.store.isActive():
	case r.Op == Delete:
		gs.watches.onDelete(l, r.Group)
	case r.Op == Seek, r.Op == SetUp:
		gs.watches.onSeek(l, r.Group, r.RevokedBelowSequence)
	}
}

// administer executes r for an ordinary group. It sets r.Outcome if it rejects the request.
func (r *Admin) administer(l *core.Loop, gs *consumerGroups, g *queuestate.Group, exists bool) {
	switch r.Op {
	case Describe:
		r.Info = gs.info(g)
		r.Info.Exists = exists
		if r.inspect != nil {
			r.inspect(gs, g)
		}
	case ListDeadLetters:
		r.DeadLetters = g.DeadLetters()
	case DiscardDeadLetter, Redrive:
		_, r.Applied = g.DeadLetter(r.Offset)
		switch {
		case r.Applied && r.Op == DiscardDeadLetter:
			gs.store.appendChange(l, g, g.AppendDiscardDeadLetter(gs.store.changeBuffer(), r.Offset))
		case r.Applied:
			gs.store.appendChange(l, g, g.AppendRedrive(gs.store.changeBuffer(), r.Offset))
		case r.Op == Redrive:
			r.Status = Status{Outcome: model.DeadLetterNotFound, RejectedOffset: r.Offset}
		}
	case Seek:
		r.Position = g.Position()
		if !exists || !r.OnlyIfNewGroup {
			r.seek(l, gs, g)
		}
	case Configure:
		r.configure(l, gs.store, g)
	case SetUp:
		if exists || r.seek(l, gs, g) {
			r.configure(l, gs.store, gs.store.Group(r.Group))
		}
	case Delete:
		r.Applied = exists
		gs.handovers.drop(g.Name)
		if exists {
			gs.store.dropAllDeferred(l, g)
			gs.store.syncDroppedPins(g)
			gs.store.appendChange(l, g, g.AppendDelete(gs.store.changeBuffer()))
		}
	}
}

// seek moves g to r.Start, and reports whether that position is in the log.
func (r *Admin) seek(l *core.Loop, gs *consumerGroups, g *queuestate.Group) bool {
	to, outcome := r.resolvePosition(gs.store, r.Start)
	if outcome != model.Pending {
		r.Outcome = outcome
		return false
	}
	r.Position, r.Applied = to, true
	r.RevokedBelowSequence = gs.moveGroup(l, g, to)
	return true
}

// moveGroup sets the position of g, which revokes its deliveries, and creates g if necessary.
func (gs *consumerGroups) moveGroup(l *core.Loop, g *queuestate.Group, to record.Offset) (revokedBelowSequence uint64) {
	gs.handovers.restart(l, g)
	gs.store.dropAllDeferred(l, g)
	gs.store.syncDroppedPins(g)
	return uint64(gs.store.appendChange(l, g, g.AppendSeek(gs.store.changeBuffer(), to)))
}

// configure gives g the settings of r.
func (r *Admin) configure(l *core.Loop, st *store, g *queuestate.Group) {
	startsOrdering := r.Config.Ordering == queuestate.OrderingKey && g.Config.Ordering != queuestate.OrderingKey
	if startsOrdering && g.Position() < g.NextOffset {
		r.Outcome = model.GroupBusy // the keys of the unsettled records are unknown
		return
	}
	if st.Group(r.Group) == nil && g.NextOffset > 0 {
		st.appendChange(l, g, g.AppendSeek(nil, g.NextOffset))
	}
	st.scheduleExpiryIn(l, 0) // a lower limit of attempts may have exhausted records
	st.appendChange(l, g, g.AppendConfig(st.changeBuffer(), &r.Config))
}

// resolvePosition returns the offset that start selects and Pending, or OffsetOutOfRange. A commit may
// name a record that retention has deleted in the meantime.
func (r *Admin) resolvePosition(st *store, start record.Start) (record.Offset, model.Outcome) {
	oldest, tail := st.startOffset(), st.shard.VisibleEnd()
	switch {
	case start.Kind == record.StartEarliest:
		return oldest, model.Pending
	case start.Kind == record.StartLatest:
		return tail, model.Pending
	case start.Offset > tail, start.Offset < oldest && r.Op != SubscriptionCommit:
		r.RejectedOffset = start.Offset
		r.OldestOffset, r.Tail = oldest, tail
		return 0, model.OffsetOutOfRange
	}
	return start.Offset, model.Pending
}
