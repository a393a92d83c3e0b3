package kafka_test

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/internal/catalog"
	"felix/broker/internal/kafka/groups"
	"felix/broker/rbac"
	"felix/broker/unstable"
	"felix/netio/memnet"
)

func withoutInitialDelay(c *felixbroker.Config) { c.Kafka.Groups.InitialRebalanceDelay = -1 }

func wantGroupError(t testing.TB, request string, code int16, want *kerr.Error) {
	t.Helper()
	if got := kerr.TypedErrorForCode(code); got != want {
		t.Fatalf("%s: got %v, want %v", request, got, want)
	}
}

// A rawMember sends the requests of one member of a classic group, or of a client that is not a member.
type rawMember struct {
	*rawConn
	group, id  string
	generation int32
}

func newRawMember(c *rawConn, group string) *rawMember {
	return &rawMember{rawConn: c, group: group, generation: -1}
}

// join makes the client the only member of its group, and returns the first error code.
func (m *rawMember) join(protocolType string, topics ...string) int16 {
	m.t.Helper()
	metadata := (&kmsg.ConsumerMemberMetadata{Topics: topics}).AppendTo(nil)
	joined := m.do(&kmsg.JoinGroupRequest{
		Version: 9, Group: m.group, MemberID: m.id, SessionTimeoutMillis: 600_000, RebalanceTimeoutMillis: 600_000,
		ProtocolType: protocolType, Protocols: []kmsg.JoinGroupRequestProtocol{{Name: "range", Metadata: metadata}},
	}).(*kmsg.JoinGroupResponse)
	m.id, m.generation = joined.MemberID, joined.Generation
	if joined.ErrorCode == kerr.MemberIDRequired.Code {
		return m.join(protocolType, topics...)
	}
	if joined.ErrorCode != 0 {
		return joined.ErrorCode
	}
	return m.do(&kmsg.SyncGroupRequest{
		Version: 5, Group: m.group, MemberID: m.id, Generation: m.generation,
		ProtocolType: joined.ProtocolType, Protocol: joined.Protocol,
		GroupAssignment: []kmsg.SyncGroupRequestGroupAssignment{{MemberID: m.id, MemberAssignment: []byte("all")}},
	}).(*kmsg.SyncGroupResponse).ErrorCode
}

func (m *rawMember) heartbeat() int16 {
	request := &kmsg.HeartbeatRequest{Version: 4, Group: m.group, MemberID: m.id, Generation: m.generation}
	return m.do(request).(*kmsg.HeartbeatResponse).ErrorCode
}

func (m *rawMember) leave() int16 {
	return m.do(&kmsg.LeaveGroupRequest{Version: 1, Group: m.group, MemberID: m.id}).(*kmsg.LeaveGroupResponse).ErrorCode
}

// commit stores an offset for partition 0.
func (m *rawMember) commit(topic string, offset int64, metadata string) int16 {
	return m.do(&kmsg.OffsetCommitRequest{
		Version: 8, Group: m.group, MemberID: m.id, Generation: m.generation,
		Topics: []kmsg.OffsetCommitRequestTopic{{Topic: topic, Partitions: []kmsg.OffsetCommitRequestTopicPartition{
			{Offset: offset, LeaderEpoch: -1, Metadata: &metadata},
		}}},
	}).(*kmsg.OffsetCommitResponse).Topics[0].Partitions[0].ErrorCode
}

// offsets returns all offsets of the group as text, or the name of the error.
func (m *rawMember) offsets() string {
	response := m.do(&kmsg.OffsetFetchRequest{Version: 7, Group: m.group}).(*kmsg.OffsetFetchResponse)
	if response.ErrorCode != 0 {
		return kerr.TypedErrorForCode(response.ErrorCode).Message
	}
	var list []string
	for _, topic := range response.Topics {
		for _, p := range topic.Partitions {
			list = append(list, fmt.Sprintf("%s/%d=%d%s", topic.Topic, p.Partition, p.Offset, *p.Metadata))
		}
	}
	return strings.Join(list, " ")
}

func (m *rawMember) wantOffsets(want string) {
	m.t.Helper()
	if got := m.offsets(); got != want {
		m.t.Fatalf("the offsets of %q are %q, want %q", m.group, got, want)
	}
}

func (m *rawMember) describe() kmsg.DescribeGroupsResponseGroup {
	request := &kmsg.DescribeGroupsRequest{Version: 5, Groups: []string{m.group}}
	return m.do(request).(*kmsg.DescribeGroupsResponse).Groups[0]
}

func (m *rawMember) deleteGroup() int16 {
	request := &kmsg.DeleteGroupsRequest{Version: 2, Groups: []string{m.group}}
	return m.do(request).(*kmsg.DeleteGroupsResponse).Groups[0].ErrorCode
}

func (m *rawMember) deleteOffset(topic string) int16 {
	response := m.do(&kmsg.OffsetDeleteRequest{Group: m.group, Topics: []kmsg.OffsetDeleteRequestTopic{
		{Topic: topic, Partitions: []kmsg.OffsetDeleteRequestTopicPartition{{}}},
	}}).(*kmsg.OffsetDeleteResponse)
	if response.ErrorCode != 0 {
		return response.ErrorCode
	}
	return response.Topics[0].Partitions[0].ErrorCode
}

func (m *rawMember) wantListed(want string, states ...string) {
	m.t.Helper()
	var list []string
	for _, g := range m.do(&kmsg.ListGroupsRequest{Version: 5, StatesFilter: states}).(*kmsg.ListGroupsResponse).Groups {
		list = append(list, g.Group+":"+g.GroupState)
	}
	if got := strings.Join(list, " "); got != want {
		m.t.Fatalf("the listed groups are %q, want %q", got, want)
	}
}

// reconnect connects the member to whichever of the brokers coordinates its group, and returns that broker.
func (m *rawMember) reconnect(brokers ...*testBroker) (found *testBroker) {
	m.t.Helper()
	conns := make(map[*testBroker]*rawConn)
	for _, b := range brokers {
		conns[b] = b.dialRaw()
	}
	waitFor(m.t, "a coordinator", func() bool {
		request := &kmsg.FindCoordinatorRequest{Version: 4, CoordinatorKeys: []string{m.group}}
		port := conns[brokers[0]].do(request).(*kmsg.FindCoordinatorResponse).Coordinators[0].Port
		i := slices.IndexFunc(brokers, func(b *testBroker) bool { return int32(b.KafkaAddr().Port()) == port })
		if i < 0 {
			return false
		}
		found, m.rawConn = brokers[i], conns[brokers[i]]
		return m.describe().ErrorCode == 0
	})
	return found
}

// onCoordinator repeats a request until it reaches the coordinator, which a cluster may change at any time. The
// request must succeed there.
func (m *rawMember) onCoordinator(brokers []*testBroker, request func() int16) {
	m.t.Helper()
	waitFor(m.t, "a response of the coordinator", func() bool {
		m.reconnect(brokers...)
		code := request()
		if kerr.IsRetriable(kerr.ErrorForCode(code)) {
			return false
		}
		wantGroupError(m.t, "request to the coordinator", code, nil)
		return true
	})
}

// wantOffsetInCluster checks the only offset of the group.
func (m *rawMember) wantOffsetInCluster(brokers []*testBroker, want int64) {
	m.t.Helper()
	var response *kmsg.OffsetFetchResponse
	m.onCoordinator(brokers, func() int16 {
		response = m.do(&kmsg.OffsetFetchRequest{Version: 7, Group: m.group}).(*kmsg.OffsetFetchResponse)
		return response.ErrorCode
	})
	if len(response.Topics) != 1 || response.Topics[0].Partitions[0].Offset != want {
		m.t.Fatalf("the offsets of %q are %+v, want %d", m.group, response.Topics, want)
	}
}

func TestClassicConsumersSharePartitions(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testClassicConsumersSharePartitions)
}

func testClassicConsumersSharePartitions(t *testing.T) {
	b := startBroker(t, withoutInitialDelay)
	b.createTopic("orders", 4)
	for _, balancer := range []kgo.GroupBalancer{kgo.RangeBalancer(), kgo.CooperativeStickyBalancer()} {
		var mu sync.Mutex
		owners := make(map[int32]int)
		start := func(consumer int) *kgo.Client {
			onChange := func(from, to int) func(context.Context, *kgo.Client, map[string][]int32) {
				return func(_ context.Context, _ *kgo.Client, changed map[string][]int32) {
					mu.Lock()
					defer mu.Unlock()
					for _, partition := range changed["orders"] {
						if owners[partition] != from {
							t.Errorf("partition %d belongs to consumer %d, want %d", partition, owners[partition], from)
						}
						owners[partition] = to
					}
				}
			}
			return b.newClient(kgo.ConsumerGroup(balancer.ProtocolName()), kgo.ConsumeTopics("orders"),
				kgo.Balancers(balancer), kgo.HeartbeatInterval(20*time.Millisecond),
				kgo.OnPartitionsAssigned(onChange(0, consumer)), kgo.OnPartitionsRevoked(onChange(consumer, 0)))
		}
		awaitShare := func(consumer, partitions int) {
			waitFor(t, fmt.Sprint(partitions, " partitions for consumer ", consumer), func() bool {
				mu.Lock()
				defer mu.Unlock()
				count := 0
				for _, owner := range owners {
					if owner == consumer {
						count++
					}
				}
				return count == partitions
			})
		}
		first := start(1)
		awaitShare(1, 4)
		second := start(2)
		awaitShare(2, 2)
		first.Close()
		awaitShare(2, 4)
		second.Close()
	}
}

func TestGroupsSurviveRestartsMovesAndBackups(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testGroupsSurviveRestartsMovesAndBackups)
}

func testGroupsSurviveRestartsMovesAndBackups(t *testing.T) {
	ctx := testContext(t)
	b := startBroker(t, withoutInitialDelay, func(c *felixbroker.Config) { c.DisableBalancer = true })
	b.createTopic("orders", 1)
	b.storeValues("orders", 0, slices.Repeat([]string{"r"}, 10)...) // a restore limits offsets to the records
	must(t, b.CreateStream(ctx, felixbroker.StreamConfig{Name: "volatile", InMemory: true}))
	m := newRawMember(b.dialRaw(), "any \xff/ name")
	wantGroupError(t, "join", m.join("consumer", "orders"), nil)
	wantGroupError(t, "commit", m.commit("volatile", 3, ""), nil)
	offset := int64(7)
	wantGroupError(t, "commit", m.commit("orders", offset, "+"), nil)
	m.wantOffsets("orders/0=7+ volatile/0=3")
	checkAndCommit := func(b *testBroker) {
		t.Helper()
		m.reconnect(b)
		m.wantOffsets(fmt.Sprintf("orders/0=%d+", offset)) // the in-memory stream has lost its records
		wantGroupError(t, "heartbeat", m.heartbeat(), nil)
		if d := m.describe(); d.State != "Stable" || string(d.Members[0].MemberAssignment) != "all" {
			t.Fatalf("the group is %+v", d)
		}
		offset++
		wantGroupError(t, "commit", m.commit("orders", offset, "+"), nil)
	}
	b.restart()
	checkAndCommit(b)

	store := unstable.Catalog(b).InternalStream("kafka-groups")
	for _, s := range store.Shards() {
		move := catalog.MoveRequest{Stream: store, Shard: s.Index(), ToLane: 1 - s.LaneID()}
		_, err := unstable.Catalog(b).Moves.Start(ctx, move)
		must(t, err)
	}
	waitFor(t, "the moves", func() bool { return len(unstable.Catalog(b).Moves.MovedShards()) == len(store.Shards()) })
	checkAndCommit(b)

	var backup bytes.Buffer
	must(t, b.Backup(ctx, &backup))
	backupDir, dataDir := t.TempDir(), filepath.Join(t.TempDir(), "data")
	_, err := felixbroker.SaveBackup(backupDir, &backup)
	must(t, err)
	_, err = felixbroker.Restore(t.Context(), backupDir, dataDir)
	must(t, err)
	restored := startBroker(t, func(c *felixbroker.Config) { c.DataDir = dataDir })
	checkAndCommit(restored)

	token, err := restored.Invite()
	must(t, err)
	joined := startBroker(t, func(c *felixbroker.Config) {
		c.Cluster.Join = filepath.Join(t.TempDir(), "token")
		must(t, os.WriteFile(c.Cluster.Join, []byte(token), 0o600))
	})
	m.wantOffsetInCluster([]*testBroker{restored, joined}, offset)
}

func TestCoordinatorFailoverKeepsOffsetsAndMembers(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testCoordinatorFailoverKeepsOffsetsAndMembers)
}

func testCoordinatorFailoverKeepsOffsetsAndMembers(t *testing.T) {
	brokers := startCluster(t, withoutInitialDelay)
	brokers[0].createTopic("orders", 1)
	m := newRawMember(brokers[0].dialRaw(), "billing")
	first := m.reconnect(brokers...)
	wantGroupError(t, "join", m.join("consumer", "orders"), nil)
	wantGroupError(t, "commit", m.commit("orders", 1, ""), nil)
	others := slices.DeleteFunc(slices.Clone(brokers), func(b *testBroker) bool { return b == first })
	newRawMember(others[0].dialRaw(), m.group).wantOffsets("NOT_COORDINATOR")

	// The client's group has another name, but the same coordinator.
	peer := newRawMember(m.rawConn, "peer")
	for peer.reconnect(brokers...) != first {
		peer.group += "+"
	}
	ctx := testContext(t)
	consumer := others[0].newClient(kgo.ConsumerGroup(peer.group), kgo.ConsumeTopics("orders"),
		kgo.DefaultProduceTopic("orders"), kgo.DisableAutoCommit())
	consumeAndCommit := func() {
		t.Helper()
		must(t, consumer.ProduceSync(ctx, kgo.StringRecord("r")).FirstErr())
		// The client reports an error if it cannot reach the former coordinator, and then continues.
		var records []*kgo.Record
		for len(records) == 0 {
			must(t, ctx.Err())
			records = consumer.PollFetches(ctx).Records()
		}
		waitFor(t, "the commit", func() bool { return consumer.CommitRecords(ctx, records...) == nil })
	}
	consumeAndCommit()

	must(t, first.Close())
	consumeAndCommit()
	peer.wantOffsetInCluster(others, 2)
	m.wantOffsetInCluster(others, 1)
	m.onCoordinator(others, m.heartbeat)
	m.onCoordinator(others, func() int16 { return m.commit("orders", 2, "") })

	lanes := make(map[uint64]bool)
	for _, s := range unstable.Catalog(others[0]).InternalStream("kafka-groups").Shards() {
		lanes[s.LaneID()] = true
	}
	if len(lanes) < 2 {
		t.Errorf("the groups use only the lanes %v", lanes)
	}
}

func TestGroupAdministration(t *testing.T) {
	t.Parallel()
	b := startBroker(t, withoutInitialDelay)
	b.createTopic("orders", 1)
	b.createTopic("other", 1)
	m, outsider := newRawMember(b.dialRaw(), "billing"), newRawMember(b.dialRaw(), "billing")
	wantGroupError(t, "delete a missing group", m.deleteGroup(), kerr.GroupIDNotFound)
	wantGroupError(t, "commit without members", outsider.commit("other", 1, ""), nil)
	wantGroupError(t, "join", m.join("consumer", "orders"), nil)
	wantGroupError(t, "commit", m.commit("orders", 2, ""), nil)
	wantGroupError(t, "commit of an outsider", outsider.commit("orders", 3, ""), kerr.UnknownMemberID)
	wantGroupError(t, "commit to a missing topic", m.commit("missing", 3, ""), kerr.UnknownTopicOrPartition)
	wantGroupError(t, "large metadata", m.commit("orders", 3, strings.Repeat("m", 4097)), kerr.OffsetMetadataTooLarge)
	longName := newRawMember(m.rawConn, strings.Repeat("n", groups.MaxNameBytes+1))
	wantGroupError(t, "long name", longName.join("consumer"), kerr.InvalidGroupID)
	m.wantListed("billing:Stable", "stable")
	m.wantListed("", "Empty")

	partitions := m.do(&kmsg.OffsetFetchRequest{Version: 1, Group: m.group, Topics: []kmsg.OffsetFetchRequestTopic{
		{Topic: "orders", Partitions: []int32{0, 0, 1}},
	}}).(*kmsg.OffsetFetchResponse).Topics[0].Partitions
	if len(partitions) != 2 || partitions[0].Offset != 2 || partitions[1].Offset != -1 {
		t.Errorf("version 1 of OffsetFetch returned %+v", partitions)
	}

	wantGroupError(t, "delete a subscribed offset", m.deleteOffset("orders"), kerr.GroupSubscribedToTopic)
	wantGroupError(t, "delete an offset", m.deleteOffset("other"), nil)
	m.wantOffsets("orders/0=2")
	wantGroupError(t, "delete a group with members", m.deleteGroup(), kerr.NonEmptyGroup)
	wantGroupError(t, "leave", m.leave(), nil)
	m.wantListed("billing:Empty")
	wantGroupError(t, "delete", m.deleteGroup(), nil)
	b.restart()
	m.reconnect(b)
	m.wantListed("")
	if state := m.describe().State; state != "Dead" {
		t.Errorf("the deleted group is %s", state)
	}

	for keyType, want := range map[int8]*kerr.Error{1: nil, 2: kerr.InvalidRequest} {
		request := &kmsg.FindCoordinatorRequest{Version: 3, CoordinatorType: keyType, CoordinatorKey: "k"}
		wantGroupError(t, "another coordinator", m.do(request).(*kmsg.FindCoordinatorResponse).ErrorCode, want)
	}
}

func TestObsoleteOffsetsAreRemoved(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testObsoleteOffsetsAreRemoved)
}

func testObsoleteOffsetsAreRemoved(t *testing.T) {
	b := startBroker(t, withoutInitialDelay, func(c *felixbroker.Config) {
		c.Kafka.Groups.OffsetRetention = time.Second
	})
	b.createTopic("orders", 1)
	b.createTopic("recreated", 1)
	b.storeValues("orders", 0, "a", "b")
	wantGroupError(t, "trim", topicAdmin{rawConn: b.dialRaw()}.trim("orders", 0, 2).ErrorCode, nil)
	active, simple := newRawMember(b.dialRaw(), "active"), newRawMember(b.dialRaw(), "simple")
	wantGroupError(t, "join", active.join("consumer", "orders"), nil)
	wantGroupError(t, "commit", active.commit("orders", 1, ""), nil)
	wantGroupError(t, "commit", active.commit("recreated", 1, ""), nil)
	wantGroupError(t, "commit", simple.commit("orders", 1, ""), nil)
	must(t, unstable.Catalog(b).Streams.Delete(testContext(t), "default", "default", "recreated"))
	b.createTopic("recreated", 1)
	active.wantOffsets("orders/0=1")

	memnet.Advance(time.Second - time.Millisecond)
	simple.wantOffsets("orders/0=1")
	waitFor(t, "the expiry", func() bool { return simple.describe().State == "Dead" })
	active.wantOffsets("orders/0=1")

	must(t, unstable.Catalog(b).DeleteNamespace(testContext(t), "default", "default"))
	waitFor(t, "the removal of all entries", func() bool {
		var metrics strings.Builder
		b.WriteMetrics(&metrics)
		return strings.Contains(metrics.String(), "\nfelix_cache_keys 0\n")
	})
	wantGroupError(t, "heartbeat in a deleted namespace", active.heartbeat(), kerr.UnknownMemberID)
}

func TestRestorePausesTheExpiryOfOffsets(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b := startBroker(t, withoutInitialDelay)
		b.createTopic("orders", 1)
		wantGroupError(t, "commit", newRawMember(b.dialRaw(), "billing").commit("orders", 0, ""), nil)
		b.storeValues("orders", 0, "a", "b")
		wantGroupError(t, "trim", topicAdmin{rawConn: b.dialRaw()}.trim("orders", 0, 1).ErrorCode, nil)
		var backup bytes.Buffer
		must(t, b.Backup(testContext(t), &backup))
		backupDir, dataDir := t.TempDir(), t.TempDir()
		_, err := felixbroker.SaveBackup(backupDir, &backup)
		must(t, err)
		_, err = felixbroker.Restore(t.Context(), backupDir, dataDir)
		must(t, err)
		restored := startBroker(t, func(c *felixbroker.Config) {
			c.DataDir = dataDir
			c.Kafka.Groups.OffsetRetention = time.Second
		})
		m := newRawMember(restored.dialRaw(), "billing")
		m.wantOffsets("orders/0=0")
		memnet.Advance(5 * time.Second)
		m.wantOffsets("orders/0=0")
		must(t, unstable.Catalog(restored).ResumeRetention(testContext(t)))
		waitFor(t, "the expiry", func() bool { return m.describe().State == "Dead" })
	})
}

func TestGroupsRequirePermissionForAllTheirTopics(t *testing.T) {
	t.Parallel()
	b := startBroker(t, withoutInitialDelay)
	b.createTopic("orders", 1)
	b.createTopic("secret", 1)
	narrow := b.dialRawWithKey(b.createKey("narrow", "group.consume group:default/default/orders/billing"))
	wide := b.dialRawWithKey(b.createKey("wide", "group.consume namespace:default/default"))
	publisher := b.dialRawWithKey(b.createKey("publisher", "stream.publish namespace:default/default"))
	denied := kerr.GroupAuthorizationFailed

	newRawMember(publisher, "billing").wantOffsets(denied.Message)
	wantGroupError(t, "another group", newRawMember(narrow, "other").join("consumer", "orders"), denied)
	wantGroupError(t, "a name beyond the rule", newRawMember(narrow, "billing/x").join("consumer", "orders"), denied)
	wantGroupError(t, "another topic", newRawMember(narrow, "billing").join("consumer", "secret"), denied)
	wantGroupError(t, "another protocol type", newRawMember(narrow, "billing").join("connect"), denied)
	manyTopics := slices.Repeat([]string{strings.Repeat("t", 200)}, 200)
	wantGroupError(t, "large membership", newRawMember(wide, "large").join("consumer", manyTopics...), nil)
	wantGroupError(t, "worker", newRawMember(wide, "workers").join("connect"), nil)

	m := newRawMember(narrow, "billing")
	wantGroupError(t, "join", m.join("consumer", "orders"), nil)
	wantGroupError(t, "commit", m.commit("orders", 1, ""), nil)
	wantGroupError(t, "commit to another topic", m.commit("secret", 1, ""), kerr.TopicAuthorizationFailed)
	m.wantListed("billing:Stable")
	wantGroupError(t, "leave", m.leave(), nil)
	wantGroupError(t, "delete without group.manage", m.deleteGroup(), denied)

	wantGroupError(t, "commit", newRawMember(wide, "billing").commit("secret", 1, ""), nil)
	m.wantOffsets("orders/0=1")
	wantGroupError(t, "join", newRawMember(wide, "billing").join("consumer", "orders", "secret"), nil)
	m.wantListed("")
	wantGroupError(t, "describe", m.describe().ErrorCode, denied)
	wantGroupError(t, "join", newRawMember(narrow, "billing").join("consumer", "orders"), denied)
}

func TestGroupsCountAgainstTheQuota(t *testing.T) {
	t.Parallel()
	b := startBroker(t, withoutInitialDelay)
	b.createTopic("orders", 1)
	b.changeAccess(rbac.Change{Quota: &rbac.Quota{Groups: 1}})
	first, second := newRawMember(b.dialRaw(), "first"), newRawMember(b.dialRaw(), "second")
	wantGroupError(t, "join", first.join("consumer", "orders"), nil)
	wantGroupError(t, "commit", first.commit("orders", 1, ""), nil)
	wantGroupError(t, "commit beyond the quota", second.commit("orders", 1, ""), kerr.InvalidCommitOffsetSize)
	wantGroupError(t, "join beyond the quota", second.join("consumer", "orders"), kerr.GroupMaxSizeReached)
	wantGroupError(t, "leave", first.leave(), nil)
	wantGroupError(t, "delete", first.deleteGroup(), nil)
	wantGroupError(t, "join", second.join("consumer", "orders"), nil)
}

func TestDescribeGroupsReportsAuthorizedOperations(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	const describe = 1<<kmsg.ACLOperationDescribe | 1<<kmsg.ACLOperationDescribeConfigs
	request := &kmsg.DescribeGroupsRequest{Version: 5, Groups: []string{"billing"}, IncludeAuthorizedOperations: true}
	for action, want := range map[string]int32{
		"consume": describe | 1<<kmsg.ACLOperationRead,
		"manage":  describe | 1<<kmsg.ACLOperationDelete,
	} {
		c := b.dialRawWithKey(b.createKey(action, "group."+action+" namespace:default/default"))
		group := c.do(request).(*kmsg.DescribeGroupsResponse).Groups[0]
		wantGroupError(t, "describe", group.ErrorCode, nil)
		if group.AuthorizedOperations != want {
			t.Errorf("group.%s allows the operations %b, want %b", action, group.AuthorizedOperations, want)
		}
	}
}
