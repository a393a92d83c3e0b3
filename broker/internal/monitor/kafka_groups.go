package monitor

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"

	"felix/broker/health"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
	"felix/wal/record"
)

// This file measures Kafka consumer groups. Their offsets are stored by their coordinators, and the records by
// the leaders of the shards. For each sample, a broker therefore sends one query to each peer, which returns the
// committed offsets in the shards that this broker leads. From then on a Kafka group is measured and reported
// like a native group.

// maxSampledKafkaOffsets limits the offsets of one tenant that a coordinator returns for one sample. The groups
// whose names sort last are left out of the status and the metrics.
const maxSampledKafkaOffsets = 16384

// A kafkaGroupQuery selects the Kafka groups of one stream, or the offsets in the shards of one leader.
type kafkaGroupQuery struct {
	// These fields select groups of a stream with all their offsets.
	Tenant    string          `json:"tenant_id,omitzero"`
	Namespace string          `json:"namespace,omitzero"`
	StreamID  uint64          `json:"stream_id,omitzero"`
	Selection queue.Selection `json:"selection,omitzero"`

	// Leader is used if StreamID is 0. It is 0 on a standalone broker.
	Leader shard.NodeID `json:"leader,omitzero"`
}

// A kafkaGroupList is a broker's response to a kafkaGroupQuery.
type kafkaGroupList struct {
	Groups []health.KafkaGroup `json:"kafka_groups,omitempty"` // sorted with compareKafkaGroups
}

func compareKafkaGroups(a, b health.KafkaGroup) int {
	return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.StreamID, b.StreamID))
}

// A localKafkaGroup is a group of this broker's coordinator on one stream.
type localKafkaGroup struct {
	health.KafkaGroup
	stream *shard.Stream
}

// localKafkaGroups returns an entry for each stream that a matching group of this coordinator subscribes to or
// has offsets for. A nil matches selects all groups. The result is sorted with compareKafkaGroups.
func localKafkaGroups(config *Config, matches func(groups.Key) bool) (groups []localKafkaGroup) {
	for _, summary := range config.Coordinator.Groups(matches) {
		offsetsByStream := map[*shard.Stream]map[uint32]uint64{}
		for _, topic := range summary.Topics {
			if stream, err := config.Catalog.Streams.Get(summary.Tenant, summary.Namespace, topic); err == nil {
				offsetsByStream[stream] = nil
			}
		}
		for _, o := range summary.Offsets {
			if o.Offset < 0 { // clients treat a negative offset as absent
				continue
			}
			if offsetsByStream[o.Stream] == nil {
				offsetsByStream[o.Stream] = map[uint32]uint64{}
			}
			offsetsByStream[o.Stream][uint32(o.Index)] = uint64(o.Offset)
		}
		g := health.KafkaGroup{Name: health.KafkaGroupName(summary.Name), State: summary.State, Members: summary.Members}
		for stream, offsets := range offsetsByStream {
			g.StreamID, g.Offsets = stream.ID, offsets
			groups = append(groups, localKafkaGroup{g, stream})
		}
	}
	slices.SortFunc(groups, func(a, b localKafkaGroup) int { return compareKafkaGroups(a.KafkaGroup, b.KafkaGroup) })
	return groups
}

// selectLocalKafkaGroups responds to a query with the groups that this broker coordinates.
func selectLocalKafkaGroups(config *Config, q *kafkaGroupQuery) (list kafkaGroupList) {
	if q.StreamID == 0 {
		return kafkaGroupList{keepOffsetsOfLeader(localKafkaGroups(config, nil), q.Leader)}
	}
	inNamespace := func(key groups.Key) bool { return key.Tenant == q.Tenant && key.Namespace == q.Namespace }
	for _, g := range localKafkaGroups(config, inNamespace) {
		hasSelectedName := g.Name > q.Selection.After && (q.Selection.Name == "" || g.Name == q.Selection.Name)
		if g.StreamID == q.StreamID && hasSelectedName && len(list.Groups) < q.Selection.Limit {
			list.Groups = append(list.Groups, g.KafkaGroup)
		}
	}
	return list
}

// keepOffsetsOfLeader removes the offsets in the shards of other leaders, and the groups of which none remains.
// The leader of a stream's first shard also gets the groups that have not committed an offset yet.
func keepOffsetsOfLeader(groups []localKafkaGroup, leader shard.NodeID) (kept []health.KafkaGroup) {
	countsByTenant := map[string]int{}
	for _, g := range groups {
		shards := g.stream.Shards()
		leads := func(index uint32) bool {
			if int(index) >= len(shards) {
				return false
			}
			route, _ := shards[index].Route()
			return route.Node == leader
		}
		reportsNewGroup := len(g.Offsets) == 0 && leads(0)
		maps.DeleteFunc(g.Offsets, func(index uint32, _ uint64) bool { return !leads(index) })
		if len(g.Offsets) == 0 && !reportsNewGroup {
			continue
		}
		tenant := g.stream.Config.Tenant
		countsByTenant[tenant] += max(len(g.Offsets), 1)
		if countsByTenant[tenant] <= maxSampledKafkaOffsets {
			kept = append(kept, g.KafkaGroup)
		}
	}
	return kept
}

// queryKafkaGroups sends a query to this broker and to all reachable peers, and waits at most peerQueryTimeout.
// With an error, it still returns the groups of the brokers that have responded.
func queryKafkaGroups(
	ctx context.Context, config *Config, q *kafkaGroupQuery,
) (groups []health.KafkaGroup, err error) {
	if !config.Coordinator.HasStorage() {
		return nil, nil
	}
	groups = selectLocalKafkaGroups(config, q).Groups
	if n := config.Node(); n != nil {
		ctx, cancel := context.WithTimeout(ctx, peerQueryTimeout)
		defer cancel()
		err = queryPeers(ctx, n, kafkaGroupsMethod, *q, func(_ string, remote kafkaGroupList) {
			groups = append(groups, remote.Groups...)
		})
	}
	// During a change of the coordinator, two brokers may report a group.
	slices.SortFunc(groups, compareKafkaGroups)
	return slices.CompactFunc(groups, func(a, b health.KafkaGroup) bool { return compareKafkaGroups(a, b) == 0 }), err
}

// KafkaGroups returns the selected Kafka groups of a stream, sorted by name. selection.Limit must be positive.
// It fails if a reachable broker does not respond within peerQueryTimeout. It implements admin.Health.
func (m *Monitor) KafkaGroups(
	ctx context.Context, stream *shard.Stream, selection queue.Selection,
) ([]health.KafkaGroup, error) {
	groups, err := queryKafkaGroups(ctx, m.config, &kafkaGroupQuery{
		Tenant: stream.Config.Tenant, Namespace: stream.Config.Namespace, StreamID: stream.ID, Selection: selection,
	})
	if err != nil {
		return nil, err
	}
	return groups[:min(len(groups), selection.Limit)], nil
}

// fetchKafkaGroups returns the Kafka groups with their offsets in the shards that this broker leads, by stream
// ID and shard index. A group without any offset is listed under the first shard.
func (s *trafficSampler) fetchKafkaGroups() map[kafkaPartition][]*health.KafkaGroup {
	var q kafkaGroupQuery
	if n := s.config.Node(); n != nil {
		q.Leader = n.Self
	}
	// The error is ignored, because the health rules report brokers that do not respond.
	groups, _ := queryKafkaGroups(context.Background(), s.config, &q)
	byPartition := map[kafkaPartition][]*health.KafkaGroup{}
	for i := range groups {
		g := &groups[i]
		indexes := slices.Collect(maps.Keys(g.Offsets))
		if len(indexes) == 0 {
			indexes = []uint32{0}
		}
		for _, index := range indexes {
			partition := kafkaPartition{g.StreamID, index}
			byPartition[partition] = append(byPartition[partition], g)
		}
	}
	return byPartition
}

// A kafkaPartition identifies a shard independently of its moves.
type kafkaPartition struct {
	streamID uint64
	index    uint32
}

// sampleKafkaGroup measures a Kafka group in a shard. It reports no lost records, because consumers may have
// read the records between the committed offset and the start of the shard.
func (s *trafficSampler) sampleKafkaGroup(sampled *sampledShard, g *health.KafkaGroup) subscriberSample {
	contents := &sampled.sample.Contents
	committed, hasOffset := g.Offsets[sampled.Index()]
	position := min(max(record.Offset(committed), contents.Start), contents.End)
	if !hasOffset {
		position = contents.End
	}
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

// A kafkaLag is the lag of a Kafka group in a shard.
type kafkaLag struct {
	shard        *shard.Shard
	records      uint64
	oldestMicros int64 // append time of the first uncommitted record; 0 if there is none, or if it is unknown
}

// kafkaLags holds the lags of Kafka groups by stream ID and group name.
type kafkaLags map[uint64]map[string][]kafkaLag

func (lags kafkaLags) add(sample *subscriberSample) {
	id := sample.shard.Stream().ID
	if lags[id] == nil {
		lags[id] = map[string][]kafkaLag{}
	}
	lag := kafkaLag{shard: sample.shard.Shard, records: sample.LagRecords}
	if lag.records > 0 {
		lag.oldestMicros = sample.firstUnsentAppendMicros
	}
	lags[id][sample.DisplayName] = append(lags[id][sample.DisplayName], lag)
}

// emitKafkaGroupMetrics is like emitGroupMetrics for the Kafka groups of a stream. Such a group has fewer than
// half of the series of a native group, so two of its shards count as one pair.
func emitKafkaGroupMetrics(groups map[string][]kafkaLag, streamLabels string, limit int, emit emitFunc) (emitted int) {
	for _, name := range slices.Sorted(maps.Keys(groups)) {
		pairs := (len(groups[name]) + 1) / 2
		if emitted+pairs > limit {
			continue
		}
		emitted += pairs
		for _, lag := range groups[name] {
			if !lag.shard.ServedLocally() { // another broker has become its leader since the sample
				continue
			}
			labels := fmt.Sprintf(`{%s,group=%q,shard="%d"}`, streamLabels, name, lag.shard.Index())
			emit("felix_group_depth"+labels, float64(lag.records))
			emit("felix_group_lag"+labels, float64(lag.records))
			emit("felix_group_oldest_timestamp_seconds"+labels, float64(lag.oldestMicros)/1e6)
		}
	}
	return emitted
}
