package groupapi

import (
	"context"
	"crypto/rand"
	"errors"
	"time"
	"unsafe"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/base/fair"
	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/kafka/groups/consumer"
	"felix/broker/internal/service"
	"felix/broker/rbac"
	"felix/netio/flow"
)

// This file has the requests of the consumer rebalance protocol (KIP-848).

// Approximate sizes in responses, without the strings.
const (
	// MaxRegexMatches limits the regular expressions that a tenant evaluates at a time.
	MaxRegexMatches        = 1
	assignedPartitionBytes = 24 // includes a topic ID, for a topic with one partition
	describedMemberBytes   = 32
)

// ConsumerGroups serves the requests of the consumer rebalance protocol.
type ConsumerGroups struct {
	Socket       *connection.Socket
	Client       *connection.Client
	Resources    *connection.Resources
	Coordinator  *groups.Coordinator
	RegexMatches *fair.Semaphore

	lastRegexMatch regexMatch
}

func (a *ConsumerGroups) Heartbeat(
	ctx context.Context, req *kmsg.ConsumerGroupHeartbeatRequest,
) (*kmsg.ConsumerGroupHeartbeatResponse, error) {
	response := kmsg.NewPtrConsumerGroupHeartbeatResponse()
	caller, err := newGroupCaller(a.Client, req.Group, rbac.GroupConsume)
	var result consumer.Response
	if err == nil {
		result, err = a.sendHeartbeat(ctx, &caller, req)
	}
	if err != nil {
		response.ErrorCode, response.ErrorMessage = caller.heartbeatCode(err, req.MemberEpoch), codes.Message(err)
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
	return response, a.Resources.AwaitResponseBudget(ctx, len(result.Assignment)*assignedPartitionBytes)
}

// sendHeartbeat passes a request to the coordinator. It sets the request's member ID if the broker must choose it.
func (a *ConsumerGroups) sendHeartbeat(
	ctx context.Context, caller *groupCaller, req *kmsg.ConsumerGroupHeartbeatRequest,
) (consumer.Response, error) {
	if req.Group == "" {
		return consumer.Response{}, &consumer.Error{Code: consumer.InvalidRequest, Message: "the group ID is empty"}
	}
	if req.Version == 0 && req.MemberID == "" && req.MemberEpoch == consumer.JoinEpoch {
		req.MemberID = rand.Text()
	}
	h := &consumer.Heartbeat{
		MemberID: req.MemberID, MemberEpoch: req.MemberEpoch, ClientID: a.Client.ID, ClientHost: a.Socket.ClientHost(),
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
	matchTopics := func(regex string) ([]string, error) { return a.matchTopics(ctx, regex) }
	return a.Coordinator.ConsumerHeartbeat(ctx, caller.Caller, h, matchTopics)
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

// rememberRegexMatch replaces a.lastRegexMatch, which is charged to the connection.
func (a *ConsumerGroups) rememberRegexMatch(match regexMatch) {
	a.Client.Memory.Add(flow.MemoryConnections, match.memoryBytes()-a.lastRegexMatch.memoryBytes())
	a.lastRegexMatch = match
}

// Close releases the memory of the remembered match.
func (a *ConsumerGroups) Close() { a.rememberRegexMatch(regexMatch{}) }

// matchTopics returns the sorted topics that match a regular expression and that the client may read.
// The caller must not modify the result.
func (a *ConsumerGroups) matchTopics(ctx context.Context, regex string) ([]string, error) {
	// The epoch and the channel are obtained before the scan, so a change during the scan causes another scan.
	match := regexMatch{regex, a.Client.Session.PermissionEpoch(), a.Client.Session.StreamsChanged(), nil}
	last := &a.lastRegexMatch
	if last.regex == regex && last.permissionEpoch == match.permissionEpoch {
		select {
		case <-last.streamsChanged:
		default:
			return last.topics, nil
		}
	}
	release, err := a.RegexMatches.Acquire(ctx, fair.Owner{Name: a.Client.Session.Tenant})
	if err != nil {
		return nil, groups.ErrNotCoordinator // the connection is about to close
	}
	defer release()
	streams, err := a.Client.ListTopics()
	if err != nil {
		return nil, groups.ErrNotCoordinator // the session has ended, and the client will retry
	}
	var readable []string
	for _, stream := range streams {
		if a.Client.Session.Allows(rbac.KafkaFetch, service.PermissionObject(stream)) {
			readable = append(readable, stream.Config.Name)
		}
	}
	match.topics, err = consumer.MatchTopics(regex, readable)
	if err == nil && len(match.topics) <= consumer.MaxTopics {
		a.rememberRegexMatch(match)
	}
	return match.topics, err
}

// heartbeatCode is like code for a heartbeat of the consumer protocol or of a share group.
func (g *groupCaller) heartbeatCode(err error, memberEpoch int32) int16 {
	code := g.code(err)
	switch {
	case errors.Is(err, groups.ErrForbiddenSubscription):
		return codes.TopicAuthorizationFailed
	case code == codes.GroupIDNotFound && memberEpoch == consumer.JoinEpoch:
		// The group has another protocol. After GROUP_ID_NOT_FOUND, librdkafka would show only the misleading code, and
		// franz-go would join again in a busy loop.
		return codes.InconsistentGroupProtocol
	}
	return code
}

var errHiddenTopic = errors.New("the group has a topic that the client may not describe")

// memberTypeConsumer marks a member of the consumer protocol in a ConsumerGroupDescribe response.
const memberTypeConsumer = 1

func (a *ConsumerGroups) Describe(
	ctx context.Context, req *kmsg.ConsumerGroupDescribeRequest,
) (*kmsg.ConsumerGroupDescribeResponse, error) {
	response := kmsg.NewPtrConsumerGroupDescribeResponse()
	responseBytes := 0
	for _, name := range connection.Distinct(req.Groups) {
		var d consumer.Description
		caller, err := newGroupCaller(a.Client, name, observeGroupActions)
		if err == nil {
			d, err = a.Coordinator.DescribeConsumer(ctx, caller.Caller)
		}
		group := kmsg.NewConsumerGroupDescribeResponseGroup()
		group.Group, group.ErrorCode, group.ErrorMessage = name, caller.code(err), codes.Message(err)
		for _, topic := range d.Topics {
			if !caller.MayUse(topic) { // an ACL on the group does not reveal its topics
				caller.audit(topic)
				d, err = consumer.Description{}, errHiddenTopic
				group.ErrorCode, group.ErrorMessage = codes.TopicAuthorizationFailed, codes.Message(err)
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
	return response, a.Resources.AwaitResponseBudget(ctx, responseBytes)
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
