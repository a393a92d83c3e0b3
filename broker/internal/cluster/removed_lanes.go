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
		if lane.Retiring && n.Catalog.Lanes.IsEmpty(lane.ID) {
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

// forgetLane deletes the replica record and the last known leader of a removed lane.
func (n *Node) forgetLane(id uint64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	delete(n.table.byLane, id)
	delete(n.leaders, id)
}

// forgetRemovedLanes closes the local replicas of removed lanes, deletes their files and releases
// their state. It visits every lane that was ever removed, because the node may have been down at the
// time, and a worker with an older layout may have recreated some state. The caller holds
// m.filesLock.
func (m *replicaManager) forgetRemovedLanes(layout *placement.Layout) {
	for id := range layout.RemovedLanes.NextID {
		if layout.Lane(id) != nil {
			continue
		}
		_ = m.closeRemovedReplica(id) // its data is no longer needed
		for _, h := range m.Hosts {
			_, _ = h.RemoveLaneOffCore(id) // the next wakeup retries
		}
		m.forgetLane(id)
		lane := &placement.Lane{ID: id}
		m.setFault(health.DiskCorrupt, "the records of "+lane.Name(), nil)
		m.setFault(health.DiskCorrupt, "the log tail of "+lane.Name(), nil)
		if m.deletedLanes[id] || m.isNodeRemoved() { // a removed node leaves its files untouched
			continue
		}
		dir, fsys := LaneDir(m.Dir, id), m.LogOptions(id, m.Hosts[0]).FS
		err := m.guard.discardRemovedLane(layout, id)
		m.setFault(health.DiskCorrupt, "the replica of "+lane.Name(), m.files.withDivergedAdvice(lane, err))
		if err == nil {
			_ = fsys.Remove(dir) // the directory stays if it holds files that felix did not create
			m.deletedLanes[id] = true
		}
	}
}

// closeRemovedReplica is closeReplica for a lane that is no longer in the layout.
func (m *replicaManager) closeRemovedReplica(id uint64) (err error) {
	if c, _ := m.table.lookup(id); !c.open {
		return nil
	}
	m.table.update(id, func(c *localReplica) { c.open = false })
	for _, h := range m.Hosts {
		if lane := h.FindLaneOffCore(id); lane != nil {
			err = errors.Join(err, lane.DetachReplicaOffCore())
		}
	}
	return err
}
