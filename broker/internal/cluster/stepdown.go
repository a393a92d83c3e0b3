package cluster

import (
	"cmp"
	"context"
	"slices"
	"time"

	"felix/broker/internal/shard"
	"felix/core/pace"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/replicate/probe"
)

// This file decides to which replica a leader transfers leadership. A leader steps down in favor of
// the preferred leader from the layout, and in favor of any healthy voter if its own node has a
// CannotLeadReason (see buildOwnStatus), its disk is full, or it is not in sync.
// replicate/stepdown.go carries out the transfer and lists the other cases in which a leader steps
// down.

// TransferLeadership moves the leadership of all lanes off this node before a planned shutdown. It
// returns when that is done, no other node can take over, or ctx ends.
func (n *Node) TransferLeadership(ctx context.Context) {
	n.stopping.Store(true)
	for waiting := true; waiting && pace.Sleep(ctx, 2*time.Millisecond); {
		n.wakeReconcile.notify()
		v := n.View()
		waiting = slices.ContainsFunc(v.Lanes, func(lane placement.Lane) bool {
			leader := replicate.NodeOf(v.Leader(&lane).ID)
			return lane.ReplicaOn(n.Self) != nil && (leader == n.Self || leader == 0) &&
				len(n.chooseTransferees(v, &lane, true)) > 0
		})
	}
}

// chooseTransferees returns the replicas to which this node should transfer the leadership of a
// lane, best first. These are the preferred leader and, if mustStepDown is true, the other in-sync
// voters.
func (n *Node) chooseTransferees(v *placement.View, lane *placement.Lane, mustStepDown bool) (targets []uint64) {
	local := cmp.Or(v.NodeStatuses[n.Self], new(placement.NodeStatus))
	own := local.Replicas[lane.ID]
	voters := own.Members.Voters
	var lastResort []uint64
	for i := range voters {
		// Each lane starts at a different voter, which spreads the transfers over the nodes.
		id := voters[(lane.ID+uint64(i))%uint64(len(voters))]
		node, c := replicate.NodeOf(id), v.ReplicaStatus(lane, id)
		switch status := v.NodeStatuses[node]; {
		case node == n.Self || !c.InSync || status.CannotLeadReason == ReasonStopping ||
			local.ClockTrusted && !status.ClockTrusted:
			// Never a target.
		case status.CannotLeadReason != "" || c.DiskFull || n.IsDegraded(node):
			// A target only if the lane would otherwise be unavailable.
			cannotServe := !own.ServingAsLeader && (!own.InSync || !local.ClockTrusted && status.ClockTrusted)
			if mustStepDown && (n.stopping.Load() || cannotServe) {
				lastResort = append(lastResort, id)
			}
		case node == lane.PreferredLeader && lane.ID != replicate.CatalogLane:
			// The preferred leader may just have passed the lane to this node, because of a change that v still lacks.
			mayHaveTransferred := c.ServingAsLeader || status.CatalogRevision >= v.NextRevision
			if mustStepDown || !mayHaveTransferred {
				targets = slices.Insert(targets, 0, id)
			}
		case mustStepDown:
			targets = append(targets, id)
		}
	}
	return append(targets, lastResort...)
}

// depositionTimeout is how long a degraded leader waits for its followers to depose it, before it tries a transfer.
const depositionTimeout = time.Second

// avoidDegradedNodes adds the consequences of the verdicts to the directive of a lane. A degraded leader transfers its
// leadership. If its delays are severe, it may be unable to do so, and its followers depose it instead.
func (p *prober) avoidDegradedNodes(
	v *placement.View, lane *placement.Lane, local *placement.NodeStatus, o *shard.LaneDirective,
) {
	for id, verdict := range *p.verdicts.Load() {
		switch {
		case id == p.Self:
			o.IsDegraded = verdict.IsSevere()
			o.ForwardsSlowly = verdict.Cause != probe.Disk
			own := cmp.Or(v.NodeStatuses[id], local).Replicas[lane.ID]
			if local.CannotLeadReason != reasonDegraded || !own.ServingAsLeader || own.DiskFull {
				continue // A transfer has another reason.
			}
			returnsToPreferred := len(o.Transferees) > 0 && replicate.NodeOf(o.Transferees[0]) == lane.PreferredLeader
			o.KeepsInMemoryShards = !verdict.justifiesErasure() && !returnsToPreferred
			isRecent := p.Elapsed()-verdict.changedAt < depositionTimeout
			if verdict.IsSevere() && isRecent && p.healthyQuorum(v, lane, o.InSyncReplicas) != nil {
				o.Transferees = nil // A second election would split the votes.
			}
		case !verdict.IsSevere():
		case id != o.Route.Node:
			o.Unreachable = append(o.Unreachable, id)
		case slices.Contains(p.healthyQuorum(v, lane, o.InSyncReplicas), p.Self):
			o.Depose = v.Leader(lane).ID
			o.KeepsInMemoryShards = !verdict.justifiesErasure()
		}
	}
}

// healthyQuorum returns the nodes whose voters are fit to lead a lane, or nil if they cannot elect a leader.
func (p *prober) healthyQuorum(v *placement.View, lane *placement.Lane, inSync []uint64) (fit []NodeID) {
	members := v.Leader(lane).Members
	for _, id := range members.Voters {
		node, replica := replicate.NodeOf(id), v.ReplicaStatus(lane, id)
		status := v.NodeStatuses[node] // not nil for a replica that is in sync
		if slices.Contains(inSync, id) && !replica.DiskFull && !replica.TailUncertain &&
			status.AcceptsProbes && status.CannotLeadReason == "" && p.verdictOn(node).Cause == "" {
			fit = append(fit, node)
		}
	}
	if 2*len(fit) <= len(members.Voters) || len(members.OutgoingVoters) > 0 {
		return nil
	}
	return fit
}
