package groupapi

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/kafka/groups/share"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/netio"
	"felix/wal/record"
)

// This file has the membership of share groups (KIP-932).

// shareSetupTimeout limits the time for which a heartbeat creates native groups. The next heartbeat continues the work.
const shareSetupTimeout = 8 * time.Second

// ShareGroups serves the requests for the members, the offsets and the settings of share groups.
type ShareGroups struct {
	Socket      *connection.Socket
	Client      *connection.Client
	Resources   *connection.Resources
	Service     *service.Service
	Coordinator *groups.Coordinator
	Now         func() time.Time
}

// shareGroupCaller is like newGroupCaller for a share group, whose name must also be valid for a native group.
func (a *ShareGroups) shareGroupCaller(name string, actions rbac.Action) (groupCaller, error) {
	caller, err := newGroupCaller(a.Client, name, actions)
	if err != nil {
		return caller, err
	}
	if err := record.CheckName("group", name); err != nil {
		return caller, codes.Errorf(codes.InvalidGroupID, "a share group is a work queue of felix: %v", err)
	}
	return caller, nil
}

// checkShareTopic returns an error unless share groups can consume the stream.
func checkShareTopic(stream *shard.Stream) error {
	if !stream.Config.Durable {
		return codes.Errorf(codes.InvalidRequest, "topic %s is in memory, and share groups need a durable topic; "+
			"create it again", stream.Config.Name)
	}
	return nil
}

// streamOf returns the stream of a share group's topic, or nil if it has been deleted.
func (a *ShareGroups) streamOf(topic share.Topic) *shard.Stream {
	return a.Client.Session.StreamByID(a.Client.Namespace, topic.StreamID)
}

func (a *ShareGroups) Heartbeat(
	ctx context.Context, req *kmsg.ShareGroupHeartbeatRequest,
) (*kmsg.ShareGroupHeartbeatResponse, error) {
	h := &share.Heartbeat{
		MemberID: req.MemberID, MemberEpoch: req.MemberEpoch, ClientID: a.Client.ID, ClientHost: a.Socket.ClientHost(),
		RackID: req.RackID, Names: req.SubscribedTopicNames,
	}
	caller, err := a.shareGroupCaller(req.GroupID, rbac.GroupConsume)
	if err == nil {
		err = h.Validate()
	}
	var result share.Response
	if err == nil {
		prepare := func(pending []share.PendingTopic, settings map[string]string) ([]share.Topic, error) {
			return a.prepareShareTopics(ctx, req.GroupID, pending, settings)
		}
		result, err = a.Coordinator.ShareHeartbeat(ctx, caller.Caller, h, prepare)
	}
	response := kmsg.NewPtrShareGroupHeartbeatResponse()
	if err != nil {
		response.ErrorCode, response.ErrorMessage = caller.heartbeatCode(err, req.MemberEpoch), codes.Message(err)
		return response, nil
	}
	response.MemberID, response.MemberEpoch = &req.MemberID, result.MemberEpoch
	response.HeartbeatIntervalMillis = int32(result.Interval.Milliseconds())
	if result.Assignment == nil {
		return response, nil
	}
	response.Assignment = new(kmsg.ShareGroupHeartbeatResponseAssignment)
	indexes, responseBytes := partitionIndexes(result.Assignment), 0
	for _, topic := range result.Assignment {
		response.Assignment.TopicPartitions = append(response.Assignment.TopicPartitions,
			kmsg.ShareGroupHeartbeatResponseAssignmentTopicPartition{
				TopicID: topic.ID, Partitions: indexes[:topic.Partitions],
			})
		responseBytes += assignedTopicBytes(topic)
	}
	return response, a.Resources.AwaitResponseBudget(ctx, responseBytes)
}

// prepareShareTopics implements groups.PrepareFunc. Only permanent errors reject the heartbeat.
func (a *ShareGroups) prepareShareTopics(
	ctx context.Context, group string, pending []share.PendingTopic, settings map[string]string,
) (prepared []share.Topic, _ error) {
	ctx, cancel := context.WithTimeout(ctx, shareSetupTimeout)
	defer cancel()
	for _, topic := range pending {
		stream := a.streamOf(topic.Topic)
		if stream == nil {
			continue
		}
		if err := checkShareTopic(stream); err != nil {
			return nil, err
		}
		exists, err := false, error(nil)
		if topic.WasAdded {
			exists, err = a.Service.Group(stream, group).IsCreated(ctx)
		}
		if err == nil && !exists {
			err = a.createNativeGroup(ctx, stream, group, settings)
		}
		switch rejection, isRejected := errors.AsType[*service.Error](err); {
		case err == nil:
			prepared = append(prepared, topic.Topic)
		case isRejected && rejection.Kind == service.KindLimitExceeded:
			return nil, codes.Errorf(codes.GroupMaxSizeReached, "%v", err)
		default:
			a.Socket.Warn(netio.LogShareGroup, "share group %s cannot use topic %s yet: %v", group, topic.Name, err)
		}
	}
	return prepared, nil
}

// partitionIndexes returns the numbers from 0 to the highest partition of any topic. Assignments share the result.
func partitionIndexes(topics []share.Topic) (indexes []int32) {
	for _, topic := range topics {
		for i := int32(len(indexes)); i < topic.Partitions; i++ {
			indexes = append(indexes, i)
		}
	}
	return indexes
}

// assignedTopicBytes returns the approximate size of a topic in an assignment.
func assignedTopicBytes(topic share.Topic) int {
	return assignedPartitionBytes + len(topic.Name) + 4*int(topic.Partitions)
}

// shareAssignor is the name of Kafka's only assignor for share groups. Tools display it.
const shareAssignor = "simple"

func (a *ShareGroups) Describe(
	ctx context.Context, req *kmsg.ShareGroupDescribeRequest,
) (*kmsg.ShareGroupDescribeResponse, error) {
	response := kmsg.NewPtrShareGroupDescribeResponse()
	responseBytes := 0
	for _, name := range connection.Distinct(req.GroupIDs) {
		var d share.Description
		caller, err := a.shareGroupCaller(name, observeGroupActions)
		if err == nil {
			d, err = a.Coordinator.DescribeShare(ctx, caller.Caller)
		}
		if err == nil {
			err = checkTopicsAreVisible(&caller, &d)
		}
		group := kmsg.NewShareGroupDescribeResponseGroup()
		group.GroupID, group.ErrorCode, group.ErrorMessage = name, caller.code(err), codes.Message(err)
		if err == nil {
			group.GroupState, group.GroupEpoch, group.AssignmentEpoch = d.State, d.Epoch, d.Epoch
			group.Assignor = shareAssignor
			responseBytes += describeShareMembers(&group, &d)
		}
		if req.IncludeAuthorizedOperations && err == nil {
			group.AuthorizedOperations = caller.authorizedOperations()
		}
		response.Groups = append(response.Groups, group)
	}
	return response, a.Resources.AwaitResponseBudget(ctx, responseBytes)
}

// checkTopicsAreVisible returns an error if the members subscribe to a topic that the client may not describe. An ACL
// on the group does not reveal its topics.
func checkTopicsAreVisible(caller *groupCaller, d *share.Description) error {
	isChecked := make(map[string]bool)
	for _, m := range d.Members {
		for _, topic := range m.Names {
			if !isChecked[topic] && !caller.MayUse(topic) {
				caller.audit(topic)
				return codes.Errorf(codes.TopicAuthorizationFailed, "%v", errHiddenTopic)
			}
			isChecked[topic] = true
		}
	}
	return nil
}

// describeShareMembers adds the members of d to group, and returns their approximate size in the response.
func describeShareMembers(group *kmsg.ShareGroupDescribeResponseGroup, d *share.Description) (bytes int) {
	indexes := partitionIndexes(d.Topics)
	compareName := func(topic share.Topic, name string) int { return strings.Compare(topic.Name, name) }
	for _, m := range d.Members {
		member := kmsg.ShareGroupDescribeResponseGroupMember{
			MemberID: m.ID, RackID: nullIfEmpty(m.RackID), MemberEpoch: m.Epoch, ClientID: m.ClientID,
			ClientHost: m.ClientHost, SubscribedTopicNames: m.Names,
		}
		bytes += describedMemberBytes + len(m.ID) + len(m.RackID) + len(m.ClientID)
		for _, name := range m.Names {
			bytes += len(name)
			i, isAssigned := slices.BinarySearchFunc(d.Topics, name, compareName)
			if !isAssigned {
				continue
			}
			member.Assignment.TopicPartitions = append(member.Assignment.TopicPartitions,
				kmsg.ShareGroupDescribeResponseGroupMemberAssignmentTopicPartition{
					TopicID: d.Topics[i].ID, Topic: name, Partitions: indexes[:d.Topics[i].Partitions],
				})
			bytes += assignedTopicBytes(d.Topics[i])
		}
		group.Members = append(group.Members, member)
	}
	return bytes
}
