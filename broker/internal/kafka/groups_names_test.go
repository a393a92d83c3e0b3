package kafka_test

import (
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/netio/memnet"
)

// A groupUse starts to use the group "workers" for a topic, and returns a function that checks on a connection of the
// same principal that this use is undisturbed.
type groupUse func(c *rawConn, topic string) (check func(*rawConn))

var groupUses = map[string]groupUse{
	"offsets": func(c *rawConn, topic string) func(*rawConn) {
		wantGroupError(c.t, "commit", newRawMember(c, "workers").commit(topic, 1, ""), nil)
		return func(c *rawConn) {
			c.wantCommitted(topic)
			wantGroupError(c.t, "commit", newRawMember(c, "workers").commit(topic, 1, ""), nil)
		}
	},
	"classic": func(c *rawConn, topic string) func(*rawConn) {
		m := newRawMember(c, "workers")
		wantGroupError(c.t, "join", m.join("consumer", topic), nil)
		return func(c *rawConn) {
			m.rawConn = c
			wantGroupError(c.t, "heartbeat", m.heartbeat(), nil)
			wantGroupError(c.t, "commit", m.commit(topic, 1, ""), nil)
			c.wantCommitted(topic)
		}
	},
	"consumer": func(c *rawConn, topic string) func(*rawConn) {
		epoch := c.expectHeartbeat(consumerJoin("workers", topic, topic), nil).MemberEpoch
		return func(c *rawConn) {
			epoch = c.expectHeartbeat(consumerBeat("workers", topic, epoch), nil).MemberEpoch
			c.wantCodes("", &kmsg.OffsetCommitRequest{
				Version: 9, Group: "workers", MemberID: topic, Generation: epoch,
				Topics: []kmsg.OffsetCommitRequestTopic{
					{Topic: topic, Partitions: []kmsg.OffsetCommitRequestTopicPartition{{Offset: 1}}},
				},
			})
			c.wantCommitted(topic)
		}
	},
	"share": func(c *rawConn, topic string) func(*rawConn) {
		request := &kmsg.ShareGroupHeartbeatRequest{
			Version: 1, GroupID: "workers", MemberID: topic, SubscribedTopicNames: []string{topic},
		}
		heartbeat := func(c *rawConn) {
			response := c.wantCodes("", request).(*kmsg.ShareGroupHeartbeatResponse)
			request.MemberEpoch = response.MemberEpoch
			if len(response.Assignment.TopicPartitions) != 1 {
				c.t.Fatalf("the assignment is %+v", response.Assignment)
			}
		}
		heartbeat(c)
		return heartbeat
	},
}

// wantCommitted checks that the group "workers" is at offset 1 of a topic.
func (c *rawConn) wantCommitted(topic string) {
	c.t.Helper()
	response := c.wantCodes("", &kmsg.OffsetFetchRequest{
		Version: 7, Group: "workers", Topics: []kmsg.OffsetFetchRequestTopic{{Topic: topic, Partitions: []int32{0}}},
	}).(*kmsg.OffsetFetchResponse)
	if got := response.Topics[0].Partitions[0].Offset; got != 1 {
		c.t.Fatalf("the offset for %s is %d, want 1", topic, got)
	}
}

// startBrokerWithReaders returns the keys of a reader of "public", and of a worker with the given permission.
func startBrokerWithReaders(t *testing.T, workerPermission string) (b *testBroker, readerKey, workerKey string) {
	b = startBroker(t, withoutInitialDelay)
	b.createTopic("public", 1)
	b.createTopic("jobs", 1)
	readerKey = b.createKey("reader", "stream.subscribe stream:default/default/public")
	return b, readerKey, b.createKey("worker", workerPermission)
}

func TestReaderOfAnotherTopicCannotTakeAGroupName(t *testing.T) {
	t.Parallel()
	for scope, permission := range map[string]string{
		"narrow": "group.consume group:default/default/jobs/workers",
		"wide":   "stream.subscribe stream:default/default/*",
	} {
		for first, read := range groupUses {
			for second, work := range groupUses {
				memnet.Run(t, scope+"/"+first+"/"+second, func(t *testing.T) {
					b, readerKey, workerKey := startBrokerWithReaders(t, permission)
					checkReader := read(b.dialRawWithKey(readerKey), "public")
					checkWorker := work(b.dialRawWithKey(workerKey), "jobs")
					for range 2 {
						checkWorker(b.dialRawWithKey(workerKey))
						checkReader(b.dialRawWithKey(readerKey))
						b.restart()
					}
				})
			}
		}
	}
}

func TestUsersOfOneGroupNameCannotReachEachOther(t *testing.T) {
	t.Parallel()
	for name, work := range groupUses {
		memnet.Run(t, name, func(t *testing.T) {
			b, readerKey, workerKey := startBrokerWithReaders(t, "group.consume group:default/default/jobs/workers")
			worker := b.dialRawWithKey(workerKey)
			check := work(worker, "jobs")
			check(worker)
			reader := newRawMember(b.dialRawWithKey(readerKey), "workers")
			reader.wantListed("")
			wantGroupError(t, "join", reader.join("consumer", "public"), nil)
			wantGroupError(t, "commit", reader.commit("public", 1, ""), nil)
			reader.wantOffsets("public/0=1")
			if members := reader.describe().Members; len(members) != 1 || members[0].MemberID != reader.id {
				t.Errorf("the reader sees the members %+v", members)
			}
			// The worker's member ID is the name of its topic.
			reader.do(consumerBeat("workers", "jobs", -1))
			reader.do(&kmsg.ShareGroupHeartbeatRequest{
				Version: 1, GroupID: "workers", MemberID: "jobs", MemberEpoch: -1,
			})
			manager := b.dialRawWithKey(b.createKey("manager", "group.manage stream:default/default/public"))
			wantGroupError(t, "leave", reader.leave(), nil)
			wantGroupError(t, "delete", newRawMember(manager, "workers").deleteGroup(), kerr.GroupAuthorizationFailed)
			check(worker)
		})
	}
}

func TestTopicOfAGroupNameHasOneSetOfMembers(t *testing.T) {
	t.Parallel()
	b, readerKey, workerKey := startBrokerWithReaders(t, "stream.subscribe stream:default/default/*")
	reader, worker := b.dialRawWithKey(readerKey), b.dialRawWithKey(workerKey)
	groupUses["classic"](reader, "public")
	groupUses["consumer"](worker, "jobs")
	second := b.dialRawWithKey(b.createKey("second", "stream.subscribe stream:default/default/jobs"))
	second.expectHeartbeat(consumerJoin("workers", "second", "jobs"), nil)
	described := second.wantCodes("", &kmsg.ConsumerGroupDescribeRequest{Groups: []string{"workers"}})
	if members := described.(*kmsg.ConsumerGroupDescribeResponse).Groups[0].Members; len(members) != 2 {
		t.Errorf("the consumers of the topic are %+v", members)
	}
	worker.expectHeartbeat(consumerJoin("workers", "both", "jobs", "public"), kerr.InconsistentGroupProtocol)
	wantGroupError(t, "commit of an outsider", newRawMember(second, "workers").commit("jobs", 1, ""),
		kerr.UnknownMemberID)
}

func TestAmbiguousGroupNameIsNotDeleted(t *testing.T) {
	t.Parallel()
	b, readerKey, workerKey := startBrokerWithReaders(t, "group.consume group:default/default/jobs/workers")
	groupUses["offsets"](b.dialRawWithKey(readerKey), "public")
	worker := newShareMember(b.dialRawWithKey(workerKey), "a")
	expectKafkaError(t, worker.heartbeat(0), nil)
	expectKafkaError(t, worker.heartbeat(-1), nil)
	admin := newRawMember(b.dialRawWithKey(b.createKey("admin", "group.manage namespace:default/default")), "workers")
	wantGroupError(t, "delete", admin.deleteGroup(), kerr.NonEmptyGroup)
	admin.wantShareOffsets("jobs/0:0+0")
	wantGroupError(t, "delete the offset", admin.deleteOffset("public"), nil)
	wantGroupError(t, "delete", admin.deleteGroup(), nil)
	admin.wantListed("")
}
