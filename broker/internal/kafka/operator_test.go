package kafka_test

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/internal/catalog"
	"felix/broker/rbac"
	"felix/broker/unstable"
	"felix/netio/memnet"
)

// This file tests the read-only APIs that operator tools call.

// logDir returns the broker's directory, and the sizes in it by "topic-partition". Without topics, it asks for all.
func (c *rawConn) logDir(
	topics ...kmsg.DescribeLogDirsRequestTopic,
) (kmsg.DescribeLogDirsResponseDir, map[string]int64) {
	c.t.Helper()
	dir := c.do(&kmsg.DescribeLogDirsRequest{Version: 4, Topics: topics}).(*kmsg.DescribeLogDirsResponse).Dirs[0]
	must(c.t, kerr.ErrorForCode(dir.ErrorCode))
	sizes := map[string]int64{}
	for _, topic := range dir.Topics {
		for _, p := range topic.Partitions {
			sizes[fmt.Sprint(topic.Topic, "-", p.Partition)] += p.Size
		}
	}
	return dir, sizes
}

func (c *rawConn) reassignments() []kmsg.ListPartitionReassignmentsResponseTopic {
	c.t.Helper()
	return c.do(&kmsg.ListPartitionReassignmentsRequest{}).(*kmsg.ListPartitionReassignmentsResponse).Topics
}

func (c *rawConn) describeQuorum(topic string) *kmsg.DescribeQuorumResponse {
	c.t.Helper()
	requested := kmsg.DescribeQuorumRequestTopic{Topic: topic, Partitions: []kmsg.DescribeQuorumRequestTopicPartition{{}}}
	request := &kmsg.DescribeQuorumRequest{Version: 2, Topics: []kmsg.DescribeQuorumRequestTopic{requested}}
	return c.do(request).(*kmsg.DescribeQuorumResponse)
}

func (c *rawConn) quorum() kmsg.DescribeQuorumResponseTopicPartition {
	c.t.Helper()
	return c.describeQuorum("__cluster_metadata").Topics[0].Partitions[0]
}

// configResources returns the resources in the form "type:name", or the error.
func (c *rawConn) configResources(version int16, types ...int8) string {
	c.t.Helper()
	request := &kmsg.ListConfigResourcesRequest{Version: version, ResourceTypes: types}
	response := c.do(request).(*kmsg.ListConfigResourcesResponse)
	if response.ErrorCode != 0 {
		return kerr.TypedErrorForCode(response.ErrorCode).Message
	}
	var resources []string
	for _, r := range response.ConfigResources {
		resources = append(resources, fmt.Sprint(r.Type, ":", r.Name))
	}
	return strings.Join(resources, " ")
}

type quotaFilter = kmsg.DescribeClientQuotasRequestComponent

// clientQuotas returns the quotas of the default user in the form "key=value", or the error.
func (c *rawConn) clientQuotas(isStrict bool, filter ...quotaFilter) string {
	c.t.Helper()
	request := &kmsg.DescribeClientQuotasRequest{Version: 1, Strict: isStrict, Components: filter}
	response := c.do(request).(*kmsg.DescribeClientQuotasResponse)
	if response.ErrorCode != 0 {
		return kerr.TypedErrorForCode(response.ErrorCode).Message
	}
	var values []string
	for _, entry := range response.Entries {
		if len(entry.Entity) != 1 || entry.Entity[0].Type != "user" || entry.Entity[0].Name != nil {
			c.t.Errorf("the entity is %+v, want the default user", entry.Entity)
		}
		for _, v := range entry.Values {
			values = append(values, fmt.Sprintf("%s=%.0f", v.Key, v.Value))
		}
	}
	return strings.Join(values, " ")
}

func wantReport(t *testing.T, subject string, got, want any) {
	t.Helper()
	if fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("%s: got %v, want %v", subject, got, want)
	}
}

// startSlowMove starts to move partition 0 of a topic, with more data than the broker may copy at once.
func (b *testBroker) startSlowMove(topic string, toLane uint64) {
	b.t.Helper()
	for range 4 {
		b.storeValues(topic, 0, strings.Repeat("x", 512<<10))
	}
	move := catalog.MoveRequest{Stream: b.shardOfTopic(topic, 0).Stream(), ToLane: toLane}
	_, err := unstable.Catalog(b).Moves.Start(testContext(b.t), move)
	must(b.t, err)
}

func withSlowMoves(c *felixbroker.Config) {
	c.Log.MoveBytesPerSec = 4 << 20
	c.DisableBalancer = true
}

func TestOperatorAPIsOnOneBroker(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b, ctx := startBroker(t, withSlowMoves), testContext(t)
		b.createTopic("orders", 3)
		b.createTopic("secret", 1)
		must(t, b.CreateStream(ctx, felixbroker.StreamConfig{Name: "memory", InMemory: true}))
		must(t, b.CreateStream(ctx, felixbroker.StreamConfig{Namespace: "other", Name: "foreign", Durable: true}))
		b.storeValues("orders", 1, strings.Repeat("x", 100))
		b.storeValues("orders", 2, strings.Repeat("x", 50_000))
		b.storeValues("memory", 0, "x")
		viewer := b.dialRawWithKey(b.createKey("viewer", "ns.view namespace:default/default"))
		user := b.dialRawWithKey(b.createKey("user", "stream.publish stream:default/default/orders"))
		denied := kerr.ClusterAuthorizationFailed

		dir, sizes := viewer.logDir()
		small, large := sizes["orders-1"], sizes["orders-2"]
		if small < 100 || small > 1000 || large < 50_000 || large > 51_000 || dir.UsableBytes <= 0 ||
			dir.TotalBytes < dir.UsableBytes {
			t.Errorf("the directory is %+v", dir)
		}
		want := map[string]int64{"memory-0": 0, "orders-0": 0, "orders-1": small, "orders-2": large, "secret-0": 0}
		wantReport(t, "sizes", sizes, want)
		type selected = kmsg.DescribeLogDirsRequestTopic
		_, sizes = user.logDir(selected{Topic: "orders", Partitions: []int32{2, -1, 3}},
			selected{Topic: "orders", Partitions: []int32{2}}, selected{Topic: "secret", Partitions: []int32{0}},
			selected{Topic: "missing", Partitions: []int32{0}})
		wantReport(t, "selected sizes", sizes, map[string]int64{"orders-2": large})
		dir, sizes = user.logDir()
		wantReport(t, "the user's partitions and disk", []any{len(sizes), dir.TotalBytes, dir.UsableBytes}, "[3 -1 -1]")

		wantReport(t, "all resources", viewer.configResources(1), "4:1 2:memory 2:orders 2:secret")
		wantReport(t, "the user's topics", user.configResources(1, 2, 2, 16), "2:orders")
		wantReport(t, "client metrics", viewer.configResources(0), "")
		wantReport(t, "an unknown type", viewer.configResources(1, 2, 3), kerr.UnsupportedVersion.Message)

		quorum := viewer.quorum()
		b.createTopic("later", 1)
		wantReport(t, "leader and voters", []any{quorum.LeaderID, len(quorum.CurrentVoters)}, "[1 1]")
		wantReport(t, "high watermark after a change", viewer.quorum().HighWatermark, quorum.HighWatermark+1)
		wantReport(t, "another topic", viewer.describeQuorum("orders").Topics[0].Partitions[0].ErrorCode,
			kerr.UnknownTopicOrPartition.Code)
		wantReport(t, "the user's quorum", user.describeQuorum("__cluster_metadata").ErrorCode, denied.Code)

		wantReport(t, "no reassignment", len(viewer.reassignments()), 0)
		b.startSlowMove("secret", 1-b.shardOfTopic("secret", 0).LaneID())
		moving := viewer.reassignments()
		if len(moving) != 1 || moving[0].Topic != "secret" || !slices.Equal(moving[0].Partitions[0].Replicas, []int32{1}) {
			t.Errorf("reassignments during a move: %+v", moving)
		}
		wantReport(t, "the user's reassignments", len(user.reassignments()), 0)
		waitFor(t, "the end of the move", func() bool { return len(viewer.reassignments()) == 0 })
		if _, sizes = viewer.logDir(); sizes["secret-0"] < 2<<20 || sizes["secret-0"] > 3<<20 {
			t.Errorf("after a move of 2 MiB, the sizes are %v", sizes)
		}

		wantReport(t, "no quota", viewer.clientQuotas(false), "")
		b.changeAccess(rbac.Change{Quota: &rbac.Quota{PublishBytesPerSec: 70_000, DeliverBytesPerSec: 90_000}})
		const rates = "consumer_byte_rate=90000 producer_byte_rate=70000"
		anyUser := quotaFilter{EntityType: "user", MatchType: kmsg.QuotasMatchTypeAny}
		wantReport(t, "the user's quotas", user.clientQuotas(false), denied.Message)
		wantReport(t, "strict without a filter", viewer.clientQuotas(true), "")
		for _, test := range []struct {
			filter []quotaFilter
			want   string
		}{
			{nil, rates},
			{[]quotaFilter{anyUser}, rates},
			{[]quotaFilter{{EntityType: "user", MatchType: kmsg.QuotasMatchTypeDefault}}, rates},
			{[]quotaFilter{{EntityType: "user", Match: new("viewer")}}, ""},
			{[]quotaFilter{anyUser, {EntityType: "client-id", MatchType: kmsg.QuotasMatchTypeAny}}, ""},
			{[]quotaFilter{anyUser, anyUser}, kerr.InvalidRequest.Message},
			{[]quotaFilter{{EntityType: "user"}}, kerr.InvalidRequest.Message},
			{[]quotaFilter{{EntityType: "tenant"}}, kerr.UnsupportedVersion.Message},
		} {
			wantReport(t, fmt.Sprint("quotas for ", test.filter), viewer.clientQuotas(false, test.filter...), test.want)
		}
	})
}

func TestOperatorAPIsInACluster(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		brokers := startCluster(t, withSlowMoves)
		brokers[0].createTopic("orders", 3)
		for partition := range 3 {
			brokers[0].storeValues("orders", partition, strings.Repeat("x", 10_000<<partition))
		}
		for _, b := range brokers {
			c := b.dialRaw()
			waitFor(t, "the sizes of all replicas", func() bool {
				_, sizes := c.logDir()
				return sizes["orders-0"]/10_000 == 1 && sizes["orders-1"]/10_000 == 2 && sizes["orders-2"]/10_000 == 4
			})
			waitFor(t, "three voters without lag", func() bool {
				q := c.quorum()
				lags := func(r kmsg.DescribeQuorumResponseTopicPartitionReplicaState) bool {
					return r.LogEndOffset != q.HighWatermark || r.LastCaughtUpTimestamp <= 0
				}
				return q.HighWatermark > 0 && len(q.CurrentVoters) == 3 && !slices.ContainsFunc(q.CurrentVoters, lags)
			})
			wantReport(t, "no reassignment", len(c.reassignments()), 0)
		}
		c := brokers[0].dialRaw()
		lanes := brokers[0].ClusterReport().Lanes
		wantReport(t, "the leader", fmt.Sprint("node", c.quorum().LeaderID), lanes[len(lanes)-1].Leader)

		// A fourth broker takes over replicas from the others.
		token, err := brokers[0].Invite()
		must(t, err)
		brokers = append(brokers, startBroker(t, withSlowMoves, func(c *felixbroker.Config) {
			c.Cores = 1
			c.Cluster.Join = filepath.Join(t.TempDir(), "token")
			must(t, os.WriteFile(c.Cluster.Join, []byte(token), 0o600))
		}))
		waitFor(t, "a stable cluster", func() bool {
			return !slices.ContainsFunc(brokers, func(b *testBroker) bool {
				r := b.ClusterReport()
				return r == nil || !r.Stable || len(r.Nodes) != len(brokers)
			})
		})
		wantReport(t, "reassignments afterwards", len(c.reassignments()), 0)
		replicas := map[string]int{}
		for _, b := range brokers {
			_, sizes := b.dialRaw().logDir()
			for partition := range sizes {
				replicas[partition]++
			}
		}
		wantReport(t, "replicas on four brokers", replicas, "map[orders-0:3 orders-1:3 orders-2:3]")

		var stopped int32
		for _, voter := range c.quorum().CurrentVoters {
			stopped = max(stopped, voter.ReplicaID)
		}
		must(t, brokers[stopped-1].Close())
		waitFor(t, "an unreachable voter", func() bool {
			offsets := map[int32]int64{}
			for _, voter := range c.quorum().CurrentVoters {
				offsets[voter.ReplicaID] = voter.LogEndOffset
			}
			return len(offsets) == 3 && offsets[stopped] == -1
		})
	})
}
