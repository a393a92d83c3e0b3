package cluster

import (
	"context"

	"felix/broker/internal/shard"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal/record"
)

// retainedCatalogEntries is how many entries the catalog's lane keeps after every node has applied them.
const retainedCatalogEntries = 10_000

// runPlacement commits placement steps until none is left, and then trims the catalog's lane. It
// does nothing unless this node leads that lane.
func (n *Node) runPlacement() {
	catalogShard := n.Catalog.StreamByID(0).Shards()[0]
	next := func(v *placement.View) (*placement.Step, error) { return placement.NextBatch(v), nil }
	for catalogShard.ServedLocally() && placement.NextStep(n.View()) != nil {
		step, err := n.ExecuteCommand(n.ctx, false, next)
		if step == nil || err != nil {
			return // the next wakeup retries
		}
	}
	if v := n.View(); catalogShard.ServedLocally() && len(v.UnreachableFor) == 0 {
		minRevision := v.NextRevision
		for _, status := range v.NodeStatuses {
			minRevision = min(minRevision, status.CatalogRevision)
		}
		start, _, _ := laneLog(n.Catalog, replicate.CatalogLane).RangeOffCore(0)
		if minRevision > uint64(start)+2*retainedCatalogEntries {
			newStart := record.Offset(minRevision - retainedCatalogEntries)
			_ = catalogShard.TrimOffCore(n.ctx, newStart, shard.AnyTime) // the next wakeup retries
		}
	}
}

// A Command computes a placement step from a view, usually by calling an operator command such as
// placement.View.DrainNode.
type Command func(*placement.View) (*placement.Step, error)

// ExecuteCommand runs a command and blocks until its step is committed to the catalog. With dryRun
// it only returns the step. The step is nil if the layout is already as requested.
func (n *Node) ExecuteCommand(ctx context.Context, dryRun bool, command Command) (*placement.Step, error) {
	if dryRun {
		return command(n.View())
	}
	step, err := n.Catalog.ChangeLayout(ctx, func(layout *placement.Layout, revision uint64) (*placement.Step, error) {
		return command(n.buildView(layout, revision))
	})
	if step != nil && err == nil {
		n.Log.Info("cluster: " + step.Reason)
	}
	return step, err
}
