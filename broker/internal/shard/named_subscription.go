package shard

import (
	"cmp"

	"felix/broker/internal/model"
	"felix/broker/internal/queue"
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

// A GroupKind selects ordinary consumer groups, named subscriptions, or both.
type GroupKind uint8

// The numbers are sent between brokers and must not change.
const (
	GroupsAndSubscriptions GroupKind = 0
	OnlyGroups             GroupKind = 1
	OnlySubscriptions      GroupKind = 2
)

func (k GroupKind) includes(group string) bool {
	return k == GroupsAndSubscriptions || record.IsSubscription(group) == (k == OnlySubscriptions)
}

// serveSubscription executes a request for a named subscription, and responds once the state that the
// response depends on is committed.
func (gs *consumerGroups) serveSubscription(l *core.Loop, r *GroupRequest) {
	g := gs.Group(r.Group)
	switch {
	case g != nil:
		r.Outcome = gs.changePosition(l, g, r)
	case r.Op == GroupDelete, r.Op == GroupDescribe:
		r.Outcome = model.Succeeded
	case r.MustExist:
		r.Outcome = model.GroupNotFound
	case r.needsInheritedOwner():
		gs.shard.inheritSettings(r)
		return
	default:
		r.Outcome = gs.createPosition(l, r)
	}
	cl := gs.shard.Changelog()
	cl.WaitForCommit(l, cl.NextOffset(), (*groupCall)(r))
}

// needsInheritedOwner reports whether r must look up the subscription's owner in shard 0 before it creates a position.
// Otherwise any reader could take the name in an added shard that the configuration has not reached yet.
func (r *GroupRequest) needsInheritedOwner() bool {
	isAddedShard := r.shard.index >= r.shard.stream.InitialShardCount()
	return isAddedShard && !r.hasInherited && (r.PrincipalID != 0 || r.Op == GroupSeek)
}

// createPosition executes r for a subscription that has no position in the shard.
func (gs *consumerGroups) createPosition(l *core.Loop, r *GroupRequest) model.Outcome {
	start, subscriber, owner := r.Start, r.MemberID, cmp.Or(r.inheritedOwnerID, r.PrincipalID)
	switch r.Op {
	case SubscriptionOpen, SubscriptionCommit:
		if owner != r.PrincipalID && !r.IgnoreOwner {
			return model.Forbidden
		}
	case GroupSeek:
		subscriber, owner = noSubscriber, r.inheritedOwnerID
	case GroupConfigure: // the shard was added to the stream
		start, subscriber = record.Start{Kind: record.StartEarliest}, r.Config.SubscriberID
		owner = r.Config.OwnerID
	default:
		return model.GroupNotFound
	}
	offset, outcome := gs.resolvePosition(r, start)
	if outcome == model.Pending {
		outcome = gs.admitGroup(r)
	}
	if outcome != model.Pending {
		return outcome
	}
	g := gs.NewGroup(r.Group, offset)
	gs.storePosition(l, g, r, offset)
	gs.storeSubscriber(l, g, subscriber, owner)
	return model.Succeeded
}

// changePosition executes r for the existing position g.
func (gs *consumerGroups) changePosition(l *core.Loop, g *queue.Group, r *GroupRequest) model.Outcome {
	// Retention advances NextOffset. The subscriber must learn that it has missed these records.
	r.Position = g.NextOffset - record.Offset(g.LostBeforeNext)
	owner := cmp.Or(g.Config.OwnerID, r.PrincipalID)
	mayUse := owner == r.PrincipalID || r.IgnoreOwner
	switch r.Op {
	case SubscriptionOpen:
		if !mayUse {
			return model.Forbidden
		}
		gs.storeSubscriber(l, g, r.MemberID, owner)
	case SubscriptionCommit:
		if r.MemberID != g.Config.SubscriberID {
			return model.StaleClaim
		}
		if !mayUse {
			return model.Forbidden
		}
		if r.Start.Offset <= r.Position || r.Start.Offset < g.NextOffset {
			break // a repeated or overtaken commit
		}
		offset, outcome := gs.resolvePosition(r, r.Start)
		if outcome != model.Pending {
			return outcome
		}
		gs.storePosition(l, g, r, offset)
	case GroupSeek:
		if r.OnlyIfNewGroup {
			break
		}
		offset, outcome := gs.resolvePosition(r, r.Start)
		if outcome != model.Pending {
			return outcome
		}
		// The subscriber is fenced first, in case a crash keeps only one of the changes.
		gs.storeSubscriber(l, g, noSubscriber, g.Config.OwnerID)
		gs.storePosition(l, g, r, offset)
	case GroupConfigure: // a subscriber has reached the added shard first
	case GroupDescribe: // see Shard.inheritSettings
		r.Info.Config = *g.Config
	case GroupDelete:
		r.Applied = true
		gs.appendChange(l, g, g.AppendDelete(gs.shard.host.groupChangeBuf[:0]))
	default:
		return model.GroupNotFound
	}
	return model.Succeeded
}

// resolvePosition returns the offset that start selects and Pending, or OffsetOutOfRange. A commit may
// name a record that retention has deleted in the meantime.
func (gs *consumerGroups) resolvePosition(r *GroupRequest, start record.Start) (record.Offset, model.Outcome) {
	oldest, tail := gs.shard.log.startOffset, gs.shard.committed
	switch {
	case start.Kind == record.StartEarliest:
		return oldest, model.Pending
	case start.Kind == record.StartLatest:
		return tail, model.Pending
	case start.Offset > tail, start.Offset < oldest && r.Op != SubscriptionCommit:
		r.OldestOffset, r.Tail = oldest, tail
		return 0, model.OffsetOutOfRange
	}
	return start.Offset, model.Pending
}

// storePosition moves g to offset and reports the change in r.
func (gs *consumerGroups) storePosition(l *core.Loop, g *queue.Group, r *GroupRequest, offset record.Offset) {
	r.Position, r.Applied = offset, true
	gs.appendChange(l, g, g.AppendSeek(gs.shard.host.groupChangeBuf[:0], offset))
}

// storeSubscriber makes subscriber the only subscriber that may commit g, and sets the owner of g.
func (gs *consumerGroups) storeSubscriber(l *core.Loop, g *queue.Group, subscriber uint32, owner uint64) {
	config := &GroupConfig{SubscriberID: subscriber, OwnerID: owner}
	gs.appendChange(l, g, g.AppendConfig(gs.shard.host.groupChangeBuf[:0], config))
}
