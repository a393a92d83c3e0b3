package kafka

import (
	"context"
	"math"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/kafka/metadata"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
	"felix/broker/rbac"
)

// offsetsRequirement is the permission for ListOffsets and OffsetForLeaderEpoch.
var offsetsRequirement = connection.TopicRequirement(rbac.StreamSubscribe, rbac.KafkaTopicDescribe)

// An epochQuery is a partition of an OffsetForLeaderEpoch request that this broker must look up.
type epochQuery struct {
	shard                        *shard.Shard
	requestedEpoch, historyEpoch int32
	result                       *kmsg.OffsetForLeaderEpochResponseTopicPartition
}

// offsetForLeaderEpoch returns the offsets up to which the positions of a leader epoch are valid (KIP-320). A
// consumer beyond such an offset goes back to it, so a quorum must first confirm the leader.
func (a *offsetAPI) offsetForLeaderEpoch(
	ctx context.Context, req *kmsg.OffsetForLeaderEpochRequest,
) (*kmsg.OffsetForLeaderEpochResponse, error) {
	count := len(req.Topics)
	for i := range req.Topics {
		count += len(req.Topics[i].Partitions)
	}
	if err := connection.CheckReadPartitions(kmsg.OffsetForLeaderEpoch, count); err != nil {
		return nil, err
	}
	response := kmsg.NewPtrOffsetForLeaderEpochResponse()
	resolver := metadata.Resolver{Client: a.client}
	var queries []epochQuery
	var shards []logread.FetchSource // for each element of queries
	for _, topic := range req.Topics {
		stream, topicCode := resolver.StreamToRead(&offsetsRequirement, topic.Topic)
		results := make([]kmsg.OffsetForLeaderEpochResponseTopicPartition, len(topic.Partitions))
		response.Topics = append(response.Topics,
			kmsg.OffsetForLeaderEpochResponseTopic{Topic: topic.Topic, Partitions: results})
		for i, wanted := range topic.Partitions {
			results[i] = kmsg.OffsetForLeaderEpochResponseTopicPartition{
				Partition: wanted.Partition, ErrorCode: topicCode, LeaderEpoch: metadata.NoLeaderEpoch, EndOffset: -1,
			}
			if stream == nil {
				continue
			}
			found, epoch, code := resolver.ShardToRead(a.topology, stream, wanted.Partition, wanted.CurrentLeaderEpoch)
			results[i].ErrorCode = code
			if found != nil {
				queries = append(queries, epochQuery{found, wanted.LeaderEpoch, epoch, &results[i]})
				shards = append(shards, found.FetchSource())
			}
		}
	}
	bounds, err := logread.ConfirmedBoundsOffCore(ctx, shards)
	if err != nil {
		return nil, err
	}
	for i, q := range queries {
		q.setResult(a.topology, bounds[i])
	}
	return response, nil
}

// setResult sets q.result from the confirmed bounds of the partition.
func (q epochQuery) setResult(t *metadata.Topology, bounds *logread.FetchPart) {
	switch {
	case bounds.Err != nil:
		q.result.ErrorCode = readErrorCode(q.shard, bounds.Err)
		return
	case q.requestedEpoch < 0:
		return
	case t.IsForeignEpoch(q.shard, q.requestedEpoch):
		q.result.EndOffset = int64(bounds.Start)
		if bounds.Start == groups.ResolveOffset(q.shard.Stream(), 0) {
			q.result.EndOffset = 0 // Clients ignore an end above their position, and would use their reset policy.
		}
	case q.shard.Stream().Config.Durable:
		q.result.EndOffset = int64(bounds.End)
	default:
		// The offsets of an in-memory shard can jump to a lower range. A consumer that went back to the end of that
		// range would skip its records. Fetch reports the jump instead.
		q.result.EndOffset = math.MaxInt64
	}
	q.result.LeaderEpoch = q.historyEpoch
}
