package kafka_test

import (
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/api"
	"felix/netio/memnet"
)

// leaderOfTopic waits until one of the brokers leads partition 0 of a topic.
func leaderOfTopic(brokers []*testBroker, topic string) (leader *testBroker) {
	waitFor(brokers[0].t, "a leader", func() bool {
		return slices.ContainsFunc(brokers, func(b *testBroker) bool {
			leader = b
			return b.producedStream(topic).Shards()[0].ServedLocally()
		})
	})
	return leader
}

// startClusterWithLeaderChanges returns a cluster with two records in "orders", and the epochs that it has reported
// for that topic. The first is the epoch of the records, and the last is the current epoch.
func startClusterWithLeaderChanges(t *testing.T) (brokers []*testBroker, epochs []int32) {
	brokers = startCluster(t, func(c *felixbroker.Config) { c.Admin = "127.0.0.1:0" })
	brokers[0].createOrders()
	brokers[0].storeValues("orders", 0, "a", "b")
	epochs = append(epochs, leaderOfTopic(brokers, "orders").dialRaw().offsetAt("orders", -1).LeaderEpoch)
	for range 2 {
		former := leaderOfTopic(brokers, "orders")
		must(t, former.Drain(testContext(t)))
		former.restart()
		waitFor(t, "a stable cluster", func() bool {
			return !slices.ContainsFunc(brokers, func(b *testBroker) bool { return !b.ClusterReport().Stable })
		})
		_, epoch := leaderOfTopic(brokers, "orders").dialRaw().topicIDAndEpoch()
		if epoch <= slices.Max(epochs) {
			t.Fatalf("a leader change has led from the epochs %d to %d", epochs, epoch)
		}
		epochs = append(epochs, epoch)
	}
	return brokers, epochs
}

func TestEpochsOfAllLeadersAreAccepted(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		brokers, epochs := startClusterWithLeaderChanges(t)
		history, current := epochs[0], slices.Max(epochs)
		leader, m := leaderOfTopic(brokers, "orders").dialRaw(), newRawMember(brokers[0].dialRaw(), "g")
		m.reconnect(brokers...)
		for i, epoch := range epochs {
			for _, request := range requestsWithEpoch {
				c := leader
				if request.name == "OffsetCommit" {
					c = m.rawConn
				}
				if err := kerr.ErrorForCode(request.send(c, int64(i), epoch)); err != nil {
					t.Errorf("%s with epoch %d of %d: %v", request.name, epoch, epochs, err)
				}
			}
			// Clients do not commit a position whose epoch is below that of the committed offset.
			committed := m.do(&kmsg.OffsetFetchRequest{Version: 7, Group: "g"}).(*kmsg.OffsetFetchResponse)
			if p := committed.Topics[0].Partitions[0]; p.Offset != int64(i) || p.LeaderEpoch != history {
				t.Errorf("the commit of %d with epoch %d of %d has stored %+v", i, epoch, epochs, p)
			}
			if end := leader.endOfEpoch(current, epoch); end.EndOffset != 2 || end.LeaderEpoch != history {
				t.Errorf("epoch %d of %d ends at %+v", epoch, epochs, end)
			}
		}
	})
}

func TestRecoveryInvalidatesTheEpochsOfAllLeaders(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		brokers, epochs := startClusterWithLeaderChanges(t)
		survivor := brokers[0]
		must(t, brokers[1].Close())
		must(t, brokers[2].Close())
		memnet.Advance(5 * time.Second)
		admin := api.Client{BaseURL: "http://" + survivor.AdminAddr().String(), Transport: survivor.httpTransport()}
		request := api.RecoverRequest{LostNodes: []string{"node2", "node3"}}
		_, err := admin.Do(testContext(t), http.MethodPost, "/v1/cluster/recover", request, nil)
		must(t, err)
		m := newRawMember(survivor.dialRaw(), "g")
		m.reconnect(survivor)
		waitFor(t, "the recovered partition", func() bool { return m.offsetAt("orders", -1).ErrorCode == 0 })
		_, current := m.topicIDAndEpoch()
		for _, epoch := range epochs {
			for _, request := range requestsWithEpoch {
				wantGroupError(t, request.name, request.send(m.rawConn, 2, epoch), request.older)
			}
			if end := m.endOfEpoch(current, epoch); end.EndOffset != 0 {
				t.Errorf("epoch %d of %d ends at %+v", epoch, epochs, end)
			}
		}
	})
}
