package cluster

import (
	"errors"
	"time"

	"felix/broker/health"
	"felix/replicate/placement"
)

// This file handles retiring lanes and the lanes that placement has removed.

// measureEmptyLanes returns the value of placement.View.EmptyFor.
func (n *Node) measureEmptyLanes(layout *placement.Layout) (emptyFor map[uint64]time.Duration) {
	emptySince, now := map[uint64]time.Duration{}, n.Elapsed()
	for _, lane := range layout.Lanes {
		if lane.Retiring && n.Catalog.IsLaneEmpty(lane.ID) {
			emptySince[lane.ID] = now
		}
	}
	emptyFor = map[uint64]time.Duration{}
	n.mu.Lock()
	defer n.mu.Unlock()
	for id := range emptySince {
		if since, wasEmpty := n.lanesEmptySince[id]; wasEmpty {
			emptySince[id] = since
		}
		emptyFor[id] = now - emptySince[id]
	}
	n.lanesEmptySince = emptySince
	return emptyFor
}

// forgetRemovedLanes closes the local replicas of removed lanes, deletes their files and releases
// their state. It visits every lane that was ever removed, because the node may have been down at the
// time, and a worker with an older layout may have recreated some state. The caller holds
// n.replicaFilesLock.
func (n *Node) forgetRemovedLanes(layout *placement.Layout) {
	for id := range layout.RemovedLanes.NextID {
		if layout.Lane(id) != nil {
			continue
		}
		_ = n.closeRemovedReplica(id) // its data is no longer needed
		for _, h := range n.Hosts {
			_, _ = h.RemoveLaneOffCore(id) // the next wakeup retries
		}
		n.mu.Lock()
		delete(n.replicas, id)
		delete(n.leaders, id)
		n.mu.Unlock()
		lane := &placement.Lane{ID: id}
		n.SetFault(health.DiskCorrupt, "the records of "+lane.Name(), nil)
		n.SetFault(health.DiskCorrupt, "the log tail of "+lane.Name(), nil)
		if n.deletedLanes[id] || n.Removed() { // a removed node leaves its files untouched
			continue
		}
		dir, fsys := LaneDir(n.Dir, id), n.LogOptions(id, n.Hosts[0]).FS
		err := n.discardRemovedLane(layout, id)
		n.SetFault(health.DiskCorrupt, "the replica of "+lane.Name(), n.withDivergedAdvice(lane, err))
		if err == nil {
			_ = fsys.Remove(dir) // the directory stays if it holds files that felix did not create
			n.deletedLanes[id] = true
		}
	}
}

// closeRemovedReplica is closeReplica for a lane that is no longer in the layout.
func (n *Node) closeRemovedReplica(id uint64) (err error) {
	if c, _ := n.lookupLocalReplica(id); !c.open {
		return nil
	}
	n.updateReplica(id, func(c *localReplica) { c.open = false })
	for _, h := range n.Hosts {
		if lane := h.FindLaneOffCore(id); lane != nil {
			err = errors.Join(err, lane.DetachReplicaOffCore())
		}
	}
	return err
}
