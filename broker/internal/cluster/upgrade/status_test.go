package upgrade

import (
	"strings"
	"testing"

	"felix/broker/api"
	"felix/core/compat"
	"felix/replicate"
	"felix/replicate/placement"
)

func TestClusterStatus(t *testing.T) {
	type nodes = [3]*placement.NodeStatus // nil for an unreachable node
	older := &placement.NodeStatus{MinVersion: 14, MaxVersion: 14, ActiveVersion: 14}
	newer := &placement.NodeStatus{MinVersion: 14, MaxVersion: 15, ActiveVersion: 14}
	recorded := &placement.NodeStatus{MinVersion: 14, MaxVersion: 16, RequiredVersion: 15, ActiveVersion: 14}
	for name, test := range map[string]struct {
		required compat.Version
		nodes    nodes
		phase    string
		target   int
		awaited  string
		rollback bool
		next     string
	}{
		"patch release":   {0, nodes{older, older, older}, api.UpgradeFinalized, 14, "", false, "same release"},
		"first is down":   {0, nodes{older, nil, older}, api.UpgradeUnknown, 14, "b", false, "replace b before"},
		"one is upgraded": {0, nodes{older, newer, older}, api.UpgradeRolling, 15, "a c", true, "restart a with"},
		"second is down":  {0, nodes{older, newer, nil}, api.UpgradeRolling, 15, "a c", true, "replace c before"},
		"all upgraded":    {0, nodes{newer, newer, newer}, api.UpgradeReady, 15, "", true, "--finalize"},
		"stalled":         {15, nodes{recorded, newer, nil}, api.UpgradeFinalizing, 15, "b c", false, "replace c, with"},
		"catalog lags":    {0, nodes{newer, recorded, recorded}, api.UpgradeFinalizing, 15, "a", false, "wait for"},
	} {
		v := &placement.View{
			Layout:       &placement.Layout{ActiveVersion: 14, RequiredVersion: test.required},
			NodeStatuses: map[replicate.NodeID]*placement.NodeStatus{},
		}
		for i, status := range test.nodes {
			id := replicate.NodeID(i + 1)
			v.Nodes = append(v.Nodes, placement.Node{ID: id, Name: "abc"[i : i+1], State: placement.Active})
			v.NodeStatuses[id] = status
		}
		s := ClusterStatus(v, map[string]string{"a": "1.0.0", "b": "1.0.1"})
		if s.Phase != test.phase || s.TargetVersion != test.target || s.RollbackPossible != test.rollback ||
			strings.Join(s.WaitingFor, " ") != test.awaited || !strings.Contains(s.NextStep, test.next) {
			t.Errorf("%s: got %+v", name, s)
		}
	}
}

func TestVersionIsActiveOnlyWhenEveryBrokerHasAppliedIt(t *testing.T) {
	v := &placement.View{
		Layout: &placement.Layout{ActiveVersion: 15, RequiredVersion: 15, Nodes: []placement.Node{
			{ID: 1, Name: "a", State: placement.Active}, {ID: 2, Name: "b", State: placement.Active},
		}},
		NodeStatuses: map[replicate.NodeID]*placement.NodeStatus{
			1: {MaxVersion: 15, RequiredVersion: 15, ActiveVersion: 15},
			2: {MaxVersion: 15, RequiredVersion: 15, ActiveVersion: 14},
		},
	}
	s := ClusterStatus(v, nil)
	if s.Phase != api.UpgradeFinalizing || s.ActiveVersion != 14 || strings.Join(s.WaitingFor, " ") != "b" {
		t.Errorf("while b lags: got %+v", s)
	}
	v.NodeStatuses[2].ActiveVersion = 15
	if s := ClusterStatus(v, nil); s.Phase != api.UpgradeFinalized || s.ActiveVersion != 15 {
		t.Errorf("after b has caught up: got %+v", s)
	}
}
