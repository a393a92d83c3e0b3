package monitor

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"felix/broker/health"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
)

// This file measures Kafka consumer groups. Their offsets are stored by their coordinators, and the records by
// the leaders of the shards. For each sample, a broker therefore sends one query to each peer, which returns the
// committed offsets in the shards that this broker leads. kafka_sample.go then measures them.

// A kafkaGroupQuery selects the Kafka groups of one stream, or the offsets in the shards of one leader.
type kafkaGroupQuery struct {
	// These fields select groups of a stream with all their offsets.
	Tenant    string          `json:"tenant_id,omitzero"`
	Namespace string          `json:"namespace,omitzero"`
	StreamID  uint64          `json:"stream_id,omitzero"`
	Selection queue.Selection `json:"selection,omitzero"`

	// Leader is used if StreamID is 0.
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
		if len(g.Offsets) > 0 || reportsNewGroup {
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
	ctx, cancel := context.WithTimeout(ctx, peerQueryTimeout)
	defer cancel()
	err = queryPeers(ctx, config.Node, kafkaGroupsMethod, *q, func(_ string, remote kafkaGroupList) {
		groups = append(groups, remote.Groups...)
	})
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
