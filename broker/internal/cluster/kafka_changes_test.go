package cluster

import (
	"fmt"
	"testing"

	"felix/replicate"
	"felix/replicate/placement"
)

func TestReplicaChanges(t *testing.T) {
	on := func(node NodeID) uint64 { return replicate.ReplicaID(1, node) }
	for want, last := range map[string]placement.Replica{
		"[] []":   {ID: on(4), Role: placement.RoleVoter},
		"[4] []":  {ID: on(4), Role: placement.RoleLearner},
		"[4] [1]": {ID: on(4), Role: placement.RoleLearner, Replaces: on(1)},
		"[] [4]":  {ID: on(4), Role: placement.RoleLeaving},
	} {
		lane := &placement.Lane{Replicas: []placement.Replica{{ID: on(1), Role: placement.RoleVoter}, last}}
		if got := fmt.Sprint(replicaChanges(lane)); got != want {
			t.Errorf("with %+v, the added and removed nodes are %s, want %s", last, got, want)
		}
	}
}
