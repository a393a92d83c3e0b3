package placement

import (
	"slices"
	"testing"
)

// A rotation waits for each member, never sends the key to a node that is being removed, and reports
// a node that was removed after it had received the key.
func TestCARotationWithRemovals(t *testing.T) {
	l := new(Layout)
	for i, state := range []NodeState{Active, Active, Leaving, Removed} {
		l.Nodes = append(l.Nodes, Node{ID: NodeID(i + 1), KeyFingerprint: "key", State: state})
	}
	var recipients []NodeID
	seal := func(n Node) []byte {
		recipients = append(recipients, n.ID)
		return []byte("sealed")
	}
	advance := func() {
		for step := new(Step); step != nil; step = l.AdvanceCARotation(1, l.CARotation.Phase, seal) {
			l = l.Apply(step)
		}
	}
	step, err := l.StartCARotation(1, []byte("cert"), nil, seal)
	if err != nil {
		t.Fatal(err)
	}
	l = l.Apply(step)
	for _, id := range []NodeID{2, 3} {
		advance()
		if l.CARotation.Phase != CATrust || l.AwaitedByCARotation()[0].ID != id {
			t.Fatalf("the rotation does not wait for node %d: %+v", id, l.CARotation)
		}
		l = l.Apply(&Step{Layout: Layout{Nodes: []Node{{ID: id, KeyFingerprint: "key", State: Removed}}}})
	}
	advance()
	former := l.FormerMembersWithCAKey()
	if l.CARotation.InProgress() || l.CARotation.SealedKeys != nil || !slices.Equal(recipients, []NodeID{1, 2}) ||
		len(former) != 1 || former[0].ID != 2 {
		t.Errorf("rotation %+v, recipients %v, former members with the key %v", l.CARotation, recipients, former)
	}
}
