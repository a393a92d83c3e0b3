package inspect

import (
	"slices"

	"felix/broker/internal/base/meter"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// A TrafficSample holds a shard's traffic since the previous sample, and its current contents.
type TrafficSample struct {
	meter.Sample
	DeliveredRecords uint64 // see shard.Shard.TakeTraffic

	Contents  wal.ShardContents // of the local replica; FirstTimeMicros may be 0
	Retention wal.Retention     // the effective limits, or zero while retention is paused
	HasDelays bool              // the shard has stored a record with a delivery time
}

// shardsPerSampleTask is the number of shards that a loop samples in one task, so that publishes
// can run in between. With a smaller number, an overloaded core would need too many passes to
// report its overload.
const shardsPerSampleTask = 2048

// SampleTraffic returns a sample for each shard and resets the shards' meters. It also
// merges their acknowledgement latencies into acks. It waits for the loops, and the only error is
// core.ErrClosed. It calls visit on the loop of shards[i], directly after it has sampled that shard.
func SampleTraffic(
	shards []*shard.Shard, acks *meter.LatencyHistogram, visit func(l *core.Loop, i int),
) ([]TrafficSample, error) {
	all := make([]TrafficSample, len(shards))
	for i, s := range shards {
		if s.Stream().Config.Durable {
			all[i].Contents = s.Log().Contents()
		}
	}
	if err := VisitOnLoops(shards, func(l *core.Loop, i int) {
		sampleShard(shards[i], &all[i], acks)
		visit(l, i)
	}); err != nil {
		return nil, err
	}
	return all, nil
}

// VisitOnLoops calls visit for each index of shards on the loop of that shard. The calls do not overlap, and the loops
// do other work between them. It waits for the loops, and the only error is core.ErrClosed.
func VisitOnLoops(shards []*shard.Shard, visit func(l *core.Loop, i int)) error {
	byHost := map[*shard.Host][]int{}
	for i, s := range shards {
		byHost[s.Host()] = append(byHost[s.Host()], i)
	}
	for h, indexes := range byHost {
		for chunk := range slices.Chunk(indexes, shardsPerSampleTask) {
			if err := h.RunOffCore(func(l *core.Loop) {
				for _, i := range chunk {
					visit(l, i)
				}
			}); err != nil {
				return err
			}
		}
	}
	return nil
}

// sampleShard fills in r and resets the shard's meter.
func sampleShard(s *shard.Shard, r *TrafficSample, acks *meter.LatencyHistogram) {
	r.Sample, r.DeliveredRecords = s.TakeTraffic(acks)
	if !s.IsRetentionPaused() {
		r.Retention = s.Retention()
	}
	if !s.Stream().Config.Durable {
		r.Contents = ringContents(s)
	} else if s.UnavailableErr() == nil {
		r.HasDelays = s.HasDelays()
	}
}

// A SubscriptionView describes the position and lag of a subscription.
type SubscriptionView struct {
	fanout.Stats
	Tail               record.Offset // end of the records that readers may see
	LagRecords         uint64        // records between Position and Tail; see logread.Log.RecordsBetween
	LagBytes           uint64        // queued bytes, plus an estimate for the records not yet queued
	OldestUnreadMicros int64         // append time of the record at Position; 0 if it is not in memory
}

// Subscription returns the position and lag of sub. It runs on the shard's loop and takes well under a
// microsecond. For a record that is not in memory, AppendMicros returns the append time.
func Subscription(s *shard.Shard, sub *fanout.Subscription) SubscriptionView {
	v := SubscriptionView{Stats: sub.Stats(), Tail: s.VisibleEnd()}
	if v.Position < v.Tail {
		v.LagRecords = s.Log().RecordsBetween(v.Position, v.Tail)
		v.OldestUnreadMicros = RingAppendMicros(s, v.Position)
	}
	v.LagBytes = uint64(max(sub.QueuedBytes(), 0))
	if v.Next < v.Tail {
		v.LagBytes += s.Log().RecordsBetween(v.Next, v.Tail) * uint64(s.MeanRecordBytes())
	}
	return v
}
