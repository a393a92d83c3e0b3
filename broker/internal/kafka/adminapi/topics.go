package adminapi

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/wal/record"
)

// trimTimeout limits the deletion of the records of one partition.
const trimTimeout = 8 * time.Second

// errReplicaAssignment rejects a request that chooses the brokers of partitions.
var errReplicaAssignment = codes.Errorf(codes.InvalidReplicaAssignment,
	"felix places replicas itself; give a number of partitions instead of an assignment")

func (a *API) CreateTopics(
	ctx context.Context, req *kmsg.CreateTopicsRequest,
) (*kmsg.CreateTopicsResponse, error) {
	admin := NewRequest(ctx, a.Client)
	response := kmsg.NewPtrCreateTopicsResponse()
	created := make(map[int]model.Settings) // by index in the response
	for topic, err := range DistinctItems(req.Topics, func(t kmsg.CreateTopicsRequestTopic) string { return t.Topic }) {
		result := kmsg.NewCreateTopicsResponseTopic()
		var config model.StreamConfig
		if err == nil {
			config, result.TopicID, err = a.createTopic(admin, &topic, req.ValidateOnly)
		}
		object := rbac.ObjectAt(a.Client.Session.Tenant, a.Client.Namespace, topic.Topic)
		if err == nil && !a.Client.Session.Allows(connection.DescribeConfigsRequirement, object) {
			result.ConfigErrorCode = codes.TopicAuthorizationFailed
		} else if err == nil {
			created[len(response.Topics)] = config.Settings()
			result.NumPartitions = int32(config.Shards)
			result.ReplicationFactor = int16(a.Client.Session.StreamDefaults().Replicas)
		}
		result.Topic, result.ErrorCode, result.ErrorMessage = topic.Topic, codes.OfAdmin(err), codes.Message(err)
		response.Topics = append(response.Topics, result)
	}
	reservedBytes := int64(len(created)) * configBytesPerResource
	if err := a.Resources.ReserveResponse(ctx, reservedBytes); err != nil {
		return nil, err
	}
	for i, settings := range created {
		for _, described := range a.describeTopicSettings(settings, true) {
			response.Topics[i].Configs = append(response.Topics[i].Configs, kmsg.CreateTopicsResponseTopicConfig{
				Name: described.Name, Value: described.Value, Source: int8(described.Source),
			})
		}
	}
	return response, nil
}

// createTopic creates a topic, and returns its configuration and its ID. With validateOnly, the ID is zero.
func (a *API) createTopic(
	admin *Request, topic *kmsg.CreateTopicsRequestTopic, validateOnly bool,
) (config model.StreamConfig, id [16]byte, err error) {
	if err := admin.BeginItem(); err != nil {
		return config, id, err
	}
	// As in Kafka, an existing topic takes precedence over invalid parameters.
	_, err = admin.findTopic(&connection.CreateRequirement, topic.Topic)
	if err == nil {
		return config, id, topicExistsError(topic.Topic)
	}
	if codes.Of(err) != codes.UnknownTopicOrPartition {
		return config, id, err
	}
	config, err = a.newTopicConfig(topic)
	if err != nil {
		return config, id, err
	}
	stream, err := a.Client.Session.CreateTopic(&connection.CreateRequirement, config, validateOnly)
	if errors.Is(err, catalog.ErrExists) {
		err = topicExistsError(topic.Topic)
	}
	if err != nil || validateOnly {
		return config, id, asConfigError(err)
	}
	admin.awaitLeaders(stream)
	return config, connection.TopicID(stream), nil
}

// topicExistsError uses Kafka's wording, which scripts match.
func topicExistsError(name string) error {
	return codes.Errorf(codes.TopicAlreadyExists, "Topic '%s' already exists.", name)
}

// newTopicConfig validates the parameters of a new topic and returns the configuration of its stream.
func (a *API) newTopicConfig(topic *kmsg.CreateTopicsRequestTopic) (config model.StreamConfig, err error) {
	const useDefault = -1
	partitions := topic.NumPartitions
	if partitions == useDefault {
		partitions = int32(a.Client.Session.StreamDefaults().Shards)
	}
	switch {
	case len(topic.ReplicaAssignment) > 0:
		return config, errReplicaAssignment
	case topic.ReplicationFactor < 1 && topic.ReplicationFactor != useDefault:
		return config, codes.Errorf(codes.InvalidReplicationFactor,
			"the replication factor is %d; use a positive number, or -1 for the default", topic.ReplicationFactor)
	case partitions < 1 || partitions > model.MaxShards:
		return config, codes.Errorf(codes.InvalidPartitions,
			"the number of partitions is %d; use 1 to %d, or -1 for the default", partitions, model.MaxShards)
	}
	var changes []SettingChange
	for _, setting := range topic.Configs {
		changes = append(changes, SettingChange{setting.Name, kmsg.IncrementalAlterConfigOpSet, setting.Value})
	}
	if err := a.checkSettingChanges(changes); err != nil {
		return config, err
	}
	var settings model.Settings
	values := topicValues{}
	if err := values.applyAll(changes, &settings); err != nil {
		return config, err
	}
	return model.StreamConfig{
		Namespace: a.Client.Namespace, Name: topic.Topic, Shards: uint32(partitions), Durable: true,
		Retention: settings.Retention, MaxMessageBytes: settings.MaxMessageBytes, TopicConfig: settings.TopicConfig,
		FsyncMode: settings.FsyncMode, HasFsyncMode: values.requestsFsync(), LogAppendTime: settings.LogAppendTime,
		Compression: settings.Compression, Compaction: settings.Compaction, Tiering: settings.Tiering,
	}, nil
}

func (a *API) DeleteTopics(
	ctx context.Context, req *kmsg.DeleteTopicsRequest,
) (*kmsg.DeleteTopicsResponse, error) {
	type topicKey struct {
		name string
		id   [16]byte
	}
	keyOf := func(topic kmsg.DeleteTopicsRequestTopic) topicKey {
		if topic.Topic == nil {
			return topicKey{id: topic.TopicID}
		}
		return topicKey{*topic.Topic, topic.TopicID}
	}
	topics := slices.Grow(req.Topics, len(req.TopicNames))
	for i := range req.TopicNames {
		topics = append(topics, kmsg.DeleteTopicsRequestTopic{Topic: &req.TopicNames[i]})
	}
	admin := NewRequest(ctx, a.Client)
	response := kmsg.NewPtrDeleteTopicsResponse()
	for topic, err := range DistinctItems(topics, keyOf) {
		result := kmsg.DeleteTopicsResponseTopic{Topic: topic.Topic, TopicID: topic.TopicID}
		if err == nil {
			err = a.deleteTopic(admin, &result)
		}
		result.ErrorCode, result.ErrorMessage = codes.OfAdmin(err), codes.Message(err)
		response.Topics = append(response.Topics, result)
	}
	return response, nil
}

// deleteTopic deletes the topic whose name or ID is in result, and fills in the other of the two.
func (a *API) deleteTopic(admin *Request, result *kmsg.DeleteTopicsResponseTopic) (err error) {
	if err := admin.BeginItem(); err != nil {
		return err
	}
	var stream *shard.Stream
	switch hasID := result.TopicID != [16]byte{}; {
	case hasID == (result.Topic != nil):
		return codes.Errorf(codes.InvalidRequest, "give either the name or the ID of the topic")
	case hasID:
		stream = admin.ByID(result.TopicID).Stream
		if stream == nil {
			return cmp.Or(admin.CatalogErr, codes.Errorf(codes.UnknownTopicID, "no topic has this ID"))
		}
		result.Topic = &stream.Config.Name
	default:
		stream, err = admin.findTopicToChange(&connection.DeleteRequirement, *result.Topic)
		if err != nil {
			return err
		}
		result.TopicID = connection.TopicID(stream)
	}
	return a.Client.Session.DeleteTopic(&connection.DeleteRequirement, stream)
}

func (a *API) CreatePartitions(
	ctx context.Context, req *kmsg.CreatePartitionsRequest,
) (*kmsg.CreatePartitionsResponse, error) {
	admin := NewRequest(ctx, a.Client)
	response := kmsg.NewPtrCreatePartitionsResponse()
	nameOf := func(topic kmsg.CreatePartitionsRequestTopic) string { return topic.Topic }
	for topic, err := range DistinctItems(req.Topics, nameOf) {
		if err == nil {
			err = a.growTopic(admin, &topic, req.ValidateOnly)
		}
		response.Topics = append(response.Topics, kmsg.CreatePartitionsResponseTopic{
			Topic: topic.Topic, ErrorCode: codes.OfAdmin(err), ErrorMessage: codes.Message(err),
		})
	}
	return response, nil
}

func (a *API) growTopic(admin *Request, topic *kmsg.CreatePartitionsRequestTopic, validateOnly bool) error {
	if err := admin.BeginItem(); err != nil {
		return err
	}
	stream, err := admin.findTopicToChange(&connection.GrowRequirement, topic.Topic)
	if err != nil {
		return err
	}
	switch current := int32(stream.ShardCount()); {
	case topic.Count <= current || topic.Count > model.MaxShards:
		return codes.Errorf(codes.InvalidPartitions, "topic %s has %d partitions and cannot have %d; "+
			"the number can only grow, up to %d", topic.Topic, current, topic.Count, model.MaxShards)
	case len(topic.Assignment) > 0:
		return errReplicaAssignment
	}
	patch := catalog.Patch{Shards: new(uint32(topic.Count)), ValidateOnly: validateOnly}
	required := &connection.GrowRequirement
	if err := a.Client.Session.PatchTopic(required, a.Client.Namespace, topic.Topic, patch); err != nil {
		return err
	}
	admin.awaitLeaders(stream)
	return nil
}

func (a *API) DeleteRecords(
	ctx context.Context, req *kmsg.DeleteRecordsRequest,
) (*kmsg.DeleteRecordsResponse, error) {
	admin := NewRequest(ctx, a.Client)
	response := kmsg.NewPtrDeleteRecordsResponse()
	for _, topic := range req.Topics {
		result := kmsg.DeleteRecordsResponseTopic{Topic: topic.Topic}
		for _, partition := range topic.Partitions {
			start, err := a.trimPartition(admin, topic.Topic, partition.Partition, partition.Offset)
			trimmed := kmsg.DeleteRecordsResponseTopicPartition{
				Partition: partition.Partition, LowWatermark: int64(start), ErrorCode: codes.OfAdmin(err),
			}
			if err != nil {
				trimmed.LowWatermark = -1
			}
			result.Partitions = append(result.Partitions, trimmed)
		}
		response.Topics = append(response.Topics, result)
	}
	return response, nil
}

// trimPartition deletes the records below offset, and returns the partition's first offset.
func (a *API) trimPartition(
	admin *Request, topic string, partition int32, offset int64,
) (record.Offset, error) {
	const highWatermark = -1
	if err := admin.BeginItem(); err != nil {
		return 0, err
	}
	stream, err := admin.findTopicToChange(&connection.DeleteRequirement, topic)
	if err != nil {
		return 0, err
	}
	shards := stream.Shards()
	switch {
	case partition < 0 || int(partition) >= len(shards):
		return 0, codes.Errorf(codes.UnknownTopicOrPartition, "topic %s has no partition %d", topic, partition)
	case stream.Compaction().Policy == model.CleanupCompact:
		return 0, codes.Errorf(codes.PolicyViolation, "topic %s has cleanup.policy=compact", topic)
	case offset < highWatermark:
		return 0, codes.Errorf(codes.OffsetOutOfRange, "the offset %d is negative", offset)
	}
	var below *record.Offset
	if offset != highWatermark {
		below = new(record.Offset(offset))
	}
	ctx, cancel := context.WithTimeout(admin.Ctx, trimTimeout)
	defer cancel()
	return a.Client.Session.TrimShard(ctx, &connection.DeleteRequirement, shards[partition], below)
}
