package kafka

import (
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// shareScenario consumes from a share group, and then moves and deletes it.
func shareScenario(s *session) {
	id, group, topic := s.prepareTopic("t", 1), s.name("g"), s.name("t")
	s.send(s.produce("t", 0, s.batch("a", "b", "c").encode()))
	s.awaitCoordinator()
	earliest := s.alterIncrementally("g", "share.auto.offset.reset", kmsg.IncrementalAlterConfigOpSet, new("earliest"))
	earliest.Resources[0].ResourceType = kmsg.ConfigResourceTypeGroupConfig
	s.change("start at the first record", earliest)

	heartbeat := versioned(s, &kmsg.ShareGroupHeartbeatRequest{GroupID: group, MemberID: "m"})
	s.step("join without topics", heartbeat)
	heartbeat.SubscribedTopicNames = []string{topic}
	s.await("an assignment", func() bool {
		response := s.send(heartbeat).(*kmsg.ShareGroupHeartbeatResponse)
		heartbeat.MemberEpoch = response.MemberEpoch
		return response.Assignment != nil && len(response.Assignment.TopicPartitions) > 0
	})
	s.step("describe", versioned(s, &kmsg.ShareGroupDescribeRequest{GroupIDs: []string{group, s.name("unknown")}}))

	const member = "AAAAAAAAAAAAAAAAAAAAAQ" // Kafka requires the form of a UUID
	fetch := func(epoch int32) *kmsg.ShareFetchRequest {
		return versioned(s, &kmsg.ShareFetchRequest{
			GroupID: &group, MemberID: new(member), ShareSessionEpoch: epoch,
			MaxWaitMillis: 10_000, MinBytes: 1, MaxBytes: 1 << 20, MaxRecords: 10, BatchSize: 10,
			Topics: []kmsg.ShareFetchRequestTopic{{TopicID: id, Partitions: make([]kmsg.ShareFetchRequestTopicPartition, 1)}},
		})
	}
	acknowledge := func(epoch int32, first, last int64, types ...int8) *kmsg.ShareAcknowledgeRequest {
		batches := []kmsg.ShareAcknowledgeRequestTopicPartitionAcknowledgementBatch{
			{FirstOffset: first, LastOffset: last, AcknowledgeTypes: types},
		}
		return versioned(s, &kmsg.ShareAcknowledgeRequest{
			GroupID: &group, MemberID: new(member), ShareSessionEpoch: epoch,
			Topics: []kmsg.ShareAcknowledgeRequestTopic{{
				TopicID: id, Partitions: []kmsg.ShareAcknowledgeRequestTopicPartition{{AcknowledgementBatches: batches}},
			}},
		})
	}
	const accept, release, reject = 1, 2, 3
	s.step("fetch without a session", fetch(1))
	var first *kmsg.ShareFetchResponse
	s.await("the records", func() bool {
		first = s.send(fetch(0)).(*kmsg.ShareFetchResponse)
		return len(first.Topics) > 0 && len(first.Topics[0].Partitions[0].AcquiredRecords) > 0
	})
	s.record("fetch", fetch(0), first)
	s.step("wrong epoch", acknowledge(5, 0, 0, accept))
	s.step("acknowledge", acknowledge(1, 0, 2, accept, release, reject))
	s.step("redelivery", fetch(2))
	s.step("acknowledge again", acknowledge(3, 2, 2, accept))
	s.step("wrong number of types", acknowledge(4, 0, 2, accept, accept))
	s.step("close", acknowledge(-1, 1, 1, accept))

	alter := versioned(s, &kmsg.AlterShareGroupOffsetsRequest{
		GroupID: group, Topics: []kmsg.AlterShareGroupOffsetsRequestTopic{
			{Topic: topic, Partitions: []kmsg.AlterShareGroupOffsetsRequestTopicPartition{{StartOffset: 1}}},
		},
	})
	remove := versioned(s, &kmsg.DeleteShareGroupOffsetsRequest{
		GroupID: group, Topics: []kmsg.DeleteShareGroupOffsetsRequestTopic{{Topic: topic}},
	})
	offsets := versioned(s, &kmsg.DescribeShareGroupOffsetsRequest{
		Groups: []kmsg.DescribeShareGroupOffsetsRequestGroup{{GroupID: group}},
	})
	s.step("move a group with members", alter)
	s.step("delete the offsets of a group with members", remove)
	heartbeat.MemberEpoch = -1
	s.check(kerr.ErrorForCode(s.send(heartbeat).(*kmsg.ShareGroupHeartbeatResponse).ErrorCode))
	s.step("move", alter)
	s.step("offsets", offsets)
	s.step("delete offsets", remove)
	s.step("no offsets", offsets)
}

// addAcquiredRecords adds the records that a share consumer would deliver to its application. A batch can contain
// other records too, which the consumer ignores.
func (s *session) addAcquiredRecords(fields object, response *kmsg.ShareFetchResponse) {
	records := object{}
	for _, topic := range response.Topics {
		for _, p := range topic.Partitions {
			batches := kmsg.FetchResponseTopicPartition{RecordBatches: p.Records}
			fetched, _ := kgo.ProcessFetchPartition(kgo.ProcessFetchPartitionOpts{}, &batches, kgo.DefaultDecompressor(), nil)
			s.check(fetched.Err)
			for _, r := range fetched.Records {
				containsRecord := func(acquired kmsg.ShareFetchResponseTopicPartitionAcquiredRecord) bool {
					return acquired.FirstOffset <= r.Offset && r.Offset <= acquired.LastOffset
				}
				if slices.ContainsFunc(p.AcquiredRecords, containsRecord) {
					records[fmt.Sprintf("[%d@%d]", p.Partition, r.Offset)] = s.formatRecord(r)
				}
			}
		}
	}
	fields[".Records"] = records
}
