package kafka_test

import (
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/rbac"
	"felix/client"
	"felix/netio/memnet"
)

// writtenBytes returns the size of all batches that the broker has written to its logs.
func (b *testBroker) writtenBytes() (total int) {
	var metrics strings.Builder
	b.WriteMetrics(&metrics)
	for line := range strings.Lines(metrics.String()) {
		if strings.HasPrefix(line, "felix_storage_batch_bytes_total") {
			bytes, err := strconv.ParseFloat(strings.Fields(line)[1], 64)
			must(b.t, err)
			total += int(bytes)
		}
	}
	return total
}

func staticJoin(group, instance, metadata string) *kmsg.JoinGroupRequest {
	return &kmsg.JoinGroupRequest{
		Version: 5, Group: group, InstanceID: &instance, SessionTimeoutMillis: 600_000, RebalanceTimeoutMillis: 100,
		ProtocolType: "connect", Protocols: []kmsg.JoinGroupRequestProtocol{{Name: "p", Metadata: []byte(metadata)}},
	}
}

// joinAndSync adds or replaces a static member. If the member leads, it assigns the given bytes to itself.
func (c *rawConn) joinAndSync(group, instance, metadata, assignment string) int16 {
	joined := c.do(staticJoin(group, instance, metadata)).(*kmsg.JoinGroupResponse)
	if joined.ErrorCode != 0 {
		return joined.ErrorCode
	}
	return c.do(&kmsg.SyncGroupRequest{
		Version: 3, Group: group, MemberID: joined.MemberID, Generation: joined.Generation,
		GroupAssignment: []kmsg.SyncGroupRequestGroupAssignment{
			{MemberID: joined.MemberID, MemberAssignment: []byte(assignment)},
		},
	}).(*kmsg.SyncGroupResponse).ErrorCode
}

func TestSmallRequestsDoNotRewriteOtherMembers(t *testing.T) {
	t.Parallel()
	for name, instance := range map[string]string{"restart": "small", "rebalance": "new"} {
		memnet.Run(t, name, func(t *testing.T) {
			b := startBroker(t, withoutInitialDelay)
			c, large := b.dialRaw(), strings.Repeat("x", 100_000)
			for i := range 3 {
				wantGroupError(t, "join", c.joinAndSync("g", fmt.Sprint(i), large, ""), nil)
			}
			wantGroupError(t, "join", c.joinAndSync("g", "small", "", large), nil)
			before := b.writtenBytes()
			wantGroupError(t, "join", c.joinAndSync("g", instance, "", ""), nil)
			if written := b.writtenBytes() - before; written == 0 || written > 2000 {
				t.Errorf("a small join wrote %d bytes", written)
			}
			if members := newRawMember(c, "g").describe().Members; len(members) < 4 {
				t.Errorf("only %d members are left", len(members))
			}
		})
	}
}

// A writingClient has the connections with which a test causes disk writes.
type writingClient struct {
	*rawConn
	native *client.Client
}

// diskWrites lists the operations that store data of a size that the client chooses. Each function stores value
// under the given name, and reports whether it succeeded. docs/reference/limits.md lists the remaining operations.
var diskWrites = map[string]func(c writingClient, name, value string) bool{
	"publish": func(c writingClient, _, value string) bool {
		_, err := c.native.Publish(testContext(c.t), "t", []byte(value))
		return err == nil
	},
	"cache put": func(c writingClient, name, value string) bool {
		return c.native.Cache("c").Put(testContext(c.t), name, []byte(value), 0) == nil
	},
	"Produce": func(c writingClient, _, value string) bool {
		response := c.do(produceRequestFor("t", batchSpec{attributes: zstdAttribute}.encode(value)))
		return response.(*kmsg.ProduceResponse).Topics[0].Partitions[0].ErrorCode == 0
	},
	"JoinGroup": func(c writingClient, name, value string) bool {
		return c.joinAndSync(name, "i", value, "") == 0
	},
	"SyncGroup": func(c writingClient, name, value string) bool {
		c.do(&kmsg.LeaveGroupRequest{Version: 3, Group: name, Members: []kmsg.LeaveGroupRequestMember{{InstanceID: new("i")}}})
		return c.joinAndSync(name, "i", "", value) == 0
	},
	"OffsetCommit": func(c writingClient, name, value string) bool {
		topic := kmsg.OffsetCommitRequestTopic{Topic: "wide"}
		for i := range len(value) / 4000 {
			topic.Partitions = append(topic.Partitions,
				kmsg.OffsetCommitRequestTopicPartition{Partition: int32(i), Metadata: new(value[:4000])})
		}
		response := c.do(&kmsg.OffsetCommitRequest{
			Version: 8, Group: name, Generation: -1, Topics: []kmsg.OffsetCommitRequestTopic{topic},
		})
		return response.(*kmsg.OffsetCommitResponse).Topics[0].Partitions[0].ErrorCode == 0
	},
	"ConsumerGroupHeartbeat": func(c writingClient, name, value string) bool {
		request := consumerJoin(name, "m")
		for i := range len(value) / 200 {
			request.SubscribedTopicNames = append(request.SubscribedTopicNames, fmt.Sprint(value[:200], i))
		}
		return c.do(request).(*kmsg.ConsumerGroupHeartbeatResponse).ErrorCode == 0
	},
}

func TestQuotasLimitDiskWrites(t *testing.T) {
	t.Parallel()
	const writes, valueBytes = 16, 80_000
	start := func(t *testing.T, quota rbac.Quota) writingClient {
		b := startBrokerWithQuota(t, quota)
		must(t, b.CreateStream(testContext(t), felixbroker.StreamConfig{Name: "wide", Shards: valueBytes / 4000}))
		return writingClient{b.dialRaw(), b.dialNative()}
	}
	valueOf := func(i int) string { return strings.Repeat(string(rune('a'+i)), valueBytes) }
	for name, write := range diskWrites {
		memnet.Run(t, name+" adds data", func(t *testing.T) {
			c := start(t, rbac.Quota{StoredBytes: 1000})
			for i := range writes {
				if !write(c, fmt.Sprint("name", i), valueOf(i)) {
					if i == 0 {
						t.Error("the first write was rejected")
					}
					return
				}
				<-time.After(2 * time.Second) // Stored bytes are measured once per second.
			}
			t.Errorf("%d bytes were stored with a quota of 1000 bytes", writes*valueBytes)
		})
		memnet.Run(t, name+" replaces data", func(t *testing.T) {
			c := start(t, rbac.Quota{PublishBytesPerSec: valueBytes})
			begin := time.Now()
			for i := range writes {
				if !write(c, "name", valueOf(i)) {
					t.Fatalf("write %d was rejected", i)
				}
			}
			if elapsed := time.Since(begin); elapsed < 4*time.Second {
				t.Errorf("the quota of %d s was written in %v", writes, elapsed)
			}
		})
	}
}

func TestKafkaGroupsCountAsStoredBytesAndWorkAtTheQuota(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b := startBrokerWithQuota(t, rbac.Quota{StoredBytes: 1000})
		m := newRawMember(b.dialRaw(), "g")
		wantGroupError(t, "commit", m.commit("t", 0, strings.Repeat("x", 4000)), nil)
		<-time.After(2 * time.Second)
		m.expectBatches("KAFKA_STORAGE_ERROR", batchSpec{}.encode("v"))
		wantGroupError(t, "large join", m.joinAndSync("g", "i", strings.Repeat("x", 1e6), ""), kerr.GroupMaxSizeReached)
		wantGroupError(t, "join", m.join("consumer", "t"), nil)
		wantGroupError(t, "commit", m.commit("t", 1, ""), nil)
		wantGroupError(t, "leave", m.leave(), nil)
		wantGroupError(t, "delete", m.deleteGroup(), nil)
		<-time.After(2 * time.Second)
		m.expectBatches("0", batchSpec{}.encode("v"))
	})
}
