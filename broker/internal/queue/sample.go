package queue

import (
	"cmp"
	"maps"
	"time"

	"felix/broker/internal/base/meter"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/core"
	"felix/wal/record"
)

// A TrafficSample holds a shard's traffic and the state of its consumer groups.
type TrafficSample struct {
	*inspect.TrafficSample
	Groups []Sample

	newGroupInfo *Info // nil unless this broker served the durable shard
}

// HasGroupState reports whether Groups is valid, which requires that this broker served the durable shard.
func (t *TrafficSample) HasGroupState() bool { return t.newGroupInfo != nil }

// A Sample is the state of a consumer group in a TrafficSample.
type Sample struct {
	Name string
	Info
	// NextAppendMicros is the append time of the record at NextOffset. It is 0 if the record is not in
	// memory, or may be a delayed record.
	NextAppendMicros int64
	// DueMicros is the delivery time of the first record in Delayed, or 0 if it is unknown. It is in the past
	// while no consumer takes the record.
	DueMicros int64
	// LeaseRemaining and DeliveryID describe the lease with the lowest offset. They are 0 if no record
	// is leased, or if a transaction has pinned that record.
	LeaseRemaining time.Duration
	DeliveryID     uint64
}

// SampleTrafficOffCore is like inspect.SampleTraffic, but also samples the consumer groups.
func SampleTrafficOffCore(shards []*shard.Shard, acks *meter.LatencyHistogram) ([]TrafficSample, error) {
	all := make([]TrafficSample, len(shards))
	traffic, err := inspect.SampleTraffic(shards, acks, func(l *core.Loop, i int) { all[i].addGroups(l, shards[i]) })
	if err != nil {
		return nil, err
	}
	for i := range all {
		all[i].TrafficSample = &traffic[i]
	}
	addGroupsOfOtherShards(shards, all)
	return all, nil
}

// addGroups adds the groups of s to t.
func (t *TrafficSample) addGroups(l *core.Loop, s *shard.Shard) {
	if s.Closed() || !s.ServedLocally() {
		return
	}
	t.newGroupInfo = newGroupInfo(s)
	gs := groupsOf(s)
	if gs == nil {
		return
	}
	for name, g := range gs.store.Groups() {
		sample := Sample{Name: name, Info: gs.info(g)}
		if due, ok := g.NextDueMicros(gs.store.nowMicros(l) - s.Host().AppendMicros(l)); ok && sample.Delayed > 0 {
			sample.DueMicros = due
		}
		if claim, ok := g.FirstLease(); ok && !claim.IsPinned {
			sample.LeaseRemaining = time.Duration(claim.DeadlineMicros-gs.store.nowMicros(l)) * time.Microsecond
			sample.DeliveryID = claim.DeliveryID
		}
		if !s.HasDelays() {
			sample.NextAppendMicros = inspect.RingAppendMicros(s, g.NextOffset)
		}
		t.Groups = append(t.Groups, sample)
	}
}

// maxAddedGroupSamples limits the samples, of about 200 bytes each, that addGroupsOfOtherShards adds for one
// tenant. Beyond the limit, the lag of a group omits the shards that the group has never polled.
const maxAddedGroupSamples = 16384

// addGroupsOfOtherShards adds to each sample the groups that exist only in other shards of its stream, so
// that a group's lag includes the shards that it has never polled.
func addGroupsOfOtherShards(shards []*shard.Shard, readings []TrafficSample) {
	names := make(map[*shard.Stream]map[string]bool)
	for i, s := range shards {
		for _, g := range readings[i].Groups {
			if names[s.Stream()] == nil {
				names[s.Stream()] = make(map[string]bool)
			}
			names[s.Stream()][g.Name] = true
		}
	}
	added := make(map[*quota.Tenant]int)
	for i, s := range shards {
		r := &readings[i]
		count := len(names[s.Stream()]) - len(r.Groups)
		if r.newGroupInfo == nil || count == 0 || added[s.Tenant()]+count > maxAddedGroupSamples {
			continue
		}
		added[s.Tenant()] += count
		missing := maps.Clone(names[s.Stream()])
		for _, g := range r.Groups {
			delete(missing, g.Name)
		}
		for name := range missing {
			r.Groups = append(r.Groups, Sample{Name: name, Info: *r.newGroupInfo})
		}
	}
}

// ReadyMicrosOffCore reads one page of the records in [from, to) from the local log. It returns the earliest
// time at which a group may receive one of them, in Unix microseconds, and the offset after the page. It
// returns 0 and from if the read fails. The time is also 0 if the range has no record. It blocks on the disk.
// Records that are only in the object store are not read, and count as ready since their estimated append time.
func ReadyMicrosOffCore(s *shard.Shard, from, to record.Offset) (earliest int64, next record.Offset) {
	const maxPageBytes = 256 << 10
	if remoteEnd := s.Log().RemoteEnd(); from < min(remoteEnd, to) {
		return s.Log().AppendMicros(from), min(remoteEnd, to)
	}
	page, next, err := s.Log().TryRead(from, to, MaxPollRecords, maxPageBytes)
	if err != nil {
		return 0, from
	}
	for i := range page {
		r := &page[i]
		ready := max(r.AppendMicros, scanRecord(r.Offset, r.Payload, r.HasAttributes, false).DueMicros)
		earliest = min(cmp.Or(earliest, ready), ready)
	}
	return earliest, next
}
