package full

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"felix/broker/internal/base/model"
	"felix/wal"
)

// In this file, a cut is weaker than those of package cut. It has one snapshot of each lane, taken while commits of
// transactions are held, and so contains each transaction either completely or as undecided.
// A backup first copies the lanes independently, and then adds the data up to a cut. If it took the cut first, the data of
// the last lane would have to stay readable for hours, and every failover or move would restart the whole backup.

// errNoCut reports that the coordinators did not hold their commits during all snapshots.
var errNoCut = errors.New("the backup could not pause the commits of transactions; " +
	"check `felix cluster status` and `felix transaction list`, and try again")

// advanceToCut brings the files of all lanes up to a new cut, unless transactions have never been used. The catalog must
// have caught up after the files were written, and has done so again when the call succeeds.
func (r *backupRun) advanceToCut(ctx context.Context) error {
	if !r.source.Transactions.IsInUse() {
		return nil
	}
	r.mayResume = true
	release, err := r.source.Transactions.HoldCommits(ctx)
	if err != nil {
		return fmt.Errorf("%w: %w", errNoCut, err)
	}
	cut, err := r.captureAllLanes(ctx)
	if interruption := release(context.WithoutCancel(ctx)); interruption != nil {
		err = cmp.Or(err, fmt.Errorf("%w: %w", errNoCut, interruption))
	}
	if err != nil {
		return err
	}
	if err := r.writeCut(ctx, cut); err != nil {
		return err
	}
	return r.source.Catalog.CatchUp(ctx)
}

// writeCut writes the lanes one after another, and keeps compaction paused in the lanes that wait for their turn.
func (r *backupRun) writeCut(ctx context.Context, cut []*capturedLane) error {
	renewAt := r.source.Elapsed() + pauseRenewalInterval
	for i, c := range cut {
		fetch := c.fetch
		c.fetch = func(ranges []wal.MissingRange, pauseCompaction bool) ([]byte, error) {
			if now := r.source.Elapsed(); now >= renewAt {
				renewAt = now + pauseRenewalInterval
				for _, waiting := range cut[i+1:] {
					_ = waiting.pauseCompaction() // The lane's own write reports any data that it loses.
				}
			}
			return fetch(ranges, pauseCompaction)
		}
		if err := r.write(ctx, c); err != nil {
			return err
		}
		if err := c.checkTrims(); err != nil {
			return err
		}
	}
	return nil
}

func (c *capturedLane) pauseCompaction() error {
	if len(c.snapshot.Shards) == 0 {
		return nil // A removed lane has no fetch function.
	}
	_, err := c.fetch(nil, true)
	return err
}

// captureAllLanes runs while commits are held, so it neither sleeps nor waits for the receiver of the backup. It buffers the
// slots that have changed since the lanes were copied, whose size is limited by the state that the brokers keep in memory.
func (r *backupRun) captureAllLanes(ctx context.Context) ([]*capturedLane, error) {
	var cut []*capturedLane
	for _, id := range r.source.LaneIDs() {
		c, err := r.captureWithSlots(ctx, id)
		for attempt := 1; errors.Is(err, errDataUnavailable) && attempt < maxAttempts; attempt++ {
			c, err = r.captureWithSlots(ctx, id)
		}
		if err != nil {
			return nil, err
		}
		cut = append(cut, c)
	}
	return cut, nil
}

func (r *backupRun) captureWithSlots(ctx context.Context, id uint64) (*capturedLane, error) {
	c, err := r.capture(ctx, id, true)
	if err != nil {
		return nil, err
	}
	if err := c.pauseCompaction(); err != nil {
		return nil, err
	}
	return c, c.writeStreamSlots(ctx, c.snapshot, c.isChangelog)
}

// checkTrims returns an error if a shard with transactions was trimmed before its records were written. The restored shard
// could need those records to find its open and aborted transactions.
func (c *capturedLane) checkTrims() error {
	for _, s := range c.snapshot.Shards {
		_, hasSnapshot := model.FindSlot(s, model.SlotTransactions)
		_, hasReplayOffset := model.FindSlot(s, model.SlotTransactions+1)
		if _, wasTrimmed := c.starts[s.ID]; wasTrimmed && (hasSnapshot || hasReplayOffset) {
			return c.unavailable(s.ID)
		}
	}
	return nil
}
