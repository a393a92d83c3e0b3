package kafka

import (
	"slices"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// operatorScenario covers the read-only APIs that operator tools call.
func operatorScenario(s *session) {
	s.prepareTopic("t", 2)
	logDirs := func(step string, topics ...kmsg.DescribeLogDirsRequestTopic) {
		s.step(step, versioned(s, &kmsg.DescribeLogDirsRequest{Topics: topics}))
	}
	type selected = kmsg.DescribeLogDirsRequestTopic
	logDirs("log directories", selected{Topic: s.name("t"), Partitions: []int32{0, 1}})
	logDirs("repeated and unknown partitions", selected{Topic: s.name("t"), Partitions: []int32{1, 1, 7}})
	logDirs("log directories of an unknown topic", selected{Topic: s.name("unknown"), Partitions: []int32{0}})

	reassignments := &kmsg.ListPartitionReassignmentsRequest{TimeoutMillis: requestTimeoutMillis}
	s.step("all reassignments", reassignments)
	reassignments.Topics = []kmsg.ListPartitionReassignmentsRequestTopic{
		{Topic: s.name("t"), Partitions: []int32{0, 7}}, {Topic: s.name("unknown"), Partitions: []int32{0}},
	}
	s.step("some reassignments", reassignments)

	resources := func(kind kmsg.ConfigResourceType) *kmsg.ListConfigResourcesRequest {
		return versioned(s, &kmsg.ListConfigResourcesRequest{ResourceTypes: []int8{int8(kind)}})
	}
	s.step("brokers", resources(kmsg.ConfigResourceTypeBroker))
	s.step("client metrics", resources(kmsg.ConfigResourceTypeClientMetrics))
	s.step("unknown resource type", resources(3))
	request := resources(kmsg.ConfigResourceTypeTopic)
	topics := s.send(request).(*kmsg.ListConfigResourcesResponse)
	topics.ConfigResources = slices.DeleteFunc(topics.ConfigResources,
		func(r kmsg.ListConfigResourcesResponseConfigResource) bool { return r.Name != s.name("t") })
	s.record("topics", request, topics)

	type filter = kmsg.DescribeClientQuotasRequestComponent
	quotas := func(step string, components ...filter) {
		s.step(step, versioned(s, &kmsg.DescribeClientQuotasRequest{Components: components}))
	}
	anyUser := filter{EntityType: "user", MatchType: kmsg.QuotasMatchTypeAny}
	quotas("all quotas")
	quotas("quotas of a user", filter{EntityType: "user", Match: new("alice")})
	quotas("exact match without a name", filter{EntityType: "user"})
	quotas("default with a name", filter{EntityType: "user", MatchType: kmsg.QuotasMatchTypeDefault, Match: new("a")})
	quotas("repeated entity type", anyUser, anyUser)
	quotas("unknown entity type", filter{EntityType: "tenant", MatchType: kmsg.QuotasMatchTypeAny})
	quotas("user and address", anyUser, filter{EntityType: "ip", MatchType: kmsg.QuotasMatchTypeAny})

	quorum := func(step, topic string, partition int32) {
		partitions := []kmsg.DescribeQuorumRequestTopicPartition{{Partition: partition}}
		topics := []kmsg.DescribeQuorumRequestTopic{{Topic: topic, Partitions: partitions}}
		s.step(step, versioned(s, &kmsg.DescribeQuorumRequest{Topics: topics}))
	}
	quorum("quorum", "__cluster_metadata", 0)
	quorum("unknown partition of the quorum", "__cluster_metadata", 1)
	quorum("unknown topic of the quorum", s.name("t"), 0)
}

// quotasScenario changes the quotas of a user and of the default user, and removes them again.
func quotasScenario(s *session) {
	type entity = kmsg.AlterClientQuotasRequestEntryEntity
	type op = kmsg.AlterClientQuotasRequestEntryOp
	alter := func(e entity, ops ...op) *kmsg.AlterClientQuotasRequest {
		entries := []kmsg.AlterClientQuotasRequestEntry{{Entity: []entity{e}, Ops: ops}}
		return versioned(s, &kmsg.AlterClientQuotasRequest{Entries: entries})
	}
	changeAndDescribe := func(step string, request *kmsg.AlterClientQuotasRequest) {
		s.change(step, request)
		s.step("after "+step, versioned(s, &kmsg.DescribeClientQuotasRequest{}))
	}
	validateOnly := func(r *kmsg.AlterClientQuotasRequest) { r.ValidateOnly = true }
	user := entity{Type: "user", Name: new("alice")}
	producerRate := op{Key: "producer_byte_rate", Value: 1e9}
	consumerRate := op{Key: "consumer_byte_rate", Value: 2e9}
	for _, e := range []entity{user, {Type: "user"}} {
		changeAndDescribe("validation", with(alter(e, producerRate), validateOnly))
		changeAndDescribe("creation", alter(e, producerRate))
		changeAndDescribe("replacement", alter(e, op{Key: producerRate.Key, Remove: true}, consumerRate))
		changeAndDescribe("removal", alter(e, op{Key: consumerRate.Key, Remove: true}))
	}
	s.step("unknown key", alter(user, op{Key: "unknown", Value: 1}))
	s.step("negative rate", alter(user, op{Key: producerRate.Key, Value: -1}))
	s.step("unknown entity type", alter(entity{Type: "tenant"}, producerRate))
}
