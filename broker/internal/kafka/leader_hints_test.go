package kafka_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/netio/memnet"
)

func TestRejectionsNameTheNewLeader(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testRejectionsNameTheNewLeader)
}

func testRejectionsNameTheNewLeader(t *testing.T) {
	brokers := startCluster(t)
	brokers[0].createOrders()
	brokers[0].storeValues("orders", 0, "a", "b")
	isLeader := func(b *testBroker) bool { return b.producedStream("orders").Shards()[0].ServedLocally() }
	former := brokers[slices.IndexFunc(brokers, isLeader)]
	id, oldEpoch := former.dialRaw().topicIDAndEpoch()
	history := former.dialRaw().offsetAt("orders", -1).LeaderEpoch
	must(t, former.Drain(testContext(t)))
	former.restart()
	waitFor(t, "a stable cluster", func() bool {
		return !slices.ContainsFunc(brokers, func(b *testBroker) bool { return !b.ClusterReport().Stable })
	})
	index := slices.IndexFunc(brokers, isLeader)
	leader, follower := brokers[index].dialRaw(), brokers[(index+1)%len(brokers)].dialRaw()
	current := leader.metadata(false, "orders").Topics[0].Partitions[0]
	if current.LeaderEpoch <= oldEpoch {
		t.Fatalf("a leader change took the epoch from %d to %d", oldEpoch, current.LeaderEpoch)
	}
	wantHint := func(name string, code int16, node, epoch int32, host string, port int32) {
		t.Helper()
		wantGroupError(t, name, code, kerr.NotLeaderForPartition)
		got := fmt.Sprintf("%d %d %s:%d", node, epoch, host, port)
		if want := fmt.Sprintf("%d %d %s", current.Leader, current.LeaderEpoch, brokers[index].addr()); got != want {
			t.Errorf("%s has the hint %s, want %s", name, got, want)
		}
	}

	produce := produceRequestFor("orders", batchSpec{}.encode("c"))
	produce.Version = 10
	for range 2 { // The second response must not repeat the address.
		r := follower.do(produce).(*kmsg.ProduceResponse)
		if len(r.Brokers) != 1 {
			t.Fatalf("Produce returned %+v", r)
		}
		p, b := r.Topics[0].Partitions[0], r.Brokers[0]
		wantHint("Produce", p.ErrorCode, p.CurrentLeader.LeaderID, p.CurrentLeader.LeaderEpoch, b.Host, b.Port)
	}

	fetch := fetchFrom("", 1)
	fetch.Version, fetch.Topics[0].TopicID = 16, id
	fetch.Topics[0].Partitions[0].CurrentLeaderEpoch = oldEpoch
	r := follower.do(fetch).(*kmsg.FetchResponse)
	if len(r.Brokers) != 1 {
		t.Fatalf("Fetch returned %+v", r)
	}
	p, b := r.Topics[0].Partitions[0], r.Brokers[0]
	wantHint("Fetch", p.ErrorCode, p.CurrentLeader.LeaderID, p.CurrentLeader.LeaderEpoch, b.Host, b.Port)
	wantFetched(t, leader.do(fetch), "[1=b]")
	fetch.Topics[0].Partitions[0].CurrentLeaderEpoch = current.LeaderEpoch
	wantFetched(t, leader.do(fetch), "[1=b]")
	if r := follower.do(fetch).(*kmsg.FetchResponse); len(r.Brokers) > 0 {
		t.Errorf("a client that knows the current epoch got a hint: %+v", r)
	}
	if end := leader.endOfEpoch(current.LeaderEpoch, history); end.EndOffset != 2 || end.LeaderEpoch != history {
		t.Errorf("the leader change has invalidated the positions of epoch %d: %+v", history, end)
	}

	// The clock of the bubble is too early to advance the epoch.
	brokers[index].deleteOrders()
	brokers[index].createOrders()
	brokers[index].storeValues("orders", 0, "new")
	request := fetchFrom("orders", 1)
	request.Topics[0].Partitions[0].CurrentLeaderEpoch = current.LeaderEpoch
	wantFetched(t, leader.do(request), "FENCED_LEADER_EPOCH")
}

func TestDegradedBrokerSendsClientsToTheLeader(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testDegradedBrokerSendsClientsToTheLeader)
}

func testDegradedBrokerSendsClientsToTheLeader(t *testing.T) {
	brokers := startCluster(t)
	brokers[0].createTopic("jobs", 1)
	brokers[0].storeValues("jobs", 0, "a")
	isLeader := func(b *testBroker) bool { return b.producedStream("jobs").Shards()[0].ServedLocally() }
	index := slices.IndexFunc(brokers, isLeader)
	slow := brokers[index]
	member := newShareMember(slow.dialRaw(), "m")
	member.topicID, member.partitions = member.metadata(false, "jobs").Topics[0].TopicID, []int32{0}
	memnet.Advance(10 * time.Second) // The probes measure the healthy cluster.
	memnet.NewLink(t, memnet.Shape{Delay: 300 * time.Millisecond}, slow.ClusterReport().Nodes[index].PeerAddr)
	waitFor(t, "another leader", func() bool { return !isLeader(slow) && slices.ContainsFunc(brokers, isLeader) })
	memnet.Advance(2 * time.Second)
	want := int32(slices.IndexFunc(brokers, isLeader) + 1)

	produce := produceRequestFor("jobs", batchSpec{producer: 7}.encode("b"))
	produce.Version = 10
	if r := member.do(produce).(*kmsg.ProduceResponse); r.Topics[0].Partitions[0].CurrentLeader.LeaderID != want {
		t.Errorf("Produce does not name broker %d: %+v", want, r)
	}
	r := member.do(member.fetchRequest(time.Second)).(*kmsg.ShareFetchResponse)
	if len(r.NodeEndpoints) != 1 || r.Topics[0].Partitions[0].CurrentLeader.LeaderID != want {
		t.Errorf("ShareFetch does not name broker %d: %+v", want, r)
	}
}
