package kafka_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/rbac"
	"felix/netio/memnet"
)

// A serverSideMember is a franz-go client in a group of the consumer protocol.
type serverSideMember struct {
	*kgo.Client
	mu      sync.Mutex
	owned   map[string]bool // such as "orders/0"
	revoked int             // partitions that were revoked or lost so far
}

func newServerSideMember(b *testBroker, group string, options ...kgo.Opt) *serverSideMember {
	m := &serverSideMember{owned: map[string]bool{}}
	track := func(isOwned bool) func(context.Context, *kgo.Client, map[string][]int32) {
		return func(_ context.Context, _ *kgo.Client, topics map[string][]int32) {
			m.mu.Lock()
			defer m.mu.Unlock()
			for topic, partitions := range topics {
				for _, p := range partitions {
					if name := fmt.Sprint(topic, "/", p); isOwned {
						m.owned[name] = true
					} else {
						delete(m.owned, name)
						m.revoked++
					}
				}
			}
		}
	}
	options = append(options, kgo.ConsumerGroup(group), kgo.ServerSideBalancer(), kgo.DisableAutoCommit(),
		kgo.OnPartitionsAssigned(track(true)), kgo.OnPartitionsRevoked(track(false)),
		kgo.OnPartitionsLost(track(false)))
	m.Client = b.newClient(options...)
	return m
}

func (m *serverSideMember) awaitPartitions(t *testing.T, count int) {
	t.Helper()
	waitFor(t, fmt.Sprint(count, " assigned partitions"), func() bool {
		m.mu.Lock()
		defer m.mu.Unlock()
		return len(m.owned) == count
	})
}

// consumeAndCommit returns the sorted values of the next records.
func (m *serverSideMember) consumeAndCommit(t *testing.T, count int) (values []string) {
	t.Helper()
	ctx := testContext(t)
	for len(values) < count {
		fetches := m.PollFetches(ctx)
		must(t, fetches.Err())
		fetches.EachRecord(func(r *kgo.Record) { values = append(values, string(r.Value)) })
	}
	must(t, m.CommitUncommittedOffsets(ctx))
	slices.Sort(values)
	return values
}

func produceToPartitions(t *testing.T, producer *kgo.Client, topic, prefix string, partitions int32) {
	t.Helper()
	var records []*kgo.Record
	for p := range partitions {
		records = append(records, &kgo.Record{Topic: topic, Partition: p, Value: fmt.Append(nil, prefix, p)})
	}
	must(t, producer.ProduceSync(testContext(t), records...).FirstErr())
}

func describeConsumerGroup(t *testing.T, admin *kgo.Client, group string) kmsg.ConsumerGroupDescribeResponseGroup {
	t.Helper()
	response, err := (&kmsg.ConsumerGroupDescribeRequest{Groups: []string{group}}).RequestWith(testContext(t), admin)
	must(t, err)
	must(t, kerr.ErrorForCode(response.Groups[0].ErrorCode))
	return response.Groups[0]
}

func TestConsumerProtocolSurvivesFailoverWithoutRebalance(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testConsumerProtocolSurvivesFailoverWithoutRebalance)
}

func testConsumerProtocolSurvivesFailoverWithoutRebalance(t *testing.T) {
	brokers := startCluster(t)
	brokers[0].createTopic("orders", 4)
	seeds := kgo.SeedBrokers(brokers[0].addr(), brokers[1].addr(), brokers[2].addr())
	admin := brokers[0].newClient(seeds, kgo.RecordPartitioner(kgo.ManualPartitioner()))
	first := newServerSideMember(brokers[0], "billing", seeds, kgo.ConsumeTopics("orders"))
	produceToPartitions(t, admin, "orders", "a", 4)
	first.consumeAndCommit(t, 4)
	second := newServerSideMember(brokers[0], "billing", seeds, kgo.ConsumeTopics("orders"))
	second.awaitPartitions(t, 2)
	before := describeConsumerGroup(t, admin, "billing")
	if before.State != "Stable" || before.AssignorName != "uniform" || len(before.Members) != 2 ||
		before.Members[0].Assignment.TopicPartitions[0].Topic != "orders" {
		t.Fatalf("the group is %+v", before)
	}

	find := &kmsg.FindCoordinatorRequest{CoordinatorKeys: []string{"billing"}}
	found, err := find.RequestWith(testContext(t), admin)
	must(t, err)
	must(t, brokers[found.Coordinators[0].NodeID-1].Close())
	produceToPartitions(t, admin, "orders", "b", 4)
	values := slices.Concat(first.consumeAndCommit(t, 2), second.consumeAndCommit(t, 2))
	if got := fmt.Sprint(values); got != "[b0 b1 b2 b3]" {
		t.Errorf("the members received %s after the failover", got)
	}
	after := describeConsumerGroup(t, admin, "billing")
	if after.State != "Stable" || after.Epoch != before.Epoch || len(after.Members) != 2 {
		t.Errorf("the failover changed the group from %+v to %+v", before, after)
	}
	first.mu.Lock()
	defer first.mu.Unlock()
	if first.revoked != 2 {
		t.Errorf("the first member has given up %d partitions, want 2", first.revoked)
	}
}

func TestRegexSubscriptionFollowsTopics(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testRegexSubscriptionFollowsTopics)
}

func testRegexSubscriptionFollowsTopics(t *testing.T) {
	b := startBroker(t)
	b.createTopic("orders-eu", 1)
	b.createTopic("payments", 4)
	m := newServerSideMember(b, "billing", kgo.ConsumeTopics("^orders-"), kgo.ConsumeRegex())
	m.awaitPartitions(t, 1)
	b.createTopic("orders-us", 2)
	m.awaitPartitions(t, 3)
}

func consumerJoin(group, member string, topics ...string) *kmsg.ConsumerGroupHeartbeatRequest {
	return &kmsg.ConsumerGroupHeartbeatRequest{
		Version: 1, Group: group, MemberID: member, RebalanceTimeoutMillis: 60_000, SubscribedTopicNames: topics,
		Topics: []kmsg.ConsumerGroupHeartbeatRequestTopic{},
	}
}

func consumerBeat(group, member string, epoch int32) *kmsg.ConsumerGroupHeartbeatRequest {
	return &kmsg.ConsumerGroupHeartbeatRequest{
		Version: 1, Group: group, MemberID: member, MemberEpoch: epoch, RebalanceTimeoutMillis: -1,
	}
}

func expectKafkaError(t testing.TB, code int16, want error) {
	t.Helper()
	if got := kerr.ErrorForCode(code); got != want {
		t.Fatalf("got the error %v, want %v", got, want)
	}
}

func (c *rawConn) expectHeartbeat(
	req *kmsg.ConsumerGroupHeartbeatRequest, want error,
) *kmsg.ConsumerGroupHeartbeatResponse {
	c.t.Helper()
	response := c.do(req).(*kmsg.ConsumerGroupHeartbeatResponse)
	expectKafkaError(c.t, response.ErrorCode, want)
	return response
}

func TestConsumerProtocolSharesOffsetsWithClassicProtocol(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testConsumerProtocolSharesOffsetsWithClassicProtocol)
}

func testConsumerProtocolSharesOffsetsWithClassicProtocol(t *testing.T) {
	b := startBroker(t)
	b.createTopic("orders", 1)
	c := b.dialRaw()
	commit := func(version int16, member string, epoch int32) int16 {
		partitions := []kmsg.OffsetCommitRequestTopicPartition{{Offset: 7}}
		return c.do(&kmsg.OffsetCommitRequest{
			Version: version, Group: "g", MemberID: member, Generation: epoch,
			Topics: []kmsg.OffsetCommitRequestTopic{{Topic: "orders", Partitions: partitions}},
		}).(*kmsg.OffsetCommitResponse).Topics[0].Partitions[0].ErrorCode
	}
	fetch := func(member *string, epoch int32) kmsg.OffsetFetchResponseGroup {
		groups := []kmsg.OffsetFetchRequestGroup{{Group: "g", MemberID: member, MemberEpoch: epoch}}
		return c.do(&kmsg.OffsetFetchRequest{Version: 9, Groups: groups}).(*kmsg.OffsetFetchResponse).Groups[0]
	}
	joinClassic := func() *kmsg.JoinGroupResponse {
		return c.do(&kmsg.JoinGroupRequest{
			Version: 3, Group: "g", SessionTimeoutMillis: 60_000, RebalanceTimeoutMillis: 60_000,
			ProtocolType: "consumer", Protocols: []kmsg.JoinGroupRequestProtocol{{Name: "range"}},
		}).(*kmsg.JoinGroupResponse)
	}
	deleteGroup := func() int16 {
		return c.do(&kmsg.DeleteGroupsRequest{Groups: []string{"g"}}).(*kmsg.DeleteGroupsResponse).Groups[0].ErrorCode
	}

	c.expectHeartbeat(consumerBeat("g", "x", 2), kerr.GroupIDNotFound)
	first := consumerJoin("g", "", "orders")
	c.expectHeartbeat(first, kerr.InvalidRequest)
	first.Version = 0
	joined := c.expectHeartbeat(first, nil)
	id, epoch := *joined.MemberID, joined.MemberEpoch
	expectKafkaError(t, commit(9, id, epoch+1), kerr.StaleMemberEpoch)
	expectKafkaError(t, commit(9, "", -1), kerr.UnknownMemberID)
	expectKafkaError(t, commit(8, id, epoch), kerr.UnsupportedVersion)
	expectKafkaError(t, commit(9, id, epoch), nil)
	expectKafkaError(t, fetch(&id, epoch-1).ErrorCode, kerr.StaleMemberEpoch)
	expectKafkaError(t, joinClassic().ErrorCode, kerr.InconsistentGroupProtocol)
	expectKafkaError(t, deleteGroup(), kerr.NonEmptyGroup)

	c.Close()
	b.restart()
	c = b.dialRaw()
	if got := c.expectHeartbeat(consumerBeat("g", id, epoch), nil); got.MemberEpoch != epoch || got.Assignment != nil {
		t.Errorf("after the restart, the member got %+v", got)
	}
	listed := c.do(&kmsg.ListGroupsRequest{Version: 5, TypesFilter: []string{"Consumer"}}).(*kmsg.ListGroupsResponse)
	if got := listed.Groups; len(got) != 1 || got[0].GroupState != "Stable" || got[0].ProtocolType != "consumer" {
		t.Errorf("the list of groups is %+v", listed.Groups)
	}
	described := c.do(&kmsg.DescribeGroupsRequest{Version: 6, Groups: []string{"g"}}).(*kmsg.DescribeGroupsResponse)
	expectKafkaError(t, described.Groups[0].ErrorCode, kerr.GroupIDNotFound)
	c.expectHeartbeat(consumerBeat("g", id, -1), nil)

	classic := joinClassic()
	expectKafkaError(t, classic.ErrorCode, nil)
	rejected := c.expectHeartbeat(consumerJoin("g", "y", "orders"), kerr.InconsistentGroupProtocol)
	if !strings.Contains(*rejected.ErrorMessage, "classic protocol") {
		t.Errorf("the error is %q", *rejected.ErrorMessage)
	}
	c.do(&kmsg.LeaveGroupRequest{Group: "g", MemberID: classic.MemberID})
	epoch = c.expectHeartbeat(consumerJoin("g", "y", "orders"), nil).MemberEpoch
	if got := fetch(new("y"), epoch); got.ErrorCode != 0 || got.Topics[0].Partitions[0].Offset != 7 {
		t.Errorf("after two changes of the protocol, the offsets are %+v", got)
	}
	c.expectHeartbeat(consumerBeat("g", "y", -1), nil)
	expectKafkaError(t, deleteGroup(), nil)
	c.expectHeartbeat(consumerBeat("g", "y", epoch), kerr.GroupIDNotFound)
}

func TestConsumerProtocolReassignsPartitionsOfSilentMember(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testConsumerProtocolReassignsPartitionsOfSilentMember)
}

func testConsumerProtocolReassignsPartitionsOfSilentMember(t *testing.T) {
	b := startBroker(t, func(c *felixbroker.Config) { c.Kafka.Groups.ConsumerSessionTimeout = 300 * time.Millisecond })
	b.createTopic("orders", 2)
	b.dialRaw().expectHeartbeat(consumerJoin("g", "silent", "orders"), nil)
	newServerSideMember(b, "g", kgo.ConsumeTopics("orders")).awaitPartitions(t, 2)
	b.dialRaw().expectHeartbeat(consumerBeat("g", "silent", 2), kerr.UnknownMemberID)
}

func TestConsumerProtocolChecksPermissions(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	for _, name := range []string{"readable", "visible", "group-only"} {
		b.createTopic(name, 1)
	}
	const prefix = " stream:default/default/"
	c := b.dialRawWithKey(b.createKey("app",
		"stream.subscribe"+prefix+"readable", "stream.publish"+prefix+"visible", "group.consume"+prefix+"group-only"))
	c.expectHeartbeat(consumerJoin("g", "x", "readable", "visible"), kerr.TopicAuthorizationFailed)
	join := consumerJoin("g", "x")
	join.SubscribedTopicRegex = new("(")
	c.expectHeartbeat(join, kerr.InvalidRegularExpression)
	join.SubscribedTopicRegex = new(".*")
	joined := c.expectHeartbeat(join, nil)
	if got := joined.Assignment.Topics; len(got) != 1 {
		t.Errorf("the assignment is %+v, want only the readable topic", got)
	}

	other := b.dialRawWithKey(b.createKey("other", "group.consume"+prefix+"group-only"))
	other.expectHeartbeat(consumerBeat("g", "x", -1), kerr.GroupAuthorizationFailed)
	describe := &kmsg.ConsumerGroupDescribeRequest{Groups: []string{"g"}}
	described := other.do(describe).(*kmsg.ConsumerGroupDescribeResponse)
	expectKafkaError(t, described.Groups[0].ErrorCode, kerr.GroupAuthorizationFailed)
	other.expectHeartbeat(consumerJoin("g", "y", "group-only"), nil) // in a subgroup of its own

	b.changeAccess(rbac.Change{Rule: &rbac.Rule{
		Subject: "key:app", Action: "stream.subscribe", Object: "stream:default/default/visible",
	}})
	got := c.expectHeartbeat(consumerBeat("g", "x", joined.MemberEpoch), nil).Assignment
	if got == nil || len(got.Topics) != 2 {
		t.Errorf("after a new permission, the assignment is %+v, want two topics", got)
	}
}
