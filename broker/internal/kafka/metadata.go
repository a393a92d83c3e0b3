package kafka

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"unsafe"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/core/compat"
	"felix/netio"
	"felix/wal/record"
)

// The permissions to learn that a topic exists and to see its partitions, its settings and its producers.
var (
	describeRequirement          = anyActionRequirement(rbac.KafkaTopicDescribe)
	describeConfigsRequirement   = anyActionRequirement(rbac.KafkaTopicDescribeConfigs)
	describeProducersRequirement = anyActionRequirement(rbac.KafkaTopicRead)
)

// topicRequirement returns the requirement of a native action or the action of an ACL on a topic.
func topicRequirement(native, acl rbac.Action) rbac.Requirement {
	return rbac.Requirement{Actions: native, ObjectKind: "stream", KafkaAction: acl}
}

// anyActionRequirement returns the requirement of any native action on a topic, or the action of an ACL.
func anyActionRequirement(acl rbac.Action) rbac.Requirement {
	required := topicRequirement(rbac.AllStreamActions|rbac.NamespaceView, acl)
	required.AnyActionSuffices = true
	return required
}

// viewRequirement returns the requirement to see the disks, the quorum or the quotas: ns.view or an ACL with an action.
func viewRequirement(acl rbac.Action) rbac.Requirement {
	return rbac.Requirement{Actions: rbac.NamespaceView, KafkaAction: acl, ObjectKind: "namespace"}
}

// topicID returns the ID of a topic. A stream that replaces a deleted stream has another ID.
func topicID(stream *shard.Stream) [16]byte { return groups.TopicUUID(stream) }

// checkTopicName returns an error that wraps errInvalidTopic unless name is a valid name for a stream.
func checkTopicName(name string) error {
	if err := record.CheckName("stream", name); err != nil {
		return fmt.Errorf("%w: %w", errInvalidTopic, err)
	}
	return nil
}

// A metadataAPI serves Metadata, DescribeTopicPartitions and DescribeCluster.
type metadataAPI struct {
	client    *client
	resources *requestResources
	topology  *topology
	clusterID string
}

// metadataBytesPerPartition is the memory of one partition in a Metadata response and in its encoding.
const metadataBytesPerPartition = 256

func (a *metadataAPI) metadata(ctx context.Context, req *kmsg.MetadataRequest) (*kmsg.MetadataResponse, error) {
	topics, err := a.selectTopics(req)
	if err != nil {
		return nil, err
	}
	a.chargeTopics(topics)
	var reservedBytes int64
	for _, topic := range topics {
		if topic.stream != nil {
			reservedBytes += int64(topic.stream.ShardCount()) * metadataBytesPerPartition
		}
	}
	if err := a.resources.reserveResponse(ctx, reservedBytes); err != nil {
		return nil, err
	}

	brokers := a.topology.brokers()
	response := kmsg.NewPtrMetadataResponse()
	response.ClusterID = &a.clusterID
	response.ControllerID = brokers.selfID // every broker can change topics
	if req.IncludeClusterAuthorizedOperations {
		response.AuthorizedOperations = a.clusterOperations()
	}
	for _, b := range brokers.brokers {
		response.Brokers = append(response.Brokers,
			kmsg.MetadataResponseBroker{NodeID: b.id, Host: b.host, Port: b.port, Rack: b.rack})
	}
	for _, topic := range topics {
		described := kmsg.NewMetadataResponseTopic()
		described.Topic, described.TopicID, described.ErrorCode = topic.name, topic.id, topic.code
		if topic.stream != nil {
			described.Partitions = describePartitions(topic.stream, brokers)
			if req.IncludeTopicAuthorizedOperations {
				described.AuthorizedOperations = a.authorizedOperations(topic.stream)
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
	stream *shard.Stream
	code   int16
}

// chargeTopics charges a list that the request holds while it waits for the response budget.
func (a *metadataAPI) chargeTopics(topics []selectedTopic) {
	a.resources.chargeMemory(cap(topics) * int(unsafe.Sizeof(selectedTopic{})))
}

func selectStream(stream *shard.Stream) selectedTopic {
	return selectedTopic{name: &stream.Config.Name, id: topicID(stream), stream: stream}
}

// selectTopics returns the topics that a Metadata request asks for, without duplicates.
func (a *metadataAPI) selectTopics(req *kmsg.MetadataRequest) (topics []selectedTopic, err error) {
	if req.Topics == nil || req.Version == 0 && len(req.Topics) == 0 {
		streams, err := a.client.listTopics()
		for _, stream := range streams {
			topics = append(topics, selectStream(stream))
		}
		return topics, err
	}
	resolver := topicResolver{client: a.client, mayCreate: req.Version < 4 || req.AllowAutoTopicCreation}
	seenNames, seenIDs := make(map[string]bool), make(map[[16]byte]bool)
	for _, requested := range req.Topics {
		switch hasID := requested.TopicID != [16]byte{}; {
		case hasID && !seenIDs[requested.TopicID]:
			seenIDs[requested.TopicID] = true
			topics = append(topics, resolver.byID(requested.TopicID))
		case !hasID && requested.Topic != nil && !seenNames[*requested.Topic]:
			seenNames[*requested.Topic] = true
			topics = append(topics, resolver.byName(*requested.Topic))
		}
	}
	return topics, nil
}

// maxAutoCreations limits the topics that one Metadata request tries to create.
const maxAutoCreations = 16

// A topicResolver finds the topics of one Metadata request. Before it reports a topic as unknown, it confirms with a
// quorum that this broker's catalog is current, because clients fail their requests for an unknown topic.
type topicResolver struct {
	client    *client
	mayCreate bool
	creations int

	hasAwaitedCatalog bool
	catalogErr        error
}

// awaitCatalog reports whether the catalog is current. Only its first call blocks.
func (r *topicResolver) awaitCatalog() bool {
	if !r.hasAwaitedCatalog {
		r.hasAwaitedCatalog = true
		r.catalogErr = r.client.session.AwaitCatalog()
	}
	return r.catalogErr == nil
}

func (r *topicResolver) byID(id [16]byte) selectedTopic {
	stream := r.client.findTopicByID(id)
	if stream == nil {
		if !r.awaitCatalog() {
			return selectedTopic{id: id, code: codeLeaderNotAvailable}
		}
		stream = r.client.findTopicByID(id)
	}
	if stream == nil {
		return selectedTopic{id: id, code: codeUnknownTopicID}
	}
	return selectStream(stream)
}

func (r *topicResolver) byName(name string) selectedTopic {
	stream, err := r.client.lookupTopic(&describeRequirement, name)
	if errorCode(err) == codeUnknownTopicOrPartition {
		if !r.awaitCatalog() {
			return selectedTopic{name: &name, code: codeLeaderNotAvailable}
		}
		if r.mayCreate && r.creations < maxAutoCreations {
			r.creations++
			stream, err = r.autoCreateTopic(name)
		} else {
			stream, err = r.client.lookupTopic(&describeRequirement, name)
		}
	}
	if _, isGated := errors.AsType[*compat.FeatureError](err); isGated {
		// The response has no field for the text.
		r.client.socket.warn(netio.LogUpgradeRequired, "create topic %s: %v", name, err)
	}
	switch code := errorCode(err); code {
	case codeNone:
		return selectStream(stream)
	case codeRequestTimedOut, codeThrottlingQuotaExceeded, codeKafkaStorageError, codeNotLeaderOrFollower:
		return selectedTopic{name: &name, code: codeLeaderNotAvailable} // the code that clients retry here
	default:
		return selectedTopic{name: &name, code: code}
	}
}

// autoCreateTopic is like lookupTopic, but creates a missing topic if the broker's settings allow that. As in the
// native protocol, a client that may only read creates a topic only with auto_create: on_read, and never recreates a
// deleted topic.
func (r *topicResolver) autoCreateTopic(name string) (*shard.Stream, error) {
	c := r.client
	writes := rbac.Requirement{
		Actions: rbac.StreamPublish | rbac.StreamManage, AnyActionSuffices: true, KafkaAction: rbac.KafkaTopicCreate,
	}
	if c.session.Allows(writes, rbac.ObjectAt(c.session.Tenant, c.namespace, name)) {
		return c.session.EnsureTopic(&writes, c.namespace, name)
	}
	stream, _, err := c.session.ResolveExisting(&describeRequirement, nil, c.tenantBytes, c.namespaceBytes, []byte(name))
	return stream, err
}

// describePartitions returns the partitions of a topic. A replica counts as in sync while its broker is
// responsive.
func describePartitions(stream *shard.Stream, brokers *brokerList) []kmsg.MetadataResponseTopicPartition {
	shards := stream.Shards()
	partitions := make([]kmsg.MetadataResponseTopicPartition, len(shards))
	for i, sh := range shards {
		p := &partitions[i]
		p.Default()
		p.Partition, p.Replicas = int32(i), brokers.replicasOf(sh)
		p.ErrorCode, p.Leader = codeLeaderNotAvailable, noBrokerID
		if leader, epoch, ok := brokers.leaderAndEpochOf(sh); ok {
			p.ErrorCode, p.Leader = codeNone, leader.id
			// librdkafka does not validate its position if it learns a new epoch while there is no leader.
			p.LeaderEpoch = epoch
			// Tools take the first replica for the preferred leader, and felix balances the leaders by itself.
			followers := slices.DeleteFunc(p.Replicas, func(id int32) bool { return id == leader.id })
			p.Replicas = slices.Insert(followers, 0, leader.id)
		}
		for _, id := range p.Replicas {
			if _, ok := brokers.findResponsive(id); ok {
				p.ISR = append(p.ISR, id)
			} else {
				p.OfflineReplicas = append(p.OfflineReplicas, id)
			}
		}
	}
	return partitions
}

// authorizedOperations returns the client's permissions on a topic as a bit set of Kafka's ACL operations.
func (a *metadataAPI) authorizedOperations(stream *shard.Stream) int32 {
	operations := int32(1 << kmsg.ACLOperationDescribe)
	object := service.PermissionObject(stream)
	addIfAllowed := func(required *rbac.Requirement, operation kmsg.ACLOperation) {
		if a.client.session.Allows(*required, object) {
			operations |= 1 << operation
		}
	}
	addIfAllowed(&consumeRequirement, kmsg.ACLOperationRead)
	addIfAllowed(&produceRequirement, kmsg.ACLOperationWrite)
	addIfAllowed(&createRequirement, kmsg.ACLOperationCreate)
	addIfAllowed(&deleteRequirement, kmsg.ACLOperationDelete)
	addIfAllowed(&growRequirement, kmsg.ACLOperationAlter)
	addIfAllowed(&describeConfigsRequirement, kmsg.ACLOperationDescribeConfigs)
	addIfAllowed(&alterConfigsRequirement, kmsg.ACLOperationAlterConfigs)
	return operations
}

// The types of endpoint for which DescribeCluster can ask (KIP-919).
const (
	endpointTypeBrokers     = 1
	endpointTypeControllers = 2
)

func (a *metadataAPI) describeCluster(
	_ context.Context, req *kmsg.DescribeClusterRequest,
) (*kmsg.DescribeClusterResponse, error) {
	response := kmsg.NewPtrDescribeClusterResponse()
	if req.EndpointType != endpointTypeBrokers {
		response.ErrorCode = codeUnsupportedEndpointType
		if req.EndpointType == endpointTypeControllers {
			response.ErrorCode = codeMismatchedEndpointType
		}
		response.ErrorMessage = new("felix has only broker endpoints; use --bootstrap-server")
		return response, nil
	}
	brokers := a.topology.brokers()
	response.ClusterID, response.ControllerID = a.clusterID, brokers.selfID
	for _, b := range brokers.brokers {
		response.Brokers = append(response.Brokers,
			kmsg.DescribeClusterResponseBroker{NodeID: b.id, Host: b.host, Port: b.port, Rack: b.rack})
	}
	if req.IncludeClusterAuthorizedOperations {
		response.ClusterAuthorizedOperations = a.clusterOperations()
	}
	return response, nil
}

// clusterOperations returns the client's permissions on the cluster as a bit set of Kafka's ACL operations.
func (a *metadataAPI) clusterOperations() (operations int32) {
	addIf := func(isAllowed bool, operation kmsg.ACLOperation) {
		if isAllowed {
			operations |= 1 << operation
		}
	}
	namespace := a.client.namespaceObject()
	addIf(a.client.session.Allows(createRequirement, namespace), kmsg.ACLOperationCreate)
	addIf(a.client.session.Allows(changeACLsRequirement, namespace), kmsg.ACLOperationAlter)
	addIf(a.client.session.Allows(describeACLsRequirement, namespace), kmsg.ACLOperationDescribe)
	addIf(a.client.allowsClusterAction(rbac.KafkaClusterDescribeConfigs), kmsg.ACLOperationDescribeConfigs)
	addIf(a.client.allowsClusterAction(rbac.KafkaClusterIdempotentWrite), kmsg.ACLOperationIdempotentWrite)
	return operations
}
