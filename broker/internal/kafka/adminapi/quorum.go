package adminapi

import (
	"context"
	"math"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/metadata"
	"felix/broker/rbac"
)

// metadataTopic is the name under which clients ask for the metadata quorum. It has only partition 0.
const metadataTopic = "__cluster_metadata"

// DescribeQuorum reports the catalog's Raft group. An offset is the number of entries in its log.
func (a *API) DescribeQuorum(
	_ context.Context, req *kmsg.DescribeQuorumRequest,
) (*kmsg.DescribeQuorumResponse, error) {
	response := kmsg.NewPtrDescribeQuorumResponse()
	if err := a.Client.AuthorizeView(rbac.KafkaClusterDescribe); err != nil {
		response.ErrorCode, response.ErrorMessage = codes.OfAdmin(err), codes.Message(err)
		return response, nil
	}
	for _, topic := range req.Topics {
		result := kmsg.DescribeQuorumResponseTopic{Topic: topic.Topic}
		for _, partition := range topic.Partitions {
			result.Partitions = append(result.Partitions, kmsg.DescribeQuorumResponseTopicPartition{
				Partition: partition.Partition, ErrorCode: codes.UnknownTopicOrPartition,
			})
		}
		response.Topics = append(response.Topics, result)
	}
	// As in Kafka, a request that names anything else fails as a whole.
	if len(req.Topics) != 1 || req.Topics[0].Topic != metadataTopic ||
		len(req.Topics[0].Partitions) != 1 || req.Topics[0].Partitions[0].Partition != 0 {
		return response, nil
	}
	response.Topics[0].Partitions[0] = a.describeCatalogQuorum()
	for _, b := range a.Topology.Brokers().Brokers {
		listener := kmsg.DescribeQuorumResponseNodeListener{
			Name: metadata.ListenerName, Host: b.Host, Port: uint16(b.Port),
		}
		response.Nodes = append(response.Nodes, kmsg.DescribeQuorumResponseNode{
			NodeID: b.ID, Listeners: []kmsg.DescribeQuorumResponseNodeListener{listener},
		})
	}
	return response, nil
}

func (a *API) describeCatalogQuorum() (p kmsg.DescribeQuorumResponseTopicPartition) {
	const unknown = -1
	quorum, now := a.Topology.Node.CatalogQuorum(), a.Now()
	if quorum.Leader == 0 {
		p.ErrorCode, p.LeaderID = codes.NotLeaderOrFollower, metadata.NoBrokerID
		p.ErrorMessage = new("this broker knows no leader of the catalog; retry, or run `felix cluster`")
		return p
	}
	p.LeaderID = int32(quorum.Leader)
	p.LeaderEpoch = int32(min(quorum.Term, math.MaxInt32))
	p.HighWatermark = int64(quorum.CommitIndex)
	for _, member := range quorum.Members {
		state := kmsg.DescribeQuorumResponseTopicPartitionReplicaState{
			ReplicaID: int32(member.Node), LogEndOffset: unknown, LastCaughtUpTimestamp: unknown,
			LastFetchTimestamp: now.Add(-member.UnreachableFor).UnixMilli(),
		}
		if member.UnreachableFor == 0 {
			state.LogEndOffset = int64(member.LastIndex)
			if member.LastIndex >= quorum.CommitIndex {
				state.LastCaughtUpTimestamp = now.UnixMilli()
			}
		}
		if member.IsVoter {
			p.CurrentVoters = append(p.CurrentVoters, state)
		} else {
			p.Observers = append(p.Observers, state)
		}
	}
	return p
}
