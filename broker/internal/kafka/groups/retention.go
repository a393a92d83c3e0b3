package groups

import (
	"context"
	"iter"
	"math"
	"time"

	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/wal/record"
)

// This file expires committed offsets; see "Retention" in the package documentation.

const (
	// minExpiryInterval and maxExpiryInterval limit the time between two searches for expired offsets, which is
	// otherwise an eighth of their retention.
	minExpiryInterval, maxExpiryInterval = 250 * time.Millisecond, time.Minute
	// startsWait is how long a search waits for the leaders of one topic.
	startsWait = 5 * time.Second
)

// expireOffsets deletes the old offsets whose records have been deleted. It blocks on the leaders of their topics. If a
// leader does not respond, the offsets stay until the next call.
func (c *Coordinator) expireOffsets(ctx context.Context) {
	nowMillis := c.config.Now().UnixMilli()
	starts := make(map[*shard.Stream][]record.Offset)
	c.forEachGroup(func(g *group) {
		for topic := range g.oldOffsets(nowMillis) {
			if stream := g.streamOf(topic.id); stream != nil {
				starts[stream] = nil
			}
		}
	})
	if len(starts) == 0 {
		return
	}
	for stream := range starts {
		starts[stream] = startsOf(ctx, stream)
	}
	c.forEachGroup(func(g *group) {
		g.removeExpiredOffsets(nowMillis, starts)
		if len(g.table.changes) > 0 {
			g.table.flush(g)
		}
	})
}

// removeExpiredOffsets deletes the old offsets that precede the starts of their partitions.
func (g *group) removeExpiredOffsets(nowMillis int64, starts map[*shard.Stream][]record.Offset) {
	for topic, partition := range g.oldOffsets(nowMillis) {
		stream := g.streamOf(topic.id)
		if int(partition) >= len(starts[stream]) {
			continue
		}
		offset := topic.partitions[partition].Offset
		if offset < 0 || ResolveOffset(stream, offset) < starts[stream][partition] {
			g.removeOffset(topic, partition)
		}
	}
}

// startsOf returns the first offset of each partition, or nil after a failure. A deposed leader can only report a start
// that is too low, so no quorum has to confirm the result.
func startsOf(ctx context.Context, stream *shard.Stream) (starts []record.Offset) {
	ctx, cancel := context.WithTimeout(ctx, startsWait)
	defer cancel()
	all, err := inspect.StreamContents(ctx, stream)
	if err != nil {
		return nil
	}
	for _, contents := range all {
		starts = append(starts, contents.Start)
	}
	return starts
}

// oldOffsets yields the topic and the partition of each offset that has outlived Settings.OffsetRetention. It omits a
// partition with a pending offset, and yields nothing while retention is paused. The caller may remove the offsets.
func (g *group) oldOffsets(nowMillis int64) iter.Seq2[*topicOffsets, int32] {
	return func(yield func(*topicOffsets, int32) bool) {
		t := g.table
		if !g.isIdle() || len(g.subgroups) > 0 || t.store.Shard().IsRetentionPaused() {
			return
		}
		cutoff := t.cutoffMillis(nowMillis, t.config.OffsetRetention)
		if g.emptySinceMillis > cutoff || g.oldestCommitMillis > cutoff {
			return
		}
		oldest := int64(math.MaxInt64)
		for _, topic := range g.topics {
			for partition, o := range topic.partitions {
				oldest = min(oldest, o.commitMillis)
				isOld := o.commitMillis <= cutoff && g.pending.byTopic[topic.id][partition] == nil
				if isOld && !yield(topic, partition) {
					return
				}
			}
		}
		g.oldestCommitMillis = oldest
	}
}
