package metadata

import (
	"cmp"
	"context"
	"slices"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/kafka/codes"
)

// maxPartitionsPerPage limits the partitions of a DescribeTopicPartitions response. It is the default of
// Kafka's max.request.partition.size.limit.
const maxPartitionsPerPage = 2000

// DescribeTopicPartitions returns the topics of a Metadata response in pages, in the order of their names
// (KIP-966). It never creates a topic.
func (a *API) DescribeTopicPartitions(
	ctx context.Context, req *kmsg.DescribeTopicPartitionsRequest,
) (*kmsg.DescribeTopicPartitionsResponse, error) {
	var cursor kmsg.DescribeTopicPartitionsRequestCursor
	if req.Cursor != nil {
		cursor = *req.Cursor
	}
	topics, err := a.selectTopicsFrom(cursor.Topic, req.Topics)
	if err != nil {
		return nil, err
	}
	a.chargeTopics(topics)
	remaining := min(max(int(req.ResponsePartitionLimit), 1), maxPartitionsPerPage)
	reservedBytes := int64(remaining) * metadataBytesPerPartition
	if err := a.Resources.ReserveResponse(ctx, reservedBytes); err != nil {
		return nil, err
	}

	brokers := a.Topology.Brokers()
	response := kmsg.NewPtrDescribeTopicPartitionsResponse()
	for _, topic := range topics {
		if remaining == 0 {
			response.NextCursor = &kmsg.DescribeTopicPartitionsResponseNextCursor{Topic: *topic.name}
			break
		}
		described := kmsg.NewDescribeTopicPartitionsResponseTopic()
		described.Topic, described.TopicID, described.ErrorCode = topic.name, topic.id, topic.code
		var first int
		if *topic.name == cursor.Topic {
			first = int(cursor.Partition)
		}
		var partitions []kmsg.MetadataResponseTopicPartition
		if topic.Stream != nil {
			described.AuthorizedOperations = a.authorizedOperations(topic.Stream)
			partitions = describePartitions(topic.Stream, brokers)
			if first < 0 {
				described.ErrorCode = codes.InvalidRequest
				partitions = nil
			} else {
				partitions = partitions[min(first, len(partitions)):]
			}
		}
		count := min(len(partitions), remaining)
		remaining -= count
		described.Partitions = convertPartitions(partitions[:count])
		response.Topics = append(response.Topics, described)
		if count < len(partitions) {
			response.NextCursor = &kmsg.DescribeTopicPartitionsResponseNextCursor{
				Topic: *topic.name, Partition: partitions[count].Partition,
			}
			break
		}
	}
	return response, nil
}

// selectTopicsFrom returns the requested topics whose name is at least first, sorted by name. An empty
// request selects all topics.
func (a *API) selectTopicsFrom(
	first string, requested []kmsg.DescribeTopicPartitionsRequestTopic,
) ([]selectedTopic, error) {
	selection := kmsg.NewPtrMetadataRequest()
	selection.Version = selection.MaxVersion() // early versions create missing topics
	for i := range requested {
		selection.Topics = append(selection.Topics, kmsg.MetadataRequestTopic{Topic: &requested[i].Topic})
	}
	topics, err := a.selectTopics(selection)
	topics = slices.DeleteFunc(topics, func(topic selectedTopic) bool { return *topic.name < first })
	slices.SortFunc(topics, func(a, b selectedTopic) int { return cmp.Compare(*a.name, *b.name) })
	return topics, err
}

func convertPartitions(
	partitions []kmsg.MetadataResponseTopicPartition,
) (converted []kmsg.DescribeTopicPartitionsResponseTopicPartition) {
	for _, p := range partitions {
		// A partition without a leader has the leader -1 and no error. Kafka sends empty lists of eligible
		// leaders, and kmsg would encode nil as null.
		converted = append(converted, kmsg.DescribeTopicPartitionsResponseTopicPartition{
			Partition: p.Partition, LeaderID: p.Leader, LeaderEpoch: p.LeaderEpoch,
			Replicas: p.Replicas, ISR: p.ISR, OfflineReplicas: p.OfflineReplicas,
			EligibleLeaderReplicas: []int32{}, LastKnownELR: []int32{},
		})
	}
	return converted
}
