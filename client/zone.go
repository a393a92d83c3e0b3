package client

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"time"

	"felix/netio/wire"
	"felix/wal/record"
)

var zonePattern = regexp.MustCompile(`^[A-Za-z0-9.-]{1,253}$`)

// WithZone names the zone in which the client runs, as the brokers' setting zone does. Subscriptions to durable streams
// then read from an in-sync replica in that zone, which avoids the cost of traffic between zones. They receive the same
// records, slightly later. They use the leader while the zone has no healthy replica.
//
// All other requests, including those of consumer groups and caches, still go to the leader.
func WithZone(zone string) Option {
	return optionFunc(func(c *config) error {
		c.zone = zone
		if !zonePattern.MatchString(zone) {
			return fmt.Errorf("invalid zone %.40q; use letters, digits, - and dots, as in a host name", zone)
		}
		return nil
	})
}

// A followerRedirect is the cause with which a leader ends a subscription that a follower should continue.
type followerRedirect wire.Broker

func (r *followerRedirect) Error() string {
	return "the replica " + r.NodeID + " is in the client's zone"
}

var errFollowerUnreachable = errors.New("the replica in the client's zone is unreachable")

// subscribeOnFollower makes one attempt to resume at a follower. After any error, the leader must decide.
func (ss *shardSubscription) subscribeOnFollower(ctx context.Context, follower *followerRedirect) error {
	s := ss.sub
	ss.redirects.Record(s.client.elapsed(), uint64(ss.nextOffset))
	b := s.client.brokerAt(follower.Addr)
	if b == nil || b.avoided.Load() {
		return errFollowerUnreachable
	}
	b.advertisedNode.Store(new(nodeNameOf(wire.Broker(*follower))))
	if b.unreachable.Load() {
		// The follower may have restarted. Until the periodic dial, each redirect would increase the backoff.
		b.dialing.startOrJoin(s.client, b.dial)
		return errFollowerUnreachable
	}
	return ss.requestFromFollower(ctx, b, s.client.config.zone)
}

// requestFromFollower sends one subscribe request that b may serve as a follower.
func (ss *shardSubscription) requestFromFollower(ctx context.Context, b *remoteBroker, zone string) error {
	const op = "subscribe"
	conn, err := b.getConn(ctx)
	if err != nil {
		return err
	}
	request := ss.newRequest()
	request.Zone = zone
	request.AllowsFollower = true
	if ss.subscribed {
		request.Start = record.Start{Kind: record.StartOffset, Offset: ss.nextOffset}
	}
	m, err := conn.subscribe(ctx, ss, request)
	m, err = conn.checkResponse(ctx, op, ss.sub.stream, m, err)
	_, err = expectResponse[*wire.Subscribed](op, ss.sub.stream, m, err)
	return err
}

var errTryLeader = errors.New("no follower serves the subscription")

// failoverTime is how long a cluster may still name a failed broker as a leader.
const failoverTime = 2 * time.Second

// subscribeOnAnyFollower asks the other nodes to serve the shard, if only this client is unable to reach its leader.
// waited is the time for which the subscribe has been failing. The result errTryLeader means that no follower serves it.
func (ss *shardSubscription) subscribeOnAnyFollower(ctx context.Context, waited time.Duration) error {
	c := ss.sub.client
	isCutOff := func(b *remoteBroker) bool {
		return b.hasBrokenPath.Load() || b.unreachable.Load() && (ss.isOnAnyFollower || waited >= failoverTime)
	}
	needsTimeLookup := !ss.subscribed && !ss.startTime.IsZero()
	if needsTimeLookup || !slices.ContainsFunc(c.brokers(), isCutOff) {
		return errTryLeader
	}
	if ss.followed != nil && ss.followed.fetchRoute(ctx) != nil {
		return errTryLeader
	}
	r, err := ss.sub.target.getRoute(ctx, "subscribe")
	if err != nil || int(ss.shard) >= len(r.holderByShard) {
		return errTryLeader
	}
	leader := c.entryBroker
	if holder := r.holderByShard[ss.shard]; holder != nil {
		leader = holder.broker
	}
	if !isCutOff(leader) {
		return errTryLeader
	}
	for _, b := range c.otherNodes(leader) {
		if err := ss.requestFromFollower(ctx, b, wire.AnyZone); err == nil || ctx.Err() != nil {
			return err
		}
	}
	return errTryLeader
}

// otherNodes returns a usable broker of each node except that of leader, starting with the connected brokers.
func (c *Client) otherNodes(leader *remoteBroker) (result []*remoteBroker) {
	isListed := map[string]bool{leader.nodeName(): true}
	add := func(b *remoteBroker, node string) {
		if !isListed[node] && !b.unreachable.Load() && !b.avoided.Load() {
			result = append(result, b)
		}
		isListed[node] = true
	}
	for _, b := range c.forwardersFor(leader) {
		add(b, b.nodeName())
	}
	for _, endpoint := range c.topology() {
		node := nodeNameOf(endpoint)
		if isListed[node] || !isHostPort(endpoint.Addr) {
			continue
		}
		if b := c.brokerAt(endpoint.Addr); b != nil {
			b.advertisedNode.Store(&node)
			add(b, node)
		}
	}
	return result
}
