package placement

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/core/golden"
	"felix/replicate"
	"felix/wal"
)

// A model is a cluster whose reachable replicas reach the desired state instantly. Its nodes are
// named a, b, c and so on, and have one core each.
type model struct {
	t        *testing.T
	layout   *Layout
	revision uint64
	down     map[NodeID]time.Duration
}

// newModel returns a converged cluster with one node in each of the given zones.
func newModel(t *testing.T, zones string) *model {
	m := &model{t: t, revision: 2, down: map[NodeID]time.Duration{}}
	for i, zone := range zones {
		name := string(rune('a' + i))
		n := Node{Name: name, KeyFingerprint: "key " + name, Zone: string(zone), Cores: 1}
		if i == 0 {
			m.apply(Bootstrap("cluster", 1, 4, n, []Lane{{ID: 0}}), nil)
		} else {
			m.apply(m.view().AdmitNode(n))
		}
		m.converge()
	}
	return m
}

func (m *model) view() *View {
	v := &View{Layout: m.layout, NextRevision: m.revision, NodeStatuses: map[NodeID]*NodeStatus{}, UnreachableFor: m.down}
	for _, n := range m.layout.CurrentNodes() {
		if m.down[n.ID] == 0 {
			v.NodeStatuses[n.ID] = &NodeStatus{MaxVersion: 4, Zone: n.Zone, Replicas: map[uint64]ReplicaStatus{}}
		}
	}
	for _, lane := range m.layout.Lanes {
		hasLeader := false
		for _, r := range lane.Replicas {
			if status := v.NodeStatuses[r.Node()]; status != nil {
				var s ReplicaStatus
				s.ID, s.Term, s.Members = r.ID, lane.MinTerm+1, lane.Members()
				s.LastEntry = wal.EntryID{Index: 1}
				s.Initialized, s.InSync = true, true
				s.ServingAsLeader = r.Role == RoleVoter && !hasLeader
				hasLeader = hasLeader || s.ServingAsLeader
				status.Replicas[lane.ID] = s
			}
		}
	}
	return v
}

func (m *model) apply(step *Step, err error) {
	m.t.Helper()
	if err != nil || step == nil {
		m.t.Fatalf("the command returned %v, %v", step, err)
	}
	m.layout = m.layout.Apply(step)
	m.revision++
	for _, lane := range m.layout.Lanes {
		if n := len(lane.Members().Voters); n%2 == 0 || n > MaxReplicationFactor {
			m.t.Fatalf("after %q, %s has %d voters", step.Reason, lane.Name(), n)
		}
	}
}

func (m *model) converge() {
	m.t.Helper()
	for range 1000 {
		step := NextBatch(m.view())
		if step == nil {
			return
		}
		m.apply(step, nil)
	}
	m.t.Fatal("placement does not converge")
}

func TestNextBalancesCluster(t *testing.T) {
	for _, test := range []struct {
		zones                          string
		lanes, voters, replicas, spans int
	}{
		{"x", 1, 1, 1, 1},
		{"xy", 1, 1, 2, 2},
		{"xyz", 3, 3, 3, 3},
		{"xxxx", 4, 3, 3, 1},
		{"xxxyz", 5, 3, 3, 3},
	} {
		t.Run(test.zones, func(t *testing.T) {
			l := newModel(t, test.zones).layout
			if len(l.DataLanes()) != test.lanes {
				t.Errorf("%d data lanes, want %d", len(l.DataLanes()), test.lanes)
			}
			for _, lane := range l.Lanes {
				if len(lane.Members().Voters) != test.voters || len(lane.Replicas) != test.replicas ||
					len(l.ZonesAfterMove(&lane, 0, 0)) != test.spans || !lane.AcceptsShards || lane.IsMoving() {
					t.Errorf("%s is %+v", lane.Name(), lane)
				}
			}
			if test.zones != "xyz" {
				return
			}
			shardsByLeader := map[NodeID]int{}
			for _, id := range l.AssignShards(6, nil) {
				shardsByLeader[l.Lane(id).PreferredLeader]++
			}
			if fmt.Sprint(shardsByLeader) != "map[1:2 2:2 3:2]" {
				t.Errorf("shards by leader: %v", shardsByLeader)
			}
		})
	}
}

func TestNextMovesReplicasOffNode(t *testing.T) {
	const tooLong = ReplaceUnreachableAfter + time.Second
	for _, test := range []struct {
		name  string
		setup func(*model)
		moved bool
	}{
		{"down briefly", func(m *model) { m.down[1] = ReplaceUnreachableAfter }, false},
		{"down too long", func(m *model) { m.down[1] = tooLong }, true},
		{"another node is down", func(m *model) { m.down[1], m.down[2] = tooLong, time.Second }, false},
		{"paused", func(m *model) { m.apply(m.view().SetPaused(true)); m.down[1] = tooLong }, false},
		{"drained", func(m *model) { m.apply(m.view().DrainNode("a")) }, true},
		{"removed", func(m *model) { m.apply(m.view().RemoveNode("a")) }, true},
	} {
		t.Run(test.name, func(t *testing.T) {
			m := newModel(t, "xxxxx")
			before := m.view().replicaCount(1)
			test.setup(m)
			m.converge()
			if after := m.view().replicaCount(1); test.moved && after != 0 || !test.moved && after != before {
				t.Errorf("the node had %d replicas and has %d", before, after)
			}
		})
	}
}

func TestUnsafeCommandsAreRejected(t *testing.T) {
	for _, test := range []struct {
		zones   string
		down    []NodeID
		command func(*View) (*Step, error)
		want    error
		text    string
	}{
		{"xx", nil, func(v *View) (*Step, error) { return v.DrainNode("a") }, ErrRejected, "last 2 active"},
		{"xx", nil, func(v *View) (*Step, error) { return v.DrainNode("q") }, ErrNotFound, "a, b"},
		{"x", nil, func(v *View) (*Step, error) { return v.RemoveNode("a") }, ErrRejected, "last replica"},
		{"xxx", []NodeID{2}, func(v *View) (*Step, error) { return v.RemoveNode("a") }, ErrRejected, "b is unreachable"},
		{"xxx", []NodeID{2, 3}, func(v *View) (*Step, error) { return v.RemoveNode("b") }, ErrRetryLater, "no quorum"},
		{"xx", nil, func(v *View) (*Step, error) { return v.AdmitNode(Node{Name: "b"}) }, ErrRetryLater, "running"},
		{"xxx", nil, func(v *View) (*Step, error) { return v.PinLeader(99, "a") }, ErrNotFound, "99"},
		{"xxx", []NodeID{2}, func(v *View) (*Step, error) { return v.PinLeader(0, "b") }, ErrRejected, "unreachable"},
		{"xxx", nil, func(v *View) (*Step, error) { return v.Recover([]string{"b"}, 1) }, ErrRejected, "not lost"},
		{"xxx", []NodeID{2, 3}, func(v *View) (*Step, error) { return v.Recover([]string{"b"}, 1) }, ErrRejected, "c is also"},
		{"xxx", []NodeID{2}, func(v *View) (*Step, error) { return v.Recover([]string{"b"}, 1) }, ErrRejected, "has a quorum"},
	} {
		m := newModel(t, test.zones)
		for _, id := range test.down {
			m.down[id] = time.Minute
		}
		step, err := test.command(m.view())
		if step != nil || !errors.Is(err, test.want) || !strings.Contains(err.Error(), test.text) {
			t.Errorf("got %v, %v; want an error with %q", step, err, test.text)
		}
	}
}

func TestMoveToUnreachableNodeIsCancelled(t *testing.T) {
	for _, fails := range []bool{false, true} {
		m := newModel(t, "xxxx")
		hasNoReplica := func(n Node) bool { return m.layout.Lane(0).ReplicaOn(n.ID) == nil }
		target := m.layout.Nodes[slices.IndexFunc(m.layout.Nodes, hasNoReplica)]
		m.apply(m.view().PinLeader(0, target.Name))
		m.apply(NextStep(m.view()), nil) // adds the learner
		if fails {
			m.down[target.ID] = cancelMoveAfter + time.Second
		}
		m.converge()
		lane := m.layout.Lane(0)
		if hasNoReplica(target) != fails || lane.LeaderPinned == fails || (lane.PreferredLeader == target.ID) == fails {
			t.Errorf("target fails: %v; the lane is %+v", fails, lane)
		}
	}
}

func TestRecoverMakesSurvivorTheOnlyVoter(t *testing.T) {
	m := newModel(t, "xxx")
	m.down[2], m.down[3] = time.Minute, time.Minute
	m.apply(m.view().Recover([]string{"b", "c"}, 1))
	for _, lane := range m.layout.Lanes {
		if !lane.Members().IsSoleVoter(lane.ReplicaOn(1).ID) || lane.MinTerm < bootstrapTermGap ||
			lane.BootstrapEmpty != (lane.ID == replicate.CatalogLane) {
			t.Errorf("%s is %+v", lane.Name(), lane)
		}
	}
	if m.layout.Node(2).KeyFingerprint != "" {
		t.Error("a lost node can still authenticate")
	}
}

func TestFormats(t *testing.T) {
	step := Step{Reason: "reason", Layout: Layout{
		ClusterID: "cluster", Paused: new(true), Factor: 5, ActiveVersion: 4, TokenSecrets: []byte("sealed"), AuditedRevision: 9,
		CARotation: &CARotation{
			Phase: CATrust, Cert: []byte("cert"), CrossCert: []byte("cross"), SealedKeys: map[NodeID][]byte{1: []byte("key")},
			Confirmed: []NodeID{1}, Excluded: []NodeID{5},
		},
		Lanes: []Lane{{
			ID: 1, CoreOrdinal: 2, HashSeed: 3, PreferredLeader: 1, LeaderPinned: true,
			AcceptsShards: true, MembersRevision: 8, AppliedRevision: 7,
			BootstrapRevision: 6, MinTerm: 5, BootstrapEmpty: true, OffsetGeneration: 4,
			Replicas: []Replica{{1, RoleVoter, 0}, {2, RoleLearner, 1}, {3, RoleLeaving, 0}},
		}},
	}}
	for i, state := range []NodeState{Joining, Active, Draining, Leaving, Removed} {
		step.Nodes = append(step.Nodes, Node{NodeID(i + 1), "name", "SHA256:key", "host:5100", "zone", 8, state})
	}
	golden.JSON(t, "testdata/step.json", step)

	raftStatus := replicate.Status{
		ID: 1, Term: 2, LastEntry: wal.EntryID{Index: 4, Term: 2, Checksum: 5}, AppliedIndex: 3,
		Members:  replicate.Members{Revision: 8, Voters: []uint64{1}, OutgoingVoters: []uint64{3}, Learners: []uint64{2}},
		SlowDisk: true, ElectedByFailover: true, TailUncertain: true, LagEntries: map[uint64]uint64{2: 1},
	}
	golden.JSON(t, "testdata/node_status.json", NodeStatus{
		CatalogRevision: 9, MaxVersion: 4, Addr: "host:5100", Zone: "zone", ClientAddrs: []string{"host:5000"},
		CannotLeadReason: "no lead", NoNewReplicaReason: "no replica", ClockTrusted: true,
		Replicas: map[uint64]ReplicaStatus{1: {
			ReplicaStatus: replicate.ReplicaStatus{
				Status: raftStatus, Core: 1, ServingAsLeader: true, Initialized: true, InSync: true,
			},
			DiskFull: true, Drained: true, Failure: "failure", Opening: true, RepairStalled: true, MissingRecords: 6,
		}},
	})
}
