package frozen

import (
	"context"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	"felix/client"
	"felix/netio/memnet"
)

// kafkaSessionTimeout keeps the members of groups for a whole run without heartbeats.
const kafkaSessionTimeout = 10 * time.Minute

// kafka returns a client that the caller must close.
func (s *tenant) kafka(options ...kgo.Opt) *kgo.Client {
	defaults := []kgo.Opt{
		kgo.SeedBrokers(s.brokers["a"].KafkaAddr().String()), kgo.Dialer(memnet.For(s.t).DialContext),
		kgo.MaxVersions(kversion.V4_0_0()), // later versions replace the names of topics with IDs
		kgo.SASL(plain.Auth{User: s.name + "/default", Pass: s.Secrets["admin"]}.AsMechanism()),
	}
	c, err := kgo.NewClient(append(defaults, options...)...)
	s.must(err)
	return c
}

func (s *tenant) describeTopic(c *kgo.Client, topic string) kmsg.MetadataResponseTopic {
	request := kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: &topic}}}
	response, err := request.RequestWith(s.ctx, c)
	s.must(err)
	s.must(kerr.ErrorForCode(response.Topics[0].ErrorCode))
	return response.Topics[0]
}

func writeKafkaTopic(s *tenant) {
	c := s.kafka()
	defer c.Close()
	request := kmsg.NewCreateTopicsRequest()
	request.Topics = []kmsg.CreateTopicsRequestTopic{{
		Topic: "topic", NumPartitions: 1, ReplicationFactor: -1,
		Configs: []kmsg.CreateTopicsRequestTopicConfig{
			{Name: "max.message.bytes", Value: new("123456")},
			{Name: "index.interval.bytes", Value: new("1234")},
			{Name: "retention.ms", Value: new("-1")},
		},
	}}
	response, err := request.RequestWith(s.ctx, c)
	s.must(err)
	s.must(kerr.ErrorForCode(response.Topics[0].ErrorCode))
	s.Secrets["topic ID"] = fmt.Sprintf("%x", s.describeTopic(c, "topic").TopicID)
	for i, codec := range []kgo.CompressionCodec{
		kgo.NoCompression(), kgo.GzipCompression(), kgo.SnappyCompression(), kgo.Lz4Compression(),
		kgo.ZstdCompression(),
	} {
		producer := s.kafka(kgo.ProducerBatchCompression(codec))
		result := producer.ProduceSync(s.ctx, &kgo.Record{
			Topic: "topic", Key: []byte("k"), Value: []byte(text(1000 + i)),
			Headers:   []kgo.RecordHeader{{Key: "h", Value: []byte("1")}, {Key: "h"}},
			Timestamp: producerTime.Add(time.Duration(i) * time.Second),
		})
		producer.Close()
		s.must(result.FirstErr())
	}
	s.noteRecords("topic", 5)
}

// checkKafkaTopic finds the second record by its producer's timestamp, and fetches from there.
func checkKafkaTopic(s *tenant) {
	start := kgo.NewOffset().AfterMilli(producerTime.UnixMilli() + 1)
	c := s.kafka(kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{"topic": {0: start}}))
	defer c.Close()
	ctx, cancel := context.WithTimeout(s.ctx, time.Minute)
	defer cancel()
	for i := 1; i < 5; i++ {
		fetches := c.PollRecords(ctx, 1)
		s.must(fetches.Err())
		s.equal("fetched value", string(fetches.Records()[0].Value), text(1000+i))
	}
	// A restore starts a new incarnation of each stream.
	id := fmt.Sprintf("%x", s.describeTopic(c, "topic").TopicID)
	s.equal("the topic ID is unchanged", id == s.Secrets["topic ID"], s.archive != backup)
}

func writeKafkaProducer(s *tenant) {
	c := s.kafka()
	defer c.Close()
	// After a message ID, the shard marks the batches of Kafka producers with wal.ExtIgnoreIDs.
	s.publish("produced", "native", client.ID("id"))
	id, _, err := c.ProducerID(s.ctx)
	s.must(err)
	s.Numbers["producer"] = id
	s.produce(c, 0)
	s.produce(c, 1)
}

// checkKafkaProducer repeats the producer's batches, and adds one batch.
func checkKafkaProducer(s *tenant) {
	c := s.kafka()
	defer c.Close()
	for sequence := range int32(3 + s.round) {
		s.produce(c, sequence)
	}
}

// produce sends one record as the noted idempotent producer. Its offset must be sequence + 1, plus the offsets that
// a restore has skipped.
func (s *tenant) produce(c *kgo.Client, sequence int32) {
	const restoredEnd = 3
	record := kmsg.Record{Value: []byte("idempotent")}
	record.Length = int32(len(record.AppendTo(nil)) - 1)
	batch := kmsg.RecordBatch{
		Magic: 2, ProducerID: s.Numbers["producer"], FirstSequence: sequence,
		NumRecords: 1, Records: record.AppendTo(nil),
	}
	const lengthEnd, crcStart, crcEnd = 12, 17, 21 // positions in Kafka's record batch
	batch.Length = int32(len(batch.AppendTo(nil)) - lengthEnd)
	encoded := batch.AppendTo(nil)
	checksum := crc32.Checksum(encoded[crcEnd:], crc32.MakeTable(crc32.Castagnoli))
	binary.BigEndian.PutUint32(encoded[crcStart:], checksum)
	request := kmsg.ProduceRequest{Acks: -1, TimeoutMillis: 10_000, Topics: []kmsg.ProduceRequestTopic{{
		Topic: "produced", Partitions: []kmsg.ProduceRequestTopicPartition{{Records: encoded}},
	}}}
	var result kmsg.ProduceResponseTopicPartition
	eventually(s.t, "the leader accepts a batch", func() bool {
		leader := s.describeTopic(c, "produced").Partitions[0].Leader
		response, err := request.RequestWith(s.ctx, c.Broker(int(leader)))
		s.must(err)
		result = response.Topics[0].Partitions[0]
		return !kerr.IsRetriable(kerr.ErrorForCode(result.ErrorCode))
	})
	s.must(kerr.ErrorForCode(result.ErrorCode))
	want := int64(sequence + 1)
	if s.archive == backup && want >= restoredEnd {
		if want == restoredEnd && s.round == 0 {
			s.equal("the restore skips offsets", result.BaseOffset > minRestoreGap, true)
			s.Numbers["skipped offsets"] = result.BaseOffset - want
		}
		want += s.Numbers["skipped offsets"]
	}
	s.equal("offset of an idempotent batch", result.BaseOffset, want)
}

// writeKafkaGroups leaves a group of each rebalance protocol with a member and an offset.
func writeKafkaGroups(s *tenant) {
	c := s.kafka()
	defer c.Close()
	subscription := kmsg.ConsumerMemberMetadata{Topics: []string{"topic"}}
	join := kmsg.JoinGroupRequest{
		Group: "classic", InstanceID: new("instance"), ProtocolType: "consumer",
		SessionTimeoutMillis: int32(kafkaSessionTimeout.Milliseconds()), RebalanceTimeoutMillis: 60_000,
		Protocols: []kmsg.JoinGroupRequestProtocol{{Name: "range", Metadata: subscription.AppendTo(nil)}},
	}
	joined, err := join.RequestWith(s.ctx, c)
	s.must(err)
	s.must(kerr.ErrorForCode(joined.ErrorCode))
	s.Secrets["classic member"] = joined.MemberID
	s.Numbers["classic epoch"] = int64(joined.Generation)
	s.syncGroup(c, kmsg.SyncGroupRequestGroupAssignment{
		MemberID: joined.MemberID, MemberAssignment: classicAssignment(),
	})
	s.commitOffset(c, "classic", 1)

	s.joinConsumerGroup(c, "consumer", "member", "topic")
	s.commitOffset(c, "consumer", 1)
}

func classicAssignment() []byte {
	topics := []kmsg.ConsumerMemberAssignmentTopic{{Topic: "topic", Partitions: []int32{0}}}
	return (&kmsg.ConsumerMemberAssignment{Topics: topics}).AppendTo(nil)
}

func (s *tenant) syncGroup(c *kgo.Client, assignments ...kmsg.SyncGroupRequestGroupAssignment) {
	request := kmsg.SyncGroupRequest{
		Group: "classic", MemberID: s.Secrets["classic member"], Generation: int32(s.Numbers["classic epoch"]),
		ProtocolType: new("consumer"), Protocol: new("range"), GroupAssignment: assignments,
	}
	response, err := request.RequestWith(s.ctx, c)
	s.must(err)
	s.must(kerr.ErrorForCode(response.ErrorCode))
	s.equal("assignment of the classic member", response.MemberAssignment, classicAssignment())
}

// joinConsumerGroup adds a member with the consumer protocol, and notes it as the member of the group.
func (s *tenant) joinConsumerGroup(c *kgo.Client, group, member, topic string) {
	heartbeat := kmsg.ConsumerGroupHeartbeatRequest{
		Group: group, MemberID: member, RackID: new("rack"), RebalanceTimeoutMillis: 60_000,
		SubscribedTopicNames: []string{topic}, Topics: []kmsg.ConsumerGroupHeartbeatRequestTopic{},
	}
	eventually(s.t, "the member has a partition", func() bool {
		response, err := heartbeat.RequestWith(s.ctx, c)
		s.must(err)
		s.must(kerr.ErrorForCode(response.ErrorCode))
		heartbeat.MemberEpoch = response.MemberEpoch
		return response.Assignment != nil && len(response.Assignment.Topics) == 1
	})
	s.Secrets[group+" member"] = heartbeat.MemberID
	s.Numbers[group+" epoch"] = int64(heartbeat.MemberEpoch)
}

// writeSubgroups lets two principals use one group name for different topics.
// The noted member is in the second subgroup.
func writeSubgroups(s *tenant) {
	key := s.request("POST "+s.path+"/keys", `{"name": "neighbour"}`)["key"].(string)
	s.request("POST "+s.path+"/rbac/groupings", `{"user": "key:neighbour", "role": "role:admin"}`)
	neighbour := *s
	neighbour.tenantNotes = &tenantNotes{Secrets: map[string]string{"admin": key}}
	first, second := neighbour.kafka(), s.kafka()
	defer first.Close()
	defer second.Close()
	s.joinConsumerGroup(first, "shared", "first", "records")
	s.joinConsumerGroup(second, "shared", "second", "topic")
}

func checkSubgroups(s *tenant) {
	c := s.kafka()
	defer c.Close()
	s.commitOffset(c, "shared", 1+s.round)
}

// commitOffset commits as the noted member, which fails unless the group still has that member.
func (s *tenant) commitOffset(c *kgo.Client, group string, offset int) {
	request := kmsg.OffsetCommitRequest{
		Group: group, MemberID: s.Secrets[group+" member"], Generation: int32(s.Numbers[group+" epoch"]),
		Topics: []kmsg.OffsetCommitRequestTopic{{Topic: "topic", Partitions: []kmsg.OffsetCommitRequestTopicPartition{
			{Offset: int64(offset), LeaderEpoch: -1, Metadata: new("metadata")},
		}}},
	}
	response, err := request.RequestWith(s.ctx, c)
	s.must(err)
	s.equal("error of a commit in "+group, kerr.ErrorForCode(response.Topics[0].Partitions[0].ErrorCode), nil)
}

func checkKafkaGroups(s *tenant) {
	c := s.kafka()
	defer c.Close()
	s.syncGroup(c)
	for _, group := range []string{"classic", "consumer"} {
		response, err := (&kmsg.OffsetFetchRequest{Group: group}).RequestWith(s.ctx, c)
		s.must(err)
		s.must(kerr.ErrorForCode(response.ErrorCode))
		var got string
		for _, topic := range response.Topics {
			for _, p := range topic.Partitions {
				got += fmt.Sprintf("%s %d %s", topic.Topic, p.Offset, *p.Metadata)
			}
		}
		s.equal("offsets of group "+group, got, fmt.Sprintf("topic %d metadata", 1+s.round))
		s.commitOffset(c, group, 2+s.round)
	}
}

func writeSettingTexts(s *tenant) {
	c := s.kafka()
	defer c.Close()
	request := kmsg.NewCreateTopicsRequest()
	request.Topics = []kmsg.CreateTopicsRequestTopic{{
		Topic: "texts", NumPartitions: 1, ReplicationFactor: -1,
		Configs: []kmsg.CreateTopicsRequestTopicConfig{{Name: "retention.ms", Value: new(" 500")}},
	}}
	response, err := request.RequestWith(s.ctx, c)
	s.must(err)
	s.must(kerr.ErrorForCode(response.Topics[0].ErrorCode))
}

func checkSettingTexts(s *tenant) {
	c := s.kafka()
	defer c.Close()
	request := kmsg.DescribeConfigsRequest{Resources: []kmsg.DescribeConfigsRequestResource{
		{ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: "texts", ConfigNames: []string{"retention.ms"}},
	}}
	response, err := request.RequestWith(s.ctx, c)
	s.must(err)
	s.must(kerr.ErrorForCode(response.Resources[0].ErrorCode))
	s.equal("text of retention.ms", *response.Resources[0].Configs[0].Value, " 500")
}

// writeShareGroup leaves a share group with a setting, a topic and a member.
func writeShareGroup(s *tenant) {
	c := s.kafka(kgo.MaxVersions(kversion.Stable()))
	defer c.Close()
	s.publish("shared", "job")
	alter := kmsg.IncrementalAlterConfigsRequest{Resources: []kmsg.IncrementalAlterConfigsRequestResource{{
		ResourceType: kmsg.ConfigResourceTypeGroupConfig, ResourceName: "share",
		Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{
			{Name: "share.auto.offset.reset", Value: new("earliest")},
		},
	}}}
	altered, err := alter.RequestWith(s.ctx, c)
	s.must(err)
	s.must(kerr.ErrorForCode(altered.Resources[0].ErrorCode))
	s.Numbers["share epoch"] = int64(s.shareHeartbeat(c))
}

// shareHeartbeat sends a heartbeat with the noted epoch, and returns the member's epoch.
func (s *tenant) shareHeartbeat(c *kgo.Client) int32 {
	request := kmsg.ShareGroupHeartbeatRequest{
		GroupID: "share", MemberID: "member", MemberEpoch: int32(s.Numbers["share epoch"]), RackID: new("rack"),
		SubscribedTopicNames: []string{"shared"},
	}
	response, err := request.RequestWith(s.ctx, c)
	s.must(err)
	s.must(kerr.ErrorForCode(response.ErrorCode))
	s.equal("topics of the share consumer", len(response.Assignment.TopicPartitions), 1)
	return response.MemberEpoch
}

func checkShareGroup(s *tenant) {
	c := s.kafka(kgo.MaxVersions(kversion.Stable()))
	defer c.Close()
	s.shareHeartbeat(c)
	describe := kmsg.DescribeConfigsRequest{Resources: []kmsg.DescribeConfigsRequestResource{{
		ResourceType: kmsg.ConfigResourceTypeGroupConfig, ResourceName: "share",
		ConfigNames: []string{"share.auto.offset.reset"},
	}}}
	described, err := describe.RequestWith(s.ctx, c)
	s.must(err)
	s.must(kerr.ErrorForCode(described.Resources[0].ErrorCode))
	s.equal("setting of the share group", *described.Resources[0].Configs[0].Value, "earliest")
}
