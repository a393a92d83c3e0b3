package kafka

import (
	"context"
	"crypto/rand"
	"errors"
	"time"
	"unsafe"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/base/fair"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/kafka/groups/consumer"
	"felix/broker/internal/service"
	"felix/broker/rbac"
	"felix/netio/flow"
)

// This file has the requests of the consumer rebalance protocol (KIP-848).

// Approximate sizes in responses, without the strings.
const (
	assignedPartitionBytes = 24 // includes a topic ID, for a topic with one partition
	describedMemberBytes   = 32
)

func (c *conn) consumerGroupHeartbeat(
	ctx context.Context, req *kmsg.ConsumerGroupHeartbeatRequest,
) (*kmsg.ConsumerGroupHeartbeatResponse, error) {
	response := kmsg.NewPtrConsumerGroupHeartbeatResponse()
	caller, err := c.groupCaller(req.Group, rbac.GroupConsume)
	var result consumer.Response
	if err == nil {
		result, err = c.sendHeartbeat(ctx, &caller, req)
	}
	if err != nil {
		response.ErrorCode, response.ErrorMessage = caller.heartbeatCode(err, req.MemberEpoch), errorMessage(err)
		return response, nil
	}
	response.MemberID, response.MemberEpoch = &req.MemberID, result.MemberEpoch
	response.HeartbeatIntervalMillis = int32(result.Interval.Milliseconds())
	if result.Assignment == nil {
		return response, nil
	}
	response.Assignment = new(kmsg.ConsumerGroupHeartbeatResponseAssignment)
	for _, topic := range groupByTopic(result.Assignment) {
		response.Assignment.Topics = append(response.Assignment.Topics,
			kmsg.ConsumerGroupHeartbeatResponseAssignmentTopic{TopicID: topic.TopicID, Partitions: topic.Partitions})
	}
	return response, c.awaitResponseBudget(ctx, len(result.Assignment)*assignedPartitionBytes)
}

// sendHeartbeat passes a request to the coordinator. It sets the request's member ID if the broker must choose it.
func (c *conn) sendHeartbeat(
	ctx context.Context, caller *groupCaller, req *kmsg.ConsumerGroupHeartbeatRequest,
) (consumer.Response, error) {
	if req.Group == "" {
		return consumer.Response{}, &consumer.Error{Code: consumer.InvalidRequest, Message: "the group ID is empty"}
	}
	if req.Version == 0 && req.MemberID == "" && req.MemberEpoch == consumer.JoinEpoch {
		req.MemberID = rand.Text()
	}
	h := &consumer.Heartbeat{
		MemberID: req.MemberID, MemberEpoch: req.MemberEpoch, ClientID: c.clientID, ClientHost: c.clientHost(),
		InstanceID: req.InstanceID, RackID: req.RackID, Assignor: req.ServerAssignor,
		RebalanceTimeout: time.Duration(req.RebalanceTimeoutMillis) * time.Millisecond,
		Names:            req.SubscribedTopicNames, Regex: req.SubscribedTopicRegex,
	}
	if req.Topics != nil {
		h.Owned = []consumer.Partition{}
	}
	for _, topic := range req.Topics {
		for _, index := range topic.Partitions {
			h.Owned = append(h.Owned, consumer.Partition{Topic: topic.TopicID, Index: index})
		}
	}
	if err := h.Validate(); err != nil {
		return consumer.Response{}, err
	}
	matchTopics := func(regex string) ([]string, error) { return c.matchTopics(ctx, regex) }
	return c.server.config.Groups.ConsumerHeartbeat(ctx, caller.Caller, h, matchTopics)
}

// groupByTopic converts a sorted list of partitions. It leaves the names of the topics empty.
func groupByTopic(partitions []consumer.Partition) (topics []kmsg.AssignmentTopicPartition) {
	for i, p := range partitions {
		if i == 0 || p.Topic != partitions[i-1].Topic {
			topics = append(topics, kmsg.AssignmentTopicPartition{TopicID: p.Topic})
		}
		last := &topics[len(topics)-1]
		last.Partitions = append(last.Partitions, p.Index)
	}
	return topics
}

// A regexMatch is a connection's latest result of matchTopics. It is valid until the streams or the permissions
// change.
type regexMatch struct {
	regex           string
	permissionEpoch uint64
	streamsChanged  <-chan struct{}
	topics          []string
}

func (m *regexMatch) memoryBytes() int64 {
	return int64(len(m.regex) + cap(m.topics)*int(unsafe.Sizeof("")))
}

// rememberRegexMatch replaces c.lastRegexMatch, which is charged to the connection.
func (c *conn) rememberRegexMatch(match regexMatch) {
	c.memory.Add(flow.MemoryConnections, match.memoryBytes()-c.lastRegexMatch.memoryBytes())
	c.lastRegexMatch = match
}

// matchTopics returns the sorted topics that match a regular expression and that the client may read.
// The caller must not modify the result.
func (c *conn) matchTopics(ctx context.Context, regex string) ([]string, error) {
	// The epoch and the channel are obtained before the scan, so a change during the scan causes another scan.
	match := regexMatch{regex, c.session.PermissionEpoch(), c.session.StreamsChanged(), nil}
	last := &c.lastRegexMatch
	if last.regex == regex && last.permissionEpoch == match.permissionEpoch {
		select {
		case <-last.streamsChanged:
		default:
			return last.topics, nil
		}
	}
	release, err := c.server.regexMatches.Acquire(ctx, fair.Owner{Name: c.session.Tenant})
	if err != nil {
		return nil, groups.ErrNotCoordinator // the connection is about to close
	}
	defer release()
	streams, err := c.listTopics()
	if err != nil {
		return nil, groups.ErrNotCoordinator // the session has ended, and the client will retry
	}
	var readable []string
	for _, stream := range streams {
		if c.session.Allows(consumeRequirement, service.PermissionObject(stream)) {
			readable = append(readable, stream.Config.Name)
		}
	}
	match.topics, err = consumer.MatchTopics(regex, readable)
	if err == nil && len(match.topics) <= consumer.MaxTopics {
		c.rememberRegexMatch(match)
	}
	return match.topics, err
}

// heartbeatCode is like code for a heartbeat of the consumer protocol or of a share group.
func (g *groupCaller) heartbeatCode(err error, memberEpoch int32) int16 {
	code := g.code(err)
	switch {
	case errors.Is(err, groups.ErrForbiddenSubscription):
		return codeTopicAuthorizationFailed
	case code == codeGroupIDNotFound && memberEpoch == consumer.JoinEpoch:
		// The group has another protocol. After GROUP_ID_NOT_FOUND, librdkafka would show only the misleading code, and
		// franz-go would join again in a busy loop.
		return codeInconsistentGroupProtocol
	}
	return code
}

var errHiddenTopic = errors.New("the group has a topic that the client may not describe")

// memberTypeConsumer marks a member of the consumer protocol in a ConsumerGroupDescribe response.
const memberTypeConsumer = 1

func (c *conn) consumerGroupDescribe(
	ctx context.Context, req *kmsg.ConsumerGroupDescribeRequest,
) (*kmsg.ConsumerGroupDescribeResponse, error) {
	response := kmsg.NewPtrConsumerGroupDescribeResponse()
	responseBytes := 0
	for _, name := range distinct(req.Groups) {
		var d consumer.Description
		caller, err := c.groupCaller(name, observeGroupActions)
		if err == nil {
			d, err = c.server.config.Groups.DescribeConsumer(ctx, caller.Caller)
		}
		group := kmsg.NewConsumerGroupDescribeResponseGroup()
		group.Group, group.ErrorCode, group.ErrorMessage = name, caller.code(err), errorMessage(err)
		for _, topic := range d.Topics {
			if !caller.MayUse(topic) { // an ACL on the group does not reveal its topics
				caller.audit(topic)
				d, err = consumer.Description{}, errHiddenTopic
				group.ErrorCode, group.ErrorMessage = codeTopicAuthorizationFailed, errorMessage(err)
				break
			}
		}
		group.State, group.Epoch, group.AssignmentEpoch = d.State, d.Epoch, d.AssignmentEpoch
		group.AssignorName = d.Assignor
		for _, m := range d.Members {
			group.Members = append(group.Members, kmsg.ConsumerGroupDescribeResponseGroupMember{
				MemberID: m.ID, InstanceID: nullIfEmpty(m.InstanceID), RackID: nullIfEmpty(m.RackID),
				MemberEpoch: m.Epoch, MemberType: memberTypeConsumer, ClientID: m.ClientID, ClientHost: m.ClientHost,
				SubscribedTopics: m.Names, SubscribedTopicRegex: &m.Regex,
				Assignment:       describeAssignment(m.Assigned, d.Topics),
				TargetAssignment: describeAssignment(m.Target, d.Topics),
			})
			responseBytes += describedBytes(&group.Members[len(group.Members)-1])
		}
		if req.IncludeAuthorizedOperations && err == nil {
			group.AuthorizedOperations = caller.authorizedOperations()
		}
		response.Groups = append(response.Groups, group)
	}
	return response, c.awaitResponseBudget(ctx, responseBytes)
}

// describeAssignment converts a sorted list of partitions, and omits the topics that have no entry in names.
func describeAssignment(partitions []consumer.Partition, names map[consumer.TopicID]string) (a kmsg.Assignment) {
	for _, topic := range groupByTopic(partitions) {
		topic.Topic = names[topic.TopicID]
		if topic.Topic != "" {
			a.TopicPartitions = append(a.TopicPartitions, topic)
		}
	}
	return a
}

// describedBytes returns the approximate size of a member in a response.
func describedBytes(m *kmsg.ConsumerGroupDescribeResponseGroupMember) int {
	bytes := describedMemberBytes + len(m.MemberID) + len(m.ClientID) + len(*m.SubscribedTopicRegex)
	for _, name := range m.SubscribedTopics {
		bytes += len(name)
	}
	for _, a := range [...]kmsg.Assignment{m.Assignment, m.TargetAssignment} {
		for _, topic := range a.TopicPartitions {
			bytes += len(topic.Topic) + len(topic.Partitions)*assignedPartitionBytes
		}
	}
	return bytes
}
