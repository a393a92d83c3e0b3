package monitor

import (
	"context"
	"maps"
	"slices"

	"felix/broker/health"
	"felix/broker/internal/shard"
	"felix/wal/record"
)

// This file compares the committed offsets of Kafka groups with the shards that this broker leads.

// maxSampledKafkaOffsets limits the offsets of one tenant that have their own subscriberHistory, of about 1 KiB. Each
// further group has a history for one shard, which stands for the others. Its lag in records still covers all shards.
const maxSampledKafkaOffsets = 16384

// A kafkaSampler holds the previous sample of the Kafka groups.
type kafkaSampler struct {
	table  groupTable
	groups map[groupID]*health.KafkaGroup
	bounds map[*shard.Shard]shardBounds // of the shards in which a group has an offset
}

// shardBounds is the range of offsets that a shard holds.
type shardBounds struct{ start, end record.Offset }

// fetchKafkaGroups returns the Kafka groups with their offsets in the shards that this broker leads. With an error, it
// still returns the groups of the coordinators that have responded.
func (s *trafficSampler) fetchKafkaGroups() ([]health.KafkaGroup, error) {
	return queryKafkaGroups(context.Background(), s.config, &kafkaGroupQuery{Leader: s.config.Node.ID()})
}

// sampleKafkaGroups returns the samples of the groups for the health rules, and puts their metrics into s.kafka.table.
func (s *trafficSampler) sampleKafkaGroups(
	groups []health.KafkaGroup, shards sampledShards,
) (samples []subscriberSample) {
	previous := s.kafka
	s.kafka = kafkaSampler{groupTable{}, map[groupID]*health.KafkaGroup{}, map[*shard.Shard]shardBounds{}}
	countsByTenant := map[string]int{}
	for i := range groups {
		g := &groups[i]
		ofStream := shards[g.StreamID]
		series := s.kafka.measure(g, ofStream, &previous)
		if series == nil {
			continue
		}
		tenant := series.stream.Config.Tenant
		if countsByTenant[tenant]+len(series.shards) <= maxSampledKafkaOffsets {
			countsByTenant[tenant] += len(series.shards)
			for _, gauges := range series.shards {
				samples = append(samples, s.sampleKafkaGroup(&ofStream[gauges.shard.Index()], g))
			}
			continue
		}
		chosen, otherLag := s.chooseKafkaShard(g.Name, series.shards)
		sample := s.sampleKafkaGroup(&ofStream[chosen.Index()], g)
		sample.otherShardsLag = otherLag
		samples = append(samples, sample)
	}
	return samples
}

// measure adds a group to k, with its lag in each shard and its progress since the previous sample. A group without
// any offset is listed under the first shard. measure returns nil if this broker leads none of the group's shards.
func (k *kafkaSampler) measure(
	g *health.KafkaGroup, shards []sampledShard, previous *kafkaSampler,
) (series *groupSeries) {
	id := groupID{g.StreamID, g.Name}
	indexes := slices.Sorted(maps.Keys(g.Offsets))
	if len(indexes) == 0 {
		indexes = []uint32{0}
	}
	for _, index := range indexes {
		if int(index) >= len(shards) || !shards[index].ServedLocally() {
			continue
		}
		sampled := &shards[index]
		contents := &sampled.sample.Contents
		k.groups[id] = g
		k.bounds[sampled.Shard] = shardBounds{contents.Start, contents.End}
		series = k.table.findOrAdd(sampled.Stream(), g.Name, previous.table)
		position := sampled.positionOf(g)
		lag := sampled.Log().RecordsBetween(position, contents.End)
		series.shards = append(series.shards, groupGauges{shard: sampled.Shard, depth: lag, lag: lag})
		previous.countProgress(series, sampled, g)
	}
	return series
}

// positionOf returns the offset of the first record in the shard that g has not committed. Without a committed offset,
// that is the end of the shard.
func (s *sampledShard) positionOf(g *health.KafkaGroup) record.Offset {
	committed, hasOffset := g.Offsets[s.Index()]
	if !hasOffset {
		return s.sample.Contents.End
	}
	return min(max(record.Offset(committed), s.sample.Contents.Start), s.sample.Contents.End)
}

// countProgress adds the records that a group has left behind in a shard since the sample k to its outcomes. They are
// completed if the group has committed them, and failed if they were deleted first.
func (k *kafkaSampler) countProgress(series *groupSeries, sampled *sampledShard, g *health.KafkaGroup) {
	earlier := k.groups[groupID{g.StreamID, g.Name}]
	bounds, wasSampled := k.bounds[sampled.Shard]
	if earlier == nil || !wasSampled {
		return
	}
	before, hadOffset := earlier.Offsets[sampled.Index()]
	committed, hasOffset := g.Offsets[sampled.Index()]
	if !hadOffset || !hasOffset {
		return
	}
	from, start := max(record.Offset(before), bounds.start), sampled.sample.Contents.Start
	series.outcomes.Completed += sampled.Log().RecordsBetween(max(from, start), sampled.positionOf(g))
	// Only the offsets that the earlier sample has seen count, because those of an in-memory shard can jump.
	deletedEnd := max(min(start, bounds.end), from)
	committedEnd := min(max(record.Offset(committed), from), deletedEnd)
	series.outcomes.Completed += uint64(committedEnd - from)
	series.outcomes.Failed += uint64(deletedEnd - committedEnd)
}

// chooseKafkaShard returns the shard that stands for all shards of a group, and the lag of the others. It prefers the
// shard of the previous sample unless another has twice its lag, because the rules need several samples of one shard.
func (s *trafficSampler) chooseKafkaShard(group string, shards []groupGauges) (_ *shard.Shard, otherLag uint64) {
	var chosen *groupGauges
	var total, highest uint64
	for i := range shards {
		g := &shards[i]
		total += g.lag
		weight := g.lag
		if s.subscriberHistories[subscriberKey{g.shard, group, 0}] != nil {
			weight *= 2
		}
		if chosen == nil || weight > highest {
			chosen, highest = g, weight
		}
	}
	return chosen.shard, total - chosen.lag
}

// sampleKafkaGroup measures a Kafka group in a shard. It reports no lost records, because consumers may have
// read the records between the committed offset and the start of the shard.
func (s *trafficSampler) sampleKafkaGroup(sampled *sampledShard, g *health.KafkaGroup) subscriberSample {
	contents := &sampled.sample.Contents
	committed, hasOffset := g.Offsets[sampled.Index()]
	position := sampled.positionOf(g)
	key := subscriberKey{sampled.Shard, g.Name, 0}
	sample := s.recordProgress(key, sampled, subscriberProgress{
		deliveredRecords: min(committed, uint64(contents.End)), countsOffsets: true,
		lagRecords:        sampled.Log().RecordsBetween(position, contents.End),
		firstUnsentOffset: position, tailOffset: contents.End,
	})
	if !hasOffset {
		delete(s.subscriberHistories, key) // or the first commit would count as a burst of reads
	}
	sample.DisplayName = g.Name
	sample.IsGroup = true
	sample.State = g.State
	sample.Members = g.Members
	sample.Ordering = "partition"
	return sample
}
