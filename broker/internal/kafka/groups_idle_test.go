package kafka_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/rbac"
	"felix/netio/memnet"
)

func withShortOffsetRetention(c *felixbroker.Config) { c.Kafka.Groups.OffsetRetention = time.Second }

// commitAndLeave stores an offset for "orders" as a member of the named group.
func (c *rawConn) commitAndLeave(group string, offset int64) *rawMember {
	c.t.Helper()
	m := newRawMember(c, group)
	wantGroupError(c.t, "join", m.join("consumer", "orders"), nil)
	wantGroupError(c.t, "commit", m.commit("orders", offset, ""), nil)
	wantGroupError(c.t, "leave", m.leave(), nil)
	return newRawMember(c, group)
}

func TestOffsetsOutlastTheRetentionWhileTheirRecordsExist(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b := startBroker(t, withoutInitialDelay, withShortOffsetRetention)
		b.createTopic("orders", 1)
		b.storeValues("orders", 0, "a", strings.Repeat("b", 70_000), "c")
		c := b.dialRaw()
		slow, caughtUp := newRawMember(c, "slow"), c.commitAndLeave("caught-up", 3)
		wantGroupError(t, "commit", slow.commit("orders", 1, ""), nil)
		memnet.Advance(10 * time.Second)
		slow.wantOffsets("orders/0=1")
		caughtUp.wantOffsets("orders/0=3")

		wantGroupError(t, "trim", topicAdmin{rawConn: c}.trim("orders", 0, 3).ErrorCode, nil)
		b.restart()
		slow.reconnect(b)
		waitFor(t, "the expiry", func() bool { return slow.offsets() == "" })
		memnet.Advance(10 * time.Second)
		caughtUp.reconnect(b)
		caughtUp.wantOffsets("orders/0=3")
	})
}

func TestLongestIdleGroupMakesWayAtTheQuota(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b := startBroker(t, withoutInitialDelay)
		b.createTopic("orders", 1)
		b.createTopic("jobs", 1)
		b.changeAccess(rbac.Change{Quota: &rbac.Quota{Groups: 4}})
		c := b.dialRaw()
		active := newRawMember(c, "active")
		wantGroupError(t, "join", active.join("consumer", "orders"), nil)
		wantGroupError(t, "commit", active.commit("orders", 0, ""), nil)
		for _, name := range []string{"nightly", "tool1", "tool2", "nightly", "tool3"} {
			memnet.Advance(time.Second)
			c.commitAndLeave(name, 0)
		}
		active.wantListed("active:Stable nightly:Empty tool2:Empty tool3:Empty")
		memnet.Advance(time.Second)
		wantGroupError(t, "commit", newRawMember(c, "tool4").commit("orders", 0, ""), nil)
		active.wantListed("active:Stable nightly:Empty tool3:Empty tool4:Empty")

		b.joinShareGroup("a") // It counts twice, because it has a native group.
		memnet.Advance(10 * time.Second)
		active.wantListed("active:Stable tool4:Empty workers:Stable")
		wantGroupError(t, "join", newRawMember(c, "last").join("consumer", "orders"), nil)
		wantGroupError(t, "join", newRawMember(c, "excess").join("consumer", "orders"), kerr.GroupMaxSizeReached)
		active.wantOffsets("orders/0=0")
	})
}

func TestLoweringTheQuotaDeletesNoGroup(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b := startBroker(t, withoutInitialDelay)
		b.createTopic("orders", 1)
		first := b.dialRaw().commitAndLeave("first", 0)
		first.commitAndLeave("second", 0)
		b.changeAccess(rbac.Change{Quota: &rbac.Quota{Groups: 1}})
		memnet.Advance(10 * time.Second)
		first.wantListed("first:Empty second:Empty")
	})
}

func TestIdleGroupsMakeWayAtTheStorageQuota(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b := startBroker(t, withShortOffsetRetention)
		b.createTopic("orders", 1)
		b.changeAccess(rbac.Change{Quota: &rbac.Quota{StoredBytes: 1 << 20}})
		c := b.dialRaw()
		tool := func(i int) *rawMember { return newRawMember(c, fmt.Sprint("tool", i)) }
		const count = 400
		for i := range count {
			wantGroupError(t, "commit", tool(i).commit("orders", 0, strings.Repeat("m", i*37%4096)), nil)
			if i%10 == 0 {
				memnet.Advance(time.Second)
			}
		}
		tool(0).wantOffsets("")
		if tool(count-100).offsets() == "" {
			t.Error("a recent group was deleted")
		}
	})
}

func TestIdleGroupsMakeWayAtTheMemoryLimit(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		b := startBroker(t, withShortOffsetRetention, func(c *felixbroker.Config) { c.MemoryBudget = 128 << 20 })
		// The groups need 60 MiB in all, and state may use 48 MiB of the budget.
		const count, partitions = 240, 64
		b.createTopic("orders", partitions)
		topic := kmsg.OffsetCommitRequestTopic{Topic: "orders"}
		for i := range int32(partitions) {
			topic.Partitions = append(topic.Partitions, kmsg.OffsetCommitRequestTopicPartition{
				Partition: i, LeaderEpoch: -1, Metadata: new(strings.Repeat("m", 4096)),
			})
		}
		c := b.dialRaw()
		tool := func(i int) *rawMember { return newRawMember(c, fmt.Sprint("tool", i)) }
		for i := range count {
			response := c.do(&kmsg.OffsetCommitRequest{
				Version: 8, Group: tool(i).group, Generation: -1, Topics: []kmsg.OffsetCommitRequestTopic{topic},
			}).(*kmsg.OffsetCommitResponse)
			for _, p := range response.Topics[0].Partitions {
				if err := kerr.ErrorForCode(p.ErrorCode); err != nil {
					t.Fatalf("commit of group %d: %v", i, err)
				}
			}
			if i%4 == 0 {
				memnet.Advance(time.Second)
				c = b.dialRaw() // The test outlasts the deadline of one connection.
			}
		}
		for i, wantKept := range map[int]bool{0: false, 20: false, count - 40: true, count - 1: true} {
			if isKept := strings.HasPrefix(tool(i).offsets(), "orders/"); isKept != wantKept {
				t.Errorf("group %d has its offsets: %t, want %t", i, isKept, wantKept)
			}
		}
	})
}
