package restore

import (
	"context"
	"errors"
	"fmt"
	"time"

	"felix/broker/internal/base/model"
	"felix/core/pace"
	"felix/wal"
	"felix/wal/record"
)

// markRollbacks adds the restore to the model.Rollbacks of each stream's shard in a restored lane, so that a broker can
// tell the restored records from later records. Repeating it has no effect.
func (b *Backup) markRollbacks(ctx context.Context, laneID uint64, dir string, now func() time.Time) error {
	log, _, err := wal.Open(dir, (&Lane{ID: laneID}).options(now))
	if err != nil {
		return err
	}
	for stream, index := range b.State.ShardsIn(laneID) {
		last, isStream := b.original.StreamIncarnation(stream)
		if !isStream {
			continue
		}
		id := model.StorageID(stream, index, b.State.PlacementOf(stream, index).Generation)
		err := markRollback(log, id, b.State.FirstOffset(stream), last)
		for errors.Is(err, wal.ErrBusy) && pace.Sleep(ctx, time.Millisecond) {
			log.Commit()
			log.Drain(ignoredCompletions{})
			err = markRollback(log, id, b.State.FirstOffset(stream), last)
		}
		if err != nil {
			return errors.Join(fmt.Errorf("mark the end of shard %d: %w", id, err), ctx.Err(), log.Close())
		}
	}
	return log.Close()
}

// markRollback marks the end of the log with the given ID, whose stream began at the offset first.
func markRollback(log *wal.Lane, id uint64, first record.Offset, last record.Incarnation) error {
	value, version, _, err := log.ReadSnapshotSlotOffCore(id, model.SlotRollbacks)
	if err != nil {
		return err
	}
	list, err := model.DecodeRollbacks(value)
	if err != nil || len(list.Since(last)) > 0 {
		return err
	}
	end, _ := log.End(id)
	if end < first { // The shard has never been written.
		end = first
		if err := log.SetStart(id, first, wal.None, 0); err != nil {
			return err
		}
	}
	_, err = log.Append(&wal.Batch{
		Kind: wal.KindSnapshotSlot, Shard: id, Slot: model.SlotRollbacks, Base: version + 1,
		Records: list.With(model.Rollback{Last: last, End: end}).Encode(),
	}, wal.None, 0)
	return err
}

// ignoredCompletions is a wal.CompletionSink for writes whose errors wal.Lane.Close reports.
type ignoredCompletions struct{}

func (ignoredCompletions) OnDurable(uint64, record.Offset, uint64, error) {}
