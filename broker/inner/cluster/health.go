package cluster

import (
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/inner/shard"
	"felix/replicate"
	"felix/replicate/placement"
)

const (
	// failoverWindow is how long a failover counts. Those within failoverMergeInterval are one: a node loses all its lanes.
	failoverWindow        = 5 * time.Minute
	failoverMergeInterval = 3 * time.Second
	// repairNoticeDuration is how long damage is told of that was healed, which takes milliseconds.
	repairNoticeDuration = 30 * time.Second
)

// recordFailoversLocked notes the nodes that have lost a lane in an election that nobody asked for. The mutex is held.
func (n *Node) recordFailoversLocked(v *placement.View) {
	now := n.Elapsed()
	for i := range v.Lanes {
		leader, before := v.Leader(&v.Lanes[i]), n.leaders[v.Lanes[i].ID]
		if leader.Term <= before.Term {
			continue
		}
		n.leaders[v.Lanes[i].ID] = shard.Route{Node: replicate.NodeOf(leader.ID), Term: leader.Term}
		p := n.peers[before.Node]
		if p == nil || p.stopped || !leader.Campaigned || len(leader.Members.Voters) < placement.ReplicationFactor {
			continue
		}
		if recent := p.recentFailovers(now); len(recent) == 0 || now-recent[len(recent)-1] > failoverMergeInterval {
			p.failovers = append(recent, now)
		}
	}
}

func (p *peerState) recentFailovers(now time.Duration) []time.Duration {
	first, _ := slices.BinarySearch(p.failovers, now-failoverWindow)
	return p.failovers[first:]
}

// FillStatus adds to a status what this node knows of lanes and nodes, also of those that have not reported.
func (n *Node) FillStatus(s *health.Status) {
	v, reported := n.View(), s.Brokers
	s.Cluster, s.PlacementPaused, s.Brokers = v.ID, v.IsPaused(), nil
	for _, node := range v.CurrentNodes() {
		b := health.Broker{Name: node.Name, CoreLoads: []float64{}, Metrics: health.Metrics{}}
		if newest, _ := v.NodeByName(node.Name); newest.ID != node.ID {
			continue // it has been replaced
		}
		if i := slices.IndexFunc(reported, func(o health.Broker) bool { return o.Name == node.Name }); i >= 0 {
			b = reported[i]
		}
		b.Zone, b.State, b.LedLanes = node.Zone, string(node.State), reportNode(v, node).LeaderCount
		b.UnreachableFor = health.SecondsOf(v.Unreachable[node.ID])
		n.mu.Lock()
		p := n.peerLocked(node.ID)
		if b.StoppedCleanly, b.Failovers = p.stopped, len(p.recentFailovers(n.Elapsed())); b.Failovers > 0 {
			b.LastFailover = health.SecondsOf(n.Elapsed() - slices.Max(p.failovers))
		}
		n.mu.Unlock()
		s.Brokers = append(s.Brokers, b)
	}
	slices.SortFunc(s.Brokers, func(a, b health.Broker) int { return strings.Compare(a.Name, b.Name) })
	wanted := min(placement.ReplicationFactor, len(v.NodesIn(placement.Active, placement.Draining)))
	for _, lane := range v.Lanes {
		if !lane.Ready {
			continue // it has no shard yet
		}
		r := ReportLane(v, &lane)
		l := health.Lane{Name: r.Name, Leader: r.Leader, DesiredReplicas: wanted}
		for _, c := range r.Replicas {
			if l.MissingRecords += c.MissingRecords; c.State == api.ReplicaInSync {
				l.InSyncReplicas++
			} else if c.State != api.ReplicaUncertain { // an uncertain replica waits for the missing ones
				l.OutOfSyncNodes = append(l.OutOfSyncNodes, c.Node)
			}
		}
		s.Lanes = append(s.Lanes, l)
	}
}

// Faults returns what this node knows to be wrong with itself.
func (n *Node) Faults() (faults []health.Fault) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, subject := range slices.Sorted(maps.Keys(n.faults)) {
		faults = append(faults, n.faults[subject])
	}
	if at := time.Duration(n.lastRepairAt.Load()); at > 0 && n.Elapsed()-at < repairNoticeDuration {
		faults = append(faults, health.Fault{
			Code: health.DiskCorrupt, Text: "records did not read back, and were fetched from another copy",
		})
	}
	return faults
}

// ClientAddr returns where a node served clients when it was last heard; "" if it has not been.
func (n *Node) ClientAddr(id NodeID) string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.peerLocked(id).clientAddr
}

// Query has Config.HandleQuery of another node answer a question. Both travel as JSON.
func (n *Node) Query(ctx context.Context, to NodeID, query, answer any) error {
	_, err := n.call(ctx, to, rpcRequest{Query: mustEncodeJSON(query)}, answer)
	return err
}
