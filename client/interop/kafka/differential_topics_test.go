package kafka

import (
	"fmt"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// The functions that build requests take short names, and add the session's prefix.

const requestTimeoutMillis = 60_000

func (s *session) metadata(mayCreate bool, topics ...string) *kmsg.MetadataRequest {
	r := versioned(s, kmsg.NewPtrMetadataRequest())
	r.AllowAutoTopicCreation = mayCreate
	for _, topic := range topics {
		r.Topics = append(r.Topics, kmsg.MetadataRequestTopic{Topic: new(s.name(topic))})
	}
	return r
}

// createTopic takes settings in the form "name=value".
func (s *session) createTopic(topic string, partitions int32, settings ...string) *kmsg.CreateTopicsRequest {
	s.topics = append(s.topics, topic)
	created := kmsg.CreateTopicsRequestTopic{Topic: s.name(topic), NumPartitions: partitions, ReplicationFactor: 1}
	for _, setting := range settings {
		name, value, _ := strings.Cut(setting, "=")
		created.Configs = append(created.Configs, kmsg.CreateTopicsRequestTopicConfig{Name: name, Value: &value})
	}
	return versioned(s, &kmsg.CreateTopicsRequest{
		TimeoutMillis: requestTimeoutMillis, Topics: []kmsg.CreateTopicsRequestTopic{created},
	})
}

// prepareTopic creates a topic without recording a step, and returns its ID.
func (s *session) prepareTopic(topic string, partitions int32, settings ...string) [16]byte {
	response := s.send(atLeast(7, s.createTopic(topic, partitions, settings...)))
	id := response.(*kmsg.CreateTopicsResponse).Topics[0].TopicID
	s.aliases[string(id[:])] = "ID of " + topic
	s.topicIDs[topic] = id
	s.awaitChanges()
	return id
}

func (s *session) deleteTopics(topics ...string) *kmsg.DeleteTopicsRequest {
	r := versioned(s, &kmsg.DeleteTopicsRequest{TimeoutMillis: requestTimeoutMillis})
	for _, topic := range slices.Compact(slices.Sorted(slices.Values(topics))) {
		r.TopicNames = append(r.TopicNames, s.name(topic))
		r.Topics = append(r.Topics, kmsg.DeleteTopicsRequestTopic{Topic: new(s.name(topic))})
	}
	return r
}

func (s *session) createPartitions(topic string, count int32) *kmsg.CreatePartitionsRequest {
	return versioned(s, &kmsg.CreatePartitionsRequest{
		TimeoutMillis: requestTimeoutMillis,
		Topics:        []kmsg.CreatePartitionsRequestTopic{{Topic: s.name(topic), Count: count}},
	})
}

func (s *session) describeResource(
	kind kmsg.ConfigResourceType, fullName string, settings ...string,
) *kmsg.DescribeConfigsRequest {
	return versioned(s, &kmsg.DescribeConfigsRequest{Resources: []kmsg.DescribeConfigsRequestResource{
		{ResourceType: kind, ResourceName: fullName, ConfigNames: settings},
	}})
}

func (s *session) describeTopic(topic string, settings ...string) *kmsg.DescribeConfigsRequest {
	return s.describeResource(kmsg.ConfigResourceTypeTopic, s.name(topic), settings...)
}

func (s *session) alter(topic, setting string, value *string) *kmsg.AlterConfigsRequest {
	return versioned(s, &kmsg.AlterConfigsRequest{Resources: []kmsg.AlterConfigsRequestResource{{
		ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: s.name(topic),
		Configs: []kmsg.AlterConfigsRequestResourceConfig{{Name: setting, Value: value}},
	}}})
}

func (s *session) alterIncrementally(
	topic, setting string, op kmsg.IncrementalAlterConfigOp, value *string,
) *kmsg.IncrementalAlterConfigsRequest {
	return versioned(s, &kmsg.IncrementalAlterConfigsRequest{Resources: []kmsg.IncrementalAlterConfigsRequestResource{{
		ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: s.name(topic),
		Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{{Name: setting, Op: op, Value: value}},
	}}})
}

// twice repeats the elements of a list.
func twice[T any](list *[]T) { *list = append(*list, *list...) }

func clusterScenario(s *session) {
	versions := versioned(s, &kmsg.ApiVersionsRequest{ClientSoftwareName: "test", ClientSoftwareVersion: "1.0"})
	s.step("versions", versions)
	versions.ClientSoftwareName = "not valid!"
	if versions.Version >= 3 {
		s.step("invalid software name", versions)
	}
	versions.Version = 99
	s.step("future version of ApiVersions", versions)
	s.step("future version of Metadata", atLeast(99, s.metadata(false, "t")))

	describe := versioned(s, kmsg.NewPtrDescribeClusterRequest())
	s.step("describe", describe)
	describe.IncludeClusterAuthorizedOperations, describe.IncludeFencedBrokers = true, true
	s.step("operations", describe)
	describe.IncludeClusterAuthorizedOperations, describe.EndpointType = false, 2
	s.step("controllers", describe)
	describe.EndpointType = 9
	s.step("unknown endpoint type", describe)

	s.awaitCoordinator()
	s.step("group coordinator", s.findCoordinator(0, s.name("g"), s.name("h")))
	s.step("coordinator of the empty name", s.findCoordinator(0, ""))
	s.step("repeated coordinator", s.findCoordinator(0, s.name("g"), s.name("g")))
	s.awaitTransactionCoordinator()
	s.step("transaction coordinator", atLeast(1, s.findCoordinator(1, s.name("x"))))
	s.step("share coordinator", atLeast(1, s.findCoordinator(2, s.name("x"))))
	s.step("unknown coordinator type", atLeast(1, s.findCoordinator(9, s.name("x"))))
	share := &kmsg.ShareGroupHeartbeatRequest{GroupID: s.name("g"), MemberID: "m", MemberEpoch: 5}
	s.step("share group", versioned(s, share))
}

func saslScenario(s *session) {
	handshake := func(mechanism string) *kmsg.SASLHandshakeRequest {
		return &kmsg.SASLHandshakeRequest{Version: 1, Mechanism: mechanism}
	}
	authenticate := func(message string) kmsg.Request {
		return versioned(s, &kmsg.SASLAuthenticateRequest{SASLAuthBytes: []byte(message)})
	}
	reconnect := func() {
		s.disconnect()
		s.conn = s.dial(s.target.saslAddr)
	}
	probe := atLeast(4, s.metadata(false, "t"))
	reconnect()
	s.step("handshake", versioned(s, handshake("PLAIN")))
	reconnect()
	s.step("unknown mechanism", versioned(s, handshake("GSSAPI")))
	s.step("request after an unknown mechanism", probe)
	reconnect()
	s.send(handshake("PLAIN"))
	s.step("malformed credentials", authenticate("nonsense"))
	s.step("request after a failure", probe)
	reconnect()
	s.send(handshake("PLAIN"))
	s.step("credentials", authenticate("\x00"+s.target.saslUser+"\x00secret"))
	s.step("request after a success", probe)
	s.step("credentials without a handshake", authenticate("\x00"+s.target.saslUser+"\x00secret"))
	s.disconnect()
}

// securityScenario runs without an authorizer in Kafka, and without authentication in felix.
func securityScenario(s *session) {
	const matchAny = 1
	s.step("describe ACLs", versioned(s, &kmsg.DescribeACLsRequest{
		ResourceType: matchAny, ResourcePatternType: matchAny, Operation: matchAny, PermissionType: matchAny,
	}))
	s.step("create ACLs", versioned(s, &kmsg.CreateACLsRequest{Creations: []kmsg.CreateACLsRequestCreation{{
		ResourceType: kmsg.ACLResourceTypeTopic, ResourceName: "t",
		ResourcePatternType: kmsg.ACLResourcePatternTypeLiteral, Principal: "User:alice", Host: "*",
		Operation: kmsg.ACLOperationRead, PermissionType: kmsg.ACLPermissionTypeAllow,
	}}}))
	s.step("delete ACLs", versioned(s, &kmsg.DeleteACLsRequest{Filters: []kmsg.DeleteACLsRequestFilter{{
		ResourceType: matchAny, ResourcePatternType: matchAny, Operation: matchAny, PermissionType: matchAny,
	}}}))
	s.step("all users", &kmsg.DescribeUserSCRAMCredentialsRequest{})
	s.step("unknown user", &kmsg.DescribeUserSCRAMCredentialsRequest{
		Users: []kmsg.DescribeUserSCRAMCredentialsRequestUser{{Name: "alice"}},
	})
	s.step("delete credential", &kmsg.AlterUserSCRAMCredentialsRequest{
		Deletions: []kmsg.AlterUserSCRAMCredentialsRequestDeletion{{Name: "alice", Mechanism: 1}},
	})
}

func metadataScenario(s *session) {
	id := s.prepareTopic("t", 3)
	s.step("existing", s.metadata(false, "t"))
	s.step("repeated", s.metadata(false, "t", "t"))
	s.step("unknown", atLeast(4, s.metadata(false, "t", "unknown")))
	s.step("invalid name", s.metadata(true, "a b", strings.Repeat("x", 250)))
	s.step("invalid name without creation", atLeast(4, s.metadata(false, "a b")))
	s.step("no topics", with(atLeast(1, s.metadata(false)), func(r *kmsg.MetadataRequest) {
		r.Topics = []kmsg.MetadataRequestTopic{}
	}))
	s.step("operations", with(s.metadata(false, "t"), func(r *kmsg.MetadataRequest) {
		r.IncludeClusterAuthorizedOperations, r.IncludeTopicAuthorizedOperations = true, true
	}))
	s.step("by ID", with(atLeast(12, s.metadata(false)), func(r *kmsg.MetadataRequest) {
		r.Topics = []kmsg.MetadataRequestTopic{{TopicID: id}, {TopicID: [16]byte{1, 2, 3}}}
	}))

	awaitTopic := func(topic string) {
		s.topics = append(s.topics, topic)
		s.await("topic "+topic, func() bool {
			return s.send(atLeast(4, s.metadata(false, topic))).(*kmsg.MetadataResponse).Topics[0].ErrorCode == 0
		})
	}
	s.step("auto-creation", s.metadata(true, "new"))
	awaitTopic("new")
	s.step("after auto-creation", s.metadata(false, "new"))

	request := s.metadata(false)
	all := s.send(request).(*kmsg.MetadataResponse)
	all.Topics = slices.DeleteFunc(all.Topics, func(topic kmsg.MetadataResponseTopic) bool {
		return !strings.HasPrefix(*topic.Topic, s.prefix)
	})
	s.record("all topics", request, all)
}

func pagesScenario(s *session) {
	s.prepareTopic("a", 3)
	s.prepareTopic("b", 2)
	describe := func(step string, limit int32, cursor *kmsg.DescribeTopicPartitionsRequestCursor, topics ...string) {
		r := &kmsg.DescribeTopicPartitionsRequest{ResponsePartitionLimit: limit, Cursor: cursor}
		for _, topic := range topics {
			r.Topics = append(r.Topics, kmsg.DescribeTopicPartitionsRequestTopic{Topic: s.name(topic)})
		}
		s.step(step, r)
	}
	at := func(topic string, partition int32) *kmsg.DescribeTopicPartitionsRequestCursor {
		return &kmsg.DescribeTopicPartitionsRequestCursor{Topic: s.name(topic), Partition: partition}
	}
	for limit := range int32(7) {
		describe(fmt.Sprint("limit ", limit), limit, nil, "b", "a")
	}
	describe("unknown", 100, nil, "a", "unknown")
	describe("invalid name", 100, nil, "a b")
	describe("repeated", 100, nil, "a", "a")
	describe("cursor", 2, at("a", 2), "a", "b")
	describe("cursor in the second topic", 100, at("b", 1), "a", "b")
	describe("cursor after the last partition", 100, at("a", 3), "a", "b")
	describe("negative cursor", 100, at("a", -1), "a", "b")
	describe("cursor in another topic", 100, at("a", 0), "b")
	describe("all topics", 2, at("a", 0))
}

func topicsScenario(s *session) {
	type create = kmsg.CreateTopicsRequest
	type topic = kmsg.CreateTopicsRequestTopic
	s.change("create", s.createTopic("t", 2, "retention.ms=86400000"))
	s.step("create again", s.createTopic("t", 2))
	s.change("defaults", with(s.createTopic("defaults", -1), func(r *create) { r.Topics[0].ReplicationFactor = -1 }))
	s.change("validate", with(s.createTopic("validated", 1), func(r *create) { r.ValidateOnly = true }))
	s.step("after creation", atLeast(4, s.metadata(false, "t", "defaults", "validated")))
	s.step("repeated", with(s.createTopic("repeated", 1), func(r *create) { twice(&r.Topics) }))
	s.step("no partitions", s.createTopic("bad", 0))
	s.step("negative partitions", s.createTopic("bad", -2))
	s.step("no replicas", with(s.createTopic("bad", 1), func(r *create) { r.Topics[0].ReplicationFactor = 0 }))
	for _, name := range []string{"", ".", "..", "a/b", "ü", strings.Repeat("x", 250)} {
		s.step("invalid name", with(s.createTopic("bad", 1), func(r *create) { r.Topics[0].Topic = name }))
	}
	s.step("unknown setting", s.createTopic("bad", 1, "color=red"))
	s.step("invalid setting", s.createTopic("bad", 1, "retention.ms=soon"))
	s.step("null setting", with(s.createTopic("bad", 1, "retention.ms=1"), func(r *create) {
		r.Topics[0].Configs[0].Value = nil
	}))
	// Version 4 has no settings in its response, which would repeat the differences of the first step.
	validate := func(step string, r *create, change func(*topic)) {
		r.Version, r.ValidateOnly = min(r.Version, 4), true
		change(&r.Topics[0])
		s.step(step, r)
	}
	validate("three replicas", s.createTopic("v", 1), func(t *topic) { t.ReplicationFactor = 3 })
	validate("many partitions", s.createTopic("v", 1), func(t *topic) { t.NumPartitions = 1025 })
	validate("too many partitions", s.createTopic("v", 1), func(t *topic) { t.NumPartitions = 10_001 })
	validate("assignment", s.createTopic("v", -1), func(t *topic) {
		t.ReplicationFactor = -1
		t.ReplicaAssignment = []kmsg.CreateTopicsRequestTopicReplicaAssignment{{Replicas: []int32{1}}}
	})
	id := s.prepareTopic("a.b", 1)
	validate("colliding name", s.createTopic("a_b", 1), func(*topic) {})

	type grow = kmsg.CreatePartitionsRequest
	s.change("grow", s.createPartitions("t", 4))
	s.step("grow to the same size", s.createPartitions("t", 4))
	s.step("shrink", s.createPartitions("t", 1))
	s.step("grow an unknown topic", s.createPartitions("unknown", 2))
	s.step("grow an invalid name", s.createPartitions("a b", 2))
	s.step("grow twice", with(s.createPartitions("t", 5), func(r *grow) { twice(&r.Topics) }))
	s.change("validate growth", with(s.createPartitions("t", 6), func(r *grow) { r.ValidateOnly = true }))
	s.step("after growth", s.metadata(false, "t"))
	s.step("produce to a new partition", s.produce("t", 3, s.batch("a").encode()))

	deleteByID := func(name *string, id [16]byte) kmsg.Request {
		r := atLeast(6, s.deleteTopics())
		r.Topics = []kmsg.DeleteTopicsRequestTopic{{Topic: name, TopicID: id}}
		return r
	}
	s.step("delete twice", with(s.deleteTopics("t"), func(r *kmsg.DeleteTopicsRequest) {
		twice(&r.Topics)
		twice(&r.TopicNames)
	}))
	s.change("delete", s.deleteTopics("t", "unknown", "a b"))
	s.step("delete by name and ID", deleteByID(new(s.name("a.b")), id))
	s.step("delete without name and ID", deleteByID(nil, [16]byte{}))
	s.change("delete by ID", deleteByID(nil, id))
	s.step("delete an unknown ID", deleteByID(nil, id))
	s.step("after deletion", atLeast(4, s.metadata(false, "t", "a.b")))
	s.step("produce after deletion", s.produce("t", 3, s.batch("b").encode()))
	s.step("fetch after deletion", s.fetch("t", 3, 0))
	s.prepareTopic("t", 4)
	s.step("produce after recreation", s.produce("t", 3, s.batch("c").encode()))
	s.step("fetch after recreation", s.fetch("t", 3, 0))
}

func configsScenario(s *session) {
	const (
		set      = kmsg.IncrementalAlterConfigOpSet
		remove   = kmsg.IncrementalAlterConfigOpDelete
		add      = kmsg.IncrementalAlterConfigOpAppend
		subtract = kmsg.IncrementalAlterConfigOpSubtract
	)
	type describe = kmsg.DescribeConfigsRequest
	type incremental = kmsg.IncrementalAlterConfigsRequest
	s.prepareTopic("t", 1, "retention.ms=86400000", "segment.ms=3600000")
	s.step("all settings", s.describeTopic("t"))
	s.step("some settings", s.describeTopic("t", "segment.ms", "color"))
	s.step("synonyms", with(s.describeTopic("t", "retention.ms", "cleanup.policy"), func(r *describe) {
		r.IncludeSynonyms = true
	}))
	s.step("documentation", with(s.describeTopic("t", "segment.ms"), func(r *describe) {
		r.IncludeDocumentation = true
	}))
	s.step("describe twice", with(s.describeTopic("t", "segment.ms"), func(r *describe) { twice(&r.Resources) }))
	s.step("unknown topic", s.describeTopic("unknown"))
	s.step("invalid name", s.describeTopic("a b"))
	s.step("broker", s.describeResource(kmsg.ConfigResourceTypeBroker, "1",
		"num.partitions", "auto.create.topics.enable"))
	s.step("other broker", s.describeResource(kmsg.ConfigResourceTypeBroker, "77"))
	s.step("invalid broker", s.describeResource(kmsg.ConfigResourceTypeBroker, "x"))
	s.step("group", s.describeResource(kmsg.ConfigResourceTypeGroupConfig, s.name("g"), "consumer.session.timeout.ms"))

	change := func(step string, request kmsg.Request) {
		s.change(step, request)
		s.step("after "+step, s.describeTopic("t", "cleanup.policy", "retention.bytes", "segment.ms"))
	}
	change("set", s.alterIncrementally("t", "retention.bytes", set, new("1000000")))
	change("append", s.alterIncrementally("t", "cleanup.policy", add, new("compact")))
	change("subtract", s.alterIncrementally("t", "cleanup.policy", subtract, new("delete")))
	change("remove", s.alterIncrementally("t", "cleanup.policy", remove, nil))
	change("validate", with(s.alterIncrementally("t", "segment.ms", set, new("5")), func(r *incremental) {
		r.ValidateOnly = true
	}))
	change("replace", s.alter("t", "segment.ms", new("7200000")))
	s.step("append to a number", s.alterIncrementally("t", "segment.ms", add, new("1")))
	s.step("set null", s.alterIncrementally("t", "segment.ms", set, nil))
	s.step("unknown operation", s.alterIncrementally("t", "segment.ms", 9, new("1")))
	s.step("set an unknown setting", s.alterIncrementally("t", "color", set, new("red")))
	s.step("remove an unknown setting", s.alterIncrementally("t", "color", remove, nil))
	s.step("set in an unknown topic", s.alterIncrementally("unknown", "segment.ms", set, new("1")))
	s.step("set in an invalid name", s.alterIncrementally("a b", "segment.ms", set, new("1")))
	s.step("repeated setting", with(s.alterIncrementally("t", "segment.ms", set, new("1")), func(r *incremental) {
		twice(&r.Resources[0].Configs)
	}))
	s.step("repeated resource", with(s.alterIncrementally("t", "segment.ms", set, new("1")), func(r *incremental) {
		twice(&r.Resources)
	}))
	s.step("replace with an invalid value", s.alter("t", "segment.ms", new("-1")))
	s.step("replace in an unknown topic", s.alter("unknown", "segment.ms", new("1")))
	s.step("replace with null", s.alter("t", "segment.ms", nil))
	for _, setting := range []string{
		"cleanup.policy=", "cleanup.policy=shred", "cleanup.policy=compact, delete", "cleanup.policy=delete,delete",
		"compression.type=zstd", "compression.type=rar", "compression.gzip.level=0", "flush.messages=0", "flush.ms=0",
		"max.message.bytes=0", "max.message.bytes=-1", "max.message.bytes=2147483648", "min.cleanable.dirty.ratio=1.5",
		"min.insync.replicas=0", "min.insync.replicas=2", "min.insync.replicas=3", "preallocate=TRUE", "preallocate=1",
		"message.timestamp.type=CreateTime", "message.timestamp.type=LogAppendTime", "max.compaction.lag.ms=1000",
		"message.timestamp.before.max.ms=1000", "retention.bytes=-2", "retention.bytes=0", "retention.ms=-2",
		"retention.ms=0", "retention.ms= 5 ", "retention.ms=9223372036854775807", "segment.bytes=1000",
	} {
		name, value, _ := strings.Cut(setting, "=")
		request := s.alterIncrementally("t", name, set, &value)
		request.ValidateOnly = true
		s.step(setting, request)
	}
}
