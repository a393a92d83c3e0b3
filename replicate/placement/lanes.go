package placement

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"felix/replicate"
)

// This file adjusts the number of lanes to the number of cores. View.addLanes creates the lanes.

// RemoveEmptyLaneAfter is how long a retiring lane must be empty before it is removed. Nodes drop the
// frames of a removed lane, so the requests that were forwarded to its last shard must finish first.
const RemoveEmptyLaneAfter = 10 * time.Second

// RemovedLanes summarizes the lanes that were removed, so that neither their IDs nor the offsets of
// their former shards are reused. It is zero until a lane is removed.
type RemovedLanes struct {
	// NextID is one more than the highest ID of a removed lane.
	NextID uint64 `json:"next_id"`
	// OffsetGeneration is the highest Lane.OffsetGeneration of a removed lane.
	OffsetGeneration int `json:"offset_generation,omitempty"`
}

// With returns the summary that also includes the lane with the given ID and offset generation.
func (r RemovedLanes) With(id uint64, offsetGeneration int) RemovedLanes {
	return r.merge(RemovedLanes{id + 1, offsetGeneration})
}

func (r RemovedLanes) merge(o RemovedLanes) RemovedLanes {
	return RemovedLanes{max(r.NextID, o.NextID), max(r.OffsetGeneration, o.OffsetGeneration)}
}

// deleteRemovedLanes deletes the lanes that a step has marked as removed. It modifies l.Lanes in place.
func (l *Layout) deleteRemovedLanes() {
	for _, lane := range l.Lanes {
		if lane.Removed {
			l.RemovedLanes = l.RemovedLanes.With(lane.ID, lane.OffsetGeneration)
		}
	}
	l.Lanes = slices.DeleteFunc(l.Lanes, func(lane Lane) bool { return lane.Removed })
}

// MaxOffsetGeneration returns the highest offset generation that any data lane has ever had. Shards
// keep their offsets when they move, so any lane may hold offsets of that generation.
func (l *Layout) MaxOffsetGeneration() int {
	highest := l.RemovedLanes.OffsetGeneration
	for _, lane := range l.DataLanes() {
		highest = max(highest, lane.OffsetGeneration)
	}
	return highest
}

// lanesByOrdinal returns a new slice of the data lanes whose Retiring field has the given value,
// sorted by CoreOrdinal.
func (l *Layout) lanesByOrdinal(retiring bool) []Lane {
	lanes := slices.DeleteFunc(slices.Clone(l.DataLanes()), func(lane Lane) bool { return lane.Retiring != retiring })
	slices.SortStableFunc(lanes, func(a, b Lane) int { return cmp.Compare(a.CoreOrdinal, b.CoreOrdinal) })
	return lanes
}

// newLane returns a lane without replicas. Its ID was never used, and its ordinal is the lowest that
// no other data lane has.
func (l *Layout) newLane() Lane {
	all := l.DataLanes()
	last := all[len(all)-1]
	lane := Lane{ID: max(last.ID+1, l.RemovedLanes.NextID), HashSeed: last.HashSeed*0x9e3779b97f4a7c15 + 1}
	for slices.ContainsFunc(all, func(o Lane) bool { return o.CoreOrdinal == lane.CoreOrdinal }) {
		lane.CoreOrdinal++
	}
	return lane
}

func totalCores(nodes []Node) (cores int) {
	for _, n := range nodes {
		cores += n.Cores
	}
	return cores
}

// soleVoterNode returns the node that holds the only voter of the catalog's lane in a cluster of one
// or two nodes, and 0 in a larger cluster. New lanes start on that node too, so that the cluster
// depends on one node instead of two.
func (l *Layout) soleVoterNode() NodeID {
	voters := l.Lane(replicate.CatalogLane).Members().Voters
	if len(voters) > 1 || len(l.NodesInState(Joining, Active, Draining)) > 2 {
		return 0
	}
	return replicate.NodeOf(voters[0])
}

// wantedLanes returns the number of lanes that gives one lane to each core that can lead a lane.
func (l *Layout) wantedLanes() int {
	if id := l.soleVoterNode(); id != 0 {
		return l.Node(id).Cores
	}
	return min(totalCores(l.NodesInState(Active)), maxLanes)
}

// areLanesSettled reports whether every node is reachable, and every lane is ready and is not moving.
func (v *View) areLanesSettled() bool {
	return len(v.UnreachableFor) == 0 &&
		!slices.ContainsFunc(v.Lanes, func(l Lane) bool { return l.IsMoving() || !l.AcceptsShards })
}

// resumeLane returns a step that takes a retiring lane back into use if the cluster has too few lanes.
func (v *View) resumeLane() *Step {
	retiring := v.lanesByOrdinal(true)
	if len(retiring) == 0 || len(v.DataLanes())-len(retiring) >= v.wantedLanes() {
		return nil
	}
	lane := retiring[0]
	lane.Retiring = false
	return laneStep(lane, "no longer retiring, because the cluster has more cores again")
}

// retireLanes returns a step that leaves one lane per core and marks the others as retiring. It does
// so only if there are more than 1.5 lanes per core, so that replacing one of three equal nodes moves
// no shard. The cores of a node count until the node is removed, even while it is down or draining.
func (v *View) retireLanes() *Step {
	lanes, cores := v.lanesByOrdinal(false), max(totalCores(v.CurrentNodes()), 1)
	if 2*len(lanes) <= 3*cores || !v.areLanesSettled() {
		return nil
	}
	surplus := lanes[cores:] // the remaining ordinals spread the lanes evenly over the cores
	for i := range surplus {
		surplus[i].Retiring = true
	}
	slices.SortFunc(surplus, func(a, b Lane) int { return cmp.Compare(a.ID, b.ID) })
	reason := fmt.Sprintf("the number of lanes is reduced from %d to %d, one per core", len(lanes), cores)
	return &Step{Layout{Lanes: surplus}, reason}
}

// removeEmptyLane returns a step that removes a retiring lane that has been empty for
// RemoveEmptyLaneAfter.
func (v *View) removeEmptyLane() *Step {
	for _, lane := range v.DataLanes() {
		if lane.Retiring && v.EmptyFor[lane.ID] >= RemoveEmptyLaneAfter {
			lane.Removed = true
			return laneStep(lane, "removed, because it is retiring and empty")
		}
	}
	return nil
}
