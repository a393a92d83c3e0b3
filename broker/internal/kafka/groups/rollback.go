package groups

import (
	"context"
	"errors"
	"fmt"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/internal/shard/route"
	"felix/wal/record"
)

// This file prevents consumers from skipping records after a stream has been rolled back.
//
// The groups in a backup can be newer than its records. The same holds after a lane was recovered from one replica.
// In both cases the stream gets a new incarnation, and assigns the offsets of the missing records again. A group that
// had committed such an offset would skip the new records below it.
//
// Each shard stores the offset at which it has continued after a rollback; see "Rollbacks" in package derived. An
// offset from an earlier incarnation is limited to the lowest such offset since that incarnation. That result does not
// change when further records arrive, so it is not stored.
//
// An offset of a transaction has the incarnation of its write, not that of its marker. A restored offset that is still
// pending is discarded by the marker that aborts its transaction.

// An earlierCommit is an offset that was committed in an earlier incarnation of its stream.
type earlierCommit struct {
	*PartitionOffset
	stored storedOffset
}

// findEarlierCommits selects from the result of g.offsets. The result points into offsets.
func (g *group) findEarlierCommits(offsets []PartitionOffset) (earlier []earlierCommit) {
	for i := range offsets {
		o := &offsets[i]
		stored := g.topics[o.Stream.Config.Name].partitions[o.Index]
		if stored.incarnation != o.Stream.Incarnation() {
			earlier = append(earlier, earlierCommit{o, stored})
		}
	}
	return earlier
}

// limitToSurvivingRecords lowers c.Offset to the end of the records that precede the commit. It blocks on the
// partition's leader. The error wraps ErrLoading, so that the client retries.
func (c earlierCommit) limitToSurvivingRecords(ctx context.Context) error {
	shards := c.Stream.Shards()
	if int(c.Index) >= len(shards) {
		return ErrLoading // the catalog is about to add the shard
	}
	if epoch := HistoryEpoch(c.Stream); IsOtherHistory(c.LeaderEpoch, epoch) {
		c.LeaderEpoch = epoch // the lowered offset is valid in the current history
	}
	end, err := c.survivingEnd(ctx, shards[c.Index].Current())
	if err != nil {
		return fmt.Errorf("%w: %v", ErrLoading, err)
	}
	c.Offset = min(c.Offset, int64(end))
	return nil
}

// survivingEnd returns the offset below which s still has the records of the commit's incarnation.
func (c earlierCommit) survivingEnd(ctx context.Context, s *shard.Shard) (record.Offset, error) {
	history, err := inspect.Rollbacks(ctx, s)
	if errors.Is(err, route.ErrUnknownMethod) {
		return c.estimateSurvivingEnd(ctx, s)
	}
	if err != nil {
		return 0, err
	}
	rollbacks := history.Rollbacks.Since(c.stored.incarnation)
	// A recovery marks only the shards of its lanes, but a restore marks all shards.
	if len(rollbacks) == 0 && !model.LeadsTo(c.stored.incarnation, c.Stream.Incarnation()) {
		return c.estimateSurvivingEnd(ctx, s)
	}
	end := history.End
	for _, r := range rollbacks {
		end = min(end, r.End)
	}
	return end, nil
}

// estimateSurvivingEnd is for a shard that an earlier build has restored or leads, so that only times are known. It
// returns the first record that was appended after the commit. If the leader's clock was ahead of the coordinator's,
// records are read again.
func (c earlierCommit) estimateSurvivingEnd(ctx context.Context, s *shard.Shard) (record.Offset, error) {
	// The end is read first, so that the search covers every record below it.
	end, err := inspect.End(ctx, s)
	if err != nil {
		return 0, err
	}
	firstLater, found, err := inspect.OffsetForTime(ctx, s, (c.stored.commitMillis+1)*1000)
	if found {
		end = min(end, firstLater)
	}
	return end, err
}
