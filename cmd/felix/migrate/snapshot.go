package migrate

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/kafkaacl"
)

// A Snapshot holds what a client could read from a Kafka cluster.
type Snapshot struct {
	Topics []Topic // without Kafka's internal topics
	Groups []Group
	ACLs   []kafkaacl.ACL
	Users  []string // the users with SCRAM credentials
	Quotas []Quota
	// LacksAuthorizer is true if the cluster does not use ACLs.
	LacksAuthorizer bool
	Gaps            []Gap
}

// A Topic is a topic with its settings, by name.
type Topic struct {
	Name       string
	Partitions int
	Own        map[string]string // the settings of the topic itself
	Inherited  map[string]string // the settings that come from the broker's defaults
}

// A Group is a group as ListGroups reports it. Type is empty before Kafka 3.8.
type Group struct{ Name, Type, ProtocolType string }

// A Quota is one limit of a client.
type Quota struct {
	Entity     string // such as "user=bob" or "user=<default>, client-id=app"
	IsUserOnly bool   // the entity consists of a user
	Key        string
	Value      float64
}

// A Gap is a part of the cluster that could not be read. Name is empty unless it is one object.
type Gap struct {
	Kind, Name string
	Err        error
}

// IsDenied reports whether the client lacks a permission.
func (g Gap) IsDenied() bool {
	return errors.Is(g.Err, kerr.TopicAuthorizationFailed) || errors.Is(g.Err, kerr.ClusterAuthorizationFailed)
}

const (
	// minMetadataVersion is the version of Kafka 2.0. Much older brokers create the topics that Metadata names.
	minMetadataVersion = 6
	// topicsPerRequest keeps a DescribeConfigs response below about 1 MiB.
	topicsPerRequest = 200
)

// Read takes a snapshot, and blocks until it is done or ctx ends. It returns an error if the topics cannot be listed or
// ctx has ended. All other failures become gaps.
func Read(ctx context.Context, client kmsg.Requestor) (*Snapshot, error) {
	metadata, err := kmsg.NewPtrMetadataRequest().RequestWith(ctx, client)
	if err != nil {
		return nil, err
	}
	if metadata.Version < minMetadataVersion {
		return nil, fmt.Errorf("the broker supports Metadata only up to version %d; use Kafka 2.0 or later",
			metadata.Version)
	}
	s := new(Snapshot)
	for _, topic := range metadata.Topics {
		if topic.IsInternal || topic.Topic == nil {
			continue
		}
		s.addGap(KindTopic, *topic.Topic, kerr.ErrorForCode(topic.ErrorCode))
		s.Topics = append(s.Topics, Topic{Name: *topic.Topic, Partitions: len(topic.Partitions)})
	}
	s.addGap(KindTopic, "", probeTopics(ctx, client))
	for topics := range slices.Chunk(s.Topics, topicsPerRequest) {
		s.readSettings(ctx, client, topics)
	}
	s.addGap(KindACL, "", s.readACLs(ctx, client))
	s.addGap(KindUser, "", s.readUsers(ctx, client))
	// ListGroups is complete only with DESCRIBE on the cluster, which the ACLs and the users also need.
	if slices.ContainsFunc(s.Gaps, func(g Gap) bool { return errors.Is(g.Err, kerr.ClusterAuthorizationFailed) }) {
		s.addGap(KindGroup, "", kerr.ClusterAuthorizationFailed)
	}
	s.addGap(KindGroup, "", s.readGroups(ctx, client))
	s.addGap(KindQuota, "", s.readQuotas(ctx, client))
	return s, ctx.Err()
}

// addGap records err unless it is nil.
func (s *Snapshot) addGap(kind, name string, err error) {
	if err != nil {
		s.Gaps = append(s.Gaps, Gap{kind, name, err})
	}
}

// probeTopics returns an error unless the client may describe a topic with a random name, and so any topic.
func probeTopics(ctx context.Context, client kmsg.Requestor) error {
	request := kmsg.NewPtrMetadataRequest()
	request.AllowAutoTopicCreation = false
	request.Topics = []kmsg.MetadataRequestTopic{{Topic: new(rand.Text())}}
	response, err := request.RequestWith(ctx, client)
	if err != nil {
		return err
	}
	for _, topic := range response.Topics {
		if topic.ErrorCode != kerr.UnknownTopicOrPartition.Code {
			return kerr.ErrorForCode(topic.ErrorCode)
		}
	}
	return nil
}

// readSettings fills in the settings of topics.
func (s *Snapshot) readSettings(ctx context.Context, client kmsg.Requestor, topics []Topic) {
	request := kmsg.NewPtrDescribeConfigsRequest()
	unanswered := map[string]*Topic{}
	for i, topic := range topics {
		unanswered[topic.Name] = &topics[i]
		request.Resources = append(request.Resources,
			kmsg.DescribeConfigsRequestResource{ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: topic.Name})
	}
	response, err := request.RequestWith(ctx, client)
	if err != nil {
		response = new(kmsg.DescribeConfigsResponse)
	}
	for _, resource := range response.Resources {
		topic := unanswered[resource.ResourceName]
		if topic == nil {
			continue
		}
		delete(unanswered, topic.Name)
		s.addGap(KindSettings, topic.Name, kerr.ErrorForCode(resource.ErrorCode))
		topic.Own, topic.Inherited = map[string]string{}, map[string]string{}
		for _, config := range resource.Configs {
			switch {
			case config.Value == nil:
			case config.Source == kmsg.ConfigSourceDynamicTopicConfig:
				topic.Own[config.Name] = *config.Value
			default:
				topic.Inherited[config.Name] = *config.Value
			}
		}
	}
	for name := range unanswered {
		s.addGap(KindSettings, name, cmp.Or(err, errors.New("the response omits the topic")))
	}
}

func (s *Snapshot) readACLs(ctx context.Context, client kmsg.Requestor) error {
	request := kmsg.NewPtrDescribeACLsRequest()
	request.ResourceType, request.ResourcePatternType = kmsg.ACLResourceTypeAny, kmsg.ACLResourcePatternTypeAny
	request.Operation, request.PermissionType = kmsg.ACLOperationAny, kmsg.ACLPermissionTypeAny
	response, err := request.RequestWith(ctx, client)
	if err != nil {
		return err
	}
	if response.ErrorCode == kerr.SecurityDisabled.Code {
		s.LacksAuthorizer = true
		return nil
	}
	for _, resource := range response.Resources {
		for _, acl := range resource.ACLs {
			s.ACLs = append(s.ACLs, kafkaacl.ACL{
				ResourceType: resource.ResourceType, ResourceName: resource.ResourceName,
				PatternType: resource.ResourcePatternType, Principal: acl.Principal, Host: acl.Host,
				Operation: acl.Operation, Permission: acl.PermissionType,
			})
		}
	}
	return kerr.ErrorForCode(response.ErrorCode)
}

func (s *Snapshot) readUsers(ctx context.Context, client kmsg.Requestor) error {
	request := kmsg.NewPtrDescribeUserSCRAMCredentialsRequest()
	// Both an empty and a null list select all users, but Kafka does not respond if it denies a null list.
	request.Users = []kmsg.DescribeUserSCRAMCredentialsRequestUser{}
	response, err := request.RequestWith(ctx, client)
	if err != nil {
		return err
	}
	for _, result := range response.Results {
		s.Users = append(s.Users, result.User)
	}
	return kerr.ErrorForCode(response.ErrorCode)
}

// readGroups relies on the client to ask every broker and to merge the responses, as kgo.Client does.
func (s *Snapshot) readGroups(ctx context.Context, client kmsg.Requestor) error {
	response, err := kmsg.NewPtrListGroupsRequest().RequestWith(ctx, client)
	if err != nil {
		return err
	}
	for _, group := range response.Groups {
		s.Groups = append(s.Groups, Group{group.Group, group.GroupType, group.ProtocolType})
	}
	return kerr.ErrorForCode(response.ErrorCode)
}

func (s *Snapshot) readQuotas(ctx context.Context, client kmsg.Requestor) error {
	response, err := kmsg.NewPtrDescribeClientQuotasRequest().RequestWith(ctx, client)
	if err != nil {
		return err
	}
	for _, entry := range response.Entries {
		var parts []string
		for _, e := range entry.Entity {
			parts = append(parts, e.Type+"="+*cmp.Or(e.Name, new("<default>")))
		}
		isUserOnly := len(entry.Entity) == 1 && entry.Entity[0].Type == "user"
		for _, v := range entry.Values {
			s.Quotas = append(s.Quotas, Quota{strings.Join(parts, ", "), isUserOnly, v.Key, v.Value})
		}
	}
	return kerr.ErrorForCode(response.ErrorCode)
}
