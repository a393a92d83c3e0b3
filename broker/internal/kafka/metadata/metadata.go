package metadata

import (
	"context"
	"slices"
	"unsafe"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
)

// API serves Metadata, DescribeTopicPartitions and DescribeCluster.
type API struct {
	Client    *connection.Client
	Resources *connection.Resources
	Topology  *Topology
	ClusterID string
}

// metadataBytesPerPartition is the memory of one partition in a Metadata response and in its encoding.
const metadataBytesPerPartition = 256

func (a *API) Metadata(ctx context.Context, req *kmsg.MetadataRequest) (*kmsg.MetadataResponse, error) {
	topics, err := a.selectTopics(req)
	if err != nil {
		return nil, err
	}
	a.chargeTopics(topics)
	var reservedBytes int64
	for _, topic := range topics {
		if topic.Stream != nil {
			reservedBytes += int64(topic.Stream.ShardCount()) * metadataBytesPerPartition
		}
	}
	if err := a.Resources.ReserveResponse(ctx, reservedBytes); err != nil {
		return nil, err
	}

	brokers := a.Topology.Brokers()
	response := kmsg.NewPtrMetadataResponse()
	response.ClusterID = &a.ClusterID
	response.ControllerID = brokers.SelfID // every broker can change topics
	if req.IncludeClusterAuthorizedOperations {
		response.AuthorizedOperations = a.clusterOperations()
	}
	for _, b := range brokers.Brokers {
		response.Brokers = append(response.Brokers,
			kmsg.MetadataResponseBroker{NodeID: b.ID, Host: b.Host, Port: b.Port, Rack: b.Rack})
	}
	for _, topic := range topics {
		described := kmsg.NewMetadataResponseTopic()
		described.Topic, described.TopicID, described.ErrorCode = topic.name, topic.id, topic.code
		if topic.Stream != nil {
			described.Partitions = describePartitions(topic.Stream, brokers)
			if req.IncludeTopicAuthorizedOperations {
				described.AuthorizedOperations = a.authorizedOperations(topic.Stream)
			}
		}
		response.Topics = append(response.Topics, described)
	}
	return response, nil
}

// A selectedTopic is a topic of a Metadata response. It has either a stream or an error code.
type selectedTopic struct {
	name   *string
	id     [16]byte
	Stream *shard.Stream
	code   int16
}

// chargeTopics charges a list that the request holds while it waits for the response budget.
func (a *API) chargeTopics(topics []selectedTopic) {
	a.Resources.ChargeMemory(cap(topics) * int(unsafe.Sizeof(selectedTopic{})))
}

func selectStream(stream *shard.Stream) selectedTopic {
	return selectedTopic{name: &stream.Config.Name, id: connection.TopicID(stream), Stream: stream}
}

// selectTopics returns the topics that a Metadata request asks for, without duplicates.
func (a *API) selectTopics(req *kmsg.MetadataRequest) (topics []selectedTopic, err error) {
	if req.Topics == nil || req.Version == 0 && len(req.Topics) == 0 {
		streams, err := a.Client.ListTopics()
		for _, stream := range streams {
			topics = append(topics, selectStream(stream))
		}
		return topics, err
	}
	resolver := Resolver{Client: a.Client, mayCreate: req.Version < 4 || req.AllowAutoTopicCreation}
	seenNames, seenIDs := make(map[string]bool), make(map[[16]byte]bool)
	for _, requested := range req.Topics {
		switch hasID := requested.TopicID != [16]byte{}; {
		case hasID && !seenIDs[requested.TopicID]:
			seenIDs[requested.TopicID] = true
			topics = append(topics, resolver.ByID(requested.TopicID))
		case !hasID && requested.Topic != nil && !seenNames[*requested.Topic]:
			seenNames[*requested.Topic] = true
			topics = append(topics, resolver.ByName(*requested.Topic))
		}
	}
	return topics, nil
}

// describePartitions returns the partitions of a topic. A replica counts as in sync while its broker is
// responsive.
func describePartitions(stream *shard.Stream, brokers *BrokerList) []kmsg.MetadataResponseTopicPartition {
	shards := stream.Shards()
	partitions := make([]kmsg.MetadataResponseTopicPartition, len(shards))
	for i, sh := range shards {
		p := &partitions[i]
		p.Default()
		p.Partition, p.Replicas = int32(i), brokers.ReplicasOf(sh)
		p.ErrorCode, p.Leader = codes.LeaderNotAvailable, NoBrokerID
		if leader, epoch, ok := brokers.leaderAndEpochOf(sh); ok {
			p.ErrorCode, p.Leader = codes.None, leader.ID
			// librdkafka does not validate its position if it learns a new epoch while there is no leader.
			p.LeaderEpoch = epoch
			// Tools take the first replica for the preferred leader, and felix balances the leaders by itself.
			followers := slices.DeleteFunc(p.Replicas, func(id int32) bool { return id == leader.ID })
			p.Replicas = slices.Insert(followers, 0, leader.ID)
		}
		for _, id := range p.Replicas {
			if _, ok := brokers.FindResponsive(id); ok {
				p.ISR = append(p.ISR, id)
			} else {
				p.OfflineReplicas = append(p.OfflineReplicas, id)
			}
		}
	}
	return partitions
}

// authorizedOperations returns the client's permissions on a topic as a bit set of Kafka's ACL operations.
func (a *API) authorizedOperations(stream *shard.Stream) int32 {
	operations := int32(1 << kmsg.ACLOperationDescribe)
	object := service.PermissionObject(stream)
	addIfAllowed := func(required *rbac.Requirement, operation kmsg.ACLOperation) {
		if a.Client.Session.Allows(*required, object) {
			operations |= 1 << operation
		}
	}
	addIfAllowed(&rbac.KafkaFetch, kmsg.ACLOperationRead)
	addIfAllowed(&rbac.KafkaProduce, kmsg.ACLOperationWrite)
	addIfAllowed(&connection.CreateRequirement, kmsg.ACLOperationCreate)
	addIfAllowed(&connection.DeleteRequirement, kmsg.ACLOperationDelete)
	addIfAllowed(&connection.GrowRequirement, kmsg.ACLOperationAlter)
	addIfAllowed(&connection.DescribeConfigsRequirement, kmsg.ACLOperationDescribeConfigs)
	addIfAllowed(&connection.AlterConfigsRequirement, kmsg.ACLOperationAlterConfigs)
	return operations
}

// The types of endpoint for which DescribeCluster can ask (KIP-919).
const (
	endpointTypeBrokers     = 1
	endpointTypeControllers = 2
)

func (a *API) DescribeCluster(
	_ context.Context, req *kmsg.DescribeClusterRequest,
) (*kmsg.DescribeClusterResponse, error) {
	response := kmsg.NewPtrDescribeClusterResponse()
	if req.EndpointType != endpointTypeBrokers {
		response.ErrorCode = codes.UnsupportedEndpointType
		if req.EndpointType == endpointTypeControllers {
			response.ErrorCode = codes.MismatchedEndpointType
		}
		response.ErrorMessage = new("felix has only broker endpoints; use --bootstrap-server")
		return response, nil
	}
	brokers := a.Topology.Brokers()
	response.ClusterID, response.ControllerID = a.ClusterID, brokers.SelfID
	for _, b := range brokers.Brokers {
		response.Brokers = append(response.Brokers,
			kmsg.DescribeClusterResponseBroker{NodeID: b.ID, Host: b.Host, Port: b.Port, Rack: b.Rack})
	}
	if req.IncludeClusterAuthorizedOperations {
		response.ClusterAuthorizedOperations = a.clusterOperations()
	}
	return response, nil
}

// clusterOperations returns the client's permissions on the cluster as a bit set of Kafka's ACL operations.
func (a *API) clusterOperations() (operations int32) {
	addIf := func(isAllowed bool, operation kmsg.ACLOperation) {
		if isAllowed {
			operations |= 1 << operation
		}
	}
	namespace := a.Client.NamespaceObject()
	addIf(a.Client.Session.Allows(connection.CreateRequirement, namespace), kmsg.ACLOperationCreate)
	addIf(a.Client.Session.Allows(connection.ChangeACLsRequirement, namespace), kmsg.ACLOperationAlter)
	addIf(a.Client.Session.Allows(connection.DescribeACLsRequirement, namespace), kmsg.ACLOperationDescribe)
	addIf(a.Client.AllowsClusterAction(rbac.KafkaClusterDescribeConfigs), kmsg.ACLOperationDescribeConfigs)
	addIf(a.Client.AllowsClusterAction(rbac.KafkaClusterIdempotentWrite), kmsg.ACLOperationIdempotentWrite)
	return operations
}
