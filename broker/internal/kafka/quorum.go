package kafka

import (
	"context"
	"math"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/cluster"
	"felix/broker/rbac"
)

// metadataTopic is the name under which clients ask for the metadata quorum. It has only partition 0.
const metadataTopic = "__cluster_metadata"

// describeQuorum reports the catalog's Raft group. An offset is the number of entries in its log.
func (a *operatorAPI) describeQuorum(
	_ context.Context, req *kmsg.DescribeQuorumRequest,
) (*kmsg.DescribeQuorumResponse, error) {
	response := kmsg.NewPtrDescribeQuorumResponse()
	if err := a.client.authorizeView(rbac.KafkaClusterDescribe); err != nil {
		response.ErrorCode, response.ErrorMessage = adminErrorCode(err), errorMessage(err)
		return response, nil
	}
	for _, topic := range req.Topics {
		result := kmsg.DescribeQuorumResponseTopic{Topic: topic.Topic}
		for _, partition := range topic.Partitions {
			result.Partitions = append(result.Partitions, kmsg.DescribeQuorumResponseTopicPartition{
				Partition: partition.Partition, ErrorCode: codeUnknownTopicOrPartition,
			})
		}
		response.Topics = append(response.Topics, result)
	}
	// As in Kafka, a request that names anything else fails as a whole.
	if len(req.Topics) != 1 || req.Topics[0].Topic != metadataTopic ||
		len(req.Topics[0].Partitions) != 1 || req.Topics[0].Partitions[0].Partition != 0 {
		return response, nil
	}
	brokers := a.topology.brokers()
	response.Topics[0].Partitions[0] = a.describeCatalogQuorum(brokers)
	for _, b := range brokers.brokers {
		listener := kmsg.DescribeQuorumResponseNodeListener{Name: listenerName, Host: b.host, Port: uint16(b.port)}
		response.Nodes = append(response.Nodes, kmsg.DescribeQuorumResponseNode{
			NodeID: b.id, Listeners: []kmsg.DescribeQuorumResponseNodeListener{listener},
		})
	}
	return response, nil
}

// catalogQuorum returns the state of the catalog's Raft group. A standalone broker has a journal instead, which it
// describes as a quorum with one voter.
func (a *operatorAPI) catalogQuorum(brokers *brokerList) cluster.Quorum {
	if brokers.cluster != nil {
		return brokers.cluster.CatalogQuorum()
	}
	revision := a.catalog.StandaloneRevision()
	self := cluster.QuorumMember{Node: standaloneBrokerID, IsVoter: true, LastIndex: revision}
	return cluster.Quorum{Leader: self.Node, CommitIndex: revision, Members: []cluster.QuorumMember{self}}
}

func (a *operatorAPI) describeCatalogQuorum(brokers *brokerList) (p kmsg.DescribeQuorumResponseTopicPartition) {
	const unknown = -1
	quorum, now := a.catalogQuorum(brokers), a.now()
	if quorum.Leader == 0 {
		p.ErrorCode, p.LeaderID = codeNotLeaderOrFollower, noBrokerID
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
