package shard

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"felix/broker/internal/meter"
	"felix/broker/internal/model"
	"felix/broker/internal/quota"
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
	Groups         []GroupSample
	HasSubscribers bool
	HasDelays      bool // the shard has stored a record with a delivery time

	newGroupInfo *GroupInfo // see Shard.newGroupInfo; nil if this broker does not serve the shard
}

// HasGroupState reports whether Groups is valid, which requires that this broker served the durable shard.
func (t *TrafficSample) HasGroupState() bool { return t.newGroupInfo != nil }

// A GroupSample is the state of a consumer group in a TrafficSample.
type GroupSample struct {
	Name string
	GroupInfo
	// NextAppendMicros is the append time of the record at NextOffset. It is 0 if the record is not in
	// memory, or may be a delayed record.
	NextAppendMicros int64
	// DueMicros is the delivery time of the first record in Delayed, or 0 if it is unknown. It is in the past
	// while no consumer takes the record.
	DueMicros int64
	// LeaseRemaining and DeliveryID describe the lease with the lowest offset. They are 0 if no record
	// is leased.
	LeaseRemaining time.Duration
	DeliveryID     uint64
}

// shardsPerSampleTask is the number of shards that a loop samples in one task, so that publishes
// can run in between. With a smaller number, an overloaded core would need too many passes to
// report its overload.
const shardsPerSampleTask = 2048

// SampleTrafficOffCore returns a sample for each shard and resets the shards' meters. It also
// merges their acknowledgement latencies into acks. It waits for the loops, and the only error is
// core.ErrClosed.
func SampleTrafficOffCore(shards []*Shard, acks *meter.LatencyHistogram) ([]TrafficSample, error) {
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
					shards[i].sampleTraffic(l, &all[i], acks)
				}
			}); err != nil {
				return nil, err
			}
		}
	}
	addGroupsOfOtherShards(shards, all)
	return all, nil
}

// maxAddedGroupSamples limits the samples, of about 200 bytes each, that addGroupsOfOtherShards adds for one
// tenant. Beyond the limit, the lag of a group omits the shards that the group has never polled.
const maxAddedGroupSamples = 16384

// addGroupsOfOtherShards adds to each sample the groups that exist only in other shards of its stream, so
// that a group's lag includes the shards that it has never polled.
func addGroupsOfOtherShards(shards []*Shard, readings []TrafficSample) {
	names := make(map[*Stream]map[string]bool)
	for i, s := range shards {
		for _, g := range readings[i].Groups {
			if names[s.stream] == nil {
				names[s.stream] = make(map[string]bool)
			}
			names[s.stream][g.Name] = true
		}
	}
	added := make(map[*quota.Tenant]int)
	for i, s := range shards {
		r := &readings[i]
		count := len(names[s.stream]) - len(r.Groups)
		if r.newGroupInfo == nil || count == 0 || added[s.tenant]+count > maxAddedGroupSamples {
			continue
		}
		added[s.tenant] += count
		missing := maps.Clone(names[s.stream])
		for _, g := range r.Groups {
			delete(missing, g.Name)
		}
		for name := range missing {
			r.Groups = append(r.Groups, GroupSample{Name: name, GroupInfo: *r.newGroupInfo})
		}
	}
}

// sampleTraffic fills in r and resets the shard's meter.
func (s *Shard) sampleTraffic(l *core.Loop, r *TrafficSample, acks *meter.LatencyHistogram) {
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
	r.Retention = s.logRetention()
	if s.unavailableErr() != nil {
		return
	}
	r.newGroupInfo = s.newGroupInfo()
	r.HasDelays = s.HasDelays()
	if s.groups == nil {
		return
	}
	for name, g := range s.groups.Groups() {
		sample := GroupSample{Name: name, GroupInfo: s.groups.info(g)}
		if due, ok := g.NextDueMicros(s.groups.nowMicros(l) - s.host.AppendMicros(l)); ok && sample.Delayed > 0 {
			sample.DueMicros = due
		}
		if claim, ok := g.FirstLease(); ok {
			sample.LeaseRemaining = time.Duration(claim.DeadlineMicros-s.groups.nowMicros(l)) * time.Microsecond
			sample.DeliveryID = claim.DeliveryID
		}
		if !r.HasDelays {
			sample.NextAppendMicros = s.RingAppendMicros(g.NextOffset)
		}
		r.Groups = append(r.Groups, sample)
	}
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

// ReadyMicrosOffCore reads one page of the records in [from, to) from the local log. It returns the earliest
// time at which a group may receive one of them, in Unix microseconds, and the offset after the page. It
// returns 0 and from if no record can be read. It blocks on the disk.
func (s *Shard) ReadyMicrosOffCore(from, to record.Offset) (earliest int64, next record.Offset) {
	const maxPageBytes = 256 << 10
	page, _, err := s.Log().Read(from, to, MaxPollRecords, maxPageBytes)
	if err != nil || len(page) == 0 {
		return 0, from
	}
	for i := range page {
		r := &page[i]
		ready := max(r.AppendMicros, scanRecord(r.Payload, r.HasAttributes, false).DueMicros)
		earliest = min(cmp.Or(earliest, ready), ready)
	}
	return earliest, page[len(page)-1].Offset + 1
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
