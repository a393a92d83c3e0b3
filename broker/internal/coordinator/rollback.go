package coordinator

import (
	"context"
	"fmt"

	"felix/broker/internal/inspect"
)

// This file prevents consumers from skipping records after a stream has been rolled back.
//
// A backup copies one lane after another, so its groups can be newer than its records. The same holds after a
// lane was recovered from one replica. In both cases the stream gets a new incarnation, and assigns the offsets of
// the missing records again. A group that had committed such an offset would skip the new records below it.
//
// A consumer can only have read records that were appended before its commit. An offset from an earlier
// incarnation is therefore limited to the first record that was appended after the commit. That result does not
// change when further records arrive, so it is not stored. Clock skew can only cause records to be read again.
//
// An offset of a transaction has the time and the incarnation of its write, not those of its marker. A restored offset that
// is still pending is discarded by the marker that aborts its transaction.

// An earlierCommit is an offset that was committed in an earlier incarnation of its stream.
type earlierCommit struct {
	*PartitionOffset
	commitMillis int64 // Unix time
}

// findEarlierCommits selects from the result of g.offsets. The result points into offsets.
func (g *group) findEarlierCommits(offsets []PartitionOffset) (earlier []earlierCommit) {
	for i := range offsets {
		o := &offsets[i]
		stored := g.topics[o.Stream.Config.Name].partitions[o.Index]
		if stored.incarnation != o.Stream.Incarnation() {
			earlier = append(earlier, earlierCommit{o, stored.commitMillis})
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
	s := shards[c.Index].Current()
	if epoch := LeaderEpoch(c.Stream); IsOtherHistory(c.LeaderEpoch, epoch) {
		c.LeaderEpoch = epoch // the lowered offset is valid in the current history
	}
	// The end is read first, so that the search covers every record below it.
	end, err := inspect.End(ctx, s)
	if err != nil {
		return fmt.Errorf("%w: %v", ErrLoading, err)
	}
	firstLater, found, err := inspect.OffsetForTime(ctx, s, (c.commitMillis+1)*1000)
	if err != nil {
		return fmt.Errorf("%w: %v", ErrLoading, err)
	}
	if found {
		end = min(end, firstLater)
	}
	c.Offset = min(c.Offset, int64(end))
	return nil
}
