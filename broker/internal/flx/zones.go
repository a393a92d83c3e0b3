package flx

import (
	"context"
	"errors"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/core"
	"felix/core/pace"
	"felix/fanout"
	"felix/netio/wire"
	"felix/wal/record"
)

// This file passes subscriptions between a shard's leader and the follower in the client's zone. Such a subscription
// starts on the leader. With wire.AnyZone, it may start on any follower instead. Only the leader rejects offsets.

const (
	// followerCheckInterval is how often a leader looks for a follower that can take over a subscription.
	followerCheckInterval = time.Second
	// anyZoneStay is how long a follower serves a subscription with wire.AnyZone. The client then chooses a broker again.
	anyZoneStay = 10 * time.Second
)

// A followerRedirect is the cause with which a broker passes a subscription to or from a follower.
type followerRedirect struct{ wire.ShardMoved }

func (*followerRedirect) Error() string { return "another replica serves the shard" }

// zoneReader omits the zone for the policy Block, because only the leader can apply backpressure to publishers.
func (sub *subscription) zoneReader() shard.ZoneReader {
	if sub.Policy == fanout.Block {
		return shard.ZoneReader{Shard: sub.shard}
	}
	return shard.ZoneReader{Shard: sub.shard, Zone: sub.zone, IgnoresZones: sub.zone == wire.AnyZone}
}

// findFollower returns nil if the subscription should stay on this broker.
func (sub *subscription) findFollower() *followerRedirect {
	follower, ok := sub.zoneReader().NearerReplica()
	if !ok {
		return nil
	}
	endpoint := sub.conn.server.config.Node.EndpointFor(follower)
	if endpoint.Addr == "" {
		return nil
	}
	return &followerRedirect{wire.ShardMoved{
		SubscriptionID: sub.ID, NodeID: endpoint.NodeID, Addr: endpoint.Addr, IsFollower: true,
	}}
}

// redirectWhenPossible calls stop once another replica should continue the subscription, unless ctx ends first. It does
// not block.
func (sub *subscription) redirectWhenPossible(ctx context.Context, stop context.CancelCauseFunc) {
	if sub.redirect != nil {
		stop(sub.redirect)
		return
	}
	if sub.isOnFollower && sub.zone == wire.AnyZone {
		timer := time.AfterFunc(anyZoneStay, func() { stop(&followerRedirect{sub.movedToLeader()}) })
		context.AfterFunc(ctx, func() { timer.Stop() })
	}
	if !sub.zoneReader().CrossesZones() {
		return
	}
	sub.conn.goroutines.Go(func() {
		for wait := max(sub.minStay, followerCheckInterval); pace.Sleep(ctx, wait); wait = followerCheckInterval {
			if redirect := sub.findFollower(); redirect != nil {
				stop(redirect)
				return
			}
		}
	})
}

// awaitFollower blocks until the local replica can serve start, for at most twice shard.MaxOffsetWait. A subscription
// with wire.AnyZone may be new, so its end offset must include every record that the leader has acknowledged.
func (sub *subscription) awaitFollower(start record.Start) {
	ctx, reader := sub.conn.transport.Context(), sub.zoneReader()
	if !reader.MayUseFollower() {
		sub.allowsFollower = false
		return
	}
	if reader.IgnoresZones {
		limited, cancel := context.WithTimeout(ctx, shard.MaxOffsetWait)
		defer cancel()
		var err error
		sub.leaderEnd, err = inspect.End(limited, sub.shard)
		sub.allowsFollower = err == nil
	}
	reader.AwaitOffset(ctx, max(start.Offset, sub.leaderEnd), shard.MaxOffsetWait)
}

// subscribeOnFollower is like fanout.Topic.Subscribe, but leaves every rejection to the leader.
func (sub *subscription) subscribeOnFollower(l *core.Loop, start record.Start) (from, tail record.Offset, err error) {
	if !sub.zoneReader().Admit() || sub.shard.VisibleEnd() < sub.leaderEnd {
		return 0, 0, model.ErrNotLeader
	}
	from, tail, err = sub.shard.Topic().Subscribe(l, &sub.Subscription, start)
	if err != nil {
		return 0, 0, model.ErrNotLeader
	}
	sub.isOnFollower = true
	return from, tail, nil
}

// movedToLeader returns the last message of an event stream on a follower. It does not wait for a leader, because this
// broker may be cut off from the cluster.
func (sub *subscription) movedToLeader() wire.ShardMoved {
	owner := sub.conn.server.leaderOf(sub.shard)
	return wire.ShardMoved{SubscriptionID: sub.ID, NodeID: owner.NodeID, Addr: owner.Addr, Generation: owner.Generation}
}

// confirmRejection returns the error of register, unless that error may be caused by a follower that is ahead of this
// broker. That is possible if this broker has been replaced without its knowledge, or has yet to apply an entry.
func (sub *subscription) confirmRejection(err error) error {
	cursor, ok := errors.AsType[*fanout.CursorError](err)
	if !ok || cursor.Reason != record.CursorInFuture || sub.zone == "" {
		return err
	}
	var appended record.Offset
	failed := sub.shard.Host().RunOffCore(func(*core.Loop) { appended = sub.shard.Stats().Appended })
	if failed == nil {
		_, failed = sub.shard.LinearizableHighWatermarkOffCore(sub.conn.transport.Context())
	}
	if failed != nil || cursor.Requested <= appended {
		return model.ErrNotLeader
	}
	return err
}
