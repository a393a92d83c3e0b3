package cluster

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"felix/broker/health"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/record"
)

// catalogWaitTimeout is how long a request waits for an entry of the catalog that another node has seen.
const catalogWaitTimeout = time.Second

// A recoveryEntry is a catalog entry written by a forced recovery. It is in no raft log.
type recoveryEntry struct {
	prevRevision uint64
	entry        []byte
}

// nodeWithNewestCatalog returns the node whose catalog has come furthest; this one unless another is ahead.
func (n *Node) nodeWithNewestCatalog(v *placement.View) NodeID {
	best, revision := n.Self, v.Revision-1
	for _, id := range slices.Sorted(maps.Keys(v.Statuses)) {
		if v.Statuses[id].Revision > revision {
			best, revision = id, v.Statuses[id].Revision
		}
	}
	return best
}

// followCatalog applies the entries of the catalog that there are.
func (n *Node) followCatalog() {
	for n.ctx.Err() == nil {
		revision, v := n.Catalog.Revision(), n.View()
		entries := n.catalogEntriesAfter(revision)
		for _, id := range slices.Sorted(maps.Keys(v.Statuses)) {
			if len(entries) == 0 && id != n.Self && v.Statuses[id].Revision > revision {
				entries, _ = n.call(n.ctx, id, rpcRequest{CatalogAfter: &revision}, nil) // the next news or connection tries again
			}
		}
		if len(entries) == 0 || n.applyCatalogEntries(entries) != nil || n.Catalog.Revision() == revision {
			return
		}
	}
}

// applyCatalogEntries applies entries, which are in the form of records.
func (n *Node) applyCatalogEntries(entries []byte) (err error) {
	n.applyLock <- struct{}{}
	defer func() { <-n.applyLock }()
	for entry := range record.All(entries) {
		before := n.Catalog.Revision()
		if err = n.Catalog.Apply(entry); err != nil {
			break
		}
		if n.Catalog.Revision() > before+1 {
			n.recoveryEntry.Store(&recoveryEntry{before, entry})
		}
	}
	n.SetFault(health.DiskCorrupt, "the catalog", err)
	n.wakeAll()
	return err
}

// catalogEntriesAfter returns those that this node has behind a revision, as records: up to 64.
func (n *Node) catalogEntriesAfter(revision uint64) (entries []byte) {
	if j := n.recoveryEntry.Load(); j != nil && j.prevRevision == revision {
		return record.Append(nil, j.entry)
	}
	r := n.laneLog(replicate.CatalogLane).NewReaderOffCore(0, record.Offset(revision+1))
	defer r.Close()
	batches, _ := r.Read(wal.ReadLimits{Records: 64}) // another node may have what this one has not
	for i := range batches {
		entries = append(entries, batches[i].Records...)
	}
	return entries
}

// awaitCatalog waits a moment for news of the catalog, and reports whether they have come. When they have not, nobody
// waits for as long again: the frames of a node are read one after the other.
func (n *Node) awaitCatalog(wait func(context.Context) bool) bool {
	if n.Elapsed() < time.Duration(n.noCatalogWaitUntil.Load()) {
		return false
	}
	ctx, cancel := context.WithTimeout(n.ctx, catalogWaitTimeout)
	defer cancel()
	arrived := wait(ctx)
	if !arrived {
		n.noCatalogWaitUntil.Store(int64(n.Elapsed() + catalogWaitTimeout))
	}
	return arrived
}

// salvageCatalog applies the entries in the local catalog copy that are not known to be committed, since the lost quorum may
// have acknowledged them. It returns the resulting revision. The copy then takes no further part in raft.
func (n *Node) salvageCatalog(context.Context) (uint64, error) {
	n.filesLock <- struct{}{}
	defer func() { <-n.filesLock }()
	lane := n.Catalog.Layout().Lane(replicate.CatalogLane)
	c, _ := n.replicaState(lane.ID)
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
	// Its log can be read, and nobody is a member with it.
	unreachableConfig := replicate.Members{Voters: []uint64{c.id + 1<<62}}
	err = errors.Join(log.Store(&wal.Write{ReplicaID: c.id, Term: recovered.Term + 1, Members: unreachableConfig.Encode()}), log.Close())
	if err == nil {
		err = n.openReplica(n.View(), lane, placement.Replica{ID: c.id, Role: placement.Voter})
	}
	if n.recordOpenResult(lane, c.id, err); err != nil {
		return 0, fmt.Errorf("its copy of the catalog: %w", err)
	}
	n.followCatalog()
	return n.Catalog.Revision(), nil
}
