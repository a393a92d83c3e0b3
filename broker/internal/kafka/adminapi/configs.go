package adminapi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"net"
	"slices"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/metadata"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
)

// configBytesPerResource is the memory of the settings of one topic or broker in a response, with their
// synonyms and their encoding.
const configBytesPerResource = 12 << 10

// A DescribedConfig is a setting as DescribeConfigs reports it.
type DescribedConfig = kmsg.DescribeConfigsResponseResourceConfig

// GroupSettings has the settings of share groups. Its methods authorize the request.
type GroupSettings interface {
	DescribeGroupSettings(admin *Request, group string) ([]DescribedConfig, error)
	AlterGroupSettings(admin *Request, group string, changes []SettingChange, replaceAll, validateOnly bool) error
}

// topicDefaults returns the defaults that depend on the broker's settings.
func (a *API) topicDefaults(durable bool) topicValues {
	defaults := a.Client.Session.StreamDefaults()
	if !durable {
		defaults.Retention, defaults.Replicas = model.Retention{}, 1
	}
	millis, size := formatRetention(defaults.Retention)
	return topicValues{
		settingRetentionMillis:   millis,
		settingRetentionBytes:    size,
		settingMaxMessageBytes:   strconv.Itoa(a.Service.Limits().FrameBytes),
		settingMinInSyncReplicas: strconv.Itoa(defaults.Replicas/2 + 1),
	}
}

// describeTopicSettings returns all settings of a topic. Each has its own value and its default as synonyms.
func (a *API) describeTopicSettings(settings model.Settings, durable bool) []DescribedConfig {
	values, defaults := writtenValuesOf(settings), a.topicDefaults(durable)
	configs := make([]DescribedConfig, len(topicSettings))
	for i := range topicSettings {
		setting := &topicSettings[i]
		var synonyms []kmsg.DescribeConfigsResponseResourceConfigConfigSynonym
		addSynonym := func(value string, source kmsg.ConfigSource) {
			synonyms = append(synonyms, kmsg.DescribeConfigsResponseResourceConfigConfigSynonym{
				Name: setting.name, Value: &value, Source: source,
			})
		}
		if value, isSet := values[setting.name]; isSet {
			addSynonym(value, kmsg.ConfigSourceDynamicTopicConfig)
		}
		addSynonym(cmp.Or(defaults[setting.name], setting.defaultValue), kmsg.ConfigSourceDefaultConfig)
		configs[i] = DescribedConfig{
			Name: setting.name, Value: synonyms[0].Value, Source: synonyms[0].Source, ConfigType: setting.kind,
			IsDefault: len(synonyms) == 1, ConfigSynonyms: synonyms,
		}
	}
	return configs
}

// describeBrokerSettings returns the settings of this broker that have a counterpart in Kafka. They reveal no
// more than Metadata and the defaults of a topic, so every client with a native permission may read them.
func (a *API) describeBrokerSettings() (configs []DescribedConfig) {
	add := func(name string, kind kmsg.ConfigType, value any) {
		text := fmt.Sprint(value)
		configs = append(configs, DescribedConfig{
			Name: name, Value: &text, ReadOnly: true, Source: kmsg.ConfigSourceStaticBrokerConfig, ConfigType: kind,
			ConfigSynonyms: []kmsg.DescribeConfigsResponseResourceConfigConfigSynonym{
				{Name: name, Value: &text, Source: kmsg.ConfigSourceStaticBrokerConfig},
			},
		})
	}
	brokers := a.Topology.Brokers()
	streams, topics, id := a.Client.Session.StreamDefaults(), a.topicDefaults(true), brokers.SelfID
	if self, ok := brokers.FindResponsive(id); ok {
		add("advertised.listeners", kmsg.ConfigTypeList,
			metadata.ListenerName+"://"+net.JoinHostPort(self.Host, fmt.Sprint(self.Port)))
	}
	add("auto.create.topics.enable", kmsg.ConfigTypeBoolean, streams.AutoCreate)
	add("broker.id", kmsg.ConfigTypeInt, id)
	add("default.replication.factor", kmsg.ConfigTypeInt, streams.Replicas)
	add("delete.topic.enable", kmsg.ConfigTypeBoolean, true)
	add("log.cleaner.enable", kmsg.ConfigTypeBoolean, true)
	add("log.cleanup.policy", kmsg.ConfigTypeList, "delete")
	add("log.message.timestamp.type", kmsg.ConfigTypeString, "CreateTime")
	add("log.retention.bytes", kmsg.ConfigTypeLong, topics[settingRetentionBytes])
	add("log.retention.ms", kmsg.ConfigTypeLong, topics[settingRetentionMillis])
	add("message.max.bytes", kmsg.ConfigTypeInt, topics[settingMaxMessageBytes])
	add("min.insync.replicas", kmsg.ConfigTypeInt, topics[settingMinInSyncReplicas])
	add("node.id", kmsg.ConfigTypeInt, id)
	add("num.partitions", kmsg.ConfigTypeInt, streams.Shards)
	transactions := a.Transactions.Settings()
	millis := func(d time.Duration) int64 { return min(d.Milliseconds(), math.MaxInt32) }
	add("transaction.max.timeout.ms", kmsg.ConfigTypeInt, millis(transactions.MaxTimeout))
	add("transaction.partition.verification.enable", kmsg.ConfigTypeBoolean, true)
	add("transaction.two.phase.commit.enable", kmsg.ConfigTypeBoolean, false)
	add("transactional.id.expiration.ms", kmsg.ConfigTypeInt, millis(transactions.IDRetention))
	return configs
}

func (a *API) DescribeConfigs(
	ctx context.Context, req *kmsg.DescribeConfigsRequest,
) (*kmsg.DescribeConfigsResponse, error) {
	admin := NewRequest(ctx, a.Client)
	response := kmsg.NewPtrDescribeConfigsResponse()
	var found []foundResource
	resourceOf := func(r kmsg.DescribeConfigsRequestResource) configResource {
		return configResource{r.ResourceType, r.ResourceName}
	}
	for resource := range DistinctItems(req.Resources, resourceOf) {
		var groupConfigs []DescribedConfig
		stream, err := a.findResource(admin, resourceOf(resource))
		if err == nil && resource.ResourceType == kmsg.ConfigResourceTypeGroupConfig {
			groupConfigs, err = a.ShareGroups.DescribeGroupSettings(admin, resource.ResourceName)
			a.Resources.ChargeMemory(len(groupConfigs) * connection.EntryBytes)
		}
		if err == nil && resource.ResourceName != "" { // felix has no dynamic defaults for all brokers
			found = append(found, foundResource{len(response.Resources), stream, groupConfigs, resource.ConfigNames})
		}
		response.Resources = append(response.Resources, kmsg.DescribeConfigsResponseResource{
			ErrorCode: codes.OfAdmin(err), ErrorMessage: codes.Message(err),
			ResourceType: resource.ResourceType, ResourceName: resource.ResourceName,
		})
	}
	reservedBytes := int64(len(found)) * configBytesPerResource
	if err := a.Resources.ReserveResponse(ctx, reservedBytes); err != nil {
		return nil, err
	}
	for _, resource := range found {
		response.Resources[resource.index].Configs = a.describeResource(resource, req.IncludeSynonyms)
	}
	return response, nil
}

// A foundResource is a topic, group or broker whose settings belong in a DescribeConfigs response.
type foundResource struct {
	index        int               // in the response
	stream       *shard.Stream     // nil except for a topic
	groupConfigs []DescribedConfig // nil except for a group
	names        []string          // the requested settings; empty for all
}

// findResource returns the stream of a topic, or nil for a group or a broker.
func (a *API) findResource(admin *Request, resource configResource) (*shard.Stream, error) {
	if err := admin.BeginItem(); err != nil {
		return nil, err
	}
	switch resource.kind {
	case kmsg.ConfigResourceTypeTopic:
		return admin.findTopic(&connection.DescribeConfigsRequirement, resource.name)
	case kmsg.ConfigResourceTypeBroker:
		if err := a.Client.AuthorizeClusterAction(rbac.KafkaClusterDescribeConfigs); err != nil {
			return nil, err
		}
		if id := a.Topology.Brokers().SelfID; resource.name != "" && resource.name != strconv.Itoa(int(id)) {
			return nil, codes.Errorf(codes.InvalidRequest, "this is broker %d, not %.20q; ask that broker", id,
				resource.name)
		}
		return nil, nil
	case kmsg.ConfigResourceTypeGroupConfig:
		return nil, nil
	}
	return nil, codes.Errorf(codes.InvalidRequest, "felix has settings only for topics, groups and brokers, not for %v",
		resource.kind)
}

func (a *API) describeResource(resource foundResource, includeSynonyms bool) (configs []DescribedConfig) {
	switch stream := resource.stream; {
	case stream != nil:
		configs = a.describeTopicSettings(stream.Settings(), stream.Config.Durable)
	case resource.groupConfigs != nil:
		configs = resource.groupConfigs
	default:
		configs = a.describeBrokerSettings()
	}
	configs = slices.DeleteFunc(configs, func(config DescribedConfig) bool {
		return len(resource.names) > 0 && !slices.Contains(resource.names, config.Name)
	})
	if !includeSynonyms {
		for i := range configs {
			configs[i].ConfigSynonyms = nil
		}
	}
	return configs
}

// configResourceBytes is the memory of one resource in a ListConfigResources response, without its encoded name.
const configResourceBytes = 64

// ListConfigResources lists the topics and brokers. Version 0 asks only for subscriptions to client metrics, of which
// felix has none.
func (a *API) ListConfigResources(
	ctx context.Context, req *kmsg.ListConfigResourcesRequest,
) (*kmsg.ListConfigResourcesResponse, error) {
	response := kmsg.NewPtrListConfigResourcesResponse()
	wantsTopics := req.Version > 0 && len(req.ResourceTypes) == 0
	wantsBrokers := wantsTopics
	for _, kind := range req.ResourceTypes {
		switch kmsg.ConfigResourceType(kind) {
		case kmsg.ConfigResourceTypeTopic:
			wantsTopics = true
		case kmsg.ConfigResourceTypeBroker:
			wantsBrokers = true
		case kmsg.ConfigResourceTypeBrokerLogger, kmsg.ConfigResourceTypeClientMetrics,
			kmsg.ConfigResourceTypeGroupConfig:
		default:
			response.ErrorCode = codes.UnsupportedVersion // as in Kafka
			return response, nil
		}
	}
	add := func(kind kmsg.ConfigResourceType, name string) {
		response.ConfigResources = append(response.ConfigResources,
			kmsg.ListConfigResourcesResponseConfigResource{Name: name, Type: int8(kind)})
	}
	if wantsBrokers {
		for _, b := range a.Topology.Brokers().Brokers {
			add(kmsg.ConfigResourceTypeBroker, strconv.Itoa(int(b.ID)))
		}
	}
	if !wantsTopics {
		return response, nil
	}
	topics, err := a.Client.ListTopics()
	if err != nil {
		return nil, err
	}
	var reservedBytes int64
	for _, stream := range topics {
		reservedBytes += configResourceBytes + int64(len(stream.Config.Name))
	}
	if err := a.Resources.ReserveResponse(ctx, reservedBytes); err != nil {
		return nil, err
	}
	for _, stream := range topics {
		add(kmsg.ConfigResourceTypeTopic, stream.Config.Name)
	}
	return response, nil
}

// A configResource names an object that has settings.
type configResource struct {
	kind kmsg.ConfigResourceType
	name string
}

func (a *API) AlterConfigs(
	ctx context.Context, req *kmsg.AlterConfigsRequest,
) (*kmsg.AlterConfigsResponse, error) {
	resourceOf := func(r kmsg.AlterConfigsRequestResource) configResource {
		return configResource{r.ResourceType, r.ResourceName}
	}
	admin := NewRequest(ctx, a.Client)
	response := kmsg.NewPtrAlterConfigsResponse()
	for resource, err := range DistinctItems(req.Resources, resourceOf) {
		var changes []SettingChange
		for _, config := range resource.Configs {
			changes = append(changes, SettingChange{config.Name, kmsg.IncrementalAlterConfigOpSet, config.Value})
		}
		if err == nil {
			err = a.alterResource(admin, resourceOf(resource), changes, true, req.ValidateOnly)
		}
		response.Resources = append(response.Resources, kmsg.AlterConfigsResponseResource{
			ErrorCode: codes.OfAdmin(err), ErrorMessage: codes.Message(err),
			ResourceType: resource.ResourceType, ResourceName: resource.ResourceName,
		})
	}
	return response, nil
}

func (a *API) IncrementalAlterConfigs(
	ctx context.Context, req *kmsg.IncrementalAlterConfigsRequest,
) (*kmsg.IncrementalAlterConfigsResponse, error) {
	resourceOf := func(r kmsg.IncrementalAlterConfigsRequestResource) configResource {
		return configResource{r.ResourceType, r.ResourceName}
	}
	admin := NewRequest(ctx, a.Client)
	response := kmsg.NewPtrIncrementalAlterConfigsResponse()
	for resource, err := range DistinctItems(req.Resources, resourceOf) {
		var changes []SettingChange
		for _, config := range resource.Configs {
			changes = append(changes, SettingChange{config.Name, config.Op, config.Value})
		}
		if err == nil {
			err = a.alterResource(admin, resourceOf(resource), changes, false, req.ValidateOnly)
		}
		response.Resources = append(response.Resources, kmsg.IncrementalAlterConfigsResponseResource{
			ErrorCode: codes.OfAdmin(err), ErrorMessage: codes.Message(err),
			ResourceType: resource.ResourceType, ResourceName: resource.ResourceName,
		})
	}
	return response, nil
}

// alterResource applies all changes to a topic, or none. With replaceAll, the settings that no change names
// return to their defaults.
func (a *API) alterResource(
	admin *Request, resource configResource, changes []SettingChange, replaceAll, validateOnly bool,
) error {
	if err := admin.BeginItem(); err != nil {
		return err
	}
	if resource.kind == kmsg.ConfigResourceTypeGroupConfig {
		return a.ShareGroups.AlterGroupSettings(admin, resource.name, changes, replaceAll, validateOnly)
	}
	if resource.kind != kmsg.ConfigResourceTypeTopic {
		return codes.Errorf(codes.InvalidRequest,
			"Kafka clients can change only the settings of topics and share groups, "+
				"not of a %v; change a broker in its configuration file", resource.kind)
	}
	stream, err := admin.findTopic(&connection.AlterConfigsRequirement, resource.name)
	if err != nil {
		return err
	}
	for _, change := range changes {
		if change.Value == nil && change.Op != kmsg.IncrementalAlterConfigOpDelete {
			return codes.Errorf(codes.InvalidRequest, "the value of %.100s is null; give a value", change.Name)
		}
	}
	if err := a.checkSettingChanges(changes); err != nil {
		return err
	}
	update := func(settings *model.Settings) error {
		values := topicValuesOf(*settings)
		if replaceAll {
			clear(values)
		}
		if err := values.applyAll(changes, settings); err != nil {
			return err
		}
		if (values.ignoresRetention() || settings.Compaction.IsEnabled()) && !stream.Config.Durable {
			return fmt.Errorf("%w %s: topic %s is in memory and supports only the policy delete; create it again",
				codes.ErrInvalidConfig, settingCleanupPolicy, resource.name)
		}
		return nil
	}
	patch := catalog.Patch{Update: update, ValidateOnly: validateOnly}
	err = a.Client.Session.PatchTopic(&connection.AlterConfigsRequirement, a.Client.Namespace, resource.name, patch)
	return asConfigError(err)
}

// asConfigError gives the code INVALID_CONFIG to the catalog's rejection of a topic's tiering, for example without an
// object store. It returns other errors, and nil, unchanged.
func asConfigError(err error) error {
	if errors.Is(err, catalog.ErrInvalidTiering) {
		return codes.Errorf(codes.InvalidConfig, "%v", err)
	}
	return err
}

// checkSettingChanges does the checks that do not depend on a topic's current settings. These checks also limit the
// work that is done later, while the catalog's mutex is held.
func (a *API) checkSettingChanges(changes []SettingChange) error {
	values, seen := topicValues{}, make(map[string]bool)
	for _, change := range changes {
		switch {
		case seen[change.Name]:
			return codes.Errorf(codes.InvalidRequest, "the request names the setting %.100s twice", change.Name)
		case change.Op < kmsg.IncrementalAlterConfigOpSet || change.Op > kmsg.IncrementalAlterConfigOpSubtract:
			return codes.Errorf(codes.InvalidRequest, "the operation %d on a setting is unknown", change.Op)
		}
		seen[change.Name] = true
		if err := values.apply(change); err != nil {
			return err
		}
	}
	// The usual value of 2 is always accepted, like the usual replication factor of 3, so that a production
	// configuration also works on a single broker.
	limit := int64(max(a.Client.Session.StreamDefaults().Replicas/2+1, 2))
	if replicas, _ := values.integer(settingMinInSyncReplicas); replicas > limit {
		return fmt.Errorf("%w %s=%d: felix acknowledges a write when a quorum of the replicas has it; use at most %d",
			codes.ErrInvalidConfig, settingMinInSyncReplicas, replicas, limit)
	}
	return nil
}
