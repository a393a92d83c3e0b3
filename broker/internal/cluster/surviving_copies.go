package cluster

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster/mover"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/history"
	"felix/broker/internal/shard/route"
	"felix/core/pace"
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/record"
)

// This file finds the copies of a shard that have survived a loss, including the source copies of its moves.
// It chooses the copy that restores a shard, and predicts the result for the preview of a recovery.

// A listRequest asks a node for its copies of some shards, in all lanes.
type listRequest struct {
	Shards []uint64 `json:"shards"` // storage IDs of generation 0
	// Revision, unless it is 0, is a catalog revision whose replicas the node must have opened.
	Revision uint64 `json:"revision,omitempty"`
}

// A storedCopy is one generation of a shard on one replica.
type storedCopy struct {
	Lane     uint64             `json:"lane"`
	ID       uint64             `json:"id"`       // storage ID
	Snapshot []byte             `json:"snapshot"` // the shard's logs, as an encoded wal.Snapshot
	Missing  []wal.MissingRange `json:"missing,omitempty"`

	// findCopies sets the remaining fields.
	node                        NodeID
	records, cleaned, changelog wal.SnapshotShard

	losesHistory bool // set by chooseSource if the shard would lose the records that were compacted by key
}

// originalID returns the storage ID that a shard had before its first move. Later generations have higher IDs.
func originalID(id uint64) uint64 {
	stream, index, _ := model.ParseStorageID(id)
	return model.StorageID(stream, index, 0)
}

// A copyFinder lists and reads the copies of shards on all reachable nodes.
type copyFinder struct {
	environment
	endpoint *route.Endpoint
	table    *replicaTable
}

// listCopies responds to a listRequest.
func (f *copyFinder) listCopies(ctx context.Context, r *listRequest) (copies []storedCopy, err error) {
	if err := f.Catalog.WaitForRevision(ctx, r.Revision); err != nil {
		return nil, fmt.Errorf("wait for catalog revision %d: %w", r.Revision, err)
	}
	slices.Sort(r.Shards)
	for _, lane := range f.Catalog.Layout().DataLanes() {
		for r.Revision != 0 && f.isAboutToOpen(&lane) {
			if !pace.Sleep(ctx, 10*time.Millisecond) {
				return nil, fmt.Errorf("wait until the replica of %s is open: %w", lane.Name(), ctx.Err())
			}
		}
		log := laneLog(f.Catalog, lane.ID)
		if err := awaitApplied(ctx, log); err != nil {
			return nil, err
		}
		logs := map[uint64][]wal.SnapshotShard{}
		for _, stored := range log.SnapshotOffCore().Shards {
			if _, isWanted := slices.BinarySearch(r.Shards, originalID(stored.ID)); isWanted {
				id := stored.ID &^ model.LogIDBits
				logs[id] = append(logs[id], stored)
			}
		}
		missing := groupByShard(log.MissingRangesOffCore())
		for _, id := range slices.Sorted(maps.Keys(logs)) {
			snapshot := wal.Snapshot{Shards: logs[id]}
			copies = append(copies, storedCopy{Lane: lane.ID, ID: id, Snapshot: snapshot.Append(nil), Missing: missing[id]})
		}
	}
	return copies, nil
}

// isAboutToOpen reports whether syncReplicas has yet to try to open or reopen the local replica of a lane.
func (f *copyFinder) isAboutToOpen(lane *placement.Lane) bool {
	want := lane.ReplicaOn(f.Self)
	c, _ := f.table.lookup(lane.ID)
	return want != nil && want.Role == placement.RoleVoter && (c.id != want.ID || c.bootstrapRevision < lane.BootstrapRevision)
}

// groupByShard groups ranges by storage ID. All logs of a shard form one group.
func groupByShard(ranges []wal.MissingRange) map[uint64][]wal.MissingRange {
	groups := map[uint64][]wal.MissingRange{}
	for _, r := range ranges {
		id := r.Shard &^ model.LogIDBits
		groups[id] = append(groups[id], r)
	}
	return groups
}

// findCopies asks all reachable nodes for their copies of some shards, and returns them by originalID.
// See listRequest for revision.
func (f *copyFinder) findCopies(ctx context.Context, ids []uint64, revision uint64) (map[uint64][]storedCopy, error) {
	nodes := slices.Sorted(maps.Keys(f.view().NodeStatuses))
	found := map[uint64][]storedCopy{}
	for chunk := range slices.Chunk(ids, maxShardsPerRPC) {
		request := listRequest{Revision: revision}
		for _, id := range chunk {
			request.Shards = append(request.Shards, originalID(id))
		}
		for _, node := range nodes {
			copies, err := listMethod.CallNode(ctx, f.endpoint, node, request)
			if err != nil {
				return nil, fmt.Errorf("list the copies of shards: %w", err)
			}
			for _, c := range copies {
				c.node = node
				if err := c.parseSnapshot(); err != nil {
					return nil, err
				}
				found[originalID(c.ID)] = append(found[originalID(c.ID)], c)
			}
		}
	}
	return found, nil
}

func (c *storedCopy) parseSnapshot() error {
	snapshot, err := wal.ParseSnapshot(c.Snapshot)
	if err != nil {
		return fmt.Errorf("parse the copy of a shard in lane %d: %w", c.Lane, err)
	}
	for _, log := range snapshot.Shards {
		switch log.ID {
		case c.ID:
			c.records = log
		case c.ID | model.CleanedLogIDBit:
			c.cleaned = log
		default:
			c.changelog = log
		}
	}
	return nil
}

// intactEnd returns the first offset at or after from whose record the copy does not have.
func (c *storedCopy) intactEnd(from record.Offset) record.Offset {
	if from < c.records.Start {
		return from
	}
	end := c.records.End
	for _, r := range c.Missing {
		if r.Shard == c.ID && r.Slot == 0 && r.To > from {
			end = min(end, r.From)
		}
	}
	return max(end, from)
}

// hasSlot reports whether the copy has the given version of one of the shard's snapshot slots.
func (c *storedCopy) hasSlot(slot wal.SnapshotSlot) bool {
	return slices.Contains(c.records.Slots, slot) &&
		!slices.Contains(c.Missing, wal.MissingRange{Shard: c.ID, From: slot.Offset, Slot: slot.Slot})
}

// currentCopy returns a node's copy of the current generation of s. It is empty if the node has none.
func currentCopy(s *shard.Shard, copies []storedCopy, node NodeID) storedCopy {
	for _, c := range copies {
		if c.ID == s.ID() && c.node == node {
			return c
		}
	}
	return storedCopy{}
}

// chooseSource returns the earlier copy that extends an incomplete copy of s the furthest, reduced to its usable
// part. The result has ID 0 if there is none.
func chooseSource(s *shard.Shard, incomplete storedCopy, copies []storedCopy) (best storedCopy) {
	for _, c := range copies {
		// A changelog is usable only together with its whole checkpoint, and with the records that it refers to.
		if c.ID >= s.ID() || len(c.Missing) > 0 && s.Stream().Config.Kind == model.KindCache {
			continue
		}
		if len(c.Missing) > 0 || c.changelog.End < incomplete.changelog.End {
			c.changelog = wal.SnapshotShard{}
		}
		c.fitHistory(incomplete)
		if len(c.Missing) > 0 {
			c.records.End = c.intactEnd(max(c.records.Start, incomplete.records.End))
			c.records.Slots = slices.DeleteFunc(slices.Clone(c.records.Slots), func(slot wal.SnapshotSlot) bool {
				if slot.Slot == model.SlotTransactions+1 {
					return true // this replay offset is valid only with its own snapshot
				}
				return !history.IsSlot(slot) && (slot.Offset > c.records.End || !c.hasSlot(slot))
			})
		}
		isBetter := c.records.End > best.records.End || c.records.End == best.records.End && c.changelog.End >= best.changelog.End
		if best.ID != 0 && c.losesHistory != best.losesHistory {
			isBetter = best.losesHistory // the history holds keys of any age
		}
		if isBetter && c.records.End >= incomplete.end() {
			best = c
		}
	}
	return best
}

// fetchFromCopy reads ranges of the shard with the given storage ID from an earlier copy, like wal.Lane.FetchOffCore.
func (f *copyFinder) fetchFromCopy(c storedCopy, id uint64, ranges []wal.MissingRange) ([]byte, error) {
	ranges = slices.Clone(ranges[:min(len(ranges), MaxRangesPerFetch)])
	for i := range ranges {
		ranges[i].Shard = c.ID | ranges[i].Shard&model.LogIDBits
	}
	fetched, err := fetchMethod.CallNode(f.ctx, f.endpoint, c.node, fetchRequest{Lane: c.Lane, Ranges: ranges})
	chunk := fetched.Payload
	if len(chunk) == 0 {
		return nil, err
	}
	if err := wal.CheckBatches(chunk); err != nil {
		return nil, err
	}
	var batches []wal.Batch
	for b := range wal.Batches(chunk) {
		b.Shard = id | b.Shard&model.LogIDBits
		batches = append(batches, *b)
	}
	return wal.EntryData(batches...), nil
}

// A RecoveryPreview maps the storage ID of each durable shard of the recovered lanes to the offset below which the
// survivors have every retained record. It lists the changelog of a stream, with offset 0, only if it has a gap.
type RecoveryPreview map[uint64]record.Offset

// LosesGroupState reports whether the consumer groups of a shard may lose more than their latest changes.
func (p RecoveryPreview) LosesGroupState(id uint64) bool {
	_, hasGap := p[id|model.ChangelogIDBit]
	return hasGap
}

// IntactOffsets predicts the result of a step that Recover has planned. It omits the
// shards of a lane that restarts empty. It fails if a survivor does not respond.
func (n *Node) IntactOffsets(ctx context.Context, step *placement.Step) (RecoveryPreview, error) {
	var shards []*shard.Shard
	chosenNodes := map[uint64]NodeID{}
	for _, lane := range step.Lanes {
		if !lane.BootstrapEmpty {
			chosenNodes[lane.ID] = lane.PreferredLeader
			shards = append(shards, n.Catalog.Lanes.ShardsIn(lane.ID)...)
		}
	}
	found, err := n.copies.findCopies(ctx, storageIDs(shards), 0)
	if err != nil {
		return nil, fmt.Errorf("%w: %w; try again, or stop that node and also name it as lost", placement.ErrRejected, err)
	}
	offsets := RecoveryPreview{}
	for _, s := range shards {
		offsets.addShard(s, found[originalID(s.ID())], chosenNodes[s.LaneID()])
	}
	return offsets, nil
}

// addShard adds the prediction for a shard whose lane continues from the replica on node.
func (p RecoveryPreview) addShard(s *shard.Shard, copies []storedCopy, node NodeID) {
	copies = slices.DeleteFunc(copies, func(c storedCopy) bool { return c.ID > s.ID() })
	current := currentCopy(s, copies, node)
	isCutOff := s.ID() != originalID(s.ID()) && !mover.IsCompleteCopy(current.records)
	source := chooseSource(s, current, copies)
	// A move copies a checkpoint after the records, so only an intact source is certain to have it.
	losesCheckpoint := isCutOff && (source.ID == 0 || len(source.Missing) > 0)

	end, hasSlots := survivingPart(current.records, copies)
	if isCutOff && end == current.records.End {
		end = max(current.end(), source.records.End)
	}
	if isCutOff && source.losesHistory || !current.historySurvives(copies...) {
		end = 0 // the history holds keys of any age
	}
	p[s.ID()] = end
	if s.Stream().Config.Kind == model.KindCache {
		if losesCheckpoint || !hasSlots {
			p[s.ID()] = 0 // the checkpoint holds keys of any age
		}
		return
	}

	var changelogs []storedCopy
	for _, c := range copies {
		changelogs = append(changelogs, storedCopy{ID: c.ID | model.ChangelogIDBit, Missing: c.Missing, records: c.changelog})
	}
	end, hasSlots = survivingPart(current.changelog, changelogs)
	if losesCheckpoint || !hasSlots || end < current.changelog.End {
		p[s.ID()|model.ChangelogIDBit] = 0
	}
}

// survivingPart returns the offset below which the copies together have all records of log, and whether they have all
// its snapshot slots.
func survivingPart(log wal.SnapshotShard, copies []storedCopy) (end record.Offset, hasSlots bool) {
	hasSlots = true
	for _, slot := range log.Slots {
		survives := slices.ContainsFunc(copies, func(c storedCopy) bool { return c.hasSlot(slot) })
		if !survives && slot.Slot != model.SlotCopyComplete {
			hasSlots = false
		}
	}
	for at := log.Start; at < log.End; {
		before := at
		for _, c := range copies {
			at = c.intactEnd(at)
		}
		if at == before {
			return at, hasSlots
		}
	}
	return log.End, hasSlots
}
