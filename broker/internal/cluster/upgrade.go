package cluster

import (
	"context"
	"fmt"

	"felix/core/compat"
	"felix/replicate/placement"
)

// FinalizeUpgrade begins the finalization of a cluster version; see placement.View.FinalizeUpgrade. That cannot be
// undone, and a node counts as reachable for a while after it has failed, so every node must first respond to a request.
// It blocks for up to route.CallTimeout for each node, and then until the catalog has the step.
func (n *Node) FinalizeUpgrade(ctx context.Context, target compat.Version) error {
	finalize := func(v *placement.View) (*placement.Step, error) { return v.FinalizeUpgrade(target) }
	v := n.View()
	if step, err := finalize(v); step == nil {
		return err
	}
	for _, node := range v.CurrentNodes() {
		if _, err := catalogMethod.CallNode(ctx, n.RPC, node.ID, v.NextRevision); err != nil {
			return fmt.Errorf("%w: cluster version %d needs every broker, but %s cannot be reached (%v); "+
				"nothing was changed; run `felix cluster status`", placement.ErrRejected, target, node.Name, err)
		}
	}
	_, err := n.ExecuteCommand(ctx, false, finalize)
	return err
}

// IsOutdated reports whether a member has rejected this build because of a finalization that the local catalog lacks.
func (n *Node) IsOutdated() bool { return n.outdated.Load() }
