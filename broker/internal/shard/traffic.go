package shard

import (
	"cmp"
	"slices"
	"time"

	"felix/broker/internal/meter"
	"felix/broker/internal/model"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// RecordPublishMetrics adds an appended batch and its acknowledgement latency to the shard's traffic metrics.
// The batch may have been forwarded to another node. It runs on the loop that has completed a.
func (s *Shard) RecordPublishMetrics(a *Append, took time.Duration) {
	if a.routedTo != nil {
		s = a.routedTo
	}
	if s.traffic == nil {
		s.traffic = new(meter.Publishes) // allocated lazily to keep idle shards small
	}
	count := uint64(a.StoredRecordCount())
	if s.traffic.Add(count, uint64(a.StoredBytes()), took) {
		s.traffic.SampleKeys(a.Records, count, a.Key, a.HasAttributes)
	}
}

// A TrafficSample holds a shard's traffic since the previous sample, and its current contents.
type TrafficSample struct {
	meter.Sample
	FetchedRecords uint64 // records read by a Fetch

	Contents       wal.ShardContents // of the local replica; FirstTimeMicros may be 0
	Retention      wal.Retention     // the effective limits
	HasSubscribers bool
	HasDelays      bool // the shard has stored a record with a delivery time

}

// shardsPerSampleTask is the number of shards that a loop samples in one task, so that publishes
// can run in between. With a smaller number, an overloaded core would need too many passes to
// report its overload.
const shardsPerSampleTask = 2048

// SampleTrafficOffCore returns a sample for each shard and resets the shards' meters. It also
// merges their acknowledgement latencies into acks. It waits for the loops, and the only error is
// core.ErrClosed. It calls visit on the loop of shards[i], directly after it has sampled that shard.
func SampleTrafficOffCore(
	shards []*Shard, acks *meter.LatencyHistogram, visit func(l *core.Loop, i int),
) ([]TrafficSample, error) {
	all, byHost := make([]TrafficSample, len(shards)), map[*Host][]int{}
	for i, s := range shards {
		byHost[s.host] = append(byHost[s.host], i)
		if s.log != nil {
			all[i].Contents = s.Log().Contents()
		}
	}
	for h, indexes := range byHost {
		for chunk := range slices.Chunk(indexes, shardsPerSampleTask) {
			if err := h.RunOffCore(func(l *core.Loop) {
				for _, i := range chunk {
					shards[i].sampleTraffic(&all[i], acks)
					visit(l, i)
				}
			}); err != nil {
				return nil, err
			}
		}
	}
	return all, nil
}

// sampleTraffic fills in r and resets the shard's meter.
func (s *Shard) sampleTraffic(r *TrafficSample, acks *meter.LatencyHistogram) {
	if s.traffic != nil {
		r.Sample = s.traffic.TakeSample(acks)
	}
	if r.Records > 0 {
		s.UpdateUsage()
	}
	r.FetchedRecords = s.fetches.RecordCount.Swap(0)
	r.HasSubscribers = len(s.topic.Subscriptions()) > 0
	if s.log == nil {
		r.Contents = s.ringContents()
		r.Retention = s.stream.settings.Load().Retention.Effective(model.Retention{})
		return
	}
	r.Retention = s.Retention()
	if s.UnavailableErr() != nil {
		return
	}
	r.HasDelays = s.HasDelays()
}

// RingAppendMicros returns the append time of the record at o, or 0 if the record is not in the
// ring. For a trimmed record of an in-memory shard, it returns the time of the oldest remaining
// record.
func (s *Shard) RingAppendMicros(o record.Offset) (micros int64) {
	if s.log == nil {
		o = max(o, s.ring.Start())
	}
	frames := s.ring.ReadFrames(s.host.frameBuf[:0], o, 1, 1)
	s.host.frameBuf = frames
	if len(frames) > 0 {
		micros = frames[0].AppendMicros
	}
	fanout.ReleaseAll(frames)
	return micros
}

// AppendMicrosOffCore returns the append time, in Unix microseconds, of the first record at or
// after o in the local log. It returns 0 if no such record can be read. It blocks on the disk.
func (s *Shard) AppendMicrosOffCore(o record.Offset) int64 {
	if s.log == nil {
		return 0
	}
	start, _, _ := s.log.lane.Log().RangeOffCore(s.log.id)
	if page, _, err := s.Log().Read(max(o, start), 0, 1, 1); err == nil && len(page) > 0 {
		return page[0].AppendMicros
	}
	return 0
}

// OldestAppendMicrosOffCore returns the append time, in Unix microseconds, of the stream's oldest record
// in the local logs, or 0 if there is none. It may block on the disk.
func (s *Stream) OldestAppendMicrosOffCore() (micros int64) {
	for _, shard := range s.Shards() {
		if shard.log == nil {
			break
		}
		if first := shard.logContents().FirstTimeMicros; first != 0 {
			micros = min(cmp.Or(micros, first), first)
		}
	}
	return micros
}
