package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/catalog"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/rbac"
	"felix/broker/rest"
	"felix/wal/record"
)

// This file describes a Kafka consumer group on all its topics.

// shortenedKafkaName matches a name in which health.KafkaGroupName has replaced the end of the ID.
var shortenedKafkaName = regexp.MustCompile(`^.{242}\.\.\.[0-9a-f]{16}$`)

// kafkaGroupKey returns the key of the Kafka group in the request's path. The error wraps catalog.ErrInvalid.
func kafkaGroupKey(r *web.Request) (groups.Key, error) {
	name := r.PathValue("group")
	id, err := url.PathUnescape(strings.TrimPrefix(name, rbac.KafkaGroupPrefix))
	switch {
	case shortenedKafkaName.MatchString(name):
		return groups.Key{}, fmt.Errorf("%w: the ID of group %q is too long for this operation; "+
			"use kafka-consumer-groups.sh", catalog.ErrInvalid, name)
	case err != nil || health.KafkaGroupName(id) != name:
		// Permissions apply to the listed name, so another spelling must not select the group.
		return groups.Key{}, fmt.Errorf("%w: %.300q is not the name of a Kafka group; "+
			"give it as `felix group ls` prints it", catalog.ErrInvalid, name)
	}
	return groups.Key{Tenant: r.PathValue("tenant"), Namespace: r.PathValue("namespace"), Name: id}, nil
}

func (s *Server) getKafkaGroup(r *web.Request, _ rest.None) (api.KafkaGroup, error) {
	skip, limit, order := 0, defaultStatusRows, cmp.Or(r.FormValue("sort"), "name")
	err := errors.Join(
		r.ParseInt("offset", 0, 1<<30, &skip),
		r.ParseInt("limit", 0, catalog.MaxPageSize, &limit),
	)
	if err == nil && order != "name" && order != "lag" {
		err = web.Invalidf("sort is %.40q; give name or lag", order)
	}
	if err != nil {
		return api.KafkaGroup{}, err
	}
	ctx, cancel := context.WithTimeout(r.Context(), shardRequestTimeout)
	defer cancel()
	group, streams, err := s.readKafkaGroup(r.WithContext(ctx))
	if err != nil {
		return api.KafkaGroup{}, err
	}
	if order == "lag" {
		slices.SortStableFunc(group.Partitions, func(a, b api.KafkaGroupPartition) int { return cmp.Compare(b.Lag, a.Lag) })
	}
	group.PartitionCount = len(group.Partitions)
	group.Partitions = group.Partitions[min(skip, group.PartitionCount):min(skip+limit, group.PartitionCount)]
	// The times are optional, so the response omits those that were not read before the timeout.
	_ = forEachConcurrently(ctx, len(group.Partitions), func(i int) error {
		if p := &group.Partitions[i]; p.Lag > 0 {
			p.OldestUnprocessedTime = inspect.FirstAppendTime(ctx, streams[p.Topic].Shards()[p.Partition],
				record.Offset(*p.CommittedOffset), record.Offset(p.EndOffset))
		}
		return nil
	})
	return *group, nil
}

// readKafkaGroup returns the group in the request's path with all partitions that the caller may see, and
// their streams.
func (s *Server) readKafkaGroup(r *web.Request) (*api.KafkaGroup, map[string]*shard.Stream, error) {
	key, err := kafkaGroupKey(r)
	if err != nil {
		return nil, nil, err
	}
	overview, err := s.config.KafkaGroups.Inspect(r.Context(), key)
	if err != nil && !errors.Is(err, groups.ErrNotFound) {
		return nil, nil, err
	}
	group := &api.KafkaGroup{
		Group: r.PathValue("group"), State: overview.State, Protocol: overview.Protocol, Members: len(overview.Members),
		Partitions: []api.KafkaGroupPartition{},
	}
	streams := map[string]*shard.Stream{}
	for _, topic := range overview.Topics {
		allowed := r.Caller.Grants.AllowedActions(rbac.GroupObject(key.Tenant, key.Namespace, topic.Name, group.Group))
		if allowed&(rbac.GroupConsume|rbac.GroupManage) == 0 {
			continue
		}
		stream, err := s.config.Catalog.Streams.Get(key.Tenant, key.Namespace, topic.Name)
		if err != nil || stream.ID != topic.StreamID {
			continue // the topic has just been deleted or created
		}
		streams[topic.Name] = stream
		c := groupHandler{r: r, stream: stream}
		if err := c.addKafkaTopic(group, &topic, overview.Members, allowed&rbac.GroupManage != 0); err != nil {
			return nil, nil, err
		}
	}
	if len(group.Topics) == 0 {
		return nil, nil, fmt.Errorf("group %w: %q has no topic that you may see", catalog.ErrNotFound, group.Group)
	}
	return group, streams, nil
}

// addKafkaTopic measures a group on c.stream, and appends the topic and its partitions to group.
func (c *groupHandler) addKafkaTopic(
	group *api.KafkaGroup, topic *groups.TopicOverview, members []groups.Member, mayReset bool,
) error {
	measured, contents, err := c.measureKafkaGroups([]health.KafkaGroup{{Offsets: topic.Offsets}})
	if err != nil {
		return err
	}
	total, committed := measured[0].GroupCounts, measured[0].Shards
	group.Lag += total.Lag
	group.Topics = append(group.Topics,
		api.KafkaGroupTopic{Topic: topic.Name, Lag: total.Lag, LostRecords: total.LostRecords, MayReset: mayReset})
	for index := range uint32(len(contents)) {
		p := api.KafkaGroupPartition{Topic: topic.Name, Partition: index, EndOffset: uint64(contents[index].End)}
		if len(committed) > 0 && committed[0].Shard == index {
			p.CommittedOffset, p.Lag = &committed[0].Position, committed[0].Lag
			committed = committed[1:]
		}
		if i, isOwned := topic.Owners[index]; isOwned && uint(i) < uint(len(members)) {
			m := &members[i]
			host := strings.TrimPrefix(m.Host, "/") // Kafka's protocol has the address in Java's notation
			p.Owner = &api.KafkaGroupMember{MemberID: m.ID, InstanceID: m.InstanceID, ClientID: m.ClientID, Host: host}
		}
		if p.CommittedOffset != nil || p.Owner != nil {
			group.Partitions = append(group.Partitions, p)
		}
	}
	return nil
}
