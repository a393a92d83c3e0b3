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

// newsWait is how long a request waits for an entry of the catalog that another node has seen.
const newsWait = time.Second

// A jump is a catalog entry written by a forced recovery. It is in no raft log.
type jump struct {
	after uint64
	entry []byte
}

// newest returns the node whose catalog has come furthest; this one unless another is ahead.
func (n *Node) newest(v *placement.View) NodeID {
	best, revision := n.Self, v.Revision-1
	for _, id := range slices.Sorted(maps.Keys(v.Said)) {
		if v.Said[id].Revision > revision {
			best, revision = id, v.Said[id].Revision
		}
	}
	return best
}

// follow applies the entries of the catalog that there are.
func (n *Node) follow() {
	for n.ctx.Err() == nil {
		revision, v := n.Catalog.Revision(), n.View()
		entries := n.entriesAfter(revision)
		for _, id := range slices.Sorted(maps.Keys(v.Said)) {
			if len(entries) == 0 && id != n.Self && v.Said[id].Revision > revision {
				entries, _ = n.call(n.ctx, id, request{After: &revision}, nil) // the next news or connection tries again
			}
		}
		if len(entries) == 0 || n.applyAll(entries) != nil || n.Catalog.Revision() == revision {
			return
		}
	}
}

// applyAll applies entries, which are in the form of records.
func (n *Node) applyAll(entries []byte) (err error) {
	n.applying <- struct{}{}
	defer func() { <-n.applying }()
	for entry := range record.All(entries) {
		before := n.Catalog.Revision()
		if err = n.Catalog.Apply(entry); err != nil {
			break
		}
		if n.Catalog.Revision() > before+1 {
			n.jump.Store(&jump{before, entry})
		}
	}
	n.Trouble(health.DiskDamaged, "the catalog", err)
	n.wakeAll()
	return err
}

// entriesAfter returns those that this node has behind a revision, as records: up to 64.
func (n *Node) entriesAfter(revision uint64) (entries []byte) {
	if j := n.jump.Load(); j != nil && j.after == revision {
		return record.Append(nil, j.entry)
	}
	r := n.logOf(replicate.CatalogLane).NewReaderOffCore(0, record.Offset(revision+1))
	defer r.Close()
	batches, _ := r.Read(wal.ReadLimits{Records: 64}) // another node may have what this one has not
	for i := range batches {
		entries = append(entries, batches[i].Records...)
	}
	return entries
}

// awaitNews waits a moment for news of the catalog, and reports whether they have come. When they have not, nobody
// waits for as long again: the frames of a node are read one after the other.
func (n *Node) awaitNews(wait func(context.Context) bool) bool {
	if n.Elapsed() < time.Duration(n.impatient.Load()) {
		return false
	}
	ctx, cancel := context.WithTimeout(n.ctx, newsWait)
	defer cancel()
	come := wait(ctx)
	if !come {
		n.impatient.Store(int64(n.Elapsed() + newsWait))
	}
	return come
}

// salvage applies the entries in the local catalog copy that are not known to be committed, since the lost quorum may
// have acknowledged them. It returns the resulting revision. The copy then takes no further part in raft.
func (n *Node) salvage(context.Context) (uint64, error) {
	n.files <- struct{}{}
	defer func() { <-n.files }()
	lane := n.Catalog.Layout().Lane(replicate.CatalogLane)
	c, _ := n.held(lane.ID)
	if !c.open {
		return n.Catalog.Revision(), nil
	}
	if err := n.close(lane); err != nil {
		return 0, err
	}
	log, found, err := n.openLog(lane)
	if err != nil {
		return 0, err
	}
	// Its log can be read, and nobody is a member with it.
	nobody := replicate.Members{Voters: []uint64{c.id + 1<<62}}
	err = errors.Join(log.Store(&wal.Write{ReplicaID: c.id, Term: found.Term + 1, Members: nobody.Encode()}), log.Close())
	if err == nil {
		err = n.open(n.View(), lane, placement.Copy{ID: c.id, Role: placement.Voter})
	}
	if n.settle(lane, c.id, err); err != nil {
		return 0, fmt.Errorf("its copy of the catalog: %w", err)
	}
	n.follow()
	return n.Catalog.Revision(), nil
}
