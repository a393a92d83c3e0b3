package queue

import (
	"cmp"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/core"
	"felix/wal/record"
)

// This file stores the positions of named subscriptions. A position is a consumer group whose name
// starts with record.SubscriptionPrefix and that never has records in flight. It therefore shares the
// groups' changelog, checkpoints, limits and quotas. A commit is one seek in the changelog.
//
// Only the subscriber that has opened a position last may commit it. Its ID is part of the group's
// configuration. Adding shards copies that configuration, which gives a running subscriber the new shards
// as well.
//
// The configuration also names the owner, which is the first authenticated principal that opened the position.
// The owner stays until the position is deleted, so that a reset gives other readers no chance to take the name.

const (
	// noSubscriber owns a position after a reset. It is not 0, because a group with the default
	// configuration would receive the configuration of another shard when shards are added.
	noSubscriber = 1
	// MinSubscriberID is the lowest ID that a subscriber of a named subscription may have.
	MinSubscriberID = noSubscriber + 1
)

// A Kind selects ordinary consumer groups, named subscriptions, or both.
type Kind uint8

// The numbers are sent between brokers and must not change.
const (
	GroupsAndSubscriptions Kind = 0
	OnlyGroups             Kind = 1
	OnlySubscriptions      Kind = 2
)

func (k Kind) includes(group string) bool {
	return k == GroupsAndSubscriptions || record.IsSubscription(group) == (k == OnlySubscriptions)
}

// serveSubscription executes a request for a named subscription, and responds once the state that the
// response depends on is committed.
func (r *Admin) serveSubscription(l *core.Loop, gs *consumerGroups, g *queuestate.Group) {
	switch {
	case g != nil:
		r.Outcome = r.changePosition(l, gs.store, g)
	case r.Op == Delete, r.Op == Describe:
		r.Outcome = model.Succeeded
	case r.needsInheritedOwner():
		r.hasInherited = true
		r.fetchSettings(func(l *core.Loop, config queuestate.Config) {
			r.inheritedOwnerID = config.OwnerID // The request has its own start position.
			Submit(l, r.shard, r)
		})
		return
	default:
		r.Outcome = r.createPosition(l, gs.store)
	}
	gs.finishOnCommit(l, &r.Header, false)
}

// needsInheritedOwner reports whether r must look up the subscription's owner in shard 0 before it creates a position.
// Otherwise any reader could take the name in an added shard that the configuration has not reached yet.
func (r *Admin) needsInheritedOwner() bool {
	return isAddedShard(r.shard) && !r.hasInherited && (r.PrincipalID != 0 || r.Op == Seek)
}

// createPosition executes r for a subscription that has no position in the shard.
func (r *Admin) createPosition(l *core.Loop, st *store) model.Outcome {
	start, subscriber, owner := r.Start, r.SubscriberID, cmp.Or(r.inheritedOwnerID, r.PrincipalID)
	switch r.Op {
	case SubscriptionOpen, SubscriptionCommit:
		if owner != r.PrincipalID && !r.IgnoreOwner {
			return model.Forbidden
		}
	case Seek:
		subscriber, owner = noSubscriber, r.inheritedOwnerID
	case Configure: // the shard was added to the stream
		start, subscriber = record.Start{Kind: record.StartEarliest}, r.Config.SubscriberID
		owner = r.Config.OwnerID
	default:
		return model.GroupNotFound
	}
	offset, outcome := r.resolvePosition(st, start)
	if outcome == model.Pending {
		outcome = st.admitGroup(&r.Header)
	}
	if outcome != model.Pending {
		return outcome
	}
	g := st.NewGroup(r.Group, offset)
	r.storePosition(l, st, g, offset)
	storeSubscriber(l, st, g, subscriber, owner)
	return model.Succeeded
}

// changePosition executes r for the existing position g.
func (r *Admin) changePosition(l *core.Loop, st *store, g *queuestate.Group) model.Outcome {
	// Retention advances NextOffset. The subscriber must learn that it has missed these records.
	r.Position = g.NextOffset - record.Offset(g.LostBeforeNext)
	owner := cmp.Or(g.Config.OwnerID, r.PrincipalID)
	mayUse := owner == r.PrincipalID || r.IgnoreOwner
	switch r.Op {
	case SubscriptionOpen:
		if !mayUse {
			return model.Forbidden
		}
		storeSubscriber(l, st, g, r.SubscriberID, owner)
	case SubscriptionCommit:
		if r.SubscriberID != g.Config.SubscriberID {
			return model.StaleClaim
		}
		if !mayUse {
			return model.Forbidden
		}
		if r.Start.Offset <= r.Position || r.Start.Offset < g.NextOffset {
			break // a repeated or overtaken commit
		}
		offset, outcome := r.resolvePosition(st, r.Start)
		if outcome != model.Pending {
			return outcome
		}
		g.Outcomes.Completed += st.shard.Log().RecordsBetween(g.NextOffset, offset)
		r.storePosition(l, st, g, offset)
	case Seek:
		if r.OnlyIfNewGroup {
			break
		}
		offset, outcome := r.resolvePosition(st, r.Start)
		if outcome != model.Pending {
			return outcome
		}
		// The subscriber is fenced first, in case a crash keeps only one of the changes.
		storeSubscriber(l, st, g, noSubscriber, g.Config.OwnerID)
		r.storePosition(l, st, g, offset)
	case Configure: // a subscriber has reached the added shard first
	case Describe: // see Header.fetchSettings
		r.Info.Config = *g.Config
	case Delete:
		r.Applied = true
		st.appendChange(l, g, g.AppendDelete(st.changeBuffer()))
	default:
		return model.GroupNotFound
	}
	return model.Succeeded
}

// storePosition moves g to offset and reports the change in r.
func (r *Admin) storePosition(l *core.Loop, st *store, g *queuestate.Group, offset record.Offset) {
	r.Position, r.Applied = offset, true
	st.appendChange(l, g, g.AppendSeek(st.changeBuffer(), offset))
}

// storeSubscriber makes subscriber the only subscriber that may commit g, and sets the owner of g.
func storeSubscriber(l *core.Loop, st *store, g *queuestate.Group, subscriber uint32, owner uint64) {
	config := &queuestate.Config{SubscriberID: subscriber, OwnerID: owner}
	st.appendChange(l, g, g.AppendConfig(st.changeBuffer(), config))
}
