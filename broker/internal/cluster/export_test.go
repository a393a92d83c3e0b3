package cluster

// HoldReplicaClosed closes the local replica of a lane, as syncReplicas does before it opens a log. The
// node reports the replica as opening until reopen is called.
func (n *Node) HoldReplicaClosed(id uint64) (reopen func(), err error) {
	lane := n.View().Lane(id)
	replica := *lane.ReplicaOn(n.Self)
	reopen = func() { n.replicas.recordOpenResult(lane, replica.ID, n.replicas.openReplica(n.View(), lane, replica)) }
	return reopen, n.replicas.closeReplica(lane)
}
