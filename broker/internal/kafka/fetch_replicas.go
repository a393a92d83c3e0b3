package kafka

import (
	"context"
	"hash/maphash"
	"math/rand/v2"
	"slices"

	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/metadata"
	"felix/broker/internal/shard"
	"felix/core/pace"
	"felix/netio/flow"
)

// This file directs consumers with a rack between leaders and followers; see "Fetching from followers" in the package
// documentation.

// redirectBytes is the memory of a partitionRedirects with its map entry.
const redirectBytes = 128

// A partitionRedirects holds the history of a partition's redirects on one connection.
type partitionRedirects struct {
	toFollower pace.Redirects
	// rejections counts the responses with an error since the client has reached rejectedOffset.
	rejections     int
	rejectedOffset int64
}

// A redirectTable outlives fetch sessions, from which clients remove a redirected partition. It is cleared when it
// reaches connection.MaxReadPartitions.
type redirectTable struct {
	byHash       map[uint64]*partitionRedirects // A collision only changes the time of a redirect.
	chargedCount int
}

var redirectSeed = maphash.MakeSeed()

// redirectsOf returns the history of p, which it creates if necessary.
func (a *fetchAPI) redirectsOf(p *fetchPartition) *partitionRedirects {
	t := &a.redirects
	key := maphash.Comparable(redirectSeed, p.topic.key) + uint64(p.index)
	if known := t.byHash[key]; known != nil {
		return known
	}
	if t.byHash == nil || len(t.byHash) == connection.MaxReadPartitions {
		t.byHash = make(map[uint64]*partitionRedirects)
	}
	t.byHash[key] = new(partitionRedirects)
	if len(t.byHash) > t.chargedCount {
		t.chargedCount++
		a.client.ChargeConnection(redirectBytes)
	}
	return t.byHash[key]
}

// forgetRedirects releases the memory of the histories.
func (a *fetchAPI) forgetRedirects() {
	a.client.Memory.Add(flow.MemoryConnections, -int64(a.redirects.chargedCount)*redirectBytes)
	a.redirects = redirectTable{}
}

// brokerList returns the same snapshot throughout the request.
func (f *fetchCall) brokerList() *metadata.BrokerList {
	if f.brokers == nil {
		f.brokers = f.api.topology.Brokers()
	}
	return f.brokers
}

// chooseReplicas selects the partitions that this broker, as their leader, sends to followers. As a follower, it waits
// briefly for the positions that it has not reached.
func (f *fetchCall) chooseReplicas(ctx context.Context) (hasRedirects bool) {
	if f.session.rack == "" {
		return false
	}
	maxWait := shard.MaxOffsetWait
	for _, p := range f.session.active {
		p.followerID = 0
		if p.shard == nil {
			continue
		}
		reader := shard.ZoneReader{Shard: p.shard, Zone: f.session.rack}
		if p.From > p.End {
			maxWait = reader.AwaitOffset(ctx, p.From, maxWait)
		}
		follower, ok := reader.NearerReplica()
		if !ok || f.api.redirectsOf(p).toFollower.Delay(f.api.socket.Now(), uint64(p.From)) > 0 {
			continue
		}
		if b, ok := f.brokerList().FindResponsive(int32(follower.Node)); ok {
			p.followerID = b.ID
			hasRedirects = true
		}
	}
	return hasRedirects
}

func isWrongBroker(code int16) bool {
	return code == codes.NotLeaderOrFollower || code == codes.LeaderNotAvailable
}

// preferredReplica returns the preferred_read_replica of a partition whose error is p.encodedCode.
func (f *fetchCall) preferredReplica(p *fetchPartition) int32 {
	switch {
	case p.encodedCode == codes.None && p.followerID != 0:
		return p.followerID
	case isWrongBroker(p.encodedCode) && f.session.rack != "":
		return f.replicaAfterError(p)
	}
	return metadata.NoBrokerID
}

// replicaAfterError names the leader in every second rejection of a position. A broker in the client's rack starts
// with the first rejection, because the client probably uses it as a follower. If that broker does not know the
// leader, it names another broker.
func (f *fetchCall) replicaAfterError(p *fetchPartition) int32 {
	brokers := f.brokerList()
	self, _ := brokers.FindResponsive(brokers.SelfID)
	if !slices.ContainsFunc(brokers.Brokers, func(b metadata.Broker) bool { return b.Rack != nil }) {
		return metadata.NoBrokerID
	}
	// A broker without a zone may have had one before its restart.
	isInRack := self.Rack == nil || *self.Rack == f.session.rack
	history := f.api.redirectsOf(p)
	if isFirst := history.rejectedOffset != p.clientOffset || history.rejections%2 == 0; isFirst != isInRack {
		return metadata.NoBrokerID
	}
	if sh := p.namedShard(); sh != nil {
		if leader, ok := brokers.LeaderOf(sh); ok && leader.ID == self.ID {
			return metadata.NoBrokerID
		} else if ok {
			return leader.ID
		}
	}
	others := slices.DeleteFunc(slices.Clone(brokers.Brokers), func(b metadata.Broker) bool { return b.ID == self.ID })
	if !isInRack || len(others) == 0 {
		return metadata.NoBrokerID
	}
	return others[rand.IntN(len(others))].ID
}

// recordRedirects updates the histories for a response that is being sent.
func (f *fetchCall) recordRedirects(topics []responseTopic) {
	if f.session.rack == "" {
		return
	}
	for _, topic := range topics {
		for _, p := range topic.partitions {
			switch {
			case p.encodedCode == codes.None && p.followerID != 0:
				f.api.redirectsOf(p).toFollower.Record(f.api.socket.Now(), uint64(p.From))
			case isWrongBroker(p.encodedCode):
				history := f.api.redirectsOf(p)
				if history.rejectedOffset != p.clientOffset {
					history.rejectedOffset, history.rejections = p.clientOffset, 0
				}
				history.rejections++
			}
			p.followerID = 0
		}
	}
}
