package broker

import (
	"slices"
	"testing"

	"felix/broker/internal/cluster"
	"felix/broker/internal/cluster/balancer"
	"felix/netio/memnet"
)

func TestNodeKeepsItsIdentityWhenTheBrokerBecomesACluster(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newTestCluster(t, "a")
		n := f.brokers["a"].node
		id, lanes := n.ID(), n.LaneIDs()
		check := func(when string, wantPeers ...cluster.NodeID) {
			t.Helper()
			_, leadsCatalog := n.LeadsCatalog()
			if n.ID() != id || n.Layout().NodeName(id) != "a" || !slices.Equal(n.Peers(), wantPeers) ||
				!leadsCatalog || !n.ReachesQuorum() {
				t.Errorf("%s: node %d has the peers %v; it leads the catalog: %v",
					when, n.ID(), n.Peers(), leadsCatalog)
			}
			lane := lanes[0]
			if !slices.Contains(n.LaneIDs(), lane) || n.LeaderOf(lane) != id || n.LeaderLog(f.ctx, lane) == nil ||
				!slices.Equal(n.VotersOf(lane), []cluster.NodeID{id}) {
				t.Errorf("%s: lane %d of %v has the leader %d and the voters %v",
					when, lane, n.LaneIDs(), n.LeaderOf(lane), n.VotersOf(lane))
			}
			for _, to := range append(wantPeers, id) {
				if m, err := balancer.Method.CallNode(f.ctx, n.RPC(), to, struct{}{}); err != nil || m.TotalBytes == 0 {
					t.Errorf("%s: node %d responds with %+v, %v", when, to, m, err)
				}
			}
		}
		check("standalone")
		if n.InstanceID() == "" || n.ClientIdleTimeout() != 0 || n.UnreplicatedLog(lanes[0]) == nil {
			t.Error("the standalone broker acts as a member of a cluster")
		}
		f.addNodes("b")
		check("in a cluster", f.brokers["b"].node.ID())
		if n.InstanceID() != "" || n.ClientIdleTimeout() == 0 || n.UnreplicatedLog(lanes[0]) != nil {
			t.Error("the member of a cluster acts as a standalone broker")
		}
	})
}
