package queue

import (
	"cmp"
	"time"

	"felix/broker/internal/base/meter"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/core"
	"felix/wal/record"
)

// A TrafficSample holds a shard's traffic and the state of its consumer groups.
type TrafficSample struct {
	*inspect.TrafficSample
	Groups []Sample
	// Outcomes has an entry for each group that exists in the local replica, also if another broker leads the shard.
	Outcomes []GroupOutcomes

	newGroupInfo *Info // nil unless this broker served the durable shard
}

// Outcomes counts the completions and failures of a group.
type Outcomes = queuestate.Outcomes

// GroupOutcomes counts the outcomes of a group in a shard since the previous sample.
type GroupOutcomes struct {
	Name string
	Outcomes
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
	// PositionAppendMicros is the append time of the record at Position, or 0 if the record is not in memory.
	PositionAppendMicros int64
	// OtherShardsLag is the lag in further shards that have no Sample of the group; see maxAddedGroupSamples.
	OtherShardsLag uint64
	// DueMicros is the delivery time of the first record in Delayed, or 0 if it is unknown. It is in the past
	// while no consumer takes the record.
	DueMicros int64
	// LeaseRemaining and DeliveryID describe the lease with the lowest offset. They are 0 if no record
	// is leased, or if a transaction has pinned that record.
	LeaseRemaining time.Duration
	DeliveryID     uint64
}

// SampleTrafficOffCore is like inspect.SampleTraffic, but also samples the consumer groups. The shards of a stream
// must be adjacent.
func SampleTrafficOffCore(shards []*shard.Shard, acks *meter.LatencyHistogram) ([]TrafficSample, error) {
	all := make([]TrafficSample, len(shards))
	traffic, err := inspect.SampleTraffic(shards, acks, func(l *core.Loop, i int) { all[i].addGroups(l, shards[i]) })
	if err != nil {
		return nil, err
	}
	for i := range all {
		all[i].TrafficSample = &traffic[i]
	}
	addUnpolledShards(shards, all)
	return all, nil
}

// SampleGroupsOffCore is like SampleTrafficOffCore, but leaves the traffic out.
func SampleGroupsOffCore(shards []*shard.Shard) ([]TrafficSample, error) {
	all := make([]TrafficSample, len(shards))
	if err := inspect.VisitOnLoops(shards, func(l *core.Loop, i int) { all[i].addGroups(l, shards[i]) }); err != nil {
		return nil, err
	}
	addUnpolledShards(shards, all)
	return all, nil
}

// addGroups adds the groups of s to t, and resets their outcomes.
func (t *TrafficSample) addGroups(l *core.Loop, s *shard.Shard) {
	if s.Closed() {
		return
	}
	if s.ServedLocally() {
		t.newGroupInfo = newGroupInfo(s)
	}
	gs := groupsOf(s)
	if gs == nil {
		return
	}
	for name, g := range gs.store.Groups() {
		t.Outcomes = append(t.Outcomes, GroupOutcomes{name, g.Outcomes})
		g.Outcomes = Outcomes{}
		if !t.HasGroupState() {
			continue
		}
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
		if sample.Position < sample.Tail {
			sample.PositionAppendMicros = inspect.RingAppendMicros(s, sample.Position)
		}
		t.Groups = append(t.Groups, sample)
	}
}

// countSettled adds records that g has acknowledged to the metrics.
func (st *store) countSettled(g *queuestate.Group, records uint64) {
	st.counters().Settled.Add(records)
	g.Outcomes.Completed += records
}

// countLost adds records that g has lost to the metrics.
func (st *store) countLost(g *queuestate.Group, records uint64) {
	st.counters().Lost.Add(records)
	g.Outcomes.Failed += records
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
