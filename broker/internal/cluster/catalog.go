package cluster

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"felix/broker/health"
	"felix/core/compat"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/record"
)

// catalogWaitTimeout is how long a forwarded request waits for a catalog entry that its sender has
// already applied.
const catalogWaitTimeout = time.Second

// A recoveryEntry is a catalog entry written by a forced recovery. It is in no Raft log, so nodes
// pass it to each other directly.
type recoveryEntry struct {
	prevRevision uint64
	entry        []byte
}

// nodeWithNewestCatalog returns the reachable node with the highest catalog revision. A tie goes to
// the local node.
func (n *Node) nodeWithNewestCatalog(v *placement.View) NodeID {
	best, revision := n.Self, v.NextRevision-1
	for _, id := range slices.Sorted(maps.Keys(v.NodeStatuses)) {
		if v.NodeStatuses[id].CatalogRevision > revision {
			best, revision = id, v.NodeStatuses[id].CatalogRevision
		}
	}
	return best
}

// isCutOffFromCatalog reports whether the unreachable nodes can change the catalog without this node noticing. With
// more than three nodes, a data lane can have a quorum nevertheless.
func isCutOffFromCatalog(v *placement.View) bool {
	lane := v.Lane(replicate.CatalogLane)
	voters := lane.Members().Voters
	unreachable := 0
	for _, id := range voters {
		if v.NodeStatuses[replicate.NodeOf(id)] == nil {
			unreachable++
		}
	}
	return v.Leader(lane).ID == 0 && 2*unreachable > len(voters)
}

// followCatalog applies all available catalog entries. It reads them from the local replica of the
// catalog's lane, or fetches them from a node that is ahead.
func (n *Node) followCatalog() {
	for n.ctx.Err() == nil {
		revision, v := n.Catalog.Revision(), n.View()
		entries := n.catalogEntriesAfter(revision)
		for _, id := range slices.Sorted(maps.Keys(v.NodeStatuses)) {
			if len(entries) == 0 && id != n.Self && v.NodeStatuses[id].CatalogRevision > revision {
				// After a failure, the next heartbeat or connection triggers a retry.
				entries, _ = n.call(n.ctx, id, rpcRequest{CatalogAfterRevision: &revision}, nil)
			}
		}
		if len(entries) == 0 {
			return
		}
		if err := n.applyCatalogEntries(entries); err != nil || n.Catalog.Revision() == revision {
			return
		}
	}
}

// applyCatalogEntries applies catalog entries that are encoded as a sequence of records. It stops
// at the first error and raises it as a fault.
func (n *Node) applyCatalogEntries(entries []byte) (err error) {
	n.catalogApplyLock <- struct{}{}
	defer func() { <-n.catalogApplyLock }()
	for entry := range record.All(entries) {
		before := n.Catalog.Revision()
		err = n.Catalog.Apply(entry)
		if err != nil {
			break
		}
		if n.Catalog.Revision() > before+1 { // only a recovery skips revisions
			n.recoveryEntry.Store(&recoveryEntry{before, entry})
		}
	}
	code := health.DiskCorrupt
	if errors.As(err, new(*compat.IncompatibleError)) {
		code = health.PeerRejected // the peers reject this build for the same reason
	}
	n.SetFault(code, "the catalog", err)
	if err == nil { // after an error the next tick retries, because an immediate retry would spin
		n.wakeAll()
	}
	return err
}

// catalogEntriesAfter returns up to 64 locally stored catalog entries that follow revision, encoded
// as records.
func (n *Node) catalogEntriesAfter(revision uint64) (entries []byte) {
	if j := n.recoveryEntry.Load(); j != nil && j.prevRevision == revision {
		return record.Append(nil, j.entry)
	}
	r := n.laneLog(replicate.CatalogLane).NewReaderOffCore(0, record.Offset(revision+1))
	defer r.Close()
	batches, _ := r.Read(wal.ReadLimits{Records: 64}) // on error, the caller asks another node
	for i := range batches {
		entries = append(entries, batches[i].Records...)
	}
	return entries
}

// awaitCatalog calls the given function, which waits for a catalog change, with a timeout of
// catalogWaitTimeout, and returns its result. For one catalogWaitTimeout after a wait has failed,
// it returns false immediately, because each wait delays all later frames on the peer connection.
func (n *Node) awaitCatalog(wait func(context.Context) bool) bool {
	if n.Elapsed() < time.Duration(n.skipCatalogWaitUntil.Load()) {
		return false
	}
	ctx, cancel := context.WithTimeout(n.ctx, catalogWaitTimeout)
	defer cancel()
	arrived := wait(ctx)
	if !arrived {
		n.skipCatalogWaitUntil.Store(int64(n.Elapsed() + catalogWaitTimeout))
	}
	return arrived
}

// salvageCatalog is part of a forced recovery. It applies the uncommitted entries in the local
// replica of the catalog's lane, because the lost quorum may have acknowledged them, and returns
// the resulting catalog revision. The replica takes no further part in Raft.
func (n *Node) salvageCatalog(context.Context) (uint64, error) {
	n.replicaFilesLock <- struct{}{}
	defer func() { <-n.replicaFilesLock }()
	lane := n.Catalog.Layout().Lane(replicate.CatalogLane)
	c, _ := n.lookupLocalReplica(lane.ID)
	if !c.open {
		return n.Catalog.Revision(), nil
	}
	if err := n.closeReplica(lane); err != nil {
		return 0, err
	}
	log, recovered, err := n.openLog(lane)
	if err != nil {
		return 0, err
	}
	// Forcing a configuration commits all entries. Its only voter does not exist, so the log stays
	// readable but can never elect a leader.
	unreachableConfig := replicate.Members{Voters: []uint64{c.id + 1<<62}}
	write := &wal.RaftWrite{ReplicaID: c.id, Term: recovered.Term + 1, Members: unreachableConfig.Encode()}
	err = errors.Join(log.Store(write), log.Close())
	if err == nil {
		err = n.openReplica(n.View(), lane, placement.Replica{ID: c.id, Role: placement.RoleVoter})
	}
	n.recordOpenResult(lane, c.id, err)
	if err != nil {
		return 0, fmt.Errorf("salvage the catalog replica: %w", err)
	}
	n.followCatalog()
	return n.Catalog.Revision(), nil
}
