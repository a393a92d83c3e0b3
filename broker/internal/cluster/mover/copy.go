package mover

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/history"
	"felix/broker/internal/shard/lane"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// ErrCannotCopy is wrapped by the errors of a Copy that would recur in a retry.
var ErrCannotCopy = errors.New("cannot copy the shard")

// copyWriteBytes is the amount of data at which a Copy writes the batches that it has fetched.
const copyWriteBytes = 512 << 10

// A Copy copies a durable shard into another lane, on the leader of that lane. The copied batches are ordinary
// writes of that lane, so the copy is replicated, and any later leader can continue it. A Copy is not safe
// for concurrent use, and its methods must not be called on an event loop.
type Copy struct {
	source     *shard.Shard
	target     *shard.Lane
	generation uint32
	targetID   uint64 // storage ID of the copy

	// call sends a request to the source, and hasEnded reports whether the copy must no longer be written.
	call     func(ctx context.Context, step string, ranges []wal.MissingRange) ([]byte, error)
	hasEnded func() bool

	term wal.Term // the term of target in which copied was read
	// copied describes the copy as it will be once pending is written, by storage ID. It is nil after an error.
	copied       map[uint64]*wal.SnapshotShard
	pending      []copiedBatch
	pendingBytes int
	lastGap      wal.MissingRange // the records that the source last failed to return
}

// A copiedBatch is a batch to append or, if isStart is set, the first offset of its shard in Base.
type copiedBatch struct {
	wal.Batch
	isStart bool
}

// NewCopy returns the Copy for the move of source with the given generation.
func NewCopy(source *shard.Shard, target *shard.Lane, generation uint32) *Copy {
	id := model.StorageID(source.Stream().ID, source.Index(), generation)
	c := &Copy{source: source, target: target, generation: generation, targetID: id}
	c.call = c.callSourceLeader
	c.hasEnded = func() bool { return source.Move.HasEnded(generation) }
	return c
}

// IsComplete reports whether the source is fenced and the target has committed all of its data. It returns
// ErrNotLeader if this broker does not lead the target.
func (c *Copy) IsComplete(ctx context.Context) (bool, error) {
	if c.copied == nil {
		if err := c.readTarget(ctx); err != nil {
			return false, err
		}
	}
	return IsCompleteCopy(*c.copied[c.targetID]), nil
}

// readTarget finds out how far earlier attempts and earlier leaders have got.
func (c *Copy) readTarget(ctx context.Context) error {
	term := make(chan wal.Term, 1)
	awaitEarlierWrites := func(*core.Loop, *lane.Write) error {
		term <- c.target.Term()
		return nil
	}
	if err := c.target.WriteOffCore(ctx, awaitEarlierWrites, nil); err != nil {
		return err
	}
	if err := c.target.AwaitAppliedOffCore(ctx); err != nil {
		return err
	}
	c.term = <-term
	c.copied = make(map[uint64]*wal.SnapshotShard)
	for _, id := range model.LogIDs(c.targetID) {
		log, _ := c.target.Log().ShardSnapshotOffCore(id)
		log.ID = id
		c.copied[id] = &log
	}
	return nil
}

// CatchUp copies the data that the source has now, and returns its size in bytes. It calls pace with the
// size of each piece, and stops if pace returns an error. After any error the Copy can be used again.
func (c *Copy) CatchUp(ctx context.Context, pace func(bytes int) error) (bytes int64, err error) {
	err = c.copyRound(ctx, stepDescribe, func(n int) error {
		bytes += int64(n)
		return pace(n)
	})
	return bytes, err
}

// Finish fences the source and copies the remaining data. The shard then serves nothing until the catalog
// switches it or rolls the move back. After an error the source may be fenced too.
func (c *Copy) Finish(ctx context.Context) error {
	return c.copyRound(ctx, stepFence, func(int) error { return nil })
}

func (c *Copy) copyRound(ctx context.Context, step string, pace func(bytes int) error) (err error) {
	defer func() {
		if err != nil {
			c.copied, c.pending, c.pendingBytes = nil, nil, 0
		}
	}()
	// A complete copy must never be written again, because it may already be serving.
	if isComplete, err := c.IsComplete(ctx); isComplete || err != nil {
		return err
	}
	encoded, err := c.call(ctx, step, nil)
	if err != nil {
		return err
	}
	source, err := wal.ParseSnapshot(encoded)
	if err != nil {
		return err
	}
	isFinal := step == stepFence
	if err := c.copyHistory(ctx, source.Shards, pace); err != nil {
		return err
	}
	for _, log := range source.Shards {
		if err := c.copyRecords(ctx, log, pace); err != nil {
			return err
		}
		if err := c.copySlots(ctx, log, isFinal, pace); err != nil {
			return err
		}
	}
	if isFinal {
		c.add(&wal.Batch{Kind: wal.KindSnapshotSlot, Shard: c.source.ID(), Slot: model.SlotCopyComplete})
	}
	return c.write(ctx)
}

// copyHistory copies the records that were compacted by key, in the order in which the cleaner commits them. A copy that
// a recovery cuts off then never has a live log without its history, or a directory without its chunks.
// Of a tiered history it copies only the slots.
func (c *Copy) copyHistory(ctx context.Context, logs []wal.SnapshotShard, pace func(int) error) error {
	var live wal.SnapshotShard
	for _, log := range logs {
		switch log.ID & model.LogIDBits {
		case 0:
			live = log
		case model.CleanedLogIDBit:
			if err := c.copyRecords(ctx, log, pace); err != nil {
				return err
			}
		}
	}
	directorySlot := history.BoundsOf(live).DirectorySlot()
	for _, number := range []uint8{model.SlotHistoryStart, directorySlot, model.SlotHistoryEnd} {
		i := slices.IndexFunc(live.Slots, func(slot wal.SnapshotSlot) bool { return slot.Slot == number })
		if i < 0 || slices.Contains(c.copyOf(live.ID).Slots, live.Slots[i]) {
			continue
		}
		slot := live.Slots[i]
		wanted := wal.SnapshotShard{ID: live.ID, Slots: []wal.SnapshotSlot{slot}}
		if history.IsBoundSlot(slot) {
			for range history.BoundWrites {
				c.add(&wal.Batch{Kind: wal.KindSnapshotSlot, Shard: live.ID, Slot: number, Base: slot.Offset})
			}
		} else if err := c.copySlots(ctx, wanted, false, pace); err != nil {
			return err
		}
		if !slices.Contains(c.copyOf(live.ID).Slots, slot) {
			return c.gapError(wal.MissingRange{Shard: live.ID, From: slot.Offset, Slot: number})
		}
	}
	return nil
}

func (c *Copy) callSourceLeader(ctx context.Context, step string, ranges []wal.MissingRange) ([]byte, error) {
	return stepCall.Call(ctx, c.source.Target(), sourceRequest{
		Step: step, SourceID: c.source.ID(), Generation: c.generation,
		CopiedBytes: storedBytes(c.target.Log(), c.targetID), Ranges: ranges,
	})
}

// fetch returns validated batches for some of the ranges. It first writes the pending batches if they
// are large enough.
func (c *Copy) fetch(ctx context.Context, ranges []wal.MissingRange, pace func(int) error) ([]byte, error) {
	if c.pendingBytes >= copyWriteBytes {
		if err := c.write(ctx); err != nil {
			return nil, err
		}
	}
	data, err := c.call(ctx, stepFetch, ranges)
	if err != nil {
		return nil, err
	}
	if err := wal.CheckBatches(data); err != nil {
		return nil, err
	}
	return data, pace(len(data))
}

// copyOf returns the state of the copy of one of the source's logs.
func (c *Copy) copyOf(sourceID uint64) *wal.SnapshotShard {
	return c.copied[c.targetID|sourceID&model.LogIDBits]
}

func (c *Copy) copyRecords(ctx context.Context, source wal.SnapshotShard, pace func(int) error) error {
	copied := c.copyOf(source.ID)
	// The start of an empty log takes effect before its commit, so only this replica may know it.
	if source.Start > copied.Start || source.Start > 0 && copied.Start == copied.End {
		c.pending = append(c.pending, copiedBatch{wal.Batch{Shard: copied.ID, Base: source.Start}, true})
		copied.Start = source.Start
		copied.End = max(copied.End, source.Start)
	}
	if copied.End > source.End {
		return fmt.Errorf("its copy ends at offset %d, but the source's leader reports only %d", copied.End, source.End)
	}
	for copied.End < source.End {
		wanted := wal.MissingRange{Shard: source.ID, From: copied.End, To: source.End}
		data, err := c.fetch(ctx, []wal.MissingRange{wanted}, pace)
		if err != nil {
			return err
		}
		for b := range wal.Batches(data) {
			if b.Kind == wal.KindRecords && b.Shard == source.ID && b.Base == copied.End && b.Count > 0 {
				c.add(b)
			}
		}
		if copied.End == wanted.From {
			return c.gapError(wanted)
		}
	}
	return nil
}

// gapError returns the error for records that the source has listed but not returned. Retention may have
// deleted them, which the next round shows. If they are missing again, they are unreadable.
func (c *Copy) gapError(gap wal.MissingRange) error {
	gap.To = 0
	err := fmt.Errorf("offset %d is unreadable in lane %d", gap.From, c.source.Lane().ID())
	if gap.Shard&model.CleanedLogIDBit != 0 || gap.Slot == model.SlotHistoryDirectory {
		err = fmt.Errorf("compacted records are unreadable in lane %d", c.source.Lane().ID())
	}
	if gap.Slot == model.SlotTierDirectory {
		err = fmt.Errorf("the directory of the tiered records is unreadable in lane %d", c.source.Lane().ID())
	}
	if gap == c.lastGap {
		return fmt.Errorf("%w: %w; see `felix doctor` for the corruption and its remedy", ErrCannotCopy, err)
	}
	c.lastGap = gap
	return err
}

// copySlots copies the checkpoint partitions that have changed. The other slots are small and can change
// without a new offset, so the final round copies them all.
func (c *Copy) copySlots(ctx context.Context, source wal.SnapshotShard, isFinal bool, pace func(int) error) error {
	var wanted []wal.MissingRange
	for _, slot := range source.Slots {
		isWanted := isFinal && slot.Slot != model.SlotFence && slot.Slot != model.SlotCopyComplete
		if slot.Slot >= model.SlotFirstPartition {
			isWanted = !slices.Contains(c.copyOf(source.ID).Slots, slot)
		}
		if !isFinal && slot.Slot == replaySlot && c.holdsRecords(source.ID) {
			continue // it would not cover the records of the next round
		}
		if isWanted {
			wanted = append(wanted, wal.MissingRange{Shard: source.ID, From: slot.Offset, Slot: slot.Slot})
		}
	}
	for len(wanted) > 0 {
		data, err := c.fetch(ctx, wanted, pace)
		if err != nil {
			return err
		}
		before := len(wanted)
		for b := range wal.Batches(data) {
			i := slices.Index(wanted, wal.MissingRange{Shard: b.Shard, From: b.Base, Slot: b.Slot})
			if i >= 0 && b.Kind == wal.KindSnapshotSlot && b.Count == 0 {
				c.add(b)
				wanted = slices.Delete(wanted, i, i+1)
			}
		}
		if len(wanted) == before {
			break // the source has replaced the remaining slots, or cannot read them
		}
	}
	if isFinal && len(wanted) > 0 {
		return fmt.Errorf("snapshot slot %d is unreadable in lane %d; see `felix doctor`",
			wanted[0].Slot, c.source.Lane().ID())
	}
	return nil
}

// replaySlot holds the replay offset of a shard's transactions. Until the final round, a copy has an offset beyond its
// end there. If a recovery cuts the copy off, it therefore replays all records that its snapshot does not cover.
const replaySlot = model.SlotTransactions + 1

// holdsRecords reports whether one of the source's logs is the live log of a stream.
func (c *Copy) holdsRecords(sourceID uint64) bool {
	return sourceID&model.LogIDBits == 0 && c.source.Stream().Config.Kind != model.KindCache
}

// add queues a batch of the source for the copy.
func (c *Copy) add(b *wal.Batch) {
	copied := c.copyOf(b.Shard)
	if b.IsTransactional {
		if _, exists := model.FindSlot(*copied, replaySlot); !exists {
			c.add(&wal.Batch{Kind: wal.KindSnapshotSlot, Shard: b.Shard, Slot: replaySlot, Base: math.MaxInt64})
		}
	}
	c.pending = append(c.pending, copiedBatch{Batch: *b})
	c.pending[len(c.pending)-1].Shard = copied.ID
	c.pendingBytes += len(b.Records) + len(b.Extensions) + lane.BatchOverheadBytes
	if b.Kind == wal.KindRecords {
		copied.End = b.End()
		return
	}
	copied.Slots = slices.DeleteFunc(copied.Slots, func(s wal.SnapshotSlot) bool { return s.Slot == b.Slot })
	copied.Slots = append(copied.Slots, wal.SnapshotSlot{Slot: b.Slot, Offset: b.Base})
}

// write appends the pending batches to the target and waits for their commit.
func (c *Copy) write(ctx context.Context) error {
	batches, term := c.pending, c.term
	c.pending, c.pendingBytes = nil, 0
	err := c.target.WriteOffCore(ctx, func(_ *core.Loop, w *lane.Write) error {
		if c.target.Term() != term {
			return model.ErrNotLeader
		}
		if c.hasEnded() {
			return model.ErrMoveEnded // the copy may already have been deleted
		}
		for ; len(batches) > 0; batches = batches[1:] {
			if err := batches[0].appendTo(c.target.Lane, w); err != nil {
				return err
			}
		}
		return nil
	}, nil)
	if errors.Is(err, wal.ErrDiskFull) {
		return fmt.Errorf("%w: the disk of lane %d is full; free space or choose another lane",
			ErrCannotCopy, c.target.ID())
	}
	return err
}

func (b *copiedBatch) appendTo(target *lane.Lane, w *lane.Write) error {
	if b.isStart {
		return w.SetStart(b.Shard, b.Base)
	}
	if end, _ := target.Log().End(b.Shard); b.Kind == wal.KindRecords && b.Base != end {
		return fmt.Errorf("its copy ends at offset %d instead of %d", end, b.Base)
	}
	if err := w.Append(&b.Batch); err != nil {
		return err
	}
	target.AppendedBytes += uint64(len(b.Records)) + lane.BatchOverheadBytes
	return nil
}

// CompleteCopy appends the rest of an earlier copy to a shard that Host.PendingCopiesOffCore has returned as
// incomplete, and lets the shard serve. logs describes the earlier copy, and is empty if none has survived. fetch
// reads it like wal.Lane.FetchOffCore. Both use the storage IDs of s. The call blocks until the data is
// committed, and may be repeated after an error.
func CompleteCopy(
	ctx context.Context, s *shard.Shard, logs []wal.SnapshotShard, fetch func([]wal.MissingRange) ([]byte, error),
) error {
	if len(logs) == 0 {
		stored, _ := s.Lane().Log().ShardSnapshotOffCore(s.ID())
		first := max(s.Stream().FirstOffset(), RecoveredStart(history.BoundsOf(stored), stored.End))
		logs = []wal.SnapshotShard{{ID: s.ID(), Start: max(stored.Start, first), End: max(stored.End, first)}}
	}
	c := NewCopy(s, s.Lane(), s.Placement().Generation)
	c.hasEnded = func() bool { return s.Stream().Deleted() || s.Current() != s }
	c.call = func(_ context.Context, step string, ranges []wal.MissingRange) ([]byte, error) {
		if step == stepFetch {
			return fetch(ranges)
		}
		return (&wal.Snapshot{Shards: logs}).Append(nil), nil
	}
	if err := c.Finish(ctx); err != nil {
		return err
	}
	return s.Move.LoadCopyOffCore()
}

// RecoveredStart returns where the live log of a recovered copy starts, if its records are intact up to intactEnd. A tiered
// shard keeps its local copies if it can, because the state of producers and the message IDs are restored from them.
// Before the skipped records are deleted, package cluster verifies their objects or sets them aside.
func RecoveredStart(bounds history.Bounds, intactEnd record.Offset) record.Offset {
	if bounds.IsTiered && intactEnd >= bounds.End {
		return bounds.LiveStart
	}
	return bounds.End
}

// IsCompleteCopy reports whether a log has reached the last batch that its move has copied. A replica may still
// have to fetch earlier batches.
func IsCompleteCopy(log wal.SnapshotShard) bool {
	_, isComplete := model.FindSlot(log, model.SlotCopyComplete)
	return isComplete
}
