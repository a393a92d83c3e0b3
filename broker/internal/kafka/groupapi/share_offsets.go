package groupapi

import (
	"cmp"
	"context"
	"fmt"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/catalog"
	"felix/broker/internal/kafka/adminapi"
	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/kafka/groups/share"
	"felix/broker/internal/kafka/metadata"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/wal/record"
)

// This file describes, moves and deletes the positions of share groups. Clients send these requests to the group's
// coordinator, which calls the leaders of the partitions.

// A shareAdmin is an administrative request for one share group.
type shareAdmin struct {
	*adminapi.Request
	api    *ShareGroups
	caller groupCaller
	group  share.Description // zero if the coordinator has no such group
	exists bool
}

// beginShareAdmin authorizes a request, and loads its group. The result's caller can convert the error.
func (a *ShareGroups) beginShareAdmin(
	admin *adminapi.Request, name string, actions rbac.Action,
) (s *shareAdmin, err error) {
	s = &shareAdmin{Request: admin, api: a}
	s.caller, err = a.shareGroupCaller(name, actions)
	if err != nil {
		return s, err
	}
	s.group, err = a.Coordinator.DescribeShare(admin.Ctx, s.caller.Caller)
	s.exists = err == nil
	if err == groups.ErrNotFound {
		return s, nil
	}
	return s, err
}

// beginShareChange is like beginShareAdmin for a change, which requires a group without members.
func (a *ShareGroups) beginShareChange(admin *adminapi.Request, name string) (*shareAdmin, error) {
	s, err := a.beginShareAdmin(admin, name, rbac.GroupManage)
	if err == nil && len(s.group.Members) > 0 {
		err = fmt.Errorf("%w; stop its share consumers first", groups.ErrNotEmpty)
	}
	return s, err
}

// findShareTopic authorizes the group's use of a topic, and returns its stream.
func (s *shareAdmin) findShareTopic(name string) (*shard.Stream, error) {
	c := s.Client
	if err := s.BeginItem(); err != nil {
		return nil, err
	}
	if err := connection.CheckTopicName(name); err != nil {
		return nil, codes.Errorf(codes.UnknownTopicOrPartition, "%v", err)
	}
	if !s.AwaitCatalog() {
		return nil, s.CatalogErr
	}
	required, part := shareRequirement(s.caller.actions), service.GroupSubresource(s.caller.Name)
	if s.caller.MayUseGroup {
		required.KafkaAction = groupACLs[s.caller.actions].onTopic
	}
	stream, err := c.Session.Lookup(required, part, c.TenantBytes, c.NamespaceBytes, []byte(name))
	switch {
	case err != nil:
		return nil, err
	case stream == nil:
		return nil, service.NotFound("stream", c.Session.Tenant, c.Namespace, name)
	}
	return stream, checkShareTopic(stream)
}

func (s *shareAdmin) nativeGroup(stream *shard.Stream) service.GroupAdmin {
	return s.api.Service.Group(stream, s.caller.Name)
}

// audit records a change of the group in one stream before it is attempted, as the native protocol does.
func (s *shareAdmin) audit(action string, stream *shard.Stream) {
	object := service.PermissionObject(stream, s.caller.Name).String()
	s.Client.Session.Audit(catalog.AuditEvent{Tenant: s.caller.Tenant, Action: action, Object: object})
}

// shardCallCode returns the code for an error that may come from a call to a shard's leader.
func shardCallCode(err error) int16 {
	code := codes.OfAdmin(err)
	if code == codes.UnknownServerError || code == codes.NotLeaderOrFollower {
		return codes.RequestTimedOut
	}
	return code
}

// Approximate memory of one partition in a DescribeShareGroupOffsets response, and of its encoding.
const shareOffsetBytes = 128

type (
	shareOffsetsQuery = kmsg.DescribeShareGroupOffsetsRequestGroupTopic
	shareOffsetsTopic = kmsg.DescribeShareGroupOffsetsResponseGroupTopic
)

func (a *ShareGroups) DescribeOffsets(
	ctx context.Context, req *kmsg.DescribeShareGroupOffsetsRequest,
) (*kmsg.DescribeShareGroupOffsetsResponse, error) {
	admin := adminapi.NewRequest(ctx, a.Client)
	response := kmsg.NewPtrDescribeShareGroupOffsetsResponse()
	nameOf := func(g kmsg.DescribeShareGroupOffsetsRequestGroup) string { return g.GroupID }
	for query := range adminapi.DistinctItems(req.Groups, nameOf) {
		s, err := a.beginShareAdmin(admin, query.GroupID, observeGroupActions)
		result := kmsg.DescribeShareGroupOffsetsResponseGroup{
			GroupID: query.GroupID, ErrorCode: s.caller.code(err), ErrorMessage: codes.Message(err),
		}
		topics := query.Topics
		if topics == nil {
			indexes := partitionIndexes(s.group.Topics)
			for _, topic := range s.group.Topics {
				if s.caller.MayUse(topic.Name) { // An ACL on the group does not reveal its topics.
					topics = append(topics, shareOffsetsQuery{Topic: topic.Name, Partitions: indexes[:topic.Partitions]})
				}
			}
		}
		for i := 0; i < len(topics) && err == nil; i++ {
			a.Resources.ChargeMemory(len(topics[i].Partitions) * shareOffsetBytes)
			if err := a.Client.AwaitMemory(ctx); err != nil {
				return nil, err
			}
			result.Topics = append(result.Topics, s.describeTopic(topics[i]))
		}
		response.Groups = append(response.Groups, result)
	}
	return response, nil
}

// describeTopic returns the group's start offset and lag in partitions of one topic.
func (s *shareAdmin) describeTopic(query shareOffsetsQuery) shareOffsetsTopic {
	result := shareOffsetsTopic{Topic: query.Topic}
	var infos []queue.Info
	stream, err := s.findShareTopic(query.Topic)
	if err == nil {
		ctx, cancel := s.ShardContext()
		defer cancel()
		result.TopicID = connection.TopicID(stream)
		infos, _, err = s.nativeGroup(stream).Describe(ctx)
	}
	if codes.Of(err) == codes.UnknownTopicOrPartition {
		err = nil // As in Kafka, the group merely has no offsets there.
	}
	code, message := shardCallCode(err), codes.Message(err)
	for _, index := range query.Partitions {
		p := kmsg.DescribeShareGroupOffsetsResponseGroupTopicPartition{
			Partition: index, StartOffset: -1, LeaderEpoch: metadata.NoLeaderEpoch, Lag: -1, ErrorCode: code,
			ErrorMessage: message,
		}
		if index >= 0 && int(index) < len(infos) && infos[index].Exists {
			info := &infos[index]
			p.StartOffset = int64(info.Position)
			// Kafka's lag includes every record that the group has not settled.
			p.Lag = int64(info.Lag() + info.InFlight + info.AwaitingRedelivery + info.Delayed)
			p.LeaderEpoch = groups.HistoryEpoch(stream)
		}
		result.Partitions = append(result.Partitions, p)
	}
	return result
}

func (a *ShareGroups) AlterOffsets(
	ctx context.Context, req *kmsg.AlterShareGroupOffsetsRequest,
) (*kmsg.AlterShareGroupOffsetsResponse, error) {
	response := kmsg.NewPtrAlterShareGroupOffsetsResponse()
	s, err := a.beginShareChange(adminapi.NewRequest(ctx, a.Client), req.GroupID)
	var settings groups.ShareSettings
	if err == nil {
		err = s.caller.ignoreACLs() // A seek also moves the native workers, so it needs group.manage.
	}
	if err == nil {
		settings, err = a.Coordinator.ShareSettings(ctx, s.caller.Caller)
	}
	if err != nil {
		response.ErrorCode, response.ErrorMessage = s.caller.code(err), codes.Message(err)
		return response, nil
	}
	nameOf := func(t kmsg.AlterShareGroupOffsetsRequestTopic) string { return t.Topic }
	for topic, err := range adminapi.DistinctItems(req.Topics, nameOf) {
		result := kmsg.AlterShareGroupOffsetsResponseTopic{Topic: topic.Topic}
		var stream *shard.Stream
		if err == nil {
			stream, err = s.addTopic(topic.Topic, settings.Values)
		}
		var errs []error
		if err == nil {
			result.TopicID = connection.TopicID(stream)
			errs = s.seek(stream, topic.Partitions)
		}
		for i, p := range topic.Partitions {
			if errs != nil {
				err = errs[i]
			}
			result.Partitions = append(result.Partitions, kmsg.AlterShareGroupOffsetsResponseTopicPartition{
				Partition: p.Partition, ErrorCode: shardCallCode(err), ErrorMessage: codes.Message(err),
			})
		}
		response.Topics = append(response.Topics, result)
	}
	return response, nil
}

// addTopic creates the share group and its native group in a topic, as far as they are missing.
func (s *shareAdmin) addTopic(name string, settings map[string]string) (*shard.Stream, error) {
	stream, err := s.findShareTopic(name)
	if err != nil {
		return nil, err
	}
	ctx, cancel := s.ShardContext()
	defer cancel()
	topic := groups.ShareTopicOf(stream)
	if err := s.api.createNativeGroup(ctx, stream, s.caller.Name, settings); err != nil {
		return nil, err
	}
	if err := s.api.Coordinator.AddShareTopics(ctx, s.caller.Caller, []share.Topic{topic}); err != nil {
		return nil, codes.Errorf(s.caller.code(err), "%v", err)
	}
	return stream, nil
}

// seek moves the group in partitions of one topic, and returns an error or nil for each.
func (s *shareAdmin) seek(stream *shard.Stream, partitions []kmsg.AlterShareGroupOffsetsRequestTopicPartition) []error {
	errs := make([]error, len(partitions))
	starts := make(service.Starts)
	isNamed := make(map[int32]bool)
	for i, p := range partitions {
		_, err := shareShard(stream, p.Partition)
		switch {
		case err != nil:
			errs[i] = err
		case isNamed[p.Partition]:
			errs[i] = adminapi.ErrDuplicate
		case p.StartOffset < 0:
			errs[i] = codes.Errorf(codes.InvalidRequest, "the start offset is %d; it must not be negative",
				p.StartOffset)
		default:
			starts[uint32(p.Partition)] = record.Start{Kind: record.StartOffset, Offset: record.Offset(p.StartOffset)}
		}
		isNamed[p.Partition] = true
	}
	ctx, cancel := s.ShardContext()
	defer cancel()
	s.audit("request_group_seek", stream)
	shardErrs := s.nativeGroup(stream).SeekEach(ctx, starts)
	for i, p := range partitions {
		errs[i] = cmp.Or(errs[i], shardErrs[uint32(p.Partition)])
	}
	return errs
}

func (a *ShareGroups) DeleteOffsets(
	ctx context.Context, req *kmsg.DeleteShareGroupOffsetsRequest,
) (*kmsg.DeleteShareGroupOffsetsResponse, error) {
	response := kmsg.NewPtrDeleteShareGroupOffsetsResponse()
	s, err := a.beginShareChange(adminapi.NewRequest(ctx, a.Client), req.GroupID)
	if err == nil && !s.exists {
		err = groups.ErrNotFound
	}
	if err != nil {
		response.ErrorCode, response.ErrorMessage = s.caller.code(err), codes.Message(err)
		return response, nil
	}
	isAdded := make(map[string]bool)
	for _, topic := range s.group.Topics {
		isAdded[topic.Name] = true
	}
	nameOf := func(t kmsg.DeleteShareGroupOffsetsRequestTopic) string { return t.Topic }
	for topic := range adminapi.DistinctItems(req.Topics, nameOf) {
		result := kmsg.DeleteShareGroupOffsetsResponseTopic{Topic: topic.Topic}
		stream, err := s.findShareTopic(topic.Topic)
		if err == nil && !isAdded[topic.Topic] {
			err = codes.Errorf(codes.UnknownTopicOrPartition, "share group %s has no offsets for topic %s",
				req.GroupID, topic.Topic)
		}
		if err == nil {
			result.TopicID = connection.TopicID(stream)
			err = s.removeTopic(stream)
		}
		result.ErrorCode, result.ErrorMessage = shardCallCode(err), codes.Message(err)
		response.Topics = append(response.Topics, result)
	}
	return response, nil
}

// removeTopic deletes the native group of a topic, and then removes the topic from the share group. In this order, an
// interrupted request can be repeated.
func (s *shareAdmin) removeTopic(stream *shard.Stream) error {
	ctx, cancel := s.ShardContext()
	defer cancel()
	s.audit("request_group_delete", stream)
	if _, err := s.nativeGroup(stream).Delete(ctx); err != nil {
		return err
	}
	if err := s.api.Coordinator.RemoveShareTopic(ctx, s.caller.Caller, stream.Config.Name); err != nil {
		return codes.Errorf(s.caller.code(err), "%v", err)
	}
	return nil
}

// deleteShareTopics removes all topics of a share group that is about to be deleted. It does nothing for other groups.
func (a *ShareGroups) deleteShareTopics(admin *adminapi.Request, caller groupCaller) error {
	s := &shareAdmin{Request: admin, api: a, caller: caller}
	topics, err := a.Coordinator.PrepareDeletion(admin.Ctx, caller.Caller)
	if err != nil {
		return err
	}
	for _, topic := range topics {
		stream := a.streamOf(topic)
		if stream == nil {
			continue
		}
		if err := s.removeTopic(stream); err != nil {
			return fmt.Errorf("%w: %v", groups.ErrUnavailable, err) // The client retries.
		}
	}
	return nil
}
