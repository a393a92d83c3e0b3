package cluster

import (
	"testing"
	"time"

	"felix/replicate/placement"
)

func TestClusterStateStopsMoves(t *testing.T) {
	first := placement.Node{Name: "a", KeyFingerprint: "a", Cores: 1}
	layout := new(placement.Layout).Apply(placement.Bootstrap("cluster", 1, 1, first, []placement.Lane{{}}))
	v := &placement.View{Layout: layout, UnreachableFor: map[NodeID]time.Duration{1: time.Second}}
	if got := clusterTopology(v); !got.HasUnreachableNode || got.Obstacle == "" {
		t.Errorf("without a leader, the topology is %+v", got)
	}
	layout.Paused = new(true)
	if got := clusterTopology(v); got.Obstacle != "placement is paused" {
		t.Errorf("while paused, the topology is %+v", got)
	}
}
