package kafka_test

import (
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	felixbroker "felix/broker"
	"felix/broker/kafkaacl"
	"felix/broker/rbac"
	"felix/netio/memnet"
)

const (
	topicResource       = kmsg.ACLResourceTypeTopic
	groupResource       = kmsg.ACLResourceTypeGroup
	transactionResource = kmsg.ACLResourceTypeTransactionalId
	clusterResource     = kmsg.ACLResourceTypeCluster

	aclRead            = kmsg.ACLOperationRead
	aclWrite           = kmsg.ACLOperationWrite
	aclCreate          = kmsg.ACLOperationCreate
	aclDelete          = kmsg.ACLOperationDelete
	aclAlter           = kmsg.ACLOperationAlter
	aclDescribe        = kmsg.ACLOperationDescribe
	aclDescribeConfigs = kmsg.ACLOperationDescribeConfigs
	aclAlterConfigs    = kmsg.ACLOperationAlterConfigs
)

// aliceACL returns an ACL that allows an operation. A name that ends in "..." is a prefix.
func aliceACL(operation kmsg.ACLOperation, resource kmsg.ACLResourceType, name string) kafkaacl.ACL {
	acl := kafkaacl.ACL{
		ResourceType: resource, ResourceName: name, PatternType: kmsg.ACLResourcePatternTypeLiteral,
		Principal: "User:alice", Host: "*", Operation: operation, Permission: kmsg.ACLPermissionTypeAllow,
	}
	if prefix, ok := strings.CutSuffix(name, "..."); ok {
		acl.ResourceName, acl.PatternType = prefix, kmsg.ACLResourcePatternTypePrefixed
	}
	return acl
}

// createAdministrator creates an API key with the role admin, and returns a connection that uses it.
func (b *testBroker) createAdministrator() *rawConn {
	key := b.createKey("admin")
	b.changeAccess(rbac.Change{RoleBinding: &rbac.RoleBinding{User: "key:admin", Role: "role:admin"}})
	return b.dialRawWithKey(key)
}

func (c *rawConn) createACL(a kafkaacl.ACL) kmsg.CreateACLsResponseResult {
	request := &kmsg.CreateACLsRequest{Version: 3, Creations: []kmsg.CreateACLsRequestCreation{{
		ResourceType: a.ResourceType, ResourceName: a.ResourceName, ResourcePatternType: a.PatternType,
		Principal: a.Principal, Host: a.Host, Operation: a.Operation, PermissionType: a.Permission,
	}}}
	return c.do(request).(*kmsg.CreateACLsResponse).Results[0]
}

func describeAllACLs() *kmsg.DescribeACLsRequest {
	const matchAny = 1
	return &kmsg.DescribeACLsRequest{
		Version: 3, ResourceType: matchAny, ResourcePatternType: matchAny, Operation: matchAny, PermissionType: matchAny,
	}
}

func (c *rawConn) listACLs() (acls []kafkaacl.ACL) {
	for _, r := range c.do(describeAllACLs()).(*kmsg.DescribeACLsResponse).Resources {
		for _, a := range r.ACLs {
			acls = append(acls, kafkaacl.ACL{
				ResourceType: r.ResourceType, ResourceName: r.ResourceName, PatternType: r.ResourcePatternType,
				Principal: a.Principal, Host: a.Host, Operation: a.Operation, Permission: a.PermissionType,
			})
		}
	}
	return acls
}

func (c *rawConn) deleteAllACLs() kmsg.DeleteACLsResponseResult {
	const matchAny = 1
	request := &kmsg.DeleteACLsRequest{Version: 3, Filters: []kmsg.DeleteACLsRequestFilter{{
		ResourceType: matchAny, ResourcePatternType: matchAny, Operation: matchAny, PermissionType: matchAny,
	}}}
	return c.do(request).(*kmsg.DeleteACLsResponse).Results[0]
}

// A kafkaAuthorizer is a model of Kafka's authorizer for the ALLOW rules of one principal.
type kafkaAuthorizer []kafkaacl.ACL

func (acls kafkaAuthorizer) allows(operation kmsg.ACLOperation, resource kmsg.ACLResourceType, name string) bool {
	sufficient := []kmsg.ACLOperation{operation, kmsg.ACLOperationAll}
	switch operation {
	case aclDescribe:
		sufficient = append(sufficient, aclRead, aclWrite, aclDelete, aclAlter)
	case aclDescribeConfigs:
		sufficient = append(sufficient, aclAlterConfigs)
	}
	return slices.ContainsFunc(acls, func(a kafkaacl.ACL) bool {
		matches := a.ResourceName == name || a.ResourceName == "*"
		if a.PatternType == kmsg.ACLResourcePatternTypePrefixed {
			matches = strings.HasPrefix(name, a.ResourceName)
		}
		return matches && a.ResourceType == resource && slices.Contains(sufficient, a.Operation)
	})
}

// isRejected reports whether any part of a response has the code of a failed authorization.
func isRejected(v reflect.Value) bool {
	switch v.Kind() {
	case reflect.Pointer:
		return isRejected(v.Elem())
	case reflect.Slice:
		for _, element := range v.Seq2() {
			if isRejected(element) {
				return true
			}
		}
	case reflect.Struct:
		for field, value := range v.Fields() {
			if field.Name == "ErrorCode" && slices.Contains([]int64{29, 30, 31, 53}, value.Int()) || isRejected(value) {
				return true
			}
		}
	}
	return false
}

// compareWithKafka sends requests of every kind, and compares their outcome with the model. The topic "shop" and
// the offsets of the groups "shop" and "shop/2" for it must exist.
func compareWithKafka(t *testing.T, c *rawConn, model kafkaAuthorizer) {
	t.Helper()
	check := func(description string, got, want bool) {
		if got != want {
			t.Fatalf("%s: felix allows it: %v, and Kafka: %v, with the ACLs %+v", description, got, want, model)
		}
	}
	probe := func(want bool, request kmsg.Request) kmsg.Response {
		response := c.do(request)
		description := fmt.Sprintf("%s %+v", kmsg.NameForKey(request.Key()), request)
		check(description, !isRejected(reflect.ValueOf(response)), want)
		return response
	}
	onCluster := func(operation kmsg.ACLOperation) bool {
		return model.allows(operation, clusterResource, "kafka-cluster")
	}
	for _, name := range []string{"shop", "shop2", "sho"} {
		may := func(operation kmsg.ACLOperation) bool {
			return model.allows(operation, topicResource, name) || operation == aclCreate && onCluster(aclCreate)
		}
		probe(may(aclWrite), produceRequestFor(name, batchSpec{}.encode("value")))
		probe(may(aclRead), fetchFrom(name, 0))
		probe(may(aclDescribe), &kmsg.ListOffsetsRequest{Version: 2, Topics: []kmsg.ListOffsetsRequestTopic{{
			Topic: name, Partitions: []kmsg.ListOffsetsRequestTopicPartition{{Timestamp: -1}},
		}}})
		probe(may(aclRead), &kmsg.DescribeProducersRequest{
			Topics: []kmsg.DescribeProducersRequestTopic{{Topic: name, Partitions: []int32{0}}},
		})
		probe(may(aclCreate), &kmsg.CreateTopicsRequest{Version: 4, ValidateOnly: true,
			Topics: []kmsg.CreateTopicsRequestTopic{{Topic: name, NumPartitions: 1, ReplicationFactor: 1}}})
		probe(may(aclAlter), &kmsg.CreatePartitionsRequest{ValidateOnly: true,
			Topics: []kmsg.CreatePartitionsRequestTopic{{Topic: name, Count: 2}}})
		probe(may(aclDelete), &kmsg.DeleteRecordsRequest{Topics: []kmsg.DeleteRecordsRequestTopic{{
			Topic: name, Partitions: []kmsg.DeleteRecordsRequestTopicPartition{{}},
		}}})
		probe(may(aclDescribeConfigs), &kmsg.DescribeConfigsRequest{Version: 1,
			Resources: []kmsg.DescribeConfigsRequestResource{{ResourceType: 2, ResourceName: name}}})
		probe(may(aclAlterConfigs), &kmsg.AlterConfigsRequest{ValidateOnly: true,
			Resources: []kmsg.AlterConfigsRequestResource{{ResourceType: 2, ResourceName: name}}})
		metadata := &kmsg.MetadataRequest{Version: 9, Topics: []kmsg.MetadataRequestTopic{{Topic: &name}},
			AllowAutoTopicCreation: true, IncludeTopicAuthorizedOperations: true}
		described := probe(may(aclDescribe), metadata).(*kmsg.MetadataResponse).Topics[0]
		if name != "shop" {
			check("automatic creation of "+name, described.ErrorCode == 0, may(aclDescribe) && may(aclCreate))
			probe(may(aclDelete), &kmsg.DeleteTopicsRequest{Version: 1, TopicNames: []string{name}})
			continue
		}
		for _, o := range []kmsg.ACLOperation{aclRead, aclWrite, aclCreate, aclDelete, aclAlter, aclDescribeConfigs} {
			check(fmt.Sprint("authorized operation ", o), described.AuthorizedOperations&(1<<o) != 0,
				may(aclDescribe) && may(o))
		}
	}

	mayRead, maySee := model.allows(aclRead, topicResource, "shop"), model.allows(aclDescribe, topicResource, "shop")
	listed := c.do(&kmsg.ListGroupsRequest{}).(*kmsg.ListGroupsResponse).Groups
	for _, name := range []string{"shop", "shop/2", "sho"} {
		may := func(operation kmsg.ACLOperation) bool { return model.allows(operation, groupResource, name) }
		probe(may(aclDescribe), &kmsg.FindCoordinatorRequest{CoordinatorKey: name})
		probe(may(aclDescribe), &kmsg.DescribeGroupsRequest{Groups: []string{name}})
		probe(may(aclRead), &kmsg.HeartbeatRequest{Group: name, MemberID: "unknown"})
		probe(may(aclDescribe) && maySee, &kmsg.OffsetFetchRequest{Version: 2, Group: name,
			Topics: []kmsg.OffsetFetchRequestTopic{{Topic: "shop", Partitions: []int32{0}}}})
		if name == "sho" {
			probe(may(aclDelete), &kmsg.DeleteGroupsRequest{Groups: []string{name}})
			continue
		}
		probe(may(aclRead) && mayRead, commitToShop(name))
		probe(may(aclDelete) && mayRead, &kmsg.OffsetDeleteRequest{Group: name, Topics: []kmsg.OffsetDeleteRequestTopic{{
			Topic: "shop", Partitions: []kmsg.OffsetDeleteRequestTopicPartition{{Partition: 7}},
		}}})
		offsets := probe(may(aclDescribe), &kmsg.OffsetFetchRequest{Version: 2, Group: name}).(*kmsg.OffsetFetchResponse)
		check("all offsets of "+name, len(offsets.Topics) > 0, may(aclDescribe) && maySee)
		isListed := slices.ContainsFunc(listed, func(g kmsg.ListGroupsResponseGroup) bool { return g.Group == name })
		check("listing of "+name, isListed, may(aclDescribe) || onCluster(aclDescribe))
	}
	for _, name := range []string{"shop", "shop/2", "sho"} {
		may := func(operation kmsg.ACLOperation) bool { return model.allows(operation, transactionResource, name) }
		probe(may(aclWrite), &kmsg.EndTxnRequest{TransactionalID: name})
		probe(may(aclDescribe), &kmsg.DescribeTransactionsRequest{TransactionalIDs: []string{name}})
	}

	writesAnyTopic := slices.ContainsFunc(model, func(a kafkaacl.ACL) bool {
		return a.ResourceType == topicResource && (a.Operation == aclWrite || a.Operation == kmsg.ACLOperationAll)
	})
	probe(writesAnyTopic || onCluster(kmsg.ACLOperationIdempotentWrite), kmsg.NewPtrInitProducerIDRequest())
	probe(onCluster(aclDescribeConfigs), &kmsg.DescribeConfigsRequest{Version: 1,
		Resources: []kmsg.DescribeConfigsRequestResource{{ResourceType: 4, ResourceName: "1"}}})
	probe(onCluster(aclDescribe), describeAllACLs())
	probe(onCluster(aclDescribe), &kmsg.DescribeUserSCRAMCredentialsRequest{})
	check("CreateAcls", c.createACL(aliceACL(aclRead, topicResource, "shop")).ErrorCode == 0, onCluster(aclAlter))
	cluster := c.do(&kmsg.DescribeClusterRequest{Version: 1, EndpointType: 1, IncludeClusterAuthorizedOperations: true})
	for o := aclAlter; o <= kmsg.ACLOperationIdempotentWrite; o++ {
		check(fmt.Sprint("cluster operation ", o),
			cluster.(*kmsg.DescribeClusterResponse).ClusterAuthorizedOperations&(1<<o) != 0, onCluster(o))
	}
}

func commitToShop(group string) kmsg.Request {
	return &kmsg.OffsetCommitRequest{Version: 2, Group: group, Generation: -1, Topics: []kmsg.OffsetCommitRequestTopic{{
		Topic: "shop", Partitions: []kmsg.OffsetCommitRequestTopicPartition{{LeaderEpoch: -1}},
	}}}
}

func TestACLsMatchKafkasAuthorizer(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testACLsMatchKafkasAuthorizer)
}

func testACLsMatchKafkasAuthorizer(t *testing.T) {
	b := startBroker(t)
	b.createTopic("shop", 1)
	admin := b.createAdministrator()
	for _, group := range []string{"shop", "shop/2"} {
		admin.do(&kmsg.FindCoordinatorRequest{CoordinatorKey: group})
		waitFor(t, "a commit", func() bool {
			return admin.do(commitToShop(group)).(*kmsg.OffsetCommitResponse).Topics[0].Partitions[0].ErrorCode == 0
		})
	}
	admin.setPassword("alice", "secret", 1)
	admin.createACL(aliceACL(aclRead, topicResource, "shop")) // a login needs some permission
	alice := b.dialRaw()
	wantCode(t, "login", alice.authenticate("PLAIN", "\x00alice\x00secret").ErrorCode, nil)

	var accepted []kafkaacl.ACL
	cases := []kafkaAuthorizer{nil}
	for resource := topicResource; resource <= kmsg.ACLResourceTypeUser; resource++ {
		for operation := kmsg.ACLOperationAll; operation <= kmsg.ACLOperationDescribeTokens; operation++ {
			for _, name := range []string{"shop", "shop...", "*", "kafka-cluster"} {
				acl := aliceACL(operation, resource, name)
				if kafkaacl.Check(acl) == nil && (name != "kafka-cluster" || resource == clusterResource) {
					accepted = append(accepted, acl)
					cases = append(cases, kafkaAuthorizer{acl})
				}
			}
		}
	}
	if len(accepted) != 3*(9+4+3)+4 {
		t.Fatalf("felix accepts %d of the ACLs", len(accepted))
	}
	random := rand.New(rand.NewPCG(1, 2))
	for range 30 {
		random.Shuffle(len(accepted), func(i, j int) { accepted[i], accepted[j] = accepted[j], accepted[i] })
		cases = append(cases, slices.SortedFunc(slices.Values(accepted[:6]), kafkaacl.Compare))
	}
	for _, model := range cases {
		admin.deleteAllACLs()
		for _, acl := range model {
			wantCode(t, fmt.Sprint(acl), admin.createACL(acl).ErrorCode, nil)
		}
		if got := admin.listACLs(); !slices.Equal(got, model) {
			t.Fatalf("the ACLs %+v read back as %+v", model, got)
		}
		compareWithKafka(t, alice, model)
		admin.do(&kmsg.DeleteTopicsRequest{Version: 1, TopicNames: []string{"shop2", "sho"}})
	}
}

func wantCode(t *testing.T, description string, code int16, want error) {
	t.Helper()
	if got := kerr.ErrorForCode(code); got != want {
		t.Fatalf("%s: got %v, want %v", description, got, want)
	}
}

func TestACLChangesAreAuthorized(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	read := aliceACL(aclRead, topicResource, "orders")
	wantCode(t, "without authentication", b.dialRaw().createACL(read).ErrorCode, kerr.SecurityDisabled)

	admin := b.createAdministrator()
	const orders = " stream:default/default/orders"
	lead := b.dialRawWithKey(b.createKey("lead", "stream.subscribe"+orders,
		"rbac.policy.manage namespace:default/default", "rbac.view"+orders))
	wantCode(t, "a permission that the caller holds", lead.createACL(read).ErrorCode, nil)
	for _, acl := range []kafkaacl.ACL{
		aliceACL(aclWrite, topicResource, "orders"), aliceACL(aclRead, topicResource, "orders..."),
		aliceACL(aclRead, groupResource, "orders"), aliceACL(aclDescribe, clusterResource, "kafka-cluster"),
	} {
		wantCode(t, fmt.Sprint(acl), lead.createACL(acl).ErrorCode, kerr.ClusterAuthorizationFailed)
		wantCode(t, fmt.Sprint(acl), admin.createACL(acl).ErrorCode, nil)
	}
	denial := read
	denial.Permission = kmsg.ACLPermissionTypeDeny
	refusal := admin.createACL(denial)
	if refusal.ErrorCode != kerr.InvalidRequest.Code || !strings.Contains(*refusal.ErrorMessage, "DENY") {
		t.Errorf("DENY: %+v", refusal)
	}

	// The native rule stream.subscribe appears as an ACL.
	if visible := lead.listACLs(); len(visible) != 3 || visible[2].Principal != "User:key:lead" {
		t.Errorf("the ACLs on the caller's topic are %+v", visible)
	}
	lead.deleteAllACLs()
	if left := admin.listACLs(); len(left) != 4 || slices.Contains(left, read) {
		t.Errorf("the ACLs that the caller may not revoke are %+v", left)
	}
}

func TestConsumerAndProducerWorkWithTheirUsualACLs(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testConsumerAndProducerWorkWithTheirUsualACLs)
}

func testConsumerAndProducerWorkWithTheirUsualACLs(t *testing.T) {
	b := startBroker(t, withoutInitialDelay, func(c *felixbroker.Config) { c.Kafka.Plaintext = false })
	b.createTopic("orders", 1)
	admin := b.createAdministrator()
	admin.setPassword("alice", "secret", 2)
	for _, acl := range []kafkaacl.ACL{
		aliceACL(aclWrite, topicResource, "orders"), aliceACL(aclRead, topicResource, "ord..."),
		aliceACL(aclRead, groupResource, "billing"), aliceACL(aclWrite, transactionResource, "app..."),
	} {
		wantCode(t, fmt.Sprint(acl), admin.createACL(acl).ErrorCode, nil)
	}
	ctx := testContext(t)
	session, err := kgo.NewGroupTransactSession(kgo.SeedBrokers(b.addr()), kgo.Dialer(b.dial),
		kgo.SASL(scram.Auth{User: "alice", Pass: "secret"}.AsSha512Mechanism()),
		kgo.TransactionalID("app-1"), kgo.ConsumerGroup("billing"), kgo.ConsumeTopics("orders"))
	must(t, err)
	defer session.Close()
	admin.do(produceRequestFor("orders", batchSpec{}.encode("first")))
	must(t, session.PollFetches(ctx).Err())
	must(t, session.Begin())
	must(t, session.ProduceSync(ctx, &kgo.Record{Topic: "orders"}).FirstErr())
	isCommitted, err := session.End(ctx, kgo.TryCommit)
	if err != nil || !isCommitted {
		t.Errorf("the transaction was not committed: %v", err)
	}
}
