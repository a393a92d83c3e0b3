package flx

import (
	"fmt"
	"maps"
	"net"
	"slices"
	"time"

	"felix/broker/internal/queue"
)

// This file lists the members of consumer groups. A member is an open consumer stream, or an open
// connection that has polled the group recently. Deliveries and settles do not touch this state.

const (
	// pollerLifetime is how long a poller remains a member after the wait of its last poll has ended. It is
	// twice the default lease time, so that a poller remains a member while it processes its records.
	pollerLifetime = time.Minute
	// MaxPollersPerConn limits the pollers that a connection remembers, at about 400 bytes each at most.
	// Further pollers are served, but do not count as members.
	MaxPollersPerConn = 64
)

// A GroupKey identifies a consumer group.
type GroupKey struct {
	StreamID uint64
	Group    string
}

// A groupMember is a streaming consumer or a poller, which fetches records with group_poll requests.
type groupMember struct {
	GroupKey
	id uint32 // 0 for a poller without a consumer name
}

// recordPoller makes the sender of a routed poll a member of its group.
func (c *conn) recordPoller(req *groupRequest) {
	key := groupMember{GroupKey{req.Shard.Stream().ID, req.Group}, req.poll.MemberID}
	now := c.server.config.Now()
	c.mu.Lock()
	defer c.mu.Unlock()
	if _, known := c.pollerExpiries[key]; !known && len(c.pollerExpiries) >= MaxPollersPerConn {
		return // appendGroupMembers frees the expired entries
	}
	if c.pollerExpiries == nil {
		c.pollerExpiries = make(map[groupMember]time.Time)
	}
	c.pollerExpiries[key] = now.Add(req.maxWait + pollerLifetime)
}

// appendGroupMembers appends the connection's members to dst, and forgets the pollers that have expired.
func (c *conn) appendGroupMembers(dst []groupMember, now time.Time) []groupMember {
	c.mu.Lock()
	defer c.mu.Unlock()
	for st := range c.streams {
		if consumer := st.groupHandler.consumer.Load(); consumer != nil && !consumer.readerDone.Load() {
			group := GroupKey{consumer.shards[0].Stream().ID, consumer.group}
			dst = append(dst, groupMember{group, consumer.memberID})
		}
	}
	maps.DeleteFunc(c.pollerExpiries, func(_ groupMember, expiry time.Time) bool { return now.After(expiry) })
	return slices.AppendSeq(dst, maps.Keys(c.pollerExpiries))
}

// GroupMembers returns the sorted IDs of the members that are connected to this broker, by group. A member
// that is connected to several brokers has the same ID on each of them. Any goroutine may call it.
func (s *Server) GroupMembers() map[GroupKey][]uint32 {
	type hostKey struct {
		GroupKey
		host string
	}
	idsByGroup := map[GroupKey][]uint32{}
	unnamedClients := map[hostKey]map[uint64]bool{} // sets of conn.clientID
	now := s.config.Now()
	var members []groupMember
	for _, c := range s.connections() {
		members = c.appendGroupMembers(members[:0], now)
		for _, m := range members {
			key, id := m.GroupKey, m.id
			if id == 0 {
				// The brokers cannot match their connections to each other, so each broker numbers the
				// clients of a host. The cluster then counts the largest number that any broker sees.
				host, _, _ := net.SplitHostPort(c.transport.RemoteAddr().String())
				from := hostKey{key, host}
				if unnamedClients[from] == nil {
					unnamedClients[from] = map[uint64]bool{}
				}
				unnamedClients[from][c.clientID()] = true
				id = queue.MemberID(host, fmt.Sprint(len(unnamedClients[from])))
			}
			idsByGroup[key] = append(idsByGroup[key], id)
		}
	}
	for key, ids := range idsByGroup {
		slices.Sort(ids)
		idsByGroup[key] = slices.Compact(ids)
	}
	return idsByGroup
}
