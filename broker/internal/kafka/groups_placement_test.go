package kafka_test

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"testing"

	felixbroker "felix/broker"
	"felix/broker/api"
	"felix/broker/internal/catalog"
	"felix/broker/unstable"
	"felix/netio/memnet"
)

// The balancer moves the coordinator's shards like any others. An operator cannot name them, so the fault tests in
// perf/harness do not move them on purpose.
func TestGroupsSurviveMovesBetweenBrokersAndNodeRemoval(t *testing.T) {
	memnet.Test(t, testGroupsSurviveMovesBetweenBrokersAndNodeRemoval)
}

func testGroupsSurviveMovesBetweenBrokersAndNodeRemoval(t *testing.T) {
	if os.Getenv("FELIX_TEST_LONG") == "" {
		t.Skip("set FELIX_TEST_LONG to run this test")
	}
	configure := func(c *felixbroker.Config) {
		withoutInitialDelay(c)
		c.Admin = "127.0.0.1:0"
		c.DisableBalancer = true
	}
	brokers := startCluster(t, configure)
	brokers[0].createTopic("orders", 1)
	var members []*rawMember
	var offset int64
	for i := range 16 { // enough groups to use every shard
		m := newRawMember(brokers[0].dialRaw(), fmt.Sprint("group-", i))
		m.reconnect(brokers...)
		wantGroupError(t, "join", m.join("consumer", "orders"), nil)
		wantGroupError(t, "commit", m.commit("orders", offset, ""), nil)
		members = append(members, m)
	}
	checkAndCommit := func() {
		t.Helper()
		waitFor(t, "a stable cluster", func() bool {
			return !slices.ContainsFunc(brokers, func(b *testBroker) bool { return !b.ClusterReport().Stable })
		})
		for _, m := range members {
			m.reconnect(brokers...)
			m.wantOffsets(fmt.Sprint("orders/0=", offset))
			wantGroupError(t, "heartbeat", m.heartbeat(), nil)
			wantGroupError(t, "commit", m.commit("orders", offset+1, ""), nil)
		}
		offset++
	}

	// Every shard visits every lane and returns, so a coordinator also meets a shard that it has served before.
	lanes := unstable.Catalog(brokers[0]).Layout().DataLanes()
	store := unstable.Catalog(brokers[0]).InternalStream("kafka-groups")
	for range lanes {
		for _, s := range store.Shards() {
			i := 0
			for lanes[i].ID != s.LaneID() {
				i++
			}
			next := lanes[(i+1)%len(lanes)].ID
			move := catalog.MoveRequest{Stream: store, Shard: s.Index(), ToLane: next}
			_, err := unstable.Catalog(brokers[0]).Moves.Start(testContext(t), move)
			must(t, err)
			waitFor(t, "the move", func() bool {
				return !slices.ContainsFunc(brokers, func(b *testBroker) bool {
					return unstable.Catalog(b).InternalStream("kafka-groups").Shards()[s.Index()].LaneID() != next
				})
			})
		}
		checkAndCommit()
	}

	// New brokers replace all the original brokers.
	for i := range brokers {
		token, err := brokers[0].Invite()
		must(t, err)
		brokers = append(brokers, startBroker(t, configure, func(c *felixbroker.Config) {
			c.Cores = 1
			c.Cluster.Name = fmt.Sprint("replacement", i+1)
			c.Cluster.Join = filepath.Join(t.TempDir(), "token")
			must(t, os.WriteFile(c.Cluster.Join, []byte(token), 0o600))
		}))
		checkAndCommit()
		admin := api.Client{BaseURL: "http://" + brokers[1].AdminAddr().String(), Transport: brokers[1].httpTransport()}
		remove := "/v1/nodes/" + brokers[0].config.Cluster.Name + "/deregister"
		_, err = admin.Do(testContext(t), http.MethodPost, remove, nil, nil)
		must(t, err)
		select {
		case <-brokers[0].Removed():
		case <-testContext(t).Done():
			t.Fatalf("%s was not removed", brokers[0].config.Cluster.Name)
		}
		must(t, brokers[0].Close())
		brokers = brokers[1:]
		checkAndCommit()
	}
}
