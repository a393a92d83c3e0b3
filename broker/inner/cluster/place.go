package cluster

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"felix/broker/inner/catalog"
	"felix/broker/inner/shard"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal/record"
)

const (
	// retainedCatalogEntries of the catalog stay in its lane behind those that every node has applied.
	retainedCatalogEntries = 10_000
	// recoveryRevisionGap is more than a lost majority can have used without a survivor hearing of it. Ids of streams are
	// revisions, and lanes may have records under those.
	recoveryRevisionGap = 1 << 12
)

// runPlacement takes the steps of placement while this node leads the catalog's lane.
func (n *Node) runPlacement() {
	catalogShard := n.Catalog.ByID(0).Shards[0]
	for catalogShard.ServedLocally() && placement.Next(n.View()) != nil {
		step, err := n.Execute(n.ctx, false, func(v *placement.View) (*placement.Step, error) { return placement.Next(v), nil })
		if step == nil || err != nil {
			return // the next news or the next second tries again
		}
	}
	if v := n.View(); catalogShard.ServedLocally() && len(v.Unreachable) == 0 {
		minRevision := v.Revision
		for _, status := range v.Statuses {
			minRevision = min(minRevision, status.Revision)
		}
		if start, _, _ := n.laneLog(replicate.CatalogLane).RangeOffCore(0); minRevision > uint64(start)+2*retainedCatalogEntries {
			_ = catalogShard.TrimOffCore(n.ctx, record.Offset(minRevision-retainedCatalogEntries), shard.AnyTime) // likewise
		}
	}
}

// A Command is an operator command of placement.View.
type Command func(*placement.View) (*placement.Step, error)

// Execute carries a command out, or with dryRun only says what it would do. The step is nil when all is as asked.
func (n *Node) Execute(ctx context.Context, dryRun bool, command Command) (*placement.Step, error) {
	if dryRun {
		return command(n.View())
	}
	step, err := n.Catalog.ChangeLayout(ctx, func(layout *placement.Layout, revision uint64) (*placement.Step, error) {
		return command(n.viewOf(layout, revision))
	})
	if step != nil && err == nil {
		n.Log.Info("cluster: " + step.Reason)
	}
	return step, err
}

// Recover gives up nodes whose lanes have no majority without them, as placement.View.Recover says. It also returns the
// view that the step was made from.
func (n *Node) Recover(ctx context.Context, lost []string, dryRun bool) (*placement.Step, *placement.View, error) {
	n.mu.Lock()
	start := n.startedAt
	n.mu.Unlock()
	if n.Elapsed()-start < unreachableAfter && !sleep(ctx, unreachableAfter) { // those who run are heard first
		return nil, nil, ctx.Err()
	}
	v := n.View()
	coordinator := slices.Min(append(slices.Collect(maps.Keys(v.Statuses)), n.Self)) // two that recover would fork the catalog
	command := func(v *placement.View) (*placement.Step, error) { return v.Recover(lost, coordinator) }
	step, err := command(v)
	if err != nil || dryRun {
		return step, v, err
	}
	if coordinator != n.Self {
		if _, err = n.call(ctx, coordinator, rpcRequest{Recover: new(append([]string{}, lost...))}, nil); err != nil {
			err = fmt.Errorf("%w: %w", placement.ErrRejected, err)
		}
		return step, v, err
	}
	if n.recovering.Swap(true) {
		return nil, v, fmt.Errorf("%w: a recovery is under way; `felix cluster status` shows it", placement.ErrRejected)
	}
	defer n.recovering.Store(false)
	if step.Lanes[len(step.Lanes)-1].ID != replicate.CatalogLane {
		step, err = n.Execute(ctx, false, command)
		return step, v, err
	}

	if err := n.syncSurvivorCatalogs(ctx, v); err != nil {
		return nil, v, err
	}
	v = n.View()
	v.Revision += recoveryRevisionGap
	if step, err = command(v); err == nil {
		n.Log.Warn("cluster: " + step.Reason)
		err = n.applyCatalogEntries(record.Append(nil, catalog.EntryOf(step, v.Revision)))
	}
	if err == nil {
		err = n.awaitRevisionOnAll(ctx, v.Revision)
	}
	return step, v, err
}

// syncSurvivorCatalogs gives all survivors the longest catalog that one of them has.
func (n *Node) syncSurvivorCatalogs(ctx context.Context, v *placement.View) error {
	lane := v.Lane(replicate.CatalogLane)
	revision := v.Statuses[n.nodeWithNewestCatalog(v)].Revision
	if best := v.LongestLog(lane, false); best.ID != 0 {
		var salvaged uint64
		if _, err := n.call(ctx, replicate.NodeOf(best.ID), rpcRequest{SalvageCatalog: true}, &salvaged); err != nil {
			return err
		}
		revision = max(revision, salvaged)
	}
	return n.awaitRevisionOnAll(ctx, revision)
}

// awaitRevisionOnAll returns when every node that is there has a revision of the catalog.
func (n *Node) awaitRevisionOnAll(ctx context.Context, revision uint64) error {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	for {
		v := n.View()
		lagging := slices.IndexFunc(v.Nodes, func(o placement.Node) bool {
			return v.Statuses[o.ID] != nil && v.Statuses[o.ID].Revision < revision
		})
		if lagging < 0 {
			return nil
		}
		if !sleep(ctx, 10*time.Millisecond) {
			return fmt.Errorf("%w: the catalog of %s does not come up to revision %d; stop that node and name it as lost, too",
				placement.ErrRejected, v.Nodes[lagging].Name, revision)
		}
	}
}
