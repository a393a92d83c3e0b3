package cluster

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"felix/broker/api"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal/record"
)

// The public API repeats the ID of the catalog lane. This fails to compile if the two differ.
var _ = [1]struct{}{}[api.CatalogLane-CatalogLane]

// LagThresholdEntries is the replica lag, in log entries, above which a lane is reported as lagging.
const LagThresholdEntries = 1000

// Report returns the state of the cluster as this node sees it. It uses only local knowledge and
// sends no requests.
func (n *Node) Report() *api.ClusterReport {
	v := n.View()
	r := &api.ClusterReport{
		Cluster: v.ClusterID, Self: v.NodeName(n.Self), Revision: v.NextRevision - 1,
		Version: int(v.ActiveVersion), PlacementPaused: v.IsPaused(), ReplicationFactor: v.ReplicationFactor(),
		NextPlacementChange: cmp.Or(placement.NextStep(v), new(placement.Step)).Reason,
	}
	r.Stable = r.NextPlacementChange == "" && len(v.UnreachableFor) == 0
	n.mu.Lock()
	r.Faults = []string{}
	for _, subject := range slices.Sorted(maps.Keys(n.faults)) {
		r.Faults = append(r.Faults, n.faults[subject].Text)
	}
	n.mu.Unlock()
	for _, node := range v.CurrentNodes() {
		report := reportNode(v, node)
		if addrs := n.clientAddrs.Load(); node.ID == n.Self && addrs != nil && len(*addrs) > 0 {
			report.ClientAddr = (*addrs)[0] // the node's status lacks it until the next reconciliation
		}
		r.Nodes = append(r.Nodes, report)
		downFor := v.UnreachableFor[node.ID]
		if downFor > 0 && node.State != placement.Joining {
			r.Faults = append(r.Faults, fmt.Sprintf("node %s at %s has been unreachable for %v; %s",
				node.Name, node.Addr, max(downFor.Round(time.Second), time.Second), remedyForUnreachable(v, node)))
		} else if downFor == 0 && v.NodeStatuses[node.ID].CatalogRevision != r.Revision {
			r.Stable = false
		}
	}
	for _, lane := range v.Lanes {
		l := ReportLane(v, &lane)
		r.Lanes = append(r.Lanes, l)
		r.Stable = r.Stable && l.Health == api.LaneHealthy && l.PreferredLeader == ""
		if l.Health != api.LaneHealthy && l.Health != api.LaneMoving {
			r.Faults = append(r.Faults, describeLaneProblem(&lane, &l))
		}
	}
	return r
}

// remedyForUnreachable returns the advice for a node that is unreachable.
func remedyForUnreachable(v *placement.View, node placement.Node) string {
	switch {
	case isRemoved(&node):
		return "a recovery has declared it lost, so never start it with its old data"
	case v.Leader(v.Lane(replicate.CatalogLane)).ID != 0 && node.State == placement.Leaving:
		return "it is being removed"
	case v.Leader(v.Lane(replicate.CatalogLane)).ID != 0:
		return "start it, or if it is permanently lost, run `felix cluster nodes rm " + node.Name + "`"
	}
	var lost []string // A recovery requires that every unreachable node is named.
	for _, other := range v.CurrentNodes() {
		if v.UnreachableFor[other.ID] > 0 && other.State != placement.Joining && !isRemoved(&other) {
			lost = append(lost, other.Name)
		}
	}
	// This broker may be on the minority side of a partition, where a recovery would create a second cluster.
	return "check the network and that machine; only if its disk is permanently lost, " +
		"run `felix cluster recover --lost " + strings.Join(lost, ",") + "`"
}

// reportNode returns the state of one node. Its counts cover only data lanes.
func reportNode(v *placement.View, node placement.Node) api.NodeReport {
	r := api.NodeReport{Name: node.Name, State: string(node.State), Zone: node.Zone, PeerAddr: node.Addr}
	if status := v.NodeStatuses[node.ID]; status == nil {
		r.UnreachableMillis = max(v.UnreachableFor[node.ID].Milliseconds(), 1)
	} else {
		r.Version = int(status.MaxVersion)
		r.IneligibleReason = cmp.Or(status.NoNewReplicaReason, status.CannotLeadReason)
		if len(status.ClientAddrs) > 0 {
			r.ClientAddr = status.ClientAddrs[0]
		}
	}
	for _, lane := range v.DataLanes() {
		if lane.ReplicaOn(node.ID) != nil {
			r.ReplicaCount++
		}
		if replicate.NodeOf(v.Leader(&lane).ID) == node.ID {
			r.LeaderCount++
		}
	}
	return r
}

// ReportLane returns the health of a lane and the state of each of its replicas.
func ReportLane(v *placement.View, lane *placement.Lane) api.LaneReport {
	leader := v.Leader(lane)
	r := api.LaneReport{
		ID: lane.ID, Name: fmt.Sprint(lane.ID), Leader: v.NodeName(replicate.NodeOf(leader.ID)),
		Term:        uint64(leader.Term),
		CommitIndex: leader.AppliedIndex, Shards: v.ShardCounts[lane.ID], Health: api.LaneHealthy,
		Retiring: lane.Retiring,
	}
	preferred := v.NodeStatuses[lane.PreferredLeader]
	if lane.ID == replicate.CatalogLane {
		r.Name = "catalog"
	} else if v.NodeName(lane.PreferredLeader) != r.Leader && preferred != nil &&
		preferred.CannotLeadReason != reasonSlowDisk {
		r.PreferredLeader = v.NodeName(lane.PreferredLeader)
	}
	inSync, stalled, lagging := 0, false, false
	for _, c := range lane.Replicas {
		status := v.ReplicaStatus(lane, c.ID)
		replica := api.ReplicaReport{
			Node: v.NodeName(c.Node()), Role: string(c.Role), State: api.ReplicaInSync,
			LastEntry:  cmp.Or(status.LastEntry.Index, status.ReplacedLogEnd),
			LagEntries: leader.LagEntries[c.ID], MissingRecords: status.MissingRecords,
		}
		switch {
		case v.NodeStatuses[c.Node()] == nil:
			replica.State = api.ReplicaUnreachable
		case status.Failure != "" || lane.ReplicaOn(c.Node()).ID != c.ID:
			replica.State = api.ReplicaFailed
		case status.DiskFull:
			replica.State, stalled = api.ReplicaDiskFull, true
		case status.RepairStalled:
			replica.State, stalled = api.ReplicaStalled, true
		case status.TailUncertain:
			replica.State = api.ReplicaUncertain
		case !status.InSync:
			replica.State = api.ReplicaCatchingUp
		default:
			inSync++
			lagging = lagging || replica.LagEntries > LagThresholdEntries
		}
		r.Replicas = append(r.Replicas, replica)
	}
	switch {
	case !lane.AcceptsShards && v.TargetReplicas() >= placement.MinReplicationFactor:
		r.Health = api.LaneMoving // it has no shard yet
	case leader.ID == 0:
		r.Health = api.LaneLeaderless
	case stalled:
		r.Health = api.LaneStalled
	case inSync < v.TargetReplicas():
		r.Health = api.LaneUnderReplicated
	case lagging:
		r.Health = api.LaneLagging
	case lane.IsMoving():
		r.Health = api.LaneMoving
	}
	return r
}

// describeLaneProblem returns a description of an unhealthy lane for operators. It names no stream,
// because the readiness endpoint needs no authentication.
func describeLaneProblem(lane *placement.Lane, r *api.LaneReport) string {
	var replicas []string
	for _, c := range r.Replicas {
		replicas = append(replicas, c.Node+" "+c.State)
	}
	text := fmt.Sprintf("%s is %s (%s)", lane.Name(), strings.ReplaceAll(r.Health, "_", "-"),
		strings.Join(replicas, ", "))
	isDown := func(c api.ReplicaReport) bool {
		return c.State == api.ReplicaUnreachable || c.State == api.ReplicaFailed
	}
	isRestarting := lane.WasRecoveredAfter(lane.AppliedRevision) && !slices.ContainsFunc(r.Replicas, isDown)
	if r.Health == api.LaneLeaderless && isRestarting {
		text += "; it is restarting after a recovery"
	} else if r.Health == api.LaneLeaderless {
		text += "; if this persists and the missing brokers cannot be started, run `felix cluster recover --dry-run`"
	} else if r.Shards > 0 {
		text += fmt.Sprintf("; `felix cluster lanes show %d` lists its shards", lane.ID)
	}
	return text
}

// maxStreamMetrics limits the number of streams that get their own metric labels. Further streams
// are combined under the name _overflow.
const maxStreamMetrics = 100

// EmitMetrics calls emit for each cluster metric, with its Prometheus name and labels. The caller must
// sum the values that have the same name and labels.
func (n *Node) EmitMetrics(emit func(name string, value float64)) {
	boolValue := func(condition bool) float64 { return float64(record.PackFlags(condition)) }
	emit("felix_cluster_elections_won_total", float64(n.electionsWon.Load()))
	emit("felix_cluster_fetched_bytes_total", float64(n.repairer.fetchedBytes.Load()))
	corruptions := n.replicas.corruptionsFound.Load() + n.repairer.corruptionsFound.Load()
	emit("felix_cluster_corruptions_total", float64(corruptions))
	emit("felix_cluster_replicas_lost_total", float64(n.replicas.replicasLost.Load()))
	stale, _ := n.CatalogStaleness()
	emit("felix_cluster_catalog_stale_seconds", stale.Truncate(time.Second).Seconds())
	r := n.Report()
	emit("felix_cluster_stable", boolValue(r.Stable))
	for _, node := range r.Nodes {
		labels := fmt.Sprintf("{node=%q}", node.Name)
		emit("felix_cluster_node_up"+labels, boolValue(node.UnreachableMillis == 0))
		emit("felix_cluster_node_led_lanes"+labels, float64(node.LeaderCount))
	}
	named := map[uint64]bool{}
	for _, lane := range r.Lanes {
		labels := fmt.Sprintf("{lane=%q", lane.Name)
		emit("felix_cluster_lane_term"+labels+"}", float64(lane.Term))
		for _, health := range []string{api.LaneLeaderless, api.LaneStalled, api.LaneUnderReplicated, api.LaneLagging} {
			emit(fmt.Sprintf("felix_cluster_lane_unhealthy%s,health=%q}", labels, health),
				boolValue(lane.Health == health))
		}
		for _, c := range lane.Replicas {
			labels := fmt.Sprintf("%s,node=%q}", labels, c.Node)
			emit("felix_cluster_replica_in_sync"+labels, boolValue(c.State == api.ReplicaInSync))
			emit("felix_cluster_replica_lag_entries"+labels, float64(c.LagEntries))
			emit("felix_cluster_replica_missing_records"+labels, float64(c.MissingRecords))
		}
		if lane.Health == api.LaneHealthy || lane.Health == api.LaneMoving {
			continue
		}
		for _, shard := range n.Catalog.Lanes.ShardsIn(lane.ID) {
			tenant, namespace, name := "_overflow", "_overflow", "_overflow"
			if s := shard.Stream(); named[s.ID] || len(named) < maxStreamMetrics {
				named[s.ID] = true
				tenant, namespace, name = s.Config.Tenant, s.Config.Namespace, s.Config.Name
			}
			emit(fmt.Sprintf("felix_cluster_stream_unhealthy_shards{tenant=%q,namespace=%q,stream=%q,health=%q}",
				tenant, namespace, name, lane.Health), 1)
		}
	}
}

// advertiseTimeout is how long after a node's last heartbeat its address is still advertised to
// clients.
const advertiseTimeout = 1200 * time.Millisecond

// An Endpoint is a client-facing address of a node. Clients see each core that has its own port as
// a separate broker.
type Endpoint struct {
	NodeID string // node name, a dot, and the index of the port
	Addr   string // host:port
}

// ClientEndpoints returns the endpoints that clients should dial, starting with those of the local node. It omits a
// degraded peer that leads no lane. The local node stays, because clients can learn its name from the first entry.
func (n *Node) ClientEndpoints() (all []Endpoint) {
	for _, node := range n.Catalog.Layout().NodesInState(placement.Joining, placement.Active) {
		if node.ID != n.Self && n.prober.verdictOn(node.ID).isRelieved {
			continue
		}
		at := len(all)
		if node.ID == n.Self {
			at = 0
		}
		all = slices.Insert(all, at, n.endpointsOf(node.ID, false)...)
	}
	return all
}

// endpointsOf returns a node's per-core endpoints, or its shared port if it has none. It returns
// nil if the node's heartbeats are overdue or the node hears from no peer. It also returns nil for
// a node that is shutting down, unless includeStopping is true.
func (n *Node) endpointsOf(id NodeID, includeStopping bool) (all []Endpoint) {
	name := n.Catalog.Layout().NodeName(id)
	n.mu.Lock()
	defer n.mu.Unlock()
	p := n.peers[id]
	if p == nil || p.status == nil || n.Elapsed()-p.lastHeartbeatAt > advertiseTimeout ||
		p.status.CannotLeadReason == ReasonStopping && !includeStopping ||
		p.status.CannotLeadReason == reasonIsolated && id != n.Self {
		return nil
	}
	for i, addr := range p.status.ClientAddrs[min(1, max(len(p.status.ClientAddrs)-1, 0)):] {
		all = append(all, Endpoint{NodeID: name + "." + strconv.Itoa(i), Addr: addr})
	}
	return all
}
