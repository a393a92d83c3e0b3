package cluster

import (
	"maps"
	"slices"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/shard/route"
	"felix/replicate"
	"felix/replicate/placement"
)

const (
	// failoverWindow is how long a failover is counted against the node that lost leadership.
	failoverWindow = 5 * time.Minute
	// Failovers within failoverMergeInterval count once, because a failing node loses all its lanes.
	failoverMergeInterval = 3 * time.Second
	// repairNoticeDuration is how long repaired corruption is still reported. The repair itself
	// takes milliseconds, so monitoring would otherwise miss it.
	repairNoticeDuration = 30 * time.Second
)

// recordFailoversLocked counts a failover for each node that has lost the leadership of a lane in
// an unplanned election. The caller holds n.mu.
func (n *Node) recordFailoversLocked(v *placement.View) {
	now := n.Elapsed()
	for i := range v.Lanes {
		leader, before := v.Leader(&v.Lanes[i]), n.leaders[v.Lanes[i].ID]
		if leader.Term <= before.Term {
			continue
		}
		n.leaders[v.Lanes[i].ID] = route.Leader{Node: replicate.NodeOf(leader.ID), Term: leader.Term}
		p := n.peers[before.Node]
		if p == nil || p.announcedShutdown || !leader.ElectedByFailover ||
			len(leader.Members.Voters) < placement.MinReplicationFactor {
			continue
		}
		recent := p.recentFailovers(now)
		if len(recent) == 0 || now-recent[len(recent)-1] > failoverMergeInterval {
			p.failoverTimes = append(recent, now)
		}
	}
}

// recentFailovers returns the times of the node's failovers within failoverWindow, oldest first.
func (p *peerState) recentFailovers(now time.Duration) []time.Duration {
	first, _ := slices.BinarySearch(p.failoverTimes, now-failoverWindow)
	return p.failoverTimes[first:]
}

// FillHealthStatus adds this node's view of all lanes and nodes to s. It keeps the data that
// brokers have already reported in s, and adds the brokers that have not reported.
func (n *Node) FillHealthStatus(s *health.Status) {
	v, reported := n.View(), s.Brokers
	s.Cluster = v.ClusterID
	s.PlacementPaused = v.IsPaused()
	if len(v.Nodes) > 1 { // This includes removed nodes.
		s.ReplicationFactor = v.ReplicationFactor()
	}
	s.Brokers = nil
	for _, node := range v.CurrentNodes() {
		b := health.Broker{Name: node.Name, CoreLoads: []float64{}, Metrics: health.Metrics{}}
		if newest, _ := v.NodeByName(node.Name); newest.ID != node.ID {
			continue // a newer node with the same name has replaced it
		}
		if i := slices.IndexFunc(reported, func(o health.Broker) bool { return o.Name == node.Name }); i >= 0 {
			b = reported[i]
		}
		b.Zone = node.Zone
		b.State = string(node.State)
		b.LeaderLaneCount = reportNode(v, node).LeaderCount
		b.UnreachableFor = health.SecondsOf(v.UnreachableFor[node.ID])
		verdict := n.prober.verdictOn(node.ID)
		b.DegradedCause = string(verdict.Cause)
		b.DegradedDelay = health.SecondsOf(verdict.Delay)
		n.mu.Lock()
		p := n.peerLocked(node.ID)
		b.StoppedCleanly = p.announcedShutdown
		b.RecentFailoverCount = len(p.recentFailovers(n.Elapsed()))
		if b.RecentFailoverCount > 0 {
			b.SinceLastFailover = health.SecondsOf(n.Elapsed() - slices.Max(p.failoverTimes))
		}
		n.mu.Unlock()
		s.Brokers = append(s.Brokers, b)
	}
	slices.SortFunc(s.Brokers, func(a, b health.Broker) int { return strings.Compare(a.Name, b.Name) })
	wanted := v.TargetReplicas()
	for _, lane := range v.Lanes {
		if !lane.AcceptsShards {
			continue // it has no shard yet
		}
		r := ReportLane(v, &lane)
		l := health.Lane{Name: r.Name, Leader: r.Leader, DesiredReplicas: wanted}
		l.Voters, l.QuorumZone = describeQuorum(v, &lane)
		for i, c := range r.Replicas {
			if c.State == api.ReplicaInSync {
				l.InSyncReplicas++
				continue
			}
			l.MissingRecords += c.MissingRecords
			switch {
			case c.State == api.ReplicaUncertain: // it is only waiting for its peers
			case isRemoved(v.Node(lane.Replicas[i].Node())): // its broker must not return
			case r.Leader != "" || c.State == api.ReplicaUnreachable: // without a leader, no replica can catch up
				l.OutOfSyncNodes = append(l.OutOfSyncNodes, c.Node)
			}
		}
		s.Lanes = append(s.Lanes, l)
	}
}

// describeQuorum returns the number of a lane's voters, and the zone that has a quorum of them, if there is one. It
// prefers the leader's configuration, because the layout has new voters before acknowledgements wait for them.
func describeQuorum(v *placement.View, lane *placement.Lane) (voterCount int, zone string) {
	voters := v.Leader(lane).Members.Voters
	if voters == nil {
		voters = lane.Members().Voters
	}
	countsByZone := map[string]int{}
	for _, id := range voters {
		if node := v.Node(replicate.NodeOf(id)); node != nil {
			countsByZone[node.Zone]++
			if 2*countsByZone[node.Zone] > len(voters) {
				zone = node.Zone
			}
		}
	}
	return len(voters), zone
}

// Faults returns this node's current faults, sorted by subject, followed by a notice of any recent
// repair.
func (n *Node) Faults() (faults []health.Fault) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, subject := range slices.Sorted(maps.Keys(n.faults)) {
		faults = append(faults, n.faults[subject])
	}
	if at := time.Duration(n.repairer.lastRepairAt.Load()); at > 0 && n.Elapsed()-at < repairNoticeDuration {
		faults = append(faults, health.Fault{
			Code: health.DiskCorrupt, Text: "corrupt records were repaired from another replica",
		})
	}
	return faults
}

// PeerDiskPressure returns the highest placement.NodeStatus.DiskPressurePercent of the other reachable nodes that have
// a replica of a lane.
func (l *LocalNode) PeerDiskPressure(laneID uint64) (percent int) {
	lane, n := l.Layout().Lane(laneID), l.member()
	if lane == nil || n == nil {
		return 0
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	for id, p := range n.peers {
		if id != n.Self && n.isReachable(p) && lane.ReplicaOn(id) != nil {
			percent = max(percent, p.status.DiskPressurePercent)
		}
	}
	return percent
}

// ClientAddr returns the client address from a node's latest heartbeat, or "" if the node has sent
// none.
func (l *LocalNode) ClientAddr(id NodeID) string {
	n := l.member()
	if n == nil {
		return ""
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.peerLocked(id).clientAddr
}
