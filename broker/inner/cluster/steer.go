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
	"felix/broker/inner/shard"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal/record"
)

const (
	// A node sends a heartbeat every heartbeatInterval. After silentAfter without one, others stop waiting for it where another
	// node can serve. After unreachableAfter it counts as down (away).
	heartbeatInterval = 400 * time.Millisecond
	silentAfter       = 900 * time.Millisecond
	unreachableAfter  = 2 * time.Second
	// countersInterval is how often a status is sent when only its counters have changed.
	countersInterval = 800 * time.Millisecond
	// resendInterval is how often an unchanged status is resent, since a full connection may have dropped it.
	resendInterval = 5 * time.Second

	maxClockOffset = 10 * time.Second
	// slowDiskCooldown is how long a node gets no lane back after its disk was too slow to lead.
	slowDiskCooldown = 10 * time.Minute
)

// sentState is what the other nodes were told last.
type sentState struct {
	status                               *placement.NodeStatus
	encodedStatus                        []byte
	heartbeatAt, encodedAt, statusSentAt time.Duration // when
	mustResend                           atomic.Bool   // somebody has missed it
}

// View returns the layout with what is known of its nodes now.
func (n *Node) View() *placement.View { return n.viewOf(n.Catalog.Layout(), n.Catalog.Revision()+1) }

func (n *Node) viewOf(layout *placement.Layout, revision uint64) *placement.View {
	v := &placement.View{
		Layout: layout, Revision: revision, ShardCounts: n.Catalog.Load(),
		Statuses: map[NodeID]*placement.NodeStatus{}, Unreachable: map[NodeID]time.Duration{},
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	for id, p := range n.peers {
		if (n.isReachable(p) || id == n.Self && p.status != nil) && !isRemoved(layout.Node(id)) {
			v.Statuses[id] = p.status
		}
	}
	for _, node := range layout.CurrentNodes() {
		if v.Statuses[node.ID] == nil {
			v.Unreachable[node.ID] = max(n.Elapsed()-n.peerLocked(node.ID).lastHeard, 1)
		}
	}
	return v
}

// reconcile gives each lane its order, and tells the other nodes where they stand.
func (n *Node) reconcile() {
	v := n.View()
	clock := n.checkClock(v)
	local := n.ownStatus(v, clock)
	n.mu.Lock()
	n.recordFailoversLocked(v)
	replicas := maps.Clone(n.replicas)
	var silent []NodeID
	for id, p := range n.peers {
		if p.status == nil || p.status.NoLeadReason == reasonIsolated && id != n.Self || n.Elapsed()-p.lastHeard > silentAfter {
			silent = append(silent, id)
		}
	}
	if v.Leader(v.Lane(replicate.CatalogLane)).ID != 0 && n.nodeWithNewestCatalog(v) == n.Self {
		n.catalogCurrentAt = n.Elapsed()
	}
	n.mu.Unlock()
	for id := range v.Unreachable {
		n.rpcs.failAll(id)
	}

	for _, h := range n.Hosts {
		var placed []*placement.Lane
		var lanes []*shard.Lane
		var orders []shard.LaneDirective
		for i := range v.Lanes {
			if lane := n.Catalog.Lane(&v.Lanes[i]); lane.Host() == h {
				o := n.laneOrder(v, &v.Lanes[i], replicas[v.Lanes[i].ID], local.NoLeadReason != "", silent)
				o.MustNotServe = clock.wrong
				placed, lanes, orders = append(placed, &v.Lanes[i]), append(lanes, lane), append(orders, o)
			}
		}
		all, _ := h.ReconcileOffCore(lanes, orders, clock.suspect) // the loops outlive the node
		for i, status := range all {
			if c := replicas[placed[i].ID]; c.id != 0 {
				local.Replicas[placed[i].ID] = n.replicaStatus(placed[i], c, status)
			}
		}
	}
	n.sendHeartbeat(v, local)
}

// A clockState is what a node makes of its clock.
type clockState struct {
	trusted bool // a majority agrees
	suspect bool // none does, and somebody disagrees
	wrong   bool // somebody disagrees who is trusted
}

func (n *Node) checkClock(v *placement.View) (clock clockState) {
	nodes, agree, disagree := v.NodesIn(placement.Active, placement.Draining, placement.Leaving), 0, 0
	var fault error
	n.mu.Lock()
	for _, node := range nodes {
		switch p := n.peerLocked(node.ID); {
		case node.ID == n.Self || p.hasClockOffset && p.clockOffset.Abs() <= maxClockOffset:
			agree++
		case n.isReachable(p):
			disagree++
			clock.wrong = clock.wrong || p.status.ClockTrusted
			fault = fmt.Errorf("it is %v from that of %s, so nothing expires here, and other nodes lead where they can; set "+
				"the wrong one (`chronyc makestep`) and restart its broker", (-p.clockOffset).Round(time.Second), node.Name)
		}
	}
	justStarted := n.Elapsed()-n.startedAt < unreachableAfter
	n.mu.Unlock()
	if clock.trusted = 2*agree > len(nodes); clock.trusted {
		clock.wrong, fault = false, nil
	}
	clock.suspect = !clock.trusted && (disagree > 0 || justStarted)
	n.SetFault(health.ClockSkew, "the clock", fault)
	return clock
}

// ownStatus returns what this node says about itself, without its copies.
func (n *Node) ownStatus(v *placement.View, clock clockState) *placement.NodeStatus {
	s := &placement.NodeStatus{
		Revision: v.Revision - 1, Version: n.Version, Addr: n.Addr, Zone: n.Zone, ClockTrusted: clock.trusted,
		ClientAddrs: *cmp.Or(n.clientAddrs.Load(), new([]string)), Replicas: map[uint64]placement.ReplicaStatus{},
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	switch state := v.Node(n.Self).State; {
	case n.stopping.Load():
		s.NoLeadReason = ReasonStopping
	case s.ClientAddrs == nil:
		s.NoLeadReason = "it starts"
	case len(v.CurrentNodes()) >= placement.ReplicationFactor && n.isIsolatedLocked():
		s.NoLeadReason = reasonIsolated
	case clock.wrong:
		s.NoLeadReason = "its clock is wrong"
	case state != placement.Active:
		s.NoLeadReason = "it is " + string(state)
	case n.Elapsed() < n.slowDiskUntil:
		s.NoLeadReason = reasonSlowDisk
	}
	switch {
	case n.Elapsed() < n.diskFailedUntil:
		s.NoReplicaReason = "its disk has failed"
	case n.hasDivergedReplicaLocked():
		s.NoReplicaReason = "it holds a replica that conflicts with its leader"
	case n.lowOnDisk.Load():
		s.NoReplicaReason = "its disk is more than 80 % full"
	}
	return s
}

// isIsolatedLocked says that no other node is heard. The mutex is held.
func (n *Node) isIsolatedLocked() bool {
	for id, p := range n.peers {
		if id != n.Self && n.Elapsed()-p.lastHeard <= clientsSilentAfter {
			return false
		}
	}
	return true
}

// Reasons of placement.NodeStatus.NoLeadReason that others act on.
const (
	ReasonStopping = "it stops"
	reasonIsolated = "it hears no other node"
	reasonSlowDisk = "its disk was slower than the majority's"
)

// laneOrder returns what a lane's host has to know.
func (n *Node) laneOrder(v *placement.View, lane *placement.Lane, c localReplica, mustNotLead bool, silent []NodeID) (o shard.LaneDirective) {
	if leader := v.Leader(lane); replicate.NodeOf(leader.ID) != n.Self {
		o.Route = shard.Route{Node: replicate.NodeOf(leader.ID), Core: leader.Core, Term: leader.Term}
	}
	o.Unreachable = slices.DeleteFunc(slices.Clone(silent), func(id NodeID) bool { return id == o.Route.Node })
	if c.id == 0 {
		return o
	}
	o.Members, o.Unrecoverable, o.Generation = lane.Members(), c.unrecoverable, c.generation
	local, votersWithSpace := v.Replica(lane, c.id), 0
	for _, id := range local.Members.All() {
		other := v.Replica(lane, id)
		if other.InSync && !slices.Contains(silent, replicate.NodeOf(id)) {
			o.InSync = append(o.InSync, id)
		}
		if other.DiskFull {
			o.DiskFull = append(o.DiskFull, id)
		} else if other.ID != 0 && other.Failure == "" && other.Err == nil && slices.Contains(local.Members.Voters, id) {
			votersWithSpace++
		}
	}
	if local.Uncertain {
		o.Retired = retiredReplicas(v, lane, slices.Concat(local.Members.All(), o.Members.Voters))
	}
	o.LowOnDisk = len(o.DiskFull) > 0 && 2*votersWithSpace <= len(local.Members.Voters)
	o.Transferees = n.transferees(v, lane, mustNotLead || local.DiskFull || !local.InSync && !local.Serving)
	return o
}

// transferees returns the targets of a leadership transfer: the copy that placement prefers, and the others too if
// this node must step down.
func (n *Node) transferees(v *placement.View, lane *placement.Lane, mustStepDown bool) (targets []uint64) {
	local := cmp.Or(v.Statuses[n.Self], new(placement.NodeStatus))
	own := local.Replicas[lane.ID]
	voters := own.Members.Voters
	var lastResort []uint64 // better than none
	for i := range voters {
		id := voters[(lane.ID+uint64(i))%uint64(len(voters))]
		node, c := replicate.NodeOf(id), v.Replica(lane, id)
		switch status := v.Statuses[node]; {
		case node == n.Self || !c.InSync || status.NoLeadReason == ReasonStopping || local.ClockTrusted && !status.ClockTrusted:
		case status.NoLeadReason != "" || c.DiskFull:
			if mustStepDown && (n.stopping.Load() || !own.Serving && (!own.InSync || !local.ClockTrusted && status.ClockTrusted)) {
				lastResort = append(lastResort, id)
			}
		case node == lane.Leader && lane.ID != replicate.CatalogLane:
			targets = slices.Insert(targets, 0, id)
		case mustStepDown:
			targets = append(targets, id)
		}
	}
	return append(targets, lastResort...)
}

// replicaStatus returns what the other nodes are told of a copy.
func (n *Node) replicaStatus(lane *placement.Lane, c localReplica, status replicate.ReplicaStatus) placement.ReplicaStatus {
	s := placement.ReplicaStatus{ReplicaStatus: status, Failure: c.failure}
	if status.ID != c.id || c.failure != "" {
		s.ReplicaStatus = replicate.ReplicaStatus{}
		s.ID, s.Last, s.Opening = c.id, c.last, c.failure == "" && c.retryAt == 0
		return s
	}
	if s.DiskFull = n.Catalog.Lane(lane).Log().DiskFullOffCore(); !s.InSync {
		s.MissingRecords, s.Stalled = c.missingRecords, c.missingRecords > 0 && n.Elapsed()-c.lastProgressAt > stalledAfter
	}
	if s.Members.IsSoleVoter(s.ID) && s.Applied == s.Last.Index && s.Members.Revision < lane.AppliedRevision {
		s.Err = errStaleSoleVoter
	}
	if s.Err != nil {
		s.InSync, s.Serving = false, false
	}
	if s.SlowDisk {
		n.mu.Lock()
		n.slowDiskUntil = n.Elapsed() + slowDiskCooldown
		n.mu.Unlock()
	}
	return s
}

// sendHeartbeat sends a beat when one is due, or the status has news.
func (n *Node) sendHeartbeat(v *placement.View, local *placement.NodeStatus) {
	t, now := &n.sent, n.Elapsed()
	addrs := map[NodeID]string{}
	n.mu.Lock()
	self := n.peerLocked(n.Self)
	self.status, self.lastHeard = local, now
	to := slices.Sorted(maps.Keys(n.peers))
	for id, p := range n.peers {
		if known := v.Node(id); n.isReachable(p) && known != nil && known.Addr != p.status.Addr {
			addrs[id] = p.status.Addr
		}
	}
	n.mu.Unlock()

	changed := needsAttention(t.status, local)
	if changed {
		n.logStatusChanges(v, t.status, local)
		n.wakeAll()
	}
	t.status = local
	urgent := t.mustResend.Swap(false) || changed
	if !urgent && now-t.heartbeatAt < heartbeatInterval/2 {
		return
	}
	var text []byte
	if t.heartbeatAt = now; urgent || now-t.encodedAt >= countersInterval {
		if text, t.encodedAt = mustEncodeJSON(local), now; !urgent && bytes.Equal(text, t.encodedStatus) && now-t.statusSentAt < resendInterval {
			text = nil
		} else {
			t.encodedStatus, t.statusSentAt = text, now
		}
	}
	frame := record.AppendBytes(record.AppendNumbers(nil, frameHeartbeat, uint64(n.Now().UnixMicro())), text)
	frame = record.AppendBytes(frame, *cmp.Or(n.gossip.Load(), new([]byte)))
	if len(addrs) > 0 {
		frame = append(frame, mustEncodeJSON(addrs)...)
	}
	for _, id := range to {
		if id != n.Self && !isRemoved(v.Node(id)) {
			n.Network.Send(id, replicate.ChannelConsensus, frame)
		}
	}
	n.Network.Flush()
}

// needsAttention says whether anybody has to act on the difference between two statuses.
func needsAttention(a, b *placement.NodeStatus) bool {
	return a == nil || a.Revision != b.Revision || a.NoLeadReason != b.NoLeadReason || a.NoReplicaReason != b.NoReplicaReason || a.ClockTrusted != b.ClockTrusted ||
		!maps.EqualFunc(a.Replicas, b.Replicas, func(a, b placement.ReplicaStatus) bool {
			return a.ID == b.ID && a.Term == b.Term && a.Serving == b.Serving && a.InSync == b.InSync && a.DiskFull == b.DiskFull &&
				a.Failure == b.Failure && a.Stalled == b.Stalled && a.Generation == b.Generation && a.Err == b.Err && a.Initialized == b.Initialized &&
				a.Opening == b.Opening && a.Uncertain == b.Uncertain && a.Members.Equal(b.Members)
		})
}

// logStatusChanges says which lanes this node has begun to lead, and why it should not.
func (n *Node) logStatusChanges(v *placement.View, before, now *placement.NodeStatus) {
	before = cmp.Or(before, new(placement.NodeStatus))
	for _, lane := range v.Lanes {
		if was, c := before.Replicas[lane.ID], now.Replicas[lane.ID]; c.Serving && (!was.Serving || was.Term != c.Term) {
			n.electionsWon.Add(1)
			n.Log.Info("cluster: this node leads "+lane.Name(), "term", c.Term)
		}
		if c := now.Replicas[lane.ID]; before.Replicas[lane.ID].Uncertain && !c.Uncertain && c.Initialized {
			n.Log.Info("cluster: this replica is no longer uncertain and takes part in elections again",
				"lane", lane.ID)
		}
	}
	if now.NoLeadReason == reasonSlowDisk && before.NoLeadReason != reasonSlowDisk {
		n.Log.Warn("cluster: this node hands its lanes over, since "+reasonSlowDisk, "for", slowDiskCooldown)
	}
}

func (n *Node) wakeAll() {
	for _, a := range []wakeup{n.wakeReconcile, n.wakeReplicas, n.wakeRepair, n.wakeCatalog, n.wakePlacement} {
		a.notify()
	}
}

func (n *Node) onHeartbeat(from NodeID, f *record.Fields) error {
	sent, text, gossip := time.UnixMicro(int64(f.Number())), f.Bytes(), f.Bytes()
	var status *placement.NodeStatus
	var addrs map[NodeID]string
	if err := cmp.Or(decodeOptionalJSON(text, &status), decodeOptionalJSON(f.Rest(), &addrs)); err != nil {
		return err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	p := n.peerLocked(from)
	if !n.isReachable(p) || status != nil && needsAttention(p.status, status) {
		n.wakeAll()
	}
	if status == nil && p.status == nil {
		return errNoStatus
	}
	p.status, p.gossip, p.lastHeard = cmp.Or(status, p.status), gossip, n.Elapsed()
	if p.stopped = p.status.NoLeadReason == ReasonStopping; len(p.status.ClientAddrs) > 0 {
		p.clientAddr = p.status.ClientAddrs[0]
	}
	p.clockOffset, p.hasClockOffset = sent.Sub(n.Now()), true
	for id, addr := range addrs {
		if other := n.peerLocked(id); !n.isReachable(other) {
			other.addr = addr
		}
	}
	return nil
}

var errNoStatus = errors.New("its status was missed, and comes with the next connection")

func decodeOptionalJSON(text []byte, v any) error {
	if len(text) == 0 {
		return nil
	}
	return json.Unmarshal(text, v)
}

// ExchangeGossip attaches the caller's note to this node's heartbeats and returns the notes of the other nodes.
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

// CatalogStaleness returns how long this node may have been missing catalog changes, and whether it has been up to date at any
// time since it started.
func (n *Node) CatalogStaleness() (d time.Duration, ever bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.Elapsed() - max(n.catalogCurrentAt, n.startedAt), n.catalogCurrentAt > 0
}
