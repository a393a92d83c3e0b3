package cluster

import (
	"maps"
	"slices"
	"time"

	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/replicate"
	"felix/replicate/placement"
)

// This file decides which followers may serve reads.

const (
	// maxReadLag is how long a follower serves reads after it has received the last heartbeat that it has caught up
	// with. A healthy follower can need three heartbeat intervals to notice that it has caught up with the next one.
	maxReadLag = 1500 * time.Millisecond
	// readLagPenalty is how long a follower that has lagged must keep up before it serves reads again.
	readLagPenalty = 3 * time.Second
)

// A readLag compares a replica and the local catalog with the positions that other nodes have reported.
type readLag struct {
	// The replica and the catalog must reach index and revision next. These were valid at heardAt.
	index, revision uint64
	heardAt         time.Duration
	term            uint64

	currentUntil time.Duration // maxReadLag after the heardAt of the last positions that were reached
	penaltyUntil time.Duration
}

// readLags holds the readLag of each local replica, by replica ID and lane ID. The reconcile worker owns it.
type readLags map[[2]uint64]*readLag

// forgetRemoved drops the replicas that this node no longer has.
func (lags readLags) forgetRemoved(replicas map[uint64]localReplica) {
	maps.DeleteFunc(lags, func(key [2]uint64, _ *readLag) bool { return replicas[key[1]].id != key[0] })
}

// direct adds the read replicas of a lane to its directive. local is the status that this node is about to report.
func (lags readLags) direct(
	n *Node, v *placement.View, lane *placement.Lane, local *placement.NodeStatus, o *shard.LaneDirective,
) {
	if lane.ID == CatalogLane {
		return
	}
	o.Zones = &shard.Zones{Local: n.Zone}
	for _, id := range o.Members.Voters {
		node, status := replicate.NodeOf(id), v.ReplicaStatus(lane, id)
		if node == n.Self {
			// InSync would also end the reads whenever the replica loads the shard of a new stream.
			hasUsableLog := status.IsLogComplete && status.Err == nil
			o.Zones.ServesReads = lags.isCurrent(n, v, lane, id) && hasUsableLog && local.CannotLeadReason == ""
			continue
		}
		if !status.ServesReads {
			continue
		}
		o.ReadReplicas = append(o.ReadReplicas, replicate.ReadReplica{ID: id, HasReaders: status.HasReaders})
		if !slices.Contains(o.Unreachable, node) {
			o.Zones.Followers = append(o.Zones.Followers, shard.ZoneFollower{
				Zone: v.NodeStatuses[node].Zone, Route: route.Leader{Node: node, Core: status.Core},
			})
		}
	}
}

// isCurrent reports whether a local replica keeps up with its leader, and the local catalog with the other nodes.
// Only the local clock is involved.
func (lags readLags) isCurrent(n *Node, v *placement.View, lane *placement.Lane, id uint64) bool {
	key := [2]uint64{id, lane.ID}
	if lags[key] == nil {
		lags[key] = new(readLag)
	}
	lag, now := lags[key], n.Elapsed()
	applied := max(n.Catalog.Lane(lane).Log().CommitIndexOffCore(), v.ReplicaStatus(lane, id).AppliedIndex)
	checkReached := func() bool {
		isReached := applied >= lag.index && n.Catalog.Revision() >= lag.revision
		if isReached && lag.heardAt > 0 {
			lag.currentUntil = lag.heardAt + maxReadLag
		}
		return isReached
	}
	// A recovery can lower the index, so a new term always replaces the positions.
	leader := v.Leader(lane)
	if leader.ID != 0 && !leader.ServesReads {
		return false
	}
	if (checkReached() || uint64(leader.Term) != lag.term) && leader.ServesReads {
		lag.index = leader.AppliedIndex
		lag.term = uint64(leader.Term)
		lag.revision = 0
		for _, status := range v.NodeStatuses {
			lag.revision = max(lag.revision, status.CatalogRevision)
		}
		n.mu.Lock()
		lag.heardAt = n.peerLocked(replicate.NodeOf(leader.ID)).lastHeartbeatAt
		n.mu.Unlock()
		checkReached()
	}
	if lag.currentUntil > 0 && now >= lag.currentUntil {
		lag.penaltyUntil = now + readLagPenalty
	}
	return now < lag.currentUntil && now >= lag.penaltyUntil
}
