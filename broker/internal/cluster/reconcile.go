package cluster

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"felix/broker/health"
	"felix/broker/internal/base/clocks"
	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/replicate/probe"
	"felix/wal/record"
)

const (
	// heartbeatInterval is how often a node sends a heartbeat to each peer.
	heartbeatInterval = 400 * time.Millisecond
	// heartbeatOverdueAfter is the time without a heartbeat after which requests stop waiting for a
	// node, provided that another node can serve them.
	heartbeatOverdueAfter = 900 * time.Millisecond
	// unreachableAfter is the time without a heartbeat after which a node counts as down.
	unreachableAfter = 2 * time.Second
	// statusCountersInterval is how often a heartbeat includes the node's status if only counters,
	// such as log indexes, have changed.
	statusCountersInterval = 800 * time.Millisecond
	// statusResendInterval is how often an unchanged status is resent, since a full connection may
	// have dropped it.
	statusResendInterval = 5 * time.Second

	// slowDiskCooldown is how long a node avoids leadership after its disk was too slow to lead. It applies only
	// while too few nodes take part in the probes, as during an upgrade.
	slowDiskCooldown = 10 * time.Minute
)

// A heartbeatState records the latest heartbeat, so that an unchanged status need not be sent again.
type heartbeatState struct {
	status           *placement.NodeStatus // the status as of the latest reconcile
	encodedStatus    []byte                // the status that was last sent
	sentAt           time.Duration         // when any heartbeat was last sent
	statusEncodedAt  time.Duration         // when the status was last encoded and compared
	statusSentAt     time.Duration         // when a heartbeat last included the status
	mustResendStatus atomic.Bool           // a peer has connected and needs the status
}

// View returns the current layout together with the latest known status of each node.
func (n *Node) View() *placement.View { return n.buildView(n.Catalog.Layout(), n.Catalog.Revision()+1) }

// buildView is like View for a given layout. revision is the catalog revision of the next step.
func (n *Node) buildView(layout *placement.Layout, revision uint64) *placement.View {
	v := &placement.View{
		Layout: layout, NextRevision: revision, ShardCounts: n.Catalog.Lanes.ShardCounts(),
		NodeStatuses: map[NodeID]*placement.NodeStatus{}, UnreachableFor: map[NodeID]time.Duration{},
	}
	v.EmptyFor = n.measureEmptyLanes(layout)
	n.mu.Lock()
	defer n.mu.Unlock()
	for id, p := range n.peers {
		if (n.isReachable(p) || id == n.Self && p.status != nil) && !isRemoved(layout.Node(id)) {
			v.NodeStatuses[id] = p.status
		}
	}
	for _, node := range layout.CurrentNodes() {
		if v.NodeStatuses[node.ID] == nil {
			v.UnreachableFor[node.ID] = max(n.Elapsed()-n.peerLocked(node.ID).lastHeartbeatAt, 1)
		}
	}
	maps.DeleteFunc(v.EmptyFor, func(id uint64, _ time.Duration) bool {
		return v.Lane(id).AcceptsShards && !v.Leader(v.Lane(id)).Drained
	})
	return v
}

// reconcile passes the desired state of every lane to the lane's event loop, collects the status of
// the local replicas, and sends a heartbeat if one is due.
func (n *Node) reconcile() {
	v := n.View()
	n.Clocks.UpdateSlowest(n.Now())
	clock := n.checkClock(v)
	n.Clocks.SetCorrection(clock.correction)
	n.observePeers(v)
	suspects := n.prober.update(v)
	local := n.buildOwnStatus(v, clock)
	local.Suspects = suspects
	n.transfers.listSenders(local, n.Elapsed())
	n.mu.Lock()
	n.recordFailoversLocked(v)
	replicas := maps.Clone(n.table.byLane)
	var silent []NodeID
	for id, p := range n.peers {
		if p.status == nil || p.status.CannotLeadReason == reasonIsolated && id != n.Self ||
			n.Elapsed()-p.lastHeartbeatAt > heartbeatOverdueAfter {
			silent = append(silent, id)
		}
	}
	if v.Leader(v.Lane(replicate.CatalogLane)).ID != 0 && nodeWithNewestCatalog(v, n.Self) == n.Self {
		n.catalogUpToDateAt = n.Elapsed()
	}
	n.mu.Unlock()
	for id := range v.UnreachableFor {
		n.RPC.Abandon(id)
	}

	n.readLags.forgetRemoved(replicas)
	isOutdated := nodeWithNewestCatalog(v, n.Self) != n.Self || n.Catalog.Freshness.IsReturning() ||
		isCutOffFromCatalog(v)
	for _, h := range n.Hosts {
		h.HasOutdatedSettings.Store(isOutdated)
		var placed []*placement.Lane
		var lanes []*shard.Lane
		var directives []shard.LaneDirective
		for i := range v.Lanes {
			if lane := n.Catalog.Lane(&v.Lanes[i]); lane.Host() == h {
				o := n.buildLaneDirective(v, &v.Lanes[i], replicas[v.Lanes[i].ID], local.CannotLeadReason != "", silent)
				o.MustNotServe = clock.wrong
				n.prober.avoidDegradedNodes(v, &v.Lanes[i], local, &o)
				placed = append(placed, &v.Lanes[i])
				lanes = append(lanes, lane)
				n.readLags.direct(n, v, &v.Lanes[i], local, &o)
				directives = append(directives, o)
			}
		}
		// This cannot fail, because the event loops outlive the node.
		all, _ := h.ReconcileOffCore(lanes, directives, clock.suspect)
		for i, status := range all {
			if c := replicas[placed[i].ID]; c.id != 0 {
				local.Replicas[placed[i].ID] = n.buildReplicaStatus(placed[i], c, status)
			}
		}
	}
	n.RPC.AbandonFormerLeaders(silent)
	n.prober.observeActivity(local)
	n.observeCatalogLeader(local)
	n.sendHeartbeat(v, local)
}

// observeCatalogLeader passes a node's current status to catalog.Freshness if that node leads the catalog's lane.
func (n *Node) observeCatalogLeader(status *placement.NodeStatus) {
	if status.Replicas[replicate.CatalogLane].ServingAsLeader {
		n.Catalog.Freshness.ObserveLeader(status.CatalogRevision)
	}
}

// observePeers passes the state of the other nodes to catalog.Freshness.
func (n *Node) observePeers(v *placement.View) {
	var revision uint64
	heardAt := []time.Duration{n.Elapsed()}
	n.mu.Lock()
	for _, node := range v.NodesInState(placement.Active, placement.Draining, placement.Leaving) {
		switch p := n.peerLocked(node.ID); {
		case node.ID == n.Self:
		case n.isReachable(p):
			revision = max(revision, p.status.CatalogRevision)
			heardAt = append(heardAt, p.lastHeartbeatAt)
		default:
			heardAt = append(heardAt, 0)
		}
	}
	n.mu.Unlock()
	slices.Sort(heardAt)
	n.Catalog.Freshness.ObservePeers(revision, heardAt[(len(heardAt)-1)/2])
}

// A clockCheckResult is the result of comparing the local wall clock with the clocks of the other nodes.
type clockCheckResult struct {
	trusted bool // a majority of the nodes agree with the local clock
	suspect bool // not trusted, and a peer disagrees or the node has just started; expiry is suspended
	wrong   bool // not trusted, and a trusted peer disagrees; the node must not serve

	correction time.Duration // if wrong is set, the clock of a trusted peer minus the local clock
}

// checkClock compares the local wall clock with the peers' clocks. It raises a fault if some peer's
// clock differs and the local clock does not agree with a majority of the nodes. The result applies at once, but the fault
// is raised only after heartbeatOverdueAfter. A process that was paused first reads old heartbeats, which look like a wrong clock.
func (n *Node) checkClock(v *placement.View) (clock clockCheckResult) {
	nodes := v.NodesInState(placement.Active, placement.Draining, placement.Leaving)
	agree, disagree := 0, 0
	var fault error
	n.mu.Lock()
	for _, node := range nodes {
		switch p := n.peerLocked(node.ID); {
		case node.ID == n.Self || p.hasClockOffset && p.clockOffset.Abs() <= clocks.MaxOffset:
			agree++
		case n.isReachable(p):
			disagree++
			if p.status.ClockTrusted {
				clock.wrong = true
				clock.correction = p.clockOffset
			}
			fault = fmt.Errorf("differs by %v from the clock of %s, so expiry is suspended here and other "+
				"nodes lead where they can; correct the wrong clock (`chronyc makestep`) and restart its broker",
				(-p.clockOffset).Round(time.Second), node.Name)
		}
	}
	justStarted := n.Elapsed()-n.startedAt < unreachableAfter
	n.mu.Unlock()
	clock.trusted = 2*agree > len(nodes)
	if clock.trusted {
		clock.wrong = false
		clock.correction = 0
		fault = nil
	}
	clock.suspect = !clock.trusted && (disagree > 0 || justStarted)
	if fault == nil {
		n.clockDiffersSince = 0
	} else if n.clockDiffersSince == 0 {
		n.clockDiffersSince = n.Elapsed()
	}
	if fault == nil || n.Elapsed()-n.clockDiffersSince >= heartbeatOverdueAfter {
		n.SetFault(health.ClockSkew, "the clock", fault)
	}
	return clock
}

// buildOwnStatus returns the status that this node reports about itself. The caller adds the replicas.
func (n *Node) buildOwnStatus(v *placement.View, clock clockCheckResult) *placement.NodeStatus {
	supported := n.Catalog.SupportedVersions()
	s := &placement.NodeStatus{
		MinVersion: supported.Min, MaxVersion: supported.Max,
		RequiredVersion: v.RequiredVersion, ActiveVersion: v.ActiveVersion,
		CatalogRevision: v.NextRevision - 1, Addr: n.Addr,
		Zone: n.Zone, Cores: len(n.Hosts), ClockTrusted: clock.trusted,
		KafkaAddr:   *cmp.Or(n.kafkaAddr.Load(), new("")),
		ClientAddrs: *cmp.Or(n.clientAddrs.Load(), new([]string)), Replicas: map[uint64]placement.ReplicaStatus{},
		DiskPressurePercent: int(n.replicas.diskPressure.Load()),
	}
	s.AcceptsProbes = n.Work != nil && s.ClientAddrs != nil // The work of a start is no reason for suspicion.
	n.mu.Lock()
	defer n.mu.Unlock()
	switch state := v.Node(n.Self).State; {
	case n.stopping.Load():
		s.CannotLeadReason = ReasonStopping
	case s.ClientAddrs == nil:
		s.CannotLeadReason = "it is starting"
	case len(v.CurrentNodes()) >= placement.MinReplicationFactor && n.isIsolatedLocked():
		s.CannotLeadReason = reasonIsolated
	case clock.wrong:
		s.CannotLeadReason = "its clock is wrong"
	case state != placement.Active:
		s.CannotLeadReason = "it is " + string(state)
	case n.Elapsed() < n.slowDiskUntil:
		s.CannotLeadReason = reasonSlowDisk
	case n.Catalog.Freshness.IsOverdue():
		s.CannotLeadReason = "it has not caught up with the catalog"
	case n.IsDegraded(n.Self):
		s.CannotLeadReason = reasonDegraded
	}
	switch {
	case n.Elapsed() < n.table.diskFailedUntil:
		s.NoNewReplicaReason = "its disk has failed"
	case n.table.hasDivergedLocked():
		s.NoNewReplicaReason = "it holds a replica that conflicts with its leader"
	case n.replicas.lowOnDisk.Load():
		s.NoNewReplicaReason = "its disk is more than 80 % full"
	}
	return s
}

// isIsolatedLocked reports whether no other node has sent a heartbeat within advertiseTimeout.
// The caller holds n.mu.
func (n *Node) isIsolatedLocked() bool {
	for id, p := range n.peers {
		if id != n.Self && n.Elapsed()-p.lastHeartbeatAt <= advertiseTimeout {
			return false
		}
	}
	return true
}

// Values of placement.NodeStatus.CannotLeadReason that other nodes act on. The texts are part of
// the peer protocol.
const (
	ReasonStopping = "it is shutting down"
	reasonIsolated = "it receives no heartbeats"
	reasonSlowDisk = "its disk was slower than the quorum's"
)

// reasonDegraded has the lowest precedence among the values of placement.NodeStatus.CannotLeadReason.
const reasonDegraded = "it is much slower than its peers"

// buildLaneDirective returns the instructions for a lane's event loop: the route to the leader and,
// if this node has a replica, the desired Raft state. overdueNodes lists the nodes whose heartbeats
// are overdue.
func (n *Node) buildLaneDirective(
	v *placement.View, lane *placement.Lane, c localReplica, mustNotLead bool, overdueNodes []NodeID,
) (o shard.LaneDirective) {
	if leader := v.Leader(lane); replicate.NodeOf(leader.ID) != n.Self {
		o.Route = route.Leader{Node: replicate.NodeOf(leader.ID), Core: leader.Core, Term: leader.Term}
	}
	o.Unreachable = slices.DeleteFunc(slices.Clone(overdueNodes), func(id NodeID) bool { return id == o.Route.Node })
	if c.id == 0 {
		return o
	}
	o.Members = lane.Members()
	o.Unrecoverable = c.unrecoverable
	o.Generation = c.logGeneration
	local := v.ReplicaStatus(lane, c.id)
	votersWithSpace := 0
	for _, id := range local.Members.All() {
		other := v.ReplicaStatus(lane, id)
		if other.InSync && !slices.Contains(overdueNodes, replicate.NodeOf(id)) {
			o.InSyncReplicas = append(o.InSyncReplicas, id)
		}
		if other.DiskFull {
			o.DiskFullReplicas = append(o.DiskFullReplicas, id)
		} else if other.ID != 0 && other.Failure == "" && other.Err == nil && slices.Contains(local.Members.Voters, id) {
			votersWithSpace++
		}
	}
	if local.TailUncertain {
		o.RetiredLogEnds = retiredLogEnds(v, lane, slices.Concat(local.Members.All(), o.Members.Voters))
	}
	o.LowOnDisk = len(o.DiskFullReplicas) > 0 && 2*votersWithSpace <= len(local.Members.Voters)
	o.Transferees = n.chooseTransferees(v, lane, mustNotLead || local.DiskFull || !local.InSync && !local.ServingAsLeader)
	return o
}

// buildReplicaStatus combines a replica's Raft status with its open and repair state, for the heartbeat.
func (n *Node) buildReplicaStatus(
	lane *placement.Lane, c localReplica, status replicate.ReplicaStatus,
) placement.ReplicaStatus {
	s := placement.ReplicaStatus{ReplicaStatus: status, Failure: c.failure}
	if status.ID != c.id || c.failure != "" {
		s.ReplicaStatus = replicate.ReplicaStatus{}
		s.ID = c.id
		s.LastEntry = c.lastEntry
		s.ReplacedLogEnd = c.replacedLogEnd
		s.Opening = c.failure == "" && c.retryAt == 0
		return s
	}
	s.DiskFull = n.Catalog.Lane(lane).Log().DiskFullOffCore()
	s.Drained = s.ServingAsLeader && n.isDrained(lane)
	if !s.InSync || c.unrecoverable {
		s.MissingRecords = c.missingRecords
	}
	if !s.InSync {
		s.RepairStalled = c.missingRecords > 0 && n.Elapsed()-c.lastProgressAt > repairStalledAfter
	}
	// The catalog shows that the lane's log has had a newer configuration, so this disk is outdated.
	if s.Members.IsSoleVoter(s.ID) && s.AppliedIndex == s.LastEntry.Index && s.Members.Revision < lane.AppliedRevision {
		s.Err = errStaleSoleVoter
	}
	if s.Err != nil {
		s.InSync, s.ServingAsLeader = false, false
	}
	if s.SlowDisk && len(probingNodes(n.View())) < probe.MinMembers {
		n.mu.Lock()
		n.slowDiskUntil = n.Elapsed() + slowDiskCooldown
		n.mu.Unlock()
	}
	return s
}

// isDrained returns the value of placement.ReplicaStatus.Drained for the local replica of a lane.
func (n *Node) isDrained(lane *placement.Lane) bool {
	if !lane.Retiring || !n.Catalog.Lanes.IsEmpty(lane.ID) {
		return false
	}
	for _, stored := range n.Catalog.Lane(lane).Log().SnapshotOffCore().Shards {
		streamID, index, generation := model.ParseStorageID(stored.ID)
		if s := n.Catalog.StreamByID(streamID); s != nil && !s.Deleted() && s.IsObsolete(index, generation) {
			return false
		}
	}
	return true
}

// sendHeartbeat records the local status and sends a heartbeat to all peers, if one is due or the
// status has changed significantly. The heartbeat omits a status that the peers already have.
func (n *Node) sendHeartbeat(v *placement.View, local *placement.NodeStatus) {
	t, now := &n.lastHeartbeat, n.Elapsed()
	addrs := map[NodeID]string{}
	n.mu.Lock()
	self := n.peerLocked(n.Self)
	self.status, self.lastHeartbeatAt = local, now
	to := slices.Sorted(maps.Keys(n.peers))
	for id, p := range n.peers {
		if known := v.Node(id); n.isReachable(p) && known != nil && known.Addr != p.status.Addr {
			addrs[id] = p.status.Addr
		}
	}
	n.mu.Unlock()

	changed := isSignificantChange(t.status, local)
	if changed {
		n.logStatusChanges(v, t.status, local)
		n.wakeAll()
	}
	// A sender must learn of its progress before the election timeout, but no worker needs to act on it.
	changed = changed || !slices.Equal(t.status.SlowSenders, local.SlowSenders)
	t.status = local
	urgent := t.mustResendStatus.Swap(false) || changed
	if !urgent && now-t.sentAt < heartbeatInterval/2 {
		return
	}
	var text []byte
	t.sentAt = now
	if urgent || now-t.statusEncodedAt >= statusCountersInterval {
		encoded := mustEncodeJSON(local)
		t.statusEncodedAt = now
		if urgent || !bytes.Equal(encoded, t.encodedStatus) || now-t.statusSentAt >= statusResendInterval {
			text = encoded
			t.encodedStatus = encoded
			t.statusSentAt = now
		}
	}
	frame := encodeHeartbeat(n.Clocks.Read(n.Now()), text, *cmp.Or(n.gossip.Load(), new([]byte)), addrs)
	for _, id := range to {
		if id != n.Self && !isRemoved(v.Node(id)) {
			n.Network.Send(id, replicate.ChannelConsensus, frame)
		}
	}
	n.Network.Flush()
}

// encodeHeartbeat returns a heartbeat frame. status is a JSON-encoded placement.NodeStatus, or empty if
// it is unchanged. addrs holds the peer addresses that differ from those in the catalog.
func encodeHeartbeat(now clocks.Reading, status, gossip []byte, addrs map[NodeID]string) []byte {
	frame := now.Append(record.AppendUvarints(nil, frameHeartbeat))
	frame = record.AppendBytes(frame, status)
	frame = record.AppendBytes(frame, gossip)
	if len(addrs) > 0 {
		frame = append(frame, mustEncodeJSON(addrs)...)
	}
	return frame
}

// isSignificantChange reports whether a node's change from status a to status b can require action
// by any node. Changes to counters, such as log indexes, are not significant. The old status may be
// nil.
func isSignificantChange(a, b *placement.NodeStatus) bool {
	sameReplica := func(a, b placement.ReplicaStatus) bool {
		return a.ID == b.ID && a.Term == b.Term && a.ServingAsLeader == b.ServingAsLeader && a.InSync == b.InSync &&
			a.ServesReads == b.ServesReads && a.HasReaders == b.HasReaders &&
			a.DiskFull == b.DiskFull && a.Failure == b.Failure && a.RepairStalled == b.RepairStalled &&
			a.LogGeneration == b.LogGeneration && a.Err == b.Err && a.Initialized == b.Initialized &&
			a.Opening == b.Opening && a.TailUncertain == b.TailUncertain && a.Members.Equal(b.Members)
	}
	return a == nil || a.CatalogRevision != b.CatalogRevision || a.CannotLeadReason != b.CannotLeadReason ||
		a.NoNewReplicaReason != b.NoNewReplicaReason || a.ClockTrusted != b.ClockTrusted ||
		!maps.EqualFunc(a.Suspects, b.Suspects, probe.Suspicion.RequiresSameAction) ||
		!maps.EqualFunc(a.Replicas, b.Replicas, sameReplica)
}

// logStatusChanges logs and counts each lane that this node has started to lead. It also logs when
// a replica has finished recovering a discarded log tail, and when the disk is found to be slow.
func (n *Node) logStatusChanges(v *placement.View, before, now *placement.NodeStatus) {
	before = cmp.Or(before, new(placement.NodeStatus))
	for _, lane := range v.Lanes {
		prev, c := before.Replicas[lane.ID], now.Replicas[lane.ID]
		if c.ServingAsLeader && (!prev.ServingAsLeader || prev.Term != c.Term) {
			n.electionsWon.Add(1)
			n.Log.Info("cluster: this node leads "+lane.Name(), "term", c.Term)
		}
		if prev.TailUncertain && !c.TailUncertain && c.Initialized {
			n.Log.Info("cluster: this replica is no longer uncertain and takes part in elections again",
				"lane", lane.ID)
		}
	}
	if now.CannotLeadReason == reasonSlowDisk && before.CannotLeadReason != reasonSlowDisk {
		n.Log.Warn("cluster: this node transfers leadership of its lanes, because "+reasonSlowDisk,
			"for", slowDiskCooldown)
	}
}

// wakeAll wakes every worker goroutine.
func (n *Node) wakeAll() {
	for _, a := range []wakeup{n.wakeReconcile, n.wakeReplicas, n.wakeRepair, n.wakeCatalog, n.wakePlacement, n.wakeCopies} {
		a.notify()
	}
}

// onHeartbeat records a peer's heartbeat. f is positioned after the frame kind.
func (n *Node) onHeartbeat(from NodeID, f *record.Decoder) error {
	sent, text, gossip := clocks.Decode(f), f.Bytes(), f.Bytes()
	var status *placement.NodeStatus
	var addrs map[NodeID]string
	if err := cmp.Or(decodeOptionalJSON(text, &status), decodeOptionalJSON(f.Rest(), &addrs)); err != nil {
		return err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	p := n.peerLocked(from)
	if !n.isReachable(p) || status != nil && isSignificantChange(p.status, status) {
		n.wakeAll()
	}
	if status == nil && p.status == nil {
		return errNoStatus
	}
	p.status = cmp.Or(status, p.status)
	p.gossip = gossip
	n.transfers.onHeartbeat(from, p.status)
	p.lastHeartbeatAt = n.Elapsed()
	n.observeCatalogLeader(p.status)
	p.announcedShutdown = p.status.CannotLeadReason == ReasonStopping
	if len(p.status.ClientAddrs) > 0 {
		p.clientAddr = p.status.ClientAddrs[0]
	}
	n.Clocks.Observe(sent)
	p.clockOffset = time.UnixMicro(sent.WallMicros).Sub(n.Now())
	p.hasClockOffset = true
	for id, addr := range addrs {
		if other := n.peerLocked(id); !n.isReachable(other) {
			other.addr = addr
		}
	}
	return nil
}

// errNoStatus closes a connection, which makes the peer reconnect and send its full status.
var errNoStatus = errors.New("heartbeat refers to a status that was not received; the peer will reconnect")

// decodeOptionalJSON decodes text into v, and leaves v unchanged if text is empty.
func decodeOptionalJSON(text []byte, v any) error {
	if len(text) == 0 {
		return nil
	}
	return json.Unmarshal(text, v)
}

// ExchangeGossip attaches an opaque payload to this node's heartbeats from now on, and returns the
// latest payload of each reachable peer. Brokers use it to share quota usage. Neither gossip nor
// the results may be modified.
func (n *Node) ExchangeGossip(gossip []byte) (others [][]byte) {
	n.gossip.Store(&gossip)
	n.mu.Lock()
	defer n.mu.Unlock()
	for id, p := range n.peers {
		if id != n.Self && n.isReachable(p) {
			others = append(others, p.gossip)
		}
	}
	return others
}

// CatalogStaleness returns the time since this node's catalog was last known to be up to date. If
// that has not been the case since the node started, it returns the time since the start and false.
func (n *Node) CatalogStaleness() (d time.Duration, ever bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.Elapsed() - max(n.catalogUpToDateAt, n.startedAt), n.catalogUpToDateAt > 0
}
