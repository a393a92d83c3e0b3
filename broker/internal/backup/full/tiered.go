package full

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"

	"felix/broker/internal/backup"
	"felix/broker/internal/base/model"
	"felix/broker/internal/base/parallel"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/tier"
	"felix/broker/internal/shard/history"
	"felix/wal"
	"felix/wal/record"
)

// This file turns the tiered shards of a backup into shards that have never been uploaded; see "Tiered shards" in the
// package documentation.

const (
	// A download takes blocks until it has this many, or this many bytes, and requests them at the same time.
	downloadBlocks = 8
	downloadBytes  = 8 << 20
	// maxFrameBatches is the most that wal.CheckBatches accepts.
	maxFrameBatches = 4096
)

var errNoStore = errors.New("this broker has no object_store")

// tierDirectories has values of model.SlotTierDirectory, by storage ID.
type tierDirectories map[uint64][]byte

// add copies the directories among valid batches.
func (t tierDirectories) add(data []byte) {
	for b := range wal.Batches(data) {
		if b.Kind == wal.KindSnapshotSlot && b.Slot == model.SlotTierDirectory {
			t[b.Shard] = slices.Clone(b.Records)
		}
	}
}

// countRecords returns the number of records that the logs of a snapshot have uploaded. Unlike a difference of
// offsets, it omits gaps. It returns math.MaxUint64 if a directory is unreadable.
func (t tierDirectories) countRecords(snapshot *wal.Snapshot) (records uint64) {
	for _, log := range snapshot.Shards {
		if !history.BoundsOf(log).IsTiered {
			continue
		}
		d, err := tier.ParseDirectory(t[log.ID])
		if err != nil {
			return math.MaxUint64
		}
		records += uint64(d.SizeFrom(0).Records)
	}
	return records
}

// addTieredRecords extends the completed file of each lane that has tiered shards.
func (c *copier) addTieredRecords(ctx context.Context) error {
	for _, id := range slices.Sorted(maps.Keys(c.files)) {
		f := c.files[id]
		if len(f.tierDirectories) == 0 {
			continue
		}
		if err := backup.WriteFrame(c.w, backup.FrameFileResume, []byte(datadir.LaneName(id))); err != nil {
			return err
		}
		for i := range f.snapshot.Shards {
			log := &f.snapshot.Shards[i]
			if err := c.makeLocal(ctx, log, f.tierDirectories[log.ID]); err != nil {
				return fmt.Errorf(
					"back up the tiered records of %s: %w; to back up all other data, add --without-tiered",
					c.state.LogShardName(log.ID), err)
			}
		}
		if err := backup.WriteFrame(c.w, backup.FrameSnapshot, f.snapshot.Append(nil)); err != nil {
			return err
		}
	}
	return nil
}

// makeLocal sends the records of a log that only the store has, and removes all references to the store from log.
func (c *copier) makeLocal(ctx context.Context, log *wal.SnapshotShard, directory []byte) error {
	bounds := history.BoundsOf(*log)
	if !bounds.IsTiered {
		return nil
	}
	log.Start = bounds.Start
	log.Slots = slices.DeleteFunc(log.Slots, history.IsSlot)
	if bounds.Start >= bounds.LiveStart {
		return nil
	}
	if c.source.Store == nil {
		return errNoStore
	}
	d, err := tier.ParseDirectory(directory)
	if err != nil {
		return err
	}
	r := tierReader{store: c.source.Store, directory: d, lists: map[tier.Level]loadedList{}}
	for from := bounds.Start; from < bounds.LiveStart; {
		var blocks []*tier.Block
		err := retry(ctx, func() (err error) {
			blocks, err = r.download(ctx, from, bounds.LiveStart)
			return err
		})
		if err != nil {
			return err
		}
		for _, block := range blocks {
			to := min(block.To, bounds.LiveStart)
			if err := c.sendBlock(log.ID, block, from, to); err != nil {
				return err
			}
			from = to
		}
	}
	return c.dropTransactionSnapshot(log)
}

// sendBlock sends the offsets [from, to) of a block, including markers and aborted records.
func (c *copier) sendBlock(id uint64, block *tier.Block, from, to record.Offset) error {
	if block.IsLost() {
		return fmt.Errorf("the offsets %d to %d were lost before their upload, and have not been trimmed", from, to-1)
	}
	all := block.Read(nil, from, wal.ReadLimits{Bytes: math.MaxInt, Records: math.MaxInt, To: to})
	for i := range all {
		all[i].Shard = id
	}
	for batches := range slices.Chunk(all, maxFrameBatches) {
		if err := backup.WriteFrame(c.w, backup.FrameData, wal.EntryData(batches...)); err != nil {
			return err
		}
	}
	return nil
}

// dropTransactionSnapshot makes the restored shard replay its transactions from its start. The stored snapshot has
// forgotten which of the tiered records were aborted.
func (c *copier) dropTransactionSnapshot(log *wal.SnapshotShard) error {
	replayFrom := wal.SnapshotSlot{Slot: model.SlotTransactions + 1, Offset: log.Start}
	count := len(log.Slots)
	log.Slots = slices.DeleteFunc(log.Slots, func(s wal.SnapshotSlot) bool {
		return s.Slot == model.SlotTransactions || s.Slot == replayFrom.Slot
	})
	if len(log.Slots) == count {
		return nil
	}
	log.Slots = append(log.Slots, replayFrom)
	slices.SortFunc(log.Slots, func(a, b wal.SnapshotSlot) int { return cmp.Compare(a.Slot, b.Slot) })
	slot := wal.Batch{Kind: wal.KindSnapshotSlot, Shard: log.ID, Slot: replayFrom.Slot, Base: replayFrom.Offset}
	return backup.WriteFrame(c.w, backup.FrameData, wal.EntryData(slot))
}

// A tierReader reads the blocks of one shard in the order of their offsets.
type tierReader struct {
	store     objstore.Store
	directory *tier.Directory
	lists     map[tier.Level]loadedList // the last page or index of each level
}

type loadedList struct {
	node    tier.Entry
	entries []tier.Entry
}

// download returns the first blocks with the offsets [from, to). The error of an outage is temporary.
func (r *tierReader) download(ctx context.Context, from, to record.Offset) ([]*tier.Block, error) {
	classify := func(err error) error {
		if _, isRequest := errors.AsType[*tier.ObjectError](err); isRequest && !tier.IsPermanent(err) {
			return temporaryError{err}
		}
		return err
	}
	var entries []tier.Entry
	for bytes := int64(0); from < to && len(entries) < downloadBlocks && bytes < downloadBytes; {
		e, err := r.directory.FindBlock(r.loader(ctx), from)
		if err != nil {
			return nil, classify(err)
		}
		if e.To <= from {
			return nil, fmt.Errorf("%w: no block has offset %d", tier.ErrCorrupt, from)
		}
		entries = append(entries, e)
		bytes += e.Length
		from = e.To
	}
	blocks, errs := make([]*tier.Block, len(entries)), make([]error, len(entries))
	parallel.ForEach(len(entries), downloadBlocks, func(i int) {
		blocks[i], errs[i] = tier.ReadBlock(ctx, r.store, entries[i])
	})
	return blocks, classify(cmp.Or(errs...))
}

// loader returns a loader that requests each list once, as long as the offsets ascend.
func (r *tierReader) loader(ctx context.Context) tier.Loader {
	return func(node tier.Entry) ([]tier.Entry, error) {
		if last := r.lists[node.Level]; last.node == node {
			return last.entries, nil
		}
		entries, err := tier.StoreLoader(ctx, r.store)(node)
		if err == nil {
			r.lists[node.Level] = loadedList{node, entries}
		}
		return entries, err
	}
}
