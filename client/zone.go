package client

import (
	"context"
	"errors"
	"fmt"
	"regexp"

	"felix/netio/wire"
	"felix/wal/record"
)

var zonePattern = regexp.MustCompile(`^[A-Za-z0-9.-]{1,253}$`)

// WithZone names the zone in which the client runs, as the brokers' setting zone does. Subscriptions to durable streams
// then read from an in-sync replica in that zone, which avoids the cost of traffic between zones. They receive the same
// records, slightly later. They use the leader while the zone has no healthy replica, and with older brokers.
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
	const op = "subscribe"
	s := ss.sub
	ss.redirects.Record(s.client.elapsed(), uint64(ss.nextOffset))
	b := s.client.brokerAt(follower.Addr)
	if b == nil || b.unreachable.Load() || b.avoided.Load() {
		return errFollowerUnreachable
	}
	b.advertisedNode.Store(new(nodeNameOf(wire.Broker(*follower))))
	conn, err := b.getConn(ctx)
	if err != nil {
		return err
	}
	request := ss.newRequest()
	request.Start = record.Start{Kind: record.StartOffset, Offset: ss.nextOffset}
	request.AllowsFollower = true
	m, err := conn.subscribe(ctx, ss, request)
	m, err = conn.checkResponse(ctx, op, s.stream, m, err)
	_, err = expectResponse[*wire.Subscribed](op, s.stream, m, err)
	return err
}
