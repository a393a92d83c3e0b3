package cluster

import (
	"errors"
	"maps"
	"slices"
	"sync/atomic"

	"felix/broker/health"
	"felix/broker/internal/shard/route"
	"felix/core/compat"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/record"
)

// A recoveryEntry is a catalog entry written by a forced recovery. It is in no Raft log, so nodes
// pass it to each other directly.
type recoveryEntry struct {
	prevRevision uint64
	entry        []byte
}

// nodeWithNewestCatalog returns the reachable node with the highest catalog revision. A tie goes to
// the local node.
func nodeWithNewestCatalog(v *placement.View, self NodeID) NodeID {
	best, revision := self, v.NextRevision-1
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

// A catalogFollower keeps the local catalog up to date, and passes its entries on to other nodes.
type catalogFollower struct {
	environment
	endpoint *route.Endpoint
	wakeAll  func()

	applyLock     ioLock                        // serializes applying catalog entries
	recoveryEntry atomic.Pointer[recoveryEntry] // the latest, for peers that lack it
}

// followCatalog applies all available catalog entries. It reads them from the local replica of the
// catalog's lane, or fetches them from a node that is ahead.
func (f *catalogFollower) followCatalog() {
	for f.ctx.Err() == nil {
		revision, v := f.Catalog.Revision(), f.view()
		entries := f.entriesAfter(revision)
		for _, id := range slices.Sorted(maps.Keys(v.NodeStatuses)) {
			if len(entries) == 0 && id != f.Self && v.NodeStatuses[id].CatalogRevision > revision {
				// After a failure, the next heartbeat or connection triggers a retry.
				entries, _ = catalogMethod.CallNode(f.ctx, f.endpoint, id, revision)
			}
		}
		if len(entries) == 0 {
			return
		}
		if err := f.applyEntries(entries); err != nil || f.Catalog.Revision() == revision {
			return
		}
	}
}

// applyEntries applies catalog entries that are encoded as a sequence of records. It stops
// at the first error and raises it as a fault.
func (f *catalogFollower) applyEntries(entries []byte) (err error) {
	f.applyLock.lock()
	defer f.applyLock.unlock()
	for entry := range record.All(entries) {
		before := f.Catalog.Revision()
		err = f.Catalog.Apply(entry)
		if err != nil {
			break
		}
		if f.Catalog.Revision() > before+1 { // only a recovery skips revisions
			f.recoveryEntry.Store(&recoveryEntry{before, entry})
		}
	}
	code := health.DiskCorrupt
	if errors.As(err, new(*compat.IncompatibleError)) {
		code = health.PeerRejected // the peers reject this build for the same reason
	}
	f.setFault(code, "the catalog", err)
	if err == nil { // after an error the next tick retries, because an immediate retry would spin
		f.wakeAll()
	}
	return err
}

// entriesAfter returns up to 64 locally stored catalog entries that follow revision, encoded
// as records.
func (f *catalogFollower) entriesAfter(revision uint64) (entries []byte) {
	if j := f.recoveryEntry.Load(); j != nil && j.prevRevision == revision {
		return record.Append(nil, j.entry)
	}
	r := laneLog(f.Catalog, replicate.CatalogLane).NewReaderOffCore(0, record.Offset(revision+1))
	defer r.Close()
	batches, _ := r.Read(wal.ReadLimits{Records: 64}) // on error, the caller asks another node
	for i := range batches {
		entries = append(entries, batches[i].Records...)
	}
	return entries
}
